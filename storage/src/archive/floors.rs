//! Keeps empty queues and inboxes out of an archive. Only their heads (the highest numbers used) matter, since numbers
//! must not be reused. The archive holds one number for each such kind instead, its [floor](Kind::floor): the highest of
//! those heads and of the floor that the store already had.

use super::{Item, wait_io};
use crate::Store;
use crate::stream::{Kind, Listed, Stream};
use std::collections::BTreeMap;
use std::io;

/// Returns whether a stream is left out of the archive, as an empty queue or inbox is. Its numbers must not be reused,
/// so `floors` collects the highest head of the empty queues, and that of the empty inboxes. The store's own floors
/// (streams of `Kind::FLOOR`) are left out too, since [`items`] writes them.
pub(super) fn absorb(floors: &mut BTreeMap<Stream, u64>, listed: &Listed) -> bool {
    if listed.is_empty
        && let Some(floor) = listed.stream.kind.floor()
    {
        let highest = floors.entry(floor).or_default();
        *highest = listed.head.max(*highest);
        return true;
    }
    listed.stream.kind == Kind::FLOOR
}

/// The archive items that record the [floor](Kind::floor) of queues and of inboxes: the higher of the store's own floor
/// and the one that `absorb` has collected in `floors`. Call it after listing the streams: if a live store removes an
/// empty stream before it is listed, only the store's raised floor covers its numbers.
pub(super) fn items(store: &dyn Store, floors: BTreeMap<Stream, u64>) -> io::Result<Vec<Item<'static>>> {
    let mut items = Vec::new();
    for floor in Kind::TRANSIENT.into_iter().filter_map(Kind::floor) {
        let stored = wait_io(store, |done| store.head(floor, done))?;
        let head = stored.max(floors.get(&floor).copied());
        items.extend(head.map(|head| Item::Head(floor, head)));
    }
    Ok(items)
}

#[cfg(test)]
mod tests {
    use crate::Store;
    use crate::archive::{Loader, Source, dump};
    use crate::contract::{outcomes, part, queue, sample, wait};
    use crate::memory::Memory;
    use crate::stream::Delete;
    use bytes::Bytes;

    #[test]
    fn emptied_queues_add_nothing_to_an_archive_and_keep_their_numbers() {
        let sizes = [(25, false), (250, false), (250, true)].map(|(count, is_erased)| {
            let store = Memory::default();
            let copy = Memory::default();
            let mut bytes = 0;
            for n in 1..=count {
                let appends = vec![sample(queue(n), n.into(), 9)];
                let emptied = part("a", appends, vec![Delete::Range(queue(n), 0..=n.into())]);
                assert_eq!(outcomes(&store, vec![emptied]), [Ok(())]);
            }
            if is_erased {
                store.erase().expect("erases");
            }
            let mut loader = Loader::new(&copy);
            let mut load = |chunk: &[u8]| {
                bytes += chunk.len();
                loader.load(&Bytes::copy_from_slice(chunk))
            };
            dump(&store, Source::Frozen, &mut load).expect("copies");
            assert_eq!(wait(|done| copy.head(queue(count), done)), Ok(Some(count.into())));
            bytes
        });
        assert_eq!(sizes, [sizes[0]; 3]);
    }
}
