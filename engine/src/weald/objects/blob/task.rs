//! Operations that wait for the object store.
//!
//! A task runs each of its steps in the realm's queue and leaves the queue while the object store works, so a slow bucket
//! delays no other operation. In between, locks keep other tasks away from its objects: the collector cannot delete what
//! a manifest is claiming. A step ends with a method that consumes its [`Running`], or with a refusal.

use super::answer_blob;
use crate::core::{Answer, Cause, ConnId, PendingRequests, Request, RequestId};
use crate::weald::context::env::Env;
use crate::weald::context::operation::{Commit, Requester};
use crate::weald::context::{Context, Operation, Part};
use crate::weald::ids::{PROTOCOL, RealmIdx};
use crate::weald::metrics::Limit;
use crate::weald::realm::Realm;
use crate::weald::realm::collected::Collected;
use crate::weald::realm::ledger::{Key, Ledger};
use crate::weald::realm::object_store::{Blobs, Completion, UnmovedUploads};
use crate::weald::refusal::{FrameTag, Refusal};
use drover_media::time::WallTime;
use drover_storage::Generation;
use drover_storage::blob::{Access, Job, ObjectName, Output, url_lifetime_s};
use drover_storage::control::Write;
use drover_wire::id::GroupId;
use drover_wire::weald::blob::Response;
use drover_wire::weald::error::{Code, Detail};
use std::collections::BTreeSet;
use std::sync::{Arc, Weak};

