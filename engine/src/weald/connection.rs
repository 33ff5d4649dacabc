//! One connection's state, and the tables of which frames it may send (docs/protocol/session.md).
//!
//! [`allowed`] says which frames each state accepts, and [`gates`] which preconditions a frame must then meet. A session
//! handles one frame at a time: [`Waiting`] says why the next is not read yet, and holds the progress of a SUB or RECON.
//! Replies that cannot leave yet wait in request order, as [`Queued`].
//!
//! The *map form* is a second encoding of frames (docs/reference/map-form.md). A *grant* admits a device that holds an invite's seat
//! and is not in the access set yet.

mod searches;

pub(crate) use searches::{Finding, Search, SearchStage, Searches, Sought, sent_envelope};

use crate::core::budget::Window;
use crate::core::effects::{CloseHow, CloseReason};
use crate::core::event::{Flow, Peer};
use crate::core::outbox::Outbound;
use crate::core::{Cause, ConnId, PipelineId, Replies, RequestId};
use crate::weald::ids::{DeviceIdx, GroupIdx, RealmIdx};
use crate::weald::limits;
use crate::weald::limits::ANSWERS_WAITING_MAX;
use crate::weald::realm::Realm;
use crate::weald::realm::meter::Meter;
use crate::weald::realm::records::PackageEntry;
use crate::weald::refusal::FrameTag;
use bytes::Bytes;
use drover_media::Sender;
use drover_media::time::{MonoTime, WallTime};
use drover_storage::log::Record;
use drover_storage::stream::Kind;
use drover_storage::{Generation, RealmId};
use drover_wire::id::{EntryHash, GroupId, Hash, PublicKey};
use drover_wire::weald::frame::{Frame, Keys, Wake};
use drover_wire::weald::map::{ListAnswering, Span};
use drover_wire::weald::recon;
use drover_wire::weald::recon::{Answering, Item, item_seq};
use std::collections::VecDeque;

/// The number that stands for no write batch. Batches are numbered from 1.
const NO_BATCH: u64 = 0;
/// The protocol version of a connection that has not sent CONNECT.
const NOT_NEGOTIATED: u16 = 0;

/// How far a connection has come in logging in. These are the session states of docs/protocol/session.md.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum State {
    /// The connection is open, and has not sent CONNECT yet.
    Fresh,
    /// CONNECT was accepted and the challenge sent.
    Challenged,
    /// AUTH is waiting for the admission checks.
    Admitting,
    /// The device is founding a workspace but holds no live grant (an invite's temporary admission), so it may only
    /// publish the first access set. A founder with a grant is `Ready` instead.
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

