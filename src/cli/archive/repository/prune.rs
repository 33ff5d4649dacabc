//! Deleting old chains. A chain is deleted only if all of this holds:
//!
//! - It is the exporting store's own.
//! - Enough newer chains link up, and one of those has just been verified.
//! - It holds no claimed object that the object store has lost.
//! - It is not the last to hold a key or a file that the newest export could not read.
//! - No other export has written to the repository since this one began.
//!
//! A restored copy's first export deletes nothing unless it fails, since the original may still be running.

use super::next::Next;
use super::{Number, Repository, unless_unavailable};
use crate::base::failure::Failure;
use crate::base::logging::complain;
use crate::base::output::Output;
use crate::cli::archive::missing::Absent;
use crate::cli::archive::previous::Previous;
use crate::cli::archive::stored::{Cause, Unreadable};
use crate::cli::archive::{Location, keys, tail};
use drover_storage::blob::ObjectName;
use std::{fs, io};

impl Repository<'_> {
    /// After `written` was added: deletes the chains that are older than those to keep.
    pub(in crate::cli::archive) fn prune(
        &mut self,
        written: &Next,
        keep: usize,
        absent: &Absent,
        out: &mut Output<'_>,
    ) -> Result<(), Failure> {
        if written.is_first_of_copy {
            return Ok(());
        }
        let surplus = self.surplus(written, keep)?;
        let surplus = self.without_last_copies(surplus, absent, out)?;
        // A full archive has just been verified.
        if !surplus.is_empty() && written.number.1 > 0 {
            self.verify_chain(written.number.0).map_err(|problem| {
                let mut failure = Failure::from(problem);
                failure.message += ". No chain was deleted. To start a new one, use --increments 0";
                failure
            })?;
        }
        self.delete(&surplus, out).map(drop).map_err(|mut failure| {
            failure.message.insert_str(0, "the backup is complete, but ");
            failure
        })
    }

    /// After `unwritten` has failed: deletes the chains beyond `keep` now. If it begins a chain and `lacks_room`, it counts as
    /// kept already. Returns whether any was deleted.
    pub(in crate::cli::archive) fn make_room(
        &mut self,
        unwritten: &Next,
        keep: usize,
        lacks_room: bool,
        absent: impl FnOnce() -> Result<Absent, Failure>,
        out: &mut Output<'_>,
    ) -> Result<bool, Failure> {
        let keep = keep - usize::from(lacks_room && unwritten.number.1 == 0);
        let mut surplus = self.surplus(unwritten, keep.max(1))?;
        let Some(&oldest) = surplus.first() else {
            return Ok(false);
        };
        // The newest chain that restores stays, with all after it.
        for chain in self.chains().into_iter().rev().filter(|chain| *chain >= oldest) {
            surplus.retain(|older| *older < chain);
            if unless_unavailable(self.verify_chain(chain))?.is_ok() {
                // It may be a copy of an earlier backup.
                let last_ms = |chain| {
                    self.chain(chain)
                        .into_iter()
                        .map(|number| self.time_ms(number))
                        .max()
                };
                surplus.retain(|other| last_ms(*other) <= last_ms(chain));
                break;
            }
        }
        let surplus = self.without_last_copies(surplus, &absent()?, out)?;
        self.delete(&surplus, out)
    }

    fn verify_chain(&self, chain: u32) -> Result<(), Unreadable> {
        self.chain(chain)
            .into_iter()
            .try_for_each(|number| self.verify(number))
    }

    /// The store's own chains that are older than the newest `keep` that link up, ascending.
    fn surplus(&self, next: &Next, keep: usize) -> Result<Vec<u32>, Failure> {
        let mut chains = self.chains();
        chains.retain(|chain| *chain >= next.first_chain);
        let mut wanted = keep;
        while wanted > 0 {
            if chains.len() <= wanted {
                return Ok(Vec::new());
            }
            let chain = chains.pop().unwrap_or_default();
            let has_no_gap = self
                .chain(chain)
                .iter()
                .zip(0..)
                .all(|(number, at)| number.1 == at);
            wanted -= usize::from(match unless_unavailable(self.check_links(chain))? {
                Ok(()) => true,
                Err(problem) => problem.cause == Cause::Cold && has_no_gap,
            });
        }
        Ok(chains)
    }

    /// Leaves out the chains that may hold a missing object or the last copy of a file, and names them.
    fn without_last_copies(
        &self,
        mut chains: Vec<u32>,
        absent: &Absent,
        out: &mut Output<'_>,
    ) -> Result<Vec<u32>, Failure> {
        if chains.is_empty() {
            return Ok(chains);
        }
        for (chain, file) in self.last_holders()? {
            if chains.contains(&chain) {
                chains.retain(|other| *other != chain);
                let _ = out.print(&format!(
                    "kept chain {chain}: it may hold the last copy of {file}, which the export could not read\n"
                ));
            }
        }

        if absent.is_empty() {
            return Ok(chains);
        }
        let mut others = Vec::new();
        for chain in chains {
            match self.reason_to_keep(chain, absent)? {
                Some(reason) => drop(out.print(&format!("kept chain {chain}: {reason}\n"))),
                None => others.push(chain),
            }
        }
        Ok(others)
    }

    /// The files that the newest export could not read, each with the newest chain that holds it.
    fn last_holders(&self) -> Result<Vec<(u32, String)>, Failure> {
        let mut holders = Vec::new();
        let mut wanted: Option<Vec<String>> = None;
        for &number in self.archives.keys().rev() {
            let Ok(label) = unless_unavailable(self.label(number))? else {
                continue;
            };

            // Release 0.2.0 writes no setup, and does not note what it could not read.
            let has_setup = label.setup_hash.is_some();
            let files = wanted.get_or_insert_with(|| {
                if has_setup {
                    label.unread.clone()
                } else {
                    keys::lost(self.access.config)
                }
            });
            let mut held = files.clone();
            if has_setup {
                held.retain(|file| !label.unread.contains(file));
            } else {
                held = self.key_files_in(number, &held)?;
            }

            files.retain(|file| !held.contains(file));
            holders.extend(held.into_iter().map(|file| (number.0, file)));
            if files.is_empty() {
                break;
            }
        }
        Ok(holders)
    }

    /// Those of `files` that the archive's manifest lists among its keys.
    fn key_files_in(&self, number: Number, files: &[String]) -> Result<Vec<String>, Failure> {
        let with_name = |file| Some((keys::name_at(self.access.config, String::as_str(file))?, file));
        let mut wanted = Vec::from_iter(files.iter().filter_map(with_name));
        if wanted.is_empty() {
            return Ok(Vec::new());
        }

        let mut held = Vec::new();
        let bytes = self.archives[&number].bytes;
        let read = self.access.read(&self.location(number), Some(bytes), |archive| {
            if !archive.is_encrypted {
                return Ok(());
            }
            for entry in tail::manifest(archive.content)?.entries.read()? {
                let member = entry?.name;
                if let Some(key) = member.strip_prefix("keys/") {
                    let found = wanted.extract_if(.., |(name, _)| key.split('/').next() == Some(*name));
                    held.extend(found.map(|(_, file)| file.clone()));
                }
            }
            Ok(())
        });

        // A damaged archive restores no key, so the search goes on in the one before it.
        let is_readable = unless_unavailable(read)?.is_ok();
        Ok(if is_readable { held } else { Vec::new() })
    }

    /// Why this chain may have the last copy of an absent object, if it may.
    fn reason_to_keep(&self, chain: u32, absent: &Absent) -> Result<Option<String>, Failure> {
        for number in self.chain(chain) {
            let at = self.location(number);
            let read = self
                .access
                .read(&at, Some(self.archives[&number].bytes), Previous::read);
            match unless_unavailable(read)? {
                Ok(archive) if absent.any_is_in(&archive) => {
                    return Ok(Some(format!("{at} holds missing objects")));
                }
                Err(_) if absent.any_may_be_lost() => {
                    return Ok(Some(format!("{at} cannot be read, and may hold missing objects")));
                }
                _ => {}
            }
        }
        Ok(None)
    }

    /// Returns whether anything was deleted.
    fn delete(&mut self, chains: &[u32], out: &mut Output<'_>) -> Result<bool, Failure> {
        if chains.is_empty() {
            return Ok(false);
        }
        if !self.list()?.keys().eq(self.archives.keys()) {
            complain(format_args!(
                "warning: another export has changed {} meanwhile, so no chain was deleted",
                self.place
            ));
            return Ok(false);
        }
        for &chain in chains {
            let archives = self.chain(chain);
            // From the end, so that what an interruption leaves can still be restored.
            for number in archives.iter().rev() {
                self.delete_archive(*number).map_err(|error| {
                    Failure::unavailable(format!("chain {chain} was not deleted: {error}")).writing(&error)
                })?;
                self.archives.remove(number);
            }
            let _ = out.print(&format!(
                "deleted chain {chain} ({} archive(s))\n",
                archives.len()
            ));
        }
        Ok(true)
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
            let next = u64::from(number.1) + 1;
            let _ = fs::remove_file(file.with_file_name(format!(".{next:04}.tar.partial")));
            let _ = fs::remove_dir(file.with_file_name(""));
        }
        Ok(())
    }
}
