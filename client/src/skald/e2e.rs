//! End-to-end encryption between an agent and one client: X25519, HKDF-SHA256 and AES-256-GCM with counter nonces.

use super::{Error, Message};
use crate::{Identity, random};
use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use aws_lc_rs::agreement::{self, PrivateKey, UnparsedPublicKey, X25519};
use aws_lc_rs::hkdf::{HKDF_SHA256, Salt};
use drover_wire::id::PublicKey;
use drover_wire::skald::NamespaceId;
use flate2::read::{ZlibDecoder, ZlibEncoder};
use std::io::Read;
use std::sync::Arc;

/// Bodies that are longer than this are compressed.
const UNCOMPRESSED_BYTES_MAX: usize = 1024;
/// Decompression stops here, so that a small message cannot exhaust memory.
const INFLATED_BYTES_MAX: usize = 8 << 20;
// The first four bytes of a nonce give the message's direction.
const TO_CLIENT: [u8; 4] = [0, 0, 0, 1];
const TO_AGENT: [u8; 4] = [0, 0, 0, 2];
// The first byte of a plaintext says what kind of payload follows.
const VERSION_JSON: u8 = 1;
const VERSION_PIPE_SIGNAL: u8 = 2;
// The second byte of a plaintext says how the body is compressed.
const COMPRESSION_NONE: u8 = 0;
const COMPRESSION_ZLIB: u8 = 1;

/// The public keys of an agent or a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Contact {
    /// The Ed25519 key, which is also its address.
    pub key: PublicKey,
    /// The X25519 key.
    pub x25519: [u8; 32],
}

/// The private keys of an agent or a client.
#[derive(Clone)]
pub struct Keys {
    identity: Identity,
    x25519: Arc<PrivateKey>,
}

impl Keys {
    /// Keys from a random seed that is not kept.
    pub fn generate() -> Self {
        Self::from_seed(&random::bytes())
    }

    /// Derives both keys from a secret seed.
    pub fn from_seed(seed: &[u8; 32]) -> Self {
        let derive = |info| hkdf(seed, "skald-kdf-v1", info);
        let x25519 = PrivateKey::from_private_key(&X25519, &derive("x25519"));
        Self {
            identity: Identity::from_seed(&derive("ed25519")),
            x25519: Arc::new(x25519.expect("any 32 bytes are an X25519 key")),
        }
    }

    /// The signing key.
    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    /// The public signing key.
    pub fn public(&self) -> PublicKey {
        self.identity.public()
    }

    /// Both public keys.
    pub fn contact(&self) -> Contact {
        let public = self.x25519.compute_public_key().expect("the key is valid");
        Contact {
            key: self.public(),
            x25519: public.as_ref().try_into().expect("32 bytes"),
        }
    }

    /// The agent's side of the channel to a client.
    ///
    /// # Errors
    /// If the client's X25519 key has small order.
    pub fn channel_to_client(&self, client: &Contact) -> Result<Channel, Error> {
        self.channel(client, NamespaceId::of(&self.public()), TO_CLIENT, TO_AGENT)
    }

    /// A client's side of the channel to its agent.
    ///
    /// # Errors
    /// If the agent's X25519 key has small order.
    pub fn channel_to_agent(&self, agent: &Contact) -> Result<Channel, Error> {
        self.channel(agent, NamespaceId::of(&agent.key), TO_AGENT, TO_CLIENT)
    }

    fn channel(
        &self,
        peer: &Contact,
        namespace: NamespaceId,
        outbound: [u8; 4],
        inbound: [u8; 4],
    ) -> Result<Channel, Error> {
        let key = agreement::agree(
            &self.x25519,
            UnparsedPublicKey::new(&X25519, peer.x25519),
            crate::Error::Invalid("weak X25519 key"),
            |shared| Ok(hkdf(shared, "skald-session-v1", "aes-256-gcm")),
        )?;
        Ok(Channel {
            counters: Counters::default(),
            key: LessSafeKey::new(UnboundKey::new(&AES_256_GCM, &key).expect("32 bytes")),
            namespace,
            own: self.public(),
            peer: peer.key,
            outbound,
            inbound,
        })
    }
}

fn hkdf(secret: &[u8], salt: &str, info: &str) -> [u8; 32] {
    let mut key = [0; 32];
    Salt::new(HKDF_SHA256, salt.as_bytes())
        .extract(secret)
        .expand(&[info.as_bytes()], HKDF_SHA256)
        .and_then(|output| output.fill(&mut key))
        .expect("one block is within HKDF's limit");
    key
}

fn compress(body: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    ZlibEncoder::new(body, Default::default())
        .read_to_end(&mut out)
        .expect("reading from memory");
    out
}

fn decompress(body: &[u8]) -> Option<Vec<u8>> {
    let mut out = Vec::new();
    ZlibDecoder::new(body)
        .take(INFLATED_BYTES_MAX as u64 + 1)
        .read_to_end(&mut out)
        .ok()?;
    (out.len() <= INFLATED_BYTES_MAX).then_some(out)
}

