//! A node's policy: the settings that decide which clients and requests it accepts. A realm's owner applies its own
//! policy to the clients of all nodes, so the members compare their policies.

use super::report::Report;

/// How many hexadecimal digits are kept of each of a setting's two hashes, that of its name and that of its value.
const DIGITS: usize = 6;

/// The settings that a node applies to all clients of the realms that it owns, whichever node they are connected to.
/// Their names are stored in the database, so later releases must keep them. A name must hold no white space.
#[derive(Clone, Default)]
pub struct Policy {
    /// Whether the node refuses writes. It then owns slots only while no writable member can take them.
    pub is_read_only: bool,
    rules: Vec<Rule>,
    /// Every setting that was added with `Policy::rule` or `Policy::limit`, in the short hashed form that the node
    /// stores in its row for the other members to compare.
    hashes: Vec<HashedSetting>,
}

/// An on/off restriction on clients, and whether this node enforces it. While any member enforces it, a node that does
/// not is refused when it joins the cluster.
#[derive(Clone)]
struct Rule {
    name: String,
    is_enforced: bool,
}

/// A setting in the form in which a node compares its own value with those of the cluster's other members.
#[derive(Clone)]
struct HashedSetting {
    name: String,
    /// The hash of the name, followed by that of the value.
    hashes: String,
}

impl Policy {
    /// Adds a rule. A node that does not enforce it cannot join a cluster in which some member does.
    pub fn rule(&mut self, name: &str, is_enforced: bool) {
        self.rules.push(Rule {
            name: name.into(),
            is_enforced,
        });
        self.limit(name, &is_enforced.to_string());
    }

    /// Adds a setting in which members may differ: a difference is reported, but keeps no node from joining. The value
    /// must not be a secret, because an unsalted hash of it is stored in the database.
    pub fn limit(&mut self, name: &str, value: &str) {
        let [of_name, of_value] = [name, value].map(|text| blake3::hash(text.as_bytes()).to_hex());
        let hashes = [&of_name[..DIGITS], &of_value[..DIGITS]].concat();
        self.hashes.push(HashedSetting {
            name: name.into(),
            hashes,
        });
    }

    pub(super) fn has_rule(&self, name: &str) -> bool {
        self.rules.iter().any(|rule| rule.name == name)
    }

    /// The names of the rules that this node enforces, for [`Report::enforced`].
    pub(super) fn enforced(&self) -> Vec<&str> {
        self.rules
            .iter()
            .filter(|it| it.is_enforced)
            .map(|it| &*it.name)
            .collect()
    }

    /// The hashes of all settings, for [`Report::limits`]. They include the rules, since each rule is also added as a
    /// limit.
    pub(super) fn limits(&self) -> Vec<&str> {
        self.hashes.iter().map(|it| &*it.hashes).collect()
    }

    /// The first rule that the other node enforces and this one does not.
    pub(super) fn laxer_than(&self, other: &Report<'_>) -> Option<&str> {
        let mut waived = self.rules.iter().filter(|it| !it.is_enforced).map(|it| &*it.name);
        waived.find(|name| other.enforced.contains(name))
    }

    /// The settings that both nodes have, with different values.
    pub(super) fn differences(&self, other: &Report<'_>) -> impl Iterator<Item = &str> {
        let differs = |ours: &str| {
            let mut theirs = other.limits.iter();
            !other.limits.contains(&ours) && theirs.any(|it| it.starts_with(&ours[..DIGITS]))
        };
        self.hashes
            .iter()
            .filter(move |it| differs(&it.hashes))
            .map(|it| &*it.name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(policy: &Policy) -> Report<'_> {
        Report {
            enforced: policy.enforced(),
            limits: policy.limits(),
            ..Report::default()
        }
    }

    #[test]
    fn only_the_laxer_side_is_refused_and_both_see_every_difference() {
        let [mut lax, mut strict] = [false, true].map(|is_strict| {
            let mut policy = Policy::default();
            policy.rule("RULE", is_strict);
            policy.limit("SAME", "1");
            policy.limit("QUOTA", if is_strict { "1" } else { "2" });
            policy
        });
        strict.rule("ONLY_STRICT", true);
        lax.rule("ONLY_LAX", false);
        assert_eq!(lax.laxer_than(&report(&strict)), Some("RULE"));
        assert_eq!(strict.laxer_than(&report(&lax)), None);
        assert_eq!(lax.laxer_than(&report(&lax)), None);
        for (ours, theirs) in [(&lax, &strict), (&strict, &lax)] {
            assert_eq!(
                Vec::from_iter(ours.differences(&report(theirs))),
                ["RULE", "QUOTA"]
            );
        }
    }
}
