//! `drover healthcheck` and `drover status`, which ask the running relay's private listener for `/healthz` and `/readyz`.
//! `status` gets the detailed report only if the operator token is configured.

use super::context::Context;
use super::remote::ask;
use crate::base::config::{Config, Key};
use crate::base::failure::Failure;
use crate::base::output::Output;

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// Check that the relay is running. Exits 0 if so, 1 if not
    Healthcheck,
    /// Print the relay's readiness report. Exits 0 if it is ready, 1 if not, 69 if it is not running
    Status,
}

impl Command {
    pub(crate) fn run(self, context: &Context<'_>, out: &mut Output<'_>) -> Result<(), Failure> {
        let config = context.config()?;
        match self {
            Self::Healthcheck => healthcheck(&config),
            Self::Status => status(&config, out),
        }
    }
}

fn healthcheck(config: &Config) -> Result<(), Failure> {
    match ask(config, "GET", "/healthz", None, "") {
        Ok(answer) if answer.status == 200 => Ok(()),
        Ok(answer) => Err(Failure::found(format!("the relay answered {}", answer.status))),
        Err(failure) => Err(Failure::found(failure.message)),
    }
}

fn status(config: &Config, out: &mut Output<'_>) -> Result<(), Failure> {
    let token = config.tokens(Key::OperatorToken).first().copied();
    let answer = ask(config, "GET", "/readyz", token, "")?;
    let _ = out.print(&format!("{}\n", answer.body.trim_end()));
    match answer.status {
        200 => Ok(()),
        status => Err(Failure::found(format!("the relay is not ready ({status})"))),
    }
}
