//! What a link carries. A record is a tag byte, the length of its body as a big-endian `u32`, and the body: its fields in
//! order, numbers big-endian, a byte string last and without a length. A datagram is the index of a stream as a `u64`, and
//! one record of that stream.
//!
//! An RPC is a request to another node that gets one reply. A forwarded connection runs between the *accepting node*,
//! which has the client's socket, and the *owner*, which serves the client's realm.
//!
//! [`ALPN`] names this encoding. A release that changes it adds a name, and keeps speaking the previous one.

use crate::front_end::forwarder::Client;
use crate::front_end::framing::Failure;
use drover_engine::core::streams::{StreamNumber, TrafficClass};
use drover_engine::core::{CloseHow, CloseReason, Destination, Protocol};
use drover_storage::cluster::{NodeId, Slot};
use drover_wire::quic::Features;

/// The application protocol of the TLS handshake.
pub(super) const ALPN: &[u8] = b"drover-link/1";
/// The size of a record's header: one byte of tag and four of length.
pub(super) const HEAD_BYTES: usize = 5;
/// The longest body of a record. It leaves room for the largest request between nodes (`CALL_BYTES_MAX`), and for the
/// largest client message that any protocol can be set to allow.
const BODY_BYTES_MAX: usize = 64 << 20;

/// The bytes are not a record.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Malformed;

/// The shard or node that a forwarded connection or a request between nodes is addressed to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Target {
    /// The version of the sender's cluster map.
    pub(super) version: u64,
    /// If set, the receiver declines unless it already serves this slot.
    pub(super) slot: Option<Slot>,
    pub(super) shard_key: u64,
}

impl Target {
    pub(super) fn new(to: Destination, version: u64) -> Self {
        let (slot, shard_key) = match to {
            Destination::Owner { slot, shard_key } => (Some(slot), shard_key),
            Destination::Node(_) => (None, 0),
        };
        Self {
            version,
            slot,
            shard_key,
        }
    }
}

/// One or more whole messages with their WebSocket heads, as an outbox holds them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Frames<'a>(pub(super) &'a [u8]);

/// A value that can be part of a record's body. `put` appends it, and `get` takes it off the front of the input.
trait Field<'a>: Sized {
    fn put(&self, out: &mut Vec<u8>);
    fn get(input: &mut &'a [u8]) -> Option<Self>;
}

impl<const N: usize> Field<'_> for [u8; N] {
    fn put(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(self);
    }

    fn get(input: &mut &[u8]) -> Option<Self> {
        input.split_off(..N)?.try_into().ok()
    }
}

impl<'a> Field<'a> for &'a [u8] {
    fn put(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(self);
    }

    fn get(input: &mut &'a [u8]) -> Option<Self> {
        Some(std::mem::take(input))
    }
}

impl<'a> Field<'a> for Frames<'a> {
    fn put(&self, out: &mut Vec<u8>) {
        self.0.put(out);
    }

    fn get(input: &mut &'a [u8]) -> Option<Self> {
        // The WebSocket frames take up the rest of the body. Their headers are checked but not removed. The check
        // ensures that each length is valid, because an outbox later splits the frames by those lengths.
        let all = *input;
        loop {
            let length = match <[u8; 2]>::get(input)? {
                [_, short @ 0..126] => short.into(),
                [_, 126] => u16::get(input)?.into(),
                [_, 127] => usize::try_from(u64::get(input)?).ok()?,
                _ => return None,
            };
            input.split_off(..length)?;
            if input.is_empty() {
                return Some(Self(all));
            }
        }
    }
}

/// Implements [`Field`] for a type by converting it to and from another type that implements it.
macro_rules! fields {
    ($($type:ty as $wire:ty: $put:expr, $get:expr;)+) => {$(
        impl Field<'_> for $type {
            fn put(&self, out: &mut Vec<u8>) {
                let put: fn($type) -> $wire = $put;
                put(*self).put(out);
            }

            fn get(input: &mut &[u8]) -> Option<Self> {
                let get: fn($wire) -> Option<Self> = $get;
                get(Field::get(input)?)
            }
        }
    )+};
}

