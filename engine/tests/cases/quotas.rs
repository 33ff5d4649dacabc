//! Everything that a workspace stores is counted and limited, and at a limit it can still help itself (docs/operating/hosting.md).

use bytes::Bytes;
use drover_engine::core::EngineMessage;
use drover_engine::weald::removal;
use drover_engine::weald::tenant::rows::Row;
use drover_engine::weald::tenant::{Answered, Change, Limit, Request, State, Tenant, allows_transfer};
use drover_media::time::WallTime;
use drover_storage::blob::ObjectName;
use drover_storage::control::DirectoryKind;
use drover_test_host::weald::*;
use drover_wire::id::CallId;
use drover_wire::weald::drop::Verdict;
use drover_wire::weald::error::Code;
use std::sync::mpsc;

const MB: u64 = 1_000_000;

/// A workspace with group 1, the members 3 and 4, and a connection of its founder.
struct Scene {
    world: World,
    workspace: Workspace,
    admin: C,
    tags: u8,
}

impl Scene {
    fn on(mut world: World) -> Self {
        let workspace = world.found("ws:one", &[&Device::new(3), &Device::new(4)], &[group(1)]);
        let admin = world.login(&workspace.founder, &[group(1)]);
        Self {
            world,
            workspace,
            admin,
            tags: 0,
        }
    }

    fn limited_to(log_bytes: u64) -> Self {
        Self::on(World::with(config(|c| c.max_log_bytes = Some(log_bytes))))
    }

    fn order(&mut self, order: impl FnOnce(Answered<Tenant>) -> Request) -> Tenant {
        let (sender, receiver) = mpsc::channel();
        let reply = Box::new(move |answer| drop(sender.send(answer)));
        let (shard, message) =
            order(reply).into_message(self.workspace.minted.realm.clone(), self.world.config.shards);
        self.world.post(shard, message);
        self.world.pump();
        receiver.try_recv().unwrap().unwrap()
    }

    fn set(&mut self, limit: Limit, value: u64) {
        let limits = vec![(limit, Some(value))];
        self.order(|reply| Request::Change(Change { state: None, limits }, reply));
    }

    fn control_bytes(&mut self) -> u64 {
        self.order(Request::Show).control_bytes.unwrap()
    }

    /// The size of the control records in a list of workspaces, which does not measure them.
    fn listed_control_bytes(&mut self) -> Option<u64> {
        let (sender, receiver) = mpsc::channel();
        let row = Row::of(&self.world.directory, self.workspace.minted.realm.clone());
        let reply = Box::new(move |rows| drop(sender.send(rows)));
        self.world.post(0, Row::message_for(vec![row], reply));
        self.world.pump();

        let mut rows: Vec<Row> = receiver.try_recv().unwrap();
        Row::read(&mut rows, &*self.world.store.inner, &self.world.directory).unwrap();
        let (contents, _) = rows[0].figures().unwrap();
        contents.control_bytes
    }

    /// Saves the usage totals, and returns how many commits that took.
    fn save(&mut self) -> usize {
        let before = self.world.store.calls(Kind::Commit);
        self.world.post(0, EngineMessage::save_totals(None));
        self.world.pump();
        self.world.store.calls(Kind::Commit) - before
    }

    fn login(&mut self) {
        self.admin = self.world.login(&self.workspace.founder, &[group(1)]);
    }

    fn ask(&mut self, message: Bytes) -> Got {
        self.world.ask1(self.admin, message)
    }

    /// Has the founder issue an invite for one seat.
    fn invite(&mut self) -> Minted {
        let invite = record(&self.workspace, 7, 1, &[group(1)]);
        self.world.issue(self.admin, &self.workspace, &invite)
    }

    /// Has the founder store a message in the group, and returns its number.
    fn store(&mut self, body: &[u8]) -> u64 {
        self.world.stored(self.admin, group(1), body)
    }

    fn wrap(&mut self, bytes: usize) -> Got {
        self.tags += 1;
        self.ask(wrap(group(1), 1, self.tags, &vec![7; bytes]))
    }

