//! The operations.

use super::{KEY_ID, Provider, Request, S3Response, SECRET, State, decoded};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use md5::{Digest as _, Md5};
use std::sync::Arc;

const PART_BYTES_MIN: usize = 5 << 20;

impl State {
    pub(super) fn answer(&mut self, request: Request) -> Result<S3Response, S3Response> {
        if request.path == "/credentials" {
            return Ok(self.credentials());
        }
        let (bucket, key) = request.path[1..]
            .split_once('/')
            .unwrap_or((&request.path[1..], ""));
        let (id, source) = (
            request.query.get("uploadId"),
            request
                .headers
                .get("x-amz-copy-source")
                .filter(|_| !self.ignores_copy_source),
        );
        let operation = match (&*request.method, key, id, source) {
            ("HEAD", "", ..) => "HeadBucket",
            ("GET", "", ..) => "ListObjectsV2",
            ("HEAD", ..) => "HeadObject",
            ("GET", ..) => "GetObject",
            ("PUT", _, None, None) => "PutObject",
            ("PUT", _, None, Some(_)) => "CopyObject",
            ("PUT", _, Some(_), None) => "UploadPart",
            ("PUT", _, Some(_), Some(_)) => "UploadPartCopy",
            ("POST", _, None, _) if request.query.contains_key("uploads") => "CreateMultipartUpload",
            ("POST", _, Some(_), _) => "CompleteMultipartUpload",
            ("DELETE", _, Some(_), _) => "AbortMultipartUpload",
            ("DELETE", ..) => "DeleteObject",
            _ => return Err(S3Response::error(405, "MethodNotAllowed")),
        };
        self.seen.push(operation);
        if self.throttled.contains(&(self.seen.len() - 1)) {
            return Err(S3Response::error(503, "SlowDown"));
        }
        self.authenticate(&request)?;
        if bucket != "media" || self.is_deleted {
            return Err(S3Response::error(404, "NoSuchBucket"));
        }
        let prefix = request.query.get("prefix").map_or("", String::as_str);
        if !(if key.is_empty() { prefix } else { key }).starts_with(&self.allowed) {
            return Err(S3Response::error(403, "AccessDenied"));
        }
        if id.is_some_and(|id| !self.uploads.contains_key(id)) {
            return Err(S3Response::error(404, "NoSuchUpload"));
        }
        match request.headers.get("content-md5") {
            Some(stated) if *stated != STANDARD.encode(Md5::digest(&request.body)) => {
                return Err(S3Response::error(400, "BadDigest"));
            }
            None if self.has_object_lock && matches!(operation, "PutObject" | "UploadPart") => {
                return Err(S3Response::error(400, "InvalidRequest"));
            }
            _ => {}
        }
        let is_conditional = request.headers.contains_key("if-none-match");
        if is_conditional && self.lacks_conditions {
            return Err(S3Response::error(501, "NotImplemented"));
        } else if is_conditional && self.objects.contains_key(key) {
            return Err(S3Response::error(412, "PreconditionFailed"));
        }
        if operation == "GetObject" && self.cold.iter().any(|cold| cold == key) {
            return Err(S3Response::error(403, "InvalidObjectState"));
        }
        match request.headers.get("range") {
            Some(range) => return self.range(key, range),
            None if operation == "GetObject" => self.downloaded_bytes += self.object(key)?.len(),
            None => {}
        }
        let id = id.map_or("", String::as_str);
        let content = match source {
            Some(source) => self.object(
                decoded(source)
                    .trim_start_matches('/')
                    .strip_prefix("media/")
                    .unwrap(),
            )?,
            None if request.method == "PUT" && !request.headers.contains_key("content-length") => {
                return Err(S3Response::error(411, "MissingContentLength"));
            }
            None => Arc::new(request.body),
        };
        let stored = |result| match source {
            Some(_) => S3Response::xml(200, result, &format!("<ETag>{}</ETag>", escaped(&tag(&content)))),
            None => S3Response {
                headers: format!("ETag: {}\r\n", tag(&content)),
                ..S3Response::new(200, "")
            },
        };
        match (operation, self.provider) {
            ("HeadBucket", _) => Ok(S3Response::new(200, "")),
            ("ListObjectsV2", _) => Ok(self.list(
                prefix,
                request.query.get("max-keys"),
                request.query.get("continuation-token"),
            )),
            ("HeadObject" | "GetObject", _) => self.object(key).map(|body| S3Response {
                status: 200,
                headers: format!(
                    "ETag: {}\r\nLast-Modified: Wed, 01 Jan 2025 00:00:00 GMT\r\n{}",
                    tag(&body),
                    self.version_header(key)
                ),
                body,
            }),
            ("PutObject" | "CopyObject", _) => {
                self.store(key, content.clone())?;
                Ok(stored("CopyObjectResult"))
            }
            ("UploadPartCopy", Provider::Gcs) => Err(S3Response::error(400, "NotImplemented")),
            ("UploadPartCopy", Provider::Storj) => Err(S3Response::error(501, "NotImplemented")),
            ("UploadPartCopy", Provider::Garage) if content.len() < 3072 => {
                Err(S3Response::error(400, "InvalidRequest"))
            }
            ("UploadPart" | "UploadPartCopy", _) => {
                let parts = self.uploads.get_mut(id).unwrap();
                parts.insert(request.query["partNumber"].parse().unwrap(), content.clone());
                Ok(stored("CopyPartResult"))
            }
            ("CreateMultipartUpload", _) => {
                let id = format!("upload+{}=", fastrand::u64(..));
                self.uploads.insert(id.clone(), [].into());
                Ok(S3Response::xml(
                    200,
                    "InitiateMultipartUploadResult",
                    &format!("<UploadId>{id}</UploadId>"),
                ))
            }
            ("CompleteMultipartUpload", _) => self.complete(key, id, str::from_utf8(&content).unwrap()),
            ("AbortMultipartUpload", _) => {
                self.uploads.remove(id);
                Ok(S3Response::new(204, ""))
            }
            _ if self.versions.is_some() => self.delete_version(key, request.query.get("versionId")),
            _ => match self.objects.remove(key) {
                None if self.provider == Provider::Gcs => Err(S3Response::error(404, "NoSuchKey")),
                _ => Ok(S3Response::new(204, "")),
            },
        }
    }

