//! Binds TCP ports with one socket per shard, and turns connections away when the process is out of descriptors.
//!
//! The sockets of a port share it through `SO_REUSEPORT`, so the kernel spreads new connections over the shards. Their
//! TCP keep-alive and user timeout, which accepted sockets inherit on Linux, disconnect a peer that stops acknowledging.

use crate::config::BindError;
use socket2::{Domain, Protocol, Socket, TcpKeepalive, Type};
use std::fs::File;
use std::io;
use std::net::{SocketAddr, TcpListener, ToSocketAddrs};
use std::thread;
use std::time::Duration;

/// The listen backlog per shard. It is large because all clients may reconnect in the same second.
const BACKLOG: i32 = 4096;
const DEAD_AFTER: Duration = Duration::from_millis(crate::limits::timeouts::DEAD_AFTER_MS);
/// How long accepting pauses once the descriptors are used up.
pub(crate) const BACK_OFF_MS: u64 = 100;
/// How many waiting connections [`SpareDescriptor`] accepts and closes, when the process is out of descriptors, before
/// accepting pauses.
const REJECTED_MAX: usize = 64;

/// How many times binding is retried for a port that is in use. A killed relay holds its port until the kernel has torn
/// down its io_uring. With 50 connections, that happens 6 to 9 ms after the process has exited.
const IN_USE_RETRIES: u32 = 100;
/// The pause between two attempts to bind a port that is in use.
const IN_USE_RETRY_INTERVAL: Duration = Duration::from_millis(10);

/// Binds one listener per shard to the same address. It fails if another process listens there, even though
/// `SO_REUSEPORT` would allow that, but first waits up to a second for that process to exit.
pub(crate) fn bind(listen: &str, shards: usize) -> Result<(Vec<TcpListener>, SocketAddr), BindError> {
    bind_with(listen, |address| bind_all(address, shards))
}

/// Tries `open` on each address of `listen`, and waits as [`bind`] does for a port that is taken.
pub(crate) fn bind_with<T>(listen: &str, open: impl Fn(SocketAddr) -> io::Result<T>) -> Result<T, BindError> {
    bind_with_retries(listen, open, || thread::sleep(IN_USE_RETRY_INTERVAL))
}

/// Binds the other addresses of a name such as `localhost`, as far as this machine has them, on the port of `first`.
pub(crate) fn bind_other_addresses(listen: &str, first: SocketAddr, shards: usize) -> Vec<Vec<TcpListener>> {
    other_addresses(listen, first)
        .filter_map(|address| bind_all(address, shards).ok())
        .map(|(listeners, _)| listeners)
        .collect()
}

/// The addresses other than `first` to which the host name in `listen` resolves, each with the port of `first`.
pub(crate) fn other_addresses(listen: &str, first: SocketAddr) -> impl Iterator<Item = SocketAddr> {
    let all = resolve(listen).into_iter().flatten();
    all.filter(move |address| address.ip() != first.ip())
        .map(move |address| (address.ip(), first.port()).into())
}

/// Resolves `host:port`. Also accepts brackets around an IPv4 address, and a named IPv6 zone.
pub(super) fn resolve(listen: &str) -> io::Result<std::vec::IntoIter<SocketAddr>> {
    let (host, port) = listen.rsplit_once(':').unwrap_or_default();
    let port: u16 = port
        .parse()
        .map_err(|_| io::Error::new(io::ErrorKind::InvalidInput, "invalid socket address"))?;
    (host.trim_matches(['[', ']']), port).to_socket_addrs()
}

fn bind_with_retries<T>(
    listen: &str,
    open: impl Fn(SocketAddr) -> io::Result<T>,
    mut pause: impl FnMut(),
) -> Result<T, BindError> {
    let is_taken = |error: &BindError| match error {
        BindError::Listen { source, .. } => source.kind() == io::ErrorKind::AddrInUse,
        _ => false,
    };

    for _ in 0..IN_USE_RETRIES {
        match bind_once(listen, &open) {
            Err(error) if is_taken(&error) => pause(),
            bound => return bound,
        }
    }
    bind_once(listen, &open)
}

/// Opens the first address of `listen` that works. If none does, the error is that of the last one.
fn bind_once<T>(listen: &str, open: impl Fn(SocketAddr) -> io::Result<T>) -> Result<T, BindError> {
    let failed = |source| BindError::Listen {
        listen: listen.to_owned(),
        source,
    };

    let mut last = io::Error::new(io::ErrorKind::NotFound, "the name has no address");
    for address in resolve(listen).map_err(failed)? {
        match open(address) {
            Ok(bound) => return Ok(bound),
            Err(error) => last = error,
        }
    }
    Err(failed(last))
}

