//! Finds the workspace that a device is founding. A *founder* holds a seat on the bootstrap invite of a workspace that
//! has no access set. Its groups do not exist yet, so only the workspace itself knows.
//!
//! On a shared store, unless this node knows the workspace, every node is asked, and names the slots that its answer
//! holds for. A node knows the founders of the workspaces that it has loaded. So before it answers for a slot that it has
//! gained, its first shard *surveys* the slot: it lists the workspaces, and loads those that have no access set. Nobody
//! is founding only if the answers cover every slot; otherwise the client gets `retry/failover`.

use super::lookup::Charge;
use crate::core::{Answer, Caller, ConnId, Destination, Effects, Request, codec, shard_of};
use crate::weald::context::call::{Call, NAME_BYTES_MAX};
use crate::weald::ids::RealmIdx;
use crate::weald::realm::records;
use crate::weald::{Posted, Then, Waiter, Weald};
use drover_storage::cluster::{Owner, SLOTS, Slot, SlotSet};
use drover_storage::control::Names;
use drover_storage::{Generation, Partition, RealmId};
use drover_wire::id::PublicKey;
use drover_wire::weald::error::{Code, Refusal};
use hashbrown::HashMap;
use minicbor::bytes::ByteArray;
use minicbor::{Decode, Encode};

/// The shard that answers for its node.
const SURVEYOR: usize = 0;
/// Workspaces that a survey examines at once.
const CHECKS_MAX: usize = 32;
/// Questions that wait for a survey. Further ones are answered without it.
const WAITING_MAX: usize = 4096;
/// The pause after a survey that has failed, so that strangers cannot keep the store listing.
const PAUSE_MS: u64 = 1000;

/// One node's answer.
#[derive(Debug, Default)]
pub(crate) struct Founding {
    pub(crate) realm: Option<RealmId>,
    /// The slots in which the device is founding nothing else.
    pub(crate) slots: SlotSet,
}

/// Who has asked this node.
pub(crate) enum Asker {
    /// A shard of this node, and its number for the question.
    Shard(usize, u64),
    Node(Caller),
}

/// Mail between the shards of a node.
pub(crate) enum Note {
    Ask(Asker, PublicKey),
    Answer(u64, Box<Founding>),
    /// Load this workspace for a survey under this generation.
    Load(RealmId, Generation),
    /// Whether the founders of a workspace in this slot are known now.
    Loaded(Slot, bool),
}

/// A question to all nodes.
struct Question {
    unanswered: usize,
    covered: SlotSet,
    charge: Option<Charge>,
    /// Taken as soon as the result is certain.
    then: Option<Then<Result<Option<RealmId>, Refusal>>>,
}

/// A survey in progress.
struct Survey {
    /// The generation of each slot that it is about. A slot is removed if one of its workspaces cannot be examined.
    slots: HashMap<Slot, Generation>,
    has_failed: bool,
    unchecked: Vec<RealmId>,
    checking: usize,
}

