//! A shard's loop (architecture.md §5): wait, read what came, hand it to the engine, write what it queued, wait.
//! One turn reads the clocks once, gives the engine's batch to the store once and writes to each connection once.

use crate::Shard;
use crate::chunk::Chunk;
use crate::clock::{self, Pace};
use crate::conn::{Conn, Phase};
use crate::driver::{Driver, Ready};
use crate::fair_queue::FairQueue;
use crate::half_open_limit::Refusal;
use crate::input::{self, Share};
use crate::listen::{self, Spare};
use crate::mailbox::{Mailbox, ShardEvent};
use crate::migration::Migrant;
use crate::pages::PublicPages;
use crate::shard_io::ShardIo;
use crate::stop::Stop;
use crate::timers::Deadline;
use crate::tls::{Certificates, TlsSession};
use drover_engine::effects::{CloseHow, CloseReason, Effects};
use drover_engine::{ConnId, Event};
use std::io;
use std::mem;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Connections accepted in one turn. Each costs ten microseconds or more, also one that is closed at once.
const ACCEPTS_MAX: usize = 32;
/// So many frames of MEDIA going out count as one message coming in, for the length of a turn: 80 calls of five (20 000
/// frames in, 80 000 out per second) get 0.3 ms, 20 calls none, for a turn without company costs more than it saves
/// (docs/performance.md).
const MEDIA_PER_MESSAGE: u64 = 5;
/// Events read in one turn.
const EVENTS_MAX: usize = 8_192;

/// What one shard's thread runs.
pub(crate) struct Turn<D: Driver> {
    pub(crate) shard: Shard,
    pub(crate) io: ShardIo<D>,
    pub(crate) mailbox: Arc<Mailbox>,
    pub(crate) stop: Arc<Stop>,
    pub(crate) certificates: Option<Arc<Certificates>>,
    pub(crate) trusted_proxy_hops: usize,
    pub(crate) public: Option<Arc<dyn PublicPages>>,
    /// Records are decrypted into this.
    pub(crate) plain: Chunk,
    /// There may be more to read from them than one turn's share.
    pub(crate) unread: Vec<ConnId>,
    /// What the connection being served has had of this turn.
    pub(crate) used: Share,
    /// Those whose shares of a turn take long.
    pub(crate) slow: FairQueue,
    /// Those who are not upgraded yet.
    pub(crate) fresh: FairQueue,
    /// Those whose messages are long.
    pub(crate) long: FairQueue,
    /// Those who send what brings nothing forward.
    pub(crate) unproductive: FairQueue,
    events: Vec<ShardEvent>,
    pace: Pace,
    spare: Spare,
    /// Connections may wait to be accepted.
    acceptable: bool,
    /// Not before this moment.
    accept_from_ms: u64,
    /// [`Event::Drain`] was given.
    pub(crate) draining: bool,
    /// It was reported that this shard has nothing left to do.
    drained: bool,
}

/// The parts a [`Turn`] is made of that are the same for all drivers.
pub(crate) struct Parts {
    pub(crate) shard: Shard,
    pub(crate) mailbox: Arc<Mailbox>,
    pub(crate) stop: Arc<Stop>,
    pub(crate) certificates: Option<Arc<Certificates>>,
    pub(crate) trusted_proxy_hops: usize,
    pub(crate) public: Option<Arc<dyn PublicPages>>,
    pub(crate) turn_max: Duration,
}

impl<D: Driver> Turn<D> {
    pub(crate) fn new(io: ShardIo<D>, parts: Parts) -> Self {
        Self {
            shard: parts.shard,
            io,
            mailbox: parts.mailbox,
            stop: parts.stop,
            certificates: parts.certificates,
            trusted_proxy_hops: parts.trusted_proxy_hops,
            public: parts.public,
            plain: Chunk::default(),
            unread: Vec::new(),
            used: Share::default(),
            slow: FairQueue::new(input::SLOW_TURN, input::SLOW_REST),
            fresh: FairQueue::new(input::FRESH_TURN, 0),
            long: FairQueue::new(input::LONG_TURN, 0),
            unproductive: FairQueue::new(input::UNPRODUCTIVE_TURN, input::UNPRODUCTIVE_REST),
            events: Vec::new(),
            pace: Pace::new(parts.turn_max),
            spare: Spare::new(),
            acceptable: true,
            accept_from_ms: 0,
            draining: false,
            drained: false,
        }
    }

