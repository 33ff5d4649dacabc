//! The tables of `wealdrelay`'s database, and a row of one of them.

use crate::copy;
use crate::error::{Error, Result};
use std::fmt::Display;

/// The names of `wealdrelay`'s database migrations, in order. The importer reads only the schema that results from
/// exactly these.
pub(crate) const MIGRATIONS: [&str; 17] = [
    "0001_relay_schema",
    "0002_access_set",
    "0003_invites",
    "0004_recovery_wrap",
    "0005_handshake",
    "0006_media",
    "0007_lifecycle",
    "0008_envelope_read_path",
    "0009_push",
    "0010_envelope_budget",
    "0011_bootstrap_handoff",
    "0012_invite_attempt_by_source",
    "0013_invite_bundle_issued",
    "0014_ciphertext_storage_external",
    "0015_gc_restore_marker",
    "0016_multipart_survives_release",
    "0017_handshake_log_budget",
];

/// Checks that the migrations applied to the source database, `steps`, are exactly [`MIGRATIONS`].
pub(super) fn check_migrations(steps: &[String]) -> Result<()> {
    if steps == MIGRATIONS {
        return Ok(());
    }

    let is_older = MIGRATIONS.starts_with(&Vec::from_iter(steps.iter().map(String::as_str)));
    let advice = if is_older {
        "Start a current wealdrelay on that database once, which upgrades it, and take the backup again"
    } else {
        "It is newer than this drover, or not of wealdrelay"
    };
    let last = steps.last().map_or("none", String::as_str);
    let known = MIGRATIONS[MIGRATIONS.len() - 1];
    Err(Error::file(format!(
        "unknown schema version {last:?}: only the steps up to {known} are read. {advice}"
    )))
}

/// What becomes of a table's rows.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Use {
    /// The rows are converted with the other rows of their workspace.
    Workspace,
    /// The rows are converted with the other rows of their group.
    Group,
    /// The rows are converted with the other rows of their invite.
    Invite,
    /// The rows are skipped, because they repeat what a signed record says.
    Derived,
    /// The rows are left out, and the report counts them under this name.
    LeftOut(&'static str),
    /// The rows name the database migrations that were applied, and are used only to check the schema's version.
    Migration,
}

pub(crate) struct Table {
    pub(super) id: Id,
    pub(crate) name: &'static str,
    pub(crate) columns: &'static [&'static str],
    pub(super) used: Use,
    /// The columns by which the table's rows are sorted within one workspace, group or invite, and which identify a row
    /// there. A name with the prefix `#` is sorted as a number, and one with the prefix `<` as a time, latest first.
    pub(super) order: &'static [&'static str],
}

macro_rules! tables {
    ($($id:ident $name:literal $used:expr, [$($order:literal)*] [$($column:ident)*])*) => {
        #[derive(Clone, Copy, PartialEq)]
        pub(super) enum Id { $($id),* }

        /// All tables of `wealdrelay`'s database. The rows of one workspace, group or invite are converted in this
        /// order of tables.
        pub(crate) const TABLES: &[Table] = &[$(Table {
            id: Id::$id,
            name: concat!("relay_", $name),
            columns: &[$(stringify!($column)),*],
            used: $used,
            order: &[$($order),*],
        }),*];
    };
}

const UPLOADS: Use = Use::LeftOut("multipart uploads (an unfinished one starts again)");

