//! When something that workspaces share runs short, the one that holds most of it waits or loses first (docs/reference/limits.md).

use drover_engine::Config;
use drover_engine::weald::tenant::Request;
use drover_media::time::WallTime;
use drover_storage::RealmId;
use drover_test_host::weald::*;
use drover_wire::id::CallId;
use drover_wire::weald::error::Code;
use drover_wire::weald::recon;
use std::assert_matches;
use std::collections::BTreeSet;
use std::sync::mpsc;

/// One shard with a busy workspace, which has the groups 1 to 9, and a quiet one with group 90.
struct Neighbours {
    w: World,
    busy: Workspace,
    quiet: Workspace,
}

impl Neighbours {
    fn new(change: impl FnOnce(&mut Config)) -> Self {
        let mut w = World::with(config(|c| {
            c.send_bytes_per_minute = u64::MAX;
            c.group_ingress_bytes_per_minute = None;
            c.workspace_ingress_bytes_per_minute = None;
            c.group_backlog_bytes = None;
            change(c);
        }));
        let busy = w.found("ws:busy", &[], &Vec::from_iter((1..=9).map(group)));
        let quiet = w.found_by("ws:quiet", &Device::new(3), &Device::new(4), &[], &[group(90)]);
        Self { w, busy, quiet }
    }

    fn busy_device(&mut self) -> C {
        self.w.login(&self.busy.founder, &[group(1)])
    }

    fn quiet_device(&mut self) -> C {
        self.w.login(&self.quiet.founder, &[group(90)])
    }

    /// The refusals in a workspace's document, without the limits that have refused nothing.
    fn refusals(&mut self, realm: &str) -> Vec<(&'static str, u64)> {
        let (sender, receiver) = mpsc::channel();
        let reply = Box::new(move |answer| drop(sender.send(answer)));
        let (shard, message) = Request::Show(reply).into_message(RealmId(realm.into()), 1);
        self.w.post(shard, message);
        self.w.pump();

        let totals = receiver.try_recv().unwrap().unwrap().totals;
        totals.refusals().filter(|(_, count)| *count > 0).collect()
    }
}

fn ciphertext(number: usize, bytes: usize) -> Vec<u8> {
    let mut ciphertext = distinct(number);
    ciphertext.resize(bytes, 0);
    ciphertext
}

fn pushed(got: &[Got]) -> Vec<u64> {
    got.iter().filter_map(Got::push_seq).collect()
}

#[test]
fn a_neighbour_reads_its_history_ahead_of_a_crowd_which_still_gets_whole_batches() {
    let by_sub = (Kind::Read, sub(group(1), 0));
    let by_recon = (Kind::ReadSeqs, recon(group(1), &recon::opening(&[])));
    for (kind, request) in [by_sub, by_recon] {
        let mut n = Neighbours::new(|_| {});
        let crowd = Vec::from_iter((0..24).map(|_| n.busy_device()));
        let quiet = n.quiet_device();
        let w = &mut n.w;
        for number in 0..260 {
            w.push(crowd[0], send(group(1), &ciphertext(number, 3000)));
        }
        w.got(crowd[0]);
        w.stored(quiet, group(90), b"news");

        w.hold(kind);
        for &c in &crowd {
            w.say(c, request.clone());
        }
        let in_flight = w.waiting(kind);
        assert!((2..=16).contains(&in_flight), "{in_flight} pages");

        // The neighbour's read goes to the store at once, while the crowd's queue stands still.
        w.say(quiet, sub(group(90), 0));
        if kind == Kind::Read {
            assert_eq!(w.waiting(kind), in_flight + 1);
        }

        w.release(kind);
        assert_eq!(pushed(&w.got(quiet)), [1]);
        for &c in &crowd {
            // RECON sends in the order of the hashes.
            let seqs = pushed(&w.got(c));
            assert_eq!(
                (seqs.len(), BTreeSet::from_iter(&seqs).len()),
                (255, 255),
                "{kind:?}"
            );
            assert!(kind == Kind::ReadSeqs || seqs.into_iter().eq(1..=255));
        }
    }
}

#[test]
fn a_recon_round_in_pages_keeps_its_bound_and_skips_nothing() {
    let mut n = Neighbours::new(|_| {});
    let c = n.busy_device();
    for number in 0..40 {
        let bytes = if number % 2 == 0 { 100 } else { 500_000 };
        n.w.stored(c, group(1), &ciphertext(number, bytes));
    }

    // 10 MB need two rounds, and a third may confirm that nothing is left.
    let (pushed, rounds) = n.w.reconcile(c, group(1), &mut Vec::new());
    let mut seqs = Vec::from_iter(pushed.iter().map(|push| push.seq));
    seqs.sort_unstable();
    assert_eq!(seqs, Vec::from_iter(1..=40));
    assert!((2..=3).contains(&rounds), "{rounds} rounds");
}

