//! The manifest, in a partition of the control store: which segments are sealed or removed, and each realm's usage at the
//! last sealing. Each change is one control commit, including a compaction's switch from old segments to new.

use super::format::FieldReader;
use super::manifest_store::ManifestStore;
use super::timeline;
use crate::control::{ControlBatch, Outcome, Write};
use crate::{RealmId, Records, StoreError, wait};
use bytes::Bytes;
use std::collections::{BTreeMap, HashMap};
use std::time::{SystemTime, UNIX_EPOCH};

/// The manifest's partition. It cannot collide with a workspace, whose name begins with `ws:`.
pub(crate) const PARTITION: &str = "drover:log";
const SEGMENT: &[u8] = b"segment/";
const USAGE: &[u8] = b"usage/";
const WRITER: &[u8] = b"writer/";
/// Key of the cursor from which an interrupted import into this log resumes.
const MIGRATED: &[u8] = b"migrated";
/// Key of the lowest sequence number for new envelopes. It is set in a store that was repaired or copied from another
/// one, and must not reuse numbers that the original has assigned.
const FIRST_SEQ: &[u8] = b"first-seq";
/// Key that marks a repaired or copied store until it is first opened.
const COPIED: &[u8] = b"copied";

/// How many sequence numbers a repaired or copied store skips if the number that `beyond` derives from the clock is too
/// low. No log can have held this many records, so the skip passes every number that the original has used.
const SKIPPED_SEQS: u64 = 1 << 32;
/// A copy of a store, such as a restored backup, numbers new envelopes from the Unix time in milliseconds times this
/// factor. No stream can use this many numbers in one millisecond, so the copy starts above the original's numbers.
const SEQS_PER_MS: u64 = 1 << 10;

/// The first sequence number for new envelopes in a repaired or copied store that is first opened at `now`.
///
/// It derives from the time, so it exceeds every number assigned earlier by the original or by another copy. `first` is
/// the original's `Store::first_seq`, which may be an earlier result of this function. If the clock is so far behind
/// that the derived number is too low, a fixed distance is added to `first` instead.
pub fn beyond(first: u64, now: SystemTime) -> u64 {
    let now_ms = now
        .duration_since(UNIX_EPOCH)
        .map_or(0, |since| since.as_millis() as u64);
    let by_time = now_ms.saturating_mul(SEQS_PER_MS);
    if by_time > first.max(SKIPPED_SEQS) {
        by_time
    } else {
        first.saturating_add(SKIPPED_SEQS)
    }
}

/// When a store or a workspace with this first sequence number was restored, repaired or copied, in Unix milliseconds.
/// It is the inverse of [`first_seq_of_copy`](crate::first_seq_of_copy), and 0 for an original.
///
/// If the clock was behind an earlier copy's time, the result is about 70 minutes after that time.
pub fn copied_at_ms(first_seq: u64) -> u64 {
    first_seq / SEQS_PER_MS
}

/// Special writer number for segments produced by an import or a compaction.
pub(crate) const REWRITTEN: u64 = u32::MAX as u64;

/// A realm's usage (the bytes that count against its storage quota) as of one commit.
#[derive(Clone, Copy, Default)]
pub(crate) struct Usage {
    /// The number of the commit that set the usage.
    pub(crate) lsn: u64,
    pub(crate) bytes: u64,
}

impl Usage {
    /// Takes the value that commit `lsn` has set, unless the present value is from a later commit.
    pub(crate) fn update(&mut self, lsn: u64, bytes: u64) {
        if self.lsn <= lsn {
            *self = Self { lsn, bytes };
        }
    }
}

/// A segment's state in the manifest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum State {
    /// The segment is complete. Its index may need rebuilding.
    Sealed {
        /// The writer's number, or [`REWRITTEN`].
        writer: u64,
        salt: u64,
        length: u64,
        last_lsn: u64,
    },
    /// The segment's records were moved or deleted. Its files may still exist.
    Removed,
}

