//! Shares the reading of history between workspaces.
//!
//! A small SUB or RECON can ask for megabytes, which the store has to read and the shard has to frame and write. So
//! history is read in *pages*, and a shard has only a few of them at the store at a time. That bounds what one turn
//! sends, and what waits in the store's queue ahead of another workspace's request. The next page goes to the workspace
//! with the fewest bytes in flight, and a workspace's connections take turns. Nothing is refused here: each connection
//! waits for one page at most.

use super::{Log, Pending};
use crate::core::{ConnId, Connections, Effects, Request};
use crate::weald::connection::{Session, Waiting};
use crate::weald::context::env::Env;
use crate::weald::ids::RealmIdx;
use drover_common::shares::Bounds;
use drover_storage::stream::{Kind, Stream};

/// The usual size of a page, which takes about a third of a millisecond to read and send. A page ends with the record
/// that exceeds this size.
const PAGE_BYTES: usize = 256 << 10;
/// The size of a request's first page. Most requests are for a few envelopes, so it is small, and many can be read at once.
const FIRST_PAGE_BYTES: usize = 32 << 10;
/// The size of a page when no other connection of the shard is reading history. It is larger, to save round trips to
/// the store: 255 envelopes of 1 KiB, a whole backfill, fit in it.
const SOLE_PAGE_BYTES: usize = 512 << 10;
/// The places that a page of the usual size takes among the reads in flight. A first page takes one.
const PAGE_PLACES: usize = PAGE_BYTES / FIRST_PAGE_BYTES;
/// The limits on the history that is being read from the embedded store at once, for the whole shard and for one
/// workspace. A workspace may have two pages, so that the store can read one while the shard sends the other.
const ON_DISK: Bounds = Bounds::Fixed {
    total: 4 * PAGE_PLACES,
    tenant: 2 * PAGE_PLACES,
};
/// The same for a database. It answers more slowly than a local disk, so it needs more outstanding reads to stay busy,
/// and the reads of any number of workspaces may hang.
const ON_DATABASE: Bounds = Bounds::Elastic {
    size: 16 * PAGE_PLACES,
};
/// What takes the place of `SOLE_PAGE_BYTES` on a database, where a round trip costs more.
const DATABASE_SOLE_PAGE_BYTES: usize = 4 * SOLE_PAGE_BYTES;

/// A connection's request for its next page.
pub(crate) struct PageRequest {
    pub(super) conn: ConnId,
    pub(super) stream: Stream,
    pub(super) records: Selection,
    /// The most bytes of records that the connection's outbox has room for.
    pub(super) bytes_max: usize,
    /// Set if the previous page was full, which shows that there is much to read.
    pub(super) follows_full_page: bool,
}

/// Which records a page of history is read from. The page's byte limit may end it before the last of them.
pub(super) enum Selection {
    From { seq: u64, records_max: usize },
    Exactly(Vec<u64>),
}

/// What one read of history counts against its workspace's share of the reads in flight. [`Log::page_read`] releases
/// it when the store has answered.
pub(crate) struct Charge {
    realm: RealmIdx,
    places: usize,
}

impl PageRequest {
    fn into_read(self, bytes_max: usize) -> Request {
        let stream = self.stream;
        match self.records {
            Selection::From { seq, records_max } => Request::Read {
                stream,
                from: seq,
                records_max,
                bytes_max,
            },
            Selection::Exactly(seqs) => Request::ReadSeqs {
                stream,
                seqs,
                bytes_max,
            },
        }
    }
}

