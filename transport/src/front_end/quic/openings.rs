//! Recognises the packets with which clients open connections.
//!
//! Each of them costs as much as several packets of an open connection, and thousands arrive at once when clients
//! reconnect. In a common queue they would delay the acknowledgements of connected clients. The relay would then repeat
//! what it has sent to those, fall further behind, and finally take them for dead. So a [port](super::port) keeps these
//! packets in a queue of their own. That is no defence against a flood, whose sender can shape its packets at will.

use drover_wire::quic::varint;

/// The bits of a packet's first byte that give the form of its header and the type of a long one (RFC 9000, section 17.2).
const FORM_AND_TYPE: u8 = 0xb0;
/// The values of those bits in an Initial packet and in a Handshake packet.
const INITIAL: u8 = 0x80;
const HANDSHAKE: u8 = 0xa0;
/// A long header begins with its first byte and a version of four bytes.
const IDS_AT: usize = 5;

/// Whether a UDP datagram is an *opening*: an Initial packet that no Handshake packet follows.
///
/// A client's second flight also begins with an Initial packet, but goes on with the Handshake packet that completes
/// TLS. It must keep its place among the other packets, because quinn-proto discards application data that overtakes it.
#[inline]
pub(super) fn is_opening(datagram: &[u8]) -> bool {
    if !begins_with(datagram, INITIAL) {
        return false;
    }
    after_initial(datagram).is_none_or(|rest| !begins_with(rest, HANDSHAKE))
}

fn begins_with(packets: &[u8], form_and_type: u8) -> bool {
    packets
        .first()
        .is_some_and(|first| first & FORM_AND_TYPE == form_and_type)
}

/// What follows the Initial packet at the start of `datagram`. `None` if that packet is cut short.
fn after_initial(datagram: &[u8]) -> Option<&[u8]> {
    let ids = datagram.get(IDS_AT..)?;
    let source_id = skip_id(ids)?;
    let token = skip_id(source_id)?;
    let payload = skip_field(token)?;
    skip_field(payload)
}

/// Skips a connection id and its length, which is one byte.
fn skip_id(bytes: &[u8]) -> Option<&[u8]> {
    let (length, rest) = bytes.split_first()?;
    rest.get(usize::from(*length)..)
}

/// Skips a field and its length, which is a variable-length integer.
fn skip_field(bytes: &[u8]) -> Option<&[u8]> {
    let (length, length_bytes) = varint(bytes)?;
    bytes[length_bytes..].get(usize::try_from(length).ok()?..)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An Initial packet with ids of 8 and 0 bytes, a token of 3 bytes and a payload of 256.
    fn initial() -> Vec<u8> {
        let header = [0xc3, 0, 0, 0, 1];
        let ids = [8, 1, 2, 3, 4, 5, 6, 7, 8, 0];
        let token = [3, 0xe0, 0xe0, 0xe0];
        [&header[..], &ids, &token, &[0x41, 0x00], &[0xe0; 256]].concat()
    }

    #[test]
    fn an_initial_packet_is_an_opening_unless_a_handshake_packet_follows() {
        let handshake = [0xe1, 0, 0, 0, 1];
        let early_data = [0xd1, 0, 0, 0, 1];
        let followed_by = |rest: &[u8]| [&initial(), rest].concat();

        assert!(is_opening(&initial()));
        assert!(is_opening(&followed_by(&[0; 900])));
        assert!(is_opening(&followed_by(&initial())));
        assert!(is_opening(&followed_by(&early_data)));
        assert!(!is_opening(&followed_by(&handshake)));

        assert!(!is_opening(&handshake));
        assert!(!is_opening(&[0x41; 40]));
        assert!(!is_opening(&[]));
    }

    #[test]
    fn a_truncated_initial_packet_waits_with_the_openings() {
        let packet = initial();
        assert!((1..packet.len()).all(|cut| is_opening(&packet[..cut])));
    }
}