/// Whether a session in `state` may send `frame`, according to the table in docs/protocol/session.md.
pub(crate) fn allowed(state: State, frame: &Frame<'_>) -> Allowed {
    use State::{Bootstrapping, Challenged, Fresh, Ready};
    let is_allowed = match frame {
        Frame::Connect { .. } => state == Fresh,
        Frame::Auth { .. } => state == Challenged,
        Frame::Join { .. } | Frame::Bye { .. } => true,
        Frame::Access { .. } => matches!(state, Ready | Bootstrapping),
        Frame::Send { .. }
        | Frame::Sub { .. }
        | Frame::ResumeSub { .. }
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
        // Only the relay sends the others.
        _ => false,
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
            | Frame::ResumeSub { .. }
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

/// A function that selects one of a connection's per-minute frame counters from its [`Budgets`].
pub(crate) type Budget = fn(&mut Budgets) -> &mut Window;

/// One condition that a frame must meet before its handler runs.
#[derive(Clone, Copy)]
pub(crate) enum Gate {
    /// Neither the relay nor the workspace may be read-only.
    Writable,
    /// The relay as a whole must not be read-only. The workspace's state is left to the frame's handler, which allows
    /// some requests in a read-only workspace.
    RelayWritable,
    /// If the device was admitted by a grant (an invite's temporary admission), the grant must still be valid, or the
    /// device must be in the access set by now. Otherwise the device is disconnected.
    Granted,
    /// The check of `Granted`, but skipped while the workspace has no access set. If a founding device's grant has
    /// expired, the ACCESS handler refuses its access set instead, so it gets an error and is not just disconnected.
    GrantedIfFounded,
    /// The frame is counted in this budget, and must not exceed the given number of frames per minute.
    Rate(Budget, u32),
    /// Every earlier frame has been answered. Until then the frame is parked: set aside, to be dispatched again later.
    InOrder,
}

/// The conditions that an [`allowed`] frame must meet, in the order in which they are checked. The frame's handler
/// makes the checks that depend on its body, such as `Writable` and `Granted` for a BLOB request that writes.
/// `Granted` stops only a device whose grant has ended, and `InOrder` waits until earlier frames are answered.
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
        // The handler checks the workspace's state and the device's rights. A grant gives no right to manage invites.
        Frame::Invite { .. } => &[RelayWritable, INVITE, InOrder],
        // JOIN needs no login. Only some of its requests write, and the handler checks `Writable` for those.
        Frame::Join { .. } => &[JOIN, InOrder],
        // An empty body only asks for the state of the access set.
        Frame::Access { body: [] } => &[ACCESS, InOrder],
        Frame::Access { .. } => &[RelayWritable, GrantedIfFounded, ACCESS, InOrder],
        Frame::Keys(Keys::Publish { .. }) => &[Writable, Granted, KEYS, InOrder],
        Frame::Keys(Keys::Fetch {
            count: 1..=limits::KEYS_FETCH_MAX,
            ..
        }) => &[Granted, KEYS, InOrder],
        // This is a fetch with a count out of range, which the handler refuses at once.
        Frame::Keys(_) => &[Granted],
        Frame::Recon { .. } => &[InOrder, RECON],
        Frame::Sub { .. }
        | Frame::ResumeSub { .. }
        | Frame::Blob { .. }
        | Frame::Wake(Wake::Register { .. } | Wake::Clear) => &[InOrder],
        _ => &[],
    }
}

/// A reply in a connection's queue, which is in request order.
#[derive(Debug)]
pub(crate) enum Queued {
    /// An encoded frame.
    Ready(Outbound),
    /// A SEND_ACK. It is encoded only when it is sent, in one buffer with the SEND_ACKs next to it in the queue.
    Ack { hash: Hash, seq: u64 },
    /// The answer to a KEYS fetch. If it is never sent, the packages in `taken` return to their device's stored key
    /// packages.
    Bundles {
        out: Outbound,
        taken: std::sync::Arc<FetchedPackages>,
    },
    /// An encoded frame for this group's outbound stream.
    OfGroup { out: Outbound, group: GroupIdx },
    /// The acknowledgement of a new HANDSHAKE, which the group's later ones must not overtake.
    Published {
        out: Outbound,
        group: GroupIdx,
        seq: u64,
    },
    /// A HANDSHAKE that another connection has published in this group. It waits among the replies because the outbox
    /// was full, or because an earlier one waits there.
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
    /// This frame is dispatched again once the store has looked up which workspaces own the group ids or invite token
    /// in it.
    Lookup(Bytes),
    /// A frame is being handled asynchronously; its reply resumes the connection.
    Working,
    /// The group's stored history is being sent in answer to a SUB.
    Replay(Box<Replay>),
    /// A RECON's answer is being computed.
    ReconJob(Box<ReconJob>),
    /// The envelopes that a RECON has found the client to lack are being read from the store.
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
    /// Computes the answer to a RECON whose payload is an encoded list of ranges. Such a RECON can be encoded as a CBOR
    /// array or as a CBOR map.
    Payload(Answering),
    /// Computes the answer to a RECON with a list of fingerprints, which only frames encoded as CBOR maps can carry.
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

/// The progress of sending a group's history in answer to a SUB. All handshakes go first, then the *backfill* (one
/// bounded batch of envelopes from the client's cursor on), then whatever was committed meanwhile. A SUB with
/// `no_backfill` starts in the last phase, but still gets the handshakes first.
#[derive(Debug)]
pub(crate) struct Replay {
    pub(crate) group: GroupIdx,
    /// The sequence number of the next handshake to send.
    pub(crate) next_handshake: u64,
    pub(crate) phase: Phase,
    /// Handshakes read and not yet queued.
    pub(crate) read: VecDeque<Record>,
    /// Which of the group's streams in the store is being read; `None` if no read waits or is in flight.
    pub(crate) reading: Option<Kind>,
    /// The byte limit of the current store read, if the shard has granted less than the replay asked for. The replay's
    /// backfill phase then takes several reads, which are called pages.
    pub(crate) page_bytes: Option<usize>,
    /// Whether the last read has reached `page_bytes`.
    pub(crate) was_page_full: bool,
    /// The messages and bytes that the backfill may still send, with those of its earlier store reads deducted. `None`
    /// during the first read, when it is not computed yet.
    pub(crate) allowance: Option<crate::core::outbox::Capacity>,
}

/// The phase of a [`Replay`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    /// Sending the group's handshakes. The envelopes from `from_seq` follow. `head` was the group's highest sequence
    /// number at the time of the SUB.
    Handshakes { from_seq: u64, head: u64 },
    /// Sending one bounded batch of the stored envelopes from `from_seq` on. `head` was the group's highest sequence
    /// number at the time of the SUB.
    Backfill { from_seq: u64, head: u64 },
    /// Sending the envelopes that were committed since the SUB, which have numbers above `above`.
    CatchUp { above: u64 },
}

