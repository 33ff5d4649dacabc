//! The *handoff* (docs/protocol/invites.md) delivers a workspace's first invite without showing it to whoever hosts the
//! relay. When the workspace is created, the invite's link and code are encrypted ("sealed") to the operator's public
//! key. Anyone with the operator token may fetch them until the invite expires, but only the owner of the private key
//! can decrypt them.

use crate::base::http::bearer;
use crate::config::handoff_key::HandoffKey;
use crate::protocols::weald::workspace;
use arc_swap::ArcSwap;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use drover_engine::Directory;
use drover_engine::weald::bootstrap::Handoff;
use drover_engine::weald::handoffs::Handoffs;
use drover_storage::{Store, StoreError};
use drover_transport::{BulkService, HttpExchange, Page, PublicPages, RequestHead};
use std::io;
use std::sync::Arc;

const PATH: &str = "/handoff/";

/// The page that serves a workspace's first invite, encrypted to the operator's public key.
///
/// `GET /handoff/ID` on the public listener, where ID is that key's SHA-256 in base64url, serves the invite of the
/// first workspace. `/handoff/ID/FINGERPRINT` selects a workspace by the fingerprint of its genesis key, which is how
/// the invites from `drover workspace new` are fetched.
pub(crate) struct HandoffPage {
    key: HandoffKey,
    /// The hashes of the operator tokens. Without one the page does not exist.
    tokens: ArcSwap<Vec<blake3::Hash>>,
    find: Find,
}

/// Looks up a workspace's encrypted first invite by the fingerprint of the workspace's genesis key. Without a
/// fingerprint, it returns the invite of the relay's first workspace.
type Find = Box<dyn Fn(Option<&str>) -> Result<Option<Arc<Handoff>>, StoreError> + Send + Sync>;

impl HandoffPage {
    /// Creates the page for a store that only this relay uses. It requires one of the operator `tokens`, and answers
    /// from the in-memory `directory` without blocking, so it can be served as [`PublicPages`]. While `store_answers`
    /// returns `false`, the page responds with 503.
    pub(crate) fn new(
        key: HandoffKey,
        tokens: &[&str],
        directory: Arc<Directory>,
        store_answers: impl Fn() -> bool + Send + Sync + 'static,
    ) -> Self {
        let find = move |fingerprint: Option<&str>| match fingerprint {
            _ if !store_answers() => Err(StoreError::NotCommitted),
            Some(fingerprint) => Ok(directory.handoff_of(fingerprint)),
            None => Ok(directory.first().and_then(|realm| directory.handoff(&realm))),
        };
        Self::finding(key, tokens, Box::new(find))
    }

    /// Creates the page for a store that several nodes share. Each request reads the store, which blocks, so the page
    /// must be served as a [`BulkService`].
    pub(crate) fn shared(
        key: HandoffKey,
        tokens: &[&str],
        directory: Arc<Directory>,
        store: Arc<dyn Store>,
    ) -> Self {
        let handoffs = Handoffs::default();
        let find = move |fingerprint: Option<&str>| {
            Ok(handoffs.find(&*store, &directory, fingerprint)?.map(Arc::new))
        };
        Self::finding(key, tokens, Box::new(find))
    }

    fn finding(key: HandoffKey, tokens: &[&str], find: Find) -> Self {
        let page = Self {
            key,
            tokens: ArcSwap::default(),
            find,
        };
        page.set_tokens(tokens);
        page
    }

    /// Replaces the operator tokens.
    pub(crate) fn set_tokens(&self, tokens: &[&str]) {
        let hashes = tokens.iter().map(|token| blake3::hash(token.as_bytes()));
        self.tokens.store(Arc::new(hashes.collect()));
    }

    fn page_at(&self, now_ms: u64, path: &str, authorization: Option<&[u8]>) -> Option<Page> {
        let wanted = path.strip_prefix(PATH).filter(|wanted| !wanted.is_empty())?;
        let tokens = self.tokens.load_full();
        if tokens.is_empty() {
            return None;
        }

        // `bearer` hashes the token that was sent, and `==` on a `blake3::Hash` takes constant time.
        if !authorization
            .and_then(bearer)
            .is_some_and(|sent| tokens.contains(&sent))
        {
            return Some(text("401 Unauthorized", "operator token required\n"));
        }

        // The path names the operator's key, and then a workspace by the fingerprint of its genesis key. Without a
        // fingerprint, the relay's first workspace is meant.
        let (id, fingerprint) = match wanted.split_once('/') {
            Some((id, fingerprint)) => (id, Some(fingerprint)),
            None => (wanted, None),
        };
        let none = text("404 Not Found", "no sealed handoff\n");
        let recipient = self.key.id();
        if id != URL_SAFE_NO_PAD.encode(recipient) {
            return Some(none);
        }

        let Ok(handoff) = (self.find)(fingerprint) else {
            return Some(text("503 Service Unavailable", "no database\n"));
        };
        // An invite that has expired is not served. Nor is one that was encrypted to an earlier key, since the owner of
        // the current key could not decrypt it.
        let Some(handoff) =
            handoff.filter(|handoff| now_ms < handoff.expires_ms && handoff.recipient == recipient)
        else {
            return Some(none);
        };

        let body = serde_json::json!({
            "blob": handoff.blob,
            "genesis_fingerprint": handoff.fingerprint,
            "sealed_code": handoff.sealed_code,
        });
        Some(Page {
            status: "200 OK",
            content_type: "application/json",
            body: body.to_string(),
        })
    }
}

