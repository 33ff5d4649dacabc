//! The UDP socket of a QUIC connection. It sends without ECN marks: some paths drop every marked packet, and quinn has no
//! fallback for those (RFC 9000, section 13.4.2).

use std::io::{self, IoSliceMut};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::task::{Context, Poll};

use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, Runtime as _, TokioRuntime, UdpPoller};

/// A client endpoint on a new socket that can reach `relay`.
pub(super) fn endpoint(relay: SocketAddr) -> io::Result<quinn::Endpoint> {
    quinn::Endpoint::new_with_abstract_socket(Default::default(), None, bind(relay)?, Arc::new(TokioRuntime))
}

/// Moves an endpoint to a new socket that can reach `relay`, and returns that socket.
pub(super) fn rebind(endpoint: &quinn::Endpoint, relay: SocketAddr) -> io::Result<Arc<UnmarkedSocket>> {
    let socket = bind(relay)?;
    endpoint.rebind_abstract(socket.clone())?;
    Ok(socket)
}

fn bind(relay: SocketAddr) -> io::Result<Arc<UnmarkedSocket>> {
    let local: SocketAddr = match relay {
        SocketAddr::V4(_) => (Ipv4Addr::UNSPECIFIED, 0).into(),
        SocketAddr::V6(_) => (Ipv6Addr::UNSPECIFIED, 0).into(),
    };
    let socket = TokioRuntime.wrap_udp_socket(UdpSocket::bind(local)?)?;
    Ok(Arc::new(UnmarkedSocket {
        socket,
        has_received: AtomicBool::new(false),
    }))
}

/// A UDP socket that removes the ECN mark from every packet that it sends.
#[derive(Debug)]
pub(super) struct UnmarkedSocket {
    socket: Arc<dyn AsyncUdpSocket>,
    has_received: AtomicBool,
}

impl UnmarkedSocket {
    /// Whether any packet has arrived on this socket.
    pub(super) fn has_received(&self) -> bool {
        self.has_received.load(Relaxed)
    }
}

impl AsyncUdpSocket for UnmarkedSocket {
    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        self.socket.try_send(&Transmit {
            ecn: None,
            ..*transmit
        })
    }

    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        self.socket.clone().create_io_poller()
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        metas: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let received = self.socket.poll_recv(cx, buffers, metas);
        if matches!(received, Poll::Ready(Ok(1..))) {
            self.has_received.store(true, Relaxed);
        }
        received
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.socket.local_addr()
    }

    fn max_transmit_segments(&self) -> usize {
        self.socket.max_transmit_segments()
    }

    fn max_receive_segments(&self) -> usize {
        self.socket.max_receive_segments()
    }

    fn may_fragment(&self) -> bool {
        self.socket.may_fragment()
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::net::transport::Endpoint;

    #[tokio::test]
    async fn the_first_packet_is_not_marked() {
        let relay = TokioRuntime
            .wrap_udp_socket(UdpSocket::bind("127.0.0.1:0").unwrap())
            .unwrap();
        let endpoint = Endpoint {
            url: format!("quic://{}", relay.local_addr().unwrap()).parse().unwrap(),
            tls: Some(crate::net::tls::Tls::dangerous_dev_fingerprint([0; 32]).unwrap()),
        };
        let (mut buffer, mut metas) = (vec![0; 64 << 10], [RecvMeta::default()]);
        let received =
            std::future::poll_fn(|cx| relay.poll_recv(cx, &mut [IoSliceMut::new(&mut buffer)], &mut metas));
        tokio::select! {
            result = crate::net::quic::connect(&endpoint, b"test") => panic!("{result:?}"),
            count = received => assert_eq!(count.unwrap(), 1),
        }
        assert!(metas[0].len >= 1200 && metas[0].ecn.is_none());
    }
}