    /// Runs until the relay stops.
    ///
    /// # Errors
    /// Only if the system refuses to wait for events, after which the shard can't serve.
    pub(crate) fn run(mut self) -> io::Result<()> {
        let (mut ended, mut rest) = (Instant::now(), Duration::ZERO);
        while !self.stop.is_over(clock::mono_ms(ended)) {
            self.wait(ended, rest)?;
            let began = Instant::now();
            self.io.now = clock::now(began);
            self.turn();
            let media = mem::take(&mut self.io.turn_media);
            let messages = mem::take(&mut self.io.turn_messages) + media / MEDIA_PER_MESSAGE;
            self.io.metrics.turns.add(1);
            self.io.metrics.count_buffers(self.io.driver.buffers());
            ended = Instant::now();
            rest = self.pace.rest(began, ended, messages);
        }
        // Whoever is still here after the deadline is cut off.
        for id in self.io.conns.ids() {
            self.io.close(id, CloseHow::Evict, CloseReason::Shutdown);
        }
        Ok(())
    }

    /// Gathers for the time of `rest` and waits until there is something to do; the last turn ended at `ended`.
    fn wait(&mut self, ended: Instant, rest: Duration) -> io::Result<()> {
        if self.has_leftovers() {
            // There is nothing to gather first.
            return self.io.driver.wait(Duration::ZERO, Some(Duration::ZERO));
        }
        let timeout = self.timeout(clock::mono_ms(ended + rest));
        if timeout != Some(Duration::ZERO) && self.mailbox.may_sleep() {
            let waited = self.io.driver.wait(rest, timeout);
            self.mailbox.awake();
            waited
        } else {
            self.io.driver.wait(rest, Some(Duration::ZERO))
        }
    }

    /// How long there is nothing to do if nothing comes.
    fn timeout(&self, mono_ms: u64) -> Option<Duration> {
        let accept = self.acceptable.then_some(self.accept_from_ms);
        let stop = if self.draining {
            self.stop.deadline_ms()
        } else {
            None
        };
        let next = [self.shard.next_wake_ms(), self.io.timers.next_ms(), accept, stop];
        let next = next.into_iter().flatten().min();
        let next = next.map(|at_ms| Duration::from_millis(at_ms.saturating_sub(mono_ms)));
        let lines = [
            self.slow.opens_in(self.shard.is_answering()),
            self.fresh.opens_in(false),
            self.long.opens_in(false),
            self.unproductive.opens_in(false),
        ];
        lines.into_iter().chain([next]).flatten().min()
    }

    /// Whether this turn has left something for the next.
    fn has_leftovers(&self) -> bool {
        let io = &self.io;
        let lists = [
            &self.unread,
            &io.roomy,
            &io.closed,
            &io.resumed,
            &io.moving,
            &io.dirty,
        ];
        lists.into_iter().any(|list| !list.is_empty())
    }

    fn turn(&mut self) {
        self.read_events();
        // Before those who have something new.
        for id in mem::take(&mut self.unread) {
            self.serve(id);
        }
        while let Some(ready) = self.io.driver.next() {
            match ready {
                Ready::Accept => self.acceptable = true,
                Ready::Received { slot, data } => self.received(slot, data),
                Ready::Ended { slot } => self.ended(slot),
                Ready::Lost { slot } => self.lost(slot),
                Ready::Writable { slot } => self.writable(slot),
            }
            self.settle();
        }
        if self.acceptable && self.io.now.mono_ms >= self.accept_from_ms {
            self.accept();
        }
        self.serve_fresh();
        self.serve_slow();
        self.serve_line(|turn| &mut turn.long);
        self.serve_line(|turn| &mut turn.unproductive);
        self.deadlines();
        self.settle();
        self.shard.end_of_turn(self.io.now, &mut self.io);
        self.settle();
        self.io.flush_dirty();
        if self.draining && !self.drained {
            self.drained = self.shard.drained() && !self.has_conversations();
            if self.drained {
                self.stop.one_drained(&self.io.shared.mailboxes);
            }
        }
    }

