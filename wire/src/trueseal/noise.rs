//! Noise NK and XX over 25519, ChaChaPoly and BLAKE2s. A record is a 16-bit big-endian length and one Noise message.
//!
//! The `snow` crate runs the handshake. The transport keys are then taken out of its state, so that records can be
//! decrypted in place.

use super::resolver::{Resolver, aead, nonce};
use super::{InvalidKey, Key, Port, Variant};
use aws_lc_rs::aead::{Aad, LessSafeKey};
use aws_lc_rs::agreement::{self, PrivateKey, UnparsedPublicKey, X25519};
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

/// The size of the length field in front of a Noise message.
pub const LENGTH_BYTES: usize = 2;
/// The size of the authentication tag at the end of an encrypted Noise message.
pub const TAG_BYTES: usize = 16;
/// The most plaintext in one record.
pub const PLAINTEXT_BYTES_MAX: usize = u16::MAX as usize - TAG_BYTES;

/// A message did not authenticate, or a key agreement gave all zeros. The connection cannot continue.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a Noise message failed to authenticate")]
pub struct NoiseError;

/// The size of the record that `input` starts with, length included, if all of it is there.
pub fn whole_record(input: &[u8]) -> Option<usize> {
    let size = LENGTH_BYTES + usize::from(u16::from_be_bytes(*input.first_chunk()?));
    (size <= input.len()).then_some(size)
}

/// An X25519 key pair. Parses from the 64 hexadecimal digits of the private key.
#[derive(Clone)]
pub struct Keypair {
    pub(super) secret: [u8; 32],
    pub(super) public: Key,
    private: Arc<PrivateKey>,
}

impl Keypair {
    /// A random key pair.
    pub fn generate() -> Self {
        let mut secret = [0; 32];
        aws_lc_rs::rand::fill(&mut secret).expect("the operating system's random source");
        Self::from_secret(secret)
    }

    /// The key pair of a private key.
    pub fn from_secret(secret: [u8; 32]) -> Self {
        let private = PrivateKey::from_private_key(&X25519, &secret).expect("any 32 bytes are a key");
        let computed = private.compute_public_key().expect("any key has a public half");
        let mut public = Key([0; 32]);
        public.0.copy_from_slice(computed.as_ref());
        Self {
            secret,
            public,
            private: Arc::new(private),
        }
    }

    /// The public key.
    pub fn public(&self) -> Key {
        self.public
    }

    /// The private key as a key file holds it.
    pub fn secret_hex(&self) -> String {
        Key(self.secret).to_string()
    }

    /// Computes the secret shared with `public`. Returns `None` for a low-order point, whose shared secret anybody knows.
    pub(super) fn agree(&self, public: &[u8]) -> Option<[u8; 32]> {
        let public = UnparsedPublicKey::new(&X25519, public);
        agreement::agree(&self.private, public, (), |shared| {
            shared.try_into().map_err(drop)
        })
        .ok()
    }
}

impl FromStr for Keypair {
    type Err = InvalidKey;

    fn from_str(text: &str) -> Result<Self, InvalidKey> {
        text.trim().parse().map(|Key(secret)| Self::from_secret(secret))
    }
}

impl fmt::Debug for Keypair {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Keypair").field(&self.public).finish()
    }
}

