//! Who may write to a repository, and what its next archive is.
//!
//! A folder has one writer, which locks it. In a bucket, writers that have seen the same archives choose the same name, and
//! a conditional write lets only one of them have it.

use super::{Archive, INCREMENTS, Number, Policy, Repository, unless_unavailable};
use crate::base::failure::Failure;
use crate::base::logging::complain;
use crate::cli::archive::Location;
use crate::cli::archive::copies::{self, Relation};
use crate::cli::archive::manifest::Predecessor;
use crate::cli::archive::previous::{Previous, Subject};
use crate::cli::archive::staging::Unwritten;
use crate::cli::archive::stored::Cause;
use drover_storage::folder::sync_if_supported;
use std::fs::{DirBuilder, File, TryLockError};
use std::os::unix::fs::DirBuilderExt as _;

/// The archive that an export is to write.
pub(in crate::cli::archive) struct Next {
    pub(in crate::cli::archive) number: Number,
    /// See [`Label::first_chain`](crate::cli::archive::manifest::Label::first_chain).
    pub(in crate::cli::archive) first_chain: u32,
    /// For its label.
    pub(in crate::cli::archive) predecessors: Vec<Predecessor>,
    /// Whether it is a restored copy's first archive here.
    pub(super) is_first_of_copy: bool,
}

impl Repository<'_> {
    /// Makes this process the folder's only writer, unless the file system has no locks.
    pub(in crate::cli::archive) fn lock(&mut self) -> Result<(), Failure> {
        if let Location::File(folder) = self.place {
            self.lock = File::open(folder).ok();
            if let Some(Err(TryLockError::WouldBlock)) = self.lock.as_ref().map(File::try_lock) {
                return Err(Unwritten::taken(self.place).failure);
            }
            self.archives = self.list()?;
        }
        Ok(())
    }

    /// The newest archive that can be read. Unless the export `takes_over`, fails at a chain for which the key is missing.
    fn newest_readable(&self, takes_over: bool) -> Result<Option<(Number, Previous)>, Failure> {
        for (&number, archive) in self.archives.iter().rev() {
            let read = self
                .access
                .read(&self.location(number), Some(archive.bytes), Previous::read);
            match unless_unavailable(read)? {
                Ok(previous) => return Ok(Some((number, previous))),
                // In one increment, that can be damage.
                Err(problem) if problem.cause == Cause::LacksKey && self.chain(number.0)[0] == number => {
                    let mut failure = Failure::from(problem);
                    failure.message +=
                        ". To start a new chain beside it, repeat this export once with --take-over";
                    return if takes_over { Ok(None) } else { Err(failure) };
                }
                Err(_) => {}
            }
        }
        Ok(None)
    }

    /// The next archive, and what it follows. A new chain begins if the newest is full or does not link up, or if another
    /// relay wrote it. Refuses a repository that holds another kind of backup and, unless the export `takes_over`, another's
    /// backups.
    pub(in crate::cli::archive) fn next(
        &self,
        subject: &Subject,
        policy: &Policy,
        takes_over: bool,
    ) -> Result<(Next, Previous), Failure> {
        // This begins a chain, and leaves all earlier ones alone. The steps below relax that as far as they can.
        let last = self.archives.keys().next_back().copied();
        let new_chain = last.map_or(1, |last| last.0 + 1);
        let mut next = Next {
            number: Number(new_chain, 0),
            first_chain: new_chain,
            predecessors: Vec::new(),
            is_first_of_copy: false,
        };
        let Some(last @ Number(chain, position)) = last else {
            return Ok((next, Previous::none()));
        };
        let leave_others = |next, why| {
            complain(format_args!(
                "warning: {why}: starting chain {new_chain}. No export will delete the earlier chains in {}",
                self.place
            ));
            Ok((next, Previous::none()))
        };

        // Are these this store's backups?
        let Some((number, previous)) = self.newest_readable(takes_over)? else {
            return leave_others(next, "no archive can be read, so it is unknown whose they are");
        };
        if let Some(problem) = subject.other_kind(&previous, &self.location(number)) {
            return Err(Failure::usage(format!(
                "{problem}. Each kind of backup needs a folder of its own"
            )));
        }
        let label = previous.label.clone().unwrap_or_default();
        if !subject.owns(&label) {
            if takes_over {
                return leave_others(next, "taking over");
            }
            return Err(subject.refuse_foreign(self.place, &format!("--chain {}", self.place)));
        }

        // Did this store write them, or a copy or the original of it?
        let admission = copies::admit(subject, &label, self.place, takes_over)?;
        next.predecessors = admission.predecessors;
        match admission.relation {
            Relation::Rival | Relation::Predecessor => return leave_others(next, "taking over"),
            Relation::Successor => next.is_first_of_copy = true,
            Relation::Same => {}
        }
        next.first_chain = label.first_chain;
        if next.is_first_of_copy {
            return Ok((next, Previous::none()));
        }

        // Can the newest chain take an increment?
        let problem = match unless_unavailable(self.check_links(chain))? {
            Err(problem) => problem.message,
            Ok(()) if number != last => format!("{}: its manifest is damaged", self.location(last)),
            Ok(()) if position >= policy.increments.unwrap_or(INCREMENTS) => {
                return Ok((next, Previous::none()));
            }
            Ok(()) if previous.is_encrypted != self.access.key.is_set() => {
                format!("chain {chain} is not encrypted")
            }
            Ok(()) => {
                next.number = Number(chain, position + 1);
                return Ok((next, previous));
            }
        };
        complain(format_args!("warning: {problem}: starting a new chain"));
        Ok((next, Previous::none()))
    }

    /// Creates the folder of a new chain.
    pub(in crate::cli::archive) fn prepare(&self, next: &Next) -> Result<(), Unwritten> {
        let to = self.location(next.number);
        let (Location::File(file), Location::File(folder), 0) = (&to, self.place, next.number.1) else {
            return Ok(());
        };
        let made = DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(file.with_file_name(""));
        made.and_then(|()| sync_if_supported(folder))
            .map_err(|error| Unwritten::new(&to, &error))
    }

    /// Notes that the archive was written. Fails if another export has meanwhile deleted what it follows.
    pub(in crate::cli::archive) fn add(&mut self, next: &Next, bytes: u64) -> Result<(), Failure> {
        let now = self.list()?;
        if !self
            .chain(next.number.0)
            .iter()
            .all(|number| now.contains_key(number))
        {
            let error = std::io::Error::other("its chain was deleted meanwhile");
            return Err(Unwritten::new(&self.location(next.number), &error).failure);
        }
        let archive = Archive {
            bytes,
            ..Archive::default()
        };
        self.archives.insert(next.number, archive);
        Ok(())
    }
}
