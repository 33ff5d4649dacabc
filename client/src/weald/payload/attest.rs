//! Detects split views, in which a relay shows members different histories. Each device publishes attestations, which
//! list the latest payload that it has seen from each author. The others compare them with their own view, and notice
//! when attestations are missing.
//!
//! Time is divided into rounds of [`ATTEST_PERIOD_MS`]. A device attests on connect and once per round while connected,
//! so if it writes in two consecutive rounds without an attestation in either, its attestations are being withheld. The
//! expected attesters are the device leaves of our own ratchet tree; the relay cannot reduce that set. An *agent* is
//! an author that writes under a certificate from a device, its *issuer*. Agents never attest: the issuer does it for
//! them.
//!
//! | In a finished round | Warning |
//! | --- | --- |
//! | an attester and we still differ about an author, two rounds after we first did | [`Warning::Disagreement`] |
//! | a device or one of its agents wrote in this round and the one before, and the device attested in neither | [`Warning::Silent`] |
//! | an agent wrote, and its issuing device attested without listing the agent | [`Warning::UnproxiedAgent`] |
//! | members write, and no peer has attested for 60 minutes | [`Warning::TotalSilence`] |
//! | a relay claims fewer attesters than there are | [`Warning::ShrunkenSet`] |
//! | a device neither writes nor attests, and its agents are silent too | none, since the device may just be offline |
//!
//! These rules avoid false alarms. A device need not attest for an agent that has not written yet. A lack of
//! attestations counts only once an envelope has arrived from a sender who should have attested in the meantime. A
//! member who joined without the group's history gets no warning about that history.
//!
//! The caller passes [`Monitor`] each arrival and the time, in milliseconds of a monotonic clock.

use std::collections::{BTreeMap, BTreeSet};

use drover_wire::id::{Hash, PublicKey};

use super::chain::GroupChains;
use super::{GroupHeads, Kind, Payload};

/// How often a connected client attests, and the length of a round: 15 minutes.
pub const ATTEST_PERIOD_MS: u64 = 15 * 60 * 1000;
/// How long other members may write without any of them attesting before [`Warning::TotalSilence`] is raised: 60
/// minutes.
pub const SILENCE_MS_MAX: u64 = 60 * 60 * 1000;
/// For how many rounds an attestation may differ from our own view before [`Warning::Disagreement`] is raised.
pub const DISAGREEMENT_ROUNDS_MAX: u64 = 2;

/// A sign that the relay may be showing members different histories. The application should show it to the user.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Warning {
    /// Two members have been shown different histories of an author. The message to the user should name the relay and
    /// the author.
    Disagreement {
        /// Who attested to another history than ours.
        attester: PublicKey,
        /// The author whose history differs.
        author: PublicKey,
    },
    /// Envelopes arrive from a device or from agents whose certificates it issued, but the device's attestations do
    /// not. The message to the user should name the device.
    Silent {
        /// The device.
        device: PublicKey,
    },
    /// An agent writes, but is missing from the attestations of the device that issued its certificate. The message to
    /// the user should name both the agent and the device.
    UnproxiedAgent {
        /// The agent that writes without being attested.
        agent: PublicKey,
        /// The device that issued the agent's certificate.
        issuer: PublicKey,
    },
    /// Envelopes arrive, but no attestations from any member. The message to the user should name the relay.
    TotalSilence,
    /// The relay's list of attesters omits devices that are in the group's MLS ratchet tree. The message to the user
    /// should name the relay.
    ShrunkenSet {
        /// The devices that the relay left out.
        omitted: BTreeSet<PublicKey>,
    },
}

/// How many of the group's devices have attested to the same history that we have seen.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Agreement {
    /// The number of devices in the group's MLS ratchet tree, including ours.
    pub expected: usize,
    /// The number of devices that attested in this round or the one before and are not in `disagreeing`. Our own device
    /// is always counted.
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

/// How a device's attestation about one author differs from what we have seen of that author.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Claim {
    /// The attester has seen a payload with this counter that we lack, or that we have with another hash.
    Differs { ctr: u64, hash: Hash },
    /// The attester has seen fewer of the author's payloads than we have. `ours` is the highest counter that we had
    /// seen when the attester first fell behind.
    Behind { ours: u64 },
    /// We have seen nothing of the author, and joined the group without its history, so we cannot check the attested
    /// counter.
    Unreadable { ctr: u64 },
}

