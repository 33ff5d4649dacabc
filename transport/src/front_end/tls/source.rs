//! Loads the certificate and key from files, reloads them when they change, and builds the TLS configuration.
//!
//! Each new connection checks whether the files have changed, and [`Certificates::check`] does so on request. Unusable
//! files are an error at the start; later they are logged and the old certificate stays. Open connections are not
//! affected by a reload, and sessions resume across it. Folders of further certificates are scanned only on request. Only TLS 1.3 is offered.

use super::dev;
use super::folder::{self, Folder, News};
use super::identity::{DAY_S, Identity, Leaf, read};
use super::resolver::{ACME_ALPN, ChallengeAnswer, Hosts, Resolver};
use crate::config::{TlsError, TlsSource};
use arc_swap::ArcSwap;
use drover_media::time::MonoTime;
use rustls::ServerConfig;
use rustls::crypto::{CryptoProvider, aws_lc_rs};
use rustls::server::ProducesTickets;
use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::SystemTime;

/// The pause after a failed attempt to reissue the development certificate.
const ISSUE_RETRY_S: u64 = 600;

/// Device, inode and change time of the certificate file and of the key file. Unlike the modification time, these
/// cannot be preserved by a copy.
type FileStamps = [Option<(u64, u64, i64, i64)>; 2];

/// The certificate in use, and the files it is renewed from.
pub struct Certificates {
    current: ArcSwap<ServerConfig>,
    files: Files,
    /// The folder that holds the development certificate, if one is used. This type then reissues the certificate
    /// itself.
    dev_dir: Option<PathBuf>,
    state: Mutex<State>,
    leaf: ArcSwap<Leaf>,
    failures: AtomicU64,
    /// The folders of certificates for further hosts. If several have one for a host, the first folder's is used.
    /// Shards never take this lock.
    folders: Mutex<Vec<Folder>>,
    hosts: Arc<Hosts>,
    /// The earliest expiry in the folders, in Unix seconds. `u64::MAX` if they have no certificate.
    hosts_expiry_s: AtomicU64,
}

struct Files {
    cert: PathBuf,
    key: PathBuf,
    hostname: String,
}

#[derive(Default)]
struct State {
    stamps: FileStamps,
    /// The monotonic time at which a new connection last caused a check for changed files. It limits those checks to
    /// one per millisecond.
    stamped_at: MonoTime,
    /// The development certificate is not reissued before this Unix time.
    next_issue_s: u64,
    /// The hashes of the certificate and key files at the last attempt to load them, so that unchanged files are not
    /// loaded again. `None` if they could not be read.
    tried: Option<[blake3::Hash; 2]>,
    /// What was logged last, so that it is not repeated.
    warnings: Vec<String>,
}

impl Files {
    fn stamps(&self) -> FileStamps {
        [&self.cert, &self.key].map(|path| {
            fs::metadata(path)
                .ok()
                .map(|file| (file.dev(), file.ino(), file.ctime(), file.ctime_nsec()))
        })
    }

    fn read(&self) -> Result<[Vec<u8>; 2], TlsError> {
        Ok([read(&self.cert)?, read(&self.key)?])
    }

    fn load(
        &self,
        [cert, key]: &[Vec<u8>; 2],
        hosts: &Arc<Hosts>,
        ticketer: Arc<dyn ProducesTickets>,
    ) -> Result<(ServerConfig, Leaf), TlsError> {
        let Identity { certified, leaf } =
            Identity::parse((&self.cert, cert), (&self.key, key), &self.hostname)?;
        let resolver = Resolver {
            own: certified,
            hosts: hosts.clone(),
        };
        Ok((server_config(resolver, ticketer)?, leaf))
    }
}

fn read_leaf(cert: &Path, key: &Path, hostname: &str) -> Result<Leaf, TlsError> {
    Ok(Identity::parse((cert, &read(cert)?), (key, &read(key)?), hostname)?.leaf)
}

fn hashes(contents: &[Vec<u8>; 2]) -> [blake3::Hash; 2] {
    contents.each_ref().map(|content| blake3::hash(content))
}

fn now_s() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs()
}

