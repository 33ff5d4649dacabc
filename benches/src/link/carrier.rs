//! The thread that carries packets between the two TUN devices, as the [`Model`] of each direction says.

use super::access::Clients;
use super::conditions::Phase;
use super::model::Model;
use super::packet::{Counts, Packet};
use super::shape::Shapes;
use super::{NEXT_CLIENT, Port, capture, lock};
use crate::figure::inflight::{Latencies, latencies, record};
use rustix::event::{PollFd, PollFlags, poll};
use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::num::NonZeroU64;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

/// The index of the client's TUN device, and of the direction from the client to the relay. The relay's device and the
/// opposite direction have index 1.
const CLIENT: usize = 0;
/// The most packets that are read from one device before the thread turns to the other device and to delivery. Twice as
/// many may be delivered in one pass.
const BATCH: usize = 32;
/// The most bytes in transit on the link, in both directions together. Only a sender without congestion control reaches
/// this limit. Further packets are dropped, and the link's figures do not count those drops.
const HELD_BYTES_MAX: usize = 256 << 20;
/// The size of the buffer for one packet. Any size from the devices' MTU upwards would do.
const PACKET_BUFFER_BYTES: usize = 2048;
/// How soon an idle thread notices that it should stop.
const IDLE_NS: u64 = 20_000_000;

/// The offset of the byte of an IPv4 header that has the two ECN bits. An ECN-capable sender sets one of them, and a
/// congested queue sets both.
const ECN_AT: usize = 1;
const ECN_BITS: u8 = 0b11;
const CHECKSUM_AT: usize = 10;
const PROTOCOL_AT: usize = 9;
const SOURCE_AT: usize = 12;
const DESTINATION_AT: usize = 16;
const TCP: u8 = 6;
const UDP: u8 = 17;

/// A handle to the thread that carries packets over the emulated link.
pub(super) struct Carrier {
    shared: Arc<Shared>,
    thread: Mutex<Option<JoinHandle<io::Result<Latencies>>>>,
}

struct Shared {
    epoch: Instant,
    /// The model of the direction towards the relay, then that of the direction from it.
    models: Mutex<[Model; 2]>,
    clients: Mutex<Clients>,
    /// Set once the first warm-up or measurement has begun. The lateness of deliveries during setup is ignored.
    records_lateness: AtomicBool,
    /// The latest time at which no packet was in transit.
    last_empty_ns: AtomicU64,
    /// Whether the clients are on the second path of a handover.
    is_handed_over: AtomicBool,
    /// Asks the thread to drop the packets that are in transit.
    must_discard: AtomicBool,
    is_stopped: AtomicBool,
}

impl Shared {
    fn models(&self) -> MutexGuard<'_, [Model; 2]> {
        self.models.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether an IPv4 packet from the device `from` has a client's address that a handover has taken away.
    fn is_stranded(&self, packet: &[u8], from: usize) -> bool {
        let at = if from == CLIENT { SOURCE_AT } else { DESTINATION_AT };
        self.is_handed_over.load(Relaxed) && packet.get(at..at + 4) != Some(&NEXT_CLIENT.octets()[..])
    }

    fn now_ns(&self) -> u64 {
        self.epoch.elapsed().as_nanos() as u64
    }
}

impl Carrier {
    /// Starts the thread. `devices` holds the client's device, then the relay's.
    pub(super) fn start(devices: [File; 2], shapes: Shapes, seed: u64) -> io::Result<Self> {
        let clients = Mutex::new(Clients::new(&shapes));
        let mut seeds = fastrand::Rng::with_seed(seed);
        let models = [shapes.up, shapes.down].map(|shape| Model::new(shape, seeds.fork()));
        let shared = Arc::new(Shared {
            epoch: Instant::now(),
            models: Mutex::new(models),
            clients,
            records_lateness: AtomicBool::new(false),
            last_empty_ns: AtomicU64::new(0),
            is_handed_over: AtomicBool::new(false),
            must_discard: AtomicBool::new(false),
            is_stopped: AtomicBool::new(false),
        });
        let theirs = shared.clone();
        let thread = thread::Builder::new().name("link".into());
        let thread = thread.spawn(move || {
            let carried = carry(&devices, &theirs);
            if carried.is_err() {
                // No more packets will be delivered, so make `has_carried` true for all times. Otherwise its callers
                // would keep waiting.
                theirs.last_empty_ns.store(u64::MAX, Relaxed);
            }
            carried
        })?;
        Ok(Self {
            shared,
            thread: Mutex::new(Some(thread)),
        })
    }

    /// Restarts the cycle of outages in both directions, and makes each bandwidth trace continue from the same
    /// moment. See [`Model::restart`].
    pub(super) fn restart(&self, moment_ms: u64) {
        for model in self.shared.models().iter_mut() {
            model.restart(self.shared.now_ns(), moment_ms);
        }
        self.shared.records_lateness.store(true, Relaxed);
    }

