//! The bounded queue of one push service, which decides which notification is sent next, replaced or dropped.
//! Namespaces take turns, and a full queue drops from the namespace that has the most jobs waiting. The queue reads no
//! clock: callers pass the time in.

use super::payload::Notification;
use super::retry::Attempts;
use crate::base::tenant_queue::{self, TenantQueue};
use drover_wire::id::PublicKey;
use drover_wire::skald::NamespaceId;
use std::collections::HashMap;
use std::time::Instant;

/// The most requests that one service has in flight.
const IN_FLIGHT_MAX: usize = 64;

type Phone = (NamespaceId, PublicKey);
type Place = tenant_queue::Place<Instant>;

/// A notification that waits or is in flight.
pub(super) struct Job {
    pub(super) notification: Notification,
    pub(super) attempts: Attempts,
    place: Place,
    /// Set if the push service has asked for the pause that this job is waiting out. A newer notification that replaces
    /// the job must then wait just as long.
    is_held: bool,
}

impl Job {
    fn phone(&self) -> Phone {
        (self.notification.namespace, self.notification.recipient)
    }
}

pub(super) struct Queue {
    /// The most jobs that wait or are in flight.
    capacity: usize,
    /// Whether jobs may wait a long time for the end of an outage. If so, at most one job waits for each phone, and in
    /// a full queue a job that waits for a retry is dropped in favour of a new one.
    waits_out_outages: bool,
    waiting: TenantQueue<NamespaceId, Instant, Job>,
    in_flight: usize,
    /// The queue position of each phone's newest job. Any older job of that phone is in flight, and will not be
    /// retried. The map stays empty unless `waits_out_outages` is set.
    newest: HashMap<Phone, Place>,
    next_serial: u64,
    /// The number of jobs that a newer one for the same phone has made needless.
    pub(super) replaced: u64,
    /// The number of jobs for which there was no room.
    pub(super) dropped: u64,
}

impl Queue {
    pub(super) fn new(capacity: usize, waits_out_outages: bool) -> Self {
        Self {
            capacity,
            waits_out_outages,
            waiting: TenantQueue::new(),
            in_flight: 0,
            newest: HashMap::new(),
            next_serial: 0,
            replaced: 0,
            dropped: 0,
        }
    }

    /// The number of jobs that wait for a retry or for their turn.
    pub(super) fn waiting(&self) -> usize {
        self.waiting.len()
    }

    /// The number of jobs that wait or are in flight.
    fn unfinished(&self) -> usize {
        self.waiting.len() + self.in_flight
    }

    /// Whether a job is in flight, or is due by this time.
    pub(super) fn has_work_before(&self, time: Instant) -> bool {
        self.in_flight > 0 || self.waiting.next_due().is_some_and(|due| due <= time)
    }

    /// Queues a notification. If the queue waits out outages, it replaces the one that waits for the
    /// same phone. If the queue is full, one job is dropped: a waiting one if `displace_for` finds one, and otherwise
    /// the new one.
    pub(super) fn push(&mut self, notification: Notification, now: Instant) {
        self.next_serial += 1;
        let mut job = Job {
            notification,
            attempts: Attempts::new(now),
            place: Place {
                due: now,
                serial: self.next_serial,
            },
            is_held: false,
        };
        let namespace = job.notification.namespace;

        // `newest` stays empty unless `waits_out_outages` is set.
        let older_place = self.newest.get(&job.phone()).copied();
        let older = older_place.and_then(|place| self.waiting.line(&namespace)?.get(&place));
        if let Some(older) = older {
            self.replaced += 1;
            // The new job inherits the due time of the job that it replaces. Otherwise a phone that gets frequent
            // notifications would keep moving to the back of the queue.
            job.place.due = older.place.due.min(now);
            // A pause that the push service has asked for applies to the phone, so the new job waits it out and
            // continues the backoff. Only its age, by which it is given up, starts anew.
            if older.is_held {
                job.place.due = older.place.due;
                job.is_held = true;
                job.attempts = older.attempts;
                job.attempts.since = now;
            }
        } else if self.unfinished() >= self.capacity {
            self.dropped += 1;
            let Some(displaced) = self.displace_for(&namespace, now) else {
                return;
            };
            self.newest.remove(&displaced.phone());
        }

        // The replaced job is removed only after the new one is inserted. If the namespace had no job for a moment, it
        // would lose its position in the order in which namespaces take turns.
        self.insert(job, now);
        if let Some(place) = older_place {
            self.waiting.remove(&namespace, &place);
        }
    }