impl Certificates {
    /// Loads the source's certificate, creating a development one if needed. `None` if TLS is off.
    pub(crate) fn open(source: &TlsSource, hostname: &str) -> Result<Option<Arc<Self>>, TlsError> {
        let (cert, key, dev_dir) = match source {
            TlsSource::Off => return Ok(None),
            TlsSource::File { cert, key } => (cert.clone(), key.clone(), None),
            TlsSource::Dev { dir } => {
                dev::prepare(dir, hostname, now_s())?;
                (
                    dir.join(dev::CERT_FILE),
                    dir.join(dev::KEY_FILE),
                    Some(dir.clone()),
                )
            }
        };

        let files = Files {
            cert,
            key,
            hostname: hostname.into(),
        };
        let contents = files.read()?;
        // The certificates for further hosts, and their expiry, are filled in by `add_folder`.
        let hosts = Arc::default();
        // The ticketer changes its key every six hours, and accepts the one before.
        let (config, leaf) = files.load(&contents, &hosts, aws_lc_rs::Ticketer::new()?)?;

        let certificates = Self {
            current: ArcSwap::from_pointee(config),
            files,
            dev_dir,
            state: Mutex::new(State {
                tried: Some(hashes(&contents)),
                ..State::default()
            }),
            leaf: ArcSwap::from_pointee(leaf),
            failures: AtomicU64::new(0),
            folders: Mutex::default(),
            hosts,
            hosts_expiry_s: AtomicU64::new(u64::MAX),
        };
        // This logs the warnings about the certificate, such as a near expiry.
        certificates.check();
        Ok(Some(Arc::new(certificates)))
    }

    /// Checks two PEM files as a start would, and returns the warnings it would log.
    ///
    /// # Errors
    /// They cannot be read, or cannot be used together.
    pub fn inspect(cert: &Path, key: &Path, hostname: &str) -> Result<Vec<String>, TlsError> {
        Ok(read_leaf(cert, key, hostname)?.warnings(cert, now_s()))
    }

    /// The validity period of the certificate in two PEM files, in Unix seconds. `None` if they are unusable, or it does
    /// not cover `hostname`.
    pub fn validity(cert: &Path, key: &Path, hostname: &str) -> Option<[u64; 2]> {
        let leaf = read_leaf(cert, key, hostname).ok()?;
        if leaf.covers_hostname {
            leaf.validity()
        } else {
            None
        }
    }

    /// Serves the certificates in `folder` to clients that ask for their host: `HOST.pem` with chain and key, or
    /// `HOST/fullchain.pem` and `HOST/privkey.pem`. [`Certificates::check`] reads it again. Unusable entries are logged.
    /// Folders that were added earlier take precedence.
    ///
    /// # Errors
    /// The folder cannot be listed.
    pub fn add_folder(&self, folder: &Path) -> Result<(), TlsError> {
        let mut folder = Folder::new(folder);
        let news = folder.scan(now_s())?;
        self.report(&folder, &news);
        let mut folders = self.folders.lock().unwrap_or_else(PoisonError::into_inner);
        folders.push(folder);
        self.publish(&folders);
        Ok(())
    }

    /// The warnings that [`Certificates::add_folder`] would log.
    ///
    /// # Errors
    /// The folder cannot be listed.
    pub fn inspect_folder(folder: &Path) -> Result<Vec<String>, TlsError> {
        Ok(Folder::new(folder).scan(now_s())?.warnings)
    }

    /// Whether `folder` has an entry for `host`, usable or not. `host` must be a DNS name.
    pub fn is_in_folder(folder: &Path, host: &str) -> bool {
        folder::Files::find(folder, host).is_some()
    }

    /// Answers an ACME authority's TLS-ALPN-01 challenge for `host`, on every TCP listener with these certificates.
    ///
    /// # Errors
    /// The answer's certificate cannot be made.
    pub fn answer_challenge(&self, host: &str, key_authorization: &str) -> Result<ChallengeAnswer, TlsError> {
        self.hosts.answer(host, key_authorization)
    }

    /// Scans every folder, and publishes the certificates if any has changed. An unreadable folder is reported once.
    fn scan_folders(&self) {
        let mut folders = self.folders.lock().unwrap_or_else(PoisonError::into_inner);
        let mut has_changed = false;
        for folder in &mut *folders {
            let scanned = folder.scan(now_s());
            let was_unreadable = std::mem::replace(&mut folder.is_unreadable, scanned.is_err());
            match scanned {
                Ok(news) => {
                    has_changed |= news.loaded + news.removed > 0;
                    self.report(folder, &news);
                }
                Err(_) if was_unreadable => {}
                Err(error) => {
                    self.failures.fetch_add(1, Ordering::Relaxed);
                    tracing::warn!(%error, "the folder of TLS certificates can't be read; the old ones stay");
                }
            }
        }

        if has_changed {
            self.publish(&folders);
        }
    }

