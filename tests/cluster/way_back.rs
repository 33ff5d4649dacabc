//! This release and the last one take turns on one embedded store. Whatever this one derives from the log is then stale,
//! because the other has written, deleted and compacted without knowing of it.

use crate::clients::{self, Team};
use crate::nodes::{Cluster, Node};
use crate::versions::released_program;
use crate::{soon, until};
use drover_client::{Connection, retention};
use drover_test_support::relay::program;
use drover_wire::id::Signature;
use drover_wire::weald::drop::{Request, Response};
use drover_wire::weald::frame::Frame;
use drover_wire::weald::retention::{Control, Policy};
use ed25519_dalek::SigningKey;
use std::assert_matches;
use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

/// The envelopes that the lasting workspace gets before each deletion, and again after it. Only both together are
/// enough for an id file.
const ENVELOPES_PER_STEP: usize = 600;
/// How many of its oldest envelopes it then deletes.
const DROPPED_PER_TURN: usize = 100;
const IN_FLIGHT_MAX: usize = 200;
const UNSIGNED: Signature = Signature([0; 64]);

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs DROVER_TEST_RELEASED_PROGRAM"]
async fn each_release_serves_what_the_other_has_written_compacted_and_erased() {
    let mut cluster = Cluster::embedded().await;
    let node = &mut cluster[0];
    // On one shard, the workspaces share the log's segments.
    node.set("DROVER_SHARDS", "1")
        .set("DROVER_ERASE_INTERVAL", "1s")
        .start();
    let mut lasting = Tenant::found(node).await;
    lasting.allow_drops(node).await;
    let mut leaving = vec![Tenant::found(node).await, Tenant::found(node).await];

    for next_program in [released_program(), program().into()] {
        for tenant in &mut leaving {
            tenant.write(node, &new_ids(20)).await;
        }
        lasting.write(node, &new_ids(ENVELOPES_PER_STEP)).await;

        // The deleted records lie among live ones, so erasing them takes a compaction.
        let store = node.folder.join("store");
        let deleted = leaving.pop().unwrap();
        let doomed = [deleted.ids()[0], lasting.droppable()[0]];
        until("the envelopes are in the files", || {
            doomed.iter().all(|id| holds(&store, *id))
        });
        node.command(&["workspace", "delete", &deleted.team.name, "--yes"]);
        let dropped = lasting.drop_oldest(node).await;
        until("they are erased", || !doomed.iter().any(|id| holds(&store, *id)));

        lasting.write(node, &new_ids(ENVELOPES_PER_STEP)).await;
        until("there are id files to become stale", || {
            fs::read_dir(node.folder.join("ids")).is_ok_and(|mut entries| entries.next().is_some())
        });

        node.stop();
        node.program = next_program;
        node.command(&["verify"]);
        node.start();

        for tenant in leaving.iter().chain([&lasting]) {
            tenant.assert_whole(node).await;
        }
        assert!(
            deleted
                .team
                .connect(&node.target, &deleted.team.founder)
                .await
                .is_err()
        );
        // What was deleted is no duplicate any more.
        lasting.write(node, &dropped).await;
    }
}

/// Contents of envelopes. They are random, so that the store's files hold them nowhere else.
fn new_ids(count: usize) -> Vec<u64> {
    (0..count).map(|_| fastrand::u64(..)).collect()
}

/// Whether a file at or below `path` holds this envelope's content. The relay may remove files meanwhile.
fn holds(path: &Path, id: u64) -> bool {
    let content = id.to_be_bytes();
    match fs::read_dir(path) {
        Ok(entries) => entries.flatten().any(|entry| holds(&entry.path(), id)),
        Err(_) => {
            // The files are allocated ahead, and searching all their zeros would take an unoptimised test seconds.
            let mut bytes = fs::read(path).unwrap_or_default();
            while let Some(rest) = bytes.strip_suffix(&[0; 8192]) {
                bytes.truncate(rest.len() + content.len());
            }
            bytes.windows(content.len()).any(|window| window == content)
        }
    }
}

/// A workspace, and what its root group must hold.
struct Tenant {
    team: Team,
    ids_by_seq: BTreeMap<u64, u64>,
    /// How many of the oldest envelopes are checkpoints of earlier DROPs, which later ones keep.
    checkpoints: usize,
}

