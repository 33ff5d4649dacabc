//! [`Edge`], the handle through which an application uses a running federation edge.

use super::driver::{Command, Driver};
use super::link::Address;
use super::{Entry, Error, Event, Machine, Options, Visibility};
use crate::random;
use crate::threads::unless_refused;
use drover_wire::federation::json::{self, Value};
use drover_wire::federation::{Code, Cursor, Draft, Identity, Trust, Uuid};
use std::path::Path;
use tokio::sync::{broadcast, mpsc, oneshot, watch};

/// A summary of an edge's durable state and its connection.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Status {
    /// Whether the handshake with the hub is complete.
    pub connected: bool,
    /// The number of sent envelopes that the hub has not yet accepted or finally refused.
    pub pending: usize,
    /// The number of received envelopes that are waiting in the inbox.
    pub inbox: usize,
    /// The number of the newest entry ever added to the inbox.
    pub last_entry: u64,
    /// The last delivery that the edge has processed from the queue (outbox) that the hub keeps for it.
    pub cursor: Option<Cursor>,
    /// The target edges whose envelopes the hub refuses for now, each with its code, such as `OUTBOX_FULL`. They are
    /// sent again until the hub takes them.
    pub delayed_targets: Vec<(String, String)>,
}

/// A running edge. Clones share it, and it stops when the last one is dropped.
///
/// A method that changes something returns once the change is on disk. Any method can fail with [`Error::Storage`] or
/// [`Error::Stopped`].
#[derive(Clone)]
pub struct Edge {
    pub(super) commands: mpsc::Sender<Command>,
    pub(super) status: watch::Receiver<Status>,
    pub(super) events: std::sync::Arc<std::sync::Mutex<broadcast::Receiver<Event>>>,
    pub(super) allow_insecure: bool,
}

fn check_hub(trust: &Trust, allow_insecure: bool) -> Result<(), Error> {
    let (_, url) = trust
        .hub()
        .ok_or_else(|| Error::Config("the trust file has no `hub` record".into()))?;
    Address::parse(url, allow_insecure)
        .map(drop)
        .map_err(|error| Error::Config(format!("the hub's url: {error}")))
}

impl Edge {
    /// Opens or creates the state in `dir` and starts connecting. The hub need not be reachable.
    /// If this is cancelled, the edge stops by itself, and `dir` stays in use until then.
    ///
    /// # Errors
    /// [`Error::Config`] if `trust` names no usable hub; [`Error::Storage`] if `dir` is damaged or in use.
    pub async fn start(
        identity: Identity,
        trust: Trust,
        dir: &Path,
        options: Options,
    ) -> Result<Self, Error> {
        check_hub(&trust, options.allow_insecure)?;
        let dir = dir.to_owned();
        let start = move || Driver::spawn(identity, trust, &dir, options);
        let started = unless_refused(async { tokio::task::spawn_blocking(start).await }).await;
        let started = started.map_err(|error| Error::Storage(error.to_string()))?;
        started.map_err(|_| Error::Stopped)?
    }

