//! `drover bench`: a load generator for any Weald relay, and the raw baselines its figures are read against.
//!
//! One epoll loop; for calls, one on each thread. Everything expensive (hashing envelopes, signing, founding a workspace) happens before
//! a measured window opens; inside it a SEND is one copy of a template and a PUSH is one look at its head.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | `command`, `options` | the command line |
//! | `runner` | variants of a scenario, measured in alternation |
//! | `sweep` | the combinations of `--vary`, checked before the first run |
//! | `authority` | the founder: access sets, invites |
//! | `error` | what can go wrong, said so that one knows what to change |
//! | `columns` | numbers from text files, as editors and spreadsheets save them |
//! | `link` | one connection over TCP, TLS or QUIC |
//! | `wsframe` | WebSocket heads by hand: masked ones out, unmasked ones in |
//! | `peer` | one blocking connection: upgrade, CONNECT, AUTH, and requests |
//! | `workspace` | founding and joining a workspace, admitting devices, files of device keys |
//! | `keys` | random keys and names |
//! | `net` | the loop: many connections, one `Load` |
//! | `lane` | envelopes of one connection, made ahead of time |
//! | `inflight` | when what is under way was sent, and latencies from it |
//! | `process` | CPU time and memory of a process, from /proc |
//! | `spawn` | a relay of this binary on a temporary directory |
//! | `keyspace` | a temporary keyspace for relays on a database |
//! | `children` | what must not outlive the bench |
//! | `machine` | what the figures were measured on |
//! | `measure` | what one run measured, and medians over runs |
//! | `settings` | what tells rows apart |
//! | `series` | a run second by second, and its progress |
//! | `traffic` | what participants of calls send: voice, video, recordings |
//! | `scenario` | the workloads, listed in `scenario::table` |
//! | `baseline` | the same work without a relay: echo, fan-out, append, stream, forwarding |
//! | `peers` | the same shapes of work done by Redis and coturn |
//! | `network` | the emulated link between generator and relay |
//! | `report` | what was measured as a table, as Markdown, as JSON, as a page with plots; figures that must be reached |
//! | `compare` | two such JSON files side by side, and what is worse |
//! | `merge` | the files of several generators as one |

/// A line on standard error; if nobody can read it, the measurement goes on.
macro_rules! tell {
    ($($arg:tt)*) => {{
        use std::io::Write as _;
        let _ = writeln!(std::io::stderr(), "{}", drover_client::terminal::escape(&format!($($arg)*)));
    }};
}
pub(crate) use tell;

/// The command line.
pub mod args {
    pub use crate::command::BenchCommand;
    pub use crate::compat::*;
    pub use crate::options::tools::{CompareArgs, ForwarderArgs};
    pub use crate::options::{Attack, Latency, Side};
}
mod authority;
mod baseline;
mod children;
mod columns;
mod command;
mod compare;
mod compat;
mod error;
mod inflight;
mod keys;
mod keyspace;
mod lane;
mod link;
mod machine;
mod measure;
mod merge;
mod net;
mod network;
mod options;
mod peer;
mod peers;
mod process;
mod report;
mod runner;
mod scenario;
mod series;
mod settings;
mod spawn;
mod sweep;
mod traffic;
mod workspace;
mod wsframe;

pub use args::BenchCommand;
pub use children::abandon;
pub use error::Error;
pub use options::quic_client::{HandleEvent, NewQuicClient, QuicClient};
pub use runner::{run, run_with};
