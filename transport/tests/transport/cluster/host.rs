//! Views, the lease and surveys.

use crate::cluster::nodes::{LEASE, Node, TIMEOUT, map, pair};
use crate::cluster::script::Order;
use drover_storage::cluster::{Slot, Survey, View};
use drover_test_features::http;
use std::io::{ErrorKind, Read as _};
use std::sync::mpsc::{self, Receiver};

fn alone() -> Node {
    Node::start(1, &[], LEASE, |_| {})
}

fn survey(node: &Node) -> Receiver<Survey> {
    let (done, survey) = mpsc::channel();
    node.host.survey(Box::new(move |survey| _ = done.send(survey)));
    survey
}

#[test]
fn a_node_starts_lapsed_and_a_sleeping_shard_wakes_when_its_lease_ends() {
    let node = alone();
    assert_eq!(node.logged("placed "), "here=false lapsed=true");
    node.follow(&map(1, &[&node], &node));
    assert_eq!(node.logged("placed "), "here=true lapsed=true");
    assert_eq!(node.logged("placed "), "here=true lapsed=false");
    let boot_s = rustix::time::clock_gettime(rustix::time::ClockId::Boottime).tv_sec;
    node.host.renew((boot_s as u64 + 1) * 1000);
    assert_eq!(node.logged("placed "), "here=true lapsed=true");
    assert!(rustix::time::clock_gettime(rustix::time::ClockId::Boottime).tv_sec > boot_s);
    node.host.renew(u64::MAX);
    assert_eq!(node.logged("placed "), "here=true lapsed=false");
    node.host.renew(0);
    assert_eq!(node.logged("placed "), "here=true lapsed=true");
}

#[test]
fn a_client_that_comes_before_the_node_has_joined_waits_for_that() {
    let node = alone();
    let mut early = http::send(node.relay.local_addr(), "GET /unknown", "", "").unwrap();
    let mut answer = [0; 8];
    // Each survey takes a turn of every shard.
    for _ in 0..10 {
        survey(&node).recv_timeout(TIMEOUT).unwrap();
    }
    early.set_nonblocking(true).unwrap();
    assert_eq!(early.read(&mut answer).unwrap_err().kind(), ErrorKind::WouldBlock);
    node.follow(&map(1, &[&node], &node));
    early.set_nonblocking(false).unwrap();
    early.set_read_timeout(Some(TIMEOUT)).unwrap();
    early.read_exact(&mut answer).unwrap();
    assert_eq!(&answer, b"HTTP/1.1");
}

#[test]
fn a_view_settles_only_when_every_shard_has() {
    let node = alone();
    node.order(1, Order::Settle(false));
    let settled = node.publish(node.view(&map(1, &[&node], &node)));
    for _ in 0..2 {
        survey(&node).recv_timeout(TIMEOUT).unwrap();
    }
    assert!(settled.try_recv().is_err());
    node.order(1, Order::Settle(true));
    settled.recv_timeout(TIMEOUT).unwrap();
}

#[test]
fn a_survey_has_no_answer_while_a_shard_hangs() {
    let (node, (release, hang)) = (alone(), mpsc::channel());
    node.order(1, Order::Hang(hang));
    let answer = survey(&node);
    // The other shard has handled the survey once it has seen a later view.
    node.publish(node.view(&map(1, &[&node], &node)));
    node.logged("placed here=true");
    assert!(answer.try_recv().is_err());
    drop(release);
    answer.recv_timeout(TIMEOUT).unwrap();
}

#[test]
fn a_survey_counts_clients_where_they_were_accepted_and_slots_where_they_are_served() {
    let (first, owner) = pair();
    let mut client = first.connect();
    assert_eq!(client.ask("join 7"), "on 2.1");
    let [first, owner] = [&first, &owner].map(|node| survey(node).recv_timeout(TIMEOUT).unwrap());
    assert_eq!((first.connections, first.busy.iter().next()), (1, None));
    assert_eq!((owner.connections, owner.busy.iter().next()), (0, Slot::new(7)));
}

#[test]
fn a_node_without_clients_closes_and_refuses_its_own_until_it_takes_them_again() {
    let (first, owner) = pair();
    let (mut forwarded, mut fresh, mut local) = (first.join(), first.connect(), owner.join());
    let without_clients = |node: &Node| View {
        has_clients: false,
        ..node.view(&node.link.view().unwrap().map)
    };
    owner.publish(without_clients(&owner));
    local.assert_told_to_retry();
    assert_eq!(
        forwarded.ask("not a client of the owner"),
        "not a client of the owner"
    );
    first
        .publish(without_clients(&first))
        .recv_timeout(TIMEOUT)
        .unwrap();
    forwarded.assert_told_to_retry();
    fresh.assert_told_to_retry();
    assert_eq!(first.try_connect().unwrap_err(), 503);
    first.follow(&first.link.view().unwrap().map);
    first.join();
}

#[test]
fn without_links_nothing_is_reachable() {
    let node = alone();
    node.host.renew(u64::MAX);
    let mut client = node.connect();
    assert_eq!(client.ask("calls 0 1"), "0 NotDelivered");
    client.send("join 0");
    client.assert_told_to_retry();
}
