//! The plan of a run, drawn from its seed: the numbers of shards, workspaces and clients, buffer sizes, the optional
//! features in use, and the probability of each fault. Each fault is enabled in about 60% of runs. A [`Seed`] can also
//! cap sizes and exclude faults or features; command-line options set those restrictions, and so does the shrinking of a
//! failed run.

use crate::rng::Rng;
use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

/// What can go wrong.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Fault {
    /// The process dies between two events and starts again on what is durable.
    Crash,
    /// A write to the store fails, and the store reports that it was not committed.
    FailedWrite,
    /// The store reports a write's outcome as unknown. The write may or may not have happened.
    UnknownWrite,
    /// A write takes seconds.
    SlowWrite,
    /// A read of the store fails.
    FailedRead,
    /// A socket dies at any byte, and either end learns of it late.
    Cut,
    /// A peer stops reading for a while, or for ever.
    Deaf,
    /// A client repeats an earlier request.
    Resend,
    /// Shard turns are delayed and reordered.
    Order,
    /// The clocks jump, stand still, or step back.
    Clock,
}

impl Fault {
    /// Every fault.
    pub const ALL: [Fault; 10] = [
        Fault::Crash,
        Fault::FailedWrite,
        Fault::UnknownWrite,
        Fault::SlowWrite,
        Fault::FailedRead,
        Fault::Cut,
        Fault::Deaf,
        Fault::Resend,
        Fault::Order,
        Fault::Clock,
    ];

    /// The fault's name on the command line.
    pub const fn name(self) -> &'static str {
        match self {
            Fault::Crash => "crash",
            Fault::FailedWrite => "failed-write",
            Fault::UnknownWrite => "unknown-write",
            Fault::SlowWrite => "slow-write",
            Fault::FailedRead => "failed-read",
            Fault::Cut => "cut",
            Fault::Deaf => "deaf",
            Fault::Resend => "resend",
            Fault::Order => "order",
            Fault::Clock => "clock",
        }
    }

    /// The range from which a run draws the probability that the fault strikes at each opportunity, such as each write
    /// or each event.
    const fn range(self) -> (f64, f64) {
        match self {
            Fault::Crash => (0.0001, 0.003),
            Fault::FailedWrite | Fault::FailedRead => (0.002, 0.1),
            Fault::UnknownWrite => (0.001, 0.03),
            Fault::SlowWrite => (0.005, 0.2),
            Fault::Cut => (0.001, 0.03),
            Fault::Deaf => (0.002, 0.05),
            Fault::Resend => (0.01, 0.3),
            Fault::Order => (0.01, 0.5),
            Fault::Clock => (0.0005, 0.01),
        }
    }
}

impl FromStr for Fault {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        let found = Fault::ALL.into_iter().find(|fault| fault.name() == name);
        found.ok_or_else(|| {
            let names = Fault::ALL.map(Fault::name).join(", ");
            format!("no fault is called {name}; there are {names}")
        })
    }
}

/// A Weald feature that only some runs use.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Feature {
    /// CALL and MEDIA.
    Calls,
    /// KEYS.
    Keys,
    /// WRAP.
    Wraps,
    /// WAKE frames, with push notifications enabled in the relay.
    Wakes,
    /// Clients that use the map form, the alternative encoding of frames as CBOR maps (docs/reference/map-form.md).
    Maps,
}

impl Feature {
    /// Every feature.
    pub const ALL: [Feature; 5] = [
        Feature::Calls,
        Feature::Keys,
        Feature::Wraps,
        Feature::Wakes,
        Feature::Maps,
    ];

    /// The feature's name on the command line.
    pub const fn name(self) -> &'static str {
        match self {
            Feature::Calls => "calls",
            Feature::Keys => "keys",
            Feature::Wraps => "wraps",
            Feature::Wakes => "wakes",
            Feature::Maps => "maps",
        }
    }

    /// The share of runs that use the feature.
    const fn share(self) -> f64 {
        match self {
            Feature::Calls => 0.6,
            Feature::Keys | Feature::Wraps | Feature::Wakes | Feature::Maps => 0.4,
        }
    }
}

impl FromStr for Feature {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        let found = Feature::ALL.into_iter().find(|feature| feature.name() == name);
        found.ok_or_else(|| {
            let names = Feature::ALL.map(Feature::name).join(", ");
            format!("nothing is called {name}; there are {names}")
        })
    }
}

/// A seed, with restrictions on the plan that is drawn from it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Seed {
    /// The seed of all the run's random numbers.
    pub seed: u64,
    /// At most so many members in each workspace.
    pub members: Option<usize>,
    /// At most so many actions of each client.
    pub actions: Option<u32>,
    /// At most so many workspaces.
    pub workspaces: Option<usize>,
    /// At most so many shards.
    pub shards: Option<usize>,
    /// Faults that never happen.
    pub without: BTreeSet<Fault>,
    /// Features that the run never uses.
    pub lacks: BTreeSet<Feature>,
}

impl Seed {
    /// A seed without restrictions.
    pub fn new(seed: u64) -> Self {
        Self {
            seed,
            ..Self::default()
        }
    }
}

