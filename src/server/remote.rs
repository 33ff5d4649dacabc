//! Requests from a command to the running relay's private listener.
//!
//! The requests that manage the relay are authorised by `operator.key` in its data folder.

use crate::base::store_id::StoreId;
use crate::base::store_lock;
use crate::config::{Config, Key};
use crate::failure::Failure;
use crate::server::operator_key;
use crate::server::preflight::check_owners;
use drover_client::internal::operator::{self, Answer, Connection, Request, Response};
use std::io::{self, ErrorKind};
use std::net::TcpStream;

/// The size limit of an answer. It is enough for a workspace's transparency log of a few hundred thousand entries.
pub(crate) const ANSWER_BYTES_MAX: u64 = 32 << 20;
/// The `Host` header of a request to the relay on this machine.
const HOST: &str = "localhost";

/// Whether a relay answers on the private listener, whichever store it has.
pub(crate) fn a_relay_answers(config: &Config) -> bool {
    let is_relay = |answer: Answer| {
        let document: Option<serde_json::Value> = serde_json::from_str(&answer.body).ok();
        document.is_some_and(|document| document.get("ready").is_some())
    };
    ask(config, Request::new("GET", "/readyz", "")).is_ok_and(is_relay)
}

/// The failure for a relay that answers, but does not hold the store of `config`. The operator has probably named the
/// wrong data folder.
pub(super) fn runs_on_another_store(config: &Config) -> Failure {
    Failure::unavailable(format!(
        "a relay answers at {}, and its store is not the one in {}: name the folder it runs on with {} or {}",
        config.address(Key::ObservabilityListen),
        config.store_location(),
        Key::DataDir.name(),
        Key::DatabaseUrl.name(),
    ))
}

/// Sends a request as it is, and fails at once if no relay listens.
pub(crate) fn ask(config: &Config, request: Request) -> Result<Answer, Failure> {
    let stream = store_lock::connect(config).map_err(|error| no_answer(config, error))?;
    operator::ask(stream, HOST, request, ANSWER_BYTES_MAX).map_err(|error| no_response(config, error))
}

/// Sends a request with the operator key, for a caller that expects a relay to be running on the store. Only connecting
/// is retried, while that relay is starting.
pub(crate) fn ask_as_operator(config: &Config, request: Request) -> Result<Answer, Failure> {
    let (stream, request) = connect_as_operator(config, request)?;
    let answer = operator::ask(stream, HOST, request, ANSWER_BYTES_MAX);
    let answer = answer.map_err(|error| no_response(config, error))?;

    if answer.status == 401 && config.is_store_shared() {
        return Err(Failure::unavailable(format!(
            "the relay at {} does not run on {}: {} and {} must be those of one node",
            config.address(Key::ObservabilityListen),
            config.data_dir().display(),
            Key::DataDir.name(),
            Key::ObservabilityListen.name(),
        )));
    }
    // A relay that rejects this folder's key runs on another folder or store. If what answered is not a relay at all, the
    // caller gets its response.
    if answer.status == 401 && a_relay_answers(config) {
        return Err(runs_on_another_store(config));
    }
    Ok(answer)
}

/// As [`ask_as_operator`], for a response of any length, which the caller reads as it comes. Returns `None` if what
/// listens there does not answer in HTTP.
pub(crate) fn download_as_operator(config: &Config, request: Request) -> Result<Option<Response>, Failure> {
    let (stream, request) = connect_as_operator(config, request)?;
    match Connection::over(stream, HOST).and_then(|connection| connection.send(request)) {
        Ok(response) => Ok(Some(response)),
        Err(error) if matches!(error.kind(), ErrorKind::InvalidData | ErrorKind::UnexpectedEof) => Ok(None),
        Err(error) => Err(no_response(config, error)),
    }
}

/// Fails unless a relay listens, or begins to while it holds the store.
pub(crate) fn await_relay(config: &Config) -> Result<(), Failure> {
    let connected = store_lock::connect_to_holder(config);
    connected.map(drop).map_err(|error| no_answer(config, error))
}

/// Connects to the relay that has the store. Returns the connection, and `request` with the credentials for that relay.
fn connect_as_operator(config: &Config, request: Request) -> Result<(TcpStream, Request), Failure> {
    // A relay has its key and token before it listens, so those that are read after connecting are current.
    let connected = store_lock::connect_to_holder(config);
    let key = operator_key::read(&config.data_dir()).or_else(|error| {
        // If the data folder has files of another user, that is the more helpful error.
        check_owners(config)?;
        Err(Failure::unavailable(format!(
            "a relay has the store, and its key can't be read: {error}. Does it run on {} ({})?",
            config.data_dir().display(),
            Key::DataDir.name()
        )))
    })?;

    let mut request = request.bearer(Some(&key));
    if let Some(store) = StoreId::find(config) {
        request = store.name_in(request);
    }

    let stream = connected.map_err(|error| no_answer(config, error))?;
    Ok((stream, request))
}

/// The failure for an answer that the command cannot use.
pub(crate) fn unexpected(answer: &Answer) -> Failure {
    Failure::unavailable(format!(
        "the relay answered {}: {}",
        answer.status,
        answer.body.trim()
    ))
}

/// The failure for a request that was sent, but not answered. A timeout is reported in the system's words for a socket
/// that stays silent, which scripts may look for.
fn no_response(config: &Config, error: io::Error) -> Failure {
    if error.kind() == ErrorKind::TimedOut {
        return no_answer(config, rustix::io::Errno::AGAIN.into());
    }
    no_answer(config, error)
}

fn no_answer(config: &Config, error: io::Error) -> Failure {
    let listener = config.address(Key::ObservabilityListen);
    Failure::unavailable(format!(
        "no answer from the private listener at {listener}: {error}"
    ))
}
