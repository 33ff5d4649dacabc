//! NADA, the congestion controller of RFC 8698, with that document's names and default parameters. Times are in seconds.
//!
//! The receiver's calculations are made at the sender, as section 5.3 allows. The pacer is the rate-shaping buffer.
//! These points depart from the RFC:
//!
//! - The signal is capped at [`X_MAX`], as in its authors' implementation for ns-3. Otherwise the rate leaps when a long delay
//!   or heavy loss ends.
//! - There is no term for ECN marks, which only the transport sees.
//! - The mean interval between losses leaves out the one that is still open. With it, the last loss would never expire.

use super::{Algorithm, Controller, Delivery, Limits, Report, Sender, Video};
use std::collections::VecDeque;
use std::time::Duration;

pub(super) const NADA: Algorithm = Algorithm {
    name: "nada",
    least_bits_per_s: RMIN,
    new: &|video, report_interval| Box::new(Nada::new(video, report_interval)),
};

// The parameters of the RFC's table 2. RMAX and FPS are the video's, and DELTA is the interval of the reports.
const PRIO: f64 = 1.0;
const RMIN: f64 = 150e3;
const XREF: f64 = 0.010;
const KAPPA: f64 = 0.5;
const ETA: f64 = 2.0;
const TAU: f64 = 0.500;
const LOGWIN: f64 = 0.500;
const QEPS: f64 = 0.010;
const DFILT: f64 = 0.120;
const GAMMA_MAX: f64 = 0.5;
const QBOUND: f64 = 0.050;
const MULTILOSS: f64 = 7.0;
const QTH: f64 = 0.050;
const LAMBDA: f64 = 0.5;
const PLRREF: f64 = 0.01;
const DLOSS: f64 = 0.010;
const BETA_S: f64 = 0.1;
const BETA_V: f64 = 0.1;
const ALPHA: f64 = 0.1;

/// The greatest congestion signal.
const X_MAX: f64 = 0.500;
/// The share of the reference rate by which the shaping buffer moves the other two rates at most (section 5.2.2).
const SHAPING_SHARE_MAX: f64 = 0.05;
/// The delay is the least of this many samples (section 5.1.1).
const FILTERED_SAMPLES: usize = 15;
/// The baseline is the least delay of this many minutes. Section 5.1.1 suggests tens of them, and LEDBAT (RFC 6817), which it
/// follows, has ten. With a short memory, the queue that NADA itself keeps would become part of the baseline, and grow.
const BASELINE_MINUTES: u64 = 10;
/// The weights of the latest intervals between losses, newest first (RFC 5348, section 5.4).
const INTERVAL_WEIGHTS: [f64; 8] = [1.0, 1.0, 1.0, 1.0, 0.8, 0.6, 0.4, 0.2];

/// What the receiver's side tells the sender's.
#[derive(Clone, Copy, Debug, PartialEq)]
struct Signal {
    /// Whether the path seems underused, which is `rmode` 0.
    may_ramp_up: bool,
    x_curr: f64,
    r_recv: f64,
}

/// A piece that has arrived within the observation window.
struct Sample {
    at: f64,
    /// Its own delay, which is not filtered.
    d_fwd: f64,
    bytes: u64,
}

/// The least delay within one minute.
struct Baseline {
    minute: u64,
    delay: f64,
}

/// The receiver's side (section 4.2).
#[derive(Default)]
struct Receiver {
    /// The number after that of the newest piece.
    next_number: u64,
    /// The last [`BASELINE_MINUTES`], newest first.
    baselines: VecDeque<Baseline>,
    /// The delays of the last [`FILTERED_SAMPLES`] pieces.
    delays: VecDeque<f64>,
    window: Vec<Sample>,
    /// When each loss within the observation window was reported.
    losses: Vec<f64>,
    p_loss: f64,
    /// Losses of pieces that were sent before this time belong to the latest loss event (RFC 5348, section 5.2).
    loss_event_ends: f64,
    pieces_since_loss: u64,
    /// The pieces between the latest loss events, newest first.
    loss_intervals: VecDeque<u64>,
}

impl Receiver {
    /// Takes the pieces of a report. One that was overtaken counts as lost, and stays so (section 5.1.2).
    fn observe(&mut self, report: &Report, rtt: f64) {
        for (index, &Delivery { piece, arrived }) in report.deliveries.iter().enumerate() {
            if piece.number < self.next_number {
                continue;
            }
            self.next_number = piece.number + 1;
            self.pieces_since_loss += 1;

            let mut later = report.deliveries[index + 1..].iter().filter_map(|it| it.arrived);
            let sent = piece.sent.as_secs_f64();
            match arrived {
                Some(at) if later.all(|other| other >= at) => self.arrive(Sample {
                    at: at.as_secs_f64(),
                    d_fwd: at.as_secs_f64() - sent,
                    bytes: piece.bytes,
                }),
                _ => self.lose(sent, report.made.as_secs_f64(), rtt),
            }
        }
    }

    fn arrive(&mut self, sample: Sample) {
        let minute = (sample.at / 60.0) as u64;
        let delay = sample.d_fwd;
        match self.baselines.front_mut() {
            Some(newest) if newest.minute == minute => newest.delay = newest.delay.min(delay),
            _ => self.baselines.push_front(Baseline { minute, delay }),
        }
        self.baselines
            .retain(|baseline| baseline.minute + BASELINE_MINUTES > minute);

        self.delays.push_front(delay);
        self.delays.truncate(FILTERED_SAMPLES);
        self.window.push(sample);
    }

