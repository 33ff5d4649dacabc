//! Items that Drover's other crates need from this one. They may change in any release.

pub mod launch;

pub use crate::error::ErrorExt;
pub use crate::net::proxy::{Proxy, UnusableProxy};
pub use crate::net::tls::internal::tls_from_config;

/// What the user can do about an error, for `drover bench`, which has its own error type but gives the same advice.
pub mod advice {
    pub use crate::advice::{for_code, for_io, for_upgrade};
}
