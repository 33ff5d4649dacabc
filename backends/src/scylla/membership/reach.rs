//! Which members have links to each other, according to the lists that they store with their beats. Nothing here does
//! I/O.
//!
//! The *core* is a set of members that all have links to each other, in both directions, and of which at least one
//! takes slots. It must be a majority, unless its members already hold all slots that have an owner. Nodes that read
//! the same rows find the same core. Safety does not depend on their agreeing, since only its owner moves a slot.

use drover_storage::cluster::NodeId;
use std::cmp::Reverse;

/// A member that has renewed its row recently, as an input to the search for the members that all reach each other.
pub(super) struct Peer<'a> {
    pub(super) id: NodeId,
    /// The members that this one has links to. `None` if it makes no report, and it then counts as having all links.
    pub(super) links: Option<&'a [NodeId]>,
    /// Whether the member wants slots: its configured weight is above 0, and it is not draining.
    pub(super) is_taker: bool,
    pub(super) slots: usize,
}

impl Peer<'_> {
    fn reaches(&self, other: &Self) -> bool {
        self.id == other.id || self.links.is_none_or(|links| links.contains(&other.id))
    }
}

/// Which members may get slots, as far as their links decide that.
#[derive(Default)]
pub(super) struct Reach {
    pub(super) has_core: bool,
    /// The members that may get slots. They are those of the core, a set of members that all have links to each other
    /// and that are a majority or hold all owned slots. If no such set exists, they are the members to which all others
    /// have a link.
    pub(super) reached: Vec<NodeId>,
}

impl Reach {
    /// Searches `peers` for the core: the largest set that is fully linked, and is a majority or holds all `owned`
    /// slots. `peers` are in the order in which they joined. `owned` counts the slots of all members, silent ones too.
    pub(super) fn of(peers: &[Peer<'_>], owned: usize) -> Self {
        let links_of = |a: &Peer<'_>| Vec::from_iter(peers.iter().map(|b| a.reaches(b) && b.reaches(a)));
        let linked = Vec::from_iter(peers.iter().map(links_of));

        // Members that sort first are the first to be admitted to the core, and those left out give up their slots. The
        // member with fewer missing links comes first. On a tie it is one that reports no links (an older release,
        // which would not give up its slots), then the one with more slots, and then, as the sort is stable, the one
        // that joined earlier.
        let mut order = Vec::from_iter(0..peers.len());
        order.sort_by_cached_key(|at| {
            let missing = linked[*at].iter().filter(|is_linked| !**is_linked).count();
            (missing, peers[*at].links.is_some(), Reverse(peers[*at].slots))
        });

        // Finding the largest fully linked set takes exponential time. Growing a set greedily from each member that
        // wants slots misses it only in rare patterns of many broken links.
        let grow = |first: &usize| {
            let mut set = vec![*first];
            for at in &order {
                if at != first && set.iter().all(|other| linked[*at][*other]) {
                    set.push(*at);
                }
            }
            set
        };
        let is_large_enough = |set: &Vec<usize>| {
            2 * set.len() > peers.len() || set.iter().map(|at| peers[*at].slots).sum::<usize>() == owned
        };
        let sets = order.iter().filter(|at| peers[**at].is_taker).map(grow);
        // Of equally large sets the first must win, and `max_by_key` would return the last.
        let core = sets.filter(is_large_enough).min_by_key(|set| Reverse(set.len()));

        let is_reached = |(at, peer): &(usize, &Peer<'_>)| match &core {
            Some(core) => core.contains(at),
            // Without a core, slots should go to members to which every other node can forward its clients.
            None => peers.iter().all(|other| other.reaches(peer)),
        };
        Self {
            has_core: core.is_some(),
            reached: Vec::from_iter(
                peers
                    .iter()
                    .enumerate()
                    .filter(is_reached)
                    .map(|(_, peer)| peer.id),
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Members 0, 1, … with these slots. `cuts` lists who cannot dial whom: "01" is 0 to 1.
    fn reach(slots: &[usize], cuts: &str, adjust: impl Fn(&mut [Peer<'_>])) -> (bool, Vec<u64>) {
        let ids = 0..slots.len() as u64;
        let links = |a| {
            Vec::from_iter(
                ids.clone()
                    .filter(|b| !cuts.contains(&format!("{a}{b}")))
                    .map(NodeId),
            )
        };
        let links = Vec::from_iter(ids.clone().map(links));
        let mut peers = Vec::from_iter(ids.map(|id| Peer {
            id: NodeId(id),
            links: Some(&links[id as usize]),
            is_taker: true,
            slots: slots[id as usize],
        }));
        adjust(&mut peers);
        let reach = Reach::of(&peers, slots.iter().sum());
        (reach.has_core, reach.reached.iter().map(|id| id.0).collect())
    }

    #[test]
    fn the_core_is_a_majority_with_all_its_links_or_has_every_slot() {
        for (slots, cuts, has_core, reached) in [
            (&[1, 1, 1][..], "", true, &[0, 1, 2][..]),
            (&[1, 1, 1], "01 02 10 20", true, &[1, 2]),
            (&[1, 1, 1], "10 20", true, &[1, 2]),
            (&[1, 1, 1], "01 02", true, &[1, 2]),
            (&[1, 1, 1], "01", true, &[0, 2]),
            (&[1, 2, 1], "01 10", true, &[1, 2]),
            (&[1, 1, 1, 1, 1], "01 12 23 34", true, &[0, 2, 4]),
            (&[1, 1, 1], "01 02 10 12 20 21", false, &[]),
            (&[1, 1, 1, 1], "02 03 12 13 20 21 30 31", false, &[]),
            (&[1, 1], "01", false, &[0]),
            (&[2, 0], "01", true, &[0]),
        ] {
            let expected = (has_core, reached.to_vec());
            assert_eq!(reach(slots, cuts, |_| ()), expected, "{slots:?} without {cuts}");
        }
    }

    #[test]
    fn the_core_has_a_taker_and_keeps_a_member_that_cannot_stand_back() {
        let forwarders = |peers: &mut [Peer<'_>]| peers[1..].iter_mut().for_each(|it| it.is_taker = false);
        assert_eq!(reach(&[1, 0, 0], "10 20", forwarders), (true, vec![0]));
        assert_eq!(
            reach(&[1, 1, 1], "01", |peers| peers[1].links = None),
            (true, vec![1, 2])
        );
    }
}
