//! Adds tenants in *steps*: small commands that check a tenant, carry a piece of its data, or complete it. The steps
//! are sent to the running relay, several in a request. If no relay is running, this process runs them.

use super::scratch_failure;
use super::sorter::{Items, Sorter};
use crate::backup::relay_watch::RelayWatch;
use crate::backup::reporter::Reporter;
use crate::config::Config;
use crate::failure::Failure;
use crate::server::transfer::Tenant;
use crate::server::transfer::receiver::{Receiver, part_file};
use crate::server::transfer::steps::{Action, Ended, STEP_BYTES, Step};
use bytes::Bytes;
use drover_common::pace::Pace;
use drover_engine::core::blocking::Problem;
use drover_engine::trueseal::blocking::runs::{self, Note};
use drover_import::Scratch;
use drover_storage::RealmId;
use drover_storage::archive::frames;
use rustix::fs::OFlags;
use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;

/// The most steps in one request. `Sender::send` may append one more, which records the last TrueSeal inbox that was
/// added.
const REQUEST_STEPS: usize = 128;

/// Checks and adds tenants (workspaces, namespaces and inboxes) by sending the relay small commands, called steps.
/// Collects the problem of each tenant for which a step fails.
pub(super) struct Sender<'a> {
    pub(super) config: &'a Config,
    pub(super) reporter: &'a dyn Reporter,
    pub(super) watch: &'a RelayWatch<'a>,
    /// Set if no relay is running. It then applies the import's steps to the store in this process.
    pub(super) local_receiver: Option<Receiver<'a>>,
    pub(super) sorter: &'a Sorter<'a>,
    /// Whether the workspaces replace those of the same names.
    pub(super) replace: bool,
    /// The realm of this [run](runs), which is the import together with its repetitions. That realm holds no tenant,
    /// only the record of which TrueSeal inboxes have been added.
    pub(super) run: RealmId,
    /// Whether an earlier command has begun the same import.
    pub(super) is_repeated: bool,
    /// The steps that are not sent yet.
    pub(super) steps: Vec<Step>,
    pub(super) problems: Vec<(RealmId, Problem)>,
}

