//! Envelopes waiting for the relay's Ack: one ordered queue per recipient, each with its own backoff.

use super::resumable::Resumable;
use super::{Error, Key, PushSession, Reason, RelayAddress, backoff};
use bytes::Bytes;
use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::time::{Duration, SystemTime};
use tokio::time::{Instant, sleep, sleep_until};

/// How long an application message is retried.
const APP_LIFETIME: Duration = Duration::from_secs(30 * 86_400);

/// Identifies an entry of an [`Outbox`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct EntryId(u64);

/// How long an entry is retried.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// An application message, which is retried for 30 days.
    App,
    /// A control message, which is retried without limit.
    Control,
}

/// Why an entry left the outbox.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The relay has the envelope on disk.
    Stored,
    /// The relay refused the envelope permanently.
    Refused(Reason),
    /// The envelope could not be stored within 30 days.
    Expired,
}

#[derive(Debug)]
struct Entry {
    id: EntryId,
    envelope: Bytes,
    expires: Option<SystemTime>,
}

#[derive(Debug, Default)]
struct Queue {
    entries: VecDeque<Entry>,
    failures: u32,
    retry_at: Option<SystemTime>,
}

/// How far a flush has come with one relay. It outlasts a cancelled call.
struct Flush {
    relay: RelayAddress,
    connecting: Resumable<Result<PushSession, Error>>,
    session: Option<PushSession>,
    /// The recipients whose first entries await their replies on `session`, in the order of the pushes.
    in_flight: VecDeque<Key>,
    /// The number of sessions in a row that have failed without a reply.
    failures: u32,
    reconnect_at: Option<Instant>,
}

impl Flush {
    fn new(relay: &RelayAddress) -> Box<Self> {
        Box::new(Self {
            relay: relay.clone(),
            connecting: Resumable::new(),
            session: None,
            in_flight: VecDeque::new(),
            failures: 0,
            reconnect_at: None,
        })
    }

    /// The open session, or a new one once the back-off has passed.
    async fn session(&mut self) -> Result<&mut PushSession, Error> {
        if let Some(at) = self.reconnect_at {
            sleep_until(at).await;
            self.reconnect_at = None;
        }

        let session = match self.session.take() {
            Some(session) => session,
            None => {
                let relay = self.relay.clone();
                let connect = async move { PushSession::connect(&relay).await };
                self.connecting.resume_or(connect).await?
            }
        };
        Ok(self.session.insert(session))
    }

    /// Gives the session up. Its unanswered pushes are sent again on the next.
    fn back_off(&mut self) {
        self.session = None;
        self.in_flight.clear();
        self.failures += 1;
        self.reconnect_at = Some(Instant::now() + backoff(self.failures));
    }
}

impl fmt::Debug for Flush {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Flush").finish_non_exhaustive()
    }
}

/// An in-memory outbox. To survive a restart, persist each entry until its [`Outcome`] is reported, and add it again
/// with its original time.
#[derive(Debug, Default)]
pub struct Outbox {
    queues: BTreeMap<Key, Queue>,
    added: u64,
    /// The flush that is under way. It is boxed, so that its socket does not change the auto traits of `Outbox`.
    flush: Option<Box<Flush>>,
}

impl Outbox {
    /// Queues an envelope behind the others for its recipient.
    pub fn add(&mut self, recipient: Key, envelope: Bytes, kind: Kind, created: SystemTime) -> EntryId {
        self.added += 1;
        let id = EntryId(self.added);
        let expires = (kind == Kind::App).then(|| created + APP_LIFETIME);

        let queue = self.queues.entry(recipient).or_default();
        queue.entries.push_back(Entry {
            id,
            envelope,
            expires,
        });
        id
    }

    /// Whether every entry has had its outcome.
    pub fn is_empty(&self) -> bool {
        self.queues.values().all(|queue| queue.entries.is_empty())
    }

    /// Ends the back-off of every recipient, so that their entries are pushed at the next opportunity. Call it when the
    /// network is back.
    pub fn reconnected(&mut self) {
        // A connection from before may be dead, so the next flush opens another at once.
        self.flush = None;
        self.end_backoffs();
    }

    fn end_backoffs(&mut self) {
        for queue in self.queues.values_mut() {
            queue.retry_at = None;
        }
    }

    /// Pushes until the outbox is empty, reconnecting and backing off as needed, and reports each outcome.
    ///
    /// Cancel-safe, so you can cancel it to add entries. The next call goes on with the same connection and its unanswered
    /// pushes. The connection is closed when nothing is left to push.
    ///
    /// # Errors
    /// [`Error::Unsupported`] or [`Error::WrongRelay`]. The entries stay queued.
    pub async fn flush(
        &mut self,
        relay: &RelayAddress,
        mut report: impl FnMut(EntryId, Outcome),
    ) -> Result<(), Error> {
        self.flush.take_if(|flush| flush.relay != *relay);
        loop {
            match self.push_due(relay, &mut report).await {
                Ok(()) => {
                    self.flush = None;
                    let Some(at) = self.queues.values().filter_map(|queue| queue.retry_at).min() else {
                        return Ok(());
                    };
                    sleep(at.duration_since(SystemTime::now()).unwrap_or_default()).await;
                }
                Err(error @ (Error::Unsupported { .. } | Error::WrongRelay)) => {
                    self.flush = None;
                    return Err(error);
                }
                Err(_) => {
                    self.end_backoffs();
                    self.flush_to(relay).back_off();
                }
            }
        }
    }

