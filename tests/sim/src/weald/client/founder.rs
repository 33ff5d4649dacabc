//! The client behaviour that founds a workspace: it takes the seat of the bootstrap invite, asks for the workspace's
//! salt, and publishes the genesis set (the first access set). That set lists the founder as authorizer, the recovery key
//! and the initial members. It retries after lost answers and expired seats, and its client's other behaviours wait until
//! it is done.

use super::{Ask, Kind, Notice, Session, State};
use crate::weald::Environment;
use bytes::Bytes;
use drover_client::{Identity, SetDraft};
use drover_wire::id::{PublicKey, Salt};
use drover_wire::weald::access::{AccessSet, AccessState};
use drover_wire::weald::error::Code;
use drover_wire::weald::frame::Frame;
use drover_wire::weald::join;
use ed25519_dalek::SigningKey;

/// The founder gives up after more refused reservations than this, since the invite may have expired.
const REFUSALS_MAX: u32 = 20;

/// Redeems the bootstrap invite.
pub struct Founder {
    members: Vec<PublicKey>,
    recovery: PublicKey,
    nonce: [u8; 16],
    /// Whether the founder holds the bootstrap invite's seat.
    seated: bool,
    /// Whether a request awaits its answer.
    asked: bool,
    genesis: Option<AccessSet>,
    done: bool,
    /// The number of refused reservations so far.
    tries: u32,
}

impl Founder {
    pub(crate) fn new(members: Vec<PublicKey>, recovery: PublicKey, nonce: [u8; 16]) -> Self {
        Self {
            members,
            recovery,
            nonce,
            seated: false,
            asked: false,
            genesis: None,
            done: false,
            tries: 0,
        }
    }

    /// After founding, the founder reconnects as an ordinary member.
    fn finish(&mut self, me: &mut Session, out: &mut Environment) {
        self.done = true;
        me.hang_up(out);
    }

    /// Connects and asks for the bootstrap invite's seat, once the operator has created the workspace.
    fn reserve(&mut self, me: &mut Session, out: &mut Environment) {
        let Some(banner) = out.state.banners[me.workspace].clone() else {
            me.retry_at_us = out.host.now_us() + 1_000_000;
            return;
        };

        me.open(out);
        if me.state == State::Fresh {
            self.asked = true;
            let body = join::Request::Reserve {
                token: &banner.token.0,
                code: &banner.code,
                nonce: &self.nonce,
                device: &me.identity.public().0,
            }
            .encode();
            me.ask(&Frame::Join { body: &body }, Ask::Reserve(banner.token), out);
        }
    }

    /// Builds and signs the workspace's first access set, the *genesis set*. The client's next action publishes it.
    fn draft_genesis(&mut self, salt: Salt, me: &Session, out: &mut Environment) {
        let mut draft = SetDraft::genesis(salt, me.groups[0]);
        draft
            .add_authorizer(&me.identity.public())
            .add_recovery(&self.recovery);
        for member in &self.members {
            draft.add(member);
        }

        self.genesis = draft
            .sign(&me.identity)
            .ok()
            .map(|set| with_simulated_time(set, &me.identity, out));
        if let Some(set) = &self.genesis {
            out.model.access[me.workspace].proposed(set);
        }
    }
}

impl Kind for Founder {
    fn acts_before_admission(&self) -> bool {
        !self.done
    }

    fn act(&mut self, me: &mut Session, out: &mut Environment) {
        if self.done {
            return;
        }

        let refused = matches!(me.refused, Some(Code::WriterNotInAccessSet | Code::GroupUnknown));
        if me.state == State::Down && self.seated && refused {
            // The relay refused the login because the reserved seat has expired, so reserve it again.
            self.seated = false;
            me.refused = None;
        }

        // The session may connect and log in by itself only with a seat. Until then, `reserve` opens the connection.
        me.dials = self.seated;
        match me.state {
            State::Down if !self.seated && out.host.now_us() >= me.retry_at_us => self.reserve(me, out),
            State::Ready if !self.asked => {
                self.asked = true;
                match &self.genesis {
                    Some(set) => {
                        let body = set.encode();
                        me.ask(&Frame::Access { body: &body }, Ask::Publish(set.digest()), out);
                    }
                    // An empty ACCESS asks for the salt, which the genesis set needs.
                    None => me.ask(&Frame::Access { body: b"" }, Ask::State, out),
                }
            }
            _ => {}
        }
    }

    fn on_notice(&mut self, notice: &Notice, me: &mut Session, out: &mut Environment) {
        if self.done {
            return;
        }

        match notice {
            Notice::Answered(Ask::Reserve(_), _) => {
                // The seat lets the founder log in, which the session does on a new connection.
                self.seated = true;
                self.asked = false;
                me.hang_up(out);
                me.retry_at_us = out.host.now_us();
            }
            Notice::Refused(Ask::Reserve(_), _) => {
                // Earlier attempts whose answers were lost can cause this refusal. There may have been too many of
                // them, or one of them may have reserved the seat, which stays taken until it is released. So try again
                // after five minutes, with a new nonce.
                self.asked = false;
                self.tries += 1;
                self.nonce[0] = self.nonce[0].wrapping_add(1);
                me.hang_up(out);
                me.retry_at_us = out.host.now_us() + 300_000_000;
                if self.tries > REFUSALS_MAX {
                    out.host.note("given up: workspace", me.workspace, &[]);
                    self.done = true;
                }
            }
            Notice::Admitted => self.asked = false,
            Notice::Lost(_) => self.asked = false,
            Notice::Answered(Ask::State, frame) => {
                self.asked = false;
                let Some(state) = state_of(frame) else { return };
                out.model.access[me.workspace].salt = Some(state.salt);
                match state.head {
                    // The genesis set was accepted, but the answer was lost.
                    Some(_) => self.finish(me, out),
                    None => self.draft_genesis(state.salt, me, out),
                }
            }
            Notice::Answered(Ask::Publish(_), _) => self.finish(me, out),
            Notice::Refused(Ask::Publish(_), code) => {
                self.asked = false;
                if *code == Code::WriterNotInAccessSet {
                    // Either the seat has expired, or the genesis set is already in force. Reconnect and query the
                    // access state to find out which.
                    self.genesis = None;
                    me.hang_up(out);
                }
            }
            Notice::Refused(..) => self.asked = false,
            _ => {}
        }

        // Until it has a seat or is done, the founder connects only through `reserve`, not automatically.
        me.dials = self.seated || self.done;
    }
}

/// Decodes the relay's answer to a query of the access state. Returns `None` for any other frame.
pub(super) fn state_of(frame: &Bytes) -> Option<AccessState> {
    match Frame::decode(frame) {
        Ok(Frame::Access { body }) => AccessState::decode(body).ok(),
        _ => None,
    }
}

/// Stamps an access set with the simulated time, and signs it again. The client library stamps it with the real time,
/// which would differ between runs of a seed.
pub(super) fn with_simulated_time(mut set: AccessSet, signer: &Identity, out: &Environment) -> AccessSet {
    set.issued_at_ms = out.host.now_us() / 1_000;
    set.signed(&SigningKey::from_bytes(&signer.seed()))
}