impl Sender<'_> {
    /// Asks the relay whether each tenant could be added, and returns the problems. Nothing is written.
    pub(super) fn check(&mut self) -> Result<Vec<(RealmId, Problem)>, Failure> {
        for items in self.sorter.tenants() {
            let origin = match (self.is_repeated, Tenant::of(&items.realm)) {
                (false, _) => Vec::new(),
                (true, Some(Tenant::Inbox(_))) => frames::of([runs::item(&self.run)]),
                (true, _) => self.sorter.origin(&items.realm).map_err(scratch_failure)?,
            };

            // A tenant with many directory entries is checked in several steps. Each step repeats `origin`, the data by
            // which the relay recognises a tenant that an interrupted import of this file has already added.
            let mut data = origin.clone();
            for extent in &items.names {
                if data.len() >= STEP_BYTES / 4 {
                    self.queue(Step::new(&items.realm, Action::Check, data.clone()))?;
                    data.truncate(origin.len());
                }
                self.sorter.read(*extent, &mut data).map_err(scratch_failure)?;
            }
            self.queue(Step::new(&items.realm, Action::Check, data))?;
        }

        self.send()?;
        self.problems.dedup();
        Ok(std::mem::take(&mut self.problems))
    }

    /// Adds `tenants` to the relay, and stops once one of them fails. That is recorded in `self.problems` for the
    /// caller to report, and the result is still `Ok`.
    pub(super) fn add(
        &mut self,
        tenants: impl Iterator<Item = Items>,
        total_bytes: u64,
    ) -> Result<(), Failure> {
        // If the source has TrueSeal inboxes, two things precede the tenants. The record of this import's progress is
        // begun. Then the inboxes' floor, above which new blob ids are assigned, is raised to the source's highest id
        // so that no id is used twice. The floor is sent like a tenant's data, in a realm of its own.
        if let Some((realm, data)) = self.sorter.floor() {
            // Unless this command resumes an interrupted one, `End` first deletes any leftover record of progress.
            if !self.is_repeated {
                self.note(Note::End)?;
            }
            self.note(Note::Begin)?;
            if self.problems.is_empty() {
                self.queue(Step::new(&realm, Action::Add, data))?;
                self.send()?;
            }
        }

        let progress = self.reporter.progress("adding");
        let mut done = 0;
        let mut show = |bytes: u32| {
            done += u64::from(bytes);
            progress.show(done, Some(total_bytes));
        };

        // The id ties a tenant's steps together, and names the file in which the relay collects its data. A random
        // start keeps it apart from the ids of other imports.
        let mut id =
            getrandom::u64().map_err(|error| Failure::unavailable(format!("no randomness: {error}")))?;
        for items in tenants {
            if !self.problems.is_empty() {
                break;
            }
            id = id.wrapping_add(1);
            self.tenant(&items, id, &mut show)?;
        }

        if self.problems.is_empty() {
            self.send()?;
        }
        Ok(())
    }

    /// Deletes the store's record of this import's progress, once the import is complete. An error is ignored, because
    /// a leftover record does no harm.
    pub(super) fn finish(&mut self) {
        if self.sorter.floor().is_some() {
            let _ = self.note(Note::End);
        }
    }

    /// Transfers a tenant's data to the relay, and queues the final step that adds the tenant. Returns `Ok` early once
    /// `self.problems` has an entry, which the caller of `add` reports.
    fn tenant(&mut self, items: &Items, id: u64, show: &mut dyn FnMut(u32)) -> Result<(), Failure> {
        // The relay parses and syncs a step's data in one go, which makes its clients wait. So the data is sent in
        // pieces of at most this size.
        const PART_BYTES: usize = Scratch::SYNCED_BYTES;
        let step = |action, offset, data: Vec<u8>| Step {
            id,
            offset,
            ..Step::new(&items.realm, action, data)
        };

        let mut data = self.sorter.preamble();
        // A repeated import must recognise the tenants that it has added. A workspace's salt and a namespace's queue
        // keys show their origin, but an inbox may have been emptied, so an extra item names the import.
        if let Some(Tenant::Inbox(_)) = Tenant::of(&items.realm) {
            data.extend(frames::of([runs::item(&self.run)]));
        }

        // An empty `Receive` step makes the node that owns the tenant create the file in which it collects the tenant's
        // data. If that file shows up in this machine's data folder, the data is appended to it directly instead of
        // being sent in requests. The step is sent at once, because the file must exist before it can be opened.
        let path = part_file(&self.config.data_dir(), id);
        let mut file = None;
        if items.bytes() > PART_BYTES as u64 {
            self.send()?;
            self.queue(step(Action::Receive, 0, Vec::new()))?;
            self.send()?;
            let opened = File::options()
                .append(true)
                .custom_flags(OFlags::NOFOLLOW.bits().cast_signed())
                .open(&path);
            // The watch slows writes down while the relay has clients. It needs the folder to check the free space.
            let folder = || path.with_file_name("");
            file = opened.ok().map(|file| self.watch.file(file, folder()));
        }

        let mut offset = 0;
        for extent in &items.all {
            self.sorter.read(*extent, &mut data).map_err(scratch_failure)?;
            if let Some(file) = &mut file {
                if let Err(error) = file.write_all(&data) {
                    let _ = fs::remove_file(&path);
                    return Err(scratch_failure(error));
                }
                offset += data.len() as u64;
                data.clear();
            }

            while data.len() > PART_BYTES && self.problems.is_empty() {
                self.queue(step(Action::Receive, offset, data.drain(..PART_BYTES).collect()))?;
                offset += PART_BYTES as u64;
                // The pause leaves the disk to a running relay's own commits.
                let pace = Pace::beside(self.local_receiver.is_none() && self.watch.is_busy());
                pace.step(|| self.send())?;
            }
            if !self.problems.is_empty() {
                return Ok(());
            }
            show(extent.bytes);
        }

        self.queue(step(Action::Add, offset, data))
    }

    fn note(&mut self, note: Note) -> Result<(), Failure> {
        self.queue(Step::new(&self.run, Action::Add, note.encode()))?;
        self.send()
    }

    fn queue(&mut self, step: Step) -> Result<(), Failure> {
        let queued_bytes: usize = self.steps.iter().map(|step| step.data.len()).sum();
        if self.steps.len() == REQUEST_STEPS || queued_bytes + step.data.len() > STEP_BYTES {
            self.send()?;
        }
        self.steps.push(Step {
            replace: self.replace,
            ..step
        });
        Ok(())
    }

    /// Sends the queued steps, or runs them in this process, and waits until each has succeeded or failed.
    fn send(&mut self) -> Result<(), Failure> {
        let added = self.steps.iter().rev().filter(|step| step.action == Action::Add);
        let last_inbox = added
            .map(|step| Tenant::of(&step.realm()))
            .find_map(|tenant| match tenant {
                Some(Tenant::Inbox(key)) => Some(key),
                _ => None,
            });

        // `handle_answer` queues a `Wait` for each step that is still running, so this repeats until all have ended.
        while !self.steps.is_empty() {
            let mut steps = std::mem::take(&mut self.steps);
            // Append a progress note, an `Add` to the run's own realm that names the last TrueSeal inbox added. It goes
            // in the same request as the step that adds the inbox, so that it is stored even if this command is
            // interrupted. The relay stores it only if all other steps of the request succeed, so every round repeats
            // it. After a problem there is no note, since it would claim that all earlier inboxes were added. Other
            // kinds of tenant need none, because a repeated import recognises them by their data.
            if self.problems.is_empty()
                && let Some(inbox) = last_inbox
            {
                steps.push(Step::new(&self.run, Action::Add, Note::Added(inbox).encode()));
            }

            let ended = match &self.local_receiver {
                Some(receiver) => receiver.run_all(&steps),
                None => self.watch.request(&steps)?,
            };
            for (step, ended) in steps.into_iter().zip(ended) {
                self.handle_answer(step, ended);
            }
        }
        Ok(())
    }

    /// Handles the relay's answer to `step`, and records any problem. `ended` is `None` if the relay is still running
    /// the step, in which case a `Wait` step is queued to ask again.
    fn handle_answer(&mut self, step: Step, ended: Ended) {
        let problem = match ended {
            Some(Ok(())) => return,
            // This step only records the import's progress, so its refusal is ignored. The relay refuses it if an
            // earlier step has not succeeded, and that step's own answer is handled separately. A relay of an earlier
            // release always refuses it.
            Some(Err(Problem::Refused(_))) if step.is_note() => return,
            // The relay finishes the steps that it has received even if their command is interrupted. Such a step has
            // added this tenant since the present command checked it, which counts as success.
            Some(Err(Problem::Added)) if self.is_repeated && step.action != Action::Check => return,
            Some(Err(Problem::Added)) if !self.is_repeated => Problem::Exists,
            Some(Err(problem)) => problem,
            None if step.is_note() => Problem::Failed("the store did not answer in time".into()),
            None => {
                self.steps.push(Step {
                    action: Action::Wait,
                    data: Bytes::new(),
                    ..step
                });
                return;
            }
        };
        self.problems.push((step.realm(), problem));
    }
}
