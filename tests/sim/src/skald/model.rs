//! What a Skald relay may and must send, judged from the frames that enter and leave the engine. Messages arrive
//! unchanged and in order, a refused one never arrives, a pairing window has one winner, a revoked device stays out and
//! loses its queue, and a rejected one is not announced again.
//!
//! Skald does not acknowledge messages. A message counts as *confirmed* once the relay has answered a later presence
//! request on the same connection without refusing it. A confirmed message that is not `live` must be delivered by the
//! end of the run, unless its recipient's queue may have been purged.
//!
//! Peers are numbered in blocks of `PEERS`, one for each namespace. The first is the agent. The one at offset `GUEST`
//! is the *guest*, the only phone that the agent ever revokes.

use super::{GUEST, PEERS};
use crate::harness::{Host, Line, Violation};
use drover_wire::id::PublicKey;
use drover_wire::skald::{Frame, Status, proto};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Default)]
struct Connection {
    peer: usize,
    pairing_token: Option<Vec<u8>>,
    logged_in: bool,
    /// The messages that the connection has sent since the relay last answered its presence request, as indexes into
    /// `Model::messages`, oldest first.
    unconfirmed: Vec<usize>,
    /// Whether the connection's last `Authorize` omitted the guest, the one phone that the agent sometimes revokes.
    revokes: bool,
    has_authorized: bool,
    /// Set if the connection's last `Authorize` omits the guest, and so rejects any pending pairing of that phone.
    /// The value is the guest's `Peer::pairing_attempts` at that time. A later change of that count shows that the
    /// guest has tried to pair again.
    rejected_attempt: Option<usize>,
    last_delivered: Option<usize>,
    offline: BTreeSet<usize>,
}

#[derive(Default)]
struct Peer {
    has_logged_in: bool,
    /// Whether the relay may empty the peer's queue at any time. The model then does not require that its messages
    /// arrive.
    may_be_purged: bool,
    is_revoked: bool,
    /// Whether the agent has rejected the peer, and the peer has not tried to pair since. The relay must then not
    /// announce it to the agent again.
    is_rejected: bool,
    /// The number of pairing connections that the peer has opened.
    pairing_attempts: usize,
    /// The length of `Model::messages` when the peer was last revoked. Messages with a lower index were purged, and
    /// must not be delivered to it.
    purged_before: usize,
    last_delivered: Option<usize>,
}

struct Message {
    to: usize,
    /// The message as the recipient must get it.
    frame: proto::Message,
    refused: bool,
    delivered: bool,
}

#[derive(Default)]
pub(super) struct Model {
    keys: Vec<PublicKey>,
    peers: Vec<Peer>,
    connections: BTreeMap<Line, Connection>,
    /// All messages, in order of arrival.
    messages: Vec<Message>,
    by_nonce: BTreeMap<Vec<u8>, usize>,
    /// The messages that the relay must still deliver. A message is added when the relay answers a later presence
    /// request of its sender, which shows that the message was handled. Messages with the flag `live` are never added.
    owed: BTreeSet<usize>,
    used_tokens: BTreeSet<Vec<u8>>,
}

impl Model {
    pub(super) fn new(keys: Vec<PublicKey>) -> Self {
        let peers = (0..keys.len()).map(|peer| Peer {
            may_be_purged: peer % PEERS == GUEST,
            ..Peer::default()
        });
        Self {
            peers: peers.collect(),
            keys,
            ..Self::default()
        }
    }

    pub(super) fn has_logged_in(&self, peer: usize) -> bool {
        self.peers[peer].has_logged_in
    }

    pub(super) fn opened(&mut self, line: Line, peer: usize, pairing_token: Option<[u8; 32]>) {
        if pairing_token.is_some() {
            self.peers[peer].pairing_attempts += 1;
            self.peers[peer].is_rejected = false;
        }
        self.connections.insert(
            line,
            Connection {
                peer,
                pairing_token: pairing_token.map(Vec::from),
                ..Connection::default()
            },
        );
    }

    pub(super) fn closed(&mut self, line: Line) {
        self.connections.remove(&line);
    }

    pub(super) fn crashed(&mut self) {
        self.connections.clear();
    }

    /// Whether the peer has an open connection whose pairing request has not succeeded yet.
    fn is_pairing(&self, peer: usize) -> bool {
        self.connections
            .values()
            .any(|connection| connection.peer == peer && connection.pairing_token.is_some())
    }

    pub(super) fn inbound(&mut self, line: Line, frame: Frame) {
        let Some(connection) = self.connections.get_mut(&line) else {
            return;
        };
        match frame {
            Frame::Message(message) => {
                let from = connection.peer;
                let to = peer_of(&self.keys, &message.peer);
                connection.unconfirmed.push(self.messages.len());
                self.by_nonce.insert(message.nonce.clone(), self.messages.len());
                self.messages.push(Message {
                    to,
                    frame: proto::Message {
                        peer: self.keys[from].0.into(),
                        ..message
                    },
                    refused: self.peers[from].is_revoked || from / PEERS != to / PEERS,
                    delivered: false,
                });
            }
            Frame::Authorize(list) => {
                let guest = connection.peer + GUEST;
                connection.revokes = !list.clients.contains(&self.keys[guest].0.into());
                // Listing the guest may lift its revocation at once. Omitting it is certain only with `AuthorizeOk`.
                self.peers[guest].is_revoked &= connection.revokes;

                // Omitting a phone also rejects its pending pairing, except in a connection's first list, which an
                // agent sends at every login. A pairing that is still under way may end after this list, and escape it.
                let is_later = std::mem::replace(&mut connection.has_authorized, true);
                let rejects = connection.revokes && is_later && !self.is_pairing(guest);
                if let Some(connection) = self.connections.get_mut(&line) {
                    connection.rejected_attempt = rejects.then_some(self.peers[guest].pairing_attempts);
                }
            }
            _ => {}
        }
    }

