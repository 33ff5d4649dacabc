//! A client's connection and lasting state: pending requests, received envelopes and unacknowledged sends. It reports
//! what it reads to the model; its [behaviours](super) decide what it sends. It reconnects, resends until acknowledged,
//! resubscribes, and reconciles after a gap. Some sessions use the *map form*, the alternative frame encoding of
//! docs/reference/map-form.md. Where the protocol has no closing answer (a replay, a burst of CALL and MEDIA), the session sends a
//! WAKE query as a marker, since answers come in order.

mod held;
mod reading;

pub use held::Held;
use held::Reconciling;

use super::{Ask, Notice};
use crate::harness::Line;
use crate::weald::Environment;
use crate::weald::model::{Subscription, envelopes};
use bytes::Bytes;
use drover_client::recon::Reconciler;
use drover_client::{Identity, SealedEnvelope};
use drover_wire::id::{GroupId, Hash};
use drover_wire::weald::envelope::Envelope;
use drover_wire::weald::error::Code;
use drover_wire::weald::frame::{Frame, List32Buf, PROTOCOL_VERSION, Wake};
use drover_wire::weald::map::{MapFrame, Span};
use drover_wire::weald::recon::{self, OPEN_END};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// The prefix of every client's source address.
pub const SOURCES: &str = "198.51.100.";
/// A client that awaits an answer gives the connection up after this long without any message.
const TIMEOUT_US: u64 = 60_000_000;

/// The most rounds of RECON in which a client sends a list of ranges, a variant that only the map form has. If
/// differences remain after that, it switches to ordinary RECON payloads.
const LISTS_MAX: u32 = 8;

/// The state of the connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    /// There is no connection.
    Down,
    /// The connection is open, with nothing sent yet. JOIN is sent in this state.
    Fresh,
    /// CONNECT has been sent.
    Connecting,
    /// AUTH has been sent.
    Authenticating,
    /// AUTH_ACK has arrived.
    Ready,
}

/// An expected answer. Answers come in the order of the requests.
#[derive(Clone, Debug)]
enum Due {
    Connect,
    Auth,
    Send(GroupId, Hash),
    Handshake(GroupId, Hash),
    Sub {
        group: GroupId,
        from: u64,
    },
    /// The answer to the WAKE query that is sent after a SUB, only as a marker. It comes after the SUB's replay, and so
    /// shows that the replay has ended.
    Replayed(GroupId),
    Recon(GroupId),
    Ask(Ask),
    /// The answer to the WAKE query that follows a burst of CALL and MEDIA. Those frames are answered only if refused,
    /// so this answer shows that the relay has handled them all.
    Said,
}

/// A SEND or HANDSHAKE that the relay has not acknowledged yet.
struct Unacked {
    frame: Bytes,
    group: GroupId,
    /// Whether the write was sent on an earlier connection.
    earlier: bool,
    /// The number of the write's unanswered copies on this connection.
    in_flight: usize,
    /// The time before which a refused write is not sent again.
    not_before_us: u64,
}

/// A simulated client's protocol state.
pub struct Session {
    /// The client's number.
    pub client: usize,
    /// The client's name in traces.
    pub name: String,
    /// The number of the client's workspace.
    pub workspace: usize,
    /// The device's key pair.
    pub identity: Identity,
    /// The groups that CONNECT names.
    pub groups: Vec<GroupId>,
    /// The state of the connection.
    pub state: State,
    /// The current connection.
    pub line: Option<Line>,
    /// The time before which the client does not connect.
    pub retry_at_us: u64,
    /// Whether the session reconnects by itself.
    pub dials: bool,
    /// For each group, the envelopes that the client has received, and the state of its subscription and
    /// reconciliation.
    pub held: BTreeMap<GroupId, Held>,
    /// The answers that the session still expects, oldest first.
    due: VecDeque<Due>,
    waits_since_us: u64,
    unacked: BTreeMap<Hash, Unacked>,
    /// The records sent on this connection, which are not pushed back to it.
    sent_here: BTreeSet<Hash>,
    /// All handshake messages that the client has published. Two of its behaviours may make the same one.
    published: BTreeSet<Hash>,
    /// Those of them that no earlier connection has carried, and that have not come back yet.
    new_handshakes: BTreeSet<Hash>,
    /// The highest handshake number of each group that has arrived on this connection.
    highest_handshakes: BTreeMap<GroupId, u64>,
    /// The limit on unanswered frames.
    window: usize,
    /// Notices that the client's behaviours have not seen yet.
    pub notices: Vec<Notice>,
    /// Whether the session uses the map form, the alternative encoding of frames as CBOR maps
    /// (docs/reference/map-form.md).
    pub map: bool,
    /// The protocol version that CONNECT offers.
    pub version: u16,
    /// The groups in which a SEND or SUB was acknowledged on this connection, which proves that the connection may use
    /// them.
    pub proved: BTreeSet<GroupId>,
    /// The last refusal of a CONNECT or AUTH. Admission clears it.
    pub refused: Option<Code>,
    source: String,
}

