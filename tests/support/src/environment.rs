//! The environment of the programs that tests start. It is the same on every machine, whatever its cores, its proxy and
//! the variables that its user has exported.

use std::env::var_os;
use std::ffi::OsStr;
use std::process::Command;

/// The shards of a test's relay. Its memory, threads and descriptors grow with them, and tests put bounds on those.
const SHARDS: &str = "2";

/// The variables that are passed on. With the last two, a whole suite can run on another I/O driver, or with the pools
/// of a large machine.
const INHERITED: [&str; 4] = ["PATH", "TMPDIR", "DROVER_IO", "DROVER_SHARDS"];

/// A command with the tests' environment, for the program or for a shell that runs it.
pub fn isolated(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    isolate(&mut command);
    command
}

/// Replaces a command's whole environment with that of the tests.
pub fn isolate(command: &mut Command) -> &mut Command {
    command
        .env_clear()
        .env("DROVER_SHARDS", SHARDS)
        // Otherwise each start would hash the unoptimised executable, which takes a third of its CPU time.
        .env("WEALD_RELAY_IMAGE_DIGEST", "sha256:00");

    for name in INHERITED {
        if let Some(value) = var_os(name) {
            command.env(name, value);
        }
    }
    command
}
