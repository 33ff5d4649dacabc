//! One group on one client: subscription, replay, de-duplication, reconciliation.
//!
//! After SUB, the relay replays a bounded part of the log and does not mark the end (docs/protocol/session.md). The
//! client therefore sends a barrier right behind the SUB: a WAKE query, which is answered in order. When the answer
//! arrives, the replay is over, and the client can see whether it reached the highest cursor that SUB_ACK named.
//!
//! If the store already held envelopes of the group, a reconciliation always follows. The highest cursor held does not
//! prove that all earlier envelopes are held, because cursors have gaps, a client's own writes are not pushed to it
//! live, and deployed relays may reorder envelopes. The reconciliation costs one round when nothing is missing.
//!
//! If a reconciliation makes no more progress, the client falls back to *paging*: it reads the log with one SUB
//! after another. The *reader* is the application's end of a subscription, and the *floor* is the lowest cursor that it
//! has asked for.

mod reconciling;

use std::collections::{HashSet, VecDeque};
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use drover_wire::id::{GroupId, Hash};
use tokio::sync::oneshot;

use super::handshakes::{Comparison, HandshakeOrder};
use crate::error::{Error, Refusal};
use crate::limits::QUEUE_GRACE;
use crate::net::backoff::Backoff;
use crate::weald::envelope::SealedEnvelope;
use crate::weald::events::{Event, EventQueue};
use crate::weald::holdings::Holdings;
use crate::weald::recon::{Reconciled, Reconciliation};

/// The subscription on the current connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Sub {
    /// The group is not subscribed.
    Off,
    /// SUB is to be sent.
    Wanted,
    /// SUB is in flight.
    Asked { from: u64 },
    /// The relay has acknowledged SUB and is replaying stored envelopes, until it answers the WAKE query that followed
    /// the SUB. `from` is the cursor that SUB asked for, and `head` the group's highest cursor according to SUB_ACK.
    /// `top` is the highest cursor up to `head` that the replay has brought so far.
    Replaying { from: u64, head: u64, top: u64 },
    /// The replay has ended, and new envelopes arrive as they are stored.
    On,
}

/// The state of a group's reconciliation. At most one runs at a time.
#[derive(Debug)]
enum Recon {
    Idle,
    Wanted,
    /// A round is in flight.
    Round(Reconciliation),
    /// Envelopes that the relay has lost are being sent, or are waiting for room in the outbox.
    Offering {
        summary: Reconciled,
        /// The envelopes that are in the outbox, and that the relay has not yet acknowledged or finally refused.
        sent: HashSet<Hash>,
        /// The envelopes that wait for room in the outbox.
        rest: VecDeque<Hash>,
    },
}

/// What a group wants to send.
#[derive(Debug)]
pub(super) enum Want {
    Sub { from: u64, first_handshake: u64 },
    Barrier,
    Recon { payload: Vec<u8> },
}

/// Which of a group's requests the relay has refused.
#[derive(Clone, Copy, Debug)]
pub(super) enum Operation {
    Sub,
    Recon,
}

/// The client's state for one group.
#[derive(Debug)]
pub(super) struct Group {
    pub(super) id: GroupId,
    /// The queue to the subscription's reader; `None` if the group has no reader.
    pub(super) queue: Option<Arc<EventQueue>>,
    /// The lowest cursor that the subscriber wants. Envelopes below it are never asked for.
    floor: u64,
    /// The highest cursor (the relay's sequence number) among the group's envelopes that the client holds.
    cursor: u64,
    pub(super) handshakes: HandshakeOrder,
    /// Whether a SUB may name the first handshake message wanted. It is cleared if the relay lacks that extension.
    pub(super) may_resume: bool,
    sub: Sub,
    barrier_wanted: bool,
    /// Whether the group's frames may come on a QUIC stream of their own.
    pub(super) has_stream: bool,
    recon: Recon,
    /// A RECON frame is in flight, even if its answer is no longer needed.
    recon_in_flight: bool,
    /// Set when a reconciliation was asked for while one was running. Another one then follows before the result is
    /// reported.
    recon_again: bool,
    /// The callers of `reconcile` that wait for the result.
    pub(super) waiters: Vec<oneshot::Sender<Result<Reconciled, Error>>>,
    /// Set while the client reads the whole log with repeated SUBs, because a reconciliation reached its limit of
    /// rounds. The value is the cursor from which the current SUB reads.
    paging: Option<u64>,
    /// Set when the subscription's queue has overflowed. The group's events are skipped until the reader has made room,
    /// and the envelopes and handshake messages are then fetched again.
    lagging: bool,
    /// Since when the reader's queue has been full.
    full_since: Option<Instant>,
    /// No SUB is sent and no reconciliation begins before this moment.
    hold_until: Option<Instant>,
    backoff: Backoff,
}

