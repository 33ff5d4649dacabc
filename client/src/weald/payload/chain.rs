//! The author chain: each author numbers its payloads in each group from 0 without gaps, and each payload names its
//! predecessor by hash. A payload's counter and hashes form a *link* of the chain. They are signed and encrypted, so a
//! relay cannot hide that it withheld an envelope. An author that has lost track of its chain declares a *reset*
//! ([`ChainReset`]), which names the last link that it knows and the counter at which it resumes.
//!
//! | Link | Verdict |
//! | --- | --- |
//! | has the next counter, and names the link before it | [`Verdict::Linked`] |
//! | seen before, byte for byte | [`Verdict::Known`] |
//! | the first to arrive at a member that joined without the history | [`Verdict::Anchored`] |
//! | precedes that first link, or a checkpoint | [`Verdict::Below`] |
//! | follows a gap or reuses a counter, as a `chain.reset` declared beforehand | [`Verdict::UnverifiedGap`] |
//! | follows any other gap | [`Evidence::Gap`] |
//! | reuses a counter for other content, without such a reset | [`Evidence::Fork`] |
//! | naming another link than the one before | [`Evidence::PrevSelf`] |
//! | a `chain.reset` that names another link than was seen, or resumes no later | [`Evidence::Reset`] |
//!
//! Evidence is never a reason to drop a payload: keep it, show it as rejected, and name its author. Links may arrive in
//! any order. One that fills a gap is checked against both neighbours, and [`AuthorChain::gaps`] lists the remaining
//! gaps.
//!
//! A chain keeps about 100 bytes per validly signed link. [`AuthorChain::prune`] frees the links below a checkpoint.

use std::collections::{BTreeMap, HashSet};
use std::ops::RangeInclusive;

use drover_wire::id::{GroupId, Hash, PublicKey};

use super::{AuthorHead, Body, ChainReset, GroupHeads, Kind, Malformed, Payload};

/// The predecessor hash of a chain's first link.
pub const NO_LINK: Hash = Hash([0; 32]);

/// One link of an author's chain: the counter and the hashes of a payload that has been [verified](Payload::verify).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Link {
    /// The author's counter.
    pub ctr: u64,
    /// The content address that the payload names as its predecessor.
    pub prev_self: Hash,
    /// The content address of the payload's own envelope.
    pub hash: Hash,
}

impl Link {
    /// The link for `payload`, which came in the envelope with this content address.
    pub fn of(payload: &Payload, hash: Hash) -> Self {
        Self {
            ctr: payload.ctr,
            prev_self: payload.prev_self,
            hash,
        }
    }
}

/// An inconsistency in a chain that an honest author and an honest relay cannot cause.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Evidence {
    /// Links are missing, and the author has not announced in a `ChainReset` that it skips their counters.
    Gap {
        /// The counters of the missing links.
        missing: RangeInclusive<u64>,
    },
    /// The author signed two different payloads with the same counter.
    Fork {
        /// The counter that was used twice.
        ctr: u64,
        /// The content address of the envelope seen first.
        first: Hash,
        /// The content address of the envelope seen second.
        second: Hash,
    },
    /// The `prev_self` hash of a payload is not that of the same author's previous envelope.
    PrevSelf {
        /// The link's counter.
        ctr: u64,
    },
    /// The author's `ChainReset` names a last link other than the one seen, or does not resume above that link.
    Reset {
        /// The reset's `last_ctr`: the counter of the last link that the author says it still knows.
        last_ctr: u64,
    },
}

/// The result of checking a link against its chain.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The link has the next counter and names the right predecessor.
    Linked,
    /// The same link was seen before.
    Known,
    /// The first link of a chain whose beginning this member could not read ([`AuthorChain::joined_later`]).
    Anchored,
    /// The link's counter is below [`AuthorChain::base`], so it cannot be checked. The payloads below that
    /// counter were replaced by a checkpoint, or precede the first one that this member could read.
    Below,
    /// The link follows a reset that its author declared. Show it as a reset at that date, and not as tampering.
    UnverifiedGap(ChainReset),
    /// The link contradicts its chain. Keep the payload and show it as rejected, with a split-view warning that names the
    /// author.
    Evidence(Evidence),
}