impl Session {
    /// Creates a disconnected session that expects no answers, has sent nothing, and has had no group acknowledged.
    pub(crate) fn new(
        client: usize,
        name: String,
        workspace: usize,
        identity: Identity,
        groups: Vec<GroupId>,
        window: usize,
    ) -> Self {
        let held = groups.iter().map(|group| (*group, Held::default())).collect();
        Self {
            client,
            // Each client has its own IP address. The host numbers start at 1.
            source: format!("{SOURCES}{}", client + 1),
            name,
            workspace,
            identity,
            groups,
            state: State::Down,
            line: None,
            retry_at_us: 0,
            dials: true,
            held,
            due: VecDeque::new(),
            waits_since_us: 0,
            unacked: BTreeMap::new(),
            sent_here: BTreeSet::new(),
            published: BTreeSet::new(),
            new_handshakes: BTreeSet::new(),
            highest_handshakes: BTreeMap::new(),
            window,
            notices: Vec::new(),
            map: false,
            version: PROTOCOL_VERSION,
            proved: BTreeSet::new(),
            refused: None,
        }
    }

    // ---- the connection

    /// Connects, and sends nothing yet.
    pub fn open(&mut self, out: &mut Environment) {
        let peer = drover_engine::core::Peer {
            source: self.source.as_str().into(),
        };
        self.line = out.host.connect(self.client, peer.into());
        if self.line.is_some() {
            self.state = State::Fresh;
            self.waits_since_us = out.host.now_us();
        } else {
            self.back_off(out);
        }
    }

    /// Sends CONNECT.
    pub fn greet(&mut self, out: &mut Environment) {
        let list: List32Buf = self.groups.iter().copied().collect();
        self.state = State::Connecting;
        self.send_frame(
            &Frame::Connect {
                version: self.version,
                groups: list.as_list(),
                sent_at_ms: 0,
            },
            Some(Due::Connect),
            out,
        );
    }

    /// Closes the connection without BYE.
    pub fn hang_up(&mut self, out: &mut Environment) {
        if let Some(line) = self.line {
            out.host.hang_up(line);
            self.lost(out);
        }
    }

    /// Forgets what belonged to the connection, which has ended, and sets the time to reconnect.
    pub fn lost(&mut self, out: &mut Environment) {
        self.line = None;
        self.state = State::Down;
        for due in std::mem::take(&mut self.due) {
            if let Due::Ask(ask) = due {
                self.notices.push(Notice::Lost(ask));
            }
        }

        self.sent_here.clear();
        self.new_handshakes.clear();
        self.highest_handshakes.clear();
        self.proved.clear();
        for write in self.unacked.values_mut() {
            write.in_flight = 0;
            write.earlier = true;
        }
        for held in self.held.values_mut() {
            held.recon = None;
            held.behind |= held.subscription.take().is_some();
        }

        self.back_off(out);
    }

    /// Sets the time of the next attempt to connect. The pause is longer after a refusal.
    fn back_off(&mut self, out: &mut Environment) {
        let pause = if self.refused.is_some() {
            out.host.rng.skewed(1_000_000, 30_000_000)
        } else {
            out.host.rng.skewed(1_000, 2_000_000)
        };
        self.retry_at_us = out.host.now_us() + pause;
    }

