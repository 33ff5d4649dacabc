//! Everything that a workspace stores is counted and limited, and at a limit it can still help itself (docs/operating/hosting.md).

use bytes::Bytes;
use drover_common::time::WallTime;
use drover_engine::core::Mail;
use drover_engine::weald::removal;
use drover_engine::weald::tenant::rows::Row;
use drover_engine::weald::tenant::{Answered, Change, Limit, Request, State, Tenant, allows_transfer};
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
    w: World,
    ws: Workspace,
    c: C,
    tags: u8,
}

impl Scene {
    fn on(mut w: World) -> Self {
        let ws = w.found("ws:one", &[&Device::new(3), &Device::new(4)], &[group(1)]);
        let c = w.login(&ws.founder, &[group(1)]);
        Self { w, ws, c, tags: 0 }
    }

    fn limited_to(log_bytes: u64) -> Self {
        Self::on(World::with(config(|c| c.max_log_bytes = Some(log_bytes))))
    }

    fn order(&mut self, order: impl FnOnce(Answered<Tenant>) -> Request) -> Tenant {
        let (sender, receiver) = mpsc::channel();
        let reply = Box::new(move |answer| drop(sender.send(answer)));
        let (shard, mail) = order(reply).mail(self.ws.minted.realm.clone(), self.w.config.shards);
        self.w.post(shard, mail);
        self.w.pump();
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
        let row = Row::of(&self.w.directory, self.ws.minted.realm.clone());
        let reply = Box::new(move |rows| drop(sender.send(rows)));
        self.w.post(0, Row::mail(vec![row], reply));
        self.w.pump();

        let mut rows: Vec<Row> = receiver.try_recv().unwrap();
        Row::read(&mut rows, &*self.w.store.inner, &self.w.directory).unwrap();
        let (contents, _) = rows[0].figures().unwrap();
        contents.control_bytes
    }

    /// Saves the usage totals, and returns how many commits that took.
    fn save(&mut self) -> usize {
        let before = self.w.store.calls(Kind::Commit);
        self.w.post(0, Mail::save_totals(None));
        self.w.pump();
        self.w.store.calls(Kind::Commit) - before
    }

    fn login(&mut self) {
        self.c = self.w.login(&self.ws.founder, &[group(1)]);
    }

    fn ask(&mut self, message: Bytes) -> Got {
        self.w.ask1(self.c, message)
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
        let set = self.ws.removing(&[&Device::new(device)]).by(&self.ws.founder);
        self.w.accept(self.c, &mut self.ws, set);
    }

    fn add_device(&mut self) -> Got {
        let set = self.ws.adding(&[&Device::new(9)]).by(&self.ws.founder);
        self.w.publish(self.c, &set)
    }

    /// Gives group 1 a retention chain and a policy that is due.
    fn allow_drops(&mut self) -> Chain {
        let chain = self.w.begin_chain(self.c, group(1), Device::new(50));
        let due_s = self.w.now.wall.as_ms() / 1000 + 8 * 86_400;
        let terms = a_policy(group(1), 1, due_s, &[&self.ws.founder]);
        assert_eq!(self.ask(policy(&terms)), acked(terms.digest()));
        self.w.set_wall(WallTime::from_ms(due_s * 1000));
        chain
    }
}

#[test]
fn control_records_may_take_as_much_as_the_log_and_at_least_a_megabyte() {
    for (log_limit, limit) in [(10, MB), (2 * MB, 2 * MB)] {
        let mut s = Scene::limited_to(log_limit);
        let full = limited(Code::LogBudgetExhausted, 0, limit);
        assert_eq!(s.fill_control(), full);
        assert!((limit - 200..=limit).contains(&s.control_bytes()));
        let invite = record(&s.ws, 7, 1, &[group(1)]);
        assert_eq!(s.ask(create(&invite)), full);
        assert_eq!(s.ask(keys_publish(&[&[1; 200]])), full);
        assert_eq!(s.add_device(), full);
        let tags = s.w.store.inner.directory(DirectoryKind::WrapTag).unwrap();
        assert_eq!(
            tags.len(),
            s.w.records_in(&s.ws, "wraps").len(),
            "a refused wrap claims no tag"
        );
        assert_eq!(
            s.w.stored(s.c, group(1), b"chat"),
            1,
            "the log has a limit of its own"
        );
    }
}

