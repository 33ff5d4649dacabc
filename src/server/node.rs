//! Starts a relay on a database keyspace (docs/operating/cluster.md). The relay compares its settings with those of the
//! live members, binds its ports, starts its shards, and only then joins the cluster.
//!
//! If a node secret is set, all nodes must agree on that secret, on the protocols served, on TrueSeal's and the hub's
//! key, and for Weald on the object store. A joining node may not have a laxer [`policy`] than a member. A shared blob
//! folder is recognised by a marker file in it. Without a node secret the relay must be the keyspace's only member.

use super::opening::Keyspace;
use super::policy;
use crate::base::logging::Safe;
use crate::base::member::Member;
use crate::base::random;
use crate::config::sections::{federation, node as settings};
use crate::config::{Config, Key, Storage};
use crate::failure::Failure;
use crate::protocols::service::listen_failure;
use crate::protocols::trueseal::key_file;
use drover_backends::scylla::NodeOptions;
use drover_common::atomic_file::{self, IfExists};
use drover_storage::Store;
use drover_storage::cluster::Host;
use drover_transport::Bound;
use drover_transport::link::Link;
use std::io;
use std::path::Path;
use std::sync::Arc;

/// The file in the blob folder whose random content lets nodes verify that they all use the same folder.
const MARKER: &str = ".drover-cluster";
/// The name under which nodes compare whether they serve Weald. Unlike the other protocols, Weald has no on/off setting
/// whose name could be used: it is off only when another protocol runs alone.
const WEALD: &str = "WEALD";

/// Connects to the keyspace without joining the cluster, so the node owns no slots yet. `alone` is the on/off setting
/// of the only protocol served, or `None` if the relay serves Weald.
///
/// # Errors
/// Fails with exit code 78 if the settings differ from those of the live members, or if the database's commit log is
/// periodic and the operator has not allowed that. Fails with 69 if the database, the blob folder or an address to
/// advertise is unavailable. It also fails with 69 if the keyspace has live members, unless both they and this node have
/// a node secret.
pub(super) fn open(
    config: &Config,
    keyspace: &Keyspace<'_>,
    alone: Option<Key>,
) -> Result<(Arc<dyn Store>, Member), Failure> {
    let secrets = settings::secrets(config);
    let mut options = NodeOptions::default();
    options.lease = config.duration(Key::NodeLease);
    options.release = env!("CARGO_PKG_VERSION").to_owned();
    let link = (!secrets.is_empty()).then(|| Link::new(&secrets, options.lease));

    if link.is_some() {
        let address = settings::advertised(config);
        let address =
            address.map_err(|why| Failure::unavailable(format!("{} {why}", Key::NodeAdvertise.name())))?;
        // Unless the operator has chosen an address, the node advertises the one from which it reaches the database.
        if address.ip().is_loopback()
            && !config.is_stated(Key::NodeListen)
            && !config.is_set(Key::NodeAdvertise)
        {
            tracing::warn!(
                "the database is on loopback, so only nodes on this machine can reach this one: set DROVER_NODE_ADVERTISE"
            );
        }

        options.address = Some(address);
        options.weight = config.number(Key::NodeWeight) as u8;
        options.set_policy(policy::of(config, alone));
        options.set_advice(&mismatch_advice());
        options.require(Key::NodeSecret.name(), &secrets);
        for (name, value) in common_settings(config, alone)? {
            options.require(name, [value]);
        }
    }

    let (store, node) = keyspace.open_node(options)?;
    Ok((store, Member { node, link }))
}

/// Advice that is appended to the error message when nodes disagree on one of these settings. Two nodes can disagree
/// even if they are configured with the same value. For example, the same path may hold a different key on each.
#[rustfmt::skip]
fn mismatch_advice() -> [(&'static str, &'static str); 4] {
    [
        (WEALD, "run all nodes with the same command, such as drover serve"),
        (Key::TrueSealKeypairPath.name(), "give all nodes the same key, in that file or in DROVER_TRUESEAL_KEYPAIR_HEX"),
        (Key::FederationKeyFile.name(), "copy one key file to all nodes"),
        (Key::StorageUrl.name(), "all nodes need the same bucket, or one shared folder that is mounted"),
    ]
}

