//! The rules of an edge, without sockets, files or clocks.

use super::pipeline::Pipeline;
use super::{Change, Entry, Options, State, Visibility};
use drover_wire::federation::{
    Code, Cursor, Draft, Envelope, Frame, Handshake, Identity, Limits, Role, Trust, Uuid, body, close,
    is_name,
};
use std::mem;
use std::time::Duration;

/// The most `submit` frames that may be unanswered at once, even if the hub allows more.
pub(super) const SUBMIT_WINDOW_MAX: u64 = 256;
/// One target edge may hold this many times as much of the queue as it leaves free, which is seven eighths at most.
const HELD_PER_FREE: u64 = 7;

/// The hub's final answer to an envelope.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The hub has stored the envelope durably.
    Accepted,
    /// The hub had already accepted this envelope earlier.
    Duplicate,
    /// The hub refused the envelope with this code. It is not sent again.
    Refused(String),
}

/// A notification. Unlike inbox entries, events are not stored.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Event {
    /// The hub has proved its identity.
    Connected,
    /// A connection or an attempt ended, for this reason.
    Disconnected(String),
    /// The sent envelope with this id has its final outcome, and has been removed from the pending queue.
    Outcome(Uuid, Outcome),
    /// A verified event of the hub itself, as canonical JSON.
    Hub(String),
    /// An envelope with an unknown type or an opaque body was acknowledged and dropped.
    Ignored(Uuid),
    /// The delivery with this sequence number was rejected.
    Rejected(u64, Code),
    /// An envelope has arrived while the edge has no agent. It stays at the hub, with all later ones, until the edge
    /// has an agent.
    WaitingForAgent,
}

/// What a [`Machine`] wants done. The changes must be durable, all or none, before anything else is acted on.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Output {
    /// The changes to store, as one transaction.
    pub changes: Vec<Change>,
    /// The frames to send to the hub.
    pub frames: Vec<String>,
    /// The events to tell the application.
    pub events: Vec<Event>,
    /// Close the connection with this code, after the frames.
    pub close: Option<u16>,
    /// The monotonic time at which to poll again.
    pub wake_ms: Option<u64>,
}

/// What has become of a delivered envelope that was not rejected.
enum Delivery {
    /// The envelope has had its effect, if any, and may be acknowledged.
    Processed,
    /// The envelope is for the inbox, but the edge has no agent yet.
    NeedsAgent,
}

#[derive(Default)]
enum Phase {
    #[default]
    Offline,
    /// The edge waits for `hub_hello`. The value is the nonce that it will send in `edge_hello`.
    Dialed([u8; 32]),
    /// The edge has sent `edge_hello` and waits for `welcome`. The value is the handshake transcript that the hub must
    /// sign.
    Greeted(Vec<u8>),
    Open,
}

#[derive(Default)]
struct Connection {
    phase: Phase,
    limits: Limits,
    pipeline: Pipeline,
    /// The monotonic time at which the connection is closed, unless the handshake completes first or, after the
    /// handshake, any frame arrives.
    deadline_ms: u64,
    /// The monotonic time at which the next ping is due.
    ping_ms: u64,
    /// Set when a delivery did not fit the inbox, or found no agent at all. That delivery and all later ones stay
    /// unacknowledged at the hub.
    stalled: bool,
    /// The position of the last processed delivery, if the hub has not been sent an acknowledgement for it yet. The next
    /// call of `poll` sends one.
    unacknowledged: Option<Cursor>,
    rejected: Vec<(u64, Code)>,
    /// The code of the hub's last `error` frame.
    error: Option<String>,
}

/// An edge as a state machine: set the time, feed it frames and commands, then call [`Machine::poll`].
pub struct Machine {
    identity: Identity,
    trust: Trust,
    options: Options,
    state: State,
    connection: Connection,
    output: Output,
    mono_ms: u64,
    wall_ms: u64,
}

fn millis(duration: Duration) -> u64 {
    duration.as_millis().min(1 << 62) as u64
}

/// Hashes an event id or an idempotency key together with the id of the edge that sent it, so that equal values from
/// different edges do not count as duplicates.
fn digest(origin: &str, value: &[u8]) -> [u8; 16] {
    let mut digest = [0; 16];
    blake3::Hasher::new()
        .update(origin.as_bytes())
        .update(&[0])
        .update(value)
        .finalize_xof()
        .fill(&mut digest);
    digest
}

