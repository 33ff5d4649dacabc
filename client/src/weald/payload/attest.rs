//! Detects split views: members compare how far they have seen each author, and notice missing attestations.
//!
//! Time is divided into rounds of [`ATTEST_PERIOD_MS`]. A device attests on connect and once per round while connected,
//! so if it writes in two consecutive rounds without an attestation in either, its attestations are being withheld. The
//! expected attesters are the device leaves of our own ratchet tree; the relay cannot reduce that set. Agents never
//! attest: the issuing device attests for them.
//!
//! | In a finished round | Warning |
//! | --- | --- |
//! | an attester and we still differ about an author, two rounds after we first did | [`Warning::Disagreement`] |
//! | a device, or an agent of its, wrote in this round and the one before, and it attested in neither | [`Warning::Silent`] |
//! | an agent wrote, its issuing device attested, and did not cover it | [`Warning::UnproxiedAgent`] |
//! | members write, and no peer has attested for 60 minutes | [`Warning::TotalSilence`] |
//! | a relay claims fewer attesters than there are | [`Warning::ShrunkenSet`] |
//! | a device neither writes nor attests; an agent is silent with its device | nothing: a shut laptop |
//!
//! Two rules avoid false alarms. A device need not attest for an agent that has not written yet. Silence counts only
//! after an envelope from a sender who must have attested in the meantime. A member who joined without the history gets
//! no warning about it.
//!
//! The caller passes [`Monitor`] each arrival and the time, in milliseconds of a monotonic clock.

use std::collections::{BTreeMap, BTreeSet};

use drover_wire::id::{Hash, PublicKey};

use super::chain::GroupChains;
use super::{GroupHeads, Kind, Payload};

/// How often a connected client attests, and the length of a round: 15 minutes.
pub const ATTEST_PERIOD_MS: u64 = 15 * 60 * 1000;
/// For how long nobody may attest while others write: 60 minutes.
pub const SILENCE_MS_MAX: u64 = 60 * 60 * 1000;
/// Rounds within which a disagreement has to resolve.
pub const DISAGREEMENT_ROUNDS_MAX: u64 = 2;

/// A split-view warning, for the encryption panel.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Warning {
    /// Two members have been shown different histories of an author. Names the relay and the author.
    Disagreement {
        /// Who attested to another history than ours.
        attester: PublicKey,
        /// The author whose history differs.
        author: PublicKey,
    },
    /// A device's envelopes, or those of agents that it issued, arrive, but its attestations do not. Names the device.
    Silent {
        /// The device.
        device: PublicKey,
    },
    /// An agent writes, but its issuing device does not attest for it. Names both.
    UnproxiedAgent {
        /// The agent.
        agent: PublicKey,
        /// The device that issued the agent.
        issuer: PublicKey,
    },
    /// Envelopes arrive and no attestation at all. Names the relay.
    TotalSilence,
    /// The relay named fewer attesters than the ratchet tree has. Names the relay.
    ShrunkenSet {
        /// The devices that the relay left out.
        omitted: BTreeSet<PublicKey>,
    },
}

/// How much of the expected set agrees with us.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Agreement {
    /// Device leaves, ourselves included.
    pub expected: usize,
    /// The number of devices that attested in this round or the one before and agree. We agree with ourselves.
    pub agreeing: usize,
    /// The devices that did not attest. That is no warning by itself.
    pub unheard: BTreeSet<PublicKey>,
    /// The devices whose attestations have differed from our view for longer than catching up takes.
    pub disagreeing: BTreeSet<PublicKey>,
}

/// The result of a finished round. A warning is repeated in every report until its cause is gone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Report {
    /// Warnings to show to the user.
    pub warnings: Vec<Warning>,
    /// How many of the expected attesters agree.
    pub agreement: Agreement,
}

/// What one attester says about one author.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Claim {
    /// A link we do not have, or have with other content.
    Differs { ctr: u64, hash: Hash },
    /// The attester is behind us. `ours` is our counter when it first said so.
    Behind { ours: u64 },
    /// The claim is about an author we know nothing of, in a group whose history we cannot read.
    Unreadable { ctr: u64 },
}

/// A claim that differs from our view and is not resolved yet.
#[derive(Clone, Copy, Debug)]
struct Pending {
    claim: Claim,
    /// The round in which the attester first made the claim.
    since: u64,
    /// The last round in which the attester repeated the claim.
    said: u64,
}

/// What has arrived in one round.
#[derive(Debug, Default)]
struct Round {
    /// Devices that wrote, themselves or by an agent.
    wrote: BTreeSet<PublicKey>,
    attested: BTreeSet<PublicKey>,
    /// Agents that wrote, with their issuers.
    agents: BTreeSet<(PublicKey, PublicKey)>,
    /// Agents known when their issuer attested, with their issuers.
    owed: BTreeSet<(PublicKey, PublicKey)>,
    /// Agents their issuer attested for.
    covered: BTreeSet<(PublicKey, PublicKey)>,
}

