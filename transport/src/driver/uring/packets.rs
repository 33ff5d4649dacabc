//! The io_uring driver's UDP sockets. Each has a multishot receive, which ends when the socket's few receive buffers
//! are used up. The receive is then restarted within the same turn, until the socket has delivered [`PACKETS_MAX`]
//! packets. Further packets wait in the kernel for the next turn.

use super::ring::{Done, PacketPool};
use super::{PACKETS, READABLE, Uring, tag};
use crate::driver::{Outgoing, PacketSender, Ready};
use std::io;
use std::mem;
use std::os::fd::OwnedFd;

/// The number of packets after which a socket's receive is not restarted in the same turn. A turn can exceed this
/// number, since a receive that is in flight goes on until the socket's pool of buffers is used up.
const PACKETS_MAX: usize = 256;

pub(super) struct UdpSocket {
    /// The socket's index in `Uring::watched`.
    watched: usize,
    pool: PacketPool,
    /// Set while the multishot receive has to be started, usually because it has run out of buffers. Packets may be
    /// waiting in the kernel.
    is_stopped: bool,
    /// How much of this turn's budget of [`PACKETS_MAX`] the socket has used. A restart of the receive counts as one
    /// packet, so that restarts that deliver nothing cannot prolong the turn for ever.
    used: usize,
}

impl Uring {
    pub(super) fn add_udp(&mut self, socket: OwnedFd, token: u32) -> io::Result<()> {
        let watched = self.watched.len();
        match self.ring.add_packet_pool() {
            Ok(pool) => self.udp.push(UdpSocket {
                watched,
                pool,
                is_stopped: true,
                used: 0,
            }),
            // The limit on locked memory leaves no room for this socket's receive buffers. Report only readiness, so
            // that the socket's owner receives the packets itself.
            Err(_) => self.ring.watch(&socket, tag(READABLE, watched as u32)),
        }
        self.watched.push((socket, token));
        Ok(())
    }

    fn start_packets(&mut self, key: usize) {
        let udp = &mut self.udp[key];
        if mem::take(&mut udp.is_stopped) {
            let (socket, _) = &self.watched[udp.watched];
            self.ring
                .receive_packets(socket, udp.pool, tag(PACKETS, key as u32));
        }
    }

    /// Resets every UDP socket's packet count for a new turn, and restarts its receive if that has stopped. Returns
    /// whether the last turn may have left packets waiting.
    pub(super) fn restart_packets(&mut self) -> bool {
        let is_behind = self.udp.iter().any(|udp| udp.is_stopped);
        for key in 0..self.udp.len() {
            self.udp[key].used = 0;
            self.start_packets(key);
        }
        is_behind
    }

    /// Restarts the receive of one UDP socket that has stopped before reaching [`PACKETS_MAX`] in this turn. Returns
    /// `None` if there is no such socket.
    pub(super) fn receive_more_packets(&mut self) -> Option<()> {
        let has_more = |udp: &UdpSocket| udp.is_stopped && udp.used < PACKETS_MAX;
        let key = self.udp.iter().position(has_more)?;
        self.udp[key].used += 1;
        self.start_packets(key);
        self.ring.receive_more(self.udp[key].pool);
        Some(())
    }

    /// Handles the completion of a UDP receive.
    pub(super) fn packets(&mut self, key: u32, done: Done) -> Option<Ready> {
        let udp = &mut self.udp[key as usize];
        let (socket, token) = &self.watched[udp.watched];
        match done.result().err().and_then(|error| error.raw_os_error()) {
            None | Some(libc::ENOBUFS | libc::ENOMEM | libc::ECANCELED | libc::EINTR | libc::EAGAIN) => {
                udp.is_stopped = !done.has_more();
            }
            // The kernel refuses this kind of receive. From now on report only readiness, so that the socket's owner
            // receives the packets itself.
            Some(_) => self.ring.watch(socket, tag(READABLE, udp.watched as u32)),
        }

        let burst = self.ring.burst(udp.pool, done)?;
        udp.used += burst.meta.len.max(1).div_ceil(burst.meta.stride.max(1));
        Some(Ready::Packets { token: *token, burst })
    }
}

