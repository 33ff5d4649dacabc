//! Limits the concurrent uploads and downloads of a node. Each transfer needs a *place*, which is a permit from a fixed
//! number that all workspaces share.
//!
//! One workspace may use all places while no other needs one. When none is free, a new transfer interrupts the newest
//! transfer of the workspace that holds the most places, provided that this workspace holds at least two more than the
//! new transfer's. Otherwise the new transfer is refused. The client of an interrupted transfer can resume it.

use drover_storage::RealmId;
use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// The workspace of a transfer. It is `None` if the workspace cannot be looked up at present; all such transfers are
/// treated as belonging to one workspace.
pub(super) type Workspace = Option<RealmId>;

/// Breaks the connection of a transfer, whose thread then ends.
type Interrupt = Box<dyn FnOnce() + Send>;

pub(super) struct Places {
    count: usize,
    table: Mutex<Table>,
}

#[derive(Default)]
struct Table {
    holders: HashMap<Workspace, Holder>,
    taken: usize,
    last_number: u64,
}

/// The running transfers of one workspace. It exists only while the workspace has at least one.
#[derive(Default)]
struct Holder {
    /// The workspace's transfers, oldest first.
    transfers: Vec<Transfer>,
    pacing_turn: Arc<Mutex<()>>,
}

struct Transfer {
    number: u64,
    interrupt: Interrupt,
}

/// The permit for one running upload or download. Dropping it makes room for another transfer.
pub(super) struct Place<'a> {
    places: &'a Places,
    pub(super) workspace: Workspace,
    number: u64,
    /// A lock that all transfers of the workspace share. A transfer holds it while it waits for the bandwidth limit, so
    /// that a workspace gets one share of the bandwidth however many transfers it has.
    pub(super) pacing_turn: Arc<Mutex<()>>,
}

impl Places {
    pub(super) fn new(count: usize) -> Self {
        Self {
            count,
            table: Mutex::default(),
        }
    }

    /// Takes a permit for a transfer of `workspace`, or returns `None` if the transfer is refused. `interrupt` is
    /// called if the transfer later has to give way to another. If this call refuses the transfer or interrupts
    /// another, it calls `on_loss` with the workspace of the transfer that lost.
    pub(super) fn take(
        &self,
        workspace: Workspace,
        interrupt: impl FnOnce() + Send + 'static,
        on_loss: impl FnOnce(Workspace),
    ) -> Option<Place<'_>> {
        let mut table = self.table();
        let mut displaced = None;
        if table.taken >= self.count {
            displaced = table.displace_for(&workspace);
            if displaced.is_none() {
                drop(table);
                on_loss(workspace);
                return None;
            }
        }

        table.taken += 1;
        table.last_number += 1;
        let number = table.last_number;
        let holder = table.holders.entry(workspace.clone()).or_default();
        holder.transfers.push(Transfer {
            number,
            interrupt: Box::new(interrupt),
        });
        // A workspace's transfers share this lock, so that together they get one share of the bandwidth.
        let pacing_turn = holder.pacing_turn.clone();
        drop(table);

        if let Some((loser, transfer)) = displaced {
            (transfer.interrupt)();
            on_loss(loser);
        }
        Some(Place {
            places: self,
            workspace,
            number,
            pacing_turn,
        })
    }

    fn table(&self) -> MutexGuard<'_, Table> {
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Table {
    /// Makes room for a transfer of `newcomer` by removing the newest transfer of the workspace that has the most.
    /// Returns that transfer for the caller to interrupt, or `None` if no workspace has at least two more than
    /// `newcomer`.
    fn displace_for(&mut self, newcomer: &Workspace) -> Option<(Workspace, Transfer)> {
        let own = self
            .holders
            .get(newcomer)
            .map_or(0, |holder| holder.transfers.len());
        let (workspace, holder) = self
            .holders
            .iter_mut()
            .max_by_key(|(_, holder)| holder.transfers.len())?;

        // If a lead of one transfer were enough, two workspaces would keep interrupting each other's transfers for
        // ever.
        if holder.transfers.len() < own + 2 {
            return None;
        }
        let transfer = holder.transfers.pop()?;
        self.taken -= 1;
        Some((workspace.clone(), transfer))
    }
}

impl Drop for Place<'_> {
    fn drop(&mut self) {
        let table = &mut *self.places.table();
        let Some(holder) = table.holders.get_mut(&self.workspace) else {
            return;
        };
        // A transfer that was interrupted to make room for another has already been removed and uncounted.
        let Some(at) = holder.transfers.iter().position(|it| it.number == self.number) else {
            return;
        };

        holder.transfers.remove(at);
        table.taken -= 1;
        if holder.transfers.is_empty() {
            table.holders.remove(&self.workspace);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::mpsc::channel;

    #[test]
    fn the_workspace_that_holds_most_loses_until_the_shares_are_even() {
        let places = Places::new(5);
        let (events, happened) = channel();
        let take = |name: &str, number: u32| {
            let interruptions = events.clone();
            let interrupt = move || interruptions.send(format!("{number} ends")).unwrap();
            let on_loss = |loser: Workspace| events.send(format!("{} loses", loser.unwrap().0)).unwrap();
            places.take(Some(RealmId(name.into())), interrupt, on_loss)
        };

        let mut busy = Vec::from_iter((1..=6).filter_map(|number| take("busy", number)));
        assert_eq!(busy.len(), 5);
        assert_eq!(Vec::from_iter(happened.try_iter()), ["busy loses"]);

        let quiet = Vec::from_iter((7..=9).filter_map(|number| take("quiet", number)));
        assert_eq!(quiet.len(), 2);
        assert_eq!(
            Vec::from_iter(happened.try_iter()),
            ["5 ends", "busy loses", "4 ends", "busy loses", "quiet loses"]
        );

        busy.truncate(3);
        assert!(take("busy", 10).is_none(), "the displaced transfers free nothing");
        drop((busy, quiet));
        assert!(places.table().holders.is_empty());
        assert_eq!(places.table().taken, 0);
    }
}
