//! The QUIC transport settings of one listener, and the choice of its congestion controller.

use super::quinn_internals::bbr::BoundedBbr;
use super::quinn_internals::controller::Floor;
use super::repeats::Call;
use quinn_proto::congestion::{BbrConfig, Controller, ControllerFactory, CubicConfig, NewRenoConfig};
use quinn_proto::{AckFrequencyConfig, MtuDiscoveryConfig, TransportConfig};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// The smallest step of MTU discovery. With this step and the default `Tuning::mtu_max`, two probes decide between
/// 1200, 1326 and 1452 bytes.
const MTU_STEP: u16 = 126;
/// The queueing delay up to which [`Tuning::min_window_bytes`] applies in full. A longer delay is taken as a sign of a
/// narrow path, and lowers that minimum.
const FLOOR_DELAY_MAX: Duration = Duration::from_millis(25);

/// A congestion controller.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Congestion {
    /// CUBIC (RFC 9438).
    Cubic,
    /// NewReno (RFC 9002).
    NewReno,
    /// BBR version 1, which quinn marks as experimental. Its window is bounded by what the path delivers.
    Bbr,
    /// A controller that [`Congestion::register`] has added.
    Custom(Custom),
}

/// A congestion controller of the program's own. Its name identifies it.
#[derive(Clone, Copy, Debug)]
pub struct Custom {
    name: &'static str,
    new_controller: NewController,
}

impl PartialEq for Custom {
    fn eq(&self, other: &Self) -> bool {
        self.name == other.name
    }
}

impl Eq for Custom {}

/// Whether a listener departs from quinn's loss recovery and congestion control (docs/reference/quic.md).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Recovery {
    /// All departures apply. They keep calls going on paths that lose packets, go down or change.
    Calls,
    /// Only the departures that the numbers in [`Tuning`] ask for apply.
    Rfc9002,
}

/// Which connections [send their packets twice](super::Repeats) on a path that loses them at random.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Repeating {
    /// None.
    Off,
    /// Those that carry marked video.
    Video,
    /// All that carry a call.
    Calls,
}

/// Makes a connection's controller from the initial window and the MTU, both in bytes.
pub type NewController = fn(u64, u16) -> Box<dyn Controller>;

const BUILT_IN: [(&str, Congestion); 3] = [
    ("cubic", Congestion::Cubic),
    ("new_reno", Congestion::NewReno),
    ("bbr", Congestion::Bbr),
];

static REGISTERED: Mutex<Vec<Custom>> = Mutex::new(Vec::new());

fn registered() -> MutexGuard<'static, Vec<Custom>> {
    REGISTERED.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Congestion {
    /// Adds a controller to this process, so that `DROVER_QUIC_CONGESTION` can name it. Call it before settings are read.
    ///
    /// If the controller's `metrics` have a `pacing_rate` above 0, in bits per second, the relay sends no faster than that.
    ///
    /// # Panics
    /// If the name is taken.
    pub fn register(name: &'static str, new: NewController) -> Self {
        assert!(
            Self::named(name).is_none(),
            "the congestion controller {name} exists already"
        );
        let custom = Custom {
            name,
            new_controller: new,
        };
        registered().push(custom);
        Self::Custom(custom)
    }

    /// Every controller with its name, the built-in ones first.
    pub fn all() -> Vec<(&'static str, Self)> {
        let mut all = BUILT_IN.to_vec();
        all.extend(
            registered()
                .iter()
                .map(|custom| (custom.name, Self::Custom(*custom))),
        );
        all
    }

    /// The controller with this name.
    pub fn named(name: &str) -> Option<Self> {
        let found = Self::all().into_iter().find(|(known, _)| *known == name);
        found.map(|(_, congestion)| congestion)
    }

    /// Whether [`Self::register`] added this controller.
    pub(super) fn is_registered(self) -> bool {
        matches!(self, Self::Custom(_))
    }
}

/// Makes the controllers of a registered kind.
struct Factory {
    new_controller: NewController,
    initial_window_bytes: u64,
}

impl ControllerFactory for Factory {
    fn build(self: Arc<Self>, _: Instant, mtu: u16) -> Box<dyn Controller> {
        (self.new_controller)(self.initial_window_bytes, mtu)
    }
}

/// The QUIC transport settings of one listener.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Tuning {
    /// The congestion controller.
    pub congestion: Congestion,
    /// The initial congestion window.
    pub initial_window_bytes: u32,
    /// The minimum of the congestion window. A value above the initial window counts as the initial window. The minimum
    /// is lowered while packets queue on the path for more than 25 ms. With 0, only the congestion controller's own
    /// minimum applies.
    pub min_window_bytes: u32,
    /// A packet counts as lost when the peer acknowledges one that was sent at least this many packets later. RFC 9002
    /// recommends 3, and no less.
    pub packet_threshold: u32,
    /// A packet also counts as lost when it reaches this age and the peer has acknowledged any later packet. The age is
    /// in thousandths of the round-trip time. RFC 9002 recommends 1125.
    pub time_threshold_permille: u32,
    /// Whether to probe for packets larger than 1200 bytes.
    pub mtu_discovery: bool,
    /// The largest packet that discovery tries, as UDP payload. It is capped at [`Tuning::MTU_LIMIT`].
    pub mtu_max: u16,
    /// Asks peers to send one acknowledgement for about this many packets, through QUIC's ACK frequency extension. With
    /// 0, the extension is not used.
    pub ack_frequency: u32,
    /// The most bytes of outgoing datagrams that are buffered per connection.
    pub datagram_send_bytes: u32,
    /// The most bytes of incoming datagrams that are buffered per connection.
    pub datagram_receive_bytes: u32,
    /// Unacknowledged stream data per connection.
    pub send_window_bytes: u32,
    /// The flow-control window of an incoming stream.
    pub stream_window_bytes: u32,
    /// The flow-control window of all incoming streams.
    pub connection_window_bytes: u32,
    /// Whether to send with segmentation offload (GSO).
    pub offload: bool,
    /// Which connections repeat their packets. With RFC 9002's recovery, none does.
    pub repeating: Repeating,
    pub(super) recovery: Recovery,
}

