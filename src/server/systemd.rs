//! Running under systemd (docs/operating/install.md): the sockets that it passes, and the notices of readiness and shutdown. Without
//! systemd there are no such sockets, and the notices go nowhere.

use crate::config::{Config, HostPort, Key};
use crate::failure::Failure;
use crate::server::running::Running;
use drover_transport::{InheritedSockets, Relay};
use sd_notify::NotifyState;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::{FromRawFd as _, OwnedFd};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// How long a shutdown waits for connections that are already accepted to complete their handshake or HTTP request.
const HANDSHAKES: Duration = Duration::from_secs(2);

/// The listening sockets that systemd has passed to the process through socket activation, if any.
#[derive(Default)]
pub(crate) struct Sockets(pub(super) Option<Arc<InheritedSockets>>);

impl Sockets {
    /// Takes the sockets that the process was started with. Call it before any descriptor is opened.
    pub(super) fn take() -> Result<Self, Failure> {
        static IS_TAKEN: AtomicBool = AtomicBool::new(false);
        let failed = |error| Failure::config(format!("a socket from systemd (LISTEN_FDS): {error}"));
        let descriptors = sd_notify::listen_fds().map_err(failed)?;
        if descriptors.len() == 0 || IS_TAKEN.swap(true, Ordering::Relaxed) {
            return Ok(Self(None));
        }
        #[expect(unsafe_code)]
        // SAFETY: `listen_fds` has checked that they are open and meant for this process, and they are taken only once.
        let sockets = descriptors.map(|descriptor| unsafe { OwnedFd::from_raw_fd(descriptor) });
        Ok(Self(Some(InheritedSockets::new(sockets).map_err(failed)?)))
    }

    fn unused(&self) -> Vec<SocketAddr> {
        self.0.iter().flat_map(|sockets| sockets.unused()).collect()
    }

    /// Makes the address of systemd's socket the default for the public listener. If the settings name no address, an
    /// operator then only has to change the socket unit to move the relay.
    pub(super) fn supply_address(&self, config: &mut Config) {
        let mut sockets = self.unused();
        let usual = self.address(config.address(Key::Listen));
        if sockets.iter().any(|socket| socket.to_string() == usual) {
            return;
        }

        sockets.retain(|socket| !config.is_other_port(socket.port()));
        let Some(socket) = sockets.first() else { return };
        let host = match socket.ip() {
            IpAddr::V4(address) => address.to_string(),
            IpAddr::V6(address) => format!("[{address}]"),
        };
        let port = socket.port();
        config.listen_by_default(HostPort { host, port });
    }

    /// The address to listen on for `wanted`. For a socket unit that names only a port, systemd binds `[::]`, which
    /// accepts IPv4 too, or `0.0.0.0` on a machine without IPv6. If `wanted` is one of these wildcards and systemd has
    /// bound the other, systemd's address is returned, so that its socket is used.
    pub(super) fn address(&self, wanted: &HostPort) -> String {
        let unused = self.unused();
        let ipv4 = SocketAddr::new(Ipv4Addr::UNSPECIFIED.into(), wanted.port);
        let both = SocketAddr::new(Ipv6Addr::UNSPECIFIED.into(), wanted.port);
        let lacks_ipv6 = || !Path::new("/proc/net/if_inet6").exists();

        if wanted.host == "0.0.0.0" && !unused.contains(&ipv4) && unused.contains(&both) {
            both.to_string()
        } else if wanted.host == "[::]" && unused.contains(&ipv4) && lacks_ipv6() {
            ipv4.to_string()
        } else {
            wanted.to_string()
        }
    }

    /// Fails if systemd has passed a socket that none of the relay's listeners uses. Clients that connect to such a
    /// socket would wait forever.
    pub(super) fn check_used(&self) -> Result<(), Failure> {
        self.refuse(|_| true)
    }

    /// Fails if systemd has passed a socket on this port that no listener has taken. Called after a bind has failed, to
    /// name that socket as the cause.
    pub(super) fn check_port(&self, port: u16) -> Result<(), Failure> {
        self.refuse(|address| address.port() == port)
    }

    fn refuse(&self, is_wrong: impl Fn(&SocketAddr) -> bool) -> Result<(), Failure> {
        match self.unused().into_iter().find(is_wrong) {
            Some(address) => Err(Failure::config(format!(
                "systemd listens on {address}, and the relay is not set to: drover-listen.service has not moved \
                 drover.socket to the address in WEALD_RELAY_LISTEN, or a ListenStream= there is one too many"
            ))),
            None => Ok(()),
        }
    }

    /// Begins a shutdown. New connections are left to the next process, and accepted ones get time to be answered.
    pub(super) async fn leave(&self, running: &Running) {
        if let Some(sockets) = &self.0 {
            sockets.pause();
        }
        notify(NotifyState::Stopping);
        let began = Instant::now();
        while self.0.is_some() && began.elapsed() < HANDSHAKES {
            // Sleep before checking, because a shard may have accepted a connection that it has not counted yet.
            tokio::time::sleep(HANDSHAKES / 100).await;
            if running.with_relay(Relay::handshakes).unwrap_or(0) == 0 {
                break;
            }
        }
    }
}

/// Tells systemd that the relay serves.
pub(super) fn ready() {
    notify(NotifyState::Ready);
}

fn notify(state: NotifyState<'_>) {
    if let Err(error) = sd_notify::notify(&[state]) {
        tracing::warn!(%error, "cannot notify systemd");
    }
}
