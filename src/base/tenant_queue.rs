//! The queue behind every push service. It holds jobs that become due at a given time, in a separate waiting *line* for
//! each tenant (a Weald workspace or a Skald namespace).
//!
//! The tenants that have a due job take turns, so one tenant's backlog delays each of the others by only one job. The
//! queue has no capacity of its own. A caller that needs one asks for the tenant with the longest line, and drops a job
//! of that tenant.

use std::collections::{BTreeMap, HashMap};
use std::hash::Hash;

/// A job's position among its tenant's jobs, which are ordered by due time and then by serial number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Place<Time> {
    pub(crate) due: Time,
    /// A number that the caller increases for each new job, so that jobs with the same due time keep their order of
    /// arrival.
    pub(crate) serial: u64,
}

/// One tenant's jobs.
#[derive(Debug)]
struct Line<Time, Job> {
    jobs: BTreeMap<Place<Time>, Job>,
    /// When a job of this tenant was last taken. If none has been, it is when this entry was created.
    served: Time,
    /// A unique number that breaks ties between lines in `by_turn` and `by_length`. The line gets a new, higher one
    /// whenever a job is taken from it, which puts it behind the other lines.
    ticket: u64,
    /// If set, all jobs of the line are due at this time at the latest.
    all_due: Option<Time>,
}

impl<Time: Copy + Ord, Job> Line<Time, Job> {
    /// This tenant's key in `by_turn`: the earliest time at which its next job may be taken, and `ticket` to break
    /// ties. `None` if the tenant has no jobs.
    fn turn(&self) -> Option<(Time, u64)> {
        let (first, _) = self.jobs.first_key_value()?;
        let due = self.all_due.map_or(first.due, |all_due| all_due.min(first.due));
        Some((due.max(self.served), self.ticket))
    }

    /// This tenant's key in `by_length`: the number of its jobs, and `ticket` to break ties.
    fn length(&self) -> (usize, u64) {
        (self.jobs.len(), self.ticket)
    }
}

/// A queue of jobs in which the tenants take turns. It reads no clock: callers pass the time in.
#[derive(Debug)]
pub(crate) struct TenantQueue<Tenant, Time, Job> {
    /// Each tenant's waiting jobs. A tenant's entry is removed when it has no jobs left.
    lines: HashMap<Tenant, Line<Time, Job>>,
    /// The tenants in the order of their next turns.
    by_turn: BTreeMap<(Time, u64), Tenant>,
    /// The tenants, ordered by the number of their waiting jobs.
    by_length: BTreeMap<(usize, u64), Tenant>,
    next_ticket: u64,
    len: usize,
}

impl<Tenant: Clone + Eq + Hash, Time: Copy + Ord, Job> TenantQueue<Tenant, Time, Job> {
    pub(crate) fn new() -> Self {
        Self {
            lines: HashMap::new(),
            by_turn: BTreeMap::new(),
            by_length: BTreeMap::new(),
            next_ticket: 0,
            len: 0,
        }
    }

    /// The number of jobs.
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    /// A tenant's jobs; `None` if it has none.
    pub(crate) fn line(&self, tenant: &Tenant) -> Option<&BTreeMap<Place<Time>, Job>> {
        self.lines.get(tenant).map(|line| &line.jobs)
    }

    /// Every tenant's jobs.
    pub(crate) fn lines(&self) -> impl Iterator<Item = &BTreeMap<Place<Time>, Job>> {
        self.lines.values().map(|line| &line.jobs)
    }

    /// The number of a tenant's jobs.
    pub(crate) fn len_of(&self, tenant: &Tenant) -> usize {
        self.line(tenant).map_or(0, BTreeMap::len)
    }

    /// A tenant that has most jobs.
    pub(crate) fn largest(&self) -> Option<&Tenant> {
        self.by_length.last_key_value().map(|(_, tenant)| tenant)
    }

    /// When [`Self::take`] will have a job; `None` if the queue is empty.
    pub(crate) fn next_due(&self) -> Option<Time> {
        self.by_turn.first_key_value().map(|((due, _), _)| *due)
    }

