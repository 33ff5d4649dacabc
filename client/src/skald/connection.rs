//! Logging in to a Skald relay as an agent, as an authorized device or as a device that is pairing, and the requests
//! that are possible afterwards.

use super::{Contact, Error, Invitation, Keys, binary, in_time, malformed};
use crate::net::raw::{Outgoing, RawConnection, ignore_end};
use crate::{Endpoint, random};
use drover_wire::id::PublicKey;
use drover_wire::skald::{
    Device, Frame, Login, NamespaceId, PATH, Platform, Role, Sealed, Status, challenge_bytes, fixed, proto,
};
use futures_util::FutureExt;
use std::collections::VecDeque;
use std::ops::{Deref, DerefMut};
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// A waiting client pings after this much silence.
const PING_INTERVAL: Duration = Duration::from_secs(20);
/// A waiting client gives the connection up after this many ping intervals without an answer.
const SILENT_INTERVALS_MAX: u32 = 4;

/// A sealed message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Message {
    /// The recipient when sending, the sender when receiving.
    pub peer: PublicKey,
    /// The AEAD nonce.
    pub nonce: [u8; 12],
    /// The encrypted payload: at most 65 000 bytes, or 524 000 if `live`.
    pub ciphertext: Vec<u8>,
    /// Deliver immediately or not at all. Otherwise the relay queues it for an offline recipient.
    pub live: bool,
}

/// What the relay sends without being asked.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Event {
    /// A message. One that was queued may arrive twice; [`super::Channel::open`] drops the repeat.
    Message(Message),
    /// A message that was sent with `live` set was dropped, because its recipient, the member with this key, is
    /// offline.
    PeerOffline(PublicKey),
    /// The member with this key has connected.
    Online(PublicKey),
    /// The member with this key has disconnected.
    Offline(PublicKey),
    /// A device has redeemed an invitation, and waits for [`Agent::authorize`].
    Paired(Contact, Platform),
    /// The relay refused an earlier frame with this code, such as `queue_full`.
    Error(String),
}

/// The connection of a member. Pings are answered only while a method waits, so keep calling [`Client::next`].
pub struct Client {
    socket: RawConnection,
    /// Events that arrived while a request waited for its reply.
    events: VecDeque<Event>,
    /// Whether the relay owes the reply to a request, whose caller may have stopped waiting.
    awaits_reply: bool,
    /// When to ping if nothing arrives. It is kept here, so that a cancelled call does not start the wait again.
    ping_at: Instant,
    silent_intervals: u32,
}

impl Client {
    /// Logs in as an authorized device.
    /// Not cancel-safe: the relay may have begun to deliver queued messages, which are then lost.
    ///
    /// # Errors
    /// [`Error::Refused`] with `unauthorized` until the agent has authorized the device.
    pub async fn connect(
        relay: &Endpoint,
        keys: &Keys,
        namespace: NamespaceId,
        device: &Device,
    ) -> Result<Self, Error> {
        Self::login(relay, keys, namespace, Role::Client(device.clone())).await
    }

    async fn login(relay: &Endpoint, keys: &Keys, namespace: NamespaceId, role: Role) -> Result<Self, Error> {
        let (socket, first) = super::open(relay, PATH).await?;
        let nonce = match Frame::decode(&first) {
            Ok(Some(Frame::Challenge(challenge))) => fixed(&challenge.nonce).map_err(malformed)?,
            other => return Err(malformed(other)),
        };

        let mut client = Self {
            socket,
            events: VecDeque::new(),
            awaits_reply: false,
            ping_at: Instant::now() + PING_INTERVAL,
            silent_intervals: 0,
        };
        let login = Login {
            namespace,
            key: keys.public(),
            role,
        };
        let signature = keys.identity().sign(&challenge_bytes(&nonce));
        match client.request(login.frame(signature)).await? {
            Frame::AuthOk(ok) if ok.namespace_id == namespace.0 => Ok(client),
            Frame::AuthError(error) => Err(Error::Refused(error.code)),
            other => Err(malformed(other)),
        }
    }

    /// Sends a message. There is no acknowledgement: a refusal or a lost connection shows in [`Client::next`].
    /// Cancel-safe: the message is sent whole or not at all.
    ///
    /// # Errors
    /// If the message is too large for the socket's buffer.
    pub async fn send(&mut self, message: &Message) -> Result<(), Error> {
        let Message {
            peer,
            nonce,
            ref ciphertext,
            live,
        } = *message;
        let sealed = Sealed {
            ciphertext,
            nonce,
            peer,
            live,
        };
        Ok(self.socket.send(Outgoing::Binary(sealed.to_vec().into())).await?)
    }

