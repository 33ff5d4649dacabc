//! What a part is given besides its own state and a realm. A *part* is one of the components that `Weald` owns on a
//! shard, such as `Control`, `Objects` or `Tenants`.
//!
//! A part reads its surroundings in [`Env`], and calls nothing above itself. It lists what is to be done in its
//! [`Context`], as [`Step`]s. The shard carries them out in that order as soon as the part has returned, within the same
//! event. Code that needs the result of a step is passed along with it, and is given the part's state again.

pub(crate) mod charges;
pub(crate) mod env;
pub(crate) mod operation;
pub(crate) mod origin;
pub(crate) mod rpc;
pub(crate) mod store_queue;

use crate::core::outbox::Outbound;
use crate::core::{Answer, Cause, ConnId, Destination, Effects, EngineMessage, Request, RpcError, codec};
use crate::weald::ids::RealmIdx;
use crate::weald::realm::Realm;
use crate::weald::refusal::{FrameTag, Refusal};
use bytes::Bytes;
use drover_storage::control::{DirectoryKey, Write};
use drover_storage::{Partition, RealmId, StoreError};
use env::Env;
use operation::{Commit, Requester};
use origin::{ControlResponse, Origin};
use rpc::Rpc;
use std::ops::Deref;

/// The callback for an operator request. It is called once, on the shard's thread.
pub type Reply<T> = Box<dyn FnOnce(T) + Send>;

/// One of Weald's components on a shard, such as `Control` or `Objects`. The implementing type is that component's
/// state.
pub(crate) trait Part: Sized + 'static {
    /// The messages that this component sends to others, which it cannot call directly. The router delivers them.
    type Notice;
    /// State of another component that this one may read, through `Context::reads`.
    type Reads;
}

/// A callback for the result `T` of an asynchronous request. It is given the state of the component `P` again.
pub(crate) type Continuation<P, T> = Box<dyn FnOnce(&mut P, T, &mut Context<'_, P>) + Send>;

/// A callback that continues a realm's running operation with the result `T`. It is given the state of the component
/// `P` and the realm again.
pub(crate) type InRealm<P, T> = Box<dyn FnOnce(&mut P, &mut Realm, T, &mut Context<'_, P>) + Send>;

/// The result of reading several records: their values in the order of the keys, with `None` for an absent one.
pub(crate) type Values = Result<Vec<Option<Bytes>>, StoreError>;

type Effect = Box<dyn FnOnce(&mut dyn Effects)>;

/// One action that a component has asked for, and that the router carries out once the component has returned. Each
/// variant is described at the method of [`Context`] that adds it.
pub(crate) enum Step<P: Part> {
    Effect(Effect),
    Tell(P::Notice),
    Answer(ConnId, Outbound),
    Refuse(ConnId, Refusal),
    Respond(Origin, ControlResponse),
    Ask(Request, Continuation<P, Answer>),
    ReadFor(RealmId, Request, Continuation<P, Answer>),
    MultiGet(Partition, Vec<Vec<u8>>, Continuation<P, Values>),
    CallNode(Destination, Bytes, Continuation<P, Result<Bytes, RpcError>>),
    Enqueue(RealmIdx, Box<dyn Operation<Part = P>>),
    Commit(RealmIdx, Commit, InRealm<P, ()>),
    AwaitAnswer(RealmIdx, Requester, Request, InRealm<P, Answer>),
    ReadRecords(
        RealmIdx,
        Origin,
        Partition,
        Vec<Vec<u8>>,
        InRealm<P, Vec<Option<Bytes>>>,
    ),
    Afterwards(RealmIdx, InRealm<P, ()>),
    Fail(RealmIdx, Requester),
    Discard(RealmIdx, Partition, Vec<Write>),
}

/// What the component `P` uses to read the time and settings, and to ask for effects and store requests. It
/// dereferences to [`Env`].
pub(crate) struct Context<'a, P: Part> {
    pub(crate) env: &'a Env,
    pub(crate) reads: &'a P::Reads,
    steps: &'a mut Vec<Step<P>>,
}

impl<P: Part> Deref for Context<'_, P> {
    type Target = Env;

    fn deref(&self) -> &Env {
        self.env
    }
}

