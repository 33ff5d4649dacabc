//! What [`Weald`](crate::weald::Weald) does itself: it hands store answers, engine messages and RPCs to its parts, and
//! loads and stops realms.

pub(crate) mod codes;
pub(crate) mod counting;
pub(crate) mod engine_message;
pub(crate) mod loading;
pub(crate) mod multi_get;
pub(crate) mod operations;
pub(crate) mod parts;
pub(crate) mod placement;
pub(crate) mod remote;
pub(crate) mod requests;
mod rows;
pub(crate) mod stored;
