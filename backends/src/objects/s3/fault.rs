//! Why a request to a bucket failed, and what the operator can do about it. The text names no object and no credential,
//! so it may be logged.

use object_store::client::{HttpError, HttpErrorKind};
use std::error::Error;
use std::io::{self, ErrorKind};

/// The largest difference between a request's time and its own clock that S3 accepts.
const SKEW_MAX_S: i64 = 900;

/// A failed request.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{text}")]
pub(in crate::objects) struct Fault {
    text: String,
    /// The answer's HTTP status, or `None` if there was no answer.
    pub(super) status: Option<u16>,
    /// Whether the same request may succeed later.
    pub(super) is_transient: bool,
    /// Whether the bucket has no room for the request.
    pub(super) is_full: bool,
    /// The kind of the I/O error that the fault converts to.
    kind: ErrorKind,
}

impl Fault {
    /// A failure that no retry changes.
    pub(super) fn new(text: impl Into<String>) -> Self {
        Self {
            text: text.into(),
            status: None,
            is_transient: false,
            is_full: false,
            kind: ErrorKind::Other,
        }
    }

    /// The `Fault` among the causes of `error`. If there is none, this makes one whose text is only the error's kind.
    pub(super) fn of(error: &io::Error) -> Self {
        Self::within(error).map_or_else(|| Self::new(error.kind().to_string()), Self::clone)
    }

    /// An error answer. `region` is the one that its headers name, and `skew_s` how far the bucket's clock is ahead.
    pub(super) fn answered(status: u16, body: &str, region: Option<&str>, skew_s: i64) -> Self {
        let code = element(body, "Code").and_then(as_identifier);
        let region = region.or(element(body, "Region")).and_then(as_identifier);

        // Garage uses general codes and gives the cause in the message, which may name objects and is not shown.
        let message = element(body, "Message").unwrap_or_default().to_ascii_lowercase();

        // Ceph and MinIO have error codes for a full bucket; Garage and Backblaze say so in the message.
        let is_full = status == 507
            || matches!(code, Some("QuotaExceeded" | "XMinioAdminBucketQuotaExceeded"))
            || status == 403
                && (message.contains("quota is reached") || message.contains("storage cap exceeded"));
        // An error has status 200 if a copy or a completion failed after its status was sent.
        let is_transient =
            !is_full && (matches!(status, 200 | 408 | 429 | 500 | 502..) || code == Some("RequestTimeout"));

        let advice = match code.unwrap_or_default() {
            _ if is_full => "it is full; raise its quota or make room".into(),
            _ if is_transient => "it is overloaded or failing; try again later".into(),
            "InvalidObjectState" => "the object is in cold storage; have the provider restore it first".into(),
            "NoSuchBucket" => "create the bucket, or correct its name".into(),
            code if code == "RequestTimeTooSkewed" || skew_s.abs() > SKEW_MAX_S => match skew_s {
                // A measured difference this far below `SKEW_MAX_S` cannot explain the refusal, so it is not shown.
                -60..=60 => "synchronise this machine's clock".into(),
                _ => format!("the bucket's clock differs by {} s; synchronise this machine's clock", skew_s.abs()),
            },
            code if code == "SignatureDoesNotMatch" || message.contains("invalid signature") => {
                "check AWS_SECRET_ACCESS_KEY, and that no proxy changes the Host header or the path".into()
            }
            // "No such key" is how Garage reports an unknown access key.
            code if code == "InvalidAccessKeyId" || message.contains("no such key:") => "check AWS_ACCESS_KEY_ID and AWS_ENDPOINT_URL_S3".into(),
            "ExpiredToken" | "InvalidToken" | "TokenRefreshRequired" => "renew the temporary credentials (AWS_SESSION_TOKEN)".into(),
            code if status == 301 || matches!(code, "AuthorizationHeaderMalformed" | "AuthorizationQueryParametersError" | "InvalidRegion" | "InvalidRegionName") => {
                format!("set AWS_REGION to {}, and check AWS_ENDPOINT_URL_S3", region.unwrap_or("the bucket's region"))
            }
            _ if matches!(status, 401 | 403) => {
                "check the credentials: they must allow listing the prefix, and getting, putting and deleting its objects".into()
            }
            "NotImplemented" => "the service lacks this operation".into(),
            "" => "check that AWS_ENDPOINT_URL_S3 is the address of an S3 API".into(),
            _ => "look this code up in the provider's documentation".to_owned(),
        };

        // The backup commands recognise an archive in cold storage by `ResourceBusy`. `AlreadyExists` tells them that a
        // conditional write found its key taken (412), or met another write to that key (409).
        let kind = match (status, code) {
            (_, Some("InvalidObjectState")) => ErrorKind::ResourceBusy,
            (412, _) | (409, Some("ConditionalRequestConflict")) => ErrorKind::AlreadyExists,
            (401 | 403, _) => ErrorKind::PermissionDenied,
            _ => ErrorKind::Other,
        };

        let code = code.map(|code| format!(" {code}")).unwrap_or_default();
        Self {
            text: format!("the bucket answered {status}{code}: {advice}"),
            status: Some(status),
            is_transient,
            is_full,
            kind,
        }
    }