tables! {
    Workspace "workspace" Use::Workspace, [] [workspace_id salt created_at]
    AccessSet "access_set" Use::Workspace, ["#version"]
        [workspace_id version digest prev_hash issued_at signer signed_as body accepted_at]
    Genesis "genesis" Use::Workspace, [] [workspace_id public_key secret_key fingerprint token created_at redeemed_at]
    Handoff "bootstrap_handoff" Use::Workspace, [] [workspace_id blob sealed_code genesis_fingerprint expires_at created_at]
    Probation "access_probation" Use::Workspace, ["device"]
        [workspace_id device introduced_at pending cleared_version created_at cleared_at]
    Rotation "recovery_rotation" Use::Workspace, ["recovery_key" "<attempted_at"] [workspace_id recovery_key attempted_at]
    Grant "provisional_grant" Use::Workspace, ["device_hash"]
        [workspace_id device_hash expires_at seen_version voided_at voided_reason created_at]
    Transparency "transparency_log" Use::Workspace, ["#seq"] [workspace_id seq kind body prev_hash entry_hash recorded_at]
    KeyPackage "key_package" Use::Workspace, ["device_hash" "#id"]
        [id workspace_id device_hash package created_at consumed_at expires_at]
    PushHandle "push_handle" Use::Workspace, ["entry_hash"] [workspace_id entry_hash handle categories expires_at updated_at]
    Quota "quota" Use::Workspace, [] [workspace_id stored_bytes reserved_bytes limit_bytes updated_at]
    LogBudget "log_budget" Use::Workspace, [] [workspace_id used_bytes updated_at]
    Object "blob_reservation" Use::Workspace, ["group_id" "blob_hash" "<finalized_at" "<expires_at" "reservation_id"]
        [reservation_id workspace_id group_id blob_hash bytes created_at expires_at finalized_at]

    Group "group" Use::Group, [] [group_id workspace_id next_seq created_at frozen_reason]
    Envelope "envelope" Use::Group, ["#seq"] [group_id hash v enc epoch seq ts ct]
    Handshake "handshake" Use::Group, ["#seq"] [group_id seq message hash created_at]
    PriorWrap "recovery_wrap_prior" Use::Group, ["tag"] [group_id tag epoch ct superseded_at expires_at]
    Wrap "recovery_wrap" Use::Group, ["tag"] [group_id tag epoch ct updated_at]
    Control "retention_control" Use::Group, ["#epoch"] [group_id epoch verifier prev_control_hash sig signer_note received_at]
    Conflict "retention_control_conflict" Use::Group, ["#id"] [id group_id epoch verifier prev_control_hash sig received_at]
    Manifest "retention_manifest" Use::Group, ["#sequence"]
        [group_id sequence epoch prev_manifest_hash blobs sig digest received_at]
    Policy "retention_policy" Use::Group, ["#version"]
        [group_id version media_after_days text_after_days not_before authorizers signatures created_at cancelled_at]
    Destruction "retention_destruction" Use::Group, ["target_digest" "kind"]
        [group_id kind target_digest policy_version not_before authorizers signatures created_at cancelled_at executed_at]
    Checkpoint "checkpoint" Use::Group, ["manifest_hash"] [group_id manifest_hash barrier_seq epoch created_at]
    Anchor "checkpoint_anchor" Use::Group, ["hash" "manifest_hash"] [group_id manifest_hash hash]

    Invite "invite" Use::Invite, []
        [token workspace_id workspace issuer expires_at uses remaining code_hash update_pub state bootstrap body created_at]
    Tombstone "invite_tombstone" Use::Invite, [] [token workspace_id terminal expires_at device_hashes written_at]
    Bundle "invite_bundle" Use::Invite, ["group_id" "<uploaded_at" "#epoch"] [token group_id epoch ct uploaded_at issued]
    Seat "invite_reservation" Use::Invite, ["join_nonce"]
        [token join_nonce device_hash expires_at extended consumed_at released_at created_at]
    ScopeCommit "invite_scope_commit" Use::Invite, ["join_nonce" "group_id"] [token join_nonce group_id receipt committed_at]
    Attempt "invite_attempt" Use::Invite, ["source_hash"] [token source_hash failures window_started cooldown_until]

    AccessEntry "access_entry" Use::Derived, [] [workspace_id version entry_hash]
    AccessPrincipal "access_principal" Use::Derived, [] [workspace_id version role pubkey]
    AccessQuorum "access_quorum" Use::Derived, [] [workspace_id version threshold]
    InviteScope "invite_scope" Use::Derived, [] [token group_id position]
    UploadPart "blob_multipart_part" Use::Derived, [] [session_id part_number expected_len issued_at etag]
    RestoreMarker "gc_restore_marker" Use::Derived, [] [id set_at passes_remaining reason]
    Upload "blob_multipart" UPLOADS, []
        [session_id reservation_id upload_id part_size created_at expires_at completed_at aborted_at]
    Rejected "retention_manifest_rejected" Use::LeftOut("rejected manifests"), [] [id group_id epoch sequence reason received_at]
    CollectorRun "gc_run" Use::LeftOut("collector runs"), []
        [id started_at finished_at mechanism examined_count deleted_count deleted_bytes note]
    DropRun "drop_run" Use::LeftOut("DROP runs"), []
        [id group_id manifest_hash barrier_seq deleted_count deleted_bytes kept_count ran_at]
    Migration "migration" Use::Migration, [] [name fingerprint applied_at]
}

