//! What every protocol needs, as plain data structures. Nothing here names a protocol.
//!
//! | Item | Purpose |
//! | --- | --- |
//! | [`Rules`] | the trait that a protocol implements |
//! | [`event`], [`effects`], [`store`] | what comes into a shard, what goes out, and what it asks of a store |
//! | [`EngineMessage`], [`Migration`] | a message or a session on its way to another shard |
//! | [`Connections`], [`outbox`] | sessions by connection, and a connection's outbound queue |
//! | `paged` | a vector that grows without a pause |
//! | [`streams`] | further streams of a connection, and their queues |
//! | [`Replies`] | answers held in request order until their commit is durable |
//! | [`Commits`] | group commit: one batch in flight while the next one fills |
//! | `pipelines` | which realms share their commits: all on the embedded store, and none on a database |
//! | [`PendingRequests`] | outstanding requests |
//! | [`Timers`] | deadlines |
//! | [`Realms`], [`shard_of`] | the realms in memory, and which shard owns a realm |
//! | [`Placement`], [`Destination`] | which node serves a realm; RPCs and sessions on their way to another |
//! | `codec`, `slot_counts`, `lister` | the encoding between nodes; a count for each slot; the schedule of a sweep |
//! | `index` | the sequence numbers and ids of a stream |
//! | [`invariant`] | reporting a state that must not occur |
//! | [`budget`], [`refusal_log`] | rate limits for admission; the log line about a limit that refuses |
//! | [`disk_budget`] | the room that a protocol's queues may take on the disk |
//! | `refused` | what the operator is told about a refused request |
//! | [`wake`], [`Counter`] | push notifications; a metric |
//! | [`import`], [`blocking`] | where imported records go; writing a tenant to a store that is in use |

pub mod blocking;
pub mod budget;
pub(crate) mod codec;
mod commits;
mod connections;
mod counter;
pub mod disk_budget;
pub mod effects;
mod engine_message;
pub mod event;
pub mod import;
pub(crate) mod index;
pub mod invariant;
pub(crate) mod lister;
pub mod outbox;
pub(crate) mod paged;
mod pending_requests;
mod pipelines;
mod placement;
mod realms;
pub mod refusal_log;
pub(crate) mod refused;
mod remote;
mod replies;
mod rules;
pub(crate) mod slot_counts;
pub mod store;
pub mod streams;
mod timers;
pub mod wake;

pub(crate) use crate::cause::Cause;
pub(crate) use pipelines::{Batched, CommitPipelines, PipelineId};

pub use commits::Commits;
pub use connections::Connections;
pub use counter::Counter;
pub use effects::{CloseHow, CloseReason, Effects};
pub use engine_message::{EngineMessage, LockReply, Migration, Protocol};
pub use event::{ConnId, Flow, Inbound, Now, Opening, Peer, RequestId};
pub use paged::PagedVec;
pub use pending_requests::PendingRequests;
pub use placement::Placement;
pub use realms::{RealmSlot, RealmState, Realms, shard_key, shard_of};
pub use refused::{ConnPhase, RefusedRequest};
pub use remote::{Caller, Destination, RpcError};
pub use replies::Replies;
pub use rules::{Rules, RulesFactory};
pub use store::{Answer, Request};
pub use timers::Timers;
