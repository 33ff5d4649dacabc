//! Finds the workspace that a device is founding. A *founder* holds a seat on the bootstrap invite of a workspace that
//! has no access set. Its groups do not exist yet, so only the workspace itself knows.
//!
//! In a cluster, unless this node knows the workspace, every node is asked, and names the slots that its answer holds
//! for. A node knows the founders of the workspaces that it has loaded. So before it answers for a slot that it has
//! gained, its first shard *surveys* the slot: it lists the workspaces, and loads those that have no access set. The
//! search concludes that the device is founding nothing only if the answers cover every slot; otherwise the client gets
//! `retry/failover`.

use super::lookup::Charge;
use crate::core::{Answer, Caller, ConnId, Destination, Effects, PendingRequests, Request, codec, shard_of};
use crate::weald::context::env::Env;
use crate::weald::context::rpc::{NAME_BYTES_MAX, Rpc};
use crate::weald::realm::loads::RealmIo;
use crate::weald::realm::records;
use crate::weald::refusal::Refusal;
use crate::weald::{Pending, Posted, Then, Waiter, Weald};
use drover_media::time::MonoTime;
use drover_storage::cluster::{Owner, SLOTS, Slot, SlotSet};
use drover_storage::control::Names;
use drover_storage::{Generation, Partition, RealmId};
use drover_wire::id::PublicKey;
use hashbrown::HashMap;
use minicbor::bytes::ByteArray;
use minicbor::{Decode, Encode};

/// The shard that answers, for the whole node, which workspace a device is founding.
const SURVEYOR: usize = 0;
/// The most workspaces that are checked for founders at the same time.
const CHECKS_MAX: usize = 32;
/// The most questions of the form "which workspace is this device founding?" that may wait for a [`Survey`]. Further
/// questions are answered at once. Their answers cover only the slots that have already been surveyed.
///
/// The connections that ask have no workspace yet, so their questions also count against the limit on lookups per
/// source address.
const WAITING_MAX: usize = 4096;
/// The pause after a failed [`Survey`] before another may start, so that unauthenticated clients cannot keep the store
/// busy listing workspaces.
const PAUSE_MS: u64 = 1000;

/// One node's answer to the question which workspace a device is founding.
#[derive(Debug, Default)]
pub(crate) struct Founding {
    pub(crate) realm: Option<RealmId>,
    /// The cluster slots that the node has searched. In these slots, the device is founding no workspace other than
    /// `realm`.
    pub(crate) slots: SlotSet,
}

/// Who has asked this node which workspace a device is founding.
pub(crate) enum Asker {
    /// A shard of this node, and its number for the question.
    Shard(usize, u64),
    Node(Caller),
}

/// A message between the shards of a node, during the search for the workspace that a device is founding.
pub(crate) enum Note {
    /// Asks the first shard which workspace this device is founding.
    Ask(Asker, PublicKey),
    /// Tells the shard that sent `Ask` which workspace the device is founding. The number is the one in `Asker::Shard`.
    Answer(u64, Box<Founding>),
    /// Asks a shard to load this workspace, which enters the devices that are founding it in the node's directory. The
    /// request fails unless the workspace is still served under this ownership generation.
    Load(RealmId, Generation),
    /// The answer to `Load`: the workspace's slot, and whether the node now knows which devices, if any, are founding
    /// the workspace.
    Loaded(Slot, bool),
}

/// A question in progress, put to all nodes, about which workspace a device is founding.
struct Question {
    /// The number of nodes, this one included, that have not answered yet.
    unanswered: usize,
    /// The slots that have been searched by the nodes that have answered so far.
    covered: SlotSet,
    /// The question's count against the limits on concurrent lookups. It is released with the last answer.
    charge: Option<Charge>,
    /// The callback for the result. It is taken and called as soon as the result is certain.
    then: Option<Then<Result<Option<RealmId>, Refusal>>>,
}

/// A survey in progress. It goes through the workspaces in the slots that this node has gained, and loads each
/// workspace that has no access set. The node then knows every device that holds a seat on one of their bootstrap
/// invites.
struct Survey {
    /// The generation of each slot that is being surveyed. A slot is removed if one of its workspaces cannot be examined.
    slots: HashMap<Slot, Generation>,
    has_failed: bool,
    /// The workspaces that are still to be examined for founders.
    unchecked: Vec<RealmId>,
    /// The number of workspaces that are being examined.
    checking: usize,
}