impl State {
    /// Whether an import or a compaction produced the segment.
    pub(crate) fn is_rewritten(&self) -> bool {
        matches!(
            self,
            Self::Sealed {
                writer: REWRITTEN,
                ..
            }
        )
    }

    fn encode(self) -> Bytes {
        let Self::Sealed {
            writer,
            salt,
            length,
            last_lsn,
        } = self
        else {
            return Bytes::from_static(&[0]);
        };
        let mut bytes = vec![1];
        for number in [writer, salt, length, last_lsn] {
            bytes.extend_from_slice(&number.to_le_bytes());
        }
        bytes.into()
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let mut rest = FieldReader(bytes);
        match rest.array()? {
            [0] => rest.0.is_empty().then_some(Self::Removed),
            [1] => {
                let sealed = Self::Sealed {
                    writer: rest.u64()?,
                    salt: rest.u64()?,
                    length: rest.u64()?,
                    last_lsn: rest.u64()?,
                };
                rest.0.is_empty().then_some(sealed)
            }
            _ => None,
        }
    }
}

fn partition() -> RealmId {
    RealmId(PARTITION.into())
}

fn segment_key(number: u64) -> Vec<u8> {
    [SEGMENT, &number.to_be_bytes()].concat()
}

fn usage_key(realm: &RealmId) -> Vec<u8> {
    [USAGE, realm.0.as_bytes()].concat()
}

fn encode_pair(a: u64, b: u64) -> Bytes {
    [a.to_le_bytes(), b.to_le_bytes()].concat().into()
}

/// An atomic change to the manifest.
#[derive(Default)]
pub(crate) struct Change(Vec<Write>);

impl Change {
    pub(crate) fn set(&mut self, number: u64, state: State) {
        self.0.push(Write {
            key: segment_key(number),
            value: Some(state.encode()),
        });
    }

    pub(crate) fn forget(&mut self, number: u64) {
        self.0.push(Write {
            key: segment_key(number),
            value: None,
        });
    }

    /// Records the numbers of a writer's newest sealed segment and of the last commit in it. The entry outlives the
    /// segment, because recovery checks that the writer's later commits continue from that one.
    pub(crate) fn wrote(&mut self, writer: u32, number: u64, last_lsn: u64) {
        self.0.push(Write {
            key: [WRITER, &writer.to_be_bytes()].concat(),
            value: Some(encode_pair(number, last_lsn)),
        });
    }

    /// Records a realm's usage as of commit `lsn`.
    pub(crate) fn usage(&mut self, realm: &RealmId, lsn: u64, bytes: u64) {
        self.0.push(Write {
            key: usage_key(realm),
            value: Some(encode_pair(lsn, bytes)),
        });
    }

    /// Removes a realm's usage, which then counts as 0.
    pub(crate) fn forget_usage(&mut self, realm: &RealmId) {
        self.0.push(Write {
            key: usage_key(realm),
            value: None,
        });
    }

    /// Records the cursor from which an import into this log resumes if it is interrupted.
    pub(crate) fn migrated(&mut self, cursor: Bytes) {
        self.0.push(Write {
            key: MIGRATED.to_vec(),
            value: Some(cursor),
        });
    }

    /// Marks the store as a copy. `first` is the original's `Store::first_seq`. When the copy is next opened, it picks
    /// a higher one with [`beyond`], so that it reuses no number that the original has assigned.
    pub(crate) fn copied(&mut self, first: u64) {
        self.begins_with(first, Some(Bytes::new()));
    }

    /// Records that new envelopes are numbered from `first` on, and clears the store's mark as a copy. A copy calls
    /// this when it is first opened, to skip the numbers that the original may have assigned.
    pub(crate) fn resume_at(&mut self, first: u64) {
        self.begins_with(first, None);
    }

    fn begins_with(&mut self, first: u64, copied: Option<Bytes>) {
        self.0.push(Write {
            key: FIRST_SEQ.to_vec(),
            value: Some(Bytes::copy_from_slice(&first.to_le_bytes())),
        });
        self.0.push(Write {
            key: COPIED.to_vec(),
            value: copied,
        });
    }

