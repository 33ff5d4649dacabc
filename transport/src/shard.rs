//! The shard loop: one thread that carries bytes between sockets and one shard of the engine. It uses front ends only
//! through their interfaces. In unit tests, `fake` replaces the engine's shard.
//!
//! | Module | Contents |
//! | --- | --- |
//! | [`turn`], [`schedule`], [`output`], [`timers`] | one turn of the loop; fairness in reading, and in writing; deadlines |
//! | [`accept`], [`input`], [`write`](mod@write) | from a new socket to an open connection; from socket to engine; from outbox to socket |
//! | [`logins`] | the order of handshakes, when more clients log in than the shard has time for |
//! | [`io`], [`effects`], [`deferred`] | a shard's connections and queues; the engine's effects on them and on the store; the events that follow |
//! | [`flush`], [`close`], [`liveness`] | when queued output is written, and what follows; ending a connection; finding dead peers |
//! | [`media`], [`hold`], [`pressure`] | a MEDIA frame's way to its recipient; which frames wait for others under load; how long they wait |
//! | [`connection`], [`slab`], [`migration`], [`inspect`] | one connection; the table of all; moving one to another shard; ranking them for the operator |
//! | [`causes`] | reporting why a connection ends or is refused something |
//! | [`sockets`], [`channels`] | what carries a connection's bytes; the events and output of multiplexers |
//! | [`cluster`], [`forward`] | a node's views and lease; connections and RPCs that cross to other nodes |
//! | [`shared`], [`mailbox`], [`offload`], [`stop`] | what all shards share; messages from other threads; the pool for heavy work; shutdown |

pub(crate) mod accept;
pub(crate) mod causes;
mod channels;
mod close;
pub(crate) mod cluster;
pub(crate) mod connection;
mod deferred;
pub(crate) mod effects;
#[cfg(test)]
pub(crate) mod fake;
mod flush;
pub(crate) mod forward;
pub(crate) mod hold;
pub(crate) mod input;
pub(crate) mod inspect;
pub(crate) mod io;
pub(crate) mod liveness;
mod logins;
pub(crate) mod mailbox;
mod media;
pub(crate) mod migration;
pub(crate) mod offload;
pub(crate) mod output;
mod pressure;
pub(crate) mod schedule;
pub(crate) mod shared;
pub(crate) mod slab;
pub(crate) mod sockets;
pub(crate) mod stop;
pub(crate) mod timers;
pub(crate) mod turn;
pub(crate) mod write;

#[cfg(not(test))]
pub(crate) use drover_engine::Shard;
#[cfg(test)]
pub(crate) use fake::Shard;
