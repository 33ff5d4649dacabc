//! Runs the steps of an import, which bring a tenant's data to this process and add it to the store.
//!
//! Nothing is written to the store before all of a tenant is here, so a command that is killed leaves only a file, which
//! is removed later. A workspace's file is durable before the first write, and stays until the last, so that the next
//! start can finish what a crash interrupted.

use super::export::check_room;
use super::host::Process;
use super::steps::{Action, Ended, Step};
use super::{IDLE, Tenant};
use crate::server::running::Running;
use bytes::Bytes;
use drover_common::folder::sync_if_supported;
use drover_engine::core::blocking::{Host as _, Problem, Target};
use drover_engine::skald::blocking as namespace;
use drover_engine::trueseal::blocking as inbox;
use drover_engine::trueseal::blocking::runs;
use drover_engine::weald::adding as workspace;
use drover_engine::weald::removal::is_placeholder;
use drover_import::Scratch;
use drover_storage::archive::frames::Frames;
use drover_storage::cluster::{Owner, Slot};
use drover_storage::{Generation, RealmId, Store};
use std::fs::{self, DirBuilder, File};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The folder in the data folder for an import's files. A `.part` file holds a tenant of any kind that is still
/// arriving. A `.whole` file holds a workspace that has arrived completely and is being written to the store.
const FOLDER: &str = "import.tmp";
/// A `.part` file that has not grown for this long is taken to be left over from an import command that was killed, and
/// is removed.
const ABANDONED: Duration = Duration::from_secs(600);

/// The file that collects a tenant's data during an import. `id` is the `Step::id` that all requests for that tenant
/// share.
pub(crate) fn part_file(data_dir: &Path, id: u64) -> PathBuf {
    data_dir.join(FOLDER).join(part_name(id))
}

fn part_name(id: u64) -> String {
    format!("{id:016x}.part")
}

/// Runs the steps of an import against a store. Its methods block.
pub(crate) struct Receiver<'a> {
    store: &'a dyn Store,
    process: Process<'a>,
    folder: PathBuf,
    /// A function that runs an import step on the node that owns the step's realm. `None` if this process owns every
    /// realm.
    to_owner: Option<&'a dyn Fn(Step) -> Result<(), Problem>>,
}

impl<'a> Receiver<'a> {
    /// A receiver for a store that no relay has open.
    pub(crate) fn stopped(store: &'a dyn Store, data_dir: &Path) -> Self {
        Self {
            store,
            process: Process {
                running: None,
                is_hurried: false,
            },
            folder: data_dir.join(FOLDER),
            to_owner: None,
        }
    }

    pub(in crate::server) fn running(
        running: &'a Running,
        to_owner: &'a dyn Fn(Step) -> Result<(), Problem>,
    ) -> Self {
        Self {
            process: Process {
                running: Some(running),
                is_hurried: false,
            },
            to_owner: Some(to_owner),
            ..Self::stopped(&*running.store, &running.config.data_dir())
        }
    }

    /// Runs the steps of a request, one by one.
    pub(crate) fn run_all(&self, steps: &[Step]) -> Vec<Ended> {
        let mut ended = Vec::new();
        for step in steps {
            let withheld = step.withheld_after(&ended);
            ended.push(withheld.unwrap_or_else(|| Some(self.run(step))));
        }
        ended
    }

    /// Runs a step. The caller must not run two `Add` or `Abandon` steps of one realm at once.
    pub(crate) fn run(&self, step: &Step) -> Result<(), Problem> {
        let running = self.process.running;
        if running.is_some_and(|running| !running.writes()) {
            return Err(Problem::Refused("the relay is read-only".into()));
        }

        let realm = step.realm();
        let data = step.data.clone();
        let target = self.target(&realm)?;
        match (step.action, Tenant::of(&realm)) {
            (Action::Check, Some(Tenant::Workspace)) => {
                workspace::check(&target, &Frames::Memory(data), step.replace)
            }
            (Action::Check, Some(Tenant::Namespace)) => namespace::check(&target, &Frames::Memory(data)),
            (Action::Check, Some(Tenant::Inbox(key))) => inbox::check(&target, key, &Frames::Memory(data)),
            // `IDLE` is a pseudo realm with which the import command asks whether it may run at full speed. A refusal
            // only means no.
            (Action::Check, None) if step.realm == IDLE => {
                if running.is_none_or(Running::is_idle) {
                    Ok(())
                } else {
                    Err(Problem::Refused("the relay has clients".into()))
                }
            }
            (Action::Receive, Some(_)) => Ok(self.receive(step, &data).map(drop)?),
            (Action::Add, Some(Tenant::Workspace)) => {
                // The file with the workspace's data must be durable before anything is written to the store, so that
                // the relay can finish the import after a restart.
                let whole = self
                    .folder
                    .join(format!("{}.whole", blake3::hash(step.realm.as_bytes())));
                fs::rename(self.receive(step, &data)?, &whole)?;
                sync_if_supported(&self.folder)?;
                self.add_workspace(&realm, &whole, step.replace)
            }
            // An unfinished import is given up by marking its workspace as being deleted.
            (Action::Abandon, Some(Tenant::Workspace)) => {
                workspace::abandon(target, running.map(|it| &*it.directory))
            }
            (Action::Add, Some(Tenant::Namespace)) => namespace::add(target, &self.frames(step, data)?),
            (Action::Add, Some(Tenant::Inbox(key))) => inbox::add(target, key, &self.frames(step, data)?),
            // The floor is the lower bound for new blob ids in inboxes, which must exceed all imported ids.
            (Action::Add, None) if step.realm == inbox::FLOOR_REALM => {
                inbox::raise_floor(target, &Frames::Memory(data))
            }
            // A note records how far this run of the import command has come, in case it has to be repeated.
            (Action::Add, None) if step.is_note() => runs::note(&target, &data),
            // A placeholder realm holds the group ids of removed workspaces. It gives up those that the imported
            // workspace needs.
            (Action::Reclaim, None) if is_placeholder(&realm) => {
                workspace::give_up(&target, &Frames::Memory(data))
            }
            _ => Err(Problem::Refused("there is no such step for it".into())),
        }
    }