#[test]
fn without_a_log_limit_the_relays_default_bounds_control_records() {
    let mut s = Scene::on(World::with(config(|c| {
        c.workspace_control_bytes = Some(MB + 1);
    })));
    assert_eq!(s.fill_control(), limited(Code::LogBudgetExhausted, 0, MB + 1));
}

#[test]
fn the_count_follows_deletions_and_is_found_again_after_a_restart() {
    let mut s = Scene::on(World::new());
    let before = s.control_bytes();
    s.ask(keys_publish(&[&[1; 100_000], &[2; 100_000], &[3; 100_000]]));
    s.ask(keys_fetch(s.ws.founder.public(), 1));
    s.wrap(50_000);
    let chain = s.allow_drops();
    s.w.stored(s.c, group(1), b"old");
    s.w.stored(s.c, group(1), b"checkpoint");
    let request = chain.drop(envelope(group(1), b"checkpoint").1, &[]);
    assert_eq!(s.ask(drop_frame(&request)), drop_ran(1, 3, 0));
    let counted = s.control_bytes();
    assert!((250_000..253_000).contains(&(counted - before)), "{counted}");
    s.w.restart();
    assert_eq!(s.control_bytes(), counted);
    let read = Tenant::read(&*s.w.store.inner, &s.w.directory, &s.ws.minted.realm);
    assert_eq!(read.unwrap().control_bytes, Some(counted));
}

#[test]
fn a_list_has_the_last_count_after_a_restart() {
    let mut s = Scene::on(World::new());
    s.ask(keys_publish(&[&[1; 100_000], &[2; 100_000]]));
    let high = s.control_bytes();
    s.save();
    s.w.restart();
    assert_eq!(s.listed_control_bytes(), Some(high));

    // A login loads the workspace without measuring it, and its usage is saved with the earlier count.
    s.login();
    assert_eq!(s.listed_control_bytes(), Some(high));
    s.save();
    s.w.restart();
    assert_eq!(s.listed_control_bytes(), Some(high));

    assert_eq!(s.control_bytes(), high);
    assert_eq!(s.save(), 0, "an unchanged count is not saved again");

    // A write measures the records, and from then on the saved count follows every commit.
    s.w.restart();
    s.login();
    s.wrap(1);
    s.ask(keys_fetch(s.ws.founder.public(), 1));
    s.save();
    s.w.restart();
    let low = s.listed_control_bytes().unwrap();
    assert!(low < high - 90_000 && low == s.control_bytes(), "{low}");
}

#[test]
fn showing_a_workspace_saves_a_count_that_its_totals_lack_unless_it_has_none() {
    // The first restart loses all totals, and the count with them.
    let mut s = Scene::on(World::new());
    s.w.restart();
    let counted = s.control_bytes();
    assert_eq!(s.save(), 0);

    // These totals are like those of an earlier release.
    s.w.restart();
    s.login();
    s.save();
    s.w.restart();
    assert_eq!(s.listed_control_bytes(), None);

    s.control_bytes();
    s.save();
    s.w.restart();
    assert_eq!(s.listed_control_bytes(), Some(counted));
}

#[test]
fn a_write_waits_for_the_count_and_the_operator_does_not_need_it() {
    let mut s = Scene::limited_to(MB);
    let full = s.fill_control();
    s.w.restart();
    s.login();
    s.w.store.down(&[Kind::Load], Fault::NotCommitted);
    assert_retry(&s.wrap(1000), Code::Backpressure);
    let state = Some(State::ReadOnly);
    let shown = s.order(|reply| {
        Request::Change(
            Change {
                state,
                limits: Vec::new(),
            },
            reply,
        )
    });
    assert_eq!((shown.state(), shown.control_bytes), (State::ReadOnly, None));
    s.w.store.up();
    let state = Some(State::Active);
    s.order(|reply| {
        Request::Change(
            Change {
                state,
                limits: Vec::new(),
            },
            reply,
        )
    });
    assert_eq!(s.wrap(1000), full);
}

#[test]
fn every_frame_that_stores_counts_against_the_ingress_limit() {
    let mut s = Scene::on(World::new());
    s.w.advance(60_000);
    s.set(Limit::IngressBytesPerMinute, 10_000);
    assert_eq!(s.wrap(4_000).code(), None);
    s.w.stored_handshake(s.c, group(1), &[1; 4_000]);
    let large = [2; 4_000];
    for frame in [
        send(group(1), &large),
        handshake(group(1), &large),
        wrap(group(1), 1, 99, &large),
        keys_publish(&[&large]),
    ] {
        assert_eq!(s.ask(frame), limited(Code::GroupIngressLimited, 60, 10_000));
    }
    s.set(Limit::IngressBytesPerMinute, 0);
    s.remove(3);
}

