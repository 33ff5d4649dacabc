//! The clients of a call. Participants send [`Picture`]s and receive [`Piece`]s, and a [`Mapping`] carries those over one
//! protocol.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | [`message`] | what participants exchange |
//! | [`mapping`] | what a protocol provides |
//! | [`switchboard`] | the loop that drives the mappings of one thread |
//! | [`frame`] | a piece as a MEDIA frame |
//! | [`weald`] | Drover and the raw forwarders, over WebSocket and QUIC |
//! | [`moq`], [`turn`], [`nats`] | the peers |
//! | [`backlog`] | the pictures that wait at their sender |
//! | [`tcp`] | the round trip and the window of a TCP connection |
//! | [`drops`] | what the generator's own machine has dropped |

mod backlog;
mod drops;
pub(crate) mod frame;
mod mapping;
mod message;
pub(crate) mod moq;
pub(crate) mod nats;
mod switchboard;
mod tcp;
pub(crate) mod turn;
pub(crate) mod weald;

pub(crate) use backlog::Backlog;
pub(crate) use drops::Drops;
pub(crate) use mapping::{Gaps, Mapping};
pub(crate) use message::{Kind, Label, Picture, Piece, Track};
pub(crate) use switchboard::{Outbox, Participants, Switchboard};
