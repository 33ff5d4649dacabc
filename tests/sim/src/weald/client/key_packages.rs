//! A client behaviour that publishes key packages and fetches those of random devices, sometimes more at once than is
//! allowed. After faults stop it fetches all its own packages, so that the model can see whether a package was lost.

use super::{Ask, Kind, Notice, Session};
use crate::weald::Environment;
use drover_wire::weald::frame::{BytesListBuf, Frame, Keys};

/// The most fetches that a client makes after faults have stopped. It fetches its own key packages until none is left,
/// so that the model can check that none was lost.
const LAST_FETCHES: u32 = 25;

/// Publishes and fetches key packages.
#[derive(Default)]
pub struct KeyPackageUser {
    made: u64,
    waits: bool,
    /// How many more times the client may fetch its own key packages in the final check. It is 0 until faults have
    /// stopped, and is reset to 0 when the relay has no package left.
    final_fetches_left: u32,
}

impl KeyPackageUser {
    /// Fetches the key packages of a random device. In the final check after faults have stopped, the client fetches
    /// its own instead.
    fn fetch(&mut self, me: &mut Session, out: &mut Environment) {
        let all = &out.model.access[me.workspace].devices;
        let device = match self.final_fetches_left {
            0 => out.host.rng.pick(all).copied(),
            _ => Some(me.identity.public()),
        };
        let device = device.unwrap_or(me.identity.public());
        self.final_fetches_left = self.final_fetches_left.saturating_sub(1);

        // Nine packages are one more than a fetch may ask for.
        let count = if self.final_fetches_left == 0 && out.host.rng.chance(0.05) {
            9
        } else {
            out.host.rng.between(1, 8) as u8
        };
        me.ask(&Frame::Keys(Keys::Fetch { device, count }), Ask::Keys, out);
    }

    /// Publishes some new packages, each of them unique.
    fn publish(&mut self, me: &mut Session, out: &mut Environment) {
        let count = if out.host.rng.chance(0.1) {
            60
        } else {
            out.host.rng.skewed(1, 6)
        };
        let mut packages: Vec<Vec<u8>> = Vec::new();
        for _ in 0..count {
            self.made += 1;
            packages.push(super::sender::ciphertext(me.client, self.made, out));
        }

        let list: BytesListBuf = packages.iter().collect();
        let packages = list.as_list();
        me.ask(&Frame::Keys(Keys::Publish { packages }), Ask::Keys, out);
    }
}

impl Kind for KeyPackageUser {
    fn act(&mut self, me: &mut Session, out: &mut Environment) {
        if self.waits {
            return;
        }

        self.waits = true;
        if self.final_fetches_left > 0 || out.host.rng.chance(0.5) {
            self.fetch(me, out);
        } else {
            self.publish(me, out);
        }
    }

    fn on_notice(&mut self, notice: &Notice, _me: &mut Session, _out: &mut Environment) {
        match notice {
            Notice::Answered(Ask::Keys, frame) => {
                self.waits = false;
                if let Ok(Frame::Keys(Keys::None)) = Frame::decode(frame) {
                    self.final_fetches_left = 0;
                }
            }
            Notice::Refused(Ask::Keys, _) | Notice::Lost(Ask::Keys) => self.waits = false,
            _ => {}
        }
    }

    fn is_busy(&self) -> bool {
        self.waits || self.final_fetches_left > 0
    }

    fn heal(&mut self) {
        self.final_fetches_left = LAST_FETCHES;
    }
}
