//! What of a relay goes into an archive, and how each kind of data is taken from the relay. Objects, keys and settings
//! also go back through this part. It notices what has been lost or damaged since earlier archives, which an export
//! reports and pruning respects.
//!
//! New data outside the store, such as another key file or a file that a setting names, is collected here. A new record in
//! the store needs nothing here, because [`drover_storage::archive`] copies records without knowing what they mean.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | [`records`] | reads the store, directly or through the running relay |
//! | [`object_transfer`] | copies media objects out of the object store and into it |
//! | [`missing_objects`] | finds the claimed objects that the object store has lost |
//! | [`changed_objects`] | finds the objects that are damaged, or differ from an earlier copy |
//! | [`left_out`] | finds the workspaces that an import was writing meanwhile |
//! | [`keys`] | collects the relay's key files |
//! | [`setup`] | collects the settings and the files that they name, and restores them with the keys |
//! | [`holdings`] | names the keys and settings in an archive, and finds those that were lost |

pub(super) mod changed_objects;
pub(super) mod holdings;
pub(super) mod keys;
pub(super) mod left_out;
pub(super) mod missing_objects;
pub(super) mod object_transfer;
pub(super) mod records;
pub(super) mod setup;
