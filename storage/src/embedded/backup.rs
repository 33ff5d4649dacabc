//! Reading a store in use as it was at one moment.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | `snapshot` | copying its files |
//! | `frozen` | reading it in place, for an export |

pub(crate) mod frozen;
pub(crate) mod snapshot;