impl Id {
    pub(super) fn table(self) -> &'static Table {
        &TABLES[self as usize]
    }
}

/// Identifies a row of the imported file by its table and its number in that table, counted from 1. Error messages cite
/// it.
#[derive(Clone, Copy)]
pub(super) struct Place {
    pub(super) id: Id,
    pub(super) number: u64,
}

impl Place {
    pub(super) fn refuse(self, cause: impl Display) -> Error {
        Error::row(self.id.table().name, self.number, cause)
    }

    pub(super) fn require(self, holds: bool, cause: &str) -> Result<()> {
        if holds { Ok(()) } else { Err(self.refuse(cause)) }
    }

    /// The table in one byte, followed by the row's number in seven.
    pub(super) fn encode(self) -> [u8; 8] {
        ((self.id as u64) << 56 | self.number).to_be_bytes()
    }

    /// Decodes the place that [`Self::encode`] has put at the start of `bytes`. Also returns the bytes after it.
    pub(super) fn decode(bytes: &[u8]) -> (Self, &[u8]) {
        let (head, rest) = bytes.split_first_chunk().expect("an encoded place");
        let id = TABLES[usize::from(head[0])].id;
        let number = u64::from_be_bytes(*head) & (u64::MAX >> 8);
        (Self { id, number }, rest)
    }
}

/// A column's name, or its position.
pub(super) trait Column: Copy {
    fn position(self, table: &Table) -> usize;
}

impl Column for usize {
    fn position(self, _: &Table) -> usize {
        self
    }
}

impl Column for &str {
    fn position(self, table: &Table) -> usize {
        let at = table.columns.iter().position(|name| *name == self);
        at.expect("a column of the table")
    }
}

/// A row whose cells are in the order of its table's columns. A cell is parsed when it is asked for.
pub(super) struct Row<'a> {
    pub(super) place: Place,
    pub(super) cells: Vec<&'a [u8]>,
}

impl<'a> Row<'a> {
    pub(super) fn split(place: Place, line: &'a [u8]) -> Result<Self> {
        let count = place.id.table().columns.len();
        // One cell more than expected is enough to show that there are too many.
        let mut cells = Vec::with_capacity(count + 1);
        let mut start = 0;
        for end in memchr::memchr_iter(b'\t', line)
            .chain([line.len()])
            .take(count + 1)
        {
            cells.push(&line[start..end]);
            start = end + 1;
        }

        if cells.len() != count {
            return Err(place.refuse(format_args!("it does not have {count} columns")));
        }
        Ok(Self { place, cells })
    }

