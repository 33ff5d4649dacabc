//! Which member should own how many slots, and which slots move where. Nothing here does I/O.

use super::map::StoredMap;
use drover_storage::cluster::{NodeId, SLOTS, Slot, SlotSet};
use std::cmp::Reverse;

/// Divides all slots in proportion to `weights`, and returns the number for each weight. Slots that rounding leaves
/// over go to the largest remainders, and among equal remainders to the first.
fn shares(weights: &[usize]) -> Vec<usize> {
    let total: usize = weights.iter().sum();
    if total == 0 {
        return vec![0; weights.len()];
    }

    let mut shares: Vec<_> = weights.iter().map(|weight| weight * SLOTS / total).collect();
    let mut order: Vec<_> = (0..weights.len()).collect();
    order.sort_by_key(|at| Reverse(weights[*at] * SLOTS % total));
    let left_over = SLOTS - shares.iter().sum::<usize>();
    for at in &order[..left_over] {
        shares[*at] += 1;
    }
    shares
}

/// How many slots each member has less than its share; negative if it has more.
fn deficits(map: &StoredMap) -> Vec<(NodeId, isize)> {
    let weights: Vec<_> = map.map.members.iter().map(|it| map.weight(it).into()).collect();
    let deficit = |(id, share): (NodeId, usize)| (id, share as isize - map.slots_of(Some(id)).len() as isize);
    map.ids().zip(shares(&weights)).map(deficit).collect()
}

/// The members that may be given slots and are `eligible`, each with the number of slots that it lacks for its share.
fn targets(map: &StoredMap, eligible: impl Fn(NodeId) -> bool) -> Vec<(NodeId, isize)> {
    let mut deficits = deficits(map);
    deficits.retain(|(id, _)| map.takers().any(|taker| taker == *id) && eligible(*id));
    deficits
}

/// Whether every member has exactly its share.
pub(super) fn is_even(map: &StoredMap) -> bool {
    deficits(map).iter().all(|(_, deficit)| *deficit == 0)
}

/// Gives each free slot to the `eligible` member that is furthest below its share. Without an eligible member that
/// takes slots, they stay free.
pub(super) fn spread(map: &mut StoredMap, eligible: impl Fn(NodeId) -> bool) {
    let free = map.slots_of(None);
    if free.is_empty() {
        return;
    }

    let mut targets = targets(map, eligible);
    for slot in free {
        if let Some((id, deficit)) = targets.iter_mut().min_by_key(|(_, deficit)| Reverse(*deficit)) {
            map.give(slot, Some(*id));
            *deficit -= 1;
        }
    }
}

/// How many slots `me` should give to the members that it `reaches`.
pub(super) fn surplus(map: &StoredMap, me: NodeId, reaches: impl Fn(NodeId) -> bool) -> usize {
    let targets = targets(map, |id| id != me && reaches(id));
    let own = deficits(map).into_iter().find(|(id, _)| *id == me);
    let surplus = own.map_or(0, |(_, deficit)| (-deficit).max(0));

    // Normally `me` gives away only as many slots as the reachable members lack for their shares. If it is draining or
    // has weight 0, it gives away all its slots, provided that some member can receive them.
    let is_taker = map.takers().any(|id| id == me);
    let room = if !is_taker && !targets.is_empty() {
        surplus
    } else {
        targets.iter().map(|(_, deficit)| *deficit.max(&0)).sum()
    };
    surplus.min(room) as usize
}

/// Chooses at most `count` slots of `me` to give away, leaving out those in `spared`. Idle slots come first, then at
/// most `busy_max` of those in `busy`. Among both, high numbers go first, so that [`Slot::FIRST`], whose owner does the
/// work that only one node may do, moves as seldom as possible.
pub(super) fn choose(
    map: &StoredMap,
    me: NodeId,
    count: usize,
    busy: &SlotSet,
    busy_max: usize,
    spared: &SlotSet,
) -> Vec<Slot> {
    let own = map.slots_of(Some(me)).into_iter().rev();
    let own = own.filter(|slot| !spared.contains(*slot));
    let (busy, idle): (Vec<_>, Vec<_>) = own.partition(|slot| busy.contains(*slot));
    idle.into_iter()
        .chain(busy.into_iter().take(busy_max))
        .take(count)
        .collect()
}

