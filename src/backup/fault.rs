//! What a [`Failure`] says about its cause.
//!
//! The stores, the relay's routes and the readers report every problem as a `Failure`. This is the only place where the
//! backup code reads its kind. Decisions about what to delete, to retry or to advise are made from a [`Fault`].

use crate::failure::{Failure, Kind};

/// Where the cause of a failure lies.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Fault {
    /// A file that was to be read is missing, damaged or refused.
    Input,
    /// A store, a bucket or the relay is unavailable or lacks room. A retry may succeed.
    Dependency,
    /// An archive or a restored file could not be written.
    Destination,
    /// Anything else, such as the arguments or the settings.
    Other,
}

impl Fault {
    pub(super) fn of(failure: &Failure) -> Self {
        match failure.kind {
            Kind::BadInput => Self::Input,
            Kind::Unavailable => Self::Dependency,
            Kind::CannotWrite => Self::Destination,
            _ => Self::Other,
        }
    }
}
