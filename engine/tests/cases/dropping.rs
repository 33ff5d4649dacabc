//! DROP: refusals, anchors, the log quota and concurrent traffic (docs/protocol/retention.md).

use drover_engine::core::effects::{CloseHow, CloseReason};
use drover_engine::core::{Answer as StoreAnswer, Request as StoreRequest};
use drover_storage::stream::{self, Stream};
use drover_test_features::runs::usual_or_long;
use drover_test_host::weald::*;
use drover_wire::id::{GroupId, Hash, Signature};
use drover_wire::weald::drop::{Request, Response, Verdict};
use drover_wire::weald::error::Code;
use drover_wire::weald::frame::Frame;
use drover_wire::weald::recon;

/// Enough envelopes for a deletion of more than two parts.
const MANY: usize = 5_000;

fn key(n: u64) -> Device {
    Device::new(800 + n)
}

fn hash_of(g: GroupId, ct: &[u8]) -> Hash {
    envelope(g, ct).1
}

/// A workspace with two authorizers, a chain in group 1 and optionally a policy that is due.
struct Scene {
    world: World,
    workspace: Workspace,
    second: Device,
    admin: C,
    chain: Chain,
}

impl Scene {
    fn new() -> Self {
        Self::with(World::new())
    }

    fn with(world: World) -> Self {
        let mut scene = Self::without_policy(world);
        scene.policy(1, 0);
        scene
    }

    fn without_policy(mut world: World) -> Self {
        let second = Device::new(6);
        world.found_by("ws:two", &Device::new(3), &Device::new(4), &[], &[group(9)]);
        let mut workspace = world.found("ws:one", &[&second, &Device::new(5)], &[group(1), group(2)]);
        let admin = world.login(&workspace.founder.clone(), &[group(1)]);
        let set = workspace
            .next()
            .with(|set| set.authorizers.push(second.public()))
            .by(&workspace.founder);
        world.accept(admin, &mut workspace, set);
        let chain = world.begin_chain(admin, group(1), key(1));
        Self {
            world,
            workspace,
            second,
            admin,
            chain,
        }
    }

    /// A policy of both authorizers.
    #[track_caller]
    fn policy(&mut self, version: u64, not_before_s: u64) {
        let by = [&self.workspace.founder, &self.second];
        let p = a_policy(group(1), version, not_before_s, &by);
        assert_eq!(self.world.ask1(self.admin, policy(&p)), acked(p.digest()));
    }

    #[track_caller]
    fn destruction(&mut self, g: GroupId, kind: &[u8], target: Hash, not_before_s: u64) {
        let by = [&self.workspace.founder, &self.second];
        let d = a_destruction(g, kind, target, not_before_s, &by);
        assert_eq!(self.world.ask1(self.admin, destruction(&d)), acked(d.digest()));
    }

    /// Stores envelopes 1 to 14: ten old ones of 10 to 19 bytes with a snapshot among them (number 6), a checkpoint
    /// (number 12), and two newer ones.
    fn fill(&mut self) {
        for n in 0..10_u8 {
            if n == 5 {
                self.world.stored(self.admin, group(1), b"snapshot");
            }
            self.world
                .stored(self.admin, group(1), &vec![n; 10 + usize::from(n)]);
        }
        for ct in ["checkpoint", "newer", "newest"] {
            self.world.stored(self.admin, group(1), ct.as_bytes());
        }
    }

    fn below_checkpoint(&self) -> Request {
        self.chain.drop(
            hash_of(group(1), b"checkpoint"),
            &[hash_of(group(1), b"snapshot")],
        )
    }

    #[track_caller]
    fn drop(&mut self, request: &Request) -> Got {
        self.world.ask1(self.admin, drop_frame(request))
    }

    /// The numbers and contents of the envelopes that a new device gets when it reconciles group 1.
    fn held(&mut self) -> Vec<(u64, Vec<u8>)> {
        let c = self.world.login(&Device::new(5), &[group(1)]);
        let (pushed, _) = self.world.reconcile(c, group(1), &mut Vec::new());
        self.world.hang_up(c);
        let mut held: Vec<_> = pushed.into_iter().map(|p| (p.seq, p.ct)).collect();
        held.sort();
        held
    }

    fn seqs(&mut self) -> Vec<u64> {
        self.held().into_iter().map(|(seq, _)| seq).collect()
    }

    /// Sends the DROP below the checkpoint, without consuming its answer.
    fn begin_drop(&mut self, c: C) {
        let message = drop_frame(&self.below_checkpoint());
        self.world.say(c, message);
    }

    /// What the store counts for the workspace, and what its streams add up to.
    fn usage(&self) -> (u64, u64) {
        let StoreAnswer::Usage(Ok(usage)) = self
            .world
            .store
            .run(StoreRequest::Usage(self.workspace.minted.realm.clone()))
        else {
            panic!()
        };
        let mut sum = 0;
        for g in [group(1), group(2)] {
            for kind in [stream::Kind::ENVELOPES, stream::Kind::HANDSHAKES] {
                let stream = Stream { kind, key: g.0 };
                let StoreAnswer::Index(Ok(entries)) = self.world.store.run(StoreRequest::Index {
                    stream,
                    from: 0,
                    max: usize::MAX,
                }) else {
                    panic!()
                };
                sum += entries.iter().map(|e| u64::from(e.budget_bytes)).sum::<u64>();
            }
        }
        (usage, sum)
    }

    /// Asserts that the counter in memory, the counter in the store and the size of the stored records agree, and returns
    /// that figure.
    #[track_caller]
    fn counted(&mut self) -> u64 {
        let report = self.world.report(&self.workspace.minted.realm).unwrap();
        let (usage, sum) = self.usage();
        assert_eq!((report.log_bytes, usage), (sum, sum));
        sum
    }

