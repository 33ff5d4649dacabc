//! Computes the writes of each sweep step, from the realm's memory or a loaded partition. Changes nothing.

use crate::weald::control::keys::{package_key, package_list_write, packages_partition, split_package_key};
use crate::weald::control::wake::handle_key;
use crate::weald::control::wrap::wraps_partition;
use crate::weald::limits::{SWEPT_BYTES_PER_COMMIT, SWEPT_PER_COMMIT};
use crate::weald::realm::collected::Collected;
use crate::weald::realm::names::token_key;
use crate::weald::realm::records::{Invite, InviteState, PackageList, Seat, StoredWrap};
use crate::weald::realm::sweep::Sweep;
use crate::weald::realm::{Realm, records};
use bytes::Bytes;
use drover_media::time::WallTime;
use drover_storage::control::{ControlBatch, Write};
use drover_storage::{Partition, RealmId, StoreError};
use drover_wire::id::{EntryHash, Hash, Nonce, Token};
use hashbrown::{HashMap, HashSet};
use std::collections::VecDeque;

/// The change to apply to the realm's memory once the commit is durable.
#[derive(Debug)]
pub(super) enum Change {
    Nothing,
    Wakes(Vec<EntryHash>),
    Handoff,
    PackageLists {
        package_lists: Vec<(Hash, PackageList)>,
        /// The key packages that were removed from these lists, each as the hash of its device's key and its id.
        packages: Vec<(Hash, u64)>,
    },
    Seats {
        seats: Vec<((Token, Nonce), Seat)>,
        invites: HashMap<Token, Invite>,
    },
    Invites(Vec<(Token, Invite)>),
    Tombstones(HashSet<Token>),
    Attempts(Vec<(Token, [u8; 32])>),
}

/// One commit of a step.
#[derive(Debug)]
pub(super) struct StepCommit {
    /// The partition that the commit writes to. `None` is the realm's main partition.
    pub(super) partition: Option<Partition>,
    pub(super) batch: ControlBatch,
    pub(super) change: Change,
    pub(super) counts: Collected,
}

impl StepCommit {
    fn new(writes: Vec<Write>, change: Change, counts: Collected) -> Self {
        let batch = ControlBatch {
            writes,
            ..ControlBatch::default()
        };
        Self {
            partition: None,
            batch,
            change,
            counts,
        }
    }
}

/// The partition that a step reads in full; `None` for a step that works from memory.
pub(super) fn whole_partition(step: Sweep, realm: &RealmId) -> Option<Partition> {
    match step {
        Sweep::Wraps => Some(wraps_partition(realm)),
        Sweep::Orphans => Some(packages_partition(realm)),
        _ => None,
    }
}

/// The next commit, limited in size, of a step that finds its work in the realm's memory; `None` if nothing is left.
pub(super) fn in_memory(realm: &Realm, step: Sweep, wall: WallTime) -> Option<StepCommit> {
    match step {
        Sweep::Wakes => wakes(realm, wall),
        Sweep::Handoff => handoff(realm, wall),
        Sweep::Packages => packages(realm, wall),
        Sweep::Seats => seats(realm, wall),
        Sweep::Invites => invites(realm, wall),
        Sweep::Tombstones => tombstones(realm, wall),
        Sweep::Attempts => attempts(realm, wall),
        Sweep::Blobs | Sweep::Wraps | Sweep::Orphans => None,
    }
}

/// Deletes expired wake registrations, and frees their push handles in the directory.
fn wakes(realm: &Realm, wall: WallTime) -> Option<StepCommit> {
    let expired: Vec<_> = realm.wakes.expired(wall).take(SWEPT_PER_COMMIT).collect();
    if expired.is_empty() {
        return None;
    }

    let entries: Vec<EntryHash> = expired.iter().map(|(entry, _)| *entry).collect();
    let counts = Collected {
        push_handles_dropped: expired.len() as u64,
        ..Collected::default()
    };
    let writes = entries
        .iter()
        .map(records::wake_key)
        .map(records::remove)
        .collect();
    let mut found = StepCommit::new(writes, Change::Wakes(entries), counts);
    found.batch.directory = expired
        .iter()
        .map(|(_, handle)| (handle_key(handle), None))
        .collect();
    Some(found)
}

/// Deletes the handoff, which is the workspace's first invite encrypted for the operator, once it has expired.
fn handoff(realm: &Realm, wall: WallTime) -> Option<StepCommit> {
    if wall < WallTime::from_ms(realm.handoff.as_ref()?.expires_ms) {
        return None;
    }

    let counts = Collected {
        handoffs_dropped: 1,
        ..Collected::default()
    };
    let writes = vec![records::remove(records::HANDOFF.to_vec())];
    Some(StepCommit::new(writes, Change::Handoff, counts))
}

