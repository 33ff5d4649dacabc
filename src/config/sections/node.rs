//! The settings of a node in a cluster. Setting `DROVER_NODE_SECRET` turns clustering on. A cluster requires a
//! `scylla://` database, a UDP port for the links between nodes and, for Weald, an explicit `WEALD_RELAY_STORAGE_URL`.
//! It rules out the development certificate, ACME and TrueSeal's limit on total size. This file also works out the
//! address that other nodes dial.

use super::{federation, quic};
use crate::config::table::*;
use crate::config::{HostPort, Value};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs as _, UdpSocket};
use std::ops::RangeInclusive;
use std::time::Duration;

pub(crate) const SECTION: Section = Section {
    intro: "With a secret, several relays can share one `scylla://` keyspace. See [cluster.md](../operating/cluster.md).",
    check,
    ..Section::new("Cluster", "node", KEYS)
};

/// The length of the shortest node secret, which is enough for 128 bits in hexadecimal.
const SECRET_CHARS_MIN: usize = 32;
/// The allowed values of `DROVER_NODE_LEASE`, the time for which a node may be silent before others take over. A lease
/// below this range would expire during an ordinary pause of the database. A long one delays the takeover.
const LEASES: RangeInclusive<Duration> = Duration::from_secs(2)..=Duration::from_secs(60);

const SECRETS: Kind = Kind::List("secrets of at least 32 characters", |text| {
    if split(text).all(|secret| secret.chars().count() >= SECRET_CHARS_MIN) {
        Ok(())
    } else {
        Err(format!(
            "must have at least {SECRET_CHARS_MIN} characters, also between commas: openssl rand -hex 32 makes one"
        ))
    }
});
const DIALLED: Kind = Kind::Checked("host:port", |text| match Kind::HostPort.parse(text)? {
    Value::HostPort(address) if address.port != 0 && !is_wildcard(&address) => Ok(()),
    _ => Err("must be an address and a port that other nodes can dial, such as 10.0.0.1:7800".to_owned()),
});
const WEIGHT: Kind = Kind::Number {
    min: 0,
    max: 100,
    off: Off::Never,
};

settings! {
    NodeSecret "DROVER_NODE_SECRET": SECRETS, None, SetNotPrinted,
        "Admits the relay to its keyspace's cluster. Given a list, the node uses the first secret and accepts all. Unset: the relay serves alone.";
    NodeListen "DROVER_NODE_LISTEN": Kind::HostPort, Some(":7800"), Plain, "The UDP address for other nodes.";
    NodeAdvertise "DROVER_NODE_ADVERTISE": DIALLED, None, Plain,
        "The address that other nodes dial. Unset: the listen address, with a wildcard replaced by the local address that reaches the database.";
    NodeLease "DROVER_NODE_LEASE": Kind::Duration, Some("8s"), Plain,
        "How long this node may be silent before others take over. From 2s to 60s.";
    NodeWeight "DROVER_NODE_WEIGHT": WEIGHT, Some("1"), Plain, "This node's share of the slots. With 0 it only forwards.";
}

fn split(text: &str) -> impl Iterator<Item = &str> {
    text.split(',').map(str::trim)
}

/// The secrets in `DROVER_NODE_SECRET`. This node uses the first and accepts all of them. Empty if the relay is not
/// part of a cluster.
pub(crate) fn secrets(config: &Config) -> Vec<String> {
    let secrets = config.text(Key::NodeSecret).into_iter().flat_map(split);
    secrets.map(str::to_owned).collect()
}

fn is_wildcard(address: &HostPort) -> bool {
    let ip = address.host.trim_matches(['[', ']']).parse::<IpAddr>();
    address.host == "0" || ip.is_ok_and(|ip| ip.is_unspecified())
}

fn check(config: &Config) -> Result<(), ConfigError> {
    if !LEASES.contains(&config.duration(Key::NodeLease)) {
        return Err(ConfigError::of_key(Key::NodeLease, "must be from 2s to 60s"));
    }
    if !config.is_set(Key::NodeSecret) {
        return Ok(());
    }

    // Each rule has its setting, whether it is broken, what a cluster requires, and why.
    let listen = config.address(Key::NodeListen);
    #[rustfmt::skip]
    let rules = [
        (Key::DatabaseUrl, config.keyspace().is_none(), "must start with scylla://", "the embedded store belongs to one process"),
        (Key::Tls, config.word(Key::Tls) == "dev", "cannot be dev", "each node would make its own certificate"),
        (Key::Tls, config.word(Key::Tls) == "acme", "cannot be acme", "each node would make its own key. Run one ACME client, and give \
            all nodes its files with WEALD_RELAY_TLS=file and DROVER_TLS_CERT_DIR"),
        (Key::TrueSealMaxStoreBytes, config.limit(Key::TrueSealMaxStoreBytes).is_some(), "must be unset", "no node knows the size of all inboxes"),
        (Key::NodeListen, listen.port == 0, "needs a port other than 0", "other nodes dial it"),
        (Key::NodeListen, quic_addresses(config).iter().any(|other| other.overlaps(listen)),
            "needs a UDP port of its own", "QUIC listens there"),
    ];
    match rules.into_iter().find(|(_, is_broken, ..)| *is_broken) {
        Some((key, _, must, reason)) => Err(with_secret(key, must, reason)),
        None => Ok(()),
    }
}

