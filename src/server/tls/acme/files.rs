//! ACME's files in `DROVER_DATA_DIR/acme`: `account.pem`, the relay's own `privkey.pem` and `fullchain.pem`, and the
//! same two in `hosts/HOST` for each other host name. A key is on disk before it is used, and a host name's key is
//! never replaced. A certificate file's first line names the authority that issued it, so that a change of authority
//! causes a renewal. Each `state.json` holds a host name's renewal state, its [plan](super::plan), and is left out of
//! backups.

use crate::config::Config;
use crate::config::sections::tls::is_dns_name;
use crate::os::private_file::write_private;
use anyhow::Context as _;
use drover_common::atomic_file::{IfExists, Staged};
use drover_common::folder::sync_if_supported;
use drover_common::small_file;
use drover_transport::Certificates;
use instant_acme::CertificateIdentifier;
use rcgen::{CertificateParams, DistinguishedName, KeyPair};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};
use x509_cert::Certificate;
use x509_cert::der::Decode as _;
use x509_cert::ext::pkix::name::GeneralName;
use x509_cert::ext::pkix::{AuthorityKeyIdentifier, SubjectAltName};

/// The lifetime of the self-signed certificate that is served until the authority has issued one. It is short, so that
/// expiry alerts fire.
const STAND_IN: Duration = Duration::from_secs(86_400);

/// The pseudo host name under which the back-off is kept for failures that affect every host, such as a failure to sign
/// in at the authority.
pub(super) const ALL_NAMES: &str = "";
const PLAN: &str = "state.json";

/// The default time to renew a certificate with this validity period, in Unix seconds: when a third of the period is
/// left. It applies unless the authority suggests another time.
pub(super) fn renewal_s([from_s, until_s]: [u64; 2]) -> u64 {
    until_s - until_s.saturating_sub(from_s) / 3
}

/// The folder `acme` in the data folder.
#[derive(Clone)]
pub(super) struct Files(PathBuf);

impl Files {
    pub(super) fn of(config: &Config) -> Self {
        Self::at(config.data_dir().join("acme"))
    }

    pub(super) fn at(folder: PathBuf) -> Self {
        Self(folder)
    }

    pub(super) fn own(&self) -> Pair {
        Pair::new(&self.0)
    }

    pub(super) fn hosts_folder(&self) -> PathBuf {
        self.0.join("hosts")
    }

    pub(super) fn host(&self, host: &str) -> Pair {
        Pair::new(&self.hosts_folder().join(host))
    }

    /// The path of the file with a host name's renewal state.
    pub(super) fn plan(&self, host: &str) -> PathBuf {
        match host {
            ALL_NAMES => self.0.join(PLAN),
            _ => self.hosts_folder().join(host).join(PLAN),
        }
    }

    /// The hosts that have a folder.
    pub(super) fn hosts(&self) -> impl Iterator<Item = String> {
        let entries = self.hosts_folder().read_dir().into_iter().flatten().flatten();
        let names = entries.filter_map(|entry| entry.file_name().into_string().ok());
        names.filter(|name| is_dns_name(name))
    }

    /// The account's key as PKCS #8.
    pub(super) fn account_key(&self) -> anyhow::Result<Vec<u8>> {
        Ok(key(&self.0.join("account.pem"))?.serialize_der())
    }
}

/// The files of one certificate and its key.
pub(super) struct Pair {
    pub(super) cert: PathBuf,
    pub(super) key: PathBuf,
}

impl Pair {
    fn new(folder: &Path) -> Self {
        Self {
            cert: folder.join("fullchain.pem"),
            key: folder.join("privkey.pem"),
        }
    }

    /// Whether an authority has issued the certificate, and so is named in the file's first line. The self-signed
    /// placeholder has no such line.
    pub(super) fn is_issued(&self) -> bool {
        fs::read(&self.cert).is_ok_and(|pem| pem.starts_with(b"# "))
    }

    /// Whether the certificate belongs to the key and covers `host`.
    pub(super) fn is_for(&self, host: &str) -> bool {
        Certificates::validity(&self.cert, &self.key, host).is_some()
    }

    /// The host name that the certificate covers. `None` if the certificate does not match this pair's private key.
    pub(super) fn name(&self) -> Option<String> {
        let (_, leaf) = leaf(&fs::read_to_string(&self.cert).ok()?)?;
        let (_, names) = leaf.tbs_certificate().get_extension::<SubjectAltName>().ok()??;
        let mut names = names.0.iter().filter_map(|name| match name {
            GeneralName::DnsName(name) => Some(name.as_str().to_ascii_lowercase()),
            _ => None,
        });
        names.find(|name| is_dns_name(name) && self.is_for(name))
    }