impl fmt::Display for Seed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "--seed {}", self.seed)?;
        for (name, value) in [
            ("members", self.members.map(|n| n as u64)),
            ("actions", self.actions.map(u64::from)),
            ("workspaces", self.workspaces.map(|n| n as u64)),
            ("shards", self.shards.map(|n| n as u64)),
        ] {
            if let Some(value) = value {
                write!(f, " --{name} {value}")?;
            }
        }
        if !self.without.is_empty() {
            let names: Vec<_> = self.without.iter().map(|fault| fault.name()).collect();
            write!(f, " --without {}", names.join(","))?;
        }
        if !self.lacks.is_empty() {
            let names: Vec<_> = self.lacks.iter().map(|feature| feature.name()).collect();
            write!(f, " --lacks {}", names.join(","))?;
        }
        Ok(())
    }
}

/// The size, features and fault rates of one run.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The seed that the plan was drawn from.
    pub seed: Seed,
    /// The number of the relay's shards.
    pub shards: usize,
    /// The number of workspaces.
    pub workspaces: usize,
    /// The number of groups in each workspace.
    pub groups: usize,
    /// Members of each workspace besides its founder. For TrueSeal, the devices that connect.
    pub members: usize,
    /// Devices in each workspace that join by invite.
    pub joiners: usize,
    /// The number of actions of each client. The Skald simulation uses 20 more than this, and the federation's caps the
    /// number at 20.
    pub actions: u32,
    /// The size of a socket's buffer.
    pub socket_bytes: usize,
    /// The most envelopes one action sends.
    pub burst: usize,
    /// The longest ciphertext.
    pub ct_bytes: usize,
    /// The limit on the memory for the groups' log indexes, in bytes. Some runs set it to 0, which forces the engine to
    /// reload indexes from the store.
    pub index_bytes: usize,
    /// Whether a Weald relay has id files. Without them it behaves as it does while its groups are short.
    pub has_id_files: bool,
    /// The limit on open calls.
    pub calls_max: usize,
    /// The largest MEDIA payload.
    pub audio_bytes: usize,
    features: BTreeSet<Feature>,
    probabilities: [f64; Fault::ALL.len()],
}

impl Plan {
    /// Draws the plan of a seed.
    pub fn draw(seed: &Seed) -> Self {
        let mut rng = Rng::new(seed.seed, "plan");
        let at_most =
            |drawn: u64, most: Option<usize>| (drawn as usize).min(most.unwrap_or(usize::MAX)).max(1);
        let shards = at_most(rng.between(1, 3), seed.shards);
        let workspaces = at_most(rng.between(1, 2), seed.workspaces);
        let groups = rng.between(1, 3) as usize;
        let members = at_most(rng.between(2, 6), seed.members);
        let joiners = rng.between(0, 2) as usize;
        let actions = at_most(rng.skewed(6, 60), seed.actions.map(|n| n as usize)) as u32;
        let socket_bytes = rng.skewed(64, 65_536) as usize;

        // A burst is sometimes larger than an outbox, which holds 256 messages.
        let burst = if rng.chance(0.2) { 400 } else { rng.skewed(4, 40) } as usize;
        // Only the bursts of 400 are large. Their envelopes are tiny, which keeps the bytes of a run in bounds.
        let is_small_burst = burst < 100;
        let ct_bytes = if is_small_burst {
            rng.skewed(16, 20_000)
        } else {
            rng.skewed(16, 64)
        } as usize;
        // Tiny sockets with large envelopes would only make runs long.
        let socket_bytes = socket_bytes.max(ct_bytes / 8);
        // A limit of 0 forces the engine to reload indexes from the store.
        let index_bytes = if rng.chance(0.3) { 0 } else { 256 << 20 };

        let mut probabilities = [0.0; Fault::ALL.len()];
        for (fault, probability) in Fault::ALL.into_iter().zip(&mut probabilities) {
            let (low, high) = fault.range();
            let drawn = rng.skewed((low * 1e6) as u64, (high * 1e6) as u64) as f64 / 1e6;
            let happens = rng.chance(0.6);
            if happens && !seed.without.contains(&fault) {
                *probability = drawn;
            }
        }

        let calls_max = rng.between(1, 8) as usize;
        // 1,501 is one byte more than `MEDIA_BYTES_MAX`, so that some frames can be too large.
        let audio_bytes = if rng.chance(0.3) { 1_501 } else { 80 };
        let mut features = BTreeSet::new();
        for feature in Feature::ALL {
            // The random number is drawn even for an excluded feature, so that excluding one does not change the later
            // draws.
            if rng.chance(feature.share()) && !seed.lacks.contains(&feature) {
                features.insert(feature);
            }
        }

        Self {
            seed: seed.clone(),
            shards,
            workspaces,
            groups,
            members,
            joiners,
            actions,
            socket_bytes,
            burst,
            ct_bytes,
            index_bytes,
            // The model of calls expects each frame to be handled as it is read, which a search of the files prevents.
            has_id_files: seed.seed.is_multiple_of(3) && !features.contains(&Feature::Calls),
            calls_max,
            audio_bytes,
            features,
            probabilities,
        }
    }

    /// Whether the run uses this feature.
    pub fn has(&self, feature: Feature) -> bool {
        self.features.contains(&feature)
    }

    /// The probability that the fault strikes at each opportunity. It is 0 for a fault that this run does not have.
    pub fn probability(&self, fault: Fault) -> f64 {
        Fault::ALL
            .iter()
            .position(|f| *f == fault)
            .map_or(0.0, |at| self.probabilities[at])
    }
}
