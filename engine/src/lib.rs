//! This crate makes the decisions of all four protocols: who may connect, what is stored, and who receives it. Use it to run
//! Drover's rules on I/O of your own, as `drover-transport` and the simulator do, or to add a protocol with [`Rules`].
//!
//! **Only the items that the programs in the `examples` folders use are promised**, as listed in `tests/api/`. All
//! others may change with any release.
//!
//! There is no socket, clock or thread here. The host gives a [`Shard`] each message together with the time, and the shard
//! says what is to be done through [`Effects`] (docs/internals/architecture.md). A shard does no I/O and never waits for
//! the store. The functions that do wait, for the operator's commands and for imports, take the store as an argument and
//! lie in modules named `blocking`. Call them outside the shards.
//!
//! In the example, a client greets a shard:
//!
//! ```
//! # use drover_engine::core::effects::{SlowCheck, StoreEffects, StreamEffects, TenantEffects, ThreadEffects};
//! # use drover_engine::core::wake::Wake;
//! # use drover_engine::core::{CloseHow, CloseReason, EngineMessage, Migration, Request, RequestId};
//! # use drover_engine::Cause;
//! use bytes::Bytes;
//! use drover_engine::core::effects::{ConnectionEffects, SingleNode};
//! use drover_engine::core::outbox::{Outbound, Capacity};
//! use drover_engine::weald::{self, Challenges, Weald};
//! use drover_engine::{Config, ConnId, Directory, MonoTime, Now, Peer, Shard, WallTime};
//! use drover_wire::weald::frame::Frame;
//! use std::sync::Arc;
//!
//! /// A host that collects what the shard sends.
//! struct Sent(Vec<Bytes>);
//!
//! impl ConnectionEffects for Sent {
//!     fn capacity(&mut self, _: ConnId) -> Capacity {
//!         Capacity::ALL
//!     }
//!     fn send(&mut self, _: ConnId, out: Outbound) -> bool {
//!         self.0.push(out.bytes);
//!         true
//!     }
//!     // A greeting needs none of the other methods, so they do nothing here.
//! #   fn media(&mut self, _: ConnId, _: &Bytes) {}
//! #   fn watch_capacity(&mut self, _: ConnId) {}
//! #   fn watch_written(&mut self, _: ConnId) {}
//! #   fn close(&mut self, _: ConnId, _: CloseHow, _: CloseReason, _: Cause) {}
//! #   fn close_with(&mut self, _: ConnId, _: CloseHow, _: CloseReason, _: u16, _: Cause) {}
//! #   fn ping(&mut self, _: ConnId) {}
//! #   fn resume(&mut self, _: ConnId) {}
//! #   fn authenticated(&mut self, _: ConnId) {}
//! #   fn message_limit(&mut self, _: ConnId, _: usize) {}
//! }
//!
//! // This host has no cluster. Its traits for the store and the other jobs are left out here.
//! impl SingleNode for Sent {}
//! # impl StreamEffects for Sent {}
//! # impl TenantEffects for Sent {}
//! # impl StoreEffects for Sent {
//! #   fn request(&mut self, _: RequestId, _: Request) {}
//! # }
//! # impl ThreadEffects for Sent {
//! #   fn migrate(&mut self, _: ConnId, _: usize, _: Box<Migration>) {}
//! #   fn post(&mut self, _: usize, _: EngineMessage) {}
//! #   fn wake(&mut self, _: Vec<Wake>) {}
//! #   fn offload(&mut self, _: RequestId, _: Box<dyn SlowCheck>) -> bool { false }
//! # }
//!
//! let config = Arc::new(Config::default());
//! let directory = Arc::new(Directory::default());
//! let challenges = Arc::new(Challenges::new().expect("the system has randomness"));
//! let mut shard = Shard::default();
//! shard.add(Box::new(Weald::new(0, config, directory, Arc::default(), challenges)));
//!
//! let now = Now { mono: MonoTime::ZERO, wall: WallTime::from_ms(1_800_000_000_000) };
//! let conn = ConnId { index: 0, generation: 1 };
//! let mut sent = Sent(Vec::new());
//! shard.open(now, conn, weald::PROTOCOL, Peer { source: "192.0.2.1".into() }.into(), &mut sent);
//!
//! let mut greeting = Vec::new();
//! Frame::Connect { version: 4, groups: Default::default(), sent_at_ms: now.wall.as_ms() }.encode(&mut greeting);
//! shard.message(now, conn, Bytes::from(greeting), &mut sent);
//! shard.end_of_turn(now, &mut sent);
//!
//! // The answer has the time that the host gave. Its first two bytes are a WebSocket header.
//! let answer = Frame::decode(&sent.0[0][2..]);
//! assert_eq!(answer, Ok(Frame::ConnectAck { version: 4, server_time_ms: now.wall.as_ms(), min_enc: 0 }));
//! ```
//!
//! | Module | Contents |
//! | --- | --- |
//! | [`shard`] | hands each event to its protocol |
//! | [`core`] | what every protocol needs; imports none of them |
//! | [`weald`] | the Weald protocol |
//! | [`trueseal`] | the TrueSeal relay |
//! | [`federation`] | the federation hub |
//! | [`skald`] | the Skald relay |
//! | [`cause`] | the list of reasons for which connections end and requests are refused |
#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

pub mod cause;
pub mod core;
pub mod federation;
pub mod shard;
pub mod skald;
pub mod trueseal;
pub mod weald;

pub use crate::core::event::Event;
pub use crate::core::{ConnId, Effects, Flow, Inbound, Now, Opening, Peer, Protocol, Rules};
pub use cause::Cause;
pub use drover_media::time::{MonoTime, WallTime};
pub use shard::Shard;
pub use weald::config::Config;
pub use weald::directory::Directory;
