//! The driver contract, tested on each driver over real sockets, and on `uring` also with tiny queues that overflow.

use super::{Driver, Ready, Waker};
use crate::driver::epoll::Epoll;
use drover_test_features::runs::{run_length, usual_or_long};
use socket2::SockRef;
use std::assert_matches;
use std::io::{IoSlice, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

/// A wait this long means that the test hangs.
const TIMEOUT: Duration = Duration::from_secs(60);

struct World<D: Driver> {
    driver: D,
    address: SocketAddr,
}

impl<D: Driver> World<D> {
    fn new(make: impl FnOnce(TcpListener) -> D) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        listener.set_nonblocking(true).unwrap();
        let driver = make(listener);
        Self { driver, address }
    }

    /// Passes events to `each` until it returns `true`.
    fn until(&mut self, mut each: impl FnMut(&mut D, Ready) -> bool) {
        let end = Instant::now() + TIMEOUT;
        loop {
            while let Some(ready) = self.driver.next() {
                if each(&mut self.driver, ready) {
                    return;
                }
            }
            assert!(Instant::now() < end, "timed out waiting for the event");
            self.driver
                .wait(Duration::ZERO, Some(Duration::from_millis(10)))
                .unwrap();
        }
    }

    fn accept(&mut self) -> D::Socket {
        if let Some((socket, _)) = self.driver.accept().unwrap() {
            return socket;
        }
        let mut accepted = None;
        self.until(|driver, ready| {
            assert_matches!(ready, Ready::Accept, "{ready:?}");
            accepted = driver.accept().unwrap();
            accepted.is_some()
        });
        accepted.unwrap().0
    }

    /// Opens a connection and watches it under `conn_index`.
    fn open(&mut self, conn_index: u32) -> (TcpStream, D::Socket) {
        let client = TcpStream::connect(self.address).unwrap();
        client.set_read_timeout(Some(TIMEOUT)).unwrap();
        let socket = self.accept();
        self.driver.watch(socket, conn_index).unwrap();
        (client, socket)
    }

    /// Receives bytes `from..to` and checks them against [`pattern`].
    fn read_pattern(&mut self, conn_index: u32, from: usize, to: usize) {
        let mut at = from;
        self.until(|_, ready| {
            match ready {
                Ready::Received {
                    conn_index: whose,
                    data,
                } => {
                    assert_eq!(whose, conn_index);
                    assert_eq!(data, pattern(at, data.len()), "bytes from {at} on");
                    at += data.len();
                }
                Ready::Writable { .. } => {}
                other => panic!("{other:?}"),
            }
            at >= to
        });
        assert_eq!(at, to);
    }
}

/// Bytes `from..from + len` of a pseudo-random sequence, which exposes lost or repeated bytes.
fn pattern(from: usize, len: usize) -> Vec<u8> {
    (from..from + len)
        .map(|at| (at.wrapping_mul(2_654_435_761) >> 13) as u8)
        .collect()
}

/// More sockets receive in one turn than the pool has buffers; each still gets all its bytes in order.
fn receives_resume_after_the_buffer_pool_ran_out<D: Driver>(mut world: World<D>) {
    const SOCKETS: usize = 300;
    const BYTES: usize = 40_000;
    let all = pattern(0, BYTES);
    for is_settled in [false, true] {
        let mut open: Vec<_> = (0..SOCKETS)
            .map(|conn_index| world.open(conn_index as u32))
            .collect();
        for (client, socket) in &mut open {
            if is_settled {
                world.driver.mark_authenticated(*socket);
            }
            client.write_all(&all).unwrap();
        }
        let (mut got, mut left) = (vec![0; SOCKETS], SOCKETS);
        world.until(|_, ready| {
            if let Ready::Received { conn_index, data } = ready {
                let at = &mut got[conn_index as usize];
                assert_eq!(data[..], all[*at..*at + data.len()]);
                *at += data.len();
                left -= usize::from(*at == BYTES);
            }
            left == 0
        });
        let buffers = world.driver.buffers();
        assert!(buffers.count == 0 || buffers.starved > 0, "{buffers:?}");
        open.into_iter()
            .for_each(|(_, socket)| world.driver.close(socket));
    }
}