/// The UDP addresses that Weald's and the federation hub's QUIC listeners would bind if they were started.
fn quic_addresses(config: &Config) -> Vec<HostPort> {
    let mut addresses = Vec::new();
    if config.word(Key::Tls) != "off" && config.word(Key::Quic) != "off" {
        for (_, profile) in quic::profiles(config) {
            addresses.push(profile.address(quic::listen(&profile)).clone());
        }
    }
    if let Some(text) = federation::quic_address(config)
        && let Ok(Value::HostPort(hub)) = Kind::HostPort.parse(&text)
    {
        addresses.push(hub);
    }
    addresses
}

/// In a cluster, fails unless the operator has set `WEALD_RELAY_STORAGE_URL`. All nodes must serve the same media
/// objects, so the default, a local folder, will not do. Call this only for a relay that serves Weald.
pub(crate) fn check_storage(config: &Config) -> Result<(), ConfigError> {
    if config.is_set(Key::NodeSecret) && !config.is_stated(Key::StorageUrl) {
        return Err(with_secret(
            Key::StorageUrl,
            "must name a bucket or a shared folder",
            "all nodes serve the same objects",
        ));
    }
    Ok(())
}

/// The error for a setting that breaks a rule which applies once the node secret is set.
fn with_secret(key: Key, must: &str, reason: &str) -> ConfigError {
    ConfigError::of_key(key, &format!("{must} with {}: {reason}", Key::NodeSecret.name()))
}

/// The address that other nodes dial. It resolves names, and so may block.
///
/// # Errors
/// Why no address could be determined. The caller puts `DROVER_NODE_ADVERTISE` in front of this text.
pub(crate) fn advertised(config: &Config) -> Result<SocketAddr, &'static str> {
    let resolve = |text: &str| Vec::from_iter(text.to_socket_addrs().into_iter().flatten());
    let listen = config.address(Key::NodeListen);
    let bound = (listen.host.trim_matches(['[', ']']), listen.port).to_socket_addrs();
    let bound = bound.ok().and_then(|mut all| all.next());
    let bound = bound.ok_or("cannot be derived: the host of DROVER_NODE_LISTEN has no address")?;
    // An address is usable only if the listener accepts its IP version. An IPv6 listener is assumed to accept both
    // versions, since `[::]` usually includes IPv4.
    let is_heard = |address: &SocketAddr| address.is_ipv4() || bound.is_ipv6();

    if let Some(stated) = config.text(Key::NodeAdvertise) {
        let found = resolve(stated).into_iter().find(is_heard);
        return found.ok_or("has no address of the IP version that DROVER_NODE_LISTEN has");
    }
    if !bound.ip().is_unspecified() {
        return Ok(bound);
    }

    // Other nodes cannot dial a wildcard address, so this node advertises the local address from which it reaches the
    // database. A database host that is given without a port gets the default, 9042.
    let (hosts, _) = config.keyspace().unwrap_or_default();
    let database = hosts.split(',').flat_map(|host| match resolve(host) {
        found if found.is_empty() => resolve(&format!("{host}:9042")),
        found => found,
    });
    let local = database.filter(is_heard).find_map(local_address_towards);
    let local =
        local.ok_or("must be set: no address of the database can be reached from DROVER_NODE_LISTEN")?;
    Ok(SocketAddr::new(local, listen.port))
}

/// The local address from which `peer` is reached. Connecting a UDP socket chooses the route, and sends nothing.
fn local_address_towards(peer: SocketAddr) -> Option<IpAddr> {
    let any: IpAddr = match peer {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect(peer).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(settings: &[(&str, &str)]) -> Result<Config, ConfigError> {
        let usual = [
            ("DROVER_NODE_SECRET", &*"s".repeat(32)),
            ("WEALD_RELAY_DATABASE_URL", "scylla://127.0.0.1/relay"),
        ];
        let environment = usual.iter().chain(settings);
        Config::without_file(
            &environment
                .map(|(name, value)| (name.into(), value.into()))
                .collect(),
        )
    }

    #[test]
    fn the_advertised_address_is_the_stated_one_the_listeners_or_that_towards_the_database() {
        for (setting, expected) in [
            (("DROVER_NODE_ADVERTISE", "127.0.0.3:1"), Some("127.0.0.3:1")),
            (("DROVER_NODE_LISTEN", "127.0.0.2:2"), Some("127.0.0.2:2")),
            (("DROVER_NODE_LISTEN", "[::]:3"), Some("127.0.0.1:3")),
            (("DROVER_NODE_WEIGHT", "0"), Some("127.0.0.1:7800")),
            (("DROVER_NODE_ADVERTISE", "[::1]:1"), None),
            (("WEALD_RELAY_DATABASE_URL", "scylla://[::1]:9042/relay"), None),
        ] {
            let address = advertised(&config(&[setting]).unwrap()).ok();
            assert_eq!(address.map(|address| address.to_string()).as_deref(), expected);
        }
    }

    #[test]
    fn a_list_of_secrets_keeps_its_order_and_loses_its_blanks() {
        let [first, second] = ["b", "a"].map(|letter| letter.repeat(32));
        let config = config(&[("DROVER_NODE_SECRET", &format!("{first}, {second}"))]).unwrap();
        assert_eq!(secrets(&config), [first, second]);
    }

    #[test]
    fn the_node_port_is_not_shared_with_quic() {
        let mut settings = vec![("DROVER_NODE_LISTEN", ":8443")];
        config(&settings).unwrap();
        settings.extend([
            ("WEALD_RELAY_TLS", "file"),
            ("DROVER_TLS_CERT_FILE", "cert"),
            ("DROVER_TLS_KEY_FILE", "key"),
        ]);
        assert!(config(&settings).unwrap_err().0.contains("QUIC listens there"));
    }
}
