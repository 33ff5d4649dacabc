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
use drover_engine::weald::transfer::FIRST_SEQ;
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
    /// The workspace's last import before this deletion. The bills of release 0.13.0 and earlier lack it.
    last_import: Option<LastImport>,
}

/// Identifies the import that last wrote a workspace, by the record `FIRST_SEQ`, which each import raises. A restored
/// workspace has its old id, so only this tells its deletions apart.
#[derive(Clone, Copy, PartialEq, PartialOrd, Serialize, Deserialize)]
pub(super) struct LastImport(u64);

impl LastImport {
    /// The workspace was never imported, or its removal has cleared the record.
    const NONE: Self = Self(0);

    pub(super) fn read(store: &dyn Store, realm: &RealmId) -> Result<Self, StoreError> {
        let record = wait(|done| store.get(Partition::main(realm.clone()), FIRST_SEQ.into(), done))?;
        let first_seq = record.and_then(|record| record.first_chunk().copied());
        Ok(first_seq.map_or(Self::NONE, |bytes| Self(u64::from_be_bytes(bytes))))
    }
}

impl Bill {
    /// Whether this is the bill of the deletion that is under way, and not that of an earlier one under the same name.
    /// `document` and `last_import` are those of the workspace that is being deleted.
    fn is_current(&self, document: &Value, last_import: LastImport) -> bool {
        // An erased workspace can only be here because it was restored.
        let was_erased = !self.document["erased"].is_null();
        let was_imported = self.last_import.is_some_and(|billed| last_import > billed);
        self.document["id"] == document["id"] && !was_erased && !was_imported
    }

    /// The document, with the workspace's name put back.
    fn into_document(mut self, realm: &RealmId) -> Value {
        if let Value::Object(fields) = &mut self.document {
            fields.insert("name".into(), inspect::name(realm).into());
        }
        self.document
    }
}

pub(super) fn bills_partition(realm: &RealmId) -> Partition {
    Partition::new(placeholder(realm), BILLS)
}

fn unexpired(record: &[u8], now_ms: u64) -> Option<Bill> {
    let bill: Bill = serde_json::from_slice(record).ok()?;
    (now_ms < bill.expires_ms).then_some(bill)
}

fn read(store: &dyn Store, realm: &RealmId) -> Result<Option<Bill>, StoreError> {
    let record = wait(|done| store.get(bills_partition(realm), realm_key(realm).name, done))?;
    Ok(record.and_then(|record| unexpired(&record, now_ms())))
}

/// The final JSON document, with the usage totals, of the workspace that was most recently deleted under this name.
/// `None` if there is none or it has expired.
pub(super) fn find(store: &dyn Store, realm: &RealmId) -> Result<Option<Value>, StoreError> {
    Ok(read(store, realm)?.map(|bill| bill.into_document(realm)))
}

/// Stores the last bill of a workspace that is being deleted, and returns it. If one is already stored for this
/// deletion, that one is kept and returned, since the removal clears the records from which a new one would be built.
pub(super) fn keep(store: &dyn Store, tenant: &Tenant, last_import: LastImport) -> Result<Value, StoreError> {
    let realm = &tenant.report.realm;
    let document = inspect::document(tenant);
    let now_ms = now_ms();
    if let Some(kept) = read(store, realm)?.filter(|kept| kept.is_current(&document, last_import)) {
        return Ok(kept.into_document(realm));
    }

    let mut bill = Bill {
        expires_ms: now_ms + KEPT_MS,
        document: document.clone(),
        last_import: Some(last_import),
    };
    // The deleted workspace's name is not stored.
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

    #[test]
    fn a_bill_is_current_until_its_workspace_is_restored() {
        let workspace = serde_json::json!({ "id": "a" });
        for (fields, last_import, is_current) in [
            (r#""document":{"id":"a"},"last_import":0"#, 0, true),
            (r#""document":{"id":"b"},"last_import":0"#, 0, false),
            (r#""document":{"id":"a"},"last_import":0"#, 5, false),
            (r#""document":{"id":"a"},"last_import":5"#, 5, true),
            (r#""document":{"id":"a"},"last_import":5"#, 6, false),
            // The removal was interrupted after it had cleared the record.
            (r#""document":{"id":"a"},"last_import":5"#, 0, true),
            // An unfinished import of an older archive is given up.
            (r#""document":{"id":"a"},"last_import":5"#, 4, true),
            // The clock was set back before the restore.
            (r#""document":{"id":"a","erased":1},"last_import":5"#, 4, false),
            // Release 0.13.0 has begun the removal.
            (r#""document":{"id":"a"}"#, 5, true),
            (r#""document":{"id":"a","erased":1}"#, 5, false),
        ] {
            let record = format!(r#"{{"expires_ms":10,{fields}}}"#);
            let bill = unexpired(record.as_bytes(), 0).unwrap();
            let found = bill.is_current(&workspace, LastImport(last_import));
            assert_eq!(found, is_current, "{fields} after import {last_import}");
        }
    }
}
