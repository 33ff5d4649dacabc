//! Who gets a link, and how links end.

use crate::cluster::nodes::{LEASE, Node, SECRET, TIMEOUT, WAIT, form, map, pair};
use drover_media::Reason;
use drover_test_features::runs::usual_or_long;
use std::collections::HashSet;
use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

const OTHER_SECRET: &str = "another secret, of the same length....";

/// The way through a [`proxy`].
#[derive(Default)]
struct Path {
    /// Packets of this size or more are lost.
    lost_from_bytes: AtomicUsize,
    /// The next packet that carries about this many bytes is lost, and this is then set to 0.
    next_lost_bytes: AtomicUsize,
    /// The largest that has come from the node.
    largest_bytes: AtomicUsize,
}

impl Path {
    fn loses_once(&self, length: usize) -> bool {
        let is_meant = |bytes: usize| (bytes > 0 && (bytes..bytes + 200).contains(&length)).then_some(0);
        self.next_lost_bytes
            .try_update(Relaxed, Relaxed, is_meant)
            .is_ok()
    }
}

/// A UDP proxy for one peer of `node`. It ends when the path is dropped.
fn proxy(node: SocketAddr) -> (SocketAddr, Arc<Path>) {
    let (socket, path) = (UdpSocket::bind("127.0.0.1:0").unwrap(), Arc::<Path>::default());
    path.lost_from_bytes.store(usize::MAX, Relaxed);
    let (address, weak) = (socket.local_addr().unwrap(), Arc::downgrade(&path));
    socket.set_read_timeout(Some(Duration::from_millis(100))).unwrap();
    std::thread::spawn(move || {
        let (mut packet, mut peer) = ([0; 1 << 16], node);
        while let Some(path) = weak.upgrade() {
            if let Ok((length, from)) = socket.recv_from(&mut packet)
                && length < path.lost_from_bytes.load(Relaxed)
                && !path.loses_once(length)
            {
                path.largest_bytes
                    .fetch_max(if from == node { length } else { 0 }, Relaxed);
                peer = if from == node { peer } else { from };
                let _ = socket.send_to(&packet[..length], if from == node { peer } else { node });
            }
        }
    });
    (address, path)
}

/// Node 2 accepts the key of node 1, but signs with one that node 1 does not know. So each end has to refuse once.
#[test]
fn both_ends_must_prove_the_key() {
    let (member, stranger) = (
        Node::new(1),
        Node::start(2, &[OTHER_SECRET, SECRET], LEASE, |_| {}),
    );
    let map = map(1, &[&member, &stranger], &member);
    member.follow(&map);
    stranger.follow(&map);
    WAIT.until(|| member.link.metrics().peers_refused > 0 && stranger.link.metrics().peers_refused > 0);
    let mut client = stranger.connect();
    assert_eq!(client.ask("calls 0 1"), "0 NotDelivered");
    assert!(!member.host.reaches(stranger.id) && !stranger.host.reaches(member.id));
    assert_eq!(member.link.metrics().bytes_in, 0);
}

#[test]
fn every_secret_of_the_list_is_accepted() {
    let old = Node::start(1, &[SECRET, OTHER_SECRET], LEASE, |_| {});
    let new = Node::start(2, &[OTHER_SECRET, SECRET], LEASE, |_| {});
    form(&[&old, &new]);
    old.join();
    assert_eq!(
        (old.link.metrics().links, old.link.metrics().peers_refused),
        (1, 0)
    );
}

#[test]
fn a_silent_link_ends_its_connections_on_both_nodes_and_heals() {
    let [first, mut owner] = [1, 2].map(|id| Node::start(id, &[SECRET], Duration::from_secs(4), |_| {}));
    let (address, path) = proxy(owner.address.unwrap());
    owner.address = Some(address);
    form(&[&first, &owner]);
    let mut client = first.join();
    path.lost_from_bytes.store(0, Relaxed);
    client.assert_told_to_retry();
    owner.logged("closed");
    WAIT.until(|| !first.host.reaches(owner.id) && first.link.metrics().links_lost > 0);
    path.lost_from_bytes.store(usize::MAX, Relaxed);
    WAIT.until(|| first.host.reaches(owner.id));
    first.join();
}

/// The owner sheds frames for a link that carries nothing, in datagrams and on the stream, long before its buffers are full.
#[test]
fn media_does_not_wait_for_a_link_that_is_behind() {
    for size in [1000, 7000] {
        let (first, mut owner) = (Node::new(1), Node::new(2));
        let (address, path) = proxy(owner.address.unwrap());
        owner.address = Some(address);
        form(&[&first, &owner]);
        let mut client = first.join();
        // The orders are short enough to pass.
        path.lost_from_bytes.store(500, Relaxed);
        let mut sent_bytes = 0;
        while owner.relay.metrics().media_shed_by_reason[Reason::NodeLink as usize] == 0 {
            assert!(sent_bytes < 1_500_000, "frames of {size} bytes pile up");
            client.send(format!("media 5 {size}"));
            sent_bytes += 5 * size;
            std::thread::sleep(Duration::from_millis(size as u64 / 200));
        }
        path.lost_from_bytes.store(usize::MAX, Relaxed);
        // The call goes on.
        loop {
            client.send("media 1 123");
            client.send("echo");
            if client.bytes().len() == 123 {
                break;
            }
        }
    }
}

