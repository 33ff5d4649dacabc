//! Firebase Cloud Messaging: HTTP v1 with the OAuth token of a service account.

use super::credentials::{self, Bearer};
use super::{Http, Notification, Verdict, json_post};
use crate::config::{Config, ConfigError, Key};
use anyhow::Context;
use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{RSA_PKCS1_SHA256, RsaKeyPair};
use hyper::{Request, StatusCode};
use serde_json::json;
use std::time::Duration;

const SCOPE: &str = "https://www.googleapis.com/auth/firebase.messaging";
const GRANT_TYPE: &str = "urn%3Aietf%3Aparams%3Aoauth%3Agrant-type%3Ajwt-bearer";
const LIFETIME_SECS: u64 = 3600;

#[derive(serde::Deserialize)]
struct Account {
    project_id: String,
    client_email: String,
    token_uri: String,
}

pub(super) struct Fcm {
    url: String,
    account: Account,
    key: RsaKeyPair,
    bearer: Bearer,
}

impl Fcm {
    pub(super) fn configured(config: &Config) -> Result<Self, ConfigError> {
        let expected =
            "a service account file with project_id, client_email, token_uri and an RSA private_key";
        let (account, key): (Account, _) =
            credentials::read(config, Key::SkaldFcmKeyFile, expected, RsaKeyPair::from_pkcs8)?;
        let base = credentials::required(config, Key::SkaldFcmUrl)?;
        Ok(Self {
            url: format!("{base}/v1/projects/{}/messages:send", account.project_id),
            account,
            key,
            bearer: Bearer::default(),
        })
    }

    pub(super) async fn send(&self, notification: &Notification, http: &Http) -> anyhow::Result<Verdict> {
        let bearer = self
            .bearer
            .get(self.authorize(http))
            .await
            .context("no OAuth access")?;
        let request = json_post(&self.url).header("authorization", format!("Bearer {bearer}"));
        let response = super::post(&http.http2, request, notification.payload().to_string()).await?;
        let error = &response.body()["error"];
        let mut details = error["details"].as_array().into_iter().flatten();
        let reason = details
            .find_map(|detail| detail["errorCode"].as_str())
            .or(error["status"].as_str());
        match (response.status(), reason) {
            // Any other 404 is a wrong project or URL, which must not cost every phone its token.
            (StatusCode::NOT_FOUND, Some("UNREGISTERED")) => return Ok(Verdict::Unregistered),
            (StatusCode::UNAUTHORIZED, _) => self.bearer.reject(&bearer).await,
            _ => {}
        }
        Ok(Verdict::of(&response, reason))
    }

    /// Exchanges a signed assertion for an access token, to be used for 90% of its lifetime.
    async fn authorize(&self, http: &Http) -> anyhow::Result<(String, Duration)> {
        let (account, now) = (&self.account, credentials::unix_secs());
        let claims = json!({
            "iss": account.client_email, "aud": account.token_uri, "scope": SCOPE,
            "iat": now, "exp": now + LIFETIME_SECS,
        });
        let assertion = credentials::jwt(json!({"alg": "RS256", "typ": "JWT"}), claims, |signed| {
            let mut signature = vec![0; self.key.public_modulus_len()];
            self.key
                .sign(&RSA_PKCS1_SHA256, &SystemRandom::new(), signed, &mut signature)
                .map(|()| signature)
        })?;
        let request =
            Request::post(&account.token_uri).header("content-type", "application/x-www-form-urlencoded");
        let response = super::post(
            &http.negotiating,
            request,
            format!("grant_type={GRANT_TYPE}&assertion={assertion}"),
        )
        .await?;
        let token = response.body()["access_token"]
            .as_str()
            .context(response.status())?;
        let secs = response.body()["expires_in"]
            .as_u64()
            .unwrap_or(LIFETIME_SECS)
            .min(LIFETIME_SECS);
        Ok((token.to_owned(), Duration::from_millis(secs * 900)))
    }
}
