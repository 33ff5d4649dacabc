//! A client behaviour that deletes history. For each group it publishes the first retention control, which names the
//! key that signs DROPs, and then, once the workspace has two authorizers, a policy that allows deletion at once. After
//! that it repeatedly picks an envelope as the checkpoint and DROPs those below it, except up to two that it names as
//! snapshots. The model checks each completed DROP.

use super::{Ask, Kind, Notice, Session};
use crate::weald::Environment;
use drover_wire::id::{GroupId, Hash, Signature};
use drover_wire::weald::blob;
use drover_wire::weald::drop::{Request, Response};
use drover_wire::weald::frame::Frame;
use drover_wire::weald::retention::{Control, Policy};
use ed25519_dalek::SigningKey;
use std::collections::{BTreeMap, BTreeSet};

const UNSIGNED: Signature = Signature([0; 64]);
/// The epoch of the only control record that the client publishes for a group.
const CONTROL_EPOCH: u64 = 0;
/// The version of the only policy that the client publishes for a group.
const POLICY_VERSION: u64 = 1;

/// How far the client has come in publishing one group's retention records: first the control record, then the policy.
#[derive(Default)]
struct GroupProgress {
    begun: bool,
    has_policy: bool,
    /// The DROP that the client sent last, which the model checks once the relay has carried it out.
    last_drop: Option<Request>,
}

/// Publishes retention records and sends DROP.
#[derive(Default)]
pub struct RetentionAdmin {
    progress: BTreeMap<GroupId, GroupProgress>,
    waits: bool,
}

impl RetentionAdmin {
    /// Publishes the group's first retention control record, which names `key` as the key that signs DROPs.
    fn begin(me: &mut Session, group: GroupId, key: &SigningKey, out: &mut Environment) {
        let control = Control {
            group,
            epoch: CONTROL_EPOCH,
            verifier: me.identity.public(),
            prev: None,
            sig: UNSIGNED,
        };
        let payload = blob::Request::Control(control.signed(key)).encode();
        me.ask(&Frame::Blob { payload: &payload }, Ask::Begin(group), out);
    }

    /// Publishes a retention policy that allows deletion at once. That needs the signatures of at least two
    /// authorizers; returns `false` if the workspace has fewer.
    fn policy(me: &mut Session, group: GroupId, out: &mut Environment) -> bool {
        let head = out.model.access[me.workspace].head();
        let authorizers = head.map(|set| set.authorizers.clone()).unwrap_or_default();
        if authorizers.len() < 2 {
            return false;
        }

        let mut policy = Policy {
            group,
            version: POLICY_VERSION,
            media_after_days: 30,
            text_after_days: 0,
            not_before_s: 0,
            authorizers: authorizers.clone(),
            sigs: Vec::new(),
        };
        for key in authorizers.iter().filter_map(|device| out.key_of(device)) {
            policy = policy.signed(&key);
        }

        let payload = blob::Request::Policy(policy).encode();
        me.ask(&Frame::Blob { payload: &payload }, Ask::Policy(group), out);
        true
    }

    /// Picks one of the client's envelopes as the checkpoint, and sends a DROP of all envelopes with lower sequence
    /// numbers, except up to two that it names as snapshots to keep. Returns the request, or `None` if the client holds
    /// no envelope of the group.
    fn drop_envelopes(
        me: &mut Session,
        group: GroupId,
        key: &SigningKey,
        out: &mut Environment,
    ) -> Option<Request> {
        let mut held: Vec<(u64, Hash)> = me
            .held
            .get(&group)?
            .envelopes
            .iter()
            .map(|(id, seq)| (*seq, *id))
            .collect();
        // If a DROP deletes the newest records that the id files list, the files are erased instead of trimmed. So most
        // DROPs choose their checkpoint among the oldest third of the envelopes.
        if out.host.plan.has_id_files && out.host.rng.chance(0.8) {
            held.sort_unstable();
            held.truncate(held.len() / 3);
        }
        let (barrier, checkpoint) = *out.host.rng.pick(&held)?;

        let below: Vec<Hash> = held
            .iter()
            .filter(|(seq, _)| *seq < barrier)
            .map(|(_, id)| *id)
            .collect();
        let mut snapshots = BTreeSet::new();
        for _ in 0..out.host.rng.below(3) {
            snapshots.extend(out.host.rng.pick(&below));
        }

        let request = Request {
            group,
            checkpoint,
            snapshots: snapshots.into_iter().collect(),
            epoch: CONTROL_EPOCH,
            policy_version: Some(POLICY_VERSION),
            // The policy authorizes the DROP, so it needs no destruction record.
            destruction_digest: None,
            sig: UNSIGNED,
        }
        .signed(key);
        let payload = request.encode();
        me.ask(&Frame::Drop { payload: &payload }, Ask::Drop(group), out);
        Some(request)
    }
}

impl Kind for RetentionAdmin {
    fn act(&mut self, me: &mut Session, out: &mut Environment) {
        let Some(group) = out.host.rng.pick(&me.groups).copied() else {
            return;
        };
        if self.waits {
            return;
        }

        let key = SigningKey::from_bytes(&me.identity.seed());
        let progress = self.progress.entry(group).or_default();
        self.waits = true;
        if !progress.begun {
            Self::begin(me, group, &key, out);
        } else if !progress.has_policy {
            self.waits = Self::policy(me, group, out);
        } else {
            progress.last_drop = Self::drop_envelopes(me, group, &key, out);
            self.waits = progress.last_drop.is_some();
        }
    }

    fn on_notice(&mut self, notice: &Notice, me: &mut Session, out: &mut Environment) {
        let ask = match notice {
            Notice::Answered(ask, _) | Notice::Refused(ask, _) | Notice::Lost(ask) => *ask,
            Notice::Admitted => return,
        };
        let (Ask::Begin(group) | Ask::Policy(group) | Ask::Drop(group)) = ask else {
            return;
        };

        self.waits = false;
        let progress = self.progress.entry(group).or_default();
        // A refused or lost DROP needs no report. The model saw it reach the relay, and already allows for what it may
        // have deleted.
        let Notice::Answered(_, frame) = notice else {
            return;
        };

        match ask {
            Ask::Begin(_) => progress.begun = true,
            Ask::Policy(_) => progress.has_policy = true,
            _ => {
                let Ok(Frame::Drop { payload }) = Frame::decode(frame) else {
                    return;
                };
                if let (Ok(Response::Ran { deleted, .. }), Some(request)) =
                    (Response::decode(payload), progress.last_drop.take())
                {
                    out.host.coverage.add("DROPs", 1);
                    out.host.coverage.add("envelopes dropped", deleted);
                    out.model.dropped(&request, &me.name);
                }
            }
        }
    }

    fn is_busy(&self) -> bool {
        self.waits
    }
}