    /// [`MANY`] envelopes of 8 bytes and a checkpoint.
    fn fill_many(&mut self) -> Request {
        self.world.fill(self.admin, group(1), MANY);
        self.world.stored(self.admin, group(1), b"checkpoint");
        self.chain.drop(hash_of(group(1), b"checkpoint"), &[])
    }
}

/// Ten old envelopes are deleted; the snapshot, the checkpoint and newer ones stay. Counts and bytes are exact. SUB and
/// RECON serve the remainder, also after a restart.
#[test]
fn envelopes_below_a_checkpoint_are_deleted() {
    let mut scene = Scene::new();
    scene.fill();
    let before = scene.counted();
    let bytes = (10..20).sum::<u64>();
    assert_eq!(scene.drop(&scene.below_checkpoint()), drop_ran(10, bytes, 1));
    assert_eq!(scene.counted(), before - bytes);
    let kept = [
        (6, &b"snapshot"[..]),
        (12, b"checkpoint"),
        (13, b"newer"),
        (14, b"newest"),
    ];
    let kept: Vec<_> = kept.iter().map(|(seq, ct)| (*seq, ct.to_vec())).collect();
    for _ in 0..2 {
        assert_eq!(scene.held(), kept);
        let reader = scene.world.login(&Device::new(5), &[group(1)]);
        let got = scene.world.subscribe(reader, group(1), 0);
        assert_eq!(got[0], Got::SubAck(group(1), 14));
        let seqs: Vec<_> = got[1..].iter().filter_map(Got::push_seq).collect();
        assert_eq!(seqs, [6, 12, 13, 14]);
        scene.world.restart();
    }
}

/// Sequence numbers are never reused, even after a restart with only the checkpoint left. A dropped envelope that is sent
/// again is new; a kept one is a duplicate.
#[test]
fn numbers_are_never_used_again() {
    for restart in [false, true] {
        let mut scene = Scene::new();
        for n in 0..5_u8 {
            scene.world.stored(scene.admin, group(1), &[n]);
        }
        scene.world.stored(scene.admin, group(1), b"checkpoint");
        let request = scene.chain.drop(hash_of(group(1), b"checkpoint"), &[]);
        assert_eq!(scene.drop(&request), drop_ran(5, 5, 0));
        if restart {
            scene.world.restart();
            scene.admin = scene.world.login(&scene.workspace.founder, &[group(1)]);
        }
        assert_eq!(scene.world.stored(scene.admin, group(1), b"checkpoint"), 6);
        assert_eq!(scene.world.stored(scene.admin, group(1), &[3]), 7);
        assert_eq!(scene.world.stored(scene.admin, group(1), &[3]), 7);
        assert_eq!(scene.seqs(), [6, 7]);
        scene.counted();
    }
}

/// The same instruction again deletes nothing and keeps what it kept; a later checkpoint never removes what an earlier
/// one rests on, also after a restart.
#[test]
fn anchors_are_permanent() {
    let mut scene = Scene::new();
    scene.fill();
    assert_eq!(scene.drop(&scene.below_checkpoint()), drop_ran(10, 145, 1));
    let appends = scene.world.store.calls(Kind::Append);
    for _ in 0..2 {
        assert_eq!(scene.drop(&scene.below_checkpoint()), drop_ran(0, 0, 1));
    }
    assert_eq!(scene.world.store.calls(Kind::Append), appends);
    scene.world.restart();
    scene.admin = scene.world.login(&scene.workspace.founder, &[group(1)]);
    scene.world.stored(scene.admin, group(1), b"second"); // 15
    // The first DROP's snapshot and checkpoint stay, and envelopes 13 and 14 are deleted.
    let second = scene.chain.drop(hash_of(group(1), b"second"), &[]);
    assert_eq!(scene.drop(&second), drop_ran(2, 11, 2));
    assert_eq!(scene.seqs(), [6, 12, 15]);
    assert_eq!(scene.drop(&second), drop_ran(0, 0, 2));
    assert_eq!(scene.drop(&scene.below_checkpoint()), drop_ran(0, 0, 1));
    // A snapshot above the barrier is an anchor too.
    scene.world.stored(scene.admin, group(1), b"third");
    scene.world.stored(scene.admin, group(1), b"above");
    let third = scene
        .chain
        .drop(hash_of(group(1), b"third"), &[hash_of(group(1), b"above")]);
    assert_eq!(scene.drop(&third), drop_ran(0, 0, 3));
    scene.world.stored(scene.admin, group(1), b"fourth");
    let fourth = scene.chain.drop(hash_of(group(1), b"fourth"), &[]);
    assert_eq!(scene.drop(&fourth), drop_ran(0, 0, 5));
    assert_eq!(scene.seqs(), [6, 12, 15, 16, 17, 18]);
}

