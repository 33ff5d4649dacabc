//! TLS 1.3 records after the handshake (RFC 8446 §5), with the key updates (§4.6.3) and alerts (§6) that they carry.
//!
//! rustls copies each record into an allocation of its own, in both directions. So it only runs the handshake and derives
//! keys, through its `kernel` interface. Records are encrypted from the caller's slices into the caller's buffer, and
//! decrypted where they were received.

use aws_lc_rs::aead::{self, Aad, LessSafeKey, UnboundKey};
use bytes::{Buf as _, BytesMut};
use rustls::crypto::cipher::{Iv, Nonce, make_tls13_aad};
use rustls::kernel::KernelConnection;
use rustls::server::{ServerConnectionData, UnbufferedServerConnection};
use rustls::{AlertDescription, ConnectionTrafficSecrets};

/// The largest content of a record.
pub(crate) const RECORD_BYTES: usize = 16_384;
/// What a record adds to its content: the header, the content type and the tag.
pub(crate) const RECORD_OVERHEAD: usize = HEADER_BYTES + TRAILER_BYTES;
pub(super) const HEADER_BYTES: usize = 5;
const TRAILER_BYTES: usize = 1 + 16;
/// The longest record that a peer may send, with its header.
const RECEIVED_BYTES_MAX: usize = HEADER_BYTES + RECORD_BYTES + 256;
/// Plaintext slices of at least this size are encrypted straight from where they are. A shorter one is copied, to share
/// a record with its neighbours: an extra record costs about as much as copying this many bytes.
const DIRECT_BYTES_MIN: usize = 2048;
/// The most records in a row without data. A peer that sends more is only keeping the relay busy.
const EMPTY_RECORDS_MAX: u8 = 64;

// The content types of records.
const ALERT: u8 = 21;
const HANDSHAKE: u8 = 22;
const DATA: u8 = 23;

// The levels of alerts.
const LEVEL_WARNING: u8 = 1;
const LEVEL_FATAL: u8 = 2;

/// A TLS KeyUpdate message that does not ask the peer to update its own key. With a last byte of 1, it would.
const KEY_UPDATE: [u8; 5] = [24, 0, 0, 1, 0];

/// A fatal error, with the alert to send to the peer, if any.
#[derive(Debug, PartialEq)]
pub(super) struct Fatal(pub(super) Option<AlertDescription>);

const INTERNAL: Fatal = Fatal(Some(AlertDescription::InternalError));
const UNEXPECTED: Fatal = Fatal(Some(AlertDescription::UnexpectedMessage));
const OVERFLOW: Fatal = Fatal(Some(AlertDescription::RecordOverflow));

/// What a received record held.
pub(super) enum Content {
    Data(BytesMut),
    /// A record without application data, such as a KeyUpdate. The caller has nothing to do for it.
    Control,
    CloseNotify,
}

/// The byte counts of one call of `Records::seal`.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Sealed {
    /// How many bytes of plaintext were taken from the front of `pieces`.
    pub(crate) plain: usize,
    /// How many of the `plain` bytes were first copied into `wire`, to share a record.
    pub(crate) copied: usize,
    /// How many bytes of ciphertext were written to the front of the `wire` buffer.
    pub(crate) wire: usize,
}

/// The length that the record at the front of `cipher` declares, with its header. `None` if the header is incomplete.
pub(super) fn declared_bytes(cipher: &[u8]) -> Option<usize> {
    let &[.., high, low] = cipher.first_chunk::<HEADER_BYTES>()?;
    Some(HEADER_BYTES + usize::from(u16::from_be_bytes([high, low])))
}

/// How many bytes the record at the front of `cipher` needs, as far as is known yet. A wrong header is refused at once.
pub(super) fn needed_bytes(cipher: &[u8]) -> Result<usize, Fatal> {
    match declared_bytes(cipher) {
        None => Ok(HEADER_BYTES),
        Some(_) if cipher[0] != DATA => Err(UNEXPECTED),
        Some(bytes) if bytes > RECEIVED_BYTES_MAX => Err(OVERFLOW),
        Some(bytes) => Ok(bytes),
    }
}

/// The key of one direction.
struct Key {
    aead: LessSafeKey,
    iv: Iv,
    /// The number of the next record.
    sequence: u64,
}

impl Key {
    fn new((sequence, secrets): (u64, ConnectionTrafficSecrets)) -> Result<Self, Fatal> {
        let (algorithm, key, iv) = match secrets {
            ConnectionTrafficSecrets::Aes128Gcm { key, iv } => (&aead::AES_128_GCM, key, iv),
            ConnectionTrafficSecrets::Aes256Gcm { key, iv } => (&aead::AES_256_GCM, key, iv),
            ConnectionTrafficSecrets::Chacha20Poly1305 { key, iv } => (&aead::CHACHA20_POLY1305, key, iv),
            _ => return Err(INTERNAL),
        };
        let aead = LessSafeKey::new(UnboundKey::new(algorithm, key.as_ref()).map_err(|_| INTERNAL)?);
        Ok(Self { aead, iv, sequence })
    }

