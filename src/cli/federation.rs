//! `drover federation`.

mod gateway;
mod inspect;
mod keys;

use super::context::{Context, config_with};
use crate::base::output::Output;
use crate::config::Key;
use crate::failure::Failure;
use crate::server::serve;
use crate::server::services::load_config;
use drover_client::federation::Error;

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// Run or manage a federation hub or edge
    #[command(subcommand)]
    Federation(Subcommand),
}

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Subcommand {
    /// Run the hub without the other protocols
    Hub,
    /// Run a gateway that connects a local agent relay to a hub: JSON lines on stdin and stdout, or HTTP
    Edge {
        /// Make this agent federated before connecting; may be repeated
        #[arg(long = "agent", value_name = "NAME")]
        agents: Vec<String>,
    },
    #[command(flatten)]
    Keys(keys::Command),
    /// Print the running hub's edges and outboxes. Exits 0 if it is ready, 1 if not, 69 if it is not running
    Status {
        /// Print JSON instead of a table
        #[arg(long)]
        json: bool,
    },
    /// Print the routing log of a running or stopped hub as JSON lines, oldest first
    Log,
}

impl Command {
    pub(crate) fn run(self, context: &Context<'_>, out: &mut Output<'_>) -> Result<(), Failure> {
        // The commands other than `hub` load the settings with the hub turned off, so that its settings need not be
        // complete.
        let config = || {
            let mut environment = context.environment.clone();
            environment.extend([(Key::Federation.name().into(), "off".into())]);
            load_config(&environment, context.file).map(super::context::prepare_for)
        };
        let Self::Federation(command) = self;
        match command {
            Subcommand::Hub => serve::alone(config_with(context, &[Key::Federation])?, Key::Federation),
            Subcommand::Edge { agents } => gateway::run(&config()?, agents),
            Subcommand::Keys(command) => command.run(&config()?, out),
            Subcommand::Status { json } => inspect::status(&config()?, json, out),
            Subcommand::Log => inspect::log(&config()?, out),
        }
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        match error {
            Error::Config(reason) => Self::config(reason),
            Error::Refused(_) => Self::usage(error.to_string()),
            _ => Self::unavailable(error.to_string()),
        }
    }
}