#[test]
fn readers_that_leave_or_fail_free_their_share() {
    let mut n = Neighbours::new(|_| {});
    let crowd = Vec::from_iter((0..24).map(|_| n.busy_device()));
    let w = &mut n.w;
    w.stored(crowd[0], group(1), b"news");

    w.hold(Kind::Read);
    for &c in &crowd {
        w.say(c, sub(group(1), 0));
    }
    w.fail_one(Kind::Read, Fault::NotCommitted);
    let (last, others) = crowd.split_last().unwrap();
    for &c in others {
        w.hang_up(c);
    }

    w.release(Kind::Read);
    assert_eq!(pushed(&w.got(*last)), [1]);
}

#[test]
fn a_neighbours_recon_takes_every_other_step() {
    let mut n = Neighbours::new(|c| c.recon_piece_items = 8);
    let crowd = Vec::from_iter((0..20).map(|_| n.busy_device()));
    let quiet = n.quiet_device();
    let w = &mut n.w;
    w.fill(crowd[0], group(1), 200);
    w.fill(quiet, group(90), 1);

    for &c in &crowd {
        w.push(c, recon(group(1), &recon::opening(&[])));
    }
    w.push(quiet, recon(group(90), &recon::opening(&[])));
    for _ in 0..8 {
        w.turn();
    }
    assert_eq!(w.take_all(quiet).len(), 2, "its envelope and its answer");
    assert!(w.take_all(crowd[19]).is_empty());
}

#[test]
fn a_full_batch_refuses_the_workspace_that_has_filled_it() {
    let mut n = Neighbours::new(|_| {});
    let (busy, quiet) = (n.busy_device(), n.quiet_device());
    let w = &mut n.w;
    w.stored(busy, group(1), b"loads the index");
    w.stored(quiet, group(90), b"loads the index");

    w.hold(Kind::Append);
    w.say(busy, send(group(1), b"in flight"));
    for number in 0..66 {
        w.say(busy, send(group(1), &ciphertext(number, 1 << 20)));
    }
    w.say(quiet, send(group(90), b"one"));
    w.say(quiet, send(group(90), b"two"));
    w.release(Kind::Append);

    assert_matches!(w.got(quiet)[..], [Got::Ack(..), Got::Ack(..)]);
    let codes = Vec::from_iter(w.got(busy).iter().filter_map(Got::code));
    assert_eq!(codes, [Code::Backpressure; 2]);
    assert_eq!(n.refusals("ws:busy"), [("uncommitted_bytes", 2)]);
    assert_eq!(n.refusals("ws:quiet"), []);
}

#[test]
fn a_workspace_has_one_invite_code_hashed_at_a_time() {
    let mut n = Neighbours::new(|_| {});
    let (busy, quiet) = (n.busy_device(), n.quiet_device());
    let w = &mut n.w;
    let crowded = w.issue(busy, &n.busy, &record(&n.busy, 7, 1, &[group(1)]));
    let other = w.issue(quiet, &n.quiet, &record(&n.quiet, 8, 1, &[group(90)]));
    w.code_verdict = Some(true);
    let join = |w: &mut World, invite: &Minted, number: u8| {
        let c = w.open_on(0, &format!("source {number}"));
        w.say(
            c,
            reserve(invite, CODE, [number; 16], &Device::new(number.into())),
        );
        c
    };

    w.hold(Kind::Code);
    let crowd = Vec::from_iter((10..20).map(|number| join(w, &crowded, number)));
    let neighbour = join(w, &other, 20);
    assert_eq!(w.waiting(Kind::Code), 2);
    w.release_one(Kind::Code);
    w.release_one(Kind::Code);
    assert_matches!(w.got(neighbour)[..], [Got::Join(_)]);

    w.release(Kind::Code);
    let answers = Vec::from_iter(crowd.iter().map(|&c| only(w.got(c))));
    let refused = answers
        .iter()
        .filter(|got| got.code() == Some(Code::Backpressure));
    assert_eq!(refused.count(), 2);
    assert_eq!(n.refusals("ws:busy"), [("invite_codes", 2)]);
    assert_eq!(n.refusals("ws:quiet"), []);
}

#[test]
fn a_workspace_with_large_indexes_does_not_evict_its_neighbours() {
    let mut n = Neighbours::new(|c| c.index_bytes_max = 32 << 10);
    let (busy, quiet) = (n.busy_device(), n.quiet_device());
    let w = &mut n.w;
    w.fill(quiet, group(90), 10);
    for number in 1..=9 {
        w.advance(1);
        w.fill(busy, group(number), 500);
    }
    w.advance(30_000);

    let reads = w.store.calls(Kind::Index);
    w.stored(quiet, group(90), b"used longest ago");
    assert_eq!(w.store.calls(Kind::Index), reads);
    w.stored(busy, group(1), b"evicted instead");
    assert!(w.store.calls(Kind::Index) > reads);
}