/// What the relay has finally done with an envelope that a reconciliation sent.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Offer {
    Accepted,
    Refused,
}

impl Group {
    pub(super) fn new(id: GroupId, handshakes: HandshakeOrder, may_resume: bool) -> Self {
        Self {
            id,
            queue: None,
            floor: 0,
            cursor: 0,
            handshakes,
            may_resume,
            sub: Sub::Off,
            barrier_wanted: false,
            has_stream: false,
            recon: Recon::Idle,
            recon_in_flight: false,
            recon_again: false,
            waiters: Vec::new(),
            paging: None,
            lagging: false,
            full_since: None,
            hold_until: None,
            backoff: Backoff::default(),
        }
    }

    /// Attaches a reader and asks for a SUB. `floor` is the lowest cursor that the reader wants, inclusive.
    pub(super) fn subscribe(&mut self, queue: Arc<EventQueue>, floor: u64, store: &Holdings) {
        self.queue = Some(queue);
        self.floor = floor;
        self.cursor = store.cursor(self.id);
        self.handshakes.restart_at(store.handshakes(self.id));
        self.full_since = None;

        // The reader has missed the start of a replay that is under way, so it waits for the next like one that lags.
        self.lagging = matches!(self.sub, Sub::Asked { .. } | Sub::Replaying { .. });
        if !self.lagging {
            self.sub = Sub::Wanted;
        }
    }

    /// Detaches a reader that the app has dropped. What it has not taken no longer counts as held.
    pub(super) fn forget_dropped_reader(&mut self, store: &Holdings) {
        if self.queue.take_if(|queue| queue.is_abandoned()).is_none() {
            return;
        }
        store.forget_unread(self.id);
        self.lagging = false;

        // A running reconciliation has counted on the unread envelopes.
        self.paging = None;
        self.recon_again = false;
        self.recon = if self.waiters.is_empty() {
            Recon::Idle
        } else {
            Recon::Wanted
        };
    }

    /// Whether the group has a reader, or a caller of `reconcile`.
    pub(super) fn is_wanted(&self) -> bool {
        self.queue.is_some() || !self.waiters.is_empty()
    }

    /// Asks for a reconciliation: now, or after the one that is running.
    pub(super) fn want_recon(&mut self) {
        match self.recon {
            Recon::Idle => self.recon = Recon::Wanted,
            Recon::Wanted => {}
            Recon::Round(_) | Recon::Offering { .. } => self.recon_again = true,
        }
    }

    /// Whether nothing uses this group any more.
    pub(super) fn is_idle(&self) -> bool {
        !self.is_wanted()
            && !self.recon_in_flight
            && !self.barrier_wanted
            && matches!(self.recon, Recon::Idle)
            && !self.is_subscribing()
    }

    /// Whether a SUB is waiting to be sent, is in flight, or is being replayed.
    fn is_subscribing(&self) -> bool {
        !matches!(self.sub, Sub::On | Sub::Off)
    }

    /// Whether the reader's queue, if there is one, has room for a whole replay or reconciliation round.
    fn reader_has_room_for_replay(&self) -> bool {
        self.queue.as_ref().is_none_or(|queue| queue.is_roomy())
    }

    fn emit(&self, event: Event) {
        if let Some(queue) = &self.queue {
            queue.push(event);
        }
    }

    /// Whether all that the relay has replayed has arrived, and nothing more has to be fetched or put back.
    fn is_at_rest(&self) -> bool {
        self.sub == Sub::On && !self.lagging && matches!(self.recon, Recon::Idle)
    }

    fn report_if_caught_up(&self) {
        if self.is_at_rest() && self.handshakes.compare() == Comparison::Agrees {
            self.emit(Event::CaughtUp);
        }
    }

