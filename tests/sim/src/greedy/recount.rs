//! Counts what the store and the bucket hold for the greedy tenant, without the engine's help. Checks the result
//! against the tenant's limits, and against the usage that the engine reports. The sizes and bounds used here are those
//! of docs/reference/hosting.md.

use super::bucket::Bucket;
use crate::harness::Host;
use crate::weald::codes;
use drover_engine::weald::tenant::Tenant;
use drover_engine::weald::transfer::streams_of;
use drover_storage::control::DirectoryKind;
use drover_storage::{Partition, Records, Store as _};
use std::collections::BTreeSet;

/// The rule that a tenant cannot store much more than its limits allow.
pub const BOUNDED: &str = "what the store holds for a workspace stays within a stated multiple of its limits";
/// The rule that the usage reported for a tenant equals what the store holds for it.
pub const COUNTED: &str = "a workspace's usage equals a recount from the store";

/// The bytes that each control record adds to the usage beyond its key and value. `GROUP_BYTES` is what each group
/// adds.
const RECORD_BYTES: u64 = 64;
const GROUP_BYTES: u64 = 96;
/// The most bytes by which a stored envelope is larger than its ciphertext.
const ENVELOPE_BYTES: u64 = 110;

#[derive(Clone, Copy)]
pub(super) struct Limits {
    pub(super) log_bytes: u64,
    pub(super) media_bytes: u64,
}

/// Each `_bytes` field is the usage that the engine should report. Each `_held` field is the space really taken, which
/// the limits must bound.
#[derive(Default)]
pub(super) struct Recount {
    log_bytes: u64,
    /// The stored size of the log's records in bytes, less `ENVELOPE_BYTES` of overhead for each.
    log_held: u64,
    control_bytes: u64,
    /// The bytes of the keys and values of the tenant's control records, plus those of its entries in the relay-wide
    /// directory, such as group ids and invite tokens.
    control_held: u64,
    media_bytes: u64,
    media_held: u64,
}

/// One item of a CBOR value.
struct Item<'a> {
    /// The argument of the item's head: the value of an integer, or the length of a string, array or map.
    number: u64,
    /// The content of a byte string. It is empty for other items.
    content: &'a [u8],
}

/// The items of a CBOR value, in order and without their nesting.
fn items(mut rest: &[u8]) -> Vec<Item<'_>> {
    const BYTE_STRING: u8 = 2;

    let mut items = Vec::new();
    while let Some((head, tail)) = rest.split_first() {
        // The head's low five bits are the number itself, or from 24 on say how many bytes hold it.
        let (extra, tail) = tail.split_at((head & 31).checked_sub(24).map_or(0, |power| 1 << power));
        let small = if extra.is_empty() { head & 31 } else { 0 };
        let number = (extra.iter()).fold(u64::from(small), |sum, byte| sum << 8 | u64::from(*byte));

        let content_bytes = if head >> 5 == BYTE_STRING {
            number as usize
        } else {
            0
        };
        let (content, tail) = tail.split_at(content_bytes);
        items.push(Item { number, content });
        rest = tail;
    }
    items
}

/// The media usage that follows from a workspace's control records: the sizes of its objects, plus the sizes of the
/// parts of some multipart uploads. An upload counts if it was aborted, or if no object record refers to it.
fn media_bytes(main: &Records) -> u64 {
    // The first three constants are indexes into the `items` of an object record or an upload record. From
    // `UPLOAD_PARTS` on, an upload's items are pairs of a part number and a length.
    const OBJECT_LENGTH: usize = 1;
    const UPLOAD_STATE: usize = 4;
    const UPLOAD_PARTS: usize = 6;
    const ABORTED: u64 = 2;

    let of_kind = |prefix: &'static [u8]| {
        (main.iter()).filter_map(move |(key, value)| Some((key.strip_prefix(prefix)?, items(value))))
    };
    let objects = Vec::from_iter(of_kind(b"object/").map(|(_, object)| object));
    // An aborted upload's parts count beside the object, because their URLs stay valid. `items` keeps no field names,
    // so the upload's id is looked for in every item.
    let has_object = |id| objects.iter().flatten().any(|item| item.content == id);
    let loose =
        of_kind(b"upload/").filter(|(id, upload)| upload[UPLOAD_STATE].number == ABORTED || !has_object(*id));
    let parts = loose.map(|(_, upload)| {
        upload[UPLOAD_PARTS..]
            .chunks(2)
            .map(|part| part[1].number)
            .sum::<u64>()
    });
    objects
        .iter()
        .map(|object| object[OBJECT_LENGTH].number)
        .chain(parts)
        .sum()
}

