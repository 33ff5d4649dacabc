//! `drover certificate`: asks the running relay for a new certificate by ACME, and reports how that went.

use super::context::Context;
use crate::base::output::Output;
use crate::config::sections::tls::own_host;
use crate::failure::Failure;
use crate::protocols::weald::workspace::now_ms;
use crate::server::remote::{ask_as_operator, await_relay, unexpected};
use crate::server::tls::RENEWAL_WAIT;
use drover_client::internal::operator::{self, Request};
use serde_json::{Value, json};

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// Renew a certificate that the relay obtains by ACME
    #[command(subcommand)]
    Certificate(Action),
}

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Action {
    /// Have the running relay order a certificate now, and wait up to a minute for it. Exits 0 once it is served
    Renew {
        /// A workspace's host name, without a port. By default, the relay's own
        hostname: Option<String>,
    },
}

impl Command {
    pub(crate) fn run(self, context: &Context<'_>, out: &mut Output<'_>) -> Result<(), Failure> {
        let Self::Certificate(Action::Renew { hostname }) = self;
        let config = context.config_for_requests()?;
        let host = hostname.unwrap_or_else(|| own_host(&config));
        await_relay(&config).map_err(|failure| {
            Failure::unavailable(format!("this command needs a running relay: {failure}"))
        })?;

        let body = json!({ "hostname": host, "wait": true }).to_string();
        let request = Request::new("POST", "/certificates/renew", &body);
        let answer = ask_as_operator(&config, request.waiting(RENEWAL_WAIT + operator::TIMEOUT))?;
        let document: Value = match answer.status {
            202 => serde_json::from_str(&answer.body).map_err(|_| unexpected(&answer))?,
            409 => return Err(Failure::config(answer.body.trim())),
            _ => return Err(unexpected(&answer)),
        };

        if document["renewed"] != true {
            return Err(not_renewed(&host, &document));
        }
        let _ = out.print(&format!("{host} has a new certificate\n"));
        Ok(())
    }
}

/// The failure for a certificate that was not renewed, built from the relay's JSON answer. Either the order is still in
/// progress, or it has failed and will be retried.
fn not_renewed(host: &str, document: &Value) -> Failure {
    let (Some(error), Some(retry_at_ms)) = (document["error"].as_str(), document["retry_at"].as_u64()) else {
        return Failure::unavailable(format!(
            "{host} has no new certificate yet. The relay goes on with the order, and logs the outcome"
        ));
    };
    let retry_s = retry_at_ms.saturating_sub(now_ms()).div_ceil(1000);
    Failure::unavailable(format!(
        "{host} has no new certificate: {error}\nThe relay tries again in {retry_s} s."
    ))
}