/// Watches one group for one device.
#[derive(Debug)]
pub struct Monitor {
    me: PublicKey,
    devices: BTreeSet<PublicKey>,
    /// Number of the current round.
    number: u64,
    started_ms: u64,
    now: Round,
    before: Round,
    /// Every agent that ever wrote, with its issuer.
    agents: BTreeSet<(PublicKey, PublicKey)>,
    /// The unresolved claims, by attester and author.
    pending: BTreeMap<(PublicKey, PublicKey), Pending>,
    /// When a peer last attested, or when monitoring started.
    heard_ms: u64,
    /// When the first envelope arrived whose sender should have attested since `heard_ms`.
    unattested_ms: Option<u64>,
}

impl Monitor {
    /// Starts the first round. `devices` are the device leaves of our ratchet tree, ourselves included.
    pub fn new(me: PublicKey, devices: impl IntoIterator<Item = PublicKey>, now_ms: u64) -> Self {
        Self {
            me,
            devices: devices.into_iter().collect(),
            number: 0,
            started_ms: now_ms,
            now: Round::default(),
            before: Round::default(),
            agents: BTreeSet::new(),
            pending: BTreeMap::new(),
            heard_ms: now_ms,
            unattested_ms: None,
        }
    }

    /// The ratchet tree changed.
    pub fn set_devices(&mut self, devices: impl IntoIterator<Item = PublicKey>) {
        self.devices = devices.into_iter().collect();
        self.pending
            .retain(|(attester, _), _| self.devices.contains(attester));
    }

    /// Checks the relay's list of expected attesters against ours, which it never changes.
    pub fn relay_claims(&self, claimed: &BTreeSet<PublicKey>) -> Option<Warning> {
        let omitted: BTreeSet<_> = self.devices.difference(claimed).copied().collect();
        (!omitted.is_empty()).then_some(Warning::ShrunkenSet { omitted })
    }

    /// A payload that [verified](Payload::verify) arrived; attestations are for [`Monitor::attested`] and ignored here.
    pub fn arrived(&mut self, payload: &Payload, now_ms: u64) {
        if payload.kind != Kind::HEAD_ATTEST {
            self.wrote(payload.author, payload.issuer(), now_ms);
        }
    }

    /// Records a payload by its author and, for an agent, the issuing device.
    pub fn wrote(&mut self, author: PublicKey, issuer: Option<PublicKey>, now_ms: u64) {
        // An agent's envelopes are sent through its device, so they prove that the device is online.
        let device = issuer.unwrap_or(author);
        if device == self.me {
            return;
        }

        self.now.wrote.insert(device);
        if let Some(issuer) = issuer {
            self.agents.insert((author, issuer));
            self.now.agents.insert((author, issuer));
        }

        // The sender was connected, so it had to attest within one period. Earlier envelopes prove nothing.
        if now_ms.saturating_sub(self.heard_ms) > ATTEST_PERIOD_MS {
            self.unattested_ms.get_or_insert(now_ms);
        }
    }

    /// Records a verified attestation about this group. `view` is what we have seen ourselves. Attestations from
    /// unexpected attesters are ignored.
    pub fn attested(&mut self, attester: PublicKey, heads: &GroupHeads, view: &GroupChains, now_ms: u64) {
        if attester == self.me || !self.devices.contains(&attester) {
            return;
        }

        self.heard_ms = now_ms;
        self.unattested_ms = None;
        self.now.attested.insert(attester);
        let issued = self.agents.iter().filter(|(_, issuer)| *issuer == attester);
        self.now.owed.extend(issued);

        let mut named = BTreeSet::new();
        for head in &heads.heads {
            let author = head.subject(&attester);
            self.now.covered.insert((author, attester));
            named.insert(author);
            self.compare(attester, author, head.ctr, head.hash, view);
        }

        // An attestation lists every author that the attester has seen, so omitted claims are withdrawn.
        self.pending
            .retain(|(from, author), _| *from != attester || named.contains(author));
    }