/// Gives the slots that `me` has stopped serving to members that it `reaches`. A slot returns to `me` if none of those
/// takes slots any more, or if `me` is furthest below its share. Every stopped slot gets a new generation, also one
/// that returns.
pub(super) fn hand_over(map: &mut StoredMap, me: NodeId, stopped: &[Slot], reaches: impl Fn(NodeId) -> bool) {
    for slot in stopped {
        map.give(*slot, None);
    }
    spread(map, |id| id == me || reaches(id));

    for slot in stopped {
        if map.assignment(*slot).node.is_none() {
            map.give(*slot, Some(me));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use drover_storage::cluster::{MEMBERS_MAX, Member};
    use fastrand::Rng;

    fn join(map: &mut StoredMap, id: u64, weight: u8) {
        map.add(Member {
            id: NodeId(id),
            address: None,
            weight,
        });
        spread(map, |_| true);
    }

    /// Lets the members hand over, in random order, until none wants to. Returns the slots that moved.
    fn settle(map: &mut StoredMap, rng: &mut Rng, busy: &SlotSet, busy_max: usize) -> Vec<Slot> {
        let mut moved = Vec::new();
        loop {
            let (before, mut ids) = (moved.len(), map.ids().collect::<Vec<_>>());
            rng.shuffle(&mut ids);
            for me in ids {
                let slots = choose(
                    map,
                    me,
                    surplus(map, me, |_| true),
                    busy,
                    busy_max,
                    &SlotSet::default(),
                );
                *map = map.successor();
                hand_over(map, me, &slots, |_| true);
                assert!(slots.iter().all(|slot| map.assignment(*slot).node != Some(me)));
                moved.extend(slots);
            }
            if moved.len() == before {
                return moved;
            }
        }
    }

    #[test]
    fn shares_cover_all_slots_and_follow_the_weights_within_one() {
        for seed in 0..500 {
            let mut rng = Rng::with_seed(seed);
            let mut weights: Vec<_> = (0..rng.usize(..MEMBERS_MAX)).map(|_| rng.usize(..=100)).collect();
            weights.push(1);
            let (shares, total) = (shares(&weights), weights.iter().sum::<usize>());
            assert_eq!(shares.iter().sum::<usize>(), SLOTS);
            for (share, weight) in shares.iter().zip(&weights) {
                assert!((share * total).abs_diff(weight * SLOTS) < total, "seed {seed}");
            }
        }
    }

    #[test]
    fn after_any_change_of_members_the_shares_become_even_by_the_fewest_moves() {
        for seed in 0..10 {
            let (mut rng, mut map) = (Rng::with_seed(seed), StoredMap::initial(0));
            join(&mut map, 0, 1);
            for id in 1..10 {
                map = map.successor();
                let other = map.ids().nth(rng.usize(1..4));
                match (rng.u8(..4), other) {
                    (0, Some(other)) => map.remove(other, 0),
                    (1, Some(other)) => drop(map.draining.insert(other)),
                    _ => join(&mut map, id, [0, 1, 1, 3, 100][rng.usize(..5)]),
                }
                spread(&mut map, |_| true);
                let (before, mut busy) = (map.clone(), SlotSet::default());
                busy.extend(Slot::all().filter(|_| rng.bool()));
                let lacking: isize = deficits(&map).iter().map(|it| it.1.max(0)).sum();
                let mut moved = settle(&mut map, &mut rng, &busy, 0);
                assert!(!moved.iter().any(|slot| busy.contains(*slot)), "seed {seed}");
                moved.extend(settle(&mut map, &mut rng, &busy, 200));
                assert!(is_even(&map) && moved.len() == lacking as usize, "seed {seed}");
                let is_renewed =
                    |slot: &Slot| map.assignment(*slot).generation > before.assignment(*slot).generation;
                assert!(moved.iter().all(is_renewed), "seed {seed}");
                assert_eq!(Slot::all().filter(is_renewed).count(), moved.len(), "seed {seed}");
            }
        }
    }

    #[test]
    fn slots_go_only_to_reachable_members_and_otherwise_return_under_a_new_generation() {
        let (mut map, me) = (StoredMap::initial(0), NodeId(0));
        (0..4).for_each(|id| join(&mut map, id, (id < 3).into()));
        let only = |id: u64| move |other: NodeId| other.0 == id;
        assert_eq!([1, 3, 9].map(|id| surplus(&map, me, only(id))), [341, 0, 0]);
        map.draining.insert(me);
        assert_eq!([1, 3].map(|id| surplus(&map, me, only(id))), [SLOTS, 0]);
        for (reached, owner) in [(3, 0), (2, 2)] {
            map = map.successor();
            hand_over(&mut map, me, &[Slot::FIRST], only(reached));
            let assignment = map.assignment(Slot::FIRST);
            assert_eq!(
                (assignment.node, assignment.generation.0),
                (Some(NodeId(owner)), map.version())
            );
        }
    }
}
