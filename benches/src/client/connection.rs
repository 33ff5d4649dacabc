//! One connection over TCP, TLS or QUIC; blocking during set-up, non-blocking in the loop.

pub(crate) mod copies;
pub(crate) mod inbound;
pub(crate) mod nats;
pub(crate) mod quic;
pub(crate) mod shared;
mod tls;
mod tls_stream;
pub(crate) mod udp;
pub(crate) mod weald_quic;
mod webtransport;

use crate::base::error::{Doing, Error};
use crate::base::options::{Options, Transport, quic_client};
use crate::client::poller;
use crate::link::Port;
use drover_client::Tls;
use drover_common::small_file;
use rustls::ClientConfig;
use rustls::client::UnbufferedClientConnection;
use rustls::pki_types::ServerName;
use socket2::{Domain, Socket, Type};
use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpStream, ToSocketAddrs};
use std::os::fd::{AsRawFd, RawFd};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};
pub(crate) use tls::{check_key_log, unchecked_tls, unchecked_tls_in_one_packet};
use tls_stream::TlsStream;
use weald_quic::WealdQuic;

/// A request may take this long during set-up.
const SETUP_TIMEOUT: Duration = Duration::from_secs(30);

/// Where a relay listens.
#[derive(Clone)]
pub(crate) struct Target {
    /// The relay's `HOST:PORT`.
    authority: String,
    /// The path of the upgrade request, usually `/relay`.
    path: String,
    transport: Transport,
    tls: Arc<ClientConfig>,
    quic: quinn_proto::ClientConfig,
    /// The `DROVER_QUIC_*` settings under measurement, as they apply to the bench's clients. `None` stands for quinn's
    /// defaults.
    quic_client: Option<Arc<dyn quic_client::QuicClient>>,
    /// The client address to claim in `X-Forwarded-For`, as a proxy in front of the relay would.
    forwarded_for: Option<String>,
    /// The local address to connect from. `None` leaves the choice to the kernel.
    source: Option<IpAddr>,
}

impl Target {
    /// Parses `ws://HOST[:PORT][/PATH]`, `wss://…` or `quic://…`. The path defaults to `/relay`. The target accepts any
    /// certificate until `verified` is called.
    pub(crate) fn parse(url: &str) -> Result<Self, Error> {
        let (Some(transport), Some((_, rest))) = (Transport::of_url(url), url.split_once("://")) else {
            return Err(Error::Usage(format!(
                "--url {url}: ws://, wss:// or quic:// expected"
            )));
        };

        let tls = unchecked_tls();
        let (authority, path) = match rest.find('/') {
            Some(at) if rest.len() > at + 1 => rest.split_at(at),
            _ => (rest.trim_end_matches('/'), "/relay"),
        };
        let has_port = authority
            .rsplit_once(':')
            .is_some_and(|(_, port)| port.parse::<u16>().is_ok());
        let authority = if has_port {
            authority.to_owned()
        } else if transport == Transport::Ws {
            format!("{authority}:80")
        } else {
            format!("{authority}:443")
        };

        Ok(Self {
            authority,
            path: path.to_owned(),
            transport,
            quic: quic::config(&tls, drover_wire::quic::ALPN),
            quic_client: None,
            tls,
            forwarded_for: None,
            source: None,
        })
    }

    /// The same address over another transport.
    pub(crate) fn over(&self, transport: Transport) -> Self {
        Self {
            transport,
            ..self.clone()
        }
    }

    /// Returns this target with the `DROVER_QUIC_*` settings of `args` applied to its QUIC connections.
    pub(crate) fn tuned(self, args: &Options) -> Result<Self, Error> {
        let quic_client = quic_client::client(args)?;
        Ok(Self { quic_client, ..self })
    }