/// Small writes must not pile up behind a segment that cannot leave, as they do with `TCP_NOTSENT_LOWAT` alone.
fn a_socket_in_a_call_holds_one_unsent_write<D: Driver>(mut world: World<D>) {
    const FRAME: [u8; 200] = [7; 200];
    let (mut client, socket) = world.open(3);
    world.driver.mark_authenticated(socket);
    world.driver.wait(Duration::ZERO, Some(Duration::ZERO)).unwrap();
    world.driver.keep_unsent_short(socket);
    let write = |driver: &mut D| driver.write(socket, &[IoSlice::new(&FRAME)]).unwrap();
    let mut bytes = 0;
    while let taken @ 1.. = write(&mut world.driver) {
        bytes += taken;
    }
    let state = world.driver.with_descriptor(socket, super::tcp_state::of);
    assert!(state.flatten().unwrap().unsent <= FRAME.len(), "{state:?}");
    client.read_exact(&mut vec![0; bytes]).unwrap();
    world.until(|driver, ready| matches!(ready, Ready::Writable { conn_index: 3 }) && write(driver) > 0);
    world.driver.close(socket);
}

/// After a short write, writing continues at the right byte.
fn a_short_write_resumes_where_it_stopped<D: Driver>(mut world: World<D>) {
    const BYTES: usize = 16 << 20;
    let all = pattern(0, BYTES);
    for is_settled in [false, true] {
        let (mut client, socket) = world.open(3);
        if is_settled {
            world.driver.mark_authenticated(socket);
            world.driver.keep_unsent_short(socket);
        }
        // Nobody reads until the socket is full.
        let (full, is_full) = mpsc::channel();
        let expected = all.clone();
        let reader = thread::spawn(move || {
            is_full.recv().unwrap();
            let mut received = vec![0; BYTES];
            client.read_exact(&mut received).unwrap();
            assert!(received == expected);
            client
        });
        let (mut at, mut stops) = (0, 0);
        let mut write = |driver: &mut D| {
            while at < BYTES {
                // Slices of varying sizes, sometimes a single one.
                let (one, rest) = all[at..].split_at((at % 1_000).min(BYTES - at));
                let two = &rest[..rest.len().min(1 << 20)];
                let pieces = [IoSlice::new(one), IoSlice::new(two)];
                let pieces = if one.is_empty() { &pieces[1..] } else { &pieces[..] };
                let taken = driver.write(socket, pieces).unwrap();
                at += taken;
                if taken < one.len() + two.len() {
                    stops += 1;
                    return false;
                }
            }
            true
        };
        let is_all_taken = write(&mut world.driver);
        full.send(()).unwrap();
        if !is_all_taken {
            world.until(|driver, ready| {
                assert_matches!(ready, Ready::Writable { conn_index: 3 }, "{ready:?}");
                write(driver)
            });
        }
        assert!(stops > 0, "expected a short write");
        // A driver that copies output sends it only while it waits.
        while !reader.is_finished() {
            world
                .driver
                .wait(Duration::ZERO, Some(Duration::from_millis(1)))
                .unwrap();
        }
        drop(reader.join().unwrap());
        world.driver.close(socket);
    }
}

/// A socket is released and adopted while its peer sends: no byte is lost or repeated.
fn a_socket_migrates_while_receiving<D: Driver>(mut world: World<D>) {
    const BYTES: usize = 200_000;
    for round in 0..run_length(50) {
        let (mut client, socket) = world.open(1);
        let sending = thread::spawn(move || {
            for at in (0..BYTES).step_by(1_000) {
                client.write_all(&pattern(at, 1_000)).unwrap();
            }
            client
        });
        let (mut at, mut told) = (0, 0);
        world.until(|_, ready| {
            if let Ready::Received { data, .. } = ready {
                assert_eq!(data, pattern(at, data.len()));
                at += data.len();
                told += 1;
            }
            told > round % 5
        });
        let (stream, rest) = world.driver.release(socket).unwrap();
        assert_eq!(rest, pattern(at, rest.len()));
        at += rest.len();
        let socket = world.driver.adopt(stream).unwrap();
        world.driver.watch(socket, 2).unwrap();
        if at < BYTES {
            world.read_pattern(2, at, BYTES);
        }
        drop(sending.join().unwrap());
        world.driver.close(socket);
    }
}

