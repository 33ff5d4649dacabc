//! `drover erase`: runs the embedded store's erasure pass, through the running relay if that has locked the store.

use super::context::Context;
use super::listener::{Listener, Location};
use crate::base::output::Output;
use crate::failure::Failure;
use crate::server::erasure::{ONLY_EMBEDDED, erase_stopped};
use crate::server::opening::{self, Intent};
use crate::server::remote::unexpected;
use serde_json::Value;

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// Erase deleted data from the embedded store's files now, and wait until that is done. The relay may be running
    Erase {
        #[command(flatten)]
        location: Location,
    },
}

impl Command {
    pub(crate) fn run(self, context: &Context<'_>, out: &mut Output<'_>) -> Result<(), Failure> {
        let Self::Erase { location } = self;
        if location.is_remote() {
            let config = context.config_for_requests()?;
            erase_running(&Listener::new(&config, &location)?)?;
        } else {
            erase_here(context, &location)?;
        }

        // `Output::end` reports a failed write.
        let _ = out.print("deleted data is erased from the store's files\n");
        Ok(())
    }
}

/// Erases the store that this machine's settings name.
fn erase_here(context: &Context<'_>, location: &Location) -> Result<(), Failure> {
    let config = context.config_for_data()?;
    if config.store_dir().is_none() {
        return Err(Failure::config(ONLY_EMBEDDED));
    }

    match opening::open(&config, Intent::Change)?.store() {
        Some(store) => erase_stopped(store)
            .map(drop)
            .map_err(|incomplete| Failure::unavailable(incomplete.to_string())),
        None => erase_running(&Listener::new(&config, location)?),
    }
}

fn erase_running(relay: &Listener<'_>) -> Result<(), Failure> {
    let answer = relay.ask("POST", "/erase", "")?;
    let document: Value = serde_json::from_str(&answer.body).unwrap_or_default();
    match answer.status {
        200 if document["erased"].is_u64() => Ok(()),
        409 => Err(Failure::config(answer.body.trim())),
        _ => Err(unexpected(&answer)),
    }
}
