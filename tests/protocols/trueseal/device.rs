//! A device on a blocking socket that sends whatever a test asks for.

use crate::trueseal::fixture::{TIMEOUT, never_logged};
use crate::trueseal::noise::{self, Cipher, Key, State};
use rustix::net::{AddressFamily, SocketType};
use std::io::{ErrorKind, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};

/// Where all devices connect from, so that their address can be told from the relay's own.
pub(crate) const SOURCE: Ipv4Addr = Ipv4Addr::new(127, 83, 41, 209);
pub(crate) const PREFIX: &[u8] = b"TSP\0\x01";
pub(crate) const TSEAL: &[u8] = b"TSEAL\x01";
/// What [`envelope`] adds to a payload.
pub(crate) const OVERHEAD: usize = 38;
pub(crate) const HEARTBEAT: &[u8] = &[3, 0, 0, 0, 0];
pub(crate) const ACK: &[u8] = &[4, 0, 0, 0, 0];

pub(crate) fn frame(kind: u8, body: &[u8]) -> Vec<u8> {
    [&[kind][..], &(body.len() as u32).to_be_bytes(), body].concat()
}

pub(crate) fn error(reason: u8) -> Vec<u8> {
    frame(5, &[reason])
}

/// The payload's length is padded to three bytes, so that the overhead is fixed.
pub(crate) fn envelope(to: Device, payload: impl AsRef<[u8]>) -> Vec<u8> {
    let payload = payload.as_ref();
    never_logged(payload);
    let length = [
        payload.len() | 0x80,
        payload.len() >> 7 | 0x80,
        payload.len() >> 14,
    ]
    .map(|bits| bits as u8);
    [&[0x1a, 32][..], &to.public, &[0x32], &length, payload].concat()
}

pub(crate) fn push(to: Device, payload: impl AsRef<[u8]>) -> Vec<u8> {
    push_raw(to, envelope(to, payload))
}

pub(crate) fn push_raw(to: Device, envelope: impl AsRef<[u8]>) -> Vec<u8> {
    frame(1, &[&to.public, envelope.as_ref()].concat())
}

pub(crate) fn record(message: &[u8]) -> Vec<u8> {
    [&(message.len() as u16).to_be_bytes(), message].concat()
}

#[derive(Clone, Copy)]
pub(crate) struct Device {
    pub(crate) secret: Key,
    pub(crate) public: Key,
}

impl Device {
    pub(crate) fn new() -> Self {
        let secret = std::array::from_fn(|_| fastrand::u8(..));
        let public = noise::public(&secret);
        never_logged(&public);
        Self { secret, public }
    }
}

pub(crate) struct Socket {
    pub(crate) stream: TcpStream,
    /// Bytes per write.
    pub(crate) piece: usize,
    /// Writes a record's length and body separately, as TrueSeal's own library does.
    pub(crate) splits_length: bool,
}

impl Socket {
    pub(crate) fn connect(address: SocketAddr) -> Self {
        let socket = rustix::net::socket_with(
            AddressFamily::INET,
            SocketType::STREAM,
            rustix::net::SocketFlags::CLOEXEC,
            None,
        )
        .unwrap();
        rustix::net::bind(&socket, &SocketAddr::from((SOURCE, 0))).unwrap();
        rustix::net::connect(&socket, &address).unwrap();
        let stream = TcpStream::from(socket);
        stream.set_nodelay(true).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        Self {
            stream,
            piece: usize::MAX,
            splits_length: false,
        }
    }

    /// Whether the connection was still open.
    pub(crate) fn write(&mut self, bytes: &[u8]) -> bool {
        let (length, body) = bytes.split_at(if self.splits_length { bytes.len().min(2) } else { 0 });
        length
            .chunks(self.piece)
            .chain(body.chunks(self.piece))
            .all(|piece| self.stream.write_all(piece).is_ok())
    }

    /// That many bytes, or fewer if the connection ends first.
    pub(crate) fn read(&mut self, count: u64) -> Vec<u8> {
        let mut bytes = Vec::new();
        if let Err(error) = (&self.stream).take(count).read_to_end(&mut bytes) {
            assert_ne!(
                error.kind(),
                ErrorKind::WouldBlock,
                "the relay neither sent nor closed"
            );
        }
        bytes
    }