/// An unresolved difference between what another device has attested about an author and what we have seen ourselves.
#[derive(Clone, Copy, Debug)]
struct Pending {
    claim: Claim,
    /// The number of the round (attestation period) in which an attestation first showed this difference.
    since: u64,
    /// The number of the latest round in which the attester still differed from our view of the author.
    said: u64,
}

/// What has arrived in one round.
#[derive(Debug, Default)]
struct Round {
    /// Devices that wrote, themselves or by an agent.
    wrote: BTreeSet<PublicKey>,
    attested: BTreeSet<PublicKey>,
    /// The agents whose payloads arrived in this round, each paired with the device that issued its certificate.
    agents: BTreeSet<(PublicKey, PublicKey)>,
    /// The agents that this round's attestations should list, each paired with the device that issued its certificate.
    /// An agent is added when that device attests, if we have seen the agent write before.
    owed: BTreeSet<(PublicKey, PublicKey)>,
    /// The authors that this round's attestations have listed. Each pair is an author and the attester.
    covered: BTreeSet<(PublicKey, PublicKey)>,
}

/// Compares the attestations in one group with what this device has seen, and reports warnings after each round.
#[derive(Debug)]
pub struct Monitor {
    me: PublicKey,
    devices: BTreeSet<PublicKey>,
    /// Number of the current round.
    number: u64,
    started_ms: u64,
    /// What has arrived in the current round.
    now: Round,
    /// What arrived in the round before the current one.
    before: Round,
    /// Every agent from which a payload has ever arrived, paired with the device that issued its certificate.
    agents: BTreeSet<(PublicKey, PublicKey)>,
    /// The unresolved differences between other devices' attestations and our own view, by attester and author.
    pending: BTreeMap<(PublicKey, PublicKey), Pending>,
    /// When a peer last attested, or when monitoring started.
    heard_ms: u64,
    /// When we first had a sign that attestations are being withheld. The sign is an envelope that arrives when no peer
    /// has attested for more than one attestation period, although its sender is online and should have.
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

    /// Replaces the list of devices that are expected to attest. Call it when the group's MLS ratchet tree changes.
    pub fn set_devices(&mut self, devices: impl IntoIterator<Item = PublicKey>) {
        self.devices = devices.into_iter().collect();
        self.pending
            .retain(|(attester, _), _| self.devices.contains(attester));
    }

    /// Checks the relay's list of expected attesters, and returns a warning if it omits a device of our ratchet tree.
    /// The relay's list never replaces ours.
    pub fn relay_claims(&self, claimed: &BTreeSet<PublicKey>) -> Option<Warning> {
        let omitted: BTreeSet<_> = self.devices.difference(claimed).copied().collect();
        (!omitted.is_empty()).then_some(Warning::ShrunkenSet { omitted })
    }

    /// Records the arrival of a [verified](Payload::verify) payload. Attestations are ignored here: pass them to
    /// [`Monitor::attested`].
    pub fn arrived(&mut self, payload: &Payload, now_ms: u64) {
        if payload.kind != Kind::HEAD_ATTEST {
            self.wrote(payload.author, payload.issuer(), now_ms);
        }
    }

