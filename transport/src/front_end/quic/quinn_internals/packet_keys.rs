//! Packet keys that also edit a packet's frames, which quinn-proto shows to nothing else.
//!
//! They drop trailing padding from packets as they are decrypted. quinn-proto parses each padding byte as a frame, so the
//! padding in a client's first packets and MTU probes would cost a fifth of the CPU time of its handshake.
//!
//! They add the request to retire the first [connection id](crate::front_end::quic::ids) to packets as they are encrypted.
//! quinn-proto itself retires ids only periodically, for the life of a connection.

use quinn_proto::VarInt;
use quinn_proto::coding::Codec as _;
use rustls::crypto::CipherSuiteCommon;
use rustls::crypto::aws_lc_rs::cipher_suite::TLS13_AES_128_GCM_SHA256;
use rustls::crypto::cipher::{AeadKey, Iv};
use rustls::quic::{Algorithm, HeaderProtectionKey, PacketKey, Tag};
use rustls::{Error, SupportedCipherSuite, Tls13CipherSuite};
use std::sync::LazyLock;

const PING: u8 = 0x01;
const ACK: u8 = 0x02;
const ACK_ECN: u8 = 0x03;
const RESET_STREAM: u8 = 0x04;
const STOP_SENDING: u8 = 0x05;
const CRYPTO: u8 = 0x06;
/// The type of a STREAM frame that has a length and no offset, as the first frame of a stream does.
const STREAM_WITHOUT_OFFSET: u8 = 0x0a;
const MAX_DATA: u8 = 0x10;
const MAX_STREAM_DATA: u8 = 0x11;
const MAX_STREAMS_BIDI: u8 = 0x12;
const MAX_STREAMS_UNI: u8 = 0x13;
const DATA_BLOCKED: u8 = 0x14;
const STREAM_DATA_BLOCKED: u8 = 0x15;
const NEW_CONNECTION_ID: u8 = 0x18;
const PATH_CHALLENGE: u8 = 0x1a;
const PATH_RESPONSE: u8 = 0x1b;
const HANDSHAKE_DONE: u8 = 0x1e;
const IMMEDIATE_ACK: u8 = 0x1f;
const ACK_FREQUENCY: u8 = 0xaf;

/// `TLS13_AES_128_GCM_SHA256` with QUIC packet keys that cut the padding off the packets that they decrypt, and apply
/// [`retire_first`] to those that they encrypt. Over TCP it is unchanged.
pub(crate) fn aes_128_gcm() -> SupportedCipherSuite {
    static SUITE: LazyLock<Tls13CipherSuite> = LazyLock::new(|| {
        let suite = TLS13_AES_128_GCM_SHA256.tls13().expect("a TLS 1.3 suite");
        Tls13CipherSuite {
            common: CipherSuiteCommon { ..suite.common },
            quic: suite.quic.map(|inner| &*Box::leak(Box::new(Editing(inner))) as _),
            ..*suite
        }
    });
    SupportedCipherSuite::Tls13(&SUITE)
}

/// The payload without padding, if only known frames precede it. After an unknown frame, zeros may be data.
fn unpadded(payload: &[u8]) -> &[u8] {
    let mut rest = payload;
    while rest.last() == Some(&0)
        && let Some(after) = skip_frame(rest)
    {
        rest = after;
    }

    let is_padding = rest.len() < payload.len() && rest.iter().fold(0, |bits, byte| bits | byte) == 0;
    if is_padding {
        &payload[..payload.len() - rest.len()]
    } else {
        payload
    }
}

/// Asks the client to retire the connection's first id, by raising Retire Prior To from 0 to 1 in the NEW_CONNECTION_ID
/// frames of an outgoing packet. That is valid in every such frame, since none carries id 0 (RFC 9000, section 5.1.1).
/// These frames precede a packet's datagrams and stream data, so the search can stop at the first unknown frame.
fn retire_first(mut payload: &mut [u8]) {
    while let Some(rest) = skip_frame(payload).map(<[u8]>::len) {
        let (frame, after) = payload.split_at_mut(payload.len() - rest);
        if let [NEW_CONNECTION_ID, fields @ ..] = frame {
            // Retire Prior To follows the sequence number, a varint whose top two bits give its length.
            let sequence_bytes = 1_usize << (fields[0] >> 6);
            fields[sequence_bytes] = fields[sequence_bytes].max(1);
        }
        payload = after;
    }
}

