//! The model of key packages: each is served at most once, oldest first, across crashes (docs/protocol/keys.md). An
//! acknowledged one stays, and is counted at AUTH, until it may have been fetched. The order is checked only if no
//! other fetch from that device is pending or went unanswered.

use super::Violation;
use crate::harness::Line;
use drover_wire::id::PublicKey;
use std::collections::BTreeMap;

/// The number of key packages that a device may store.
const PACKAGES_MAX: u32 = 100;
/// The number of key packages that one fetch may take.
const FETCH_MAX: u32 = 8;

/// The device whose key packages are meant: its workspace and its public key.
type Owner = (usize, PublicKey);

struct Package {
    owner: Owner,
    /// The package's position in the order in which packages were acknowledged, or `None` if its publication has not
    /// been acknowledged.
    ack_position: Option<u64>,
    handed: bool,
}

/// A KEYS request that the relay has not answered yet. A connection has at most one.
enum PendingRequest {
    Publish(Vec<Vec<u8>>),
    Fetch {
        owner: Owner,
        count: u64,
        /// The key packages that the relay certainly held for the device when the request arrived.
        held_on_arrival: Vec<Vec<u8>>,
    },
}

/// The expected key packages of each device.
#[derive(Default)]
pub struct KeyPackages {
    packages: BTreeMap<Vec<u8>, Package>,
    asked: BTreeMap<Line, PendingRequest>,
    /// For each device, the number of packages that were possibly taken by fetches which never got an answer.
    lost: BTreeMap<Owner, u64>,
    /// The number of packages that were handed out.
    pub handed: u64,
    /// The number of packages that were acknowledged.
    acknowledged: u64,
}

impl KeyPackages {
    /// The relay receives packages to publish.
    pub fn publishes<'a>(&mut self, line: Line, owner: Owner, packages: impl Iterator<Item = &'a [u8]>) {
        self.unanswered(line);
        let packages: Vec<Vec<u8>> = packages.map(<[u8]>::to_vec).collect();
        for package in &packages {
            self.packages.insert(
                package.clone(),
                Package {
                    owner,
                    ack_position: None,
                    handed: false,
                },
            );
        }
        self.asked.insert(line, PendingRequest::Publish(packages));
    }

    /// The relay receives a fetch.
    pub fn fetches(&mut self, line: Line, owner: Owner, count: u8) {
        self.unanswered(line);
        let there = self.packages.iter();
        let there = there.filter(|(_, p)| p.owner == owner && p.ack_position.is_some() && !p.handed);
        let held_on_arrival = there.map(|(bytes, _)| bytes.clone()).collect();
        let count = count.into();
        self.asked.insert(
            line,
            PendingRequest::Fetch {
                owner,
                count,
                held_on_arrival,
            },
        );
    }

    /// The number of packages that pending or unanswered fetches may have taken from a device.
    fn possibly_taken(&self, owner: &Owner) -> u64 {
        let others = self.asked.values().filter_map(|asked| match asked {
            PendingRequest::Fetch {
                owner: other, count, ..
            } if other == owner => Some(*count),
            _ => None,
        });
        others.sum::<u64>() + self.lost.get(owner).copied().unwrap_or_default()
    }

    /// Checks the number of remaining packages in an AUTH_ACK.
    pub fn counted(&self, owner: Owner, reported: u32) -> Result<(), Violation> {
        let there = self.packages.values().filter(|p| p.owner == owner && !p.handed);
        let most = there.clone().count() as u64;
        let acknowledged = there.filter(|p| p.ack_position.is_some()).count() as u64;
        let least = acknowledged.saturating_sub(self.possibly_taken(&owner));
        if (least..=most).contains(&u64::from(reported)) {
            return Ok(());
        }
        broken(
            "AUTH_ACK counts the shelf",
            &format!("{reported} packages reported, {least} to {most} expected"),
        )
    }

    /// Forgets the connection's pending request. A fetch may still have taken its packages.
    fn unanswered(&mut self, line: Line) {
        if let Some(PendingRequest::Fetch { owner, count, .. }) = self.asked.remove(&line) {
            *self.lost.entry(owner).or_default() += count;
        }
    }

    /// This connection's publication is acknowledged. Checks that the device's `remaining` packages are within its
    /// limit.
    pub fn published(&mut self, line: Line, remaining: u32) -> Result<(), Violation> {
        let Some(PendingRequest::Publish(packages)) = self.asked.remove(&line) else {
            return broken(
                "answers come in the order of the frames",
                "a publication nobody made",
            );
        };

        for package in packages {
            if let Some(package) = self.packages.get_mut(&package) {
                self.acknowledged += 1;
                package.ack_position = Some(self.acknowledged);
            }
        }

        // If the relay cannot deliver fetched packages, it puts them back, even if the device already has the maximum.
        // So the limit is raised by the size of one fetch for each pending request, and by one more as a margin.
        if remaining > PACKAGES_MAX + FETCH_MAX * self.asked.len() as u32 + FETCH_MAX {
            return broken("a shelf holds a hundred key packages", &remaining.to_string());
        }
        Ok(())
    }

    /// Checks the key packages with which the relay answers this connection's fetch. `packages` is empty if the relay
    /// says that the device has none.
    pub fn hands<'a>(
        &mut self,
        line: Line,
        packages: impl Iterator<Item = &'a [u8]>,
    ) -> Result<(), Violation> {
        let Some(PendingRequest::Fetch {
            owner,
            count,
            held_on_arrival,
        }) = self.asked.remove(&line)
        else {
            return broken(
                "answers come in the order of the frames",
                "packages nobody asked for",
            );
        };

        let mut handed = 0;
        let mut places = Vec::new();
        for bytes in packages {
            handed += 1;
            let Some(package) = self.packages.get_mut(bytes) else {
                return broken("key packages come as they were published", "nobody's came");
            };
            if package.owner != owner {
                return broken(
                    "key packages are of the device that was asked for",
                    "another's came",
                );
            }
            if std::mem::replace(&mut package.handed, true) {
                return broken("a key package is handed out once", "one was served twice");
            }
            places.extend(package.ack_position);
        }

        self.handed += handed;
        if handed > count {
            return broken(
                "a fetch gets what it asked for",
                &format!("{handed} packages for {count}"),
            );
        }

        // At most this many packages are gone with other fetches.
        let gone = self.possibly_taken(&owner);
        let left = held_on_arrival
            .iter()
            .map(|bytes| &self.packages[bytes])
            .filter(|p| !p.handed);
        let oldest_left = left.clone().filter_map(|p| p.ack_position).min();
        let left = left.count() as u64;

        // Packages that another fetch took and could not deliver are put back as the newest. So the order is enforced
        // only if no other fetch is pending or went unanswered.
        let is_in_order = places.iter().copied().chain(oldest_left).is_sorted();
        if gone == 0 && !is_in_order {
            return broken(
                "the oldest key packages go first",
                &format!("{places:?}, and {oldest_left:?} stays"),
            );
        }

        // Only an empty answer is checked for a loss here. `counted` checks the number of packages at each login.
        if handed == 0 && left > gone {
            let what =
                format!("{left} packages were acknowledged and are nowhere, {gone} may be on their way");
            return broken("an acknowledged key package is there", &what);
        }
        Ok(())
    }
}

fn broken(rule: &'static str, what: &str) -> Result<(), Violation> {
    Err(Violation {
        rule,
        what: what.to_owned(),
    })
}
