//! One connection's state, and the tables of which frames it may send (docs/protocol/session.md).
//!
//! [`allowed`] says which frames each state accepts, and [`gates`] which preconditions a frame must then meet. A session
//! handles one frame at a time: [`Waiting`] says why the next is not read yet, and holds the progress of a SUB or RECON.
//! Replies that cannot leave yet wait in request order, as [`Queued`].
//!
//! The *map form* is a second encoding of frames (docs/reference/map-form.md). A *grant* admits a device that holds an invite's seat
//! and is not in the access set yet.

use crate::core::budget::Window;
use crate::core::effects::{CloseHow, CloseReason};
use crate::core::event::{Flow, Peer};
use crate::core::outbox::Outbound;
use crate::core::{Cause, ConnId, Replies, Ticket};
use crate::weald::ids::{DeviceIdx, GroupIdx, RealmIdx};
use crate::weald::limits;
use crate::weald::limits::ANSWERS_WAITING_MAX;
use crate::weald::realm::Realm;
use crate::weald::realm::meter::Meter;
use crate::weald::realm::records::ShelfEntry;
use crate::weald::refusal::FrameTag;
use bytes::Bytes;
use drover_media::Sender;
use drover_storage::log::Record;
use drover_storage::stream::Kind;
use drover_storage::{Generation, RealmId};
use drover_wire::id::{EntryHash, GroupId, Hash, PublicKey};
use drover_wire::weald::frame::{Frame, Keys, Wake};
use drover_wire::weald::map::{ListAnswering, Span};
use drover_wire::weald::recon;
use drover_wire::weald::recon::{Answering, Item, item_seq};
use std::collections::VecDeque;

/// The states of docs/protocol/session.md.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum State {
    /// Upgraded; no CONNECT yet.
    Fresh,
    /// CONNECT was accepted and the challenge sent.
    Challenged,
    /// AUTH is waiting for the admission checks.
    Admitting,
    /// Admitted as a founder without a live grant, only to publish the first access set. One with a grant is `Ready`.
    Bootstrapping,
    /// Admitted.
    Ready,
    /// Closing; only queued replies are still sent.
    Closed,
}

/// Whether a frame is allowed in a state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Allowed {
    /// Handle the frame.
    Yes,
    /// Answer `reject/malformed_header` and close.
    No,
}

/// The state and frame table of docs/protocol/session.md.
pub(crate) fn allowed(state: State, frame: &Frame<'_>) -> Allowed {
    use State::{Bootstrapping, Challenged, Fresh, Ready};
    let is_allowed = match frame {
        Frame::Connect { .. } => state == Fresh,
        Frame::Auth { .. } => state == Challenged,
        Frame::Join { .. } | Frame::Bye { .. } => true,
        Frame::Access { .. } => matches!(state, Ready | Bootstrapping),
        Frame::Send { .. }
        | Frame::Sub { .. }
        | Frame::Recon { .. }
        | Frame::Wrap { .. }
        | Frame::Handshake { .. }
        | Frame::Invite { .. }
        | Frame::Blob { .. }
        | Frame::Drop { .. }
        | Frame::Live { .. }
        | Frame::Call { .. }
        | Frame::Media { .. }
        | Frame::Keys(Keys::Publish { .. } | Keys::Fetch { .. })
        | Frame::Wake(Wake::Register { .. } | Wake::Clear | Wake::Query) => state == Ready,
        Frame::ConnectAck { .. }
        | Frame::AuthChallenge { .. }
        | Frame::AuthAck { .. }
        | Frame::SubAck { .. }
        | Frame::Push { .. }
        | Frame::SendAck { .. }
        | Frame::Error { .. }
        | Frame::Keys(Keys::Published { .. } | Keys::Bundles { .. } | Keys::None)
        | Frame::Wake(Wake::Registered { .. } | Wake::Cleared | Wake::Capability { .. }) => false,
    };
    if is_allowed { Allowed::Yes } else { Allowed::No }
}

