//! One Noise session over TCP. Both directions are buffered, so every method can be cancelled without losing data.

use super::{Error, RelayAddress};
use bytes::{Bytes, BytesMut};
use drover_wire::trueseal::assigned::{UNSUPPORTED, UNSUPPORTED_BYTES_MAX, parse_unsupported};
use drover_wire::trueseal::noise::{Channel, Handshake, LENGTH_BYTES, Role, whole_record};
use drover_wire::trueseal::{Port, Request, Variant};
use std::io;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

/// The time limit for connecting and for the Noise handshake. It equals the relay's default deadline for the handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// A bound on the size of the relay's Noise handshake message. The message is shorter than this, so the first byte of its
/// length prefix is zero. A reply that starts with another byte is no handshake message.
const RECORD_BYTES_MAX: usize = 256;

pub(super) struct NoiseConnection {
    pub(super) variant: Variant,
    stream: TcpStream,
    channel: Channel,
    input: BytesMut,
    output: Vec<u8>,
}

impl NoiseConnection {
    /// Connects with the `TSP` variant of the protocol. Falls back to the `TSEAL` variant if the relay is an older
    /// release of Drover that supports only that one.
    pub(super) async fn connect(relay: &RelayAddress, port: Port, role: Role<'_>) -> Result<Self, Error> {
        match Self::connect_as(Variant::Tsp, relay, port, role).await {
            // A release of Drover that has only `TSEAL` refuses the `TSP` prefix with a reply that lists version 1 as
            // supported, although that is the version that was asked for.
            Err(Error::Unsupported { min: 1, max: 1 }) => {
                Self::connect_as(Variant::Tseal, relay, port, role).await
            }
            connected => connected,
        }
    }

    pub(super) async fn connect_as(
        variant: Variant,
        relay: &RelayAddress,
        port: Port,
        role: Role<'_>,
    ) -> Result<Self, Error> {
        let connected = tokio::time::timeout(CONNECT_TIMEOUT, Self::handshake(variant, relay, port, role));
        connected.await.map_err(io::Error::from)?
    }

    async fn handshake(
        variant: Variant,
        relay: &RelayAddress,
        port: Port,
        role: Role<'_>,
    ) -> Result<Self, Error> {
        let mut input = BytesMut::new();
        let mut output = Vec::new();
        // This fails only if the key in the address is a low-order point, which no relay can have.
        let mut handshake = Handshake::new(role, variant, &mut output).map_err(|_| Error::WrongRelay)?;

        let (host, port) = relay.socket(port);
        let mut stream = crate::net::dial::tcp(host, port).await?;
        // The prefix names the variant, and the relay accepts it with a fixed reply, which may be empty. The closure
        // only finds the reply's end: `read_until` itself recognises a refusal or garbage by its first byte.
        stream.write_all(variant.prefix()).await?;
        let reply = variant.prefix_reply();
        read_until(&mut stream, &mut input, |input| {
            input.starts_with(reply).then_some(reply.len())
        })
        .await?;

        stream.write_all(&std::mem::take(&mut output)).await?;
        let record = read_until(&mut stream, &mut input, whole_record).await?;
        let Ok(Some(channel)) = handshake.advance(&record, &mut output) else {
            return Err(Error::Protocol);
        };
        // The relay's key is checked before the last message is sent, which reveals the device's key.
        if handshake.peer() != Some(relay.key) {
            return Err(Error::WrongRelay);
        }

        let mut connection = Self {
            variant,
            stream,
            channel,
            input,
            output,
        };
        connection.flush().await?;
        Ok(connection)
    }

    /// Encrypts a request into the output buffer. The next [`NoiseConnection::flush`] or [`NoiseConnection::wait`]
    /// sends it.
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
        // Buffered input is a partial record, so more data is on its way and a large buffer is reserved. An idle
        // session keeps a small one.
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

/// Reads until `complete` finds a handshake reply at the start of `input`, and removes and returns that reply. If the
/// relay sends its "unsupported version" line instead, the result is [`Error::Unsupported`].
async fn read_until(
    stream: &mut TcpStream,
    input: &mut BytesMut,
    complete: impl Fn(&[u8]) -> Option<usize>,
) -> Result<BytesMut, Error> {
    let mut ended = false;
    loop {
        if input.first() == UNSUPPORTED.first() {
            if ended || input.contains(&b'\n') || input.len() >= UNSUPPORTED_BYTES_MAX {
                // A reply without a final line feed may have been cut short, so its versions are not trusted. The
                // exception is the exact reply of earlier releases of Drover, which has no line feed.
                let is_whole = input.ends_with(b"\n") || *input == UNSUPPORTED.trim_ascii_end();
                return match parse_unsupported(input) {
                    Some((min, max)) if is_whole => Err(Error::Unsupported { min, max }),
                    _ => Err(Error::Protocol),
                };
            }
        } else if let Some(size) = complete(input) {
            return Ok(input.split_to(size));
        } else if input.first().is_some_and(|first| *first != 0) || input.len() > RECORD_BYTES_MAX {
            // A handshake message is shorter than 256 bytes, so the high byte of its length prefix is zero.
            return Err(Error::Protocol);
        } else if ended {
            return Err(closed());
        }
        ended = stream.read_buf(input).await? == 0;
    }
}

fn closed() -> Error {
    io::Error::new(io::ErrorKind::UnexpectedEof, "closed by the relay").into()
}
