//! `drover healthcheck` and `drover status`, which ask the running relay's private listener for `/healthz` and `/readyz`.
//! `status` gets the detailed report only if the operator token is configured, and the store's version in any case.

use super::context::Context;
use crate::base::output::Output;
use crate::config::{Config, Key};
use crate::failure::Failure;
use crate::server::private::store_version::StoreState;
use crate::server::remote::ask;
use drover_client::internal::operator::Request;
use serde_json::{Map, Value};

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// Check that the relay is running. Exits 0 if so, 1 if not
    Healthcheck,
    /// Print the relay's readiness report and the store's version. Exits 0 if it is ready, 1 if not, 69 if it is not running
    Status,
}

impl Command {
    pub(crate) fn run(self, context: &Context<'_>, out: &mut Output<'_>) -> Result<(), Failure> {
        let config = context.config_for_requests()?;
        match self {
            Self::Healthcheck => healthcheck(&config),
            Self::Status => status(&config, out),
        }
    }
}

fn healthcheck(config: &Config) -> Result<(), Failure> {
    match ask(config, Request::new("GET", "/healthz", "")) {
        Ok(answer) if answer.status == 200 => Ok(()),
        Ok(answer) => Err(Failure::found(format!("the relay answered {}", answer.status))),
        Err(failure) => Err(Failure::found(failure.message)),
    }
}

fn status(config: &Config, out: &mut Output<'_>) -> Result<(), Failure> {
    let token = config.tokens(Key::OperatorToken).first().copied();
    let answer = ask(config, Request::new("GET", "/readyz", "").bearer(token))?;
    let report = with_store_version(config, &answer.body);
    let _ = out.print(&format!(
        "{}\n",
        report.as_deref().unwrap_or(answer.body.trim_end())
    ));
    match answer.status {
        200 => Ok(()),
        status => Err(Failure::found(format!("the relay is not ready ({status})"))),
    }
}

/// Adds the store's version to the short readiness report that `/readyz` gives without a token. The version is taken
/// from the metrics, which need no token. Returns `None` if the report has it already, or the relay does not show it.
fn with_store_version(config: &Config, report: &str) -> Option<String> {
    let mut report: Map<String, Value> = serde_json::from_str(report).ok()?;
    if report.contains_key("store") {
        return None;
    }

    let metrics = ask(config, Request::new("GET", "/metrics", "")).ok()?;
    let store = StoreState::from_metrics(&metrics.body)?;
    report.insert("store".into(), store.document());
    Some(Value::Object(report).to_string())
}
