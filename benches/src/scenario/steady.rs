//! SENDs at a fixed rate, to measure how other work affects their latency.
//!
//! A scenario [connects](Steady::connect) the writers, and measures their SENDs [alone](Steady::alone). Then it does its
//! work, either [on another thread](Steady::during) or by [requests](Steady::request) on further connections of the
//! same loop. [`p99_figures`] compares the latencies of the two.

use super::writer::Writer;
use super::{Bench, RAMP, joined, turn_until};
use crate::base::error::Error;
use crate::client::blocking::{self, BlockingClient};
use crate::client::event_loop::{Load, Net};
use crate::figure::Figure;
use crate::figure::inflight::{Latencies, latencies};
use std::thread;
use std::time::{Duration, Instant};

/// The connections that share the SENDs. Each usually has one in flight.
pub(super) const WRITERS: usize = 8;
/// SENDs per second in all.
pub(super) const RATE: f64 = 500.0;
/// The size of each ciphertext, in bytes.
const SIZE_BYTES: usize = 256;

/// Writers that send at a fixed rate, on an event loop of their own.
pub(super) struct Steady {
    net: Net,
    load: Connections,
    /// When the next SEND is due, by the loop's clock.
    next_ns: u64,
    sent: usize,
}

/// The state of the loop's connections. The first [`WRITERS`] are the writers', and any others carry requests.
struct Connections {
    writers: Vec<PacedWriter>,
    latencies: Latencies,
    unanswered_requests: usize,
    answers: Vec<Answer>,
}

/// A writer, with the number of SENDs that are due on it.
struct PacedWriter {
    writer: Writer,
    due: usize,
}

/// The relay's answer to a [request](Steady::request).
pub(super) struct Answer {
    pub(super) connection: usize,
    pub(super) frame: Vec<u8>,
}

impl Steady {
    /// Connects the workspace's first [`WRITERS`] devices, each to a new group.
    pub(super) fn connect(bench: &Bench) -> Result<Self, Error> {
        let mut net = Net::new()?;
        let mut writers = Vec::new();
        for (number, group) in bench.workspace.groups(WRITERS).into_iter().enumerate() {
            net.add(bench.workspace.connect(&bench.target, number, group)?)?;
            let writer = Writer::new(group, SIZE_BYTES);
            writers.push(PacedWriter { writer, due: 0 });
        }

        let load = Connections {
            writers,
            latencies: latencies(),
            unanswered_requests: 0,
            answers: Vec::new(),
        };
        Ok(Self {
            net,
            load,
            next_ns: 0,
            sent: 0,
        })
    }

    /// Sends what is due, then waits for socket events or until the next SEND is due.
    pub(super) fn turn(&mut self) -> Result<(), Error> {
        while let Some(writer) = self.assign_due() {
            self.net.nudge(writer, &mut self.load)?;
        }
        let wait_ns = self.next_ns.saturating_sub(self.net.now_ns());
        self.net.turn(Some(Duration::from_nanos(wait_ns)), &mut self.load)
    }

    /// Assigns the next SEND to a writer if it is due, and returns that writer's connection.
    fn assign_due(&mut self) -> Option<usize> {
        let now_ns = self.net.now_ns();
        if now_ns < self.next_ns {
            return None;
        }

        let period_ns = (1e9 / RATE) as u64;
        // After a stall of this thread, skip the missed SENDs instead of sending them in a burst.
        self.next_ns = (self.next_ns + period_ns).max(now_ns.saturating_sub(period_ns));

        let writer = self.sent % self.load.writers.len();
        self.sent += 1;
        self.load.writers[writer].due += 1;
        Some(writer)
    }

    /// Keeps sending for this long.
    pub(super) fn send_for(&mut self, length: Duration) -> Result<(), Error> {
        let started = Instant::now();
        while started.elapsed() < length {
            self.turn()?;
        }
        Ok(())
    }