impl PublicPages for HandoffPage {
    fn page(&self, path: &str, authorization: Option<&[u8]>) -> Option<Page> {
        self.page_at(workspace::now_ms(), path, authorization)
    }
}

impl BulkService for HandoffPage {
    fn serves(&self, path: &str) -> bool {
        path.strip_prefix(PATH).is_some_and(|wanted| !wanted.is_empty())
    }

    fn serve(&self, head: &RequestHead, exchange: &mut HttpExchange) -> io::Result<()> {
        if !["GET", "HEAD"].contains(&&*head.method) {
            return exchange.respond("405 Method Not Allowed", "Allow: GET, HEAD\r\n", 0);
        }

        let path = head.target.split('?').next().unwrap_or_default();
        let page = self.page(path, head.header("authorization").map(str::as_bytes));
        let page = page.unwrap_or_else(|| text("404 Not Found", ""));

        let mut headers = format!(
            "Cache-Control: no-store\r\nContent-Type: {}\r\n",
            page.content_type
        );
        if page.status.starts_with("401") {
            headers += "WWW-Authenticate: Bearer\r\n";
        }
        exchange.respond(page.status, &headers, page.body.len() as u64)?;
        match &*head.method {
            "GET" => exchange.send(page.body.as_bytes()),
            _ => Ok(()),
        }
    }
}

fn text(status: &'static str, body: &str) -> Page {
    Page {
        status,
        content_type: "text/plain; charset=utf-8",
        body: body.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::handoff_key::tests::{ID, PAIR, key, open};
    use drover_storage::embedded::Embedded;
    use drover_storage::{Generation, Partition, wait};
    use serde_json::Value;
    use std::sync::atomic::{AtomicBool, Ordering};

    #[test]
    fn the_page_is_for_the_bearer_until_it_expires() {
        let folder = tempfile::tempdir().unwrap();
        let store = Embedded::open(folder.path()).unwrap();
        let (own, second) = (
            workspace::realm("own").unwrap(),
            workspace::realm("second").unwrap(),
        );
        let sealed = key(PAIR.1);
        for (realm, first) in [(&own, true), (&second, false)] {
            let minted = workspace::mint(realm, 1_000, first, "relay.example", Some(&sealed)).unwrap();
            let partition = Partition::main(realm.clone());
            wait(|done| store.commit(partition, Generation::FIRST, minted.into_batch(), done)).unwrap();
        }
        let directory = Arc::new(Directory::load(&store).unwrap());
        directory.load_handoffs(&store).unwrap();
        let answers = Arc::new(AtomicBool::new(true));
        let told = answers.clone();
        let page = |key| {
            let told = told.clone();
            HandoffPage::new(key, &["token"], directory.clone(), move || {
                told.load(Ordering::Relaxed)
            })
        };
        let (replaced, page) = (
            page(key("BSpQdzrI2Rdz8tyWYuEvDe/pFeQVuKHI4gpaPWqyuEM=")),
            page(sealed),
        );
        let good = Some(&b"Bearer token"[..]);
        let at = |now_ms, path: &str, authorization| page.page_at(now_ms, path, authorization).unwrap();
        let path = format!("{PATH}{ID}");

        let served = at(1_000, &path, good);
        assert_eq!(
            (served.status, served.content_type),
            ("200 OK", "application/json")
        );
        assert_eq!(at(2_000, &path, good), served, "reading does not consume");
        let document: Value = serde_json::from_str(&served.body).unwrap();
        assert_eq!(document.as_object().unwrap().len(), 3);
        let opened = |field: &str| {
            let blob = document[field].as_str().unwrap();
            String::from_utf8(open(&PAIR.0, blob).unwrap()).unwrap()
        };
        assert!(opened("blob").starts_with("https://relay.example/join/"));
        assert_eq!(opened("sealed_code").len(), "AAAA-BBBB-CCCC".len());

        for wrong in [
            None,
            Some(&b"token"[..]),
            Some(b"Bearer "),
            Some(b"bearer token"),
            Some(b"Bearer tokens"),
            Some(b"Bearer  token"),
        ] {
            for path in [&path[..], "/handoff/other"] {
                let page = at(1_000, path, wrong);
                assert_eq!(
                    (page.status, page.body.trim()),
                    ("401 Unauthorized", "operator token required")
                );
            }
        }
        let gone = |page: &HandoffPage, now_ms, path: &str| {
            let page = page.page_at(now_ms, path, good).unwrap();
            (page.status, page.body.trim()) == ("404 Not Found", "no sealed handoff")
        };
        let day = 24 * 60 * 60 * 1_000;
        assert_eq!(at(1_000 + day - 1, &path, good), served);
        assert!(gone(&page, 1_000 + day, &path));
        assert!(gone(&page, 1_000, "/handoff/other") && gone(&page, 1_000, &format!("{path}/00")));
        assert!(gone(
            &replaced,
            1_000,
            &format!("{PATH}kTw5qAZHB8-T7TZCQmjP2mvb2wu5mabSjREN-_N_zuo")
        ));
        assert_eq!(page.page_at(1_000, PATH, good), None);

        let other = directory.handoff(&second).unwrap();
        let further = at(1_000, &format!("{path}/{}", other.fingerprint), good);
        assert!(further.body.contains(&other.blob) && further != served);

        answers.store(false, Ordering::Relaxed);
        let down = at(1_000, &path, good);
        assert_eq!(
            (down.status, down.body.trim()),
            ("503 Service Unavailable", "no database")
        );
    }
}