impl Verdict {
    /// Whether the link is consistent with its chain.
    pub fn is_linked(&self) -> bool {
        matches!(self, Verdict::Linked | Verdict::Known | Verdict::Anchored)
    }

    /// The evidence, if the verdict has any.
    pub fn evidence(&self) -> Option<&Evidence> {
        match self {
            Verdict::Evidence(evidence) => Some(evidence),
            _ => None,
        }
    }
}

#[derive(Clone, Copy, Debug)]
struct SeenLink {
    prev_self: Hash,
    hash: Hash,
    continuity: Continuity,
}

/// How a link stands to the one before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Continuity {
    /// Its `prev_self` must be the hash of the link directly before it.
    Continues,
    /// It begins the known chain, or resumes it after the author's `ChainReset`, so its `prev_self` may be any hash.
    Resumes,
}

#[derive(Clone, Copy, Debug)]
struct DeclaredReset {
    reset: ChainReset,
    /// Whether a link with the counter `reset.resumes_at` has been recorded since the reset was declared. The reset
    /// then excuses no further link with that counter.
    used: bool,
}

/// One author's chain in one group, as one member has seen it.
#[derive(Clone, Debug)]
pub struct AuthorChain {
    /// The lowest counter that can be checked. For a member that joined without the history, it is `None` until the
    /// first link arrives and sets it.
    base: Option<u64>,
    /// The links seen, by counter.
    links: BTreeMap<u64, SeenLink>,
    /// The author's declarations that it lost track of its chain, keyed by the counter at which it resumes.
    resets: BTreeMap<u64, DeclaredReset>,
    /// The hashes of the links that were discarded because the author, after a `ChainReset`, resumed at a counter that
    /// it had already used. If one arrives again, it counts as known and not as a fork.
    abandoned: HashSet<Hash>,
}

impl Default for AuthorChain {
    fn default() -> Self {
        Self::new()
    }
}

impl AuthorChain {
    /// A chain that is checked from counter 0, for a member that can read the group's whole history.
    pub fn new() -> Self {
        Self {
            base: Some(0),
            links: BTreeMap::new(),
            resets: BTreeMap::new(),
            abandoned: HashSet::new(),
        }
    }

    /// A chain in a group that this member joined without its history. The first link that arrives is accepted
    /// unchecked, and becomes the start of the chain.
    pub fn joined_later() -> Self {
        Self {
            base: None,
            ..Self::new()
        }
    }

    /// A chain that begins at the link that a checkpoint records for this author (its barrier). The checkpoint's
    /// snapshots replace the earlier payloads, so their links are not checked.
    pub fn from_barrier(ctr: u64, hash: Hash) -> Self {
        let mut chain = Self {
            base: Some(ctr),
            ..Self::new()
        };
        let barrier = SeenLink {
            prev_self: NO_LINK,
            hash,
            continuity: Continuity::Resumes,
        };
        chain.links.insert(ctr, barrier);
        chain
    }

    /// Checks a link and records it, whatever the verdict.
    pub fn observe(&mut self, link: Link) -> Verdict {
        self.judge(link, None)
    }

    /// Like [`AuthorChain::observe`] for the payload that carries a reset. The reset applies to that payload too.
    pub fn observe_reset(&mut self, link: Link, reset: &ChainReset) -> Verdict {
        if self.at(link.ctr) == Some(link.hash) || self.abandoned.contains(&link.hash) {
            return Verdict::Known;
        }

        match self.declare(reset) {
            Ok(()) => self.judge(link, Some(reset)),
            Err(evidence) => {
                self.judge(link, None);
                Verdict::Evidence(evidence)
            }
        }
    }

