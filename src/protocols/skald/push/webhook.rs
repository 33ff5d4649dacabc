//! Posts notifications to the operator's own push gateway, which adds the credentials for Apple and Google.

use super::{Fault, Http, Notification, Verdict, credentials, json_post};
use crate::config::{Config, ConfigError, Key};
use aws_lc_rs::hmac;
use drover_wire::hex;
use hyper::StatusCode;
use serde_json::json;
use std::time::Duration;

/// How long the gateway gets to answer.
const TIMEOUT: Duration = Duration::from_secs(5);

pub(super) struct Webhook {
    url: String,
    secret: Option<hmac::Key>,
}

impl Webhook {
    pub(super) fn configured(config: &Config) -> Result<Self, ConfigError> {
        Ok(Self {
            url: credentials::required(config, Key::SkaldWebhookUrl)?.to_owned(),
            secret: config
                .text(Key::SkaldWebhookSecret)
                .map(|secret| hmac::Key::new(hmac::HMAC_SHA256, secret.as_bytes())),
        })
    }

    pub(super) async fn send(&self, notification: &Notification, http: &Http) -> Result<Verdict, Fault> {
        let body = json!({
            "v": 1,
            "protocol": "skald",
            "platform": notification.platform(),
            "device_token": notification.device.token,
            "kind": notification.kind(),
            "namespace_id": hex::encode(&notification.namespace.0),
            "payload": notification.payload(),
        })
        .to_string();

        let mut request = json_post(&self.url);
        if let Some(secret) = &self.secret {
            let tag = hex::encode(hmac::sign(secret, body.as_bytes()).as_ref());
            request = request.header("x-relay-signature", format!("sha256={tag}"));
        }
        let response = super::post(&http.http1_or_2, request, body, TIMEOUT).await?;

        let advice = match response.status() {
            status if status.is_success() => return Ok(Verdict::Sent),
            StatusCode::GONE => return Ok(Verdict::Unregistered),
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => "check DROVER_SKALD_PUSH_WEBHOOK_SECRET",
            _ => "",
        };
        // A webhook's refusal is retried even if its status would be final for APNs and FCM.
        let no_error_name = "";
        Err(Fault::refusal(&response, no_error_name, advice).transient())
    }
}