impl Machine {
    /// An offline edge. `trust` must name a hub.
    pub fn new(identity: Identity, trust: Trust, options: Options, state: State) -> Self {
        Self {
            identity,
            trust,
            options,
            state,
            connection: Connection::default(),
            output: Output::default(),
            mono_ms: 0,
            wall_ms: 0,
        }
    }

    /// Sets the monotonic clock and the Unix time, in milliseconds.
    pub fn set_time(&mut self, mono_ms: u64, wall_ms: u64) {
        self.mono_ms = mono_ms;
        self.wall_ms = wall_ms;
    }

    /// The edge's state. It includes changes that [`Machine::poll`] has not yet returned, and that are therefore not
    /// stored yet.
    pub fn state(&self) -> &State {
        &self.state
    }

    /// The trust set, which lists the hub and the edges whose keys this edge accepts.
    pub fn trust(&self) -> &Trust {
        &self.trust
    }

    /// Whether the handshake is complete.
    pub fn is_connected(&self) -> bool {
        matches!(self.connection.phase, Phase::Open)
    }

    /// The last delivery that the edge has processed from the queue (outbox) that the current hub keeps for it.
    pub fn cursor(&self) -> Option<&Cursor> {
        self.state.cursors.get(self.hub_id())
    }

    fn hub_id(&self) -> &str {
        self.trust.hub().map_or("", |(id, _)| id)
    }

    fn change(&mut self, change: Change) {
        self.state.apply(change.clone());
        self.output.changes.push(change);
    }

    fn write(&mut self, frame: &Frame) {
        self.output.frames.push(frame.to_string());
    }

    /// Replaces the trust set, and disconnects if the hub's record has changed.
    pub fn set_trust(&mut self, trust: Trust) {
        let hub = self.hub_id();
        if trust.hub() != self.trust.hub() || trust.active(hub) != self.trust.active(hub) {
            self.close(close::REVOKED, "the hub's trust record changed");
        }
        self.trust = trust;
    }

    /// Sets an agent's visibility. `None` removes the agent. If envelopes have waited at the hub for the first agent,
    /// the connection is closed, and the next one gets them.
    ///
    /// # Errors
    /// [`Code::BadField`] for an invalid name.
    pub fn set_agent(&mut self, name: &str, visibility: Option<Visibility>) -> Result<(), Code> {
        if !is_name(name) {
            return Err(Code::BadField);
        }
        self.change(Change::Agent(name.into(), visibility));
        self.resume_deliveries("reconnecting for deliveries that have waited for an agent");
        Ok(())
    }

    /// Signs an envelope and queues it. Its id is made from the time and `random`.
    ///
    /// # Errors
    /// If the sender is not a federated agent, the envelope is invalid, or the queue has no room for its target.
    pub fn send(&mut self, draft: Draft, random: [u8; 16]) -> Result<Uuid, Code> {
        if self.state.agents.get(draft.sender_agent) != Some(&Visibility::Federated) {
            return Err(Code::UnknownSender);
        }
        body::check(draft.event_type, &draft.body).map_err(|fault| fault.code)?;

        let id = Uuid::new(self.wall_ms, random);
        let target = draft.target_edge;
        let text = draft.sign(&self.identity, id, self.wall_ms);
        if text.len() as u64 > self.options.envelope_bytes_max {
            return Err(Code::TooLarge);
        }
        Envelope::parse(&text)?;

        if !self.has_room_for(target) {
            return Err(Code::QueueFull);
        }
        self.change(Change::Pending(
            self.state.last_pending + 1,
            target.into(),
            id,
            text.into(),
        ));
        Ok(id)
    }

    /// Whether the queue takes another envelope for this target. The envelopes for an absent edge never leave it, so the
    /// targets that hold most are refused first.
    fn has_room_for(&self, target: &str) -> bool {
        let bytes_max = self.options.queue_bytes_max;
        let free = bytes_max.saturating_sub(self.state.pending_bytes);
        match self.state.bytes_by_target.get(target) {
            Some(held) => held.div_ceil(HELD_PER_FREE) <= free,
            // Many absent edges can still fill the queue, one after another. The others then send one envelope at a
            // time, for which the queue may grow to twice its size.
            None => free > 0 || (self.is_connected() && self.state.pending_bytes / 2 < bytes_max),
        }
    }

    /// The target edges whose envelopes the hub has refused for now, each with the hub's code.
    pub(super) fn delayed_targets(&self) -> Vec<(String, String)> {
        self.connection.pipeline.delayed_targets()
    }