    /// Stores ever smaller wraps until none fits. Returns the refusal.
    fn fill_control(&mut self) -> Got {
        for bytes in [250_000, 50_000, 10_000, 2_000, 400, 1] {
            self.login();
            while self.wrap(bytes).code().is_none() {}
        }
        self.wrap(1)
    }

    fn remove(&mut self, device: u64) {
        let set = self
            .workspace
            .removing(&[&Device::new(device)])
            .by(&self.workspace.founder);
        self.world.accept(self.admin, &mut self.workspace, set);
    }

    fn add_device(&mut self) -> Got {
        let set = self
            .workspace
            .adding(&[&Device::new(9)])
            .by(&self.workspace.founder);
        self.world.publish(self.admin, &set)
    }

    /// Gives group 1 a retention chain and a policy that is due.
    fn allow_drops(&mut self) -> Chain {
        let chain = self.world.begin_chain(self.admin, group(1), Device::new(50));
        let due_s = self.world.now.wall.as_ms() / 1000 + 8 * 86_400;
        let terms = a_policy(group(1), 1, due_s, &[&self.workspace.founder]);
        assert_eq!(self.ask(policy(&terms)), acked(terms.digest()));
        self.world.set_wall(WallTime::from_ms(due_s * 1000));
        chain
    }
}

#[test]
fn control_records_may_take_as_much_as_the_log_and_at_least_a_megabyte() {
    for (log_limit, limit) in [(10, MB), (2 * MB, 2 * MB)] {
        let mut scene = Scene::limited_to(log_limit);
        let full = limited(Code::LogBudgetExhausted, 0, limit);
        assert_eq!(scene.fill_control(), full);
        assert!((limit - 200..=limit).contains(&scene.control_bytes()));
        let invite = record(&scene.workspace, 7, 1, &[group(1)]);
        assert_eq!(scene.ask(create(&invite)), full);
        assert_eq!(scene.ask(keys_publish(&[&[1; 200]])), full);
        assert_eq!(scene.add_device(), full);
        let tags = scene.world.store.inner.directory(DirectoryKind::WrapTag).unwrap();
        assert_eq!(
            tags.len(),
            scene.world.records_in(&scene.workspace, "wraps").len(),
            "a refused wrap claims no tag"
        );
        assert_eq!(scene.store(b"chat"), 1, "the log has a limit of its own");
    }
}

#[test]
fn without_a_log_limit_the_relays_default_bounds_control_records() {
    let mut scene = Scene::on(World::with(config(|c| {
        c.workspace_control_bytes = Some(MB + 1);
    })));
    assert_eq!(scene.fill_control(), limited(Code::LogBudgetExhausted, 0, MB + 1));
}

#[test]
fn the_count_follows_deletions_and_is_found_again_after_a_restart() {
    let mut scene = Scene::on(World::new());
    let before = scene.control_bytes();
    scene.ask(keys_publish(&[&[1; 100_000], &[2; 100_000], &[3; 100_000]]));
    scene.ask(keys_fetch(scene.workspace.founder.public(), 1));
    scene.wrap(50_000);
    let chain = scene.allow_drops();
    scene.store(b"old");
    scene.store(b"checkpoint");
    let request = chain.drop(envelope(group(1), b"checkpoint").1, &[]);
    assert_eq!(scene.ask(drop_frame(&request)), drop_ran(1, 3, 0));
    let counted = scene.control_bytes();
    assert!((250_000..253_000).contains(&(counted - before)), "{counted}");
    scene.world.restart();
    assert_eq!(scene.control_bytes(), counted);
    let read = Tenant::read(
        &*scene.world.store.inner,
        &scene.world.directory,
        &scene.workspace.minted.realm,
    );
    assert_eq!(read.unwrap().control_bytes, Some(counted));
}