#[test]
fn at_its_limits_a_workspace_removes_a_device_and_revokes_an_invite() {
    let mut s = Scene::limited_to(100);
    let invite = s.w.issue(s.c, &s.ws, &record(&s.ws, 7, 1, &[group(1)]));
    s.w.stored(s.c, group(1), &[1; 100]);
    let (member, stolen) = [3, 4].map(|n| s.w.login(&Device::new(n), &[group(1)])).into();
    let full = limited(Code::LogBudgetExhausted, 0, 100);
    assert_eq!(s.ask(handshake(group(1), b"commit")), full);
    s.fill_control();
    s.remove(4);
    assert!(!s.w.is_open(stolen));
    assert_eq!(s.w.ask1(member, handshake(group(1), b"commit")), full);
    assert_eq!(s.w.stored_handshake(s.c, group(1), b"commit"), 0);
    assert_eq!(s.ask(revoke(&invite.token)).code(), None);
    assert_eq!(s.w.invites(s.c), []);
}

#[test]
fn a_workspace_far_beyond_a_lowered_limit_removes_a_device() {
    let mut s = Scene::limited_to(3 * MB);
    s.fill_control();
    s.set(Limit::LogBytes, MB);
    s.remove(3);
    s.w.restart();
    s.login();
    assert_eq!(s.add_device(), limited(Code::LogBudgetExhausted, 0, MB));
    s.remove(4);
}

#[test]
fn a_read_only_workspace_removes_devices_and_invites_but_adds_none() {
    let mut s = Scene::on(World::new());
    let invite = s.w.issue(s.c, &s.ws, &record(&s.ws, 7, 1, &[group(1)]));
    let state = Some(State::ReadOnly);
    s.order(|reply| {
        Request::Change(
            Change {
                state,
                limits: Vec::new(),
            },
            reply,
        )
    });
    let read_only = refused(Code::ServiceReadOnly);
    assert_eq!(s.add_device(), read_only);
    let salt = s.ws.salt;
    let swap = s.ws.removing(&[&Device::new(3)]);
    let swap = swap.with(|set| set.entries.push(Device::new(9).entry(&salt)));
    assert_eq!(s.w.publish(s.c, &swap.by(&s.ws.founder)), read_only);
    assert_eq!(s.ask(create(&record(&s.ws, 8, 1, &[group(1)]))), read_only);
    assert_eq!(s.ask(refresh(&invite.token, group(1), 9, b"x")), read_only);
    s.remove(3);
    assert!(!s.w.admits(&Device::new(3), &[group(1)]));
    assert_eq!(s.w.invites(s.c).len(), 1);
    assert_eq!(s.ask(revoke(&invite.token)).code(), None);
    assert_eq!(s.w.invites(s.c), []);

    s.w.restart_with(|config| config.read_only = true);
    s.login();
    let set = s.ws.removing(&[&Device::new(4)]).by(&s.ws.founder);
    assert_eq!(
        s.w.publish(s.c, &set),
        read_only,
        "a read-only relay stores nothing"
    );
}

#[test]
fn at_the_log_limit_an_authorizer_writes_a_checkpoint() {
    let mut s = Scene::limited_to(1000);
    let full = limited(Code::LogBudgetExhausted, 0, 1000);
    let (checkpoint, hash) = (send(group(1), &[2; 300]), envelope(group(1), &[2; 300]).1);
    s.w.stored(s.c, group(1), &[1; 1000]);
    for _ in 0..2 {
        assert_eq!(s.ask(checkpoint.clone()), full, "nothing allows a DROP yet");
    }
    s.fill_control();
    let chain = s.allow_drops();
    let member = s.w.login(&Device::new(3), &[group(1)]);
    assert_eq!(s.w.ask1(member, checkpoint.clone()), full);
    assert_eq!(s.ask(checkpoint).ack_seq(), Some(2));
    assert_eq!(s.ask(drop_frame(&chain.drop(hash, &[]))), drop_ran(1, 1000, 0));
    s.w.stored(member, group(1), b"room again");
}

