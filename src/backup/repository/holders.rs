//! Finds a restore point that holds certain workspaces, for an import that was given a point without them.
//!
//! A label names only the workspaces that an import was writing, and not those that were deleted or not yet created. So
//! the archives are read. A point holds a workspace if the directory lists it there, and not as being deleted.

use super::restore_points::show_time;
use super::{Number, Repository, Verdict};
use crate::failure::Failure;
use crate::server::transfer::export::previous_state;
use drover_engine::weald::blob::ledger_prefixes;
use drover_engine::weald::removal::DELETING;
use drover_storage::RealmId;
use drover_storage::archive::{Item, Merge, each_item};
use drover_storage::control::DirectoryKind;
use std::collections::BTreeSet;
use std::io;

impl Repository<'_> {
    /// Tells the operator which restore point holds all `wanted` workspaces, when `point` does not. That is the newest
    /// such point before it, or else the oldest after it.
    pub(in crate::backup) fn name_holder(&self, wanted: &BTreeSet<RealmId>, point: Number) -> String {
        match self.nearest_holder(wanted, point) {
            Ok(Some(holder)) => format!(
                "The nearest restore point that does is {}. To use it, give --at {}",
                self.location(holder),
                show_time(self.time_ms(holder))
            ),
            Ok(None) => format!("Nor does any other intact restore point in {}", self.place),
            Err(failure) => format!("The other restore points could not be searched: {failure}"),
        }
    }

    fn nearest_holder(&self, wanted: &BTreeSet<RealmId>, point: Number) -> Result<Option<Number>, Failure> {
        let (earlier, later): (Vec<_>, Vec<_>) = self.chains().into_iter().partition(|it| *it <= point.chain);

        let mut later_in_own_chain = None;
        for chain in earlier.into_iter().rev() {
            let holders = self.holders_in(chain, wanted)?;
            if let Some(&holder) = holders.iter().rfind(|it| **it < point) {
                return Ok(Some(holder));
            }
            later_in_own_chain = later_in_own_chain.or(holders.into_iter().find(|it| *it > point));
        }
        if later_in_own_chain.is_some() {
            return Ok(later_in_own_chain);
        }

        for chain in later {
            if let Some(&holder) = self.holders_in(chain, wanted)?.first() {
                return Ok(Some(holder));
            }
        }
        Ok(None)
    }

    /// The intact points of a chain that hold all `wanted` workspaces, in order. Each archive is read once.
    fn holders_in(&self, chain: u32, wanted: &BTreeSet<RealmId>) -> Result<Vec<Number>, Failure> {
        let mut holders = Vec::new();
        let mut entries_by_archive = Vec::new();
        for number in self.chain(chain) {
            let mut entries = Vec::new();
            let read = self.check_link(number).and_then(|()| {
                self.access
                    .read_items(&self.location(number), |item| keep_entry(item, &mut entries))
            });
            // The chain's later points need this archive too.
            let Verdict::Usable(mut link) = Verdict::of(read)? else {
                break;
            };
            entries_by_archive.push(entries);

            let listed = link.state().and_then(|state| listed(&entries_by_archive, state));
            let listed = listed.map_err(|error| Failure::unavailable(error.to_string()))?;
            let is_held = |realm: &RealmId| {
                listed.contains(&*realm.0) && !link.deleted.iter().any(|it| **it == *realm.0)
            };
            if wanted.iter().all(is_held) {
                holders.push(number);
            }
        }
        Ok(holders)
    }
}

/// Appends `item` to `entries` if it is a workspace's entry in the directory, or the separator that a [`Merge`] needs
/// between an increment's runs of entries.
fn keep_entry(item: Item<'_>, entries: &mut Vec<u8>) {
    if let Item::FirstSeq(0)
    | Item::Name {
        kind: DirectoryKind::Realm,
        ..
    } = item
    {
        item.write(entries);
    }
}

/// The realm ids of the workspaces that a chain lists after some of its archives, without those that are being deleted.
/// `state` is the encoded state after the last of them. The oldest archives have none.
fn listed(entries_by_archive: &[Vec<u8>], state: Option<Vec<u8>>) -> io::Result<BTreeSet<String>> {
    let mut current = Vec::new();
    match state {
        Some(state) => {
            let mut merge = Merge::new(previous_state(&state)?, ledger_prefixes);
            for entries in entries_by_archive {
                current.extend(merge.chunk(entries)?);
                current.extend(merge.end_archive());
            }
        }
        None => current = entries_by_archive.concat(),
    }

    let mut realms = BTreeSet::new();
    each_item(&current, |item| {
        if let Item::Name { owner, value, .. } = item
            && value != DELETING
        {
            realms.insert(owner.to_owned());
        }
        Ok(())
    })?;
    Ok(realms)
}