/// An instruction that breaks every rule is corrected one rule at a time, which yields each verdict in the order of the
/// checks. No refusal deletes anything or closes the socket.
#[test]
fn verdicts_come_in_order() {
    let mut scene = Scene::without_policy(World::new());
    let g = group(2);
    let by = [scene.workspace.founder.clone(), scene.second.clone()];
    for n in 0..3_u8 {
        scene.world.stored(scene.admin, g, &[n]);
    }
    let mut chain = Chain::new(g, key(10));
    let ask = |scene: &mut Scene, request: &Request, verdict: Verdict| {
        assert_eq!(scene.drop(request), drop_refused(verdict));
        assert_eq!(
            scene.world.stored(scene.admin, g, &[0]),
            1,
            "still held, and the socket works"
        );
        assert!(!matches!(scene.drop(request), Got::Drop(Response::Ran { .. })));
    };
    let wrong = |chain: &Chain, epoch| {
        let mut request = chain.drop_with(Hash([9; 32]), &[Hash([8; 32])], |r| r.epoch = epoch);
        request.sig = Signature([1; 64]);
        request
    };
    ask(&mut scene, &wrong(&chain, 7), Verdict::NoRetentionChain);
    // A policy alone makes no chain.
    let p = a_policy(g, 1, scene.world.now.wall.as_ms() / 1000 + 100, &[&by[0], &by[1]]);
    assert_eq!(scene.world.ask1(scene.admin, policy(&p)), acked(p.digest()));
    ask(&mut scene, &wrong(&chain, 7), Verdict::NoRetentionChain);
    chain = scene.world.begin_chain(scene.admin, g, key(10));
    let loser = scene.world.freeze(scene.admin, &mut chain);
    let request = wrong(&chain, 7);
    assert_eq!(scene.drop(&request), drop_refused(Verdict::GroupFrozen));
    assert_eq!(
        scene.world.ask1(scene.admin, resolution(g, 1, &loser)),
        resolved()
    );
    ask(&mut scene, &request, Verdict::StaleEpoch(1));
    ask(&mut scene, &wrong(&chain, 0), Verdict::StaleEpoch(1));
    ask(&mut scene, &wrong(&chain, 1), Verdict::BadSignature);
    let by_loser = wrong(&chain, 1).signed(&loser.key);
    ask(&mut scene, &by_loser, Verdict::BadSignature);
    let nowhere = Hash([9; 32]);
    let request = chain.drop_with(nowhere, &[Hash([8; 32])], |r| r.policy_version = Some(2));
    ask(&mut scene, &request, Verdict::NoAuthorization);
    let request = chain.drop(nowhere, &[Hash([8; 32])]);
    ask(&mut scene, &request, Verdict::AuthorizationNotDue);
    scene.world.advance(99_000);
    ask(&mut scene, &request, Verdict::AuthorizationNotDue);
    scene.world.advance(1_000);
    ask(&mut scene, &request, Verdict::IncompleteManifest(2));
    let good = chain.drop(hash_of(g, &[2]), &[hash_of(g, &[1])]);
    assert_eq!(scene.drop(&good), drop_ran(1, 1, 1));
}

/// A DROP that names a policy is authorized only by exactly that version. Any other needs a due destruction of kind
/// `drop_before` for this group.
#[test]
fn authorization_is_a_policys_or_a_destructions() {
    let mut scene = Scene::without_policy(World::new());
    let now = scene.world.now.wall.as_ms() / 1000;
    scene.fill();
    let target = |n| Hash([n; 32]);
    scene.destruction(group(1), b"drop_before", target(1), now);
    scene.destruction(group(1), b"drop_before", target(2), now + 50);
    scene.destruction(group(1), b"blob", target(3), 0);
    scene.destruction(group(2), b"drop_before", target(4), 0);
    let checkpoint = hash_of(group(1), b"checkpoint");
    let request = |scene: &Scene, version, digest: Option<Vec<u8>>| {
        scene.chain.drop_with(checkpoint, &[], |r| {
            (r.policy_version, r.destruction_digest) = (version, digest);
        })
    };
    let bytes = |n| Some(vec![n; 32]);
    for (version, digest) in [
        (None, None),
        (Some(1), None),
        (Some(1), bytes(1)), // the policy decides
        (Some(0), bytes(1)),
        (None, bytes(3)),
        (None, bytes(4)),
        (None, bytes(5)),
        (None, Some(vec![1; 31])),
        (None, Some(vec![])),
    ] {
        let request = request(&scene, version, digest);
        assert_eq!(
            scene.drop(&request),
            drop_refused(Verdict::NoAuthorization),
            "{request:?}"
        );
    }
    let early = request(&scene, None, bytes(2));
    assert_eq!(scene.drop(&early), drop_refused(Verdict::AuthorizationNotDue));
    scene.policy(1, now + 50);
    for version in [0, 2] {
        let request = request(&scene, Some(version), bytes(1));
        assert_eq!(scene.drop(&request), drop_refused(Verdict::NoAuthorization));
    }
    let both = request(&scene, Some(1), bytes(1));
    assert_eq!(scene.drop(&both), drop_refused(Verdict::AuthorizationNotDue));
    assert_eq!(scene.seqs().len(), 14);
    let due = request(&scene, None, bytes(1));
    assert_eq!(scene.drop(&due), drop_ran(11, 153, 0));
    scene.world.advance(50_000);
    for request in [both, early] {
        assert_eq!(scene.drop(&request), drop_ran(0, 0, 0));
    }
    // A newer policy takes the place of the one before.
    scene.policy(2, 0);
    let old = request(&scene, Some(1), None);
    assert_eq!(scene.drop(&old), drop_refused(Verdict::NoAuthorization));
}

/// Each missing envelope is counted once, the checkpoint included. An envelope of another group counts as missing, as
/// does one that is not yet durable.
#[test]
fn missing_envelopes_are_counted() {
    let mut scene = Scene::new();
    scene.fill();
    let checkpoint = hash_of(group(1), b"checkpoint");
    let foreign = {
        scene.world.stored(scene.admin, group(2), b"foreign");
        hash_of(group(2), b"foreign")
    };
    let never = |n| Hash([n; 32]);
    for (checkpoint, snapshots, missing) in [
        (never(1), vec![], 1),
        (never(1), vec![never(1)], 1),
        (checkpoint, vec![never(1), never(2), never(3)], 3),
        (never(9), vec![never(1), never(2), checkpoint], 3),
        (checkpoint, vec![foreign], 1),
        (foreign, vec![], 1),
    ] {
        let request = scene.chain.drop(checkpoint, &snapshots);
        assert_eq!(
            scene.drop(&request),
            drop_refused(Verdict::IncompleteManifest(missing))
        );
    }
    let other = scene.world.login(&Device::new(5), &[group(1)]);
    scene.world.hold(Kind::Append);
    scene.world.say(other, send(group(1), b"on its way"));
    let request = scene.chain.drop(checkpoint, &[hash_of(group(1), b"on its way")]);
    assert_eq!(scene.drop(&request), drop_refused(Verdict::IncompleteManifest(1)));
    scene.world.release(Kind::Append);
    assert_eq!(scene.drop(&request), drop_ran(11, 153, 0));
}

