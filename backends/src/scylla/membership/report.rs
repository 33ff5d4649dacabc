//! What a node says about itself with each beat: its links, its weight and its policy.
//!
//! A report is some lines in the row's `settings`, each a lower-case name and its words. Every release skips the lines
//! and words that it does not know, so this needs no new column. A node of release 588bd21a makes no report.

use drover_storage::cluster::NodeId;

const READ_ONLY: &str = "read_only";
const CUT_OFF: &str = "cut_off";

/// What a node says about itself with each beat.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Report<'a> {
    /// The members that the node has dialled with success.
    pub(super) links: Vec<NodeId>,
    /// The node's configured weight. It stays the same while the node gives up its slots because it is cut off or
    /// read-only, whereas the node's weight in the cluster's map is then 0.
    pub(super) weight: u8,
    pub(super) is_read_only: bool,
    pub(super) is_cut_off: bool,
    /// The names of the rules that the node enforces.
    pub(super) enforced: Vec<&'a str>,
    /// One string for each rule and each limit of the node's `Policy`: a short hash of the setting's name, followed by
    /// a short hash of its value.
    pub(super) limits: Vec<&'a str>,
}

impl<'a> Report<'a> {
    pub(super) fn encode(&self) -> String {
        let links = Vec::from_iter(self.links.iter().map(NodeId::to_string)).join(" ");
        let mut flags = Vec::new();
        if self.is_read_only {
            flags.push(READ_ONLY);
        }
        if self.is_cut_off {
            flags.push(CUT_OFF);
        }

        let flags = flags.join(" ");
        let enforced = self.enforced.join(" ");
        let limits = self.limits.join(" ");
        let weight = self.weight;
        format!("weight {weight}\nlinks {links}\nflags {flags}\nenforced {enforced}\nlimits {limits}\n")
    }

    /// Finds the report in a row's `settings`. `None` if they hold none.
    pub(super) fn decode(settings: &'a str) -> Option<Self> {
        let words = |name: &str| {
            let line = settings
                .lines()
                .find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
            line.unwrap_or_default().split_whitespace()
        };
        let links = words("links").filter_map(|id| u64::from_str_radix(id, 16).ok());
        Some(Self {
            weight: words("weight").next()?.parse().ok()?,
            links: links.map(NodeId).collect(),
            is_read_only: words("flags").any(|flag| flag == READ_ONLY),
            is_cut_off: words("flags").any(|flag| flag == CUT_OFF),
            enforced: words("enforced").collect(),
            limits: words("limits").collect(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_is_found_among_other_lines() {
        let full = Report {
            links: vec![NodeId(1), NodeId(u64::MAX)],
            weight: 100,
            is_read_only: true,
            is_cut_off: true,
            enforced: vec!["A", "B"],
            limits: vec!["0123456789ab"],
        };
        for report in [full, Report::default()] {
            let settings = format!("SECRET 00 11\nlinks_later 2\n{}", report.encode());
            assert_eq!(Report::decode(&settings), Some(report));
        }
        assert_eq!(Report::decode("SECRET 00 11\n"), None);
    }
}