    /// A request without a complete answer.
    pub(super) fn unanswered(error: &HttpError) -> Self {
        let cause = root_cause(error);
        if causes(error).any(is_about_a_certificate) {
            return Self::new(format!(
                "the bucket's certificate is not trusted ({cause}): check the host name in AWS_ENDPOINT_URL_S3, \
                 or name the certificate authority's file in AWS_CA_BUNDLE"
            ));
        }
        Self {
            is_transient: true,
            ..Self::new(format!(
                "the bucket is unreachable ({cause}): check AWS_ENDPOINT_URL_S3, AWS_REGION and the network"
            ))
        }
    }

    /// The text without the advice.
    pub(super) fn summary(&self) -> &str {
        self.text
            .rsplit_once(": ")
            .map_or(&self.text, |(summary, _)| summary)
    }

    /// The fault among the causes of `error`.
    pub(in crate::objects) fn within<'a>(error: &'a (dyn Error + 'static)) -> Option<&'a Self> {
        causes(error).find_map(|cause| cause.downcast_ref())
    }
}

impl From<Fault> for io::Error {
    fn from(fault: Fault) -> Self {
        Self::new(fault.kind, fault)
    }
}

/// Wraps a fault in a kind of error that `object_store` does not retry.
impl From<Fault> for HttpError {
    fn from(fault: Fault) -> Self {
        Self::new(HttpErrorKind::Unknown, fault)
    }
}

/// Converts an error of `object_store` to an I/O error. The result wraps a [`Fault`] if the cause is a fault or a
/// failed HTTP exchange, and otherwise the original error.
pub(in crate::objects) fn to_io_error(error: object_store::Error) -> io::Error {
    let broken = causes(&error).find_map(|cause| cause.downcast_ref().map(Fault::unanswered));
    match Fault::within(&error).cloned().or(broken) {
        Some(fault) => fault.into(),
        None => error.into(),
    }
}

/// The error and the chain of its causes, outermost first.
fn causes<'a>(error: &'a (dyn Error + 'static)) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    std::iter::successors(Some(error), |&error| match error.downcast_ref::<io::Error>() {
        // The `source` of an I/O error skips the error that it wraps.
        Some(wrapper) => wrapper.get_ref().map(|inner| inner as &(dyn Error + 'static)),
        None => error.source(),
    })
}

fn is_about_a_certificate(error: &(dyn Error + 'static)) -> bool {
    matches!(
        error.downcast_ref(),
        Some(rustls::Error::InvalidCertificate(_) | rustls::Error::NoCertificatesPresented)
    )
}

/// The text of the innermost cause, shortened and reduced to printable ASCII, because a remote service may have
/// supplied it.
pub(super) fn root_cause(error: &(dyn Error + 'static)) -> String {
    let text = causes(error).last().unwrap_or(error).to_string();
    let printable = |c: char| if c.is_ascii_graphic() { c } else { ' ' };
    text.chars().take(200).map(printable).collect()
}

/// The text of the first XML element of this name.
pub(super) fn element<'a>(xml: &'a str, name: &str) -> Option<&'a str> {
    let (_, after_tag) = xml.split_once(&format!("<{name}>"))?;
    let (text, _) = after_tag.split_once('<')?;
    Some(text.trim())
}

/// `text`, if it has the form of an error code or a region.
fn as_identifier(text: &str) -> Option<&str> {
    let is_plain = text
        .bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
    (is_plain && (1..=64).contains(&text.len())).then_some(text)
}
