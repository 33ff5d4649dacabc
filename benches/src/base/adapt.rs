//! Rate control for the sender of a video: the interface of a [`Controller`], and the names that `--adapt` takes.
//!
//! The encoder makes pictures at the controller's rate. They are cut into *pieces*, which wait in the sender's *pacer* until
//! the controller's [`Limits`] let them leave. Every 100 ms, or as `--report-ms` says, each viewer sends a [`Report`] of what
//! has arrived, which crosses the link and the server. The sender has a controller for each viewer, and keeps the limits of all.
//!
//! A controller has no clock: every time is passed in, and counts from the beginning of the measurement. So a test can
//! drive it in virtual time. Sizes and rates count the video's own bytes, without any headers.

mod nada;

use std::fmt;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// How often [`Controller::on_timer`] is called.
pub(crate) const TIMER_INTERVAL: Duration = Duration::from_millis(25);

/// Decides how fast a video is sent, for the sake of one viewer.
pub trait Controller: Send {
    /// Called for each piece that has left the pacer for the connection.
    fn on_sent(&mut self, _piece: Piece, _sender: &Sender) {}

    /// Called for each report that has arrived from the viewer.
    fn on_report(&mut self, report: &Report, sender: &Sender);

    /// Called every 25 ms from the start of the video on, whether or not reports arrive.
    fn on_timer(&mut self, _sender: &Sender) {}

    /// The limits that apply now. They are read before each picture and each piece, and after each of the other calls.
    fn limits(&self, sender: &Sender) -> Limits;
}

/// What a controller allows.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Limits {
    /// The encoder's target, which includes the key frames. It is kept between 0 and [`Video::greatest_bits_per_s`], and
    /// counts as 0 if it is not a number.
    pub encoder_bits_per_s: f64,
    /// The rate at which pieces leave. Without it, a picture leaves at once.
    pub pacing_bits_per_s: Option<f64>,
    /// Pieces wait while [`Sender::in_flight_bytes`] is at least this. However low this or the pacing rate is, one piece leaves
    /// every 500 ms, so that the loss of a whole window is noticed.
    pub window_bytes: Option<u64>,
}

/// The video that a controller is made for.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Video {
    /// Its rate at the full `--size`, with the key frames.
    pub greatest_bits_per_s: f64,
    /// The value of `--frames`.
    pub pictures_per_s: f64,
}

/// The state of the sender at the time of a call.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Sender {
    /// The present time.
    pub now: Duration,
    /// The bytes that wait in the pacer.
    pub queued_bytes: u64,
    /// The bytes that have left since the newest piece that this viewer has reported.
    pub in_flight_bytes: u64,
    /// The sender's QUIC or TCP connection. `None` over plain UDP.
    pub connection: Option<Connection>,
}

/// The state of a transport's own congestion control. The connection ends at the server, and not at the viewer.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Connection {
    /// The smoothed round-trip time.
    pub round_trip: Duration,
    /// The congestion window.
    pub window_bytes: u64,
}

/// A part of a picture that was sent. It corresponds to an RTP packet.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Piece {
    /// It counts from 0, and has gaps where the pacer has skipped to a key frame.
    pub number: u64,
    /// At most 1100.
    pub bytes: u64,
    /// When it left the pacer.
    pub sent: Duration,
}

/// What a viewer has said of a piece.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Delivery {
    /// The piece, as [`Controller::on_sent`] has had it.
    pub piece: Piece,
    /// When it reached the viewer, to 0.1 ms. `None` if it is lost. Should it arrive after all, a later report has it again.
    pub arrived: Option<Duration>,
}

/// What has reached a viewer since its previous report, in the manner of RFC 8888.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Report {
    /// When the viewer made the report.
    pub made: Duration,
    /// The pieces up to the newest that has arrived, in the order of sending. It is empty if none has.
    ///
    /// Only video in datagrams can be lost. What the sender or the server has skipped on a stream is left out, and so are the
    /// pieces of a report that was itself lost.
    pub deliveries: Vec<Delivery>,
}

impl Report {
    /// The round trip to the viewer, given the time at which the report has reached the sender. `None` if no piece has arrived.
    pub fn round_trip(&self, now: Duration) -> Option<Duration> {
        let newest = self.deliveries.iter().rfind(|it| it.arrived.is_some())?;
        let held = self.made.saturating_sub(newest.arrived?);
        Some(now.saturating_sub(newest.piece.sent + held))
    }
}