    /// Sends until the load is in its steady state, and discards the latencies so far.
    pub(super) fn warm_up(&mut self) -> Result<(), Error> {
        self.send_for(RAMP)?;
        self.discard_latencies();
        Ok(())
    }

    /// Warms up, and returns the latencies of the SENDs during the following `length`.
    pub(super) fn alone(&mut self, length: Duration) -> Result<Latencies, Error> {
        self.warm_up()?;
        self.send_for(length)?;
        Ok(self.take_latencies())
    }

    /// Keeps sending while `work` runs on another thread, and returns its result.
    pub(super) fn during<T: Send>(
        &mut self,
        work: impl FnOnce() -> Result<T, Error> + Send,
    ) -> Result<T, Error> {
        thread::scope(|scope| {
            let working = scope.spawn(work);
            while !working.is_finished() {
                self.turn()?;
            }
            joined(working)
        })
    }

    /// Adds a connection for requests, and returns its number.
    pub(super) fn add(&mut self, client: BlockingClient) -> Result<usize, Error> {
        self.net.add(client)
    }

    /// Sends a frame on a connection that was [added](Self::add). The relay has to answer it with one frame.
    pub(super) fn request(&mut self, connection: usize, frame: &[u8]) -> Result<(), Error> {
        self.load.unanswered_requests += 1;
        self.net.send(connection, frame)
    }

    /// Takes the answers that have arrived since the last call.
    pub(super) fn take_answers(&mut self) -> Vec<Answer> {
        std::mem::take(&mut self.load.answers)
    }

    /// Takes the latencies of the SENDs that were acknowledged since the last call.
    pub(super) fn take_latencies(&mut self) -> Latencies {
        std::mem::replace(&mut self.load.latencies, latencies())
    }

    pub(super) fn discard_latencies(&mut self) {
        self.load.latencies.reset();
    }

    /// Stops sending, and waits until all SENDs and requests are answered. Fails if the relay is silent for `timeout`.
    pub(super) fn drain(&mut self, timeout: Duration) -> Result<(), Error> {
        turn_until(&mut self.net, &mut self.load, timeout, "answer", |load| {
            load.unanswered_requests == 0 && load.writers.iter().all(|paced| paced.writer.under_way() == 0)
        })
    }
}

impl Load for Connections {
    fn message(&mut self, connection: usize, message: &[u8]) -> Result<(), Error> {
        if let Some(paced) = self.writers.get_mut(connection) {
            paced.writer.acknowledged(message)?;
            return Ok(());
        }

        if self.unanswered_requests == 0 {
            return Err(blocking::unexpected(&blocking::decode(message)?));
        }
        self.unanswered_requests -= 1;
        let frame = message.to_vec();
        self.answers.push(Answer { connection, frame });
        Ok(())
    }

    fn settle(&mut self, connection: usize, now_ns: u64, out: &mut Vec<u8>) -> Result<(), Error> {
        if let Some(PacedWriter { writer, due }) = self.writers.get_mut(connection) {
            writer.finish(now_ns, &mut self.latencies)?;
            writer.send(std::mem::take(due), now_ns, out);
        }
        Ok(())
    }
}

/// A quantile of these latencies, in ms. Without any it is NaN, which a report leaves out.
pub(super) fn quantile_ms(latencies: &Latencies, quantile: f64) -> f64 {
    if latencies.is_empty() {
        return f64::NAN;
    }
    latencies.value_at_quantile(quantile) as f64 / 1e6
}

/// The p99 of the SENDs `alone` as the figure `p99_alone`, and the factor by which the work has raised it as `ratio`.
pub(super) fn p99_figures(
    alone: &Latencies,
    beside_work: &Latencies,
    p99_alone: Figure,
    ratio: Figure,
) -> Vec<(Figure, f64)> {
    let alone_ms = quantile_ms(alone, 0.99);
    vec![
        (p99_alone, alone_ms),
        (ratio, quantile_ms(beside_work, 0.99) / alone_ms),
    ]
}
