//! The development certificate: self-signed, short-lived, and reissued with the same key and subject.
//!
//! Browsers pin a certificate for WebTransport only if it is valid for at most 14 days. Clients that pin the key, or that
//! take an earlier certificate as a trust anchor (a subject and a key), accept the later ones too.

use super::identity::{DAY_S, Identity, host_of, read};
use crate::config::TlsError;
use drover_common::atomic_file::{self, IfExists};
use std::fs;
use std::path::Path;
use std::time::Duration;

pub(super) const CERT_FILE: &str = "dev-cert.pem";
pub(crate) const KEY_FILE: &str = "dev-key.pem";
/// The file that lists the names in the development certificate, so that a certificate made for another hostname is
/// recognised and reissued.
const NAMES_FILE: &str = "dev-cert.names";

/// The validity period. It is one day shorter than the 14 days that browsers allow for a pinned WebTransport
/// certificate.
const LIFETIME_S: u64 = 13 * DAY_S;
/// The validity period begins this long before the certificate is issued, for clients whose clock is behind.
const BACKDATED_S: u64 = DAY_S;
/// A certificate is replaced this long before it expires, which is before the relay would warn of its expiry.
const RENEW_BEFORE_S: u64 = 3 * DAY_S;

/// Whether a certificate with this validity period, in Unix seconds, has to be replaced.
pub(super) fn is_due([from, until]: [u64; 2], now_s: u64) -> bool {
    until.saturating_sub(from) > LIFETIME_S || now_s < from || until < now_s + RENEW_BEFORE_S
}

/// Makes the key in `dir` if there is none, and a certificate unless the one there is for this key and hostname.
pub(super) fn prepare(dir: &Path, hostname: &str, now_s: u64) -> Result<(), TlsError> {
    let cert_path = dir.join(CERT_FILE);
    let key_path = dir.join(KEY_FILE);
    if !key_path.exists() {
        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?.serialize_pem();
        // Clients may pin the key, so one that another start has just made must stay.
        save(&key_path, key.as_bytes(), 0o600, IfExists::Keep)?;
    }

    let cert = fs::read(&cert_path).unwrap_or_default();
    let key = read(&key_path)?;
    let is_usable = Identity::parse((&cert_path, &cert), (&key_path, &key), hostname).is_ok();

    let names_path = dir.join(NAMES_FILE);
    let names = names(hostname).join("\n");
    if !is_usable || fs::read_to_string(&names_path).ok().as_ref() != Some(&names) {
        issue(dir, hostname, now_s)?;
        save(&names_path, names.as_bytes(), 0o644, IfExists::Replace)?;
    }
    Ok(())
}

/// Replaces the certificate in `dir` with a new one for the same key.
pub(super) fn issue(dir: &Path, hostname: &str, now_s: u64) -> Result<(), TlsError> {
    let key = rcgen::KeyPair::from_pem(&String::from_utf8_lossy(&read(&dir.join(KEY_FILE))?))?;

    let mut params = rcgen::CertificateParams::new(names(hostname))?;
    params.not_before =
        rcgen::date_time_ymd(1970, 1, 1) + Duration::from_secs(now_s.saturating_sub(BACKDATED_S));
    params.not_after = params.not_before + Duration::from_secs(LIFETIME_S);
    // Use a random serial number. Firefox refuses a certificate with the issuer and serial number of another, and
    // rcgen's default depends only on the key, which is reused.
    params.serial_number = Some(getrandom::u64().unwrap_or(now_s).into());

    let cert = params.self_signed(&key)?.pem();
    save(&dir.join(CERT_FILE), cert.as_bytes(), 0o644, IfExists::Replace)
}

/// The names that the certificate covers: the hostname without its port, and those of the loopback interface.
fn names(hostname: &str) -> Vec<String> {
    let host = host_of(hostname);
    let local = ["localhost", "127.0.0.1", "::1"].into_iter();
    let others = local.filter(|name| *name != host);
    [host].into_iter().chain(others).map(String::from).collect()
}

/// [`atomic_file::write`], with an error that names the file.
pub(crate) fn save(path: &Path, content: &[u8], mode: u32, if_exists: IfExists) -> Result<(), TlsError> {
    atomic_file::write(path, content, mode, if_exists).map_err(|source| TlsError::File {
        path: path.into(),
        source,
    })
}