#[test]
fn a_list_has_the_last_count_after_a_restart() {
    let mut scene = Scene::on(World::new());
    scene.ask(keys_publish(&[&[1; 100_000], &[2; 100_000]]));
    let high = scene.control_bytes();
    scene.save();
    scene.world.restart();
    assert_eq!(scene.listed_control_bytes(), Some(high));

    // A login loads the workspace without measuring it, and its usage is saved with the earlier count.
    scene.login();
    assert_eq!(scene.listed_control_bytes(), Some(high));
    scene.save();
    scene.world.restart();
    assert_eq!(scene.listed_control_bytes(), Some(high));

    assert_eq!(scene.control_bytes(), high);
    assert_eq!(scene.save(), 0, "an unchanged count is not saved again");

    // A write measures the records, and from then on the saved count follows every commit.
    scene.world.restart();
    scene.login();
    scene.wrap(1);
    scene.ask(keys_fetch(scene.workspace.founder.public(), 1));
    scene.save();
    scene.world.restart();
    let low = scene.listed_control_bytes().unwrap();
    assert!(low < high - 90_000 && low == scene.control_bytes(), "{low}");
}

#[test]
fn showing_a_workspace_saves_a_count_that_its_totals_lack_unless_it_has_none() {
    // The first restart loses all totals, and the count with them.
    let mut scene = Scene::on(World::new());
    scene.world.restart();
    let counted = scene.control_bytes();
    assert_eq!(scene.save(), 0);

    // These totals are like those of an earlier release.
    scene.world.restart();
    scene.login();
    scene.save();
    scene.world.restart();
    assert_eq!(scene.listed_control_bytes(), None);

    scene.control_bytes();
    scene.save();
    scene.world.restart();
    assert_eq!(scene.listed_control_bytes(), Some(counted));
}

#[test]
fn a_write_waits_for_the_count_and_the_operator_does_not_need_it() {
    let mut scene = Scene::limited_to(MB);
    let full = scene.fill_control();
    scene.world.restart();
    scene.login();
    scene.world.store.down(&[Kind::Load], Fault::NotCommitted);
    assert_retry(&scene.wrap(1000), Code::Backpressure);
    let state = Some(State::ReadOnly);
    let shown = scene.order(|reply| {
        Request::Change(
            Change {
                state,
                limits: Vec::new(),
            },
            reply,
        )
    });
    assert_eq!((shown.state(), shown.control_bytes), (State::ReadOnly, None));
    scene.world.store.up();
    let state = Some(State::Active);
    scene.order(|reply| {
        Request::Change(
            Change {
                state,
                limits: Vec::new(),
            },
            reply,
        )
    });
    assert_eq!(scene.wrap(1000), full);
}

#[test]
fn every_frame_that_stores_counts_against_the_ingress_limit() {
    let mut scene = Scene::on(World::new());
    scene.world.advance(60_000);
    scene.set(Limit::IngressBytesPerMinute, 10_000);
    assert_eq!(scene.wrap(4_000).code(), None);
    scene.world.stored_handshake(scene.admin, group(1), &[1; 4_000]);
    let large = [2; 4_000];
    for frame in [
        send(group(1), &large),
        handshake(group(1), &large),
        wrap(group(1), 1, 99, &large),
        keys_publish(&[&large]),
    ] {
        assert_eq!(scene.ask(frame), limited(Code::GroupIngressLimited, 60, 10_000));
    }
    scene.set(Limit::IngressBytesPerMinute, 0);
    scene.remove(3);
}

#[test]
fn at_its_limits_a_workspace_removes_a_device_and_revokes_an_invite() {
    let mut scene = Scene::limited_to(100);
    let invite = scene.invite();
    scene.store(&[1; 100]);
    let (member, stolen) = [3, 4]
        .map(|n| scene.world.login(&Device::new(n), &[group(1)]))
        .into();
    let full = limited(Code::LogBudgetExhausted, 0, 100);
    assert_eq!(scene.ask(handshake(group(1), b"commit")), full);
    scene.fill_control();
    scene.remove(4);
    assert!(!scene.world.is_open(stolen));
    assert_eq!(scene.world.ask1(member, handshake(group(1), b"commit")), full);
    assert_eq!(scene.world.stored_handshake(scene.admin, group(1), b"commit"), 0);
    assert_eq!(scene.ask(revoke(&invite.token)).code(), None);
    assert_eq!(scene.world.invites(scene.admin), []);
}

