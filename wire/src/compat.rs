//! Re-exports that keep the module paths of release 0.1 working. They are not `doc(hidden)`, because semver tools count
//! hiding an item as removing it.

#[doc(no_inline)]
pub use crate::weald::{
    access, blob, drop, envelope, error, frame, invite, invite_admin, join, map, recon, retention, wrap,
};
