//! A TCP proxy on loopback, whose connections a test can delay, watch, close or silence.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;

/// The delay of a connection that is never answered.
pub const NEVER: Duration = Duration::MAX;

/// Runs on the runtime that has started it, so a test that blocks its thread needs one with several threads. Dropping
/// the proxy closes its port and its connections.
pub struct Proxy {
    /// Where it listens.
    pub address: SocketAddr,
    route: Arc<Route>,
    _accepting: JoinSet<()>,
}

/// Is shown the bytes of each read. If it returns `false`, they are dropped and their connection is closed.
type Filter = Box<dyn Fn(&[u8]) -> bool + Send + Sync>;

/// What the proxy shares with its connections.
struct Route {
    source: Ipv4Addr,
    target: SocketAddr,
    /// Each change ends the open connections.
    ends: watch::Sender<End>,
    is_cut: AtomicBool,
    connections: AtomicUsize,
    delay: OnceLock<Box<dyn Fn(usize) -> Duration + Send + Sync>>,
    requests: OnceLock<Filter>,
    answers: OnceLock<Filter>,
}

#[derive(Clone, Copy, PartialEq)]
enum End {
    Closed,
    Silent,
}

impl Proxy {
    /// Forwards from a free port to `target`, which is an IPv4 address and a port.
    pub fn start(target: impl ToString) -> Self {
        Self::listen(0, Ipv4Addr::LOCALHOST, &target.to_string())
    }

    /// Like [`Proxy::start`], on this port.
    pub fn start_on(port: u16, target: impl ToString) -> Self {
        Self::listen(port, Ipv4Addr::LOCALHOST, &target.to_string())
    }

    /// Like [`Proxy::start`]. The target sees connections from `source`.
    pub fn start_from(source: Ipv4Addr, target: impl ToString) -> Self {
        Self::listen(0, source, &target.to_string())
    }

    fn listen(port: u16, source: Ipv4Addr, target: &str) -> Self {
        let listener = std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, port)).expect("a free port");
        listener.set_nonblocking(true).expect("a socket");
        let listener = TcpListener::from_std(listener).expect("a runtime");
        let address = listener.local_addr().expect("a bound socket");

        let route = Arc::new(Route {
            source,
            target: target.parse().expect("an address and a port"),
            ends: watch::Sender::new(End::Closed),
            is_cut: AtomicBool::new(false),
            connections: AtomicUsize::new(0),
            delay: OnceLock::new(),
            requests: OnceLock::new(),
            answers: OnceLock::new(),
        });
        let mut accepting = JoinSet::new();
        accepting.spawn(accept(listener, route.clone()));
        Self {
            address,
            route,
            _accepting: accepting,
        }
    }

    /// Its address as a `ws://` URL.
    pub fn url(&self) -> String {
        format!("ws://{}", self.address)
    }

    /// How many connections it has accepted.
    pub fn connections(&self) -> usize {
        self.route.connections.load(SeqCst)
    }

    /// Has each new connection wait before it is forwarded. `delay` is given the number of earlier connections.
    pub fn delay_connections(&self, delay: impl Fn(usize) -> Duration + Send + Sync + 'static) {
        assert!(
            self.route.delay.set(Box::new(delay)).is_ok(),
            "it has a delay already"
        );
    }

    /// Shows `filter` each piece that a client sends. If it returns `false`, the connection is closed instead.
    pub fn filter_requests(&self, filter: impl Fn(&[u8]) -> bool + Send + Sync + 'static) {
        assert!(
            self.route.requests.set(Box::new(filter)).is_ok(),
            "it has a filter already"
        );
    }

    /// Like [`Proxy::filter_requests`], for what the target sends.
    pub fn filter_answers(&self, filter: impl Fn(&[u8]) -> bool + Send + Sync + 'static) {
        assert!(
            self.route.answers.set(Box::new(filter)).is_ok(),
            "it has a filter already"
        );
    }

    /// Closes the open connections. New ones work.
    pub fn close_connections(&self) {
        self.route.ends.send_replace(End::Closed);
    }

    /// The open connections carry nothing more, and neither end is told. New ones work.
    pub fn silence_connections(&self) {
        self.route.ends.send_replace(End::Silent);
    }

    /// Closes the open connections, and every new one until [`Proxy::heal`].
    pub fn cut(&self) {
        self.route.is_cut.store(true, SeqCst);
        self.close_connections();
    }

    /// Ends a [`Proxy::cut`].
    pub fn heal(&self) {
        self.route.is_cut.store(false, SeqCst);
    }
}

async fn accept(listener: TcpListener, route: Arc<Route>) {
    let mut connections = JoinSet::new();
    while let Ok((client, _)) = listener.accept().await {
        let number = route.connections.fetch_add(1, SeqCst);

        // Subscribing first lets no connection slip past a cut that begins now.
        let ends = route.ends.subscribe();
        if !route.is_cut.load(SeqCst) {
            connections.spawn(serve(client, number, route.clone(), ends));
        }
        while connections.try_join_next().is_some() {}
    }
}

async fn serve(mut client: TcpStream, number: usize, route: Arc<Route>, mut ends: watch::Receiver<End>) {
    // The future owns the socket to the target, which therefore stays open through a silence.
    let forwarding = std::pin::pin!(forward(&mut client, number, &route));
    tokio::select! {
        biased;
        _ = ends.changed() => {}
        _ = forwarding => return,
    }
    _ = ends.wait_for(|end| *end == End::Closed).await;
}

async fn forward(client: &mut TcpStream, number: usize, route: &Route) -> io::Result<()> {
    if let Some(delay) = route.delay.get() {
        tokio::time::sleep(delay(number)).await;
    }

    let socket = TcpSocket::new_v4()?;
    socket.bind((route.source, 0).into())?;
    let mut server = socket.connect(route.target).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;

    let (from_client, to_client) = client.split();
    let (from_server, to_server) = server.split();
    let requests = copy(from_client, to_server, &route.requests);
    let answers = copy(from_server, to_client, &route.answers);
    tokio::try_join!(requests, answers).map(drop)
}

async fn copy(mut from: ReadHalf<'_>, mut to: WriteHalf<'_>, filter: &OnceLock<Filter>) -> io::Result<()> {
    let mut buffer = vec![0; 1 << 16];
    loop {
        let length = from.read(&mut buffer).await?;
        if length == 0 {
            return to.shutdown().await;
        }

        let bytes = &buffer[..length];
        if filter.get().is_some_and(|passes| !passes(bytes)) {
            return Err(io::ErrorKind::ConnectionAborted.into());
        }
        to.write_all(bytes).await?;
    }
}