/// A RECON answer whose envelopes are being read.
#[derive(Debug)]
pub(crate) struct Recon {
    pub(crate) group: GroupIdx,
    pub(crate) round: Round,
    /// The sequence numbers that the client lacks, in sending order. Positions in the group's index would not do,
    /// because a DROP may shift those.
    pub(crate) missing: Vec<u64>,
    /// How many of the `missing` envelopes this round may push.
    pub(crate) requested: usize,
    /// How many of the `requested` envelopes are dealt with: sent, or absent from the store.
    pub(crate) settled: usize,
    /// How many more messages and bytes this RECON round may push, after its earlier store reads. `None` during the
    /// first read.
    pub(crate) allowance: Option<crate::core::outbox::Capacity>,
    /// The byte limit of the current store read, which fetches one page of the `missing` envelopes.
    pub(crate) page_bytes: usize,
    /// How many envelopes the current store read has asked for.
    pub(crate) page_records: usize,
    /// The average size of the envelopes in the last page, or a guess before the first. It is never 0.
    pub(crate) record_bytes: usize,
    /// Whether this RECON answer reads no further page of envelopes. That is so if the shard was short of outbound
    /// memory for a page, if a page did not fit in the outbox, or if a read made no progress.
    pub(crate) is_last_page: bool,
}

/// A computed RECON answer, by kind of request.
#[derive(Debug)]
pub(crate) enum Round {
    /// The answer to a RECON with a payload.
    Payload(recon::Response),
    /// The answer to a RECON with a list of fingerprints, which only frames encoded as CBOR maps can carry.
    List(Vec<Span>),
}

/// A connection's counters for the per-minute limit on each frame type. They are allocated on first use.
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
    /// The first candidate workspace that did not admit the device, with its verdict. If no later candidate admits the
    /// device either, this verdict decides whether the device enters as a founder, or else why it is refused.
    pub(crate) first: Option<(RealmId, crate::weald::realm::Verdict)>,
    /// Whether one of the workspaces asked could not be loaded, or its node was not reached. If no other admits the
    /// device, the client is then told to retry.
    pub(crate) load_failed: bool,
    /// The realm that passed the first admission check, and the hash that identifies the device in its access set.
    pub(crate) chosen: Option<(RealmId, EntryHash)>,
    /// Whether the groups named in CONNECT that had no owner have been claimed for the chosen realm.
    pub(crate) claimed: bool,
    /// Whether the node that holds the socket is nearly out of connections, and the chosen realm already holds more
    /// than its share of them (docs/reference/limits.md).
    pub(crate) is_over_share: bool,
}

impl AdmissionProgress {
    /// The state at the start of an AUTH, before it is known which workspaces to ask.
    pub(crate) fn new(device: PublicKey) -> Self {
        Self {
            device,
            candidates: VecDeque::new(),
            first: None,
            load_failed: false,
            chosen: None,
            claimed: false,
            is_over_share: false,
        }
    }
}