impl Default for Tuning {
    fn default() -> Self {
        Self {
            congestion: Congestion::Cubic,
            initial_window_bytes: 12_000,
            min_window_bytes: 9600,
            packet_threshold: 100,
            time_threshold_permille: 1250,
            mtu_discovery: true,
            mtu_max: 1452,
            ack_frequency: 6,
            datagram_send_bytes: 64 << 10,
            datagram_receive_bytes: 64 << 10,
            send_window_bytes: 4 << 20,
            stream_window_bytes: 2 << 20,
            connection_window_bytes: 8 << 20,
            offload: true,
            repeating: Repeating::Off,
            recovery: Recovery::Calls,
        }
    }
}

impl Tuning {
    /// The UDP payload of a jumbo frame of 9000 bytes over IPv6.
    pub const MTU_LIMIT: u16 = 8952;

    /// The largest packet that either end may send. It is `mtu_max`, but at least the 1472 bytes that fit an Ethernet
    /// frame, and at most [`Self::MTU_LIMIT`]. A smaller `mtu_max` thus limits only this end's own MTU discovery.
    pub(super) fn packet_bytes_max(&self) -> u16 {
        self.mtu_max.clamp(1472, Self::MTU_LIMIT)
    }

    /// Whether the relay's own additions to quinn's loss recovery apply.
    pub(super) fn is_for_calls(&self) -> bool {
        self.recovery == Recovery::Calls
    }

    /// Whether a connection in a call gets a model of its path. An experiment with a registered controller must see
    /// that controller's own behaviour.
    pub(super) fn models_path(&self) -> bool {
        self.is_for_calls() && !self.congestion.is_registered()
    }

    /// Whether a connection that carries such a call may repeat its packets.
    pub fn repeats(&self, call: Call) -> bool {
        let is_chosen = match self.repeating {
            Repeating::Off => false,
            Repeating::Video => call == Call::Video,
            Repeating::Calls => true,
        };
        is_chosen && self.is_for_calls()
    }

    /// These settings in quinn's form, for either end of a connection.
    pub fn transport(&self) -> TransportConfig {
        let initial_window = self.initial_window_bytes.into();
        let controller: Arc<dyn ControllerFactory + Send + Sync> = match self.congestion {
            Congestion::Cubic => Arc::new(CubicConfig::default().initial_window(initial_window).clone()),
            Congestion::NewReno => Arc::new(NewRenoConfig::default().initial_window(initial_window).clone()),
            // quinn's BBR can grow its window without end, so the wrapper bounds it by what the path delivers.
            Congestion::Bbr if self.is_for_calls() => Arc::new(BoundedBbr(initial_window)),
            Congestion::Bbr => Arc::new(BbrConfig::default().initial_window(initial_window).clone()),
            Congestion::Custom(custom) => Arc::new(Factory {
                new_controller: custom.new_controller,
                initial_window_bytes: initial_window,
            }),
        };

        // The threshold is how many packets the peer may leave unacknowledged, which is one less than the frequency. A
        // frequency of 0 turns the extension off.
        let ack_threshold = self.ack_frequency.checked_sub(1);
        let acks = |threshold: u32| {
            AckFrequencyConfig::default()
                .ack_eliciting_threshold(threshold.into())
                // The peer must acknowledge a packet that arrives out of order at once, or we would count it as lost.
                .reordering_threshold(1_u8.into())
                .clone()
        };
        let mut discovery = MtuDiscoveryConfig::default();
        discovery.upper_bound(self.mtu_max.min(Self::MTU_LIMIT));
        if self.is_for_calls() {
            discovery.minimum_change(MTU_STEP);
        }

        let mut config = TransportConfig::default();
        config
            .congestion_controller_factory(Arc::new(Floor {
                inner: controller,
                // A minimum congestion window keeps random loss from stalling a call. It is at most the initial one.
                bytes: u64::from(self.min_window_bytes).min(initial_window),
                // A queueing delay beyond this shows a narrow path, and lowers the minimum window.
                delay_max: FLOOR_DELAY_MAX,
                has_video_floor: self.is_for_calls(),
            }))
            .packet_threshold(self.packet_threshold)
            .time_threshold(self.time_threshold_permille as f32 / 1000.0)
            .mtu_discovery_config(self.mtu_discovery.then_some(discovery))
            .ack_frequency_config(ack_threshold.map(acks))
            .datagram_send_buffer_size(self.datagram_send_bytes as usize)
            .datagram_receive_buffer_size(Some(self.datagram_receive_bytes as usize))
            .send_window(self.send_window_bytes.into())
            .stream_receive_window(self.stream_window_bytes.into())
            .receive_window(self.connection_window_bytes.into())
            .enable_segmentation_offload(self.offload);
        config
    }

    /// Chooses the loss recovery. The minimum window, the loss thresholds and the ACK frequency keep their values.
    pub fn set_recovery(&mut self, recovery: Recovery) {
        self.recovery = recovery;
    }
}
