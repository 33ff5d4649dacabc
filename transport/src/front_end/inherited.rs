//! Listening sockets that a service manager keeps open across restarts. A listener whose address is that of such a socket
//! uses it instead of binding. Connections that the relay does not accept wait in the socket's backlog for the next
//! relay process.

mod wakeups;

use super::accept::Acceptor;
use super::listen;
use socket2::{SockRef, Type};
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::{Arc, Mutex, PoisonError, RwLock};
use wakeups::Wakeup;

/// Up to this many shards all wait on an inherited socket. Waking them costs no more than waking a thread that chooses one.
const WAITING_SHARDS_MAX: usize = 2;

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

    /// Takes the inherited sockets that are bound to an address of `listen`, and shares each among the shards. Also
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
            let mut wakeups = if shards > WAITING_SHARDS_MAX {
                Wakeup::for_shards(&socket, shards)?
            } else {
                Vec::new()
            };

            let socket = Arc::new(socket);
            for _ in 0..shards {
                sockets.push(Listening::Inherited(SharedSocket {
                    socket: socket.clone(),
                    set: self.clone(),
                    wakeup: wakeups.pop(),
                }));
            }
        }
        Ok(first.map(|address| (sockets, address)))
    }
}

/// One shard's listening TCP socket.
pub(super) enum Listening {
    /// A socket that the relay has bound for this shard.
    Own(TcpListener),
    Inherited(SharedSocket),
}

/// One shard's access to a socket that a service manager has passed in.
pub(super) struct SharedSocket {
    socket: Arc<TcpListener>,
    /// The set that the socket was taken from, which says whether accepting is paused.
    set: Arc<InheritedSockets>,
    /// `None` if the shard waits on the socket itself.
    wakeup: Option<Wakeup>,
}

impl AsFd for Listening {
    fn as_fd(&self) -> BorrowedFd<'_> {
        match self {
            Self::Own(socket) => socket.as_fd(),
            Self::Inherited(shared) => shared.wakeup.as_ref().map_or(shared.socket.as_fd(), AsFd::as_fd),
        }
    }
}

impl Acceptor for Listening {
    fn accept(&mut self) -> io::Result<(OwnedFd, SocketAddr)> {
        let shared = match self {
            Self::Own(socket) => return Acceptor::accept(socket),
            Self::Inherited(shared) => shared,
        };
        if let Some(wakeup) = &shared.wakeup {
            wakeup.clear();
        }

        // The lock is held during the accept, so that none completes after `pause` has returned.
        let is_paused = shared
            .set
            .is_paused
            .read()
            .unwrap_or_else(PoisonError::into_inner);
        if *is_paused {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        let (stream, peer) = TcpListener::accept(&shared.socket)?;
        Ok((stream.into(), peer))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::event::{PollFd, PollFlags, Timespec, poll};
    use std::net::TcpStream;

    #[test]
    fn each_connection_wakes_one_shard_and_all_get_their_turn() {
        let socket = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = socket.local_addr().unwrap();
        let inherited = InheritedSockets::new([socket.into()]).unwrap();
        let (mut shards, _) = inherited.take(&address.to_string(), 8).unwrap().unwrap();

        let mut accepted = [0; 8];
        let timeout = Timespec {
            tv_sec: 60,
            tv_nsec: 0,
        };
        for _ in 0..16 {
            let _client = TcpStream::connect(address).unwrap();
            let mut waits = Vec::from_iter(shards.iter().map(|shard| PollFd::new(shard, PollFlags::IN)));
            assert_eq!(poll(&mut waits, Some(&timeout)), Ok(1));

            let woken = waits.iter().position(|wait| !wait.revents().is_empty()).unwrap();
            shards[woken].accept().unwrap();
            accepted[woken] += 1;
        }
        assert_eq!(accepted, [2; 8]);
    }
}