    /// Ends the subscription if the relay's handshake messages are no longer those that the reader has got.
    fn check_handshakes(&mut self, store: &Holdings) {
        let Some(queue) = &self.queue else { return };
        match self.handshakes.compare() {
            Comparison::Agrees => {}
            Comparison::Doubtful => {
                self.handshakes.read_whole_log();
                self.sub = Sub::Wanted;
            }
            Comparison::DiffersFrom(first) => {
                queue.end_and_rewind(first);
                self.queue = None;
                store.forget_unread(self.id);
            }
        }
    }

    // -- sending

    /// The next frame this group wants to send now. `barriers` says whether the relay answers WAKE queries.
    pub(super) fn next(&mut self, store: &Holdings, barriers: bool, now: Instant) -> Option<Want> {
        self.forget_dropped_reader(store);
        if self.is_at_rest() {
            self.check_handshakes(store);
        }

        if self.barrier_wanted {
            self.barrier_wanted = false;
            return Some(Want::Barrier);
        }

        if !self.is_wanted() {
            return None;
        }

        // Missing handshake messages take another SUB, unless a replay that will bring them is under way.
        if self.handshakes.take_overdue_gap(now) && self.sub == Sub::On {
            self.sub = Sub::Wanted;
        }

        // `hold_until` is set after a temporary refusal.
        self.hold_until = self.hold_until.filter(|until| *until > now);
        if self.hold_until.is_some() || !self.reader_has_room_for_replay() {
            return None;
        }

        if self.lagging && !self.is_subscribing() {
            // Events were dropped while the subscriber's queue was full, and it has room again. A new SUB makes the
            // relay replay the handshake messages, and the reconciliation that follows fetches the envelopes.
            self.lagging = false;
            self.sub = Sub::Wanted;
        }
        if self.sub == Sub::Wanted {
            // A SUB's range includes `from`. The last envelope held is deliberately asked for again: SUB_ACK reports
            // the larger of `from` and the group's highest cursor, so a higher `from` could hide the latter.
            let from = self.paging.unwrap_or(self.cursor).max(self.floor);
            // A group's stream repeats the SUB_ACK, and with a head of 0 that would look like a downgrade.
            let from = if self.has_stream { from.max(1) } else { from };

            self.sub = Sub::Asked { from };
            self.barrier_wanted = barriers;
            let first_handshake = if self.may_resume {
                self.handshakes.first_wanted()
            } else {
                0
            };
            return Some(Want::Sub {
                from,
                first_handshake,
            });
        }

        // The answer to an earlier RECON has to arrive first, or it would be taken for the answer to the new one.
        if matches!(self.recon, Recon::Wanted)
            && !self.recon_in_flight
            && self.paging.is_none()
            && !self.is_subscribing()
        {
            let (reconciliation, payload) = Reconciliation::open(self.floor, &store.items(self.id));
            self.recon = Recon::Round(reconciliation);
            self.recon_in_flight = true;
            return Some(Want::Recon { payload });
        }
        None
    }

    /// When [`Group::next`] may next have output.
    pub(super) fn deadline(&self) -> Option<Instant> {
        if !self.is_wanted() {
            return None;
        }
        self.hold_until
            .into_iter()
            .chain(self.handshakes.gap_deadline())
            .min()
    }

    // -- backpressure from the subscriber

    /// The time until which the client should stop reading the socket, so that a reader whose queue is full can catch
    /// up.
    pub(super) fn pause_until(&mut self, now: Instant) -> Option<Instant> {
        let full = !self.lagging
            && self
                .queue
                .as_ref()
                .is_some_and(|q| q.is_full() && !q.is_abandoned());
        if !full {
            self.full_since = None;
            return None;
        }

        let until = *self.full_since.get_or_insert(now) + QUEUE_GRACE;
        (until > now).then_some(until)
    }

    /// Starts skipping events because the reader's queue is full. A reconciliation fetches the envelopes later.
    fn start_lagging(&mut self) {
        if !self.lagging {
            self.lagging = true;
            self.emit(Event::Downgraded);
            self.want_recon();
        }
    }

    // -- receiving