    fn range(&mut self, key: &str, range: &str) -> Result<S3Response, S3Response> {
        let (object, (first, last)) = (
            self.object(key)?,
            range["bytes=".len()..].split_once('-').unwrap(),
        );
        let (first, last): (usize, usize) = (first.parse().unwrap(), last.parse().unwrap());
        let part = object
            .get(first..=last)
            .ok_or_else(|| S3Response::error(416, "InvalidRange"))?;
        self.downloaded_bytes += part.len();
        Ok(S3Response {
            headers: format!("Content-Range: bytes {first}-{last}/{}\r\n", object.len()),
            ..S3Response::new(206, part)
        })
    }

    /// Only a key that may list the bucket learns that an object is missing.
    fn object(&self, key: &str) -> Result<Arc<Vec<u8>>, S3Response> {
        self.objects.get(key).cloned().ok_or_else(|| {
            if self.allowed.is_empty() {
                S3Response::error(404, "NoSuchKey")
            } else {
                S3Response::error(403, "AccessDenied")
            }
        })
    }

    fn list(&self, prefix: &str, max_keys: Option<&String>, token: Option<&String>) -> S3Response {
        let mut all: Vec<_> = self
            .objects
            .iter()
            .filter(|(key, _)| key.starts_with(prefix))
            .collect();
        let is_reversed = self.provider == Provider::Storj;
        if is_reversed {
            all.reverse();
        }
        all.retain(|(key, _)| token.is_none_or(|last| *key != last && (*key < last) == is_reversed));
        let keys = max_keys
            .map_or(1000, |keys| keys.parse().unwrap())
            .min(self.page_keys);
        let mut inner = format!("<IsTruncated>{}</IsTruncated>", all.len() > keys);
        if all.len() > keys {
            inner += &format!(
                "<NextContinuationToken>{}</NextContinuationToken>",
                escaped(all[keys - 1].0)
            );
        }
        for (key, content) in all.into_iter().take(keys) {
            inner += &format!(
                "<Contents><Key>{}</Key><LastModified>2025-01-01T00:00:00.000Z</LastModified><Size>{}</Size></Contents>",
                escaped(key),
                content.len()
            );
        }
        S3Response::xml(200, "ListBucketResult", &inner)
    }

    fn complete(&mut self, key: &str, id: &str, xml: &str) -> Result<S3Response, S3Response> {
        let mut parts = Vec::new();
        for part in xml.split("<Part>").skip(1) {
            let number = part
                .split_once("<PartNumber>")
                .unwrap()
                .1
                .split_once('<')
                .unwrap()
                .0;
            let content = self.uploads[id].get(&number.parse().unwrap());
            let content = content.filter(|content| part.contains(tag(content).trim_matches('"')));
            parts.push(
                content
                    .ok_or_else(|| S3Response::error(400, "InvalidPart"))?
                    .as_slice(),
            );
        }
        let (last, others) = parts
            .split_last()
            .ok_or_else(|| S3Response::error(400, "MalformedXML"))?;
        if others.iter().any(|part| part.len() < PART_BYTES_MIN) {
            return Err(S3Response::error(400, "EntityTooSmall"));
        }
        if self.provider == Provider::R2
            && others
                .iter()
                .any(|part| part.len() != others[0].len() || part.len() < last.len())
        {
            return Err(S3Response::error(400, "InvalidPart"));
        }
        let whole = Arc::new(parts.concat());
        self.store(key, whole)?;
        self.uploads.remove(id);
        Ok(S3Response::xml(
            200,
            "CompleteMultipartUploadResult",
            "<ETag>&quot;0-2&quot;</ETag>",
        ))
    }

    /// What a container's credential agent answers.
    fn credentials(&mut self) -> S3Response {
        let end_s = self.now_s() + self.lifetimes_s[self.tokens.len().min(self.lifetimes_s.len() - 1)];
        let token = format!("token-{}", self.tokens.len());
        self.tokens.insert(token.clone(), end_s);
        let end = jiff::Timestamp::from_second(end_s).unwrap().to_string();
        let json = serde_json::json!({ "AccessKeyId": KEY_ID, "SecretAccessKey": SECRET, "Token": token, "Expiration": end });
        S3Response::new(200, json.to_string())
    }
}

fn tag(content: &[u8]) -> String {
    format!("\"{}\"", &blake3::hash(content).to_hex()[..32])
}

fn escaped(text: &str) -> String {
    text.replace('&', "&amp;")
        .replace('<', "&lt;")
        .replace('>', "&gt;")
        .replace('"', "&quot;")
}
