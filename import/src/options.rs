//! The options of a conversion.

use crate::scratch::Scratch;
use std::io;
use std::path::PathBuf;

/// The options of a conversion. Most come from the settings of the Drover relay that the data is imported into.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Options {
    /// The folder for temporary files. It needs room for about twice the converted data, not counting media objects.
    pub scratch: PathBuf,
    /// Whether to write and free scratch files in small, paced steps, because a running relay may be using the same
    /// disk. See [`Scratch`].
    pub is_gentle: bool,
    /// The relay's host name. The imported workspace with this name is marked as the relay's first workspace. If none
    /// has this name, the oldest is.
    pub hostname: String,
    /// The media limit of a workspace that has none of its own.
    pub media_limit_bytes: Option<u64>,
    /// The SHA-256 of the public key in `WEALD_RELAY_BOOTSTRAP_HANDOFF_PUBKEY`. A workspace's first invite can be
    /// stored encrypted to that key. `wealdrelay` did not record the key with such an invite, so the encrypted invites
    /// are imported only if this field is set.
    pub handoff_recipient: Option<[u8; 32]>,
}

impl Options {
    /// Creates options that keep temporary files in the folder `scratch`, and leave all other fields unset.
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