impl PacketSender for Uring {
    fn send_packets(&mut self, sends: &[Outgoing<'_>], outcomes: &mut Vec<io::Result<usize>>) {
        self.ring.send_packets(sends, outcomes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::driver::{Burst, Driver, Waker};
    use quinn_udp::{EcnCodepoint, RecvMeta, Transmit, UdpSocketState};
    use std::io::IoSliceMut;
    use std::net::{self, IpAddr, SocketAddr};
    use std::os::fd::AsFd;
    use std::time::{Duration, Instant};

    const TIMEOUT: Duration = Duration::from_secs(60);

    /// A driver whose queues overflow.
    fn driver() -> Uring {
        let listener = net::TcpListener::bind("127.0.0.1:0").unwrap();
        Uring::with_tiny_queues(listener, Waker::eventfd().unwrap().1, 64).unwrap()
    }

    /// A socket with the options of a QUIC listener, or `None` without IPv6.
    fn socket(ip: IpAddr) -> Option<(net::UdpSocket, UdpSocketState)> {
        let socket = net::UdpSocket::bind((ip, 0)).ok()?;
        let state = UdpSocketState::new((&socket).into()).unwrap();
        Some((socket, state))
    }

    fn plain(destination: SocketAddr, contents: &[u8]) -> Transmit<'_> {
        Transmit {
            destination,
            ecn: None,
            contents,
            segment_size: None,
            src_ip: None,
        }
    }

    /// Passes bursts to `each` until it returns `true`.
    fn until(driver: &mut Uring, mut each: impl FnMut(u32, Burst) -> bool) {
        let end = Instant::now() + TIMEOUT;
        loop {
            match driver.next() {
                Some(Ready::Packets { token, burst }) => {
                    if each(token, burst) {
                        return;
                    }
                }
                Some(other) => panic!("{other:?}"),
                None => driver.wait(Duration::ZERO, Some(TIMEOUT)).unwrap(),
            }
            assert!(Instant::now() < end, "no packet");
        }
    }

    /// The other end makes plain calls through quinn-udp. It reaches a socket on all addresses under one of them.
    #[test]
    #[ignore = "needs the uring driver"]
    fn addresses_marks_and_segments_cross_the_ring_in_both_directions() {
        let contents = Vec::from_iter((0..44 * 1400 - 9).map(|at| (at % 251) as u8));
        for ips in [
            ["0.0.0.0", "127.0.0.7", "127.0.0.1"],
            ["::", "127.0.0.7", "127.0.0.1"],
            ["::", "::1", "::1"],
        ] {
            let [bound, local, remote] = ips.map(|ip| ip.parse::<IpAddr>().unwrap());
            let mut driver = driver();
            let (Some((ours, _)), Some((theirs, state))) = (socket(bound), socket(remote)) else {
                continue;
            };
            if bound.is_ipv6() && socket2::SockRef::from(&ours).only_v6().unwrap() {
                continue;
            }
            let address = SocketAddr::new(local, ours.local_addr().unwrap().port());
            driver.watch_packets(ours.try_clone().unwrap().into(), 7).unwrap();
            theirs.set_nonblocking(false).unwrap();
            theirs.set_read_timeout(Some(TIMEOUT)).unwrap();
            for (bytes, ecn) in [
                (1, None),
                (1400, Some(EcnCodepoint::Ect0)),
                (contents.len(), Some(EcnCodepoint::Ce)),
            ] {
                let mut transmit = Transmit {
                    ecn,
                    segment_size: Some(1400),
                    ..plain(address, &contents[..bytes])
                };
                state.try_send((&theirs).into(), &transmit).unwrap();
                until(&mut driver, |token, Burst { meta, data }| {
                    assert_eq!((token, meta.ecn, meta.stride), (7, ecn, bytes.min(1400)));
                    assert!(data[..meta.len] == contents[..bytes]);
                    (transmit.destination, transmit.src_ip) = (meta.addr, meta.dst_ip);
                    true
                });
                let mut outcomes = Vec::new();
                driver.send_packets(&[(ours.as_fd(), transmit)], &mut outcomes);
                assert_eq!(outcomes.pop().unwrap().unwrap(), bytes);
                let (mut buffer, mut metas) = (vec![0; 64 << 10], [RecvMeta::default()]);
                state
                    .recv((&theirs).into(), &mut [IoSliceMut::new(&mut buffer)], &mut metas)
                    .unwrap();
                let [meta] = metas;
                assert_eq!(
                    (meta.addr, meta.ecn, meta.stride),
                    (address, ecn, bytes.min(1400))
                );
                assert!(buffer[..meta.len] == contents[..bytes]);
            }
        }
    }

    /// The sends exceed the submission queue, and the packets each socket's buffers and the completion queue.
    #[test]
    #[ignore = "needs the uring driver"]
    fn batches_arrive_in_order_and_a_failed_send_affects_no_other() {
        const PACKETS: u8 = 100;
        let mut driver = driver();
        let [from, first, second] = [(); 3].map(|()| socket([127, 0, 0, 1].into()).unwrap().0);
        let to = [&first, &second].map(|socket| socket.local_addr().unwrap());
        driver.watch_packets(first.into(), 0).unwrap();
        driver.watch_packets(second.into(), 1).unwrap();
        let (numbers, too_long) = (Vec::from_iter(0..PACKETS), vec![0; 70_000]);
        let transmits = numbers.chunks(1).flat_map(|number| {
            [
                plain(to[0], number),
                plain(to[0], &too_long),
                plain(to[1], number),
            ]
        });
        let (sends, mut outcomes) = (
            Vec::from_iter(transmits.map(|transmit| (from.as_fd(), transmit))),
            Vec::new(),
        );
        driver.send_packets(&sends, &mut outcomes);
        assert!(
            outcomes
                .iter()
                .map(Result::is_ok)
                .eq([true, false, true].repeat(PACKETS.into()))
        );
        let mut next = [0; 2];
        until(&mut driver, |token, burst| {
            assert_eq!(burst.data[..], [next[token as usize]]);
            next[token as usize] += 1;
            next == [PACKETS; 2]
        });
    }

    /// However fast packets arrive, the events of a turn end.
    #[test]
    #[ignore = "needs the uring driver"]
    fn a_flood_does_not_prolong_the_turn() {
        let mut driver = driver();
        let (socket, _) = socket([127, 0, 0, 1].into()).unwrap();
        let send = || assert_eq!(socket.send_to(b"x", socket.local_addr().unwrap()).unwrap(), 1);
        driver
            .watch_packets(socket.try_clone().unwrap().into(), 0)
            .unwrap();
        (0..100).for_each(|_| send());
        for _ in 0..3 {
            driver.wait(Duration::ZERO, Some(TIMEOUT)).unwrap();
            let packets = std::iter::from_fn(|| driver.next())
                .inspect(|_| send())
                .take(10 * PACKETS_MAX)
                .count();
            assert!(packets < 2 * PACKETS_MAX, "{packets}");
        }
    }
}
