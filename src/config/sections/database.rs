//! The settings of ScyllaDB and Cassandra, and their conversion to connection options, which reads the TLS files. User
//! and password must be set together, as must the client's certificate and key. Certificate files are refused while TLS
//! is off, and with a password the operator must say whether it is. The `hosted` profile requires at least three replicas.

use crate::config::table::*;
use drover_backends::scylla::{Options, Replication};
use drover_common::small_file;
use drover_wire::text_file;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use std::sync::Arc;

pub(crate) const SECTION: Section = Section {
    intro: "These apply when `WEALD_RELAY_DATABASE_URL` starts with `scylla://`. See [ScyllaDB](../operating/scylladb.md).",
    check_files: |config| match config.keyspace() {
        Some((hosts, keyspace)) => options(config, &hosts, &keyspace).map(drop),
        None => Ok(()),
    },
    ..Section::new("ScyllaDB and Cassandra", "scylla", KEYS)
};

settings! {
    ScyllaUser "DROVER_SCYLLA_USER": Kind::Text, None, Plain, "The role to log in as.";
    ScyllaPassword "DROVER_SCYLLA_PASSWORD": Kind::Text, None, SetNotPrinted, "Its password.";
    ScyllaTls "DROVER_SCYLLA_TLS": Kind::Flag, Some("off"), Plain,
        "Encrypts connections to the database. Each node's certificate must name its IP address. With a password, you must set this to `on` or `off`.";
    ScyllaCaFile "DROVER_SCYLLA_CA_FILE": Kind::Path, None, Plain, "PEM certificates to trust. Unset: those of the system.";
    ScyllaCertFile "DROVER_SCYLLA_CERT_FILE": Kind::Path, None, Plain, "A PEM client certificate, if the database asks for one.";
    ScyllaKeyFile "DROVER_SCYLLA_KEY_FILE": Kind::Path, None, Plain, "Its PEM private key.";
    ScyllaConsistency "DROVER_SCYLLA_CONSISTENCY": Kind::Word(&["local_quorum", "quorum"]), Some("local_quorum"), Plain,
        "The consistency level of reads and writes. Weaker levels could lose acknowledged data.";
    ScyllaDatacenter "DROVER_SCYLLA_DATACENTER": Kind::Text, None, Plain,
        "The local datacenter. `local_quorum` requires it if the cluster has several.";
    ScyllaReplication "DROVER_SCYLLA_REPLICATION":
        Kind::List("`3` or `east:3,west:3`", |text| text.parse::<Replication>().map(drop)), None, Plain,
        "Replicas per datacenter of a new keyspace; an existing one with fewer is refused. Unset: one per node, at most 3. The `hosted` profile requires 3.";
    ScyllaTimeout "DROVER_SCYLLA_TIMEOUT": Kind::Duration, Some("5s"), Plain, "How long one request to the database may take.";
    ScyllaAllowPeriodicCommitLog "DROVER_SCYLLA_ALLOW_PERIODIC_COMMIT_LOG": Kind::Flag, Some("off"), Plain,
        "Lets the relay start, and a command create the store, although the database's commit log is periodic. A crash of the database can then lose acknowledged messages.";
}

/// Replicas that the hosted profile requires: the fewest with which a quorum survives the loss of a node.
const HOSTED_REPLICAS: usize = 3;

/// How to reach a keyspace on these hosts, which are separated by commas.
pub(crate) fn options(config: &Config, hosts: &str, keyspace: &str) -> Result<Options, ConfigError> {
    let mut options = Options::new(hosts.split(',').map(str::to_owned).collect(), keyspace);
    options.credentials = both(config, Key::ScyllaUser, Key::ScyllaPassword)?;
    options.tls = tls(config)?.map(Arc::new);
    // A host's address does not show whether the way to it is private, since a name or a tunnel can lead anywhere.
    if options.credentials.is_some() && !config.is_stated(Key::ScyllaTls) {
        return Err(ConfigError::of_key(
            Key::ScyllaTls,
            "must be set when the database has a password: on, or off to send the password unencrypted (see \
             docs/operating/scylladb.md#tls)",
        ));
    }

    options.global_quorum = config.word(Key::ScyllaConsistency) == "quorum";
    options.datacenter = config.text(Key::ScyllaDatacenter).map(str::to_owned);
    // Parsing cannot fail here, since the setting's kind has validated the text with the same parser.
    options.replication = config
        .text(Key::ScyllaReplication)
        .and_then(|text| text.parse().ok());
    options.timeout = config.duration(Key::ScyllaTimeout);
    if !config.on(Key::ScyllaAllowPeriodicCommitLog) {
        options.require_synced_commit_log();
    }

    if config.word(Key::Profile) == "hosted" {
        options.replicas_min = HOSTED_REPLICAS;
    }
    // `weakest` is the fewest replicas in any datacenter. It is never below the default minimum of 1, so only the
    // hosted profile can fail here.
    if options
        .replication
        .as_ref()
        .is_some_and(|it| it.weakest() < options.replicas_min)
    {
        let what = format!("must be at least {HOSTED_REPLICAS} with the hosted profile");
        return Err(ConfigError::of_key(Key::ScyllaReplication, &what));
    }
    Ok(options)
}

