//! A shard's effects on the simulated host, each passed through the scenario.

use super::host::{Host, Queued};
use super::{Line, Scenario};
use crate::world::net::Phase;
use crate::world::{Happening, messages};
use bytes::Bytes;
use drover_engine::core::outbox::{Outbound, Room};
use drover_engine::core::wake::Wake;
use drover_engine::core::{CloseHow, CloseReason, ConnId, Effects, Mail, Migration, Request, Ticket};
use drover_engine::effects::{CodeCheck, StoreRequest};
use drover_wire::ws;

/// How long the output of a closed connection may take to leave.
const FLUSH_US: u64 = 5_000_000;

pub(super) struct ShardEffects<'a> {
    pub(super) shard: usize,
    pub(super) host: &'a mut Host,
    pub(super) scenario: &'a mut dyn Scenario,
}

impl ShardEffects<'_> {
    /// An open connection, which is then flushed at the end of the turn.
    fn touch(&mut self, conn: ConnId) -> Option<Line> {
        let line = self.host.net.find(self.shard, conn)?;
        self.host.net.mark_dirty(line);
        Some(line)
    }

    fn end(&mut self, conn: ConnId, how: CloseHow, reason: CloseReason, code: Option<u16>) {
        let Some(line) = self.touch(conn) else { return };
        self.host
            .note(&format!("closed ({reason:?}): connection"), line, &[]);
        self.scenario.closed(line, code, self.host);
        let conn = &mut self.host.net.conns[line];
        if how == CloseHow::Evict {
            conn.outbox.clear(true);
        }
        conn.phase = Phase::Leaving;
        self.host.net.closed.push_back(line);
        self.host.after(FLUSH_US, FLUSH_US, Happening::Notices(line));
        self.host.after(FLUSH_US, FLUSH_US, Happening::Hears(line));
    }
}

impl Effects for ShardEffects<'_> {
    fn room(&mut self, conn: ConnId) -> Room {
        let Some(line) = self.host.net.find(self.shard, conn) else {
            return Room::NONE;
        };
        if !self.host.net.conns[line].outbox.room().is_half() {
            self.host.flush(line);
        }
        self.host.net.conns[line].outbox.room()
    }

    fn send(&mut self, conn: ConnId, mut out: Outbound) -> bool {
        let Some(line) = self.touch(conn) else {
            return false;
        };
        let room = self.host.net.conns[line].outbox.room();
        if out.messages as usize > room.messages || out.cost as usize > room.cost {
            return false;
        }
        let mut bytes = Vec::with_capacity(out.bytes.len());
        for message in messages(&out.bytes) {
            for message in self
                .scenario
                .outbound(line, out.bytes.slice_ref(message), self.host)
            {
                ws::binary_head(message.len(), &mut bytes);
                bytes.extend_from_slice(&message);
            }
        }
        out.bytes = bytes.into();
        out.bytes.is_empty() || self.host.net.conns[line].outbox.push(out)
    }

    fn watch_room(&mut self, conn: ConnId) {
        if let Some(line) = self.touch(conn) {
            self.host.net.conns[line].watched = true;
        }
    }

    fn watch_written(&mut self, conn: ConnId) {
        let line = self.touch(conn);
        self.host.watched.extend(line);
    }

    fn close(&mut self, conn: ConnId, how: CloseHow, reason: CloseReason) {
        self.end(conn, how, reason, None);
    }

    fn close_with(&mut self, conn: ConnId, how: CloseHow, reason: CloseReason, code: u16) {
        self.end(conn, how, reason, Some(code));
    }

    fn ping(&mut self, conn: ConnId) {
        if let Some(line) = self.touch(conn) {
            self.host.net.conns[line].outbox.push(Outbound {
                bytes: Bytes::from_static(&[0x89, 0]),
                messages: 1,
                cost: 0,
            });
        }
    }

    fn resume(&mut self, conn: ConnId) {
        if let Some(line) = self.touch(conn)
            && std::mem::take(&mut self.host.net.conns[line].paused)
        {
            self.host.net.resumed.push_back(line);
        }
    }

    fn authenticated(&mut self, _: ConnId) {}

    fn migrate(&mut self, conn: ConnId, shard: usize, session: Box<Migration>) {
        if let Some(line) = self.host.net.find(self.shard, conn) {
            self.host.coverage.add("moves between shards", 1);
            self.host.net.conns[line].phase = Phase::Travelling;
            self.host.net.forget(line);
            self.host.queue(shard, Queued::Arrived(line, session));
        }
    }

    fn post(&mut self, shard: usize, mail: Mail) {
        self.host.post(shard, mail);
    }

    fn request(&mut self, ticket: Ticket, mut request: Request) {
        let early = self.scenario.request(&mut request, self.host);
        self.host
            .ask_store(self.shard, early.is_none().then_some(ticket), request);
        if let Some(answer) = early {
            self.host.queue(self.shard, Queued::Stored(ticket, answer));
        }
    }

    fn store(&mut self, _: Ticket, _: StoreRequest) {
        unreachable!("protocols call `request`");
    }

    fn media(&mut self, _: ConnId, _: &Bytes) {
        unreachable!("only Weald has a media lane");
    }

    fn wake(&mut self, _: Vec<Wake>) {
        unreachable!("only Weald has a ringer");
    }

    fn offload(&mut self, _: Ticket, _: CodeCheck) -> bool {
        unreachable!("only Weald has invite codes");
    }
}