#[test]
fn an_authorizer_learns_of_the_limit_by_a_refusal_of_its_own() {
    let mut s = Scene::limited_to(1000);
    let full = limited(Code::LogBudgetExhausted, 0, 1000);
    s.allow_drops();
    s.w.stored(s.c, group(1), &[1; 1000]);
    let member = s.w.login(&Device::new(3), &[group(1)]);
    assert_eq!(s.w.ask1(member, send(group(1), b"x")), full);
    assert_eq!(s.ask(send(group(1), b"x")), full);
    s.w.stored(s.c, group(1), b"x");
}

#[test]
fn a_checkpoint_that_a_drop_has_named_fits_after_chat_took_the_allowance() {
    let mut s = Scene::limited_to(1000);
    let full = limited(Code::LogBudgetExhausted, 0, 1000);
    let chain = s.allow_drops();
    s.w.stored(s.c, group(1), &[1; 1000]);
    assert_eq!(s.ask(send(group(1), b"x")), full);
    s.w.stored(s.c, group(1), &[2; 100_000]);
    s.w.restart();
    s.login();
    for _ in 0..2 {
        assert_eq!(
            s.ask(send(group(1), b"x")),
            full,
            "a restart gives no new allowance"
        );
    }
    s.c = s.w.login(&Device::new(3), &[group(1)]);
    let request = drop_frame(&chain.drop(envelope(group(1), b"checkpoint").1, &[]));
    assert_eq!(
        s.ask(request.clone()),
        drop_refused(Verdict::IncompleteManifest(1))
    );
    assert_eq!(s.ask(send(group(1), b"x")), full);
    s.w.stored(s.c, group(1), b"checkpoint");
    assert_eq!(s.ask(request), drop_ran(2, 101_000, 0));
}

#[test]
fn the_limit_on_control_records_holds_through_any_node() {
    let mut s = Scene::on(World::cluster(2, config(|c| c.max_log_bytes = Some(MB))));
    s.w.on_node(1);
    let full = limited(Code::LogBudgetExhausted, 0, MB);
    assert_eq!(s.fill_control(), full);
    s.w.on_node(0);
    s.login();
    assert_eq!(s.wrap(1000), full);
}

#[test]
fn a_device_that_has_all_connections_yields_to_the_others() {
    let mut s = Scene::on(World::with(config(|c| {
        c.workspace_connections = Some(3);
        c.workspace_calls = Some(0);
    })));
    let full = limited(Code::RateLimited, 60, 3);
    s.w.advance(1);
    let [idle, other] = [(); 2].map(|()| s.w.login(&s.ws.founder, &[group(1)]));
    s.w.advance(1);
    assert_eq!(
        s.ask(call(CallId([1; 16]), group(1), 1, b"sdp")),
        limited(Code::RateLimited, 5, 0)
    );
    assert!(!s.w.admits(&s.ws.founder, &[group(1)]));
    let member = s.w.login(&Device::new(3), &[group(1)]);
    assert_eq!(only(s.w.got(idle)), full);
    assert!(!s.w.admits(&Device::new(3), &[group(1)]), "it has its share");
    s.w.login(&Device::new(4), &[group(1)]);
    assert_eq!(
        [s.c, member, idle, other].map(|c| s.w.is_open(c)),
        [true, true, false, false]
    );
    s.set(Limit::Connections, 4);
    s.login();
}

#[test]
fn a_url_of_a_deleted_workspace_does_not_work_for_its_successor() {
    let Scene { mut w, ws, .. } = Scene::on(World::new());
    let realm = ws.minted.realm;
    let allows = |w: &World, n| {
        let name = ObjectName::new(&realm, &group(n).0, &[5; 32]).unwrap();
        [true, false].map(|is_upload| allows_transfer(&*w.store.inner, &name, is_upload).unwrap())
    };
    assert_eq!(allows(&w, 1), [true; 2]);
    removal::remove(&*w.store.inner, &realm).unwrap();
    w.restart();
    let successor = w.found("ws:one", &[], &[group(2)]);
    assert_eq!((allows(&w, 1), allows(&w, 2)), ([false; 2], [true; 2]));
    let c = w.login(&successor.founder, &[group(2)]);
    let old_invite = record(&successor, 7, 1, &[group(1)]);
    assert_eq!(
        w.ask1(c, create(&old_invite)),
        refused(Code::WriterNotInAccessSet)
    );
}
