//! The tags of Weald's frames (docs/protocol/frames.md) and the kinds of CALL, as far as the simulator looks at them.

pub(super) const CONNECT_ACK: u8 = 2;
pub(super) const AUTH_CHALLENGE: u8 = 3;
pub(super) const AUTH_ACK: u8 = 5;
pub(super) const ACCESS: u8 = 6;
pub(super) const SUB: u8 = 7;
pub(super) const SUB_ACK: u8 = 8;
pub(super) const RECON: u8 = 9;
pub(super) const PUSH: u8 = 10;
pub(super) const BYE: u8 = 14;
pub(super) const ERROR: u8 = 15;
pub(super) const WRAP: u8 = 16;
pub(super) const JOIN: u8 = 18;
pub(super) const DROP: u8 = 19;
pub(super) const KEYS: u8 = 22;
pub(super) const CALL: u8 = 23;
pub(super) const MEDIA: u8 = 24;
pub(super) const WAKE: u8 = 25;

/// The tags of the map form (docs/reference/map-form.md).
pub(super) mod map {
    pub(in crate::weald) const CONNECT: u8 = 1;
    pub(in crate::weald) const AUTH: u8 = 2;
    pub(in crate::weald) const SUB: u8 = 3;
    pub(in crate::weald) const RECON: u8 = 4;
    pub(in crate::weald) const PUSH: u8 = 5;
    pub(in crate::weald) const ERROR: u8 = 8;
}

/// The kinds of CALL (docs/protocol/calls.md). An offer or an answer joins a call; a decline or a bye leaves it.
pub(super) mod call_kind {
    pub(in crate::weald) const OFFER: u8 = 1;
    pub(in crate::weald) const ANSWER: u8 = 2;
    pub(in crate::weald) const DECLINE: u8 = 3;
    pub(in crate::weald) const BYE: u8 = 4;
}