/// Whether a frame is good for nothing unless its answer is read. Such a frame is not served once its peer is gone: a
/// fetch would use up key packages, and a replay would be read from the store for nobody.
#[inline]
pub(crate) fn needs_its_answer(frame: &Frame<'_>) -> bool {
    matches!(
        frame,
        Frame::Sub { .. }
            | Frame::Recon { .. }
            | Frame::Keys(Keys::Fetch { .. })
            | Frame::Access { body: [] }
            | Frame::Wake(Wake::Query)
    )
}

/// Why a frame is not [`allowed`] in this state.
#[cold]
pub(crate) fn why_not_allowed(state: State, frame: &Frame<'_>) -> Cause {
    if matches!(frame, Frame::Connect { .. } | Frame::Auth { .. }) && state != State::Fresh {
        return Cause::LoginRepeated;
    }

    match state {
        State::Fresh => Cause::FrameBeforeConnect,
        State::Challenged | State::Admitting => Cause::FrameBeforeLogin,
        State::Bootstrapping => Cause::FrameBeforeFounding,
        State::Ready | State::Closed => Cause::FrameOnlyForRelay,
    }
}

/// Picks one of a connection's frame budgets.
pub(crate) type Budget = fn(&mut Budgets) -> &mut Window;

/// One condition that a frame must meet before its handler runs.
#[derive(Clone, Copy)]
pub(crate) enum Gate {
    /// Neither the relay nor the workspace is read-only.
    Writable,
    /// The relay is not read-only. The handler decides what a read-only workspace may still do.
    RelayWritable,
    /// If a grant admitted the device, the grant must still be live or the device be in the access set by now. Otherwise
    /// the device is evicted.
    Granted,
    /// As `Granted`, but skipped while the workspace has no access set. A founder whose grant has lapsed is thus not
    /// evicted; the ACCESS handler refuses its set.
    GrantedIfFounded,
    /// The connection is within this budget's limit of frames per minute.
    Rate(Budget, u32),
    /// Every earlier frame has been answered. Until then this one is parked.
    InOrder,
}

