//! Finds the keys and settings that the newest archive lacks, and the last chain that holds each.

use super::{Number, Repository, Verdict};
use crate::backup::contents::{holdings, setup};
use crate::backup::format::manifest::{Holdings, Label};
use crate::failure::Failure;
use std::collections::BTreeMap;

impl Repository<'_> {
    /// What the next archive is expected to hold: all that the newest one does, and what that has lost as long as an
    /// older chain still has it. Only the chains from `first_chain` on are this store's.
    pub(in crate::backup) fn expected_holdings(&self, first_chain: u32) -> Result<Holdings, Failure> {
        let Some((newest, _)) = self.newest_label(first_chain)? else {
            return Ok(Holdings::new());
        };
        let mut expected = self.holdings(newest)?;
        expected.extend(self.last_copies(first_chain)?.into_values().flatten());
        Ok(expected)
    }

    /// The chains that hold the last copy of something that the newest archive has lost, each with those holdings.
    pub(super) fn last_copies(&self, first_chain: u32) -> Result<BTreeMap<u32, Holdings>, Failure> {
        let mut wanted = self.lost(first_chain)?;
        let mut last_copies = BTreeMap::<u32, Holdings>::new();
        for (&number, _) in self.archives.range(Number::first_of(first_chain)..).rev() {
            if wanted.is_empty() {
                break;
            }
            for holding in self.holdings(number)? {
                if wanted.remove(&holding) {
                    last_copies.entry(number.chain).or_default().insert(holding);
                }
            }
        }
        Ok(last_copies)
    }

    /// What the newest archive has lost. See [`Label::lost`].
    fn lost(&self, first_chain: u32) -> Result<Holdings, Failure> {
        let Some((newest, label)) = self.newest_label(first_chain)? else {
            return Ok(Holdings::new());
        };
        if label.holds.is_some() {
            return Ok(label.lost.clone());
        }

        // An earlier release has not noted its losses, so its archive is compared with the start of every chain.
        let mut earlier = Holdings::new();
        for (&number, _) in self.archives.range(Number::first_of(first_chain)..) {
            if number.starts_chain() {
                earlier.extend(self.holdings(number)?);
            }
        }
        let mut lost = &earlier - &self.holdings(newest)?;
        lost.retain(|name| holdings::is_key(name) || setup::names_files(name) || label.unread.contains(name));
        Ok(lost)
    }

    /// The newest archive whose label can be read.
    fn newest_label(&self, first_chain: u32) -> Result<Option<(Number, &Label)>, Failure> {
        for (&number, _) in self.archives.range(Number::first_of(first_chain)..).rev() {
            if let Verdict::Usable(label) = Verdict::of(self.label(number))? {
                return Ok(Some((number, label)));
            }
        }
        Ok(None)
    }

    /// Nothing can be restored from an unusable archive, so it counts as holding nothing.
    fn holdings(&self, number: Number) -> Result<Holdings, Failure> {
        let archive = &self.archives[&number];
        let read = || {
            let label = self.label(number)?;
            setup::holdings_of(self.access, &self.location(number), Some(archive.bytes), label)
        };
        match Verdict::of(archive.holdings.get_or_init(read).clone())? {
            Verdict::Usable(holdings) => Ok(holdings),
            Verdict::Unusable(_) => Ok(Holdings::new()),
        }
    }
}
