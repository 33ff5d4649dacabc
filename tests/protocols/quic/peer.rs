//! A QUIC client that reads each stream only when a test asks for it.

use drover_client::{Identity, Workspace};
use drover_test_support::login;
use drover_test_support::relay::Relay;
pub(crate) use drover_test_support::wait::soon;
use drover_wire::id::{CallId, GroupId, Hash};
use drover_wire::quic::{self, CloseCode, Features, StreamHeader};
use drover_wire::weald::envelope::Envelope;
use drover_wire::weald::error::Code;
use drover_wire::weald::frame::{Frame, Wake};
use quinn::crypto::rustls::QuicClientConfig;
use quinn::{
    ClientConfig, Connection, ConnectionError, Endpoint, ReadError, RecvStream, SendStream, TransportConfig,
};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

pub(crate) const A: GroupId = GroupId([0xa; 32]);
pub(crate) const B: GroupId = GroupId([0xb; 32]);
pub(crate) const CALL: CallId = CallId([0xc; 16]);
pub(crate) const TOKEN: &str = "operator-token-for-the-quic-tests";
pub(crate) const JOIN_CALL: Frame<'_> = Frame::Call {
    call_id: CALL,
    group: A,
    epoch: 1,
    kind: 1,
    body: b"offer",
};

/// A relay with a founded workspace, and a dialer for its founder.
pub(crate) async fn start(settings: &[(&str, &str)]) -> (Relay, Dialer) {
    let common = [
        ("WEALD_RELAY_TLS", "dev"),
        ("WEALD_RELAY_CALLS", "on"),
        ("WEALD_RELAY_MAX_CONCURRENT_CALLS", "100"),
        ("WEALD_RELAY_OPERATOR_TOKEN", TOKEN),
        ("DROVER_SHARDS", "2"),
    ];
    let relay = Relay::start(&[&common, settings].concat());
    let (workspace, device) = relay.found(&[]).await;
    let dialer = Dialer::new(
        relay.address().parse().unwrap(),
        &relay.endpoint().tls.unwrap(),
        workspace,
        device,
    );
    (relay, dialer)
}

/// A counter of the default profile.
pub(crate) fn count(relay: &Relay, name: &str) -> u64 {
    relay.metric(&format!("drover_quic_{name}_total{{profile=\"default\"}}"))
}

pub(crate) fn encode(frame: &Frame<'_>) -> Vec<u8> {
    let mut bytes = Vec::new();
    frame.encode(&mut bytes);
    bytes
}

pub(crate) fn media(stream: u8, seq: u64, bytes: usize) -> Vec<u8> {
    encode(&Frame::Media {
        call_id: CALL,
        stream: [stream; 4],
        seq,
        ct: &vec![7; bytes],
    })
}

/// A frame in short: its name, and its sequence number if it has one.
pub(crate) fn brief(frame: &[u8]) -> (&'static str, u64) {
    let frame = Frame::decode(frame).unwrap();
    let seq = match frame {
        Frame::Push { envelope } => Envelope::decode(envelope).unwrap().seq,
        Frame::SubAck { head_seq: seq, .. }
        | Frame::SendAck { seq, .. }
        | Frame::Handshake { seq, .. }
        | Frame::Media { seq, .. } => seq,
        _ => 0,
    };
    (frame.name(), seq)
}

pub(crate) async fn close_code(connection: &Connection) -> CloseCode {
    match soon(connection.closed()).await {
        ConnectionError::ApplicationClosed(close) => CloseCode::from_code(close.error_code.into()).unwrap(),
        other => panic!("{other}"),
    }
}

#[derive(Clone)]
pub(crate) struct Dialer {
    pub(crate) address: SocketAddr,
    pub(crate) tls: rustls::ClientConfig,
    pub(crate) workspace: Workspace,
    pub(crate) device: Identity,
    /// The last byte of the loopback address to dial from.
    pub(crate) source: u8,
    /// The largest packet that it accepts.
    pub(crate) packet_bytes_max: u16,
    pub(crate) tune: fn(&mut TransportConfig) -> &mut TransportConfig,
}

impl Dialer {
    pub(crate) fn new(
        address: SocketAddr,
        tls: &drover_client::Tls,
        workspace: Workspace,
        device: Identity,
    ) -> Self {
        let mut tls = (*tls.config()).clone();
        (tls.alpn_protocols, tls.enable_early_data) = (vec![quic::ALPN.to_vec()], true);
        Self {
            address,
            tls,
            workspace,
            device,
            source: 1,
            packet_bytes_max: 1472,
            tune: |config| config,
        }
    }

    pub(crate) fn tuned(&self, tune: fn(&mut TransportConfig) -> &mut TransportConfig) -> Self {
        Self { tune, ..self.clone() }
    }

    /// Its streams stall after 4 KiB that were not read.
    pub(crate) fn narrow(&self) -> Self {
        self.tuned(|config| config.stream_receive_window(4096_u32.into()))
    }

    pub(crate) fn at(&self, source: u8) -> Self {
        Self {
            source,
            ..self.clone()
        }
    }

