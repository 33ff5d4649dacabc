//! The operator's requests about connections: ranking them, and closing one. A forwarded connection is reported by the
//! node that serves it, not by the one that has its socket.

use super::mailbox::ShardEvent;
use super::turn::Turn;
use crate::driver::Driver;
use crate::metrics::connections::{ConnectionPage, ConnectionQuery, ConnectionReport, Meter};
use drover_engine::core::Protocol;
use drover_engine::{Cause, ConnId};
use std::cmp::Reverse;
use std::collections::BinaryHeap;

/// The most connections whose traffic meters are ranked in one turn. Each takes a few nanoseconds.
const SLICE_METERS: usize = if cfg!(test) { 2 } else { 16_384 };

/// A request from the operator.
pub(crate) enum Inspection {
    Rank(Rank),
    /// Closes the connection if it speaks one of these protocols, and reports whether it did.
    Close(ConnId, Vec<Protocol>, Box<dyn FnOnce(bool) + Send>),
}

/// A query for the connections with the highest value of a traffic figure, such as bytes received per second. It
/// carries its partial result, since answering it may take several turns.
pub(crate) struct Rank {
    query: ConnectionQuery,
    reply: Box<dyn FnOnce(ConnectionPage) + Send>,
    next_index: usize,
    total: u64,
    /// The highest values of the query's traffic figure so far, each with its connection's index. The lowest of them is
    /// on top of the heap.
    best: BinaryHeap<Reverse<(u64, u32)>>,
}

impl Rank {
    pub(crate) fn new(query: ConnectionQuery, reply: Box<dyn FnOnce(ConnectionPage) + Send>) -> Self {
        Self {
            query,
            reply,
            next_index: 0,
            total: 0,
            best: BinaryHeap::new(),
        }
    }

    /// Counts a connection, and keeps it if its figure is among the highest so far.
    #[inline]
    fn offer(&mut self, index: u32, figure: u64) {
        self.total += 1;
        if self.best.len() < self.query.limit {
            self.best.push(Reverse((figure, index)));
        } else if self
            .best
            .peek()
            .is_some_and(|&Reverse((lowest, _))| lowest < figure)
        {
            self.best.pop();
            self.best.push(Reverse((figure, index)));
        }
    }
}

impl<D: Driver> Turn<D> {
    pub(crate) fn inspect(&mut self, inspection: Inspection) {
        match inspection {
            Inspection::Rank(rank) => self.rank(rank),
            Inspection::Close(id, protocols, reply) => {
                let is_there = self.io.conns.get(id).is_some() && self.meter(id.index, &protocols).is_some();
                if is_there {
                    self.close_for_retry(id, Cause::ClosedByOperator);
                }
                reply(is_there);
            }
        }
    }

    /// The traffic meter of the connection at this index. Returns `None` unless the connection is open, is served by
    /// this shard, and speaks one of `protocols`.
    #[inline]
    fn meter(&self, index: u32, protocols: &[Protocol]) -> Option<&Meter> {
        let meter = self.io.meters.0.get(index as usize)?;
        // `speaks` looks only at the index, so any generation will do.
        let protocol = self.shard.speaks(ConnId { index, generation: 0 });
        (meter.carrier.is_some() && protocols.contains(&protocol)).then_some(meter)
    }

    #[inline]
    fn offer_all(&self, rank: &mut Rank, indexes: impl Iterator<Item = u32>) {
        for index in indexes {
            if let Some(meter) = self.meter(index, &rank.query.protocols) {
                rank.offer(index, meter.traffic(self.io.now.mono).figure(rank.query.ranking));
            }
        }
    }

    /// Works on a query, and replies once it is complete. A query for one realm examines only that realm's connections,
    /// all in this turn. Any other examines one slice of the shard's connections per turn.
    fn rank(&mut self, mut rank: Rank) {
        if let Some(realm) = &rank.query.realm {
            let ids = self.shard.connections_of(realm);
            self.offer_all(&mut rank, ids.into_iter().map(|id| id.index));
        } else {
            let from = rank.next_index;
            // The meters have the same indexes as the connections.
            let count = self.io.meters.0.len();
            let to = count.min(from + SLICE_METERS);
            self.offer_all(&mut rank, from as u32..to as u32);
            if to < count {
                rank.next_index = to;
                self.mailbox
                    .post(ShardEvent::Inspect(Box::new(Inspection::Rank(rank))));
                return;
            }
        }

        let best = rank.best.iter();
        let reports = best.filter_map(|Reverse((_, index))| self.report(*index, &rank.query.protocols));
        let page = ConnectionPage {
            shard: self.io.me,
            total: rank.total,
            connections: reports.collect(),
        };
        (rank.reply)(page);
    }

    fn report(&self, index: u32, protocols: &[Protocol]) -> Option<ConnectionReport> {
        let id = self.io.conns.id_at(index)?;
        let meter = self.meter(index, protocols)?;
        Some(ConnectionReport {
            id,
            protocol: self.shard.speaks(id),
            realm: self.shard.realm_of(id),
            carrier: meter.carrier?,
            age_s: meter.age_s(self.io.now.mono),
            traffic: meter.traffic(self.io.now.mono),
        })
    }
}