    /// Commits the change and blocks until it is durable.
    pub(crate) fn commit(self, control: &dyn ManifestStore) -> Result<(), StoreError> {
        if self.0.is_empty() {
            return Ok(());
        }
        let batch = ControlBatch {
            writes: self.0,
            ..ControlBatch::default()
        };
        match wait(|done| control.commit(partition(), batch, done))? {
            Outcome::Applied => Ok(()),
            // The batch has no conditions, so a refusal is a fault.
            Outcome::Refused => Err(StoreError::Damaged),
        }
    }
}

/// Durably marks the store as a copy, so that its next opening skips the numbers that the original may have used.
/// `first` is the original's `Store::first_seq`, a lower bound for where the copy resumes. See [`Change::copied`].
pub(crate) fn mark_copied(first: u64, control: &dyn ManifestStore) -> Result<(), StoreError> {
    let mut change = Change::default();
    change.copied(first);
    change.commit(control)
}

/// The manifest's contents.
#[derive(Default)]
pub(crate) struct Manifest {
    /// The number and state of each segment, in ascending order.
    pub(crate) segments: Vec<(u64, State)>,
    /// Per writer: the numbers of its newest sealed segment and of the last commit in it.
    pub(crate) writers: HashMap<u32, (u64, u64)>,
    /// Each realm's usage at the last sealing.
    pub(crate) usage: HashMap<RealmId, Usage>,
    /// The cursor from which an interrupted import into this log resumes.
    pub(crate) migrated: Option<Bytes>,
    /// See [`crate::segments::SegmentLog::first_seq`]; 0 if nothing ever set it.
    pub(crate) first_seq: u64,
    /// Whether the store was copied or repaired and has not been opened since. If so, it has yet to raise `first_seq`
    /// past the numbers that the original may have used. See [`Change::copied`].
    pub(crate) is_copied: bool,
}

/// Reads the whole manifest, whose entries the fields of `Manifest` describe. Numbers in keys are big-endian, so that
/// the keys sort by them, and numbers in values are little-endian.
pub(crate) fn load(control: &dyn ManifestStore) -> Result<Manifest, StoreError> {
    let mut list = Manifest::default();
    for (key, value) in wait(|done| control.load(partition(), done))? {
        if let Some(number) = key.strip_prefix(SEGMENT) {
            let number = number.try_into().map_err(|_| StoreError::Damaged)?;
            let state = State::decode(&value).ok_or(StoreError::Damaged)?;
            list.segments.push((u64::from_be_bytes(number), state));
        } else if let Some(realm) = key.strip_prefix(USAGE) {
            let realm = std::str::from_utf8(realm).map_err(|_| StoreError::Damaged)?;
            let (lsn, bytes) = decode_pair(&value).ok_or(StoreError::Damaged)?;
            list.usage.insert(RealmId(realm.into()), Usage { lsn, bytes });
        } else if let Some(writer) = key.strip_prefix(WRITER) {
            let writer = writer.try_into().map_err(|_| StoreError::Damaged)?;
            let (newest_segment, last_lsn) = decode_pair(&value).ok_or(StoreError::Damaged)?;
            list.writers
                .insert(u32::from_be_bytes(writer), (newest_segment, last_lsn));
        } else if key == MIGRATED {
            // The value says how far an import has come, so that an interrupted one can resume.
            list.migrated = Some(value);
        } else if key == COPIED {
            list.is_copied = true;
        } else if key == FIRST_SEQ {
            let seq = value[..].try_into().map_err(|_| StoreError::Damaged)?;
            list.first_seq = u64::from_le_bytes(seq);
        } else {
            return Err(StoreError::Damaged);
        }
    }
    Ok(list)
}

/// Reads a realm's usage as last saved in the manifest; 0 if there is none.
pub(crate) fn usage(control: &dyn ManifestStore, realm: &RealmId, done: crate::Done<u64>) {
    control.get(
        partition(),
        usage_key(realm),
        Box::new(move |result| {
            done(result.and_then(|value| {
                match value {
                    None => Ok(0),
                    Some(value) => decode_pair(&value)
                        .map(|(_, bytes)| bytes)
                        .ok_or(StoreError::Damaged),
                }
            }));
        }),
    );
}

