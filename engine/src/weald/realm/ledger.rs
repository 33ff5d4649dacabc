//! The *ledger*: the records of a workspace's media objects and multipart uploads. They are in the main partition, so a
//! manifest and the claims on the objects that it lists are one commit. Usage is derived from the records and therefore
//! always matches them.

use super::records;
use crate::core::Cause;
use crate::core::budget::Minute;
use crate::weald::ids::workspace_name;
use crate::weald::limits::DAY_MS;
use crate::weald::refusal::Refusal;
use drover_media::time::WallTime;
use drover_storage::StoreError;
use drover_storage::blob::{URL_LIFETIME_S, UploadId};
use drover_storage::control::Write;
use drover_wire::id::{GroupId, Hash};
use drover_wire::weald::error::Code;
use minicbor::{Decode, Encode};
use std::collections::BTreeMap;

pub(crate) const OBJECT: &[u8] = b"object/";
const UPLOAD: &[u8] = b"upload/";
/// The key prefix of the `Mark` records, each of which says that an object is being deleted.
const MARK: &[u8] = b"deleting/";
/// The key of the operator's limit on media, which overrides the setting.
pub(crate) const QUOTA: &[u8] = b"quota";

/// The key prefixes of the media records in a partition. An export may read these records after the workspace's other
/// records. No media record depends on another, and a claim is committed no later than its manifest, so a later read
/// misses no claim of an exported manifest.
pub fn ledger_prefixes(partition: &drover_storage::Partition) -> &'static [&'static [u8]] {
    if workspace_name(&partition.realm.0).is_some() && partition.part.is_empty() {
        &[OBJECT, UPLOAD]
    } else {
        &[]
    }
}

/// Identifies an object in its workspace.
pub(crate) type Key = (GroupId, Hash);

/// The lowest key that an object of the group can have.
pub(crate) fn first_key(group: GroupId) -> Key {
    (group, Hash([0; 32]))
}

/// The highest key that an object of the group can have.
pub(crate) fn last_key(group: GroupId) -> Key {
    (group, Hash([0xff; 32]))
}

/// An object's record: a reservation at first, and a claim once a manifest lists the object.
#[derive(Clone, Copy, Debug, Encode, Decode)]
pub(crate) struct Object {
    #[n(0)]
    pub(crate) bytes: u64,
    /// The time of the latest Put, which starts the grace period of an unclaimed object.
    #[n(1)]
    pub(crate) last_put_ms: u64,
    /// When the object's latest upload URL expires. Even after that, the object counts against the quota until it is
    /// deleted.
    #[n(2)]
    pub(crate) expires_ms: u64,
    #[n(3)]
    pub(crate) claimed_ms: Option<u64>,
    /// The id of the object's latest multipart upload.
    #[cbor(n(4), with = "minicbor::bytes")]
    pub(crate) upload: Option<[u8; 16]>,
    /// Whether the object store had the object, with this length, when it was claimed. A client may claim what it never
    /// uploads. `None` if the object is only reserved, or if its claim was recorded by an earlier release or imported
    /// from another relay.
    #[n(5)]
    pub(crate) was_stored: Option<bool>,
}

impl Object {
    pub(crate) fn record_key((group, hash): Key) -> Vec<u8> {
        records::key(OBJECT, &[&group.0, &hash.0])
    }

    pub(crate) fn record(&self, key: Key) -> Write {
        records::put(Self::record_key(key), self)
    }
}

/// The record of an object that is imported from another relay. Each Put renewed the reservation there, so the time of
/// the last Put is derived from `expires_ms`.
pub(crate) fn imported_object(
    key: (GroupId, Hash),
    bytes: u64,
    expires_ms: u64,
    claimed_ms: Option<u64>,
) -> Write {
    let object = Object {
        bytes,
        last_put_ms: expires_ms.saturating_sub(LIFETIME_MS),
        expires_ms,
        claimed_ms,
        upload: None,
        was_stored: None,
    };
    object.record(key)
}

/// Records that an object is being deleted; see [`deletion`](crate::weald::objects::blob::deletion). Only a relay on
/// a shared store makes marks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct Mark {
    /// When the object may be uploaded or claimed again. `None` until the object is known to be gone.
    #[n(0)]
    until_ms: Option<u64>,
}

impl Mark {
    pub(crate) const UNFINISHED: Self = Self { until_ms: None };

    pub(crate) fn until(wall: WallTime) -> Self {
        Self {
            until_ms: Some(wall.as_ms()),
        }
    }

    pub(crate) fn has_expired(self, wall: WallTime) -> bool {
        self.until_ms
            .is_some_and(|until_ms| wall >= WallTime::from_ms(until_ms))
    }

    pub(crate) fn record_key((group, hash): Key) -> Vec<u8> {
        records::key(MARK, &[&group.0, &hash.0])
    }

