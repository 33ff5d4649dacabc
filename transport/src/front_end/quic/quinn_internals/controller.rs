//! The wrapper around every congestion controller. It calls the [`hooks`], through which the relay observes quinn-proto and
//! overrides the congestion window, and it puts three lower bounds on that window.
//!
//! A call sends many small packets, so a little random loss causes several congestion events a second. A loss-based
//! controller then stays at its minimum of two full packets, and audio queues behind the window. On a narrow path
//! the same floor would keep the bottleneck's queue overflowing, so it sinks as that queue lengthens the round-trip time.
//!
//! Video needs a higher floor, the [`VideoFloor`].
//!
//! A handshake with a long certificate chain can deadlock. If the ServerHello is lost, the chain fills the window, the client
//! cannot decrypt and so cannot acknowledge it, and quinn-proto holds the ServerHello back until the window has room. So
//! after a loss, the window does not limit the rest of the handshake. The anti-amplification limit still does.

use super::hooks::{self, Acknowledged};
use crate::front_end::quic::video_floor::VideoFloor;
use quinn_proto::congestion::{Controller, ControllerFactory, ControllerMetrics};
use quinn_proto::{Connection, RttEstimator};
use std::any::Any;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

/// The minimum congestion window during a handshake that has lost a packet. It has room for the longest certificate
/// chain that clients accept, and for that chain's retransmissions.
const HANDSHAKE_BYTES: u64 = 256 << 10;

/// While video waits for the model of the path, the window grows up to this size although it is not in full use.
/// Otherwise the video would meet a rival flow with too small a window, once the model stands aside.
const WANTED_BYTES_MAX: u64 = 128 << 10;

/// Makes controllers whose window is at least `bytes`.
pub(crate) struct Floor {
    pub(crate) inner: Arc<dyn ControllerFactory + Send + Sync>,
    pub(crate) bytes: u64,
    /// The queueing delay up to which the minimum window `bytes` applies in full. Above it, the minimum falls in
    /// inverse proportion to the delay.
    pub(crate) delay_max: Duration,
    /// Whether [`carry_video`] raises the minimum window.
    pub(crate) has_video_floor: bool,
}

impl ControllerFactory for Floor {
    fn build(self: Arc<Self>, now: Instant, mtu: u16) -> Box<dyn Controller> {
        Box::new(Floored {
            inner: self.inner.clone().build(now, mtu),
            bytes: self.bytes,
            delay_max: self.delay_max,
            floor_bytes: self.bytes,
            has_lost: false,
            video_floor: self.has_video_floor.then(VideoFloor::default),
            video_floor_bytes: if self.has_video_floor {
                VideoFloor::BYTES
            } else {
                0
            },
            flags: Arc::default(),
        })
    }
}

/// A controller with a lower bound on its window.
struct Floored {
    inner: Box<dyn Controller>,
    bytes: u64,
    delay_max: Duration,
    /// The minimum window that applies now: `bytes`, reduced if the queueing delay exceeds `delay_max`.
    floor_bytes: u64,
    has_lost: bool,
    video_floor: Option<VideoFloor>,
    /// The minimum window that applies now if the connection carries video. It is reduced like `floor_bytes`.
    video_floor_bytes: u64,
    flags: Arc<Flags>,
}

/// What a controller is told about its connection. A QUIC connection gives out only a clone of its controller, so the
/// clones share these flags.
#[derive(Default)]
struct Flags {
    is_handshaking: AtomicBool,
    carries_video: AtomicBool,
}

/// The flags of a connection's controller. `None` unless a [`Floor`] has made that.
fn flags_of(quic: &Connection) -> Option<Arc<Flags>> {
    let controller = quic.congestion_state().clone_box().into_any();
    Some(controller.downcast::<Floored>().ok()?.flags)
}

/// Tells a connection's controller whether the handshake is in progress.
pub(crate) fn set_handshaking(quic: &Connection, is_handshaking: bool) {
    if let Some(flags) = flags_of(quic) {
        flags.is_handshaking.store(is_handshaking, Relaxed);
    }
}

