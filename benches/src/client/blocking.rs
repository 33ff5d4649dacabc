//! One blocking connection: upgrade, CONNECT, AUTH, and requests with one answer.

use crate::base::error::{Doing, Error};
use crate::client::connection::{ByteStream, Target};
use crate::client::wsframe::encoded;
use crate::client::wsframe::{self, Inbound};
use drover_client::internal::advice;
use drover_wire::id::{GroupId, PublicKey};
use drover_wire::weald::frame::{Frame, List32Buf, PROTOCOL_VERSION};
use ed25519_dalek::SigningKey;
use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

/// Bytes asked for by one read.
const READ_BYTES: usize = 16 << 10;
/// The number of connections that [`open_all`] opens at a time.
pub(crate) const OPENED_AT_ONCE: usize = 16;

/// A blocking connection and its unread bytes.
pub(crate) struct BlockingClient {
    stream: ByteStream,
    inbound: Vec<u8>,
}

impl From<ByteStream> for BlockingClient {
    fn from(stream: ByteStream) -> Self {
        Self {
            stream,
            inbound: Vec::new(),
        }
    }
}

impl BlockingClient {
    /// Wraps a TCP stream that carries WebSocket messages without an HTTP upgrade first. The raw forwarder, which is
    /// the baseline of `media`, takes such streams.
    pub(crate) fn raw(stream: TcpStream) -> Result<Self, Error> {
        stream.set_nodelay(true).doing("set TCP_NODELAY")?;
        Ok(ByteStream::Plain(stream).into())
    }

    /// Connects and upgrades.
    pub(crate) fn open(target: &Target) -> Result<Self, Error> {
        let mut client = Self::from(target.connect()?);
        if let ByteStream::Quic(quic) = &mut client.stream {
            quic.await_hello().doing("connect")?;
            return Ok(client);
        }

        client
            .stream
            .write_all(upgrade_request(target).as_bytes())
            .doing("send the upgrade request")?;
        loop {
            if let Some(end) = upgraded(&client.inbound)? {
                client.inbound.drain(..end);
                return Ok(client);
            }
            client.read_more()?;
        }
    }

    /// Opens a connection and logs `device` in, naming `groups` in CONNECT. Returns once AUTH_ACK has arrived.
    pub(crate) fn authenticated(
        target: &Target,
        device: &SigningKey,
        groups: &[GroupId],
    ) -> Result<Self, Error> {
        let mut client = Self::open(target)?;
        client.authenticate(device, groups)?;
        Ok(client)
    }

    /// Logs in with CONNECT and AUTH.
    pub(crate) fn authenticate(&mut self, device: &SigningKey, groups: &[GroupId]) -> Result<(), Error> {
        self.send(&connect_frame(groups))?;
        self.answer(|frame| matches!(frame, Frame::ConnectAck { .. }).then_some(()))?;
        let auth = self.answer(|frame| match frame {
            Frame::AuthChallenge { challenge } => Some(auth_frame(device, challenge)),
            _ => None,
        })?;
        self.send(&auth)?;
        self.answer(|frame| matches!(frame, Frame::AuthAck { .. }).then_some(()))
    }

    /// Subscribes to a group, and returns the sequence number of its head.
    pub(crate) fn subscribe(&mut self, group: GroupId, from_seq: u64) -> Result<u64, Error> {
        self.send(&encoded(&Frame::Sub { group, from_seq }))?;
        self.answer(|frame| match frame {
            Frame::SubAck { head_seq, .. } => Some(head_seq),
            _ => None,
        })
    }

    /// Sends one frame.
    pub(crate) fn send(&mut self, frame: &[u8]) -> Result<(), Error> {
        let mut out = Vec::new();
        wsframe::put_message(frame, &mut out);
        self.stream.write_all(&out).doing("send")?;
        self.stream.flush().doing("send")
    }