    pub(crate) fn record(self, key: Key) -> Write {
        records::put(Self::record_key(key), &self)
    }
}

fn parse_key(bytes: &[u8]) -> Result<Key, StoreError> {
    match bytes.as_chunks() {
        (&[group, hash], []) => Ok((GroupId(group), Hash(hash))),
        _ => Err(StoreError::Damaged),
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub(crate) enum UploadState {
    #[n(0)]
    Open,
    #[n(1)]
    Completed,
    #[n(2)]
    Aborted,
}

/// A multipart upload. After its end it is kept until a day past its expiry, so that a repeated request gets the same
/// answer.
#[derive(Clone, Debug, Encode, Decode)]
pub(crate) struct Upload {
    #[cbor(n(0), with = "minicbor::bytes")]
    group: [u8; 32],
    #[cbor(n(1), with = "minicbor::bytes")]
    hash: [u8; 32],
    #[n(2)]
    pub(crate) expires_ms: u64,
    #[n(3)]
    pub(crate) state: UploadState,
    /// The length of each part that was given a URL. Emptied once the URLs have expired and the parts are deleted.
    #[n(4)]
    pub(crate) parts: BTreeMap<u32, u64>,
}

impl Upload {
    pub(crate) fn new((group, hash): Key) -> Self {
        Self {
            group: group.0,
            hash: hash.0,
            expires_ms: 0,
            state: UploadState::Open,
            parts: BTreeMap::new(),
        }
    }

    pub(crate) fn object(&self) -> Key {
        (GroupId(self.group), Hash(self.hash))
    }

    pub(crate) fn record_key(id: UploadId) -> Vec<u8> {
        records::key(UPLOAD, &[&id.0])
    }

    pub(crate) fn record(&self, id: UploadId) -> Write {
        records::put(Self::record_key(id), self)
    }
}

/// A workspace's media bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Usage {
    /// Bytes of claimed objects.
    pub stored_bytes: u64,
    /// Bytes of reservations, including expired ones.
    pub reserved_bytes: u64,
}

/// A workspace's media records in memory.
#[derive(Debug, Default)]
pub(crate) struct Ledger {
    pub(crate) objects: BTreeMap<Key, Object>,
    pub(crate) uploads: BTreeMap<UploadId, Upload>,
    pub(crate) marks: BTreeMap<Key, Mark>,
    pub(crate) usage: Usage,
    /// The operator's limit for this workspace, if there is one. `Some(None)` means that it is unlimited.
    pub(crate) limit_override: Option<Option<u64>>,
}

impl Ledger {
    /// The prefix of a multipart upload's key, before its id.
    pub(crate) const UPLOAD: &[u8] = UPLOAD;

    /// The write that sets the workspace's own limit on media bytes. With `None`, the relay's default applies again.
    pub(crate) fn limit_record(bytes: Option<u64>) -> Write {
        match bytes {
            Some(_) => records::put(QUOTA.to_vec(), &bytes),
            None => records::remove(QUOTA.to_vec()),
        }
    }

    /// Applies a record that was loaded, written or (`None`) deleted. Returns whether it is one of the ledger's: an
    /// object, a multipart upload, the mark on an object that is being deleted, or the quota.
    pub(crate) fn apply(&mut self, key: &[u8], value: Option<&[u8]>) -> Result<bool, StoreError> {
        if let Some(key) = key.strip_prefix(OBJECT) {
            let key = parse_key(key)?;
            let old = match value.map(records::get).transpose()? {
                Some(new) => {
                    self.count(new, u64::saturating_add);
                    self.objects.insert(key, new)
                }
                None => self.objects.remove(&key),
            };
            if let Some(old) = old {
                self.count(old, u64::saturating_sub);
            }
        } else if let Some(id) = key.strip_prefix(UPLOAD) {
            let id = UploadId(id.try_into().map_err(|_| StoreError::Damaged)?);
            match value {
                Some(value) => self.uploads.insert(id, records::get(value)?),
                None => self.uploads.remove(&id),
            };
        } else if let Some(key) = key.strip_prefix(MARK) {
            match value {
                Some(value) => self.marks.insert(parse_key(key)?, records::get(value)?),
                None => self.marks.remove(&parse_key(key)?),
            };
        } else if key == QUOTA {
            self.limit_override = value.map(records::get).transpose()?;
        } else {
            return Ok(false);
        }
        Ok(true)
    }

    /// The bytes that count against the media quota: all objects, claimed or reserved, and the parts of multipart
    /// uploads that were aborted or no longer belong to an object.
    pub(crate) fn bytes(&self) -> u64 {
        // A part's URL stays valid after its multipart upload has ended, so the part counts against the quota until the
        // collector has deleted it.
        let is_loose = |(id, upload): &(&UploadId, &Upload)| {
            let is_detached = || {
                let object = self.objects.get(&upload.object());
                object.is_none_or(|object| object.upload != Some(id.0))
            };
            !upload.parts.is_empty() && (upload.state == UploadState::Aborted || is_detached())
        };
        let loose = self.uploads.iter().filter(is_loose);
        let loose: u64 = loose.flat_map(|(_, upload)| upload.parts.values()).sum();

        self.usage.stored_bytes + self.usage.reserved_bytes + loose
    }

    /// Applies writes that are durable.
    pub(crate) fn committed(&mut self, writes: &[Write]) {
        for write in writes {
            if self.apply(&write.key, write.value.as_deref()) != Ok(true) {
                crate::core::invariant::violated("a media record that cannot be read back");
            }
        }
    }

    /// Applies `change`, an addition or a subtraction of the object's size, to the stored bytes if the object is
    /// claimed, and otherwise to the reserved bytes.
    fn count(&mut self, object: Object, change: fn(u64, u64) -> u64) {
        let sum = match object.claimed_ms {
            Some(_) => &mut self.usage.stored_bytes,
            None => &mut self.usage.reserved_bytes,
        };
        *sum = change(*sum, object.bytes);
    }

    pub(crate) fn limit(&self, configured: Option<u64>) -> Option<u64> {
        self.limit_override.unwrap_or(configured)
    }

    /// Whether the quota has room for the object `key` at a size of `bytes`. An object that does not grow always fits,
    /// even if the workspace is over its limit.
    pub(crate) fn has_room(&self, key: Key, bytes: u64, limit: u64) -> bool {
        let more = bytes.saturating_sub(self.objects.get(&key).map_or(0, |own| own.bytes));
        more == 0 || self.bytes() + more <= limit
    }

    /// The bytes of the unclaimed objects whose upload URL is still valid. Some of them may have arrived already.
    pub(crate) fn uploadable_bytes(&self, wall: WallTime) -> u64 {
        let is_uploadable =
            |object: &&Object| object.claimed_ms.is_none() && wall <= WallTime::from_ms(object.expires_ms);
        self.objects
            .values()
            .filter(is_uploadable)
            .map(|object| object.bytes)
            .sum()
    }

    /// Whether any object of the group has a record.
    pub(crate) fn has_objects_in(&self, group: GroupId) -> bool {
        let mut records = self.objects.range(first_key(group)..=last_key(group));
        records.next().is_some()
    }

    /// The object's record, if no retention manifest has claimed the object yet.
    pub(crate) fn reservation(&self, key: Key) -> Option<Object> {
        self.objects
            .get(&key)
            .filter(|object| object.claimed_ms.is_none())
            .copied()
    }

    /// The object's latest multipart upload, if that is still open.
    pub(crate) fn open_upload(&self, object: &Object) -> Option<(UploadId, &Upload)> {
        let id = UploadId(object.upload?);
        let upload = self.uploads.get(&id)?;
        (upload.state == UploadState::Open).then_some((id, upload))
    }
}

/// The most BLOB requests per device and clock minute. A request to abort a multipart upload is not counted here: it
/// shares the device's rate limit for retention requests.
const REQUESTS_PER_MINUTE: u64 = 50;

/// Bytes a device may request for download per UTC day.
const DOWNLOAD_BYTES_PER_DAY: u64 = 5_000_000_000;

/// How long a reservation or a multipart upload lasts after the latest Put or Part request for which an upload URL was
/// issued.
pub(crate) const LIFETIME_MS: u64 = URL_LIFETIME_S * 1000;

/// A device's media budgets.
#[derive(Debug, Default)]
pub(crate) struct Budget {
    requests: Minute,
    day: u64,
    downloaded_bytes: u64,
}

impl Budget {
    pub(crate) fn request(&mut self, wall: WallTime) -> Result<(), Refusal> {
        Self::require(
            self.requests.fits(wall, 1, REQUESTS_PER_MINUTE),
            Cause::ObjectRequestRate,
        )?;
        self.requests.add(wall, 1);
        Ok(())
    }

    pub(crate) fn download(&mut self, wall: WallTime, bytes: u64) -> Result<(), Refusal> {
        let today = wall.as_ms() / DAY_MS;
        if self.day != today {
            self.day = today;
            self.downloaded_bytes = 0;
        }

        Self::require(
            bytes <= DOWNLOAD_BYTES_PER_DAY - self.downloaded_bytes,
            Cause::DownloadLimit,
        )?;
        self.downloaded_bytes += bytes;
        Ok(())
    }

    fn require(fits: bool, cause: Cause) -> Result<(), Refusal> {
        if fits {
            Ok(())
        } else {
            Err(Refusal::plain(Code::RateLimited, cause).after(60))
        }
    }
}