    /// Returns this target set up to verify the relay's certificate against `--ca`. Without `--ca`, it calls
    /// `handshake` to try the system's root certificates. If they do not accept the certificate, the target stays
    /// unverified and the report gets a warning.
    pub(crate) fn verified(
        self,
        args: &Options,
        handshake: impl Fn(&Self) -> Result<(), Error>,
    ) -> Result<Self, Error> {
        let trusting = |tls: Tls| {
            let tls = tls::logging_secrets(ClientConfig::clone(&tls.config()));
            Self {
                quic: quic::config(&tls, drover_wire::quic::ALPN),
                tls,
                ..self.clone()
            }
        };

        if let Some(path) = &args.ca {
            let pem = small_file::read(path).map_err(|source| Error::File {
                path: path.clone(),
                source,
            })?;
            let tls = Tls::ca_pem(&pem)
                .map_err(|error| Error::Usage(format!("--ca {}: {error}", path.display())))?;
            return Ok(trusting(tls));
        }
        if self.transport == Transport::Ws {
            return Ok(self);
        }

        if let Ok(system_roots) = Tls::system() {
            let target = trusting(system_roots);
            if handshake(&target).is_ok() {
                return Ok(target);
            }
        }

        // The certificate is to blame only if an unverified handshake succeeds. Any other failure is an error.
        handshake(&self)?;
        let warning = format!(
            "cannot verify the certificate of {} (use --ca FILE)",
            self.authority
        );
        // The report always gets the warning. It is also printed, once, if a secret is about to go to that relay.
        let is_new = args
            .shared
            .conditions()
            .insert("Warning".into(), warning.clone())
            .is_none();
        if is_new && args.invite().is_some() {
            tell!("warning: {warning}; sending the invite code anyway");
        }
        Ok(self)
    }

    /// This target as a client at the given address would reach it through a proxy.
    pub(crate) fn forwarded_for(&self, source: String) -> Self {
        Self {
            forwarded_for: Some(source),
            ..self.clone()
        }
    }

    /// This target as it is reached from one of this machine's addresses.
    pub(crate) fn reached_from(&self, source: IpAddr) -> Self {
        Self {
            source: Some(source),
            ..self.clone()
        }
    }

    /// The `X-Forwarded-For` line of the upgrade request, or an empty string if this target claims no client address.
    pub(crate) fn forwarded_line(&self) -> String {
        let line = |source| format!("X-Forwarded-For: {source}\r\n");
        self.forwarded_for.as_ref().map_or_else(String::new, line)
    }

    /// The value of the Host header.
    pub(crate) fn authority(&self) -> &str {
        let default = if self.transport == Transport::Ws {
            ":80"
        } else {
            ":443"
        };
        self.authority.strip_suffix(default).unwrap_or(&self.authority)
    }

    /// The relay's socket address. If its name has several, the first that accepts a TCP connection is chosen
    /// and cached.
    pub(crate) fn address(&self) -> io::Result<SocketAddr> {
        static CHOSEN: Mutex<BTreeMap<String, SocketAddr>> = Mutex::new(BTreeMap::new());
        if let Ok(address) = self.authority.parse() {
            return Ok(address);
        }

        let mut chosen = CHOSEN.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(address) = chosen.get(&self.authority) {
            return Ok(*address);
        }
        let address = first_to_answer(&Vec::from_iter(self.authority.to_socket_addrs()?))?;
        Ok(*chosen.entry(self.authority.clone()).or_insert(address))
    }

    /// The path of the upgrade request.
    pub(crate) fn path(&self) -> &str {
        &self.path
    }

    /// Connects. The connection is blocking; a TLS or QUIC handshake completes at its first use.
    pub(crate) fn connect(&self) -> Result<ByteStream, Error> {
        let address = self.address().doing("resolve the relay's address")?;
        if let Some(features) = self.transport.quic() {
            let quic = WealdQuic::connect(self, features, None).doing("connect")?;
            return Ok(ByteStream::Quic(Box::new(quic)));
        }
        self.secure(self.connect_tcp(address).doing("connect")?)
    }

    fn connect_tcp(&self, address: SocketAddr) -> io::Result<TcpStream> {
        let Some(source) = self.source else {
            return TcpStream::connect_timeout(&address, SETUP_TIMEOUT);
        };

        let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
        socket.bind(&SocketAddr::new(source, 0).into())?;
        socket.connect_timeout(&address.into(), SETUP_TIMEOUT)?;
        Ok(socket.into())
    }

