//! Converts the rows of each workspace, and passes on the control records of its groups and invites.

use super::rows::{self, Part};
use super::schema::{Id, Place, Row};
use crate::copy;
use crate::error::Result;
use crate::job::Job;
use crate::sort::Sorter;
use base64::Engine as _;
use drover_engine::weald::bootstrap::{Handoff, genesis_fingerprint};
use drover_engine::weald::import::{Ended, KEY_PACKAGE_BYTES_MAX, Workspace as Writer};
use drover_storage::RealmId;
use drover_storage::blob::ObjectName;
use drover_wire::hex;
use drover_wire::id::{EntryHash, GroupId, Hash, PublicKey, Salt, Token};
use drover_wire::weald::access::AccessSet;
use drover_wire::weald::frame::FRAME_BYTES_MAX;
use ed25519_dalek::{Signature, Verifier as _, VerifyingKey};

/// The most key packages that are imported for one device, expired ones included. There is a limit because the list of
/// a device's packages is stored as a single record.
const DEVICE_PACKAGES_MAX: usize = 16_384;
/// The last release of `wealdrelay` in which a workspace had no media limit of its own. Up to this release, the limit
/// in the database was only a copy of the relay-wide setting, so it is not imported.
const LAST_WITHOUT_OWN_LIMITS: [u64; 3] = [0, 1, 34];

/// The workspace whose rows are being converted.
struct Workspace {
    place: Place,
    realm: RealmId,
    /// The latest access set so far.
    head: Option<AccessSet>,
    /// The fingerprint of the genesis key, which signed the workspace's bootstrap invite. It is set only if that invite
    /// has not been redeemed, so that the workspace is not founded yet.
    unredeemed: Option<Hash>,
    /// The number of the transparency log's next entry.
    next_log_seq: u64,
    /// The hash of the transparency log's last entry.
    last_log_hash: Hash,
    /// The device whose key packages are being converted, by the hash of its key, with the id and expiry of each of its
    /// packages so far.
    package_list: Option<(Hash, Vec<(u64, u64)>)>,
    last_rotation: Option<PublicKey>,
    last_object: Option<(GroupId, Hash)>,
    /// The total size of the workspace's messages as `wealdrelay` recorded it, and the row that states it.
    /// [`Self::finish`] compares it with `log_bytes`, the total of the messages that were actually found.
    counted: Option<(Place, u64)>,
    log_bytes: u64,
}

/// Converts the `sorted` rows of all workspaces. `first` is the id of the workspace that is to be marked as the relay's
/// first workspace. `is_snapshot` says that all tables were read at one instant, as in a `pg_dump`, so that the
/// recorded size of each workspace's messages must be exact.
pub(super) fn convert(
    sorted: Sorter,
    first: Option<&str>,
    is_snapshot: bool,
    job: &mut Job<'_>,
) -> Result<()> {
    let progress = job.progress;
    let mut current: Option<Workspace> = None;
    rows::walk(
        sorted,
        |done, total| progress("converting workspaces", done, total),
        |is_new, place, payload| {
            if is_new && let Some(done) = current.take() {
                done.finish(is_snapshot, job)?;
            }

            match (&mut current, place.id) {
                (_, Id::Workspace) => {
                    current = Some(Workspace::new(&Row::split(place, payload)?, first, job)?)
                }
                (None, _) => return Err(place.refuse("it refers to no row of relay_workspace")),
                // Groups and invites were converted in the earlier pass, which left `Part`s in place of their rows.
                (Some(workspace), Id::Group | Id::Invite) => match Part::decode(payload) {
                    Part::Bytes(size) => workspace.log_bytes += size,
                    Part::Item(item) => job.spool.encoded(item),
                },
                (Some(workspace), _) => workspace.row(&Row::split(place, payload)?, job)?,
            }
            Ok(())
        },
    )?;
    current.map_or(Ok(()), |last| last.finish(is_snapshot, job))
}

impl Workspace {
    fn new(row: &Row<'_>, first: Option<&str>, job: &mut Job<'_>) -> Result<Self> {
        let realm = rows::workspace(row)?;
        Writer::new(&realm, &mut job.spool).create(&Salt(row.fixed("salt")?), first == Some(&*realm.0));
        job.report.take("workspaces", 1);
        Ok(Self {
            place: row.place,
            realm,
            head: None,
            unredeemed: None,
            next_log_seq: 0,
            last_log_hash: Hash([0; 32]),
            package_list: None,
            last_rotation: None,
            last_object: None,
            counted: None,
            log_bytes: 0,
        })
    }

