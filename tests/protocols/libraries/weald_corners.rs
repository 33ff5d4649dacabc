//! The cases of the Weald client that random steps do not reach: restores, crashes, limits and failing stores.

use super::weald::{QUIC, Team};
use super::*;
use drover_client::store::StoreError;
use drover_client::wire::id::{GroupId, Hash};
use drover_client::wire::weald::recon::Item;
use drover_client::{
    Client, Cursor, Error, Event, Identity, MemoryStore, SealedEnvelope, Status, Store, Subscription,
    Transport, retention,
};
use drover_test_support::wait::eventually;
use std::assert_matches;
use std::sync::Arc;

/// Subscribes and reads the backlog. Returns the subscription, and the numbers of the commits.
async fn catch_up(client: &Client, group: GroupId) -> Result<(Subscription, Vec<u64>), Error> {
    let mut events = client.subscribe(group, Cursor::Stored).await?;
    let mut commits = Vec::new();
    soon(async {
        loop {
            match events.next().await? {
                Event::CaughtUp => return Ok((events, commits)),
                Event::Handshake { seq, .. } => commits.push(seq),
                _ => {}
            }
        }
    })
    .await
}

#[tokio::test]
async fn a_restore_after_a_drop_gets_back_only_what_it_lost_and_its_other_commits_are_reported() {
    let mut team = Team::found(&[]).await;
    let group = team.group;
    let client = team.client(team.relay.endpoint(), Arc::new(MemoryStore::new()));
    team.write(40).await;
    team.commit("saved").await;
    catch_up(&client, group).await.unwrap();
    team.drop_all().await;
    team.relay.command(&["export", "backup.tar"]);

    team.write(30).await;
    for text in ["lost 1", "lost 2", "lost 3"] {
        team.commit(text).await;
    }
    catch_up(&client, group).await.unwrap();

    team.relay
        .command(&["import", "--replace-workspace", "relay.example", "backup.tar"]);
    team.connection = team.connect(&[]).await;
    team.write(5).await;

    // A commit that a member has put back is no reason for an alarm.
    team.commit("lost 1").await;
    client.dialer().network_changed();
    let (mut events, _) = catch_up(&client, group).await.unwrap();
    let held = team
        .connection
        .reconcile(group, &MemoryStore::new())
        .await
        .unwrap();
    assert_eq!(held.received, 1 + 30 + 5);

    team.commit("new").await;
    let end = eventually(async || events.next().await.err()).await;
    assert_matches!(end, Error::Protocol(_), "{end}");
    assert_eq!(catch_up(&client, group).await.unwrap().1, [2]);
}

#[tokio::test]
async fn a_new_client_asks_only_for_missing_commits_and_reports_a_shorter_log() {
    let mut team = Team::found(&QUIC).await;
    for n in 0..20 {
        team.commit(&format!("{n:20000}")).await;
    }
    let store = Arc::new(MemoryStore::new());
    let builder = Client::builder(team.quic(), team.founder.clone()).groups([team.group]);
    let builder = builder.store(store.clone()).transport(Transport::Quic);

    let client = builder.clone().start().unwrap();
    store.set_handshakes(team.group, 18).unwrap();
    assert_eq!(catch_up(&client, team.group).await.unwrap().1, [18, 19]);

    client.close().await;
    let sent_bytes = || {
        team.relay
            .metric("drover_quic_sent_bytes_total{profile=\"default\"}")
    };
    eventually(async || sent_bytes() > 40_000).await;
    assert!(sent_bytes() < 300_000);

    let client = builder.start().unwrap();
    store.set_handshakes(team.group, 25).unwrap();
    assert_matches!(catch_up(&client, team.group).await, Err(Error::Protocol(_)));
    assert_eq!(store.handshakes(team.group), 20);
}

#[tokio::test]
async fn dropped_subscriptions_do_not_use_up_the_groups_of_a_connection() {
    let team = Team::found(&[]).await;
    let client = team.client(team.relay.endpoint(), Arc::new(MemoryStore::new()));
    for _ in 0..2 {
        let groups = Vec::from_iter((0..130).map(|_| GroupId(Identity::generate().public().0)));
        team.connect(&groups).await;
        for group in groups {
            catch_up(&client, group).await.unwrap();
        }
    }
}

#[tokio::test]
async fn requests_that_were_cancelled_in_an_outage_leave_room_for_others() {
    let mut team = Team::found(&[]).await;
    team.relay.kill();
    let mut client = team.client(team.relay.endpoint(), Arc::new(MemoryStore::new()));
    for _ in 0..100 {
        let asked = timeout(
            Duration::from_millis(1),
            retention::position(&mut client, team.group),
        )
        .await;
        assert!(asked.is_err(), "{asked:?}");
    }
}

#[tokio::test]
async fn crashes_of_the_relay_do_not_move_a_client_off_quic() {
    let mut team = Team::found(&QUIC).await;
    let client = team.client(team.quic(), Arc::new(MemoryStore::new()));
    // On a busy machine, WebSocket can win the first race.
    eventually(async || {
        client.dialer().network_changed();
        client.reconcile(team.group).await.unwrap();
        client.dialer().transport() == Some(Transport::Quic)
    })
    .await;

    for _ in 0..2 {
        team.relay.kill_and_restart();
        soon(client.reconcile(team.group)).await.unwrap();
    }
    assert_eq!(client.dialer().transport(), Some(Transport::Quic));
}

/// An app's store that cannot write, and that may also panic when it reads.
struct BrokenStore {
    panics: bool,
}

impl Store for BrokenStore {
    fn items(&self, _: GroupId) -> Vec<Item> {
        Vec::new()
    }
    fn seq_of(&self, _: GroupId, _: &Hash) -> Option<u64> {
        assert!(!self.panics, "the database is locked");
        None
    }
    fn envelope(&self, _: GroupId, _: &Hash) -> Option<SealedEnvelope> {
        None
    }
    fn put(&self, _: SealedEnvelope) -> Result<(), StoreError> {
        Err(Arc::new(std::io::Error::other("the disk is full")))
    }
    fn handshakes(&self, _: GroupId) -> u64 {
        0
    }
    fn set_handshakes(&self, _: GroupId, _: u64) -> Result<(), StoreError> {
        Ok(())
    }
}

#[tokio::test]
async fn a_store_that_fails_or_panics_stops_the_client_and_its_subscriptions() {
    let mut team = Team::found(&[]).await;
    team.write(1).await;
    for panics in [false, true] {
        let client = team.client(team.relay.endpoint(), Arc::new(BrokenStore { panics }));
        assert_matches!(catch_up(&client, team.group).await, Err(Error::Stopped(Some(_))));
        eventually(async || matches!(client.status(), Status::Stopped(Some(_)))).await;
    }
}
