//! Whole sessions against rustls's own client, in memory.

use super::*;
use crate::config::TlsSource;
use crate::front_end::tls::{Certificates, Step, TlsSession};
use rustls::crypto::{CryptoProvider, aws_lc_rs as provider};
use rustls::{ClientConfig, ClientConnection, HandshakeKind, RootCertStore, ServerConfig};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject as _;
use std::assert_matches;
use std::io::{Read as _, Write as _};
use std::sync::Arc;

const SUITES: [&rustls::SupportedCipherSuite; 3] = [
    &provider::cipher_suite::TLS13_AES_128_GCM_SHA256,
    &provider::cipher_suite::TLS13_AES_256_GCM_SHA384,
    &provider::cipher_suite::TLS13_CHACHA20_POLY1305_SHA256,
];

fn configs(suite: usize) -> (Arc<ServerConfig>, ClientConfig) {
    let dir = tempfile::tempdir().unwrap();
    let source = TlsSource::Dev {
        dir: dir.path().into(),
    };
    let certificates = Certificates::open(&source, "relay.example").unwrap().unwrap();
    let mut roots = RootCertStore::empty();
    let certificate = CertificateDer::from_pem_file(dir.path().join("dev-cert.pem"));
    roots.add(certificate.unwrap()).unwrap();
    let provider = CryptoProvider {
        cipher_suites: vec![*SUITES[suite]],
        ..provider::default_provider()
    };
    let mut client = ClientConfig::builder_with_provider(Arc::new(provider))
        .with_protocol_versions(&[&rustls::version::TLS13])
        .unwrap()
        .with_root_certificates(roots)
        .with_no_client_auth();
    client.enable_secret_extraction = true;
    (certificates.current(), client)
}

struct Pair {
    session: Box<TlsSession>,
    client: ClientConnection,
    /// Bytes per read of the session.
    read_bytes: usize,
}

impl Pair {
    /// The client has yet to send its Finished.
    fn begin((server, client): &(Arc<ServerConfig>, ClientConfig), read_bytes: usize) -> Self {
        let name = "relay.example".try_into().unwrap();
        let mut pair = Self {
            session: TlsSession::new(server.clone()).unwrap(),
            client: ClientConnection::new(Arc::new(client.clone()), name).unwrap(),
            read_bytes,
        };
        pair.client.set_buffer_limit(None);
        assert!(pair.up(b"").is_empty() && !pair.session.is_established());
        pair.receive(&[]).unwrap();
        pair
    }

    fn new(suite: usize) -> Self {
        let mut pair = Self::begin(&configs(suite), usize::MAX);
        pair.up(b"");
        pair.receive(&[]).unwrap();
        pair
    }

    /// The client's pending records, and then these bytes.
    fn records(&mut self, plain: &[u8]) -> Vec<u8> {
        self.client.writer().write_all(plain).unwrap();
        let mut cipher = Vec::new();
        while self.client.wants_write() {
            self.client.write_tls(&mut cipher).unwrap();
        }
        cipher
    }

    /// Returns what the session makes of these bytes of the client.
    fn up(&mut self, plain: &[u8]) -> Vec<u8> {
        let mut opened = Vec::new();
        for read in self.records(plain).chunks(self.read_bytes) {
            let mut read = BytesMut::from(read);
            while let Step::Plain(plain) = self.session.open(&mut read).unwrap() {
                opened.extend_from_slice(&plain);
            }
        }
        opened
    }

    /// Gives the client the session's unsent bytes and `wire`, and returns the plaintext.
    fn receive(&mut self, wire: &[u8]) -> Result<Vec<u8>, rustls::Error> {
        let (wire, mut plain) = ([&self.session.take_unsent(), wire].concat(), Vec::new());
        let mut wire = &wire[..];
        while !wire.is_empty() {
            self.client.read_tls(&mut wire).unwrap();
            self.client.process_new_packets()?;
            let _ = self.client.reader().read_to_end(&mut plain);
        }
        Ok(plain)
    }

    /// Sends the pieces to the client. Returns the content length of each record, and the bytes copied.
    fn down(&mut self, pieces: &[&[u8]]) -> (Vec<usize>, usize) {
        let mut wire = vec![0; 1 << 17];
        let sealed = self.session.seal(pieces.iter().copied(), &mut wire).unwrap();
        let (mut rest, mut lengths) = (&wire[..sealed.wire], Vec::new());
        assert_eq!(self.receive(rest).unwrap(), pieces.concat());
        while let Some(bytes) = declared_bytes(rest) {
            lengths.push(bytes - RECORD_OVERHEAD);
            rest = &rest[bytes..];
        }
        (lengths, sealed.copied)
    }
}

fn noise(bytes: usize) -> Vec<u8> {
    (0..bytes).map(|n| (n % 251) as u8).collect()
}

