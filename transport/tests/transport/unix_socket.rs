//! The front end of `examples/unix_socket.rs`, with the real engine behind it.

#[expect(dead_code, reason = "its `main` is not called")]
#[path = "../../examples/unix_socket.rs"]
mod example;

use drover_client::{Endpoint, Founding, Identity};
use drover_engine::core::shard_of;
use drover_engine::weald::bootstrap;
use drover_engine::{Config, Directory};
use drover_media::time::WallTime;
use drover_storage::embedded::Embedded;
use drover_storage::{Generation, Partition, RealmId, Store, wait};
use drover_test_support::login;
use drover_transport::{Bound, Io, PublicListener, RelayOptions};
use drover_wire::id::{GroupId, Hash};
use drover_wire::weald::envelope::Envelope;
use drover_wire::weald::frame::Frame;
use std::io::{Read as _, Write as _};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

const GROUP: GroupId = GroupId([1; 32]);

struct Client(UnixStream);

impl Client {
    fn authenticate(socket: &Path, device: &Identity) -> Self {
        let mut client = Self(UnixStream::connect(socket).unwrap());
        client.0.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
        client.send_bytes(&login::connect(&[GROUP]));
        client.expect("CONNECT_ACK");
        let challenge = client.expect("AUTH_CHALLENGE");
        client.send_bytes(&login::auth(device, &challenge));
        client.expect("AUTH_ACK");
        client
    }

    fn send(&mut self, frame: &Frame<'_>) {
        let mut bytes = Vec::new();
        frame.encode(&mut bytes);
        self.send_bytes(&bytes);
    }

    fn send_bytes(&mut self, bytes: &[u8]) {
        self.0.write_all(&(bytes.len() as u32).to_be_bytes()).unwrap();
        self.0.write_all(bytes).unwrap();
    }

    fn expect(&mut self, name: &str) -> Vec<u8> {
        let mut length = [0; 4];
        self.0.read_exact(&mut length).unwrap();
        let mut frame = vec![0; u32::from_be_bytes(length) as usize];
        self.0.read_exact(&mut frame).unwrap();
        assert_eq!(Frame::decode(&frame).unwrap().name(), name);
        frame
    }
}

#[test]
fn an_envelope_travels_through_the_unix_socket() {
    let dir = tempfile::tempdir().unwrap();
    let (store, socket) = (
        Embedded::open(&dir.path().join("store")).unwrap(),
        dir.path().join("socket"),
    );
    let realm = RealmId("ws:localhost".into());
    // The first shard accepts, so every connection has to move.
    let shards = (2..).find(|shards| shard_of(&realm, *shards) != 0).unwrap();
    let minted = bootstrap::mint(
        &realm,
        WallTime::from_ms(UNIX_EPOCH.elapsed().unwrap().as_millis() as u64),
        true,
    )
    .unwrap();
    let banner = minted.banner.clone();
    wait(|done| {
        store.commit(
            Partition::main(realm),
            Generation::FIRST,
            minted.into_batch(),
            done,
        )
    })
    .unwrap();

    let directory = Arc::new(Directory::load(&store).unwrap());
    let mut options = RelayOptions::new(
        Arc::new(store),
        directory,
        Config {
            shards,
            ..Config::default()
        },
    );
    options.io = std::env::var("DROVER_IO").map_or(Io::Auto, |word| Io::of_word(&word).unwrap());
    let mut bound = Bound::new(options).unwrap();
    let address = bound.listen(PublicListener::new("127.0.0.1:0")).unwrap();
    bound.listen(example::UnixFrontEnd(socket.clone())).unwrap();
    let relay = bound.start().unwrap();

    let endpoint = Endpoint {
        url: format!("ws://{address}").parse().unwrap(),
        tls: None,
    };
    let link = format!(
        "https://localhost/join/{:032x}",
        u128::from_be_bytes(banner.token.0)
    );
    let (device, recovery) = (Identity::generate(), Identity::generate().public());
    let founding = Founding::new(endpoint, &link.parse().unwrap(), &banner.code, GROUP);
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    runtime.block_on(founding.found(&device, &recovery)).unwrap();

    let moved = relay.metrics().migrated;
    let [mut sender, mut subscriber] = [(); 2].map(|()| Client::authenticate(&socket, &device));
    assert_eq!(relay.metrics().migrated, moved + 2);
    subscriber.send(&Frame::Sub {
        group: GROUP,
        from_seq: 0,
    });
    subscriber.expect("SUB_ACK");

    // More than a socket buffer holds, so that reads and writes are partial.
    let content = vec![7; 600_000];
    let mut envelope = Envelope {
        v: 1,
        enc: 1,
        group: GROUP,
        epoch: 1,
        seq: 0,
        ts_ms: 0,
        hash: Hash([0; 32]),
        ct: &content,
    };
    envelope.hash = envelope.content_hash();
    let mut bytes = Vec::new();
    envelope.encode(&mut bytes);
    sender.send(&Frame::Send { envelope: &bytes });
    sender.expect("SEND_ACK");
    let frame = subscriber.expect("PUSH");
    let Ok(Frame::Push { envelope: pushed }) = Frame::decode(&frame) else {
        unreachable!()
    };
    assert!(Envelope::decode(pushed).unwrap().ct == content);

    // An excessive length ends the connection before its bytes come.
    sender.0.write_all(&u32::MAX.to_be_bytes()).unwrap();
    sender.0.read_to_end(&mut Vec::new()).unwrap();
    assert_eq!(relay.metrics().oversize, 1);
}
