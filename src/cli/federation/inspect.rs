//! `drover federation status` and `drover federation log`.

use crate::base::output::Output;
use crate::config::sections::federation as settings;
use crate::config::{Config, Key};
use crate::failure::Failure;
use crate::protocols::federation::report::log_page;
use crate::server::opening::{self, Intent};
use crate::server::remote;
use drover_client::internal::operator::Request;
use serde_json::Value;

const COLUMNS: [&str; 10] = [
    "edge_id",
    "trust",
    "connected",
    "outbox_entries",
    "accepted",
    "duplicate",
    "refused",
    "delivered",
    "rejected",
    "dropped",
];

fn ask(config: &Config, path: &str) -> Result<Value, Failure> {
    let answer = remote::ask_as_operator(config, Request::new("GET", path, ""))?;
    match (answer.status, serde_json::from_str(&answer.body)) {
        (200, Ok(value)) => Ok(value),
        (404, _) => Err(Failure::unavailable("the running relay has no federation hub")),
        _ => Err(remote::unexpected(&answer)),
    }
}

pub(super) fn status(config: &Config, as_json: bool, out: &mut Output<'_>) -> Result<(), Failure> {
    remote::await_relay(config)?;
    let status = ask(config, "/federation/status")?;
    let text = if as_json {
        format!("{status}\n")
    } else {
        table(&status)
    };
    let _ = out.print(&text);

    if status["ready"] == true {
        Ok(())
    } else {
        Err(Failure::found("the hub is not ready"))
    }
}

fn table(status: &Value) -> String {
    let cell = |value: &Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    let mut rows = vec![COLUMNS.map(str::to_uppercase)];
    rows.extend(
        status["edges"]
            .as_array()
            .into_iter()
            .flatten()
            .map(|edge| COLUMNS.map(|name| cell(&edge[name]))),
    );
    let widths: Vec<_> = (0..COLUMNS.len())
        .filter_map(|i| rows.iter().map(|row| row[i].len()).max())
        .collect();

    let mut text = format!("hub {}\n", cell(&status["hub"]));
    if status["trust_file_valid"] == false {
        text += "warning: the trust file is invalid; the previous set is in use\n";
    }
    for row in rows {
        let line: String = row
            .iter()
            .zip(&widths)
            .map(|(cell, width)| format!("{cell:width$}  "))
            .collect();
        text = text + line.trim_end() + "\n";
    }
    text
}

pub(super) fn log(config: &Config, out: &mut Output<'_>) -> Result<(), Failure> {
    let opened = opening::open(config, Intent::ReadHubLog)?;
    let retention_ms = settings::millis(config, Key::FederationLogRetention);

    let mut next = Some(0);
    while let Some(after) = next
        && !out.is_closed()
    {
        let page = match opened.store() {
            Some(store) => log_page(store, after, retention_ms)
                .map_err(|error| Failure::unavailable(error.explain(store)))?,
            None => ask(config, &format!("/federation/log/{after}"))?,
        };
        let rows = page["rows"].as_array().into_iter().flatten();
        let _ = out.print(&rows.map(|row| format!("{row}\n")).collect::<String>());
        next = page["next"].as_u64();
    }
    Ok(())
}
