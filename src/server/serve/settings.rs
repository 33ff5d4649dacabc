//! Applies a changed settings file to the running relay: the settings in [`RELOADED`], which close no connection. Every
//! other change is reported as needing a restart. The settings in effect are recorded in the data folder.

use super::engine_config;
use crate::base::logging::{self, AUDIT};
use crate::base::settings_file;
use crate::config::sections::connections;
use crate::config::{Config, Key, RELOADED};
use crate::protocols::service::unraised;
use crate::protocols::weald::blob;
use crate::protocols::weald::handoff::HandoffPage;
use crate::server::policy;
use crate::server::running::Running;
use drover_engine::core::EngineMessage;
use drover_transport::Relay;
use std::sync::{Arc, Weak};

/// Records the settings in effect, for the relay's backups. A failure, as on a full disk, does not stop the relay.
pub(super) fn record(running: &Running, config: &Config) {
    if let Err(error) = config.record_start(running.operator_key.is_shared) {
        tracing::warn!(%error, "the settings were not recorded in DROVER_DATA_DIR, so backups may hold earlier ones");
    }
}

/// A function that reads the settings file again and applies it. An invalid file changes nothing. The function holds
/// only weak references to `running` and `handoff`, since both would keep the store open at shutdown.
///
/// `handoff` is the page that serves sealed first invites, which needs the current operator tokens. `alone` is the
/// on/off setting of the only protocol served, or `None` if the relay serves Weald. It decides which settings are in
/// the `policy`, which the nodes of a cluster compare.
pub(super) fn reloader(
    running: &Arc<Running>,
    handoff: Option<&Arc<HandoffPage>>,
    alone: Option<Key>,
) -> Arc<dyn Fn() + Send + Sync> {
    let running = Arc::downgrade(running);
    let handoff = handoff.map(Arc::downgrade);

    Arc::new(move || {
        let Some(running) = running.upgrade() else { return };
        let reloaded = match running.current().reload() {
            Ok(reloaded) => reloaded,
            Err(error) => {
                tracing::warn!(%error, "SIGHUP: the settings are invalid and were not reloaded");
                return;
            }
        };
        settings_file::log(&running.config);

        let handoff = handoff.as_ref().and_then(Weak::upgrade);
        let applied = running.with_relay(|relay| apply(&running, relay, handoff.as_deref(), reloaded));
        if applied.is_none() {
            tracing::warn!("SIGHUP: the relay is starting or stopping, and the settings were not reloaded");
        } else if let Some(member) = running.member.as_ref().filter(|it| it.link.is_some()) {
            // A member without a link has no node secret and serves alone, so no other node would compare its policy.
            member.node.set_policy(policy::of(&running.current(), alone));
        }
    })
}

/// Puts the `changed` settings of `new` into effect where that is possible, and logs each of them.
fn apply(
    running: &Running,
    relay: &Relay,
    handoff: Option<&HandoffPage>,
    (new, changed): (Config, Vec<Key>),
) {
    let (mut applied, fixed): (Vec<Key>, _) = changed.into_iter().partition(|key| RELOADED.contains(key));

    // The transport and each service may keep the old value of a setting, which then does not count as applied. For
    // example, a connection limit can rise only so far without a restart. A higher one changes nothing, and `unraised`
    // then logs a warning and returns the key.
    let kept = unraised(
        Key::MaxConnections,
        relay.set_max_connections(new.limit(Key::MaxConnections)),
    );
    applied.retain(|key| Some(*key) != kept);
    let wanted = running.current().with_values_of(&new, &applied);
    for service in running.services() {
        let kept = service.reconfigure(relay, &wanted);
        applied.retain(|key| !kept.contains(key));
    }

    let config = Arc::new(running.current().with_values_of(&new, &applied));
    logging::set_level(&config);
    relay.set_outbound_bytes_max(connections::policy(&config).outbound_bytes_max);
    let engine = Arc::new(engine_config(&config, &running.digest, running.store.first_seq()));
    for shard in 0..running.config.shards() {
        relay.post(shard, EngineMessage::limits(engine.clone()));
    }
    if let Some(blobs) = running.directory.blobs() {
        blobs.set_limit(blob::default_quota(&config));
    }
    if let Some(handoff) = handoff {
        handoff.set_tokens(&config.tokens(Key::OperatorToken));
    }
    running.set_current(config.clone());
    record(running, &config);

    for key in fixed {
        tracing::warn!("SIGHUP: {} has changed and needs a restart", key.name);
    }
    for key in applied {
        // Only numeric values are logged, so that a token never appears in the log.
        let limit = config.limit(key);
        tracing::info!(target: AUDIT, by = "SIGHUP", setting = key.name, limit, outcome = "done", "audit");
    }
    // This line ends every reload, whether or not the log level has changed.
    tracing::info!(
        log_level = config.word(Key::LogLevel),
        "SIGHUP: reloaded the log level; changes to the environment need a restart"
    );
}
