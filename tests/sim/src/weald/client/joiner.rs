//! A client behaviour that joins by invite. It tries open invites, sometimes with a wrong code, until it has a seat. Then
//! it authenticates on the strength of that seat and commits it for random groups. It stops trying when an authorizer
//! adds it to the access set or faults stop.

use super::{Ask, Kind, Notice, Session, State};
use crate::weald::Environment;
use crate::weald::codes;
use drover_wire::id::Token;
use drover_wire::weald::frame::Frame;
use drover_wire::weald::join;

/// Redeems an invite.
pub struct Joiner {
    nonce: [u8; 16],
    seat: Option<Token>,
    /// Whether a reservation awaits its answer.
    is_reserving: bool,
    /// Whether the joiner has stopped seeking a seat. It still commits one that it has.
    has_stopped_seeking: bool,
}

impl Joiner {
    pub(crate) fn new(nonce: [u8; 16]) -> Self {
        Self {
            nonce,
            seat: None,
            is_reserving: false,
            has_stopped_seeking: false,
        }
    }

    /// Connects and asks for a seat of a random open invite, if there is one.
    fn reserve(&mut self, me: &mut Session, out: &mut Environment) {
        me.retry_at_us = out.host.now_us() + out.host.rng.skewed(500_000, 20_000_000);
        let Some(token) = out.host.rng.pick(&out.state.invites[me.workspace]).copied() else {
            return;
        };

        me.open(out);
        if me.state != State::Fresh {
            // The relay is down, so no connection was opened.
            return;
        }

        self.is_reserving = true;
        let code = if out.host.rng.chance(0.2) {
            codes::WRONG
        } else {
            codes::CODE
        };
        let body = join::Request::Reserve {
            token: &token.0,
            code,
            nonce: &self.nonce,
            device: &me.identity.public().0,
        }
        .encode();
        me.ask(&Frame::Join { body: &body }, Ask::Reserve(token), out);
    }
}

impl Kind for Joiner {
    fn acts_before_admission(&self) -> bool {
        self.seat.is_none() && !self.has_stopped_seeking
    }

    fn act(&mut self, me: &mut Session, out: &mut Environment) {
        if out.model.access[me.workspace].lists(&me.identity.public()) {
            // An authorizer added the device to the access set, so it needs no seat.
            self.has_stopped_seeking = true;
        }
        // Once faults have stopped, no new reservation begins. One that is under way may still yield a seat.
        if out.host.is_healed() && !self.is_reserving {
            self.has_stopped_seeking = true;
        }
        // While the joiner seeks a seat, `reserve` opens its connections. After that the session connects and logs in
        // by itself like any other, even if the relay will refuse it.
        me.dials = self.seat.is_some() || self.has_stopped_seeking;

        match (self.seat, me.state) {
            (None, State::Down)
                if !self.has_stopped_seeking && !self.is_reserving && out.host.now_us() >= me.retry_at_us =>
            {
                self.reserve(me, out);
            }
            (Some(token), State::Ready) => {
                if let Some(group) = out.host.rng.pick(&me.groups).copied() {
                    let body = join::Request::Commit {
                        token: &token.0,
                        nonce: &self.nonce,
                        device: &me.identity.public().0,
                        group: &group.0,
                    }
                    .encode();
                    me.ask(&Frame::Join { body: &body }, Ask::Scope(token, group), out);
                }
            }
            _ => {}
        }
    }

    fn on_notice(&mut self, notice: &Notice, me: &mut Session, out: &mut Environment) {
        match notice {
            Notice::Answered(Ask::Reserve(token), _) => {
                self.seat = Some(*token);
                self.is_reserving = false;
                me.hang_up(out);
                me.retry_at_us = out.host.now_us();
                me.dials = true;
            }
            Notice::Refused(Ask::Reserve(_), _) => {
                self.is_reserving = false;
                me.hang_up(out);
                me.retry_at_us = out.host.now_us() + out.host.rng.skewed(1_000_000, 1_000_000_000);
            }
            Notice::Lost(Ask::Reserve(_)) => self.is_reserving = false,
            _ => {}
        }
    }
}
