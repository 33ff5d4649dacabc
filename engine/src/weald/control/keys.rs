//! KEYS: publishes and fetches one-time key packages (docs/protocol/keys.md).
//!
//! Each device has a list of its package ids in the realm's state. The protocol calls it a shelf. The packages are in a
//! separate partition, so loading a realm reads none of them. A fetch first commits the removal of the ids from the
//! list, so no two fetches get the same package. They are put back if the read fails, if the response never reaches the
//! outbox, or if the peer is known to be gone by then.

use super::{Control, Notice};
use crate::core::Cause;
use crate::core::event::ConnId;
use crate::weald::connection::FetchedPackages;
use crate::weald::context::operation::{Commit, Requester};
use crate::weald::context::origin::Origin;
use crate::weald::context::{Context, Operation, Part};
use crate::weald::ids::RealmIdx;
use crate::weald::limits::{
    KEY_PACKAGE_BYTES_MAX, KEY_PACKAGE_LIFE_MS, KEY_PACKAGES_PER_DEVICE, KEYS_FETCH_MAX,
};
use crate::weald::message;
use crate::weald::realm::records::{PackageEntry, PackageList};
use crate::weald::realm::{Admission, Realm, records};
use crate::weald::refusal::{FrameTag, Refusal};
use bytes::Bytes;
use drover_media::time::WallTime;
use drover_storage::control::Write;
use drover_storage::{Partition, RealmId, StoreError};
use drover_wire::id::{Hash, PublicKey};
use drover_wire::weald::error::Code;
use drover_wire::weald::frame::{BytesListBuf, Frame, Keys};
use hashbrown::HashSet;
use std::sync::{Arc, Weak};

/// The hash under which a device's key packages and their list are stored.
pub(crate) fn hash_device(device: &PublicKey) -> Hash {
    Hash::of(&[&device.0])
}

pub(crate) fn packages_partition(realm: &RealmId) -> Partition {
    Partition::new(realm.clone(), "packages")
}

pub(crate) fn package_key(device_hash: &Hash, id: u64) -> Vec<u8> {
    records::key(&[], &[&device_hash.0, &id.to_be_bytes()])
}

/// The device's hash and the package's id in a [`package_key`].
pub(crate) fn split_package_key(key: &[u8]) -> Option<(Hash, u64)> {
    let (device_hash, id) = key.split_at_checked(Hash::LEN)?;
    Some((
        Hash::from_slice(device_hash)?,
        u64::from_be_bytes(id.try_into().ok()?),
    ))
}

fn stored_list(realm: &Realm, device_hash: &Hash) -> PackageList {
    realm.package_lists.get(device_hash).cloned().unwrap_or_default()
}

/// The key packages that unfinished KEYS fetches have taken. A fetch that fails puts its packages back on their
/// device's list.
#[derive(Default)]
pub(crate) struct TakenPackages(Vec<Weak<FetchedPackages>>);

impl TakenPackages {
    fn add(&mut self, taken: &Arc<FetchedPackages>) {
        self.0.retain(|taken| taken.strong_count() > 0);
        self.0.push(Arc::downgrade(taken));
    }

    /// The packages of a realm that unfinished fetches hold. They are on no list, but the collector must keep them.
    pub(crate) fn of_realm(&self, realm_idx: RealmIdx) -> HashSet<(Hash, u64)> {
        let mut packages = HashSet::new();
        for taken in self
            .0
            .iter()
            .filter_map(Weak::upgrade)
            .filter(|taken| taken.realm == realm_idx)
        {
            packages.extend(taken.entries.iter().map(|entry| (taken.device_hash, entry.id)));
        }
        packages
    }
}