    fn flush_to(&mut self, relay: &RelayAddress) -> &mut Flush {
        self.flush.get_or_insert_with(|| Flush::new(relay))
    }

    /// Pushes entries over one session until every queue is empty or backing off. Each recipient has only one push in
    /// flight, because a second push could be stored while the first is refused, which would reorder them.
    async fn push_due(
        &mut self,
        relay: &RelayAddress,
        report: &mut impl FnMut(EntryId, Outcome),
    ) -> Result<(), Error> {
        loop {
            let flush = self.flush_to(relay);
            if let Some(&recipient) = flush.in_flight.front() {
                let reply = flush.session().await?.reply().await?;
                flush.in_flight.pop_front();
                flush.failures = 0;
                self.answered(recipient, reply, SystemTime::now(), report);
                continue;
            }

            let due = self.due(SystemTime::now(), report);
            if due.is_empty() {
                return Ok(());
            }
            for (recipient, envelope) in due {
                let flush = self.flush_to(relay);
                match flush.session().await?.queue(recipient, &envelope) {
                    Ok(()) => flush.in_flight.push_back(recipient),
                    refused => self.answered(recipient, refused, SystemTime::now(), report),
                }
            }
        }
    }

    /// Drops expired entries and returns the first of every queue that is not backing off.
    fn due(&mut self, now: SystemTime, report: &mut impl FnMut(EntryId, Outcome)) -> Vec<(Key, Bytes)> {
        self.queues.retain(|_, queue| {
            while let Some(entry) = queue
                .entries
                .pop_front_if(|entry| entry.expires.is_some_and(|at| at <= now))
            {
                report(entry.id, Outcome::Expired);
            }
            !queue.entries.is_empty()
        });

        let due = self
            .queues
            .iter()
            .filter(|(_, queue)| queue.retry_at.is_none_or(|at| at <= now));
        due.map(|(recipient, queue)| (*recipient, queue.entries[0].envelope.clone()))
            .collect()
    }

    fn answered(
        &mut self,
        recipient: Key,
        reply: Result<(), Reason>,
        now: SystemTime,
        report: &mut impl FnMut(EntryId, Outcome),
    ) {
        let queue = self.queues.entry(recipient).or_default();
        if reply.is_err_and(Reason::is_temporary) {
            queue.failures += 1;
            queue.retry_at = Some(now + backoff(queue.failures));
        } else if let Some(entry) = queue.entries.pop_front() {
            queue.failures = 0;
            queue.retry_at = None;
            report(
                entry.id,
                reply.map_or_else(Outcome::Refused, |()| Outcome::Stored),
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: Key = Key([1; 32]);
    const B: Key = Key([2; 32]);

    #[test]
    fn a_refused_entry_backs_off_and_blocks_only_its_recipient() {
        let (mut outbox, mut now, report) = (Outbox::default(), SystemTime::UNIX_EPOCH, &mut |_, _| ());
        for (recipient, envelope) in [(A, "a1"), (A, "a2"), (B, "b")] {
            outbox.add(recipient, envelope.into(), Kind::App, now);
        }
        for seconds in [1, 2, 4, 8, 16, 32, 64, 128, 256, 300, 300] {
            outbox.answered(A, Err(Reason(0xf0)), now, report);
            now += Duration::from_secs(seconds);
            assert_eq!(
                outbox.due(now - Duration::from_millis(1), report),
                [(B, "b".into())]
            );
            assert_eq!(outbox.due(now, report)[0], (A, "a1".into()));
        }
        outbox.answered(A, Ok(()), now, report);
        outbox.answered(A, Err(Reason::INBOX_FULL), now, report);
        assert_eq!(
            outbox.due(now + Duration::from_secs(1), report)[0],
            (A, "a2".into())
        );
        outbox.reconnected();
        assert_eq!(outbox.due(now, report).len(), 2);
    }

    #[test]
    fn only_app_entries_expire() {
        let (mut outbox, start, mut outcomes) = (Outbox::default(), SystemTime::UNIX_EPOCH, Vec::new());
        let app = outbox.add(A, "app".into(), Kind::App, start);
        outbox.add(A, "control".into(), Kind::Control, start);
        let due = outbox.due(start + APP_LIFETIME, &mut |id, outcome| {
            outcomes.push((id, outcome))
        });
        assert_eq!(
            (due, outcomes),
            (vec![(A, "control".into())], vec![(app, Outcome::Expired)])
        );
    }
}
