//! The connection between the lead and a further generator: one message in JSON on each line, over TCP.
//!
//! The generator begins with a [`Greeting`]. The lead answers with its [`proof`] of the operator's token, because a
//! generator that obeyed anybody could be aimed at any server. After that, the lead sends [`Order`]s, and the generator
//! [`Reply`]s.
//!
//! Both ends also send empty lines as heartbeats. TCP's keepalive would not do: the kernel answers it for a process that
//! is paused, and does not send it while data is unacknowledged.

use super::CallPartition;
use crate::base::error::{Doing as _, Error};
use crate::base::interruption;
use crate::report::machine::Machine;
use crate::scenario::media::tally::{Outcome, Run, Second};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::io::{self, BufRead as _, BufReader, ErrorKind, Read as _, Write as _};
use std::net::{Shutdown, TcpStream};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, SyncSender};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

/// The release of this program. The messages may change with any release, so both ends must have the same.
pub(in crate::scenario::media) const RELEASE: &str = env!("CARGO_PKG_VERSION");

/// The longest message from an end that has not shown the token.
const STRANGER_BYTES_MAX: usize = 1 << 10;
/// The longest message. The largest is the [`Setup`], with 72 bytes for each device.
const MESSAGE_BYTES_MAX: u64 = 1 << 30;
/// How long an end may take for its first message.
const STRANGER_TIMEOUT: Duration = Duration::from_secs(10);
/// How long an end may take for any other. Connecting tens of thousands of participants takes minutes.
const MESSAGE_TIMEOUT: Duration = Duration::from_secs(900);
/// How often a wait for a message checks whether the bench was interrupted.
const POLL: Duration = Duration::from_millis(100);
/// The time between two heartbeats.
const HEARTBEAT_EVERY: Duration = Duration::from_secs(1);
/// The time after which an end that sends nothing counts as gone. It allows for several retransmissions on a full link.
const GONE_AFTER: Duration = Duration::from_secs(15);
/// The time that a channel's owner gets to read why the connection has ended, before its loads are halted.
const NOTICE_WITHIN: Duration = Duration::from_secs(2);
/// The most messages that wait for a channel's owner. No end sends more than two ahead, unless they are being read.
const LINES_MAX: usize = 4;

const DOING: &str = "the connection between the generators failed";

#[derive(Serialize, Deserialize)]
pub(in crate::scenario::media) struct Greeting {
    pub(in crate::scenario::media) release: String,
    pub(in crate::scenario::media) challenge: [u8; 16],
}

/// Shows that its sender knows the token, without giving it away.
pub(in crate::scenario::media) fn proof(token: &str, challenge: &[u8; 16]) -> blake3::Hash {
    let key = blake3::derive_key("drover bench generator", token.as_bytes());
    blake3::keyed_hash(&key, challenge)
}

/// What the lead tells a generator to do.
#[derive(Serialize, Deserialize)]
pub(in crate::scenario::media) enum Order {
    /// The first order. The reply is `Done`.
    Setup(Box<Setup>),
    /// Connect your share of this many calls. The reply is `Done` or `Stopped`.
    Prepare { calls: usize },
    /// Begin to send, without measuring yet. There is no reply.
    Begin(Run),
    /// Measure from now on. The replies are a `Second` each second, and then `Ended`.
    Measure,
}

/// The relay, and the calls to hold on it.
#[derive(Serialize, Deserialize)]
pub(in crate::scenario::media) struct Setup {
    pub(in crate::scenario::media) url: String,
    pub(in crate::scenario::media) transport: String,
    /// The name of a kind of traffic that is built in.
    pub(in crate::scenario::media) traffic: String,
    pub(in crate::scenario::media) participants: usize,
    pub(in crate::scenario::media) senders: usize,
    pub(in crate::scenario::media) frames_per_s: f64,
    pub(in crate::scenario::media) size_bytes: usize,
    pub(in crate::scenario::media) key_frame: usize,
    /// Whether the senders of video may repeat their QUIC packets.
    pub(in crate::scenario::media) senders_repeat: bool,
    pub(in crate::scenario::media) playout_ms: u64,
    pub(in crate::scenario::media) is_round_trip: bool,
    pub(in crate::scenario::media) share: CallPartition,
    /// Each workspace, as the text of a key file.
    pub(in crate::scenario::media) workspaces: Vec<String>,
}

/// What a generator tells the lead.
#[derive(Serialize, Deserialize)]
pub(in crate::scenario::media) enum Reply {
    /// The proof was right.
    Welcome(Machine),
    Done,
    /// The calls could not be connected because of a limit, for this reason.
    Stopped(String),
    /// The sum over the generator's threads.
    Second(Second),
    /// The results of each thread.
    Ended(Vec<Outcome>),
    /// The generator has given up, for this reason, and closes the connection.
    Failed(String),
}

/// Sends a message on a connection that is no [`Channel`] yet.
pub(in crate::scenario::media) fn send(
    mut stream: &TcpStream,
    message: &impl Serialize,
) -> Result<(), Error> {
    let mut line = serde_json::to_vec(message)
        .map_err(io::Error::other)
        .doing(DOING)?;
    line.push(b'\n');
    stream.write_all(&line).doing(DOING)
}