/// Takes expired key packages off their lists. The packages themselves are deleted once that is durable.
fn packages(realm: &Realm, wall: WallTime) -> Option<StepCommit> {
    let mut packages = Vec::new();
    let mut package_lists = Vec::new();
    for (hash, list) in &realm.package_lists {
        let expired = list
            .entries
            .iter()
            .filter(|e| wall >= WallTime::from_ms(e.expires_ms));
        let before = packages.len();
        packages.extend(expired.map(|e| (*hash, e.id)));
        if packages.len() > before {
            let mut list = list.clone();
            list.entries.retain(|e| wall < WallTime::from_ms(e.expires_ms));
            package_lists.push((*hash, list));
        }
        if packages.len() >= SWEPT_PER_COMMIT {
            break;
        }
    }
    if packages.is_empty() {
        return None;
    }

    let counts = Collected {
        key_packages_expired: packages.len() as u64,
        ..Collected::default()
    };
    let writes = package_lists
        .iter()
        .map(|(hash, list)| package_list_write(hash, list))
        .collect();
    Some(StepCommit::new(
        writes,
        Change::PackageLists {
            package_lists,
            packages,
        },
        counts,
    ))
}

/// Releases the seats whose reservation has expired unused. Each becomes available again on its invite, if that is
/// live, but an invite never offers more seats than its number of uses.
fn seats(realm: &Realm, wall: WallTime) -> Option<StepCommit> {
    let lapsed = realm
        .seats
        .iter()
        .filter(|(_, seat)| !seat.consumed && !seat.released && seat.expires_ms <= wall.as_ms())
        .take(SWEPT_PER_COMMIT);
    let seats: Vec<((Token, Nonce), Seat)> = lapsed
        .map(|(key, seat)| {
            let seat = Seat {
                released: true,
                ..*seat
            };
            (*key, seat)
        })
        .collect();
    if seats.is_empty() {
        return None;
    }

    let mut invites: HashMap<Token, Invite> = HashMap::new();
    for ((token, _), _) in &seats {
        let Some(stored) = realm.invites.get(token) else {
            continue;
        };
        if stored.state == InviteState::Live {
            let invite = invites.entry(*token).or_insert_with(|| stored.clone());
            invite.remaining = invite.uses.min(invite.remaining.saturating_add(1));
        }
    }

    let counts = Collected {
        invite_seats_released: seats.len() as u64,
        ..Collected::default()
    };
    let mut writes: Vec<Write> = seats
        .iter()
        .map(|((token, nonce), seat)| records::put(records::seat_key(token, nonce), seat))
        .collect();
    writes.extend(
        invites
            .iter()
            .map(|(token, invite)| records::put(records::invite_key(token), invite)),
    );
    Some(StepCommit::new(writes, Change::Seats { seats, invites }, counts))
}

/// Marks expired invites as spent. The temporary admissions (grants) of devices that used them are left unchanged.
fn invites(realm: &Realm, wall: WallTime) -> Option<StepCommit> {
    let ended = realm
        .invites
        .iter()
        .filter(|(_, invite)| invite.state == InviteState::Live && invite.expires_ms <= wall.as_ms())
        .take(SWEPT_PER_COMMIT);
    let mut spent: Vec<(Token, Invite)> = ended
        .map(|(token, invite)| {
            let invite = Invite {
                state: InviteState::Spent,
                // Nobody can redeem the invite now, so its signed record and its list of refreshed bundles can go.
                record: Vec::new(),
                refreshed: Vec::new(),
                ..invite.clone()
            };
            (*token, invite)
        })
        .collect();
    if spent.is_empty() {
        return None;
    }
    // Each invite's bundles are deleted in a commit of their own. A simulation is repeatable only if those commits do
    // not come in the hash table's random order.
    spent.sort_unstable_by_key(|(token, _)| *token);

    let counts = Collected {
        invites_expired: spent.len() as u64,
        ..Collected::default()
    };
    let writes = spent
        .iter()
        .map(|(token, invite)| records::put(records::invite_key(token), invite));
    Some(StepCommit::new(writes.collect(), Change::Invites(spent), counts))
}

