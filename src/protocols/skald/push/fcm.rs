//! Firebase Cloud Messaging: HTTP v1 with the OAuth token of a service account.

use super::credentials::{self, Bearer, KeyFile};
use super::{Fault, Http, Notification, Pauses, TIMEOUT, Verdict, fault, json_post};
use crate::config::table::Kind;
use crate::config::{Config, ConfigError, Key};
use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{RSA_PKCS1_SHA256, RsaKeyPair};
use hyper::{Request, StatusCode};
use serde_json::json;
use std::time::Duration;

const SCOPE: &str = "https://www.googleapis.com/auth/firebase.messaging";
const GRANT_TYPE: &str = "urn%3Aietf%3Aparams%3Aoauth%3Agrant-type%3Ajwt-bearer";
const LIFETIME_SECS: u64 = 3600;

/// Google asks for ten seconds before a retry, and for a minute after 429 unless the response names another time.
pub(super) const PAUSES: Pauses = Pauses {
    least: Duration::from_secs(10),
    throttled: Duration::from_secs(60),
    server_error: Duration::from_secs(10),
};

pub(super) struct Fcm {
    url: String,
    client_email: String,
    token_uri: String,
    key: RsaKeyPair,
    bearer: Bearer,
}

impl Fcm {
    pub(super) fn configured(config: &Config) -> Result<Self, ConfigError> {
        let expected =
            "the JSON key of a service account (Firebase console, Project settings, Service accounts)";
        let file = KeyFile::read(config, Key::SkaldFcmKeyFile, expected)?;

        let has = |name| file.json.get(name).is_some();
        if file.json.is_null() {
            return Err(file.fault("it is not a JSON object"));
        } else if has("project_info") {
            return Err(file.fault("it is the app's google-services.json"));
        } else if has("web") || has("installed") || has("refresh_token") {
            return Err(file.fault("it holds the credentials of an OAuth client or a user"));
        }

        let project = file.field("project_id")?;
        let token_uri = file.field("token_uri")?;
        if !project
            .bytes()
            .all(|b| b.is_ascii_alphanumeric() || b"-_.:".contains(&b))
        {
            return Err(file.fault("its project_id is not an id such as my-app-123"));
        }
        Kind::HttpUrl
            .parse(token_uri)
            .map_err(|what| file.fault(&format!("its token_uri {what}")))?;

        let base = credentials::required(config, Key::SkaldFcmUrl)?;
        Ok(Self {
            url: format!("{base}/v1/projects/{project}/messages:send"),
            client_email: file.field("client_email")?.to_owned(),
            token_uri: token_uri.to_owned(),
            key: file.key("RSA", RsaKeyPair::from_pkcs8)?,
            bearer: Bearer::default(),
        })
    }

    pub(super) async fn send(&self, notification: &Notification, http: &Http) -> Result<Verdict, Fault> {
        let bearer = self
            .bearer
            .get(self.authorize(http))
            .await
            .map_err(|fault| Fault {
                why: format!("OAuth: {}", fault.why),
                ..fault
            })?;

        let request = json_post(&self.url).header("authorization", format!("Bearer {bearer}"));
        let response = super::post(&http.http2, request, notification.payload().to_string(), TIMEOUT).await?;

        let error = &response.body()["error"];
        let detail = |name| {
            let mut details = error["details"].as_array()?.iter();
            details.find_map(|detail| detail.get(name)?.as_str())
        };
        // The reason is FCM's own code, or else that of Google's front end, or else the general status.
        let reason = detail("errorCode")
            .or(detail("reason"))
            .or(error["status"].as_str());
        let reason = reason.unwrap_or_default();
        let fault = Fault::refusal(&response, reason, advice(reason));

        match (response.status(), reason) {
            (status, _) if status.is_success() => return Ok(Verdict::Sent),
            // Only `UNREGISTERED` removes the device's token. Any other 404 means a wrong project or URL, and must not
            // remove the tokens of all phones.
            (StatusCode::NOT_FOUND, "UNREGISTERED") => return Ok(Verdict::Unregistered),
            (StatusCode::UNAUTHORIZED, _) => self.bearer.reject(&bearer).await,
            _ => {}
        }
        Err(fault)
    }

    /// Exchanges a signed assertion for an access token, to be used for 90% of its lifetime.
    async fn authorize(&self, http: &Http) -> Result<(String, Duration), Fault> {
        let now = credentials::unix_secs();
        let claims = json!({
            "iss": self.client_email, "aud": self.token_uri, "scope": SCOPE,
            "iat": now, "exp": now + LIFETIME_SECS,
        });
        let assertion = credentials::jwt(json!({"alg": "RS256", "typ": "JWT"}), claims, |signed| {
            let mut signature = vec![0; self.key.public_modulus_len()];
            self.key
                .sign(&RSA_PKCS1_SHA256, &SystemRandom::new(), signed, &mut signature)
                .map(|()| signature)
        })?;

        let request =
            Request::post(&self.token_uri).header("content-type", "application/x-www-form-urlencoded");
        let response = super::post(
            &http.http1_or_2,
            request,
            format!("grant_type={GRANT_TYPE}&assertion={assertion}"),
            TIMEOUT,
        )
        .await?;

        let text = |name: &str| response.body()[name].as_str().unwrap_or_default();
        let token = text("access_token");
        if token.is_empty() {
            let advice = oauth_advice(text("error"), text("error_description"));
            let mut fault = Fault::refusal(&response, text("error"), advice);
            // A 401 from the token endpoint refuses the service account itself. Unlike a 401 from FCM, it cannot be
            // cured by a new token, so there is no retry.
            if response.status() == StatusCode::UNAUTHORIZED {
                fault.kind = fault::Kind::Final;
            }
            return Err(fault);
        }

        let secs = response.body()["expires_in"]
            .as_u64()
            .unwrap_or(LIFETIME_SECS)
            .min(LIFETIME_SECS);
        let lifetime_ms = secs * 1000;
        Ok((token.to_owned(), Duration::from_millis(lifetime_ms * 9 / 10)))
    }
}

/// What the operator can do about an error of FCM.
fn advice(reason: &str) -> &'static str {
    match reason {
        "SENDER_ID_MISMATCH" => "the app belongs to another Firebase project than the service account",
        "SERVICE_DISABLED" => "enable the Firebase Cloud Messaging API in the project",
        "PERMISSION_DENIED" | "IAM_PERMISSION_DENIED" => {
            "give the service account the role Firebase Cloud Messaging API Admin"
        }
        "CONSUMER_INVALID" | "NOT_FOUND" => "check project_id in the key file, and DROVER_SKALD_PUSH_FCM_URL",
        "THIRD_PARTY_AUTH_ERROR" => {
            "the device is not an Android device, and the project cannot reach its push service"
        }
        "INVALID_ARGUMENT" => "the app has probably registered something other than its FCM token",
        _ => "",
    }
}

/// What the operator can do about an error of the token endpoint, which tells most causes apart only in its description.
fn oauth_advice(error: &str, description: &str) -> &'static str {
    match error {
        "invalid_grant" if description.contains("timeframe") => "check the clock of this machine",
        "invalid_grant" if description.contains("Signature") => {
            "the key was deleted or disabled, or belongs to another service account: create a new key"
        }
        "invalid_grant" | "invalid_client" | "deleted_client" | "disabled_client" => {
            "the service account or its key was deleted or disabled"
        }
        _ => "",
    }
}
