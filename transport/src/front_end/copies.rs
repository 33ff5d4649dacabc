//! Lets all recipients of a message share one copy of it.
//!
//! A message is copied if its recipient needs another framing, or if it may wait for long, since it would otherwise keep
//! alive the whole buffer that it was read into.

use bytes::Bytes;
use hashbrown::HashMap;

/// The form that a copy has.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Form {
    /// The same bytes as the original.
    Verbatim,
    /// The messages in the framing of a QUIC stream.
    Stream,
    /// A datagram of the WebTransport session with this index.
    SessionDatagram(u64),
}

/// Identifies a copy. Originals are compared by their place in memory, because all recipients are given the same buffer.
#[derive(PartialEq, Eq, Hash)]
struct Key {
    address: usize,
    len: usize,
    form: Form,
}

struct Entry {
    /// The original is kept alive, so that no other message can get its address.
    _original: Bytes,
    copy: Bytes,
}

/// The copies that were made since the shard last wrote its output.
#[derive(Default)]
pub(crate) struct SharedCopies {
    entries: HashMap<Key, Entry>,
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

    /// Forgets the copies, and releases their originals.
    pub(crate) fn clear(&mut self) {
        self.entries.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
    fn clearing_releases_the_original() {
        let mut copies = SharedCopies::default();
        let original = Bytes::from(vec![1; 100]);
        let _copy = copies.verbatim(&original);
        assert!(!original.is_unique());

        copies.clear();
        assert!(original.is_unique());
    }
}