    /// The next event. Cancel-safe: no event is lost, and a dead link is still noticed.
    ///
    /// # Errors
    /// If the connection has ended or the relay no longer answers pings.
    pub async fn next(&mut self) -> Result<Event, Error> {
        loop {
            if let Some(event) = self.events.pop_front() {
                return Ok(event);
            }
            self.read().await?;
        }
    }

    /// The events that have already been received, without waiting for more.
    pub fn received(&mut self) -> impl Iterator<Item = Event> {
        self.events.drain(..)
    }

    /// The connected members, including this one. Drover replies once every message it accepted earlier on this
    /// connection is durable, so this also serves as an acknowledgement.
    /// Cancel-safe: a late reply is never taken for that of a later request.
    ///
    /// # Errors
    /// If the connection ends or no reply arrives in time.
    pub async fn presence(&mut self) -> Result<Vec<PublicKey>, Error> {
        match self
            .request(Frame::PresenceRequest(proto::PresenceRequest {}))
            .await?
        {
            Frame::PresenceList(list) => list.online.iter().map(|bytes| key(bytes)).collect(),
            other => Err(malformed(other)),
        }
    }

    /// Closes the connection and returns the unread events: the relay does not deliver those messages again.
    /// Cancel-safe: call it again for the events.
    pub async fn close(&mut self) -> Vec<Event> {
        // The socket refuses a second close, as after a cancelled call. The remaining events are read all the same.
        _ = in_time(async { Ok(self.socket.send(Outgoing::Close).await?) }).await;
        while in_time(self.read()).await.is_ok() {}
        self.received().collect()
    }

    async fn request(&mut self, frame: Frame) -> Result<Frame, Error> {
        in_time(async {
            // Replies carry no id, so that of a cancelled request has to be out of the way.
            while self.awaits_reply {
                self.read().await?;
            }

            ignore_end(self.socket.feed(Outgoing::Binary(frame.to_vec().into())).await)?;
            self.awaits_reply = true;
            loop {
                if let Some(reply) = self.read().await? {
                    return Ok(reply);
                }
            }
        })
        .await
    }

    /// Reads one WebSocket message. Returns it if it is a reply, and queues it if it is an event.
    async fn read(&mut self) -> Result<Option<Frame>, Error> {
        let received = loop {
            if let Ok(received) = timeout_at(self.ping_at, self.socket.receive()).await {
                break received?;
            }

            self.ping_at = Instant::now() + PING_INTERVAL;
            self.silent_intervals += 1;
            if self.silent_intervals >= SILENT_INTERVALS_MAX {
                return Err(crate::Error::Timeout.into());
            }
            // A socket that is full gets no ping, since waiting for room on a dead link would never end.
            _ = self
                .socket
                .feed(Outgoing::Ping(Default::default()))
                .now_or_never();
        };
        self.ping_at = Instant::now() + PING_INTERVAL;
        self.silent_intervals = 0;

        let Some(bytes) = binary(received)? else {
            return Ok(None);
        };
        let reply = self.queue_if_event(&bytes)?;
        if reply.is_some() {
            self.awaits_reply = false;
        }
        Ok(reply)
    }

    /// Queues a frame that is an event, and returns a frame that is a reply.
    fn queue_if_event(&mut self, frame: &[u8]) -> Result<Option<Frame>, Error> {
        let event = match Frame::decode(frame).map_err(malformed)? {
            Some(Frame::Message(message)) => {
                let Sealed {
                    nonce, peer, live, ..
                } = Sealed::try_from(&message).map_err(malformed)?;
                Event::Message(Message {
                    peer,
                    nonce,
                    ciphertext: message.ciphertext,
                    live,
                })
            }
            Some(Frame::PeerOffline(offline)) => Event::PeerOffline(key(&offline.peer)?),
            Some(Frame::PresenceEvent(event)) => match event.status() {
                Status::Online => Event::Online(key(&event.pubkey)?),
                Status::Offline => Event::Offline(key(&event.pubkey)?),
                Status::Unspecified => return Ok(None),
            },
            Some(Frame::ClientPaired(paired)) => {
                let x25519 = fixed(&paired.client_x25519_pub).map_err(malformed)?;
                Event::Paired(
                    Contact {
                        key: key(&paired.client_ed25519_pub)?,
                        x25519,
                    },
                    paired.platform(),
                )
            }
            Some(Frame::Error(error)) => Event::Error(error.code),
            reply => return Ok(reply),
        };

        self.events.push_back(event);
        Ok(None)
    }
}

fn key(bytes: &[u8]) -> Result<PublicKey, Error> {
    fixed(bytes).map(PublicKey).map_err(malformed)
}

/// The connection of a namespace's owner: a [`Client`] that can also pair and authorize devices.
pub struct Agent {
    client: Client,
    contact: Contact,
    relay_url: String,
}