/// The plaintext of a message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Payload {
    /// An application payload.
    Json(Vec<u8>),
    /// A message that negotiates the opening of a [`super::Pipe`].
    PipeSignal(Vec<u8>),
}

/// The last counter used in each direction; 0 after pairing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counters {
    /// The counter of the last message sealed.
    pub sent: u64,
    /// The counter of the last message opened.
    pub received: u64,
}

/// One side of the encrypted channel between an agent and a client.
pub struct Channel {
    /// The channel's counters. Save them before sending a sealed message, and restore them in a new channel: a reused
    /// counter breaks AES-GCM.
    pub counters: Counters,
    key: LessSafeKey,
    namespace: NamespaceId,
    own: PublicKey,
    peer: PublicKey,
    outbound: [u8; 4],
    inbound: [u8; 4],
}

impl Channel {
    /// Encrypts the next message to the peer. The relay delivers a `live` message at once or not at all, and queues any
    /// other while the peer is offline.
    pub fn seal(&mut self, payload: &Payload, live: bool) -> Message {
        let (version, body) = match payload {
            Payload::Json(body) => (VERSION_JSON, body),
            Payload::PipeSignal(body) => (VERSION_PIPE_SIGNAL, body),
        };
        let mut ciphertext = if body.len() > UNCOMPRESSED_BYTES_MAX {
            [&[version, COMPRESSION_ZLIB][..], &compress(body)].concat()
        } else {
            [&[version, COMPRESSION_NONE][..], body].concat()
        };

        self.counters.sent += 1;
        // The nonce is the tag of the direction, followed by the counter.
        let mut nonce = [0; 12];
        nonce[..4].copy_from_slice(&self.outbound);
        nonce[4..].copy_from_slice(&self.counters.sent.to_be_bytes());

        let aad = self.aad(self.own, self.peer);
        self.key
            .seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), aad, &mut ciphertext)
            .expect("the message is within AES-GCM's limit");
        Message {
            peer: self.peer,
            nonce,
            ciphertext,
            live,
        }
    }

    /// Decrypts a message from the peer. `None` if it is repeated, older than the last one, forged or unknown in format.
    pub fn open(&mut self, message: &Message) -> Option<Payload> {
        let counter = u64::from_be_bytes(message.nonce.strip_prefix(&self.inbound)?.try_into().ok()?);
        if counter <= self.counters.received {
            return None;
        }

        let nonce = Nonce::assume_unique_for_key(message.nonce);
        let mut text = message.ciphertext.clone();
        let text = self
            .key
            .open_in_place(nonce, self.aad(self.peer, self.own), &mut text)
            .ok()?;
        self.counters.received = counter;

        let ([version, compression], body) = text.split_first_chunk()?;
        let body = match *compression {
            COMPRESSION_NONE => body.to_vec(),
            COMPRESSION_ZLIB => decompress(body)?,
            _ => return None,
        };
        match *version {
            VERSION_JSON => Some(Payload::Json(body)),
            VERSION_PIPE_SIGNAL => Some(Payload::PipeSignal(body)),
            _ => None,
        }
    }

    fn aad(&self, sender: PublicKey, recipient: PublicKey) -> Aad<Vec<u8>> {
        Aad::from([self.namespace.0, sender.0, recipient.0].concat())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn channels() -> (Channel, Channel) {
        let (agent, client) = (Keys::from_seed(&[1; 32]), Keys::from_seed(&[2; 32]));
        let to_client = agent.channel_to_client(&client.contact()).expect("a valid key");
        (
            to_client,
            client.channel_to_agent(&agent.contact()).expect("a valid key"),
        )
    }

    #[test]
    fn reflected_forged_repeated_and_older_messages_are_dropped() {
        let (mut agent, mut client) = channels();
        let payload = Payload::PipeSignal(vec![7]);
        let [first, second, mut forged] = [(); 3].map(|()| agent.seal(&payload, false));
        forged.ciphertext[0] ^= 1;
        assert_eq!(agent.open(&first), None);
        assert_eq!(client.open(&forged), None);
        assert_eq!(client.open(&second), Some(payload));
        assert_eq!(client.open(&second), None);
        assert_eq!(client.open(&first), None);
    }

    #[test]
    fn long_bodies_are_compressed_and_decompression_is_bounded() {
        let (mut agent, mut client) = channels();
        for len in [1024, 1025, INFLATED_BYTES_MAX + 1] {
            let payload = Payload::Json(vec![b' '; len]);
            let message = client.seal(&payload, true);
            assert_eq!(message.ciphertext.len() < len, len > 1024);
            assert!(agent.open(&message) == (len <= INFLATED_BYTES_MAX).then_some(payload));
        }
    }
}
