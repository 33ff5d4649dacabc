//! A former owner at its worst moment: clients stay on it while another node serves their realm.

use crate::clients::{self, Home, Team, blob_number, oldest_blob, push_to_all};
use crate::nodes::{Cluster, Node, faketime};
use crate::{soon, until};
use drover_client::skald::Event;
use drover_client::trueseal::Keypair;
use drover_client::{Connection, Incoming};
use drover_test_support::login;
use drover_wire::weald::frame::{Frame, Wake};
use std::time::{Duration, Instant};

/// The frames up to the answer to a query sent now, an error, or the end of the connection.
async fn last_frames(connection: &mut Connection) -> Vec<Incoming> {
    _ = connection.send(&Frame::Wake(Wake::Query)).await;
    let mut frames = Vec::new();
    while let Ok(incoming) = soon(connection.recv()).await
        && !matches!(incoming.frame(), Ok(Frame::Wake(_) | Frame::Error { .. }))
    {
        frames.push(incoming);
    }
    frames
}

/// Pauses the owner with a SEND in its socket, writes through its successor, and resumes it.
async fn send_to_a_paused_owner(cluster: &mut Cluster, before_resuming: impl FnOnce(&Node, Duration)) {
    let mut team = Team::found(cluster.any()).await;
    let (old, removed) = (cluster.owner(&team.name), team.members[0].clone());
    let mut stale = team.session(&cluster[old].target, &team.founder).await;
    let first = stale.send_envelope(&team.envelope(1)).await.unwrap().seq;
    let mut challenged = Connection::open(&cluster[old].target.endpoint()).await.unwrap();
    challenged
        .send_bytes(login::connect(&team.groups).into())
        .await
        .unwrap();
    challenged.recv().await.unwrap(); // CONNECT_ACK
    let auth = login::auth(&removed, &challenged.recv().await.unwrap().0);

    cluster[old].pause();
    let paused = Instant::now();
    stale
        .send(&Frame::Send {
            envelope: &team.envelope(2).encode(),
        })
        .await
        .unwrap();
    let successor = cluster.any().target.clone();
    let second = team.put(&successor, 3).await;
    team.remove(&successor, &removed).await;
    challenged.send_bytes(auth.into()).await.unwrap();
    before_resuming(&cluster[old], paused.elapsed());
    cluster[old].resume();

    let mut expected = vec![(first, 1), (second, 3)];
    for incoming in last_frames(&mut stale).await {
        if let Ok(Frame::SendAck { seq, .. }) = incoming.frame() {
            expected.push((seq, 2));
        }
    }
    let [log, _] = team.log(&successor, team.groups[0]).await;
    assert!(
        expected.iter().all(|(seq, id)| log.get(seq) == Some(id)),
        "{expected:?} in {log:?}"
    );
    // A node whose clocks stood still may serve from memory until its next beat, but it writes nothing.
    if cluster[old].has_true_clocks() {
        assert_eq!(last_frames(&mut challenged).await, []);
    }
    cluster[old].await_ready();
    assert_eq!(team.put(&cluster[old].target, 3).await, second);
}