    /// Where and under which generation a realm is written. Fails if this node does not serve the realm.
    fn target(&self, realm: &RealmId) -> Result<Target<'_>, Problem> {
        let member = self.process.running.and_then(|running| running.member.as_ref());
        let generation = match member {
            None => Generation::FIRST,
            Some(member) => match member.node.view().map(|view| view.owner(Slot::of(realm))) {
                Some(Owner::Here(generation)) => generation,
                _ => return Err(Problem::Failed("its owner is changing".into())),
            },
        };
        Ok(Target::new(self.store, &self.process, realm.clone(), generation))
    }

    /// Appends to the tenant's file, durably, and returns its path.
    fn receive(&self, step: &Step, data: &[u8]) -> io::Result<PathBuf> {
        DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&self.folder)?;
        check_room(&self.folder, data.len())?;

        let path = self.folder.join(part_name(step.id));
        let mut file = File::options()
            .append(true)
            .create(true)
            .mode(0o600)
            .open(&path)?;

        let appended = if file.metadata()?.len() == step.offset {
            file.write_all(data).and_then(|()| file.sync_data())
        } else {
            Err(io::Error::other("its earlier parts are not on this node"))
        };
        if let Err(error) = appended {
            let _ = fs::remove_file(&path);
            return Err(error);
        }
        Ok(path)
    }

    /// Returns all of a tenant's data: the pieces that earlier steps have appended to its file, if any, followed by
    /// `data`, the last piece.
    fn frames(&self, step: &Step, data: Bytes) -> io::Result<Frames> {
        if step.offset == 0 {
            return Ok(Frames::Memory(data));
        }
        let path = self.receive(step, &data)?;
        let file = File::open(&path)?;
        fs::remove_file(path).map(|()| Frames::File(file))
    }

    /// Adds the workspace that a file holds, and removes the file. If a failure may have left the workspace half
    /// written, the file stays, so that the next start can finish the import.
    fn add_workspace(&self, realm: &RealmId, path: &Path, replaces: bool) -> Result<(), Problem> {
        let reclaim = |placeholder: &RealmId, data: Vec<u8>| {
            let step = Step::new(placeholder, Action::Reclaim, data);
            match self.to_owner {
                Some(to_owner) => to_owner(step),
                None => self.run(&step),
            }
        };
        let target = self.target(realm)?;
        let unheld = self.target(realm)?;
        let directory = self.process.running.map(|running| &*running.directory);
        let added = workspace::add(
            target,
            &Frames::File(File::open(path)?),
            replaces,
            directory,
            &reclaim,
        );

        if added.is_ok() || workspace::mark(&unheld) == Ok(None) {
            remove(path, self.process.pace().pauses())?;
        }
        added
    }

    /// Finishes the interrupted imports of the workspaces that this node serves, when the relay starts. Every file in
    /// the import folder is removed, except that of a workspace whose import fails again.
    pub(in crate::server) fn resume(mut self) {
        self.process.is_hurried = true;
        for path in files(&self.folder) {
            let is_whole = path.extension().is_some_and(|end| end == "whole");
            let finished = if is_whole { self.finish(&path) } else { Ok(()) };
            match finished {
                Ok(()) => drop(fs::remove_file(path)),
                Err(problem) => {
                    tracing::warn!(?problem, "an interrupted import was not finished: run it again")
                }
            }
        }
    }

    /// Writes the workspace in a `.whole` file again, if the store still marks it as unfinished.
    fn finish(&self, path: &Path) -> Result<(), Problem> {
        let Some(realm) = workspace::realm_in(&Frames::File(File::open(path)?))? else {
            return Ok(());
        };

        let Ok(target) = self.target(&realm) else {
            tracing::warn!(
                "another node serves a workspace whose import was interrupted: run the import again"
            );
            return Ok(());
        };

        match workspace::mark(&target)? {
            Some(_) => self.add_workspace(&realm, path, true),
            None => Ok(()),
        }
    }
}

/// Removes the files that killed commands have left. Blocks.
pub(in crate::server) fn remove_abandoned(data_dir: &Path) {
    for path in files(&data_dir.join(FOLDER)) {
        let idle = fs::metadata(&path)
            .and_then(|meta| meta.modified())
            .map(|at| at.elapsed());
        if path.extension().is_some_and(|end| end == "part")
            && matches!(idle, Ok(Ok(idle)) if idle > ABANDONED)
        {
            let _ = remove(&path, true);
        }
    }
}

/// Removes a file. It is unlinked first, and its blocks are freed afterwards (gradually, if `is_paced`), so a crash
/// cannot leave a truncated file behind.
fn remove(path: &Path, is_paced: bool) -> io::Result<()> {
    let file = File::options().write(true).open(path)?;
    fs::remove_file(path)?;
    sync_if_supported(&path.with_file_name("."))?;
    drop(Scratch::of(file, is_paced));
    Ok(())
}

fn files(folder: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    entries.map(|entry| entry.path()).collect()
}
