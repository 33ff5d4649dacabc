//! Where archives are kept: in files, in a bucket, or at the other end of a pipe. This part moves an archive there and
//! back, and tells a damaged archive from a place that is merely unavailable. It does not decide what may be replaced or
//! deleted.
//!
//! A new kind of destination begins as a variant of [`location::Location`]. To keep chains there,
//! [`super::repository`] must also learn to list, lock and delete in it.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | [`location`] | names a file, an object or a pipe |
//! | [`staging`] | writes an archive under a hidden name, verifies it, and publishes it |
//! | [`access`] | reads an archive where it lies |
//! | [`fetch`] | makes a local file of an archive |

pub(super) mod access;
pub(super) mod fetch;
pub(super) mod location;
pub(super) mod staging;
