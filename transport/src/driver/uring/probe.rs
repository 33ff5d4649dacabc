//! Tests whether the kernel, container and limits allow the driver's operations, on a real connection. Version
//! numbers are unreliable: distributions backport features and containers block them.

use super::Uring;
use super::ring::{Ring, Sizes};
use crate::driver::{Driver, Ready, Waker};
use drover_common::process::threads::Thread;
use drover_common::wake_queue::Wake as _;
use io_uring::{IoUring, Probe, opcode};
use std::io::{self, IoSlice, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::time::{Duration, Instant};

/// How long one step of the probe may take. Loopback answers within microseconds.
const TIMEOUT: Duration = Duration::from_secs(2);
/// The size of a write that is larger than a socket's send buffer, and so is certain to be short.
const OVERFLOW_BYTES: usize = 64 << 20;

/// Runs the driver's operations on a loopback connection, with one ring per shard.
///
/// # Errors
/// That the kernel is too old, or else the step that failed, with the system's error message.
pub(crate) fn probe(shards: usize, sockets: u32) -> Result<(), String> {
    // On a separate thread, since a ring is bound to the thread that created it.
    let thread = Thread::for_job("drover-probe").spawn(move || attempt(shards, sockets));
    let tried = thread.map_err(|error| error.to_string())?.join();
    let outcome = tried.unwrap_or_else(|_| Err("the probe panicked".to_owned()));

    // An old kernel answers "Invalid argument" in whichever step first meets something that it lacks.
    if outcome.is_err() && is_kernel_too_old() {
        return Err("the driver needs Linux 6.8 or later".to_owned());
    }
    outcome
}

/// Whether the kernel says that it lacks the newest operation that the driver uses, which came with Linux 6.8.
fn is_kernel_too_old() -> bool {
    let mut operations = Probe::new();
    let asked = IoUring::new(1).and_then(|ring| ring.submitter().register_probe(&mut operations));
    asked.is_ok() && !operations.is_supported(opcode::FixedFdInstall::CODE)
}

/// Accepts, receives, sends, migrates and closes one connection. An error names its step.
fn attempt(shards: usize, sockets: u32) -> Result<(), String> {
    let mut rings = Vec::new();
    let step = |what: &'static str| move |error: io::Error| format!("{what}: {error}");
    let listener = TcpListener::bind("127.0.0.1:0").map_err(step("a listener"))?;
    let address = listener.local_addr().map_err(step("a listener"))?;
    listener.set_nonblocking(true).map_err(step("a listener"))?;
    let (waker, eventfd) = Waker::eventfd().map_err(step("an eventfd"))?;
    let mut driver = Uring::new(listener, eventfd, sockets).map_err(step("a ring with its pool"))?;

    // The other shards' rings are only held, to test that the limit on locked memory allows all of them at once.
    for _ in 1..shards {
        rings.push(Ring::new(sockets, Sizes::default()).map_err(step("a ring for each shard"))?);
    }

    let mut accept = None;
    let accepted = step("multishot accept");
    let mut client = None;
    until(&mut driver, |driver, _| {
        accept = driver.accept()?;
        // Connect only once the multishot accept is armed.
        if client.is_none() {
            client = Some(TcpStream::connect(address)?);
        }
        Ok(accept.is_some())
    })
    .map_err(accepted)?;
    let (socket, _) = accept.ok_or("multishot accept returned no connection")?;
    let mut client = client.ok_or("multishot accept returned no connection")?;
    client.set_read_timeout(Some(TIMEOUT)).map_err(step("a client"))?;

    let received = step("receive into a pool");
    let conn_index = 0;
    driver.watch(socket, conn_index).map_err(received)?;
    receive(&mut driver, &mut client, conn_index).map_err(received)?;

    let sent = step("non-blocking send");
    let pieces = [IoSlice::new(b"one "), IoSlice::new(b"two")];
    let taken = driver.write(socket, &pieces).map_err(sent)?;
    let mut answer = [0; 7];
    client.read_exact(&mut answer[..taken.min(7)]).map_err(sent)?;
    if &answer != b"one two" {
        return Err("non-blocking send: the wrong bytes arrived".to_owned());
    }

    // Fill the socket, and expect it to be reported writable once the client has read.
    let much = vec![0; OVERFLOW_BYTES];
    let taken = driver.write(socket, &[IoSlice::new(&much)]).map_err(sent)?;
    if taken == 0 || taken >= OVERFLOW_BYTES {
        return Err("non-blocking send: expected a short write".to_owned());
    }
    let reader = Thread::for_job("drover-probe").spawn(move || {
        let mut left = taken;
        let mut chunk = vec![0; 1 << 20];
        while left > 0 {
            match client.read(&mut chunk)? {
                0 => return Err(io::ErrorKind::UnexpectedEof.into()),
                bytes => left -= bytes.min(left),
            }
        }
        Ok(client)
    });
    let reader = reader.map_err(step("a client"))?;
    until(&mut driver, |_, ready| {
        Ok(matches!(ready, Some(Ready::Writable { .. })))
    })
    .map_err(step("polling for writability"))?;
    let client = reader.join().unwrap_or_else(|_| Err(io::ErrorKind::Other.into()));
    let mut client = client.map_err(step("a client"))?;

    // This checks only that a wake-up causes no error. If it were lost, the wait would time out and still succeed.
    waker.wake();
    let batching_delay = Duration::ZERO;
    driver
        .wait(batching_delay, Some(TIMEOUT))
        .map_err(step("a wake-up"))?;

    // Migrate the socket. As on another shard, its connection gets a new index.
    let new_index = conn_index + 1;
    let (stream, _) = driver.release(socket).map_err(step("releasing a socket"))?;
    let socket = driver.adopt(stream).map_err(step("adopting a socket"))?;
    driver
        .watch(socket, new_index)
        .map_err(step("adopting a socket"))?;
    receive(&mut driver, &mut client, new_index).map_err(step("adopting a socket"))?;

    // Only an authenticated socket gets a multishot receive.
    driver.mark_authenticated(socket);
    receive(&mut driver, &mut client, new_index).map_err(step("multishot receive"))?;

    driver.close(socket);
    driver
        .wait(Duration::ZERO, Some(Duration::ZERO))
        .map_err(step("closing"))?;
    match client.read(&mut [0]) {
        Ok(0) => Ok(()),
        Ok(_) => Err("closing: received data instead of EOF".to_owned()),
        Err(error) => Err(step("closing")(error)),
    }
}

/// Sends three bytes, one at a time, and expects the driver to report each for `conn_index`. The first byte may
/// complete a receive that was started earlier. The other two show that the driver starts a new receive and keeps
/// receiving.
fn receive(driver: &mut Uring, client: &mut TcpStream, conn_index: u32) -> io::Result<()> {
    for byte in 0..3 {
        client.write_all(&[byte])?;
        until(driver, |_, ready| {
            Ok(
                matches!(ready, Some(Ready::Received { conn_index: its, data }) if its == conn_index && data[..] == [byte]),
            )
        })?;
    }
    Ok(())
}

/// Runs the driver until `is_done` returns `true`, or times out.
fn until(
    driver: &mut Uring,
    mut is_done: impl FnMut(&mut Uring, Option<Ready>) -> io::Result<bool>,
) -> io::Result<()> {
    let end = Instant::now() + TIMEOUT;
    while Instant::now() < end {
        let ready = driver.next();
        let was_ready = ready.is_some();
        if is_done(driver, ready)? {
            return Ok(());
        }
        if !was_ready {
            driver.wait(Duration::ZERO, Some(Duration::from_millis(1)))?;
        }
    }
    Err(io::ErrorKind::TimedOut.into())
}
