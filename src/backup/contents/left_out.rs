//! Finds the workspaces that cannot be restored from an archive, because an import was writing them during its export.
//!
//! The archive holds such a workspace as an interrupted import leaves it: with the mark `UNFINISHED`, and without its
//! entry in the directory. So no release serves the remains, and none takes the workspace for deleted.

use crate::backup::destination::access::{Access, Cause, UnreadableArchive};
use crate::backup::destination::location::Location;
use crate::backup::format::manifest::{ChainLink, Label};
use crate::server::transfer::describe;
use drover_engine::weald::transfer::is_mark;
use drover_storage::RealmId;
use drover_storage::archive::Item;
use drover_storage::control::DirectoryKind;
use std::collections::BTreeSet;

/// The realm ids of the workspaces that an archive leaves out.
pub(crate) type LeftOut = BTreeSet<String>;

/// Updates `left_out` with an item of the archive that is being written. A running relay of release 0.12.0 sends no
/// unchanged mark, so an increment must begin with the workspaces that the archive before it left out.
pub(crate) fn note(left_out: &mut LeftOut, item: Item<'_>) {
    match item {
        Item::Control { partition, .. } if is_mark(item) => {
            left_out.insert(partition.into());
        }
        _ => {
            if let Some(realm) = listed_by(item) {
                left_out.remove(realm);
            }
        }
    }
}

/// The workspace whose entry in the directory this item is.
fn listed_by(item: Item<'_>) -> Option<&str> {
    match item {
        Item::Name {
            kind: DirectoryKind::Realm,
            owner,
            ..
        } => Some(owner),
        _ => None,
    }
}

/// The workspaces that a label lists as left out, if there are any.
pub(crate) fn listed_in(label: &Label) -> Option<&LeftOut> {
    label.left_out.as_ref().filter(|it| !it.is_empty())
}

/// Reads all `archives` of a chain, in order, to find the workspaces that the last one leaves out. The result may also
/// have some that were deleted since.
pub(crate) fn find_in(
    access: &Access<'_>,
    archives: impl Iterator<Item = Location>,
) -> Result<LeftOut, UnreadableArchive> {
    let mut left_out = LeftOut::new();
    for at in archives {
        access.read_items(&at, |item| note(&mut left_out, item))?;
    }
    Ok(left_out)
}

/// Names the workspaces for the operator.
pub(crate) fn describe_all(left_out: &LeftOut) -> String {
    let names = left_out
        .iter()
        .map(|realm| describe(&RealmId(realm.as_str().into())));
    Vec::from_iter(names).join(", ")
}

/// Whether the archive with this label may hold one of the workspaces that another has `left_out`.
pub(crate) fn may_be_in(left_out: &LeftOut, label: &Label) -> bool {
    !left_out.is_subset(label.left_out.as_ref().unwrap_or(&LeftOut::new()))
}

/// Whether a restore from the archive `at` could bring back one of the workspaces that another has `left_out`. A full
/// archive is read to be sure, or a new workspace whose import is never finished would keep it from being replaced for good.
pub(crate) fn is_any_in(left_out: &LeftOut, access: &Access<'_>, at: &Location) -> bool {
    if left_out.is_empty() {
        return false;
    }

    let mut is_listed = false;
    let read = access.read_items(at, |item| {
        is_listed |= listed_by(item).is_some_and(|realm| left_out.contains(realm));
    });
    match read {
        Ok(ChainLink { label, .. }) => is_listed || (label.follows.is_some() && may_be_in(left_out, &label)),
        Err(problem) => !matches!(problem.cause, Cause::Missing | Cause::Damaged),
    }
}