/// Replaces a device's list of key packages in the store, then in memory, then calls `answer`.
fn commit_list(
    realm: &Realm,
    requester: Requester,
    device_hash: Hash,
    record: PackageList,
    cx: &mut Context<'_, Control>,
    answer: impl FnOnce(&mut Control, &mut Realm, &mut Context<'_, Control>) + Send + 'static,
) {
    // The commit is exempt from the workspace's limits. The list grows only by key packages that an earlier commit has
    // stored, and the limits were checked for that commit.
    let commit = Commit::writes(requester, vec![package_list_write(&device_hash, &record)]).exempt();
    cx.commit(realm.index, commit, move |control, realm, cx| {
        realm.package_lists.insert(device_hash, record);
        answer(control, realm, cx);
    });
}

/// Answers a fetch with the key packages that the store has read. If the read has failed, their ids are put back on
/// their device's list, so that they can be fetched again.
fn packages_read(
    conn: ConnId,
    taken: Arc<FetchedPackages>,
    values: Result<Vec<Option<Bytes>>, StoreError>,
    cx: &mut Context<'_, Control>,
) {
    match values {
        Ok(values) => {
            let packages: BytesListBuf = values.iter().flatten().map(|v| v.as_ref()).collect();
            let out = message::frame(&Frame::Keys(Keys::Bundles {
                packages: packages.as_list(),
            }));
            cx.tell(Notice::Packages(conn, out, taken));
        }
        Err(_) => {
            cx.tell(Notice::Unread(taken));
            cx.refuse(conn, Refusal::STORE_UNAVAILABLE);
        }
    }
}

/// Deletes fetched packages after their frame has been queued.
pub(crate) fn forget_packages(realm: &Realm, taken: &FetchedPackages, cx: &mut Context<'_, Control>) {
    let packages = taken.entries.iter().map(|e| (taken.device_hash, e.id)).collect();
    delete_packages(realm, packages, cx);
}

/// Deletes these key packages from the store. The caller has already taken them off their devices' lists.
pub(crate) fn delete_packages(realm: &Realm, packages: Vec<(Hash, u64)>, cx: &mut Context<'_, impl Part>) {
    let partition = packages_partition(&realm.id);
    let writes: Vec<Write> = packages
        .iter()
        .map(|(device_hash, id)| records::remove(package_key(device_hash, *id)))
        .collect();
    cx.discard(realm.index, partition, writes);
}

/// The write that stores a list. A list that has never held a package has no record.
pub(crate) fn package_list_write(device_hash: &Hash, record: &PackageList) -> Write {
    let key = records::key(records::PACKAGE_LIST, &[&device_hash.0]);
    if record.entries.is_empty() && record.next_id == 0 {
        records::remove(key)
    } else {
        records::put(key, record)
    }
}

/// The operation for a KEYS publish: stores a device's key packages, and then the device's list of their ids.
pub(crate) struct Publish {
    origin: Origin,
    device_hash: Hash,
    packages: Vec<Bytes>,
}

impl Publish {
    /// Checks the size and the number of the packages, which needs no state of the realm.
    pub(crate) fn checked(origin: Origin, device: &PublicKey, packages: Vec<Bytes>) -> Result<Self, Refusal> {
        if packages
            .iter()
            .any(|package| package.len() > KEY_PACKAGE_BYTES_MAX)
        {
            return Err(Refusal::number(
                Code::EnvelopeTooLarge,
                KEY_PACKAGE_BYTES_MAX as u64,
                Cause::KeyPackageTooLarge,
            ));
        }
        if packages.len() > KEY_PACKAGES_PER_DEVICE {
            return Err(Refusal::number(
                Code::SeatsExhausted,
                KEY_PACKAGES_PER_DEVICE as u64,
                Cause::KeyShelfFull,
            ));
        }
        Ok(Self {
            origin,
            device_hash: hash_device(device),
            packages,
        })
    }
}

impl Operation for Publish {
    type Part = Control;

    fn requester(&self) -> Requester {
        self.origin.into()
    }

    fn decide(self: Box<Self>, _: &mut Control, realm: &mut Realm, cx: &mut Context<'_, Control>) {
        let Self {
            origin,
            device_hash,
            packages,
        } = *self;

        let mut record = stored_list(realm, &device_hash);
        if record.live(cx.now.wall) + packages.len() > KEY_PACKAGES_PER_DEVICE {
            // The protocol uses this code for a full list too (docs/protocol/keys.md).
            let refusal = Refusal::number(
                Code::SeatsExhausted,
                KEY_PACKAGES_PER_DEVICE as u64,
                Cause::KeyShelfFull,
            );
            cx.refuse(origin.conn, refusal);
            return;
        }

        let answer = move |realm: &Realm, cx: &mut Context<'_, Control>| {
            let remaining = stored_list(realm, &device_hash).live(cx.now.wall) as u32;
            let out = message::frame(&Frame::Keys(Keys::Published { remaining }));
            cx.answer(origin.conn, out);
        };
        if packages.is_empty() {
            answer(realm, cx);
            return;
        }

        // The packages are stored first, and take effect with the commit of the list that names them.
        let ids = record.next_id..record.next_id + packages.len() as u64;
        let writes = ids
            .clone()
            .zip(packages)
            .map(|(id, package)| records::put_raw(package_key(&device_hash, id), package));
        let partition = packages_partition(&realm.id);
        let commit = Commit::writes(origin, writes.collect()).in_partition(partition);
        cx.commit(realm.index, commit, move |_, realm, cx| {
            let expires_ms = (cx.now.wall + KEY_PACKAGE_LIFE_MS).as_ms();
            record.next_id = ids.end;
            record
                .entries
                .extend(ids.map(|id| PackageEntry { id, expires_ms }));
            commit_list(
                realm,
                origin.into(),
                device_hash,
                record,
                cx,
                move |_, realm, cx| answer(realm, cx),
            );
        });
    }
}

