//! The author chain: each author numbers its payloads in each group from 0 without gaps, and each payload names its
//! predecessor. Counter and link are signed and encrypted, so a relay cannot hide that it withheld an envelope.
//!
//! | Link | Verdict |
//! | --- | --- |
//! | next count, naming the link before | [`Verdict::Linked`] |
//! | seen before, byte for byte | [`Verdict::Known`] |
//! | after a gap, or other content at a used count, that a `chain.reset` declared beforehand | [`Verdict::UnverifiedGap`] |
//! | any other gap | [`Evidence::Gap`] |
//! | any other content at a used count | [`Evidence::Fork`] |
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

/// One link, of a payload that [verified](Payload::verify).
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
    /// Links are missing, and no reset has declared the gap.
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
    /// The link with this counter names the wrong predecessor.
    PrevSelf {
        /// The link's counter.
        ctr: u64,
    },
    /// A reset that contradicts the chain, or itself.
    Reset {
        /// The counter of the last link that the reset claims to prove.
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
    /// The link lies below a checkpoint or the anchor, so it cannot be checked.
    Below,
    /// The link follows a reset that its author declared. Show it as a reset at that date, and not as tampering.
    UnverifiedGap(ChainReset),
    /// The link contradicts its chain. Keep the payload and show it as rejected, with a split-view warning that names the
    /// author.
    Evidence(Evidence),
}

impl Verdict {
    /// Whether the link is in order.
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
    /// Whether the link follows a declared gap or begins the chain, so that it need not name the link directly before it.
    resumed: bool,
}

#[derive(Clone, Copy, Debug)]
struct DeclaredReset {
    reset: ChainReset,
    /// Whether a link has taken the counter at which the reset resumes.
    used: bool,
}

/// One author's chain in one group, as one member has seen it.
#[derive(Clone, Debug)]
pub struct AuthorChain {
    /// The lowest counter that can be checked; `None` until a first link anchors the chain.
    base: Option<u64>,
    /// The links seen, by counter.
    links: BTreeMap<u64, SeenLink>,
    /// The resets declared, by the counter at which they resume.
    resets: BTreeMap<u64, DeclaredReset>,
    /// Links that a reset left behind.
    abandoned: HashSet<Hash>,
}

impl Default for AuthorChain {
    fn default() -> Self {
        Self::new()
    }
}

impl AuthorChain {
    /// A chain that has to be seen from its beginning.
    pub fn new() -> Self {
        Self {
            base: Some(0),
            links: BTreeMap::new(),
            resets: BTreeMap::new(),
            abandoned: HashSet::new(),
        }
    }

    /// A chain in a group that this member joined without its history: whatever link comes first anchors it.
    pub fn joined_later() -> Self {
        Self {
            base: None,
            ..Self::new()
        }
    }

    /// A chain that begins at a checkpoint's barrier for this author: what was before it is replaced by the snapshots.
    pub fn from_barrier(ctr: u64, hash: Hash) -> Self {
        let mut chain = Self {
            base: Some(ctr),
            ..Self::new()
        };
        let barrier = SeenLink {
            prev_self: NO_LINK,
            hash,
            resumed: true,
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

    /// Records a reset. It excuses only later links: the author must declare a crash in advance, since a receiver cannot
    /// tell one from an attack afterwards.
    ///
    /// # Errors
    /// [`Evidence::Reset`] when it names another link than was seen, or resumes at a count it says it used.
    pub fn declare(&mut self, reset: &ChainReset) -> Result<(), Evidence> {
        let contradicted = self
            .links
            .get(&reset.last_ctr)
            .is_some_and(|seen| seen.hash != reset.last_hash);
        if contradicted || reset.resumes_at <= reset.last_ctr {
            return Err(Evidence::Reset {
                last_ctr: reset.last_ctr,
            });
        }

        // The first declaration stands, so that repeating a reset does not excuse a second fork.
        self.resets.entry(reset.resumes_at).or_insert(DeclaredReset {
            reset: *reset,
            used: false,
        });
        Ok(())
    }

    /// The highest link seen: what a member attests to.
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

    /// The counters that are missing below the head and that no reset declared.
    pub fn gaps(&self) -> impl Iterator<Item = RangeInclusive<u64>> + '_ {
        let mut next = self.base.unwrap_or(0);
        self.links.iter().filter_map(move |(ctr, seen)| {
            let from = std::mem::replace(&mut next, ctr.saturating_add(1));
            (*ctr > from && !seen.resumed).then(|| from..=ctr - 1)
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
            self.base = Some(ctr);
            self.insert(link, true);
            return Verdict::Anchored;
        };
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
            self.insert(link, true);
            return Verdict::UnverifiedGap(reset);
        }

        if let Some(fault) = self.check_predecessor(&link, base) {
            self.insert(link, excuse.is_some());
            return match excuse {
                Some(reset) => Verdict::UnverifiedGap(reset),
                None => Verdict::Evidence(fault),
            };
        }
        self.insert(link, false);

        // If the link has filled a gap, the link after it has to name it.
        let after = ctr.checked_add(1).and_then(|after| self.links.get(&after));
        match after {
            Some(after) if !after.resumed && after.prev_self != hash => {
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
            // What came before was pruned.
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

    /// Finds the reset that covers this link. Either the link resumes at the declared counter from the last proven link,
    /// or it carries the reset itself and lies after that link and no later than that counter.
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

    fn insert(&mut self, link: Link, resumed: bool) {
        if let Some(declared) = self.resets.get_mut(&link.ctr) {
            declared.used = true;
        }
        let seen = SeenLink {
            prev_self: link.prev_self,
            hash: link.hash,
            resumed,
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

    /// For a member that joined without the history: each chain is anchored by its first link.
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
    /// [`Malformed`] for a reset whose body does not decode. Its link is still recorded.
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

    /// Starts or replaces an author's chain at a checkpoint's barrier.
    pub fn set_barrier(&mut self, author: PublicKey, ctr: u64, hash: Hash) {
        self.authors.insert(author, AuthorChain::from_barrier(ctr, hash));
    }

    /// One author's chain.
    pub fn chain(&self, author: &PublicKey) -> Option<&AuthorChain> {
        self.authors.get(author)
    }

    /// Whether chains are checked from their beginning.
    pub fn is_whole(&self) -> bool {
        self.whole
    }

    /// The authors seen so far, ascending.
    pub fn authors(&self) -> impl Iterator<Item = &PublicKey> {
        self.authors.keys()
    }

    /// The heads to attest to for this group. Those of agents that this device issued (`issued`) are marked as proxied.
    /// `None` if nothing has been seen.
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
    /// The author's previous envelope.
    pub prev_self: Hash,
}

/// The end of one's own chain in one group.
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

    /// Continues after this link.
    pub const fn after(ctr: u64, hash: Hash) -> Self {
        Self {
            next: Place {
                ctr: ctr.saturating_add(1),
                prev_self: hash,
            },
        }
    }

    /// Continues after lost state, in the next payload: a [`ChainReset`] with the place this chain begins at. `resumes_at`
    /// has to lie beyond every count that may have been used.
    pub const fn reset(reset: &ChainReset) -> Self {
        Self {
            next: Place {
                ctr: reset.resumes_at,
                prev_self: reset.last_hash,
            },
        }
    }

    /// Where the next payload goes. It stays the same until [`OwnChain::sealed`] is called.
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
