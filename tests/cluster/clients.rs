//! Single steps of the four protocols' clients. A temporary failure is retried; a permanent refusal fails the test.

use crate::WAIT;
use crate::nodes::Node;
use drover_client::federation::{Link, Options};
use drover_client::skald::{self, Agent, Device, Keys, Message, NamespaceId};
use drover_client::trueseal::{self, Keypair, PushSession, ReceiveSession, RelayAddress};
use drover_client::{Connection, Endpoint, Founding, Hello, Identity, Incoming, SealedEnvelope, Workspace};
use drover_test_support::relay::Banner;
use drover_wire::federation::text::{hex, unhex};
use drover_wire::federation::{self, Handshake, Role, Uuid, json as strict};
use drover_wire::id::GroupId;
use drover_wire::weald::error::Class;
use drover_wire::weald::frame::{Frame, Wake};
use serde_json::{Value, json};
use std::assert_matches;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

/// The pause before a client tries again.
pub(crate) const PACE: Duration = Duration::from_millis(200);

/// Where the clients of one node connect to.
#[derive(Clone)]
pub(crate) struct Target {
    pub(crate) public: SocketAddr,
    pub(crate) trueseal: RelayAddress,
    pub(crate) hub: String,
}

impl Target {
    pub(crate) fn endpoint(&self) -> Endpoint {
        endpoint(self.public)
    }
}

pub(crate) fn endpoint(address: SocketAddr) -> Endpoint {
    let url = format!("ws://{address}").parse().unwrap();
    Endpoint { url, tls: None }
}

/// A failure that a failover may cause. Converting any other failure panics.
#[derive(Debug)]
pub(crate) struct Temporary(pub(crate) String);

impl From<drover_client::Error> for Temporary {
    fn from(error: drover_client::Error) -> Self {
        let is_permanent = error
            .refusal()
            .is_some_and(|refusal| refusal.class() != Class::Retry);
        assert!(!is_permanent, "a valid request was refused: {error}");
        Self(error.to_string())
    }
}

impl From<skald::Error> for Temporary {
    fn from(error: skald::Error) -> Self {
        // Skald has no code of its own for an internal failure.
        let is_permanent = matches!(&error, skald::Error::Refused(code) if code != "bad_request");
        assert!(!is_permanent, "a valid login was refused: {error}");
        Self(error.to_string())
    }
}

impl From<trueseal::Error> for Temporary {
    fn from(error: trueseal::Error) -> Self {
        assert_matches!(error, trueseal::Error::Io(_), "{error}");
        Self(error.to_string())
    }
}

impl From<trueseal::Reason> for Temporary {
    fn from(reason: trueseal::Reason) -> Self {
        let expected = [trueseal::Reason::UNAVAILABLE, trueseal::Reason::INTERNAL];
        assert!(expected.contains(&reason), "a valid push was refused: {reason:?}");
        Self(format!("{reason:?}"))
    }
}

/// Repeats an attempt until its realm is served.
pub(crate) async fn served<T>(attempt: impl AsyncFnMut() -> Result<T, Temporary>) -> T {
    WAIT.every_ms(PACE.as_millis() as u64).eventually(attempt).await
}

pub(crate) fn number(bytes: &[u8]) -> u64 {
    u64::from_be_bytes(*bytes.first_chunk().unwrap())
}

/// A Weald workspace with two groups and three devices beside its founder.
#[derive(Clone)]
pub(crate) struct Team {
    pub(crate) name: String,
    pub(crate) workspace: Workspace,
    pub(crate) groups: [GroupId; 2],
    pub(crate) founder: Identity,
    pub(crate) members: [Identity; 3],
}

pub(crate) fn new_group() -> GroupId {
    GroupId(Identity::generate().public().0)
}

/// Creates a workspace under a new name. Returns the name and the first invite.
pub(crate) async fn create_workspace(node: &Node) -> (String, Banner) {
    served(async || {
        let name = format!("w{:x}.example", fastrand::u64(..));
        let request = json!({ "name": name }).to_string();
        let (status, body) = node.operator("POST", "/workspaces", &request).unwrap();
        if status == 503 {
            return Err(Temporary(body));
        }
        let created: Value = body.parse().unwrap();
        let [link, code] = ["link", "code"].map(|key| created[key].as_str().unwrap().to_owned());
        Ok((name, Banner { link, code }))
    })
    .await
}

impl Team {
    pub(crate) async fn found(node: &Node) -> Self {
        let (name, Banner { link, code }) = create_workspace(node).await;
        let ([founder, recovery], members) = (
            [(); 2].map(|()| Identity::generate()),
            [(); 3].map(|()| Identity::generate()),
        );
        let groups = [new_group(), new_group()];
        let founding = Founding::new(node.target.endpoint(), &link.parse().unwrap(), &code, groups[0])
            .members(members.iter().map(Identity::public));
        let workspace = served(async || Ok(founding.found(&founder, &recovery.public()).await?)).await;
        let team = Self {
            name,
            workspace,
            groups,
            founder,
            members,
        };
        // Naming the second group creates it.
        team.session(&node.target, &team.founder).await;
        team
    }