/// Gives a connection the larger minimum congestion window for video, until its path changes. The connection must have
/// the settings of [`Tuning::transport`](crate::quic::Tuning::transport). With RFC 9002's recovery, this does nothing.
pub fn carry_video(quic: &Connection) {
    set_carries_video(quic, true);
}

/// Does or undoes [`carry_video`].
pub(crate) fn set_carries_video(quic: &Connection, carries_video: bool) {
    if let Some(flags) = flags_of(quic) {
        flags.carries_video.store(carries_video, Relaxed);
    }
}

impl Floored {
    fn floored_window(&self) -> u64 {
        let floor = if self.has_lost && self.flags.is_handshaking.load(Relaxed) {
            HANDSHAKE_BYTES
        } else if self.flags.carries_video.load(Relaxed) {
            self.floor_bytes.max(self.video_floor_bytes)
        } else {
            self.floor_bytes
        };
        self.inner.window().max(floor)
    }
}

impl Controller for Floored {
    fn window(&self) -> u64 {
        hooks::on_window(|| self.floored_window())
    }

    fn metrics(&self) -> ControllerMetrics {
        let mut metrics = self.inner.metrics();
        metrics.congestion_window = self.floored_window();
        metrics
    }

    fn on_sent(&mut self, now: Instant, bytes: u64, packet: u64) {
        self.inner.on_sent(now, bytes, packet);
    }

    fn on_ack(&mut self, now: Instant, sent: Instant, bytes: u64, app_limited: bool, rtt: &RttEstimator) {
        hooks::on_ack(Acknowledged { sent, at: now, bytes });
        let may_grow = hooks::is_window_wanted() && self.inner.window() < WANTED_BYTES_MAX;
        self.inner.on_ack(now, sent, bytes, app_limited && !may_grow, rtt);

        let delay = rtt.get().saturating_sub(rtt.min());
        let delay_max = self.delay_max;
        let reduced = |full_bytes: u64| {
            if delay <= delay_max {
                full_bytes
            } else {
                (full_bytes as f64 * delay_max.div_duration_f64(delay)) as u64
            }
        };
        self.floor_bytes = reduced(self.bytes);
        if let Some(floor) = &mut self.video_floor {
            floor.acknowledged(bytes);
            self.video_floor_bytes = reduced(floor.bytes(now));
        }
    }

    fn on_end_acks(&mut self, now: Instant, in_flight: u64, app_limited: bool, largest: Option<u64>) {
        hooks::on_end_acks(in_flight);
        self.inner.on_end_acks(now, in_flight, app_limited, largest);
    }

    fn on_congestion_event(&mut self, now: Instant, sent: Instant, is_persistent: bool, lost_bytes: u64) {
        hooks::on_loss(lost_bytes);
        self.has_lost = true;
        if let Some(floor) = &mut self.video_floor {
            // quinn-proto reports an ECN mark as an event without lost bytes.
            if lost_bytes == 0 {
                floor.withdraw(now);
            } else {
                floor.lost(lost_bytes, now);
            }
            self.video_floor_bytes = self.video_floor_bytes.min(floor.bytes(now));
        }

        self.inner
            .on_congestion_event(now, sent, is_persistent, lost_bytes);
    }

    fn on_mtu_update(&mut self, mtu: u16) {
        self.inner.on_mtu_update(mtu);
    }

    fn initial_window(&self) -> u64 {
        self.inner.initial_window()
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(Self {
            inner: self.inner.clone_box(),
            flags: self.flags.clone(),
            ..*self
        })
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quinn_proto::congestion::CubicConfig;

    #[test]
    fn loss_shrinks_the_window_down_to_the_floor() {
        for (bytes, expected) in [(0, 2400), (9600, 9600)] {
            let inner: Arc<dyn ControllerFactory + Send + Sync> = Arc::new(CubicConfig::default());
            let start = Instant::now();
            let mut controller = Arc::new(Floor {
                inner,
                bytes,
                delay_max: Duration::MAX,
                has_video_floor: true,
            })
            .build(start, 1200);
            for now in (1..20).map(|second| start + Duration::from_secs(second)) {
                controller.on_congestion_event(now, now, false, 200);
            }
            assert_eq!(controller.window(), expected);
        }
    }
}