/// Adds a controller to this process, so that `--adapt` and `--vary` can name it. Call it before the command line is read.
///
/// In each run, `new` is called once for each pair of a sender and a viewer.
///
/// # Panics
/// If the name is taken, or has other characters than ASCII letters, digits, `-` and `_`.
pub fn register(name: &'static str, new: fn(Video) -> Box<dyn Controller>) {
    let is_allowed = |sign: char| sign.is_ascii_alphanumeric() || "-_".contains(sign);
    assert!(
        !name.is_empty() && name.chars().all(is_allowed),
        "{name:?} is no name for a rate controller"
    );
    assert!(
        Algorithm::parse(name).is_err(),
        "the rate controller {name} exists already"
    );

    registered().push(Algorithm {
        name,
        least_bits_per_s: 0.0,
        // A program registers few controllers, and needs them until it ends.
        new: Box::leak(Box::new(move |video, _| new(video))),
    });
}

fn registered() -> MutexGuard<'static, Vec<Algorithm>> {
    static REGISTERED: Mutex<Vec<Algorithm>> = Mutex::new(Vec::new());
    REGISTERED.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The value of `--adapt`.
#[derive(Clone, Copy)]
pub(crate) struct Algorithm {
    pub(crate) name: &'static str,
    /// The rate below which it never goes, if that is known, and otherwise 0.
    pub(crate) least_bits_per_s: f64,
    /// Makes a controller for a video whose viewers report at this interval.
    pub(crate) new: &'static (dyn Fn(Video, Duration) -> Box<dyn Controller> + Sync),
}

impl Algorithm {
    pub(crate) fn parse(name: &str) -> Result<Self, String> {
        let all = [&[FIXED, nada::NADA][..], &registered()[..]].concat();
        let found = all.iter().find(|algorithm| algorithm.name == name);
        found.copied().ok_or_else(|| {
            let names = Vec::from_iter(all.iter().map(|algorithm| algorithm.name));
            format!("{} is expected", names.join(" or "))
        })
    }
}

impl PartialEq for Algorithm {
    fn eq(&self, other: &Self) -> bool {
        self.name == other.name
    }
}

impl fmt::Debug for Algorithm {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(self.name)
    }
}

const FIXED: Algorithm = Algorithm {
    name: "fixed",
    least_bits_per_s: 0.0,
    new: &|video, _| Box::new(Fixed(video)),
};

/// Sends the video at its greatest rate and without pacing, whatever happens. It is the yardstick for the other controllers.
struct Fixed(Video);

impl Controller for Fixed {
    fn on_report(&mut self, _report: &Report, _sender: &Sender) {}

    fn limits(&self, _sender: &Sender) -> Limits {
        Limits {
            encoder_bits_per_s: self.0.greatest_bits_per_s,
            ..Limits::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::panic::catch_unwind;

    #[test]
    fn a_registered_name_is_accepted_and_cannot_be_taken_again() {
        assert!(Algorithm::parse("mine").is_err());
        register("mine", |video| Box::new(Fixed(video)));
        assert_eq!(Algorithm::parse("mine").map(|found| found.name), Ok("mine"));
        assert!(Algorithm::parse("yours").is_err_and(|said| said.contains("or mine")));

        for name in ["mine", "nada", "a,b", ""] {
            assert!(
                catch_unwind(|| register(name, |video| Box::new(Fixed(video)))).is_err(),
                "{name}"
            );
        }
    }

    #[test]
    fn the_round_trip_leaves_out_the_wait_for_the_report() {
        let ms = Duration::from_millis;
        let delivery = |sent, arrived: Option<u64>| Delivery {
            piece: Piece {
                sent: ms(sent),
                ..Piece::default()
            },
            arrived: arrived.map(ms),
        };
        let report = Report {
            made: ms(200),
            deliveries: vec![
                delivery(90, Some(110)),
                delivery(100, Some(130)),
                delivery(105, None),
            ],
        };
        assert_eq!(report.round_trip(ms(240)), Some(ms(30 + 40)));
        assert_eq!(Report::default().round_trip(ms(240)), None);
    }
}