/// A connection's protocol state.
#[derive(Debug)]
pub(crate) struct Session {
    pub(crate) peer: Peer,
    pub(crate) state: State,
    /// Negotiated protocol version; `NOT_NEGOTIATED` before CONNECT.
    pub(crate) version: u16,
    /// Set if CONNECT was encoded as a CBOR map. Frames that have a map encoding are then sent in it, and not as
    /// arrays.
    pub(crate) map: bool,
    /// Whether an oversized message is answered with an ERROR before the connection closes. False for a WebSocket.
    pub(crate) answers_oversize: bool,
    /// The groups of the current SUB that are not subscribed yet, each with its `from_seq` and `no_backfill`. Only a
    /// SUB that is encoded as a CBOR map can name several groups, which are subscribed one after the other.
    pub(crate) subs: VecDeque<(GroupId, u64, bool)>,
    /// Groups named in CONNECT, in order.
    pub(crate) named: Box<[GroupId]>,
    pub(crate) challenge: Option<Box<[u8; 32]>>,
    pub(crate) device: Option<PublicKey>,
    /// The hash that identifies the device in the access set, or in the temporary admission that an invite has granted
    /// it.
    pub(crate) entry: Option<EntryHash>,
    /// Whether the device was admitted by a grant, the temporary admission that comes with an invite. A grant may
    /// expire, so it is checked again during the session.
    pub(crate) provisional: bool,
    /// The realm that the connection is bound to, on this shard.
    pub(crate) realm: Option<RealmIdx>,
    /// Where the device's rate limit counters are in the `devices` table of the connection's realm.
    pub(crate) device_idx: DeviceIdx,
    pub(crate) admitting: Option<Box<AdmissionProgress>>,
    /// The groups that the connection subscribes to.
    pub(crate) subscribed: Vec<GroupIdx>,
    pub(crate) budgets: Option<Box<Budgets>>,
    /// The connection's rate limit counters for MEDIA, allocated once it joins a call or sends MEDIA.
    pub(crate) media: Option<Box<Sender>>,
    pub(crate) replies: Replies<Queued>,
    pub(crate) waiting: Waiting,
    /// Set if the connection is being read while its BLOB request is unanswered. Reading normally stops during a
    /// request, but the object store can take seconds. It stays set until the frames that arrived meanwhile have been
    /// served.
    pub(crate) read_ahead: Option<Box<ReadAhead>>,
    /// Set once the current frame has been counted against the rate limits, so that it is not counted again if it has
    /// to wait and is dispatched a second time.
    pub(crate) charged: bool,
    /// The frame being handled was refused.
    pub(crate) refused: bool,
    /// The transport was told to stop reading.
    pub(crate) paused: bool,
    /// How to close the connection once all queued replies are sent.
    pub(crate) closing: Option<(CloseHow, CloseReason, Cause)>,
    /// The type of the last frame that had to wait for all earlier replies (`Gate::InOrder`). Such a frame may be
    /// refused asynchronously, when the frame itself is gone, so its type is kept for reporting the refusal.
    pub(crate) awaited_frame: FrameTag,
    /// The workspace that the JOIN or ACCESS in flight was sent to, which need not be the connection's own.
    pub(crate) awaited_realm: Option<RealmId>,
    /// The pipeline whose batches `replies` wait for. Unlike `realm`, it stays when the session ends, as those replies do.
    pub(crate) pipeline: PipelineId<RealmIdx>,
    /// The last write batch whose list of waiting connections includes this one. Prevents a second entry in that list.
    pub(crate) listed_in: u64,
    /// When the connection was opened. This and the following times are on the monotonic clock.
    pub(crate) opened_at: MonoTime,
    /// When the peer last showed a sign of life.
    pub(crate) active_at: MonoTime,
    /// Set while the connection's parked CALL waits for a place that another connection may be about to lose.
    pub(crate) awaits_place: bool,
    /// When the connection is closed unless it shows a sign of life. It is set when the relay pings it for being idle, or
    /// because its device has joined its call again.
    pub(crate) answer_by: Option<MonoTime>,
    /// Until this time, progress of the output does not answer that ping. The kernel still takes a few bytes for a peer
    /// that has just vanished.
    pub(crate) doubts_progress_until: MonoTime,
    /// Since when a pending frame has been waiting for outbox capacity.
    pub(crate) stalled_since: Option<MonoTime>,
    /// The last time that a replay or RECON answer filled the outbox to more than three quarters. For a while after
    /// that, a full outbox is not taken as the sign of a slow reader.
    pub(crate) filled_at: Option<MonoTime>,
    /// When the connection's deadlines are next checked. Timer entries for any other time are stale.
    pub(crate) armed_at: Option<MonoTime>,
}