    /// Creates the key if there is none, and a self-signed certificate unless one was issued for that key and `host`.
    pub(super) fn ensure_usable(&self, host: &str) -> anyhow::Result<()> {
        let key = key(&self.key)?;
        if self.is_issued() && self.is_for(host) {
            return Ok(());
        }
        tracing::warn!("serving a self-signed certificate until the ACME authority has issued one");
        let mut params = CertificateParams::new([host.to_owned()])?;
        params.not_before = rcgen::date_time_ymd(1970, 1, 1) + Duration::from_secs(super::now_s());
        params.not_after = params.not_before + STAND_IN;
        write(&self.cert, &params.self_signed(&key)?.pem())
    }

    /// The stored certificate. `None` if it is missing, unusable, for another host or from another authority.
    pub(super) fn issued(&self, host: &str, authority: &str) -> Option<Issued> {
        let pem = fs::read_to_string(&self.cert).ok()?;
        let chain = pem.strip_prefix(&first_line(authority))?;
        Issued::new(chain, Certificates::validity(&self.cert, &self.key, host)?)
    }

    /// A signing request for the key, as DER, and the public key.
    pub(super) fn request(&self, host: &str) -> anyhow::Result<(Vec<u8>, Vec<u8>)> {
        anyhow::ensure!(
            self.key.exists() || !self.is_issued(),
            "{} is missing, and clients may have pinned it: restore it, or delete its folder to get a new key",
            self.key.display()
        );

        let mut params = CertificateParams::new([host.to_owned()])?;
        let key = key(&self.key)?;
        params.distinguished_name = DistinguishedName::new();
        Ok((
            params.serialize_request(&key)?.der().to_vec(),
            key.public_key_raw().to_vec(),
        ))
    }

    /// Replaces the certificate if `chain` is one for this host and key.
    pub(super) fn store(&self, host: &str, authority: &str, chain: &str) -> anyhow::Result<Issued> {
        let path = || self.cert.display().to_string();
        let text = first_line(authority) + chain;
        let staged = Staged::new(&self.cert, text.as_bytes(), 0o600).with_context(path)?;

        let validity = Certificates::validity(staged.hidden_path(), &self.key, host);
        let issued = validity.and_then(|validity| Issued::new(chain, validity));
        let issued = issued.context("the authority sent no certificate for this host and key")?;

        staged.publish(IfExists::Replace).with_context(path)?;
        Ok(issued)
    }
}

/// A certificate from the authority.
pub(super) struct Issued {
    /// The start and the end of the validity period, in Unix seconds.
    pub(super) validity: [u64; 2],
    pub(super) fingerprint: String,
    /// The identifier by which the authority knows the certificate (RFC 9773, 4.1). `None` if the certificate has no
    /// Authority Key Identifier.
    pub(super) id: Option<CertificateIdentifier<'static>>,
}

impl Issued {
    fn new(chain: &str, validity: [u64; 2]) -> Option<Self> {
        let (der, leaf) = leaf(chain)?;
        let fields = leaf.tbs_certificate();
        let issuer = fields.get_extension::<AuthorityKeyIdentifier>().ok().flatten();
        let issuer = issuer.and_then(|(_, issuer)| issuer.key_identifier);
        let serial = fields.serial_number().as_bytes();
        Some(Self {
            validity,
            fingerprint: blake3::hash(&der).to_string(),
            id: issuer.map(|issuer| CertificateIdentifier::new(issuer.as_bytes().into(), serial.into())),
        })
    }
}

/// The first certificate of a chain in PEM.
fn leaf(chain: &str) -> Option<(CertificateDer<'static>, Certificate)> {
    let der = CertificateDer::from_pem_slice(chain.as_bytes()).ok()?;
    let leaf = Certificate::from_der(&der).ok()?;
    Some((der, leaf))
}

fn first_line(authority: &str) -> String {
    format!("# {authority}\n")
}

/// Reads a private key. `None` if there is no such file.
pub(super) fn read_key(path: &Path) -> anyhow::Result<Option<KeyPair>> {
    let key = match small_file::read_to_string(path) {
        Ok(pem) => KeyPair::from_pem(&pem)
            .context("not a usable private key; restore it, or remove it to get a new one"),
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => Err(error.into()),
    };
    key.map(Some).with_context(|| path.display().to_string())
}

/// Reads a key, or creates it (ECDSA with P-256).
fn key(path: &Path) -> anyhow::Result<KeyPair> {
    if let Some(key) = read_key(path)? {
        return Ok(key);
    }
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
    save(path, &key.serialize_pem(), IfExists::Refuse)?;
    Ok(key)
}

/// Replaces a file, atomically and durably.
pub(super) fn write(path: &Path, content: &str) -> anyhow::Result<()> {
    save(path, content, IfExists::Replace)
}

fn save(path: &Path, content: &str, if_exists: IfExists) -> anyhow::Result<()> {
    let named = || path.display().to_string();
    write_private(path, content.as_bytes(), if_exists).with_context(named)?;

    // The file's folder may be new too, so the one above it is synced.
    if let Some(above) = path.ancestors().nth(2) {
        sync_if_supported(above).with_context(named)?;
    }
    Ok(())
}