/// A shard's questions, and on the first shard the surveys.
#[derive(Default)]
pub(crate) struct Founders {
    questions: HashMap<u64, Question>,
    next_question: u64,
    /// The generation under which each slot was surveyed.
    surveyed: HashMap<Slot, Generation>,
    survey: Option<Survey>,
    waiting: Vec<(Asker, PublicKey)>,
    paused_until_ms: u64,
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
        let here = self.env.directory.founding(&device, self.env.now.wall_ms);
        if here.is_some() || !self.env.placement.is_shared() {
            return then(self, Ok(here), fx);
        }
        let peers: Vec<_> = self.env.placement.peers().collect();
        let charge = match self.charge_lookup(conn, peers.len() + 1) {
            Ok(charge) => charge,
            Err(refusal) => return then(self, Err(refusal), fx),
        };
        let number = self.founders.next_question;
        self.founders.next_question += 1;
        let question = Question {
            unanswered: peers.len() + 1,
            covered: SlotSet::default(),
            charge,
            then: Some(Box::new(then)),
        };
        self.founders.questions.insert(number, question);
        post(
            SURVEYOR,
            Note::Ask(Asker::Shard(self.env.shard, number), device),
            fx,
        );
        let call = Call::Founding {
            device: device.0.into(),
        };
        for peer in peers {
            self.pending.call_node(
                Destination::Node(peer),
                codec::encode(&call),
                fx,
                move |weald, reply, fx| {
                    let founding = reply.and_then(|reply| FoundingReply::read(&reply));
                    weald.node_answered(number, founding.unwrap_or_default(), fx);
                },
            );
        }
    }

    pub(crate) fn on_founders_note(&mut self, note: Note, fx: &mut dyn Effects) {
        match note {
            Note::Ask(asker, device) => self.asked_who_founds(asker, device, fx),
            Note::Answer(number, founding) => self.node_answered(number, *founding, fx),
            Note::Load(realm, generation) if self.env.serving(&realm) == Some(generation) => {
                self.when_loaded(&realm, Waiter::Survey, fx);
            }
            Note::Load(realm, _) => post(SURVEYOR, Note::Loaded(Slot::of(&realm), false), fx),
            Note::Loaded(slot, is_known) => self.workspace_checked(slot, is_known, fx),
        }
    }

    fn node_answered(&mut self, number: u64, founding: Founding, fx: &mut dyn Effects) {
        let Some(question) = self.founders.questions.get_mut(&number) else {
            return;
        };
        question.unanswered -= 1;
        question.covered.extend(founding.slots.iter());
        let is_certain = founding.realm.is_some() || question.covered.iter().count() == SLOTS;
        let is_last = question.unanswered == 0;
        let then = question.then.take_if(|_| is_certain || is_last);
        if is_last && let Some(question) = self.founders.questions.remove(&number) {
            self.lookups.release(question.charge);
        }
        match then {
            Some(then) if is_certain => then(self, Ok(founding.realm), fx),
            Some(then) => then(self, Err(Code::Failover.into()), fx),
            None => {}
        }
    }

    /// The slots that are served here, each with its generation and whether it has been surveyed under that.
    fn served_slots(&self) -> impl Iterator<Item = (Slot, Generation, bool)> {
        Slot::all().filter_map(|slot| match self.env.placement.owner_of(|| slot) {
            Owner::Here(generation) if !self.env.is_lease_overdue() => {
                let is_surveyed = self.founders.surveyed.get(&slot) == Some(&generation);
                Some((slot, generation, is_surveyed))
            }
            _ => None,
        })
    }

    /// Answers for this node, after a survey if one is needed.
    pub(crate) fn asked_who_founds(&mut self, asker: Asker, device: PublicKey, fx: &mut dyn Effects) {
        let slots: HashMap<_, _> = self
            .served_slots()
            .filter_map(|(slot, generation, is_surveyed)| (!is_surveyed).then_some((slot, generation)))
            .collect();
        if slots.is_empty()
            || self.env.shard != SURVEYOR
            || self.env.now.mono_ms < self.founders.paused_until_ms
            || self.founders.waiting.len() >= WAITING_MAX
            || self
                .env
                .directory
                .founding(&device, self.env.now.wall_ms)
                .is_some()
        {
            return self.tell_who_founds(asker, &device, fx);
        }
        self.founders.waiting.push((asker, device));
        if self.founders.survey.is_none() {
            self.founders.survey = Some(Survey {
                slots,
                has_failed: false,
                unchecked: Vec::new(),
                checking: 0,
            });
            self.pending
                .read(Request::Names(Names::Realms), fx, Self::workspaces_listed);
        }
    }

    fn tell_who_founds(&mut self, asker: Asker, device: &PublicKey, fx: &mut dyn Effects) {
        // In this order, so that a founder who has just been forgotten is not denied.
        let realm = self.env.directory.founding(device, self.env.now.wall_ms);
        let surveyed = self.served_slots().filter(|(_, _, is_surveyed)| *is_surveyed);
        let slots = self
            .env
            .directory
            .intact(surveyed.map(|(slot, generation, _)| (slot, generation)));
        let founding = Founding { realm, slots };
        match asker {
            Asker::Shard(shard, number) => post(shard, Note::Answer(number, Box::new(founding)), fx),
            Asker::Node(caller) => fx.reply(caller, codec::encode(&FoundingReply::of(&founding))),
        }
    }

    fn workspaces_listed(&mut self, answer: Answer, fx: &mut dyn Effects) {
        let Some(survey) = &mut self.founders.survey else {
            return;
        };
        if let Answer::Names(Ok(entries)) = answer {
            self.env.directory.learn(&entries);
            let realms = entries.into_iter().map(|entry| entry.realm);
            survey.unchecked = realms
                .filter(|realm| survey.slots.contains_key(&Slot::of(realm)))
                .collect();
        } else {
            survey.slots.clear();
            survey.has_failed = true;
        }
        self.continue_survey(fx);
    }

    /// Examines further workspaces. After the last, answers the questions that have waited.
    fn continue_survey(&mut self, fx: &mut dyn Effects) {
        while let Some(survey) = self.founders.survey.as_mut().filter(|s| s.checking < CHECKS_MAX)
            && let Some(realm) = survey.unchecked.pop()
        {
            let slot = Slot::of(&realm);
            if self.env.draining {
                survey.slots.remove(&slot);
            }
            let Some(&generation) = survey.slots.get(&slot) else {
                continue;
            };
            survey.checking += 1;
            let request = Request::Get(Partition::main(realm.clone()), records::HEAD.to_vec());
            self.pending
                .read(request, fx, move |weald, answer, fx| match answer {
                    Answer::Get(Ok(None)) => {
                        let shard = shard_of(&realm, weald.env.config.shards);
                        post(shard, Note::Load(realm, generation), fx);
                    }
                    answer => weald.workspace_checked(slot, matches!(answer, Answer::Get(Ok(_))), fx),
                });
        }
        let Some(survey) = self.founders.survey.take_if(|survey| survey.checking == 0) else {
            return;
        };
        self.founders.surveyed.extend(survey.slots);
        if survey.has_failed {
            self.founders.paused_until_ms = self.env.now.mono_ms + PAUSE_MS;
        }
        for (asker, device) in std::mem::take(&mut self.founders.waiting) {
            self.tell_who_founds(asker, &device, fx);
        }
    }

    /// Reports the end of a load to the survey. A damaged workspace admits nobody, so it has no founder either.
    pub(crate) fn loaded_for_survey(&mut self, realm: RealmIdx, is_there: bool, fx: &mut dyn Effects) {
        let is_known = is_there || self.loads.io[realm].is_damaged;
        let slot = Slot::of(&self.realms[realm].id);
        post(SURVEYOR, Note::Loaded(slot, is_known), fx);
    }

    fn workspace_checked(&mut self, slot: Slot, is_known: bool, fx: &mut dyn Effects) {
        if let Some(survey) = &mut self.founders.survey {
            survey.checking -= 1;
            if !is_known {
                survey.slots.remove(&slot);
                survey.has_failed = true;
            }
        }
        self.continue_survey(fx);
    }
}

fn post(shard: usize, note: Note, fx: &mut dyn Effects) {
    fx.post(shard, Posted::Founders(note).into());
}

/// A [`Founding`].
#[derive(Encode, Decode)]
pub(crate) struct FoundingReply<'a> {
    #[b(0)]
    realm: Option<&'a str>,
    /// One bit for each slot, the lowest first.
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
