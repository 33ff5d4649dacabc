//! The rows of a list of workspaces, found without loading any (docs/reference/hosting.md).
//!
//! To build the operator's list, the caller takes some workspace names from the directory, and has their shards fill in
//! what they know. It reads the rest from the store, outside the shards' threads. The directory caches what was read,
//! which stays valid as long as the workspace's [`Version`] is unchanged.

pub use crate::weald::realm::figures::{Contents, RATE_WINDOW_MS, Sums};

use super::Tenants;
use super::meter::{TOTALS, totals_partition};
use crate::weald::ids::RealmIdx;
use crate::weald::realm::directory::Directory;
use crate::weald::realm::figures::{Cached, Version};
use crate::weald::realm::loads::{PAGE_BYTES, Pages};
use crate::weald::realm::meter::Totals;
use crate::weald::realm::records;
use crate::weald::realm::terms::{State, Terms};
use drover_storage::control::Names;
use drover_storage::{Done, Generation, Partition, RealmId, Store, StoreError, wait};
use drover_wire::weald::access::AccessSet;
use std::sync::mpsc;

/// The most workspaces that are read from the store at once. It is bounded because clients' reads wait behind them.
const READS_MAX: usize = 16;

/// Why a workspace's contents and usage cannot be shown in the operator's list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unlisted {
    /// The workspace has been removed, or an import has not finished it.
    Absent,
    /// This node does not serve the workspace.
    Elsewhere,
    /// One of the workspace's records cannot be read.
    Damaged,
}

/// One workspace in the operator's list. It is filled in from the cache, the workspace's shard and the store.
pub struct Row {
    /// The workspace.
    pub realm: RealmId,
    /// Why the workspace cannot be listed, if it cannot.
    pub unlisted: Option<Unlisted>,
    /// The workspace's bytes in and out per second. `None` if its shard has no usable earlier sample, and must be asked
    /// again after [`RATE_WINDOW_MS`].
    pub rates: Option<[u64; 2]>,
    cached: Option<Cached>,
    /// The counters by which the workspace's shard tells whether `cached` is still valid. `None` if no shard was asked.
    version: Option<Version>,
    pub(crate) contents: Option<Contents>,
    /// The workspace's usage totals as saved in the store, or the current ones if its shard knows them. `None` until
    /// either is known.
    saved: Option<Sums>,
    /// Usage that the workspace's shard has counted in memory, and that `saved` does not include.
    counted: Sums,
}

impl Row {
    fn new(realm: RealmId, cached: Option<Cached>) -> Self {
        Self {
            realm,
            unlisted: None,
            rates: Some([0; 2]),
            cached,
            version: None,
            contents: None,
            saved: None,
            counted: Sums::default(),
        }
    }

    /// The rows of the first `max` workspaces whose ids follow `after`.
    pub fn after(directory: &Directory, after: &RealmId, max: usize) -> Vec<Self> {
        directory.cached_after(after, max, |realm, cached| Self::new(realm.clone(), cached))
    }

    /// The row of one workspace.
    pub fn of(directory: &Directory, realm: RealmId) -> Self {
        let cached = directory.cached(&realm);
        Self::new(realm, cached)
    }

    /// Whether the row is waiting for [`Self::read`].
    pub fn is_unread(&self) -> bool {
        self.unlisted.is_none() && self.figures().is_none()
    }

    /// What the workspace holds, and what it has used.
    pub fn figures(&self) -> Option<(Contents, Sums)> {
        let saved = self.saved?;
        let sums = Sums {
            traffic_bytes: saved.traffic_bytes.saturating_add(self.counted.traffic_bytes),
            refusals: saved.refusals.saturating_add(self.counted.refusals),
        };
        Some((self.contents?, sums))
    }

    /// Notes the workspace's current version, and fills the row from the cache as far as that is still valid.
    ///
    /// A change of `generation` or `holds` invalidates the whole cache entry. A change of `loads` invalidates only the
    /// contents. The cached usage totals can then be stale only if this shard has saved newer ones, and in that case
    /// `Tenants::fill` overwrites them.
    pub(crate) fn has_version(&mut self, version: Version) {
        self.version = Some(version);
        if let Some(cached) = self.cached
            && (cached.version.generation, cached.version.holds) == (version.generation, version.holds)
        {
            self.saved = Some(cached.saved);
            self.contents = (cached.version == version).then_some(cached.contents);
        }
    }

    /// Reads from the store the contents and usage totals that neither the cache nor a shard has supplied. Blocks.
    ///
    /// # Errors
    /// When the store does not answer.
    pub fn read(rows: &mut [Self], store: &dyn Store, directory: &Directory) -> Result<(), StoreError> {
        let mut unread = Vec::from_iter(rows.iter_mut().filter(|row| row.is_unread()));
        for rows in unread.chunks_mut(READS_MAX) {
            // All reads of a chunk are begun before the first is waited for.
            let reads = Vec::from_iter(
                rows.iter()
                    .map(|row| begin_read(store, directory, row.realm.clone())),
            );

            for (row, end_read) in rows.iter_mut().zip(reads) {
                match end_read() {
                    Ok(Some((contents, saved))) => {
                        // Contents or usage totals that the row has already are kept.
                        row.contents.get_or_insert(contents);
                        row.saved.get_or_insert(saved);
                        // A row that no shard was asked about has no version by which to validate a cache entry.
                        if let Some(version) = row.version {
                            let cached = Cached {
                                version,
                                contents,
                                saved,
                            };
                            directory.cache(&row.realm, cached);
                        }
                    }
                    Ok(None) => row.unlisted = Some(Unlisted::Absent),
                    Err(StoreError::Damaged) => row.unlisted = Some(Unlisted::Damaged),
                    Err(error) => return Err(error),
                }
            }
        }
        Ok(())
    }
}