/// The state of the searches for the workspace that a device is founding: this shard's open questions and, on the first
/// shard only, which slots have been surveyed for founders.
#[derive(Default)]
pub(crate) struct Founders {
    questions: HashMap<u64, Question>,
    next_question: u64,
    /// The ownership generation under which a `Survey` has found all founders in each slot. Under another generation
    /// the slot needs a new survey.
    surveyed: HashMap<Slot, Generation>,
    survey: Option<Survey>,
    /// The shards and nodes that have asked which workspace a device is founding, and are answered when the survey
    /// ends.
    waiting: Vec<(Asker, PublicKey)>,
    paused_until: MonoTime,
}

impl Weald {
    /// Calls `then` with the workspace that the device is founding, or with a temporary error if that cannot be told now.
    pub(crate) fn find_founding(
        &mut self,
        conn: ConnId,
        device: PublicKey,
        fx: &mut dyn Effects,
        then: impl FnOnce(&mut Self, Result<Option<RealmId>, Refusal>, &mut dyn Effects) + Send + 'static,
    ) {
        let here = self.env.directory.founding(&device, self.env.now.wall);
        if here.is_some() || !self.env.placement.is_shared() {
            then(self, Ok(here), fx);
            return;
        }

        let peers: Vec<_> = self.env.placement.peers().collect();
        let nodes = peers.len() + 1; // this node is asked too
        // Each node that is asked counts as one concurrent lookup, until `node_answered` releases the charge.
        let charge = match self.sessions.charge_lookup(conn, nodes, &self.env) {
            Ok(charge) => charge,
            Err(refusal) => {
                then(self, Err(refusal), fx);
                return;
            }
        };

        let number = self.sessions.founders.next_question;
        self.sessions.founders.next_question += 1;
        let question = Question {
            unanswered: nodes,
            covered: SlotSet::default(),
            charge,
            then: Some(Box::new(then)),
        };
        self.sessions.founders.questions.insert(number, question);

        post(
            SURVEYOR,
            Note::Ask(Asker::Shard(self.env.shard, number), device),
            fx,
        );
        let rpc = Rpc::Founding {
            device: device.0.into(),
        };
        for peer in peers {
            self.pending.send_rpc(
                Destination::Node(peer),
                codec::encode(&rpc),
                fx,
                move |weald, reply, fx| {
                    // A node that cannot be reached counts as having searched no slot. Unless the other answers settle
                    // the question, the client then has to retry.
                    let founding = reply.ok().and_then(|reply| FoundingReply::read(&reply));
                    weald.node_answered(number, founding.unwrap_or_default(), fx);
                },
            );
        }
    }

    pub(crate) fn on_founders_note(&mut self, note: Note, fx: &mut dyn Effects) {
        let founders = &mut self.sessions.founders;
        let pending = &mut self.pending;
        let env = &self.env;
        match note {
            Note::Ask(asker, device) => founders.asked(asker, device, pending, env, fx),
            Note::Answer(number, founding) => self.node_answered(number, *founding, fx),
            Note::Load(realm, generation) if env.serving(&realm) == Some(generation) => {
                self.when_loaded(&realm, Waiter::Survey, fx);
            }
            Note::Load(realm, _) => post(SURVEYOR, Note::Loaded(Slot::of(&realm), false), fx),
            Note::Loaded(slot, is_known) => founders.workspace_checked(slot, is_known, pending, env, fx),
        }
    }

    /// Takes one node's answer to the question which workspace a device is founding. Passes the result on once a node
    /// has named a workspace, the answers cover every slot, or all nodes have answered.
    fn node_answered(&mut self, number: u64, founding: Founding, fx: &mut dyn Effects) {
        let Some(question) = self.sessions.founders.questions.get_mut(&number) else {
            return;
        };
        question.unanswered -= 1;
        question.covered.extend(founding.slots.iter());

        let is_certain = founding.realm.is_some() || question.covered.iter().count() == SLOTS;
        let is_last = question.unanswered == 0;
        let then = if is_certain || is_last {
            question.then.take()
        } else {
            None
        };
        if is_last && let Some(question) = self.sessions.founders.questions.remove(&number) {
            self.sessions.lookups.release(question.charge);
        }

        match then {
            Some(then) if is_certain => then(self, Ok(founding.realm), fx),
            Some(then) => then(self, Err(Refusal::OWNER_UNREACHABLE), fx),
            None => {}
        }
    }
}