    /// Handles a SUB_ACK. `answered` says whether it answers a SUB of this client. If it does not, the relay is
    /// announcing that it has skipped frames, so a reconciliation follows. `barriers` says whether the relay answers
    /// WAKE queries, which mark the end of a replay.
    pub(super) fn sub_ack(&mut self, answered: bool, head: u64, barriers: bool, store: &Holdings) {
        match self.sub {
            Sub::Asked { from } if answered => {
                self.backoff.reset();
                self.sub = Sub::Replaying { from, head, top: 0 };
                if !barriers {
                    self.replayed(true, store);
                }
            }
            _ => {
                self.emit(Event::Downgraded);
                self.want_recon();
            }
        }
    }

    /// Handles the relay's reset of the group's QUIC stream, which happens when this client reads too slowly. The reset
    /// may have discarded handshake messages too, so the SUB is repeated to replay them.
    ///
    /// # Errors
    /// [`Error::Lost`] if a SUB or a RECON was in progress. Its answer may have been discarded, so the client has to
    /// reconnect.
    pub(super) fn stream_was_reset(&mut self) -> Result<(), Error> {
        if self.recon_in_flight || matches!(self.sub, Sub::Asked { .. } | Sub::Replaying { .. }) {
            return Err(Error::Lost);
        }
        self.sub = Sub::Wanted;
        Ok(())
    }

    /// Ends the replay that followed a SUB, and decides whether a reconciliation or another SUB has to follow. `unsure`
    /// is set if the client cannot tell that the whole replay has arrived. The end is normally marked by the answer to
    /// a WAKE query sent behind the SUB, but an old relay has no WAKE, and a group's own QUIC stream is not ordered
    /// with that answer.
    pub(super) fn replayed(&mut self, unsure: bool, store: &Holdings) {
        let Sub::Replaying { from, head, top } = self.sub else {
            return;
        };
        self.sub = Sub::On;

        // `head` is the highest cursor according to SUB_ACK, and `top` the highest that the replay brought. SUB_ACK
        // never reports less than `from`, so only a `head` above `from` proves that such an envelope exists.
        let is_behind = head > top && head > from;
        // Envelopes may be missing if the replay may be incomplete (`unsure`), or if it began above `self.floor`.
        // In the second case the client resumed from the last envelope in its store, and having that
        // envelope does not prove that it has all earlier ones.
        let may_have_gaps = unsure || from > self.floor;

        // Paging reads every envelope from the floor on, so `may_have_gaps` does not apply to it.
        if let Some(page) = self.paging {
            if is_behind {
                // The next SUB continues after the last envelope that came. If none came, the relay had no room to send
                // any, so the same SUB is repeated.
                self.paging = Some(if top > 0 { top + 1 } else { page });
                self.sub = Sub::Wanted;
                return;
            }

            self.paging = None;
            let summary = Reconciled {
                fell_back: true,
                ..Reconciled::default()
            };
            self.finish(summary, store);
        } else if is_behind || may_have_gaps || !matches!(self.recon, Recon::Idle) {
            // If a reconciliation is already wanted or running, the reader is not caught up either. A running one began
            // before this replay ended, so another follows it.
            self.want_recon();
        } else {
            self.report_if_caught_up();
        }
    }

    /// Queues an envelope that the relay has pushed, unless it is held already or has to be skipped. Without a reader,
    /// a reconciliation stores it.
    ///
    /// `is_own` says that this client is still sending the envelope. A replay brings such an envelope back when its
    /// SEND_ACK was lost. It is only stored, as it would have been on that SEND_ACK.
    pub(super) fn push(
        &mut self,
        envelope: SealedEnvelope,
        is_own: bool,
        store: &Holdings,
    ) -> Result<(), Error> {
        let seq = envelope.seq();
        let hash = envelope.hash();
        // `top` measures how far the replay has come towards the log's `head`, so it counts skipped envelopes too.
        if let Sub::Replaying { head, top, .. } = &mut self.sub
            && seq <= *head
        {
            *top = (*top).max(seq);
        }

        let is_reconciling = self.paging.is_some() || matches!(self.recon, Recon::Round(_));
        let has_reader = self.queue.is_some();
        let is_wanted = has_reader || is_reconciling;
        // An envelope that is skipped while the reader lags is fetched by a later reconciliation.
        if self.lagging || !is_wanted {
            return Ok(());
        }

        // Before the SUB_ACK, an envelope is left over from an earlier subscription, and would overtake the handshake
        // messages that it needs. It is fetched again. A group's own stream is not ordered with the SUB_ACK.
        let precedes_replay = !self.has_stream && matches!(self.sub, Sub::Wanted | Sub::Asked { .. });
        if precedes_replay && !is_reconciling {
            return Ok(());
        }

        match store.seq_of(self.id, &hash) {
            Some(held) if held == seq => {}
            // The store has this envelope with another sequence number. Storing it again corrects the number.
            Some(_) => store.put(envelope)?,
            None => {
                if self.queue.as_ref().is_some_and(|queue| queue.is_full()) {
                    self.start_lagging();
                    return Ok(());
                }
                if let Recon::Round(reconciliation) = &mut self.recon {
                    reconciliation.reconciler.received += 1;
                }

                if has_reader && !is_own {
                    store.add_unread(envelope.clone());
                    self.emit(Event::Envelope(envelope));
                } else {
                    store.put(envelope)?;
                }
            }
        }

        // The next SUB starts here. Gaps below it do no harm, since a reconciliation follows a SUB above the floor.
        self.cursor = self.cursor.max(seq);
        Ok(())
    }

