//! A relay with all three kinds of tenants, and clients that fill and read them.

use drover_client::skald::{self, Agent, Device, Event, Keys, Message, NamespaceId};
use drover_client::trueseal::{Keypair, PushSession, ReceiveSession, RelayAddress, envelope};
use drover_client::{Connection, Hello, Identity, SealedEnvelope};
use drover_test_support::relay::{Relay, banner, free_address};
pub(crate) use drover_test_support::wait::soon;
use drover_wire::id::GroupId;
use drover_wire::weald::frame::{Frame, Wake};
use tempfile::TempDir;

/// A relay that serves Weald, Skald and TrueSeal.
pub(crate) struct Site {
    pub(crate) relay: Relay,
    pub(crate) trueseal: RelayAddress,
    store: Option<TempDir>,
}

impl Site {
    pub(crate) fn start() -> Self {
        Self::with(&[])
    }

    /// On the embedded store, even if the suite runs on a database. Its first workspace is `old.example`.
    pub(crate) fn embedded() -> Self {
        let store = tempfile::tempdir().unwrap();
        let url = format!("file://{}", store.path().display());
        let site = Self::with(&[
            ("WEALD_RELAY_DATABASE_URL", &url),
            ("WEALD_RELAY_HOSTNAME", "old.example"),
        ]);
        Self {
            store: Some(store),
            ..site
        }
    }

    /// Stops the relay, which then leaves a keyspace at once.
    pub(crate) fn stop(&mut self) {
        self.relay.signal(rustix::process::Signal::TERM);
        self.relay.child.wait().unwrap();
    }

    /// The folder of a store that [`Self::embedded`] has made.
    pub(crate) fn store(&self) -> &std::path::Path {
        self.store.as_ref().unwrap().path()
    }

    fn with(settings: &[(&str, &str)]) -> Self {
        let (key, push, receive, health) = (
            Keypair::generate(),
            free_address(),
            free_address(),
            free_address(),
        );
        let secret = key.secret_hex().to_string();
        let usual = [
            ("DROVER_SHARDS", "2"),
            ("DROVER_SKALD", "on"),
            ("TRUESEAL_RELAY_KEYPAIR_PATH", "key"),
            ("TRUESEAL_RELAY_KEYPAIR_HEX", &secret),
            ("TRUESEAL_RELAY_LISTEN_PUSH", &push),
            ("TRUESEAL_RELAY_LISTEN_RECEIVE", &receive),
            ("TRUESEAL_RELAY_LISTEN_HEALTH", &health),
            ("TRUESEAL_RELAY_MIN_FREE_BYTES", "0"),
        ];
        let port = |address: &str| address.rsplit(':').next().unwrap().parse().unwrap();
        Self {
            relay: Relay::start(&[&usual, settings].concat()),
            store: None,
            trueseal: RelayAddress {
                key: key.public(),
                host: "127.0.0.1".into(),
                receive_port: port(&receive),
                push_port: port(&push),
            },
        }
    }

    /// A path in its data folder.
    pub(crate) fn path(&self, name: &str) -> String {
        self.relay.data.path().join(name).display().to_string()
    }

    /// Runs a command that must fail with this code, and say each of `reasons`.
    #[track_caller]
    pub(crate) fn refuses(&self, arguments: &[&str], code: i32, reasons: &[&str]) {
        let done = self.relay.prepare(arguments).output().unwrap();
        let said = String::from_utf8_lossy(&done.stderr);
        assert!(
            done.status.code() == Some(code) && reasons.iter().all(|it| said.contains(it)),
            "{done:?}"
        );
    }

    pub(crate) async fn push(&self, device: &Keypair, text: &str) {
        let mut session = PushSession::connect(&self.trueseal).await.unwrap();
        let blob = envelope::encode(device.public(), text.as_bytes());
        session.push(device.public(), &blob).await.unwrap().unwrap();
    }

    /// The ids and texts of the first blobs of an inbox.
    pub(crate) async fn blobs(&self, device: &Keypair, count: usize) -> Vec<(u64, String)> {
        let mut session = ReceiveSession::connect(&self.trueseal, device).await.unwrap();
        let mut blobs = Vec::new();
        while blobs.len() < count {
            let blob = soon(session.next()).await.unwrap();
            blobs.push((blob.id.0, text(envelope::payload(&blob.envelope).unwrap())));
        }
        blobs
    }
}

/// The content without its padding.
fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).trim_end().into()
}

/// A founded workspace with one group.
#[derive(Clone)]
pub(crate) struct Team {
    pub(crate) group: GroupId,
    pub(crate) founder: Identity,
}

/// A group's envelopes and handshakes, with their numbers.
pub(crate) type Log = [Vec<(u64, String)>; 2];