    pub(crate) fn endpoint(&self) -> Endpoint {
        let mut transport = TransportConfig::default();
        (self.tune)(transport.max_idle_timeout(None));
        let mut config = ClientConfig::new(Arc::new(QuicClientConfig::try_from(self.tls.clone()).unwrap()));
        config.transport_config(Arc::new(transport));
        let mut accepts = quinn::EndpointConfig::default();
        accepts.max_udp_payload_size(self.packet_bytes_max).unwrap();
        let socket = std::net::UdpSocket::bind(SocketAddr::from(([127, 0, 0, self.source], 0))).unwrap();
        let mut endpoint = Endpoint::new(accepts, None, socket, Arc::new(quinn::TokioRuntime)).unwrap();
        endpoint.set_default_client_config(config);
        endpoint
    }

    /// The TLS handshake and nothing more.
    pub(crate) async fn dial(&self) -> (Endpoint, Connection) {
        let endpoint = self.endpoint();
        let connection = soon(endpoint.connect(self.address, "localhost").unwrap())
            .await
            .unwrap();
        (endpoint, connection)
    }

    pub(crate) async fn greeted(&self, features: Features) -> Peer {
        let mut peer = Peer::open(self.dial().await).await;
        peer.greet(features).await;
        peer
    }

    pub(crate) async fn session(&self, features: Features) -> Peer {
        let mut peer = self.greeted(features).await;
        peer.authenticate(self).await;
        peer
    }

    /// A session in the call [`CALL`].
    pub(crate) async fn caller(&self, features: Features) -> Peer {
        let mut peer = self.session(features).await;
        peer.send(&JOIN_CALL).await;
        peer.sync().await;
        peer
    }
}

/// The receiving half of a stream.
pub(crate) struct Reader {
    pub(crate) stream: RecvStream,
    buffer: Vec<u8>,
}

impl Reader {
    pub(crate) fn new(stream: RecvStream) -> Self {
        Self {
            stream,
            buffer: Vec::new(),
        }
    }

    /// Reads until `decode` finds a value and its length.
    pub(crate) async fn take<T>(
        &mut self,
        decode: impl Fn(&[u8]) -> Option<(T, usize)>,
    ) -> Result<T, ReadError> {
        loop {
            if let Some((value, len)) = decode(&self.buffer) {
                self.buffer.drain(..len);
                return Ok(value);
            }
            let chunk = soon(self.stream.read_chunk(usize::MAX, true)).await?;
            self.buffer
                .extend_from_slice(&chunk.ok_or(ReadError::ClosedStream)?.bytes);
        }
    }

    pub(crate) async fn frame(&mut self) -> Result<Vec<u8>, ReadError> {
        self.take(|bytes| {
            quic::frame(bytes, usize::MAX)
                .unwrap()
                .map(|(frame, len)| (frame.to_vec(), len))
        })
        .await
    }

    pub(crate) async fn next(&mut self) -> (&'static str, u64) {
        brief(&self.frame().await.unwrap())
    }

    pub(crate) async fn pushes(&mut self, seqs: std::ops::RangeInclusive<u64>) {
        for seq in seqs {
            assert_eq!(self.next().await, ("PUSH", seq));
        }
    }

    pub(crate) async fn header(&mut self) -> Result<StreamHeader, ReadError> {
        self.take(|bytes| StreamHeader::decode(bytes).unwrap()).await
    }
}

/// A connection with its control stream.
pub(crate) struct Peer {
    pub(crate) endpoint: Endpoint,
    pub(crate) quic: Connection,
    pub(crate) writer: SendStream,
    pub(crate) control: Reader,
}

impl Peer {
    pub(crate) async fn open((endpoint, quic): (Endpoint, Connection)) -> Self {
        let (writer, control) = soon(quic.open_bi()).await.unwrap();
        Self {
            endpoint,
            quic,
            writer,
            control: Reader::new(control),
        }
    }

    pub(crate) async fn write(&mut self, bytes: &[u8]) {
        soon(self.writer.write_all(bytes)).await.unwrap();
    }

    pub(crate) async fn send_raw(&mut self, frame: &[u8]) {
        let mut bytes = Vec::new();
        quic::put_frame(frame, &mut bytes);
        self.write(&bytes).await;
    }

    pub(crate) async fn send(&mut self, frame: &Frame<'_>) {
        self.send_raw(&encode(frame)).await;
    }

    pub(crate) async fn ask(&mut self, frame: &Frame<'_>) -> (&'static str, u64) {
        self.send(frame).await;
        self.control.next().await
    }

    /// One round trip. Fails if anything else is on the control stream.
    pub(crate) async fn sync(&mut self) {
        assert_eq!(self.ask(&Frame::Wake(Wake::Query)).await.0, "WAKE");
    }

    pub(crate) async fn greet(&mut self, features: Features) {
        self.write(&[1, features.bits()]).await;
        assert_eq!(
            self.control.take(|bytes| quic::hello(bytes).unwrap()).await,
            Ok(features)
        );
    }