    pub(super) fn cell(&self, column: impl Column) -> &'a [u8] {
        self.cells[column.position(self.place.id.table())]
    }

    #[cold]
    fn refuse(&self, column: impl Column, cause: impl Display) -> Error {
        let table = self.place.id.table();
        let name = table.columns[column.position(table)];
        self.place.refuse(format_args!("{name} {cause}"))
    }

    pub(super) fn is_set(&self, column: &str) -> bool {
        self.cell(column) != copy::NULL
    }

    /// Reads a column that may be null. `read` is the method for its type, such as [`Self::time_ms`].
    pub(super) fn optional<'c, T>(
        &self,
        column: &'c str,
        read: impl Fn(&Self, &'c str) -> Result<T>,
    ) -> Result<Option<T>> {
        self.is_set(column).then(|| read(self, column)).transpose()
    }

    pub(super) fn parse<T>(
        &self,
        column: impl Column,
        expected: impl Display,
        parse: impl FnOnce(&[u8]) -> Option<T>,
    ) -> Result<T> {
        parse(self.cell(column)).ok_or_else(|| self.refuse(column, format_args!("is not {expected}")))
    }

    /// As [`Self::parse`], for a `bytea` or an array of them.
    fn bytea<T>(
        &self,
        column: impl Column,
        expected: impl Display,
        parse: impl FnOnce(&[u8]) -> Option<T>,
    ) -> Result<T> {
        let is_octal = |text: &[u8]| matches!(text, [b'\\', b'\\', b'0'..=b'3', b'0'..=b'7', b'0'..=b'7']);
        self.parse(column, expected, parse).map_err(|error| {
            if self.cell(column).windows(5).any(is_octal) {
                self.refuse(
                    column,
                    "was written with bytea_output=escape. Run ALTER ROLE CURRENT_USER SET bytea_output = hex, \
                     and take the dump or backup again",
                )
            } else {
                error
            }
        })
    }

    pub(super) fn text(&self, column: &str) -> Result<String> {
        self.parse(column, "UTF-8 text", copy::text)
    }

    pub(super) fn flag(&self, column: &str) -> Result<bool> {
        self.parse(column, "a boolean", copy::boolean)
    }

    /// Reads an integer that `wealdrelay` stored with its true value, and checks that it fits `T`. For a `u64` that was
    /// cast to a signed column, use [`Self::cast`].
    pub(super) fn number<T: TryFrom<i64>>(&self, column: impl Column) -> Result<T> {
        self.parse(column, "a number in its range", |cell| {
            copy::integer(cell)?.try_into().ok()
        })
    }

    /// Reads a `u64` that `wealdrelay` cast to `i64` to store it, and undoes the cast. A negative value in the column
    /// thus becomes a large number.
    pub(super) fn cast(&self, column: impl Column) -> Result<u64> {
        self.number(column).map(i64::cast_unsigned)
    }

    pub(super) fn bytes(&self, column: impl Column, bytes_max: usize) -> Result<Vec<u8>> {
        let bytes = self.bytea(column, "a byte string in hex", copy::bytes)?;
        if bytes.len() > bytes_max {
            return Err(self.refuse(column, format_args!("exceeds the limit of {bytes_max} bytes")));
        }
        Ok(bytes)
    }

    pub(super) fn fixed<const N: usize>(&self, column: impl Column) -> Result<[u8; N]> {
        self.bytea(column, format_args!("{N} bytes in hex"), copy::fixed)
    }

    pub(super) fn ids<T>(&self, column: &str, id: fn([u8; 32]) -> T) -> Result<Vec<T>> {
        let ids = self.bytea(column, "an array of 32-byte strings", copy::ids)?;
        Ok(ids.into_iter().map(id).collect())
    }

    /// Reads a time as Unix milliseconds. A time before 1970 gives 0.
    pub(super) fn time_ms(&self, column: &str) -> Result<u64> {
        let ms = self.parse(column, "a time with a zone", copy::time_ms)?;
        Ok(ms.max(0).cast_unsigned())
    }

    /// As [`Self::time_ms`], but rounded to the nearest millisecond.
    pub(super) fn nearest_ms(&self, column: &str) -> Result<u64> {
        let ms = self.parse(column, "a time with a zone", copy::nearest_ms)?;
        Ok(ms.max(0).cast_unsigned())
    }

    /// Reads a time column as the `u64` of Unix seconds that a client signed. `wealdrelay` cast that number to a signed
    /// time, so a time before 1970 becomes a large number again, rather than 0.
    pub(super) fn cast_time_s(&self, column: &str) -> Result<u64> {
        let ms = self.parse(column, "a time with a zone", copy::time_ms)?;
        Ok(ms.div_euclid(1000).cast_unsigned())
    }
}
