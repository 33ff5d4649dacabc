//! One Noise session over TCP. Both directions are buffered, so every method can be cancelled without losing data.

use super::{Error, RelayAddress};
use bytes::{Bytes, BytesMut};
use drover_wire::trueseal::assigned::{UNSUPPORTED, UNSUPPORTED_BYTES_MAX, parse_unsupported};
use drover_wire::trueseal::noise::{Channel, Handshake, LENGTH_BYTES, Role, whole_record};
use drover_wire::trueseal::{Dialect, Port, Request};
use std::io;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

/// The relay's default handshake deadline.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) struct Link {
    stream: TcpStream,
    channel: Channel,
    input: BytesMut,
    output: Vec<u8>,
}

impl Link {
    pub(super) async fn connect(relay: &RelayAddress, port: Port, role: Role<'_>) -> Result<Self, Error> {
        let connected = tokio::time::timeout(CONNECT_TIMEOUT, Self::handshake(relay, port, role));
        connected.await.map_err(io::Error::from)?
    }

    async fn handshake(relay: &RelayAddress, port: Port, role: Role<'_>) -> Result<Self, Error> {
        let (mut input, mut output) = (BytesMut::new(), Vec::new());
        let mut handshake =
            Handshake::start(role, Dialect::Versioned, &mut output).map_err(|_| Error::WrongRelay)?;
        let (host, port) = relay.socket(port);
        let mut stream = crate::dial::tcp(host, port).await?;
        stream.write_all(&std::mem::take(&mut output)).await?;
        let record = loop {
            let ended = stream.read_buf(&mut input).await? == 0;
            if input.first() == UNSUPPORTED.first() && (ended || input.len() >= UNSUPPORTED_BYTES_MAX) {
                let (min, max) = parse_unsupported(&input).ok_or(Error::Protocol)?;
                return Err(Error::Unsupported { min, max });
            }
            match whole_record(&input) {
                Some(size) => break input.split_to(size),
                None if ended => return Err(closed()),
                None => {}
            }
        };
        let Ok(Some(channel)) = handshake.advance(&record, &mut output) else {
            return Err(Error::Protocol);
        };
        // Checked before the last message, which reveals the device's key.
        if handshake.peer() != Some(relay.key) {
            return Err(Error::WrongRelay);
        }
        let mut link = Self {
            stream,
            channel,
            input,
            output,
        };
        link.flush().await?;
        Ok(link)
    }

    /// Buffers a frame for [`Link::flush`] or [`Link::wait`].
    pub(super) fn queue(&mut self, request: Request<'_>) {
        self.channel.seal(&mut self.output, |out| request.encode(out));
    }

    pub(super) async fn flush(&mut self) -> Result<(), Error> {
        while !self.output.is_empty() {
            let written = self.stream.write(&self.output).await?;
            self.output.drain(..written);
        }
        Ok(())
    }

    /// The next frame, if it has been received.
    pub(super) fn frame(&mut self) -> Result<Option<Bytes>, Error> {
        let Some(size) = whole_record(&self.input) else {
            return Ok(None);
        };
        let mut record = self.input.split_to(size);
        let length = self.channel.open(&mut record).map_err(|_| Error::Protocol)?.len();
        Ok(Some(record.freeze().slice(LENGTH_BYTES..LENGTH_BYTES + length)))
    }

    /// Waits until some bytes were written or read.
    pub(super) async fn wait(&mut self) -> Result<(), Error> {
        // A partial record means that data is streaming in; an idle session keeps a small buffer.
        self.input
            .reserve(if self.input.is_empty() { 2048 } else { 128 * 1024 });
        let (mut reader, mut writer) = self.stream.split();
        tokio::select! {
            biased;
            written = writer.write(&self.output), if !self.output.is_empty() => drop(self.output.drain(..written?)),
            read = reader.read_buf(&mut self.input) => if read? == 0 {
                return Err(closed());
            },
        }
        Ok(())
    }
}

fn closed() -> Error {
    io::Error::new(io::ErrorKind::UnexpectedEof, "closed by the relay").into()
}
