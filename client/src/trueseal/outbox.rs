//! Envelopes waiting for the relay's Ack: one ordered queue per recipient, each with its own backoff.

use super::{Error, Key, PushSession, Reason, RelayAddress, backoff};
use bytes::Bytes;
use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, SystemTime};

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

/// An in-memory outbox. To survive a restart, persist each entry until its [`Outcome`] is reported, and add it again
/// with its original time.
#[derive(Debug, Default)]
pub struct Outbox {
    queues: BTreeMap<Key, Queue>,
    added: u64,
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
        for queue in self.queues.values_mut() {
            queue.retry_at = None;
        }
    }

    /// Pushes until the outbox is empty, reconnecting and backing off as needed, and reports each outcome. It can be
    /// cancelled, for example to add entries: unanswered pushes are sent again by the next call.
    ///
    /// # Errors
    /// [`Error::Unsupported`] or [`Error::WrongRelay`]. The entries stay queued.
    pub async fn flush(
        &mut self,
        relay: &RelayAddress,
        mut report: impl FnMut(EntryId, Outcome),
    ) -> Result<(), Error> {
        let mut failures = 0;
        loop {
            let wait = match self.push_due(relay, &mut failures, &mut report).await {
                Ok(()) => match self.queues.values().filter_map(|queue| queue.retry_at).min() {
                    Some(at) => at.duration_since(SystemTime::now()).unwrap_or_default(),
                    None => return Ok(()),
                },
                Err(error @ (Error::Unsupported { .. } | Error::WrongRelay)) => return Err(error),
                Err(_) => {
                    self.reconnected();
                    failures += 1;
                    backoff(failures)
                }
            };
            tokio::time::sleep(wait).await;
        }
    }

    /// Pushes entries over one session until every queue is empty or backing off. Each recipient has only one push in
    /// flight, because a second push could be stored while the first is refused, which would reorder them.
    ///
    /// `failures` is the caller's count of consecutive failed sessions. Any result for a push resets it, even a local
    /// refusal, since the session did open.
    async fn push_due(
        &mut self,
        relay: &RelayAddress,
        failures: &mut u32,
        report: &mut impl FnMut(EntryId, Outcome),
    ) -> Result<(), Error> {
        let mut due = self.due(SystemTime::now(), report);
        if due.is_empty() {
            return Ok(());
        }

        let mut session = PushSession::connect(relay).await?;
        while !due.is_empty() {
            let mut queued = Vec::with_capacity(due.len());
            for (recipient, envelope) in &due {
                queued.push((*recipient, session.queue(*recipient, envelope)));
            }

            for (recipient, queued) in queued {
                let reply = if queued.is_ok() {
                    session.reply().await?
                } else {
                    queued
                };
                *failures = 0;
                self.answered(recipient, reply, SystemTime::now(), report);
            }
            due = self.due(SystemTime::now(), report);
        }
        Ok(())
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
