//! The command line. A group of commands is one file with a `clap::Subcommand` enum that has a `run` method (see
//! [`health`]), and one line in `commands!` below.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | [`context`] | where a command finds its settings |
//! | [`listener`] | the relay that `workspace` and `top` ask, here or at a URL |
//! | [`progress`] | the progress bar |
//! | [`table`] | columns and sizes |
//! | [`workspace`] | `drover workspace` |
//! | [`top`] | `drover top` |
//! | [`node`] | `drover node` |
//! | [`certificate`] | `drover certificate` |
//! | [`health`] | `healthcheck` and `status` |
//! | [`store`] | `migrate`, `verify`, `snapshot` and `repair`, with [`store_check`] |
//! | [`erase`] | `drover erase` |
//! | [`backup`] | `export` and `import` |
//! | [`blob`] | `put`, `get` and `blob` |
//! | [`tools`] | `bench`, [`demo`] and [`conform`] |
//! | [`invite_log`] | the invites in the file of `--bootstrap-from-log` |
//! | [`bench_quic`] | the QUIC settings of the bench's clients |
//! | [`completions`] | `drover completions` |
//! | [`manual`] | the man pages |
//! | `reference` | generates docs/reference/commands.md (in tests only) |
//! | [`trueseal`] | `drover trueseal` |
//! | [`federation`] | `drover federation`, with the edge gateway |

mod backup;
#[cfg(feature = "bench")]
mod bench_quic;
mod blob;
mod certificate;
mod completions;
#[cfg(feature = "conform")]
mod conform;
mod context;
mod demo;
mod erase;
mod federation;
mod health;
mod invite_log;
mod listener;
mod manual;
mod node;
mod progress;
#[cfg(all(test, feature = "bench", feature = "conform"))]
mod reference;
mod store;
mod store_check;
mod table;
#[cfg(test)]
mod tests;
mod tools;
mod top;
mod trueseal;
mod workspace;

use crate::base::logging;
use crate::base::output::Output;
use crate::config::{self, Environment};
use crate::failure::Failure;
use crate::server::{preflight, serve, services};
use clap::FromArgMatches as _;
use clap::builder::{PathBufValueParser, TypedValueParser as _};
use clap::{CommandFactory, Parser, Subcommand, error::ErrorKind};
use context::Context;
use std::ffi::OsString;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

macro_rules! commands {
    ($($group:ident($commands:ty),)*) => {
        #[derive(Debug, Subcommand)]
        enum Command {
            /// Run the relay (the default)
            Serve,
            $(#[command(flatten)] $group($commands),)*
        }

        impl Command {
            fn run(self, context: &Context<'_>, out: &mut Output<'_>) -> Result<(), Failure> {
                match self {
                    Self::Serve => serve::serve(context.config()?, &mut logging::Console),
                    $(Self::$group(command) => command.run(context, out),)*
                }
            }
        }
    };
}

commands! {
    Workspace(workspace::Command),
    Top(top::Command),
    Node(node::Command),
    Certificate(certificate::Command),
    Tools(tools::Command),
    Health(health::Command),
    Store(store::Command),
    Erase(erase::Command),
    Federation(federation::Command),
    TrueSeal(trueseal::Command),
    Backup(backup::Command),
    Blob(blob::Command),
    Completions(completions::Command),
    Manual(manual::Command),
}

/// A relay server for sealed (end-to-end encrypted) traffic.
#[derive(Debug, Parser)]
#[command(name = "drover", disable_version_flag = true, after_help = AFTER_HELP)]
struct Cli {
    /// Read settings from PATH instead of relay.toml in the working directory
    #[arg(long, value_name = "PATH", global = true)]
    config: Option<PathBuf>,
    /// Check the settings and print each with its source, without starting
    #[arg(long)]
    check_config: bool,
    /// Print name and version
    #[arg(long, short = 'V')]
    version: bool,
    #[command(subcommand)]
    command: Option<Command>,
}

const AFTER_HELP: &str = "\
Without a command, drover runs the relay. Settings come from the environment (WEALD_RELAY_*, DROVER_*) and
from relay.toml; see docs/reference/configuration.md, which the package has in /usr/share/doc/drover.

Exit codes:
   0  success
   1  a check failed (conform, bench compare, healthcheck, status)
  64  bad arguments
  65  the archive to import is missing or damaged
  69  the relay, the store or an address is unavailable; retrying may help
  73  the archive could not be written
  74  the output could not be written
  75  the relay under test stopped or was full before the end
  78  the settings or the store are unusable; retrying will not help";

/// Runs the program and returns its exit code.
pub fn main(args: &[OsString]) -> ExitCode {
    crate::os::purge::start_thread();
    crate::os::syscall_filter::probe();
    logging::show_store_warnings();
    let environment = std::env::vars_os().collect();

    let ended = run(args, &environment, &mut std::io::stdout());
    logging::flush();
    match ended {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            logging::fatal(failure.report());
            ExitCode::from(failure.code())
        }
    }
}