    /// Removes and returns a waiting job to make room for a new job of the namespace `arriving`. It takes the job
    /// that is due last in the namespace with the most waiting jobs, if that namespace has at least two more than
    /// `arriving`. With `waits_out_outages` it also takes that job if it waits for a retry. `None` means that the new
    /// job is to be dropped instead.
    fn displace_for(&mut self, arriving: &NamespaceId, now: Instant) -> Option<Job> {
        let largest = *self.waiting.largest()?;
        let (&last, _) = self.waiting.line(&largest)?.last_key_value()?;

        let holds_more = self.waiting.len_of(&largest) > self.waiting.len_of(arriving) + 1;
        // With `waits_out_outages`, a job that waits for a retry gives way even without `holds_more`. Otherwise a queue
        // full of retries would keep new jobs out, even after the push service has recovered.
        let is_retry = self.waits_out_outages && last.due > now;
        if holds_more || is_retry {
            self.waiting.remove(&largest, &last)
        } else {
            None
        }
    }

    fn insert(&mut self, job: Job, now: Instant) {
        if self.waits_out_outages {
            self.newest.insert(job.phone(), job.place);
        }
        let namespace = job.notification.namespace;
        self.waiting.insert(&namespace, job.place, job, now);
    }

    /// When the next job can be taken. `None` if no job is waiting, or if a request in flight has to end first.
    pub(super) fn next_due(&self) -> Option<Instant> {
        if self.in_flight >= IN_FLIGHT_MAX {
            return None;
        }
        self.waiting.next_due()
    }

    /// A job that is due. It is in flight until [`Self::finish`] or [`Self::retry`].
    pub(super) fn take(&mut self, now: Instant) -> Option<Job> {
        if self.in_flight >= IN_FLIGHT_MAX {
            return None;
        }
        let job = self.waiting.take(now)?;
        self.in_flight += 1;
        Some(job)
    }

    /// Records that the request for `job` has ended. Returns `false` if a newer job for the same phone has replaced it
    /// meanwhile, in which case it must not be retried.
    pub(super) fn finish(&mut self, job: &Job) -> bool {
        self.in_flight -= 1;
        let is_newest = self.newest.get(&job.phone()) == Some(&job.place);
        if is_newest {
            self.newest.remove(&job.phone());
        }
        is_newest || !self.waits_out_outages
    }

