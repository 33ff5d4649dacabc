//! Keeps the last *bill* of a deleted workspace: the JSON document that the operator's routes show for it, with its
//! final usage totals. A repeated DELETE request therefore still gets those totals (docs/reference/hosting.md).
//!
//! The documents are control records of the *placeholder*, the realm that takes over a deleted workspace's group ids.
//! The placeholder is in the workspace's slot, so the same node owns both. A record's key is a hash, and its value
//! lacks the workspace's name. Expired records are removed when the next bill of their slot is written. Every function
//! here blocks.

use crate::protocols::weald::inspect;
use crate::protocols::weald::workspace::{hex, now_ms};
use drover_engine::weald::bootstrap::realm_key;
use drover_engine::weald::removal::{DELETING, REMOVED, placeholder};
use drover_engine::weald::tenant::{Tenant, stored_id};
use drover_storage::control::{Check, ControlBatch, DirectoryKey, DirectoryKind, Outcome, Write};
use drover_storage::{Generation, Partition, RealmId, Store, StoreError, wait};
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// How long a deleted workspace's last bill is kept: 35 days, so that a monthly job finds it.
pub(super) const KEPT_MS: u64 = 35 * 86_400_000;
/// How many bytes of a slot's earlier bills are searched for expired ones each time that a bill is stored.
const SCAN_BYTES_MAX: usize = 64 << 10;
/// The name of a placeholder's partition of bills.
const BILLS: &str = "bills";
/// How many of the placeholders' partitions are listed at once.
const LISTED_PARTITIONS: usize = 256;

#[derive(Serialize, Deserialize)]
struct Bill {
    expires_ms: u64,
    document: Value,
}

pub(super) fn bills_partition(realm: &RealmId) -> Partition {
    Partition::new(placeholder(realm), BILLS)
}

fn unexpired(record: &[u8], now_ms: u64) -> Option<Value> {
    let bill: Bill = serde_json::from_slice(record).ok()?;
    (now_ms < bill.expires_ms).then_some(bill.document)
}

/// The final JSON document, with the usage totals, of the workspace that was most recently deleted under this name.
/// `None` if there is none or it has expired.
pub(super) fn find(store: &dyn Store, realm: &RealmId) -> Result<Option<Value>, StoreError> {
    let record = wait(|done| store.get(bills_partition(realm), realm_key(realm).name, done))?;
    let mut document = record.and_then(|record| unexpired(&record, now_ms()));
    if let Some(Value::Object(fields)) = &mut document {
        fields.insert("name".into(), inspect::name(realm).into());
    }
    Ok(document)
}

/// Stores the last bill of a workspace that is being deleted, and returns it. If one is already stored for this
/// workspace, that one is kept and returned, since the removal clears the records from which a new one would be built.
pub(super) fn keep(store: &dyn Store, tenant: &Tenant) -> Result<Value, StoreError> {
    let realm = &tenant.report.realm;
    let document = inspect::document(tenant);
    let now_ms = now_ms();
    // A bill with another id is that of an earlier workspace of the same name, and is replaced. So is one that is
    // erased, since its workspace can only be here because it was restored.
    let is_current = |kept: &Value| kept["id"] == document["id"] && kept["erased"].is_null();
    if let Some(kept) = find(store, realm)?.filter(is_current) {
        return Ok(kept);
    }

    let mut bill = Bill {
        expires_ms: now_ms + KEPT_MS,
        document: document.clone(),
    };
    // The deleted workspace's name is not stored. `find` puts it back.
    bill.document["name"] = Value::Null;

    // Look for expired documents of other deleted workspaces, and remove them in the commit that stores this one.
    let name_hash = realm_key(realm).name;
    let mut batch = ControlBatch::default();
    let from_start = Vec::new();
    let earlier = wait(|done| store.scan(bills_partition(realm), from_start, SCAN_BYTES_MAX, done))?;
    for (other, record) in earlier {
        if other != name_hash && unexpired(&record, now_ms).is_none() {
            batch.checks.push(Check::Equals(other.clone(), record));
            batch.writes.push(Write {
                key: other,
                value: None,
            });
        }
    }

    let record = serde_json::to_vec(&bill).or(Err(StoreError::NotCommitted))?;
    batch.writes.push(Write {
        key: name_hash,
        value: Some(record.into()),
    });
    match wait(|done| store.commit(bills_partition(realm), tenant.generation, batch, done))? {
        Outcome::Applied => Ok(document),
        Outcome::Refused => Err(StoreError::NotCommitted),
    }
}

/// Writes the present time as `erased` into each bill that lacks it, if its workspace is gone and `is_covered` says that
/// an erasure pass has followed the removal. `is_covered` gets the workspace's key in the directory.
pub(super) fn note_erased(
    store: &dyn Store,
    is_covered: &dyn Fn(&DirectoryKey) -> bool,
) -> Result<(), StoreError> {
    let mut after = None;
    loop {
        let page = wait(|done| store.partitions(REMOVED.to_owned(), after, LISTED_PARTITIONS, done))?;
        for partition in page.iter().filter(|partition| partition.part == BILLS) {
            for (name_hash, record) in wait(|done| store.load(partition.clone(), done))? {
                let Ok(mut bill) = serde_json::from_slice::<Bill>(&record) else {
                    continue;
                };
                let key = DirectoryKey {
                    kind: DirectoryKind::Realm,
                    name: name_hash.clone(),
                };
                // `is_covered` comes last, so that it knows of any removal that the directory shows to have ended.
                let is_due = bill.document.is_object()
                    && bill.document["erased"].is_null()
                    && is_gone(store, &key, &bill.document)?
                    && is_covered(&key);
                if !is_due {
                    continue;
                }

                bill.document["erased"] = now_ms().into();
                let noted = serde_json::to_vec(&bill).or(Err(StoreError::NotCommitted))?;
                let batch = ControlBatch {
                    checks: vec![Check::Equals(name_hash.clone(), record)],
                    writes: vec![Write {
                        key: name_hash,
                        value: Some(noted.into()),
                    }],
                    ..ControlBatch::default()
                };
                // The check fails only if the bill has just been noted or replaced. Only the embedded store has passes,
                // and that has one generation.
                wait(|done| store.commit(partition.clone(), Generation::FIRST, batch, done))?;
            }
        }

        // A page that is not full ends the listing.
        after = page.get(LISTED_PARTITIONS - 1).cloned();
        if after.is_none() {
            return Ok(());
        }
    }
}

/// Whether the workspace of a bill's `document` is removed, and has not been restored. Its name may have passed on.
fn is_gone(store: &dyn Store, key: &DirectoryKey, document: &Value) -> Result<bool, StoreError> {
    match wait(|done| store.lookup(vec![key.clone()], done))?
        .pop()
        .flatten()
    {
        None => Ok(true),
        Some(entry) if entry.value == DELETING => Ok(false),
        Some(entry) => {
            let id = stored_id(store, &entry.realm)?;
            Ok(id.is_some_and(|id| document["id"] != hex(&id)))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bill_is_kept_until_it_expires() {
        let record = br#"{"expires_ms":10,"document":{}}"#;
        assert!(unexpired(record, 9).is_some() && unexpired(record, 10).is_none());
    }
}
