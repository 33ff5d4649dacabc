//! Drops the padding of MTU probes as they are decrypted. quinn-proto parses each padding byte as a frame, and a client's
//! probes would cost a fifth of the CPU time of its handshake.

use rustls::crypto::CipherSuiteCommon;
use rustls::crypto::aws_lc_rs::cipher_suite::TLS13_AES_128_GCM_SHA256;
use rustls::crypto::cipher::{AeadKey, Iv};
use rustls::quic::{Algorithm, HeaderProtectionKey, PacketKey, Tag};
use rustls::{Error, SupportedCipherSuite, Tls13CipherSuite};
use std::sync::LazyLock;

const PING: u8 = 0x01;
const IMMEDIATE_ACK: u8 = 0x1f;

/// `TLS13_AES_128_GCM_SHA256` with that behaviour. Over TCP it is unchanged.
pub(crate) fn aes_128_gcm() -> SupportedCipherSuite {
    static SUITE: LazyLock<Tls13CipherSuite> = LazyLock::new(|| {
        let suite = TLS13_AES_128_GCM_SHA256.tls13().expect("a TLS 1.3 suite");
        Tls13CipherSuite {
            common: CipherSuiteCommon { ..suite.common },
            quic: suite
                .quic
                .map(|inner| &*Box::leak(Box::new(Unpadded(inner))) as _),
            ..*suite
        }
    });
    SupportedCipherSuite::Tls13(&SUITE)
}

/// Only frames without fields are recognised: after any other, zeros may be data.
fn unpadded(payload: &[u8]) -> &[u8] {
    let frames = payload
        .iter()
        .take_while(|byte| matches!(**byte, PING | IMMEDIATE_ACK))
        .count();
    let is_probe = frames > 0 && payload[frames..].iter().fold(0, |bits, byte| bits | byte) == 0;
    if is_probe { &payload[..frames] } else { payload }
}

struct Unpadded<T>(T);

impl Algorithm for Unpadded<&'static dyn Algorithm> {
    fn packet_key(&self, key: AeadKey, iv: Iv) -> Box<dyn PacketKey> {
        Box::new(Unpadded(self.0.packet_key(key, iv)))
    }

    fn header_protection_key(&self, key: AeadKey) -> Box<dyn HeaderProtectionKey> {
        self.0.header_protection_key(key)
    }

    fn aead_key_len(&self) -> usize {
        self.0.aead_key_len()
    }
}

impl PacketKey for Unpadded<Box<dyn PacketKey>> {
    fn encrypt_in_place(&self, number: u64, header: &[u8], payload: &mut [u8]) -> Result<Tag, Error> {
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
    fn only_probes_are_cut() {
        assert_eq!(unpadded(&[PING, 0, 0]), [PING]);
        assert_eq!(unpadded(&[PING, IMMEDIATE_ACK, 0]), [PING, IMMEDIATE_ACK]);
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
}
