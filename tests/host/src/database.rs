//! What a store that nodes share demands of them. Every request is checked when a shard submits it: a write carries a
//! generation under which its node has owned the realm, and a stream is taken before its use. The writes of a former
//! owner are fenced when they run.

use crate::store::Store;
use drover_engine::core::{Answer, Request};
use drover_storage::cluster::{NodeId, Owner, Slot, View};
use drover_storage::stream::{Delete, Part, Stream};
use drover_storage::{Generation, RealmId, StoreError, wait};
use std::assert_matches;
use std::collections::HashMap;
use std::sync::Arc;

/// Who has taken a stream last.
#[derive(Debug, PartialEq)]
struct Taker {
    node: NodeId,
    realm: RealmId,
    generation: Generation,
}

impl Taker {
    fn new(view: &View, realm: &RealmId, generation: Generation) -> Self {
        Self {
            node: view.me,
            realm: realm.clone(),
            generation,
        }
    }
}

/// Each method is given the view of the node whose request it handles.
pub(crate) struct Database {
    store: Arc<Store>,
    taken: HashMap<Stream, Taker>,
    /// Whether the writes of a former owner fail.
    pub fences: bool,
}

impl Database {
    pub(crate) fn new(store: Arc<Store>) -> Self {
        Self {
            store,
            taken: HashMap::new(),
            fences: true,
        }
    }

    /// Checks the rules that hold for every protocol.
    pub(crate) fn check(&mut self, view: &View, request: &Request) {
        match request {
            Request::Append(parts) => parts.iter().for_each(|part| self.check_part(view, part)),
            Request::Commit(partition, generation, _) => {
                assert_has_owned(view, &partition.realm, *generation)
            }
            Request::Take(realm, _, generation) => assert_has_owned(view, realm, *generation),
            _ => {}
        }
        if let Some(stream) = stream_read_by(request) {
            let taker = self.taken.get(stream).map(|taker| taker.node);
            assert_eq!(taker, Some(view.me), "a read before Take");
        }
    }

    fn check_part(&mut self, view: &View, part: &Part) {
        assert_has_owned(view, &part.realm, part.generation);
        if !is_current(view, &part.realm, part.generation) {
            return;
        }

        let writer = || Taker::new(view, &part.realm, part.generation);
        for stream in streams_of(part) {
            // The first write to a stream takes it.
            if wait(|done| self.store.inner.head(stream, done)) == Ok(None) {
                self.taken.insert(stream, writer());
            }
            assert_eq!(self.taken.get(&stream), Some(&writer()), "a write before Take");
        }
    }

    /// Checks what Weald promises beyond [`Database::check`]. It writes only while its node serves the realm, takes
    /// even a new stream, and names the workspace whose share a read uses.
    pub(crate) fn check_weald(&self, view: &View, reader: Option<&RealmId>, request: &Request) {
        let assert_serves = |realm: &RealmId, generation: Generation| {
            assert_eq!(
                view.owner(Slot::of(realm)),
                Owner::Here(generation),
                "{request:?}"
            );
        };
        let assert_taken = |stream: &Stream| {
            let taker = self.taken.get(stream).expect("a stream is taken before its use");
            assert_serves(&taker.realm, taker.generation);
        };

        match request {
            Request::Append(parts) => {
                for part in parts {
                    assert_serves(&part.realm, part.generation);
                    part.appends
                        .iter()
                        .for_each(|append| assert_taken(&append.stream));
                }
            }
            Request::Commit(partition, generation, _) => assert_serves(&partition.realm, *generation),
            Request::Claim(owner, _) => assert_matches!(view.owner(Slot::of(&owner.realm)), Owner::Here(_)),
            Request::Take(realm, _, generation) => assert_serves(realm, *generation),
            _ => {}
        }
        if let Some(stream) = stream_read_by(request) {
            assert_taken(stream);
            assert_eq!(reader, Some(&self.taken[stream].realm), "{request:?}");
        }
    }

    /// Runs a request on the store, unless it is fenced.
    pub(crate) fn run(&mut self, view: &View, request: Request) -> Answer {
        match request {
            Request::Append(parts) => self.append(view, parts),
            Request::Commit(partition, generation, _)
                if self.is_fenced(view, &partition.realm, generation) =>
            {
                Answer::Commit(Err(StoreError::Unknown))
            }
            Request::Take(realm, _, generation) if self.is_fenced(view, &realm, generation) => {
                Answer::Head(Err(StoreError::NotCommitted))
            }
            Request::Take(ref realm, stream, generation) if is_current(view, realm, generation) => {
                self.taken.insert(stream, Taker::new(view, realm, generation));
                self.store.run(request)
            }
            _ => self.store.run(request),
        }
    }

    fn append(&mut self, view: &View, parts: Vec<Part>) -> Answer {
        // A fenced part keeps this outcome.
        let mut outcomes = vec![Err(StoreError::Unknown); parts.len()];
        let (places, parts): (Vec<_>, Vec<_>) = parts
            .into_iter()
            .enumerate()
            .filter(|(_, part)| !self.is_fenced(view, &part.realm, part.generation))
            .map(|(place, part)| ((place, streams_of(&part)), part))
            .unzip();

        let Answer::Append(written) = self.store.run(Request::Append(parts)) else {
            unreachable!("an append is answered as one");
        };
        for ((place, streams), outcome) in places.into_iter().zip(written) {
            // Nobody knows the heads of these streams until they are taken again.
            if outcome == Err(StoreError::Unknown) {
                self.taken.retain(|stream, _| !streams.contains(stream));
            }
            outcomes[place] = outcome;
        }
        Answer::Append(outcomes)
    }

    fn is_fenced(&self, view: &View, realm: &RealmId, generation: Generation) -> bool {
        self.fences && !is_current(view, realm, generation)
    }
}

/// Whether the realm's slot still has this generation.
fn is_current(view: &View, realm: &RealmId, generation: Generation) -> bool {
    view.map.slots[Slot::of(realm).index()].generation == generation
}

/// The generation must be a past one of the realm's slot, or the present one of this node.
fn assert_has_owned(view: &View, realm: &RealmId, generation: Generation) {
    assert!(generation > Generation::FIRST, "a write without its generation");
    let tenure = view.map.slots[Slot::of(realm).index()];
    let is_owner = tenure.node == Some(view.me) && tenure.generation == generation;
    assert!(
        is_owner || generation < tenure.generation,
        "a write for another node's realm"
    );
}

fn streams_of(part: &Part) -> Vec<Stream> {
    let appended = part.appends.iter().map(|append| append.stream);
    appended.chain(part.deletes.iter().map(Delete::stream)).collect()
}

fn stream_read_by(request: &Request) -> Option<&Stream> {
    match request {
        Request::Head(stream)
        | Request::Index { stream, .. }
        | Request::Read { stream, .. }
        | Request::ReadSeqs { stream, .. } => Some(stream),
        _ => None,
    }
}