/// A checkpoint sent just before its DROP, without waiting for the acknowledgement, counts as held.
#[test]
fn a_drop_sees_what_was_sent_before_it() {
    let mut scene = Scene::new();
    scene.world.push(scene.admin, send(group(1), b"old"));
    scene.world.push(scene.admin, send(group(1), b"checkpoint"));
    let request = scene.chain.drop(hash_of(group(1), b"checkpoint"), &[]);
    scene.world.push(scene.admin, drop_frame(&request));
    let got = scene.world.got(scene.admin);
    assert_eq!(got.len(), 3);
    assert_eq!(got[2], drop_ran(1, 3, 0));
}

/// An undecodable payload or one with 4097 snapshots is refused first, then an unknown or foreign group, all with an
/// ERROR instead of a verdict. 4096 snapshots are accepted.
#[test]
fn errors_come_before_verdicts() {
    let mut scene = Scene::new();
    for (g, code) in [(99, Code::GroupUnknown), (9, Code::WriterNotInAccessSet)] {
        let request = Chain::new(group(g), key(1)).drop(Hash([1; 32]), &[]);
        assert_eq!(scene.drop(&request), refused(code));
    }
    let good = scene.below_checkpoint().encode();
    let other_number = [&[ARRAY | 2, 2], &good[2..]].concat();
    let trailing = [&good[..], &[0]].concat();
    for payload in [
        &b""[..],
        &good[1..],
        &good[..good.len() - 1],
        &other_number,
        &trailing,
    ] {
        let got = scene.world.ask1(scene.admin, frame(&Frame::Drop { payload }));
        assert_eq!(got, refused(Code::MalformedHeader));
    }
    let many: Vec<Hash> = (0..4097_u32).map(|n| Hash::of(&[&n.to_be_bytes()])).collect();
    let request = scene.chain.drop(Hash([1; 32]), &many);
    assert_eq!(scene.drop(&request), refused(Code::MalformedHeader));
    let request = scene.chain.drop(Hash([1; 32]), &many[1..]);
    assert_eq!(
        scene.drop(&request),
        drop_refused(Verdict::IncompleteManifest(4097))
    );
}

/// A DROP before Ready closes the socket.
#[test]
fn a_drop_before_ready_closes() {
    let mut scene = Scene::new();
    for connected in [false, true] {
        let c = scene.world.open();
        if connected {
            scene.world.connect(c, 4, &[group(1)]);
        }
        assert_eq!(
            scene.world.ask1(c, drop_frame(&scene.below_checkpoint())),
            refused(Code::MalformedHeader)
        );
        assert_eq!(
            scene.world.closed(c),
            Some((CloseHow::Flush, CloseReason::Protocol))
        );
    }
}

/// DROP is refused in read-only mode, whatever it contains, and in a session without a workspace.
#[test]
fn read_only_deletes_nothing() {
    let mut scene = Scene::new();
    scene.fill();
    scene.world.restart_with(|config| config.read_only = true);
    scene.admin = scene.world.login(&scene.workspace.founder, &[group(1)]);
    let garbage = frame(&Frame::Drop { payload: b"" });
    for message in [drop_frame(&scene.below_checkpoint()), garbage] {
        assert_eq!(
            scene.world.ask1(scene.admin, message),
            refused(Code::ServiceReadOnly)
        );
    }
    assert_eq!(scene.seqs().len(), 14);
    let mut world = World::with(config(|c| c.access_set = false));
    let c = world.open();
    world.auth(c, &Device::new(1), &[group(1)]);
    let message = drop_frame(&scene.below_checkpoint());
    assert_eq!(world.ask1(c, message), refused(Code::WriterNotInAccessSet));
}

/// A connection may send 120 DROPs per minute. The next is refused with the limit and a retry interval of 60 s. The
/// socket, SEND and other connections are unaffected.
#[test]
fn drops_have_a_budget() {
    let mut scene = Scene::new();
    scene.fill();
    let message = drop_frame(&scene.below_checkpoint());
    for n in 0..120 {
        let message = match n % 3 {
            0 => frame(&Frame::Drop { payload: b"" }),
            _ => message.clone(),
        };
        assert_ne!(
            scene.world.ask1(scene.admin, message).code(),
            Some(Code::RateLimited)
        );
    }
    let full = limited(Code::RateLimited, 60, 120);
    assert_eq!(scene.world.ask1(scene.admin, message.clone()), full);
    scene.world.stored(scene.admin, group(1), b"goes on");
    let again = scene.world.login(&scene.workspace.founder, &[group(1)]);
    assert_eq!(scene.world.ask1(again, message.clone()), drop_ran(0, 0, 1));
    scene.world.advance(60_000);
    assert_eq!(scene.world.ask1(scene.admin, message), drop_ran(0, 0, 1));
}

