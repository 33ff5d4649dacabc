//! TLS over TCP with large reads. rustls's own stream reads only 4 KiB per system call, which would make the load
//! generator the bottleneck of a measurement.

use rustls::{ClientConnection, StreamOwned};
use std::io::{self, ErrorKind, Read};
use std::net::TcpStream;

/// The largest plaintext of a record.
const RECORD_BYTES: usize = 16 << 10;
/// The smallest buffer for a large read. Once it is split, its part for ciphertext has `RECORD_BYTES`.
const BUFFER_BYTES_MIN: usize = 4 * RECORD_BYTES;

/// The TLS stream of one connection.
pub(crate) struct TlsStream {
    pub(super) inner: StreamOwned<ClientConnection, TcpStream>,
    /// Whether the last read emptied the socket.
    pub(super) is_drained: bool,
}

impl Read for TlsStream {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        self.is_drained = false;
        let StreamOwned { conn, sock } = &mut self.inner;
        // The large read only takes new records from the socket. rustls's own read also drives the handshake, writes
        // pending records, and returns the buffered plaintext or the end of the stream for which `wants_read` is false.
        if into.len() < BUFFER_BYTES_MIN || conn.is_handshaking() || conn.wants_write() || !conn.wants_read()
        {
            return self.inner.read(into);
        }

        // The ciphertext is read into the back part of `into` and decrypted into its front part. The front is the
        // larger part, because a record that began in an earlier read may be completed now.
        let (plain, cipher) = into.split_at_mut(into.len() / 2 + RECORD_BYTES);
        let mut filled = 0;
        while filled == 0
            && let count @ 1.. = sock.read(cipher)?
        {
            self.is_drained = count < cipher.len();
            let mut cipher = &cipher[..count];
            while !cipher.is_empty() && conn.read_tls(&mut cipher)? > 0 {
                conn.process_new_packets().map_err(io::Error::other)?;
                match conn.reader().read(&mut plain[filled..]) {
                    Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                    read => filled += read?,
                }
            }
        }
        Ok(filled)
    }
}