#[test]
fn a_workspace_far_beyond_a_lowered_limit_removes_a_device() {
    let mut scene = Scene::limited_to(3 * MB);
    scene.fill_control();
    scene.set(Limit::LogBytes, MB);
    scene.remove(3);
    scene.world.restart();
    scene.login();
    assert_eq!(scene.add_device(), limited(Code::LogBudgetExhausted, 0, MB));
    scene.remove(4);
}

#[test]
fn a_read_only_workspace_removes_devices_and_invites_but_adds_none() {
    let mut scene = Scene::on(World::new());
    let invite = scene.invite();
    let state = Some(State::ReadOnly);
    scene.order(|reply| {
        Request::Change(
            Change {
                state,
                limits: Vec::new(),
            },
            reply,
        )
    });
    let read_only = refused(Code::ServiceReadOnly);
    assert_eq!(scene.add_device(), read_only);
    let salt = scene.workspace.salt;
    let swap = scene.workspace.removing(&[&Device::new(3)]);
    let swap = swap.with(|set| set.entries.push(Device::new(9).entry(&salt)));
    assert_eq!(
        scene
            .world
            .publish(scene.admin, &swap.by(&scene.workspace.founder)),
        read_only
    );
    assert_eq!(
        scene.ask(create(&record(&scene.workspace, 8, 1, &[group(1)]))),
        read_only
    );
    assert_eq!(scene.ask(refresh(&invite.token, group(1), 9, b"x")), read_only);
    scene.remove(3);
    assert!(!scene.world.admits(&Device::new(3), &[group(1)]));
    assert_eq!(scene.world.invites(scene.admin).len(), 1);
    assert_eq!(scene.ask(revoke(&invite.token)).code(), None);
    assert_eq!(scene.world.invites(scene.admin), []);

    scene.world.restart_with(|config| config.read_only = true);
    scene.login();
    let set = scene
        .workspace
        .removing(&[&Device::new(4)])
        .by(&scene.workspace.founder);
    assert_eq!(
        scene.world.publish(scene.admin, &set),
        read_only,
        "a read-only relay stores nothing"
    );
}

#[test]
fn at_the_log_limit_an_authorizer_writes_a_checkpoint() {
    let mut scene = Scene::limited_to(1000);
    let full = limited(Code::LogBudgetExhausted, 0, 1000);
    let (checkpoint, hash) = (send(group(1), &[2; 300]), envelope(group(1), &[2; 300]).1);
    scene.store(&[1; 1000]);
    for _ in 0..2 {
        assert_eq!(scene.ask(checkpoint.clone()), full, "nothing allows a DROP yet");
    }
    scene.fill_control();
    let chain = scene.allow_drops();
    let member = scene.world.login(&Device::new(3), &[group(1)]);
    assert_eq!(scene.world.ask1(member, checkpoint.clone()), full);
    assert_eq!(scene.ask(checkpoint).ack_seq(), Some(2));
    assert_eq!(
        scene.ask(drop_frame(&chain.drop(hash, &[]))),
        drop_ran(1, 1000, 0)
    );
    scene.world.stored(member, group(1), b"room again");
}

#[test]
fn an_authorizer_learns_of_the_limit_by_a_refusal_of_its_own() {
    let mut scene = Scene::limited_to(1000);
    let full = limited(Code::LogBudgetExhausted, 0, 1000);
    scene.allow_drops();
    scene.store(&[1; 1000]);
    let member = scene.world.login(&Device::new(3), &[group(1)]);
    assert_eq!(scene.world.ask1(member, send(group(1), b"x")), full);
    assert_eq!(scene.ask(send(group(1), b"x")), full);
    scene.store(b"x");
}