    fn report(&self, folder: &Folder, news: &News) {
        self.failures.fetch_add(news.failures, Ordering::Relaxed);
        for warning in &news.warnings {
            tracing::warn!("{warning}");
        }
        if news.loaded + news.removed > 0 {
            tracing::info!(folder = %folder.path.display(), loaded = news.loaded, removed = news.removed,
                hosts = folder.usable().count(), "read the folder of TLS certificates");
        }
    }

    /// Gives the folders' certificates to new handshakes.
    fn publish(&self, folders: &[Folder]) {
        let mut all = HashMap::<Box<str>, _>::new();
        let mut expiry_s = u64::MAX;
        for (host, certified, leaf) in folders.iter().flat_map(Folder::usable) {
            // The first folder that has a certificate for a host wins.
            if let Entry::Vacant(entry) = all.entry(host.into()) {
                entry.insert(certified.clone());
                expiry_s = expiry_s.min(leaf.expiry_s().unwrap_or(u64::MAX));
            }
        }

        self.hosts.certificates.store(Arc::new(all));
        self.hosts_expiry_s.store(expiry_s, Ordering::Relaxed);
    }

    /// The public key in use, as DER.
    pub fn public_key(&self) -> Vec<u8> {
        self.leaf.load().public_key.clone()
    }

    /// Days until the first certificate in use or one of its issuers expires; negative once it has.
    pub fn days_left(&self) -> Option<f64> {
        let until = self
            .leaf
            .load()
            .expiry_s()?
            .min(self.hosts_expiry_s.load(Ordering::Relaxed));
        Some((until as f64 - now_s() as f64) / DAY_S as f64)
    }

    /// The current TLS configuration.
    pub(crate) fn current(&self) -> Arc<ServerConfig> {
        self.current.load_full()
    }

    /// The configuration for a new connection, with a renewed certificate if there is one.
    pub(crate) fn for_new_connection(&self, mono: MonoTime) -> Arc<ServerConfig> {
        self.check_if_changed(mono);
        self.current()
    }

    /// Reissues a development certificate that is due, and reloads the files if they were touched. The first client
    /// after a renewal thus gets the new certificate. Costs two `stat` calls, at most once a millisecond.
    fn check_if_changed(&self, mono: MonoTime) {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        if std::mem::replace(&mut state.stamped_at, mono) != mono {
            self.renew_dev(&mut state, now_s());
            if state.stamps != self.files.stamps() {
                self.reload(&mut state);
            }
        }
    }

    /// Reads the files, uses them if their contents have changed, and logs new warnings. If they are unusable, the
    /// old certificate stays in use. A development certificate is reissued first if it is about to expire. Folders
    /// are scanned too, at one `stat` call per file.
    pub fn check(&self) {
        self.check_at(now_s());
        self.scan_folders();
    }

    fn check_at(&self, now_s: u64) {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        self.renew_dev(&mut state, now_s);
        self.reload(&mut state);
    }

    /// Writes a new development certificate if the one in use is due for renewal. After a failure the old one stays in
    /// use.
    fn renew_dev(&self, state: &mut State, now_s: u64) {
        let Some(dir) = &self.dev_dir else { return };
        if now_s < state.next_issue_s {
            return;
        }

        let validity = self.leaf.load().validity();
        let is_due = validity.is_none_or(|validity| dev::is_due(validity, now_s));
        if is_due && let Err(error) = dev::issue(dir, &self.files.hostname, now_s) {
            state.next_issue_s = now_s + ISSUE_RETRY_S;
            tracing::warn!(%error, "cannot renew the development certificate");
        }
    }