/// Deletes *tombstones*, the records of revoked or spent invites, once they have expired, and frees their tokens. One
/// is kept while a device that used it has a live grant. The bootstrap invite is always kept, with its genesis record.
///
/// An invite's seats, its counts of wrong codes and its records of JOIN's commit step are deleted with it.
fn tombstones(realm: &Realm, wall: WallTime) -> Option<StepCommit> {
    let mut needed: HashSet<Token> = HashSet::new();
    for ((token, _), seat) in &realm.seats {
        let grant = realm.grants.get(&EntryHash(seat.device_hash));
        if grant.is_some_and(|grant| grant.is_live(wall)) {
            needed.insert(*token);
        }
    }

    // An expired invite that is still live is first ended by the `Invites` step, which also deletes its bundles.
    let over = |invite: &Invite| {
        invite.state != InviteState::Live && !invite.bootstrap && invite.expires_ms <= wall.as_ms()
    };
    let tokens: HashSet<Token> = realm
        .invites
        .iter()
        .filter(|(token, invite)| over(invite) && !needed.contains(*token))
        .map(|(token, _)| *token)
        .take(SWEPT_PER_COMMIT)
        .collect();
    if tokens.is_empty() {
        return None;
    }

    let mut keys: Vec<Vec<u8>> = tokens.iter().map(records::invite_key).collect();
    let seats = realm.seats.keys().filter(|(token, _)| tokens.contains(token));
    keys.extend(seats.map(|(token, nonce)| records::seat_key(token, nonce)));
    let join_commits = realm
        .commits
        .iter()
        .filter(|(token, _, _)| tokens.contains(token));
    keys.extend(join_commits.map(|(token, nonce, group)| records::commit_key(token, nonce, group)));
    let attempts = realm.attempts.keys().filter(|(token, _)| tokens.contains(token));
    keys.extend(attempts.map(|(token, source)| records::attempt_key(token, source)));
    let writes = keys.into_iter().map(records::remove).collect();

    let directory = tokens.iter().map(|token| (token_key(token), None)).collect();
    let mut found = StepCommit::new(writes, Change::Tombstones(tokens), Collected::default());
    found.batch.directory = directory;
    Some(found)
}

/// Deletes the counters of wrong invite codes whose window and cooldown have both ended.
fn attempts(realm: &Realm, wall: WallTime) -> Option<StepCommit> {
    let idle: Vec<(Token, [u8; 32])> = realm
        .attempts
        .iter()
        .filter(|(_, attempt)| !attempt.is_live(wall))
        .map(|(key, _)| *key)
        .take(SWEPT_PER_COMMIT)
        .collect();
    if idle.is_empty() {
        return None;
    }

    let keys = idle
        .iter()
        .map(|(token, source)| records::attempt_key(token, source));
    let writes = keys.map(records::remove).collect();
    Some(StepCommit::new(
        writes,
        Change::Attempts(idle),
        Collected::default(),
    ))
}

/// Computes a step's writes from a fully read partition, split into commits of bounded size. `in_use` names the key
/// packages that unfinished fetches hold, each by the hash of its device's key and its id.
///
/// # Errors
/// [`StoreError::Damaged`] if a record can't be read.
pub(super) fn in_partition(
    realm: &Realm,
    step: Sweep,
    stored: &[(Vec<u8>, Bytes)],
    in_use: &HashSet<(Hash, u64)>,
    wall: WallTime,
) -> Result<VecDeque<StepCommit>, StoreError> {
    let writes = match step {
        Sweep::Wraps => expired_prior_wraps(stored, wall)?,
        Sweep::Orphans => orphaned_packages(realm, stored, in_use)?,
        _ => Vec::new(),
    };

    let partition = whole_partition(step, &realm.id);
    let mut found = VecDeque::new();
    let mut writes = writes.into_iter().peekable();
    while writes.peek().is_some() {
        let mut part = Vec::new();
        let mut bytes = 0;
        while part.len() < SWEPT_PER_COMMIT
            && bytes < SWEPT_BYTES_PER_COMMIT
            && let Some(write) = writes.next()
        {
            bytes += write.value.as_ref().map_or(0, Bytes::len);
            part.push(write);
        }

        // `Collected` has no counter for orphaned key packages.
        let mut counts = Collected::default();
        if step == Sweep::Wraps {
            counts.recovery_wraps_dropped = part.len() as u64;
        }
        // The realm's memory holds neither wraps nor orphaned packages, so there is nothing to change in it.
        found.push_back(StepCommit {
            partition: partition.clone(),
            ..StepCommit::new(part, Change::Nothing, counts)
        });
    }
    Ok(found)
}

/// The writes that drop the previous value from each wrap record in which that value has expired.
fn expired_prior_wraps(stored: &[(Vec<u8>, Bytes)], wall: WallTime) -> Result<Vec<Write>, StoreError> {
    let mut writes = Vec::new();
    for (key, value) in stored {
        // Decode only the expiry first, since most wraps do not change.
        if !records::get::<records::PriorExpiry>(value)?.is_over(wall) {
            continue;
        }
        let wrap: StoredWrap = records::get(value)?;
        writes.push(records::put(key.clone(), &StoredWrap { prior: None, ..wrap }));
    }
    Ok(writes)
}

/// The writes that delete the key packages that are on no device's list. Those in `in_use` are kept, because an
/// unfinished fetch holds them.
fn orphaned_packages(
    realm: &Realm,
    stored: &[(Vec<u8>, Bytes)],
    in_use: &HashSet<(Hash, u64)>,
) -> Result<Vec<Write>, StoreError> {
    let mut writes = Vec::new();
    for (key, _) in stored {
        let (hash, id) = split_package_key(key).ok_or(StoreError::Damaged)?;
        let list = realm.package_lists.get(&hash);
        let is_listed = list.is_some_and(|list| list.entries.iter().any(|entry| entry.id == id));
        if !is_listed && !in_use.contains(&(hash, id)) {
            writes.push(records::remove(package_key(&hash, id)));
        }
    }
    Ok(writes)
}
