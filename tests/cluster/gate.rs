//! A UDP proxy on loopback, before a node's port for other nodes.

use std::collections::{HashMap, HashSet};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use tokio::net::UdpSocket;
use tokio::task::JoinSet;

/// The way to a node's port for other nodes.
pub(crate) struct Gate {
    /// The addresses of the nodes that cannot dial this one.
    barred: Arc<Mutex<HashSet<SocketAddr>>>,
    _passing: JoinSet<()>,
}

fn udp(address: &str) -> Arc<UdpSocket> {
    let socket = std::net::UdpSocket::bind(address).unwrap();
    socket.set_nonblocking(true).unwrap();
    Arc::new(UdpSocket::from_std(socket).unwrap())
}

impl Gate {
    /// Passes packets between those who send to `address` and the node at `target`.
    pub(crate) fn start(address: &str, target: SocketAddr) -> Self {
        let (outer, barred) = (udp(address), Arc::<Mutex<HashSet<SocketAddr>>>::default());
        let (shared, mut passing) = (barred.clone(), JoinSet::new());
        passing.spawn(async move {
            let (mut inner, mut answering, mut packet) = (HashMap::new(), JoinSet::new(), vec![0; 1 << 16]);
            while let Ok((length, peer)) = outer.recv_from(&mut packet).await {
                let socket = inner.entry(peer).or_insert_with(|| {
                    let socket = udp("127.0.0.1:0");
                    answering.spawn(answer(socket.clone(), outer.clone(), peer));
                    socket
                });
                if !shared.lock().unwrap().contains(&peer) {
                    _ = socket.send_to(&packet[..length], target).await;
                }
            }
        });
        Self {
            barred,
            _passing: passing,
        }
    }

    /// Drops the packets from this address until [`Gate::heal`].
    pub(crate) fn bar(&self, peer: SocketAddr) {
        self.barred.lock().unwrap().insert(peer);
    }

    pub(crate) fn heal(&self) {
        self.barred.lock().unwrap().clear();
    }
}

async fn answer(inner: Arc<UdpSocket>, outer: Arc<UdpSocket>, peer: SocketAddr) {
    let mut packet = vec![0; 1 << 16];
    while let Ok(length) = inner.recv(&mut packet).await {
        _ = outer.send_to(&packet[..length], peer).await;
    }
}
