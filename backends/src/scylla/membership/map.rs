//! The map as it is stored, and its encoding.

use bytes::{Buf, BufMut};
use drover_storage::Generation;
use drover_storage::cluster::{Map, Member, NodeId, SLOTS, Slot, Tenure};
use std::collections::BTreeSet;
use std::sync::Arc;

/// The first byte of the encoding.
const FORMAT: u8 = 1;
/// The byte that marks a slot without an owner in the encoding, in place of the owner's index.
const FREE: u8 = u8::MAX;

/// The [`Map`] of members and slots, together with the stored state that the shards do not need: the requests to drain
/// or balance, and the floor for write timestamps.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct StoredMap {
    pub(super) map: Arc<Map>,
    /// Members that give up all their slots and get no others.
    pub(super) draining: BTreeSet<NodeId>,
    /// Whether an operator has asked for a balance. Slots with connections then move quickly too, until every member
    /// has its share.
    pub(super) is_balancing: bool,
    /// The bound above which the write timestamps of every slot's owner must lie. No former owner of any slot can have
    /// used a higher timestamp.
    pub(super) floor: i64,
}

impl StoredMap {
    /// The map of a keyspace that no node has joined. This map is never stored. All its slots are free and have
    /// [`Generation::FIRST`], the generation of any data that was written before the first join.
    pub(super) fn initial(floor: i64) -> Self {
        let free = Tenure {
            node: None,
            generation: Generation::FIRST,
        };
        Self {
            map: Arc::new(Map {
                version: Generation::FIRST.0,
                members: Vec::new(),
                slots: Box::new([free; SLOTS]),
            }),
            draining: BTreeSet::new(),
            is_balancing: false,
            floor,
        }
    }

    pub(super) fn version(&self) -> u64 {
        self.map.version
    }

    /// The value of the column `map_version` that a change of this map is conditional on. `None` for the initial map,
    /// which is not stored.
    pub(super) fn stored_version(&self) -> Option<i64> {
        (self.version() > Generation::FIRST.0).then_some(self.version() as i64)
    }

    /// A copy with the next version, to be changed and written.
    pub(super) fn successor(&self) -> Self {
        let mut next = self.clone();
        Arc::make_mut(&mut next.map).version += 1;
        next
    }

    pub(super) fn ids(&self) -> impl Iterator<Item = NodeId> {
        self.map.members.iter().map(|member| member.id)
    }

    pub(super) fn has(&self, node: NodeId) -> bool {
        self.ids().any(|id| id == node)
    }

    /// The members that may be given slots: those that have a weight above 0 and are not draining.
    pub(super) fn takers(&self) -> impl Iterator<Item = NodeId> {
        let members = self.map.members.iter();
        members.filter(|it| self.weight(it) > 0).map(|it| it.id)
    }

    /// A member's weight; 0 while it drains.
    pub(super) fn weight(&self, member: &Member) -> u8 {
        if self.draining.contains(&member.id) {
            0
        } else {
            member.weight
        }
    }

    pub(crate) fn assignment(&self, slot: Slot) -> Tenure {
        self.map.slots[slot.index()]
    }

    /// The slots of a node, or the free ones, ascending.
    pub(super) fn slots_of(&self, node: Option<NodeId>) -> Vec<Slot> {
        Slot::all()
            .filter(|slot| self.assignment(*slot).node == node)
            .collect()
    }

    /// Gives the slot to `node`, or frees it. This starts a new generation of the slot, even if its owner stays the
    /// same.
    pub(super) fn give(&mut self, slot: Slot, node: Option<NodeId>) {
        let generation = Generation(self.version());
        Arc::make_mut(&mut self.map).slots[slot.index()] = Tenure { node, generation };
    }

    pub(super) fn add(&mut self, member: Member) {
        Arc::make_mut(&mut self.map).members.push(member);
    }

    pub(super) fn set_weight(&mut self, node: NodeId, weight: u8) {
        for member in &mut Arc::make_mut(&mut self.map).members {
            if member.id == node {
                member.weight = weight;
            }
        }
    }

    /// Removes a fenced member and frees its slots. `ceiling` is the highest write timestamp that it can have used, and
    /// the map's `floor` rises to that.
    pub(super) fn remove(&mut self, node: NodeId, ceiling: i64) {
        for slot in self.slots_of(Some(node)) {
            self.give(slot, None);
        }
        Arc::make_mut(&mut self.map).members.retain(|it| it.id != node);
        self.draining.remove(&node);
        self.floor = self.floor.max(ceiling);
    }

    /// Encodes everything but the version, which has a column of its own. Numbers are big-endian.
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut out = vec![FORMAT, self.is_balancing.into()];
        out.put_i64(self.floor);

        out.put_u8(self.map.members.len() as u8);
        for member in &self.map.members {
            let address = member.address.map_or(String::new(), |it| it.to_string());
            out.put_u64(member.id.0);
            out.extend([
                member.weight,
                self.draining.contains(&member.id).into(),
                address.len() as u8,
            ]);
            out.extend(address.bytes());
        }

        for assignment in self.map.slots.iter() {
            let index = self.ids().position(|id| Some(id) == assignment.node);
            out.put_u8(index.map_or(FREE, |index| index as u8));
            out.put_u64(assignment.generation.0);
        }
        out
    }

    /// The inverse of [`Self::encode`]. `None` if the bytes are damaged or of another format.
    pub(super) fn decode(version: u64, mut bytes: &[u8]) -> Option<Self> {
        let [FORMAT, is_balancing] = bytes.try_get_u16().ok()?.to_be_bytes() else {
            return None;
        };
        let timestamp_floor = bytes.try_get_i64().ok()?;
        let mut stored = Self::initial(timestamp_floor);
        stored.is_balancing = is_balancing != 0;
        let map = Arc::make_mut(&mut stored.map);
        map.version = version;

        for _ in 0..bytes.try_get_u8().ok()? {
            let id = NodeId(bytes.try_get_u64().ok()?);
            let (&[weight, is_draining, length], rest) = bytes.split_first_chunk()?;
            let (address, rest) = rest.split_at_checked(length.into())?;
            bytes = rest;
            let address = match str::from_utf8(address).ok()? {
                "" => None,
                text => Some(text.parse().ok()?),
            };
            map.members.push(Member { id, address, weight });
            if is_draining != 0 {
                stored.draining.insert(id);
            }
        }

        for assignment in map.slots.iter_mut() {
            assignment.node = match bytes.try_get_u8().ok()? {
                FREE => None,
                index => Some(map.members.get(usize::from(index))?.id),
            };
            assignment.generation = Generation(bytes.try_get_u64().ok()?);
        }
        bytes.is_empty().then_some(stored)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_map_survives_its_encoding_and_a_damaged_one_is_refused() {
        let mut map = StoredMap::initial(7).successor();
        for (id, address) in [(1, ""), (u64::MAX, "192.0.2.1:7800"), (3, "[2001:db8::1]:1")] {
            map.add(Member {
                id: NodeId(id),
                address: address.parse().ok(),
                weight: id as u8,
            });
        }
        map.give(Slot::FIRST, Some(NodeId(3)));
        map.draining.insert(NodeId(3));
        map.is_balancing = true;
        let bytes = map.encode();
        assert_eq!(StoredMap::decode(2, &bytes), Some(map));
        for length in (0..100).chain([bytes.len() - 1]) {
            assert_eq!(StoredMap::decode(2, &bytes[..length]), None);
        }
        assert_eq!(StoredMap::decode(2, &[&[FORMAT + 1], &bytes[1..]].concat()), None);
    }
}