    pub(crate) async fn authenticate(&mut self, dialer: &Dialer) {
        self.send_raw(&login::connect(&[dialer.workspace.root(), A, B]))
            .await;
        assert_eq!(self.control.next().await.0, "CONNECT_ACK");
        let challenge = self.control.frame().await.unwrap();
        self.send_raw(&login::auth(&dialer.device, &challenge)).await;
        assert_eq!(self.control.next().await.0, "AUTH_ACK");
    }

    /// Sends new envelopes, 32 at a time, and waits until they are durable.
    pub(crate) async fn put(&mut self, group: GroupId, count: usize, bytes: usize) {
        static UNIQUE: AtomicU64 = AtomicU64::new(0);
        for batch in vec![(); count].chunks(32) {
            for () in batch {
                let mut ct = vec![b'z'; bytes];
                ct[..8].copy_from_slice(&UNIQUE.fetch_add(1, Ordering::Relaxed).to_be_bytes());
                let mut envelope = Envelope {
                    v: 1,
                    enc: 1,
                    group,
                    epoch: 1,
                    seq: 0,
                    ts_ms: 0,
                    hash: Hash([0; 32]),
                    ct: &ct,
                };
                envelope.hash = envelope.content_hash();
                let mut bytes = Vec::new();
                envelope.encode(&mut bytes);
                self.send(&Frame::Send { envelope: &bytes }).await;
            }
            for () in batch {
                assert_eq!(self.control.next().await.0, "SEND_ACK");
            }
        }
    }

    pub(crate) async fn publish(&mut self, group: GroupId, message: &[u8]) {
        assert_eq!(
            self.ask(&Frame::Handshake {
                group,
                seq: 0,
                message
            })
            .await
            .0,
            "HANDSHAKE"
        );
    }

    /// Returns the group's head.
    pub(crate) async fn sub(&mut self, group: GroupId, from_seq: u64) -> u64 {
        let (name, head) = self.ask(&Frame::Sub { group, from_seq }).await;
        assert_eq!(name, "SUB_ACK");
        head
    }

    /// The next stream of the relay that was not reset.
    pub(crate) async fn accept(&self, expected: StreamHeader) -> Reader {
        loop {
            let mut reader = Reader::new(soon(self.quic.accept_uni()).await.unwrap());
            if let Ok(header) = reader.header().await {
                assert_eq!(header, expected);
                return reader;
            }
        }
    }

    /// The next group stream, after its SUB_ACK.
    pub(crate) async fn group(&self, group: GroupId, head: u64) -> Reader {
        let mut reader = self.accept(StreamHeader::Group(group)).await;
        assert_eq!(reader.next().await, ("SUB_ACK", head));
        reader
    }

    pub(crate) async fn follow(&mut self, group: GroupId, from_seq: u64) -> Reader {
        let head = self.sub(group, from_seq).await;
        self.group(group, head).await
    }

    pub(crate) fn send_datagram(&self, bytes: &[u8]) {
        self.quic.send_datagram(bytes.to_vec().into()).unwrap();
    }

    pub(crate) async fn datagram(&self) -> Vec<u8> {
        soon(self.quic.read_datagram()).await.unwrap().into()
    }

    pub(crate) async fn error(&mut self) -> Code {
        match Frame::decode(&self.control.frame().await.unwrap()).unwrap() {
            Frame::Error { code, .. } => code,
            other => panic!("{other:?}"),
        }
    }

    /// Expects this ERROR, then a close for a protocol error.
    pub(crate) async fn fails_with(&mut self, code: Code) {
        assert_eq!(self.error().await, code);
        assert_eq!(close_code(&self.quic).await, CloseCode::Protocol);
    }
}

/// Whether a packet passes, given its direction (`true`: to the relay) and its bytes.
type Filter = fn(bool, &[u8]) -> bool;

/// A UDP forwarder for one client socket that drops what a filter refuses.
pub(crate) struct Proxy {
    pub(crate) address: SocketAddr,
    state: Arc<std::sync::Mutex<(Filter, Vec<usize>)>>,
}

impl Proxy {
    pub(crate) async fn start(relay: SocketAddr) -> Self {
        let socket = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let state = Arc::new(std::sync::Mutex::new(((|_, _| true) as Filter, Vec::new())));
        let proxy = Self {
            address: socket.local_addr().unwrap(),
            state: state.clone(),
        };
        tokio::spawn(async move {
            let (mut client, mut packet) = (relay, [0; 2048]);
            while let Ok((len, from)) = socket.recv_from(&mut packet).await {
                let is_up = from != relay;
                client = if is_up { from } else { client };
                let passes = (state.lock().unwrap().0)(is_up, &packet[..len]);
                if passes {
                    drop(
                        socket
                            .send_to(&packet[..len], if is_up { relay } else { client })
                            .await,
                    )
                } else {
                    state.lock().unwrap().1.push(len)
                }
            }
        });
        proxy
    }

    pub(crate) fn filter(&self, filter: Filter) {
        self.state.lock().unwrap().0 = filter;
    }

    /// The lengths of the dropped packets.
    pub(crate) fn dropped(&self) -> Vec<usize> {
        self.state.lock().unwrap().1.clone()
    }
}