/// The values that all nodes must agree on besides the node secret, each with the name that the error message shows on
/// a mismatch. The names are stored in the database, so later releases must keep them. `alone` is the on/off setting of
/// the only protocol served, which the command chooses, or `None` if the relay serves Weald.
fn common_settings(config: &Config, alone: Option<Key>) -> Result<Vec<(&'static str, String)>, Failure> {
    let serves = |switch| policy::serves(config, alone, switch);
    let serves_weald = alone.is_none();
    let mut settings = vec![(WEALD, serves_weald.to_string())];
    settings.extend(
        [Key::Skald, Key::TrueSeal, Key::Federation].map(|key| (key.name(), serves(key).to_string())),
    );

    if serves(Key::TrueSeal) {
        let key = key_file::read_or_create(config)?.public();
        settings.push((Key::TrueSealKeypairPath.name(), key.to_string()));
    }
    if serves(Key::Federation) {
        let hub = federation::identity(config)?;
        let key = format!("{} {}", hub.edge_id(), hub.public_key());
        settings.push((Key::FederationKeyFile.name(), key));
    }

    if serves_weald {
        let store = match config.storage() {
            Storage::Folder(folder) => marker(&folder).map_err(|error| {
                Failure::unavailable(format!(
                    "the blob folder {} can't be written: {error}",
                    folder.display()
                ))
                .writing(&error)
            })?,
            bucket => bucket.to_string(),
        };
        settings.push((Key::StorageUrl.name(), store));
        // This setting is part of the `policy` too. A node of a release that reports no policy compares it only here.
        settings.push((Key::AccessSet.name(), config.word(Key::AccessSet).to_owned()));
    }
    Ok(settings)
}

/// Returns the random content of the blob folder's marker file, and creates the file if no node has done so yet.
fn marker(folder: &Path) -> io::Result<String> {
    let path = folder.join(MARKER);
    if !path.try_exists()? {
        let text = format!("{}\n", blake3::Hash::from(random::<32>()));
        atomic_file::write(&path, text.as_bytes(), 0o600, IfExists::Keep)?;
    }
    std::fs::read_to_string(path)
}

/// Makes the shards follow the cluster's map, and binds the port for other nodes.
pub(super) fn attach(member: &Member, config: &Config, relay: &mut Bound) -> Result<(), Failure> {
    relay.share_store();
    if let Some(link) = &member.link {
        link.set_membership(member.node.clone());
        let listener = link.listener(config.address(Key::NodeListen).to_string());
        let listen = relay
            .listen(listener)
            .map_err(|error| listen_failure(Key::NodeListen.name, error))?;
        tracing::info!(listen = %Safe(listen), "the port for other nodes is open");
    }
    Ok(())
}

/// Makes this node a member of the cluster. The shards must be running, and `host` is the handle to them.
///
/// # Errors
/// As [`open`], if a node with which this one may not share the keyspace has joined since that call.
pub(super) async fn join(member: &Member, host: Option<Arc<dyn Host>>) -> Result<(), Failure> {
    let host = host.ok_or_else(|| Failure::unavailable("the shards are not running"))?;
    let joined = member.node.join(host).await;
    Ok(joined?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_that_start_together_read_one_marker_and_another_folder_has_another() {
        let [shared, other] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let markers = std::thread::scope(|scope| {
            let threads = [(); 8].map(|()| scope.spawn(|| marker(shared.path()).unwrap()));
            threads.map(|thread| thread.join().unwrap())
        });
        assert!(markers.iter().all(|marker| *marker == markers[0]));
        assert_ne!(marker(other.path()).unwrap(), markers[0]);
        assert_eq!(shared.path().read_dir().unwrap().count(), 1);
    }
}
