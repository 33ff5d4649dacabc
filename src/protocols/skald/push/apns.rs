//! Apple Push Notification service: HTTP/2 with an ES256 provider token.

use super::credentials::{self, Bearer, KeyFile};
use super::{Fault, Http, Notification, Pauses, TIMEOUT, Verdict, json_post};
use crate::config::sections::skald::is_apple_id;
use crate::config::{Config, ConfigError, Key};
use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair};
use drover_wire::hex;
use hyper::StatusCode;
use serde_json::json;
use std::path::Path;
use std::time::Duration;

/// How long a signed provider token is reused. Apple accepts a token for an hour, and refuses more than one new token
/// in 20 minutes.
const TOKEN_LIFETIME: Duration = Duration::from_secs(30 * 60);

/// The pauses before retrying APNs. Apple allows a retry 15 minutes after a 5xx response. It specifies no pause for
/// 429, which concerns only one device.
pub(super) const PAUSES: Pauses = Pauses {
    least: Duration::from_secs(2),
    throttled: Duration::from_secs(2),
    server_error: Duration::from_secs(15 * 60),
};

pub(super) struct Apns {
    url: String,
    topic: String,
    team_id: String,
    key_id: String,
    key: EcdsaKeyPair,
    bearer: Bearer,
}

impl Apns {
    pub(super) fn configured(config: &Config) -> Result<Self, ConfigError> {
        let topic = credentials::required(config, Key::SkaldApnsBundleId)?.to_owned();
        if !topic
            .bytes()
            .all(|b| b.is_ascii_alphanumeric() || b"-._".contains(&b))
        {
            return Err(ConfigError::of_key(
                Key::SkaldApnsBundleId,
                "must be the app's bundle id, such as net.example.app",
            ));
        }

        let expected = "Apple's .p8 file, or a JSON file with team_id, key_id and private_key";
        let file = KeyFile::read(config, Key::SkaldApnsKeyFile, expected)?;
        if file.json["type"] == "service_account" {
            return Err(file.fault("it is a Google service account file"));
        }
        let key = file.key("P-256", |der| {
            EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, der)
        })?;

        // The team id and the key id each come from their setting, or else from the JSON file. With a .p8 file, the key
        // id can also come from the file's name.
        let is_json = !file.json.is_null();
        let id = |setting, field, in_name: Option<&str>, needed| match config.text(setting).or(in_name) {
            Some(id) => Ok(id.to_owned()),
            None if is_json => file.field(field).map(str::to_owned),
            None => Err(ConfigError::of_key(setting, needed)),
        };
        let in_name = if is_json {
            None
        } else {
            config.text(Key::SkaldApnsKeyFile).and_then(key_id_in_name)
        };
        let team_id = id(
            Key::SkaldApnsTeamId,
            "team_id",
            None,
            "is required with a .p8 file: the 10 characters under Membership in the Apple developer account",
        )?;
        let key_id = id(
            Key::SkaldApnsKeyId,
            "key_id",
            in_name,
            "is required unless the key file keeps its name, AuthKey_KEYID.p8: the 10 characters under Keys in the Apple developer account",
        )?;

