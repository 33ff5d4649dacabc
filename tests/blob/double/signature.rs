//! Signature Version 4, in the `Authorization` header and in the query.

use super::{KEY_ID, Provider, Request, S3Response, SECRET, State};
use aws_lc_rs::{digest, hmac};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'.')
    .remove(b'_')
    .remove(b'~');
const SKEW_MAX_S: i64 = 900;

impl State {
    pub(super) fn authenticate(&self, request: &Request) -> Result<(), S3Response> {
        let header = |name: &str| request.headers.get(name).map(String::as_str);
        let query = |name: &str| request.query.get(&format!("X-Amz-{name}")).map(String::as_str);
        let field = |name: &str| {
            let in_header = || {
                header("authorization")?
                    .split([' ', ','])
                    .find_map(|part| part.strip_prefix(name)?.strip_prefix('='))
            };
            query(name)
                .or_else(in_header)
                .ok_or_else(|| S3Response::error(403, "AccessDenied"))
        };
        let (key_id, scope) = field("Credential")?.split_once('/').unwrap();
        if scope.split('/').nth(1) != Some(&self.region) {
            let code = query("Expires").map_or(
                "AuthorizationHeaderMalformed",
                |_| "AuthorizationQueryParametersError",
            );
            return Err(S3Response::xml(
                400,
                "Error",
                &format!("<Code>{code}</Code><Region>{}</Region>", self.region),
            ));
        }
        if key_id != KEY_ID {
            return Err(S3Response::error(403, "InvalidAccessKeyId"));
        }
        if let Some(token) = query("Security-Token").or(header("x-amz-security-token"))
            && self.tokens[token] < self.now_s()
        {
            return Err(S3Response::error(400, "ExpiredToken"));
        }
        let date = query("Date").or(header("x-amz-date")).unwrap();
        let age_s = self.now_s() - date.parse::<jiff::Timestamp>().unwrap().as_second();
        match query("Expires").map(|seconds| seconds.parse().unwrap()) {
            None if age_s.abs() > SKEW_MAX_S => return Err(S3Response::error(403, "RequestTimeTooSkewed")),
            Some(lifetime_s) if !(-SKEW_MAX_S..=lifetime_s).contains(&age_s) => {
                return Err(match self.provider {
                    Provider::Gcs => S3Response::error(400, "ExpiredToken"),
                    Provider::Garage => S3Response::error(400, "InvalidRequest"),
                    Provider::R2 => S3Response::error(403, "ExpiredRequest"),
                    Provider::Aws | Provider::Storj => S3Response::error(403, "AccessDenied"),
                });
            }
            _ => {}
        }

        let signed: Vec<_> = field("SignedHeaders")?.split(';').collect();
        if request
            .headers
            .keys()
            .any(|name| name.starts_with("x-amz-") && !signed.contains(&name.as_str()))
        {
            return Err(S3Response::error(403, "AccessDenied"));
        }
        let escaped = |text: &str| utf8_percent_encode(text, ESCAPED).to_string();
        let pairs = request
            .query
            .iter()
            .filter(|(name, _)| *name != "X-Amz-Signature");
        let canonical = [
            request.method.clone(),
            request.path.split('/').map(escaped).collect::<Vec<_>>().join("/"),
            pairs
                .map(|(name, value)| format!("{}={}", escaped(name), escaped(value)))
                .collect::<Vec<_>>()
                .join("&"),
            signed
                .iter()
                .map(|name| format!("{name}:{}\n", header(name).unwrap_or_default()))
                .collect(),
            signed.join(";"),
            header("x-amz-content-sha256")
                .unwrap_or("UNSIGNED-PAYLOAD")
                .into(),
        ];
        let hashed = hex(digest::digest(&digest::SHA256, canonical.join("\n").as_bytes()).as_ref());
        let to_sign = format!("AWS4-HMAC-SHA256\n{date}\n{scope}\n{hashed}");
        let mac = |key: Vec<u8>, text: &str| {
            hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &key), text.as_bytes())
                .as_ref()
                .to_vec()
        };
        let signature = scope
            .split('/')
            .chain([&*to_sign])
            .fold(format!("AWS4{SECRET}").into_bytes(), mac);
        if hex(&signature) == field("Signature")? {
            Ok(())
        } else {
            Err(S3Response::error(403, "SignatureDoesNotMatch"))
        }
    }
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}
