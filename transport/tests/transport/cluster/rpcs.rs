//! RPCs between shards, and those of the program.

use crate::cluster::nodes::{Node, TIMEOUT, form, map, pair};
use crate::cluster::script::slot;
use bytes::Bytes;
use drover_engine::core::{Destination, RpcError};
use drover_storage::cluster::NodeId;
use drover_transport::link::CALL_BYTES_MAX;

#[test]
fn rpcs_reach_the_slots_shard_in_order() {
    let (first, owner) = pair();
    let mut client = first.connect();
    client.send("calls 3 100");
    for number in 0..100 {
        assert_eq!(owner.logged("called "), number.to_string());
        assert_eq!(client.text(), format!("{number} 2.1"));
    }
}

/// Only the first thread has a link to its own node, so the owner's other threads have to use that.
#[test]
fn all_threads_of_a_large_node_make_rpcs_over_their_own_link_or_the_first() {
    let (first, owner) = (Node::large(1), Node::large(2));
    form(&[&first, &owner]);
    for node in [&first, &owner].repeat(10) {
        let mut client = node.connect();
        client.send("calls 0 20");
        for number in 0..20 {
            assert_eq!(owner.logged("called "), number.to_string());
            assert_eq!(client.text(), format!("{number} 2.0"));
        }
    }
}

#[test]
fn the_end_of_the_first_threads_link_ends_the_rpcs_of_the_others() {
    let (node, other) = (Node::large(1), Node::new(2));
    form(&[&other, &node]);
    let mut clients = Vec::from_iter((0..10).map(|_| node.connect()));
    for client in &mut clients {
        client.send("unanswered 0");
        node.logged("called");
    }

    // A node that is no member has no links, not even to itself.
    node.follow(&map(2, &[&other], &other));
    for client in &mut clients {
        // An RPC's own timeout would give the same answer, but later.
        client.0.get_ref().set_read_timeout(Some(TIMEOUT / 2)).unwrap();
        assert_eq!(client.text(), "0 Unknown");
    }
}

/// The former owner declines instead of forwarding, and the sender asks for the newer map.
#[test]
fn a_stale_map_is_refreshed_and_the_retries_keep_their_order() {
    let (first, next, former) = (Node::new(1), Node::new(2), Node::new(3));
    form(&[&first, &next, &former]);
    let newer = map(2, &[&first, &next, &former], &next);
    next.follow(&newer);
    former.follow(&newer);
    let (mut caller, mut joiner) = (first.connect(), first.connect());
    caller.send("calls 0 50");
    joiner.send("join 0");
    first.logged("refresh");
    first.follow(&newer);
    assert_eq!(joiner.text(), "on 2.0");
    // An RPC that was declined while a later one arrived must fail.
    let mut outcomes: Vec<_> = (0..50).map(|_| caller.text()).collect();
    outcomes.retain(|outcome| !outcome.ends_with(" NotDelivered"));
    let arrived: Vec<usize> = outcomes
        .iter()
        .map(|_| next.logged("called ").parse().unwrap())
        .collect();
    assert!(arrived.is_sorted() && arrived.last() == Some(&49), "{arrived:?}");
    assert!(!former.log.try_iter().any(|line| line.starts_with("called")));
    assert_eq!(former.link.metrics().calls + former.link.metrics().forwarded, 0);
}

#[test]
fn a_new_owner_that_has_not_read_the_map_is_told_to() {
    let (first, next, former) = (Node::new(1), Node::new(2), Node::new(3));
    form(&[&first, &next, &former]);
    let newer = map(2, &[&first, &next, &former], &next);
    first.follow(&newer);
    let mut client = first.connect();
    client.send("calls 0 1");
    next.logged("refresh");
    next.follow(&newer);
    assert_eq!(client.text(), "0 2.0");
}

#[test]
fn a_slot_that_arrives_here_during_the_retries_is_served_here() {
    let (first, former) = pair();
    let newer = map(2, &[&first, &former], &first);
    former.follow(&newer);
    let mut client = first.connect();
    client.send("join 1");
    first.logged("refresh");
    first.follow(&newer);
    assert_eq!(client.text(), "on 1.1");
}

#[test]
fn maps_that_point_at_each_other_cause_no_loop() {
    let (first, second) = pair();
    second.follow(&map(2, &[&first, &second], &first));
    let (mut caller, mut joiner) = (first.connect(), first.connect());
    joiner.send("join 0");
    assert_eq!(caller.ask("calls 0 1"), "0 NotDelivered");
    joiner.assert_told_to_retry();
    assert_eq!(second.link.metrics().calls + second.link.metrics().forwarded, 0);
}

#[test]
fn an_rpc_whose_link_ends_has_an_unknown_outcome() {
    let (first, owner) = pair();
    let mut client = first.connect();
    client.send("unanswered 0");
    owner.logged("called");
    drop(owner);
    assert_eq!(client.text(), "0 Unknown");
}

#[test]
fn the_program_calls_a_node_or_a_slots_owner() {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let (first, owner) = pair();
    for node in [&first, &owner] {
        let id = [node.id.0 as u8];
        node.link
            .serve(runtime.handle().clone(), move |request: Bytes| async move {
                assert!(!request.is_empty(), "the handler fails");
                [&id, &request[..]].concat().into()
            });
    }
    let call = |to, request: &[u8]| first.link.blocking_call(to, request.to_vec().into());
    assert_eq!(call(Destination::Node(first.id), b"x").unwrap(), b"\x01x"[..]);
    let large = vec![2; 2 << 20];
    let reply = runtime.block_on(first.link.call(slot(5), large[1..].to_vec().into()));
    assert_eq!(reply.unwrap(), large);
    assert_eq!(call(slot(5), b""), Err(RpcError::Unknown));
    assert_eq!(
        call(slot(5), &vec![0; CALL_BYTES_MAX + 1]),
        Err(RpcError::NotDelivered)
    );
    assert_eq!(
        call(Destination::Node(NodeId(9)), b"x"),
        Err(RpcError::NotDelivered)
    );
    let link = first.link.clone();
    drop(first);
    assert_eq!(
        link.blocking_call(slot(5), Bytes::new()),
        Err(RpcError::NotDelivered)
    );
}
