//! Each group's count of *overdue* envelopes, which are those older than the retention window.
//!
//! Receipt times ascend unless the clock was set back. So a count continues where the last one has ended, and needs no read
//! until the next envelope can have become overdue. Sequence numbers have gaps, so it counts the entries of the index.

use crate::core::{Answer, Request};
use drover_media::time::WallTime;
use drover_storage::log::Record;
use drover_storage::stream::Stream;
use drover_storage::{Generation, RealmId, StoreError};
use drover_wire::id::GroupId;
use drover_wire::weald::envelope::Envelope;
use hashbrown::HashMap;

/// The entries in a search's first page of the index. Few envelopes become overdue between two passes.
const FIRST_PAGE_ENTRIES: usize = 64;
/// Each further page is this many times as long.
const PAGE_GROWTH: usize = 16;
/// The most entries in a page, which take 3 MiB.
const PAGE_ENTRIES_MAX: usize = 65_536;
/// How long before a read an envelope may have been received that the read does not find, because it is not stored yet.
const COMMIT_MS_MAX: u64 = 60_000;

/// How far one group's overdue envelopes have been counted.
#[derive(Clone, Copy, Default)]
pub(super) struct Tally {
    /// The number of envelopes below `next_seq`, all of which are overdue.
    pub(super) envelopes: u64,
    /// When the first of them was received.
    pub(super) oldest_at: Option<WallTime>,
    next_seq: u64,
    /// No envelope from `next_seq` on was received before this time.
    rest_since: WallTime,
    /// The start of the retention window when the tally was last used.
    cutoff: WallTime,
    /// In a cluster, the generation under which this node has counted.
    generation: Option<Generation>,
}

impl Tally {
    /// Whether all overdue envelopes are counted.
    pub(super) fn is_current(&self) -> bool {
        self.rest_since >= self.cutoff
    }
}

/// The tallies of a shard's groups. Whoever deletes or replaces envelopes must have their tally forgotten.
#[derive(Default)]
pub(crate) struct Tallies(HashMap<RealmId, HashMap<GroupId, Tally>>);

impl Tallies {
    /// Returns the group's tally for a window that starts at `cutoff`. The tally starts over if the clock was set back,
    /// or if another node may have served the workspace meanwhile.
    pub(super) fn resume(
        &mut self,
        realm: &RealmId,
        group: GroupId,
        cutoff: WallTime,
        generation: Option<Generation>,
    ) -> Tally {
        let tally = self.0.entry(realm.clone()).or_default().entry(group).or_default();
        if cutoff < tally.cutoff || generation != tally.generation {
            *tally = Tally::default();
        }
        tally.cutoff = cutoff;
        tally.generation = generation;
        *tally
    }

    /// Keeps the result of a search for the next pass, unless the tally was forgotten during the search.
    pub(super) fn keep(&mut self, realm: &RealmId, group: &GroupId, tally: Tally) {
        if let Some(kept) = self.0.get_mut(realm).and_then(|groups| groups.get_mut(group)) {
            *kept = tally;
        }
    }

    pub(crate) fn forget_group(&mut self, realm: &RealmId, group: &GroupId) {
        if let Some(groups) = self.0.get_mut(realm) {
            groups.remove(group);
        }
    }

    pub(crate) fn forget_realm(&mut self, realm: &RealmId) {
        self.0.remove(realm);
    }
}

/// Brings a tally up to date. It reads the first envelope that is not counted yet. If that is overdue, it reads a page of the
/// index from there, counts the page's overdue entries by a binary search, and begins again.
pub(super) struct Search {
    pub(super) stream: Stream,
    pub(super) tally: Tally,
    /// A time before the search's first read.
    began_at: WallTime,
    page_entries: usize,
    /// The sequence numbers in the page that are not yet known to be overdue or recent.
    undecided: Vec<u64>,
    /// The place in `undecided` of the envelope that is being read.
    probe: Option<usize>,
}

impl Search {
    pub(super) fn new(stream: Stream, tally: Tally, began_at: WallTime) -> Self {
        Self {
            stream,
            tally,
            began_at,
            page_entries: FIRST_PAGE_ENTRIES,
            undecided: Vec::new(),
            probe: None,
        }
    }

    /// The request for the envelope that the search needs next.
    pub(super) fn next_read(&self) -> Request {
        Request::Read {
            stream: self.stream,
            from: self
                .probe
                .map_or(self.tally.next_seq, |place| self.undecided[place]),
            records_max: 1,
            bytes_max: 1,
        }
    }

    /// Takes the store's answer. Returns the next request, or `None` once the tally is up to date.
    pub(super) fn advance(&mut self, answer: Answer) -> Result<Option<Request>, StoreError> {
        match (answer, self.probe) {
            (Answer::Read(records), None) => return self.first_uncounted_read(records?.first()),
            (Answer::Read(records), Some(place)) => self.probe_read(place, records?.first())?,
            (Answer::Index(entries), _) => {
                self.undecided = entries?.iter().map(|entry| entry.seq).collect();
                // In a long history most pages are overdue as a whole, which their last envelope shows.
                self.probe = self.undecided.len().checked_sub(1);
            }
            // A node of a cluster has taken the stream over.
            (Answer::Head(head), _) => _ = head?,
            _ => return Err(StoreError::Unknown),
        }
        Ok(Some(self.next_read()))
    }

    fn first_uncounted_read(&mut self, record: Option<&Record>) -> Result<Option<Request>, StoreError> {
        let tally = &mut self.tally;
        let Some(record) = record else {
            tally.rest_since = self.began_at.saturating_sub(COMMIT_MS_MAX);
            return Ok(None);
        };
        tally.rest_since = received_at(record)?;
        if tally.is_current() {
            return Ok(None);
        }

        tally.oldest_at.get_or_insert(tally.rest_since);
        tally.envelopes += 1;
        tally.next_seq = record.seq + 1;

        let max = self.page_entries;
        self.page_entries = (max * PAGE_GROWTH).min(PAGE_ENTRIES_MAX);
        Ok(Some(Request::Index {
            stream: self.stream,
            from: tally.next_seq,
            max,
        }))
    }

    fn probe_read(&mut self, place: usize, record: Option<&Record>) -> Result<(), StoreError> {
        if let Some(record) = record
            && received_at(record)? < self.tally.cutoff
        {
            self.tally.envelopes += place as u64 + 1;
            self.tally.next_seq = self.undecided[place] + 1;
            self.undecided.drain(..=place);
        } else {
            self.undecided.truncate(place);
        }

        self.probe = (!self.undecided.is_empty()).then_some(self.undecided.len() / 2);
        Ok(())
    }
}

fn received_at(record: &Record) -> Result<WallTime, StoreError> {
    let envelope = Envelope::decode(&record.bytes).map_err(|_| StoreError::Damaged)?;
    Ok(WallTime::from_ms(envelope.ts_ms))
}