    fn send_frame(&mut self, frame: &Frame<'_>, due: Option<Due>, out: &mut Environment) {
        let bytes = self.encode(frame);
        self.send_bytes(bytes, due, out);
    }

    /// Encodes a frame, in the map form if the session uses it and the frame has one.
    fn encode(&self, frame: &Frame<'_>) -> Bytes {
        let mut bytes = Vec::new();
        let map = match *frame {
            _ if !self.map => None,
            Frame::Connect { version, groups, .. } => Some(MapFrame::Connect { version, groups }),
            Frame::Auth {
                device_key,
                signature,
            } => Some(MapFrame::Proof {
                device_key,
                signature,
            }),
            Frame::Send { envelope } => Envelope::decode(envelope).ok().map(MapFrame::Send),
            Frame::Recon { group, payload } => Some(MapFrame::Recon { group, payload }),
            _ => None,
        };

        match map {
            Some(map) => map.encode(&mut bytes),
            None => frame.encode(&mut bytes),
        }
        bytes.into()
    }

    fn send_bytes(&mut self, bytes: Bytes, due: Option<Due>, out: &mut Environment) {
        let Some(line) = self.line else { return };
        if self.due.is_empty() {
            self.waits_since_us = out.host.now_us();
        }
        self.due.extend(due);
        out.host.send(line, bytes);
    }

    // ---- what a client does

    /// Whether another frame may be sent before an answer comes.
    pub fn can_send(&self) -> bool {
        // In the map form the relay acknowledges a SEND with a PUSH of the same envelope. The session keeps only one
        // frame in flight, so that it can tell an acknowledgement from a delivery.
        let window = if self.map { 1 } else { self.window };
        self.state == State::Ready && self.due.len() < window && !self.talks()
    }

    /// Whether refusals of the session's CALL and MEDIA frames may still arrive.
    pub fn talks(&self) -> bool {
        matches!(self.due.back(), Some(Due::Said))
    }

