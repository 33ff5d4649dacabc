//! Deleting old chains. A chain is a full archive with its increments, and is deleted only if all of this holds:
//!
//! - It is the exporting store's own.
//! - Enough newer chains are unbroken according to their labels, and one of those has just been verified in full.
//! - It holds no claimed object that the object store has lost, and no good copy of one that it has damaged.
//! - It is not the last to hold a key or a setting that the newest archive has lost.
//! - It cannot hold a workspace that the verified chain has left out of its newest archive.
//! - No other export has written to the repository since this one began.
//!
//! The first export of a relay that was restored from a backup deletes nothing, since the original relay may still be
//! running. Only if that export fails may `Repository::make_room` delete chains for the retry.

use super::next_archive::NextArchive;
use super::{Number, Repository, Verdict};
use crate::backup::contents::holdings;
use crate::backup::contents::left_out::{self, LeftOut};
use crate::backup::contents::missing_objects::AbsentObjects;
use crate::backup::destination::access::{Cause, UnreadableArchive};
use crate::backup::destination::location::Location;
use crate::failure::Failure;
use drover_storage::blob::ObjectName;
use std::{fs, io};

/// What a deletion has removed.
pub(in crate::backup) enum Deletion {
    Nothing,
    OldChains,
}

/// Why the deletion of old chains after a successful export did not complete.
pub(in crate::backup) enum PruneError {
    /// The repository could not be read to choose the chains. None was deleted.
    Unexamined(Failure),
    /// The increment that was just written belongs to a chain with a missing or damaged archive. No chain was deleted.
    DamagedChain(UnreadableArchive),
    /// The chain of the increment that was just written could not be read, but is not known to be damaged. No chain was
    /// deleted.
    UnverifiedChain(UnreadableArchive),
    /// Deleting the chosen chains has failed. Some of them may have been deleted already.
    DeletionFailed(Failure),
}

impl From<PruneError> for Failure {
    fn from(error: PruneError) -> Self {
        match error {
            PruneError::Unexamined(failure) => failure,
            PruneError::DamagedChain(problem) | PruneError::UnverifiedChain(problem) => {
                problem.with_advice("No chain was deleted. To start a new one, use --increments 0")
            }
            PruneError::DeletionFailed(cause) => Self {
                message: format!("the backup is complete, but {cause}"),
                ..cause
            },
        }
    }
}