/// The operation for a KEYS fetch: takes key packages off a device's list, and then reads them from the store.
pub(crate) struct Fetch {
    origin: Origin,
    device_hash: Hash,
    count: usize,
}

/// Refuses a fetch of no package or of too many.
pub(crate) fn check_count(keys: &Keys<'_>) -> Result<(), Refusal> {
    match keys {
        Keys::Fetch { count, .. } if !(1..=KEYS_FETCH_MAX).contains(count) => Err(Refusal::number(
            Code::EnvelopeTooLarge,
            u64::from(KEYS_FETCH_MAX),
            Cause::KeyFetchCountInvalid,
        )),
        _ => Ok(()),
    }
}

impl Fetch {
    /// Checks that `device` is in the access set or has a grant. Only then can its packages be fetched.
    pub(crate) fn checked(
        origin: Origin,
        realm: &Realm,
        device: &PublicKey,
        count: usize,
        wall: WallTime,
    ) -> Result<Self, Refusal> {
        match realm.admits(device, wall).0 {
            Admission::InSet | Admission::Provisional => Ok(Self {
                origin,
                device_hash: hash_device(device),
                count,
            }),
            _ => Err(Refusal::denied(Cause::KeyOwnerNotAMember)),
        }
    }
}

impl Operation for Fetch {
    type Part = Control;

    fn requester(&self) -> Requester {
        self.origin.into()
    }

    fn decide(self: Box<Self>, _: &mut Control, realm: &mut Realm, cx: &mut Context<'_, Control>) {
        let Self {
            origin,
            device_hash,
            count,
        } = *self;
        let mut record = stored_list(realm, &device_hash);
        // Expired packages stay on the list until the collector deletes them.
        let live = record
            .entries
            .extract_if(.., |entry| cx.now.wall < WallTime::from_ms(entry.expires_ms));
        let entries: Vec<PackageEntry> = live.take(count).collect();
        if entries.is_empty() {
            cx.note_declined(origin.conn, FrameTag::KEYS, Cause::NoKeyPackages);
            cx.answer(origin.conn, message::frame(&Frame::Keys(Keys::None)));
            return;
        }

        // The removal is committed before the packages are read, so that no two fetches get the same one.
        commit_list(
            realm,
            origin.into(),
            device_hash,
            record,
            cx,
            move |control, realm, cx| {
                let partition = packages_partition(&realm.id);
                let keys = entries
                    .iter()
                    .map(|entry| package_key(&device_hash, entry.id))
                    .collect();
                let taken = Arc::new(FetchedPackages {
                    realm: realm.index,
                    generation: realm.generation,
                    device_hash,
                    entries,
                });
                // The collector must keep these packages although they are on no list, since they may be put back.
                control.taken.add(&taken);
                cx.multi_get(partition, keys, move |_, values, cx| {
                    packages_read(origin.conn, taken, values, cx)
                });
            },
        );
    }
}

/// The operation that puts fetched key packages back on their list, because they never reached the client.
pub(crate) struct Restore(pub(crate) Arc<FetchedPackages>);

impl Operation for Restore {
    type Part = Control;

    fn requester(&self) -> Requester {
        Requester::Background
    }

    fn decide(self: Box<Self>, _: &mut Control, realm: &mut Realm, cx: &mut Context<'_, Control>) {
        let device_hash = self.0.device_hash;
        let wall = cx.now.wall;

        let mut record = stored_list(realm, &device_hash);
        let mut expired = Vec::new();
        for &PackageEntry { id, expires_ms } in &self.0.entries {
            // The remaining lifetime is rounded down to whole seconds.
            match WallTime::from_ms(expires_ms).ms_since(wall) / 1000 {
                0 => expired.push((device_hash, id)),
                left_s => record.entries.push(PackageEntry {
                    id,
                    expires_ms: (wall + left_s * 1000).as_ms(),
                }),
            }
        }

        if !expired.is_empty() {
            delete_packages(realm, expired, cx);
        }
        commit_list(
            realm,
            Requester::Background,
            device_hash,
            record,
            cx,
            |_, _, _| {},
        );
    }
}