#[test]
fn a_backlog_stays_in_place_while_each_turn_opens_a_record() {
    let mut pair = Pair::new(0);
    let sent = noise(200_000);
    let mut backlog = BytesMut::from(&pair.records(&sent)[..]);
    let end = backlog.as_ptr_range().end;

    let mut opened = Vec::new();
    while !backlog.is_empty() {
        assert_eq!(backlog.as_ptr_range().end, end, "it was copied");
        let Step::Plain(plain) = pair.session.open(&mut backlog).unwrap() else {
            panic!("the backlog has whole records");
        };
        opened.extend_from_slice(&plain);
        pair.session.put_back(backlog);
        backlog = pair.session.take_buffered();
    }
    assert_eq!(opened, sent);
}

/// Data and a key update that arrive together with the client's Finished are handled without further input.
#[test]
fn a_session_works_however_its_input_is_cut_and_can_be_resumed() {
    for (suite, read_bytes) in [(0, 1), (0, 7), (0, usize::MAX), (1, 4_000), (2, 16_406)] {
        let mut configs = configs(suite);
        // The ClientHello spans many records.
        configs.1.max_fragment_size = (read_bytes == 7).then_some(64);
        for kind in [HandshakeKind::Full, HandshakeKind::Resumed] {
            let mut pair = Pair::begin(&configs, read_bytes);
            pair.client.refresh_traffic_keys().unwrap();
            assert_eq!(pair.up(&noise(40_000)), noise(40_000));
            assert_eq!(pair.down(&[b"answer"]).0, [KEY_UPDATE.len(), 6]);
            assert_eq!(pair.client.handshake_kind(), Some(kind));
            assert!(!pair.session.has_buffered() && !pair.session.has_unsent());
        }
    }
}

#[test]
fn long_slices_are_not_copied_and_short_ones_share_records() {
    let (mut pair, long) = (Pair::new(0), noise(2 * RECORD_BYTES + 10));
    assert_eq!(pair.down(&[&long[..3_000]]), (vec![3_000], 0));
    assert_eq!(
        pair.down(&[b"a", b"", b"bc", &long[..3_000]]),
        (vec![3, 3_000], 3)
    );
    assert_eq!(
        pair.down(&[&long, b"a"]),
        (vec![RECORD_BYTES, RECORD_BYTES, 11], 11)
    );
    assert_eq!(
        pair.down(&[&long[..1_000]; 17]),
        (vec![RECORD_BYTES, 616], 17_000)
    );
}

#[test]
fn a_buffer_of_any_size_takes_a_prefix() {
    let (mut pair, plain) = (Pair::new(0), noise(20_000));
    for wire_bytes in (0..100).chain(3_000..3_100).chain(16_400..16_470) {
        // A key update needs room too.
        pair.session.records().update_at = wire_bytes as u64 % 3;
        let mut wire = vec![0; wire_bytes];
        let pieces = [&plain[..20], &plain[20..3_000], &plain[3_000..]];
        let sealed = pair.session.seal(pieces.into_iter(), &mut wire).unwrap();
        assert!(wire_bytes - sealed.wire < 50);
        assert_eq!(pair.receive(&wire[..sealed.wire]).unwrap(), plain[..sealed.plain]);
    }
}

#[test]
fn keys_are_updated_on_request_and_at_the_confidentiality_limit() {
    for (suite, limit) in [1 << 24, 1 << 24, u64::MAX].into_iter().enumerate() {
        let mut pair = Pair::new(suite);
        assert_eq!(pair.session.records().update_at, limit - 1);
        for _ in 0..3 {
            pair.client.refresh_traffic_keys().unwrap();
            assert_eq!(pair.up(b"after"), b"after");
            assert_eq!(pair.down(&[b"ab"]).0, [KEY_UPDATE.len(), 2]);
            assert_eq!(pair.down(&[b"ab"]).0, [2]);
        }
        // The limit falls in the middle of a write.
        let records = pair.session.records();
        records.update_at = records.sending.sequence + 1;
        let lengths = pair.down(&[&noise(RECORD_BYTES + 1)]).0;
        assert_eq!(lengths, [RECORD_BYTES, KEY_UPDATE.len(), 1]);
        let records = pair.session.records();
        assert_eq!((records.sending.sequence, records.update_at), (1, limit - 1));
        assert_eq!(pair.up(b"still"), b"still");
    }
}

