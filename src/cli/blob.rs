//! `drover put`, `drover get` and `drover blob`. The first two act as a client of any relay ([`transfer`]). `blob
//! orphans` lists or deletes the objects that no workspace references; it asks the running relay if that has locked the
//! store.

mod transfer;

use super::context::Context;
use crate::base::output::Output;
use crate::config::Config;
use crate::failure::Failure;
use crate::protocols::weald::blob::orphans::{Action, Error, PATH, report};
use crate::protocols::weald::blob::{open_existing, unavailable};
use crate::server::opening::{self, Intent};
use crate::server::remote::{ask_as_operator, unexpected};
use drover_client::internal::operator::Request;
use drover_wire::id::Hash;
use std::path::PathBuf;
use std::time::Duration;
use transfer::DeviceArgs;

/// How long the relay may take to list its orphans.
const TIMEOUT: Duration = Duration::from_secs(24 * 3600);

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// Upload a file as it is (encrypt it first) and print its hash
    Put {
        /// The file, up to 2 GiB
        file: PathBuf,
        #[command(flatten)]
        device: DeviceArgs,
    },
    /// Download an object and verify its hash
    Get {
        /// What `drover put` printed
        #[arg(value_parser = transfer::parse_hash)]
        hash: Hash,
        /// Where to save it; an existing file is replaced [default: the hash]
        file: Option<PathBuf>,
        #[command(flatten)]
        device: DeviceArgs,
    },
    /// Maintain the object store
    #[command(subcommand)]
    Blob(Maintenance),
}

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Maintenance {
    /// List the objects that no workspace knows. The relay may be running
    Orphans {
        /// Delete them too
        #[arg(long)]
        delete: bool,
        /// Delete them even if the restore marker is set, or no workspace has been founded
        #[arg(long, requires = "delete")]
        force: bool,
    },
}

impl Command {
    pub(crate) fn run(self, context: &Context<'_>, out: &mut Output<'_>) -> Result<(), Failure> {
        match self {
            Self::Put { file, device } => transfer::put(&device, &file, out),
            Self::Get { hash, file, device } => transfer::get(&device, hash, file, out),
            Self::Blob(Maintenance::Orphans { delete, force }) => {
                let action = match (delete, force) {
                    (false, _) => Action::List,
                    (true, false) => Action::Delete,
                    (true, true) => Action::ForceDelete,
                };
                orphans(&context.config_for_data()?, action, out)
            }
        }
    }
}

fn orphans(config: &Config, action: Action, out: &mut Output<'_>) -> Result<(), Failure> {
    let report = match opening::open(config, Intent::ReadAll)?.store() {
        Some(store) => report(store, &open_existing(config)?, action).map_err(|error| match error {
            Error::Refused(reason) => Failure::unavailable(reason),
            Error::Unavailable(error) => unavailable(config, &error),
        })?,
        None => {
            let (method, body) = match action {
                Action::List => ("GET", ""),
                Action::Delete => ("DELETE", ""),
                Action::ForceDelete => ("DELETE", r#"{"force":true}"#),
            };
            match ask_as_operator(config, Request::new(method, PATH, body).waiting(TIMEOUT))? {
                answer if answer.status == 200 => answer.body,
                answer => return Err(unexpected(&answer)),
            }
        }
    };
    let _ = out.print(&report);
    Ok(())
}
