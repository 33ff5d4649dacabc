//! Apple Push Notification service: HTTP/2 with an ES256 provider token.

use super::credentials::{self, Bearer};
use super::{Http, Notification, Verdict, json_post};
use crate::config::{Config, ConfigError, Key};
use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair};
use drover_wire::hex;
use hyper::header::HeaderValue;
use serde_json::json;
use std::time::Duration;

/// Apple accepts a provider token for an hour and refuses more than one new token in 20 minutes.
const TOKEN_LIFETIME: Duration = Duration::from_secs(30 * 60);

#[derive(serde::Deserialize)]
struct Account {
    team_id: String,
    key_id: String,
}

pub(super) struct Apns {
    url: String,
    topic: HeaderValue,
    account: Account,
    key: EcdsaKeyPair,
    bearer: Bearer,
}

impl Apns {
    pub(super) fn configured(config: &Config) -> Result<Self, ConfigError> {
        let topic = credentials::required(config, Key::SkaldApnsBundleId)?.parse();
        let topic = topic.map_err(|_| ConfigError::of_key(Key::SkaldApnsBundleId, "is not a bundle id"))?;
        let expected = "a JSON file with team_id, key_id and a P-256 private_key in PKCS#8 PEM";
        let (account, key) = credentials::read(config, Key::SkaldApnsKeyFile, expected, |der| {
            EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, der)
        })?;
        let url = config
            .text(Key::SkaldApnsUrl)
            .unwrap_or(match config.on(Key::SkaldApnsSandbox) {
                true => "https://api.sandbox.push.apple.com",
                false => "https://api.push.apple.com",
            });
        Ok(Self {
            url: url.to_owned(),
            topic,
            account,
            key,
            bearer: Bearer::default(),
        })
    }

    pub(super) async fn send(&self, notification: &Notification, http: &Http) -> anyhow::Result<Verdict> {
        let bearer = self
            .bearer
            .get(async { Ok((self.sign()?, TOKEN_LIFETIME)) })
            .await?;
        // Apple requires the low priority for background notifications.
        let (push_type, priority) = match notification.content {
            Some(_) => ("alert", "10"),
            None => ("background", "5"),
        };
        let request = json_post(&format!(
            "{}/3/device/{}",
            self.url,
            path_segment(&notification.device.token)
        ))
        .header("authorization", format!("bearer {bearer}"))
        .header("apns-topic", &self.topic)
        .header("apns-push-type", push_type)
        .header("apns-priority", priority)
        .header("apns-id", uuid_v4());
        let response = super::post(&http.http2, request, notification.payload().to_string()).await?;
        let reason = response.body()["reason"].as_str();
        if reason == Some("ExpiredProviderToken") {
            self.bearer.reject(&bearer).await;
        }
        Ok(Verdict::of(&response, reason))
    }

    fn sign(&self) -> anyhow::Result<String> {
        Ok(credentials::jwt(
            json!({"alg": "ES256", "kid": self.account.key_id}),
            json!({"iss": self.account.team_id, "iat": credentials::unix_secs()}),
            |signed| self.key.sign(&SystemRandom::new(), signed),
        )?)
    }
}

/// Percent-encodes a token: the phone chooses it, and must not choose the path.
fn path_segment(token: &str) -> String {
    let escape = |byte: u8| match byte.is_ascii_alphanumeric() || b"-_".contains(&byte) {
        true => char::from(byte).to_string(),
        false => format!("%{byte:02X}"),
    };
    token.bytes().map(escape).collect()
}

fn uuid_v4() -> String {
    let mut bytes: [u8; 16] = crate::skald::random();
    bytes[6] = bytes[6] & 0x0f | 0x40;
    bytes[8] = bytes[8] & 0x3f | 0x80;
    [0..4, 4..6, 6..8, 8..10, 10..16]
        .map(|group| hex::encode(&bytes[group]))
        .join("-")
}
