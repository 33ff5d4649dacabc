//! Listening sockets that a service manager keeps open across restarts. A listener whose address is that of such a socket
//! uses it instead of binding. Connections that the relay does not accept wait in the socket's backlog for the next
//! relay process.

use super::accept::Acceptor;
use super::listen;
use socket2::{SockRef, Type};
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::{Arc, Mutex, PoisonError, RwLock};

/// The sockets that the process was started with. See [`Bound::inherit`](crate::Bound::inherit).
#[derive(Default)]
pub struct InheritedSockets {
    unused: Mutex<Vec<(TcpListener, SocketAddr)>>,
    /// Whether accepting has stopped. Each accept holds the read lock, so [`Self::pause`] waits for those under way.
    is_paused: RwLock<bool>,
}

impl InheritedSockets {
    /// Takes over the sockets, and gives them the options of those that the relay binds itself.
    ///
    /// # Errors
    /// If one is not a listening TCP socket.
    pub fn new(sockets: impl IntoIterator<Item = OwnedFd>) -> io::Result<Arc<Self>> {
        let adopt = |descriptor: OwnedFd| -> io::Result<_> {
            let socket = SockRef::from(&descriptor);
            let is_listening = socket.r#type()? == Type::STREAM && socket.is_listener()?;
            let address = match socket.local_addr()?.as_socket() {
                Some(address) if is_listening => address,
                _ => return Err(io::Error::other("not a listening TCP socket")),
            };
            listen::set_options(&socket)?;
            Ok((descriptor.into(), address))
        };

        Ok(Arc::new(Self {
            unused: Mutex::new(sockets.into_iter().map(adopt).collect::<io::Result<_>>()?),
            is_paused: RwLock::new(false),
        }))
    }

    /// The addresses of the sockets that no listener has taken.
    pub fn unused(&self) -> Vec<SocketAddr> {
        let unused = self.unused.lock().unwrap_or_else(PoisonError::into_inner);
        unused.iter().map(|(_, address)| *address).collect()
    }

    /// Stops accepting from the sockets, for good. No connection is accepted after this has returned.
    pub fn pause(&self) {
        *self.is_paused.write().unwrap_or_else(PoisonError::into_inner) = true;
    }

    /// Takes the inherited sockets that are bound to an address of `listen`, and duplicates each for every shard. Also
    /// returns the first one's address. Addresses without such a socket are skipped, and `None` means that all were.
    pub(super) fn take(
        self: &Arc<Self>,
        listen: &str,
        shards: usize,
    ) -> io::Result<Option<(Vec<Listening>, SocketAddr)>> {
        let mut unused = self.unused.lock().unwrap_or_else(PoisonError::into_inner);
        if unused.is_empty() {
            return Ok(None);
        }

        let wanted = Vec::from_iter(listen::resolve(listen).into_iter().flatten());
        let mut sockets = Vec::new();
        let mut first = None;
        for (socket, address) in unused.extract_if(.., |(_, address)| wanted.contains(address)) {
            first.get_or_insert(address);
            for _ in 0..shards {
                sockets.push(Listening {
                    socket: socket.try_clone()?,
                    inherited: Some(self.clone()),
                });
            }
        }
        Ok(first.map(|address| (sockets, address)))
    }
}

/// One shard's listening TCP socket.
pub(super) struct Listening {
    pub(super) socket: TcpListener,
    /// If a service manager has passed this socket in, the set that it was taken from, which says whether accepting is
    /// paused. `None` if the relay has bound the socket itself.
    pub(super) inherited: Option<Arc<InheritedSockets>>,
}

impl AsFd for Listening {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

impl Acceptor for Listening {
    fn accept(&mut self) -> io::Result<(OwnedFd, SocketAddr)> {
        let Some(inherited) = &self.inherited else {
            return Acceptor::accept(&mut self.socket);
        };

        // The lock is held during the accept, so that none completes after `pause` has returned.
        let is_paused = inherited.is_paused.read().unwrap_or_else(PoisonError::into_inner);
        if *is_paused {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        Acceptor::accept(&mut self.socket)
    }
}
