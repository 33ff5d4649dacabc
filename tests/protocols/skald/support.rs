//! A relay with one namespace, and a socket that can send anything.

pub(crate) use drover_client::Endpoint;
pub(crate) use drover_client::skald::{
    self, Agent, Client, Device, Error, Event, Invitation, Keys, Message, NamespaceId,
};
pub(crate) use drover_test_support::relay::{Relay, free_address};
pub(crate) use drover_wire::skald::{Frame, Login, Role, Sealed, challenge_bytes, proto};
pub(crate) use tokio_tungstenite::tungstenite::Message as Ws;

pub(crate) use drover_test_support::wait::{eventually, soon};
use futures_util::{SinkExt, StreamExt};
use tokio::net::{TcpSocket, TcpStream};
use tokio_tungstenite::tungstenite::client::IntoClientRequest;
use tokio_tungstenite::{WebSocketStream, client_async, tungstenite};

/// The push token of every phone.
pub(crate) const TOKEN: &str = "f00dfeed-push-token";
/// Makes [`Home::pass_a_second`] take a second.
pub(crate) const CLOCK: [(&str, &str); 1] = [("DROVER_SKALD_PING_INTERVAL_SECS", "1")];

/// A relay with Skald on and raised rate limits. `settings` take precedence.
pub(crate) fn start(settings: &[(&str, &str)]) -> Relay {
    let usual = [
        ("DROVER_SKALD", "on"),
        ("DROVER_SHARDS", "2"),
        ("DROVER_SKALD_IP_NEW_CONN_PER_MIN", "1000000"),
        ("DROVER_SKALD_CONN_MSG_PER_MIN", "100000000"),
    ];
    Relay::start(&[&usual, settings].concat())
}

/// A connected agent and two authorized phones that are offline.
pub(crate) struct Home {
    pub(crate) relay: Relay,
    pub(crate) at: Endpoint,
    pub(crate) id: NamespaceId,
    pub(crate) keys: Keys,
    pub(crate) agent: Agent,
    pub(crate) a: Keys,
    pub(crate) b: Keys,
}

impl Home {
    pub(crate) async fn new(settings: &[(&str, &str)]) -> Self {
        Self::on(start(settings)).await
    }

    pub(crate) async fn on(relay: Relay) -> Self {
        let (at, [keys, a, b]) = (relay.endpoint(), [(); 3].map(|()| Keys::generate()));
        let agent = Agent::connect(&at, &keys).await.unwrap();
        let id = NamespaceId::of(&keys.public());
        let mut home = Self {
            relay,
            at,
            id,
            keys,
            agent,
            a: a.clone(),
            b: b.clone(),
        };
        home.pair(&a).await;
        home.pair(&b).await;
        assert_eq!(home.agent.authorize(&[a.public(), b.public()]).await.unwrap(), 2);
        home
    }

    /// Pairs a phone and returns the agent's events.
    pub(crate) async fn pair(&mut self, phone: &Keys) -> Vec<Event> {
        let invitation = self.agent.invite(0).await.unwrap();
        self.redeem(phone, &invitation).await.unwrap();
        events(&mut self.agent).await
    }

    pub(crate) async fn redeem(&self, phone: &Keys, invitation: &Invitation) -> Result<(), Error> {
        skald::pair(&self.at, phone, invitation, &Device::ios(TOKEN)).await
    }

    pub(crate) async fn try_login(&self, phone: &Keys) -> Result<Client, Error> {
        Client::connect(&self.at, phone, self.id, &Device::ios("")).await
    }

    pub(crate) async fn login(&self, phone: &Keys) -> Client {
        self.try_login(phone).await.unwrap()
    }

    pub(crate) async fn reconnect(&mut self) {
        self.agent = Agent::connect(&self.at, &self.keys).await.unwrap();
    }

    /// Logs a phone in on a plain socket.
    pub(crate) async fn socket(&self, phone: &Keys) -> Socket {
        Socket::login(&self.relay, phone, self.id, Role::Client(Device::ios(""))).await
    }

    /// Sends numbered messages from the agent to phone `a` and returns the agent's events once they are durable.
    pub(crate) async fn store(&mut self, numbers: std::ops::Range<u32>, bytes: usize) -> Vec<Event> {
        for n in numbers {
            self.agent.send(&numbered(&self.a, n, bytes)).await.unwrap();
        }
        events(&mut self.agent).await
    }

    /// Waits until the relay's clock has advanced by one ping interval, without touching this namespace.
    pub(crate) async fn pass_a_second(&self) {
        let mut socket = Socket::agent(&self.relay, &Keys::generate()).await;
        assert!(socket.read().await.is_ping());
    }
}

/// A store-and-forward message whose nonce holds `n`.
pub(crate) fn numbered(peer: &Keys, n: u32, bytes: usize) -> Message {
    let mut nonce = [0xa5; 12];
    nonce[..4].copy_from_slice(&n.to_be_bytes());
    Message {
        peer: peer.public(),
        nonce,
        ciphertext: vec![n as u8; bytes],
        live: false,
    }
}

pub(crate) fn number(nonce: &[u8]) -> u32 {
    u32::from_be_bytes(*nonce.first_chunk().unwrap())
}

pub(crate) fn live(message: Message) -> Message {
    Message {
        live: true,
        ..message
    }
}

/// The events that precede the reply to a presence request.
pub(crate) async fn events(client: &mut Client) -> Vec<Event> {
    client.presence().await.unwrap();
    client.received().collect()
}

pub(crate) async fn next(client: &mut Client) -> Event {
    soon(client.next()).await.unwrap()
}