    /// Reads the files, puts them to use if their contents differ from those tried last, and logs new warnings.
    fn reload(&self, state: &mut State) {
        // Take the stamps first, so that the next check notices a change made during the read.
        state.stamps = self.files.stamps();
        let contents = self.files.read();
        let found = contents.as_ref().ok().map(hashes);

        if std::mem::replace(&mut state.tried, found) != found {
            // With new ticket keys, every client would need a full handshake after a renewal.
            let ticketer = self.current().ticketer.clone();
            match contents.and_then(|contents| self.files.load(&contents, &self.hosts, ticketer)) {
                Ok((config, leaf)) => {
                    if leaf.public_key != self.leaf.load().public_key {
                        tracing::warn!(
                            "the renewed TLS certificate has a new key: clients that pinned the old one will refuse it"
                        );
                    }
                    self.current.store(Arc::new(config));
                    self.leaf.store(Arc::new(leaf));
                    // Log all warnings about the new certificate, even those that the old one had too.
                    state.warnings.clear();
                    tracing::info!("the TLS certificate has changed and is in use");
                }
                Err(error) => {
                    self.failures.fetch_add(1, Ordering::Relaxed);
                    tracing::warn!(%error, "the changed TLS certificate can't be used; the old one stays");
                }
            }
        }

        let warnings = self.leaf.load().warnings(&self.files.cert, now_s());
        for warning in warnings.iter().filter(|new| !state.warnings.contains(new)) {
            tracing::warn!("{warning}");
        }
        state.warnings = warnings;
    }

    /// How many reloads have failed.
    pub(crate) fn failures(&self) -> u64 {
        self.failures.load(Ordering::Relaxed)
    }

    /// When the certificate that is served for `host` becomes valid, and the earliest expiry in its chain, in Unix
    /// seconds. `None` if no loaded certificate covers `host`.
    pub fn validity_for(&self, host: &str) -> Option<[u64; 2]> {
        let folders = self.folders.lock().unwrap_or_else(PoisonError::into_inner);
        let own = self.leaf.load_full();

        let leaf = folders.iter().find_map(|folder| folder.leaf(host));
        let leaf = leaf.or_else(|| own.covers(host).then_some(&*own))?;
        let [from, _] = leaf.validity()?;
        Some([from, leaf.expiry_s()?])
    }

    /// How many of the loaded certificates have expired, or expire so soon that the log warns of it.
    pub fn expiring(&self) -> usize {
        let folders = self.folders.lock().unwrap_or_else(PoisonError::into_inner);
        let own = self.leaf.load_full();

        let leaves = folders.iter().flat_map(Folder::usable).map(|(_, _, leaf)| leaf);
        leaves
            .chain([&*own])
            .filter(|leaf| leaf.is_expiring(now_s()))
            .count()
    }
}

/// Builds the aws-lc-rs crypto provider, with TLS 1.3 cipher suites only. AES-128-GCM is preferred, because it is the
/// cheapest on hardware with AES instructions and is as strong as the key exchange. The preferred key exchange is the
/// hybrid X25519MLKEM768.
fn provider() -> CryptoProvider {
    use aws_lc_rs::{cipher_suite as suite, kx_group as group};
    CryptoProvider {
        cipher_suites: vec![
            crate::front_end::quic::quinn_internals::packet_keys::aes_128_gcm(),
            suite::TLS13_AES_256_GCM_SHA384,
            suite::TLS13_CHACHA20_POLY1305_SHA256,
        ],
        kx_groups: vec![
            group::X25519MLKEM768,
            group::X25519,
            group::SECP256R1,
            group::SECP384R1,
        ],
        ..aws_lc_rs::default_provider()
    }
}

