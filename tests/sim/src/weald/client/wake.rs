//! A client behaviour that registers for wakes, with random categories and expiry, and sometimes clears the registration.
//! While registered it often disconnects, and stays offline until it is woken or up to a minute has passed.

use super::{Ask, Kind, Notice, Session};
use crate::weald::Environment;
use drover_wire::id::Hash;
use drover_wire::weald::frame::{Frame, Wake};

/// The mask with all three categories of wake: message, call and handshake.
const ALL_CATEGORIES: u64 = 0b111;
/// The longest lifetime of a registration, about 29 days. The relay accepts up to 30.
const LIFETIME_MS_MAX: u64 = 2_500_000_000;
/// The run fails if a log line contains this many leading bytes of a handle.
const SECRET_PREFIX_BYTES: usize = 6;

/// Goes offline and waits for a wake.
#[derive(Default)]
pub struct Sleeper {
    registrations_sent: u8,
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

        self.registrations_sent += 1;
        // Every other registration keeps the previous handle, so that both renewing and replacing one are tested.
        let handle_number = self.registrations_sent / 2;
        let name = Hash::of(&[b"handle", &me.identity.public().0, &[handle_number]]);
        let mut handle = [0; 16];
        handle.copy_from_slice(&name.0[..16]);
        out.hide(&handle, SECRET_PREFIX_BYTES);

        let wake = Wake::Register {
            handle,
            categories: out.host.rng.between(1, ALL_CATEGORIES) as u8,
            expires_at_ms: out.host.now().wall.as_ms() + out.host.rng.skewed(10_000, LIFETIME_MS_MAX),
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