/// Indexes are reused at once. Pending events of a closed or released socket are not reported for the index's next socket.
fn a_reused_conn_index_gets_no_events_of_its_previous_socket<D: Driver>(mut world: World<D>) {
    for round in 0..200 {
        let (mut old, socket) = world.open(5);
        if round % 4 >= 2 {
            world.driver.mark_authenticated(socket);
        }
        for _ in 0..3 {
            world.driver.wait(Duration::ZERO, Some(Duration::ZERO)).unwrap();
        }
        let (mut new, next) = world.open(6);
        let (next, rest) = world.driver.release(next).unwrap();
        assert!(rest.is_empty());
        old.write_all(b"data of the previous socket").unwrap();
        world.driver.close(socket);
        let next = world.driver.adopt(next).unwrap();
        world.driver.watch(next, 5).unwrap();
        new.write_all(b"new").unwrap();
        let mut all = Vec::new();
        world.until(|_, ready| {
            if let Ready::Received { conn_index: 5, data } = ready {
                all.extend_from_slice(&data);
            }
            all.len() >= 3
        });
        assert_eq!(all, b"new");
        world.driver.close(next);
    }
}

/// A paused socket reports only a bounded number of bytes, and the rest once it is resumed.
fn a_paused_socket_is_not_read<D: Driver>(mut world: World<D>) {
    let bytes: usize = usual_or_long(2 << 20, 24 << 20);
    let (mut sender, paused) = world.open(1);
    let (mut other, pinged) = world.open(2);
    world.driver.mark_authenticated(paused);
    world.driver.mark_authenticated(pinged);
    world.driver.pause(paused);
    let sending = thread::spawn(move || {
        sender.write_all(&pattern(0, bytes)).unwrap();
        sender
    });
    let mut at = 0;
    for _ in 0..200 {
        other.write_all(b"p").unwrap();
        world.until(|_, ready| match ready {
            Ready::Received { conn_index: 1, data } => {
                assert_eq!(data, pattern(at, data.len()));
                at += data.len();
                false
            }
            Ready::Received { conn_index: 2, .. } => true,
            _ => false,
        });
    }
    assert!(at <= 8 << 14, "{at} bytes of a socket that is paused");
    world.driver.resume(paused);
    world.read_pattern(1, at, bytes);
    drop(sending.join().unwrap());
}

/// EOF is reported once, after all data.
fn eof_is_reported_after_the_data<D: Driver>(mut world: World<D>) {
    for round in 0..40 {
        let (mut client, socket) = world.open(1);
        if round % 2 == 1 {
            world.driver.mark_authenticated(socket);
        }
        let bytes = round * 3_000;
        client.write_all(&pattern(0, bytes)).unwrap();
        drop(client);
        let mut at = 0;
        world.until(|_, ready| match ready {
            Ready::Received { data, .. } => {
                assert_eq!(data, pattern(at, data.len()));
                at += data.len();
                false
            }
            Ready::Ended { conn_index } => conn_index == 1,
            Ready::Writable { .. } => false,
            other => panic!("{other:?}"),
        });
        assert_eq!(at, bytes);
        world.driver.close(socket);
    }
}

/// A reset of a socket that waits to be writable is reported, as an event or as a failed write.
fn a_reset_is_reported<D: Driver>(mut world: World<D>) {
    for is_settled in [false, true] {
        let (client, socket) = world.open(1);
        if is_settled {
            world.driver.mark_authenticated(socket);
        }
        let much = vec![0; 1 << 20];
        while world.driver.write(socket, &[IoSlice::new(&much)]).unwrap() == much.len() {
            world.driver.wait(Duration::ZERO, Some(Duration::ZERO)).unwrap();
        }
        SockRef::from(&client).set_linger(Some(Duration::ZERO)).unwrap();
        drop(client);
        world.until(|driver, ready| match ready {
            Ready::Lost { .. } | Ready::Ended { .. } => true,
            Ready::Writable { .. } => driver.write(socket, &[IoSlice::new(&much)]).is_err(),
            _ => false,
        });
        world.driver.close(socket);
    }
}

