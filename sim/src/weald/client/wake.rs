//! A client behaviour that registers for wakes, with random categories and expiry, and sometimes clears the registration.
//! While registered it often disconnects, and stays offline until it is woken or up to a minute has passed.

use super::{Ask, Kind, Notice, Session};
use crate::weald::Environment;
use drover_wire::id::Hash;
use drover_wire::weald::frame::{Frame, Wake};

/// Goes offline and waits for a wake.
#[derive(Default)]
pub struct Sleeper {
    registered: u8,
    waits: bool,
    is_registered: bool,
}

impl Kind for Sleeper {
    fn act(&mut self, me: &mut Session, out: &mut Environment) {
        if self.waits {
            return;
        }

        if self.is_registered && out.host.rng.chance(0.7) {
            if me.is_idle() {
                out.host.coverage.add("sleeps", 1);
                me.hang_up(out);
                me.retry_at_us = out.host.now_us() + out.host.rng.skewed(1_000_000, 60_000_000);
            }
            return;
        }

        self.waits = true;
        if self.is_registered && out.host.rng.chance(0.3) {
            me.ask(&Frame::Wake(Wake::Clear), Ask::Wake, out);
            return;
        }

        self.registered += 1;
        let name = Hash::of(&[b"handle", &me.identity.public().0, &[self.registered / 2]]);
        let mut handle = [0; 16];
        handle.copy_from_slice(&name.0[..16]);
        out.hide(&handle, 6);

        let wake = Wake::Register {
            handle,
            categories: out.host.rng.between(1, 7) as u8,
            expires_at_ms: out.host.now().wall_ms + out.host.rng.skewed(10_000, 2_500_000_000),
        };
        me.ask(&Frame::Wake(wake), Ask::Wake, out);
    }

    fn on_notice(&mut self, notice: &Notice, _me: &mut Session, _out: &mut Environment) {
        match notice {
            Notice::Answered(Ask::Wake, frame) => {
                self.waits = false;
                self.is_registered = matches!(Frame::decode(frame), Ok(Frame::Wake(Wake::Registered { .. })));
            }
            Notice::Refused(Ask::Wake, _) | Notice::Lost(Ask::Wake) => self.waits = false,
            _ => {}
        }
    }

    fn is_busy(&self) -> bool {
        self.waits
    }
}