    /// Converts a row that belongs to the workspace itself. Rows arrive in the order of `TABLES`, so the access sets
    /// precede the genesis key, which precedes the handoff.
    fn row(&mut self, row: &Row<'_>, job: &mut Job<'_>) -> Result<()> {
        let place = row.place;
        let report = &mut job.report;
        let mut out = Writer::new(&self.realm, &mut job.spool);

        match place.id {
            Id::AccessSet => {
                let body = row.bytes("body", FRAME_BYTES_MAX)?;
                let set = self.head.insert(next_set(row, &body, self.head.as_ref())?);
                out.access_set(set.version, body);
                report.take("access sets", 1);
            }
            Id::Genesis => {
                let key = row.fixed("public_key")?;
                let redeemed_ms = row.optional("redeemed_at", Row::time_ms)?;
                // If the genesis key were marked as redeemed although there is no access set, anybody could publish the
                // workspace's first set. Such data is refused.
                let cause = "the key is redeemed, but the workspace has no access set. Take the backup again";
                place.require(redeemed_ms.is_none() || self.head.is_some(), cause)?;

                out.genesis(key, Token(row.fixed("token")?), redeemed_ms);
                self.unredeemed = redeemed_ms.is_none().then(|| genesis_fingerprint(&key));
                if row.is_set("secret_key") {
                    report.leave("private genesis keys (founding does not need them)");
                }
            }
            Id::Handoff => match (self.unredeemed, job.options.handoff_recipient) {
                (Some(fingerprint), Some(recipient)) => {
                    out.handoff(&Handoff {
                        blob: sealed(row, "blob")?,
                        sealed_code: sealed(row, "sealed_code")?,
                        fingerprint: hex::encode(&fingerprint.0),
                        expires_ms: row.time_ms("expires_at")?,
                        recipient,
                    });
                    report.take("sealed handoffs", 1);
                }
                (Some(_), None) => {
                    report.leave("sealed handoffs (WEALD_RELAY_BOOTSTRAP_HANDOFF_PUBKEY is not set)")
                }
                (None, _) => report.leave("sealed handoffs of founded workspaces"),
            },
            Id::Probation => {
                let device = PublicKey(row.fixed("device")?);
                let cleared = row.optional("cleared_version", Row::cast)?;
                let introduced_version = row.cast("introduced_at")?;
                out.probation(
                    &device,
                    introduced_version,
                    &row.ids("pending", EntryHash)?,
                    cleared,
                );
            }
            Id::Rotation => {
                // Only a recovery key's latest attempt to replace itself is kept. That row sorts first among the key's
                // rows.
                let key = PublicKey(row.fixed("recovery_key")?);
                if self.last_rotation.replace(key) != Some(key) {
                    out.rotation(&key, row.time_ms("attempted_at")?);
                }
            }
            Id::Grant => {
                let how = if row.cell("voided_reason") == b"revoked" {
                    Ended::Revoked
                } else {
                    Ended::Otherwise
                };
                let device = EntryHash(row.fixed("device_hash")?);
                let seen = row.optional("seen_version", Row::cast)?;
                out.grant(
                    &device,
                    row.time_ms("expires_at")?,
                    seen,
                    row.is_set("voided_at").then_some(how),
                );
                report.take("provisional grants", 1);
            }
            Id::Transparency => {
                let seq = self.next_log_seq;
                let prev = self.last_log_hash;
                place.require(
                    row.cast("seq")? == seq && row.fixed("prev_hash")? == prev.0,
                    "it does not follow the entry before",
                )?;

                let body = row.bytes("body", FRAME_BYTES_MAX)?;
                let hash = out.transparency(seq, row.text("kind")?, body, prev, row.time_ms("recorded_at")?);
                self.next_log_seq = seq + 1;
                self.last_log_hash = hash;
                place.require(
                    hash.0 == row.fixed("entry_hash")?,
                    "entry_hash is not that of the entry",
                )?;
                report.take("transparency log entries", 1);
            }
            Id::KeyPackage if row.is_set("consumed_at") => report.leave("used key packages"),
            Id::KeyPackage => {
                let device_hash = Hash(row.fixed("device_hash")?);
                let id = row.number("id")?;
                // The rows are sorted by device. A package of another device therefore means that the previous device's
                // list of packages is complete and can be written.
                if let Some((full, packages)) = self.package_list.take_if(|(open, _)| *open != device_hash) {
                    out.shelf(&full, &packages);
                }

                let (_, packages) = self.package_list.get_or_insert((device_hash, Vec::new()));
                if packages.len() == DEVICE_PACKAGES_MAX {
                    return Err(place.refuse(format_args!(
                        "its device exceeds the limit of {DEVICE_PACKAGES_MAX} key packages"
                    )));
                }
                packages.push((id, row.time_ms("expires_at")?));
                out.key_package(&device_hash, id, row.bytes("package", KEY_PACKAGE_BYTES_MAX)?);
                report.take("key packages", 1);
            }
            Id::PushHandle => {
                let entry = EntryHash(row.fixed("entry_hash")?);
                let handle = row.fixed("handle")?;
                out.wake(
                    &entry,
                    handle,
                    row.number("categories")?,
                    row.time_ms("expires_at")?,
                    row.time_ms("updated_at")?,
                );
                report.take("wake handles", 1);
            }
            Id::Quota => {
                let limit = row.optional("limit_bytes", |row, column| row.number::<u64>(column))?;
                if let Some(bytes) = limit
                    && limit != job.options.media_limit_bytes
                {
                    // In older releases, the stored limit was only a copy of the relay-wide setting.
                    let verdict = if has_own_limits(report.relay_version()) {
                        out.quota(bytes);
                        "and keeps it as its own"
                    } else {
                        "and now has that of WEALD_RELAY_MAX_STORAGE_GB"
                    };
                    report.note(format!(
                        "{} had a media limit of {bytes} bytes, {verdict}",
                        self.realm.0
                    ));
                }
            }
            // `finish` compares this total with the size of the messages that were found.
            Id::LogBudget => self.counted = Some((place, row.cast("used_bytes")?)),
            // Only `Id::Object` is left.
            _ => {
                // An object may have several rows, and only the first is used. The sort puts a finalized (claimed) row
                // first, or if there is none, the reservation that expires last.
                let group = GroupId(row.fixed("group_id")?);
                let hash = Hash(row.fixed("blob_hash")?);
                let key = (group, hash);
                if self.last_object.replace(key) == Some(key) {
                    report.leave("repeated reservations of objects");
                    return Ok(());
                }

                // The relay accepts no object above 2 GiB, so a size that does not fit 32 bits is refused.
                let bytes = row.number::<u32>("bytes")?.into();
                let expires_ms = row.time_ms("expires_at")?;
                let claimed_ms = row.optional("finalized_at", Row::time_ms)?;
                out.object(key, bytes, expires_ms, claimed_ms);
                if claimed_ms.is_some() {
                    report.claim(ObjectName::new(&self.realm, &group.0, &hash.0));
                }
                report.take("claims and reservations of objects", 1);
            }
        }
        Ok(())
    }