fn server_config(resolver: Resolver, ticketer: Arc<dyn ProducesTickets>) -> Result<ServerConfig, TlsError> {
    let mut config = ServerConfig::builder_with_provider(Arc::new(provider()))
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .with_no_client_auth()
        .with_cert_resolver(Arc::new(resolver));

    config.ignore_client_order = true;
    config.key_log = Arc::new(super::key_log::Secrets);
    // The module `records` takes over the traffic keys after the handshake.
    config.enable_secret_extraction = true;
    config.alpn_protocols = vec![b"http/1.1".to_vec(), ACME_ALPN.to_vec()];
    // Send one stateless session ticket. It needs no server state. And since it follows the client's last handshake
    // message, it carries the TCP ACK for which a client with Nagle's algorithm would otherwise wait 40 ms.
    config.send_tls13_tickets = 1;
    config.ticketer = ticketer;
    config.session_storage = Arc::new(rustls::server::NoServerSessionStorage {});
    Ok(config)
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustls::client::WebPkiServerVerifier;
    use rustls::client::danger::ServerCertVerifier as _;
    use rustls_pki_types::pem::PemObject as _;
    use rustls_pki_types::{CertificateDer, UnixTime};
    use std::os::unix::fs::PermissionsExt as _;
    use std::time::Duration;

    fn dev(dir: &Path) -> Arc<Certificates> {
        let source = TlsSource::Dev { dir: dir.into() };
        Certificates::open(&source, "relay.example").unwrap().unwrap()
    }

    #[test]
    fn the_development_key_survives_a_restart_and_is_private() {
        let dir = tempfile::tempdir().unwrap();
        dev(dir.path());
        let (key, cert) = (dir.path().join("dev-key.pem"), dir.path().join("dev-cert.pem"));
        let (first_key, first_cert) = (fs::read(&key).unwrap(), fs::read(&cert).unwrap());
        assert_eq!(fs::metadata(&key).unwrap().permissions().mode() & 0o777, 0o600);
        dev(dir.path());
        assert_eq!(
            (fs::read(&key).unwrap(), fs::read(&cert).unwrap()),
            (first_key.clone(), first_cert.clone())
        );
        let source = TlsSource::Dev {
            dir: dir.path().into(),
        };
        Certificates::open(&source, "other.example").unwrap().unwrap();
        assert_eq!(fs::read(&key).unwrap(), first_key);
        assert_ne!(fs::read(&cert).unwrap(), first_cert);
    }

    fn served(dir: &Path) -> CertificateDer<'static> {
        CertificateDer::from_pem_file(dir.join(dev::CERT_FILE)).unwrap()
    }

    /// The conditions of WebTransport's `serverCertificateHashes`, and those of a client that trusts `anchor` as a CA.
    fn assert_accepted(certificates: &Certificates, dir: &Path, anchor: &CertificateDer<'static>, at_s: u64) {
        let [from, until] = certificates.leaf.load().validity().unwrap();
        assert!(until - from <= 14 * DAY_S && (from..until).contains(&at_s));
        let key = rcgen::KeyPair::from_pem(&fs::read_to_string(dir.join(dev::KEY_FILE)).unwrap()).unwrap();
        assert_eq!(key.algorithm(), &rcgen::PKCS_ECDSA_P256_SHA256);

        let mut roots = rustls::RootCertStore::empty();
        roots.add(anchor.clone()).unwrap();
        let verifier = WebPkiServerVerifier::builder_with_provider(roots.into(), provider().into());
        let (name, at) = (
            "relay.example".try_into().unwrap(),
            UnixTime::since_unix_epoch(Duration::from_secs(at_s)),
        );
        verifier
            .build()
            .unwrap()
            .verify_server_cert(&served(dir), &[], &name, &[], at)
            .unwrap();
    }

    #[test]
    fn the_development_certificate_is_renewed_while_the_relay_runs() {
        let dir = tempfile::tempdir().unwrap();
        let certificates = dev(dir.path());
        let (key, mut all) = (certificates.public_key(), vec![served(dir.path())]);
        for at_s in (0..30).map(|day| now_s() + day * DAY_S + 60) {
            certificates.check_at(at_s);
            assert_accepted(&certificates, dir.path(), &all[0], at_s);
            assert_eq!(certificates.leaf.load().warnings(dir.path(), at_s), [""; 0]);
            all.push(served(dir.path()));
        }
        all.dedup();
        assert_eq!((all.len(), certificates.public_key()), (4, key));
        // The clock is set back.
        certificates.check_if_changed(MonoTime::from_ms(1));
        assert_accepted(&certificates, dir.path(), &all[0], now_s());
    }

    #[test]
    fn a_start_replaces_an_expired_or_long_lived_development_certificate() {
        for last_year in [1976, 4096] {
            let dir = tempfile::tempdir().unwrap();
            let public_key = dev(dir.path()).public_key();
            let key = fs::read_to_string(dir.path().join(dev::KEY_FILE)).unwrap();
            let mut params = rcgen::CertificateParams::new(["relay.example".to_owned()]).unwrap();
            params.not_after = rcgen::date_time_ymd(last_year, 1, 1);
            let old = params
                .self_signed(&rcgen::KeyPair::from_pem(&key).unwrap())
                .unwrap();
            fs::write(dir.path().join(dev::CERT_FILE), old.pem()).unwrap();

            let certificates = dev(dir.path());
            assert_accepted(&certificates, dir.path(), old.der(), now_s());
            assert_eq!(certificates.public_key(), public_key);
        }
    }

    /// Whether the development certificate in `dir` is valid for `host`, as a client checks it.
    fn is_valid_for(dir: &Path, host: &str) -> bool {
        let served = served(dir);
        let parsed = rustls::server::ParsedCertificate::try_from(&served).unwrap();
        rustls::client::verify_server_name(&parsed, &host.try_into().unwrap()).is_ok()
    }

    #[test]
    fn the_development_certificate_names_the_host_without_its_port() {
        for (hostname, host) in [
            ("box.example:8443", "box.example"),
            ("box.example.:8443", "box.example"),
            ("192.0.2.7:8443", "192.0.2.7"),
            ("[2001:db8::7]:8443", "2001:db8::7"),
            ("[2001:db8::7]", "2001:db8::7"),
            ("2001:db8::7:8443", "2001:db8::7:8443"),
        ] {
            let dir = tempfile::tempdir().unwrap();
            let source = TlsSource::Dev {
                dir: dir.path().into(),
            };
            let certificates = Certificates::open(&source, hostname).unwrap().unwrap();
            assert!(is_valid_for(dir.path(), host), "{hostname}");
            assert!(certificates.leaf.load().covers_hostname, "{hostname}");

            certificates.check_at(now_s() + 12 * DAY_S);
            assert!(is_valid_for(dir.path(), host), "{hostname}, renewed");
        }
    }

    #[test]
    fn a_start_replaces_a_development_certificate_that_has_a_port_in_its_name() {
        let dir = tempfile::tempdir().unwrap();
        let public_key = dev(dir.path()).public_key();

        // These are the files that release 0.10.0 wrote for this hostname.
        let names = ["box.example:8443", "localhost", "127.0.0.1", "::1"].map(String::from);
        let key = fs::read_to_string(dir.path().join(dev::KEY_FILE)).unwrap();
        let mut params = rcgen::CertificateParams::new(names.clone()).unwrap();
        params.not_before = rcgen::date_time_ymd(1970, 1, 1) + Duration::from_secs(now_s() - DAY_S);
        params.not_after = params.not_before + Duration::from_secs(13 * DAY_S);
        let old = params.self_signed(&rcgen::KeyPair::from_pem(&key).unwrap());
        fs::write(dir.path().join(dev::CERT_FILE), old.unwrap().pem()).unwrap();
        fs::write(dir.path().join("dev-cert.names"), names.join("\n")).unwrap();

        let source = TlsSource::Dev {
            dir: dir.path().into(),
        };
        let certificates = Certificates::open(&source, "box.example:8443").unwrap().unwrap();
        assert!(is_valid_for(dir.path(), "box.example"));
        assert_eq!(certificates.public_key(), public_key);
    }

    #[test]
    fn a_lost_development_key_gets_a_new_certificate() {
        let dir = tempfile::tempdir().unwrap();
        let first = dev(dir.path()).public_key();
        fs::remove_file(dir.path().join(dev::KEY_FILE)).unwrap();
        assert_ne!(dev(dir.path()).public_key(), first);
    }

    #[test]
    fn changed_files_are_used_and_broken_ones_are_not() {
        let dir = tempfile::tempdir().unwrap();
        dev(dir.path());
        let (cert, key) = (dir.path().join("dev-cert.pem"), dir.path().join("dev-key.pem"));
        let source = TlsSource::File {
            cert: cert.clone(),
            key: key.clone(),
        };
        let certificates = Certificates::open(&source, "relay.example").unwrap().unwrap();

        let first = certificates.current();
        certificates.check();
        assert!(Arc::ptr_eq(&first, &certificates.current()));

        let good = fs::read(&cert).unwrap();
        fs::write(&cert, "broken").unwrap();
        certificates.check();
        certificates.check();
        assert!(Arc::ptr_eq(&first, &certificates.current()));
        assert_eq!(certificates.failures(), 1);

        fs::write(&cert, good).unwrap();
        certificates.check();
        assert!(!Arc::ptr_eq(&first, &certificates.current()));
    }

    #[test]
    fn missing_files_are_an_error() {
        let source = TlsSource::File {
            cert: "/nonexistent/c".into(),
            key: "/nonexistent/k".into(),
        };
        assert!(matches!(
            Certificates::open(&source, "h"),
            Err(TlsError::File { .. })
        ));
    }
}
