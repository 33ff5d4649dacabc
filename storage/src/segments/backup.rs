//! Reading a log in use as it was at one moment. Both ways [pin](super::state::pins) its segments meanwhile.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | `frozen` | reading it in place, for an export |
//! | `snapshot` | copying its files |

pub(crate) mod frozen;
pub(crate) mod snapshot;
