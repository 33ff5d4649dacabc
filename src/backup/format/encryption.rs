//! Encrypting archives in the age format, with the identities in `DROVER_BACKUP_KEY_FILE`.

use crate::base::file_user::{Intent, for_operator};
use crate::config::{Config, Key};
use crate::failure::Failure;
use age::stream::StreamWriter;
use age::{DecryptError, Decryptor, Encryptor, Identity, IdentityFile, Recipient};
use drover_common::small_file;
use std::io::{self, BufRead as _, BufReader, Read, Seek, Write};

const MAGIC: &[u8] = b"age-encryption.org/";
/// The longest header that is parsed: room for about 30 recipients.
const HEADER_BYTES_MAX: u64 = 64 << 10;
/// The size of the read buffer. It is about the length of an age header with one recipient, so that little more than
/// the header is fetched from a bucket.
const HEADER_BYTES: usize = 2 << 10;

/// An archive that can be read in any order.
pub(crate) trait Seekable: Read + Seek {}

impl<T: Read + Seek> Seekable for T {}

/// The error inside an [`io::Error`] if no identity opens an archive.
#[derive(Debug, thiserror::Error)]
#[error("it is encrypted, and DROVER_BACKUP_KEY_FILE does not name a file with its key")]
pub(crate) struct LacksKey;

/// The age identities (private keys) from `DROVER_BACKUP_KEY_FILE`. There are none if that setting is unset.
#[derive(Default)]
pub(crate) struct BackupKey {
    identities: Vec<Box<dyn Identity + Send + Sync>>,
    /// The public key (in age's terms, the recipient) of the first identity, to which new archives are encrypted.
    recipient: Option<Box<dyn Recipient + Send>>,
}

impl BackupKey {
    pub(crate) fn load(config: &Config) -> Result<Self, Failure> {
        let Some(path) = config.text(Key::BackupKeyFile) else {
            return Ok(Self::default());
        };
        let unusable = |what: &str| Failure::config(format!("{}: {path} {what}", Key::BackupKeyFile.name()));

        let _operator = for_operator(path.as_ref(), Intent::Read);
        let bytes = small_file::read(path).map_err(|error| {
            let hint = crate::os::owner::owner_hint(path.as_ref(), &error);
            unusable(&format!("cannot be read: {error}{hint}"))
        })?;

        Self::parse(&drover_wire::text_file::decode(&bytes))
            .ok_or_else(|| unusable("must hold age identities, which `age-keygen` makes"))
    }

    fn parse(text: &str) -> Option<Self> {
        let file = IdentityFile::from_buffer(text.as_bytes()).ok()?;
        Some(Self {
            recipient: Some(file.to_recipients().ok()?.into_iter().next()?),
            identities: file.into_identities().ok()?,
        })
    }

    pub(crate) fn is_set(&self) -> bool {
        self.recipient.is_some()
    }

    /// Wraps `out` in an encrypting writer, which the caller must finish. Fails without a key.
    pub(crate) fn encrypt<W: Write>(&self, out: W) -> io::Result<StreamWriter<W>> {
        let recipients = self.recipient.iter().map(|it| &**it as &dyn Recipient);
        let encryptor = Encryptor::with_recipients(recipients).map_err(io::Error::other)?;
        encryptor.wrap_output(out)
    }

    /// Returns a reader of the archive's plaintext, positioned at the start. An archive that is not encrypted is passed
    /// through.
    pub(crate) fn decrypt<'a>(&self, mut input: impl Seekable + 'a) -> io::Result<Box<dyn Seekable + 'a>> {
        if !is_encrypted(&mut input)? {
            return Ok(Box::new(input));
        }
        let damaged = || io::Error::other("its age header is damaged");
        let mut input = BufReader::with_capacity(HEADER_BYTES, input);

        // The library would read a header of any length, so the header's last line is looked for first.
        let mut lines = (&mut input).take(HEADER_BYTES_MAX).split(b'\n');
        while !lines.next().ok_or_else(damaged)??.starts_with(b"---") {}
        input.rewind()?;

        let identities = self.identities.iter().map(|it| &**it as &dyn Identity);
        match Decryptor::new_buffered(input).and_then(|it| it.decrypt(identities)) {
            Ok(plain) => Ok(Box::new(plain)),
            Err(DecryptError::NoMatchingKeys) => Err(io::Error::other(LacksKey)),
            Err(DecryptError::Io(error)) => Err(error),
            Err(_) => Err(damaged()),
        }
    }
}

/// Whether the input begins with these bytes. Rewinds it.
pub(crate) fn starts_with(input: &mut dyn Seekable, magic: &[u8]) -> io::Result<bool> {
    let mut start = Vec::new();
    input.rewind()?;
    input.take(magic.len() as u64).read_to_end(&mut start)?;
    input.rewind().map(|()| start == magic)
}

/// Whether the input is in the age format. Rewinds it.
pub(crate) fn is_encrypted(input: &mut dyn Seekable) -> io::Result<bool> {
    starts_with(input, MAGIC)
}
