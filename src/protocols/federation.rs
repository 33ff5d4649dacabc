//! Attaches the federation hub to the relay process.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | [`hub`] | the hub as a service |
//! | [`reload`] | reloading the trust file |
//! | [`report`] | what the operator routes and the commands show of a hub |

pub(crate) mod hub;
pub(crate) mod reload;
pub(crate) mod report;