    pub(crate) async fn connect(
        &self,
        at: &Target,
        device: &Identity,
    ) -> Result<Connection, drover_client::Error> {
        Connection::connect(&at.endpoint(), device, &Hello::groups(self.groups)).await
    }

    pub(crate) async fn session(&self, at: &Target, device: &Identity) -> Connection {
        served(async || Ok(self.connect(at, device).await?)).await
    }

    /// The envelope of the root group that holds this number.
    pub(crate) fn envelope(&self, id: u64) -> SealedEnvelope {
        SealedEnvelope::new(self.groups[0], 1, id.to_be_bytes().to_vec()).unwrap()
    }

    /// Stores an envelope, and returns its sequence number.
    pub(crate) async fn put(&self, at: &Target, id: u64) -> u64 {
        served(async || {
            let mut connection = self.connect(at, &self.founder).await?;
            Ok(connection.send_envelope(&self.envelope(id)).await?.seq)
        })
        .await
    }

    /// Removes a device from the access set.
    pub(crate) async fn remove(&mut self, at: &Target, device: &Identity) {
        let set = self
            .workspace
            .draft()
            .remove(&device.public())
            .sign(&self.founder)
            .unwrap();
        let mut connection = self.session(at, &self.founder).await;
        self.workspace.publish(&mut connection, set).await.unwrap();
    }

    /// The ids in a group's envelopes and in its handshakes, by their numbers.
    pub(crate) async fn log(&self, at: &Target, group: GroupId) -> [BTreeMap<u64, u64>; 2] {
        let (mut envelopes, mut handshakes) = (BTreeMap::new(), BTreeMap::new());
        // A replay is bounded, so it takes several.
        loop {
            let from_seq = envelopes.keys().last().map_or(0, |last| last + 1);
            let (head, frames) = served(async || {
                let mut connection = self.connect(at, &self.founder).await?;
                let head = connection.subscribe(group, from_seq).await?;
                Ok((head, pending(&mut connection).await?))
            })
            .await;
            for incoming in &frames {
                envelopes.extend(pushed(incoming));
                if let Ok(Frame::Handshake { seq, message, .. }) = incoming.frame() {
                    handshakes.insert(seq, number(message));
                }
            }
            if envelopes
                .keys()
                .last()
                .is_none_or(|last| *last >= head || *last < from_seq)
            {
                return [envelopes, handshakes];
            }
        }
    }
}

/// The sequence number and the id of a PUSH.
pub(crate) fn pushed(incoming: &Incoming) -> Option<(u64, u64)> {
    let Ok(Frame::Push { envelope }) = incoming.frame() else {
        return None;
    };
    let envelope = SealedEnvelope::from_push(&incoming.share(envelope)).unwrap();
    Some((envelope.seq(), number(envelope.ct())))
}

/// The next frame. An ERROR frame is a failure.
pub(crate) async fn next(connection: &mut Connection) -> Result<Incoming, Temporary> {
    let incoming = connection.recv().await?;
    match incoming.frame()? {
        Frame::Error { code, .. } => {
            assert_eq!(
                code.class(),
                Class::Retry,
                "a valid request was refused: {code:?}"
            );
            Err(Temporary(code.as_str().into()))
        }
        _ => Ok(incoming),
    }
}

/// The frames that precede the answer to a query sent now.
pub(crate) async fn pending(connection: &mut Connection) -> Result<Vec<Incoming>, Temporary> {
    connection.send(&Frame::Wake(Wake::Query)).await?;
    let mut frames = Vec::new();
    loop {
        let incoming = next(connection).await?;
        if let Ok(Frame::Wake(_)) = incoming.frame() {
            return Ok(frames);
        }
        frames.push(incoming);
    }
}

/// A Skald namespace with one authorized phone.
#[derive(Clone)]
pub(crate) struct Home {
    pub(crate) agent: Keys,
    pub(crate) phone: Keys,
}

impl Home {
    /// The agent connects to the first node, and the phone pairs through the second.
    pub(crate) async fn found(first: &Target, second: &Target) -> Self {
        let [agent, phone] = [(); 2].map(|()| Keys::generate());
        served(async || {
            let mut connection = Agent::connect(&first.endpoint(), &agent).await?;
            let invitation = connection.invite(0).await?;
            skald::pair(&second.endpoint(), &phone, &invitation, &Device::ios("f00d")).await?;
            Ok(connection.authorize(&[phone.public()]).await?)
        })
        .await;
        Self { agent, phone }
    }

    pub(crate) fn id(&self) -> NamespaceId {
        NamespaceId::of(&self.agent.public())
    }

    pub(crate) async fn agent(&self, at: &Target) -> Agent {
        served(async || Ok(Agent::connect(&at.endpoint(), &self.agent).await?)).await
    }

