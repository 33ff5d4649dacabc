//! Requests from a command to the running relay's private listener.
//!
//! The requests that manage the relay are authorised by `operator.key` in its data folder. This file also guards against
//! a *stray* store: if a relay answers but does not hold the store that the command's settings name, the command was
//! probably given the wrong data folder, and is refused.

use crate::base::database::{cluster, open_embedded, read_keyspace, store_failure};
use crate::base::logging::complain;
use crate::base::store_id::StoreId;
use crate::base::store_lock;
use crate::config::{Config, Key};
use crate::failure::Failure;
use crate::server::operator_key;
use crate::server::preflight::check_owners;
use drover_client::internal::operator::{self, Answer, Connection, Request, Response};
use drover_storage::Store;
use drover_storage::embedded::{Embedded, OpenError};
use std::io::{self, ErrorKind};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The size limit of an answer. It is enough for a workspace's transparency log of a few hundred thousand entries.
pub(crate) const ANSWER_BYTES_MAX: u64 = 32 << 20;
/// The `Host` header of a request to the relay on this machine.
const HOST: &str = "localhost";
/// The data folder of `drover.service`.
const SERVICE_DATA_DIR: &str = "/var/lib/drover";

/// Whether a relay answers on the private listener, whichever store it has.
pub(crate) fn a_relay_answers(config: &Config) -> bool {
    let is_relay = |answer: Answer| {
        let document: Option<serde_json::Value> = serde_json::from_str(&answer.body).ok();
        document.is_some_and(|document| document.get("ready").is_some())
    };
    ask(config, Request::new("GET", "/readyz", "")).is_ok_and(is_relay)
}

/// Fails if a relay answers on the private listener. Call it once it is clear that no relay has the configured store
/// open. A relay that answers anyway runs on another store, so the operator has probably named the wrong data folder.
pub(crate) fn refuse_beside_a_relay(config: &Config) -> Result<(), Failure> {
    if !a_relay_answers(config) {
        return Ok(());
    }
    Err(Failure::unavailable(format!(
        "a relay answers at {}, and its store is not the one in {}: name the folder it runs on with {} or {}",
        config.address(Key::ObservabilityListen),
        crate::base::database::location(config),
        Key::DataDir.name(),
        Key::DatabaseUrl.name(),
    )))
}

/// Fails if a relay is running but does not hold the embedded store that the settings name, which suggests a wrong data
/// folder. It does not create a missing store.
pub(crate) fn refuse_a_stray_store(config: &Config) -> Result<(), Failure> {
    if !config.is_embedded() {
        return Ok(());
    }
    config.refuse_former_store()?;
    refuse_beside_a_relay(config).or_else(|refusal| {
        if store_lock::is_held(config) {
            Ok(())
        } else {
            check_owners(config).and(Err(refusal))
        }
    })
}

/// Like [`refuse_a_stray_store`], but only if the settings leave the store at its default location. A store that they
/// name explicitly is accepted, so that an operator can prepare a second one beside a running relay.
///
/// With the default location there are two more checks. This fails if the working directory is a relay's data folder.
/// It warns if the default store is missing, but the working directory or the systemd service's folder has a store.
pub(crate) fn refuse_a_stray_default_store(config: &Config) -> Result<(), Failure> {
    if config.names_store() {
        return Ok(());
    }
    refuse_a_stray_store(config)?;
    let here = std::env::current_dir().ok();
    if let Some(folder) = here.filter(|folder| operator_key::read(folder).is_ok()) {
        return Err(Failure::config(other_folder(config, &folder)));
    }
    if let Some(folder) = store_nearby(config) {
        complain(format_args!("warning: {}", other_folder(config, &folder)));
    }
    Ok(())
}

/// Guards an import that is to replace data. Fails if the settings name no store and none exists at the default
/// location, but the working directory or the systemd service's data folder has a store, which was probably meant.
pub(crate) fn refuse_to_replace_nothing(config: &Config) -> Result<(), Failure> {
    match store_nearby(config) {
        Some(folder) => {
            refuse_a_stray_store(config)?;
            Err(Failure::config(other_folder(config, &folder)))
        }
        None => Ok(()),
    }
}

/// Looks for a store that the operator may have meant, if the settings name none and the default store does not exist.
/// Returns the working directory or the systemd service's data folder, whichever first has a relay's data.
fn store_nearby(config: &Config) -> Option<PathBuf> {
    if config.names_store() || Embedded::is_in(&config.store_dir()) {
        return None;
    }
    let mut folders = std::env::current_dir()
        .into_iter()
        .chain([SERVICE_DATA_DIR.into()]);
    folders.find(|folder| Embedded::is_complete(&folder.join("store")) || operator_key::read(folder).is_ok())
}

fn other_folder(config: &Config, folder: &Path) -> String {
    format!(
        "{} is not set, which means {}, but a relay's data is in {}. Set it to the folder that you mean, or for the \
         systemd service run the command with drover-admin",
        Key::DataDir.name(),
        config.data_dir().display(),
        folder.display(),
    )
}

/// The store, opened for reading.
pub(crate) enum StoreAccess {
    /// The embedded store of a stopped relay.
    Frozen(Arc<dyn Store>),
    /// A database, to which a relay may be writing.
    Live(Arc<dyn Store>),
    /// A running relay holds the embedded store.
    Locked,
}

/// Opens the configured store, unless a running relay has locked it. It does not create a missing store.
pub(crate) fn open_for_reading(config: &Config) -> Result<StoreAccess, Failure> {
    if let Some(options) = cluster(config)? {
        return read_keyspace(options).map(StoreAccess::Live);
    }
    refuse_a_stray_store(config)?;
    if !store_lock::is_held(config) && !Embedded::is_in(&config.store_dir()) {
        return Err(no_store(config));
    }
    match open_embedded(config)? {
        Err(OpenError::Locked(_)) => Ok(StoreAccess::Locked),
        opened => Ok(StoreAccess::Frozen(Arc::new(opened.map_err(store_failure)?))),
    }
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

    if answer.status == 401 && !config.is_embedded() {
        return Err(Failure::unavailable(format!(
            "the relay at {} does not run on {}: {} and {} must be those of one node",
            config.address(Key::ObservabilityListen),
            config.data_dir().display(),
            Key::DataDir.name(),
            Key::ObservabilityListen.name(),
        )));
    } else if answer.status == 401 {
        // A relay that rejects this folder's key runs on another folder or store. If what answered is not a relay at all, the
        // caller gets its response.
        refuse_beside_a_relay(config)?;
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

/// The failure of a command that needs a store and finds none.
pub(crate) fn no_store(config: &Config) -> Failure {
    if let Err(refusal) = config.refuse_former_store() {
        return refusal.into();
    }
    Failure::config(
        match check_owners(config).and_then(|()| refuse_beside_a_relay(config)) {
            Ok(()) => format!(
                "there is no store yet in {}: check {}",
                crate::base::database::location(config),
                Key::DataDir.name()
            ),
            Err(elsewhere) => elsewhere.message,
        },
    )
}