fn bind_all(address: SocketAddr, shards: usize) -> io::Result<(Vec<TcpListener>, SocketAddr)> {
    // A trial bind without SO_REUSEPORT fails if any other socket listens there.
    let probe = socket(address)?;
    probe.bind(&address.into())?;
    drop(probe);

    let mut address = address;
    let mut listeners = Vec::with_capacity(shards);
    for _ in 0..shards.max(1) {
        let socket = socket(address)?;
        socket.set_reuse_port(true)?;
        socket.bind(&address.into())?;
        socket.listen(BACKLOG)?;
        let listener = TcpListener::from(socket);
        // If the port was 0, the other listeners use the one assigned to the first.
        address = listener.local_addr()?;
        listeners.push(listener);
    }
    Ok((listeners, address))
}

fn socket(address: SocketAddr) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP))?;
    // After a restart, the previous process's connections are still in TIME_WAIT.
    socket.set_reuse_address(true)?;
    set_options(&socket)?;
    Ok(socket)
}

/// Sets the options of a listening socket.
pub(super) fn set_options(socket: &Socket) -> io::Result<()> {
    socket.set_nonblocking(true)?;
    // On Linux, accepted sockets inherit these options.
    socket.set_tcp_nodelay(true)?;
    socket.set_tcp_keepalive(
        &TcpKeepalive::new()
            .with_time(DEAD_AFTER / 2)
            .with_interval(DEAD_AFTER / 6)
            .with_retries(3),
    )?;
    socket.set_tcp_user_timeout(Some(DEAD_AFTER))?;
    Ok(())
}

/// A reserve descriptor. At the descriptor limit it is released so that waiting connections can be accepted and closed:
/// their peers find out at once, and the listener does not stay readable forever.
pub(crate) struct SpareDescriptor(Option<File>);

impl SpareDescriptor {
    pub(crate) fn new() -> Self {
        Self(File::open("/dev/null").ok())
    }

    /// Frees the spare descriptor for a moment, to accept and close up to [`REJECTED_MAX`] waiting connections. Each
    /// call of `reject_pending` accepts and closes one. Returns how many were closed, and whether the backlog is empty.
    pub(crate) fn reject_pending(
        &mut self,
        mut reject_pending: impl FnMut() -> io::Result<Option<()>>,
    ) -> (u64, bool) {
        // Close the spare descriptor, so that `accept` has a free one to use. It is reopened below.
        self.0 = None;

        let mut turned_away = 0;
        let mut none_left = false;
        for _ in 0..REJECTED_MAX {
            match reject_pending() {
                Ok(Some(())) => turned_away += 1,
                Ok(None) => {
                    none_left = true;
                    break;
                }
                Err(_) => break,
            }
        }

        *self = Self::new();
        (turned_away, none_left)
    }
}

/// Whether an accept error affects only one attempt or connection, so that accepting can continue.
pub(crate) fn is_per_connection(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::ConnectionAborted | io::ErrorKind::ConnectionReset | io::ErrorKind::Interrupted
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::assert_matches;

    #[test]
    fn accepted_sockets_detect_dead_peers() {
        let (listeners, address) = bind("127.0.0.1:0", 1).unwrap();
        let _client = std::net::TcpStream::connect(address).unwrap();
        listeners[0].set_nonblocking(false).unwrap();
        let accepted = Socket::from(listeners[0].accept().unwrap().0);
        assert!(accepted.keepalive().unwrap());
        assert_eq!(accepted.tcp_keepalive_time().unwrap(), DEAD_AFTER / 2);
        assert_eq!(accepted.tcp_user_timeout().unwrap(), Some(DEAD_AFTER));
    }

    #[test]
    fn shards_share_a_port_that_no_other_listener_can_bind() {
        let (listeners, address) = bind("127.0.0.1:0", 3).unwrap();
        assert_ne!(address.port(), 0);
        assert!(
            listeners
                .iter()
                .all(|listener| listener.local_addr().unwrap() == address)
        );
        assert_matches!(bind(&address.to_string(), 3), Err(BindError::Listen { .. }));
        drop(listeners);
        assert!(bind(&address.to_string(), 1).is_ok());
    }

    #[test]
    fn a_port_in_use_is_refused() {
        let other = TcpListener::bind("127.0.0.1:0").unwrap();
        assert!(bind(&other.local_addr().unwrap().to_string(), 2).is_err());
        assert!(bind("no address", 1).is_err());
        assert!(bind("[127.0.0.1]:0", 1).is_ok());
    }

    #[test]
    fn binding_waits_for_a_closing_listener() {
        let mut ending = Some(TcpListener::bind("127.0.0.1:0").unwrap());
        let address = ending.as_ref().unwrap().local_addr().unwrap().to_string();
        let mut tries = 0;
        let bound = bind_with_retries(
            &address,
            |address| bind_all(address, 2),
            || {
                tries += 1;
                if tries == 2 {
                    ending = None;
                }
            },
        );
        assert!(bound.is_ok());
        assert_eq!(tries, 2);
    }
}