    pub(crate) async fn login(&self, at: &Target) -> Result<skald::Client, skald::Error> {
        skald::Client::connect(&at.endpoint(), &self.phone, self.id(), &Device::ios("")).await
    }

    /// The message for the phone that holds this number.
    pub(crate) fn message(&self, id: u64, live: bool) -> Message {
        Message {
            peer: self.phone.public(),
            nonce: [1; 12],
            ciphertext: id.to_be_bytes().into(),
            live,
        }
    }
}

/// The TrueSeal envelope that holds this number.
pub(crate) fn blob(device: &Keypair, id: u64) -> Vec<u8> {
    trueseal::envelope::encode(device.public(), &id.to_be_bytes())
}

pub(crate) fn blob_number(blob: &trueseal::Blob) -> u64 {
    number(trueseal::envelope::payload(&blob.envelope).unwrap())
}

/// Pushes to each inbox until it has acknowledged, on as few sessions as possible.
pub(crate) async fn push_to_all(at: &Target, devices: &[Keypair], id: u64) {
    for some in devices.chunks(100) {
        let mut left = Vec::from_iter(some);
        served(async || {
            let mut session = PushSession::connect(&at.trueseal).await?;
            for device in &left {
                session.queue(device.public(), &blob(device, id))?;
            }
            let mut outcome = Ok(());
            for device in left.clone() {
                match session.reply().await? {
                    Ok(()) => left.retain(|other| other.public() != device.public()),
                    Err(reason) => outcome = Err(reason.into()),
                }
            }
            outcome
        })
        .await;
    }
}

/// The oldest blob of an inbox, and the session that delivered it.
pub(crate) async fn oldest_blob(at: &Target, device: &Keypair) -> (trueseal::Blob, ReceiveSession) {
    served(async || {
        let mut session = ReceiveSession::connect(&at.trueseal, device).await?;
        Ok((session.next().await?, session))
    })
    .await
}

pub(crate) const HUB: &str = "hub-main";
/// The edge that submits, and the edge that receives.
pub(crate) const EDGES: [&str; 2] = ["edge-alpha", "edge-beta"];

pub(crate) fn identity(id: &str) -> federation::Identity {
    federation::Identity::new(id, blake3::hash(id.as_bytes()).as_bytes()).unwrap()
}

/// An edge's connection to the hub.
pub(crate) struct Edge(Link);

impl Edge {
    /// Authenticates, and returns the epoch of the edge's outbox.
    pub(crate) async fn join(at: &Target, id: &str, cursor: Value) -> Result<(Self, Value), Temporary> {
        let mut edge = Self(Link::connect(&at.hub, &Options::default()).await?);
        let hello = edge.expect("hub_hello").await?;
        let handshake = Handshake {
            hub_edge: HUB,
            edge_id: id,
            hub_nonce: unhex(hello["hub_nonce"].as_str().unwrap().as_bytes()).unwrap(),
            edge_nonce: [7; 32],
        };
        let signature = hex(&identity(id).sign(&handshake.transcript(Role::Edge)));
        edge.send(json!({
            "type": "edge_hello", "v": 1, "edge_id": id, "edge_nonce": hex(&[7; 32]),
            "signature": signature, "cursor": cursor,
        }))
        .await?;
        let epoch = edge.expect("welcome").await?["outbox"]["epoch"].take();
        Ok((edge, epoch))
    }

    pub(crate) async fn send(&mut self, frame: Value) -> Result<(), Temporary> {
        Ok(self.0.send(vec![frame.to_string()]).await?)
    }

    /// The next frame of this type.
    pub(crate) async fn expect(&mut self, kind: &str) -> Result<Value, Temporary> {
        loop {
            let frame: Value = serde_json::from_slice(&self.0.receive().await?).unwrap();
            if frame["type"] == kind {
                return Ok(frame);
            }
            if frame["type"] == "error" || frame["type"] == "submit_err" {
                let is_temporary = frame["code"] == "UNAVAILABLE" || frame["code"] == "INTERNAL";
                assert!(is_temporary, "a valid frame was refused: {frame}");
                return Err(Temporary(frame.to_string()));
            }
        }
    }
}

/// The envelope from the first edge to the second that holds this number.
pub(crate) fn event(id: u64) -> Value {
    let uuid = Uuid::new(id + 1, [7; 16]).to_string();
    let unsigned = json!({
        "event_id": uuid, "origin_edge": EDGES[0], "target_edge": EDGES[1], "sender_agent": "planner",
        "recipient_agent": "builder", "event_type": "message_sent", "created_at": "2026-01-01T00:00:00Z",
        "event_body": { "content": id.to_string(), "priority": "normal", "idempotency_key": uuid },
        "protocol_version": "1",
    })
    .to_string();
    let signed = identity(EDGES[0]).sign_envelope(&strict::parse(&unsigned).unwrap());
    signed.parse().unwrap()
}