    /// Sends CALL and MEDIA frames, then a WAKE query. Refusals that arrive before the query's answer belong to them.
    pub fn talk(&mut self, frames: &[Frame<'_>], out: &mut Environment) {
        for frame in frames {
            self.send_frame(frame, None, out);
        }
        self.send_frame(&Frame::Wake(Wake::Query), Some(Due::Said), out);
    }

    /// Sends an envelope, and repeats it until it is acknowledged. Returns its content address.
    pub fn send(&mut self, group: GroupId, ct: &[u8], out: &mut Environment) -> Hash {
        let envelope = SealedEnvelope::new(group, 0, ct.to_vec()).expect("a ciphertext of some bytes");
        let hash = envelope.hash();
        let encoded = envelope.encode();
        let frame = self.encode(&Frame::Send { envelope: &encoded });
        self.write(group, hash, frame, Due::Send(group, hash), out);
        hash
    }

    /// Publishes a handshake message, and repeats it until it is acknowledged.
    pub fn publish(&mut self, group: GroupId, message: &[u8], out: &mut Environment) {
        let id = Hash::of(&[&group.0, message]);
        if self.published.insert(id) {
            self.new_handshakes.insert(id);
        }

        let mut frame = Vec::new();
        Frame::Handshake {
            group,
            seq: 0,
            message,
        }
        .encode(&mut frame);
        self.write(group, id, frame.into(), Due::Handshake(group, id), out);
    }

    /// Remembers a durable write until it is acknowledged, and sends it if the session is admitted.
    fn write(&mut self, group: GroupId, id: Hash, frame: Bytes, due: Due, out: &mut Environment) {
        let write = self.unacked.entry(id).or_insert(Unacked {
            frame: frame.clone(),
            group,
            earlier: false,
            in_flight: 0,
            not_before_us: 0,
        });

        if self.state == State::Ready {
            write.in_flight += 1;
            self.sent_here.insert(id);
            self.send_bytes(frame, Some(due), out);
        }
    }

    /// Sends SUB, followed by a WAKE query. Answers come in order, so the query's answer marks the end of the replay.
    ///
    /// Does nothing before the session is admitted, or while an earlier SUB or replay of this group is unfinished. A
    /// session that uses the map form also does nothing if it is already subscribed.
    pub fn subscribe(&mut self, group: GroupId, from: u64, out: &mut Environment) {
        let asked = self
            .due
            .iter()
            .any(|due| matches!(due, Due::Sub { group: g, .. } | Due::Replayed(g) if *g == group));
        let active = self.held.get(&group).is_some_and(|h| h.subscription.is_some());
        if asked || self.state != State::Ready {
            return;
        }

        if self.map {
            self.subscribe_map(group, from, out);
            return;
        }

        // The relay announces a gap in an active subscription with a SUB_ACK whose head is 0. The head in the answer to
        // a SUB is never below `from`, even for an empty group. So subscribing from at least 1 keeps the two apart.
        let from = if active { from.max(1) } else { from };
        self.send_frame(
            &Frame::Sub {
                group,
                from_seq: from,
            },
            Some(Due::Sub { group, from }),
            out,
        );
        self.send_frame(&Frame::Wake(Wake::Query), Some(Due::Replayed(group)), out);
    }

    fn subscribe_map(&mut self, group: GroupId, from: u64, out: &mut Environment) {
        let Some(held) = self
            .held
            .get_mut(&group)
            .filter(|held| held.subscription.is_none())
        else {
            return;
        };

        held.subscription = Some(Subscription::headless(group, from, out.model));
        let groups: List32Buf = [group].into_iter().collect();
        let mut bytes = Vec::new();
        MapFrame::Sub {
            groups: groups.as_list(),
            from_seq: Some(from),
            no_backfill: None,
        }
        .encode(&mut bytes);
        self.send_bytes(bytes.into(), None, out);
        self.send_frame(&Frame::Wake(Wake::Query), Some(Due::Replayed(group)), out);
    }

    /// Begins a reconciliation unless one is in progress.
    pub fn reconcile(&mut self, group: GroupId, out: &mut Environment) {
        let Some(held) = self.held.get_mut(&group) else {
            return;
        };
        if held.recon.is_some() || self.state != State::Ready {
            return;
        }

        let owed = out
            .model
            .on_disk(|disk| disk.stream(envelopes(group)).map(|(_, r)| r.id).collect());
        if self.map && out.host.rng.chance(0.5) {
            let whole = held.spans([(0, OPEN_END)].into_iter());
            held.recon = Some((Reconciling::Lists(1), owed));
            self.ask_by_list(group, whole, out);
            return;
        }
        self.ask_by_payload(group, owed, out);
    }

    /// Sends the first round of a reconciliation with ordinary RECON payloads, rather than with `Reconciling::Lists`.
    /// `owed` holds the envelopes that were on disk when the reconciliation began. The client must hold them all when
    /// the reconciliation ends.
    fn ask_by_payload(&mut self, group: GroupId, owed: BTreeSet<Hash>, out: &mut Environment) {
        let Some(held) = self.held.get_mut(&group) else {
            return;
        };
        let mut reconciler = Reconciler::new(0);
        let payload = reconciler.open(&held.items);
        held.recon = Some((Reconciling::Payload(reconciler), owed));
        held.fresh.clear();
        let payload = &payload;
        self.send_frame(&Frame::Recon { group, payload }, Some(Due::Recon(group)), out);
    }

    fn ask_by_list(&mut self, group: GroupId, spans: Vec<Span>, out: &mut Environment) {
        let mut bytes = Vec::new();
        MapFrame::ReconList { group, spans }.encode(&mut bytes);
        self.send_bytes(bytes.into(), Some(Due::Recon(group)), out);
    }

    /// Sends a LIVE frame, which the simulator calls a beat, and records its payload as one that may be delivered.
    pub fn beat(&mut self, group: GroupId, ct: &[u8], out: &mut Environment) {
        out.model.beats.insert((group, ct.to_vec()));
        self.send_frame(&Frame::Live { group, epoch: 0, ct }, None, out);
    }

    /// Sends a frame for one of the client's behaviours. The outcome is reported in a `Notice` that carries the label
    /// `ask`.
    pub fn ask(&mut self, frame: &Frame<'_>, ask: Ask, out: &mut Environment) {
        self.send_frame(frame, Some(Due::Ask(ask)), out);
    }

    /// Connects, resends, resubscribes and catches up as needed. Returns whether nothing of that is left.
    pub fn catch_up(&mut self, out: &mut Environment) -> bool {
        let now = out.host.now_us();
        let is_connected = self.line.is_some();
        let awaits_answer = !self.due.is_empty();
        if is_connected && awaits_answer && now > self.waits_since_us + TIMEOUT_US {
            self.hang_up(out);
        }

        // Nothing may be sent while refusals of CALL and MEDIA can still arrive, since an ERROR would be ambiguous. In
        // the map form only one frame may be in flight, since an acknowledgement looks like a delivery.
        let awaits_call_refusals = self.talks();
        let must_wait = awaits_call_refusals || (self.map && !self.due.is_empty());
        let should_reconnect = self.dials && now >= self.retry_at_us;
        match self.state {
            State::Down if should_reconnect => {
                self.open(out);
                // The state stays `Down` if the relay is not running.
                if self.state == State::Fresh {
                    self.greet(out);
                }
                return false;
            }
            State::Ready if !must_wait => {}
            _ => return false,
        }

        let mut done = self.unacked.is_empty();
        let waiting: Vec<Hash> = self
            .unacked
            .iter()
            .filter(|(_, write)| write.in_flight == 0 && write.not_before_us <= now)
            .map(|(id, _)| *id)
            .collect();
        for id in waiting {
            if !self.can_send() {
                break;
            }
            self.resend(id, out);
        }

        for group in self.groups.clone() {
            let Some(held) = self.held.get_mut(&group) else {
                continue;
            };
            // If a replay failed, only a new SUB brings the missing handshakes. A session in the map form does not
            // subscribe twice on one connection.
            let resubscribe = held
                .subscription
                .as_ref()
                .is_none_or(|s| s.handshakes_cut && !self.map);
            // `held.behind` records gaps from earlier subscriptions and refusals, and `s.behind` from the current one.
            let behind = held.behind || held.subscription.as_ref().is_some_and(|s| s.behind);
            let wants_subscription = held.wants;
            if wants_subscription && resubscribe {
                done = false;
                let from = held.items.last().map_or(0, |item| recon::item_seq(item) + 1);
                self.subscribe(group, from, out);
            } else if behind {
                done = false;
                self.reconcile(group, out);
            }
        }

        done && self.due.is_empty()
    }

    /// Sends a write again that may have been sent before.
    fn resend(&mut self, id: Hash, out: &mut Environment) {
        let Some(write) = self.unacked.get_mut(&id) else {
            return;
        };
        write.in_flight += 1;
        let frame = write.frame.clone();
        let group = write.group;
        self.sent_here.insert(id);
        let due = match Frame::decode(&frame) {
            Ok(Frame::Handshake { .. }) => Due::Handshake(group, id),
            _ => Due::Send(group, id),
        };
        self.send_bytes(frame, Some(due), out);
    }

    /// Sends one of the unacknowledged writes a second time.
    pub fn repeat_one(&mut self, out: &mut Environment) {
        let ids: Vec<Hash> = self.unacked.keys().copied().collect();
        if let Some(id) = out.host.rng.pick(&ids).copied()
            && self.can_send()
        {
            self.resend(id, out);
        }
    }

    /// Forgets the unacknowledged writes, which the relay would refuse.
    pub fn give_up_writes(&mut self) {
        self.unacked.clear();
    }

    /// Whether the session waits for no answer and no acknowledgement.
    pub fn is_idle(&self) -> bool {
        self.due.is_empty() && self.unacked.is_empty()
    }

    /// Describes what the session waits for, for a trace.
    pub fn describe(&self) -> String {
        format!(
            "{} {:?}, due {:?}, {} unacknowledged, refused {:?}",
            self.name,
            self.state,
            self.due,
            self.unacked.len(),
            self.refused
        )
    }

    /// Runs the final check of each of the session's subscriptions.
    pub fn settled(&self, out: &mut Environment) {
        for held in self.held.values() {
            if let Some(subscription) = &held.subscription {
                subscription.settled(&self.name, &self.sent_here, out.model);
            }
        }
    }
}