        let default_url = if config.on(Key::SkaldApnsSandbox) {
            "https://api.sandbox.push.apple.com"
        } else {
            "https://api.push.apple.com"
        };
        let url = config.text(Key::SkaldApnsUrl).unwrap_or(default_url);
        Ok(Self {
            url: url.to_owned(),
            topic,
            team_id,
            key_id,
            key,
            bearer: Bearer::default(),
        })
    }

    pub(super) async fn send(&self, notification: &Notification, http: &Http) -> Result<Verdict, Fault> {
        let bearer = self
            .bearer
            .get(async { Ok((self.sign()?, TOKEN_LIFETIME)) })
            .await?;

        let id = notification.id.get_or_init(uuid_v4);
        let token = path_segment(&notification.device.token);
        let request = json_post(&format!("{}/3/device/{token}", self.url))
            .header("authorization", format!("bearer {bearer}"))
            .header("apns-topic", &self.topic)
            // The type is `alert` because every payload shows text. Apple would throttle pushes of the type
            // `background`.
            .header("apns-push-type", "alert")
            // Priority 10 asks Apple to deliver at once, instead of when it suits the phone's battery.
            .header("apns-priority", "10")
            .header("apns-id", id)
            // All attempts share one collapse id. If Apple accepted an attempt but answered too late, the retry then
            // replaces it on the phone instead of appearing as a second notification.
            .header("apns-collapse-id", id);
        let response = super::post(&http.http2, request, notification.payload().to_string(), TIMEOUT).await?;

        let reason = response.body()["reason"].as_str().unwrap_or_default();
        let fault = || Fault::refusal(&response, reason, advice(reason));
        match (response.status(), reason) {
            (status, _) if status.is_success() => Ok(Verdict::Sent),
            (StatusCode::GONE, _) => Ok(Verdict::Unregistered),
            (StatusCode::FORBIDDEN, "ExpiredProviderToken") => {
                self.bearer.reject(&bearer).await;
                Err(fault().transient())
            }
            _ => Err(fault()),
        }
    }

    fn sign(&self) -> Result<String, aws_lc_rs::error::Unspecified> {
        credentials::jwt(
            json!({"alg": "ES256", "kid": self.key_id}),
            json!({"iss": self.team_id, "iat": credentials::unix_secs()}),
            |signed| self.key.sign(&SystemRandom::new(), signed),
        )
    }
}

/// The key id in a key file's name. Apple names the download `AuthKey_KEYID.p8`, and a browser may add a number.
fn key_id_in_name(path: &str) -> Option<&str> {
    let (_, rest) = Path::new(path).file_name()?.to_str()?.split_once("AuthKey_")?;
    rest.split(|c: char| !c.is_ascii_alphanumeric())
        .next()
        .filter(|id| is_apple_id(id))
}

/// Advice to the operator for the `reason` in an error response of APNs. Empty if there is none.
fn advice(reason: &str) -> &'static str {
    match reason {
        "InvalidProviderToken" => {
            "the key, its key id and the team id do not belong together, or the key is revoked or not enabled for APNs"
        }
        "ExpiredProviderToken" | "TooManyProviderTokenUpdates" => "check the clock of this machine",
        // Apple documents the first spelling and has sent the second.
        "BadEnvironmentKeyIdInToken" | "BadEnvironmentKeyInToken" => {
            "the key is limited to the other environment: check DROVER_SKALD_PUSH_APNS_SANDBOX"
        }
        "BadDeviceToken" => {
            "the device token is malformed or for the other environment: development builds need DROVER_SKALD_PUSH_APNS_SANDBOX=on, all others off"
        }
        "BadTopic" | "TopicDisallowed" | "DeviceTokenNotForTopic" => {
            "DROVER_SKALD_PUSH_APNS_BUNDLE_ID is not the bundle id of the app, or the key may not push to that app"
        }
        _ => "",
    }
}

/// Percent-encodes a device token for use in a URL path. The token comes from the phone, which must not be able to
/// change the request's path with characters such as `/`.
fn path_segment(token: &str) -> String {
    let escape = |byte: u8| {
        if byte.is_ascii_alphanumeric() || b"-_".contains(&byte) {
            char::from(byte).to_string()
        } else {
            format!("%{byte:02X}")
        }
    };
    token.bytes().map(escape).collect()
}

fn uuid_v4() -> String {
    let mut bytes: [u8; 16] = crate::base::random();
    bytes[6] = bytes[6] & 0x0f | 0x40;
    bytes[8] = bytes[8] & 0x3f | 0x80;
    [0..4, 4..6, 6..8, 8..10, 10..16]
        .map(|group| hex::encode(&bytes[group]))
        .join("-")
}
