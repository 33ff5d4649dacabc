//! A relay with one workspace, and plain HTTP requests.

use bytes::Bytes;
use drover_client::blob::Transfer;
use drover_client::clock::ClockSkew;
use drover_client::connection::encode;
use drover_client::{Connection, Error, Exchange, Hello, Identity, Incoming, retention};
use drover_test_support::http::{self, Answer};
use drover_test_support::relay::Relay;
use drover_test_support::wait::Wait;
use drover_wire::id::{GroupId, Hash, Signature};
use drover_wire::weald::blob::{Request, Response};
use drover_wire::weald::frame::Frame;
use drover_wire::weald::retention::{Control, Manifest};
use ed25519_dalek::SigningKey;
use std::io::Write;
use std::net::{Shutdown, TcpStream};
use tempfile::NamedTempFile;

pub(crate) const TOKEN: &str = "an-operator-token-of-sufficient-length";
pub(crate) const PART: usize = 64 << 20;

pub(crate) struct Site {
    pub(crate) relay: Relay,
    pub(crate) member: Member,
    pub(crate) founder: Identity,
}

pub(crate) struct Member {
    pub(crate) conn: Connection,
    pub(crate) group: GroupId,
    pub(crate) transfer: Transfer,
}

/// A connection that waits for an answer beyond the client's own timeout. The relay joins the parts of a large object
/// before it answers, on a thread of low priority, which takes long in a debug build on a busy machine.
struct LongTimeout<'a>(&'a mut Connection);

impl Exchange for LongTimeout<'_> {
    async fn exchange(&mut self, frame: Bytes, answer_tag: u8) -> Result<Incoming, Error> {
        match self.0.exchange(frame, answer_tag).await {
            Err(Error::Timeout) => Wait::USUAL.at_most_s(600).soon(self.0.recv()).await,
            answer => answer,
        }
    }

    fn clock(&self) -> Option<ClockSkew> {
        self.0.clock()
    }
}

/// A relay whose object URLs lead to its own listener.
pub(crate) fn relay(env: &[(&str, &str)]) -> Relay {
    let mut relay = Relay::start(&[env, &[("WEALD_RELAY_OPERATOR_TOKEN", TOKEN)]].concat());
    let scheme = if relay.url().is_tls() { "https" } else { "http" };
    relay.set("DROVER_PUBLIC_URL", &format!("{scheme}://{}", relay.address()));
    relay.kill_and_restart();
    relay
}

impl Site {
    pub(crate) async fn new(env: &[(&str, &str)]) -> Self {
        let relay = relay(env);
        let (workspace, founder) = relay.found(&[]).await;
        let mut member = Member::connect(&relay, &founder, workspace.root()).await;
        let verifier = key().verifying_key().to_bytes().into();
        let control = Control {
            group: member.group,
            epoch: 0,
            verifier,
            prev: None,
            sig: Signature([0; 64]),
        };
        retention::publish_control(&mut member.conn, &control.signed(&key()))
            .await
            .unwrap();
        Self {
            relay,
            member,
            founder,
        }
    }

    pub(crate) async fn restart(&mut self) {
        self.relay.kill_and_restart();
        self.member = Member::connect(&self.relay, &self.founder, self.member.group).await;
    }

    /// Sends a request to the private listener.
    pub(crate) fn operator(&self, method: &str, path: &str, body: &str) -> Answer {
        http::ask(
            self.relay.private_address(),
            &format!("{method} {path}"),
            &http::bearer(TOKEN),
            body,
        )
        .unwrap()
    }

    pub(crate) fn sweep(&self) -> serde_json::Value {
        self.operator("POST", "/gc/sweep", "").json()
    }
}

pub(crate) fn key() -> SigningKey {
    SigningKey::from_bytes(&[9; 32])
}

impl Member {
    pub(crate) async fn connect(relay: &Relay, device: &Identity, group: GroupId) -> Self {
        let conn = Connection::connect(&relay.endpoint(), device, &Hello::groups([group]))
            .await
            .unwrap();
        Self {
            conn,
            group,
            transfer: Transfer::new(group).tls(relay.endpoint().tls).retries(0),
        }
    }

    pub(crate) async fn upload(&mut self, content: &[u8]) -> Result<Hash, Error> {
        let mut conn = LongTimeout(&mut self.conn);
        self.transfer.upload(&mut conn, file(content).path()).await
    }

    pub(crate) async fn download(&mut self, hash: Hash) -> Option<Vec<u8>> {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("object");
        self.transfer
            .download(&mut self.conn, hash, &path)
            .await
            .unwrap()?;
        Some(std::fs::read(path).unwrap())
    }