    /// As [`Self::connect`], but a QUIC connection is non-blocking and uses a UDP socket that it shares with other
    /// clients. `share` gets the relay's address, and returns that socket and the client's number on it.
    pub(crate) fn connect_sharing(
        &self,
        share: impl FnOnce(SocketAddr) -> Result<shared::SocketShare, Error>,
    ) -> Result<ByteStream, Error> {
        let Some(features) = self.transport.quic() else {
            return self.connect();
        };
        let address = self.address().doing("resolve the relay's address")?;
        let mut quic = WealdQuic::connect(self, features, Some(share(address)?)).doing("connect")?;
        quic.is_blocking = false;
        Ok(ByteStream::Quic(Box::new(quic)))
    }

    /// The byte stream over this TCP connection, with TLS if the relay has it.
    pub(crate) fn secure(&self, stream: TcpStream) -> Result<ByteStream, Error> {
        stream.set_nodelay(true).doing("set TCP_NODELAY")?;
        stream
            .set_read_timeout(Some(SETUP_TIMEOUT))
            .doing("set a timeout")?;
        if self.transport == Transport::Ws {
            return Ok(ByteStream::Plain(stream));
        }

        let name = ServerName::try_from(self.host().to_owned())
            .map_err(|_| Error::Usage(format!("{} is no server name", self.host())))?;
        let session = UnbufferedClientConnection::new(Arc::clone(&self.tls), name)
            .map_err(|error| Error::Unexpected(format!("TLS: {error}")))?;
        let stream = TlsStream::new(session, stream).doing("begin the TLS handshake")?;
        Ok(ByteStream::Tls(Box::new(stream)))
    }

    /// Returns the target for a WebSocket connection to the same port: `wss` if this target uses QUIC, and otherwise
    /// this target unchanged.
    pub(crate) fn websocket(&self) -> Self {
        let is_quic = self.transport.quic().is_some();
        self.over(if is_quic { Transport::Wss } else { self.transport })
    }

    fn host(&self) -> &str {
        let host = self
            .authority
            .rsplit_once(':')
            .map_or(&*self.authority, |(host, _)| host);
        host.trim_matches(['[', ']'])
    }
}

/// Returns the first of `addresses` that accepts a TCP connection. It tries each for 250 ms, and then each for 3 s. If
/// none answers, it returns the first address, so that the caller's own connection reports the error.
fn first_to_answer(addresses: &[SocketAddr]) -> io::Result<SocketAddr> {
    if addresses.len() > 1 {
        for timeout in [250, 3000].map(Duration::from_millis) {
            for address in addresses {
                if TcpStream::connect_timeout(address, timeout).is_ok() {
                    return Ok(*address);
                }
            }
        }
    }

    addresses
        .first()
        .copied()
        .ok_or_else(|| io::Error::other("the relay has no address"))
}

/// The byte stream of one connection.
pub(crate) enum ByteStream {
    /// TCP.
    Plain(TcpStream),
    /// TLS over TCP.
    Tls(Box<TlsStream>),
    /// QUIC, translated to and from WebSocket messages.
    Quic(Box<WealdQuic>),

    /// A subject of a NATS server, translated to and from WebSocket messages.
    Nats(Box<nats::Client>),
}

impl ByteStream {
    /// Whether the latest read, provided that it did not fill its buffer, has left nothing to read. If so, the caller
    /// need not read again.
    pub(crate) fn short_read_is_last(&self) -> bool {
        match self {
            ByteStream::Plain(_) | ByteStream::Quic(_) => true,
            ByteStream::Tls(stream) => stream.is_drained(),
            ByteStream::Nats(nats) => nats.is_drained(),
        }
    }

    /// When the connection has to be read and flushed even if its socket is not ready.
    pub(crate) fn deadline(&mut self) -> Option<Instant> {
        match self {
            ByteStream::Quic(quic) => quic.deadline(),
            _ => None,
        }
    }

    /// The number of QUIC keep-alives that have arrived. They do not show as WebSocket messages.
    pub(crate) fn keep_alives(&self) -> u64 {
        match self {
            ByteStream::Quic(stream) => stream.quic.keep_alives,
            _ => 0,
        }
    }

    /// Acknowledges the QUIC packets that have arrived. Other transports need no such call: for TCP the kernel does it.
    pub(crate) fn acknowledge(&mut self) -> Result<(), Error> {
        match self {
            ByteStream::Quic(quic) => quic.receive().and_then(|()| quic.flush()).doing("acknowledge"),
            _ => Ok(()),
        }
    }

