//! The Skald relay through real sockets.

mod admission;
mod apple;
mod commands;
mod credentials;
mod google;
mod login;
mod messages;
mod pairing;
mod pipes;
mod presence;
mod push;
mod restart;
pub(crate) mod support;