/// What an [`allowed`] frame must pass, in order. The frame's handler makes the checks that depend on its body.
pub(crate) fn gates(frame: &Frame<'_>) -> &'static [Gate] {
    use Gate::{Granted, GrantedIfFounded, InOrder, Rate, RelayWritable, Writable};
    const ACCESS: Gate = Rate(|b| &mut b.access, limits::ACCESS_PER_MINUTE);
    const DROP: Gate = Rate(|b| &mut b.drop, limits::DROP_PER_MINUTE);
    const HANDSHAKE: Gate = Rate(|b| &mut b.handshake, limits::HANDSHAKE_PER_MINUTE);
    const INVITE: Gate = Rate(|b| &mut b.invite, limits::INVITE_PER_MINUTE);
    const JOIN: Gate = Rate(|b| &mut b.join, limits::JOIN_PER_MINUTE);
    const KEYS: Gate = Rate(|b| &mut b.keys, limits::KEYS_PER_MINUTE);
    const RECON: Gate = Rate(|b| &mut b.recon, limits::RECON_PER_MINUTE);
    const WRAP: Gate = Rate(|b| &mut b.wrap, limits::WRAP_PER_MINUTE);

    match frame {
        Frame::Send { .. } => &[Writable, Granted],
        Frame::Handshake { .. } => &[Writable, Granted, HANDSHAKE],
        Frame::Wrap { .. } => &[Writable, Granted, WRAP, InOrder],
        Frame::Drop { .. } => &[Writable, Granted, DROP, InOrder],
        Frame::Invite { .. } => &[RelayWritable, INVITE, InOrder],
        Frame::Join { .. } => &[JOIN, InOrder],
        Frame::Access { body: [] } => &[ACCESS, InOrder],
        Frame::Access { .. } => &[RelayWritable, GrantedIfFounded, ACCESS, InOrder],
        Frame::Keys(Keys::Publish { .. }) => &[Writable, Granted, KEYS, InOrder],
        Frame::Keys(Keys::Fetch {
            count: 1..=limits::KEYS_FETCH_MAX,
            ..
        }) => &[Granted, KEYS, InOrder],
        Frame::Keys(_) => &[Granted],
        Frame::Recon { .. } => &[InOrder, RECON],
        Frame::Sub { .. } | Frame::Blob { .. } | Frame::Wake(Wake::Register { .. } | Wake::Clear) => {
            &[InOrder]
        }
        _ => &[],
    }
}

/// A reply in a connection's queue, which is in request order.
#[derive(Debug)]
pub(crate) enum Queued {
    /// An encoded frame.
    Ready(Outbound),
    /// SEND_ACK, encoded together with its neighbours.
    Ack { hash: Hash, seq: u64 },
    /// Key packages. They go back on their shelf if this reply is never sent.
    Bundles {
        out: Outbound,
        taken: std::sync::Arc<FetchedPackages>,
    },
    /// An encoded frame for this group's outbound stream.
    OfGroup { out: Outbound, group: GroupIdx },
    /// Another connection's HANDSHAKE in this group, held because the outbox was full.
    Live { out: Outbound, group: GroupIdx },
}

/// Why a connection's next frame is not read.
#[derive(Debug, Default)]
pub(crate) enum Waiting {
    /// Nothing blocks reading.
    #[default]
    No,
    /// This frame is dispatched again once earlier replies are sent, or the data it needs is in memory.
    Parked(Bytes),
    /// This frame is dispatched again once the store has looked up the names in it.
    Lookup(Bytes),
    /// A frame is being handled asynchronously; its reply resumes the connection.
    Working,
    /// A SUB's replay runs.
    Replay(Box<Replay>),
    /// A RECON's answer is being computed.
    ReconJob(Box<ReconJob>),
    /// A RECON's pushes are being read.
    Recon(Box<Recon>),
}

/// A RECON answer that is being computed.
#[derive(Debug)]
pub(crate) struct ReconJob {
    pub(crate) group: GroupIdx,
    pub(crate) computation: Computation,
}

/// The computation of a [`ReconJob`], by kind of request.
#[derive(Debug)]
pub(crate) enum Computation {
    /// For a RECON with a payload, whether or not the frame is in the map form.
    Payload(Answering),
    /// For the map form's list of fingerprints.
    List(ListAnswering),
}

impl Computation {
    /// Examines about `items_max` items. Returns whether the answer is complete.
    pub(crate) fn step(&mut self, items: &mut impl recon::Items, items_max: usize) -> bool {
        match self {
            Self::Payload(answering) => answering.step_over(items, items_max),
            Self::List(answering) => answering.step_over(items, items_max),
        }
    }

    /// Returns the answer, and the sequence numbers that the client lacks, in sending order.
    pub(crate) fn finish(self) -> (Round, Vec<u64>) {
        let seqs = |items: &[Item]| items.iter().map(item_seq).collect();
        match self {
            Self::Payload(answering) => {
                let answer = answering.finish();
                let owed = seqs(&answer.owed);
                (Round::Payload(answer), owed)
            }
            Self::List(answering) => {
                let answer = answering.finish();
                (Round::List(answer.spans), seqs(&answer.owed))
            }
        }
    }
}

/// A SUB's replay: handshakes from zero, a bounded backfill, then whatever was committed meanwhile. With `no_backfill` it
/// starts in the last phase, but still sends the handshakes first.
#[derive(Debug)]
pub(crate) struct Replay {
    pub(crate) group: GroupIdx,
    /// The next handshake to send.
    pub(crate) next_handshake: u64,
    pub(crate) phase: Phase,
    /// Handshakes read and not yet queued.
    pub(crate) read: VecDeque<Record>,
    /// Which of the group's streams in the store is being read; `None` if no read waits or is in flight.
    pub(crate) reading: Option<Kind>,
    /// The byte limit of the current read, if it was granted less than it asked for. A backfill then takes several pages.
    pub(crate) page_bytes: Option<usize>,
    /// Whether the last read has reached `page_bytes`.
    pub(crate) was_page_full: bool,
    /// What is left of the backfill's bound after its earlier pages.
    pub(crate) allowance: Option<crate::core::outbox::Room>,
}

/// The phase of a [`Replay`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    /// Sending handshakes. The backfill from `from_seq` follows.
    Handshakes { from_seq: u64, head: u64 },
    /// Sending the backfill from `from_seq`.
    Backfill { from_seq: u64, head: u64 },
    /// Sending the envelopes that were committed since the SUB, which have numbers above `above`.
    CatchUp { above: u64 },
}