impl Repository<'_> {
    /// Deletes the chains that are older than the newest `keep`, after the archive `written` was added. `absent` lists
    /// the claimed objects that the object store lacks, and `left_out` the workspaces that `written` lacks. Their
    /// last copies must not be deleted.
    pub(in crate::backup) fn prune(
        &mut self,
        written: &NextArchive,
        keep: usize,
        absent: &AbsentObjects,
        left_out: &LeftOut,
    ) -> Result<(), PruneError> {
        // After a restore, the existing chains were written by the original relay, and that relay may still be running.
        if written.is_first_of_copy {
            return Ok(());
        }

        let old_chains = self
            .chains_beyond(written, keep)
            .and_then(|chains| self.without_last_copies(chains, written, absent))
            .map(|chains| self.without_holders_of(left_out, chains))
            .map_err(PruneError::Unexamined)?;
        if old_chains.is_empty() {
            return Ok(());
        }

        // A full archive was verified when it was written. An increment also needs the archives before it.
        if !written.number.starts_chain()
            && let Err(problem) = self.verify_chain(written.number.chain)
        {
            return Err(match problem.cause {
                Cause::Missing | Cause::Damaged => PruneError::DamagedChain(problem),
                Cause::LacksKey | Cause::Cold | Cause::Unavailable => PruneError::UnverifiedChain(problem),
            });
        }

        self.delete(&old_chains).map_err(PruneError::DeletionFailed)?;
        Ok(())
    }

    /// Deletes old chains after an export has failed, so that the retry has room. `failed` is the archive that the
    /// export was to write. `find_absent` finds the claimed objects that the object store lacks.
    pub(in crate::backup) fn make_room(
        &mut self,
        failed: &NextArchive,
        keep: usize,
        disk_is_full: bool,
        find_absent: impl FnOnce() -> Result<AbsentObjects, Failure>,
    ) -> Result<Deletion, Failure> {
        // If the retry starts a new chain, its success will push out the oldest kept chain. On a full disk, delete that
        // chain beforehand, or the new one would never fit.
        let keep = if disk_is_full && failed.number.starts_chain() {
            keep - 1
        } else {
            keep
        };

        // With `--keep 1`, `keep` may now be 0, but one chain must survive until its successor exists.
        let old_chains = self.chains_beyond(failed, keep.max(1))?;
        let Some(&oldest) = old_chains.first() else {
            return Ok(Deletion::Nothing);
        };

        // The newest intact chain survives even if it is one of `old_chains`. The search for it stops at `oldest`,
        // because an earlier chain could supersede none of them.
        let old_chains = match self.newest_intact_chain(oldest)? {
            Some(intact) => {
                self.without_holders_of(&self.left_out_of(intact)?, self.superseded_by(intact, old_chains))
            }
            // No chain has passed verification, so none is deleted.
            None => Vec::new(),
        };
        let old_chains = self.without_last_copies(old_chains, failed, &find_absent()?)?;
        self.delete(&old_chains)
    }

    /// The newest chain that passes verification, among those from `oldest` on.
    fn newest_intact_chain(&self, oldest: u32) -> Result<Option<u32>, Failure> {
        for chain in self.chains().into_iter().rev().filter(|chain| *chain >= oldest) {
            if Verdict::of(self.verify_chain(chain))?.is_usable() {
                return Ok(Some(chain));
            }
        }
        Ok(None)
    }

    /// The workspaces that the newest archive of a chain leaves out. If its label does not say, the chain is read.
    fn left_out_of(&self, chain: u32) -> Result<LeftOut, UnreadableArchive> {
        let archives = self.chain(chain);
        let newest = archives.last().copied().unwrap_or(Number::first_of(chain));
        if let Some(listed) = &self.label(newest)?.left_out {
            return Ok(listed.clone());
        }
        left_out::find_in(self.access, archives.into_iter().map(|it| self.location(it)))
    }

    /// Returns those of `chains` that are older than the chain `intact`, both by their number and by the time of their
    /// backups. A lower number alone is not enough, because `intact` may be an earlier backup that was copied to a
    /// higher number.
    fn superseded_by(&self, intact: u32, mut chains: Vec<u32>) -> Vec<u32> {
        chains.retain(|&chain| chain < intact && self.last_time_ms(chain) <= self.last_time_ms(intact));
        chains
    }

    /// The time of a chain's latest restore point.
    fn last_time_ms(&self, chain: u32) -> Option<u64> {
        let archives = self.chain(chain).into_iter();
        archives.map(|number| self.time_ms(number)).max()
    }

    fn verify_chain(&self, chain: u32) -> Result<(), UnreadableArchive> {
        self.chain(chain)
            .into_iter()
            .try_for_each(|number| self.verify(number))
    }

    /// The chains that `--keep` would delete, in ascending order: this store's own chains that are older than its
    /// newest `keep` unbroken ones.
    fn chains_beyond(&self, next: &NextArchive, keep: usize) -> Result<Vec<u32>, Failure> {
        let mut chains = self.chains();
        chains.retain(|chain| *chain >= next.first_chain);

        let mut still_to_keep = keep;
        while still_to_keep > 0 {
            if chains.len() <= still_to_keep {
                return Ok(Vec::new());
            }
            let newest = chains.pop().unwrap_or_default();
            if self.counts_as_kept(newest)? {
                still_to_keep -= 1;
            }
        }
        Ok(chains)
    }

    /// Whether a chain counts towards `--keep`. It does if it begins with a full archive and each later archive follows
    /// the one before it.
    fn counts_as_kept(&self, chain: u32) -> Result<bool, Failure> {
        match Verdict::of(self.check_links(chain))? {
            Verdict::Usable(()) => Ok(true),
            // The labels of archives in cold storage cannot be read, so only their names can be checked.
            Verdict::Unusable(problem) => Ok(problem.cause == Cause::Cold && self.has_no_gap(chain)),
        }
    }

    fn has_no_gap(&self, chain: u32) -> bool {
        let mut archives = self.chain(chain).into_iter().zip(0..);
        archives.all(|(number, expected)| number.position == expected)
    }

    /// Returns `chains` without those that must be kept, and reports why each is kept. A chain is kept if it may hold
    /// the last copy of an object that the object store lacks, or of a key or a setting that the newest archive has
    /// lost.
    fn without_last_copies(
        &self,
        mut chains: Vec<u32>,
        next: &NextArchive,
        absent: &AbsentObjects,
    ) -> Result<Vec<u32>, Failure> {
        if chains.is_empty() {
            return Ok(chains);
        }

        let reporter = self.access.reporter;
        for (chain, lost) in self.last_copies(next.first_chain)? {
            if chains.contains(&chain) {
                chains.retain(|other| *other != chain);
                let _ = reporter.report(&format!("kept chain {chain}: it holds the last copy of {}. If the relay no longer needs that, delete the chain\n",
                    holdings::describe(&lost)
                ));
            }
        }

        if absent.is_empty() {
            return Ok(chains);
        }
        let mut deletable = Vec::new();
        for chain in chains {
            match self.reason_to_keep(chain, absent)? {
                Some(reason) => {
                    let _ = reporter.report(&format!("kept chain {chain}: {reason}\n"));
                }
                None => deletable.push(chain),
            }
        }
        Ok(deletable)
    }

    /// Returns `chains` without those that may hold one of the workspaces which their successor is `lacking`,
    /// and reports each that is kept.
    fn without_holders_of(&self, lacking: &LeftOut, chains: Vec<u32>) -> Vec<u32> {
        if lacking.is_empty() {
            return chains;
        }

        let may_hold = |number| {
            self.label(number)
                .map_or(true, |it| left_out::may_be_in(lacking, it))
        };
        let mut deletable = Vec::new();
        for chain in chains {
            if self.chain(chain).into_iter().any(may_hold) {
                let _ = self.access.reporter.report(&format!(
                    "kept chain {chain}: the newest archive lacks {}\n",
                    left_out::describe_all(lacking)
                ));
            } else {
                deletable.push(chain);
            }
        }
        deletable
    }

    /// Returns a reason to keep this chain if it may hold the last copy of an object that the object store lacks, and
    /// otherwise `None`.
    fn reason_to_keep(&self, chain: u32, absent: &AbsentObjects) -> Result<Option<String>, Failure> {
        for number in self.chain(chain) {
            let at = self.location(number);
            let read = self
                .access
                .read(&at, Some(self.archives[&number].bytes), |archive| {
                    absent.any_is_in(archive)
                });
            match Verdict::of(read)? {
                Verdict::Usable(true) => {
                    return Ok(Some(format!("{at} holds missing objects")));
                }
                Verdict::Unusable(_) if absent.any_may_be_lost() => {
                    return Ok(Some(format!("{at} cannot be read, and may hold missing objects")));
                }
                _ => {}
            }
        }
        Ok(None)
    }

    /// Deletes these chains, unless another export has changed the repository since they were chosen.
    fn delete(&mut self, chains: &[u32]) -> Result<Deletion, Failure> {
        if chains.is_empty() {
            return Ok(Deletion::Nothing);
        }

        let is_unchanged = self.list()?.keys().eq(self.archives.keys());
        if !is_unchanged {
            self.access.reporter.notice(format_args!(
                "warning: another export has changed {} meanwhile, so no chain was deleted",
                self.place
            ));
            return Ok(Deletion::Nothing);
        }

        for &chain in chains {
            let archives = self.chain(chain);
            // Delete the newest archive first, so that what an interruption leaves can still be restored.
            for number in archives.iter().rev() {
                self.delete_archive(*number).map_err(|error| {
                    // `writing` adds advice if the file system is read-only.
                    Failure::unavailable(format!("chain {chain} was not deleted: {error}")).writing(&error)
                })?;
                self.archives.remove(number);
            }
            let _ = self.access.reporter.report(&format!(
                "deleted chain {chain} ({} archive(s))\n",
                archives.len()
            ));
        }
        Ok(Deletion::OldChains)
    }

    fn delete_archive(&self, number: Number) -> io::Result<()> {
        if let Some((bucket, prefix)) = &self.bucket {
            let names = Vec::from_iter(ObjectName::parse(&format!("{prefix}/{}", number.name())));
            return match bucket.delete(&names)?[..] {
                [true] => Ok(()),
                _ => Err(io::Error::other("the bucket refused")),
            };
        }

        if let Location::File(file) = self.location(number) {
            fs::remove_file(&file)?;

            // Remove the chain's folder if it is now empty. A killed export may have left the staged file of the next
            // archive there, which would prevent that.
            let next = u64::from(number.position) + 1;
            let _ = fs::remove_file(file.with_file_name(format!(".{next:04}.tar.partial")));
            let _ = fs::remove_dir(file.with_file_name(""));
        }
        Ok(())
    }
}