    fn read_events(&mut self) {
        let mut events = mem::take(&mut self.events);
        self.mailbox.take(EVENTS_MAX, &mut events);
        let now = self.io.now;
        for event in events.drain(..) {
            match event {
                ShardEvent::Stored(ticket, answer) => {
                    self.shard
                        .handle(now, Event::Stored { ticket, answer }, &mut self.io);
                }
                ShardEvent::Offloaded(ticket, matches) => {
                    self.shard
                        .handle(now, Event::Offloaded { ticket, matches }, &mut self.io);
                }
                ShardEvent::Posted(message) => self.shard.handle(now, Event::Posted(message), &mut self.io),
                ShardEvent::Migrant(migrant) => self.arrive(*migrant),
                ShardEvent::Drain => {
                    if !mem::replace(&mut self.draining, true) {
                        self.shard.handle(now, Event::Drain, &mut self.io);
                    }
                }
                ShardEvent::Look => {}
            }
            self.settle();
        }
        self.events = events;
    }

    fn writable(&mut self, slot: u32) {
        let Some(id) = self.io.conns.id_at(slot) else {
            return;
        };
        if let Some(conn) = self.io.conns.get_mut(id)
            && mem::take(&mut conn.blocked)
            && (conn.has_output() || conn.watched)
        {
            self.io.mark_dirty(id);
        }
    }

    /// Tells the engine what has come of its effects, until nothing more comes of that.
    pub(crate) fn settle(&mut self) {
        let now = self.io.now;
        loop {
            if let Some(id) = pop_first(&mut self.io.closed) {
                self.shard.handle(now, Event::Closed { conn: id }, &mut self.io);
            } else if let Some(id) = pop_first(&mut self.io.moving) {
                self.depart(id);
            } else if let Some(id) = pop_first(&mut self.io.resumed) {
                if let Some(conn) = self.io.conns.get_mut(id) {
                    conn.behind = true;
                    self.serve(id);
                }
            } else if let Some(id) = pop_first(&mut self.io.roomy) {
                if self.io.conns.get_mut(id).is_some_and(|conn| conn.is_open()) {
                    self.shard.handle(now, Event::Room { conn: id }, &mut self.io);
                }
            } else {
                return;
            }
        }
    }

    fn deadlines(&mut self) {
        let now = self.io.now;
        while let Some((deadline, id)) = self.io.timers.due(now.mono_ms) {
            let Some(conn) = self.io.conns.get_mut(id) else {
                continue;
            };
            match (deadline, &conn.phase) {
                (Deadline::Request, Phase::Request(_)) => self.io.metrics.head_deadline.add(1),
                (Deadline::Flush, Phase::Leaving) | (Deadline::Linger, Phase::Lingering) => {}
                _ => continue,
            }
            self.io.end(id);
        }
        if self
            .shard
            .next_wake_ms()
            .is_some_and(|at_ms| at_ms <= now.mono_ms)
        {
            self.shard.handle(now, Event::Tick, &mut self.io);
        }
    }

    fn accept(&mut self) {
        if let Some(certificates) = &self.certificates
            && certificates.check_due(self.io.now.mono_ms)
        {
            let certificates = certificates.clone();
            self.io.shared.offload.run(move || certificates.check());
        }
        for _ in 0..ACCEPTS_MAX {
            match self.io.driver.accept() {
                Ok(Some((socket, peer))) => {
                    let shared = &self.io.shared;
                    let half_open = match shared
                        .half_open_limit
                        .enter(peer.ip(), shared.connection_limit.taken())
                    {
                        Ok(half_open) => half_open,
                        // Closed at once, so that a flood costs neither a descriptor nor a line in the log.
                        Err(refusal) => {
                            let metrics = &self.io.metrics;
                            match refusal {
                                Refusal::HalfOpen => metrics.accept_half_open.add(1),
                                Refusal::Descriptors => metrics.accept_descriptor_limit.add(1),
                            }
                            self.io.driver.close(socket);
                            continue;
                        }
                    };
                    self.io.metrics.accepted.add(1);
                    let id = self.io.conns.next_id();
                    let tls = self
                        .certificates
                        .as_ref()
                        .map(|certificates| TlsSession::new(certificates.current()));
                    let watched = self.io.driver.watch(socket, id.slot);
                    match (watched, tls.transpose()) {
                        (Ok(()), Ok(tls)) => {
                            self.io.conns.insert(Conn::accepted(socket, peer, half_open, tls));
                            self.io.metrics.sockets.add(1);
                            self.io.timers.start(Deadline::Request, self.io.now.mono_ms, id);
                        }
                        _ => {
                            self.io.driver.close(socket);
                            self.io.metrics.accept_errors.add(1);
                        }
                    }
                }
                Ok(None) => {
                    self.acceptable = false;
                    return;
                }
                Err(error) if listen::is_about_one_connection(&error) => {}
                Err(error) => {
                    if listen::is_descriptor_limit(&error) {
                        let driver = &mut self.io.driver;
                        let accept = || Ok(driver.accept()?.map(|(socket, _)| driver.close(socket)));
                        let (turned_away, none_left) = self.spare.turn_away(accept);
                        self.io.metrics.accept_descriptor_limit.add(turned_away);
                        self.acceptable = !none_left;
                    } else {
                        self.io.metrics.accept_errors.add(1);
                    }
                    self.accept_from_ms = self.io.now.mono_ms + listen::BACK_OFF_MS;
                    return;
                }
            }
        }
    }