    /// Records the sequence number from the SEND_ACK of this client's own envelope. The relay does not push a new
    /// envelope to its sender, so `push` would not see it.
    pub(super) fn acknowledged(&mut self, seq: u64) {
        self.cursor = self.cursor.max(seq);
    }

    /// Takes a HANDSHAKE, and delivers those that are next in order. It may be new, replayed, or the acknowledgement of
    /// one that this client sent.
    pub(super) fn handshake(&mut self, seq: u64, message: Bytes, now: Instant) {
        // A message that is skipped here, because the group has no reader or the reader lags, is replayed after the
        // next SUB.
        let Some(queue) = &self.queue else { return };
        if self.lagging {
            return;
        }

        self.handshakes.insert(seq, message, now);
        while !queue.is_full()
            && let Some((seq, message)) = self.handshakes.pop()
        {
            self.emit(Event::Handshake { seq, message });
        }

        if self.handshakes.has_next() {
            self.start_lagging();
        }
    }

    /// Delivers a LIVE or CALL event, or drops it if the reader's queue is full.
    pub(super) fn unstored(&mut self, event: Event) {
        if !self.lagging {
            self.emit(event);
        }
    }

    // -- failure

    /// Schedules a retry of SUB or RECON after a temporary refusal.
    pub(super) fn wait(&mut self, refusal: Option<&Refusal>, refused: Operation, now: Instant) {
        let asked = refusal
            .map(|refusal| refusal.retry_after_s)
            .filter(|seconds| *seconds > 0);
        self.hold_until = Some(now + self.backoff.next(asked));

        match refused {
            Operation::Recon => {
                self.recon_in_flight = false;
                self.recon = Recon::Wanted;
            }
            // The SUB was refused, or an ERROR interrupted its replay. Either way, a new SUB starts a new replay.
            Operation::Sub if self.sub != Sub::Off => {
                self.sub = Sub::Wanted;
                self.barrier_wanted = false;
            }
            Operation::Sub => {}
        }
    }

    /// Asks for a plain SUB, after the relay has refused one that named the first handshake message.
    pub(super) fn stop_resuming(&mut self) {
        self.may_resume = false;
        self.sub = Sub::Wanted;
    }

    /// Ends the subscription and the reconciliation, and reports `why` to the reader and to every waiting caller.
    pub(super) fn fail(&mut self, why: Error) {
        self.sub = Sub::Off;
        self.recon = Recon::Idle;
        self.recon_in_flight = false;
        self.paging = None;

        if let Some(queue) = self.queue.take() {
            queue.end(why.clone());
        }
        for waiter in self.waiters.drain(..) {
            let _ = waiter.send(Err(why.clone()));
        }
    }

    /// Handles a lost connection. Work in progress restarts on the next one.
    pub(super) fn disconnected(&mut self) {
        let needs_recon = !self.waiters.is_empty() || self.paging.is_some();
        self.sub = if self.queue.is_some() {
            Sub::Wanted
        } else {
            Sub::Off
        };
        self.recon = if needs_recon { Recon::Wanted } else { Recon::Idle };

        self.barrier_wanted = false;
        self.recon_in_flight = false;
        self.recon_again = false;
        self.paging = None;
        self.hold_until = None;
        self.handshakes.disconnected();

        self.emit(Event::Disconnected);
    }
}