/// Runs the program with an injected environment and output. A closed pipe on `out` is not a failure.
fn run(args: &[OsString], environment: &Environment, out: &mut dyn Write) -> Result<(), Failure> {
    let mut out = Output::text(out);
    let ended = command(args, environment, &mut out);
    out.end(ended)
}

/// Parses the arguments and runs the command that they name.
fn command(args: &[OsString], environment: &Environment, out: &mut Output<'_>) -> Result<(), Failure> {
    let mut print = |text: &str| {
        // `out` remembers a write error, and `run` reports it.
        let _ = out.print(text);
        Ok(())
    };
    let check = |file: Option<&Path>| -> Result<String, Failure> {
        let config = services::load_config(environment, file)?;
        for warning in preflight::dry_run(&config)? {
            logging::complain(format_args!("warning: {warning}"));
        }
        Ok(config::report(&config))
    };

    // Accept `drover -- demo` by dropping the `--`. It is left over when `cargo run` in `cargo run -- demo` is replaced
    // with `drover`.
    if args.len() > 2 && args[1] == "--" {
        return command(&[&args[..1], &args[2..]].concat(), environment, out);
    }

    // `bench --invite LINK CODE` takes two words. With `--code`, the word after the link is not the code and may be the
    // scenario, so the option is rewritten as `--invite=LINK`, which takes no further word.
    if args.get(1).is_some_and(|first| first == "bench")
        && args.iter().any(|arg| arg.to_string_lossy().starts_with("--code"))
        && let Some(at) = args.windows(2).position(|pair| pair[0] == "--invite")
    {
        let joined = [args[at..at + 2].join("=".as_ref())];
        return command(
            &[&args[..at], &joined, &args[at + 2..]].concat(),
            environment,
            out,
        );
    }

    // If one of these is the first argument, it is handled here so that the remaining arguments are ignored, where clap
    // might refuse them. Only `--config` is still read, by `--check-config`. In later positions, these flags are
    // parsed by clap below.
    match args.get(1).and_then(|first| first.to_str()) {
        Some("--version" | "-V" | "version") => return print(VERSION),
        Some("--help" | "-h") => return print(&Cli::command().render_help().to_string()),
        Some("--check-config") => return print(&check(config_argument(&args[2..]).as_deref())?),
        _ => {}
    }

    // `drover trueseal` also accepts the original server's long flags with one dash, for which clap needs two.
    let matches = with_checked_paths(Cli::command()).try_get_matches_from(trueseal::with_two_dashes(args));
    let cli = match matches.and_then(|matches| Cli::from_arg_matches(&matches)) {
        Ok(cli) => cli,
        Err(error) if error.kind() == ErrorKind::DisplayHelp => {
            return print(&tools::help(args).unwrap_or_else(|| error.to_string()));
        }
        // Only the usage errors of `backup` and `restore` are reworded, into the form that scripts expect.
        Err(error) => return Err(backup::name_command(args, usage(&error))),
    };

    if cli.version {
        return print(VERSION);
    }
    let context = Context {
        environment,
        file: cli.config.as_deref(),
    };
    if cli.check_config {
        return print(&check(context.file)?);
    }
    cli.command.unwrap_or(Command::Serve).run(&context, out)
}

const VERSION: &str = concat!("drover ", env!("CARGO_PKG_VERSION"), "\n");

/// Converts a clap error to a usage failure. A bare `drover workspace` gets the help of that command.
fn usage(error: &clap::Error) -> Failure {
    let text = error.to_string();
    let text = match error.kind() {
        ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => format!("a command is missing\n\n{text}"),
        _ => text.strip_prefix("error: ").unwrap_or(&text).to_owned(),
    };
    Failure::usage(text.trim_end())
}

/// The value of `--config`. Other arguments are ignored with a warning.
fn config_argument(args: &[OsString]) -> Option<PathBuf> {
    let mut args = args.iter();
    let mut file = None;
    while let Some(arg) = args.next() {
        let text = arg.to_string_lossy();
        match text.split_once('=') {
            Some(("--config", path)) => file = file.or(Some(path.into())),
            None if text == "--config" && args.len() > 0 => file = file.or(args.next().map(PathBuf::from)),
            // Print only the part before `=`, since the value may be a secret.
            pair => logging::complain(format_args!(
                "warning: ignoring the argument {:?}; name a settings file with --config PATH",
                pair.map_or(&*text, |(name, _)| name)
            )),
        }
    }
    file
}

/// Applies [`crate::config::path_argument`] to every path of every command.
fn with_checked_paths(command: clap::Command) -> clap::Command {
    command.mut_subcommands(with_checked_paths).mut_args(|arg| {
        let is_path = arg.get_value_parser().type_id() == std::any::TypeId::of::<PathBuf>();
        if is_path {
            arg.value_parser(PathBufValueParser::new().try_map(crate::config::path_argument))
        } else {
            arg
        }
    })
}