impl Recount {
    /// Counts the usage that the engine should report (`_bytes`), and the space really taken (`_held`).
    pub(super) fn of(partitions: &BTreeSet<Partition>, bucket: &Bucket, host: &Host) -> Self {
        let mut count = Self::default();
        let realm = codes::realm(0);
        host.store.on_disk(|disk| {
            for partition in partitions {
                let records = disk.scan(partition, Vec::new(), usize::MAX);
                let bytes: u64 = records
                    .iter()
                    .map(|(key, value)| (key.len() + value.len()) as u64)
                    .sum();
                count.control_held += bytes;
                count.control_bytes += bytes + records.len() as u64 * RECORD_BYTES;
                count.media_bytes += media_bytes(&records);
            }
            for group in disk.groups_of(&realm) {
                count.control_bytes += GROUP_BYTES;
                for (_, record) in streams_of(group.0).into_iter().flat_map(|it| disk.stream(it)) {
                    count.log_bytes += u64::from(record.budget_bytes);
                    // The limit is on ciphertext, so the envelope's overhead is left out.
                    count.log_held += (record.bytes.len() as u64).saturating_sub(ENVELOPE_BYTES);
                }
            }
        });

        // The run has one tenant, so every entry of the relay-wide directory takes space for it, but adds no usage.
        // Any shard's handle to the store will do for reading. A failed read only lowers a count that is checked
        // against an upper bound, so it cannot fail the run.
        let names = DirectoryKind::ALL.map(|kind| host.store.caller(0).directory(kind).unwrap_or_default());
        count.control_held += (names.iter().flatten())
            .map(|it| it.key.name.len() as u64)
            .sum::<u64>();
        count.media_held = bucket.bytes();
        count
    }

    /// Fails the run if the space really taken (`_held`) exceeds what the limits allow. Also counts the checks, or
    /// "looks", at which the charged usage (`_bytes`) was beyond its limit.
    pub(super) fn check_bounds(&self, limits: Limits, host: &mut Host) {
        // The most important writes may exceed a limit by three allowances, each 5 % of it and at least 100 kB.
        let with_allowances = |limit: u64| limit + 3 * (limit / 20).max(100_000);
        // Control records may take as much as the log limit, and at least 1 MB.
        let control_limit = limits.log_bytes.max(1_000_000);
        for (what, held, limit, bound) in [
            (
                "log",
                self.log_held,
                limits.log_bytes,
                with_allowances(limits.log_bytes),
            ),
            (
                "control records",
                self.control_held,
                control_limit,
                with_allowances(control_limit),
            ),
            (
                "media",
                self.media_held,
                limits.media_bytes,
                // The parts of an upload can exist beside the finished object.
                2 * limits.media_bytes,
            ),
        ] {
            if held > bound {
                host.fail(BOUNDED, format!("{what}: {held} bytes under a limit of {limit}"));
            }
        }

        host.coverage.add(
            "looks at a log beyond its limit",
            (self.log_bytes > limits.log_bytes).into(),
        );
        host.coverage.add(
            "looks at control records beyond their limit",
            (self.control_bytes > control_limit).into(),
        );
    }

    pub(super) fn check_usage(&self, tenant: &Tenant, host: &mut Host) {
        let shown = (tenant.report.log_bytes, tenant.control_bytes, tenant.media_bytes);
        let counted = (self.log_bytes, Some(self.control_bytes), self.media_bytes);
        host.coverage.add("usages compared", 1);
        if shown != counted {
            host.fail(
                COUNTED,
                format!("log, control and media are {counted:?}, not {shown:?}"),
            );
        }
    }
}