/// Returns what follows the first frame in `bytes` (RFC 9000, section 19), or `None` if that frame is incomplete or of
/// an unknown type. The known types are those used in a handshake, and all that quinn-proto writes ahead of
/// NEW_CONNECTION_ID.
fn skip_frame(bytes: &[u8]) -> Option<&[u8]> {
    let mut rest = bytes;
    // Reads `count` varints and returns the last.
    let mut varints =
        |count: u64| (0..count).try_fold(0, |_, _| Some(VarInt::decode(&mut rest).ok()?.into_inner()));

    let kind = u8::try_from(varints(1)?).ok()?;
    let data_bytes = match kind {
        PING | IMMEDIATE_ACK | HANDSHAKE_DONE => 0,
        MAX_DATA | MAX_STREAMS_BIDI | MAX_STREAMS_UNI | DATA_BLOCKED => varints(1).map(|_| 0)?,
        STOP_SENDING | MAX_STREAM_DATA | STREAM_DATA_BLOCKED => varints(2).map(|_| 0)?,
        RESET_STREAM => varints(3).map(|_| 0)?,
        ACK_FREQUENCY => varints(4).map(|_| 0)?,
        PATH_CHALLENGE | PATH_RESPONSE => 8,
        ACK | ACK_ECN => {
            let ranges = varints(3)?;
            let ecn_counts = if kind == ACK_ECN { 3 } else { 0 };
            // The first range of acknowledged packets is encoded as one varint, and each further range as two: a gap
            // and a length.
            varints(1 + 2 * ranges + ecn_counts).map(|_| 0)?
        }
        // The offset (CRYPTO) or the stream id, and then the length of the data.
        CRYPTO | STREAM_WITHOUT_OFFSET => varints(2)?,
        NEW_CONNECTION_ID => {
            varints(2)?;
            // The id's length byte, the id, and the stateless reset token.
            1 + u64::from(*rest.first()?) + 16
        }
        _ => return None,
    };
    rest.get(usize::try_from(data_bytes).ok()?..)
}

/// Wraps a QUIC cipher, or one of its packet keys, to cut the padding off received packets and to apply `retire_first`
/// to sent ones.
struct Editing<T>(T);

impl Algorithm for Editing<&'static dyn Algorithm> {
    fn packet_key(&self, key: AeadKey, iv: Iv) -> Box<dyn PacketKey> {
        Box::new(Editing(self.0.packet_key(key, iv)))
    }

    fn header_protection_key(&self, key: AeadKey) -> Box<dyn HeaderProtectionKey> {
        self.0.header_protection_key(key)
    }

    fn aead_key_len(&self) -> usize {
        self.0.aead_key_len()
    }
}

impl PacketKey for Editing<Box<dyn PacketKey>> {
    fn encrypt_in_place(&self, number: u64, header: &[u8], payload: &mut [u8]) -> Result<Tag, Error> {
        retire_first(payload);
        self.0.encrypt_in_place(number, header, payload)
    }

    fn decrypt_in_place<'a>(
        &self,
        number: u64,
        header: &[u8],
        payload: &'a mut [u8],
    ) -> Result<&'a [u8], Error> {
        self.0.decrypt_in_place(number, header, payload).map(unpadded)
    }

    fn tag_len(&self) -> usize {
        self.0.tag_len()
    }

    fn confidentiality_limit(&self) -> u64 {
        self.0.confidentiality_limit()
    }

    fn integrity_limit(&self) -> u64 {
        self.0.integrity_limit()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn padding_is_cut_and_zeros_within_frames_are_not() {
        let new_id = [&[NEW_CONNECTION_ID, 1, 0, 4][..], &[0; 20]].concat();
        let frames = [
            &[PING, IMMEDIATE_ACK][..],
            &[ACK, 9, 0, 1, 0, 0, 0],
            &[ACK_ECN, 0, 0, 0, 0, 0, 0, 0],
            &[CRYPTO, 0, 0x40, 2, 0, 0],
            &[STREAM_WITHOUT_OFFSET, 0, 1, 0],
            &new_id,
        ];
        for frames in frames.into_iter().chain([&frames.concat()[..]]) {
            assert_eq!(unpadded(&[frames, &[0; 9]].concat()), frames);
            assert!((0..=frames.len()).all(|cut| unpadded(&frames[..cut]).len() == cut));
        }
        const DATAGRAM: u8 = 0x30;
        for whole in [
            &[][..],
            &[0, 0],
            &[DATAGRAM, 0, 0],
            &[PING, DATAGRAM, 0],
            &[PING, 0, DATAGRAM, 0],
        ] {
            assert_eq!(unpadded(whole), whole);
        }
    }

    #[test]
    fn only_the_field_of_new_ids_is_changed() {
        let new_id = |fields: &[u8]| [&[NEW_CONNECTION_ID], fields, &[8], &[0; 24]].concat();
        let packet = |prior_to| {
            let (handshake_done, ack, ack_frequency) = ([0x1e], [2, 9, 0, 0, 0], [0x40, 0xaf, 0, 5, 1, 2]);
            let (challenge, max_data, datagram) = ([0x1a; 9], [0x10, 0x40, NEW_CONNECTION_ID], [0x30]);
            [
                &handshake_done[..],
                &ack,
                &ack_frequency,
                &challenge,
                &max_data,
                &new_id(&[1, prior_to]),
                &new_id(&[0x40, 0, prior_to]),
                &new_id(&[9, 7]),
                &datagram,
                &new_id(&[1, 0]),
            ]
            .concat()
        };
        let mut payload = packet(0);
        retire_first(&mut payload);
        assert_eq!(payload, packet(1));
        (0..payload.len()).for_each(|cut| retire_first(&mut packet(0)[..cut]));
    }
}
