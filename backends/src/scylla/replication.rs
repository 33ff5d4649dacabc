//! How many replicas a keyspace has, and how many it needs.

use std::collections::BTreeMap;

/// Replicas per datacenter: `3` for all of them, or `east:3,west:3`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Replication(pub(crate) Vec<(String, usize)>);

/// The name under which a number of replicas applies to every datacenter.
const EVERY_DATACENTER: &str = "replication_factor";

impl std::str::FromStr for Replication {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let factor = |item: &str| {
            let (name, count) = item.trim().split_once(':').unwrap_or((EVERY_DATACENTER, text));
            let is_name = !name.is_empty()
                && name
                    .chars()
                    .all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c));
            let count: usize = count.trim().parse().ok()?;
            (is_name && count > 0).then(|| (name.to_owned(), count))
        };

        let factors: Option<_> = text.split(',').map(factor).collect();
        factors
            .map(Self)
            .ok_or_else(|| "must be a number of replicas, or a list such as east:3,west:3".to_owned())
    }
}

impl Replication {
    /// The fewest replicas in any datacenter that has some.
    pub fn weakest(&self) -> usize {
        self.0
            .iter()
            .map(|(_, count)| *count)
            .filter(|count| *count > 0)
            .min()
            .unwrap_or(0)
    }

    pub(crate) fn uniform(count: usize) -> Self {
        Self(vec![(EVERY_DATACENTER.to_owned(), count)])
    }

    /// This replication with each datacenter named. `ALTER KEYSPACE` does not apply a `replication_factor`, which names
    /// no datacenter, to datacenters that already have replicas.
    pub(crate) fn named(self, datacenters: &[&str]) -> Self {
        match &self.0[..] {
            [(name, count)] if name == EVERY_DATACENTER => Self(
                datacenters
                    .iter()
                    .map(|name| ((*name).to_owned(), *count))
                    .collect(),
            ),
            _ => self,
        }
    }

    /// The replication that an existing keyspace must be raised to, or `None` if its present one, `self`, suffices. The
    /// keyspace needs at least `wanted`, and at least `min` replicas in the `local` datacenter and in each one that has
    /// any.
    pub(crate) fn required_increase(
        &self,
        wanted: Option<&Self>,
        min: usize,
        local: Option<&str>,
    ) -> Option<Self> {
        let found: BTreeMap<_, _> = self.0.iter().filter(|(_, count)| *count > 0).cloned().collect();
        let in_use: Vec<_> = found.keys().map(String::as_str).chain(local).collect();

        let mut required_increase = found.clone();
        for demand in wanted.cloned().into_iter().chain([Self::uniform(min)]) {
            for (name, count) in demand.named(&in_use).0 {
                let replicas = required_increase.entry(name).or_default();
                *replicas = count.max(min).max(*replicas);
            }
        }

        (required_increase != found).then(|| Self(required_increase.into_iter().collect()))
    }

    /// This replication with one more replica in the first datacenter that has fewer than in `goal`. On tablets, ScyllaDB
    /// refuses an `ALTER KEYSPACE` that adds more in all, or that leaves out a datacenter with replicas.
    pub(crate) fn step_towards(&self, goal: &Self) -> Self {
        let mut step: BTreeMap<_, _> = self.0.iter().filter(|(_, count)| *count > 0).cloned().collect();
        for (name, wanted) in &goal.0 {
            let present = step.get(name).copied().unwrap_or(0);
            if present < *wanted {
                step.insert(name.clone(), present + 1);
                break;
            }
        }
        Self(step.into_iter().collect())
    }

    /// The option of `CREATE KEYSPACE` or `ALTER KEYSPACE` that sets this replication.
    pub(crate) fn cql(&self) -> String {
        let factors: Vec<_> = self
            .0
            .iter()
            .map(|(name, count)| format!("'{name}': {count}"))
            .collect();
        format!(
            "replication = {{'class': 'NetworkTopologyStrategy', {}}}",
            factors.join(", ")
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_datacenter_is_raised_on_its_own_and_none_is_lowered() {
        let parsed = |text: &str| text.parse::<Replication>().ok();
        for (found, wanted, min, required_increase) in [
            ("east:3", "3", 3, ""),
            ("east:1", "", 3, "east:3"),
            ("east:3", "east:3,west:2", 1, "east:3,west:2"),
            ("east:5,west:1", "3", 1, "east:5,west:3"),
            ("west:3", "", 1, "east:1,west:3"),
        ] {
            let found = parsed(found).expect("valid");
            assert_eq!(
                found.required_increase(parsed(wanted).as_ref(), min, Some("east")),
                parsed(required_increase)
            );
        }
    }

    #[test]
    fn a_step_adds_one_replica_in_one_datacenter_and_keeps_the_others() {
        let parsed = |text: &str| text.parse::<Replication>().expect("valid");
        for (found, goal, step) in [
            ("east:1", "east:3", "east:2"),
            ("east:2", "east:3", "east:3"),
            ("east:1,west:1", "east:3,west:3", "east:2,west:1"),
            ("east:3,west:1", "east:3,west:3", "east:3,west:2"),
            ("east:1", "east:3,west:3", "east:2"),
            ("west:3", "east:3,west:3", "east:1,west:3"),
        ] {
            assert_eq!(parsed(found).step_towards(&parsed(goal)), parsed(step));
        }
    }

    #[test]
    fn replication_is_a_number_or_a_list_of_datacenters() {
        assert_eq!("3".parse(), Ok(Replication::uniform(3)));
        let two: Replication = "east:3, eu-west:2".parse().expect("valid");
        assert_eq!(two.weakest(), 2);
        assert!(two.cql().ends_with("'east': 3, 'eu-west': 2}"));
        for bad in ["", "0", "3,3", "east", ":3", "east:0", "a'b:3"] {
            assert!(bad.parse::<Replication>().is_err(), "{bad}");
        }
    }
}
