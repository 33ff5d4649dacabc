//! End-to-end tests: the program itself, real sockets, real files, real signals. One binary, a module for each story.
#![expect(clippy::unwrap_used)]

#[cfg(feature = "bench")]
mod bench;
#[cfg(feature = "bench")]
mod bench_calls;
#[cfg(feature = "bench")]
mod bench_meetings;
#[cfg(feature = "bench")]
mod bench_moq;
#[cfg(feature = "bench")]
mod bench_results;
#[cfg(feature = "bench")]
mod bench_scale;
#[cfg(feature = "bench")]
mod bench_server;
mod causes;
mod clients;
#[cfg(feature = "conform")]
mod conform;
mod crash;
mod database;
mod direct_io;
mod docs;
#[cfg(feature = "bench")]
mod experiments;
#[cfg(feature = "bench")]
mod full_socket;
mod limits;
mod migration;
mod outages;
mod output;
#[cfg(feature = "conform")]
mod sabotage;
mod services;
mod shards;
mod story;
mod tenants;
#[cfg(feature = "bench")]
mod transports;
mod versions;
mod wakes;