    /// Records an author's declaration that it lost its state and resumes at another counter. The declaration excuses
    /// only links that are observed after it, since a receiver cannot tell afterwards whether a gap came from a crash
    /// or an attack.
    ///
    /// # Errors
    /// [`Evidence::Reset`] if the reset names a last link that differs from the one seen with that counter, or if
    /// `resumes_at` is not above `last_ctr`.
    pub fn declare(&mut self, reset: &ChainReset) -> Result<(), Evidence> {
        let names_a_link = reset.last_hash != NO_LINK;
        let contradicted = names_a_link
            && self
                .at(reset.last_ctr)
                .is_some_and(|seen| seen != reset.last_hash);
        if contradicted || reset.resumes_at <= reset.last_ctr {
            return Err(Evidence::Reset {
                last_ctr: reset.last_ctr,
            });
        }

        // A reset that was declared before keeps its entry and its `used` flag. Otherwise an author could repeat the
        // reset in order to reuse the same counter once more.
        self.resets.entry(reset.resumes_at).or_insert(DeclaredReset {
            reset: *reset,
            used: false,
        });
        Ok(())
    }

    /// The counter and hash of the highest link seen. This device reports them to the group in its attestations.
    pub fn head(&self) -> Option<(u64, Hash)> {
        self.links.last_key_value().map(|(ctr, seen)| (*ctr, seen.hash))
    }

    /// The content address of the link seen with this counter.
    pub fn at(&self, ctr: u64) -> Option<Hash> {
        self.links.get(&ctr).map(|seen| seen.hash)
    }

    /// The lowest counter that can be checked; `None` while a chain [joined later](Self::joined_later) has no link.
    pub fn base(&self) -> Option<u64> {
        self.base
    }

