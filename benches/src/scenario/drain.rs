//! Waits for the MEDIA frames that are still in transit when a run ends, so that a late frame is not counted as lost.
//!
//! Silence does not show that a frame is gone: the relay may be stopped, or TCP may be waiting to retransmit. So every
//! connection sends a probe, which the relay answers after the frames that came before it. After one round of probes
//! the relay has read all frames, and after a second one the listeners have read what it forwarded. Only a frame that
//! travels on a separate QUIC stream can arrive later than that, so the wait lasts one more round trip.

use super::TICK;
use crate::base::error::Error;
use crate::base::interruption;
use crate::link;
use std::time::{Duration, Instant};

/// The bench stops waiting for outstanding frames when none has arrived for this long plus one round trip. It waits like
/// this twice: before it sends the probes, and after they are answered.
const QUIET: Duration = Duration::from_millis(250);
/// The longest wait after a run. What has not arrived by then counts as lost. It allows for several doublings of TCP's
/// retransmission timeout, but not for the minutes in which a very slow link empties its queue.
pub(super) const WAIT_MAX: Duration = Duration::from_secs(60);
/// A longer wait than this is announced, so that the bench does not seem to hang.
pub(super) const UNANNOUNCED: Duration = Duration::from_secs(5);

/// A load on its event loop, after its last frame was sent.
pub(super) trait Ending {
    /// Runs the loop once, waiting for at most [`TICK`].
    fn turn(&mut self) -> Result<(), Error>;

    /// The frames that have not arrived.
    fn missing(&self) -> u64;

    /// The number of messages of any kind that have arrived.
    fn messages(&self) -> u64;

    /// Sends a probe on every connection. Returns `false` if the server answers none.
    fn probe(&mut self) -> Result<bool, Error>;

    fn has_unanswered_probes(&self) -> bool;
}

/// Runs the event loop until no frame is missing, until the missing ones can no longer arrive, or for [`WAIT_MAX`].
///
/// # Errors
/// Fails if a connection ends, or if the relay has been silent for most of that time, unless the emulated link is so slow
/// that it explains either.
pub(super) fn drain(load: &mut dyn Ending) -> Result<(), Error> {
    let mut wait = Wait::new(load, WAIT_MAX);
    match wait.run() {
        Ok(()) if !wait.is_over() => return Ok(()),
        Ok(()) => (),
        Err(error) if link::is_clogged() && interruption::check().is_ok() => {
            tell!(
                "the frames in the link's queue count as lost, since the wait for them has failed: {error}"
            );
        }
        Err(error) => return Err(error),
    }
    link::discard_packets();
    Ok(())
}

/// One wait for a load's frames.
struct Wait<'a> {
    load: &'a mut dyn Ending,
    waited: Duration,
    limit: Duration,
}

impl<'a> Wait<'a> {
    fn new(load: &'a mut dyn Ending, limit: Duration) -> Self {
        Self {
            load,
            waited: Duration::ZERO,
            limit,
        }
    }

    fn run(&mut self) -> Result<(), Error> {
        self.await_silence(QUIET + link::round_trip())?;

        // The first round is for the way to the server, and the second for the way to the listeners.
        let mut round_trip = Duration::ZERO;
        for _ in 0..2 {
            if self.load.missing() == 0 || self.is_over() {
                break;
            }

            // By now every frame has been exposed to the emulated link's packet loss. Turn the loss off, since it would
            // only delay the probes.
            link::end_loss();
            let began = Instant::now();
            if self.load.probe()? {
                self.await_answers()?;
                round_trip = began.elapsed();
            } else {
                // No probe shows that this server's frames have left the emulated link's queues, but the link itself does.
                while self.load.missing() > 0 && !link::has_carried(began) && !self.is_over() {
                    self.turn()?;
                }
            }
        }
        self.await_silence(QUIET + round_trip)
    }

    fn is_over(&self) -> bool {
        self.waited >= self.limit
    }

    /// Runs the loop once, and counts the time.
    fn turn(&mut self) -> Result<(), Error> {
        let began = Instant::now();
        self.load.turn()?;

        // Count at most two ticks for one iteration. Otherwise a pause in which this thread was not scheduled would
        // pass for a wait, and frames would be counted as lost.
        let before = self.waited;
        self.waited += began.elapsed().min(2 * TICK);

        if before < UNANNOUNCED && self.waited >= UNANNOUNCED {
            tell!(
                "waiting for {} frames, which count as lost unless they arrive within {} s of the run's end",
                self.load.missing(),
                self.limit.as_secs()
            );
        }
        Ok(())
    }

    /// Runs the loop until no frame is missing, or until their number has not changed for `quiet`.
    fn await_silence(&mut self, quiet: Duration) -> Result<(), Error> {
        let mut changed = self.waited;
        while let before @ 1.. = self.load.missing()
            && self.waited - changed < quiet
            && !self.is_over()
        {
            self.turn()?;
            if self.load.missing() != before {
                changed = self.waited;
            }
        }
        Ok(())
    }

    /// Runs the loop until every probe is answered.
    fn await_answers(&mut self) -> Result<(), Error> {
        let mut heard = self.waited;
        while self.load.has_unanswered_probes() && !self.is_over() {
            let messages = self.load.messages();
            self.turn()?;
            if self.load.messages() != messages {
                heard = self.waited;
            }
        }

        // A slow path lets something through now and then, and a relay that hangs does not.
        let silence = self.waited - heard;
        if self.is_over() && silence > self.limit / 2 {
            return Err(Error::Unexpected(format!(
                "no answer from the relay within {} s",
                silence.as_secs()
            )));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A load whose probes are never answered, and of which one frame arrives in each turn if it `trickles`.
    struct Stuck {
        trickles: bool,
        arrived: u64,
    }

    impl Ending for Stuck {
        fn turn(&mut self) -> Result<(), Error> {
            std::thread::sleep(TICK);
            self.arrived += u64::from(self.trickles);
            Ok(())
        }

        fn missing(&self) -> u64 {
            1000 - self.arrived
        }

        fn messages(&self) -> u64 {
            self.arrived
        }

        fn probe(&mut self) -> Result<bool, Error> {
            Ok(true)
        }

        fn has_unanswered_probes(&self) -> bool {
            true
        }
    }

    #[test]
    fn frames_that_trickle_in_do_not_prolong_the_wait_and_a_silent_relay_is_an_error() {
        let mut slow = Stuck {
            trickles: true,
            arrived: 0,
        };
        Wait::new(&mut slow, 10 * TICK).run().expect("a slow path");
        assert!((5..=10).contains(&slow.arrived), "{}", slow.arrived);

        let mut silent = Stuck {
            trickles: false,
            arrived: 0,
        };
        let error = Wait::new(&mut silent, 3 * QUIET).run().expect_err("no answer");
        assert!(error.to_string().contains("no answer from the relay"));
    }
}
