//! Chooses the certificate of a handshake by its server name (SNI): that host's own, otherwise the relay's. An ACME
//! authority that validates a name (TLS-ALPN-01, RFC 8737) gets the answer to its challenge instead.

use crate::config::TlsError;
use arc_swap::ArcSwap;
use aws_lc_rs::digest::{SHA256, digest};
use rustls::crypto::aws_lc_rs::sign::any_supported_type;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls_pki_types::PrivateKeyDer;
use std::collections::HashMap;
use std::sync::Arc;

/// The ALPN identifier of the TLS-ALPN-01 challenge. An ACME authority that validates a name offers only this one.
pub(super) const ACME_ALPN: &[u8] = b"acme-tls/1";

type ByHost = ArcSwap<HashMap<Box<str>, Arc<CertifiedKey>>>;

/// The certificates that are chosen by the client's server name: those of individual hosts, and the answers to ACME
/// challenges. They are kept when the relay's own certificate is renewed.
#[derive(Debug, Default)]
pub(super) struct Hosts {
    pub(super) certificates: ByHost,
    challenges: ByHost,
}

impl Hosts {
    /// Makes the certificate that answers an ACME challenge for `host`, and serves it until the result is dropped.
    pub(super) fn answer(
        self: &Arc<Self>,
        host: &str,
        key_authorization: &str,
    ) -> Result<ChallengeAnswer, TlsError> {
        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        let mut params = rcgen::CertificateParams::new([host.to_owned()])?;
        let digest = digest(&SHA256, key_authorization.as_bytes());
        params.custom_extensions = vec![rcgen::CustomExtension::new_acme_identifier(digest.as_ref())];
        let signer = any_supported_type(&PrivateKeyDer::Pkcs8(key.serialize_der().into()))?;
        let answer = Arc::new(CertifiedKey::new(vec![params.self_signed(&key)?.into()], signer));

        self.challenges.rcu(|all| {
            let mut all = HashMap::clone(all);
            all.insert(host.into(), answer.clone());
            all
        });
        Ok(ChallengeAnswer {
            hosts: self.clone(),
            host: host.into(),
        })
    }
}

/// The answer to an ACME challenge. It is served until this is dropped.
#[must_use]
pub struct ChallengeAnswer {
    hosts: Arc<Hosts>,
    host: Box<str>,
}

impl Drop for ChallengeAnswer {
    fn drop(&mut self) {
        self.hosts.challenges.rcu(|all| {
            let mut all = HashMap::clone(all);
            all.remove(&self.host);
            all
        });
    }
}

#[derive(Debug)]
pub(super) struct Resolver {
    pub(super) own: Arc<CertifiedKey>,
    pub(super) hosts: Arc<Hosts>,
}

impl ResolvesServerCert for Resolver {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let find = |all: &ByHost| {
            all.load()
                .get(hello.server_name()?.trim_end_matches('.'))
                .cloned()
        };

        let is_challenge = hello.alpn().is_some_and(|offered| offered.eq([ACME_ALPN]));
        if is_challenge {
            find(&self.hosts.challenges)
        } else {
            find(&self.hosts.certificates).or_else(|| Some(self.own.clone()))
        }
    }
}
