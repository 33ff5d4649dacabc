//! The path of what the engine sends: durable messages, media and wakes. Each passes the saboteur, if the run has one,
//! and is reported to the model. Messages then wait in the connection's real outbox. This file also plays the push
//! gateway, which makes a woken client reconnect and sometimes reports a handle as unknown.

use super::codes;
use super::describe::tag_of;
use super::environment::Environment;
use super::sabotage::MediaRoute;
use super::tag;
use crate::harness::{Line, messages};
use bytes::Bytes;
use drover_engine::MonoTime;
use drover_engine::core::EngineMessage;
use drover_engine::core::outbox::Outbound;
use drover_engine::core::wake::Wake;
use drover_wire::weald::frame::Frame;

/// The workspace number that the model is given for a realm which is none of the simulated workspaces.
const NO_WORKSPACE: usize = usize::MAX;

impl Environment<'_> {
    /// Takes `run`, a batch of messages from the engine, and queues it in the outbox of the connection `line`. It goes
    /// in the durable queue, which never drops a message. Returns whether it fits.
    pub(super) fn send(&mut self, line: Line, run: Outbound) -> bool {
        let Some(saboteur) = &mut self.state.saboteur else {
            return self.queue(line, run);
        };

        // The saboteur may redirect messages to other connections. The result that the engine gets says only whether
        // the messages for `line` fit into that connection's outbox.
        let mut taken = true;
        for (to, run) in saboteur.sends(line, run, &mut self.state.sabotage) {
            let fits = self.queue(to, run);
            if to == line && !fits {
                taken = false;
            }
        }
        taken
    }

    /// The engine queues a MEDIA message.
    pub(super) fn send_media(&mut self, line: Line, message: &Bytes) {
        let Some(saboteur) = &mut self.state.saboteur else {
            self.queue_media(line, message);
            return;
        };
        for (to, way) in saboteur.routes_media(line, message) {
            match way {
                MediaRoute::MediaQueue => self.queue_media(to, message),
                MediaRoute::Behind(run) => {
                    self.queue(to, run);
                }
            }
        }
    }

    /// Puts the messages of `run` into the outbox of the connection `line`, and reports each to the model as a frame
    /// that leaves the relay. Returns whether they fit.
    fn queue(&mut self, line: Line, run: Outbound) -> bool {
        let bytes = run.bytes.clone();
        if !self.host.net.push(line, run) {
            return false;
        }

        for message in messages(&bytes) {
            let tag = tag_of(message);
            let (workspace, device) = self.device_on(line);
            self.model.leaves(workspace, &device, tag);

            match tag {
                tag::AUTH_ACK => {
                    if let Ok(Frame::AuthAck {
                        key_packages_remaining,
                        ..
                    }) = Frame::decode(message)
                    {
                        // The reported number of key packages must agree with the model's.
                        let judged = self
                            .model
                            .key_packages
                            .counted((workspace, device), key_packages_remaining);
                        self.model.judge(judged);
                    }
                }
                tag::ACCESS => self.check_access_sent(workspace, line, message),
                tag::SUB_ACK => {
                    if let Ok(Frame::SubAck { group, .. }) = Frame::decode(message) {
                        self.model.calls.subscribed(line, group);
                    }
                }
                tag::WRAP | tag::DROP | tag::KEYS | tag::WAKE => self.check_answer(line, message),
                tag::CALL => self.model.calls.reaches(line, message),
                tag::MEDIA => {
                    // Only a saboteur queues MEDIA here instead of in the media queue, and then `bytes` is this one
                    // message. It is added to the model of the media queue, whose checks must detect the fault.
                    let mono_ms = self.host.now().mono.as_ms();
                    self.model.calls.reaches(line, message);
                    let shed_by_real_queue = None;
                    self.model.calls.queues(line, mono_ms, &bytes, shed_by_real_queue);
                }
                _ => {}
            }
            self.host.note("queued for connection", line, message);
        }
        true
    }

    fn queue_media(&mut self, line: Line, message: &Bytes) {
        let (workspace, device) = self.device_on(line);
        let payload = messages(message).next().unwrap_or_default();
        self.model.calls.reaches(line, payload);
        self.model.leaves(workspace, &device, tag::MEDIA);

        // The engine may send media to a connection whose end it has not been told of yet. Such media is discarded.
        if self.host.net.conns[line].is_open() {
            let (mono_ms, queue_ms) = self.queue_clock();
            let shed = self.host.net.conns[line]
                .outbox
                .push_media(MonoTime::from_ms(queue_ms), message.clone())
                .total();
            self.model.calls.queues(line, mono_ms, message, Some(shed));
            self.host.net.mark_dirty(line);
            self.host.note("queued for connection", line, payload);
        }
    }

    /// Drops media that has waited too long, as the transport does before a write.
    pub(super) fn expire_media(&mut self, line: Line) {
        let conn = &self.host.net.conns[line];
        if conn.outbox.carries_media() && !conn.is_gone() {
            let (mono_ms, queue_ms) = self.queue_clock();
            let shed = self.host.net.conns[line]
                .outbox
                .expire_media(MonoTime::from_ms(queue_ms))
                .total();
            self.model.calls.expires(line, mono_ms, shed);
        }
    }

    /// Returns the relay's monotonic time, and the time to give to the outbox's media queue. The two differ only if a
    /// saboteur changes the second.
    fn queue_clock(&mut self) -> (u64, u64) {
        let mono_ms = self.host.now().mono.as_ms();
        let saboteur = self.state.saboteur.as_mut();
        let queue_ms = saboteur.map_or(mono_ms, |saboteur| saboteur.queue_time(mono_ms));
        (mono_ms, queue_ms)
    }

    /// The engine sends wakes to the push gateway.
    pub(super) fn wake(&mut self, shard: usize, wakes: Vec<Wake>) {
        let wakes = match &mut self.state.saboteur {
            Some(saboteur) => saboteur.wakes(wakes),
            None => wakes,
        };

        // The model orders events by the simulated time, and checks the relay's timing by the relay's own clocks.
        let simulated_us = self.host.now_us();
        let relay_clocks = self.host.now();
        let times = (simulated_us, relay_clocks);

        // Waking a connected device is a violation only if the model knows of every connection that has ended. It
        // does if the model of calls, which tracks the connections, has as many as the relay counts sessions.
        self.count_sessions();
        let knows_every_close = self.model.calls.is_sure();

        for wake in wakes {
            let handle = wake.handle.0;
            let category = wake.category;
            let workspace = codes::workspace_of(&wake.realm).unwrap_or(NO_WORKSPACE);
            self.host.coverage.add("wakes", 1);
            self.host
                .note(&format!("wake ({category:?}) in workspace"), workspace, &[]);

            match self
                .model
                .wakes
                .woken(shard, workspace, &handle, category, times, knows_every_close)
            {
                Ok(device) => {
                    let client = self.state.who.iter().position(|who| *who == (workspace, device));
                    self.state.woken.extend(client);
                }
                Err(violation) => self.model.judge(Err(violation)),
            }

            // Sometimes the gateway does not know the handle.
            if self.host.rng.chance(0.03) {
                self.model.wakes.forgets(&handle);
                let (shard, message) =
                    EngineMessage::forget_handle(wake.realm, wake.handle, self.host.plan.shards);
                self.host.post(shard, message);
            }
        }
    }
}
