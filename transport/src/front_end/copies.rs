//! Lets all recipients of a message share one copy of it.
//!
//! A message is copied if its recipient needs another framing, or if it may wait for long, since it would otherwise keep
//! alive the whole buffer that it was read into.

use super::framing::{messages, payload};
use bytes::Bytes;
use drover_wire::quic::put_frame;
use hashbrown::HashMap;
use std::ptr;

/// The form that the copy of a single message has.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Form {
    /// The same bytes as the original.
    Verbatim,
    /// A datagram of the WebTransport session with this index.
    SessionDatagram(u64),
}

#[derive(PartialEq, Eq, Hash)]
struct Key {
    address: usize,
    len: usize,
    form: Form,
}

struct Entry {
    _original: Bytes,
    copy: Bytes,
}

/// The copies that were made since the shard last wrote its output.
///
/// All recipients are given the same buffer, so originals are compared by their address. They are kept alive, so that
/// no other message can get that address.
#[derive(Default)]
pub(crate) struct SharedCopies {
    entries: HashMap<Key, Entry>,
    /// The last result of [`Self::stream_chunk`]. Recipients of the same messages are written one after another, so
    /// one is enough.
    chunk: Bytes,
    /// The runs that `chunk` was made from.
    chunk_runs: Vec<Bytes>,
}

impl SharedCopies {
    /// The copy of `original` in this form. Only its first recipient calls `make`.
    pub(crate) fn get(&mut self, original: &Bytes, form: Form, make: impl FnOnce() -> Bytes) -> Bytes {
        let key = Key {
            address: original.as_ptr().addr(),
            len: original.len(),
            form,
        };
        let entry = self.entries.entry(key).or_insert_with(|| Entry {
            _original: original.clone(),
            copy: make(),
        });
        entry.copy.clone()
    }

    /// A copy of `original` with the same bytes.
    pub(crate) fn verbatim(&mut self, original: &Bytes) -> Bytes {
        self.get(original, Form::Verbatim, || Bytes::copy_from_slice(original))
    }

    /// The messages of `runs` in one buffer, in the framing of Weald's QUIC streams.
    pub(crate) fn stream_chunk<'a>(&mut self, runs: impl Iterator<Item = &'a Bytes> + Clone) -> Bytes {
        let place = |run: &Bytes| ptr::from_ref(&run[..]);
        let is_known = runs.clone().map(place).eq(self.chunk_runs.iter().map(place));
        if !is_known {
            let mut chunk = Vec::with_capacity(runs.clone().map(Bytes::len).sum());
            for message in runs.clone().flat_map(|run| messages(run)) {
                put_frame(payload(message), &mut chunk);
            }

            self.chunk = chunk.into();
            self.chunk_runs.clear();
            self.chunk_runs.extend(runs.cloned());
        }
        self.chunk.clone()
    }

    /// Forgets the copies, and releases their originals.
    pub(crate) fn clear(&mut self) {
        self.entries.clear();
        self.chunk = Bytes::new();
        self.chunk_runs.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use drover_engine::core::Inbound;

    #[test]
    fn recipients_share_a_copy_even_if_other_messages_come_between() {
        let mut copies = SharedCopies::default();
        let first = Bytes::from(vec![1; 100]);
        let second = Bytes::from(vec![2; 100]);

        let copy = copies.verbatim(&first);
        assert_eq!(copies.verbatim(&second), second);
        assert_eq!(copies.verbatim(&first).as_ptr(), copy.as_ptr());
        assert_ne!(copy.as_ptr(), first.as_ptr());
    }

    #[test]
    fn another_form_or_a_part_of_the_original_gets_a_copy_of_its_own() {
        let mut copies = SharedCopies::default();
        let original = Bytes::from(vec![1; 100]);
        copies.verbatim(&original);

        assert_eq!(copies.verbatim(&original.slice(..7)), [1; 7][..]);
        for index in [0, 1] {
            let copy = Bytes::from(vec![index]);
            let form = Form::SessionDatagram(index.into());
            assert_eq!(copies.get(&original, form, || copy.clone()), copy);
        }
    }

    #[test]
    fn the_same_runs_are_framed_once_and_any_others_anew() {
        let payloads = [vec![1; 5], vec![2; 300], vec![3; 20_000], vec![4; 300]];
        let runs = payloads
            .clone()
            .map(|payload| Inbound::from(Bytes::from(payload)).into_framed().0);
        let framed = |places: &[usize]| {
            let mut chunk = Vec::new();
            for place in places {
                put_frame(&payloads[*place], &mut chunk);
            }
            chunk
        };

        let mut copies = SharedCopies::default();
        for places in [&[0, 1, 2][..], &[0, 3, 2], &[0, 3], &[]] {
            let chosen = places.iter().map(|place| &runs[*place]);
            let chunk = copies.stream_chunk(chosen.clone());
            assert!(chunk == framed(places), "{places:?}");
            assert_eq!(copies.stream_chunk(chosen).as_ptr(), chunk.as_ptr());
        }

        let long_run = Bytes::from(runs.concat());
        assert!(copies.stream_chunk([&long_run].into_iter()) == framed(&[0, 1, 2, 3]));
        assert!(copies.stream_chunk([&long_run.slice(..7)].into_iter()) == framed(&[0]));
    }

    #[test]
    fn clearing_releases_the_original() {
        let mut copies = SharedCopies::default();
        let (original, _) = Inbound::from(Bytes::from(vec![1; 100])).into_framed();
        let _copy = copies.verbatim(&original);
        let _chunk = copies.stream_chunk([&original].into_iter());
        assert!(!original.is_unique());

        copies.clear();
        assert!(original.is_unique());
    }
}