/// A RECON answer whose envelopes are being read.
#[derive(Debug)]
pub(crate) struct Recon {
    pub(crate) group: GroupIdx,
    pub(crate) round: Round,
    /// The sequence numbers that the client lacks, in sending order. Not index positions, which a DROP may shift.
    pub(crate) missing: Vec<u64>,
    /// How many of the `missing` envelopes this round may push.
    pub(crate) requested: usize,
    /// How many of the `requested` envelopes are dealt with: sent, or absent from the store.
    pub(crate) settled: usize,
    /// What is left of the round's bound after its earlier pages.
    pub(crate) allowance: Option<crate::core::outbox::Room>,
    /// The byte limit of the page that is being read.
    pub(crate) page_bytes: usize,
    /// How many envelopes the read of that page has asked the store for.
    pub(crate) page_records: usize,
    /// The average size of the envelopes in the last page, or a guess before the first. It is never 0.
    pub(crate) record_bytes: usize,
    /// Whether the round ends with the page that is being read, because memory or room is short.
    pub(crate) is_last_page: bool,
}

/// A computed RECON answer, by kind of request.
#[derive(Debug)]
pub(crate) enum Round {
    /// The answer to a RECON with a payload.
    Payload(recon::Response),
    /// The answer to the map form's list of fingerprints.
    List(Vec<Span>),
}

/// Per-connection frame budgets, allocated on first use.
#[derive(Debug, Default)]
pub(crate) struct Budgets {
    pub(crate) sub: Window,
    pub(crate) recon: Window,
    pub(crate) handshake: Window,
    pub(crate) access: Window,
    pub(crate) wrap: Window,
    pub(crate) invite: Window,
    pub(crate) join: Window,
    pub(crate) keys: Window,
    pub(crate) live: Window,
    pub(crate) call: Window,
    pub(crate) drop: Window,
}

/// The state of an AUTH's admission checks. The *candidates* are the workspaces that may admit the device, asked in turn.
#[derive(Debug)]
pub(crate) struct AdmissionProgress {
    pub(crate) device: PublicKey,
    pub(crate) candidates: VecDeque<RealmId>,
    /// The first candidate's verdict, unless that was `InSet` or `Provisional`.
    pub(crate) first: Option<(RealmId, crate::weald::realm::Verdict)>,
    /// Whether a candidate could not be loaded, or its node was not reached.
    pub(crate) load_failed: bool,
    /// The realm that passed the first admission check, and the hash that identifies the device in its access set.
    pub(crate) chosen: Option<(RealmId, EntryHash)>,
    /// Whether the groups named in CONNECT that had no owner have been claimed for the chosen realm.
    pub(crate) claimed: bool,
}

impl AdmissionProgress {
    /// The state before the candidates are known.
    pub(crate) fn new(device: PublicKey) -> Self {
        Self {
            device,
            candidates: VecDeque::new(),
            first: None,
            load_failed: false,
            chosen: None,
            claimed: false,
        }
    }
}