    /// Returns the nonce for the next record, and advances the sequence number. All nonces come from here, so that none
    /// is used twice.
    fn next_nonce(&mut self) -> Result<aead::Nonce, Fatal> {
        let nonce = Nonce::new(&self.iv, self.sequence);
        self.sequence = self.sequence.checked_add(1).ok_or(Fatal(None))?;
        Ok(aead::Nonce::assume_unique_for_key(nonce.0))
    }

    /// Encrypts one record, which fills all of `record`. If `content` is `None`, the plaintext is already in its place
    /// behind the header.
    fn seal(&mut self, kind: u8, content: Option<&[u8]>, record: &mut [u8]) -> Result<(), Fatal> {
        let header = make_tls13_aad(record.len() - HEADER_BYTES);
        let (front, trailer) = record.split_at_mut(record.len() - TRAILER_BYTES);
        front[..HEADER_BYTES].copy_from_slice(&header);

        let nonce = self.next_nonce()?;
        let aad = Aad::from(header);
        let body = &mut front[HEADER_BYTES..];
        let sealed = match content {
            Some(content) => self
                .aead
                .seal_out_of_place_scatter(nonce, aad, content, body, &[kind], trailer),
            None => self
                .aead
                .seal_in_place_scatter(nonce, aad, body, &[kind], trailer),
        };
        sealed.map_err(|_| INTERNAL)
    }
}

/// The keys and state with which an established TLS connection encrypts and decrypts its records.
pub(super) struct Records {
    secrets: KernelConnection<ServerConnectionData>,
    sending: Key,
    receiving: Key,
    /// The sending key is replaced before the record with this number: at the cipher's confidentiality limit, or at once
    /// if the peer has asked for that.
    update_at: u64,
    /// How much has arrived of a KeyUpdate, which may be split over records.
    update_bytes: u8,
    /// How many records in a row have had no data. See [`EMPTY_RECORDS_MAX`].
    empty_records: u8,
}

impl Records {
    /// Takes over from rustls, which must have been given nothing after the peer's Finished.
    pub(super) fn new(rustls: UnbufferedServerConnection) -> Result<Self, Fatal> {
        let (keys, secrets) = rustls.dangerous_into_kernel_connection().map_err(|_| INTERNAL)?;
        Ok(Self {
            sending: Key::new(keys.tx)?,
            receiving: Key::new(keys.rx)?,
            update_at: Self::last_sequence_allowed(&secrets)?,
            secrets,
            update_bytes: 0,
            empty_records: 0,
        })
    }

    /// The number of the last record that one key may encrypt.
    fn last_sequence_allowed(secrets: &KernelConnection<ServerConnectionData>) -> Result<u64, Fatal> {
        let suite = secrets.negotiated_cipher_suite().tls13().ok_or(INTERNAL)?;
        Ok(suite.common.confidentiality_limit - 1)
    }

