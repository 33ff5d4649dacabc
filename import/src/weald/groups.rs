//! Converts the rows of one group: its envelopes and handshake messages, its wraps (secrets encrypted for recovery),
//! its retention records, and its DROP checkpoints.

use super::envelopes::Span;
use super::rows::Deferred;
use super::schema::{Id, Place, Row};
use crate::error::Result;
use drover_engine::weald::import::{Chain, HANDSHAKE_BYTES_MAX, Workspace};
use drover_storage::RealmId;
use drover_wire::id::{GroupId, Hash, PublicKey, Signature, WrapTag};
use drover_wire::weald::frame::FRAME_BYTES_MAX;
use drover_wire::weald::retention::{Control, Destruction, Manifest, Policy};
use drover_wire::weald::wrap;

/// The previous version of a wrap (a group's secret, encrypted for recovery). It is held until the row of the current
/// version, which sorts next, so that both are stored together.
struct PriorWrap {
    tag: WrapTag,
    epoch: u64,
    ct: Vec<u8>,
    expires_ms: u64,
}

/// Whether a row was imported or left out, with the label under which the import's report counts it.
enum Outcome {
    Taken(&'static str),
    LeftOut(&'static str),
}

/// The group whose rows are being converted.
pub(super) struct Group {
    place: Place,
    realm: RealmId,
    id: GroupId,
    next_seq: u64,
    is_frozen: bool,
    has_conflict: bool,
    last_seq: u64,
    envelopes: u64,
    handshakes: u64,
    log_bytes: u64,
    prior: Option<PriorWrap>,
    chain: Chain,
    last_anchor: Option<Hash>,
}

impl Group {
    pub(super) fn new(row: &Row<'_>, out: &mut Deferred<'_, '_>) -> Result<Self> {
        let group = Self {
            place: row.place,
            realm: out.begin(row)?,
            id: GroupId(row.fixed("group_id")?),
            next_seq: row.number("next_seq")?,
            is_frozen: row.is_set("frozen_reason"),
            has_conflict: false,
            last_seq: 0,
            envelopes: 0,
            handshakes: 0,
            log_bytes: 0,
            prior: None,
            chain: Chain::default(),
            last_anchor: None,
        };
        Workspace::new(&group.realm, out).group(&group.id);
        Ok(group)
    }

    /// Checks the sequence numbers of a [`Span`] of consecutive envelopes, and adds the envelopes to the output.
    /// `place` is the source row of the first envelope, for error messages.
    pub(super) fn envelopes(&mut self, place: Place, span: Span, out: &mut Deferred<'_, '_>) -> Result<()> {
        for (place, seq) in [(place, span.first_seq), (span.last_place, span.last_seq)] {
            place.require(
                (1..self.next_seq).contains(&seq),
                "seq is not from 1 to below its group's next_seq",
            )?;
        }
        place.require(
            span.first_seq > self.last_seq,
            "it repeats the seq of another envelope of its group",
        )?;

        self.last_seq = span.last_seq;
        self.envelopes += span.last_seq - span.first_seq + 1;
        self.log_bytes += span.ct_bytes;
        out.job.spool.list(span.extent);
        Ok(())
    }

    fn control(&self, row: &Row<'_>) -> Result<Control> {
        Ok(Control {
            group: self.id,
            epoch: row.cast("epoch")?,
            verifier: PublicKey(row.fixed("verifier")?),
            prev: previous(row, "prev_control_hash")?,
            sig: Signature(row.fixed("sig")?),
        })
    }

    /// Converts a row of the group other than an envelope.
    pub(super) fn row(&mut self, row: &Row<'_>, out: &mut Deferred<'_, '_>) -> Result<()> {
        let group = self.id;
        let place = row.place;
        let mut workspace = Workspace::new(&self.realm, out);

        let outcome = match place.id {
            Id::Handshake => {
                place.require(
                    row.cast("seq")? == self.handshakes,
                    "seq leaves a gap in its group's handshakes",
                )?;
                let message = row.bytes("message", HANDSHAKE_BYTES_MAX)?;
                let hash = workspace.handshake(&group, self.handshakes, &message);
                self.handshakes += 1;
                self.log_bytes += message.len() as u64;
                return place.require(hash.0 == row.fixed("hash")?, "hash is not that of the message");
            }
            Id::PriorWrap => {
                // The sort puts this row directly before the wrap with the same tag, if there is one.
                self.prior = Some(PriorWrap {
                    epoch: row.cast("epoch")?,
                    ct: row.bytes("ct", wrap::CT_BYTES_MAX)?,
                    expires_ms: row.time_ms("expires_at")?,
                    tag: WrapTag(row.fixed("tag")?),
                });
                return Ok(());
            }
            Id::Wrap => {
                let tag = WrapTag(row.fixed("tag")?);
                let epoch = row.cast("epoch")?;
                // If the previous version's epoch is not lower than this row's, the wrap was replaced during the
                // backup, after this row had been read. That previous version is then left out.
                let prior = self
                    .prior
                    .take()
                    .filter(|prior| prior.tag == tag && prior.epoch < epoch)
                    .map(|prior| (prior.epoch, prior.ct, prior.expires_ms));
                workspace.wrap(&group, &tag, epoch, row.bytes("ct", wrap::CT_BYTES_MAX)?, prior);
                Outcome::Taken("recovery wraps")
            }
            Id::Control => {
                let control = self.control(row)?;
                let follows = self.chain.control().map_or(control.epoch == 0, |last| {
                    control.epoch == last.epoch + 1 && control.prev.as_deref() == Some(&last.digest().0[..])
                });
                place.require(follows, "it does not follow the control of the epoch before")?;
                workspace.control(&mut self.chain, control);
                Outcome::Taken("retention controls")
            }
            Id::Conflict => {
                let control = self.control(row)?;
                self.chain.conflict(&control, row.time_ms("received_at")?);
                self.has_conflict = true;
                Outcome::Taken("conflicting retention controls")
            }
            Id::Manifest => {
                let manifest = Manifest {
                    group,
                    epoch: row.cast("epoch")?,
                    sequence: row.cast("sequence")?,
                    prev: previous(row, "prev_manifest_hash")?,
                    blobs: row.ids("blobs", Hash)?,
                    sig: Signature(row.fixed("sig")?),
                };
                place.require(
                    manifest.digest().0 == row.fixed("digest")?,
                    "digest is not that of the manifest",
                )?;
                // Only the latest manifest is kept, so the one that is left out is the earlier one.
                let replaces_earlier = self.chain.manifest(manifest);
                if replaces_earlier {
                    Outcome::LeftOut("superseded manifests")
                } else {
                    Outcome::Taken("manifests")
                }
            }
            Id::Policy | Id::Destruction if row.is_set("cancelled_at") => {
                Outcome::LeftOut("cancelled policies and destructions")
            }
            Id::Policy => {
                let policy = Policy {
                    group,
                    version: row.cast("version")?,
                    // The days are `u32`s in signed 32-bit columns, whereas `cast` is for 64-bit ones.
                    media_after_days: row.number::<i32>("media_after_days")?.cast_unsigned(),
                    text_after_days: row.number::<i32>("text_after_days")?.cast_unsigned(),
                    not_before_s: row.cast_time_s("not_before")?,
                    // Only the terms of an accepted policy are stored, not who signed it.
                    authorizers: Vec::new(),
                    sigs: Vec::new(),
                };
                let replaces_earlier = self.chain.policy(policy);
                if replaces_earlier {
                    Outcome::LeftOut("superseded policies")
                } else {
                    Outcome::Taken("policies")
                }
            }
            Id::Destruction => {
                let destruction = Destruction {
                    group,
                    kind: row.text("kind")?.into(),
                    target: Hash(row.fixed("target_digest")?),
                    policy_version: row.optional("policy_version", Row::cast)?,
                    not_before_s: row.cast_time_s("not_before")?,
                    // The digest that is stored covers the authorizers, but not the signatures.
                    authorizers: row.ids("authorizers", PublicKey)?,
                    sigs: Vec::new(),
                };
                workspace.destruction(&destruction, row.time_ms("created_at")?);
                Outcome::Taken("destructions")
            }
            Id::Checkpoint => {
                let barrier = row.number("barrier_seq")?;
                place.require(
                    (1..self.next_seq).contains(&barrier),
                    "barrier_seq is not from 1 to below its group's next_seq",
                )?;
                workspace.checkpoint(
                    &group,
                    &Hash(row.fixed("manifest_hash")?),
                    barrier,
                    row.cast("epoch")?,
                );
                Outcome::Taken("checkpoints")
            }
            // Only `Id::Anchor` is left: an envelope that a DROP must keep. Several checkpoints may name the same
            // envelope. Their rows are adjacent, so comparing with the last one is enough to write each anchor once.
            _ => {
                let anchor = Hash(row.fixed("hash")?);
                if self.last_anchor.replace(anchor) != Some(anchor) {
                    workspace.anchor(&group, &anchor);
                }
                return Ok(());
            }
        };

        match outcome {
            Outcome::Taken(what) => out.job.report.take(what, 1),
            Outcome::LeftOut(what) => out.job.report.leave(what),
        }
        Ok(())
    }

    /// Writes the records that depend on all of the group's rows.
    pub(super) fn finish(self, out: &mut Deferred<'_, '_>) -> Result<()> {
        self.place.require(
            self.has_conflict || !self.is_frozen,
            "the group is frozen without a conflicting control",
        )?;

        let mut workspace = Workspace::new(&self.realm, out);
        if self.last_seq + 1 < self.next_seq {
            workspace.last_seq(&self.id, self.next_seq - 1);
        }
        workspace.chain(&self.id, self.chain, self.is_frozen);

        for (what, count) in [
            ("groups", 1),
            ("envelopes", self.envelopes),
            ("handshakes", self.handshakes),
        ] {
            out.job.report.take(what, count);
        }
        out.end(self.log_bytes)
    }
}

/// Reads the nullable column in which a retention record names the digest of its predecessor. It need not have 32
/// bytes, because the protocol allows any length there.
fn previous(row: &Row<'_>, column: &str) -> Result<Option<Vec<u8>>> {
    row.optional(column, |row, column| row.bytes(column, FRAME_BYTES_MAX))
}