pub(super) type StepResult = Result<(), Refusal>;
pub(crate) type Step = Box<dyn FnOnce(Running<'_>) -> StepResult + Send>;
type AfterJob = Box<dyn FnOnce(Running<'_>, Output) -> StepResult + Send>;

/// The refusal when the object store fails.
pub(crate) const UNAVAILABLE: Refusal = Refusal::plain(Code::Backpressure, Cause::ObjectStoreUnavailable);
/// The refusal while an object is being deleted or moved.
pub(crate) const BUSY: Refusal = Refusal::plain(Code::Backpressure, Cause::ObjectBusy);

/// A shard's unfinished tasks on media objects. While a task waits for the object store, a lock or a later turn, it is
/// kept here and not in its realm's queue of operations. These tasks and their locks survive a reload of the realm.
pub(crate) struct Objects {
    /// The tasks that wait for the object store or for a later turn, each with its next step.
    jobs: PendingRequests<(Task, AfterJob)>,
    /// The sets of objects that tasks have locked. Each task owns its set, so a dead reference is a released lock.
    locks: Vec<Weak<BTreeSet<Key>>>,
    /// Blocked tasks, each with the lock that it waits for.
    blocked: Vec<(Weak<BTreeSet<Key>>, Resume)>,
}

/// What `Objects`, which handles stored objects, reports to the other parts of Weald.
pub(crate) enum Notice {
    /// The workspace has reserved this many more bytes.
    Reserved(RealmIdx, u64),
    /// The workspace has asked to download this many bytes.
    Downloaded(RealmIdx, u64),
    /// The connection's BLOB request waits for the object store's job with this request id. The session may go on reading
    /// the connection's further frames meanwhile.
    ReadAhead(ConnId, RequestId),
    /// The task with this request id has yielded without submitting a job. The router resumes it in a later turn, as if a
    /// job were done.
    JobDone(RequestId),
    /// Counts of what the collector has just examined or deleted among a realm's stored objects.
    Collected(Collected),
    /// The collector has finished with this realm's stored objects, and can go on to the next step of its sweep.
    Swept(RealmIdx),
}

impl Part for Objects {
    type Notice = Notice;
    type Reads = ();
}

impl Default for Objects {
    fn default() -> Self {
        Self {
            jobs: PendingRequests::new(PROTOCOL),
            locks: Vec::new(),
            blocked: Vec::new(),
        }
    }
}

impl Objects {
    pub(crate) fn is_idle(&self) -> bool {
        self.jobs.is_empty()
    }

    /// Drops the task that waits for this job of the object store. The job itself goes on, and its output is ignored.
    /// Returns `false` if the job has already ended.
    pub(crate) fn cancel(&mut self, job: RequestId) -> bool {
        self.jobs.redeem(job).is_some()
    }

    /// Queues the task that has waited for this job.
    pub(crate) fn job_done(&mut self, job: RequestId, output: Output, cx: &mut Context<'_, Self>) {
        if let Some((task, then)) = self.jobs.redeem(job) {
            cx.enqueue(task.realm_idx, task.at(Box::new(|cx| then(cx, output))));
        }
    }

    /// Takes a task whose lock has been released, with the realm to queue it in.
    pub(crate) fn next_unblocked(&mut self) -> Option<(RealmIdx, Resume)> {
        let at = self
            .blocked
            .iter()
            .position(|(lock, _)| lock.strong_count() == 0)?;
        let (_, resume) = self.blocked.remove(at);
        Some((resume.task.realm_idx, resume))
    }
}

/// The state that a task keeps between its steps. A task serves one client request, or the collector's sweep of one
/// realm's stored objects.
pub(crate) struct Task {
    pub(super) blobs: Arc<Blobs>,
    realm_idx: RealmIdx,
    pub(super) requester: Requester,
    /// The cluster generation under which the task began. A task survives when this node stops serving its realm, but
    /// it fails at its next step unless the generation is still the same.
    generation: Generation,
    /// The objects that the task has locked. They are released when the task is dropped, however it ends.
    lock: Option<Arc<BTreeSet<Key>>>,
    /// Whether the collector also enumerates the object store, to find objects without a record. False in other tasks.
    pub(super) lists_objects: bool,
    /// The groups that had a policy or a destruction when the task began. The collector lists them even if they have no
    /// object's record. Empty unless `lists_objects` is set.
    pub(super) groups_with_deletions: BTreeSet<GroupId>,
}

impl Task {
    pub(crate) fn new(realm: &Realm, blobs: Arc<Blobs>, requester: Requester) -> Self {
        Self {
            blobs,
            realm_idx: realm.index,
            requester,
            generation: realm.generation,
            lock: None,
            lists_objects: false,
            groups_with_deletions: BTreeSet::new(),
        }
    }

    /// Whether this task has locked the object.
    pub(super) fn holds(&self, key: &Key) -> bool {
        self.lock.as_ref().is_some_and(|lock| lock.contains(key))
    }

    /// The operation that continues with `step`.
    pub(crate) fn at(self, step: Step) -> Resume {
        Resume { task: self, step }
    }

    /// Runs a step as part of the realm's current operation.
    pub(super) fn run(
        self,
        objects: &mut Objects,
        realm: &mut Realm,
        cx: &mut Context<'_, Objects>,
        step: impl FnOnce(Running<'_>) -> StepResult,
    ) {
        let realm_idx = self.realm_idx;
        let requester = self.requester;
        let wall = cx.now.wall;
        // Another node may have served the realm since the task began. Dropping the task releases its lock.
        if cx.serving(&realm.id) != Some(self.generation) {
            cx.fail(realm_idx, requester);
            return;
        }

        let running = Running {
            objects,
            realm,
            cx: cx.reborrow(),
            task: self,
            wall,
        };
        match (step(running), requester) {
            (Ok(()), _) => {}
            (Err(refusal), Requester::Client(origin, _)) => answer_blob(origin, Err(refusal), cx),
            (Err(_), _) => cx.fail(realm_idx, requester),
        }
    }
}

/// A task with its next step, as an operation in the realm's queue.
pub(crate) struct Resume {
    task: Task,
    step: Step,
}

impl Operation for Resume {
    type Part = Objects;

    fn requester(&self) -> Requester {
        self.task.requester
    }

    fn decide(self: Box<Self>, objects: &mut Objects, realm: &mut Realm, cx: &mut Context<'_, Objects>) {
        self.task.run(objects, realm, cx, self.step);
    }
}

/// The state passed to each step of a task.
pub(crate) struct Running<'a> {
    objects: &'a mut Objects,
    pub(super) realm: &'a mut Realm,
    cx: Context<'a, Objects>,
    pub(super) task: Task,
    pub(super) wall: WallTime,
}

impl Running<'_> {
    pub(super) fn env(&self) -> &Env {
        self.cx.env
    }

    pub(super) fn tell(&mut self, notice: Notice) {
        self.cx.tell(notice);
    }

    /// See [`Context::note_declined`].
    pub(super) fn note_declined(&mut self, conn: ConnId, cause: Cause) {
        self.cx.note_declined(conn, FrameTag::BLOB, cause);
    }

    /// Ends the task, and continues the realm's running operation with `then`. The task's objects stay locked until
    /// `then` returns.
    pub(super) fn hand_back(
        mut self,
        then: impl FnOnce(&mut Realm, &mut Context<'_, Objects>),
    ) -> StepResult {
        then(self.realm, &mut self.cx);
        Ok(())
    }

    /// Continues with the store's answer. The realm's other operations wait until then.
    pub(super) fn read(
        mut self,
        request: Request,
        then: impl FnOnce(Running<'_>, Answer) -> StepResult + Send + 'static,
    ) -> StepResult {
        let task = self.task;
        self.cx.await_answer(
            task.realm_idx,
            task.requester,
            request,
            move |objects, realm, answer, cx| task.run(objects, realm, cx, |cx| then(cx, answer)),
        );
        Ok(())
    }

    pub(super) fn ledger(&self) -> &Ledger {
        &self.realm.ledger
    }

    pub(super) fn name(&self, (group, hash): Key) -> Result<ObjectName, Refusal> {
        ObjectName::new(&self.realm.id, &group.0, &hash.0).ok_or(Refusal::malformed(Cause::InternalError))
    }

    /// Continues once no other task holds any of `keys`. A task has one lock at a time, so none can deadlock.
    pub(super) fn lock(mut self, keys: BTreeSet<Key>, then: Step) -> StepResult {
        self.task.lock = None;
        let tasks = &mut *self.objects;
        tasks.locks.retain(|lock| lock.strong_count() > 0);

        let conflicts =
            |lock: &&Weak<BTreeSet<Key>>| lock.upgrade().is_some_and(|held| !held.is_disjoint(&keys));
        if let Some(held) = tasks.locks.iter().find(conflicts) {
            let retry = self.task.at(Box::new(|cx| cx.lock(keys, then)));
            tasks.blocked.push((held.clone(), retry));
            return Ok(());
        }

        let lock = Arc::new(keys);
        tasks.locks.push(Arc::downgrade(&lock));
        self.task.lock = Some(lock);
        then(self)
    }

    /// Sends `job` to the object store, and suspends the task until it is done. The realm's other operations run
    /// meanwhile. `unmoved` says how the job treats an upload that is still under its temporary key. The relay keeps
    /// reading frames from the connection `read_ahead`, if any, during the wait.
    fn submit(mut self, job: Job, unmoved: UnmovedUploads, read_ahead: Option<ConnId>, then: AfterJob) {
        let blobs = self.task.blobs.clone();
        let request_id = self.objects.jobs.issue((self.task, then));
        if let Some(conn) = read_ahead {
            self.cx.tell(Notice::ReadAhead(conn, request_id));
        }

        let completion = Completion {
            shard: self.cx.shard,
            realm: Some(self.realm.id.clone()),
            request_id,
            unmoved,
        };
        self.cx.effect(move |_| (blobs.submit)(job, completion));
    }

    /// Submits `job` to the object store, and calls `then` with its output as the task's next step.
    pub(super) fn job(
        self,
        job: Job,
        then: impl FnOnce(Running<'_>, Output) -> StepResult + Send + 'static,
    ) -> StepResult {
        self.submit(job, UnmovedUploads::Await, None, Box::new(then));
        Ok(())
    }

    /// Asks the object store for the lengths of these objects, and calls `then` with the output of that
    /// [`Job::Lengths`].
    pub(super) fn look_up(
        self,
        names: Vec<ObjectName>,
        unmoved: UnmovedUploads,
        then: impl FnOnce(Running<'_>, Output) -> StepResult + Send + 'static,
    ) -> StepResult {
        if names.is_empty() {
            return then(self, Output::Lengths(Vec::new()));
        }
        self.submit(Job::Lengths(names), unmoved, None, Box::new(then));
        Ok(())
    }

    /// Unlocks the task's objects, and continues once these uploads have been moved to their final names. If the client
    /// sends another request meanwhile, the task is cancelled; see [`read_ahead`](crate::weald::session::read_ahead).
    pub(super) fn await_moves(
        mut self,
        names: Vec<ObjectName>,
        then: impl FnOnce(Running<'_>) -> StepResult + Send + 'static,
    ) -> StepResult {
        self.task.lock = None;

        let then: AfterJob = Box::new(|cx, output| match output {
            Output::Lengths(_) => then(cx),
            _ => Err(UNAVAILABLE),
        });
        let read_ahead = match self.task.requester {
            Requester::Client(origin, _) => Some(origin.conn),
            _ => None,
        };
        self.submit(Job::Lengths(names), UnmovedUploads::Await, read_ahead, then);
        Ok(())
    }

    /// Unlocks the task's objects, and calls `then` in a later turn.
    pub(super) fn later(
        mut self,
        then: impl FnOnce(Running<'_>) -> StepResult + Send + 'static,
    ) -> StepResult {
        self.task.lock = None;
        let request_id = self.objects.jobs.issue((self.task, Box::new(|cx, _| then(cx))));
        self.cx.tell(Notice::JobDone(request_id));
        Ok(())
    }

    /// Continues with the length of each object, `None` for an absent one. An upload that has not been moved to its
    /// final name yet counts as present.
    pub(super) fn lengths(
        self,
        names: Vec<ObjectName>,
        then: impl FnOnce(Running<'_>, Vec<Option<u64>>) -> StepResult + Send + 'static,
    ) -> StepResult {
        self.look_up(names, UnmovedUploads::Accept, |cx, output| match output {
            Output::Lengths(lengths) => then(cx, lengths),
            _ => Err(UNAVAILABLE),
        })
    }

    /// Commits `writes`. Once they are durable, applies them to the realm's ledger (its media records in memory), and
    /// calls `then`.
    pub(super) fn commit(
        mut self,
        writes: Vec<Write>,
        then: impl FnOnce(Running<'_>) -> StepResult + Send + 'static,
    ) -> StepResult {
        if writes.is_empty() {
            return then(self);
        }

        let task = self.task;
        let commit = Commit::writes(task.requester, writes.clone());
        self.cx.commit(task.realm_idx, commit, move |objects, realm, cx| {
            realm.ledger.committed(&writes);
            task.run(objects, realm, cx, then);
        });
        Ok(())
    }

    pub(super) fn answer(mut self, response: Response<'_>) -> StepResult {
        if let Requester::Client(origin, _) = self.task.requester {
            answer_blob(origin, Ok(response), &mut self.cx);
        }
        Ok(())
    }

    /// Has the object store sign a URL that grants `access` to the object `name`, and sends it to the client. `response`
    /// builds the answer from that URL and the seconds for which it is valid.
    pub(super) fn answer_url(
        self,
        name: ObjectName,
        access: Access,
        response: fn(&str, u64) -> Response<'_>,
    ) -> StepResult {
        let sign = Job::Sign(name, access, self.wall.as_ms() / 1000);
        self.job(sign, move |cx, output| match output {
            Output::Url(url) => cx.answer(response(&url, url_lifetime_s(&url))),
            _ => Err(UNAVAILABLE),
        })
    }
}

/// Refuses an object of `bytes` for which the workspace's quota has no room.
pub(crate) fn require_room(cx: &Running<'_>, key: Key, bytes: u64) -> StepResult {
    let ledger = cx.ledger();
    match ledger.limit(cx.task.blobs.limit()) {
        Some(limit) if !ledger.has_room(key, bytes, limit) => {
            cx.env().reached(cx.realm.index, Limit::MediaBytes);
            Err(Refusal::plain(Code::StorageExhausted, Cause::WorkspaceMediaFull)
                .after(60)
                .with(Detail::Number(limit)))
        }
        _ => Ok(()),
    }
}
