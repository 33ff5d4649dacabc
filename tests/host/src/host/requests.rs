//! What shards ask of the store, of other threads and of each other, and when it is answered.

use super::Host;
use crate::invites;
use crate::outside::{Job, ShardEvent, Work};
use crate::store::{Fault, Kind};
use drover_engine::Event;
use drover_engine::core::wake::Wake;
use drover_engine::core::{Answer, EngineMessage, Request, RequestId};
use drover_storage::RealmId;

/// The requests that are held back: neither run nor answered.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Hold {
    /// Those of one kind.
    Kind(Kind),
    /// All of one node.
    Node(usize),
    /// The reads that the realm's connections cause.
    ReadsOf(RealmId),
    /// Every append that has a part of the realm.
    AppendsOf(RealmId),
}

impl From<Kind> for Hold {
    fn from(kind: Kind) -> Self {
        Self::Kind(kind)
    }
}

/// What one node has asked of the store.
#[derive(Clone, Copy, Default)]
pub struct StoreUse {
    pub requests: usize,
    /// The streams and partitions that its listings have returned.
    pub listed: usize,
    /// The heads of streams and the partitions that it has loaded.
    pub loaded: usize,
}

impl StoreUse {
    fn count(&mut self, answer: &Answer) {
        self.requests += 1;
        match answer {
            Answer::Streams(Ok(page)) => self.listed += page.len(),
            Answer::Partitions(Ok(page)) => self.listed += page.len(),
            Answer::Head(_) | Answer::Load(_) => self.loaded += 1,
            _ => {}
        }
    }
}

impl Host {
    /// These requests wait until [`Host::release`].
    pub fn hold(&mut self, requests: impl Into<Hold>) {
        self.held.insert(requests.into());
    }

    /// Ends a [`Host::hold`], and runs the requests.
    pub fn release(&mut self, requests: impl Into<Hold>) {
        self.let_through(requests);
        self.pump();
    }

    /// Ends a [`Host::hold`]. The requests run in the next turn.
    pub fn let_through(&mut self, requests: impl Into<Hold>) {
        self.held.remove(&requests.into());
    }

    /// Lets the oldest waiting request of this kind through.
    pub fn release_one(&mut self, kind: Kind) {
        let job = self.take_oldest(kind);
        self.run(job);
        self.pump();
    }

    /// Lets the newest waiting request of this kind through, ahead of the others.
    pub fn release_newest(&mut self, kind: Kind) {
        let at = self.out.jobs.iter().rposition(|job| job.work.kind() == kind);
        let job = at
            .and_then(|at| self.out.jobs.remove(at))
            .expect("a request waits");
        self.run(job);
        self.pump();
    }

    /// Applies the oldest waiting request of this kind. The returned function answers it.
    pub fn apply_one(&mut self, kind: Kind) -> impl FnOnce(&mut Self) + use<> {
        let job = self.take_oldest(kind);
        let Work::Store(request) = job.work else {
            panic!("a check of a code changes nothing");
        };
        let answer = self.execute(job.shard, request);
        move |host: &mut Self| {
            host.answer(job.shard, job.request_id, answer);
            host.pump();
        }
    }

    /// The oldest waiting request of this kind gets this answer, without having been run.
    pub fn forge_answer(&mut self, kind: Kind, answer: Answer) {
        let job = self.take_oldest(kind);
        self.answer(job.shard, job.request_id, answer);
        self.pump();
    }

    pub fn waiting(&self, kind: Kind) -> usize {
        self.out.jobs.iter().filter(|job| job.work.kind() == kind).count()
    }

    /// The oldest waiting request of this kind fails, without having been run.
    pub fn fail_one(&mut self, kind: Kind, fault: Fault) {
        self.store.fail_next(kind, fault);
        self.release_one(kind);
    }

    /// The wakes requested since the last call.
    pub fn wakes(&mut self) -> Vec<Wake> {
        self.pump();
        std::mem::take(&mut self.out.wakes)
    }

    /// MEDIA frames shed for a recipient.
    pub fn media_shed(&self) -> usize {
        self.out.media_shed
    }

    pub fn refuse_offload(&mut self, refuse: bool) {
        self.out.refuse_offload = refuse;
    }

    /// One-time codes hashed so far.
    pub fn hashes(&self) -> usize {
        self.out.hashes
    }

    /// What each node has asked of the store since the start, or since [`Host::reset_counts`].
    pub fn store_use(&self) -> &[StoreUse] {
        &self.store_use
    }

    /// Sets [`Host::store_use`] and the most calls in flight back to zero.
    pub fn reset_counts(&mut self) {
        self.store_use.fill(StoreUse::default());
        if let Some(cluster) = &mut self.out.cluster {
            cluster.crossed.calls_max = 0;
        }
    }

    /// Posts a message to a shard of a node, as the operator API does. It is delivered in the next turn.
    pub fn post_to(&mut self, node: usize, shard: usize, message: EngineMessage) {
        let shard = self.out.shards_of(node).start + shard;
        self.out.letters[shard].push_back(ShardEvent::Posted(message));
    }

    pub fn letters(&self, shard: usize) -> usize {
        self.out.letters[shard].len()
    }

    /// Delivers one held letter.
    pub fn deliver_letter(&mut self, shard: usize, at: usize) {
        if let Some(letter) = self.out.letters[shard].remove(at) {
            self.letter(shard, letter);
        }
        self.pump();
    }

    pub(super) fn is_held(&self, job: &Job) -> bool {
        self.held.iter().any(|hold| match hold {
            Hold::Kind(kind) => job.work.kind() == *kind,
            Hold::Node(node) => self.out.node_of(job.shard) == *node,
            Hold::ReadsOf(realm) => job.reader.as_ref() == Some(realm),
            Hold::AppendsOf(realm) => match &job.work {
                Work::Store(Request::Append(parts)) => parts.iter().any(|part| part.realm == *realm),
                _ => false,
            },
        })
    }

    fn take_oldest(&mut self, kind: Kind) -> Job {
        let at = self.out.jobs.iter().position(|job| job.work.kind() == kind);
        at.and_then(|at| self.out.jobs.remove(at))
            .expect("a request waits")
    }

    pub(super) fn run(&mut self, job: Job) {
        let request_id = job.request_id;
        match job.work {
            Work::Code(check) => {
                self.out.hashes += 1;
                let matches = self.code_verdict.unwrap_or_else(|| invites::matches(&check));
                self.handle(job.shard, Event::Offloaded { request_id, matches });
            }
            Work::Store(request) => {
                let answer = self.execute(job.shard, request);
                self.answer(job.shard, request_id, answer);
            }
        }
    }

    fn execute(&mut self, shard: usize, request: Request) -> Answer {
        let node = self.out.node_of(shard);
        let answer = match &mut self.out.cluster {
            Some(cluster) => cluster.database.run(&cluster.nodes[node].view, request),
            None => self.store.run(request),
        };
        self.store_use[node].count(&answer);
        answer
    }

    fn answer(&mut self, shard: usize, request_id: RequestId, answer: Answer) {
        self.on(shard, |shard, now, fx| shard.stored(now, request_id, answer, fx));
        self.settle();
    }
}