/// One side of a handshake.
#[derive(Clone, Copy, Debug)]
pub enum Role<'a> {
    /// A device on the push port, with the relay's key.
    Pusher(&'a Key),
    /// A device on the receive port, with its own key pair.
    Receiver(&'a Keypair),
    /// The relay.
    Relay(Port, &'a Keypair),
}

/// A handshake in progress.
#[derive(Debug)]
pub struct Handshake(Box<snow::HandshakeState>);

impl Handshake {
    /// Starts a handshake with a random ephemeral key. For a device, the first handshake message is appended to `out`;
    /// the caller must send the variant's prefix ahead of it.
    ///
    /// # Errors
    /// If `role` is [`Role::Pusher`] and the relay's key is a low-order point.
    pub fn new(role: Role<'_>, variant: Variant, out: &mut Vec<u8>) -> Result<Self, NoiseError> {
        Self::with_ephemeral(role, variant, None, out)
    }

    /// [`Handshake::new`], optionally with a fixed ephemeral key. Fixing it is safe only in tests.
    #[doc(hidden)]
    pub fn with_ephemeral(
        role: Role<'_>,
        variant: Variant,
        ephemeral: Option<&[u8; 32]>,
        out: &mut Vec<u8>,
    ) -> Result<Self, NoiseError> {
        let state = build(role, variant, ephemeral).map_err(|_| NoiseError)?;
        let mut handshake = Self(Box::new(state));
        if handshake.0.is_initiator() {
            handshake.write(out)?;
        }
        Ok(handshake)
    }

    /// Reads the peer's next record, ignoring its payload, and appends our next one, if any, to `out`. Returns the
    /// channel when the handshake is complete.
    ///
    /// # Errors
    /// If the record is not the expected message.
    pub fn advance(&mut self, record: &[u8], out: &mut Vec<u8>) -> Result<Option<Channel>, NoiseError> {
        let message = record.get(LENGTH_BYTES..).ok_or(NoiseError)?;
        self.0
            .read_message(message, &mut vec![0; message.len()])
            .map_err(|_| NoiseError)?;

        // The handshake ends either with the message that was just read, or with our reply to it.
        if !self.0.is_handshake_finished() {
            self.write(out)?;
        }
        if !self.0.is_handshake_finished() {
            return Ok(None);
        }
        Ok(Some(self.channel()))
    }

    /// Takes the transport keys out of a finished handshake.
    fn channel(&mut self) -> Channel {
        let (initiator_key, responder_key) = self.0.dangerously_get_raw_split();
        let keys = if self.0.is_initiator() {
            [initiator_key, responder_key]
        } else {
            [responder_key, initiator_key]
        };
        let [sending, receiving] = keys.map(|key| Direction {
            key,
            counter: 0,
            context: None,
        });
        Channel { sending, receiving }
    }

    /// The peer's static key, once it is known. A device on the push port is anonymous, so the relay gets `None` for
    /// it.
    pub fn peer(&self) -> Option<Key> {
        self.0.get_remote_static()?.try_into().ok().map(Key)
    }

    /// The hash of the transcript so far.
    pub fn hash(&self) -> &[u8] {
        self.0.get_handshake_hash()
    }

    /// Appends our next handshake message as a record.
    fn write(&mut self, out: &mut Vec<u8>) -> Result<(), NoiseError> {
        let mut message = [0; 128];
        let length = self.0.write_message(&[], &mut message).map_err(|_| NoiseError)?;
        out.extend_from_slice(&(length as u16).to_be_bytes());
        out.extend_from_slice(&message[..length]);
        Ok(())
    }
}

/// Sets up snow's handshake for this role, with the variant's prefix as the prologue.
fn build(
    role: Role<'_>,
    variant: Variant,
    ephemeral: Option<&[u8; 32]>,
) -> Result<snow::HandshakeState, snow::Error> {
    let (port, own) = match role {
        Role::Pusher(_) => (Port::Push, None),
        Role::Receiver(own) => (Port::Receive, Some(own)),
        Role::Relay(port, own) => (port, Some(own)),
    };
    let pattern = match port {
        Port::Push => "Noise_NK_25519_ChaChaPoly_BLAKE2s",
        Port::Receive => "Noise_XX_25519_ChaChaPoly_BLAKE2s",
    };

    // The resolver gets the whole key pair, so that `snow` need not derive the public key from the private one again.
    let resolver = Box::new(Resolver(own.cloned()));
    let mut builder = snow::Builder::with_resolver(pattern.parse()?, resolver).prologue(variant.prefix())?;
    if let Some(ephemeral) = ephemeral {
        builder = builder.fixed_ephemeral_key_for_testing_only(ephemeral);
    }

    match role {
        Role::Pusher(relay) => builder.remote_public_key(&relay.0)?.build_initiator(),
        Role::Receiver(own) => builder.local_private_key(&own.secret)?.build_initiator(),
        Role::Relay(_, own) => builder.local_private_key(&own.secret)?.build_responder(),
    }
}

/// The two ciphers of an established session. Records must be written in the order they were sealed.
pub struct Channel {
    sending: Direction,
    receiving: Direction,
}

/// The cipher state for one direction of a session.
struct Direction {
    key: [u8; 32],
    /// The number of the next record, which is its nonce.
    counter: u64,
    /// The cipher, which is built from `key` on demand and freed by [`Channel::shrink`].
    context: Option<LessSafeKey>,
}

impl Direction {
    /// Returns the cipher and the counter for the next record, and advances the counter.
    fn next(&mut self) -> (&LessSafeKey, u64) {
        let counter = self.counter;
        self.counter += 1;
        (self.context.get_or_insert_with(|| aead(&self.key)), counter)
    }
}

impl Channel {
    /// Appends one record, whose plaintext `write` appends.
    ///
    /// # Panics
    /// If the plaintext is longer than [`PLAINTEXT_BYTES_MAX`].
    pub fn seal(&mut self, out: &mut Vec<u8>, write: impl FnOnce(&mut Vec<u8>)) {
        // The length is known only after `write`, so its place is reserved first.
        let start = out.len();
        out.extend_from_slice(&[0; LENGTH_BYTES]);
        write(out);

        let (length, text) = out[start..].split_at_mut(LENGTH_BYTES);
        let message_bytes = u16::try_from(text.len() + TAG_BYTES).expect("the frame fits a record");
        length.copy_from_slice(&message_bytes.to_be_bytes());

        let (cipher, counter) = self.sending.next();
        let tag = cipher.seal_in_place_separate_tag(nonce(counter), Aad::empty(), text);
        out.extend_from_slice(tag.expect("a Noise message is short enough").as_ref());
    }

    /// Decrypts a whole record in place and returns the plaintext, which lies between the length and the tag.
    ///
    /// # Errors
    /// If it is too short, altered, replayed or out of order.
    pub fn open<'a>(&mut self, record: &'a mut [u8]) -> Result<&'a [u8], NoiseError> {
        let message = record.get_mut(LENGTH_BYTES..).ok_or(NoiseError)?;
        let (cipher, counter) = self.receiving.next();
        Ok(cipher
            .open_in_place(nonce(counter), Aad::empty(), message)
            .map_err(|_| NoiseError)?)
    }

    /// Frees the two cipher contexts, which take over 1 KiB of memory. They are rebuilt from the keys when the next
    /// record needs them.
    pub fn shrink(&mut self) {
        self.sending.context = None;
        self.receiving.context = None;
    }
}