/// A full log refuses, a duplicate is acknowledged, another workspace is untouched; a DROP makes exactly the room it
/// says, for envelopes and handshakes.
#[test]
fn a_drop_makes_room_in_the_log() {
    let mut scene = Scene::with(World::with(config(|c| c.max_log_bytes = Some(200))));
    scene.fill(); // 145 + 8 + 10 + 5 + 6
    assert_eq!(scene.counted(), 174);
    assert_eq!(scene.world.stored_handshake(scene.admin, group(1), &[7; 20]), 0);
    assert_eq!(scene.world.stored(scene.admin, group(2), &[1; 6]), 1); // exactly full
    let full = limited(Code::LogBudgetExhausted, 0, 200);
    let big = send(group(1), &[2; 145]);
    for message in [big.clone(), send(group(2), b"x"), handshake(group(1), b"x")] {
        assert_eq!(scene.world.ask1(scene.admin, message), full);
    }
    assert_eq!(scene.world.stored(scene.admin, group(1), b"newest"), 14);
    let elsewhere = scene.world.login(&Device::new(3), &[group(9)]);
    scene.world.stored(elsewhere, group(9), &[1; 150]);
    assert_eq!(scene.counted(), 200);
    assert_eq!(scene.drop(&scene.below_checkpoint()), drop_ran(10, 145, 1));
    assert_eq!(scene.counted(), 55);
    let one_more = send(group(1), &[2; 146]);
    assert_eq!(scene.world.ask1(scene.admin, one_more), full);
    assert_eq!(scene.world.ask1(scene.admin, big).ack_seq(), Some(15));
    assert_eq!(scene.counted(), 200);
    scene.world.restart();
    scene.admin = scene.world.login(&scene.workspace.founder, &[group(1)]);
    assert_eq!(scene.world.ask1(scene.admin, send(group(1), b"x")), full);
}

/// The counter is the sum of what is held after any mix of SEND, duplicate, refused SEND, HANDSHAKE and DROP, failed
/// commits among them.
#[test]
fn the_counter_is_the_sum() {
    let mut scene = Scene::new();
    let other = scene.world.login(&Device::new(5), &[group(1)]);
    let mut random = 12_345_u64;
    for round in 0..60_u64 {
        random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        let (choice, size) = (random >> 60, 1 + (random >> 40) as usize % 50);
        let ct = vec![(round % 7) as u8; size];
        match choice {
            0..=6 => drop(scene.world.ask(scene.admin, send(group(1), &ct))),
            7..=9 => drop(scene.world.ask(other, handshake(group(2), &ct))),
            10..=11 => {
                scene.world.store.fail_next(Kind::Append, Fault::NotCommitted);
                scene.world.ask(other, send(group(2), &ct));
                scene.world.store.up();
            }
            12 => drop(scene.world.ask(other, send(group(77), &ct))),
            _ => {
                scene.world.ask(scene.admin, send(group(1), &round.to_be_bytes()));
                let request = scene.chain.drop(hash_of(group(1), &round.to_be_bytes()), &[]);
                if choice == 13 {
                    scene.world.store.fail_next(Kind::Append, Fault::NotCommitted);
                }
                scene.world.push(other, send(group(1), &ct));
                let got = scene.world.ask(scene.admin, drop_frame(&request));
                assert_eq!(got.len(), 1, "{got:?}");
            }
        }
        scene.counted();
    }
    scene.world.restart();
    scene.counted();
}

/// A large deletion runs in parts. Others write between the parts, no SEND waits for more than the current commit, and
/// the counts are exact.
#[test]
fn a_large_drop_delays_no_other_request() {
    let mut scene = Scene::new();
    let request = scene.fill_many();
    let other = scene.world.login(&Device::new(5), &[group(1)]);
    scene.world.hold(Kind::Append);
    scene.world.say(scene.admin, drop_frame(&request));
    let (mut commits, mut sent) = (0, 0);
    while scene.world.waiting(Kind::Append) > 0 {
        // It is acknowledged by the commit after the one in flight.
        sent += 1;
        scene.world.say(other, send(group(1), &distinct(MANY + sent)));
        scene.world.release_one(Kind::Append);
        assert_eq!(scene.world.got(other), []);
        commits += 1;
        scene.world.release_one(Kind::Append);
        commits += 1;
        assert_eq!(
            only(scene.world.got(other)).ack_seq(),
            Some((MANY + 1 + sent) as u64)
        );
        assert!(commits < 10);
    }
    assert!(commits >= 3, "{commits}");
    assert_eq!(
        only(scene.world.got(scene.admin)),
        drop_ran(MANY as u64, MANY as u64 * 8, 0)
    );
    scene.world.release(Kind::Append);
    assert_eq!(scene.counted(), 10 + 8 * sent as u64);
    assert_eq!(scene.seqs().len(), 1 + sent);
}

/// A crash between two parts leaves a counter that is the sum of what is held; the same instruction finishes the rest
/// and says so.
#[test]
fn a_crash_between_parts_is_finished_by_a_repeat() {
    for parts in usual_or_long(1..2, 0..3) {
        let mut scene = Scene::new();
        let request = scene.fill_many();
        scene.world.hold(Kind::Append);
        scene.world.say(scene.admin, drop_frame(&request));
        for _ in 0..parts {
            scene.world.release_one(Kind::Append);
        }
        scene.world.restart();
        scene.admin = scene.world.login(&scene.workspace.founder, &[group(1)]);
        let left = (scene.counted() - 10) / 8;
        assert_eq!(left as usize, MANY.saturating_sub(parts * 2048));
        assert_eq!(scene.drop(&request), drop_ran(left, left * 8, 0));
        assert_eq!(scene.counted(), 10);
        assert_eq!(scene.seqs(), [MANY as u64 + 1]);
    }
}