impl Founders {
    /// The slots that this node serves, each with its ownership generation and whether a `Survey` has found all its
    /// founders under that generation.
    fn served_slots(&self, env: &Env) -> impl Iterator<Item = (Slot, Generation, bool)> {
        Slot::all().filter_map(|slot| match env.placement.owner_of(|| slot) {
            Owner::Here(generation) if !env.is_lease_overdue() => {
                let is_surveyed = self.surveyed.get(&slot) == Some(&generation);
                Some((slot, generation, is_surveyed))
            }
            _ => None,
        })
    }

    /// Tells `asker` which of this node's workspaces the device is founding. If some slots have not been surveyed for
    /// founders yet, the answer waits for a survey if it can. An answer that does not wait is still correct, because it
    /// lists only the surveyed slots as searched.
    pub(crate) fn asked(
        &mut self,
        asker: Asker,
        device: PublicKey,
        pending: &mut PendingRequests<Pending>,
        env: &Env,
        fx: &mut dyn Effects,
    ) {
        let unsurveyed: HashMap<_, _> = self
            .served_slots(env)
            .filter_map(|(slot, generation, is_surveyed)| (!is_surveyed).then_some((slot, generation)))
            .collect();

        let has_survey_just_failed = env.now.mono < self.paused_until;
        if unsurveyed.is_empty()
            || env.shard != SURVEYOR
            || has_survey_just_failed
            || self.waiting.len() >= WAITING_MAX
            || env.directory.founding(&device, env.now.wall).is_some()
        {
            self.tell_who_founds(asker, &device, env, fx);
            return;
        }

        self.waiting.push((asker, device));
        // A running survey is not extended. Slots that it does not cover are left to a later question.
        if self.survey.is_none() {
            self.survey = Some(Survey {
                slots: unsurveyed,
                has_failed: false,
                unchecked: Vec::new(),
                checking: 0,
            });
            pending.read(Request::Names(Names::Realms), fx, |weald, answer, fx| {
                let founders = &mut weald.sessions.founders;
                founders.workspaces_listed(answer, &mut weald.pending, &weald.env, fx)
            });
        }
    }

    /// Tells `asker` which of this node's workspaces the device is founding, if any, and which slots were searched:
    /// those that have been surveyed for founders.
    fn tell_who_founds(&self, asker: Asker, device: &PublicKey, env: &Env, fx: &mut dyn Effects) {
        // The order of these two reads matters. At any moment another shard may stop serving the device's workspace,
        // and remove its founders from the directory. If `founding` misses the device for that reason, the later call
        // of `intact` sees the removal, and leaves the workspace's slot out of those that the answer lists as searched.
        // So the answer never wrongly says that the device founds nothing in that slot.
        let realm = env.directory.founding(device, env.now.wall);
        let surveyed = self.served_slots(env).filter(|(_, _, is_surveyed)| *is_surveyed);
        let slots = env
            .directory
            .intact(surveyed.map(|(slot, generation, _)| (slot, generation)));

        let founding = Founding { realm, slots };
        match asker {
            Asker::Shard(shard, number) => post(shard, Note::Answer(number, Box::new(founding)), fx),
            Asker::Node(caller) => fx.reply(caller, codec::encode(&FoundingReply::of(&founding))),
        }
    }

    /// Takes the store's list of all workspaces, and starts to look for founders in those whose slots are being
    /// surveyed.
    fn workspaces_listed(
        &mut self,
        answer: Answer,
        pending: &mut PendingRequests<Pending>,
        env: &Env,
        fx: &mut dyn Effects,
    ) {
        let Some(survey) = &mut self.survey else {
            return;
        };
        if let Answer::Names(Ok(entries)) = answer {
            env.directory.learn(&entries);
            let realms = entries.into_iter().map(|entry| entry.realm);
            survey.unchecked = realms
                .filter(|realm| survey.slots.contains_key(&Slot::of(realm)))
                .collect();
        } else {
            survey.slots.clear();
            survey.has_failed = true;
        }
        self.continue_survey(pending, env, fx);
    }