    /// Writes the records that depend on all of the workspace's rows, and compares the total size of its messages with
    /// the total that `wealdrelay` recorded. A difference is an error if `is_snapshot`, and otherwise a note in the
    /// report.
    fn finish(self, is_snapshot: bool, job: &mut Job<'_>) -> Result<()> {
        let mut out = Writer::new(&self.realm, &mut job.spool);
        if let Some(head) = &self.head {
            out.access_head(head.version);
        }
        // `row` writes a device's list when the next device's rows begin, which leaves the last one.
        if let Some((device_hash, packages)) = &self.package_list {
            out.shelf(device_hash, packages);
        }
        if self.log_bytes > 0 {
            out.log_bytes(self.log_bytes);
        }

        let (place, counted) = self.counted.unwrap_or((self.place, 0));
        if counted != self.log_bytes {
            let cause = format!(
                "the log budget of {} counts {counted} bytes, and its messages have {}",
                self.realm.0, self.log_bytes
            );
            // A snapshot (a `pg_dump`) has no checksums, so unequal totals are the only sign of a missing message, and
            // it is refused, naming the row at `place`. A backup is not a snapshot: writes that happened while it was
            // taken can make the totals differ.
            place.require(!is_snapshot, &cause)?;
            job.report
                .note(format!("{cause}: the relay was writing during the backup"));
        }
        Ok(())
    }
}

/// Decodes the access set in `body`, and checks that it follows `prior` and is signed by a key that may sign it. The
/// rules for what a set may change have differed between releases, so they are not applied again.
fn next_set(row: &Row<'_>, body: &[u8], prior: Option<&AccessSet>) -> Result<AccessSet> {
    let place = row.place;
    let set = AccessSet::decode(body).map_err(|_| place.refuse("body is not an access set"))?;
    let agrees = set.version == row.cast("version")? && set.digest().0 == row.fixed("digest")?;
    place.require(agrees, "version or digest is not that of the body")?;

    let expected = prior.map_or((0, Hash([0; 32])), |prior| (prior.version + 1, prior.digest()));
    place.require(
        (set.version, set.prev_hash) == expected,
        "it does not follow the set of the version before",
    )?;

    let signers = prior.unwrap_or(&set);
    let may_sign = signers.authorizers.contains(&set.signer) || signers.recovery.contains(&set.signer);
    // The verification is not strict, because older releases accepted weak keys.
    let verified = VerifyingKey::from_bytes(&set.signer.0)
        .and_then(|key| key.verify(&set.signing_input(), &Signature::from_bytes(&set.sig.0)));
    place.require(
        may_sign && verified.is_ok(),
        "no authorizer or recovery key signed it",
    )?;
    Ok(set)
}

/// Reads an encrypted value of a bootstrap invite, and returns it in base64, the form in which the relay serves it. The
/// column may hold either the raw bytes or the base64 text.
fn sealed(row: &Row<'_>, column: &str) -> Result<String> {
    match copy::bytes(row.cell(column)) {
        Some(bytes) => Ok(base64::engine::general_purpose::STANDARD.encode(bytes)),
        None => row.text(column),
    }
}

/// Whether a workspace could have a media limit of its own in this release of `wealdrelay`.
fn has_own_limits(version: &str) -> bool {
    let numbers = version
        .split(['.', '-', '+'])
        .take(3)
        .map_while(|part| part.parse::<u64>().ok());
    numbers.gt(LAST_WITHOUT_OWN_LIMITS)
}