#[test]
fn a_shard_uses_the_index_memory_of_idle_shards_until_they_need_it() {
    const SHARDS: usize = 4;
    const LIMIT_BYTES: usize = 64 << 10;
    let shard_of = |name: &str| drover_engine::core::shard_of(&RealmId(name.into()), SHARDS);
    assert_ne!(shard_of("ws:busy"), shard_of("ws:quiet"));

    let mut n = Neighbours::new(|c| {
        c.shards = SHARDS;
        c.all_index_bytes_max = Some(LIMIT_BYTES);
    });
    let (busy, quiet) = (n.busy_device(), n.quiet_device());
    let w = &mut n.w;
    for number in 1..=9 {
        w.advance(1);
        w.fill(busy, group(number), 500);
    }
    w.advance(30_000);
    let alone = w.directory.index_bytes();
    assert!((LIMIT_BYTES / 2..LIMIT_BYTES).contains(&alone), "{alone}");

    w.fill(quiet, group(90), 400);
    w.advance(15_000);
    w.advance(15_000);
    assert!(w.directory.index_bytes() <= LIMIT_BYTES);
    let reads = w.store.calls(Kind::Index);
    w.stored(quiet, group(90), b"within its shard's share");
    assert_eq!(w.store.calls(Kind::Index), reads);
}

#[test]
fn a_neighbours_index_is_read_ahead_of_a_crowds() {
    let mut n = Neighbours::new(|_| {});
    let groups = Vec::from_iter((100..150).map(group));
    let crowd = Vec::from_iter(groups.iter().map(|g| n.w.login(&n.busy.founder, &[group(1), *g])));
    let quiet = n.quiet_device();
    let w = &mut n.w;

    w.hold(Kind::Index);
    for (&c, &g) in crowd.iter().zip(&groups) {
        w.say(c, send(g, b"needs an index"));
    }
    assert_eq!(w.waiting(Kind::Index), 32);
    w.say(quiet, send(group(90), b"needs one too"));
    assert_eq!(w.waiting(Kind::Index), 33);

    // A read that fails frees its place like any other.
    w.fail_one(Kind::Index, Fault::NotCommitted);
    assert_eq!(w.waiting(Kind::Index), 33);
    w.release(Kind::Index);
    assert_matches!(w.got(quiet)[..], [Got::Ack(..)]);
    let acknowledged = crowd.iter().filter(|&&c| matches!(w.got(c)[..], [Got::Ack(..)]));
    assert_eq!(acknowledged.count(), 49);
}

#[test]
fn the_last_call_is_kept_for_a_workspace_that_has_none() {
    const OFFER: u8 = 1;
    let mut n = Neighbours::new(|c| c.max_concurrent_calls = Some(8));
    let crowd = Vec::from_iter((0..8).map(|_| n.busy_device()));
    let quiet = n.quiet_device();
    let w = &mut n.w;
    let offer = |number: u8, to| call(CallId([number; 16]), group(to), OFFER, b"");

    for (number, &c) in (0..7).zip(&crowd) {
        assert_eq!(w.ask(c, offer(number, 1)), []);
    }
    assert_eq!(w.ask1(crowd[7], offer(7, 1)), limited(Code::RateLimited, 5, 8));
    assert_eq!(w.ask(crowd[7], offer(0, 1)), [], "an open call can be joined");
    assert_eq!(w.ask(quiet, offer(8, 90)), []);

    // Calls that have gone idle hold no place.
    w.advance(drover_media::limits::IDLE_MS);
    assert_eq!(w.ask(crowd[7], offer(7, 1)), []);
    assert_eq!(w.ask(crowd[6], offer(9, 1)), []);
    assert_eq!(n.refusals("ws:busy"), [("calls", 1)]);
    assert_eq!(n.refusals("ws:quiet"), []);
}

#[test]
fn a_nearly_full_disk_refuses_the_workspace_that_stores_most() {
    let mut n = Neighbours::new(|_| {});
    let (busy, quiet) = (n.busy_device(), n.quiet_device());
    let w = &mut n.w;
    let first = w.stored(busy, group(1), &ciphertext(0, 1_000_000));

    w.directory.set_disk_room(Some(100_000), None);
    for write in [
        send(group(1), b"more"),
        handshake(group(1), b"more"),
        keys_publish(&[b"more"]),
    ] {
        assert_retry(&w.ask1(busy, write), Code::Backpressure);
    }
    assert_eq!(
        w.stored(busy, group(1), &ciphertext(0, 1_000_000)),
        first,
        "a duplicate takes no room"
    );
    w.stored(quiet, group(90), b"news");

    // The store is told how much space the refused writes need.
    let needed_bytes = w.directory.take_disk_refusal().unwrap();
    let room_bytes = needed_bytes - drover_storage::space::RESERVE_BYTES;
    assert!(room_bytes < 200_000);
    w.directory.set_disk_room(Some(room_bytes), None);
    w.stored(busy, group(1), b"more");
    assert_eq!(w.directory.take_disk_refusal(), None);
    assert_eq!(n.refusals("ws:busy"), [("disk_share", 3)]);
    assert_eq!(n.refusals("ws:quiet"), []);
}