fields! {
    u8 as [u8; 1]: |n| [n], |[n]| Some(n);
    u16 as [u8; 2]: u16::to_be_bytes, |bytes| Some(u16::from_be_bytes(bytes));
    u32 as [u8; 4]: u32::to_be_bytes, |bytes| Some(u32::from_be_bytes(bytes));
    u64 as [u8; 8]: u64::to_be_bytes, |bytes| Some(u64::from_be_bytes(bytes));
    NodeId as u64: |id| id.0, |id| Some(NodeId(id));
    Protocol as u8: |protocol| protocol.0, |number| Some(Protocol(number));
    StreamNumber as u32: |stream| stream.0, |number| Some(StreamNumber(number));
    Slot as u16: |slot| slot.index() as u16, |index| Slot::new(index.into());
    Features as u8: Features::bits, |bits| Some(Features::from_bits(bits.into())).filter(|known| known.bits() == bits);
}

/// Implements [`Field`] for a type with few values, as one byte.
macro_rules! choices {
    ($($type:ty { $($number:literal $value:tt $(::$variant:ident)?),+ })+) => {$(
        impl Field<'_> for $type {
            fn put(&self, out: &mut Vec<u8>) {
                out.push(match self { $($value $(::$variant)? => $number),+ });
            }

            fn get(input: &mut &[u8]) -> Option<Self> {
                match u8::get(input)? { $($number => Some($value $(::$variant)?),)+ _ => None }
            }
        }
    )+};
}

choices! {
    bool { 0 false, 1 true }
    Failure { 0 Self::Oversize, 1 Self::Protocol }
    TrafficClass { 0 Self::Live, 1 Self::Replay, 2 Self::Essential }
    CloseHow { 0 Self::Flush, 1 Self::Restart, 2 Self::Evict }
    CloseReason {
        0 Self::Client, 1 Self::HandshakeDeadline, 2 Self::IdleDeadline, 3 Self::Evicted, 4 Self::Protocol,
        5 Self::SlowReader, 6 Self::Shutdown
    }
}

impl<'a, T: Field<'a>> Field<'a> for Option<T> {
    fn put(&self, out: &mut Vec<u8>) {
        self.is_some().put(out);
        if let Some(value) = self {
            value.put(out);
        }
    }

    fn get(input: &mut &'a [u8]) -> Option<Self> {
        let is_present = bool::get(input)?;
        if is_present {
            T::get(input).map(Some)
        } else {
            Some(None)
        }
    }
}

/// Implements [`Field`] for a struct, which is encoded as its fields in the order in which the macro is given them.
macro_rules! structs {
    ($($type:ty { $($field:ident),+ })+) => {$(
        impl Field<'_> for $type {
            fn put(&self, out: &mut Vec<u8>) {
                $(self.$field.put(out);)+
            }

            fn get(input: &mut &[u8]) -> Option<Self> {
                Some(Self { $($field: Field::get(input)?),+ })
            }
        }
    )+};
}

structs! {
    Target { version, slot, shard_key }
    Client { is_channel, has_variable_limit, features }
}