impl Agent {
    /// Logs in, which creates the agent's namespace if necessary. If the relay is closed, meaning that it requires a
    /// token to create a namespace, end the URL with `/v1/ws?token=TOKEN`.
    /// Not cancel-safe: the relay may have begun to deliver queued messages, which are then lost.
    ///
    /// # Errors
    /// [`Error::Refused`] with `unauthorized` if a closed relay does not accept the token.
    pub async fn connect(relay: &Endpoint, keys: &Keys) -> Result<Self, Error> {
        let client = Client::login(relay, keys, NamespaceId::of(&keys.public()), Role::Agent).await?;
        let mut relay_url = super::endpoint_at(relay, PATH)?.url.to_string();
        // The query may hold the relay's secret token for creating namespaces. It is cut off, because this URL goes
        // into invitations.
        relay_url.truncate(relay_url.find('?').unwrap_or(relay_url.len()));
        Ok(Self {
            client,
            contact: keys.contact(),
            relay_url,
        })
    }

    /// Allows one device to pair within `ttl_secs` seconds, and returns the invitation for it. Any earlier invitation
    /// becomes invalid. A `ttl_secs` of 0 asks for the relay's default lifetime.
    /// Cancel-safe, but a cancelled request may still take effect.
    ///
    /// # Errors
    /// As [`Client::presence`].
    pub async fn invite(&mut self, ttl_secs: u32) -> Result<Invitation, Error> {
        let token = random::bytes();
        let start = proto::PairingStart {
            pairing_token: token.into(),
            ttl: ttl_secs,
        };
        match self.request(Frame::PairingStart(start)).await? {
            Frame::PairingReady(_) => Ok(Invitation {
                relay_url: self.relay_url.clone(),
                agent: self.contact,
                token,
            }),
            other => Err(malformed(other)),
        }
    }

    /// Ends pairing, so that the current invitation can no longer be redeemed.
    /// Cancel-safe, but a cancelled request may still take effect.
    ///
    /// # Errors
    /// As [`Client::presence`].
    pub async fn stop_pairing(&mut self) -> Result<(), Error> {
        match self.request(Frame::PairingStop(proto::PairingStop {})).await? {
            Frame::PairingStopOk(_) => Ok(()),
            other => Err(malformed(other)),
        }
    }

    /// Replaces the list of authorized devices and returns its new length. An authorized device that is left out is
    /// revoked, and a pending one is rejected. The connection's first list rejects no pending device, because an agent
    /// sends it at every login, before the user has decided.
    /// Cancel-safe, but a cancelled request may still take effect.
    ///
    /// # Errors
    /// As [`Client::presence`].
    pub async fn authorize(&mut self, clients: &[PublicKey]) -> Result<u32, Error> {
        let clients = clients.iter().map(|key| key.0.to_vec()).collect();
        match self
            .request(Frame::Authorize(proto::Authorize { clients }))
            .await?
        {
            Frame::AuthorizeOk(ok) => Ok(ok.authorized),
            other => Err(malformed(other)),
        }
    }
}

impl Deref for Agent {
    type Target = Client;

    fn deref(&self) -> &Client {
        &self.client
    }
}

impl DerefMut for Agent {
    fn deref_mut(&mut self) -> &mut Client {
        &mut self.client
    }
}

/// Redeems an invitation. The device is then pending until the agent authorizes it.
/// Not cancel-safe: the invitation may be used up.
///
/// # Errors
/// [`Error::Refused`] with `pairing_closed` if the invitation has expired or was used or replaced.
pub async fn pair(
    relay: &Endpoint,
    keys: &Keys,
    invitation: &Invitation,
    device: &Device,
) -> Result<(), Error> {
    let role = Role::Pairing {
        device: device.clone(),
        x25519: keys.contact().x25519,
        token: invitation.token,
    };
    Client::login(relay, keys, invitation.namespace(), role)
        .await?
        .close()
        .await;
    Ok(())
}

/// Calls `connect` up to `attempts` times. The delay doubles from 1 s to 60 s, plus up to 50% jitter.
/// Not cancel-safe: it cancels `connect`, and the next call begins with the shortest delay.
///
/// # Errors
/// The error of the last attempt.
pub async fn redial<T, F: Future<Output = Result<T, Error>>>(
    attempts: u32,
    mut connect: impl FnMut() -> F,
) -> Result<T, Error> {
    let mut delay = Duration::from_secs(1);
    for _ in 1..attempts {
        if let Ok(connected) = connect().await {
            return Ok(connected);
        }
        let [jitter] = random::bytes();
        tokio::time::sleep(delay + delay * u32::from(jitter) / 512).await;
        delay = Duration::from_secs(60).min(delay * 2);
    }
    connect().await
}
