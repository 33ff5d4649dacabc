//! The state that all scripts of one conformance run share: the workspaces, the actors' keys, the limits that the relay
//! has reported and an estimate of its clock. Keys, groups and ids are derived from their names and the run's random id,
//! so runs on the same relay do not collide.

use crate::cbor::Item;
use ed25519_dalek::{Signer, SigningKey};
use std::collections::{BTreeMap, HashMap};
use std::sync::Mutex;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{SystemTime, UNIX_EPOCH};

/// BLAKE3 of the concatenated parts, without separators.
pub fn blake3(parts: &[&[u8]]) -> [u8; 32] {
    let mut hasher = blake3::Hasher::new();
    for part in parts {
        hasher.update(part);
    }
    *hasher.finalize().as_bytes()
}

/// A workspace that was founded for the run, and its newest access set.
#[derive(Debug)]
pub struct Workspace {
    /// The salt of the workspace's entry hashes.
    pub salt: [u8; 32],
    /// The newest access set that the relay has accepted for the workspace.
    pub head: Mutex<Head>,
}

/// The newest accepted access set.
#[derive(Clone, Debug)]
pub struct Head {
    /// The fields of the set's ACCESS_PUBLISH frame.
    pub set: BTreeMap<String, Item>,
    /// The digest that the next set carries as `prev_hash`.
    pub digest: Vec<u8>,
}

/// The keys, ids and workspaces of one run.
#[derive(Debug)]
pub struct RunState {
    id: [u8; 16],
    /// The private key of every actor named so far, by public key.
    keys: Mutex<HashMap<[u8; 32], SigningKey>>,
    /// The limits that the relay reported, by rule. Errors in the array form state the limit; those in the map form do
    /// not.
    limits: Mutex<HashMap<String, u64>>,
    /// Relay time minus ours, in milliseconds.
    skew_ms: AtomicI64,
    /// The workspaces founded for this run. The second, if there is one, has the actors that scripts list as
    /// `outsiders`. The first has all others, except the `strangers`, who are in no workspace.
    pub workspaces: Vec<Workspace>,
}

impl RunState {
    /// Creates a run. The id must be unique, since all keys and groups are derived from it.
    pub fn new(id: [u8; 16]) -> Self {
        Self {
            id,
            keys: Mutex::default(),
            limits: Mutex::default(),
            skew_ms: AtomicI64::new(0),
            workspaces: Vec::new(),
        }
    }

    /// Derives 32 bytes from the run's id, a label and a name.
    pub fn derive(&self, label: &str, name: &[u8]) -> [u8; 32] {
        blake3(&[b"weald conformance ", label.as_bytes(), b" v1", &self.id, name])
    }

    /// Derives the key pair of an actor (a simulated device) and returns the public key. The private key is kept for
    /// [`Self::sign`]. `name` includes the script's prefix, unless all scripts share the actor.
    pub fn key(&self, name: &str) -> [u8; 32] {
        let key = SigningKey::from_bytes(&self.derive("key", name.as_bytes()));
        let public = key.verifying_key().to_bytes();
        self.with_keys(|keys| {
            keys.entry(public).or_insert(key);
        });
        public
    }

    /// Signs with a key that [`Self::key`] has derived; `None` for any other key.
    pub fn sign(&self, public: &[u8], message: &[u8]) -> Option<Vec<u8>> {
        let public: [u8; 32] = public.try_into().ok()?;
        self.with_keys(|keys| Some(keys.get(&public)?.sign(message).to_bytes().to_vec()))
    }

    fn with_keys<T>(&self, f: impl FnOnce(&mut HashMap<[u8; 32], SigningKey>) -> T) -> T {
        f(&mut self.keys.lock().expect("the lock is not poisoned"))
    }

    /// Records the limit that a refusal reported for this rule.
    pub fn learn_limit(&self, rule: &str, limit: u64) {
        let mut limits = self.limits.lock().expect("the lock is not poisoned");
        limits.insert(rule.to_owned(), limit);
    }

    /// The rate limit that the relay stated in a refusal during an earlier check of this rule, if any.
    pub fn known_limit(&self, rule: &str) -> Option<u64> {
        self.limits
            .lock()
            .expect("the lock is not poisoned")
            .get(rule)
            .copied()
    }

    /// Updates the clock offset from a time that the relay has just reported.
    pub fn set_clock(&self, relay_ms: u64) {
        self.skew_ms
            .store(relay_ms as i64 - local_ms() as i64, Ordering::Relaxed);
    }

    /// An estimate of the relay's clock, in milliseconds since the Unix epoch.
    pub fn now_ms(&self) -> u64 {
        local_ms().saturating_add_signed(self.skew_ms.load(Ordering::Relaxed))
    }
}

impl Head {
    /// The items of one of the access set's list fields, such as `entries`; empty if there is no such list.
    pub fn list(&self, field: &str) -> Vec<Item> {
        match self.set.get(field) {
            Some(Item::Array(items)) => items.clone(),
            _ => Vec::new(),
        }
    }
}

fn local_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}
