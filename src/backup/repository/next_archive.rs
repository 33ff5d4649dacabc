//! Who may write to a repository, and what its next archive is.
//!
//! A folder has one writer, which locks it. In a bucket, writers that have seen the same archives choose the same name, and
//! a conditional write lets only one of them have it.

use super::{Archive, INCREMENTS, Number, Policy, Repository, Verdict};
use crate::backup::contents::records::Origin;
use crate::backup::destination::access::Cause;
use crate::backup::destination::location::Location;
use crate::backup::destination::staging::ExportFailure;
use crate::backup::format::manifest::Predecessor;
use crate::backup::lineage::previous_archive::PreviousArchive;
use crate::backup::lineage::subject::Subject;
use crate::backup::lineage::succession::{self, Relation};
use crate::base::file_user::give_to_folder_owner;
use crate::failure::Failure;
use crate::os::private_file::create_private;
use drover_common::folder::sync_if_supported;
use drover_common::shell::quoted;
use std::fs::{File, TryLockError};

/// The archive that an export is to write.
pub(in crate::backup) struct NextArchive {
    pub(in crate::backup) number: Number,
    /// See [`Label::first_chain`](crate::backup::format::manifest::Label::first_chain).
    pub(in crate::backup) first_chain: u32,
    /// The stores that recently wrote to this repository, before a restored copy took it over. Each may still take it
    /// back by exporting again. The list is recorded in the archive's label.
    pub(in crate::backup) predecessors: Vec<Predecessor>,
    /// Whether a restored copy of the relay is writing to its original's repository for the first time. It then starts
    /// a new chain, and does not prune old ones afterwards.
    pub(super) is_first_of_copy: bool,
}

/// Whether a chain can take another increment.
enum ChainState {
    Open,
    /// The chain has as many increments as the policy allows.
    Full,
    /// The chain must not be continued, for this reason.
    Unfit(String),
}

