//! The QUIC front end: quinn-proto on the shard loop (docs/reference/quic.md).
//!
//! To the loop, the control stream of a QUIC connection is one more socket. It has the same connection state, outbox,
//! scheduling and limits as a TCP connection.
//!
//! | Module | Contents |
//! | --- | --- |
//! | `listener`, `tuning` | what the binary configures |
//! | `udp`, `endpoints`, `port` | one shard's socket and endpoints of a listener; admission of handshakes |
//! | `batch` | collects a turn's UDP sends, and joins packets for segmentation offload |
//! | `openings` | tells the packets that open connections from the others, which are served first |
//! | `ids` | connection ids, which steer packets to the connection's shard |
//! | `connections` | one shard's QUIC connections: packet routing between shards, timers, panic isolation |
//! | `connection`, `output`, `webtransport` | one connection without I/O: input and closing; streams and datagrams; HTTP/3 |
//! | `scheduler` | holds back the output of a connection in a call until it can leave |
//! | `repeats` | sends a call's packets twice on a path that loses them at random |
//! | `video_floor` | the minimum congestion window for video, and its guard |
//! | `quinn_internals` | all that relies on what the library does not promise; read it before updating quinn |
//! | `ecn`, `reset_key` | the fallback for paths that drop ECN-marked packets; the key of stateless resets |
//! | `mapping` | Weald's hello, framing and close codes |
//! | `serve` | the multiplexer, through which the loop serves the connections |
//! | `stats`, `listing`, `causes`, `qlog` | what can be observed |
//! | `simulation` | a connection on a simulated network, for tests and fuzzing |

mod batch;
mod causes;
mod connection;
mod connections;
mod ecn;
mod endpoints;
mod ids;
mod listener;
mod listing;
mod mapping;
mod openings;
mod output;
#[cfg(test)]
mod overload_tests;
mod port;
mod qlog;
pub(crate) mod quinn_internals;
mod repeats;
mod reset_key;
mod scheduler;
mod serve;
#[cfg(any(test, feature = "simulation"))]
#[doc(hidden)]
pub mod simulation;
mod stats;
pub(crate) mod tuning;
mod udp;
mod video_floor;
mod webtransport;

pub(crate) use listener::Profile;
pub use listener::{Application, QuicListener};
pub use qlog::{Qlog, QlogFilter, Trace};
pub use quinn_internals::controller::carry_video;
pub use quinn_internals::pacing::Pacer;
/// The QUIC library, whose traits a congestion controller implements.
pub use quinn_proto;
pub use repeats::{Call, Repeats};
pub(crate) use serve::{Posted, Quic};
pub use stats::{COUNTERS, HISTOGRAMS, PathReport, ProfileReport};
pub use tuning::{Congestion, Custom, NewController, Recovery, Repeating, Tuning};
