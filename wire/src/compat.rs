//! The module paths of release 0.1. These re-exports are not `doc(hidden)`, which semver tools count as a removal.

#[doc(no_inline)]
pub use crate::weald::{
    access, blob, drop, envelope, error, frame, invite, invite_admin, join, map, recon, retention, wrap,
};
