//! The interface between a protocol and the process. A protocol attaches itself to a [`Setup`] and returns a [`Service`].

use crate::base::member::Member;
use crate::config::{Config, Key};
use crate::failure::Failure;
use drover_common::prometheus::Page;
use drover_storage::{RealmId, Store};
use drover_transport::{BindError, Bound, Relay, TlsSource, Transport};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

/// A running protocol, or another part of the process that has metrics or takes part in start and shutdown.
pub(crate) trait Service: Send + Sync {
    /// Called once the shards are running.
    fn started(&self, _relay: &Relay) {}

    /// Applies the service's limits from the settings that SIGHUP has read. Returns the settings that it could not
    /// change, after a warning for each.
    fn reconfigure(&self, _relay: &Relay, _config: &Config) -> Vec<Key> {
        Vec::new()
    }

    /// Whether `/readyz` may succeed.
    fn is_ready(&self) -> bool {
        true
    }

    /// The service's routes on the private listener. They require the operator's key or token.
    fn operator_routes(&self) -> Option<axum::Router> {
        None
    }

    /// Adds the service's fields to the JSON that the operator routes return for a workspace.
    fn describe_workspace(&self, _realm: &RealmId, _document: &mut serde_json::Value) {}

    /// Adds the service's lines to `/metrics`.
    fn metrics(&self, _page: &mut Page) {}

    /// Called when shutdown begins. Returns how long the shards may take to drain, if the protocol has a setting for
    /// that. The longest time that any service returns replaces the default.
    fn stopping(&self) -> Option<Duration> {
        None
    }

    /// Whether the service has outgoing requests left. Shutdown waits briefly for them after the shards have drained.
    fn is_busy(&self) -> bool {
        false
    }
}

/// What a protocol needs to attach itself to the relay.
pub(crate) struct Setup<'a> {
    /// The settings.
    pub(crate) config: &'a Config,
    /// The relay before its start, to which protocols, routes and listeners are added.
    pub(crate) relay: &'a mut Bound,
    /// The open store.
    pub(crate) store: &'a Arc<dyn Store>,
    /// This node's membership of a cluster. `None` on the embedded store.
    pub(crate) member: Option<&'a Member>,
    /// The configured certificate.
    pub(crate) tls: TlsSource,
    /// If only one protocol is served, without Weald, this is the setting that turns it on. Weald's listener does not
    /// exist then, so no route can be added to it.
    pub(crate) alone: Option<Key>,
}

impl Setup<'_> {
    /// Binds a listener and returns its address. A failure names `setting` as the source of the address.
    pub(crate) fn listen(&mut self, setting: &str, transport: impl Transport) -> Result<SocketAddr, Failure> {
        self.relay
            .listen(transport)
            .map_err(|error| listen_failure(setting, error))
    }
}

/// Handles the `outcome` of changing a connection limit on SIGHUP. An error holds the highest limit that is possible
/// without a restart; this function then logs a warning and returns `key`, as a setting that was not applied.
pub(crate) fn unraised(key: Key, outcome: Result<(), u64>) -> Option<Key> {
    let most = outcome.err()?;
    tracing::warn!("SIGHUP: {} needs a restart to rise above {most}", key.name);
    Some(key)
}

/// The failure for a listener that cannot start. If its address is the reason, the message names `setting`.
pub(crate) fn listen_failure(setting: &str, error: BindError) -> Failure {
    match error {
        BindError::Listen { listen, source } => Failure::cannot_listen(setting, listen, &source),
        error => bind_failure(error),
    }
}

/// The failure for a transport that cannot be set up: exit code 78 for an unusable certificate, otherwise 69.
pub(crate) fn bind_failure(error: BindError) -> Failure {
    match error {
        BindError::Tls(error) => Failure::config(format!("WEALD_RELAY_TLS: {error}")).writing(&error),
        error => Failure::unavailable(error.to_string()),
    }
}
