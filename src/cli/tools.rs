//! Commands that read no settings: `demo`, `bench` and `conform`.

use super::context::Context;
use crate::base::limits;
use crate::base::output::Output;
use crate::cli::demo;
use crate::failure::Failure;
use std::ffi::OsString;

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// Run a temporary relay with a simulated team of devices
    Demo(demo::DemoArgs),
    /// Measure a relay: rates, latencies, server CPU time, memory
    #[cfg(feature = "bench")]
    Bench(Box<drover_benches::BenchCommand>),
    /// Test any relay against the protocol. Exits 0 if it conforms, 1 if not, 75 if the run was cut short
    #[cfg(feature = "conform")]
    Conform(Box<super::conform::ConformArgs>),
}

impl Command {
    pub(crate) fn run(self, _: &Context<'_>, out: &mut Output<'_>) -> Result<(), Failure> {
        match self {
            Self::Demo(args) => {
                limits::raise();
                demo::demo(&args, out)
            }
            #[cfg(feature = "bench")]
            Self::Bench(args) => {
                // Each connection of the benchmark needs a file descriptor.
                limits::raise();
                crate::os::signals::on_interruption(drover_benches::abandon)?;
                match drover_benches::run_with(&args, super::bench_quic::client, out) {
                    Err(drover_benches::Error::System { .. }) if out.is_closed() => Ok(()),
                    ended => ended.map_err(bench_failure),
                }
            }
            #[cfg(feature = "conform")]
            Self::Conform(args) => super::conform::run(&args, out),
        }
    }
}

/// Returns the help text for this command line if the tool writes its own, or `None` if clap's is to be used. The bench
/// writes its own, because most of its flags apply to only some of its scenarios.
pub(super) fn help(args: &[OsString]) -> Option<String> {
    match args {
        #[cfg(feature = "bench")]
        [_, command, words @ ..] if command == "bench" => drover_benches::help(words),
        _ => None,
    }
}

#[cfg(feature = "bench")]
fn bench_failure(error: drover_benches::Error) -> Failure {
    let message = error.to_string();
    match error.cause() {
        drover_benches::Error::Usage(_) => Failure::usage(message),
        drover_benches::Error::Worse(_) | drover_benches::Error::Failed(_) => Failure::found(message),
        drover_benches::Error::Output { .. } => Failure::output(message),
        _ => Failure::unavailable(message),
    }
}