    /// Makes the connection non-blocking and registers it with a poll.
    pub(crate) fn register(&mut self, poll: &mio::Poll, token: usize) -> Result<(), Error> {
        self.set_nonblocking()?;
        let interest = match self {
            ByteStream::Quic(_) => mio::Interest::READABLE,
            _ => mio::Interest::READABLE | mio::Interest::WRITABLE,
        };
        poller::watch(poll, self, token, interest)
    }

    /// Has a WebSocket's kernel socket refuse writes while it holds this many bytes that it has not sent.
    pub(crate) fn limit_unsent(&self, bytes: u32) -> io::Result<()> {
        let socket = match self {
            ByteStream::Plain(socket) => socket,
            ByteStream::Tls(stream) => &stream.socket,
            ByteStream::Quic(_) | ByteStream::Nats(_) => return Ok(()),
        };
        socket2::SockRef::from(socket).set_tcp_notsent_lowat(bytes)
    }

    /// Makes reads and writes return instead of waiting.
    pub(crate) fn set_nonblocking(&mut self) -> Result<(), Error> {
        match self {
            ByteStream::Plain(stream) => stream.set_nonblocking(true),
            ByteStream::Tls(stream) => stream.socket.set_nonblocking(true),
            ByteStream::Nats(nats) => return nats.stream.set_nonblocking(),
            ByteStream::Quic(quic) => {
                quic.is_blocking = false;
                Ok(())
            }
        }
        .doing("make a socket non-blocking")
    }

    pub(crate) fn port(&self) -> io::Result<Port> {
        match self {
            ByteStream::Plain(stream) => Ok(Port::Tcp(stream.local_addr()?.port())),
            ByteStream::Tls(stream) => Ok(Port::Tcp(stream.socket.local_addr()?.port())),
            ByteStream::Nats(nats) => nats.stream.port(),
            ByteStream::Quic(stream) => stream.quic.port(),
        }
    }
}

impl AsRawFd for ByteStream {
    fn as_raw_fd(&self) -> RawFd {
        match self {
            ByteStream::Plain(stream) => stream.as_raw_fd(),
            ByteStream::Tls(stream) => stream.socket.as_raw_fd(),
            ByteStream::Nats(nats) => nats.stream.as_raw_fd(),
            ByteStream::Quic(stream) => stream.quic.as_raw_fd(),
        }
    }
}

impl Read for ByteStream {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        match self {
            ByteStream::Plain(stream) => stream.read(into),
            ByteStream::Tls(stream) => stream.read(into),
            ByteStream::Quic(quic) => quic.read(into),
            ByteStream::Nats(nats) => nats.read(into),
        }
    }
}

impl Write for ByteStream {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self {
            ByteStream::Plain(stream) => stream.write(bytes),
            ByteStream::Tls(stream) => stream.write(bytes),
            ByteStream::Quic(quic) => quic.write(bytes),
            ByteStream::Nats(nats) => nats.write(bytes),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        match self {
            ByteStream::Plain(_) => Ok(()),
            ByteStream::Tls(stream) => stream.flush(),
            ByteStream::Quic(quic) => quic.flush(),
            ByteStream::Nats(nats) => nats.flush(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_that_does_not_answer_is_passed_over() -> io::Result<()> {
        let listener = std::net::TcpListener::bind("127.0.0.1:0")?;
        let addresses = [([127, 0, 0, 1], 0).into(), listener.local_addr()?];
        assert_eq!(first_to_answer(&addresses)?, addresses[1]);
        Ok(())
    }

    #[test]
    fn urls() {
        let of = |url: &str| {
            let target = Target::parse(url).expect("a URL");
            (target.authority, target.path, target.transport != Transport::Ws)
        };
        assert_eq!(of("ws://h:1/x"), ("h:1".into(), "/x".into(), false));
        assert_eq!(of("ws://h/"), ("h:80".into(), "/relay".into(), false));
        assert_eq!(of("wss://[::1]:7"), ("[::1]:7".into(), "/relay".into(), true));
        assert_eq!(of("https://h"), ("h:443".into(), "/relay".into(), true));
        assert!(Target::parse("h:1").is_err());
        for (url, host) in [("wss://h", "h"), ("ws://h:80", "h"), ("ws://h:443", "h:443")] {
            assert_eq!(Target::parse(url).expect("a URL").authority(), host);
        }
    }
}
