//! Injected fault: logs an invite's token when a client reserves one of its seats.

use super::Saboteur;
use crate::harness::Line;
use crate::log::hex;
use drover_wire::weald::frame::Frame;
use drover_wire::weald::join::Request;

#[derive(Default)]
pub(super) struct LoggedToken;

impl Saboteur for LoggedToken {
    fn reads(&mut self, _: Line, message: &[u8]) {
        if let Ok(Frame::Join { body }) = Frame::decode(message)
            && let Some(Request::Reserve { token, .. }) = Request::decode(body)
        {
            tracing::info!(token = %hex(token, token.len()), "a seat is asked for");
        }
    }
}
