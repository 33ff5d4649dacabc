//! Lets a few indexes load at a time, so that a takeover of thousands of groups keeps to the memory for indexes.
//!
//! A load needs a *turn* to read whole pages. It keeps the turn from one request to the next. After some pages, once
//! it has filed their ids, it lets the next load have the turn. A load that waits holds next to nothing. Short loads have
//! turns of their own, and so pass long ones.

use super::page_items;
use crate::core::{Effects, Request, RequestId};
use crate::weald::context::env::Env;
use crate::weald::ids::RealmIdx;
use crate::weald::log::Log;
use drover_common::shares::{Bounds, Shares};
use hashbrown::HashMap;

/// The most memory that a load takes during its turn, divided by the records in a page. It allows for five pages at 40
/// bytes a record, and for the ids of six pages.
const TURN_BYTES_PER_PAGE_ITEM: usize = 320;
/// The fewest turns for a class of loads. With one, a workspace whose reads hang would stop the loads of its neighbour.
const TURNS_MIN: usize = 2;
/// The most turns for a class of loads. More would not make the shard's thread any faster.
const TURNS_MAX: usize = 32;

/// A load may read at least this many pages before it has to pass its turn on. Loads that need no more thus finish one
/// after the other. If they alternated page by page, all of them would finish late.
const PAGES_PER_TURN: usize = 8;

/// The classes of loads. Each has its own queue and its own turns.
#[derive(Clone, Copy, Debug)]
pub(super) enum LoadClass {
    /// For loads that have about a page to read.
    Short,
    Long,
}

/// A workspace's right to read pages for one load.
#[derive(Clone, Copy, Debug)]
pub(super) struct Turn {
    realm: RealmIdx,
    pub(super) class: LoadClass,
    /// The pages that have been read in this turn.
    pub(super) pages: usize,
}

impl Turn {
    fn new(realm: RealmIdx, class: LoadClass) -> Self {
        Self {
            realm,
            class,
            pages: 0,
        }
    }
}

/// A shard's turns.
#[derive(Default)]
pub(crate) struct Turns {
    /// For each class, the turns that each workspace holds, and the next request of each load that waits.
    queues: [Shares<RealmIdx, (RequestId, Request)>; 2],
    /// The turn of each load, under the id of its request in flight. Every request is answered, so a turn ends even
    /// if its load has been forgotten.
    held: HashMap<RequestId, Turn>,
}

impl Turns {
    /// Keeps a load's turn, if it has one, until the request with this id is answered.
    pub(super) fn carry(&mut self, turn: Option<Turn>, request_id: RequestId) {
        if let Some(turn) = turn {
            self.held.insert(request_id, turn);
        }
    }

    /// Returns the turn in which a request was made. The caller must carry it on, or end it.
    pub(super) fn answered(&mut self, request_id: RequestId) -> Option<Turn> {
        self.held.remove(&request_id)
    }

    /// Whether a turn has lasted long enough, and another load waits for it.
    pub(super) fn is_over(&self, turn: &Turn) -> bool {
        turn.pages >= PAGES_PER_TURN && !self.queues[turn.class as usize].is_empty()
    }
}

impl Log {
    /// Takes a turn for a load of unknown length, if one is free.
    pub(super) fn begin_turn(&mut self, realm: RealmIdx, env: &Env) -> Option<Turn> {
        let bounds = self.turn_bounds(env);
        let class = LoadClass::Long;
        let shares = &mut self.turns.queues[class as usize];
        (shares.is_empty() && shares.try_take(&realm, 1, bounds)).then_some(Turn::new(realm, class))
    }

    /// Submits a load's request once the load gets a turn of this class.
    pub(super) fn await_turn(
        &mut self,
        realm: RealmIdx,
        class: LoadClass,
        request_id: RequestId,
        request: Request,
        env: &Env,
        fx: &mut dyn Effects,
    ) {
        self.turns.queues[class as usize].push(realm, (request_id, request));
        self.give_turns(class, env, fx);
    }

    /// Passes a load's turn on, if it has one.
    pub(super) fn end_turn(&mut self, turn: Option<Turn>, env: &Env, fx: &mut dyn Effects) {
        if let Some(Turn { realm, class, .. }) = turn {
            self.turns.queues[class as usize].release(&realm, 1);
            self.give_turns(class, env, fx);
        }
    }

    fn give_turns(&mut self, class: LoadClass, env: &Env, fx: &mut dyn Effects) {
        let bounds = self.turn_bounds(env);
        let shares = &mut self.turns.queues[class as usize];
        while let Some((realm, (request_id, request))) = shares.pop_within(bounds) {
            shares.take(&realm, 1);
            self.turns.held.insert(request_id, Turn::new(realm, class));
            self.store_queue.submit(realm, request_id, request, fx);
        }
    }

    /// How many turns one class has: as many as fit into a quarter of the memory for indexes. The bound is elastic, so
    /// that other workspaces still get their share of turns while one workspace's reads hang.
    fn turn_bounds(&self, env: &Env) -> Bounds {
        let fitting = self.index_memory.budget(env) / 4 / (TURN_BYTES_PER_PAGE_ITEM * page_items(env));
        Bounds::Elastic {
            size: fitting.clamp(TURNS_MIN, TURNS_MAX),
        }
    }
}