    pub(crate) fn rest(&mut self) -> Vec<u8> {
        self.read(u64::MAX)
    }

    pub(crate) fn message(&mut self) -> Option<Vec<u8>> {
        let length = u16::from_be_bytes(self.read(2).try_into().ok()?);
        Some(self.read(length.into())).filter(|message| message.len() == usize::from(length))
    }

    /// XX with a device key, NK without one. `None` if the relay closes, or its XX reply does not decrypt.
    pub(crate) fn handshake(
        mut self,
        relay: &Key,
        device: Option<Device>,
        prefix: &[u8],
        prologue: &[u8],
    ) -> Option<Session> {
        let ephemeral = Device::new();
        let mut state = State::new(device.map_or("NK", |_| "XX"), prologue);
        if device.is_none() {
            state.mix_hash(relay);
            state.mix_dh(&ephemeral.secret, relay);
        }
        state.mix_hash(&ephemeral.public);
        let first = [&ephemeral.public[..], &state.encrypt(b"")].concat();
        self.write(prefix);
        if prefix == PREFIX && self.read(1) != [1] {
            return None;
        }
        self.write(&record(&first));

        let second = self.message()?;
        let (remote, rest) = second.split_at(32);
        state.mix_hash(remote);
        state.mix_dh(&ephemeral.secret, remote);
        if let Some(device) = device {
            assert_eq!(state.decrypt(&rest[..48])?, relay);
            state.mix_dh(&ephemeral.secret, relay);
            assert_eq!(state.decrypt(&rest[48..]).unwrap(), b"");
            let key = state.encrypt(&device.public);
            state.mix_dh(&device.secret, remote);
            self.write(&record(&[key, state.encrypt(b"a payload is ignored")].concat()));
        } else {
            assert_eq!(state.decrypt(rest).unwrap(), b"");
        }
        let [sending, receiving] = state.split();
        Some(Session {
            socket: self,
            sending,
            receiving,
        })
    }
}

pub(crate) struct Session {
    pub(crate) socket: Socket,
    sending: Cipher,
    receiving: Cipher,
}

impl Session {
    pub(crate) fn seal(&mut self, frame: &[u8]) -> Vec<u8> {
        record(&self.sending.seal(b"", frame))
    }

    /// In one write. Whether the connection was still open.
    pub(crate) fn send(&mut self, frames: &[impl AsRef<[u8]>]) -> bool {
        let records: Vec<_> = frames.iter().map(|frame| self.seal(frame.as_ref())).collect();
        self.socket.write(&records.concat())
    }

    /// `None` at the end of the connection.
    pub(crate) fn frame(&mut self) -> Option<Vec<u8>> {
        Some(
            self.receiving
                .open(b"", &self.socket.message()?)
                .expect("every record decrypts"),
        )
    }

    /// The replies to pipelined frames; fewer if the connection ends.
    pub(crate) fn pipeline(&mut self, frames: &[impl AsRef<[u8]>]) -> Vec<Vec<u8>> {
        self.send(frames);
        frames.iter().map_while(|_| self.frame()).collect()
    }

    /// The reply; empty if the connection ends.
    pub(crate) fn ask(&mut self, frame: impl AsRef<[u8]>) -> Vec<u8> {
        self.pipeline(&[frame]).concat()
    }

    /// Shows that the session is open, that all it sent has been handled, and that no other frame came first.
    #[track_caller]
    pub(crate) fn beat(&mut self) {
        assert_eq!(self.ask(HEARTBEAT), HEARTBEAT);
    }

    /// The id and the payload.
    #[track_caller]
    pub(crate) fn blob(&mut self) -> (u64, String) {
        let deliver = self.frame().unwrap();
        assert_eq!(deliver, frame(2, &deliver[5..]));
        let (id, envelope) = deliver[5..].split_first_chunk().unwrap();
        (
            u64::from_be_bytes(*id),
            String::from_utf8(envelope[OVERHEAD..].to_vec()).unwrap(),
        )
    }

    pub(crate) fn ack(&mut self, id: u64) {
        self.send(&[frame(6, &id.to_be_bytes())]);
    }
}
