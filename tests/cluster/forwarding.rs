//! Clients of one realm on different nodes, without faults.

use crate::clients::{self, Home, Target, Team, blob_number, new_group, number, oldest_blob, pushed};
use crate::load::Load;
use crate::nodes::{Cluster, Node, private_file};
use crate::{WAIT, soon};
use drover_client::invites::{InviteDraft, create_invite};
use drover_client::joining::{SealedBundle, invite_record};
use drover_client::skald::{self, Event, Pipe};
use drover_client::trueseal::Keypair;
use drover_client::{Call, CallEvent, Connection, Hello, Identity, InviteLink, Reservation, access, call};
use drover_test_support::proxy::Proxy;
use drover_test_support::relay::free_address;
use drover_wire::id::{CallId, Token};
use drover_wire::weald::error::Code;
use drover_wire::weald::frame::Frame;
use futures_util::future::join_all;
use serde_json::{Value, json};
use std::assert_matches;
use std::net::Ipv4Addr;

/// One cluster serves all these checks, because a keyspace is slow to create.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs DROVER_TEST_CQL"]
async fn clients_on_three_nodes_see_one_relay() {
    let cluster = Cluster::of_three(&[]).await;
    let nodes = [0, 1, 2].map(|node| cluster[node].target.clone());
    let mut team = Team::found(cluster.any()).await;
    everybody_gets_every_envelope_in_one_order(&nodes, &team).await;
    racing_handshakes_ascend_on_every_node(&nodes, &team).await;
    live_call_and_media_frames_reach_everybody(&nodes, &team).await;
    a_new_group_is_known_everywhere_at_once(&nodes, &team).await;
    wrong_invite_codes_count_against_their_source_everywhere(&nodes, &team).await;
    a_removed_device_is_closed_and_refused_everywhere(&nodes, &mut team).await;
    every_node_shows_the_failures_of_those_two_checks(&cluster, &team);
    a_founder_may_change_nodes(&cluster).await;
    skald_members_meet_across_nodes(&nodes).await;
    one_session_pushes_to_inboxes_on_all_nodes(&nodes).await;
    assert!(cluster.total("drover_cluster_connections_forwarded_total") > 0);
    the_manual_lists_the_metrics_of_a_node(&cluster[0]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs DROVER_TEST_CQL"]
async fn a_forwarding_node_keeps_its_last_connections_for_other_workspaces() {
    let cluster = Cluster::of_three(&[("WEALD_RELAY_MAX_CONNECTIONS", "16")]).await;
    let busy = Team::found(cluster.any()).await;
    let quiet = Team::found(cluster.any()).await;
    let node = &cluster[(cluster.owner(&busy.name) + 1) % 3];
    WAIT.until(|| {
        (node.metric("weald_relay_sockets") == 0)
            .then_some(())
            .ok_or("connections are open")
    });

    let mut open = Vec::new();
    for _ in 0..14 {
        open.push(busy.session(&node.target, &busy.founder).await);
    }
    let error = busy.connect(&node.target, &busy.founder).await.err().unwrap();
    assert_eq!(
        error.refusal().map(|refusal| refusal.code),
        Some(Code::RateLimited)
    );
    quiet.session(&node.target, &quiet.founder).await;

    WAIT.until(|| {
        let (_, body) = node
            .operator("GET", &format!("/workspaces/{}", busy.name), "")
            .unwrap();
        let document: Value = body.parse().unwrap();
        (document["refusals"]["connection_share"] == 1)
            .then_some(())
            .ok_or(body)
    });
}

fn the_manual_lists_the_metrics_of_a_node(node: &Node) {
    let (_, page) = node.operator("GET", "/metrics", "").unwrap();
    let families = |mark| {
        page.lines()
            .filter_map(move |line| line.strip_prefix(mark)?.split_once(' '))
    };
    let rows = families("# HELP drover_")
        .zip(families("# TYPE drover_"))
        .filter(|((name, _), _)| name.starts_with("cluster_") || name.starts_with("database_"))
        .map(|((name, help), (_, kind))| format!("| `drover_{name}` | {kind} | {help} |\n"));
    let mut rows = Vec::from_iter(rows);
    rows.sort();
    let table = format!("| --- |\n{}\n", rows.concat());
    assert!(
        include_str!("../../docs/reference/monitoring.md").contains(&table),
        "docs/reference/monitoring.md lacks:\n{table}"
    );
}

async fn racing_handshakes_ascend_on_every_node(nodes: &[Target; 3], team: &Team) {
    let group = new_group();
    let hello = Hello::groups([team.groups[0], group]);
    let mut members = Vec::new();
    for at in nodes {
        let connect = async || Ok(Connection::connect(&at.endpoint(), &team.founder, &hello).await?);
        members.push(clients::served(connect).await);
    }
    drover_test_support::handshakes::assert_a_race_keeps_the_order(&mut members, group).await;
}

async fn everybody_gets_every_envelope_in_one_order(nodes: &[Target; 3], team: &Team) {
    let mut readers = Vec::new();
    for at in nodes {
        let mut reader = team.session(at, &team.founder).await;
        reader.subscribe(team.groups[0], 0).await.unwrap();
        readers.push(reader);
    }
    let writers = nodes
        .iter()
        .zip(&team.members)
        .zip(0..)
        .map(async |((at, device), writer)| {
            let (mut connection, mut acknowledged) = (team.session(at, device).await, Vec::new());
            for id in 20 * writer..20 * (writer + 1) {
                acknowledged.push((
                    connection.send_envelope(&team.envelope(id)).await.unwrap().seq,
                    id,
                ));
            }
            acknowledged
        });
    let mut log = join_all(writers).await.concat();
    log.sort_unstable();
    for (reader, at) in readers.iter_mut().zip(nodes) {
        for expected in &log {
            assert_eq!(pushed(&soon(reader.recv()).await.unwrap()), Some(*expected));
        }
        assert_eq!(
            team.put(at, log[0].1).await,
            log[0].0,
            "a duplicate keeps its number"
        );
    }
}

async fn live_call_and_media_frames_reach_everybody(nodes: &[Target; 3], team: &Team) {
    let (group, id) = (team.groups[1], CallId([1; 16]));
    let (mut listeners, mut calls) = (Vec::new(), Vec::new());
    for at in nodes {
        let mut listener = team.session(at, &team.founder).await;
        listener.subscribe(group, 0).await.unwrap();
        listeners.push(listener);
    }
    for ((at, device), kind) in nodes
        .iter()
        .zip(&team.members)
        .zip([call::OFFER, call::ANSWER, call::ANSWER])
    {
        let mut connection = team.session(at, device).await;
        connection
            .send(&Frame::Live {
                group,
                epoch: 1,
                ct: b"typing",
            })
            .await
            .unwrap();
        calls.push(
            Call::join(connection, id, group, 1, kind, b"sealed")
                .await
                .unwrap(),
        );
        for listener in &mut listeners {
            let (live, signal) = (
                soon(listener.recv()).await.unwrap(),
                soon(listener.recv()).await.unwrap(),
            );
            assert_matches!(live.frame(), Ok(Frame::Live { ct: b"typing", .. }));
            assert_matches!(signal.frame(), Ok(Frame::Call { kind: heard, .. }) if heard == kind);
        }
    }
    for (from, (seq, bytes)) in (0..3).flat_map(|from| [(from, (0, 80)), (from, (1, 1500))]) {
        let (stream, ct) = ([0, 0, 0, 1], vec![from as u8; bytes]);
        calls[from].send(stream, seq, &ct).await.unwrap();
        for to in (0..3).filter(|to| *to != from) {
            let expected = CallEvent::Media {
                stream,
                seq,
                ct: ct.clone().into(),
            };
            assert_eq!(soon(calls[to].next()).await.unwrap(), expected);
        }
    }
}

/// Each node is asked before the group exists, so a remembered miss would show.
async fn a_new_group_is_known_everywhere_at_once(nodes: &[Target; 3], team: &Team) {
    let group = new_group();
    let connect = async |at: &Target, hello| Connection::connect(&at.endpoint(), &team.founder, &hello).await;
    for at in nodes {
        let refused = connect(at, Hello::groups([group])).await.err().unwrap();
        assert_eq!(refused.code(), Some(Code::GroupUnknown));
    }
    connect(&nodes[0], Hello::groups([team.groups[0], group]))
        .await
        .unwrap();
    for at in nodes {
        connect(at, Hello::groups([group])).await.unwrap();
    }
}

async fn reserve(at: std::net::SocketAddr, token: Token, code: &str, device: &Identity) -> bool {
    let mut connection = Connection::open(&clients::endpoint(at)).await.unwrap();
    Reservation::reserve(&mut connection, token, code, device)
        .await
        .is_ok()
}

async fn wrong_invite_codes_count_against_their_source_everywhere(nodes: &[Target; 3], team: &Team) {
    let root = team.groups[0];
    let draft = InviteDraft {
        root,
        seats: 6,
        life_ms: 3_600_000,
        capabilities: vec!["chat.read".into()],
        update_pub: [7; 32],
        bundles: vec![SealedBundle {
            group: root,
            epoch: 1,
            ct: vec![7; 96].into(),
        }],
    };
    let mut founder = team.session(&nodes[0], &team.founder).await;
    let invite = create_invite(&mut founder, &team.founder, &draft).await.unwrap();
    for at in nodes {
        let mut connection = Connection::open(&at.endpoint()).await.unwrap();
        assert!(
            invite_record(&mut connection, invite.token)
                .await
                .unwrap()
                .is_some()
        );
    }
    let guesser = nodes
        .each_ref()
        .map(|at| Proxy::start_from(Ipv4Addr::new(127, 0, 0, 2), at.public));
    for way in guesser.iter().cycle().take(5) {
        assert!(!reserve(way.address, invite.token, "2222-2222-2222", &Identity::generate()).await);
    }
    for (way, at) in guesser.iter().zip(nodes) {
        assert!(!reserve(way.address, invite.token, &invite.code, &Identity::generate()).await);
        assert!(reserve(at.public, invite.token, &invite.code, &Identity::generate()).await);
    }
}

async fn a_removed_device_is_closed_and_refused_everywhere(nodes: &[Target; 3], team: &mut Team) {
    let device = team.members[0].clone();
    let connections = join_all(nodes.iter().map(|at| team.session(at, &device))).await;
    team.remove(&nodes[0], &device).await;
    for (mut connection, at) in connections.into_iter().zip(nodes) {
        while soon(connection.recv()).await.is_ok() {}
        let refused = team.connect(at, &device).await.err().unwrap();
        assert_eq!(refused.code(), Some(Code::WriterNotInAccessSet));
    }
}

/// A cause is counted once, whichever node has accepted the client.
fn every_node_shows_the_failures_of_those_two_checks(cluster: &Cluster, team: &Team) {
    for node in 0..3 {
        let get = |path: &str| -> Value {
            cluster[node]
                .operator("GET", path, "")
                .unwrap()
                .1
                .parse()
                .unwrap()
        };

        WAIT.until(|| {
            let failures = get(&format!("/workspaces/{}", team.name))["failures"].take();
            let is_complete = failures["joins"] == json!({ "wrong_code": 5, "too_many_wrong_codes": 3 })
                && failures["logins"] == json!({ "device_removed": 3 });
            is_complete.then_some(()).ok_or(failures)
        });

        let all = get("/failures");
        let mut causes = all["causes"].as_array().unwrap().iter();
        let wrong_code = causes.find(|cause| cause["cause"] == "wrong_code").unwrap();
        assert_eq!(wrong_code["count"], 5, "{all}");
    }
}

/// The workspace is created on one node, its seat is reserved on the next, and the founder logs in on the third.
async fn a_founder_may_change_nodes(cluster: &Cluster) {
    for turn in 0..3 {
        let [first, second, third] = [0, 1, 2].map(|n| &cluster[(turn + n) % 3]);
        let ((_, banner), founder) = (clients::create_workspace(first).await, Identity::generate());
        let link: InviteLink = banner.link.parse().unwrap();
        assert!(reserve(second.target.public, link.token, &banner.code, &founder).await);
        let hello = Hello::groups([new_group()]);
        let mut connection = Connection::connect(&third.target.endpoint(), &founder, &hello)
            .await
            .unwrap();
        assert!(
            access::access_state(&mut connection)
                .await
                .unwrap()
                .head
                .is_none()
        );
    }
}

/// Pairing, presence, both kinds of message in one order, a pipe, and a removal.
async fn skald_members_meet_across_nodes([first, second, third]: &[Target; 3]) {
    let home = Home::found(first, second).await;
    let (mut agent, mut phone) = (home.agent(first).await, home.login(third).await.unwrap());
    while soon(agent.next()).await.unwrap() != Event::Online(home.phone.public()) {}
    for id in 0..20 {
        agent.send(&home.message(id, id % 3 == 0)).await.unwrap();
    }
    let mut ids = Vec::new();
    while ids.len() < 20 {
        if let Event::Message(message) = soon(phone.next()).await.unwrap() {
            ids.push(number(&message.ciphertext));
        }
    }
    assert_eq!(ids, Vec::from_iter(0..20));

    let open = async |at: &Target, own, peer: &skald::Keys| {
        Pipe::open(&at.endpoint(), own, home.id(), &peer.public(), [5; 32])
            .await
            .unwrap()
    };
    let mut near = open(first, &home.agent, &home.phone).await;
    let mut far = open(second, &home.phone, &home.agent).await;
    let data = Vec::from_iter((0..500_000u32).map(|n| (n % 251) as u8));
    for _ in 0..2 {
        let (sent, received) = soon(async { tokio::join!(near.send(data.clone()), far.receive()) }).await;
        assert!(sent.is_ok() && received.unwrap() == data);
        std::mem::swap(&mut near, &mut far);
    }

    assert_eq!(agent.authorize(&[]).await.unwrap(), 0);
    while soon(phone.next()).await.is_ok() {}
    assert!(soon(far.receive()).await.is_err());
    for at in [first, second, third] {
        assert!(matches!(home.login(at).await, Err(skald::Error::Refused(code)) if code == "unauthorized"));
    }
}

async fn one_session_pushes_to_inboxes_on_all_nodes(nodes: &[Target; 3]) {
    let devices = [(); 20].map(|()| Keypair::generate());
    for id in [1, 2] {
        clients::push_to_all(&nodes[0], &devices, id).await;
    }
    for (device, at) in devices.iter().zip(nodes.iter().cycle()) {
        let (first, mut session) = oldest_blob(at, device).await;
        let second = soon(session.next()).await.unwrap();
        assert!((blob_number(&first), blob_number(&second)) == (1, 2) && first.id.0 < second.id.0);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs DROVER_TEST_CQL"]
async fn a_node_of_weight_zero_serves_every_protocol_and_front_end() {
    // The conformance suite expects the default budgets.
    let mut cluster = Cluster::new(&[("WEALD_RELAY_SEND_FRAMES_PER_MINUTE", "")]).await;
    let made = rcgen::generate_simple_self_signed(["127.0.0.1".into()]).unwrap();
    let certificate = private_file(cluster.folder.path(), "cert.pem", made.cert.pem());
    let key = private_file(cluster.folder.path(), "key.pem", made.signing_key.serialize_pem());
    let plain = free_address();
    cluster.add(&[]).start();
    cluster[0].withdraw();
    cluster
        .add(&[
            ("DROVER_NODE_WEIGHT", "0"),
            ("WEALD_RELAY_TLS", "file"),
            ("DROVER_TLS_CERT_FILE", &certificate),
            ("DROVER_TLS_KEY_FILE", &key),
            ("DROVER_QUIC", "on"),
            ("DROVER_PLAIN_LISTEN", &plain),
        ])
        .start();
    let public = cluster[1].target.public;
    for url in [
        format!("quic://{public}"),
        format!("wss://{public}"),
        format!("ws://{plain}"),
    ] {
        let (_, banner) = clients::create_workspace(&cluster[1]).await;
        let trust = if url.starts_with("ws:") {
            vec![]
        } else {
            vec!["--ca", &certificate]
        };
        let rules = [
            "--only=websocket",
            "--only=bye",
            "--only=sub",
            "--only=access.admits",
            "--only=media",
        ];
        let arguments = [
            &["conform", &url, "--invite", &banner.link, &banner.code][..],
            &trust,
            &rules,
        ];
        let done = cluster[1].run(&arguments.concat());
        let printed = String::from_utf8_lossy(&[done.stdout, done.stderr].concat()).into_owned();
        assert!(
            done.status.success() && printed.contains(" 0 failed"),
            "{url}: {printed}"
        );
    }
    cluster[1].stop();
    cluster.add(&[("DROVER_NODE_WEIGHT", "0")]).start();
    let load = Load::start(&cluster).await;
    assert_eq!(cluster.members()[&cluster[2].address]["slots"], 0);
    load.finish(&mut cluster).await;
}
