//! Feeds the model from the engine's boundary. It decodes each frame that a shard is about to handle and each answer that
//! `output` passes on, and calls the part of the model that it concerns. It matches store answers to their requests, to
//! know which wakes are due, and reads the relay's counters before and after each CALL and MEDIA.

use super::describe::tag_of;
use super::environment::Environment;
use super::tag;
use crate::harness::{Call, Line};
use crate::plan::Feature;
use crate::weald::codes;
use crate::weald::model::{Counts, Row, envelopes, handshakes};
use drover_engine::Now;
use drover_engine::core::{Answer, Request};
use drover_engine::weald::wake::Category;
use drover_storage::StoreError;
use drover_storage::control::Outcome;
use drover_storage::stream::Kind;
use drover_wire::id::{GroupId, Hash, PublicKey};
use drover_wire::weald::access::AccessState;
use drover_wire::weald::envelope::Envelope;
use drover_wire::weald::frame::{Frame, Keys, PROTOCOL_VERSION, Wake};
use drover_wire::weald::map::{self, MapFrame};
use drover_wire::weald::wrap::Wrap;

impl Environment<'_> {
    /// Reports a client's message to the saboteur and the model, just before the engine handles it.
    pub(super) fn taken(&mut self, line: Line, message: &[u8]) {
        if let Some(saboteur) = &mut self.state.saboteur {
            saboteur.reads(line, message);
        }

        let (workspace, device) = self.device_on(line);
        if map::is_map(message) {
            self.taken_map(workspace, &device, line, message);
            return;
        }

        match Frame::decode(message) {
            Ok(Frame::Send { envelope }) => {
                if let Ok(envelope) = Envelope::decode(envelope) {
                    let stream = envelopes(envelope.group);
                    self.model.taken(workspace, &device, stream, envelope.hash);
                }
            }
            Ok(Frame::Handshake { group, message, .. }) => {
                let id = Hash::of(&[&group.0, message]);
                self.model.taken(workspace, &device, handshakes(group), id);
            }
            Ok(Frame::Drop { payload }) => {
                if let Ok(request) = drover_wire::weald::drop::Request::decode(payload) {
                    self.model.drops(line, request);
                }
            }
            // For a query and a publication alike, the answer must name no older set than the one now current.
            Ok(Frame::Access { .. }) => self.model.access[workspace].asks(line),
            Ok(Frame::Join { body }) => self.model.joins(workspace, &device, body),
            Ok(Frame::Connect { version, .. }) => {
                let negotiated = version.min(PROTOCOL_VERSION);
                self.model.calls.greeted(line, workspace, negotiated);
            }
            Ok(Frame::Sub { group, .. }) => self.model.calls.subscribes(line, group),
            Ok(Frame::Keys(Keys::Publish { packages })) => {
                let owner = (workspace, device);
                self.model.key_packages.publishes(line, owner, packages.iter());
            }
            Ok(Frame::Keys(Keys::Fetch { device, count })) => {
                self.model.key_packages.fetches(line, (workspace, device), count);
            }
            Ok(Frame::Wrap { body }) => {
                if let Ok(wrap) = Wrap::decode(body) {
                    self.model.wraps.stores(line, wrap.tag, wrap.group, wrap.epoch);
                }
            }
            Ok(Frame::Wake(Wake::Register {
                handle,
                categories,
                expires_at_ms: expires_ms,
            })) => {
                let row = Row {
                    handle,
                    categories,
                    expires_ms,
                };
                self.model.wakes.asks(workspace, &device, line, Some(row));
            }
            Ok(Frame::Wake(Wake::Clear)) => self.model.wakes.asks(workspace, &device, line, None),
            _ => {}
        }
    }

    fn taken_map(&mut self, workspace: usize, device: &PublicKey, line: Line, message: &[u8]) {
        match MapFrame::decode(message) {
            Ok(MapFrame::Send(envelope)) => {
                let stream = envelopes(envelope.group);
                self.model.taken(workspace, device, stream, envelope.hash);
            }
            Ok(MapFrame::Connect { version, .. }) => {
                let negotiated = version.min(PROTOCOL_VERSION);
                self.model.calls.greeted(line, workspace, negotiated);
            }
            Ok(MapFrame::Sub { groups, .. }) => {
                for group in groups.iter() {
                    self.model.calls.subscribes(line, GroupId(*group));
                }
            }
            _ => {}
        }
    }

    /// Checks an answer to KEYS, WRAP, WAKE or DROP as it is queued.
    pub(super) fn check_answer(&mut self, line: Line, message: &[u8]) {
        let (workspace, device) = self.device_on(line);
        let judged = match Frame::decode(message) {
            Ok(Frame::Keys(Keys::Published { remaining })) => {
                self.model.key_packages.published(line, remaining)
            }
            Ok(Frame::Keys(Keys::Bundles { packages })) => {
                self.model.key_packages.hands(line, packages.iter())
            }
            Ok(Frame::Keys(Keys::None)) => self.model.key_packages.hands(line, std::iter::empty()),
            Ok(Frame::Wrap { body }) => self.model.wraps.stored(line, body),
            Ok(Frame::Wake(Wake::Registered { .. } | Wake::Cleared)) => {
                self.model.wakes.done(workspace, &device, line);
                Ok(())
            }
            Ok(Frame::Drop { .. }) => {
                self.model.drop_ends(line);
                Ok(())
            }
            _ => Ok(()),
        };
        self.model.judge(judged);
    }

    /// Notes which workspaces a store request concerns and, for an append, which categories of wake (push notification)
    /// it causes in each. `answered` uses both.
    pub(super) fn asked(&mut self, (shard, request_id): Call, request: &Request) {
        let realms = match request {
            Request::Append(parts) => {
                let streams = parts
                    .iter()
                    .flat_map(|part| &part.appends)
                    .map(|append| append.stream);
                let appended = streams.filter_map(|stream| {
                    let category = match stream.kind {
                        Kind::ENVELOPES => Category::Message,
                        // A group's only other stream holds its handshakes.
                        _ => Category::Handshake,
                    };
                    Some((*self.state.groups.get(&GroupId(stream.key))?, category))
                });
                self.state
                    .appends
                    .insert((shard, request_id.0), appended.collect());
                parts.iter().map(|part| part.realm.clone()).collect()
            }
            Request::Commit(partition, ..)
            | Request::Claim(partition, _)
            | Request::Load(partition)
            | Request::Scan { partition, .. } => vec![partition.name()],
            Request::Usage(realm) => vec![realm.clone()],
            _ => Vec::new(),
        };

        let concerned = realms.iter().filter_map(codes::workspace_of).collect();
        self.state.concerned.insert((shard, request_id.0), concerned);
    }

    /// Reports an answer of the store to the model, just before the shard gets it. The answer decides which wakes are
    /// required and which envelopes a pending DROP covers.
    pub(super) fn answered(&mut self, (shard, request_id): Call, answer: &Answer) {
        let appended = self
            .state
            .appends
            .remove(&(shard, request_id.0))
            .unwrap_or_default();
        let concerned = self
            .state
            .concerned
            .remove(&(shard, request_id.0))
            .unwrap_or_default();

        let wakes = &mut self.model.wakes;
        let is_uncertain = match answer {
            Answer::Append(outcomes) => outcomes.contains(&Err(StoreError::Unknown)),
            Answer::Claim(result) => result
                .as_ref()
                .is_err_and(|error| *error != StoreError::NotCommitted),
            // A commit whose precondition failed counts as uncertain too: the engine's memory then differs from the
            // store, so it has to reload the workspace.
            Answer::Commit(result) => !matches!(result, Ok(Outcome::Applied) | Err(StoreError::NotCommitted)),
            _ => false,
        };
        for workspace in concerned {
            match answer {
                Answer::Load(Err(_)) | Answer::Usage(Err(_)) => wakes.reload_failed(workspace),
                _ if is_uncertain => wakes.mark_uncertain(workspace),
                _ => {}
            }
        }

        // `appended` does not say which part of the append wrote what. So unless every part succeeded, the model
        // requires no push notification.
        if !matches!(answer, Answer::Append(outcomes) if outcomes.iter().all(Result::is_ok)) {
            return;
        }
        // A pending DROP covers what precedes its checkpoint envelope. If that envelope was deleted and this append has
        // stored it anew, it has a higher sequence number than before, and the DROP covers more.
        self.model.mark_droppable();

        if !self.host.plan.has(Feature::Wakes) {
            return;
        }
        let now = self.host.now();
        for (workspace, category) in appended {
            let access = &self.model.access[workspace];
            self.model.wakes.stored(shard, workspace, category, now, access);
        }
    }

    /// The relay has ended a connection.
    pub(super) fn ended(&mut self, line: Line) {
        let (workspace, device) = self.device_on(line);
        self.model.calls.gone(line);
        self.model.drop_ends(line);
        self.model.wakes.goes(workspace, &device, line);
    }

    /// The number of sessions that the relay counts.
    pub(super) fn sessions(&self) -> u64 {
        self.state.metrics.iter().map(|metrics| metrics.ready.get()).sum()
    }

    /// Gives the model the relay's count of sessions.
    pub(super) fn count_sessions(&mut self) {
        let sessions = self.sessions();
        self.model.calls.counts(sessions);
    }

    /// Reads a shard's counters for calls.
    fn counts(&self, shard: usize) -> Counts {
        let metrics = &self.state.metrics[shard];
        let frames_in = |tag: u8| metrics.frames_in[usize::from(tag)].get();
        Counts {
            frames: frames_in(tag::CALL) + frames_in(tag::MEDIA),
            errors: metrics.errors_sent.each_ref().map(|counter| counter.get()),
            denied: metrics.media_denied.get(),
            shed: metrics.live_shed.get(),
            open: self.open_calls(),
        }
    }

    /// A shard is about to handle this message. Returns whether it is a CALL or MEDIA.
    pub(super) fn call_begins(&mut self, shard: usize, line: Line, now: Now, message: &[u8]) -> bool {
        let is_call = matches!(tag_of(message), tag::CALL | tag::MEDIA);
        if is_call {
            let counts = self.counts(shard);
            self.count_sessions();
            self.model
                .calls
                .begins(line, now.mono.as_ms(), now.wall.as_ms(), message, counts);
        }
        is_call
    }

    /// A shard has handled the CALL or MEDIA for which [`Self::call_begins`] was called.
    pub(super) fn call_ends(&mut self, shard: usize) {
        let counts = self.counts(shard);
        self.count_sessions();

        // The model judges each frame as it is read, so the connection of a join that has to wait breaks instead.
        let is_paused = |line: Line| self.host.net.conns[line].paused;
        if let Some(line) = self.model.calls.take_waiting_join(&counts, is_paused) {
            self.host.sever(line);
            self.host.reset(line);
            return;
        }

        let offered = self.model.calls.ends(counts, &self.state.groups);

        if let Some((workspace, wall_ms)) = offered
            && self.host.plan.has(Feature::Wakes)
        {
            let access = &self.model.access[workspace];
            self.model.wakes.rings(shard, workspace, wall_ms, access);
        }
    }

    /// The final check of the relay's counts of sessions and calls.
    pub(super) fn check_call_counts(&mut self) {
        let open = self.open_calls();
        self.count_sessions();
        self.model.calls.settle(open);
        if let Some(broken) = self.model.calls.broken() {
            self.model.judge(Err(broken));
        }
    }

    fn open_calls(&self) -> usize {
        let directory = self.state.directory.as_ref();
        directory.map_or(0, |directory| directory.calls().open())
    }

    /// If an outgoing ACCESS frame names the workspace's current access set, has the model check and record that set.
    pub(super) fn check_access_sent(&mut self, workspace: usize, line: Line, message: &[u8]) {
        let Ok(Frame::Access { body }) = Frame::decode(message) else {
            return;
        };

        // The answer to a publication holds just the digest of the accepted set. The answer to a query holds an
        // `AccessState`, whose `head` is the version and digest of the current set.
        let sent = match Hash::from_slice(body) {
            Some(digest) => Some(digest),
            None => AccessState::decode(body)
                .ok()
                .and_then(|state| state.head)
                .map(|(_, digest)| digest),
        };
        if let Some(digest) = sent
            && let Err(what) = self.model.access[workspace].accepted(line, digest)
        {
            self.model.fail("one chain of access sets", || what);
        }
    }
}