/// The values of two settings that must be set together; `None` if neither is set.
fn both(config: &Config, one: Key, other: Key) -> Result<Option<(String, String)>, ConfigError> {
    match (config.text(one), config.text(other)) {
        (Some(one), Some(other)) => Ok(Some((one.to_owned(), other.to_owned()))),
        (None, None) => Ok(None),
        _ => Err(ConfigError::of_key(
            one,
            &format!("and {} must be set together", other.name()),
        )),
    }
}

/// Builds the TLS configuration for connections to the database from the certificate files; `None` if TLS is off.
fn tls(config: &Config) -> Result<Option<rustls::ClientConfig>, ConfigError> {
    let ca = config.text(Key::ScyllaCaFile);
    let client = both(config, Key::ScyllaCertFile, Key::ScyllaKeyFile)?;
    if !config.on(Key::ScyllaTls) {
        if ca.is_some() || client.is_some() {
            return Err(ConfigError::of_key(
                Key::ScyllaTls,
                "must be on for certificates to be used",
            ));
        }
        return Ok(None);
    }

    for key in [Key::ScyllaCaFile, Key::ScyllaCertFile, Key::ScyllaKeyFile] {
        crate::config::readable(config, key)?;
    }

    // `text_file::pem` removes indentation and byte order marks.
    let pem = |key, path: &str| match small_file::read(path) {
        Ok(bytes) => Ok(text_file::pem(&bytes).into_bytes()),
        Err(error) => Err(ConfigError::of_key(
            key,
            &format!("names a file that can't be read: {error}"),
        )),
    };
    let certificates = |key, path: &str| {
        let found = CertificateDer::pem_slice_iter(&pem(key, path)?).collect::<Result<Vec<_>, _>>();
        found
            .ok()
            .filter(|found| !found.is_empty())
            .ok_or_else(|| ConfigError::of_key(key, "must name a readable file of PEM certificates"))
    };

    let mut roots = rustls::RootCertStore::empty();
    roots.add_parsable_certificates(match ca {
        Some(path) => certificates(Key::ScyllaCaFile, path)?,
        None => rustls_native_certs::load_native_certs().certs,
    });
    let builder =
        rustls::ClientConfig::builder_with_provider(rustls::crypto::aws_lc_rs::default_provider().into())
            .with_safe_default_protocol_versions()
            .map_err(|error| ConfigError::of_key(Key::ScyllaTls, &error.to_string()))?
            .with_root_certificates(roots);

    let Some((chain, key)) = client else {
        return Ok(Some(builder.with_no_client_auth()));
    };
    let chain = certificates(Key::ScyllaCertFile, &chain)?;
    let key = PrivateKeyDer::from_pem_slice(&pem(Key::ScyllaKeyFile, &key)?);
    match key.map(|key| builder.with_client_auth_cert(chain, key)) {
        Ok(Ok(built)) => Ok(Some(built)),
        Ok(Err(rustls::Error::InvalidCertificate(_))) => Err(ConfigError::of_key(
            Key::ScyllaCertFile,
            "must name a well-formed certificate of X.509 version 3. OpenSSL makes one of version 1 unless it is given an \
             extension: see docs/operating/scylladb.md",
        )),
        _ => Err(ConfigError::of_key(
            Key::ScyllaKeyFile,
            "must name a readable file with the certificate's unencrypted PEM key",
        )),
    }
}
