//! Parses and checks a certificate chain and its key from PEM files, with errors that say what to change. The key must be
//! unencrypted, of a supported type, and match the first certificate. A certificate that has expired, is not valid yet or
//! does not cover the hostname is still used, and only causes a warning.

use crate::config::TlsError;
use drover_common::small_file;
use drover_wire::text_file;
use rustls::crypto::aws_lc_rs;
use rustls::server::ParsedCertificate;
use rustls::sign::CertifiedKey;
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use std::io;
use std::net::Ipv6Addr;
use std::path::Path;
use std::sync::Arc;
use x509_cert::der::Decode as _;

pub(super) const DAY_S: u64 = 86_400;
/// The expiry warning starts this long before expiry, or in the last fifth of a short-lived certificate's lifetime.
const NOTICE_S: u64 = 14 * DAY_S;

/// A certificate chain with its key.
pub(super) struct Identity {
    pub(super) certified: Arc<CertifiedKey>,
    pub(super) leaf: Leaf,
}

/// The properties of a certificate that are needed after loading.
pub(super) struct Leaf {
    pub(super) public_key: Vec<u8>,
    /// The leaf's validity period, then those of its issuers.
    validities: Vec<Option<Validity>>,
    pub(super) covers_hostname: bool,
    certificate: CertificateDer<'static>,
}

/// Start and end, in Unix seconds.
type Validity = [u64; 2];

fn validity(cert: &CertificateDer<'_>) -> Option<Validity> {
    let cert = x509_cert::Certificate::from_der(cert).ok()?;
    let validity = cert.tbs_certificate().validity();
    Some([validity.not_before, validity.not_after].map(|time| time.to_unix_duration().as_secs()))
}

/// The name or address that a certificate needs for `hostname`, which may end in a port.
pub(super) fn host_of(hostname: &str) -> &str {
    // The colons of an IPv6 address set off no port, unless the address is in brackets.
    if hostname.parse::<Ipv6Addr>().is_ok() {
        return hostname;
    }

    let host = match hostname.rsplit_once(':') {
        Some((host, _port)) if !hostname.ends_with(']') => host,
        _ => hostname,
    };
    host.trim_matches(['[', ']']).trim_end_matches('.')
}

fn covers(cert: &ParsedCertificate<'_>, host: &str) -> bool {
    ServerName::try_from(host.trim_matches(['[', ']']))
        .is_ok_and(|name| rustls::client::verify_server_name(cert, &name).is_ok())
}

fn is_expiring([from, until]: Validity, now_s: u64) -> bool {
    now_s + NOTICE_S.min(until.saturating_sub(from) / 5) > until
}

impl Identity {
    /// Parses the contents of two PEM files.
    pub(super) fn parse(
        (cert_path, cert): (&Path, &[u8]),
        (key_path, key): (&Path, &[u8]),
        hostname: &str,
    ) -> Result<Self, TlsError> {
        let missing = |path: &Path, what| TlsError::Missing {
            path: path.into(),
            what,
        };
        let invalid = |path: &Path, cause: &str| TlsError::File {
            path: path.into(),
            source: io::Error::new(io::ErrorKind::InvalidData, cause),
        };

        // Remove what editors and pasting add, such as byte order marks and indentation.
        let cert = text_file::pem(cert);
        let key = text_file::pem(key);

        let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(cert.as_bytes()).collect();
        let chain = chain.map_err(|_| invalid(cert_path, "a certificate is truncated or damaged"))?;
        let first = chain.first().ok_or_else(|| missing(cert_path, "certificate"))?;

        if key.contains("BEGIN ENCRYPTED") || key.contains(",ENCRYPTED") {
            return Err(invalid(
                key_path,
                "the key is encrypted; decrypt it with openssl pkey -in FILE -out NEW",
            ));
        }
        let key =
            PrivateKeyDer::from_pem_slice(key.as_bytes()).map_err(|_| missing(key_path, "private key"))?;
        let signer = aws_lc_rs::sign::any_supported_type(&key).map_err(|_| {
            invalid(
                key_path,
                "the key must be ECDSA, Ed25519, or RSA of 2048 bits or more",
            )
        })?;

        let parsed = ParsedCertificate::try_from(first)
            .map_err(|error| invalid(cert_path, &format!("not a usable X.509 v3 certificate ({error})")))?;
        let matches_key = |cert| {
            ParsedCertificate::try_from(cert)
                .is_ok_and(|cert| Some(cert.subject_public_key_info()) == signer.public_key())
        };
        match chain.iter().position(matches_key) {
            Some(0) => {}
            Some(_) => {
                return Err(invalid(
                    cert_path,
                    "the relay's own certificate must come first, before its issuers",
                ));
            }
            None => {
                return Err(invalid(
                    key_path,
                    &format!(
                        "the key does not match the certificate in {}",
                        cert_path.display()
                    ),
                ));
            }
        }

        let leaf = Leaf {
            public_key: parsed.subject_public_key_info().to_vec(),
            validities: chain.iter().map(validity).collect(),
            covers_hostname: covers(&parsed, host_of(hostname)),
            certificate: first.clone(),
        };
        let certified = Arc::new(CertifiedKey::new(chain, signer));
        Ok(Self { certified, leaf })
    }
}