#[test]
fn close_notify_ends_one_direction() {
    let mut pair = Pair::new(0);
    let mut cipher = pair.records(b"last");
    pair.client.send_close_notify();
    cipher.extend([pair.records(b""), b"anything".to_vec()].concat());
    let mut cipher = BytesMut::from(&cipher[..]);
    assert_matches!(pair.session.open(&mut cipher), Ok(Step::Plain(plain)) if plain == "last");
    assert_matches!(pair.session.open(&mut cipher), Ok(Step::Ended));
    assert_matches!(pair.session.open(&mut cipher), Ok(Step::Blocked));
    assert!(!pair.session.has_buffered());
    pair.down(&[b"answer"]);
    pair.session.end();
    pair.receive(&[]).unwrap();
    assert!(pair.client.process_new_packets().unwrap().peer_has_closed());
    assert!(
        pair.session
            .seal([&b"late"[..]].into_iter(), &mut [0; 100])
            .is_err()
    );
}

#[test]
fn a_damaged_record_gets_its_alert() {
    type Damage = fn(&mut Vec<u8>);
    let cases: [(Damage, _); 6] = [
        (|record| record[7] ^= 1, AlertDescription::BadRecordMac),
        (|record| record[2] ^= 1, AlertDescription::BadRecordMac),
        (
            |record| record.extend_from_within(..),
            AlertDescription::BadRecordMac,
        ),
        (|record| record[4] = 0, AlertDescription::BadRecordMac),
        (|record| record[0] = ALERT, AlertDescription::UnexpectedMessage),
        (|record| record[3] = 0x41, AlertDescription::RecordOverflow),
    ];
    for (damage, alert) in cases {
        let mut pair = Pair::new(0);
        let mut record = pair.records(b"data");
        damage(&mut record);
        let mut cipher = BytesMut::from(&record[..]);
        while let Ok(step) = pair.session.open(&mut cipher) {
            assert_matches!(step, Step::Plain(_), "{alert:?}");
        }
        assert!(!pair.session.is_established());
        assert_eq!(pair.receive(&[]), Err(rustls::Error::AlertReceived(alert)));
    }
}

/// Encrypts these inner plaintexts with the client's first key, as rustls never would, and returns the data in them.
fn opened(inner: &[&[u8]]) -> Result<Vec<u8>, Fatal> {
    let mut pair = Pair::new(0);
    let mut key = Key::new(pair.client.dangerous_extract_secrets().unwrap().tx).unwrap();
    let mut data = Vec::new();
    for inner in inner {
        let (last, content) = inner.split_last().unwrap();
        let mut record = BytesMut::zeroed(content.len() + RECORD_OVERHEAD);
        key.seal(*last, Some(content), &mut record).unwrap();
        if let Content::Data(plain) = pair.session.records().open(record)? {
            data.extend_from_slice(&plain);
        }
    }
    Ok(data)
}

#[test]
fn unusual_records_are_accepted_and_forbidden_ones_refused() {
    let alert = |alert| Err(Fatal(Some(alert)));
    assert_eq!(
        opened(&[&[7, 0, DATA, 0, 0], &[DATA], &[1, 90, ALERT]]),
        Ok(vec![7, 0])
    );
    assert_eq!(opened(&[&[DATA; RECORD_BYTES + 1]]), Ok(vec![DATA; RECORD_BYTES]));
    assert_eq!(opened(&[&[DATA; RECORD_BYTES + 2]]), Err(OVERFLOW));
    // A split update takes effect with its last byte: the old key is then refused.
    let parts: [&[u8]; 4] = [
        &[24, HANDSHAKE],
        &[0, 0, 1, HANDSHAKE],
        &[0, HANDSHAKE],
        &[7, DATA],
    ];
    assert_eq!(opened(&parts[..3]), Ok(vec![]));
    assert_eq!(opened(&parts), alert(AlertDescription::BadRecordMac));
    assert_eq!(opened(&[parts[0], parts[3]]), Err(UNEXPECTED));
    assert_eq!(
        opened(&[&[24, 0, 0, 1, 2, HANDSHAKE]]),
        alert(AlertDescription::IllegalParameter)
    );
    assert_eq!(opened(&[&[2, 40, ALERT]]), Err(Fatal(None)));
    assert_eq!(opened(&[&[1, ALERT]]), alert(AlertDescription::DecodeError));
    for forbidden in [
        &[0, 0][..],
        &[HANDSHAKE],
        &[ALERT],
        &[1, 20],
        &[4, 0, 0, 1, 0, HANDSHAKE],
        &[24, 0, 0, 1, 0, 24, HANDSHAKE],
    ] {
        assert_eq!(opened(&[forbidden]), Err(UNEXPECTED), "{forbidden:?}");
    }
    let mut empty = vec![&[DATA][..]; EMPTY_RECORDS_MAX.into()];
    assert_eq!(opened(&[&empty[..], &[parts[3]], &empty].concat()), Ok(vec![7]));
    empty.push(&[DATA]);
    assert_eq!(opened(&empty), Err(UNEXPECTED));
}