#[test]
fn a_workspace_that_stores_most_of_a_disk_can_still_remove_a_device() {
    let mut n = Neighbours::new(|_| {});
    let busy = n.busy_device();
    let (w, stolen) = (&mut n.w, Device::new(77));
    let with_device = n.busy.adding(&[&stolen]).by(&n.busy.founder);
    w.accept(busy, &mut n.busy, with_device);
    w.stored(busy, group(1), &ciphertext(0, 1_000_000));

    w.directory.set_disk_room(Some(1_000), None);
    let without_device = n.busy.removing(&[&stolen]).by(&n.busy.founder);
    w.accept(busy, &mut n.busy, without_device);
    w.stored_handshake(busy, group(1), b"the new keys");
}

#[test]
fn a_workspace_without_neighbours_may_fill_the_disk() {
    let (mut w, _, c) = founded_with(&[]);
    w.stored(c, group(1), &ciphertext(0, 1_000_000));
    w.directory.set_disk_room(Some(1_000), None);
    w.stored(c, group(1), b"more");
}

#[test]
fn a_workspace_that_stores_most_of_a_disk_can_store_the_checkpoint_of_a_drop() {
    let mut n = Neighbours::new(|_| {});
    let busy = n.busy_device();
    let w = &mut n.w;
    let chain = w.begin_chain(busy, group(1), Device::new(50));
    let due_s = w.now.wall.as_ms() / 1000 + 8 * 86_400;
    w.ask1(busy, policy(&a_policy(group(1), 1, due_s, &[&n.busy.founder])));
    w.set_wall(WallTime::from_ms(due_s * 1000));
    w.stored(busy, group(1), &ciphertext(0, 1_000_000));
    w.directory.set_disk_room(Some(1_000), None);

    // The DROP names five snapshots of 1 MB, of which the allowance takes four in a minute.
    let snapshots = Vec::from_iter((1..=5).map(|number| ciphertext(number, 1_000_000)));
    let hashes = Vec::from_iter(snapshots.iter().map(|ct| envelope(group(1), ct).1));
    assert_retry(&w.ask1(busy, send(group(1), &snapshots[0])), Code::Backpressure);
    w.ask1(busy, drop_frame(&chain.drop(hashes[4], &hashes[..4])));
    for snapshot in &snapshots[..4] {
        w.stored(busy, group(1), snapshot);
    }
    assert_retry(&w.ask1(busy, send(group(1), &snapshots[4])), Code::Backpressure);
    w.advance(60_000);
    w.stored(busy, group(1), &snapshots[4]);
}

#[test]
fn a_workspace_cannot_fill_the_store_with_claims_of_groups() {
    let mut n = Neighbours::new(|_| {});
    let w = &mut n.w;
    w.hold(Kind::Claim);
    let mut claim = |device: &Device, groups: &[_]| {
        let c = w.open();
        w.auth(c, device, groups)
    };

    for _ in 0..512 {
        assert_eq!(claim(&n.busy.founder, &[group(1), group(100)]), []);
    }
    assert_retry(
        &only(claim(&n.busy.founder, &[group(1), group(100)])),
        Code::Backpressure,
    );
    assert_eq!(claim(&n.quiet.founder, &[group(90), group(91)]), []);

    n.w.release(Kind::Claim);
    assert_eq!(n.refusals("ws:busy"), [("store_requests", 1)]);
    assert_eq!(n.refusals("ws:quiet"), []);
}

#[test]
fn a_workspace_with_a_long_queue_of_reads_gets_no_new_connections() {
    let mut n = Neighbours::new(|_| {});
    let groups = Vec::from_iter((100..4300).map(group));
    let w = &mut n.w;
    w.hold(Kind::Index);

    // Each client asks for another index, gives up, and leaves its read behind.
    let mut answer = Vec::new();
    for &g in &groups {
        let c = w.open();
        answer = w.auth(c, &n.busy.founder, &[group(1), g]);
        if !w.is_open(c) {
            break;
        }
        w.say(c, send(g, b"needs an index"));
        w.hang_up(c);
        w.retire_connections();
    }
    assert_retry(&only(answer), Code::Backpressure);
    n.quiet_device();

    n.w.release(Kind::Index);
    n.busy_device();
    assert_eq!(n.refusals("ws:busy"), [("store_requests", 1)]);
}