    async fn call<T: Send + 'static>(
        &self,
        run: impl FnOnce(&mut Machine) -> T + Send + 'static,
    ) -> Result<T, Error> {
        let (answer, answered) = oneshot::channel();
        let command = Command::Run(Box::new(|machine| {
            let value = run(machine);
            Box::new(|stored| _ = answer.send(stored.map(|()| value)))
        }));
        self.commands.send(command).await.map_err(|_| Error::Stopped)?;
        answered.await.map_err(|_| Error::Stopped)?
    }

    /// Sets an agent's visibility. `None` removes the agent. Envelopes for an agent are rejected unless its visibility
    /// is `Visibility::Federated`. While the edge has no agent at all, they stay at the hub.
    /// Cancel-safe, but a cancelled request may still take effect.
    ///
    /// # Errors
    /// As [`Machine::set_agent`].
    pub async fn set_agent(&self, name: &str, visibility: Option<Visibility>) -> Result<(), Error> {
        let name = name.to_owned();
        Ok(self
            .call(move |machine| machine.set_agent(&name, visibility))
            .await??)
    }

    /// Signs an event from a local agent to `agent@edge` and queues it. Envelopes to one edge arrive in the order they were
    /// sent. The hub's answer comes later, as [`Event::Outcome`].
    /// Not cancel-safe: the event may be queued although its id is lost, and another call would queue a second one.
    ///
    /// # Errors
    /// As [`Machine::send`].
    pub async fn send(
        &self,
        from: &str,
        to: &str,
        event_type: &str,
        body: &Value<'_>,
        causal_refs: Option<Vec<Uuid>>,
    ) -> Result<Uuid, Error> {
        // The closure runs on the edge's task and must own its data, so the body is passed as text. Parsing it again
        // fails if it is not strict JSON, for example if it is nested too deeply.
        let from = from.to_owned();
        let to = to.to_owned();
        let event_type = event_type.to_owned();
        let body = body.to_string();

        let sent = self.call(move |machine| {
            let (recipient_agent, target_edge) = to.split_once('@').ok_or(Code::BadField)?;
            let body = json::parse(&body).ok_or(Code::BadJson)?;
            let draft = Draft {
                target_edge,
                sender_agent: &from,
                recipient_agent,
                event_type: &event_type,
                body,
                causal_refs: causal_refs.as_deref(),
            };
            let id_randomness = random::bytes();
            machine.send(draft, id_randomness)
        });
        Ok(sent.await??)
    }

    /// Up to `limit` inbox entries with a number above `after`. They stay until [`Edge::done`]. Cancel-safe.
    pub async fn inbox(&self, after: u64, limit: usize) -> Result<Vec<Entry>, Error> {
        self.call(move |machine| machine.state().inbox(after).take(limit).cloned().collect())
            .await
    }

    /// As [`Edge::inbox`], but first waits until the inbox has an entry with a number above `after`. Cancel-safe.
    pub async fn receive(&self, after: u64, limit: usize) -> Result<Vec<Entry>, Error> {
        loop {
            self.wait_for(|status| status.inbox > 0 && status.last_entry > after)
                .await?;

            // A call of `done` that was cancelled, or that a clone has made, may have emptied the inbox meanwhile.
            let entries = self.inbox(after, limit).await?;
            if !entries.is_empty() || limit == 0 {
                return Ok(entries);
            }
        }
    }

    /// Removes the inbox entries up to this number. Cancel-safe, but a cancelled request may still take effect.
    pub async fn done(&self, up_to: u64) -> Result<(), Error> {
        self.call(move |machine| machine.done(up_to)).await
    }

    /// Replaces the trust set, which lists the hub and the edges whose keys this edge accepts.
    /// Cancel-safe, but a cancelled request may still take effect.
    ///
    /// # Errors
    /// [`Error::Config`] if it names no usable hub. The old set then stays.
    pub async fn set_trust(&self, trust: Trust) -> Result<(), Error> {
        check_hub(&trust, self.allow_insecure)?;
        self.call(|machine| machine.set_trust(trust)).await
    }

    /// The current status.
    pub fn status(&self) -> Status {
        let mut status = self.status.borrow().clone();
        // A task that has died could not report the end of its connection.
        status.connected &= !self.commands.is_closed();
        status
    }

    /// Waits until the status meets a condition. Cancel-safe.
    pub async fn wait_for(&self, condition: impl FnMut(&Status) -> bool) -> Result<(), Error> {
        self.status
            .clone()
            .wait_for(condition)
            .await
            .map(drop)
            .map_err(|_| Error::Stopped)
    }

    /// Subscribes to the edge's events. The receiver also gets those since the previous call of this method or, on the
    /// first call, since the edge's start. A subscriber that falls far behind loses the oldest events.
    pub fn events(&self) -> broadcast::Receiver<Event> {
        let mut kept = self
            .events
            .lock()
            .unwrap_or_else(std::sync::PoisonError::into_inner);
        let next = kept.resubscribe();
        std::mem::replace(&mut kept, next)
    }

    /// Closes the connection and the journal, and waits for both. Cancel-safe: call it again to wait for the end.
    pub async fn stop(&self) {
        _ = self.commands.send(Command::Stop).await;
        _ = self.wait_for(|_| false).await;
    }
}