    /// Queues a failed job again for the time `due`, unless a newer job for the same phone has replaced it. `is_held`
    /// says that the push service has asked for the wait until `due`, so a job that replaces this one must wait too.
    pub(super) fn retry(&mut self, mut job: Job, due: Instant, is_held: bool) {
        if self.finish(&job) {
            let last_due = job.place.due;
            job.place.due = due;
            job.is_held = is_held;
            self.insert(job, last_due);
        } else {
            self.replaced += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use drover_engine::skald::Push;
    use drover_wire::skald::{Device, Sealed};
    use std::time::Duration;

    const MINUTE: Duration = Duration::from_secs(60);

    /// A notification whose content is the byte `n`.
    fn to(phone: u8, n: u8) -> Notification {
        let push = Push {
            namespace: NamespaceId([0; 32]),
            recipient: PublicKey([phone; 32]),
            device: &Device::ios("token"),
            message: Sealed {
                ciphertext: &[n],
                nonce: [0; 12],
                peer: PublicKey([0; 32]),
                live: false,
            },
        };
        Notification::new(&push, 100)
    }

    /// Finishes all that is due, and returns its contents. Afterwards only those that wait are remembered.
    fn drain(queue: &mut Queue, now: Instant) -> Vec<u8> {
        let mut sent = Vec::new();
        while let Some(job) = queue.take(now) {
            queue.finish(&job);
            sent.extend(job.notification.content.unwrap());
        }
        assert!(queue.newest.len() <= queue.unfinished());
        sent
    }

    fn fail(queue: &mut Queue, notification: Notification, now: Instant, pause: Duration, is_held: bool) {
        queue.push(notification, now);
        let job = queue.take(now).unwrap();
        queue.retry(job, now + pause, is_held);
    }

    #[test]
    fn a_newer_notification_goes_at_once_unless_the_service_asked_for_the_pause() {
        let (mut queue, now) = (Queue::new(2, true), Instant::now());
        fail(&mut queue, to(1, 10), now, MINUTE, false);
        fail(&mut queue, to(2, 20), now, MINUTE, true);
        for (phone, n) in [(1, 11), (2, 21), (2, 22)] {
            queue.push(to(phone, n), now);
        }
        assert_eq!(drain(&mut queue, now), [11]);
        assert_eq!(queue.next_due(), Some(now + MINUTE));
        assert_eq!(drain(&mut queue, now + MINUTE), [22]);
        assert_eq!((queue.replaced, queue.dropped, queue.unfinished()), (3, 0, 0));
    }

    #[test]
    fn one_that_fails_behind_a_newer_one_is_retried_only_for_a_webhook() {
        for (waits_out_outages, retried) in [(true, &[][..]), (false, &[1])] {
            let (mut queue, now) = (Queue::new(9, waits_out_outages), Instant::now());
            queue.push(to(1, 1), now);
            let older = queue.take(now).unwrap();
            queue.push(to(1, 2), now);
            assert_eq!(drain(&mut queue, now), [2]);
            queue.retry(older, now, false);
            assert_eq!(drain(&mut queue, now), retried);
        }
    }

    #[test]
    fn requests_in_flight_are_limited_and_a_phone_keeps_its_turn() {
        let (mut queue, now) = (Queue::new(100, true), Instant::now());
        (0..66).for_each(|phone| queue.push(to(phone, phone), now + MINUTE * phone.into()));
        let now = now + MINUTE * 100;
        let flying = Vec::from_iter(std::iter::from_fn(|| queue.take(now)));
        assert_eq!((flying.len(), queue.waiting(), queue.next_due()), (64, 2, None));
        queue.push(to(64, 99), now);
        queue.finish(&flying[0]);
        assert_eq!(drain(&mut queue, now), [99, 65]);
    }

    #[test]
    fn the_namespace_that_holds_most_loses_and_waits() {
        for waits_out_outages in [false, true] {
            let (mut queue, now) = (Queue::new(6, waits_out_outages), Instant::now());
            (0..9).for_each(|phone| queue.push(to(phone, phone), now));
            for phone in [100, 101] {
                let mut neighbour = to(phone, phone);
                neighbour.namespace = NamespaceId([1; 32]);
                queue.push(neighbour, now);
            }
            assert_eq!(drain(&mut queue, now), [0, 100, 1, 101, 2, 3]);
            assert_eq!(queue.dropped, 5);
        }
    }

    #[test]
    fn a_full_queue_drops_the_latest_retry_and_otherwise_the_new_notification() {
        let (mut queue, now) = (Queue::new(2, true), Instant::now());
        fail(&mut queue, to(1, 1), now, MINUTE * 2, false);
        fail(&mut queue, to(2, 2), now, MINUTE, false);
        queue.push(to(3, 3), now);
        assert_eq!(drain(&mut queue, now + MINUTE * 2), [3, 2]);
        (4..7).for_each(|phone| queue.push(to(phone, phone), now));
        assert_eq!(drain(&mut queue, now), [4, 5]);
        assert_eq!((queue.dropped, queue.unfinished()), (2, 0));
    }
}
