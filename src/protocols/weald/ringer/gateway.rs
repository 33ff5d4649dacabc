//! One request to the push gateway, and what its answer means.

use crate::base::push_client::{self, BodyLost, PushClient};
use crate::config::{Config, Key};
use axum::http::{HeaderMap, HeaderValue, Request, StatusCode, Uri, header};
use drover_engine::weald::wake::Wake;
use std::fmt::Write as _;
use std::time::Duration;

/// The timeout for the response's headers, and again for its body.
pub(super) const DEADLINE: Duration = Duration::from_secs(2);
/// The longest `Retry-After` that is honoured.
const PAUSE_MAX: Duration = Duration::from_secs(60);
/// The pause if the response has no usable `Retry-After`.
const PAUSE_DEFAULT: Duration = Duration::from_secs(1);

/// The outcome of one request to the push gateway.
pub(super) enum Outcome {
    Accepted,
    /// The push gateway does not know the handle.
    Gone,
    Pause(Duration),
    Refused(StatusCode),
    /// No response was received, for this reason.
    None(push_client::Error),
}

/// The push gateway's URL, bearer token and timeout, and the connections to it.
pub(super) struct Gateway {
    pub(super) url: Uri,
    pub(super) bearer: Option<HeaderValue>,
    pub(super) deadline: Duration,
    pub(super) client: PushClient,
}

impl Gateway {
    /// The gateway at `url`, with the token and the proxy of the settings.
    pub(super) fn configured(url: &str, config: &Config) -> anyhow::Result<Self> {
        let bearer = config.text(Key::PushToken).map(|token| {
            // `http` takes letters outside ASCII only as bytes.
            let mut bearer = HeaderValue::from_bytes(format!("Bearer {token}").as_bytes())?;
            bearer.set_sensitive(true);
            Ok::<_, header::InvalidHeaderValue>(bearer)
        });
        Ok(Self {
            url: url.parse()?,
            bearer: bearer.transpose()?,
            deadline: DEADLINE,
            client: PushClient::new(push_client::Options::of(config))?,
        })
    }

    /// Sends one wake to the push gateway, and interprets the response.
    pub(super) async fn post(&self, wake: &Wake) -> Outcome {
        let mut request = Request::post(self.url.clone());
        request = request.header(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
        if let Some(bearer) = &self.bearer {
            request = request.header(header::AUTHORIZATION, bearer);
        }
        // Building the request cannot fail, since its URL and headers are already parsed.
        let Ok(request) = request.body(body(wake).into()) else {
            return Outcome::None(push_client::Error::NoResponse);
        };

        let (head, body) = match self.client.post(request, self.deadline).await {
            Ok(response) => response.into_parts(),
            Err(cause) => return Outcome::None(cause),
        };

        let is_empty = body.is_empty() && head.extensions.get::<BodyLost>().is_none();
        match head.status {
            status if status.is_success() => Outcome::Accepted,
            // Only a 404 without a body means an unknown handle. One with a body is taken for a proxy's error page, and
            // must not delete the device's registration.
            StatusCode::NOT_FOUND if is_empty => Outcome::Gone,
            StatusCode::GONE => Outcome::Gone,
            StatusCode::TOO_MANY_REQUESTS => Outcome::Pause(pause(&head.headers)),
            StatusCode::SERVICE_UNAVAILABLE if head.headers.contains_key(header::RETRY_AFTER) => {
                Outcome::Pause(pause(&head.headers))
            }
            status => Outcome::Refused(status),
        }
    }
}

/// The JSON request body, in the exact form that the protocol specifies.
fn body(wake: &Wake) -> String {
    let mut body = String::with_capacity(68);
    body.push_str(r#"{"handle":""#);
    for byte in wake.handle.0 {
        let _ = write!(body, "{byte:02x}");
    }
    let _ = write!(body, r#"","category":"{}"}}"#, wake.category.as_str());
    body
}

/// How long a response asks us to wait.
pub(super) fn pause(headers: &HeaderMap) -> Duration {
    push_client::retry_after(headers)
        .unwrap_or(PAUSE_DEFAULT)
        .min(PAUSE_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_token_may_have_letters_outside_ascii() -> anyhow::Result<()> {
        const URL: &str = "http://127.0.0.1:1/v1/wake";
        let settings = [("PUSH", "on"), ("PUSH_URL", URL), ("PUSH_TOKEN", "Kühlschrank")];
        let environment = settings.map(|(name, value)| (format!("WEALD_RELAY_{name}").into(), value.into()));
        let config = Config::without_file(&environment.into_iter().collect())?;

        let bearer = Gateway::configured(URL, &config)?.bearer;
        assert_eq!(
            bearer.as_ref().map(HeaderValue::as_bytes),
            Some("Bearer Kühlschrank".as_bytes())
        );
        Ok(())
    }
}