    /// Tells the link which participant is on a port of the client's end. See [`Clients::place`].
    pub(super) fn place(&self, port: Port, number: usize, is_impaired: bool) {
        lock(&self.shared.clients).place(connection_on(port), number, is_impaired);
    }

    /// Whether the client on this port [is spared](Clients::is_spared).
    pub(super) fn is_spared(&self, port: Port) -> bool {
        lock(&self.shared.clients).is_spared(connection_on(port))
    }

    /// Replaces the parameters of both directions.
    pub(super) fn reshape(&self, shapes: Shapes) {
        for (model, shape) in self.shared.models().iter_mut().zip([shapes.up, shapes.down]) {
            model.conditions.shape = shape;
        }
    }

    /// Moves to the second path of a handover, or back to the first. `shapes` describes the path that is taken. Nothing
    /// happens if the link is on it already.
    pub(super) fn change_path(&self, is_handed_over: bool, shapes: &Shapes) {
        let mut models = self.shared.models();
        if self.shared.is_handed_over.swap(is_handed_over, Relaxed) == is_handed_over {
            return;
        }
        for (model, shape) in models.iter_mut().zip([&shapes.up, &shapes.down]) {
            model.change_path(self.shared.now_ns(), shape.clone());
        }
    }

    /// Whether either direction [is clogged](Model::is_clogged).
    pub(super) fn is_clogged(&self) -> bool {
        let now_ns = self.shared.now_ns();
        self.shared.models().iter().any(|model| model.is_clogged(now_ns))
    }

    /// Drops the packets that are in transit, and empties the queues.
    pub(super) fn discard_packets(&self) {
        self.shared.models().iter_mut().for_each(Model::discard_packets);
        self.shared.must_discard.store(true, Relaxed);
    }

    /// Returns what each direction has counted since the last call. See [`Model::take_counts`].
    pub(super) fn take_counts(&self) -> [Counts; 2] {
        let mut models = self.shared.models();
        models
            .each_mut()
            .map(|model| model.take_counts(self.shared.now_ns()))
    }

    /// Returns the [dead stretch](Model::dead_stretch) of each direction.
    pub(super) fn dead_stretches(&self) -> [Option<Range<u64>>; 2] {
        let models = self.shared.models();
        models
            .each_ref()
            .map(|model| model.dead_stretch(self.shared.now_ns()))
    }

    /// Tells both directions which [`Phase`] the run has reached, which turns random loss, outages and steps on or off.
    /// Until the first call they are off, so that the clients can connect.
    pub(super) fn enter(&self, phase: Phase) {
        for model in self.shared.models().iter_mut() {
            model.conditions.phase = phase;
        }
    }

    /// Whether every packet that was sent before `time` has arrived or is lost.
    pub(super) fn has_carried(&self, time: Instant) -> bool {
        self.shared.epoch + Duration::from_nanos(self.shared.last_empty_ns.load(Relaxed)) > time
    }

    /// Ends the thread. Returns a histogram of how late it delivered packets since the first run began, or the error
    /// that ended it earlier.
    pub(super) fn stop(&self) -> io::Result<Latencies> {
        self.shared.is_stopped.store(true, Relaxed);
        let thread = self.thread.lock().unwrap_or_else(PoisonError::into_inner).take();
        thread.map_or(Ok(latencies()), |thread| {
            thread
                .join()
                .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })
    }
}

/// A packet in transit. Packets are ordered by their arrival time, and then in the order of sending.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct InTransit {
    at_ns: u64,
    serial: u64,
    /// The device to deliver the packet to.
    to: usize,
    packet: Vec<u8>,
}

