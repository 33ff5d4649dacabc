//! A notification, and the JSON that APNs and FCM expect for it.

use base64::prelude::*;
use drover_engine::skald::Push;
use drover_wire::hex;
use drover_wire::id::PublicKey;
use drover_wire::skald::{Device, NamespaceId, Platform};
use serde_json::{Value, json};
use std::sync::OnceLock;

/// The longest ciphertext, measured in base64, with which a payload stays within the 4096 bytes that APNs and FCM
/// accept.
pub(super) const CONTENT_BASE64_MAX: usize = 3750;

/// A notification that waits to be sent.
pub(in crate::protocols::skald) struct Notification {
    pub(in crate::protocols::skald) namespace: NamespaceId,
    pub(in crate::protocols::skald) recipient: PublicKey,
    pub(in crate::protocols::skald) device: Device,
    sender: PublicKey,
    nonce: [u8; 12],
    base64_len: usize,
    /// The ciphertext, if it is short enough. Otherwise the phone is only woken.
    pub(super) content: Option<Vec<u8>>,
    /// The notification's id at the push service, which all attempts share.
    pub(super) id: OnceLock<String>,
}

impl Notification {
    pub(super) fn new(push: &Push<'_>, content_max: usize) -> Self {
        let base64_len = push.message.ciphertext.len().div_ceil(3) * 4;
        Self {
            namespace: push.namespace,
            recipient: push.recipient,
            device: push.device.clone(),
            sender: push.message.peer,
            nonce: push.message.nonce,
            base64_len,
            content: (base64_len <= content_max).then(|| push.message.ciphertext.to_vec()),
            id: OnceLock::new(),
        }
    }

    pub(super) fn is_ios(&self) -> bool {
        self.device.platform == Platform::Ios
    }

    pub(super) fn platform(&self) -> &'static str {
        if self.is_ios() { "ios" } else { "android" }
    }

    pub(super) fn kind(&self) -> &'static str {
        if self.content.is_some() { "content" } else { "wake" }
    }

    /// Logs the notification. Of the device's token it shows only the start: at most eight characters, and at most
    /// half.
    pub(super) fn log(&self) {
        let token = self.device.token.chars();
        let device: String = token.clone().take(8.min(token.count() / 2)).collect();
        let platform = self.platform();
        let kind = self.kind();
        let base64_len = self.base64_len;
        tracing::info!(platform, kind, namespace = ?self.namespace, device, base64_len, "skald push");
    }

    /// The request body for the device's platform.
    pub(super) fn payload(&self) -> Value {
        let ns = hex::encode(&self.namespace.0);
        // FCM reserves the key `from`.
        let sender = if self.is_ios() { "from" } else { "sender" };
        let data = match &self.content {
            Some(content) => json!({
                "ns": ns,
                sender: hex::encode(&self.sender.0),
                "n": hex::encode(&self.nonce),
                "c": BASE64_STANDARD.encode(content),
            }),
            None if self.is_ios() => json!({"ns": ns, "wake": true}),
            // FCM accepts only strings as values in `data`, so the flag is not a JSON boolean here.
            None => json!({"ns": ns, "wake": "true"}),
        };

        if !self.is_ios() {
            return json!({"message": {"token": self.device.token, "android": {"priority": "high"}, "data": data}});
        }

        // Both kinds of notification show the same alert.
        let mut aps =
            json!({"alert": {"title": "Skald", "body": "Action required"}, "badge": 1, "sound": "default"});
        if self.content.is_some() {
            // This lets the app rewrite the alert before it is shown, for which it can decrypt the content.
            aps["mutable-content"] = 1.into();
            aps["category"] = "skald_inbox".into();
        } else {
            // This wakes the app in the background, so that it can fetch the message.
            aps["content-available"] = 1.into();
        }
        json!({"aps": aps, "d": data})
    }
}