impl Tenant {
    async fn found(node: &Node) -> Self {
        Self {
            team: Team::found(node).await,
            ids_by_seq: BTreeMap::new(),
            checkpoints: 0,
        }
    }

    fn ids(&self) -> Vec<u64> {
        self.ids_by_seq.values().copied().collect()
    }

    fn droppable(&self) -> Vec<u64> {
        self.ids().split_off(self.checkpoints)
    }

    fn key(&self) -> SigningKey {
        SigningKey::from_bytes(&self.team.founder.seed())
    }

    async fn session(&self, node: &Node) -> Connection {
        self.team.session(&node.target, &self.team.founder).await
    }

    /// Sends the envelopes, and returns the numbers with which they are acknowledged.
    async fn send(&self, node: &Node, ids: &[u64]) -> Vec<u64> {
        let mut connection = self.session(node).await;
        let mut seqs = Vec::new();
        for some in ids.chunks(IN_FLIGHT_MAX) {
            for id in some {
                let envelope = &self.team.envelope(*id).encode();
                connection.send(&Frame::Send { envelope }).await.unwrap();
            }
            for answer in soon(clients::pending(&mut connection)).await.unwrap() {
                if let Ok(Frame::SendAck { seq, .. }) = answer.frame() {
                    seqs.push(seq);
                }
            }
        }
        assert_eq!(seqs.len(), ids.len());
        seqs
    }

    /// Stores envelopes that the group does not hold, so each must get a new number.
    async fn write(&mut self, node: &Node, ids: &[u64]) {
        for (seq, id) in self.send(node, ids).await.into_iter().zip(ids) {
            assert!(
                self.ids_by_seq.keys().next_back() < Some(&seq),
                "{seq} is not new"
            );
            self.ids_by_seq.insert(seq, *id);
        }
    }

    /// Checks that each envelope is known as a duplicate, and that the group holds exactly these.
    async fn assert_whole(&self, node: &Node) {
        let seqs = Vec::from_iter(self.ids_by_seq.keys().copied());
        assert_eq!(self.send(node, &self.ids()).await, seqs);

        let [envelopes, _] = self.team.log(&node.target, self.team.groups[0]).await;
        assert_eq!(envelopes, self.ids_by_seq);
    }

    /// Publishes a retention policy. With a second authorizer, it applies at once.
    async fn allow_drops(&mut self, node: &Node) {
        let mut connection = self.session(node).await;
        let key = self.key();
        let Team {
            workspace,
            founder,
            members: [second, ..],
            groups: [group, _],
            ..
        } = &mut self.team;

        let mut draft = workspace.draft();
        draft.add_authorizer(&second.public());
        workspace
            .publish(&mut connection, draft.sign(founder).unwrap())
            .await
            .unwrap();

        let control = Control {
            group: *group,
            epoch: 0,
            verifier: founder.public(),
            prev: None,
            sig: UNSIGNED,
        };
        retention::publish_control(&mut connection, &control.signed(&key))
            .await
            .unwrap();

        let policy = Policy {
            group: *group,
            version: 1,
            media_after_days: 30,
            text_after_days: 0,
            not_before_s: 0,
            authorizers: vec![founder.public(), second.public()],
            sigs: Vec::new(),
        };
        let policy = policy
            .signed(&key)
            .signed(&SigningKey::from_bytes(&second.seed()));
        retention::publish_policy(&mut connection, &policy).await.unwrap();
    }

    /// Deletes the oldest envelopes with a DROP, and returns them.
    async fn drop_oldest(&mut self, node: &Node) -> Vec<u64> {
        let droppable = self.droppable();
        let (dropped, rest) = droppable.split_at(DROPPED_PER_TURN);
        let request = Request {
            group: self.team.groups[0],
            checkpoint: self.team.envelope(rest[0]).hash(),
            snapshots: Vec::new(),
            epoch: 0,
            policy_version: Some(1),
            destruction_digest: None,
            sig: UNSIGNED,
        };
        let answer =
            retention::drop_before(&mut self.session(node).await, &request.signed(&self.key())).await;
        assert_matches!(answer, Ok(Response::Ran { .. }), "{answer:?}");

        self.checkpoints += 1;
        self.ids_by_seq.retain(|_, id| !dropped.contains(id));
        dropped.to_vec()
    }
}