    fn lose(&mut self, sent: f64, reported: f64, rtt: f64) {
        self.losses.push(reported);
        if sent >= self.loss_event_ends {
            self.loss_event_ends = sent + rtt;
            self.loss_intervals.push_front(self.pieces_since_loss);
            self.loss_intervals.truncate(INTERVAL_WEIGHTS.len());
            self.pieces_since_loss = 0;
        }
    }

    /// The mean number of pieces between two losses, if there has been one.
    fn loss_int(&self) -> Option<f64> {
        let weighted = self.loss_intervals.iter().zip(INTERVAL_WEIGHTS);
        let (sum, weights) = weighted
            .map(|(pieces, weight)| (*pieces as f64 * weight, weight))
            .reduce(|(sum, weights), (product, weight)| (sum + product, weights + weight))?;
        Some(sum / weights)
    }

    /// Equation 1, which discounts a long queue while there is loss. Once the last loss has expired, the discount fades
    /// out over one more interval.
    fn d_tilde(&self, d_queue: f64) -> f64 {
        let Some(loss_int) = self.loss_int().filter(|_| d_queue >= QTH) else {
            return d_queue;
        };
        let warped = QTH * (-LAMBDA * (d_queue - QTH) / QTH).exp();
        let faded = (self.pieces_since_loss as f64 / loss_int - MULTILOSS).clamp(0.0, 1.0);
        warped + faded * (d_queue - warped)
    }

    /// The signal at the time of a report. `None` until a piece has arrived.
    fn signal(&mut self, t_curr: f64) -> Option<Signal> {
        let d_base = self.baselines.iter().map(|it| it.delay).reduce(f64::min)?;
        let d_queue = self.delays.iter().copied().reduce(f64::min)? - d_base;
        self.window.retain(|sample| sample.at > t_curr - LOGWIN);
        self.losses.retain(|at| *at > t_curr - LOGWIN);

        // Equations 10 and 2.
        let lost = self.losses.len();
        let p_inst = lost as f64 / (lost + self.window.len()).max(1) as f64;
        self.p_loss += ALPHA * (p_inst - self.p_loss);
        let x_curr = self.d_tilde(d_queue) + DLOSS * (self.p_loss / PLRREF).powi(2);

        let has_queued = self.window.iter().any(|sample| sample.d_fwd - d_base >= QEPS);
        let bytes: u64 = self.window.iter().map(|sample| sample.bytes).sum();
        Some(Signal {
            may_ramp_up: lost == 0 && !has_queued,
            x_curr: x_curr.clamp(0.0, X_MAX),
            r_recv: 8.0 * bytes as f64 / LOGWIN,
        })
    }
}

/// The sender's side (sections 4.3 and 5.2).
struct Nada {
    rmax: f64,
    fps: f64,
    /// The RFC's DELTA.
    report_interval: f64,
    receiver: Receiver,
    r_ref: f64,
    rtt: f64,
    x_prev: f64,
    /// When the last report arrived.
    t_last: Option<f64>,
}

impl Nada {
    fn new(video: Video, report_interval: Duration) -> Self {
        Self {
            rmax: video.greatest_bits_per_s,
            fps: video.pictures_per_s,
            report_interval: report_interval.as_secs_f64(),
            receiver: Receiver::default(),
            r_ref: RMIN,
            rtt: 0.0,
            x_prev: 0.0,
            t_last: None,
        }
    }

    fn update(&mut self, signal: Signal, t_curr: f64) {
        let delta = self.t_last.map_or(self.report_interval, |t_last| t_curr - t_last);

        if signal.may_ramp_up {
            // Equations 3 and 4.
            let gamma = GAMMA_MAX.min(QBOUND / (self.rtt + self.report_interval + DFILT));
            self.r_ref = self.r_ref.max((1.0 + gamma) * signal.r_recv);
        } else {
            // Equations 5 to 7.
            let x_offset = signal.x_curr - PRIO * XREF * self.rmax / self.r_ref;
            let x_diff = signal.x_curr - self.x_prev;
            self.r_ref -= KAPPA * (delta / TAU * x_offset / TAU + ETA * x_diff / TAU) * self.r_ref;
        }

        self.r_ref = self.r_ref.clamp(RMIN, self.rmax);
        self.x_prev = signal.x_curr;
        self.t_last = Some(t_curr);
    }
}

impl Controller for Nada {
    fn on_report(&mut self, report: &Report, sender: &Sender) {
        if let Some(round_trip) = report.round_trip(sender.now) {
            self.rtt = round_trip.as_secs_f64();
        }
        self.receiver.observe(report, self.rtt);
        if let Some(signal) = self.receiver.signal(report.made.as_secs_f64()) {
            self.update(signal, sender.now.as_secs_f64());
        }
    }

    /// Equations 11 to 14.
    fn limits(&self, sender: &Sender) -> Limits {
        let to_drain = 8.0 * sender.queued_bytes as f64 * self.fps;
        let r_diff = |beta: f64| (beta * to_drain).min(SHAPING_SHARE_MAX * self.r_ref);
        Limits {
            encoder_bits_per_s: RMIN.max(self.r_ref - r_diff(BETA_V)),
            pacing_bits_per_s: Some(self.rmax.min(self.r_ref + r_diff(BETA_S))),
            window_bytes: None,
        }
    }
}

#[cfg(test)]
mod tests;