    /// The next manifest, with `hash` added.
    pub(crate) async fn manifest(&mut self, hash: Hash) -> Manifest {
        let position = retention::position(&mut self.conn, self.group).await.unwrap();
        let (prev, blobs) = (
            position.prev_manifest.map(|digest| digest.0.to_vec()),
            [position.blobs, vec![hash]].concat(),
        );
        Manifest {
            group: self.group,
            epoch: 0,
            sequence: position.next_sequence,
            prev,
            blobs,
            sig: Signature([0; 64]),
        }
        .signed(&key())
    }

    pub(crate) async fn upload_and_claim(&mut self, content: &[u8]) -> Hash {
        let hash = self.upload(content).await.unwrap();
        let manifest = self.manifest(hash).await;
        retention::publish_manifest(&mut self.conn, &manifest)
            .await
            .unwrap();
        hash
    }

    /// Stored and reserved bytes.
    pub(crate) async fn usage(&mut self) -> (usize, usize) {
        let quota = drover_client::blob::quota(&mut self.conn, self.group)
            .await
            .unwrap();
        (quota.stored_bytes as usize, quota.reserved_bytes as usize)
    }

    /// The payload of the answer.
    pub(crate) async fn exchange(&mut self, request: &Request<'_>) -> Vec<u8> {
        let answer = LongTimeout(&mut self.conn)
            .exchange(
                encode(&Frame::Blob {
                    payload: &request.encode(),
                }),
                13,
            )
            .await
            .unwrap();
        let Ok(Frame::Blob { payload }) = answer.frame() else {
            panic!("not BLOB")
        };
        payload.to_vec()
    }

    /// The URL or the session in the answer, if there is one.
    pub(crate) async fn ask(&mut self, request: &Request<'_>) -> Vec<u8> {
        match Response::decode(&self.exchange(request).await).unwrap() {
            Response::Upload { url, .. }
            | Response::Download { url, .. }
            | Response::PartUpload { url, .. } => url.into(),
            Response::Multipart { session, .. } => session.into(),
            _ => Vec::new(),
        }
    }

    async fn put(&mut self, content: &[u8]) -> Vec<u8> {
        self.ask(&Request::Put {
            workspace: b"",
            group: self.group,
            hash: hash(content),
            ciphertext_bytes: content.len() as u64,
        })
        .await
    }

    pub(crate) async fn put_url(&mut self, content: &[u8]) -> String {
        String::from_utf8(self.put(content).await).unwrap()
    }

    pub(crate) async fn get_url(&mut self, hash: Hash) -> String {
        String::from_utf8(
            self.ask(&Request::Get {
                workspace: b"",
                group: self.group,
                hash,
            })
            .await,
        )
        .unwrap()
    }

    /// Uploads two parts, split at `at`, and returns the session.
    pub(crate) async fn send_parts(&mut self, content: &[u8], at: usize) -> Vec<u8> {
        let session = self.put(content).await;
        for (part_number, part) in [(2, &content[at..]), (1, &content[..at])] {
            let url = self
                .ask(&Request::MultipartPart {
                    session: &session,
                    part_number,
                    part_bytes: part.len() as u64,
                })
                .await;
            assert_eq!(put(str::from_utf8(&url).unwrap(), part), 200);
        }
        session
    }
}

pub(crate) fn complete(session: &[u8]) -> Request<'_> {
    Request::MultipartComplete {
        session,
        parts: vec![(1, b""), (2, b"")],
    }
}

pub(crate) fn hash(content: &[u8]) -> Hash {
    Hash::of(&[content])
}

/// Bytes that differ with their length and position.
pub(crate) fn content(bytes: usize) -> Vec<u8> {
    let mut content = vec![0; bytes];
    blake3::Hasher::new()
        .update(&bytes.to_be_bytes())
        .finalize_xof()
        .fill(&mut content);
    content
}

pub(crate) fn file(content: &[u8]) -> NamedTempFile {
    let mut file = NamedTempFile::new().unwrap();
    file.write_all(content).unwrap();
    file
}

pub(crate) fn send(method: &str, url: &str, headers: &str, body: &[u8]) -> TcpStream {
    let (host, path) = url.strip_prefix("http://").unwrap().split_once('/').unwrap();
    http::send(host, &format!("{method} /{path}"), headers, body).unwrap()
}

pub(crate) fn http(method: &str, url: &str, headers: &str, body: &[u8]) -> Answer {
    Answer::read_despite_reset(send(method, url, headers, body))
}

pub(crate) fn put(url: &str, body: &[u8]) -> u16 {
    http("PUT", url, &format!("Content-Length: {}\r\n", body.len()), body).status
}

/// A PUT whose connection ends after `sent` bytes.
pub(crate) fn broken_put(url: &str, body: &[u8], sent: usize) {
    let stream = send(
        "PUT",
        url,
        &format!("Content-Length: {}\r\n", body.len()),
        &body[..sent],
    );
    stream.shutdown(Shutdown::Write).unwrap();
    assert_eq!(Answer::read_despite_reset(stream).status, 400);
}