    /// Adds a job for `tenant`. No other job of that tenant may have the same `place`, or it is overwritten.
    pub(crate) fn insert(&mut self, tenant: &Tenant, place: Place<Time>, job: Job, now: Time) {
        if !self.lines.contains_key(tenant) {
            let line = Line {
                jobs: BTreeMap::new(),
                served: now,
                ticket: self.new_ticket(),
                all_due: None,
            };
            self.lines.insert(tenant.clone(), line);
        }
        self.change(tenant, |line| line.jobs.insert(place, job));
    }

    pub(crate) fn remove(&mut self, tenant: &Tenant, place: &Place<Time>) -> Option<Job> {
        self.change(tenant, |line| line.jobs.remove(place))?
    }

    /// Makes all of a tenant's jobs due at `due` at the latest. This also applies to jobs that are added later, until
    /// the tenant has no jobs left.
    pub(crate) fn hurry(&mut self, tenant: &Tenant, due: Time) {
        self.change(tenant, |line| {
            line.all_due = Some(line.all_due.map_or(due, |earlier| earlier.min(due)));
        });
    }

    /// Takes the first job of the tenant whose turn it is, if that is due.
    pub(crate) fn take(&mut self, now: Time) -> Option<Job> {
        let ((due, _), tenant) = self.by_turn.first_key_value()?;
        if *due > now {
            return None;
        }

        let tenant = tenant.clone();
        let ticket = self.new_ticket();
        self.change(&tenant, |line| {
            line.served = now;
            line.ticket = ticket;
            line.jobs.pop_first().map(|(_, job)| job)
        })?
    }

    fn new_ticket(&mut self) -> u64 {
        self.next_ticket += 1;
        self.next_ticket
    }

    /// Applies `change` to a tenant's jobs, and updates `by_turn`, `by_length` and `len` to match. Returns `None` if
    /// the tenant has no jobs.
    fn change<R>(&mut self, tenant: &Tenant, change: impl FnOnce(&mut Line<Time, Job>) -> R) -> Option<R> {
        let line = self.lines.get_mut(tenant)?;
        if let Some(turn) = line.turn() {
            self.by_turn.remove(&turn);
            self.by_length.remove(&line.length());
        }

        self.len -= line.jobs.len();
        let result = change(line);
        self.len += line.jobs.len();

        if let Some(turn) = line.turn() {
            self.by_turn.insert(turn, tenant.clone());
            self.by_length.insert(line.length(), tenant.clone());
        } else {
            self.lines.remove(tenant);
        }
        Some(result)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each job is its tenant's name, due at the time beside it.
    fn queue(jobs: &[(char, u64)]) -> TenantQueue<char, u64, char> {
        let mut queue = TenantQueue::new();
        for (serial, &(tenant, due)) in (0..).zip(jobs) {
            queue.insert(&tenant, Place { due, serial }, tenant, 0);
        }
        queue
    }

    fn take_all(queue: &mut TenantQueue<char, u64, char>, now: u64) -> String {
        std::iter::from_fn(|| queue.take(now)).collect()
    }

    #[test]
    fn tenants_with_due_jobs_take_turns() {
        let mut queue = queue(&[
            ('a', 1),
            ('a', 1),
            ('a', 1),
            ('a', 1),
            ('b', 5),
            ('b', 5),
            ('c', 20),
        ]);
        assert_eq!((queue.largest(), queue.next_due()), (Some(&'a'), Some(1)));
        assert_eq!(take_all(&mut queue, 0), "");
        assert_eq!(take_all(&mut queue, 10), "ababaa");
        assert_eq!((queue.largest(), queue.next_due()), (Some(&'c'), Some(20)));
        assert_eq!(take_all(&mut queue, 20), "c");
        assert_eq!(
            (queue.len(), queue.largest(), queue.lines().count()),
            (0, None, 0)
        );
    }

    #[test]
    fn a_line_is_hurried_until_it_is_empty() {
        let mut queue = queue(&[('a', 10), ('a', 11), ('b', 10)]);
        queue.hurry(&'a', 3);
        queue.hurry(&'a', 7);
        assert_eq!(take_all(&mut queue, 3), "aa");
        queue.insert(&'a', Place { due: 12, serial: 9 }, 'a', 3);
        assert_eq!(take_all(&mut queue, 11), "b");
    }
}
