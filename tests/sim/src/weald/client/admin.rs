//! Administers a workspace while it is an authorizer: adds, removes, promotes and demotes devices, and issues and
//! revokes invites.

use super::founder::{state_of, with_simulated_time};
use super::{Ask, Kind, Notice, Session};
use crate::weald::Environment;
use crate::weald::codes;
use drover_client::Workspace;
use drover_wire::id::{GroupId, Hash, PublicKey, Signature, Token};
use drover_wire::weald::access::AccessSet;
use drover_wire::weald::frame::Frame;
use drover_wire::weald::invite::Record;
use drover_wire::weald::invite_admin::Request;
use ed25519_dalek::SigningKey;

/// The lifetime of an invite.
const INVITE_MS: u64 = 7 * 86_400_000;

/// Publishes access sets and manages invites.
#[derive(Default)]
pub struct Admin {
    /// Whether a request awaits its answer.
    awaits_answer: bool,
    /// Whether the admin must query the access state first: its last publication was refused or not answered, or faults
    /// have just stopped.
    must_query_state: bool,
}

impl Admin {
    fn publish(&mut self, set: &AccessSet, me: &mut Session, out: &mut Environment) {
        out.model.access[me.workspace].proposed(set);
        self.awaits_answer = true;
        let body = set.encode();
        me.ask(&Frame::Access { body: &body }, Ask::Publish(set.digest()), out);
    }

    /// Draws a successor of the current access set, with one change. Returns `None` if that change is not possible.
    fn next_set(&self, me: &Session, out: &mut Environment) -> Option<AccessSet> {
        let access = &out.model.access[me.workspace];
        let workspace = Workspace::new(access.salt?, access.head()?.clone());
        let all = access.devices.clone();
        let admins = workspace.head().authorizers.clone();
        let me_key = me.identity.public();
        let founder = all.first().copied();
        let recovery = &workspace.head().recovery;

        let (inside, outside): (Vec<PublicKey>, Vec<PublicKey>) =
            all.iter().copied().partition(|device| workspace.admits(device));
        // The founder and the recovery keys are left as they are, because a new set must keep an earlier authorizer
        // and an earlier recovery key.
        let changeable: Vec<PublicKey> = inside
            .into_iter()
            .filter(|d| Some(*d) != founder && !recovery.contains(d))
            .collect();

        let mut draft = workspace.draft();
        // A sole authorizer often promotes a second one (case 3), because records that are signed jointly, such as a
        // retention policy that applies at once, need at least two. A run with id files is meant to have many DROPs.
        let alone = admins.len() < 2 && (out.host.plan.has_id_files || out.host.rng.chance(0.5));
        match if alone { 3 } else { out.host.rng.below(5) } {
            0 => draft.remove(out.host.rng.pick(&changeable)?),
            1 | 2 => draft.add(out.host.rng.pick(&outside)?),
            3 => draft.add_authorizer(out.host.rng.pick(&changeable).filter(|d| !admins.contains(d))?),
            _ => {
                let others: Vec<_> = admins
                    .into_iter()
                    .filter(|d| *d != me_key && Some(*d) != founder)
                    .collect();
                draft.remove_authorizer(out.host.rng.pick(&others)?)
            }
        };

        Some(with_simulated_time(
            draft.sign(&me.identity).ok()?,
            &me.identity,
            out,
        ))
    }

    fn create(&mut self, me: &mut Session, out: &mut Environment) {
        let token = codes::token(me.workspace, out.host.rng.below(codes::TOKENS));
        // Hashing fails only for a malformed code or invalid Argon2 parameters, and both are constants.
        let Some(code_hash) = codes::hash(&token) else {
            return;
        };

        let mut scopes = me.groups.clone();
        scopes.sort_unstable();
        let wall_ms = out.host.now().wall.as_ms();
        // The relay does not open the bundles or use `update_pub`, so they hold filler.
        let bundle_epoch = 1;
        let record = Record {
            token,
            // On the wire, a workspace is named by the id of its root group.
            workspace: me.groups[0].0,
            issuer: me.identity.public(),
            issued_at_ms: wall_ms,
            expires_ms: wall_ms + INVITE_MS,
            uses: 1 + out.host.rng.below(2) as u8,
            code_hash: Hash(code_hash),
            bundles: scopes
                .iter()
                .map(|g: &GroupId| (*g, bundle_epoch, b"sealed".to_vec()))
                .collect(),
            scopes,
            caps: vec![b"chat.read".to_vec(), b"chat.write".to_vec()],
            update_pub: [0x33; 32],
            sig: Signature([0; 64]),
        }
        .signed(&SigningKey::from_bytes(&me.identity.seed()));

        let body = Request::Create {
            record: &record.encode(),
        }
        .encode();
        self.awaits_answer = true;
        me.ask(&Frame::Invite { body: &body }, Ask::Create(token), out);
    }

    fn revoke(&mut self, token: &Token, me: &mut Session, out: &mut Environment) {
        let body = Request::Revoke { token: &token.0 }.encode();
        self.awaits_answer = true;
        me.ask(&Frame::Invite { body: &body }, Ask::Revoke(*token), out);
    }
}

impl Kind for Admin {
    fn act(&mut self, me: &mut Session, out: &mut Environment) {
        if self.awaits_answer {
            return;
        }
        // An empty ACCESS asks for the current access set. The model sees the answer and updates its head, on which
        // the admin builds the next set.
        if self.must_query_state {
            self.awaits_answer = true;
            me.ask(&Frame::Access { body: b"" }, Ask::State, out);
            return;
        }

        let head = out.model.access[me.workspace].head();
        if !head.is_some_and(|set| set.authorizers.contains(&me.identity.public())) {
            return;
        }

        let open = out.state.invites[me.workspace].clone();
        match out.host.rng.below(4) {
            0 if open.is_empty() => self.create(me, out),
            0 => {
                if let Some(token) = out.host.rng.pick(&open).copied() {
                    self.revoke(&token, me, out);
                }
            }
            1 => self.create(me, out),
            _ => {
                if let Some(set) = self.next_set(me, out) {
                    self.publish(&set, me, out);
                }
            }
        }
    }

    fn on_notice(&mut self, notice: &Notice, me: &mut Session, out: &mut Environment) {
        match notice {
            Notice::Answered(Ask::State, frame) => {
                self.awaits_answer = false;
                self.must_query_state = state_of(frame).is_none();
            }
            Notice::Answered(Ask::Publish(_), _) => self.awaits_answer = false,
            Notice::Answered(Ask::Create(token), _) => {
                self.awaits_answer = false;
                if !out.state.invites[me.workspace].contains(token) {
                    out.state.invites[me.workspace].push(*token);
                }
            }
            Notice::Answered(Ask::Revoke(token), _) => {
                self.awaits_answer = false;
                out.state.invites[me.workspace].retain(|t| t != token);
            }
            Notice::Refused(Ask::Publish(_), _) | Notice::Lost(Ask::Publish(_)) => {
                self.awaits_answer = false;
                self.must_query_state = true;
            }
            Notice::Refused(..) | Notice::Lost(_) => self.awaits_answer = false,
            Notice::Answered(..) | Notice::Admitted => {}
        }
    }

    fn heal(&mut self) {
        self.must_query_state = true;
    }

    fn is_busy(&self) -> bool {
        self.awaits_answer || self.must_query_state
    }
}
