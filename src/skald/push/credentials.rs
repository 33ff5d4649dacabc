//! Key files, JWTs and cached bearer tokens.

use crate::config::{Config, ConfigError, Key};
use base64::prelude::*;
use drover_wire::text_file;
use rustls::pki_types::{PrivatePkcs8KeyDer, pem::PemObject};
use serde::de::DeserializeOwned;
use serde_json::Value;
use std::time::{Duration, Instant, SystemTime};
use tokio::sync::Mutex;

/// The value of a setting that the push mode needs.
pub(super) fn required(config: &Config, key: Key) -> Result<&str, ConfigError> {
    config
        .text(key)
        .ok_or_else(|| ConfigError::of_key(key, "is required by DROVER_SKALD_PUSH_MODE"))
}

/// Reads a JSON key file: its fields, and its `private_key` through `parse_key`. Errors quote nothing from the file.
pub(super) fn read<Fields: DeserializeOwned, K, E>(
    config: &Config,
    key: Key,
    expected: &str,
    parse_key: fn(&[u8]) -> Result<K, E>,
) -> Result<(Fields, K), ConfigError> {
    crate::config::readable(config, key)?;
    let text = std::fs::read(required(config, key)?)
        .map_err(|error| ConfigError::of_key(key, &format!("names a file that cannot be read: {error}")))?;
    let parse = || {
        let json: Value = serde_json::from_str(&text_file::decode(&text)).ok()?;
        let der = PrivatePkcs8KeyDer::from_pem_slice(json["private_key"].as_str()?.as_bytes()).ok()?;
        Some((
            serde_json::from_value(json).ok()?,
            parse_key(der.secret_pkcs8_der()).ok()?,
        ))
    };
    parse().ok_or_else(|| ConfigError::of_key(key, &format!("must name {expected}")))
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

/// A bearer token and its expiry. Concurrent requests share one renewal.
#[derive(Default)]
pub(super) struct Bearer(Mutex<Option<(String, Instant)>>);

impl Bearer {
    /// The token. `renew` is awaited only if there is no valid one, and returns a token with its lifetime.
    pub(super) async fn get(
        &self,
        renew: impl Future<Output = anyhow::Result<(String, Duration)>>,
    ) -> anyhow::Result<String> {
        let mut cached = self.0.lock().await;
        if let Some((token, _)) = cached.as_ref().filter(|(_, expiry)| Instant::now() < *expiry) {
            return Ok(token.clone());
        }
        let (token, lifetime) = renew.await?;
        *cached = Some((token.clone(), Instant::now() + lifetime));
        Ok(token)
    }

    /// Drops a token that the service has rejected, unless it was renewed meanwhile.
    pub(super) async fn reject(&self, token: &str) {
        self.0.lock().await.take_if(|(cached, _)| cached == token);
    }
}