/// Reads a realm's usage from the manifest that `scan` reads; 0 if there is none.
pub(crate) fn scanned_usage(
    scan: &dyn Fn(Vec<u8>, usize) -> Result<Records, StoreError>,
    realm: &RealmId,
) -> Result<u64, StoreError> {
    let wanted = usage_key(realm);
    let Some((_, value)) = scan(wanted.clone(), 1)?.pop().filter(|(key, _)| *key == wanted) else {
        return Ok(0);
    };
    let (_lsn, bytes) = decode_pair(&value).ok_or(StoreError::Damaged)?;
    Ok(bytes)
}

/// Lists the usages in the manifest that `scan` reads whose realm's name begins with `prefix`.
pub(crate) fn usages_within(
    scan: &dyn Fn(Vec<u8>, usize) -> Result<Records, StoreError>,
    prefix: &RealmId,
) -> Result<Vec<(RealmId, u64)>, StoreError> {
    /// The bytes of records that are read at once, which is enough for some hundred usages.
    const PAGE_BYTES: usize = 16 << 10;

    let prefix = usage_key(prefix);
    let mut found = Vec::new();
    let mut from = Some(prefix.clone());
    while let Some(start) = from.take() {
        for (key, value) in scan(start, PAGE_BYTES)? {
            if !key.starts_with(&prefix) {
                return Ok(found);
            }
            let realm = std::str::from_utf8(&key[USAGE.len()..]).map_err(|_| StoreError::Damaged)?;
            let (_lsn, bytes) = decode_pair(&value).ok_or(StoreError::Damaged)?;
            found.push((RealmId(realm.into()), bytes));
            from = Some([&key[..], &[0]].concat());
        }
    }
    Ok(found)
}

/// Whether a listing of usages has this entry.
pub(crate) fn is_listed(realm: &RealmId, bytes: u64) -> bool {
    bytes > 0 && !timeline::is_timeline(realm)
}

/// Lists the first `max` realms after `after` whose usage [is listed](is_listed). `recent` holds the usages that are
/// newer than the manifest's, and override them. It need only hold those that follow `after`, up to and including the
/// `max`th one that is listed.
pub(crate) fn usages(
    scan: &dyn Fn(Vec<u8>, usize) -> Result<Records, StoreError>,
    recent: BTreeMap<RealmId, u64>,
    after: Option<&RealmId>,
    max: usize,
) -> Result<Vec<(RealmId, u64)>, StoreError> {
    /// An estimate of the size of one usage record, key and value together. It is a little above the common size.
    const USAGE_BYTES: usize = 64;

    let mut all = recent;
    let mut stored = 0;
    let mut last = after.map(usage_key);
    while stored < max {
        // A zero byte after the last key gives the lowest key that follows it.
        let from = last
            .take()
            .map_or(USAGE.to_vec(), |key| [&key[..], &[0]].concat());
        for (key, value) in scan(from, max.saturating_mul(USAGE_BYTES))? {
            let Some(realm) = key.strip_prefix(USAGE) else {
                break;
            };
            let realm = std::str::from_utf8(realm).map_err(|_| StoreError::Damaged)?;
            let (_lsn, bytes) = decode_pair(&value).ok_or(StoreError::Damaged)?;
            let realm = RealmId(realm.into());
            let newest_bytes = *all.entry(realm.clone()).or_insert(bytes);
            if is_listed(&realm, newest_bytes) {
                stored += 1;
            }
            last = Some(key);
        }

        let found_no_more = last.is_none();
        if found_no_more {
            break;
        }
    }

    Ok(all
        .into_iter()
        .filter(|(realm, bytes)| is_listed(realm, *bytes))
        .take(max)
        .collect())
}

fn decode_pair(value: &[u8]) -> Option<(u64, u64)> {
    let mut rest = FieldReader(value);
    let a = rest.u64()?;
    let b = rest.u64()?;
    rest.0.is_empty().then_some((a, b))
}