#[test]
fn a_piece_of_video_that_is_lost_between_nodes_is_sent_again() {
    let (first, mut owner) = (Node::new(1), Node::new(2));
    let (address, path) = proxy(owner.address.unwrap());
    owner.address = Some(address);
    form(&[&first, &owner]);
    let mut client = first.join();

    // The piece would fit a datagram, and no probe of the path has its size.
    path.next_lost_bytes.store(700, Relaxed);
    client.send("video 700");
    assert!(client.bytes().len() > 700);
    assert_eq!(path.next_lost_bytes.load(Relaxed), 0);
}

#[test]
fn media_that_no_longer_fits_the_path_takes_the_stream() {
    let (first, mut owner) = (Node::new(1), Node::new(2));
    let (address, path) = proxy(owner.address.unwrap());
    owner.address = Some(address);
    form(&[&first, &owner]);
    // The second probe is sent when the first, of 3800 bytes, has been acknowledged.
    WAIT.until(|| path.largest_bytes.load(Relaxed) > 4000);
    let mut client = first.join();
    path.lost_from_bytes.store(1500, Relaxed);
    WAIT.every_ms(0).until(|| {
        // The small packets that do arrive tell the owner which ones are lost.
        client.send("media 1 3000");
        client.send("echo");
        client.bytes().len() == 3000
    });
}

#[test]
fn a_node_that_is_no_member_loses_its_connections_and_is_told_so() {
    let (first, owner) = pair();
    let mut client = first.join();
    owner.follow(&map(2, &[&owner], &owner));
    client.assert_told_to_retry();
    assert_eq!(first.logged("removed "), first.id.0.to_string());
    owner.logged("closed");
}

#[test]
fn an_owner_that_stops_delivers_its_last_messages() {
    let (first, owner) = pair();
    let mut client = first.join();
    owner.relay.drain(TIMEOUT);
    assert_eq!(
        (client.text(), client.close_code()),
        ("drained".into(), Some(1012))
    );

    let (first, owner) = pair();
    let mut client = first.join();
    drop(owner);
    client.assert_told_to_retry();
}

#[test]
fn an_accepting_node_that_stops_ends_its_connections_on_both_nodes() {
    let (first, owner) = pair();
    let mut client = first.join();
    let stopping = std::thread::spawn(|| first.relay.drain(TIMEOUT));
    client.assert_told_to_retry();
    owner.logged("closed");
    drop(client);
    stopping.join().unwrap();
}

#[test]
fn a_link_takes_more_connections_than_its_first_limit_on_streams() {
    let (first, owner) = pair();
    let clients: Vec<_> = (0..140).map(|_| first.join()).collect();
    assert_eq!(owner.link.metrics().connections_in, 140);
    drop(clients);
    WAIT.until(|| owner.link.metrics().connections_in + first.link.metrics().connections_out == 0);
}

#[test]
fn large_and_small_nodes_forward_to_each_other() {
    let node = |id, is_large: bool| if is_large { Node::large(id) } else { Node::new(id) };
    let cases = [(true, false), (false, true), (true, true)];
    for (is_first_large, is_owner_large) in cases.into_iter().take(usual_or_long(2, cases.len())) {
        let first = node(1, is_first_large);
        let owner = node(2, is_owner_large);
        form(&[&first, &owner]);
        let clients = Vec::from_iter((0..20).map(|_| first.join()));
        assert_eq!(owner.link.metrics().connections_in, 20);

        drop(clients);
        WAIT.until(|| owner.link.metrics().connections_in == 0);
    }
}

#[test]
fn a_large_node_dials_from_its_common_port_if_a_firewall_passes_no_other() {
    let (first, mut owner) = (Node::large(1), Node::new(2));
    let firewall = UdpSocket::bind("127.0.0.1:0").unwrap();
    firewall.set_read_timeout(Some(TIMEOUT)).unwrap();
    let common = first.address.unwrap();
    let target = owner.address.replace(firewall.local_addr().unwrap()).unwrap();
    let map = map(1, &[&first, &owner], &owner);
    owner.follow(&map);
    first.follow(&map);

    let mut barred = HashSet::new();
    let mut answered_ids = HashSet::new();
    let mut packet = [0; 1 << 16];
    WAIT.every_ms(0).until(|| {
        let (length, from) = firewall.recv_from(&mut packet).unwrap();
        if from == common {
            firewall.send_to(&packet[..length], target).unwrap();
        } else if from == target {
            firewall.send_to(&packet[..length], common).unwrap();
            // A handshake's packets have a long header, with the dialler's connection id at this place.
            if packet[0] & 0x80 != 0 {
                answered_ids.insert(packet[6..14].to_vec());
            }
        } else {
            barred.insert(from);
        }
        answered_ids.len() >= 9 && barred.len() == 8
    });
}