    /// Removes the inbox entries up to this number.
    pub fn done(&mut self, up_to: u64) {
        self.change(Change::Done(up_to.min(self.state.last_entry)));
        self.resume_deliveries("reconnecting for deliveries that did not fit the inbox");
    }

    /// Ends a stalled connection once the edge can take deliveries again. The hub repeats them only on a new connection.
    fn resume_deliveries(&mut self, reason: &str) {
        let has_room = self.state.inbox_bytes <= self.options.queue_bytes_max / 2;
        if self.connection.stalled && has_room && !self.state.agents.is_empty() {
            self.close(close::NORMAL, reason);
        }
    }

    /// Tells the machine that a connection is open. `nonce` must be fresh and random.
    pub fn dialed(&mut self, nonce: [u8; 32]) {
        let deadline_ms = self.mono_ms + millis(self.options.hello_timeout);
        self.connection = Connection {
            phase: Phase::Dialed(nonce),
            deadline_ms,
            ping_ms: u64::MAX,
            ..Connection::default()
        };
    }

    /// Tells the machine that the connection, or the attempt to open one, has ended.
    pub fn disconnected(&mut self, reason: &str) {
        let reason = match mem::take(&mut self.connection).error {
            Some(code) => format!("{reason}, after {code}"),
            None => reason.into(),
        };
        self.output.events.push(Event::Disconnected(reason));
    }

    /// Ends the connection with a close code.
    pub fn close(&mut self, code: u16, reason: &str) {
        if self.is_connected() {
            self.acknowledge();
            self.write(&Frame::Bye {
                reason: reason.into(),
            });
        }
        if self.output.close.is_none() {
            self.output.close = Some(code);
            self.disconnected(reason);
        }
    }

    /// Goes back to `state`, the last state that is on disk, after an [`Output`] could not be stored. Also ends the
    /// connection.
    pub fn reset(&mut self, state: State, reason: &str) {
        self.state = state;
        self.connection = Connection::default();
        self.output = Output::default();
        self.close(close::INTERNAL, reason);
    }

    /// Processes a frame from the hub.
    pub fn receive(&mut self, frame: &[u8]) {
        match (&self.connection.phase, Frame::parse(frame)) {
            (Phase::Offline, _) => {}
            (_, Err(error)) => {
                self.write(&Frame::error(Code::BadFrame));
                self.close(close::PROTOCOL, &error.to_string());
            }
            // An `error` frame does not end the connection. Its code is added to the reason of a later disconnection,
            // so it is kept only if it is a short, plain name.
            (_, Ok(Frame::Error { code, .. })) => self.connection.error = is_name(&code).then(|| code.into()),
            (_, Ok(Frame::Bye { .. })) => self.close(close::NORMAL, "the hub is closing the connection"),
            (Phase::Open, Ok(frame)) => self.dispatch(frame),
            (
                &Phase::Dialed(edge_nonce),
                Ok(Frame::HubHello {
                    hub_edge,
                    hub_nonce,
                    limits,
                }),
            ) if hub_edge == self.hub_id() => {
                let edge_id = self.identity.edge_id();
                let handshake = Handshake {
                    hub_edge: &hub_edge,
                    edge_id,
                    hub_nonce,
                    edge_nonce,
                };
                let signature = self.identity.sign(&handshake.transcript(Role::Edge));
                let hello = Frame::EdgeHello {
                    edge_id: edge_id.into(),
                    edge_nonce,
                    signature,
                    cursor: self.cursor().cloned(),
                };
                self.output.frames.push(hello.to_string());

                self.connection.phase = Phase::Greeted(handshake.transcript(Role::Hub));
                self.connection.limits = limits;
            }
            (Phase::Greeted(transcript), Ok(Frame::Welcome { signature, epoch, .. }))
                if self
                    .trust
                    .authenticates(self.hub_id(), self.wall_ms, transcript, &signature) =>
            {
                // Sequence numbers are comparable only within one epoch of the hub's outbox, so a new epoch starts the
                // cursor again. Starting at 0 skips nothing, so the welcome's own numbers are not needed.
                if self.cursor().is_none_or(|cursor| cursor.epoch != epoch) {
                    self.change(Change::Cursor(
                        self.hub_id().into(),
                        Cursor {
                            epoch: epoch.into(),
                            seq: 0,
                        },
                    ));
                }
                self.connection.phase = Phase::Open;
                self.output.events.push(Event::Connected);
            }
            _ => self.close(
                close::AUTHENTICATION,
                "the hub did not prove the identity in the trust file",
            ),
        }

        if self.is_connected() {
            self.connection.deadline_ms = self.mono_ms + millis(self.options.idle_timeout);
            self.connection.ping_ms = self.mono_ms + millis(self.options.ping_interval);
        }
    }