/// A part that is known to have failed gives `retry/backpressure`. Earlier parts stay deleted, nothing else is lost, and
/// a retry deletes the rest. An unknown outcome reloads the workspace from the store.
#[test]
fn a_failed_part_ends_the_drop() {
    for fault in [Fault::NotCommitted, Fault::UnknownLost, Fault::UnknownKept] {
        // The default run fails the first part with an unknown outcome that is lost, and the second otherwise.
        let usual = usize::from(fault != Fault::UnknownLost);
        for parts in usual_or_long(usual..usual + 1, 0..2) {
            let mut scene = Scene::new();
            let request = scene.fill_many();
            scene.world.hold(Kind::Append);
            scene.world.say(scene.admin, drop_frame(&request));
            for _ in 0..parts {
                scene.world.release_one(Kind::Append);
            }
            scene.world.fail_one(Kind::Append, fault);
            scene.world.release(Kind::Append);
            let got = scene.world.got(scene.admin);
            assert_retry(&got[0], Code::Backpressure);
            assert_eq!(scene.world.is_open(scene.admin), fault == Fault::NotCommitted);
            if !scene.world.is_open(scene.admin) {
                scene.admin = scene.world.login(&scene.workspace.founder, &[group(1)]);
            }
            let gone = 2048 * (parts + usize::from(fault == Fault::UnknownKept));
            let left = (MANY - gone) as u64;
            assert_eq!(scene.counted(), 10 + left * 8);
            // If anything was deleted, the first envelope was, and sending it again gives it a new number.
            let seq = scene.world.stored(scene.admin, group(1), &distinct(0));
            let fresh = gone > 0;
            assert_eq!(seq, if fresh { MANY as u64 + 2 } else { 1 }, "{fault:?} {parts}");
            assert_eq!(scene.drop(&request), drop_ran(left, left * 8, 0));
            assert_eq!(scene.counted(), 10 + 8 * u64::from(fresh));
        }
    }
}

/// If a full disk refuses the SENDs in a part's batch, the part is retried at once without them. A DROP thus frees space
/// whatever clients keep sending.
#[test]
fn a_part_of_a_failed_batch_is_retried_alone() {
    let mut scene = Scene::new();
    let request = scene.fill_many();
    let other = scene.world.login(&Device::new(5), &[group(1)]);
    scene.world.hold(Kind::Append);
    scene.world.say(scene.admin, drop_frame(&request));
    scene.world.release_one(Kind::Append);
    let mut refused = 0;
    while scene.world.waiting(Kind::Append) > 0 {
        // While one part is in flight, then while the next is.
        scene
            .world
            .say(other, send(group(1), &distinct(MANY + 1 + refused)));
        scene.world.release_one(Kind::Append);
        if scene.world.waiting(Kind::Append) == 0 {
            break;
        }
        scene.world.fail_one(Kind::Append, Fault::NotCommitted);
        assert_retry(&only(scene.world.got(other)), Code::Backpressure);
        refused += 1;
        assert!(refused < 10);
    }
    assert!(refused > 0);
    scene.world.release(Kind::Append);
    assert_eq!(
        only(scene.world.got(scene.admin)),
        drop_ran(MANY as u64, MANY as u64 * 8, 0)
    );
    assert_eq!(scene.seqs()[0], MANY as u64 + 1);
}

/// Wherever the store fails before anything is deleted: `retry/backpressure`, nothing is gone, and the repeat succeeds.
#[test]
fn a_failed_anchor_commit_deletes_nothing() {
    for kind in [Kind::Load, Kind::Index, Kind::Commit] {
        let mut scene = Scene::new();
        scene.fill();
        scene.world.store.fail_next(kind, Fault::NotCommitted);
        assert_retry(&scene.drop(&scene.below_checkpoint()), Code::Backpressure);
        assert_eq!(scene.seqs().len(), 14);
        assert_eq!(scene.drop(&scene.below_checkpoint()), drop_ran(10, 145, 1));
    }
    // A completed deletion is reported even if recording it fails.
    let mut scene = Scene::new();
    scene.fill();
    scene.world.hold(Kind::Append);
    scene.begin_drop(scene.admin);
    scene.world.store.fail_next(Kind::Commit, Fault::NotCommitted);
    scene.world.release(Kind::Append);
    assert_eq!(only(scene.world.got(scene.admin)), drop_ran(10, 145, 1));
}

/// Anchors are durable before anything is deleted, so a DROP that stops right after writing them still constrains the
/// next one.
#[test]
fn anchors_come_before_the_deletion() {
    let mut scene = Scene::new();
    scene.fill();
    scene.world.hold(Kind::Append);
    scene.begin_drop(scene.admin);
    assert_eq!(scene.world.waiting(Kind::Append), 1);
    scene.world.restart();
    scene.admin = scene.world.login(&scene.workspace.founder, &[group(1)]);
    assert_eq!(scene.seqs().len(), 14);
    let later = scene.chain.drop(hash_of(group(1), b"newest"), &[]);
    assert_eq!(scene.drop(&later), drop_ran(11, 150, 2));
    assert_eq!(scene.seqs(), [6, 12, 14]);
}

/// A group's second DROP waits for the first and is validated only then, so that nothing is counted twice. Other groups
/// and other requests do not wait.
#[test]
fn a_group_has_one_drop_at_a_time() {
    let mut scene = Scene::new();
    scene.fill();
    let other = scene.world.login(&Device::new(5), &[group(1)]);
    scene.world.hold(Kind::Append);
    scene.begin_drop(scene.admin);
    scene.begin_drop(other);
    let third = scene.world.login(&Device::new(6), &[group(1)]);
    assert_eq!(scene.world.position(third, group(1)).control_epoch, 0);
    assert_eq!(
        (scene.world.got(scene.admin), scene.world.got(other)),
        (vec![], vec![])
    );
    let next = scene.chain.successor(&key(2));
    assert_eq!(scene.world.ask1(third, control(&next)), acked(next.digest()));
    scene.world.release(Kind::Append);
    assert_eq!(only(scene.world.got(scene.admin)), drop_ran(10, 145, 1));
    assert_eq!(only(scene.world.got(other)), drop_refused(Verdict::StaleEpoch(1)));
}

