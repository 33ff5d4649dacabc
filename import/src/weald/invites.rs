//! Converts the rows of one invite: its signed record, its encrypted bundles, its seats (reservations by joining
//! devices), and its counts of wrong codes.

use super::rows::Deferred;
use super::schema::{Id, Row};
use crate::error::Result;
use drover_engine::weald::import::{self, Ended, SeatState, Workspace};
use drover_storage::RealmId;
use drover_wire::id::{EntryHash, GroupId, Nonce};
use drover_wire::weald::frame::FRAME_BYTES_MAX;
use drover_wire::weald::invite::{BUNDLE_BYTES_MAX, Record};

/// The invite whose rows are being converted.
pub(super) struct Invite {
    realm: RealmId,
    invite: import::Invite,
}

impl Invite {
    /// Starts converting the invite that `row` defines, and has `out` file the following items under its workspace.
    pub(super) fn new(row: &Row<'_>, out: &mut Deferred<'_, '_>) -> Result<Self> {
        let body = row.bytes("body", FRAME_BYTES_MAX)?;
        let record = Record::decode(&body).map_err(|_| row.place.refuse("body is not an invite record"))?;
        let agrees = record.token.0 == row.fixed("token")? && record.code_hash.0 == row.fixed("code_hash")?;
        row.place
            .require(agrees, "token or code_hash is not that of the body")?;

        let ended = row.parse("state", "live, spent or revoked", |cell| match cell {
            b"live" => Some(None),
            b"spent" => Some(Some(Ended::Otherwise)),
            b"revoked" => Some(Some(Ended::Revoked)),
            _ => None,
        })?;
        let remaining = row.number("remaining")?;
        // The time is rounded to the nearest millisecond, as `wealdrelay` does when it lists invites, so that clients
        // see the same value after the import.
        let stored_ms = row.nearest_ms("created_at")?;

        let mut invite = import::Invite::new(&record, body, remaining, row.flag("bootstrap")?, stored_ms);
        if let Some(how) = ended {
            invite.end(how);
        }
        Ok(Self {
            realm: out.begin(row)?,
            invite,
        })
    }

    /// Converts a row that belongs to the invite.
    pub(super) fn row(&mut self, row: &Row<'_>, out: &mut Deferred<'_, '_>) -> Result<()> {
        let mut workspace = Workspace::new(&self.realm, out);
        let invite = &mut self.invite;

        match row.place.id {
            // A tombstone records that the invite has ended. It can be newer than the invite's own row, so it applies
            // even if that row says `live`.
            Id::Tombstone if row.cell("terminal") == b"revoked" => invite.end(Ended::Revoked),
            Id::Tombstone => invite.end(Ended::Otherwise),
            // A bundle that was issued with the invite is already in the invite's signed record, so its row is skipped.
            Id::Bundle if row.flag("issued")? => {}
            Id::Bundle => {
                let group = GroupId(row.fixed("group_id")?);
                let ct = row.bytes("ct", BUNDLE_BYTES_MAX)?;
                // A group's newest bundles sort first, and a live invite keeps only a few of them.
                if invite.takes_bundle(&group) {
                    let epoch = row.cast("epoch")?;
                    // This is compared with the invite's creation time, which is also rounded to the nearest ms.
                    let uploaded_ms = row.nearest_ms("uploaded_at")?;
                    workspace.bundle(invite, group, epoch, ct, uploaded_ms);
                } else {
                    out.job.report.leave("superseded bundles of invites");
                }
            }
            Id::Seat => {
                let state = SeatState {
                    consumed: row.is_set("consumed_at"),
                    released: row.is_set("released_at"),
                    extended: row.flag("extended")?,
                };
                let nonce = Nonce(row.fixed("join_nonce")?);
                let device = EntryHash(row.fixed("device_hash")?);
                workspace.seat(invite, &nonce, device, row.time_ms("expires_at")?, state);
            }
            // A scope commit records that the holder of a seat has joined one of the invite's groups.
            Id::ScopeCommit => workspace.scope_commit(
                invite,
                &Nonce(row.fixed("join_nonce")?),
                &GroupId(row.fixed("group_id")?),
            ),
            // Only `Id::Attempt` is left.
            _ => {
                // The engine adds up the wrong codes from all sources, so each count is capped to keep that sum from
                // overflowing.
                let failures = row.number::<u32>("failures")?.min(u8::MAX.into());
                let cooldown_until_ms = row.optional("cooldown_until", Row::time_ms)?.unwrap_or(0);
                workspace.attempts(
                    invite,
                    &row.fixed("source_hash")?,
                    failures,
                    row.time_ms("window_started")?,
                    cooldown_until_ms,
                );
            }
        }
        Ok(())
    }

    pub(super) fn finish(self, out: &mut Deferred<'_, '_>) -> Result<()> {
        Workspace::new(&self.realm, out).invite(self.invite);
        out.job.report.take("invites", 1);
        out.end(0)
    }
}