impl Session {
    /// The state of a connection that was opened at `mono`. It has sent no frame yet, so it has named no groups in
    /// CONNECT, has no frame that was counted against a rate limit or refused, and waits for no write batch.
    pub(crate) fn new(peer: Peer, mono: MonoTime) -> Self {
        Self {
            peer,
            state: State::Fresh,
            version: NOT_NEGOTIATED,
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
            pipeline: PipelineId::Common,
            listed_in: NO_BATCH,
            opened_at: mono,
            active_at: mono,
            awaits_place: false,
            answer_by: None,
            doubts_progress_until: MonoTime::ZERO,
            stalled_since: None,
            filled_at: None,
            armed_at: None,
        }
    }

    /// Counts one frame against the per-minute counter that `pick` selects, and returns whether it is within `limit`. A
    /// frame that is dispatched again after waiting is counted only once.
    pub(crate) fn charge(&mut self, pick: Budget, wall: WallTime, limit: u32) -> bool {
        if self.charged {
            return true;
        }

        let fits = pick(self.budgets.get_or_insert_default()).charge(wall, limit);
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

/// Key packages that a KEYS fetch has taken from a device's stored ones. They are tracked until the
/// response reaches the outbox, so that they can be put back if it never does.
#[derive(Debug)]
pub(crate) struct FetchedPackages {
    pub(crate) realm: RealmIdx,
    pub(crate) generation: Generation,
    pub(crate) device_hash: Hash,
    pub(crate) entries: Vec<PackageEntry>,
}

/// The input that was [read ahead](crate::weald::session::read_ahead) on a connection while its BLOB request waits for
/// the object store, or its SEND for the id files.
#[derive(Debug, Default)]
pub(crate) struct ReadAhead {
    /// The object store's copy job that the connection's unanswered BLOB request waits for, if any. If another frame
    /// arrives first, the request is refused so that it does not delay that frame, and the job's result is ignored.
    pub(crate) copy: Option<RequestId>,
    /// The frames that arrived while the connection's BLOB request was unanswered, and are served once it has been
    /// answered. `held_bytes` is their total length.
    pub(crate) held: VecDeque<Bytes>,
    pub(crate) held_bytes: usize,
    /// The peer has stopped sending.
    pub(crate) has_ended: bool,
    /// Set once a frame has needed a search of the id files.
    pub(crate) searches: Option<Searches>,
}

impl ReadAhead {
    /// Whether a further frame may be read. If the connection is in no voice call, reading stops at the first frame
    /// that has to wait. During a call, reading goes on up to the limits on held frames and bytes, because a later
    /// MEDIA frame can be forwarded at once. So it does during searches, which later SENDs can join. Nothing is read
    /// after the peer has stopped sending.
    fn has_room(&self, has_call: bool) -> bool {
        let frames_max = match &self.searches {
            _ if has_call => limits::HELD_FRAMES_MAX,
            Some(searches) if searches.wants_more(&self.held) => limits::HELD_FRAMES_MAX,
            Some(_) if self.copy.is_none() => 0,
            _ => 1,
        };
        !self.has_ended && self.held.len() < frames_max && self.held_bytes < limits::HELD_BYTES_MAX
    }
}

impl Session {
    /// Whether no further frame may be served now. That is so if too many replies are queued, if a frame is waiting for
    /// capacity in the outbox, if AUTH is still being checked, or if the session is closing.
    #[inline]
    fn is_blocked(&self) -> bool {
        self.replies.len() >= ANSWERS_WAITING_MAX
            || self.stalled_since.is_some()
            || matches!(self.state, State::Closed | State::Admitting)
    }

    /// Whether the frames that arrived during a BLOB request may be served now: the request has been answered, and
    /// nothing else blocks the session. Always `false` for a session that is not reading ahead.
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

/// A connection that is bound to a realm, with mutable access to its session, that realm and the realm's usage meter.
/// The log and realtime code get this in addition to their own state.
pub(crate) struct Member<'a> {
    pub(crate) conn: ConnId,
    pub(crate) session: &'a mut Session,
    pub(crate) realm: &'a mut Realm,
    pub(crate) meter: &'a mut Meter,
}
