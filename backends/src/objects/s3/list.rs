//! Lists a bucket with our own `ListObjectsV2` requests. The listing of `object_store` ends at the first key that it cannot
//! take for a path, such as `a//b`, and a shared bucket may have any key.

use super::fault::Fault;
use super::{Bucket, Entry};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Deserialize;
use std::io;

const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'.')
    .remove(b'_')
    .remove(b'~');
/// The most keys that S3 sends in one page.
pub(super) const PAGE_KEYS: u16 = 1000;

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Page {
    #[serde(default)]
    contents: Vec<Listed>,
    next_continuation_token: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Listed {
    key: String,
    size: u64,
    last_modified: Option<String>,
}

impl Bucket {
    /// Up to `keys` entries whose keys begin with `prefix`, and the token of the next page. Keys are relative to the
    /// store's own prefix.
    pub(super) async fn page(
        &self,
        prefix: &str,
        keys: u16,
        token: Option<&str>,
    ) -> io::Result<(Vec<Entry>, Option<String>)> {
        let escaped = |text| utf8_percent_encode(text, ESCAPED);
        let prefix = self.key(prefix);
        // `internal` is the address at which the relay reaches the bucket; clients may be given another.
        let mut url = format!(
            "{}?list-type=2&max-keys={keys}",
            self.internal.base_url().as_str().trim_end_matches('/')
        );
        for (name, value) in [
            ("prefix", &*prefix),
            ("continuation-token", token.unwrap_or_default()),
        ] {
            if !value.is_empty() {
                url += &format!("&{name}={}", escaped(value));
            }
        }

        let text = self.send_signed(super::request("GET", &url)?).await?;
        let page = match quick_xml::de::from_str::<Page>(&text) {
            // A web server's page must not pass for an empty bucket.
            Ok(page) if text.contains("<ListBucketResult") => page,
            _ => {
                let why = "the bucket's answer is not a listing: check that AWS_ENDPOINT_URL_S3 is the address of an S3 API";
                return Err(Fault::new(why).into());
            }
        };

        let entries = page.contents.into_iter().filter_map(|listed| {
            let modified = listed
                .last_modified
                .and_then(|at| at.parse::<jiff::Timestamp>().ok());
            Some(Entry {
                key: listed.key.strip_prefix(&self.prefix)?.to_owned(),
                bytes: listed.size,
                // A time of 0 counts as unknown, or the garbage collector would take the object for a very old one.
                modified_ms: modified
                    .and_then(|at| u64::try_from(at.as_millisecond()).ok())
                    .filter(|ms| *ms > 0),
            })
        });
        Ok((
            entries.collect(),
            page.next_continuation_token.filter(|token| !token.is_empty()),
        ))
    }
}