    /// Finishes the round if its time has come. Call it at least once per round.
    pub fn tick(&mut self, view: &GroupChains, now_ms: u64) -> Option<Report> {
        let rounds = now_ms.saturating_sub(self.started_ms) / ATTEST_PERIOD_MS;
        if rounds == 0 {
            return None;
        }

        let mut warnings = Vec::new();
        let mut agreement = Agreement {
            expected: self.devices.len(),
            ..Agreement::default()
        };

        self.pending
            .retain(|(_, author), pending| !resolved(pending.claim, view, author));
        for ((attester, author), pending) in &self.pending {
            if pending.overdue(self.number) {
                agreement.disagreeing.insert(*attester);
                warnings.push(Warning::Disagreement {
                    attester: *attester,
                    author: *author,
                });
            }
        }

        for device in self.now.wrote.intersection(&self.before.wrote) {
            if self.devices.contains(device) && !self.has_attested_lately(device) {
                warnings.push(Warning::Silent { device: *device });
            }
        }

        for pair in self.now.agents.intersection(&self.now.owed) {
            if !self.now.covered.contains(pair) {
                let (agent, issuer) = *pair;
                warnings.push(Warning::UnproxiedAgent { agent, issuer });
            }
        }

        let silent = now_ms.saturating_sub(self.heard_ms) >= SILENCE_MS_MAX;
        let owed_for = self.unattested_ms.map_or(0, |since| now_ms.saturating_sub(since));
        if silent && owed_for >= ATTEST_PERIOD_MS {
            warnings.push(Warning::TotalSilence);
        }

        for device in &self.devices {
            if *device != self.me && !self.has_attested_lately(device) {
                agreement.unheard.insert(*device);
            } else if !agreement.disagreeing.contains(device) {
                agreement.agreeing += 1;
            }
        }

        self.number += 1;
        self.started_ms += rounds * ATTEST_PERIOD_MS;
        let finished = std::mem::take(&mut self.now);
        // After a pause, such as a laptop's sleep, nothing could arrive in the previous round.
        self.before = if rounds == 1 { finished } else { Round::default() };
        Some(Report { warnings, agreement })
    }

    /// Whether the device has attested in this round or the one before.
    fn has_attested_lately(&self, device: &PublicKey) -> bool {
        self.now.attested.contains(device) || self.before.attested.contains(device)
    }

    /// Compares one attested head with our view, and records, renews or withdraws the attester's claim about the author.
    fn compare(&mut self, attester: PublicKey, author: PublicKey, ctr: u64, hash: Hash, view: &GroupChains) {
        let key = (attester, author);
        let Some(claim) = claim(&author, ctr, hash, view) else {
            self.pending.remove(&key);
            return;
        };
        let Some(old) = self.pending.get(&key).copied() else {
            self.pending.insert(key, Pending::new(claim, self.number));
            return;
        };

        let repeated = Pending {
            said: self.number,
            ..old
        };
        let pending = match (old.claim, claim) {
            // The oldest difference has to resolve; newer ones only follow from it.
            (Claim::Differs { .. }, Claim::Differs { .. }) if !resolved(old.claim, view, &author) => repeated,
            (Claim::Behind { ours }, Claim::Behind { .. }) if ctr < ours => repeated,
            (Claim::Unreadable { ctr: first }, Claim::Unreadable { .. }) if ctr <= first => repeated,
            // The author is writing now, so its payloads should reach us.
            (Claim::Unreadable { .. }, Claim::Unreadable { .. }) => {
                Pending::new(Claim::Differs { ctr, hash }, self.number)
            }
            // The chain is still growing, and we still see none of it.
            (Claim::Differs { .. }, Claim::Unreadable { .. }) => repeated,
            _ => Pending::new(claim, self.number),
        };
        self.pending.insert(key, pending);
    }
}

impl Pending {
    fn new(claim: Claim, number: u64) -> Self {
        Self {
            claim,
            since: number,
            said: number,
        }
    }

    /// Whether the claim has stood for long enough, by the round with this number, to be reported.
    fn overdue(&self, number: u64) -> bool {
        match self.claim {
            Claim::Differs { .. } => number - self.since >= DISAGREEMENT_ROUNDS_MAX,
            // A device that went offline before catching up proves nothing; one that repeats the claim does.
            Claim::Behind { .. } => self.said - self.since >= DISAGREEMENT_ROUNDS_MAX,
            Claim::Unreadable { .. } => false,
        }
    }
}

/// How an attested head differs from our view; `None` if it agrees or cannot be compared.
fn claim(author: &PublicKey, ctr: u64, hash: Hash, view: &GroupChains) -> Option<Claim> {
    let chain = view.chain(author);
    let base = match chain {
        Some(chain) => chain.base(),
        None => view.is_whole().then_some(0),
    };
    let Some(base) = base else {
        return Some(Claim::Unreadable { ctr });
    };

    let head = chain.and_then(|chain| chain.head());
    match chain.and_then(|chain| chain.at(ctr)) {
        Some(ours) if ours != hash => Some(Claim::Differs { ctr, hash }),
        Some(_) => head
            .filter(|(ours, _)| *ours > ctr)
            .map(|(ours, _)| Claim::Behind { ours }),
        None if ctr < base => None,
        None => Some(Claim::Differs { ctr, hash }),
    }
}

/// Whether what we have seen since settles a claim.
fn resolved(claim: Claim, view: &GroupChains, author: &PublicKey) -> bool {
    match claim {
        Claim::Differs { ctr, hash } => view
            .chain(author)
            .is_some_and(|chain| chain.at(ctr) == Some(hash) || chain.base().is_some_and(|base| ctr < base)),
        Claim::Behind { .. } | Claim::Unreadable { .. } => false,
    }
}