/// Carries packets until the link is stopped. Returns how late it delivered them.
fn carry(devices: &[File; 2], shared: &Shared) -> io::Result<Latencies> {
    // Both calls only improve punctuality. On Linux they apply to this thread, and the priority needs root.
    let _ = rustix::thread::set_current_timer_slack(NonZeroU64::new(1));
    let high_priority = -15;
    let _ = rustix::process::setpriority_process(None, high_priority);

    let mut held = BinaryHeap::<Reverse<InTransit>>::new();
    let mut held_bytes = 0;
    let mut serial = 0;
    let mut buffer = [0; PACKET_BUFFER_BYTES];
    let mut late = latencies();
    while !shared.is_stopped.load(Relaxed) {
        let now_ns = shared.now_ns();
        let wait_ns = held
            .peek()
            .map_or(IDLE_NS, |Reverse(next)| next.at_ns.saturating_sub(now_ns));
        let wait = Duration::from_nanos(wait_ns.min(IDLE_NS))
            .try_into()
            .map_err(io::Error::other)?;
        let mut polled = devices
            .each_ref()
            .map(|device| PollFd::new(device, PollFlags::IN));
        let readable = rustix::io::retry_on_intr(|| poll(&mut polled, Some(&wait)))?;
        if readable == 0 && held.is_empty() {
            // `has_carried` reads this. It is the time from before the poll, since a packet may have been sent since.
            shared.last_empty_ns.store(now_ns, Relaxed);
        }

        if shared.must_discard.swap(false, Relaxed) {
            held.clear();
            held_bytes = 0;
        }

        // Take in new packets. The model of their direction decides whether and when they arrive.
        for from in (0..2).filter(|from| !polled[*from].revents().is_empty()) {
            for _ in 0..BATCH {
                let packet = match (&devices[from]).read(&mut buffer) {
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                    length => &mut buffer[..length?],
                };
                let Some(connection) = connection(packet, from) else {
                    // The packet is not IPv4, so it is the kernel's own traffic, such as a router solicitation.
                    continue;
                };

                let mut models = shared.models();
                if shared.is_stranded(packet, from) {
                    continue;
                }
                // The capture shows what the client would see: its own packets before loss, and the relay's after it.
                if from == CLIENT {
                    capture::packet(packet);
                }
                let sent = Packet {
                    connection,
                    access: lock(&shared.clients).access(connection),
                    bytes: packet.len() as u64,
                    is_ecn_capable: packet[ECN_AT] & ECN_BITS != 0,
                };
                // Only a sender without congestion control reaches the limit, which bounds memory.
                if let Some(passage) = models[from].send(shared.now_ns(), sent)
                    && held_bytes < HELD_BYTES_MAX
                {
                    if passage.is_marked {
                        mark_congestion(packet);
                    }
                    held_bytes += packet.len();
                    serial += 1;
                    held.push(Reverse(InTransit {
                        at_ns: passage.at_ns,
                        serial,
                        to: 1 - from,
                        packet: packet.to_vec(),
                    }));
                }
            }
        }

        // Deliver the packets that are due, up to as many as one pass can take in from the two devices.
        for _ in 0..2 * BATCH {
            if held
                .peek()
                .is_none_or(|Reverse(next)| next.at_ns > shared.now_ns())
            {
                break;
            }
            let Reverse(InTransit {
                at_ns, to, packet, ..
            }) = held.pop().expect("one is due");
            if shared.records_lateness.load(Relaxed) {
                record(&mut late, shared.now_ns() - at_ns, 1);
            }
            held_bytes -= packet.len();
            if shared.is_stranded(&packet, 1 - to) {
                continue;
            }
            if to == CLIENT {
                capture::packet(&packet);
            }
            (&devices[to]).write_all(&packet)?;
        }
    }
    Ok(late)
}

/// Sets the ECN mark for congestion in an IPv4 packet, and computes its header's checksum anew (RFC 1071).
fn mark_congestion(packet: &mut [u8]) {
    packet[ECN_AT] |= ECN_BITS;
    packet[CHECKSUM_AT..][..2].fill(0);

    let header_words = usize::from(packet[0] & 15) * 2;
    let words = packet.as_chunks().0.iter().take(header_words);
    let sum = words.fold(0_u16, |sum, word| {
        let (sum, carry) = sum.overflowing_add(u16::from_be_bytes(*word));
        // The sum is in ones' complement, so a carry wraps around.
        if carry { sum + 1 } else { sum }
    });
    packet[CHECKSUM_AT..][..2].copy_from_slice(&(!sum).to_be_bytes());
}

/// Identifies the connection of an IPv4 packet by its IP protocol and the client's port. Returns `None` for packets
/// that are not IPv4, such as the kernel's router solicitations.
fn connection(packet: &[u8], from: usize) -> Option<u32> {
    let header_bytes = usize::from(packet.first().filter(|first| *first >> 4 == 4)? & 15) * 4;
    let protocol = *packet.get(PROTOCOL_AT)?;
    let is_later_fragment = u16::from_be_bytes([packet[6], packet[7]]) & 0x1fff != 0;

    // TCP and UDP headers begin with the source port and the destination port. Later fragments have neither.
    let at = header_bytes + if from == CLIENT { 0 } else { 2 };
    let [high, low] = match packet.get(at..at + 2) {
        Some(&[high, low]) if matches!(protocol, TCP | UDP) && !is_later_fragment => [high, low],
        _ => [0, 0],
    };
    Some(connection_id(protocol, u16::from_be_bytes([high, low])))
}

fn connection_on(port: Port) -> u32 {
    match port {
        Port::Tcp(port) => connection_id(TCP, port),
        Port::Udp(port) => connection_id(UDP, port),
    }
}

fn connection_id(protocol: u8, port: u16) -> u32 {
    u32::from(protocol) << 16 | u32::from(port)
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_marked_packet_has_a_valid_checksum() {
        let mut packet = [
            0x45, 0x02, 0, 0x73, 0, 0, 0x40, 0, 0x40, 0x11, 0xb8, 0x5f, 192, 168, 0, 1, 192, 168, 0, 199,
            0xff, 0xff,
        ];
        let mut expected = packet;
        expected[1] = 0x03;
        expected[11] = 0x5e;

        super::mark_congestion(&mut packet);
        assert_eq!(packet, expected);
    }
}