/// If the workspace is unloaded while a DROP stores its anchors, the group's next DROP waits for that commit and sees
/// them.
#[test]
fn anchors_in_flight_bind_the_next_drop() {
    let mut scene = Scene::new();
    scene.fill();
    scene.world.hold(Kind::Commit);
    scene.begin_drop(scene.admin);
    assert_eq!(scene.world.waiting(Kind::Commit), 1);
    // Another write of the workspace has an unknown outcome.
    let other = scene.world.login(&Device::new(5), &[group(1)]);
    scene.world.store.fail_next(Kind::Append, Fault::UnknownLost);
    scene.world.say(other, send(group(2), b"lost"));
    assert!(!scene.world.is_open(scene.admin) && !scene.world.is_open(other));
    scene.admin = scene.world.login(&scene.workspace.founder, &[group(1)]);
    let later = scene.chain.drop(hash_of(group(1), b"newest"), &[]);
    scene.world.say(scene.admin, drop_frame(&later));
    assert_eq!(scene.world.got(scene.admin), []);
    scene.world.release(Kind::Commit);
    assert_eq!(only(scene.world.got(scene.admin)), drop_ran(11, 150, 2));
    assert_eq!(scene.seqs(), [6, 12, 14]);
}

/// A DROP lands between listing the items and reading them. Deleted items are skipped and the exchange ends with the
/// remainder, also while a deletion is only partly done.
#[test]
fn a_drop_races_a_reconciliation() {
    // The DROP is done before the read, or the read finds half of it done.
    for finished in [false, true] {
        let mut scene = Scene::new();
        let request = scene.fill_many();
        scene.world.stored(scene.admin, group(1), b"newer");
        let reader = scene.world.login(&Device::new(5), &[group(1)]);
        scene.world.hold(Kind::ReadSeqs);
        scene.world.say(reader, recon(group(1), &recon::opening(&[])));
        assert_eq!(scene.world.waiting(Kind::ReadSeqs), 1);
        scene.world.hold(Kind::Append);
        scene.world.say(scene.admin, drop_frame(&request));
        scene.world.release_one(Kind::Append);
        if finished {
            scene.world.release(Kind::Append);
            assert_eq!(
                only(scene.world.got(scene.admin)),
                drop_ran(MANY as u64, 8 * MANY as u64, 0)
            );
        }
        scene.world.release(Kind::ReadSeqs);
        let mut got = scene.world.got(reader);
        let Some(Got::Recon(_, mut ranges)) = got.pop() else {
            panic!("the answer comes last")
        };
        scene.world.release(Kind::Append);
        let item = |got: &Got| match got {
            Got::Push(push) => recon::item(push.seq, &push.hash),
            other => panic!("{other:?}"),
        };
        let mut items: Vec<_> = got.iter().map(item).collect();
        for round in 0.. {
            assert!(round < 50, "the exchange ends");
            items.sort_unstable();
            let step = recon::client_step(&items, &ranges);
            // The client also discards the envelopes that the relay has dropped since sending them.
            items.retain(|item| !step.send.contains(&recon::item_id(item)));
            let Some(next) = step.ranges else { break };
            let mut got = scene.world.ask(reader, recon(group(1), &next));
            let Some(Got::Recon(_, answer)) = got.pop() else {
                panic!("the answer comes last")
            };
            items.extend(got.iter().map(item));
            ranges = answer;
        }
        let newest = |ct: &[u8]| hash_of(group(1), ct);
        for hash in [newest(b"checkpoint"), newest(b"newer")] {
            assert!(items.iter().any(|item| recon::item_id(item) == hash));
        }
        assert_eq!(scene.seqs(), [MANY as u64 + 1, MANY as u64 + 2]);
    }
}

/// A DROP while a SUB replays: the replay goes on with what is left, in order, and live frames follow.
#[test]
fn a_drop_races_a_replay() {
    for held in [false, true] {
        let mut scene = Scene::new();
        scene.fill();
        let reader = scene.world.login(&Device::new(5), &[group(1)]);
        scene.world.hold(Kind::Read);
        scene.world.say(reader, sub(group(1), 0));
        assert_eq!(scene.world.waiting(Kind::Read), 1);
        if held {
            scene.world.hold(Kind::Append);
            scene.begin_drop(scene.admin);
            scene.world.release(Kind::Append);
            assert_eq!(only(scene.world.got(scene.admin)), drop_ran(10, 145, 1));
        } else {
            assert_eq!(scene.drop(&scene.below_checkpoint()), drop_ran(10, 145, 1));
        }
        scene.world.stored(scene.admin, group(1), b"live");
        scene.world.release(Kind::Read);
        let got = scene.world.got(reader);
        assert_eq!(got[0], Got::SubAck(group(1), 14));
        let seqs: Vec<_> = got[1..].iter().filter_map(Got::push_seq).collect();
        assert_eq!(seqs, [6, 12, 13, 14, 15]);
        scene.world.stored(scene.admin, group(1), b"more");
        assert_eq!(only(scene.world.got(reader)).push_seq(), Some(16));
    }
}

/// Dropped envelopes no longer count towards their writer's backlog.
#[test]
fn dropped_envelopes_are_no_backlog() {
    let mut scene = Scene::with(World::with(config(|c| c.group_backlog_bytes = Some(100))));
    scene.world.stored(scene.admin, group(1), &[1; 90]);
    scene.world.stored(scene.admin, group(1), b"checkpoint");
    let over = limited(Code::GroupIngressLimited, 5, 100);
    assert_eq!(scene.world.ask1(scene.admin, send(group(1), &[2; 90])), over);
    let request = scene.chain.drop(hash_of(group(1), b"checkpoint"), &[]);
    assert_eq!(scene.drop(&request), drop_ran(1, 90, 0));
    scene.world.stored(scene.admin, group(1), &[2; 90]);
}

/// Shutdown does not wait for a large DROP. The client is told to retry, and the finished parts stay deleted.
#[test]
fn a_stopping_relay_ends_a_drop_between_parts() {
    let mut scene = Scene::new();
    let request = scene.fill_many();
    scene.world.hold(Kind::Append);
    scene.world.say(scene.admin, drop_frame(&request));
    scene.world.drain();
    assert!(!scene.world.drained());
    scene.world.release(Kind::Append);
    assert!(scene.world.drained());
    assert_retry(&scene.world.got(scene.admin)[0], Code::Backpressure);
    scene.world.restart();
    scene.admin = scene.world.login(&scene.workspace.founder, &[group(1)]);
    let left = MANY as u64 - 2048;
    assert_eq!(scene.drop(&request), drop_ran(left, left * 8, 0));
}

