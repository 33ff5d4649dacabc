//! How an export relates to the archives before it: whether they are backups of this store, of another one or of a
//! restored copy, and what they already hold. The rules that keep one relay from continuing or replacing another's
//! backups belong here, because an export to a file and an export to a repository both apply them.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | [`subject`] | the store or workspace that is exported, and which archives are its own |
//! | [`previous_archive`] | the archive that an increment builds on |
//! | [`succession`] | whether an original or its restored copy may write |
//! | [`history`] | the record of past exports in the data folder |

pub(super) mod history;
pub(super) mod previous_archive;
pub(super) mod subject;
pub(super) mod succession;
