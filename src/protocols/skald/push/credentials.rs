//! Key files, JWTs and cached bearer tokens.

use super::Fault;
use crate::config::{Config, ConfigError, Key};
use base64::prelude::*;
use drover_common::small_file;
use drover_wire::text_file;
use rustls::pki_types::{PrivateKeyDer, pem::PemObject};
use serde_json::Value;
use std::time::{Duration, Instant, SystemTime};
use tokio::sync::Mutex;

/// The value of a setting that the push mode needs.
pub(super) fn required(config: &Config, key: Key) -> Result<&str, ConfigError> {
    config
        .text(key)
        .ok_or_else(|| ConfigError::of_key(key, "is required by DROVER_SKALD_PUSH_MODE"))
}

/// A key in PEM, alone or as the `private_key` of a JSON object. Errors quote nothing from the file.
pub(super) struct KeyFile {
    setting: Key,
    /// A description of the file that the setting must name, for error messages.
    expected: &'static str,
    /// The file's content as JSON, or `null` if the file is not JSON.
    pub(super) json: Value,
    bytes: Vec<u8>,
}

impl KeyFile {
    pub(super) fn read(config: &Config, setting: Key, expected: &'static str) -> Result<Self, ConfigError> {
        crate::config::readable(config, setting)?;
        let mut file = Self {
            setting,
            expected,
            json: Value::Null,
            bytes: Vec::new(),
        };
        file.bytes = small_file::read(required(config, setting)?)
            .map_err(|error| file.fault(&format!("it cannot be read: {error}")))?;

        let text = text_file::decode(&file.bytes);
        if text.trim().is_empty() {
            return Err(file.fault("it is empty"));
        }
        if text.trim_start().starts_with('{') {
            file.json = serde_json::from_str(&text)
                .map_err(|error| file.fault(&format!("its JSON is invalid: {error}")))?;
        }
        Ok(file)
    }

    pub(super) fn fault(&self, cause: &str) -> ConfigError {
        ConfigError::of_key(self.setting, &format!("must name {}, but {cause}", self.expected))
    }

    /// A member of the JSON object.
    pub(super) fn field(&self, name: &str) -> Result<&str, ConfigError> {
        let text = self.json[name].as_str().map(str::trim);
        text.filter(|text| !text.is_empty())
            .ok_or_else(|| self.fault(&format!("it has no {name} as a string")))
    }

    /// Extracts the file's private key, and passes it to `parse` as PKCS#8 DER. `algorithm` names the expected type of
    /// key in the error message if `parse` fails.
    pub(super) fn key<K, E>(
        &self,
        algorithm: &str,
        parse: fn(&[u8]) -> Result<K, E>,
    ) -> Result<K, ConfigError> {
        let pem = match self.json {
            Value::Null => text_file::pem(&self.bytes),
            _ => text_file::pem(self.field("private_key")?.as_bytes()),
        };
        // Line ends are often escaped once too often on the way through a secret store.
        let pem = pem.replace("\\n", "\n");

        let cause = match PrivateKeyDer::from_pem_slice(pem.as_bytes()) {
            _ if pem.contains("ENCRYPTED") && pem.contains("-----BEGIN") => "its key is encrypted",
            Ok(PrivateKeyDer::Pkcs8(der)) => {
                return parse(der.secret_pkcs8_der())
                    .map_err(|_| self.fault(&format!("its key is not a valid {algorithm} key")));
            }
            Ok(_) => "its key is not in PKCS#8: convert it with openssl pkcs8 -topk8 -nocrypt",
            Err(_) if pem.contains("PRIVATE KEY-----") => "its key is incomplete or has lost its line ends",
            Err(_) if pem.contains("CERTIFICATE-----") => "it holds a certificate",
            // These bytes begin a DER sequence.
            Err(_) if matches!(self.bytes[..], [0x30, 0x80..=0x84, ..]) => {
                "it is a binary file such as .p12 or .cer"
            }
            Err(_) => "it holds no BEGIN PRIVATE KEY line",
        };
        Err(self.fault(cause))
    }
}

pub(super) fn unix_secs() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs()
}

pub(super) fn jwt<S: AsRef<[u8]>, E>(
    header: Value,
    claims: Value,
    sign: impl FnOnce(&[u8]) -> Result<S, E>,
) -> Result<String, E> {
    let signed = [header, claims]
        .map(|part| BASE64_URL_SAFE_NO_PAD.encode(part.to_string()))
        .join(".");
    let signature = BASE64_URL_SAFE_NO_PAD.encode(sign(signed.as_bytes())?);
    Ok(format!("{signed}.{signature}"))
}

/// A cached bearer token for a push service. Concurrent requests wait for a single renewal and share its result, even
/// if it fails.
#[derive(Default)]
pub(super) struct Bearer(Mutex<Renewal>);

/// The outcome of the latest renewal.
#[derive(Default)]
enum Renewal {
    #[default]
    None,
    /// The renewal succeeded: the token, and when it expires.
    Token(String, Instant),
    /// The renewal failed: the error, and when it occurred. Requests that were already waiting then get the same error.
    Failed(Fault, Instant),
}

impl Bearer {
    /// The token. `renew` is awaited only if there is no valid one, and returns a token with its lifetime.
    pub(super) async fn get(
        &self,
        renew: impl Future<Output = Result<(String, Duration), Fault>>,
    ) -> Result<String, Fault> {
        let asked = Instant::now();
        let mut latest = self.0.lock().await;
        match &*latest {
            Renewal::Token(token, expiry) if Instant::now() < *expiry => return Ok(token.clone()),
            Renewal::Failed(fault, at) if asked < *at => return Err(fault.clone()),
            _ => {}
        }

        let renewed = renew.await;
        *latest = match &renewed {
            Ok((token, lifetime)) => Renewal::Token(token.clone(), Instant::now() + *lifetime),
            Err(fault) => Renewal::Failed(fault.clone(), Instant::now()),
        };
        renewed.map(|(token, _)| token)
    }

    /// Drops a token that the service has rejected, unless it was renewed meanwhile.
    pub(super) async fn reject(&self, token: &str) {
        let mut latest = self.0.lock().await;
        if matches!(&*latest, Renewal::Token(cached, _) if cached == token) {
            *latest = Renewal::None;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn those_that_wait_for_a_renewal_share_its_failure_and_later_ones_do_not() {
        let bearer = Bearer::default();
        let failing = async {
            tokio::task::yield_now().await;
            Err(Fault::from(std::fmt::Error))
        };
        let working = || async { Ok(("token".to_owned(), Duration::from_secs(60))) };
        let (first, second) = tokio::join!(biased; bearer.get(failing), bearer.get(working()));
        assert!(first.is_err() && second.is_err());
        assert!(bearer.get(working()).await.is_ok());
    }
}