/// A group's index is not evicted during a DROP, because a reloaded index could list envelopes that are deleted
/// afterwards.
#[test]
fn a_running_drop_pins_the_index() {
    let mut scene = Scene::with(World::with(config(|c| c.index_bytes_max = 1)));
    scene.fill();
    scene.world.hold(Kind::Append);
    scene.begin_drop(scene.admin);
    let read = scene.world.store.calls(Kind::Index);
    scene.world.advance(40_000);
    scene.world.release(Kind::Append);
    assert_eq!(only(scene.world.got(scene.admin)), drop_ran(10, 145, 1));
    assert_eq!(scene.world.stored(scene.admin, group(1), &[0; 10]), 15, "fresh");
    assert_eq!(scene.world.store.calls(Kind::Index), read);
    scene.world.advance(40_000);
    assert_eq!(scene.world.stored(scene.admin, group(1), &[0; 10]), 15);
    assert!(scene.world.store.calls(Kind::Index) > read, "else it goes");
}

#[test]
fn a_drop_finds_its_anchors_among_filed_records_and_keeps_the_files() {
    let folder = tempfile::tempdir().unwrap();
    let world = World::with(config(|c| c.recon_piece_items = 4));
    world.keep_ids_in(folder.path());
    let mut scene = Scene::with(world);
    scene.fill();
    scene.world.advance(11_000);

    assert_eq!(scene.drop(&scene.below_checkpoint()), drop_ran(10, 145, 1));
    assert_eq!(scene.world.store.calls(Kind::IdWrite), 1);
    assert_eq!(scene.world.stored(scene.admin, group(1), &[0; 10]), 15, "fresh");
    assert_eq!(scene.world.stored(scene.admin, group(1), b"snapshot"), 6);
    assert_eq!(scene.world.store.calls(Kind::IdWrite), 1);
}

#[test]
fn a_drop_has_lost_id_files_rebuilt() {
    let folder = tempfile::tempdir().unwrap();
    let world = World::with(config(|c| (c.recon_piece_items, c.index_bytes_max) = (4, 0)));
    world.keep_ids_in(&folder.path().join("ids"));
    let mut scene = Scene::with(world);
    scene.fill();
    scene.world.advance(11_000);

    std::fs::remove_dir_all(folder.path().join("ids")).unwrap();
    assert_eq!(scene.drop(&scene.below_checkpoint()), drop_ran(10, 145, 1));
    assert_eq!(scene.seqs(), [6, 12, 13, 14]);
}

/// The older records that a RECON loads never include deleted ones, whichever of the two requests comes first.
#[test]
fn a_drop_and_a_recon_of_an_index_from_id_files_take_turns() {
    for is_drop_first in [false, true] {
        let folder = tempfile::tempdir().unwrap();
        let world = World::with(config(|c| c.recon_piece_items = 4));
        world.keep_ids_in(folder.path());
        let mut scene = Scene::with(world);
        scene.fill();
        scene.world.fill(scene.admin, group(1), 40);
        scene.world.advance(11_000);
        scene.world.restart();
        scene.world.keep_ids_in(folder.path());
        scene.admin = scene.world.login(&scene.workspace.founder, &[group(1)]);
        let reader = scene.world.login(&Device::new(5), &[group(1)]);
        assert_eq!(scene.world.stored(scene.admin, group(1), b"snapshot"), 6);

        let dropping = drop_frame(&scene.below_checkpoint());
        let reconciling = recon(group(1), &recon::opening(&[]));
        if is_drop_first {
            scene.world.hold(Kind::Append);
            scene.world.say(scene.admin, dropping);
            scene.world.say(reader, reconciling);
            scene.world.release(Kind::Append);
        } else {
            scene.world.hold(Kind::Index);
            scene.world.say(reader, reconciling);
            scene.world.release_one(Kind::Index);
            scene.world.say(scene.admin, dropping);
            // The load's requests are overtaken by any that the DROP makes.
            while scene.world.waiting(Kind::Index) > 0 {
                scene.world.release_newest(Kind::Index);
            }
            scene.world.release(Kind::Index);
        }
        assert_eq!(only(scene.world.got(scene.admin)), drop_ran(10, 145, 1));
        assert_eq!(scene.seqs(), Vec::from_iter([6].into_iter().chain(12..=54)));
    }
}

#[test]
fn a_duplicate_is_found_in_an_evicted_page_whose_deletion_is_in_flight() {
    let mut scene = Scene::new();
    scene.fill();
    scene.world.fill(scene.admin, group(1), 40);
    scene.world.advance(11_000);
    let other = scene.world.login(&Device::new(5), &[group(1)]);
    scene.world.hold(Kind::Append);
    scene.begin_drop(scene.admin);
    scene
        .world
        .answer_append_after(|world| assert_eq!(world.stored(other, group(1), b"newer"), 13));
    assert_eq!(only(scene.world.got(scene.admin)), drop_ran(10, 145, 1));
}

#[test]
fn what_a_drop_has_deleted_is_no_longer_overdue() {
    let mut scene = Scene::with(World::with(config(|c| c.retention_days = Some(1))));
    scene.fill();
    scene.world.now.wall += 2 * DAY_MS;
    let overdue = |world: &mut World| world.run_pass(Pass::Ordinary).retention_overdue.envelopes;
    assert_eq!(overdue(&mut scene.world), 14);

    scene.drop(&scene.below_checkpoint());
    assert_eq!(overdue(&mut scene.world), 4);
}