    /// Handles a frame that arrives after the handshake.
    fn dispatch(&mut self, frame: Frame) {
        // An invalid id becomes the nil UUID. No envelope of this edge has that id, so the answer is ignored.
        let event_id = |id: &str| Uuid::parse(id).unwrap_or_default();
        match frame {
            Frame::Deliver { epoch, seq, envelope } => self.deliver(
                Cursor {
                    epoch: epoch.into(),
                    seq,
                },
                envelope,
            ),
            Frame::SubmitAck { id, duplicate, .. } => {
                let outcome = if duplicate {
                    Outcome::Duplicate
                } else {
                    Outcome::Accepted
                };
                self.finish(event_id(&id), outcome);
            }
            Frame::SubmitErr {
                id,
                code,
                retryable: true,
                retry_after_ms,
                ..
            } => {
                self.connection
                    .pipeline
                    .retry(event_id(&id), &code, self.mono_ms, retry_after_ms);
            }
            Frame::SubmitErr { id, code, .. } => {
                // The code is text of the hub's choosing, so its length is bounded before it reaches the application.
                self.finish(event_id(&id), Outcome::Refused(format!("{code:.64}")))
            }
            Frame::Ping { n } => self.write(&Frame::Pong { n }),
            Frame::Pong { .. } => {}
            _ => self.write(&Frame::error(Code::UnknownFrame)),
        }
    }

    fn finish(&mut self, id: Uuid, outcome: Outcome) {
        if let Some(submit) = self.connection.pipeline.finish(id) {
            self.change(Change::Answered(submit.n, submit.target));
            self.output.events.push(Event::Outcome(id, outcome));
        }
    }

    fn deliver(&mut self, at: Cursor, envelope: &str) {
        self.connection.stalled |= self.state.inbox_bytes >= self.options.queue_bytes_max;
        if self.connection.stalled {
            return;
        }

        let is_new = self
            .cursor()
            .is_none_or(|cursor| cursor.epoch != at.epoch || cursor.seq < at.seq);
        if is_new {
            match self.apply(envelope) {
                Ok(Delivery::Processed) => {}
                Ok(Delivery::NeedsAgent) => {
                    self.connection.stalled = true;
                    self.output.events.push(Event::WaitingForAgent);
                    return;
                }
                Err(code) => {
                    self.connection.rejected.push((at.seq, code));
                    self.output.events.push(Event::Rejected(at.seq, code));
                }
            }
            self.change(Change::Cursor(self.hub_id().into(), at.clone()));
        }
        self.connection.unacknowledged = Some(at);
    }

    /// Verifies a delivered envelope and acts on it. A rejected envelope is not recorded as seen, so a forgery cannot
    /// make the genuine envelope with the same id look like a duplicate.
    fn apply(&mut self, text: &str) -> Result<Delivery, Code> {
        let envelope = Envelope::parse(text)?;
        envelope.verify(self.trust.origin_key(&envelope.origin_edge, self.wall_ms)?)?;
        if envelope.target_edge != self.identity.edge_id() {
            return Err(Code::WrongTarget);
        }

        let seen = digest(&envelope.origin_edge, &envelope.event_id.0);
        let since_ms = self.cutoff_ms(self.options.seen_retention);
        if self.state.seen.contains(&seen, since_ms) {
            return Ok(Delivery::Processed);
        }

        // This is `None` if the body is not a JSON object or the event type is unknown, so that the body cannot be
        // checked.
        let body_fits_type = envelope
            .body()
            .as_object()
            .and(body::matches(&envelope.event_type, envelope.body()));
        match body_fits_type {
            // The application may be about to name its first agent, and a rejection would lose the envelope.
            Some(true) if self.state.agents.is_empty() => return Ok(Delivery::NeedsAgent),
            Some(true) => self.add_to_inbox(&envelope)?,
            Some(false) => return Err(Code::BadBody),
            // The hub's notices to the edge have types without a schema. They are reported and do not enter the inbox.
            None if envelope.origin_edge == self.hub_id() => {
                self.output.events.push(Event::Hub(envelope.canonical()))
            }
            None => self.output.events.push(Event::Ignored(envelope.event_id)),
        }
        self.change(Change::Seen(seen, self.wall_ms));
        Ok(Delivery::Processed)
    }

