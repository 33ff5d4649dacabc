//! The WebSocket codec of a server (RFC 6455), without I/O.
//!
//! | Module | Contents |
//! | --- | --- |
//! | `head` | frame headers |
//! | `codec` | buffering; unfragmented binary messages without a copy |
//! | `slow` | all other frames, through tungstenite |
//! | `mask` | unmasking |

mod codec;
mod head;
mod mask;
mod slow;
#[cfg(test)]
mod tests;

pub use super::framing::{Failure, Item, MESSAGE_BYTES_MAX};
pub use codec::Codec;
pub(crate) use codec::NUMBERED;
pub(crate) use head::opcode;
pub use slow::control_frame;
