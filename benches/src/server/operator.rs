//! Requests to a relay's private listener, with which the bench acts as the relay's operator.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | [`nodes`] | what a relay says of its nodes and shards |
//! | [`driver`] | the relay's I/O driver, for the report |
//! | [`meter`] | the CPU time and memory of a relay on another machine |
//! | [`limits`] | whether a measurement fits the relay's limits |
//! | [`placement`] | names that spread workspaces evenly over the shards and nodes |
//! | [`tenancy`] | the workspaces that the bench creates on a running relay, and their removal |
//! | [`tenants`] | the disk space and the traffic of that relay's other workspaces |

pub(crate) mod driver;
pub(crate) mod limits;
pub(crate) mod meter;
pub(crate) mod nodes;
pub(crate) mod placement;
pub(crate) mod tenancy;
pub(crate) mod tenants;

use crate::base::error::{Doing as _, Error};
use crate::base::options::{Options, TOKEN, token};
use crate::link;
use drover_client::internal::operator::{Answer, Request, ask, connect};
use serde::de::DeserializeOwned;
use std::io::ErrorKind;
use std::time::Duration;
use std::{panic, thread};

/// How long the relay may take for an answer, unless the caller allows more.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(30);
/// The longest answer that is read. It is far above any page of a relay, and guards against a wrong address.
const ANSWER_BYTES_MAX: u64 = 256 << 20;

/// A client of a relay's private listener.
#[derive(Clone)]
pub(crate) struct Operator {
    address: String,
    token: Option<String>,
    timeout: Duration,
}

impl Operator {
    /// A client of the listener at `HOST:PORT`.
    pub(crate) fn new(address: &str, token: Option<&str>) -> Self {
        Self {
            address: address.to_owned(),
            token: token.map(str::to_owned),
            timeout: ANSWER_TIMEOUT,
        }
    }

    /// The client for `--metrics`, with the token of the environment. `None` without that flag.
    pub(crate) fn of(args: &Options) -> Option<Self> {
        Some(Self::new(args.metrics.as_deref()?, token().as_deref()))
    }

    /// This client, waiting up to `timeout` for each answer.
    pub(crate) fn waiting(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    /// Sends one request, and returns the answer whatever its status.
    pub(crate) fn ask(&self, method: &str, path: &str, body: &str) -> Result<Answer, Error> {
        const ASKING: &str = "ask the relay's private listener";

        // With an emulated link, the relay has a network namespace of its own, so the socket is made inside it.
        let stream = link::at_relay(|| connect(&self.address).doing(ASKING))?;
        let request = Request::new(method, path, body)
            .bearer(self.token.as_deref())
            .waiting(self.timeout);

        // Some scenarios ask from an async task, where the client must not be called.
        let exchange = || ask(stream, &self.address, request, ANSWER_BYTES_MAX);
        let joined = thread::scope(|scope| scope.spawn(exchange).join());
        match joined.unwrap_or_else(|panic| panic::resume_unwind(panic)) {
            Err(error) if matches!(error.kind(), ErrorKind::InvalidData | ErrorKind::UnexpectedEof) => Err(
                Error::Unexpected(format!("{} does not answer in plain HTTP", self.address)),
            ),
            answer => answer.doing(ASKING),
        }
    }

    /// Sends one request, and returns the body of the answer. Fails unless its status is 2xx.
    pub(crate) fn page(&self, method: &str, path: &str, body: &str) -> Result<String, Error> {
        let answer = self.ask(method, path, body)?;
        let advice = match answer.status {
            200..300 => return Ok(answer.body),
            401 | 403 => format!("; {TOKEN} must be the relay's operator token"),
            404 => format!("; --metrics must name the private listener of a relay that has {TOKEN} set"),
            _ => String::new(),
        };
        Err(Error::Unexpected(format!(
            "{} answered {method} {path} with {} {:.200}{advice}",
            self.address,
            answer.status,
            answer.body.lines().next().unwrap_or_default()
        )))
    }

    /// As [`Self::page`], for an answer in JSON.
    pub(crate) fn json<T: DeserializeOwned>(&self, method: &str, path: &str, body: &str) -> Result<T, Error> {
        serde_json::from_str(&self.page(method, path, body)?)
            .map_err(|error| Error::Unexpected(format!("the answer to {method} {path}: {error}")))
    }
}