    /// Waits for the next frame and returns what `pick` extracts from it. Fails if the frame is an ERROR, or if `pick`
    /// returns `None`.
    pub(crate) fn answer<T>(&mut self, pick: impl Fn(Frame<'_>) -> Option<T>) -> Result<T, Error> {
        self.message(|message| {
            let frame = decode(message)?;
            pick(frame).ok_or_else(|| unexpected(&frame))
        })
    }

    /// Waits for the next message and passes it to `read`.
    pub(crate) fn message<T>(&mut self, read: impl FnOnce(&[u8]) -> Result<T, Error>) -> Result<T, Error> {
        loop {
            match wsframe::first(&self.inbound)? {
                Some((Inbound::Message(message), len)) => {
                    let picked = read(message)?;
                    self.inbound.drain(..len);
                    return Ok(picked);
                }
                Some((Inbound::Close, _)) => return Err(Error::Unexpected("the relay closed".into())),
                Some((_, len)) => drop(self.inbound.drain(..len)),
                None => self.read_more()?,
            }
        }
    }

    /// Whether the relay has closed the connection. This makes the socket non-blocking for good.
    pub(crate) fn has_ended(&mut self) -> Result<bool, Error> {
        self.stream.set_nonblocking()?;
        loop {
            match wsframe::first(&self.inbound)? {
                Some((Inbound::Close, _)) => return Ok(true),
                Some((_, len)) => {
                    self.inbound.drain(..len);
                    continue;
                }
                None => (),
            }

            let mut buffer = [0; 512];
            match self.stream.read(&mut buffer) {
                Ok(0) => return Ok(true),
                Ok(count) => self.inbound.extend_from_slice(&buffer[..count]),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(false),
                Err(error) if error.kind() == io::ErrorKind::ConnectionReset => return Ok(true),
                Err(error) => return Err(error).doing("receive"),
            }
        }
    }

    /// Returns the stream and the bytes that were read from it but not yet consumed.
    pub(crate) fn into_parts(self) -> (ByteStream, Vec<u8>) {
        (self.stream, self.inbound)
    }

    /// Acknowledges the QUIC packets that have arrived. See [`ByteStream::acknowledge`].
    pub(crate) fn acknowledge(&mut self) -> Result<(), Error> {
        self.stream.acknowledge()
    }

    fn read_more(&mut self) -> Result<(), Error> {
        let held = self.inbound.len();
        self.inbound.resize(held + READ_BYTES, 0);
        let read = self.stream.read(&mut self.inbound[held..]);
        self.inbound
            .truncate(held + read.as_ref().map_or(0, |count| *count));
        match read.doing("receive")? {
            0 => Err(Error::Unexpected("the relay ended the connection".into())),
            _ => Ok(()),
        }
    }
}

/// Opens `count` connections, several at a time, and returns them in order. Meanwhile, those that are already open keep
/// acknowledging QUIC packets, so that the relay's round-trip estimates are right when the measurement starts.
pub(crate) fn open_all(
    count: usize,
    open: impl Fn(usize) -> Result<BlockingClient, Error> + Sync,
) -> Result<Vec<BlockingClient>, Error> {
    open_all_beside(&mut [], count, &open, BlockingClient::acknowledge)
}

/// As [`open_all`], for the clients of any protocol. The `earlier` ones keep acknowledging too.
pub(crate) fn open_all_beside<T: Send>(
    earlier: &mut [T],
    count: usize,
    open: &(dyn Fn(usize) -> Result<T, Error> + Sync),
    acknowledge: fn(&mut T) -> Result<(), Error>,
) -> Result<Vec<T>, Error> {
    const ACKNOWLEDGE_EVERY: Duration = Duration::from_millis(10);
    // While the others are being opened, only this many of the newest connections keep acknowledging QUIC packets.
    // Older ones have already acknowledged what the relay sent during their setup.
    const RECENT: usize = 512;

    thread::scope(|scope| {
        let (sender, opened) = mpsc::channel();
        for first in 0..OPENED_AT_ONCE.min(count) {
            let sender = sender.clone();

            scope.spawn(move || {
                for number in (first..count).step_by(OPENED_AT_ONCE) {
                    let outcome = open(number).map(|client| (number, client));
                    // The receiver is gone once a connection has failed.
                    if sender.send(outcome).is_err() {
                        break;
                    }
                }
            });
        }
        drop(sender);

        let mut clients: Vec<(usize, T)> = Vec::new();
        loop {
            match opened.try_recv() {
                Ok(client) => clients.push(client?),
                Err(mpsc::TryRecvError::Disconnected) => break,
                Err(mpsc::TryRecvError::Empty) => {
                    let new = clients.iter_mut().map(|(_, client)| client);
                    for client in earlier.iter_mut().chain(new).rev().take(RECENT) {
                        acknowledge(client)?;
                    }
                    thread::sleep(ACKNOWLEDGE_EVERY);
                }
            }
        }

        clients.sort_by_key(|(number, _)| *number);
        Ok(clients.into_iter().map(|(_, client)| client).collect())
    })
}

/// The HTTP request for the WebSocket upgrade. Its `Sec-WebSocket-Key` is a constant, since the bench does not check
/// the relay's answer to it.
pub(crate) fn upgrade_request(target: &Target) -> String {
    format!(
        "GET {} HTTP/1.1\r\nHost: {}\r\nUpgrade: websocket\r\nConnection: Upgrade\r\nSec-WebSocket-Version: 13\r\n\
         Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n{}\r\n",
        target.path(),
        target.authority(),
        target.forwarded_line()
    )
}

/// Returns the length of the relay's response to the WebSocket upgrade at the start of `bytes`, or `None` while it is
/// incomplete. Fails if the relay has refused the upgrade.
pub(crate) fn upgraded(bytes: &[u8]) -> Result<Option<usize>, Error> {
    let Some(end) = bytes.windows(4).position(|window| window == b"\r\n\r\n") else {
        return Ok(None);
    };
    if bytes.starts_with(b"HTTP/1.1 101") {
        return Ok(Some(end + 4));
    }

    let line = bytes.split(|&byte| byte == b'\r').next().unwrap_or_default();
    let line = String::from_utf8_lossy(line);
    let status = line.split(' ').nth(1).and_then(|status| status.parse().ok());
    Err(Error::Unexpected(format!(
        "the upgrade was answered {line}: {:?}; {}",
        String::from_utf8_lossy(&bytes[end..bytes.len().min(end + 512)]).trim(),
        advice::for_upgrade(status.unwrap_or_default())
    )))
}

/// A CONNECT frame that names these groups.
pub(crate) fn connect_frame(groups: &[GroupId]) -> Vec<u8> {
    let groups: List32Buf = groups.iter().copied().collect();
    encoded(&Frame::Connect {
        version: PROTOCOL_VERSION,
        groups: groups.as_list(),
        sent_at_ms: 0,
    })
}

/// An AUTH frame with the device's signature of this challenge.
pub(crate) fn auth_frame(device: &SigningKey, challenge: &[u8]) -> Vec<u8> {
    encoded(&Frame::Auth {
        device_key: public_key(device),
        signature: drover_wire::weald::access::sign(device, challenge),
    })
}

/// The device's public key.
pub(crate) fn public_key(device: &SigningKey) -> PublicKey {
    PublicKey(device.verifying_key().to_bytes())
}

/// Decodes a frame of the relay; an ERROR becomes an error.
pub(crate) fn decode(message: &[u8]) -> Result<Frame<'_>, Error> {
    match Frame::decode(message) {
        Ok(Frame::Error {
            code, retry_after_s, ..
        }) => Err(Error::Refused { code, retry_after_s }),
        Ok(frame) => Ok(frame),
        Err(error) => Err(Error::Unexpected(format!(
            "a frame that does not decode: {error:?}"
        ))),
    }
}

/// The error for an unexpected frame.
pub(crate) fn unexpected(frame: &Frame<'_>) -> Error {
    Error::Unexpected(format!("the relay sent {}", frame.name()))
}

/// Connects and upgrades, only to see that it works.
pub(crate) fn handshake(target: &Target) -> Result<(), Error> {
    BlockingClient::open(target).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn upgrade_answers() {
        let ok = b"HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\n\r\n\x82";
        assert_eq!(upgraded(ok).expect("accepted"), Some(ok.len() - 1));
        assert_eq!(upgraded(&ok[..20]).expect("not whole"), None);
        let full =
            upgraded(b"HTTP/1.1 503 Service Unavailable\r\nRetry-After: 5\r\n\r\n").expect_err("refused");
        assert!(full.to_string().contains("503"), "{full}");
        assert!(full.to_string().contains("WEALD_RELAY_MAX_CONNECTIONS"), "{full}");
    }
}