    /// Records that a payload written by `author` has arrived. If the author is an agent, `issuer` is the device that
    /// issued its certificate.
    pub fn wrote(&mut self, author: PublicKey, issuer: Option<PublicKey>, now_ms: u64) {
        // An agent's envelopes are sent through the device that issued its certificate, so that device is online.
        let device = issuer.unwrap_or(author);
        if device == self.me {
            return;
        }

        self.now.wrote.insert(device);
        if let Some(issuer) = issuer {
            self.agents.insert((author, issuer));
            self.now.agents.insert((author, issuer));
        }

        // A connected device attests at least once per period. So this envelope suggests a withheld attestation only if
        // more than a period has passed since the last attestation from any peer.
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

        // An attestation lists every author that the attester has seen. So its earlier claims about authors that it no
        // longer lists are dropped.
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
        let current_round = self.number;
        for ((attester, author), pending) in &self.pending {
            if pending.overdue(current_round) {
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

        // These agents wrote in this round (`self.now`), and were already known when their issuer attested in it, so
        // the issuer owed them a mention.
        for pair in self.now.agents.intersection(&self.now.owed) {
            let is_listed_by_issuer = self.now.covered.contains(pair);
            if !is_listed_by_issuer {
                let (agent, issuer) = *pair;
                warnings.push(Warning::UnproxiedAgent { agent, issuer });
            }
        }

        // `unattested_ms` is when a write first showed a peer to be online during the silence. That peer gets a whole
        // period in which to attest.
        let silent = now_ms.saturating_sub(self.heard_ms) >= SILENCE_MS_MAX;
        let unattested_for_ms = self.unattested_ms.map_or(0, |since| now_ms.saturating_sub(since));
        if silent && unattested_for_ms >= ATTEST_PERIOD_MS {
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
        // If several rounds have passed at once, for example while a laptop slept, `finished` is not the round directly
        // before the new one. It is forgotten, so that its writes and the next ones do not count as consecutive.
        self.before = if rounds == 1 { finished } else { Round::default() };
        Some(Report { warnings, agreement })
    }

    /// Whether the device has attested in this round or the one before.
    fn has_attested_lately(&self, device: &PublicKey) -> bool {
        self.now.attested.contains(device) || self.before.attested.contains(device)
    }

    /// Compares our view of `author` with the latest payload that `attester` has seen from that author (`ctr` and
    /// `hash`). A difference is added to `pending` or updated there. If the two agree, the entry is removed.
    fn compare(&mut self, attester: PublicKey, author: PublicKey, ctr: u64, hash: Hash, view: &GroupChains) {
        let key = (attester, author);
        let Some(claim) = difference(&author, ctr, hash, view) else {
            self.pending.remove(&key);
            return;
        };
        let Some(old) = self.pending.get(&key).copied() else {
            self.pending.insert(key, Pending::new(claim, self.number));
            return;
        };

        // A repeated difference keeps the round in which it began. Only the round of its latest attestation advances.
        let current_round = self.number;
        let repeated = Pending {
            said: current_round,
            ..old
        };
        let pending = match (old.claim, claim) {
            // Once the attester's view of a chain and ours diverge, later links differ as a consequence. So the first
            // difference is kept until it is resolved.
            (Claim::Differs { .. }, Claim::Differs { .. }) if !resolved(old.claim, view, &author) => repeated,
            // The attester still lacks payloads that we had when it fell behind. If it has reached them, it only trails
            // a busy author, and the difference counts as new.
            (Claim::Behind { ours }, Claim::Behind { .. }) if ctr < ours => repeated,
            // We have nothing of this author, whose payloads may all predate our joining. No newer one is attested.
            (Claim::Unreadable { ctr: first }, Claim::Unreadable { .. }) if ctr <= first => repeated,
            // The attested counter has grown, so the author has written since we joined. Those new payloads should have
            // reached us, so their absence counts as a difference.
            (Claim::Unreadable { .. }, Claim::Unreadable { .. }) => {
                Pending::new(Claim::Differs { ctr, hash }, self.number)
            }
            // Earlier attestations showed that the author has written since we joined (the arm above). None of those
            // payloads has arrived yet, so the earlier `Differs` stands.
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

    /// Whether the attester's view has differed from ours for enough rounds (attestation periods) to raise a warning.
    /// `current_round` is the number of the round that is ending.
    fn overdue(&self, current_round: u64) -> bool {
        match self.claim {
            Claim::Differs { .. } => current_round - self.since >= DISAGREEMENT_ROUNDS_MAX,
            // A device that is behind may just have gone offline, so the difference is measured only up to the round
            // of its latest attestation (`said`), and not up to the current one.
            Claim::Behind { .. } => self.said - self.since >= DISAGREEMENT_ROUNDS_MAX,
            Claim::Unreadable { .. } => false,
        }
    }
}

/// How the latest payload of `author` that an attester has seen (`ctr` and `hash`) differs from what we have seen.
/// Returns `None` if the two agree, or if `ctr` is below the part of the chain that we can check.
fn difference(author: &PublicKey, ctr: u64, hash: Hash, view: &GroupChains) -> Option<Claim> {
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

/// Whether our view of `author` no longer contradicts an attestation. That is so if we now have the attested payload,
/// or if that payload precedes the part of the chain that we keep, so that it cannot be checked.
fn resolved(claim: Claim, view: &GroupChains, author: &PublicKey) -> bool {
    match claim {
        Claim::Differs { ctr, hash } => view
            .chain(author)
            .is_some_and(|chain| chain.at(ctr) == Some(hash) || chain.base().is_some_and(|base| ctr < base)),
        Claim::Behind { .. } | Claim::Unreadable { .. } => false,
    }
}