/// The generous deadline keeps a connection open that waits with its AUTH for the whole takeover.
const SLOW_LOGINS: [(&str, &str); 1] = [("WEALD_RELAY_HANDSHAKE_TIMEOUT_MS", "120000")];

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs DROVER_TEST_CQL"]
async fn an_owner_that_was_paused_or_is_cut_off_serves_nothing_from_memory() {
    let mut cluster = Cluster::of_three(&SLOW_LOGINS).await;
    send_to_a_paused_owner(&mut cluster, |_, _| ()).await;
    cluster.await_even_shares();

    let mut team = Team::found(cluster.any()).await;
    let (old, removed) = (cluster.owner(&team.name), team.members[0].clone());
    let at = cluster[old].target.clone();
    let (mut speaker, mut listener) = (
        team.session(&at, &team.founder).await,
        team.session(&at, &removed).await,
    );
    listener.subscribe(team.groups[0], 0).await.unwrap();
    // Enough namespaces for the node to own one.
    let mut homes = Vec::new();
    for _ in 0..12 {
        let home = Home::found(&at, &at).await;
        homes.push((home.agent(&at).await, home.login(&at).await.unwrap(), home));
    }

    cluster[old].cut();
    until("the node is removed", || cluster.members().len() == 2);
    let successor = cluster.any().target.clone();
    team.remove(&successor, &removed).await;
    for (_, _, home) in &homes {
        assert_eq!(home.agent(&successor).await.authorize(&[]).await.unwrap(), 0);
    }
    let live = Frame::Live {
        group: team.groups[0],
        epoch: 1,
        ct: b"secret",
    };
    _ = speaker.send(&live).await;
    last_frames(&mut speaker).await;
    assert_eq!(last_frames(&mut listener).await, []);
    assert!(team.connect(&at, &removed).await.is_err());
    for (agent, _, home) in &mut homes {
        _ = agent.send(&home.message(1, true)).await;
        assert!(home.login(&at).await.is_err());
    }
    // Once it learns that it was fenced, it closes its clients.
    cluster[old].database.heal();
    for (_, phone, _) in &mut homes {
        while let Ok(event) = soon(phone.next()).await {
            assert!(!matches!(event, Event::Message(_)));
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs DROVER_TEST_CQL, libfaketime"]
async fn an_owner_whose_clocks_stood_still_acknowledges_nothing_that_is_lost() {
    let mut cluster = Cluster::new(&SLOW_LOGINS).await;
    let library = faketime();
    for _ in 0..2 {
        cluster.add(&[]).fake_clocks(&library, false).start();
    }
    cluster.await_even_shares();
    send_to_a_paused_owner(&mut cluster, |node, pause| node.set_clock(-pause.as_secs_f64())).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs DROVER_TEST_CQL, libfaketime"]
async fn deletions_hold_although_wall_clocks_differ_and_jump() {
    let mut cluster = Cluster::new(&[]).await;
    let library = faketime();
    let devices = [(); 8].map(|()| Keypair::generate());
    cluster.add(&[]).fake_clocks(&library, true).start();
    cluster[0].set_clock(3600.0);
    push_to_all(&cluster[0].target, &devices, 1).await;
    cluster[0].set_clock(0.0);
    push_to_all(&cluster[0].target, &devices, 2).await;
    cluster.add(&[]).fake_clocks(&library, true).set_clock(-3600.0);
    cluster[1].start();
    cluster[0].kill();

    let mut sessions = Vec::new();
    for device in &devices {
        let (blob, mut session) = oldest_blob(&cluster[1].target, device).await;
        assert_eq!(blob_number(&blob), 1);
        session.ack(blob.id).await.unwrap();
        sessions.push(session);
    }
    until("the blobs are deleted", || {
        cluster.total("drover_trueseal_blobs_acknowledged_total") == 8
    });
    cluster.restart();
    for device in &devices {
        assert_eq!(blob_number(&oldest_blob(&cluster[1].target, device).await.0), 2);
    }
}

/// One thread of a node, stopped as by a debugger until this is dropped.
struct Stopped(libc::pid_t);

#[expect(unsafe_code, reason = "only ptrace can stop a single thread")]
impl Stopped {
    fn thread(node: &Node, name: &str) -> Option<Self> {
        let mut threads = std::fs::read_dir(format!("/proc/{}/task", node.pid().as_raw_nonzero()))
            .unwrap()
            .flatten();
        let is_named =
            |path: std::path::PathBuf| std::fs::read_to_string(path).is_ok_and(|comm| comm.trim() == name);
        let thread = threads
            .find(|thread| is_named(thread.path().join("comm")))
            .unwrap();
        let id: libc::pid_t = thread.file_name().to_str()?.parse().ok()?;
        // SAFETY: these calls take no memory, and the thread belongs to our child.
        let is_stopped = unsafe {
            libc::ptrace(libc::PTRACE_SEIZE, id, 0usize, 0usize) == 0
                && libc::ptrace(libc::PTRACE_INTERRUPT, id, 0usize, 0usize) == 0
                && libc::waitpid(id, std::ptr::null_mut(), libc::__WALL) == id
        };
        is_stopped.then(|| Self(id))
    }
}

#[expect(unsafe_code, reason = "only ptrace can stop a single thread")]
impl Drop for Stopped {
    fn drop(&mut self) {
        // SAFETY: as above.
        unsafe { libc::ptrace(libc::PTRACE_DETACH, self.0, 0usize, 0usize) };
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs DROVER_TEST_CQL, ptrace"]
async fn a_node_with_a_hanging_shard_is_replaced_and_joins_again() {
    let mut cluster = Cluster::new(&[]).await;
    cluster.add(&[]).start();
    cluster.add(&[]).start();
    cluster.await_even_shares();
    let team = Team::found(cluster.any()).await;
    let old = cluster.owner(&team.name);
    let seq = team.put(&cluster[old].target, 1).await;
    let shard = Stopped::thread(&cluster[old], "drover-shard-1").expect("ptrace is allowed");
    cluster[old].withdraw();
    until("the node is removed", || cluster.members().len() == 1);
    assert_eq!(team.put(&cluster.any().target, 1).await, seq);
    drop(shard);
    cluster[old].await_ready();
    let mut connection = team.session(&cluster[old].target, &team.founder).await;
    clients::pending(&mut connection).await.unwrap();
}