impl Tenants {
    /// Fills `row` with what this shard knows without loading the workspace: its traffic rates, its usage, and its
    /// contents if they were cached when it was unloaded.
    pub(crate) fn fill(&mut self, row: &mut Row, realm_idx: RealmIdx, generation: Generation, mono_ms: u64) {
        if let Some(tenant) = self.unloaded(realm_idx, generation) {
            row.contents = Some(Contents {
                state: tenant.state(),
                entries: tenant.report.entries.map(|entries| entries as u32),
                groups: tenant.report.groups as u32,
                log_bytes: tenant.report.log_bytes,
                media_bytes: tenant.media_bytes,
            });
        }

        let account = &mut self.accounts[realm_idx];
        let counted = &account.meter.counted;
        row.rates = account
            .rates
            .measure([counted.bytes_in, counted.bytes_out], mono_ms);
        match account.meter.totals(generation) {
            Some(totals) => row.saved = Some(Sums::of(&totals)),
            None => row.counted = Sums::of(counted),
        }
    }
}

/// Makes a request of the store, without waiting for its answer.
fn begin<T: Send + 'static>(ask: impl FnOnce(Done<T>)) -> PendingAnswer<T> {
    let (sender, receiver) = mpsc::sync_channel(1);
    ask(Box::new(move |result| drop(sender.send(result))));
    PendingAnswer(receiver)
}

/// Receives the store's answer to a request that has already been sent.
struct PendingAnswer<T>(mpsc::Receiver<Result<T, StoreError>>);

impl<T> PendingAnswer<T> {
    fn wait(self) -> Result<T, StoreError> {
        self.0.recv().unwrap_or(Err(StoreError::Unknown))
    }
}

/// Asks the store about a workspace. The returned function waits for the workspace's contents and usage totals, and
/// gives `None` if the workspace is [`Unlisted::Absent`].
fn begin_read(
    store: &dyn Store,
    directory: &Directory,
    realm: RealmId,
) -> impl FnOnce() -> Result<Option<(Contents, Sums)>, StoreError> {
    let main = Partition::main(realm.clone());
    let first = begin(|done| store.scan(main.clone(), Vec::new(), PAGE_BYTES, done));
    let log_bytes = begin(|done| store.usage(realm.clone(), done));
    let totals = begin(|done| store.get(totals_partition(&realm), TOTALS.to_vec(), done));
    // On a store that a cluster shares, the directory in memory is only a cache, so it cannot count the groups.
    let groups =
        (directory.is_shared()).then(|| begin(|done| store.names(Names::GroupsOf(realm.clone()), done)));

    move || {
        let mut page = first.wait()?;
        if page.is_empty() {
            // The embedded store's directory is complete, so there a listed workspace without records is damage.
            let is_damaged = !directory.is_shared() && directory.has_realm(&realm);
            return if is_damaged {
                Err(StoreError::Damaged)
            } else {
                Ok(None)
            };
        }

        let mut pages = Pages::default();
        let mut terms = Terms::default();
        let mut newest_set = None;
        loop {
            let has_more = pages.add(page)?;
            // `others` has the records that are not about media. Access sets sort by version, so the newest is last.
            for (key, value) in pages.others.drain(..) {
                match &key[..] {
                    records::UNFINISHED => return Ok(None), // an import has not finished writing the workspace
                    records::TERMS => terms = records::get(&value)?,
                    key if key.starts_with(records::SET) => newest_set = Some(value),
                    _ => {}
                }
            }
            if !has_more {
                break;
            }
            page = wait(|done| store.scan(main.clone(), pages.from.clone(), PAGE_BYTES, done))?;
        }

        // Do not decode the access set of a workspace that is being deleted, since its remaining records may be
        // inconsistent.
        let entries = match newest_set {
            Some(set) if terms.state != State::Deleting => {
                let set = AccessSet::decode(&set).map_err(|_| StoreError::Damaged)?;
                Some(set.entries.len() as u32)
            }
            _ => None,
        };
        let contents = Contents {
            state: terms.state,
            entries,
            groups: match groups {
                Some(groups) => groups.wait()?.len() as u32,
                None => directory.group_count(&realm) as u32,
            },
            log_bytes: log_bytes.wait()?,
            media_bytes: pages.ledger.bytes(),
        };
        let saved = Totals::stored(totals.wait()?)?;
        Ok(Some((contents, Sums::of(&saved))))
    }
}