    /// Adds an envelope to the inbox for its federated recipients, unless its idempotency key is a repeat.
    /// An agent with `Visibility::Local` counts as unknown, so that other edges cannot tell that it exists. A broadcast
    /// may reach nobody.
    fn add_to_inbox(&mut self, envelope: &Envelope) -> Result<(), Code> {
        let key = envelope
            .body()
            .string("idempotency_key")
            .map(|key| digest(&envelope.origin_edge, key.as_bytes()));
        let since_ms = self.cutoff_ms(self.options.idempotency_retention);
        if key.is_some_and(|key| self.state.idempotent.contains(&key, since_ms)) {
            return Ok(());
        }

        let to = &*envelope.recipient_agent;
        let is_broadcast = to == "*";
        let reached = self.state.agents.iter().filter(|(name, visibility)| {
            **visibility == Visibility::Federated && (is_broadcast || to == *name)
        });
        let agents: Vec<_> = reached.map(|(name, _)| name.clone()).collect();
        if !agents.is_empty() {
            self.change(Change::Entry(Entry {
                n: self.state.last_entry + 1,
                agents,
                envelope: envelope.canonical().into(),
            }));
        } else if !is_broadcast {
            return Err(Code::UnknownRecipient);
        }

        if let Some(key) = key {
            self.change(Change::Idempotent(key, self.wall_ms));
        }
        Ok(())
    }

    /// The Unix time that lies `retention` in the past.
    fn cutoff_ms(&self, retention: Duration) -> u64 {
        self.wall_ms.saturating_sub(millis(retention))
    }

    fn acknowledge(&mut self) {
        if let Some(Cursor { epoch, seq }) = self.connection.unacknowledged.take() {
            let rejected = self
                .connection
                .rejected
                .drain(..)
                .map(|(seq, code)| (seq, code.as_str().into()))
                .collect();
            self.write(&Frame::DeliverAck {
                epoch: epoch.into(),
                up_to: seq,
                rejected,
            });
        }
    }

    fn submit(&mut self) {
        let limits = self.connection.limits;
        let window = limits.submit_window.min(SUBMIT_WINDOW_MAX);
        while let Some(submit) = self.connection.pipeline.next(&self.state, self.mono_ms, window) {
            let frame = Frame::Submit {
                id: submit.id.to_string().into(),
                after: submit.after,
                envelope: &submit.envelope,
            };
            let frame = frame.to_string();
            if frame.len() as u64 > limits.max_frame_bytes {
                // The hub closes the connection on an oversized frame without answering it. That would repeat at every
                // attempt, so the edge refuses the envelope itself.
                self.finish(submit.id, Outcome::Refused(Code::TooLarge.to_string()));
            } else {
                self.output.frames.push(frame);
            }
        }
    }

    /// Runs the timers, submits as many pending envelopes as the hub's window allows, and returns everything to be done
    /// since the last call.
    pub fn poll(&mut self) -> Output {
        // Forget the event ids and idempotency keys whose repeats need no longer be recognised.
        self.state
            .seen
            .expire(self.cutoff_ms(self.options.seen_retention));
        self.state
            .idempotent
            .expire(self.cutoff_ms(self.options.idempotency_retention));

        match self.connection.phase {
            Phase::Offline => {}
            _ if self.mono_ms >= self.connection.deadline_ms => {
                self.close(close::TIMEOUT, "the hub is not responding")
            }
            Phase::Open => {
                self.acknowledge();
                self.submit();
                if self.mono_ms >= self.connection.ping_ms {
                    self.connection.ping_ms = self.mono_ms + millis(self.options.ping_interval);
                    self.write(&Frame::Ping {
                        n: self.mono_ms.into(),
                    });
                }

                let retry_ms = self
                    .connection
                    .pipeline
                    .next_wake_ms(self.mono_ms)
                    .unwrap_or(u64::MAX);
                self.output.wake_ms = Some(
                    retry_ms
                        .min(self.connection.ping_ms)
                        .min(self.connection.deadline_ms),
                );
            }
            _ => self.output.wake_ms = Some(self.connection.deadline_ms),
        }
        mem::take(&mut self.output)
    }
}
