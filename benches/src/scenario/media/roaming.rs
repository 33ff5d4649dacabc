//! What the participants of one thread do in the emulated link's handover.
//!
//! The first participant of each call is the *phone*, and the only one behind the link. It learns at once when its network
//! goes and when the next one comes, so the gap in speech is what the transport and the relay need. It discards what is
//! spoken while it has no connection.

use super::frames::join;
use crate::base::error::{Doing, Error};
use crate::client::blocking::BlockingClient;
use crate::client::call::Switchboard;
use crate::client::call::weald::{self, Server};
use crate::client::connection::Target;
use crate::link::shape::Shapes;
use crate::link::shape::handover::Handover;
use crate::link::{self, NEXT_CLIENT};
use drover_wire::id::{CallId, GroupId};
use ed25519_dalek::SigningKey;
use std::collections::BTreeMap;
use std::thread::{self, JoinHandle};

/// The phone's index among the participants of its call.
pub(super) const PHONE: usize = 0;
/// How often the event loop looks for logins that have finished.
const LOGIN_POLL_NS: u64 = 1_000_000;

/// What a phone needs to get back into its call.
pub(super) struct Phone {
    pub(super) connection: usize,
    pub(super) device: SigningKey,
    pub(super) group: GroupId,
    pub(super) call_id: CallId,
    /// Whether the call has as many participants as a relay usually allows.
    pub(super) is_call_full: bool,
}

impl Phone {
    fn reconnect(&self, target: &Target) -> Result<BlockingClient, Error> {
        let mut client = BlockingClient::authenticated(target, &self.device, &[self.group])?;
        if self.is_call_full {
            // The join waits for the old connection's place. Speech would pile up behind it, and then exceed the rate limit.
            super::join_and_wait(&mut client, self.group, self.call_id)?;
        } else {
            client.send(&join(self.group, self.call_id))?;
        }
        Ok(client)
    }
}

/// Where the phones are.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    FirstPath,
    Offline,
    SecondPath,
}

/// The phones of one thread, during one run.
pub(super) struct Roaming {
    first_path: Shapes,
    handover: Handover,
    /// The relay, as it is reached on the second path.
    target: Target,
    stage: Stage,
    /// The phones that have yet to move.
    phones: Vec<Phone>,
    /// The logins under way, by the connection that they replace. A login blocks, so each has a thread.
    logins: BTreeMap<usize, JoinHandle<Result<BlockingClient, Error>>>,
}

impl Roaming {
    /// `None` unless the emulated link has a handover.
    pub(super) fn new(target: &Target, phones: impl Iterator<Item = Phone>) -> Option<Self> {
        let mut first_path = link::shapes()?;
        Some(Self {
            handover: *first_path.handover.take()?,
            first_path,
            target: target.reached_from(NEXT_CLIENT.into()),
            stage: Stage::FirstPath,
            phones: phones.collect(),
            logins: BTreeMap::new(),
        })
    }

    /// Takes the steps that are due in a measurement that begins at `opens_ns`. Returns the time of the next one.
    pub(super) fn advance(&mut self, board: &mut Switchboard, opens_ns: u64) -> Result<u64, Error> {
        let leaves_ns = opens_ns.saturating_add(self.handover.at.as_nanos() as u64);
        if board.now_ns() < leaves_ns {
            return Ok(leaves_ns);
        }
        if self.stage == Stage::FirstPath {
            link::hand_over();
            self.stage = Stage::Offline;
        }

        let returns_ns = leaves_ns + self.handover.offline.as_nanos() as u64;
        if board.now_ns() < returns_ns {
            return Ok(returns_ns);
        }
        self.stage = Stage::SecondPath;
        for phone in self.phones.drain(..) {
            let connection = phone.connection;
            let has_migrated = self.handover.migrates && board.migrate(connection, &self.target)?;
            if !has_migrated {
                let target = self.target.clone();
                let login = thread::Builder::new().spawn(move || phone.reconnect(&target));
                self.logins.insert(connection, login.doing("start a thread")?);
            }
        }

        for (connection, login) in self.logins.extract_if(.., |_, login| login.is_finished()) {
            let client = login
                .join()
                .unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
            board.replace(connection, weald::mapping(client, Server::Relay)?)?;
        }
        if self.logins.is_empty() {
            return Ok(u64::MAX);
        }
        Ok(board.now_ns() + LOGIN_POLL_NS)
    }

    /// Whether the participant at `place` of its call has lost this connection, and has no other yet.
    pub(super) fn is_cut_off(&self, connection: usize, place: usize) -> bool {
        place == PHONE && (self.stage == Stage::Offline || self.logins.contains_key(&connection))
    }

    /// The link's present delay between two places of a call.
    pub(super) fn delay_ns(&self, from: usize, to: usize) -> u64 {
        let path = if self.stage == Stage::FirstPath {
            &self.first_path
        } else {
            &self.handover.next
        };
        let delay_ms = match (from, to) {
            (PHONE, _) => path.up.delay_ms.first,
            (_, PHONE) => path.down.delay_ms.first,
            _ => 0.0,
        };
        (delay_ms * 1e6) as u64
    }

    /// Fails unless all phones have a connection again. The end of the run would otherwise pass for the end of the gap.
    pub(super) fn check_complete(&self) -> Result<(), Error> {
        if self.stage == Stage::SecondPath && self.logins.is_empty() {
            return Ok(());
        }
        Err(Error::Usage(
            "the run ended before the handover did; raise --seconds".into(),
        ))
    }
}