    /// Checks a frame that the relay sends on `line`, and updates the model. The error is the rule that the frame
    /// breaks.
    pub(super) fn outbound(&mut self, line: Line, frame: Frame, host: &mut Host) -> Result<(), &'static str> {
        let require = |holds: bool, rule| holds.then_some(()).ok_or(rule);
        let connection = self.connections.get_mut(&line).ok_or("nothing follows a close")?;
        let own = connection.peer;
        let peer = &mut self.peers[own];

        let is_handshake = matches!(
            frame,
            Frame::Challenge(_) | Frame::AuthOk(_) | Frame::AuthError(_)
        );
        // Handshake frames are the only ones allowed before the login, and are forbidden after it.
        require(connection.logged_in != is_handshake, "nothing precedes AuthOk")?;

        match frame {
            Frame::AuthOk(_) => {
                // On a pairing connection, `AuthOk` is no login: the phone only becomes pending.
                if let Some(token) = connection.pairing_token.take() {
                    host.coverage.add("pairings", 1);
                    return require(self.used_tokens.insert(token), "a pairing window has one winner");
                }
                connection.logged_in = true;
                peer.has_logged_in = true;
                // If another connection of the peer is still trying to pair, the model stops requiring deliveries to
                // it, because a phone that pairs again loses its queue.
                self.peers[own].may_be_purged |= self.is_pairing(own);
                require(!self.peers[own].is_revoked, "a revoked device stays out")?;
            }
            Frame::AuthorizeOk(_) if connection.revokes => {
                host.coverage.add("revocations", 1);
                let guest = &mut self.peers[own + GUEST];
                guest.is_revoked = true;
                guest.purged_before = self.messages.len();
                // A list that omits the guest also rejects its pending pairing, unless the guest has made another
                // attempt since the relay read that list.
                guest.is_rejected |= connection.rejected_attempt == Some(guest.pairing_attempts);
            }
            Frame::ClientPaired(paired) => require(
                !self.peers[peer_of(&self.keys, &paired.client_ed25519_pub)].is_rejected,
                "a rejected device is not announced again",
            )?,
            // The relay answers each frame before it reads the next, so a refusal concerns the connection's latest
            // message.
            Frame::Error(_) | Frame::PeerOffline(_) => {
                host.coverage.add("refused messages", 1);
                let number = connection.unconfirmed.pop().ok_or("only messages are refused")?;
                let message = &mut self.messages[number];
                message.refused = true;
                require(!message.delivered, "a refused message is not delivered")?;
            }
            Frame::PresenceList(_) => {
                for number in connection.unconfirmed.drain(..) {
                    let message = &self.messages[number];
                    if !message.frame.live && !message.delivered && !self.peers[message.to].may_be_purged {
                        host.coverage.add("queued messages", 1);
                        self.owed.insert(number);
                    }
                }
            }
            Frame::PresenceEvent(event) => {
                let subject = peer_of(&self.keys, &event.pubkey);
                require(
                    subject != own && subject / PEERS == own / PEERS,
                    "presence is about other members",
                )?;
                match event.status() {
                    Status::Offline => {
                        require(connection.offline.insert(subject), "one OFFLINE per transition")?
                    }
                    _ => drop(connection.offline.remove(&subject)),
                }
            }
            Frame::Message(frame) => {
                let number = *self
                    .by_nonce
                    .get(&frame.nonce)
                    .ok_or("a message arrives unchanged")?;
                let message = &mut self.messages[number];
                require(
                    message.to == own && message.frame == frame,
                    "a message arrives unchanged",
                )?;
                require(!message.refused, "a refused message is not delivered")?;
                require(
                    !peer.is_revoked && number >= peer.purged_before,
                    "revocation purges the queue",
                )?;

                // Only a queued message may be delivered again. A second copy of a live one fails the check of order.
                let is_repeat = std::mem::replace(&mut message.delivered, true) && !frame.live;
                let situation = if is_repeat {
                    "repeated deliveries"
                } else {
                    "deliveries"
                };
                host.coverage.add(situation, 1);

                let is_next = |last: &mut Option<usize>| last.replace(number) < Some(number);
                require(
                    is_next(&mut connection.last_delivered)
                        && (is_repeat || is_next(&mut peer.last_delivered)),
                    "messages keep their order",
                )?;
                self.owed.remove(&number);
            }
            _ => {}
        }
        Ok(())
    }

    pub(super) fn settled(&self) -> Result<(), Violation> {
        if let Some(&number) = self.owed.first() {
            let what = format!("message {number} never reached peer {}", self.messages[number].to);
            return Err(Violation {
                rule: "no accepted message is lost",
                what,
            });
        }
        Ok(())
    }
}

fn peer_of(keys: &[PublicKey], key: &[u8]) -> usize {
    keys.iter()
        .position(|known| known.0 == key)
        .expect("a simulated peer")
}
