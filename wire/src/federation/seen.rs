//! Detects duplicate events by remembering their keys for a retention period. The hub and the edges both use it.

use std::collections::{HashMap, VecDeque};

/// The most keys that one call of [`SeenSet::expire`] forgets, so that a clock jump causes no long pause.
const EXPIRED_MAX: usize = 65_536;

/// A set for duplicate detection, which holds each key with the time at which the receiver first saw it. Seeing a key
/// again does not extend how long it is remembered.
#[derive(Clone, Debug, Default)]
pub struct SeenSet {
    first_ms: HashMap<[u8; 16], u64>,
    order: VecDeque<([u8; 16], u64)>,
}

impl SeenSet {
    /// Whether `key` was inserted after `since_ms`.
    pub fn contains(&self, key: &[u8; 16], since_ms: u64) -> bool {
        self.first_ms.get(key).is_some_and(|at_ms| *at_ms > since_ms)
    }

    /// Records a key that is new or has expired.
    pub fn insert(&mut self, key: [u8; 16], at_ms: u64) {
        self.first_ms.insert(key, at_ms);
        self.order.push_back((key, at_ms));
    }

    /// Undoes the latest [`SeenSet::insert`], if that was of `key`.
    pub fn undo(&mut self, key: &[u8; 16]) {
        if self.order.pop_back_if(|(last, _)| *last == *key).is_some() {
            self.first_ms.remove(key);
        }
    }

    /// Frees a bounded number of keys that were inserted at or before `since_ms`.
    pub fn expire(&mut self, since_ms: u64) {
        for _ in 0..EXPIRED_MAX {
            let Some((key, at_ms)) = self.order.pop_front_if(|(_, at_ms)| *at_ms <= since_ms) else {
                return;
            };

            // A key that has expired and was inserted again has a later time, and stays.
            if self.first_ms.get(&key) == Some(&at_ms) {
                self.first_ms.remove(&key);
            }
        }
    }

    /// The keys and their times, in insertion order.
    pub fn iter(&self) -> impl Iterator<Item = ([u8; 16], u64)> {
        self.order.iter().copied()
    }
}
