//! Reads from the store what the rows still lack. It waits for the store, so no shard may call it.

use super::{Contents, Row, Sums, Unlisted};
use crate::weald::realm::chain::device_count;
use crate::weald::realm::directory::Directory;
use crate::weald::realm::figures::Cached;
use crate::weald::realm::loads::{PAGE_BYTES, Pages};
use crate::weald::realm::meter::Totals;
use crate::weald::realm::records;
use crate::weald::realm::tenant_policy::{State, TenantPolicy};
use crate::weald::tenant::meter::{TOTALS, totals_partition};
use drover_storage::control::Names;
use drover_storage::{Done, Partition, RealmId, Store, StoreError, wait};
use drover_wire::weald::access::AccessSet;
use std::sync::mpsc;

/// The most workspaces that are read from the store at once. It is bounded because clients' reads wait behind them.
const READS_MAX: usize = 16;

impl Row {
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
        let mut tenant_policy = TenantPolicy::default();
        let mut newest_set = None;
        loop {
            let has_more = pages.add(page)?;
            // `others` has the records that are not about media. Access sets sort by version, so the newest is last.
            for (key, value) in pages.others.drain(..) {
                match &key[..] {
                    records::UNFINISHED => return Ok(None), // an import has not finished writing the workspace
                    records::TENANT_POLICY => tenant_policy = records::get(&value)?,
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
        let set = match newest_set {
            Some(set) if tenant_policy.state != State::Deleting => {
                Some(AccessSet::decode(&set).map_err(|_| StoreError::Damaged)?)
            }
            _ => None,
        };
        let contents = Contents {
            state: tenant_policy.state,
            entries: set.as_ref().map(|set| set.entries.len() as u32),
            devices: set.as_ref().map_or(0, device_count) as u32,
            groups: match groups {
                Some(groups) => groups.wait()?.len() as u32,
                None => directory.group_count(&realm) as u32,
            },
            log_bytes: log_bytes.wait()?,
            media_bytes: pages.ledger.bytes(),
            control_bytes: None,
            limits: tenant_policy.limits(pages.ledger.limit_override),
        };
        let saved = Totals::stored(totals.wait()?)?;
        Ok(Some((contents, Sums::of(&saved))))
    }
}
