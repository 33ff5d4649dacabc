//! What a conversion is given.

use crate::scratch::Scratch;
use std::io;
use std::path::PathBuf;

/// The settings of the relay that takes the data.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Options {
    /// A folder with room for about twice the converted data, objects aside.
    pub scratch: PathBuf,
    /// Whether a relay may be serving from the disk of the scratch folder. See [`Scratch`].
    pub is_gentle: bool,
    /// The workspace of this name becomes the relay's first; without one, the oldest does.
    pub hostname: String,
    /// The media limit of a workspace that has none of its own.
    pub media_limit_bytes: Option<u64>,
    /// SHA-256 of the key that bootstrap invites are sealed to. The old relay did not store it.
    pub handoff_recipient: Option<[u8; 32]>,
}

impl Options {
    /// Options without a hostname, a media limit or a handoff key.
    pub fn new(scratch: PathBuf) -> Self {
        Self {
            scratch,
            is_gentle: false,
            hostname: String::new(),
            media_limit_bytes: None,
            handoff_recipient: None,
        }
    }

    pub(crate) fn scratch_file(&self) -> io::Result<Scratch> {
        Scratch::new(&self.scratch, self.is_gentle)
    }
}
