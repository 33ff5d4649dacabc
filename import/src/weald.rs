//! Converts the data of `wealdrelay`. Its rows come in any order, and most name only their group or invite, not their
//! workspace. They are therefore sorted twice: first by group or invite, and then by workspace.
//!
//! | Module | Job |
//! | --- | --- |
//! | `backup`, `manifest`, `dump` | find the tables in a file |
//! | `schema` | the tables, and the cells of a row |
//! | `rows` | sorts each row under its group, invite or workspace |
//! | `envelopes` | converts the envelopes, of which only spans are sorted |
//! | `groups`, `invites` | convert the rows of a group or an invite; streams are final, and control records join the rows of their workspace |
//! | `workspaces` | converts the rows of each workspace |

mod backup;
mod dump;
mod envelopes;
mod groups;
mod invites;
mod manifest;
mod rows;
pub(crate) mod schema;
mod workspaces;

use crate::error::Result;
use crate::job::Job;
pub(crate) use dump::interrupted_line;
use envelopes::Span;
use groups::Group;
use invites::Invite;
use rows::{Deferred, Rows, SortedRows};
use schema::{Id, Row, Use};
use std::fs::File;
use std::io::Read;

/// Converts a backup. Returns the list of its objects.
pub(crate) fn from_backup(content: &mut dyn Read, job: &mut Job<'_>) -> Result<File> {
    let mut rows = Rows::new(job);
    let objects = backup::read(content, &mut rows, job)?;
    convert(rows, false, job).map(|()| objects)
}

/// Converts a plain dump.
pub(crate) fn from_dump(content: &mut dyn Read, job: &mut Job<'_>) -> Result<()> {
    let mut rows = Rows::new(job);
    dump::read(content, &mut rows, job)?;
    convert(rows, true, job)
}

/// The group or invite whose rows are being converted.
enum Owner {
    /// There is no current group or invite. A row that arrives in this state refers to a group or invite that the file
    /// lacks.
    None,
    Group(Box<Group>),
    Invite(Box<Invite>),
}

impl Owner {
    fn finish(&mut self, out: &mut Deferred<'_, '_>) -> Result<()> {
        match std::mem::replace(self, Self::None) {
            Self::None => Ok(()),
            Self::Group(group) => group.finish(out),
            Self::Invite(invite) => invite.finish(out),
        }
    }
}

/// Converts the rows of groups and invites, and then those of workspaces. `is_snapshot` is true for a `pg_dump`, whose
/// tables are consistent with each other. It is false for a backup, whose tables were read one after another, in the
/// order of their names, while the relay was serving; the inconsistencies that this can cause are tolerated.
fn convert(rows: Rows, is_snapshot: bool, job: &mut Job<'_>) -> Result<()> {
    let SortedRows {
        by_group_or_invite,
        mut by_workspace,
        first_workspace,
    } = rows.finish()?;

    let progress = job.progress;
    let mut owner = Owner::None;
    // The control records that groups and invites yield are held back until their workspace is converted.
    let mut out = Deferred::new(&mut by_workspace, job);
    rows::walk(
        by_group_or_invite,
        |done, total| progress("converting groups", done, total),
        |is_new_owner, place, payload| {
            if is_new_owner {
                owner.finish(&mut out)?;
            }

            match (&mut owner, place.id) {
                // An entry without a payload exists only so that `walk` detects a duplicate of a unique value. There is
                // nothing to convert.
                _ if payload.is_empty() => {}
                (_, Id::Group) => {
                    owner = Owner::Group(Group::new(&Row::split(place, payload)?, &mut out)?.into())
                }
                (_, Id::Invite) => {
                    owner = Owner::Invite(Invite::new(&Row::split(place, payload)?, &mut out)?.into())
                }
                (Owner::Group(group), Id::Envelope) => {
                    group.envelopes(place, Span::decode(payload), &mut out)?
                }
                (Owner::Group(group), _) => group.row(&Row::split(place, payload)?, &mut out)?,
                (Owner::Invite(invite), _) => invite.row(&Row::split(place, payload)?, &mut out)?,
                // A count of wrong codes is of no use without its invite, so it is just reported as left out.
                (Owner::None, Id::Attempt) => out.job.report.leave("attempts on unknown invites"),
                (Owner::None, id) => {
                    let parent = if id.table().used == Use::Group {
                        Id::Group
                    } else {
                        Id::Invite
                    };
                    let parent = parent.table().name;
                    // A backup reads its tables in the order of their names, so it can lack this row's parent if that
                    // was created after the parent's table had been read, and before this row's table was. A snapshot
                    // shows all tables at one instant, so it must have every parent.
                    if is_snapshot || id.table().name < parent {
                        return Err(place.refuse(format_args!("it refers to no row of {parent}")));
                    }
                    out.job
                        .report
                        .leave("rows of groups and invites that were created during the backup");
                }
            }
            Ok(())
        },
    )?;
    owner.finish(&mut out)?;

    // The relay marks one workspace as its first: the one that is named after its host, or else the oldest.
    workspaces::convert(by_workspace, first_workspace.as_deref(), is_snapshot, job)
}