impl<'a, P: Part> Context<'a, P> {
    pub(crate) fn new(env: &'a Env, reads: &'a P::Reads, steps: &'a mut Vec<Step<P>>) -> Self {
        Self { env, reads, steps }
    }

    pub(crate) fn reborrow(&mut self) -> Context<'_, P> {
        Context::new(self.env, self.reads, self.steps)
    }

    /// Acts outside the engine: on the transport, the object store or an operator's callback.
    pub(crate) fn effect(&mut self, effect: impl FnOnce(&mut dyn Effects) + 'static) {
        self.steps.push(Step::Effect(Box::new(effect)));
    }

    /// Posts a message to a shard.
    pub(crate) fn post(&mut self, shard: usize, message: impl Into<EngineMessage> + 'static) {
        self.effect(move |fx| fx.post(shard, message.into()));
    }

    /// Answers the operator.
    pub(crate) fn reply<T: 'static>(&mut self, reply: Reply<T>, answer: T) {
        self.effect(move |_| reply(answer));
    }

    /// Sends a notice to another component. The router delivers it after this component has returned.
    pub(crate) fn tell(&mut self, notice: P::Notice) {
        self.steps.push(Step::Tell(notice));
    }

    /// Sends the answer that a connection of this shard is waiting for, and resumes reading that connection.
    pub(crate) fn answer(&mut self, conn: ConnId, out: Outbound) {
        self.steps.push(Step::Answer(conn, out));
    }

    /// Like [`Self::answer`], with an error.
    pub(crate) fn refuse(&mut self, conn: ConnId, refusal: Refusal) {
        self.steps.push(Step::Refuse(conn, refusal));
    }

    /// Reports to the operator why a request was declined. The client gets no error in this case, but an answer without
    /// what it asked for, as when a KEYS fetch finds no key packages.
    pub(crate) fn note_declined(&mut self, conn: ConnId, frame: FrameTag, cause: Cause) {
        self.effect(move |fx| fx.refused(conn, frame.declined(cause)));
    }

    /// Answers a JOIN or ACCESS, which may have come from another shard or node.
    pub(crate) fn respond(&mut self, origin: Origin, response: ControlResponse) {
        self.steps.push(Step::Respond(origin, response));
    }

    /// Sends a request to the store, and calls `then` with the answer.
    pub(crate) fn ask(
        &mut self,
        request: Request,
        then: impl FnOnce(&mut P, Answer, &mut Context<'_, P>) + Send + 'static,
    ) {
        self.steps.push(Step::Ask(request, Box::new(then)));
    }

    /// As [`Self::ask`], for a read that serves `realm` but need not name it, such as one of a stream.
    pub(crate) fn read_for(
        &mut self,
        realm: RealmId,
        request: Request,
        then: impl FnOnce(&mut P, Answer, &mut Context<'_, P>) + Send + 'static,
    ) {
        self.steps.push(Step::ReadFor(realm, request, Box::new(then)));
    }

    /// Calls `then` once all these records have been read.
    pub(crate) fn multi_get(
        &mut self,
        partition: Partition,
        keys: Vec<Vec<u8>>,
        then: impl FnOnce(&mut P, Values, &mut Context<'_, P>) + Send + 'static,
    ) {
        self.steps.push(Step::MultiGet(partition, keys, Box::new(then)));
    }

    /// Sends an RPC to another node. `then` gets the reply, or why none came.
    pub(crate) fn send_rpc(
        &mut self,
        to: Destination,
        rpc: &Rpc<'_>,
        then: impl FnOnce(&mut P, Result<Bytes, RpcError>, &mut Context<'_, P>) + Send + 'static,
    ) {
        self.steps
            .push(Step::CallNode(to, codec::encode(rpc), Box::new(then)));
    }

    /// Adds a control operation to the end of the realm's queue. A realm runs one operation at a time.
    pub(crate) fn enqueue(&mut self, realm: RealmIdx, op: impl Operation<Part = P>) {
        self.steps.push(Step::Enqueue(realm, Box::new(op)));
    }

    /// Commits for the running operation, and calls `then` once that is durable. On failure, or at a limit, the
    /// requester is notified instead. `then` may commit again, and no other operation runs between the two commits.
    pub(crate) fn commit(
        &mut self,
        realm: RealmIdx,
        commit: Commit,
        then: impl FnOnce(&mut P, &mut Realm, &mut Context<'_, P>) + Send + 'static,
    ) {
        self.steps.push(Step::Commit(
            realm,
            commit,
            Box::new(|part, realm, (), cx| then(part, realm, cx)),
        ));
    }

    /// Sends a store request for the running operation. The realm's other operations wait until it completes.
    pub(crate) fn await_answer(
        &mut self,
        realm: RealmIdx,
        requester: Requester,
        request: Request,
        then: impl FnOnce(&mut P, &mut Realm, Answer, &mut Context<'_, P>) + Send + 'static,
    ) {
        self.steps
            .push(Step::AwaitAnswer(realm, requester, request, Box::new(then)));
    }

    /// Claims relay-wide names, such as group ids, for the realm of the running operation. The first claim of a name
    /// wins, so a name may turn out to be another realm's. `then` is called once, with the owner of each name.
    pub(crate) fn claim(
        &mut self,
        realm: &Realm,
        origin: Origin,
        keys: Vec<DirectoryKey>,
        then: impl FnOnce(&mut P, &mut Realm, Vec<RealmId>, &mut Context<'_, P>) + Send + 'static,
    ) {
        let request = Request::Claim(Partition::main(realm.id.clone()), keys);
        self.await_answer(
            realm.index,
            origin.into(),
            request,
            move |part, realm, answer, cx| match answer {
                Answer::Claim(Ok(owners)) => then(part, realm, owners, cx),
                _ => cx.fail(realm.index, origin.into()),
            },
        );
    }

    /// Reads records that the running operation needs for its decision.
    pub(crate) fn read_records(
        &mut self,
        realm: RealmIdx,
        origin: Origin,
        partition: Partition,
        keys: Vec<Vec<u8>>,
        then: impl FnOnce(&mut P, &mut Realm, Vec<Option<Bytes>>, &mut Context<'_, P>) + Send + 'static,
    ) {
        self.steps
            .push(Step::ReadRecords(realm, origin, partition, keys, Box::new(then)));
    }

    /// Calls `then` once the router has carried out all actions that were added to this context so far. Use it for code
    /// that must see the results of those actions.
    pub(crate) fn afterwards(
        &mut self,
        realm: RealmIdx,
        then: impl FnOnce(&mut P, &mut Realm, &mut Context<'_, P>) + Send + 'static,
    ) {
        self.steps.push(Step::Afterwards(
            realm,
            Box::new(|part, realm, (), cx| then(part, realm, cx)),
        ));
    }

    /// Notifies the requester that its operation failed. Its write may still have been committed.
    pub(crate) fn fail(&mut self, realm: RealmIdx, requester: Requester) {
        self.steps.push(Step::Fail(realm, requester));
    }

    /// Deletes unreferenced records in the background. A failure only wastes their space.
    pub(crate) fn discard(&mut self, realm: RealmIdx, partition: Partition, writes: Vec<Write>) {
        self.steps.push(Step::Discard(realm, partition, writes));
    }
}

/// One control operation. It decides from the realm's in-memory state, commits atomically, and responds once the commit is
/// durable. A realm runs one at a time, so no control record changes between a decision and its answer.
pub(crate) trait Operation: Send + 'static {
    /// The component whose state the operation is given.
    type Part: Part;

    /// Who is notified if the operation fails.
    fn requester(&self) -> Requester;

    /// Runs the operation. It either responds at once, or calls [`Context::commit`] with the writes and a callback. The
    /// realm's records may change in memory only in that callback.
    fn decide(self: Box<Self>, part: &mut Self::Part, realm: &mut Realm, cx: &mut Context<'_, Self::Part>);
}