impl Repository<'_> {
    /// Makes this process the folder's only writer, unless the file system has no locks.
    pub(in crate::backup) fn lock(&mut self) -> Result<(), Failure> {
        if let Location::File(folder) = self.place {
            self.lock = File::open(folder).ok();
            if let Some(Err(TryLockError::WouldBlock)) = self.lock.as_ref().map(File::try_lock) {
                return Err(ExportFailure::taken(self.place).into());
            }
            self.archives = self.list()?;
        }
        Ok(())
    }

    /// Finds the newest archive that can be read. The search stops at a chain that is encrypted with a key which this
    /// export lacks. That is a failure, unless `takes_over` is set, in which case the result is `None`.
    fn newest_readable(&self, takes_over: bool) -> Result<Option<(Number, PreviousArchive)>, Failure> {
        for (&number, archive) in self.archives.iter().rev() {
            let read = self
                .access
                .read(&self.location(number), Some(archive.bytes), PreviousArchive::read);
            let problem = match Verdict::of(read)? {
                Verdict::Usable(previous) => return Ok(Some((number, previous))),
                Verdict::Unusable(problem) => problem,
            };

            // An increment that seems to need another key may merely be damaged, which an older archive of its chain
            // would show. So the search gives up only if the chain's first archive cannot be decrypted either.
            if problem.cause == Cause::LacksKey && self.chain(number.chain)[0] == number {
                if takes_over {
                    return Ok(None);
                }
                let advice = "To start a new chain beside it, repeat this export once with --take-over";
                return Err(problem.with_advice(advice));
            }
        }
        Ok(None)
    }

    /// Chooses the number of the next archive, and returns it with the archive that it follows. A new chain begins if
    /// the newest chain is full or broken, or if another relay wrote it.
    ///
    /// Fails if the repository holds another kind of backup, such as that of a single workspace. Also fails if it holds
    /// a different store's backups, or messages that this store never had, unless `takes_over` is set.
    pub(in crate::backup) fn next(
        &self,
        origin: &Origin<'_>,
        subject: &Subject,
        policy: &Policy,
        takes_over: bool,
    ) -> Result<(NextArchive, PreviousArchive), Failure> {
        // Start from the safest choice: a new chain, with all earlier chains protected from deletion because they are
        // below `first_chain`. The checks below may then allow deleting this store's own chains, and adding an
        // increment to the newest.
        let last = self.archives.keys().next_back().copied();
        let new_chain = last.map_or(1, |last| last.chain + 1);
        let mut next = NextArchive {
            number: Number::first_of(new_chain),
            first_chain: new_chain,
            predecessors: Vec::new(),
            is_first_of_copy: false,
        };
        let Some(last) = last else {
            return Ok((next, PreviousArchive::none()));
        };
        let reporter = self.access.reporter;
        let leave_others = |next, why| {
            reporter.notice(format_args!(
                "warning: {why}: starting chain {new_chain}. No export will delete the earlier chains in {}",
                self.place
            ));
            Ok((next, PreviousArchive::none()))
        };

        // Check that the newest readable archive is a backup of this store or workspace. It stands for all chains from
        // its label's `first_chain` on.
        let Some((readable, previous)) = self.newest_readable(takes_over)? else {
            return leave_others(next, "no archive can be read, so it is unknown whose they are");
        };
        if let Some(problem) = subject.other_kind(&previous, &self.location(readable)) {
            return Err(Failure::usage(format!(
                "{problem}. Each kind of backup needs a folder of its own"
            )));
        }
        // An archive that was read always has a label. Only `PreviousArchive::none()` lacks one.
        let label = previous.label.clone().unwrap_or_default();
        if !subject.owns(&label) {
            if takes_over {
                return leave_others(next, "taking over");
            }
            return Err(subject.refuse_foreign(self.place, &format!("--chain {}", quoted(self.place))));
        }

        // A clone of the disk has even its original's instance, so only its contents can give it away. The one that is
        // behind is refused, whichever timer fires first.
        if subject.may_be_writer_of(&label) && origin.is_behind(&previous, subject.workspace.as_ref())? {
            if takes_over {
                return leave_others(next, "taking over");
            }
            return Err(Failure::usage(format!(
                "{} holds messages that this relay never had, so its disk is a clone or was rolled back. \
                 Nothing was written or deleted.\n\
                 If this is a clone, stop its backups, or give them a place of their own\n\
                 If this is the relay in use, stop the backups of any clone, and repeat this export once with --take-over",
                self.place
            )));
        }

        // A restored copy has its original's identity, so find out which of the two wrote the newest archive.
        let admission = succession::admit(subject, &label, self.place, takes_over, reporter)?;
        next.predecessors = admission.predecessors;
        match admission.relation {
            // This store displaces the newest archive's writer. It is either a rival, which `admit` lets through only
            // with `takes_over`, or the original that returns after its copy has written here.
            Relation::Rival | Relation::Predecessor => return leave_others(next, "taking over"),
            // This store is a copy that was made after the newest archive.
            Relation::Successor => next.is_first_of_copy = true,
            Relation::Same => {}
        }
        next.first_chain = label.first_chain;
        if next.is_first_of_copy {
            return Ok((next, PreviousArchive::none()));
        }

        // Write an increment if the newest chain can take one, and otherwise start a new chain.
        match self.newest_chain_state(last, readable, &previous, policy)? {
            ChainState::Open => {
                next.number = Number {
                    chain: last.chain,
                    position: last.position + 1,
                };
                Ok((next, previous))
            }
            ChainState::Full => Ok((next, PreviousArchive::none())),
            ChainState::Unfit(problem) => {
                reporter.notice(format_args!("warning: {problem}: starting a new chain"));
                Ok((next, PreviousArchive::none()))
            }
        }
    }

    /// Classifies the chain that ends in `last`, the newest archive. `readable` is the newest archive that could be
    /// read, and `previous` is what was read from it. The chain is unfit if `readable` is not `last`.
    fn newest_chain_state(
        &self,
        last: Number,
        readable: Number,
        previous: &PreviousArchive,
        policy: &Policy,
    ) -> Result<ChainState, Failure> {
        if let Verdict::Unusable(problem) = Verdict::of(self.check_links(last.chain))? {
            return Ok(ChainState::Unfit(problem.message));
        }

        let state = if readable != last {
            ChainState::Unfit(format!("{}: its manifest is damaged", self.location(last)))
        } else if last.position >= policy.increments.unwrap_or(INCREMENTS) {
            ChainState::Full
        } else if previous.is_encrypted != self.access.key.is_set() {
            ChainState::Unfit(format!("chain {} is not encrypted", last.chain))
        } else {
            ChainState::Open
        };
        Ok(state)
    }

    /// Creates the folder of a new chain.
    pub(in crate::backup) fn prepare(&self, next: &NextArchive) -> Result<(), ExportFailure> {
        if !next.number.starts_chain() {
            return Ok(());
        }
        let to = self.location(next.number);
        let (Location::File(file), Location::File(folder)) = (&to, self.place) else {
            return Ok(());
        };

        let chain_folder = file.with_file_name("");
        let made = create_private(&chain_folder).inspect(|()| give_to_folder_owner(&chain_folder));
        made.and_then(|()| sync_if_supported(folder))
            .map_err(|error| ExportFailure::new(&to, &error))
    }

    /// Notes that the archive `next` was written. Fails if another export has meanwhile deleted an earlier archive of
    /// its chain.
    pub(in crate::backup) fn add(&mut self, next: &NextArchive, bytes: u64) -> Result<(), Failure> {
        let now = self.list()?;
        let followed = self.chain(next.number.chain);
        if !followed.iter().all(|number| now.contains_key(number)) {
            let error = std::io::Error::other("its chain was deleted meanwhile");
            return Err(ExportFailure::new(&self.location(next.number), &error).into());
        }

        let archive = Archive {
            bytes,
            ..Archive::default()
        };
        self.archives.insert(next.number, archive);
        Ok(())
    }
}