/// Bytes that arrived before a reset are reported before it, even if the socket was paused and a write has failed.
fn a_reset_is_reported_after_the_data<D: Driver>(mut world: World<D>) {
    const BYTES: usize = 30_000;
    for round in 0..4 {
        let (mut client, socket) = world.open(1);
        if round % 2 == 1 {
            world.driver.mark_authenticated(socket);
        }
        world.driver.pause(socket);
        client.set_nodelay(true).unwrap();
        client.write_all(&pattern(0, BYTES)).unwrap();
        SockRef::from(&client).set_linger(Some(Duration::ZERO)).unwrap();
        drop(client);
        world.driver.wait(Duration::ZERO, Some(Duration::ZERO)).unwrap();
        let mut early = Vec::from_iter(std::iter::from_fn(|| world.driver.next()));
        while round >= 2 && world.driver.write(socket, &[IoSlice::new(b"late")]).is_ok() {
            world.driver.wait(Duration::ZERO, Some(Duration::ZERO)).unwrap();
            early.extend(std::iter::from_fn(|| world.driver.next()));
        }
        world.driver.resume(socket);
        let mut all = Vec::new();
        let mut is_end = |ready| {
            if let Ready::Received { data, .. } = &ready {
                all.extend_from_slice(data);
            }
            matches!(ready, Ready::Lost { .. } | Ready::Ended { .. })
        };
        if !early.into_iter().any(&mut is_end) {
            world.until(|_, ready| is_end(ready));
        }
        assert!(all == pattern(0, BYTES), "{} bytes in round {round}", all.len());
        world.driver.close(socket);
    }
}

/// Dropping a driver closes every connection, whatever operations are in flight.
fn dropping_a_driver_closes_its_sockets<D: Driver>(mut world: World<D>) {
    let much = vec![0; 4 << 20];
    let mut clients = Vec::new();
    for conn_index in 0..60 {
        let (mut client, socket) = world.open(conn_index);
        if conn_index % 2 == 0 {
            world.driver.mark_authenticated(socket);
        }
        match conn_index % 3 {
            0 => client.write_all(&pattern(0, 50_000)).unwrap(),
            1 => drop(world.driver.write(socket, &[IoSlice::new(&much)]).unwrap()),
            _ => world.driver.pause(socket),
        }
        clients.push(client);
    }
    world.driver.wait(Duration::ZERO, Some(Duration::ZERO)).unwrap();
    // This one is still in the accept queue.
    clients.push(TcpStream::connect(world.address).unwrap());
    drop(world);
    for mut client in clients {
        client.set_read_timeout(Some(TIMEOUT)).unwrap();
        let mut rest = Vec::new();
        if let Err(error) = client.read_to_end(&mut rest) {
            assert_eq!(error.kind(), std::io::ErrorKind::ConnectionReset);
        }
    }
}

/// Makes a module for each case, with a test for each driver.
macro_rules! each_owes {
    ($($case:ident)*) => {$(
        mod $case {
            use super::World;

            #[test]
            fn on_epoll() {
                super::$case(World::new(super::epoll));
            }

            #[test]
            #[ignore = "needs the uring driver"]
            fn on_uring() {
                super::$case(World::new(super::linux::uring));
            }

            #[test]
            #[ignore = "needs the uring driver"]
            fn on_tiny_queues_of_uring() {
                super::$case(World::new(super::linux::uring_with_tiny_queues));
            }

            #[test]
            #[ignore = "needs the tokio-uring driver"]
            fn on_tokio_uring() {
                super::$case(World::new(super::linux::tokio_uring));
            }
        }
    )*};
}

each_owes! {
    receives_resume_after_the_buffer_pool_ran_out
    a_short_write_resumes_where_it_stopped
    a_socket_in_a_call_holds_one_unsent_write
    a_socket_migrates_while_receiving
    a_reused_conn_index_gets_no_events_of_its_previous_socket
    a_paused_socket_is_not_read
    eof_is_reported_after_the_data
    a_reset_is_reported
    a_reset_is_reported_after_the_data
    dropping_a_driver_closes_its_sockets
}

fn epoll(listener: TcpListener) -> Epoll {
    Epoll::new(listener).unwrap().0
}

mod linux {
    use super::*;
    use crate::driver::tokio_uring::TokioUring;
    use crate::driver::uring::Uring;

    const SOCKETS: u32 = 1_024;

    pub(super) fn uring(listener: TcpListener) -> Uring {
        let (_, eventfd) = Waker::eventfd().unwrap();
        Uring::new(listener, eventfd, SOCKETS).unwrap()
    }

    pub(super) fn uring_with_tiny_queues(listener: TcpListener) -> Uring {
        let (_, eventfd) = Waker::eventfd().unwrap();
        Uring::with_tiny_queues(listener, eventfd, SOCKETS).unwrap()
    }

    pub(super) fn tokio_uring(listener: TcpListener) -> TokioUring {
        TokioUring::new(listener, crate::driver::tokio_uring::waker().1, true).unwrap()
    }
}
