//! The bytes of an archive. It is a tar file, optionally gzipped and encrypted: `database/` holds the store in chunks,
//! `blobs/` the objects, `keys/` the key files, and `manifest.json`, which comes last, their checksums.
//!
//! A new kind of member or a new field of the manifest belongs here. This part works on readers and writers, and knows
//! neither where an archive lies nor where its data comes from. The records within a chunk are encoded by
//! [`drover_storage::archive`].
//!
//! | Module | Purpose |
//! | --- | --- |
//! | [`writer`] | writes the members, and then the manifest |
//! | [`reader`] | reads and checks a whole archive |
//! | [`read_from_end`] | reads only the label or the manifest |
//! | [`manifest`] | the manifest, and the label that describes an archive |
//! | [`key_names`] | the names that key files may have |
//! | [`encryption`] | the backup key, and the age format |

pub(super) mod encryption;
pub(super) mod key_names;
pub(super) mod manifest;
pub(super) mod read_from_end;
pub(super) mod reader;
pub(super) mod writer;