    /// Sends a connection to the shard the engine chose.
    fn depart(&mut self, id: ConnId) {
        let Some(conn) = self.io.conns.remove(id) else {
            return;
        };
        self.io.hoarded_bytes -= conn.hoard_bytes;
        let Conn {
            socket,
            outbox,
            mut codec,
            mut tls,
            permit,
            phase,
            paused,
            ..
        } = *conn;
        self.io.metrics.sockets.sub(1);
        let Phase::Moving(moving) = phase else { return };
        match self.io.driver.release(socket) {
            Ok((stream, mut rest)) => {
                self.io.metrics.migrated.add(1);
                match &mut tls {
                    Some(tls) => tls.keep(&mut rest),
                    None => codec.keep(&mut rest),
                }
                let migrant = Migrant {
                    stream,
                    tls,
                    codec,
                    outbox,
                    permit,
                    session: moving.session,
                    paused,
                };
                self.io.shared.mailboxes[moving.shard].post(ShardEvent::Migrant(Box::new(migrant)));
            }
            Err(error) => tracing::error!(%error, "a connection can't be moved to its shard"),
        }
    }

    /// Takes in a connection from another shard.
    fn arrive(&mut self, migrant: Migrant) {
        let Migrant {
            stream,
            tls,
            codec,
            outbox,
            permit,
            session,
            paused,
        } = migrant;
        let id = self.io.conns.next_id();
        let driver = &mut self.io.driver;
        let adopted = driver.adopt(stream).and_then(|socket| {
            let watched = driver.watch(socket, id.slot);
            watched.map(|()| socket).inspect_err(|_| driver.close(socket))
        });
        let socket = match adopted {
            Ok(socket) => socket,
            Err(error) => {
                tracing::error!(%error, "a connection can't be taken in");
                return;
            }
        };
        let conn = Conn {
            socket,
            outbox,
            codec,
            tls,
            half_open: None,
            permit,
            phase: Phase::Open,
            ended: false,
            blocked: false,
            dirty: false,
            paused,
            behind: false,
            received: (0, 0),
            used: (0, Share::default()),
            slow: 0,
            unproductive: false,
            queued: false,
            farewell: None,
            dropped_bytes: 0,
            watched: false,
            known: false,
            hoard_bytes: 0,
        };
        if paused {
            driver.pause(socket);
        }
        self.io.conns.insert(conn);
        self.io.metrics.sockets.add(1);
        self.io.mark_dirty(id);
        self.shard
            .handle(self.io.now, Event::Arrived { conn: id, session }, &mut self.io);
        self.used = Share::default();
        self.resume(id);
    }

    /// Whether a peer may still be waiting for something to be written.
    fn has_conversations(&mut self) -> bool {
        let conns = &mut self.io.conns;
        conns.ids().into_iter().any(|id| {
            conns
                .get_mut(id)
                .is_some_and(|conn| !matches!(conn.phase, Phase::Request(_)))
        })
    }
}

/// Takes the oldest. The lists are short: most hold nothing most of the time.
fn pop_first(list: &mut Vec<ConnId>) -> Option<ConnId> {
    if list.is_empty() {
        None
    } else {
        Some(list.remove(0))
    }
}
