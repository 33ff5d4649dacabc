//! The envelope, `[v, enc, group, epoch, seq, ts, hash, ct]`, and its content address (docs/protocol/frames.md).

use minicbor::encode::Write;

use crate::cbor::{Appender, HeadBuf, Reader, Writer, head_len};
use crate::id::{GroupId, Hash};
use crate::weald::error::Code;
use crate::weald::frame::DecodeError;

/// The largest ciphertext: 1 MiB.
pub const CT_BYTES_MAX: usize = 1_048_576;
/// The only envelope version, regardless of the session's protocol version.
pub const ENVELOPE_VERSION: u8 = 1;

/// The number of fields in an envelope.
const FIELDS: usize = 8;

/// One envelope; `ct` borrows from the message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Envelope<'a> {
    /// The envelope version. Decoding does not check it; the relay requires 1 when it accepts an envelope.
    pub v: u8,
    /// How `ct` is encrypted: 0 for plaintext, 1 for MLS.
    pub enc: u8,
    /// The group that the envelope belongs to.
    pub group: GroupId,
    /// The MLS epoch; any value is valid.
    pub epoch: u64,
    /// The sequence number that the relay assigns. A client's value is ignored.
    pub seq: u64,
    /// When the relay received the envelope, in milliseconds. A client's value is ignored.
    pub ts_ms: u64,
    /// The content address that the sender claims; compare with [`Self::content_hash`].
    pub hash: Hash,
    /// The ciphertext. Decoding does not check its length; the relay does when it accepts an envelope.
    pub ct: &'a [u8],
}

impl<'a> Envelope<'a> {
    /// Decodes a whole envelope.
    ///
    /// # Errors
    /// `reject/noncanonical_cbor`, or `reject/malformed_header` for an `enc` other than 0 and 1.
    // Returned through memory, the fields would be read back in other widths than they were written, which stalls the CPU.
    #[inline(always)]
    pub fn decode(bytes: &'a [u8]) -> Result<Self, DecodeError> {
        let mut r = Reader::new(bytes);
        r.array_of(FIELDS)?;
        let v = r.u8()?;
        let enc = r.u8()?;
        if enc > 1 {
            return Err(Code::MalformedHeader.into());
        }

        let envelope = Self {
            v,
            enc,
            group: GroupId(*r.fixed()?),
            epoch: r.uint()?,
            seq: r.uint()?,
            ts_ms: r.uint()?,
            hash: Hash(*r.fixed()?),
            ct: r.bytes()?,
        };
        r.finish()?;
        Ok(envelope)
    }

    /// The content address of these fields; `seq`, `ts_ms` and `hash` are not covered.
    pub fn content_hash(&self) -> Hash {
        let mut heads = HeadBuf::new();
        self.write_hashed_heads(&mut heads);
        Hash::of(&[&heads, self.ct])
    }

    /// Writes the first part of the input of [`Self::content_hash`]: `v`, `enc`, `group` and `epoch` in CBOR, and the
    /// CBOR head of `ct`. The bytes of `ct` are the rest of the input.
    #[inline]
    pub(super) fn write_hashed_heads(&self, out: impl Write<Error = std::convert::Infallible>) {
        Writer::new(out)
            .uint(self.v)
            .uint(self.enc)
            .bytes(self.group)
            .uint(self.epoch)
            .bytes_head(self.ct.len());
    }

    /// Bytes of the whole encoding.
    #[inline]
    pub fn encoded_len(&self) -> usize {
        let integers = [
            u64::from(self.v),
            u64::from(self.enc),
            self.epoch,
            self.seq,
            self.ts_ms,
        ];
        let group_and_hash = 2 * (head_len(32) + 32);
        head_len(FIELDS as u64)
            + integers.into_iter().map(head_len).sum::<usize>()
            + group_and_hash
            + head_len(self.ct.len() as u64)
            + self.ct.len()
    }

    /// The encoding up to and including the head of `ct`, on the stack.
    pub fn head(&self) -> HeadBuf {
        let mut heads = HeadBuf::new();
        self.write_head(&mut heads);
        heads
    }

    /// Appends the encoding up to and including the head of `ct`; `ct` itself follows unchanged.
    #[inline]
    pub fn encode_head(&self, out: &mut Vec<u8>) {
        self.write_head(Appender(out));
    }

    /// Appends the whole encoding.
    #[inline]
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.reserve(self.encoded_len());
        self.encode_head(out);
        out.extend_from_slice(self.ct);
    }

    #[inline]
    fn write_head(&self, out: impl Write<Error = std::convert::Infallible>) {
        Writer::new(out)
            .array(FIELDS)
            .uint(self.v)
            .uint(self.enc)
            .bytes(self.group)
            .uint(self.epoch)
            .uint(self.seq)
            .uint(self.ts_ms)
            .bytes(self.hash)
            .bytes_head(self.ct.len());
    }
}