/// Waits for the first message of the other end, which may be anybody.
pub(in crate::scenario::media) fn receive_first<T: DeserializeOwned>(
    mut stream: &TcpStream,
) -> Result<T, Error> {
    stream.set_read_timeout(Some(POLL)).doing(DOING)?;
    let began = Instant::now();

    // Reading single bytes leaves the later messages to the channel.
    let mut line = Vec::new();
    while line.last() != Some(&b'\n') && line.len() < STRANGER_BYTES_MAX && began.elapsed() < STRANGER_TIMEOUT
    {
        interruption::check()?;
        let mut byte = [0];
        match stream.read_exact(&mut byte) {
            Ok(()) => line.extend(byte),
            Err(error) if error.kind() == ErrorKind::WouldBlock => (),
            Err(error) => return Err(error).doing(DOING),
        }
    }
    parse(&line)
}

fn parse<T: DeserializeOwned>(line: &[u8]) -> Result<T, Error> {
    let unreadable = |_| io::Error::other("the other end is no drover bench of this release");
    serde_json::from_slice(line).map_err(unreadable).doing(DOING)
}

/// One end of the connection, after the first messages. Dropping it closes the connection and ends its two threads.
pub(in crate::scenario::media) struct Channel {
    stream: Arc<TcpStream>,
    /// Held for each write, so that no heartbeat lands within a message.
    writing: Arc<Mutex<()>>,
    lines: Receiver<io::Result<Vec<u8>>>,
    /// The reason with which this process's loads are halted once the other end is gone.
    _gone: Arc<String>,
}

impl Channel {
    /// Begins to send heartbeats and to expect them. `other` names the other end in an error.
    pub(in crate::scenario::media) fn new(stream: TcpStream, other: &str) -> Result<Self, Error> {
        stream.set_nodelay(true).doing(DOING)?;
        stream.set_read_timeout(Some(GONE_AFTER)).doing(DOING)?;
        stream.set_write_timeout(Some(GONE_AFTER)).doing(DOING)?;
        let stream = Arc::new(stream);
        let writing = Arc::new(Mutex::new(()));
        let gone = Arc::new(format!("{other} no longer answers"));

        let outbound = Arc::clone(&stream);
        let lock = Arc::clone(&writing);
        thread::spawn(move || send_heartbeats(&outbound, &lock));

        let (sender, lines) = mpsc::sync_channel(LINES_MAX);
        let inbound = Arc::clone(&stream);
        let reason = Arc::downgrade(&gone);
        thread::spawn(move || {
            read_lines(&inbound, sender);
            // The channel's owner may be connecting or running calls, or be blocked in a write, and so not look for minutes.
            thread::sleep(NOTICE_WITHIN);
            interruption::halt_loads(reason);
            let _ = inbound.shutdown(Shutdown::Both);
        });

        Ok(Self {
            stream,
            writing,
            lines,
            _gone: gone,
        })
    }

    pub(in crate::scenario::media) fn send(&mut self, message: &impl Serialize) -> Result<(), Error> {
        let _writing = self.writing.lock().unwrap_or_else(PoisonError::into_inner);
        send(&self.stream, message).map_err(|error| interruption::check_load().err().unwrap_or(error))
    }

    /// Waits for a message. `None` if the other end has closed the connection.
    pub(in crate::scenario::media) fn receive<T: DeserializeOwned>(&mut self) -> Result<Option<T>, Error> {
        self.receive_while(&mut || Ok(()))
    }

    /// As [`Self::receive`], and calls `meanwhile` at once and then every [`POLL`].
    pub(in crate::scenario::media) fn receive_while<T: DeserializeOwned>(
        &mut self,
        meanwhile: &mut dyn FnMut() -> Result<(), Error>,
    ) -> Result<Option<T>, Error> {
        let began = Instant::now();
        while began.elapsed() < MESSAGE_TIMEOUT {
            meanwhile()?;
            match self.lines.recv_timeout(POLL) {
                Ok(line) => return parse(&line.doing(DOING)?).map(Some),
                Err(RecvTimeoutError::Disconnected) => return Ok(None),
                Err(RecvTimeoutError::Timeout) => interruption::check_load()?,
            }
        }
        Err(io::Error::other(format!("no message within {MESSAGE_TIMEOUT:?}"))).doing(DOING)
    }
}

impl Drop for Channel {
    fn drop(&mut self) {
        let _ = self.stream.shutdown(Shutdown::Both);
    }
}

/// Sends empty lines until the connection has ended.
fn send_heartbeats(mut stream: &TcpStream, writing: &Mutex<()>) {
    loop {
        thread::sleep(HEARTBEAT_EVERY);
        let _writing = writing.lock().unwrap_or_else(PoisonError::into_inner);
        if stream.write_all(b"\n").is_err() {
            return;
        }
    }
}

/// Passes on the lines that are no heartbeats, until the connection ends, fails or falls silent.
fn read_lines(stream: &TcpStream, lines: SyncSender<io::Result<Vec<u8>>>) {
    let mut reader = BufReader::new(stream);
    let error = loop {
        let mut line = Vec::new();
        match (&mut reader).take(MESSAGE_BYTES_MAX).read_until(b'\n', &mut line) {
            Ok(0) => return,
            Ok(_) if line.ends_with(b"\n") => (),
            Ok(_) => break io::Error::other("a message is incomplete or too long"),
            Err(error) if error.kind() == ErrorKind::WouldBlock => {
                break io::Error::other(format!("silent for {GONE_AFTER:?}"));
            }
            Err(error) => break error,
        }

        if line != b"\n" && lines.send(Ok(line)).is_err() {
            return;
        }
    };
    let _ = lines.send(Err(error));
}
