//! The connection of a bulk transfer: a blocking socket, with the TLS session and the unread bytes that it had on its
//! shard. Files are sent with `sendfile` on Linux without TLS, and through a buffer otherwise, at the rate that the
//! [`Pacer`] allows.

use super::brake::Brake;
use super::pacer::{PIECE_BYTES, Pacer};
use crate::front_end::tls::{RECORD_BYTES, RECORD_OVERHEAD, Step, TlsSession};
use bytes::{Buf as _, BytesMut};
use std::fs::File;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// A peer that moves nothing for this long is disconnected.
const STALL: Duration = Duration::from_secs(60);
/// How long input is discarded after the response, so that the peer reads the response and not a reset.
const LINGER: Duration = Duration::from_secs(2);
/// Bytes encrypted or decrypted at a time.
const BUFFER_BYTES: usize = 64 << 10;
/// Bytes that a transfer moves at a time while its rate is not limited.
const UNPACED_PIECE_BYTES: usize = 2 << 20;

pub(super) struct Stream {
    /// The socket. Another thread may shut it down, to interrupt the transfer.
    pub(super) socket: Arc<TcpStream>,
    tls: Option<Box<TlsSession>>,
    /// Plaintext that was received and not read yet.
    plain: BytesMut,
    cipher_in: BytesMut,
    cipher_out: Vec<u8>,
    pub(super) pacer: Arc<Pacer>,
    /// The mutex that this transfer holds while it waits for the rate limit. The transfers of one tenant share it, so
    /// that together they get the bandwidth of a single transfer: see [`Pacer::pace`].
    pub(super) pacing_turn: Arc<Mutex<()>>,
    /// Limits the bytes in flight, while the transfer has to spare a call.
    pub(super) brake: Brake,
}

impl Stream {
    pub(super) fn new(
        socket: TcpStream,
        tls: Option<Box<TlsSession>>,
        plain: BytesMut,
        pacer: Arc<Pacer>,
    ) -> io::Result<Self> {
        socket.set_nonblocking(false)?;
        socket.set_read_timeout(Some(STALL))?;
        socket.set_write_timeout(Some(STALL))?;
        Ok(Self {
            socket: Arc::new(socket),
            tls,
            plain,
            cipher_in: BytesMut::new(),
            cipher_out: Vec::new(),
            pacer,
            pacing_turn: Arc::default(),
            brake: Brake::default(),
        })
    }

    /// Accounts for bytes that were moved, and waits while the rate is limited.
    pub(super) fn pace(&self, bytes: usize) {
        self.pacer.pace(bytes, &self.pacing_turn);
    }

    /// How many of the `left` bytes to move in one call.
    pub(super) fn piece(&self, left: u64) -> usize {
        let piece_bytes = if self.pacer.is_limiting() {
            PIECE_BYTES
        } else {
            UNPACED_PIECE_BYTES
        };
        left.min(piece_bytes as u64) as usize
    }

    pub(super) fn send_file(&mut self, file: &File, mut range: Range<u64>) -> io::Result<()> {
        while self.tls.is_none() && !range.is_empty() && !self.brake.follow_calls(&self.socket) {
            let bytes = self.piece(range.end - range.start);
            match rustix::fs::sendfile(&*self.socket, file, Some(&mut range.start), bytes) {
                // The file is too short, or its file system lacks `sendfile`. Fall back to the buffered loop below,
                // which reports a short file as an error and works on any file system.
                Ok(0) | Err(rustix::io::Errno::INVAL) => break,
                Ok(sent) => self.pace(sent),
                Err(rustix::io::Errno::INTR) => {}
                Err(error) => return Err(error.into()),
            }
        }

        let mut buffer = Vec::new();
        while !range.is_empty() {
            let wanted = (range.end - range.start).min(BUFFER_BYTES as u64);
            let bytes = self.brake.admit(&self.socket, wanted, STALL)?;

            buffer.resize(bytes as usize, 0);
            file.read_exact_at(&mut buffer, range.start)?;
            self.write_all(&buffer)?;
            self.pace(buffer.len());
            range.start += buffer.len() as u64;
        }
        Ok(())
    }

    /// Ends the output, and then discards input for up to [`LINGER`].
    pub(super) fn close(mut self) -> io::Result<()> {
        if let Some(tls) = &mut self.tls {
            tls.end();
            self.socket.as_ref().write_all(&tls.take_unsent())?;
        }
        self.socket.shutdown(Shutdown::Write)?;

        self.socket.set_read_timeout(Some(LINGER))?;
        let began = Instant::now();
        let mut discarded = [0; 16 << 10];
        while began.elapsed() < LINGER && self.socket.as_ref().read(&mut discarded)? > 0 {}
        Ok(())
    }
}

impl Read for Stream {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.plain.is_empty() {
            let Some(tls) = &mut self.tls else {
                return receive(&self.socket, &mut self.brake, buffer);
            };

            // An empty `plain` would keep the buffer alive that it was split from.
            self.plain = BytesMut::new();
            match tls
                .open(&mut self.cipher_in)
                .map_err(|_| ErrorKind::ConnectionAborted)?
            {
                Step::Plain(plain) => self.plain = plain,
                Step::Ended => return Ok(0),
                Step::Blocked => {
                    let mut cipher = BytesMut::zeroed(BUFFER_BYTES);
                    match receive(&self.socket, &mut self.brake, &mut cipher)? {
                        0 => return Ok(0),
                        read => self.cipher_in = cipher.split_to(read),
                    }
                }
            }
        }
        (&mut self.plain).reader().read(buffer)
    }
}

/// Reads, and retries on `EINTR`: any signal interrupts a read that has a timeout.
fn receive(mut socket: &TcpStream, brake: &mut Brake, buffer: &mut [u8]) -> io::Result<usize> {
    brake.advertise(socket);
    let read = loop {
        match socket.read(buffer) {
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            result => break result?,
        }
    };

    brake.received(read as u64);
    Ok(read)
}

impl Write for Stream {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let Some(tls) = &mut self.tls else {
            return self.socket.as_ref().write(bytes);
        };
        self.socket.as_ref().write_all(&tls.take_unsent())?;

        let overhead = BUFFER_BYTES / RECORD_BYTES * RECORD_OVERHEAD;
        self.cipher_out.resize(BUFFER_BYTES + overhead, 0);
        let sealed = tls
            .seal([bytes].into_iter(), &mut self.cipher_out)
            .map_err(|_| ErrorKind::ConnectionAborted)?;
        self.socket.as_ref().write_all(&self.cipher_out[..sealed.wire])?;
        Ok(sealed.plain)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