/// A connection's protocol state.
#[derive(Debug)]
pub(crate) struct Session {
    pub(crate) peer: Peer,
    pub(crate) state: State,
    /// Negotiated protocol version; 0 before CONNECT.
    pub(crate) version: u16,
    /// CONNECT was a map, so frames that have a map form are sent in it.
    pub(crate) map: bool,
    /// Whether an oversized message is answered with an ERROR before the connection closes. False for a WebSocket.
    pub(crate) answers_oversize: bool,
    /// The remaining groups of a map SUB, each with its `from_seq` and `no_backfill`.
    pub(crate) subs: VecDeque<(GroupId, u64, bool)>,
    /// Groups named in CONNECT, in order.
    pub(crate) named: Box<[GroupId]>,
    pub(crate) challenge: Option<Box<[u8; 32]>>,
    pub(crate) device: Option<PublicKey>,
    /// The hash that identifies the device in the access set or in its grant.
    pub(crate) entry: Option<EntryHash>,
    /// Whether the device was admitted by a grant, which may lapse.
    pub(crate) provisional: bool,
    /// The realm that the connection is bound to, on this shard.
    pub(crate) realm: Option<RealmIdx>,
    /// The index of the device's budgets in the connection's realm.
    pub(crate) device_idx: DeviceIdx,
    pub(crate) admitting: Option<Box<AdmissionProgress>>,
    /// The groups that the connection subscribes to.
    pub(crate) subscribed: Vec<GroupIdx>,
    pub(crate) budgets: Option<Box<Budgets>>,
    /// The connection's MEDIA budgets, allocated once it joins a call or sends MEDIA.
    pub(crate) media: Option<Box<Sender>>,
    pub(crate) replies: Replies<Queued>,
    pub(crate) waiting: Waiting,
    /// Set while the connection is read during a BLOB request, and until the frames that were held meanwhile are served.
    pub(crate) read_ahead: Option<Box<ReadAhead>>,
    /// The frame being handled was charged when it was first seen.
    pub(crate) charged: bool,
    /// The frame being handled was refused.
    pub(crate) refused: bool,
    /// The transport was told to stop reading.
    pub(crate) paused: bool,
    /// How to close the connection once all queued replies are sent.
    pub(crate) closing: Option<(CloseHow, CloseReason, Cause)>,
    /// The last frame that had to be answered in order. Only such a frame can be refused after its bytes are gone.
    pub(crate) awaited_frame: FrameTag,
    /// The workspace that the JOIN or ACCESS in flight was sent to, which need not be the connection's own.
    pub(crate) awaited_realm: Option<RealmId>,
    /// The last write batch whose list of waiting connections includes this one. Prevents a second entry in that list.
    pub(crate) listed_in: u64,
    /// When the connection was opened. This and the following times are on the monotonic clock.
    pub(crate) opened_ms: u64,
    /// When the peer last showed a sign of life.
    pub(crate) active_ms: u64,
    /// When the idle probe was sent.
    pub(crate) probe_ms: Option<u64>,
    /// Since when a pending frame has been waiting for outbox room.
    pub(crate) stalled_ms: Option<u64>,
    /// When a replay or RECON answer last left less than a quarter of the outbox free.
    pub(crate) filled_ms: Option<u64>,
    /// When the connection's deadlines are next checked. Timer entries for any other time are stale.
    pub(crate) armed_ms: Option<u64>,
}

impl Session {
    pub(crate) fn new(peer: Peer, mono_ms: u64) -> Self {
        Self {
            peer,
            state: State::Fresh,
            version: 0,
            map: false,
            answers_oversize: false,
            subs: VecDeque::new(),
            named: Box::default(),
            challenge: None,
            device: None,
            entry: None,
            provisional: false,
            realm: None,
            device_idx: DeviceIdx::default(),
            admitting: None,
            subscribed: Vec::new(),
            budgets: None,
            media: None,
            replies: Replies::default(),
            waiting: Waiting::No,
            read_ahead: None,
            charged: false,
            refused: false,
            paused: false,
            closing: None,
            awaited_frame: FrameTag::UNKNOWN,
            awaited_realm: None,
            listed_in: 0,
            opened_ms: mono_ms,
            active_ms: mono_ms,
            probe_ms: None,
            stalled_ms: None,
            filled_ms: None,
            armed_ms: None,
        }
    }