impl Team {
    pub(crate) async fn found(site: &Site, name: &str) -> Self {
        let printed = site.relay.command(&["workspace", "new", name]);
        let banner = banner(&Vec::from_iter(printed.lines().map(String::from))).unwrap();
        let (workspace, founder) = site.relay.found_with(&banner, &[]).await;
        Self {
            group: workspace.root(),
            founder,
        }
    }

    pub(crate) async fn connect(&self, site: &Site) -> Result<Connection, drover_client::Error> {
        Connection::connect(
            &site.relay.endpoint(),
            &self.founder,
            &Hello::groups([self.group]),
        )
        .await
    }

    /// Sends an envelope of at least `bytes`, and returns its number.
    pub(crate) async fn send(&self, connection: &mut Connection, text: &str, bytes: usize) -> u64 {
        let mut content = Vec::from(text);
        content.resize(bytes.max(text.len()), b' ');
        let envelope = SealedEnvelope::new(self.group, 1, content).unwrap();
        connection.send_envelope(&envelope).await.unwrap().seq
    }

    pub(crate) async fn say(&self, site: &Site, text: &str) -> u64 {
        self.send(&mut self.connect(site).await.unwrap(), text, 0).await
    }

    pub(crate) async fn shake(&self, site: &Site, text: &str) -> u64 {
        let mut connection = self.connect(site).await.unwrap();
        connection
            .publish_handshake(self.group, text.as_bytes())
            .await
            .unwrap()
    }

    pub(crate) async fn log(&self, site: &Site) -> Log {
        let (mut envelopes, mut handshakes) = (Vec::<(u64, String)>::new(), Vec::new());
        // A replay is bounded, so it may take several.
        loop {
            let (mut connection, before) = (self.connect(site).await.unwrap(), envelopes.len());
            let from = envelopes.last().map_or(0, |last| last.0 + 1);
            let head = connection.subscribe(self.group, from).await.unwrap();
            connection.send(&Frame::Wake(Wake::Query)).await.unwrap();
            handshakes.clear();
            loop {
                let incoming = soon(connection.recv()).await.unwrap();
                match incoming.frame().unwrap() {
                    Frame::Push { envelope } => {
                        let envelope = SealedEnvelope::from_push(&incoming.share(envelope)).unwrap();
                        envelopes.push((envelope.seq(), text(envelope.ct())));
                    }
                    Frame::Handshake { seq, message, .. } => handshakes.push((seq, text(message))),
                    Frame::Wake(_) => break,
                    _ => {}
                }
            }
            if envelopes.len() == before || envelopes.last().is_some_and(|last| last.0 >= head) {
                return [envelopes, handshakes];
            }
        }
    }
}

/// A Skald namespace with one phone, for which a message waits.
pub(crate) struct Home {
    pub(crate) id: NamespaceId,
    pub(crate) phone: Keys,
}

impl Home {
    pub(crate) async fn found(site: &Site, text: &str) -> Self {
        Self::found_by(site, &Keys::generate(), text).await
    }

    /// With the agent that has these keys.
    pub(crate) async fn found_by(site: &Site, keys: &Keys, text: &str) -> Self {
        let (at, phone) = (site.relay.endpoint(), Keys::generate());
        let mut agent = Agent::connect(&at, keys).await.unwrap();
        let invitation = agent.invite(0).await.unwrap();
        skald::pair(&at, &phone, &invitation, &Device::ios("f00d"))
            .await
            .unwrap();
        agent.authorize(&[phone.public()]).await.unwrap();
        let message = Message {
            peer: phone.public(),
            nonce: [1; 12],
            ciphertext: text.into(),
            live: false,
        };
        agent.send(&message).await.unwrap();
        // The answer follows the message's commit.
        agent.presence().await.unwrap();
        Self {
            id: NamespaceId::of(&keys.public()),
            phone,
        }
    }

    pub(crate) async fn message(&self, site: &Site) -> String {
        let (at, device) = (site.relay.endpoint(), Device::ios(""));
        let mut phone = skald::Client::connect(&at, &self.phone, self.id, &device)
            .await
            .unwrap();
        loop {
            if let Event::Message(message) = soon(phone.next()).await.unwrap() {
                return text(&message.ciphertext);
            }
        }
    }
}

/// Puts an object of a workspace in the blob folder, and returns its path there.
pub(crate) fn put_object(site: &Site, workspace: &str, number: u8) -> String {
    let name = format!(
        "blobs/ws:{workspace}/{}/{}",
        "0".repeat(64),
        format!("{number:02x}").repeat(32)
    );
    let path = site.relay.data.path().join(&name);
    std::fs::create_dir_all(path.with_file_name("")).unwrap();
    std::fs::write(path, [number; 100]).unwrap();
    name
}

pub(crate) fn has_file(site: &Site, name: &str) -> bool {
    site.relay.data.path().join(name).exists()
}