/// Defines [`Record`] with its encoder and decoder, from each variant's tag and fields.
macro_rules! records {
    ($($(#[$doc:meta])* $tag:literal $name:ident $({ $($field:ident: $type:ty),+ })?,)+) => {
        /// One unit on a stream of a link.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub(super) enum Record<'a> {
            $($(#[$doc])* $name $({ $($field: $type),+ })?,)+
        }

        impl<'a> Record<'a> {
            /// Appends the tag, a placeholder for the length, and the body.
            fn put_unmeasured(&self, out: &mut Vec<u8>) {
                match self {
                    $(Self::$name $({ $($field),+ })? => {
                        out.extend_from_slice(&[$tag, 0, 0, 0, 0]);
                        $($($field.put(out);)+)?
                    })+
                }
            }

            fn get_body(tag: u8, input: &mut &'a [u8]) -> Option<Self> {
                match tag {
                    $($tag => Some(Self::$name $({ $($field: Field::get(input)?),+ })?),)+
                    _ => None,
                }
            }
        }
    };
}

records! {
    // Records that begin a QUIC stream or carry a request to another node, and the answers to them.
    /// Begins the link's first stream, which then carries RPCs between shards. `version` is that of the dialler's map.
    1 Hello { from: NodeId, to: NodeId, version: u64 },
    /// Begins a forwarded connection. `window` is the initial flow-control limit on the bytes that the owner may send
    /// to the client, until a [`Record::Window`] changes it.
    2 Open { target: Target, protocol: Protocol, client: Client, is_paused: bool, window: u64, session: &'a [u8] },
    /// A request for the handler that was set with `Link::serve`. It has a stream of its own and so needs no id: the
    /// [`Record::Reply`] carries the id 0.
    3 Request { target: Target, body: &'a [u8] },
    4 Accepted,
    /// Refuses the `Rpc` with this `id`, or, if `id` is 0, the `Open` or `Request` that began the stream. Nothing was
    /// acted on, so it may be sent again. `version` is that of the refusing node's cluster map.
    5 Declined { id: u64, version: u64 },
    6 Rpc { id: u64, target: Target, protocol: Protocol, body: &'a [u8] },
    7 Reply { id: u64, body: &'a [u8] },

    // `Window` and `Failed` belong to a forwarded connection, and both the accepting node and the owner send them.
    /// Flow control: the receiver of this record may begin another message as long as it has sent fewer than `limit`
    /// bytes in total. A later limit can be lower than an earlier one.
    16 Window { limit: u64 },
    /// From the accepting node, this reports that the client broke its framing. From the realm's owner, it tells the
    /// accepting node to close the client in the way that the client's framing prescribes for `failure`.
    17 Failed { failure: Failure },

    // Records that the accepting node sends to the owner. `Message`, `Ping` and `Text` count against the flow-control
    // window with their whole length.
    32 Message { payload: &'a [u8] },
    33 Ping { payload: &'a [u8] },
    34 Text,
    35 Datagram { payload: &'a [u8] },
    36 Activity,
    37 Left,
    /// The client's socket has taken this many bytes of [`Record::Send`] in total.
    38 Written { bytes: u64 },
    /// This many more bytes of an extra outbound stream have left the accepting node's queue, so the owner may send
    /// more on it.
    39 StreamTook { stream: StreamNumber, bytes: u64 },

    // Records that the owner sends to the accepting node, which carries them out on the client's connection. The frames
    // of `Send` count against the flow-control window.
    48 Send { frames: Frames<'a> },
    49 Media { frames: Frames<'a> },
    50 SendDatagram { frames: Frames<'a> },
    51 SendPing,
    52 Authenticated,
    53 MessageLimit { bytes: u32 },
    54 WatchWritten,
    55 OpenStream { stream: StreamNumber, name: [u8; 32], frames: Frames<'a> },
    56 SendOn { stream: StreamNumber, class: TrafficClass, frames: Frames<'a> },
    57 RestartStream { stream: StreamNumber, frames: Frames<'a> },
    58 Close { how: CloseHow, reason: CloseReason, code: Option<u16> },
}

/// A marker that changes the meaning of the next [`Record::Activity`]. That record normally reports a pong. After the
/// marker, it reports that the client has sent part of a message or has read waiting output.
///
/// The marker is encoded as a `StreamTook` of no stream and no bytes, so that releases that do not know it ignore it.
pub(super) const NO_PONG: Record<'static> = Record::StreamTook {
    stream: StreamNumber(u32::MAX),
    bytes: 0,
};

/// The length of the record that `bytes` begin with. `None` while it is incomplete.
pub(super) fn length(bytes: &[u8]) -> Result<Option<usize>, Malformed> {
    let Some(&[_, a, b, c, d]) = bytes.first_chunk() else {
        return Ok(None);
    };
    let body_bytes = u32::from_be_bytes([a, b, c, d]) as usize;
    if body_bytes > BODY_BYTES_MAX {
        return Err(Malformed);
    }

    let length = HEAD_BYTES + body_bytes;
    Ok((length <= bytes.len()).then_some(length))
}

impl<'a> Record<'a> {
    /// Appends the record. Returns its length.
    pub(super) fn put(&self, out: &mut Vec<u8>) -> usize {
        let start = out.len();
        self.put_unmeasured(out);
        let body = (out.len() - start - HEAD_BYTES) as u32;
        out[start + 1..start + HEAD_BYTES].copy_from_slice(&body.to_be_bytes());
        out.len() - start
    }

    pub(super) fn encode(&self) -> bytes::Bytes {
        let mut out = Vec::new();
        self.put(&mut out);
        out.into()
    }

    /// Takes one whole record off the front of `input`.
    pub(super) fn take(input: &mut &'a [u8]) -> Result<Self, Malformed> {
        let length = length(input)?.ok_or(Malformed)?;
        let record = input.split_off(..length).ok_or(Malformed)?;
        let mut body = &record[HEAD_BYTES..];
        match Self::get_body(record[0], &mut body) {
            Some(decoded) if body.is_empty() => Ok(decoded),
            _ => Err(Malformed),
        }
    }

    /// The record that `bytes` begin with.
    pub(super) fn decode(mut bytes: &'a [u8]) -> Result<Self, Malformed> {
        Self::take(&mut bytes)
    }
}

/// Checks of the record decoder, and sample inputs, for the fuzz target.
#[cfg(any(test, feature = "simulation"))]
pub mod fuzzing {
    use super::*;
    use crate::front_end::framing::{messages, payload};

    /// Decodes records until one fails, and returns how many there were.
    ///
    /// # Panics
    /// If a record does not encode to the same bytes, or if its `frames` cannot be split into WebSocket messages by the
    /// lengths in their headers.
    pub fn check(mut input: &[u8]) -> usize {
        let mut count = 0;
        while let (before, Ok(record)) = (input, Record::take(&mut input)) {
            assert_eq!(record.encode(), before[..before.len() - input.len()]);
            if let Record::Send { frames } | Record::Media { frames } | Record::SendOn { frames, .. } = record
            {
                let heads = messages(frames.0).map(|message| message.len() - payload(message).len());
                assert!(heads.max().is_some_and(|head| head <= 10));
            }
            count += 1;
        }
        count
    }

    /// One valid record of each kind, with `body` where it has a byte string.
    pub fn samples(body: &[u8]) -> Vec<Vec<u8>> {
        let mut framed = Vec::new();
        drover_wire::ws::binary_head(body.len(), &mut framed);
        framed.extend_from_slice(body);
        let frames = Frames(&framed);
        let stream = StreamNumber(7);
        let protocol = Protocol(1);
        let id = 1;
        let version = 2;
        let target = Target {
            version,
            slot: Slot::new(3),
            shard_key: 4,
        };
        let client = Client {
            is_channel: true,
            has_variable_limit: false,
            features: Features::ALL,
        };
        #[rustfmt::skip]
        let records = [
            Record::Hello { from: NodeId(5), to: NodeId(6), version },
            Record::Open { target, protocol, client, is_paused: true, window: 8, session: body },
            Record::Request { target, body },
            Record::Accepted,
            Record::Declined { id, version },
            Record::Rpc { id, target, protocol, body },
            Record::Reply { id, body },
            Record::Window { limit: 9 },
            Record::Failed { failure: Failure::Protocol },
            Record::Message { payload: body },
            Record::Ping { payload: body },
            Record::Text,
            Record::Datagram { payload: body },
            Record::Activity,
            Record::Left,
            Record::Written { bytes: 10 },
            Record::StreamTook { stream, bytes: 11 },
            Record::Send { frames },
            Record::Media { frames },
            Record::SendDatagram { frames },
            Record::SendPing,
            Record::Authenticated,
            Record::MessageLimit { bytes: 12 },
            Record::WatchWritten,
            Record::OpenStream { stream, name: [13; 32], frames },
            Record::SendOn { stream, class: TrafficClass::Essential, frames },
            Record::RestartStream { stream, frames },
            Record::Close { how: CloseHow::Restart, reason: CloseReason::Shutdown, code: Some(1012) },
        ];
        records.iter().map(|record| record.encode().into()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Consecutive releases share the encoding. If this fails, it needs a new [`ALPN`].
    #[test]
    fn the_encoding_is_that_of_version_1() {
        let samples = fuzzing::samples(b"ab");
        assert_eq!(fuzzing::check(&samples.concat()), samples.len());
        assert_eq!(samples[17], [48, 0, 0, 0, 4, 0x82, 2, b'a', b'b']);
        assert_eq!(samples[27], [58, 0, 0, 0, 5, 1, 6, 1, 3, 244]);
        assert_eq!(
            &blake3::hash(&samples.concat()).to_hex()[..16],
            "b52444b9f29f6348"
        );
    }

    #[test]
    fn excess_and_truncation_are_malformed() {
        assert_eq!(length(&[48, 4, 0, 0, 1]), Err(Malformed));
        assert_eq!(length(&[48, 0, 0, 0, 1]), Ok(None));
        for bytes in [
            &[4, 0, 0, 0, 1, 0][..],
            &[0, 0, 0, 0, 0],
            &[48, 0, 0, 0, 0],
            &[48, 0, 0, 0, 3, 0x82, 2, 0],
            &[17, 0, 0, 0, 1, 2],
        ] {
            assert_eq!(Record::decode(bytes), Err(Malformed), "{bytes:?}");
        }
    }
}
