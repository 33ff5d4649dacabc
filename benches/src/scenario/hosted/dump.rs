//! Makes many workspaces at once, as a dump of `wealdrelay`'s database that a relay imports before it starts.
//!
//! Founding a workspace over the protocol hashes its invite code twice, which for 10 000 takes many minutes.

use super::{BACKLOG, Tenant, name};
use crate::error::{Doing, Error};
use crate::keys::{new_key, random};
use crate::peer::public_key;
use crate::scenario::stamped;
use crate::workspace::Workspace;
use drover_client::Identity;
use drover_client::access::SetDraft;
use drover_wire::hex;
use drover_wire::id::{GroupId, Salt};
use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::path::Path;

/// The steps of the schema that the tables below belong to.
const MIGRATIONS: [&str; 17] = [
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
/// The time of every row, as text and in Unix milliseconds.
const CREATED: &str = "2024-01-01 00:00:00+00";
const CREATED_MS: u64 = 1_704_067_200_000;
/// The ciphertext of each envelope of a backlog.
const CT_BYTES: usize = 256;

/// Writes `count` workspaces with this many devices each, and returns them.
pub(super) fn write(path: &Path, count: usize, devices: usize) -> Result<Vec<Tenant>, Error> {
    let new_tenant = |_| Tenant {
        workspace: Workspace::of((0..devices).map(|_| new_key()).collect(), GroupId(random())),
        backlog: GroupId(random()),
        entries: Vec::new(),
    };
    let tenants = Vec::from_iter((0..count).map(new_tenant));

    let written =
        File::create(path).and_then(|file| write_tables(&mut BufWriter::new(file), &tenants, devices));
    written.doing("write the workspaces to a file")?;
    Ok(tenants)
}

fn write_tables(out: &mut impl Write, tenants: &[Tenant], devices: usize) -> io::Result<()> {
    writeln!(out, "--\n-- PostgreSQL database dump\n--")?;
    let migrations = MIGRATIONS.map(|step| format!("{step}\tnone\t{CREATED}"));
    write_table(out, "migration (name, fingerprint, applied_at)", migrations)?;

    let ids = Vec::from_iter((0..tenants.len()).map(|number| format!("ws:{}", name(number))));
    let salts = Vec::from_iter(tenants.iter().map(|_| Salt(random())));
    let numbers = || 0..tenants.len();

    let workspaces = numbers().map(|at| format!("{}\t{}\t{CREATED}", ids[at], bytea(&salts[at].0)));
    write_table(out, "workspace (workspace_id, salt, created_at)", workspaces)?;

    write_table(
        out,
        "access_set (workspace_id, version, digest, prev_hash, issued_at, signer, signed_as, body, accepted_at)",
        numbers().map(|at| access_set_row(&ids[at], salts[at], &tenants[at].workspace, devices)),
    )?;

    let group_row = |id: &str, group: GroupId, envelopes: usize| {
        format!("{}\t{id}\t{}\t{CREATED}\t\\N", bytea(&group.0), envelopes + 1)
    };
    let groups = ids.iter().zip(tenants).flat_map(|(id, tenant)| {
        [
            group_row(id, tenant.workspace.root(), 0),
            group_row(id, tenant.backlog, BACKLOG),
        ]
    });
    write_table(
        out,
        "group (group_id, workspace_id, next_seq, created_at, frozen_reason)",
        groups,
    )?;

    let envelopes = tenants
        .iter()
        .flat_map(|tenant| (1..=BACKLOG).map(|seq| envelope_row(tenant.backlog, seq)));
    write_table(
        out,
        "envelope (group_id, hash, v, enc, epoch, seq, ts, ct)",
        envelopes,
    )?;

    let budgets = ids
        .iter()
        .map(|id| format!("{id}\t{}\t{CREATED}", BACKLOG * CT_BYTES));
    write_table(out, "log_budget (workspace_id, used_bytes, updated_at)", budgets)?;

    writeln!(out, "--\n-- PostgreSQL database dump complete\n--")?;
    out.flush()
}

/// `heading` is the table's name without its prefix, and its columns.
fn write_table(
    out: &mut impl Write,
    heading: &str,
    rows: impl IntoIterator<Item = String>,
) -> io::Result<()> {
    writeln!(out, "COPY public.relay_{heading} FROM stdin;")?;
    for row in rows {
        writeln!(out, "{row}")?;
    }
    writeln!(out, "\\.")
}

/// The first access set of a workspace, whose first device is its authorizer.
fn access_set_row(id: &str, salt: Salt, workspace: &Workspace, devices: usize) -> String {
    let founder = Identity::from_seed(workspace.device(0).as_bytes());
    let recovery = public_key(&new_key());
    let members = (1..devices).map(|device| public_key(workspace.device(device)));
    let draft = SetDraft::founding(salt, workspace.root(), &founder.public(), &recovery, members);
    let set = draft
        .sign(&founder)
        .expect("the founder is an authorizer, and the devices fit one set");

    format!(
        "{id}\t0\t{}\t{}\t{}\t{}\tauthorizer\t{}\t{CREATED}",
        bytea(&set.digest().0),
        bytea(&set.prev_hash.0),
        set.issued_at_ms,
        bytea(&set.signer.0),
        bytea(&set.encode())
    )
}

fn envelope_row(group: GroupId, seq: usize) -> String {
    let ct = stamped::ciphertext(CT_BYTES, 0);
    let envelope = stamped::envelope(group, &ct);
    format!(
        "{}\t{}\t{}\t{}\t{}\t{seq}\t{CREATED_MS}\t{}",
        bytea(&group.0),
        bytea(&envelope.hash.0),
        envelope.v,
        envelope.enc,
        envelope.epoch,
        bytea(&ct)
    )
}

/// Bytes in the text form of `COPY`.
fn bytea(bytes: &[u8]) -> String {
    format!("\\\\x{}", hex::encode(bytes))
}