    /// The counters that are missing below the head, except those that the author skipped with a `ChainReset`.
    pub fn gaps(&self) -> impl Iterator<Item = RangeInclusive<u64>> + '_ {
        let mut next = self.base.unwrap_or(0);
        self.links.iter().filter_map(move |(ctr, seen)| {
            let from = std::mem::replace(&mut next, ctr.saturating_add(1));
            (*ctr > from && seen.continuity == Continuity::Continues).then(|| from..=ctr - 1)
        })
    }

    /// Forgets the links below this counter, which a checkpoint replaced.
    pub fn prune(&mut self, below: u64) {
        self.links = self.links.split_off(&below);
        self.resets = self.resets.split_off(&below);
        self.base = Some(self.base.unwrap_or(0).max(below));
    }

    /// Checks a link against the chain and records it. `own` is the reset that the link's payload carries, if any.
    fn judge(&mut self, link: Link, own: Option<&ChainReset>) -> Verdict {
        let Link { ctr, hash, .. } = link;
        if self.abandoned.contains(&hash) {
            return Verdict::Known;
        }

        let Some(base) = self.base else {
            // This member joined without the history, so the first link has no predecessor to be checked against.
            // `Continuity::Resumes` exempts a link from that check, whether or not a reset is the reason.
            self.base = Some(ctr);
            self.insert(link, Continuity::Resumes);
            return Verdict::Anchored;
        };
        // The chain below `base` was pruned or was never readable, so there is nothing to check such a link against.
        if ctr < base {
            return Verdict::Below;
        }

        let excuse = self.excuse(&link, own);
        if let Some(seen) = self.links.get(&ctr) {
            if seen.hash == hash {
                return Verdict::Known;
            }
            let Some(reset) = excuse else {
                return Verdict::Evidence(Evidence::Fork {
                    ctr,
                    first: seen.hash,
                    second: hash,
                });
            };

            // The declared reset replaces the chain from this counter on.
            let replaced = self.links.split_off(&ctr);
            self.abandoned.extend(replaced.values().map(|seen| seen.hash));
            self.insert(link, Continuity::Resumes);
            return Verdict::UnverifiedGap(reset);
        }

        if let Some(fault) = self.check_predecessor(&link, base) {
            let continuity = if excuse.is_some() {
                Continuity::Resumes
            } else {
                Continuity::Continues
            };
            self.insert(link, continuity);
            return match excuse {
                Some(reset) => Verdict::UnverifiedGap(reset),
                None => Verdict::Evidence(fault),
            };
        }
        self.insert(link, Continuity::Continues);

        // If this link has filled a gap, its successor is already here and must have this link's hash as `prev_self`.
        let after = ctr.checked_add(1).and_then(|after| self.links.get(&after));
        match after {
            Some(after) if after.continuity == Continuity::Continues && after.prev_self != hash => {
                Verdict::Evidence(Evidence::PrevSelf { ctr: ctr + 1 })
            }
            _ => Verdict::Linked,
        }
    }

    /// Returns the evidence if a new link does not continue the one before it. `base` is the chain's lowest counter.
    fn check_predecessor(&self, link: &Link, base: u64) -> Option<Evidence> {
        let ctr = link.ctr;
        let before = ctr.checked_sub(1).and_then(|before| self.links.get(&before));
        match before {
            Some(seen) if seen.hash == link.prev_self => None,
            Some(_) => Some(Evidence::PrevSelf { ctr }),
            None if ctr == 0 && link.prev_self == NO_LINK => None,
            None if ctr == 0 => Some(Evidence::PrevSelf { ctr }),
            // The link is the lowest that can be checked. Its predecessor has been pruned, so there is nothing to
            // compare it with.
            None if ctr == base => None,
            None => {
                let nearest_below = self.links.range(..ctr).next_back();
                let from = nearest_below.map_or(base, |(below, _)| below + 1);
                Some(Evidence::Gap {
                    missing: from..=ctr - 1,
                })
            }
        }
    }

    /// Finds the declared reset, if any, that allows this link to follow a gap or to reuse a counter.
    ///
    /// The link must name the reset's `last_hash` as its predecessor. A reset then excuses the first link that arrives
    /// with the counter `resumes_at`. It also excuses the link of the payload that carries the reset (`own`), if that
    /// link's counter is among the skipped ones, above `last_ctr` and below `resumes_at`.
    fn excuse(&self, link: &Link, own: Option<&ChainReset>) -> Option<ChainReset> {
        let own = own.filter(|reset| {
            (reset.last_ctr + 1..=reset.resumes_at).contains(&link.ctr) && link.prev_self == reset.last_hash
        });
        let declared = self.resets.get(&link.ctr);
        match (own, declared) {
            (Some(reset), _) if link.ctr < reset.resumes_at => Some(*reset),
            (_, Some(declared)) if !declared.used && link.prev_self == declared.reset.last_hash => {
                Some(declared.reset)
            }
            _ => None,
        }
    }

    fn insert(&mut self, link: Link, continuity: Continuity) {
        if let Some(declared) = self.resets.get_mut(&link.ctr) {
            declared.used = true;
        }
        let seen = SeenLink {
            prev_self: link.prev_self,
            hash: link.hash,
            continuity,
        };
        self.links.insert(link.ctr, seen);
    }
}

/// Every author's chain in one group, as one member has seen them.
#[derive(Clone, Debug)]
pub struct GroupChains {
    /// Whether this member can read the group's whole history.
    whole: bool,
    authors: BTreeMap<PublicKey, AuthorChain>,
}

impl GroupChains {
    /// For a member that can read the group's whole history.
    pub fn new() -> Self {
        Self {
            whole: true,
            authors: BTreeMap::new(),
        }
    }

    /// Chains for a member that joined without the group's history. Each author's chain starts at the first link that
    /// arrives.
    pub fn joined_later() -> Self {
        Self {
            whole: false,
            ..Self::new()
        }
    }

    /// Checks and records a [verified](Payload::verify) payload that came in the envelope with this content address. Pass
    /// this device's own payloads too, once sent.
    ///
    /// # Errors
    /// [`Malformed`] for a `chain.reset` payload whose body does not decode. The payload is still recorded in its
    /// author's chain.
    pub fn observe(&mut self, payload: &Payload, hash: Hash) -> Result<Verdict, Malformed> {
        let link = Link::of(payload, hash);
        let chain = self.chain_mut(payload.author);
        if payload.kind != Kind::CHAIN_RESET {
            return Ok(chain.observe(link));
        }
        match ChainReset::decode(&payload.body) {
            Ok(reset) => Ok(chain.observe_reset(link, &reset)),
            Err(malformed) => {
                chain.observe(link);
                Err(malformed)
            }
        }
    }