    /// Examines further workspaces for founders. After the last, answers the shards and nodes that have waited for the
    /// survey.
    fn continue_survey(&mut self, pending: &mut PendingRequests<Pending>, env: &Env, fx: &mut dyn Effects) {
        while let Some(survey) = self.survey.as_mut().filter(|s| s.checking < CHECKS_MAX)
            && let Some(realm) = survey.unchecked.pop()
        {
            let slot = Slot::of(&realm);
            // A node that is shutting down loads no more workspaces, so the slot stays unsurveyed.
            if env.draining {
                survey.slots.remove(&slot);
            }
            let Some(&generation) = survey.slots.get(&slot) else {
                continue;
            };

            // A workspace is being founded only until it has an access set, so it is loaded only if it lacks `HEAD`,
            // the record of its newest set's version. `workspace_checked` lowers `checking` again, after the load if
            // there is one.
            survey.checking += 1;
            let request = Request::Get(Partition::main(realm.clone()), records::HEAD.to_vec());
            pending.read(request, fx, move |weald, answer, fx| match answer {
                Answer::Get(Ok(None)) => {
                    let shard = shard_of(&realm, weald.env.config.shards);
                    post(shard, Note::Load(realm, generation), fx);
                }
                answer => {
                    // Either the workspace has an access set, and so no founder, or the read has failed.
                    let is_known = matches!(answer, Answer::Get(Ok(_)));
                    let founders = &mut weald.sessions.founders;
                    founders.workspace_checked(slot, is_known, &mut weald.pending, &weald.env, fx)
                }
            });
        }

        let Some(survey) = self.survey.take_if(|survey| survey.checking == 0) else {
            return;
        };
        self.surveyed.extend(survey.slots);
        if survey.has_failed {
            self.paused_until = env.now.mono + PAUSE_MS;
        }
        for (asker, device) in std::mem::take(&mut self.waiting) {
            self.tell_who_founds(asker, &device, env, fx);
        }
    }

    /// Notes that the survey has finished with one workspace in `slot`. `is_known` says whether the workspace's
    /// founders, if any, are known now. If they are not, the slot stays unsurveyed.
    fn workspace_checked(
        &mut self,
        slot: Slot,
        is_known: bool,
        pending: &mut PendingRequests<Pending>,
        env: &Env,
        fx: &mut dyn Effects,
    ) {
        if let Some(survey) = &mut self.survey {
            survey.checking -= 1;
            if !is_known {
                survey.slots.remove(&slot);
                survey.has_failed = true;
            }
        }
        self.continue_survey(pending, env, fx);
    }
}

/// Reports the end of a workspace's load to the `SURVEYOR` shard, which asked for the load in order to learn who is
/// founding the workspace. `is_there` says whether the workspace is in memory now. A damaged workspace admits nobody,
/// so it is reported as known to have no founder.
pub(crate) fn loaded_for_survey(realm: &RealmId, io: &RealmIo, is_there: bool, fx: &mut dyn Effects) {
    let is_known = is_there || io.is_damaged;
    post(SURVEYOR, Note::Loaded(Slot::of(realm), is_known), fx);
}

fn post(shard: usize, note: Note, fx: &mut dyn Effects) {
    fx.post(shard, Posted::Founders(note).into());
}

/// A [`Founding`] as it is encoded in the reply to another node.
#[derive(Encode, Decode)]
pub(crate) struct FoundingReply<'a> {
    #[b(0)]
    realm: Option<&'a str>,
    /// A bitmap of the slots that the node has searched. Slot `n` is bit `n % 8` of byte `n / 8`, where bit 0 is the
    /// least significant.
    #[n(1)]
    slots: ByteArray<{ SLOTS / 8 }>,
}

impl<'a> FoundingReply<'a> {
    pub(crate) fn of(founding: &'a Founding) -> Self {
        let mut slots = [0; SLOTS / 8];
        for slot in founding.slots.iter() {
            slots[slot.index() / 8] |= 1 << (slot.index() % 8);
        }
        Self {
            realm: founding.realm.as_ref().map(|realm| &*realm.0),
            slots: slots.into(),
        }
    }

    pub(crate) fn read(reply: &'a [u8]) -> Option<Founding> {
        let reply: Self = codec::decode(reply, 2 * NAME_BYTES_MAX)?;
        let mut slots = SlotSet::default();
        slots.extend(
            Slot::all().filter(|slot| reply.slots[slot.index() / 8] & (1 << (slot.index() % 8)) != 0),
        );
        let realm = reply.realm.map(|realm| RealmId(realm.into()));
        Some(Founding { realm, slots })
    }
}
