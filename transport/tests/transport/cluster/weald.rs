//! The real Weald engine on three nodes.

use crate::cluster::nodes::{Client, LEASE, Node, SECRET, TIMEOUT, form};
use drover_client::{Endpoint, Founding, Identity};
use drover_engine::weald::bootstrap;
use drover_media::time::WallTime;
use drover_storage::memory::Memory;
use drover_storage::{Generation, Partition, RealmId, Store as _, wait};
use drover_test_support::login;
use drover_wire::id::{GroupId, Hash};
use drover_wire::weald::envelope::Envelope;
use drover_wire::weald::frame::Frame;
use std::net::TcpStream;
use std::time::UNIX_EPOCH;

const GROUP: GroupId = GroupId([1; 32]);

impl Client {
    fn authenticate(node: &Node, device: &Identity) -> Self {
        let socket = TcpStream::connect(node.relay.local_addr()).unwrap();
        socket.set_read_timeout(Some(TIMEOUT)).unwrap();
        let mut client = Self(tungstenite::client("ws://localhost/relay", socket).unwrap().0);
        client.send(login::connect(&[GROUP]));
        client.expect("CONNECT_ACK");
        let challenge = client.bytes();
        client.send(login::auth(device, &challenge));
        // Sent before the answer, so that it waits while the connection is forwarded.
        client.send_frame(&Frame::Sub {
            group: GROUP,
            from_seq: 0,
        });
        client.expect("AUTH_ACK");
        client.expect("SUB_ACK");
        client
    }

    fn send_frame(&mut self, frame: &Frame<'_>) {
        let mut bytes = Vec::new();
        frame.encode(&mut bytes);
        self.send(bytes);
    }

    #[track_caller]
    fn expect(&mut self, name: &str) {
        let bytes = self.bytes();
        let frame = Frame::decode(&bytes).unwrap();
        assert_eq!(frame.name(), name, "{frame:?}");
    }
}

#[test]
fn a_workspace_is_founded_and_used_through_nodes_that_do_not_own_it() {
    let (store, realm) = (Memory::default(), RealmId("ws:localhost".into()));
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
    let [first, second, owner] =
        [1, 2, 3].map(|id| Node::start_on(store.clone(), 2, id, &[SECRET], LEASE, |_| {}));
    form(&[&first, &second, &owner]);

    let endpoint = Endpoint {
        url: format!("ws://{}", first.relay.local_addr()).parse().unwrap(),
        tls: None,
    };
    let invite = format!(
        "https://localhost/join/{:032x}",
        u128::from_be_bytes(banner.token.0)
    );
    let (device, recovery) = (Identity::generate(), Identity::generate().public());
    let founding = Founding::new(endpoint, &invite.parse().unwrap(), &banner.code, GROUP);
    tokio::runtime::Runtime::new()
        .unwrap()
        .block_on(founding.found(&device, &recovery))
        .unwrap();

    let [mut sender, mut forwarded, mut local] =
        [&first, &second, &owner].map(|node| Client::authenticate(node, &device));
    let mut envelope = Envelope {
        v: 1,
        enc: 1,
        group: GROUP,
        epoch: 1,
        seq: 0,
        ts_ms: 0,
        hash: Hash([0; 32]),
        ct: b"content",
    };
    envelope.hash = envelope.content_hash();
    let mut bytes = Vec::new();
    envelope.encode(&mut bytes);
    sender.send_frame(&Frame::Send { envelope: &bytes });
    sender.expect("SEND_ACK");
    assert_eq!(forwarded.bytes(), local.bytes());

    drop(owner);
    forwarded.expect("ERROR");
    assert_eq!(forwarded.close_code(), Some(1012));
}
