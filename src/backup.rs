//! Backups: writing a relay's data to archives, deleting old ones, and restoring from them. The command line calls
//! [`export::run`] or [`import::run`] with the options that it has parsed, and with a [`Reporter`] that does the printing.
//!
//! An *archive* holds all streams, control records and objects, and does not depend on the kind of store. An *increment*
//! holds only what has changed since the archive that it follows, and a *chain* is a full archive with its increments.
//! An *object* is an uploaded media file. A workspace *claims* an object by listing it as one that the relay must keep.
//!
//! A part imports only those below it in this table, and the first two do not import each other.
//!
//! | Part | What it decides |
//! | --- | --- |
//! | [`export`] | the steps of an export |
//! | [`import`] | the steps of a restore, and of adding tenants to a relay |
//! | [`repository`] | when a new chain begins, which chains are deleted, and which can be restored |
//! | [`contents`] | what is taken from the relay: records, objects, keys and settings |
//! | [`lineage`] | whether an earlier archive is this store's, and what it already holds |
//! | [`destination`] | how an archive gets to a file, a bucket or a pipe, and back |
//! | [`mod@format`] | the bytes of an archive |
//!
//! Any part may use [`reporter`], [`scratch`], [`disk_space`], [`relay_watch`] and [`fault`].
//!
//! # New data in a backup
//!
//! Earlier releases refuse an archive with an unknown file or an unknown `Item` (`storage/src/archive.rs`),
//! but they ignore unknown fields of the manifest. So prefer such a field.
//!
//! An increment from a database skips the messages that nothing can have deleted. **Code that deletes a
//! group's records must end that promise** in `engine/src/weald/tenant/blocking/exported.rs`.
//!
//! A new destination is a variant of `Location`. Search for `Location::`, because locking and pruning would
//! otherwise silently do nothing.

mod contents;
mod destination;
mod disk_space;
pub(crate) mod export;
mod fault;
mod format;
pub(crate) mod import;
mod lineage;
mod relay_watch;
mod reporter;
mod repository;
mod scratch;

pub(crate) use destination::location::Location;
pub(crate) use reporter::{Progress, Reporter};
pub(crate) use repository::Policy;