    /// Charges one frame to a budget; returns whether it fits. A parked frame is charged only once.
    pub(crate) fn charge(&mut self, pick: Budget, wall_ms: u64, limit: u32) -> bool {
        if self.charged {
            return true;
        }

        let fits = pick(self.budgets.get_or_insert_default()).charge(wall_ms, limit);
        self.charged = fits;
        fits
    }

    /// Parks a frame. It is dispatched again from the start once what it waits for is ready.
    pub(crate) fn park(&mut self, message: &Bytes) {
        match &mut self.waiting {
            Waiting::Lookup(held) => *held = message.clone(),
            waiting => *waiting = Waiting::Parked(message.clone()),
        }
    }

    /// Parks a frame until all earlier replies have been sent, so that it sees the effects of earlier frames. Returns whether
    /// it was parked.
    pub(crate) fn park_behind_replies(&mut self, message: &Bytes) -> bool {
        let waits = !self.replies.is_empty();
        if waits {
            self.park(message);
        }
        waits
    }
}

/// Packages that a fetch removed from a shelf, tracked until the response reaches the outbox.
#[derive(Debug)]
pub(crate) struct FetchedPackages {
    pub(crate) realm: RealmIdx,
    pub(crate) generation: Generation,
    pub(crate) shelf: Hash,
    pub(crate) entries: Vec<ShelfEntry>,
}

/// What has been read of a connection [while its request waits](crate::weald::session::read_ahead) for the object store.
#[derive(Debug, Default)]
pub(crate) struct ReadAhead {
    /// The copy that the request waits for. A held frame ends that wait, unless the copy has ended.
    pub(crate) copy: Option<Ticket>,
    /// The frames that are served after the request, and their length in total.
    pub(crate) held: VecDeque<Bytes>,
    pub(crate) held_bytes: usize,
    /// The peer has stopped sending.
    pub(crate) has_ended: bool,
}

impl ReadAhead {
    /// Whether a further frame may be read. Only a call's MEDIA is worth looking for behind a held frame.
    fn has_room(&self, has_call: bool) -> bool {
        let frames_max = if has_call { limits::HELD_FRAMES_MAX } else { 1 };
        !self.has_ended && self.held.len() < frames_max && self.held_bytes < limits::HELD_BYTES_MAX
    }
}

impl Session {
    /// Whether the session's replies, or its state, keep any further frame from being served.
    #[inline]
    fn is_blocked(&self) -> bool {
        self.replies.len() >= ANSWERS_WAITING_MAX
            || self.stalled_ms.is_some()
            || matches!(self.state, State::Closed | State::Admitting)
    }

    /// Whether the connection has been read ahead, and its next held frame need not wait any longer.
    pub(crate) fn may_serve_held_frames(&self) -> bool {
        self.read_ahead.is_some() && matches!(self.waiting, Waiting::No) && !self.is_blocked()
    }
}

/// Whether the transport may deliver the session's next message.
pub(crate) fn flow_of(session: &Session) -> Flow {
    let is_busy = match &session.read_ahead {
        Some(read) => !read.has_room(session.media.is_some()),
        None => !matches!(session.waiting, Waiting::No),
    };
    if is_busy || session.is_blocked() {
        Flow::Pause
    } else {
        Flow::Continue
    }
}

/// A connection that is bound to a realm, with all that its frames may change outside the part that handles them.
pub(crate) struct Member<'a> {
    pub(crate) conn: ConnId,
    pub(crate) session: &'a mut Session,
    pub(crate) realm: &'a mut Realm,
    pub(crate) meter: &'a mut Meter,
}