    /// Starts or replaces an author's chain at the link that a checkpoint records for it; see
    /// [`AuthorChain::from_barrier`].
    pub fn set_barrier(&mut self, author: PublicKey, ctr: u64, hash: Hash) {
        self.authors.insert(author, AuthorChain::from_barrier(ctr, hash));
    }

    /// One author's chain.
    pub fn chain(&self, author: &PublicKey) -> Option<&AuthorChain> {
        self.authors.get(author)
    }

    /// Whether this member can read the group's whole history, so that every chain is checked from counter 0.
    pub fn is_whole(&self) -> bool {
        self.whole
    }

    /// The authors seen so far, ascending.
    pub fn authors(&self) -> impl Iterator<Item = &PublicKey> {
        self.authors.keys()
    }

    /// The latest link of each author, for this device's attestation about the group. `issued` says whether an author
    /// is an agent that this device issued; such authors get `proxied_for` set. Returns `None` if no link has been
    /// seen.
    pub fn heads(&self, group: GroupId, issued: impl Fn(&PublicKey) -> bool) -> Option<GroupHeads> {
        let heads: Vec<_> = self
            .authors
            .iter()
            .filter_map(|(author, chain)| {
                let (ctr, hash) = chain.head()?;
                Some(AuthorHead {
                    author: *author,
                    ctr,
                    hash,
                    proxied_for: issued(author).then_some(*author),
                })
            })
            .collect();
        (!heads.is_empty()).then_some(GroupHeads { group, heads })
    }

    fn chain_mut(&mut self, author: PublicKey) -> &mut AuthorChain {
        let whole = self.whole;
        self.authors.entry(author).or_insert_with(|| {
            if whole {
                AuthorChain::new()
            } else {
                AuthorChain::joined_later()
            }
        })
    }
}

impl Default for GroupChains {
    fn default() -> Self {
        Self::new()
    }
}

/// Where a payload goes in its author's chain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Place {
    /// The author's counter.
    pub ctr: u64,
    /// The content address of the author's previous envelope in the group.
    pub prev_self: Hash,
}

/// The position of this device's next payload in its own chain in one group.
///
/// It must survive a crash. Before sending, store the change made by [`OwnChain::sealed`] in the same transaction as the
/// sealed envelope, and resend an unacknowledged envelope byte for byte. Never sign it again or reuse its counter: two
/// payloads with one counter look like an attack.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OwnChain {
    next: Place,
}

impl OwnChain {
    /// A chain without links.
    pub const fn start() -> Self {
        Self {
            next: Place {
                ctr: 0,
                prev_self: NO_LINK,
            },
        }
    }

    /// A chain whose last payload had the counter `ctr` and was sent in the envelope with this content address.
    pub const fn after(ctr: u64, hash: Hash) -> Self {
        Self {
            next: Place {
                ctr: ctr.saturating_add(1),
                prev_self: hash,
            },
        }
    }

    /// A chain that continues where `reset` says, after the author has lost its state. The next payload should carry
    /// that [`ChainReset`]. Its `resumes_at` has to be above every counter that may have been used.
    pub const fn reset(reset: &ChainReset) -> Self {
        Self {
            next: Place {
                ctr: reset.resumes_at,
                prev_self: reset.last_hash,
            },
        }
    }

    /// The counter and predecessor hash for the next payload. They stay the same until [`OwnChain::sealed`] is called.
    pub const fn next(&self) -> Place {
        self.next
    }

    /// Records that the payload at [`OwnChain::next`] was sealed into the envelope with this content address.
    pub fn sealed(&mut self, hash: Hash) {
        *self = Self::after(self.next.ctr, hash);
    }
}

#[cfg(test)]
mod tests;
