//! `drover bench`: a load generator for any Weald relay, and the raw baselines that its figures are compared
//! with.
//!
//! **Only the module [`adapt`] is promised**, with which a program adds a rate controller for video. All other items may change
//! with any release.
//!
//! The generator runs one epoll loop, or one per thread for calls. Expensive work, such as hashing envelopes, signing
//! and founding a workspace, is done before the measurement starts. During the measurement, sending a SEND only copies
//! a template, and receiving a PUSH only reads its first bytes.
//!
//! A *scenario* is a workload, and a *variant* is one combination of build, setting, driver and transport on which it
//! is measured. A *run* is one measurement of a variant, and a *figure* is a named value that a run yields, such as
//! `p99_ms`. A *row* of the report holds the repeated runs of one measurement.
//!
//! Each folder uses only those below it:
//!
//! | Folder | Purpose |
//! | --- | --- |
//! | `cli` | the command line, its help, sweeps and the runner |
//! | `scenario` | the workloads, listed in `scenario::table` |
//! | `report` | results as text, Markdown, JSON and HTML, and the tools that read them |
//! | `server` | what is started or reached: the relay, peers and baselines |
//! | `client` | the generator's connections and their loops |
//! | `link` | the emulated network |
//! | `figure` | the catalogue of figures, latencies and time series |
//! | `base` | options, errors and small tools |
//!
//! # Adding to the bench
//!
//! - **A scenario** is a constant `Scenario` with its flags, checks and kinds of row. Copy
//!   `benches/src/scenario/ingest.rs`, and list it in `table.rs` there. Its function `run` needs to measure
//!   only one variant.
//! - **A figure** is an entry in `benches/src/figure/catalogue.rs`. Push its value to a run's `extra`. To
//!   make it a row's result or give it a target, name it in the scenario's `rows`.
//! - **A peer** is a file in `benches/src/server/peers/` that starts the server, and an entry in
//!   `benches/src/server/table.rs`. Add its measurement to `benches/src/scenario/peers.rs`. For calls, its
//!   client implements `Mapping`.
//! - **A kind of traffic** is a file in `benches/src/base/traffic/` that implements `Kind` and `Source`, as
//!   `video.rs` does, and an entry in `BUILT_IN`.

/// Prints a line to standard error. A failed write does not stop the measurement.
macro_rules! tell {
    ($($arg:tt)*) => {{
        use std::io::Write as _;
        let _ = writeln!(std::io::stderr(), "{}", drover_client::terminal::escape(&format!($($arg)*)));
    }};
}
pub(crate) use tell;

mod base;
mod cli;
mod client;
mod figure;
mod link;
mod report;
mod scenario;
mod server;

pub use base::adapt;
pub use base::error::Error;
pub use base::interruption::abandon;
pub use base::options::quic_client::{HandleEvent, NewQuicClient, QuicClient, QuicPacer, QuicRepeater};
pub use cli::command::BenchCommand;
pub use cli::help::help;
pub use cli::runner::{run, run_with};