/// Everything queued for a member: a marker sent to itself arrives last.
pub(crate) async fn inbox(client: &mut Client, own: &Keys) -> Vec<Message> {
    let (marker, mut messages) = (live(numbered(own, u32::MAX, 0)), Vec::new());
    client.send(&marker).await.unwrap();
    loop {
        match next(client).await {
            Event::Message(message) if message == marker => return messages,
            Event::Message(message) => messages.push(message),
            _ => {}
        }
    }
}

/// Logs phone `a` in, reads the numbers of its queued messages and logs out.
pub(crate) async fn collect(home: &Home) -> Vec<u32> {
    let mut phone = home.login(&home.a).await;
    let messages = inbox(&mut phone, &home.a).await;
    phone.close().await;
    messages.iter().map(|message| number(&message.nonce)).collect()
}

pub(crate) fn refusal<T>(result: Result<T, Error>) -> String {
    match result.err() {
        Some(Error::Refused(code)) => code,
        other => panic!("not refused: {other:?}"),
    }
}

pub(crate) fn error(code: &str) -> Event {
    Event::Error(code.to_owned())
}

/// A WebSocket with a small receive buffer that is read only on request.
pub(crate) struct Socket(pub(crate) WebSocketStream<TcpStream>);

impl Socket {
    /// Upgrades, or returns the HTTP status and body.
    pub(crate) async fn upgrade(address: &str, headers: &[(&'static str, &str)]) -> Result<Self, String> {
        let mut request = format!("ws://{address}/v1/ws").into_client_request().unwrap();
        for (name, value) in headers {
            request.headers_mut().append(*name, value.parse().unwrap());
        }
        let socket = TcpSocket::new_v4().unwrap();
        socket.set_recv_buffer_size(64 << 10).unwrap();
        match client_async(request, socket.connect(address.parse().unwrap()).await.unwrap()).await {
            Ok((socket, _)) => Ok(Self(socket)),
            Err(tungstenite::Error::Http(response)) => {
                let body = String::from_utf8_lossy(response.body().as_deref().unwrap_or_default());
                Err(format!("{} {body}", response.status().as_u16()))
            }
            Err(error) => panic!("{error}"),
        }
    }

    pub(crate) async fn challenged(relay: &Relay) -> (Self, [u8; 32]) {
        let mut socket = Self::upgrade(&relay.address(), &[]).await.unwrap();
        let Some(Frame::Challenge(challenge)) = socket.frame().await else {
            panic!("no challenge")
        };
        (socket, challenge.nonce.try_into().unwrap())
    }

    pub(crate) async fn agent(relay: &Relay, keys: &Keys) -> Self {
        Self::login(relay, keys, NamespaceId::of(&keys.public()), Role::Agent).await
    }

    async fn login(relay: &Relay, keys: &Keys, namespace: NamespaceId, role: Role) -> Self {
        let (mut socket, nonce) = Self::challenged(relay).await;
        let reply = socket.ask(auth(keys, namespace, role, &nonce)).await;
        assert_eq!(
            reply,
            Frame::AuthOk(proto::AuthOk {
                namespace_id: namespace.0.into()
            })
        );
        socket
    }

    pub(crate) async fn send(&mut self, message: impl Into<Ws>) {
        soon(self.0.send(message.into())).await.unwrap();
    }

    pub(crate) async fn ask(&mut self, frame: Frame) -> Frame {
        self.send(frame.to_vec()).await;
        self.frame().await.expect("a reply")
    }

    pub(crate) async fn read(&mut self) -> Ws {
        soon(self.0.next()).await.unwrap().unwrap()
    }

    /// The next frame other than a presence event; `None` for a close frame.
    pub(crate) async fn frame(&mut self) -> Option<Frame> {
        loop {
            match self.read().await {
                Ws::Close(_) => return None,
                Ws::Binary(bytes) => match Frame::decode(&bytes).unwrap().unwrap() {
                    Frame::PresenceEvent(_) => {}
                    frame => return Some(frame),
                },
                _ => {}
            }
        }
    }

    /// Sends a message and describes the relay's reaction, such as `Error not_found, open`.
    pub(crate) async fn reaction(&mut self, message: impl Into<Ws>) -> String {
        self.send(message).await;
        self.send(Frame::PresenceRequest(proto::PresenceRequest {}).to_vec())
            .await;
        self.outcome().await
    }

    /// The frames up to a presence list (`open`) or a close frame (`closed`).
    pub(crate) async fn outcome(&mut self) -> String {
        let mut seen = String::new();
        loop {
            seen += &match self.frame().await {
                None => return seen + "closed",
                Some(Frame::PresenceList(_)) => return seen + "open",
                Some(Frame::Error(error)) => format!("Error {}, ", error.code),
                Some(Frame::AuthError(error)) => format!("AuthError {}, ", error.code),
                Some(other) => format!("{}, ", format!("{other:?}").split('(').next().unwrap()),
            };
        }
    }
}

pub(crate) fn auth(keys: &Keys, namespace: NamespaceId, role: Role, nonce: &[u8; 32]) -> Frame {
    Login {
        namespace,
        key: keys.public(),
        role,
    }
    .frame(keys.identity().sign(&challenge_bytes(nonce)))
}

/// An encoded `Message` frame of exactly `frame_bytes`.
pub(crate) fn sized(to: &Keys, frame_bytes: usize, live: bool) -> Vec<u8> {
    let filler = vec![7; frame_bytes];
    let sealed = |len| Sealed {
        ciphertext: &filler[..len],
        nonce: [1; 12],
        peer: to.public(),
        live,
    };
    (0..frame_bytes)
        .rev()
        .map(sealed)
        .find(|sealed| sealed.encoded_len() == frame_bytes)
        .unwrap()
        .to_vec()
}