impl Leaf {
    /// The validity period of the leaf certificate itself, without regard to its issuers.
    pub(super) fn validity(&self) -> Option<Validity> {
        *self.validities.first()?
    }

    /// The earliest expiry in the chain, in Unix seconds.
    pub(super) fn expiry_s(&self) -> Option<u64> {
        self.validities.iter().flatten().map(|[_, until]| *until).min()
    }

    pub(super) fn covers(&self, host: &str) -> bool {
        ParsedCertificate::try_from(&self.certificate).is_ok_and(|cert| covers(&cert, host))
    }

    /// Whether a certificate of the chain has expired, or will soon.
    pub(super) fn is_expiring(&self, now_s: u64) -> bool {
        self.validities
            .iter()
            .flatten()
            .any(|validity| is_expiring(*validity, now_s))
    }

    /// Why clients may refuse the certificate now or soon.
    pub(super) fn warnings(&self, path: &Path, now_s: u64) -> Vec<String> {
        let fault = |[from, until]: Validity| match until.checked_sub(now_s) {
            None => Some(format!("expired {} days ago", (now_s - until) / DAY_S)),
            Some(_) if now_s < from => Some("is not yet valid; check this machine's clock".to_owned()),
            Some(left) if is_expiring([from, until], now_s) => {
                Some(format!("expires in {} days", left / DAY_S))
            }
            Some(_) => None,
        };

        let mut faults = Vec::new();
        for (position, validity) in self.validities.iter().enumerate() {
            if let Some(what) = validity.and_then(fault) {
                let subject = if position > 0 { "has an issuer that " } else { "" };
                faults.push(format!("{subject}{what}"));
            }
        }
        if !self.covers_hostname {
            faults.push("does not cover the hostname in WEALD_RELAY_HOSTNAME".to_owned());
        }

        faults
            .iter()
            .map(|what| format!("the TLS certificate {} {what}", path.display()))
            .collect()
    }
}

pub(super) fn read(path: &Path) -> Result<Vec<u8>, TlsError> {
    small_file::read(path).map_err(|source| TlsError::File {
        path: path.into(),
        source,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A certificate for the year 1971, and its key.
    fn pair() -> (String, String) {
        let key = rcgen::KeyPair::generate().unwrap();
        let mut params = rcgen::CertificateParams::new(["*.relay.example".to_owned()]).unwrap();
        (params.not_before, params.not_after) =
            (rcgen::date_time_ymd(1971, 1, 1), rcgen::date_time_ymd(1972, 1, 1));
        (params.self_signed(&key).unwrap().pem(), key.serialize_pem())
    }

    fn parse(cert: &str, key: &str, hostname: &str) -> Result<Identity, TlsError> {
        Identity::parse(
            (Path::new("c.pem"), cert.as_bytes()),
            (Path::new("k.pem"), key.as_bytes()),
            hostname,
        )
    }

    #[test]
    fn byte_order_marks_and_a_missing_newline_are_accepted() {
        let (cert, key) = pair();
        let chain = format!("\u{feff}{}{}", cert.trim(), pair().0.replace('\n', "\r\n"));
        assert_eq!(
            parse(&chain, &format!("\u{feff}{key}"), "h")
                .unwrap()
                .certified
                .cert
                .len(),
            2
        );
    }

    #[test]
    fn errors_name_the_file_and_the_cause() {
        let ((cert, key), other) = (pair(), pair());
        for (cert, key, expected) in [
            (
                &cert,
                &other.1,
                "k.pem: the key does not match the certificate in c.pem",
            ),
            (
                &(other.0 + &cert),
                &key,
                "c.pem: the relay's own certificate must come first",
            ),
            (
                &cert,
                &key.replace("PRIVATE", "ENCRYPTED PRIVATE"),
                "k.pem: the key is encrypted",
            ),
            (&key, &cert, "c.pem holds no certificate"),
        ] {
            let error = parse(cert, key, "h").err().unwrap().to_string();
            assert!(error.starts_with(expected), "{error}");
        }
    }

    #[test]
    fn an_expired_issuer_counts() {
        let own = rcgen::generate_simple_self_signed(["h".to_owned()]).unwrap();
        let leaf = parse(
            &(own.cert.pem() + &pair().0),
            &own.signing_key.serialize_pem(),
            "h",
        )
        .unwrap()
        .leaf;
        assert_eq!(leaf.expiry_s(), Some(730 * DAY_S));
        assert_eq!(
            leaf.warnings(Path::new("c"), 10_730 * DAY_S),
            ["the TLS certificate c has an issuer that expired 10000 days ago"]
        );
    }

    #[test]
    fn dates_and_names_are_warned_about() {
        let (cert, key) = pair();
        let warnings = |host, day| {
            parse(&cert, &key, host)
                .unwrap()
                .leaf
                .warnings(Path::new("c"), day * DAY_S)
                .concat()
        };
        assert_eq!(warnings("a.relay.example:8443", 400), "");
        assert!(warnings("other.example", 400).contains("hostname"));
        for (day, expected) in [
            (1, "not yet valid"),
            (720, "expires in 10 days"),
            (733, "expired 3 days ago"),
        ] {
            assert!(warnings("a.relay.example", day).contains(expected));
        }
    }
}