#[test]
fn a_checkpoint_that_a_drop_has_named_fits_after_chat_took_the_allowance() {
    let mut scene = Scene::limited_to(1000);
    let full = limited(Code::LogBudgetExhausted, 0, 1000);
    let chain = scene.allow_drops();
    scene.store(&[1; 1000]);
    assert_eq!(scene.ask(send(group(1), b"x")), full);
    scene.store(&[2; 100_000]);
    scene.world.restart();
    scene.login();
    for _ in 0..2 {
        assert_eq!(
            scene.ask(send(group(1), b"x")),
            full,
            "a restart gives no new allowance"
        );
    }
    scene.admin = scene.world.login(&Device::new(3), &[group(1)]);
    let request = drop_frame(&chain.drop(envelope(group(1), b"checkpoint").1, &[]));
    assert_eq!(
        scene.ask(request.clone()),
        drop_refused(Verdict::IncompleteManifest(1))
    );
    assert_eq!(scene.ask(send(group(1), b"x")), full);
    scene.store(b"checkpoint");
    assert_eq!(scene.ask(request), drop_ran(2, 101_000, 0));
}

#[test]
fn the_limit_on_control_records_holds_through_any_node() {
    let mut scene = Scene::on(World::cluster(2, config(|c| c.max_log_bytes = Some(MB))));
    scene.world.on_node(1);
    let full = limited(Code::LogBudgetExhausted, 0, MB);
    assert_eq!(scene.fill_control(), full);
    scene.world.on_node(0);
    scene.login();
    assert_eq!(scene.wrap(1000), full);
}

#[test]
fn a_device_that_has_all_connections_yields_to_the_others() {
    let mut scene = Scene::on(World::with(config(|c| {
        c.workspace_connections = Some(3);
        c.workspace_calls = Some(0);
    })));
    let full = limited(Code::RateLimited, 60, 3);
    scene.world.advance(1);
    let [idle, other] = [(); 2].map(|()| scene.world.login(&scene.workspace.founder, &[group(1)]));
    scene.world.advance(1);
    assert_eq!(
        scene.ask(call(CallId([1; 16]), group(1), 1, b"sdp")),
        limited(Code::RateLimited, 5, 0)
    );
    assert!(!scene.world.admits(&scene.workspace.founder, &[group(1)]));
    let member = scene.world.login(&Device::new(3), &[group(1)]);
    assert_eq!(only(scene.world.got(idle)), full);
    assert!(
        !scene.world.admits(&Device::new(3), &[group(1)]),
        "it has its share"
    );
    scene.world.login(&Device::new(4), &[group(1)]);
    assert_eq!(
        [scene.admin, member, idle, other].map(|c| scene.world.is_open(c)),
        [true, true, false, false]
    );
    scene.set(Limit::Connections, 4);
    scene.login();
}

#[test]
fn a_url_of_a_deleted_workspace_does_not_work_for_its_successor() {
    let Scene {
        mut world, workspace, ..
    } = Scene::on(World::new());
    let realm = workspace.minted.realm;
    let allows = |world: &World, n| {
        let name = ObjectName::new(&realm, &group(n).0, &[5; 32]).unwrap();
        [true, false].map(|is_upload| allows_transfer(&*world.store.inner, &name, is_upload).unwrap())
    };
    assert_eq!(allows(&world, 1), [true; 2]);
    removal::remove(&*world.store.inner, &realm).unwrap();
    world.restart();
    let successor = world.found("ws:one", &[], &[group(2)]);
    assert_eq!((allows(&world, 1), allows(&world, 2)), ([false; 2], [true; 2]));
    let c = world.login(&successor.founder, &[group(2)]);
    let old_invite = record(&successor, 7, 1, &[group(1)]);
    assert_eq!(
        world.ask1(c, create(&old_invite)),
        refused(Code::WriterNotInAccessSet)
    );
}