impl Log {
    /// Starts the queued reads of history that the limits on reads in flight allow. Call it after every event that has
    /// queued a read or ended one.
    pub(crate) fn read_pages(
        &mut self,
        sessions: &mut Connections<Session>,
        env: &Env,
        fx: &mut dyn Effects,
    ) {
        // A store that several nodes share is a database.
        let is_database = env.placement.is_shared();
        let bounds = if is_database { ON_DATABASE } else { ON_DISK };

        while let Some((realm, request)) = self.history.pop_within(bounds) {
            let Some(session) = sessions.get_mut(request.conn) else {
                continue;
            };

            // A sole reader delays nobody, so it gets a large page. Any other starts with a small one, because most
            // requests need no more, and gets the usual size once a full page has shown that there is much to read.
            let is_sole_reader = self.history.is_empty() && self.history.held() == 0;
            // Other reads may be in flight only because they hang. A reader is as good as alone if none has begun in the
            // time that its last page took.
            let is_sole_mover = request.follows_full_page && self.last_reader == Some(request.conn);
            self.last_reader = Some(request.conn);

            let page_bytes = if is_database && (is_sole_reader || is_sole_mover) {
                DATABASE_SOLE_PAGE_BYTES
            } else if is_sole_reader {
                SOLE_PAGE_BYTES
            } else if request.follows_full_page {
                PAGE_BYTES
            } else {
                FIRST_PAGE_BYTES
            };
            self.read_page(realm, session, request, page_bytes, env, fx);
        }
    }

    /// Reads as much of a page as there is outbound memory for.
    fn read_page(
        &mut self,
        realm: RealmIdx,
        session: &mut Session,
        mut request: PageRequest,
        page_bytes: usize,
        env: &Env,
        fx: &mut dyn Effects,
    ) {
        let conn = request.conn;
        let wanted = page_bytes.min(request.bytes_max);
        // The caller gives a sole reader a larger page, but that takes no more places than a usual one, so that the
        // workspace's next reader need not wait. Even a tiny read takes a place, which bounds the number of reads too.
        let places = wanted.div_ceil(FIRST_PAGE_BYTES).clamp(1, PAGE_PLACES);
        let charge = Charge { realm, places };

        let (pending, bytes_max) = match &mut session.waiting {
            Waiting::Replay(replay) => {
                let granted = fx.reserve(conn, wanted);
                if granted == 0 {
                    // There is no outbound memory for the page. The replay asks again once the connection's outbox has
                    // been written.
                    replay.reading = None;
                    fx.watch_written(conn);
                    return;
                }
                // If this read's limit is below what the replay has asked for, reaching it means that another page
                // follows. `None` says that this read covers the whole request.
                replay.page_bytes = (granted < request.bytes_max).then_some(granted);
                (Pending::Replay { conn, charge }, granted)
            }
            Waiting::Recon(round) => {
                // A RECON need not wait for outbound memory, because the client asks for the rest in its next round.
                // A read returns its first record whatever the limit, so even a limit of 1 byte makes progress.
                let granted = fx.reserve(conn, wanted);
                round.is_last_page = granted < wanted;
                round.page_bytes = granted.max(1);

                // The store looks up every sequence number that it is given, even those for which the page has no room.
                // So the list is cut to about as many as will fit.
                if let Selection::Exactly(seqs) = &mut request.records {
                    seqs.truncate(granted / round.record_bytes + 1);
                    round.page_records = seqs.len();
                }
                (Pending::Recon { conn, charge }, round.page_bytes)
            }
            // The session has ended while it waited.
            _ => return,
        };

        self.history.take(&realm, places);
        let request_id = self.pending_requests.issue(pending);

        if request.stream.kind == Kind::HANDSHAKES
            && let Waiting::Replay(replay) = &session.waiting
            && let Selection::From { seq, records_max } = request.records
        {
            let cached = &mut self.groups[replay.group].cached_handshakes;
            let page = cached.page(seq, records_max, bytes_max, env.now.mono);
            if !page.is_empty() {
                self.cached_pages.push((request_id, page));
                return;
            }
        }
        let realm_id = &self.store_queue.realm_ids[realm];
        fx.read_for(realm_id, request_id, request.into_read(bytes_max));
    }

    /// Stops counting a read of history against its workspace's share, because the store has answered it.
    pub(crate) fn page_read(&mut self, charge: Charge) {
        self.history.release(&charge.realm, charge.places);
    }
}