    /// Encrypts as much of `pieces` as fits into `wire`.
    pub(super) fn seal<'a>(
        &mut self,
        pieces: impl Iterator<Item = &'a [u8]>,
        wire: &mut [u8],
    ) -> Result<Sealed, Fatal> {
        const UPDATE_BYTES: usize = KEY_UPDATE.len() + RECORD_OVERHEAD;
        let mut pieces = pieces.filter(|piece| !piece.is_empty());
        let mut sealed = Sealed::default();
        let mut piece = pieces.next().unwrap_or_default();

        // Each round writes one record of data, and needs room for a KeyUpdate before it.
        while !piece.is_empty() && wire.len() - sealed.wire > UPDATE_BYTES + RECORD_OVERHEAD {
            if self.sending.sequence >= self.update_at {
                let record = &mut wire[sealed.wire..][..UPDATE_BYTES];
                self.sending.seal(HANDSHAKE, Some(&KEY_UPDATE), record)?;
                self.sending = Key::new(self.secrets.update_tx_secret().map_err(|_| INTERNAL)?)?;
                self.update_at = Self::last_sequence_allowed(&self.secrets)?;
                sealed.wire += UPDATE_BYTES;
            }

            let record = &mut wire[sealed.wire..];
            let room = RECORD_BYTES.min(record.len() - RECORD_OVERHEAD);
            // Takes up to `most` bytes off the current piece, and moves on to the next piece when it is used up.
            let mut take = |piece: &mut &'a [u8], most: usize| {
                let (taken, rest) = piece.split_at(piece.len().min(most));
                *piece = if rest.is_empty() {
                    pieces.next().unwrap_or_default()
                } else {
                    rest
                };
                taken
            };

            // A long piece is encrypted from where it is. Short ones are first gathered in the record.
            let direct = if piece.len() >= DIRECT_BYTES_MIN {
                Some(take(&mut piece, room))
            } else {
                None
            };
            let mut bytes = direct.map_or(0, <[u8]>::len);
            while direct.is_none() && bytes < room && (1..DIRECT_BYTES_MIN).contains(&piece.len()) {
                let taken = take(&mut piece, room - bytes);
                record[HEADER_BYTES + bytes..][..taken.len()].copy_from_slice(taken);
                bytes += taken.len();
                sealed.copied += taken.len();
            }

            self.sending
                .seal(DATA, direct, &mut record[..bytes + RECORD_OVERHEAD])?;
            sealed.plain += bytes;
            sealed.wire += bytes + RECORD_OVERHEAD;
        }
        Ok(sealed)
    }

    /// Appends the alert that ends the connection.
    pub(super) fn end(mut self, alert: AlertDescription, wire: &mut Vec<u8>) {
        let level = if alert == AlertDescription::CloseNotify {
            LEVEL_WARNING
        } else {
            LEVEL_FATAL
        };
        let mut record = [0; 2 + RECORD_OVERHEAD];
        if self
            .sending
            .seal(ALERT, Some(&[level, alert.into()]), &mut record)
            .is_ok()
        {
            wire.extend_from_slice(&record);
        }
    }

    /// Decrypts one whole record in place.
    pub(super) fn open(&mut self, mut record: BytesMut) -> Result<Content, Fatal> {
        let (header, body) = record.split_at_mut(HEADER_BYTES);
        let nonce = self.receiving.next_nonce()?;
        let inner = self.receiving.aead.open_in_place(nonce, Aad::from(header), body);
        let inner = inner.map_err(|_| Fatal(Some(AlertDescription::BadRecordMac)))?;
        let content_type_bytes = 1;
        if inner.len() > RECORD_BYTES + content_type_bytes {
            return Err(OVERFLOW);
        }

        // The content is followed by its type, and by any number of zeros.
        let bytes = inner.iter().rposition(|byte| *byte != 0).ok_or(UNEXPECTED)?;
        let kind = inner[bytes];
        record.advance(HEADER_BYTES);
        record.truncate(bytes);

        match (kind, &record[..]) {
            (HANDSHAKE, part @ [_, ..]) => self.key_update(part)?,
            // No other record may come between the parts of a KeyUpdate.
            _ if self.update_bytes > 0 => return Err(UNEXPECTED),
            (DATA, []) => {}
            (DATA, _) => {
                self.empty_records = 0;
                return Ok(Content::Data(record));
            }
            (ALERT, &[_, alert]) => match alert.into() {
                AlertDescription::CloseNotify => return Ok(Content::CloseNotify),
                // Ignore `user_canceled`, which only announces that `close_notify` will follow.
                AlertDescription::UserCanceled => {}
                // Any other alert is fatal, and is not answered with one.
                _ => return Err(Fatal(None)),
            },
            (ALERT, [_, ..]) => return Err(Fatal(Some(AlertDescription::DecodeError))),
            _ => return Err(UNEXPECTED),
        }

        // Limit the records in a row that carry no data, with which a peer could keep the relay busy.
        self.empty_records += 1;
        if self.empty_records > EMPTY_RECORDS_MAX {
            Err(UNEXPECTED)
        } else {
            Ok(Content::Control)
        }
    }

    /// Takes a KeyUpdate or a part of one. No other handshake message is allowed, and nothing may follow it in its record.
    fn key_update(&mut self, part: &[u8]) -> Result<(), Fatal> {
        // All but the last byte of the message are fixed. `head` is the part of them that has yet to arrive.
        let head = &KEY_UPDATE[usize::from(self.update_bytes)..KEY_UPDATE.len() - 1];
        if head.starts_with(part) {
            self.update_bytes += part.len() as u8;
            return Ok(());
        }

        match part.strip_prefix(head) {
            Some([0]) => {}
            // The peer asks for a KeyUpdate in return, which is sent before the next data. A single one answers all
            // requests that arrive until then.
            Some([1]) => self.update_at = 0,
            Some([_]) => return Err(Fatal(Some(AlertDescription::IllegalParameter))),
            _ => return Err(UNEXPECTED),
        }

        self.update_bytes = 0;
        self.receiving = Key::new(self.secrets.update_rx_secret().map_err(|_| INTERNAL)?)?;
        Ok(())
    }
}

#[cfg(test)]
mod tests;
