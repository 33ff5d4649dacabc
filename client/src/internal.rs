//! Items that Drover's other crates need from this one. They may change in any release.

pub mod launch;
pub mod operator;

pub use crate::net::proxy::{Proxy, UnusableProxy};

/// What the user can do about an error, for `drover bench`, which has its own error type but gives the same advice.
pub mod advice {
    pub use crate::advice::{for_code, for_io, for_upgrade};
}
