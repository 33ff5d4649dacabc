//! Supplies the `snow` crate, which runs the Noise handshake, with X25519 and ChaCha20-Poly1305 from aws-lc. For
//! randomness, and for BLAKE2s, which aws-lc lacks, `snow` uses its own defaults.

use super::noise::{Keypair, TAG_BYTES};
use aws_lc_rs::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, Nonce, UnboundKey};
use snow::Error;
use snow::params::{CipherChoice, DHChoice, HashChoice};
use snow::resolvers::{CryptoResolver, DefaultResolver};
use snow::types::{Cipher, Dh, Hash, Random};

/// Supplies `snow` with its cryptographic primitives. It holds the local static key pair, so that the public key is not
/// derived again for every handshake.
pub(super) struct Resolver(pub(super) Option<Keypair>);

impl CryptoResolver for Resolver {
    fn resolve_rng(&self) -> Option<Box<dyn Random>> {
        DefaultResolver.resolve_rng()
    }

    fn resolve_dh(&self, _: &DHChoice) -> Option<Box<dyn Dh>> {
        Some(Box::new(X25519(self.0.clone())))
    }

    fn resolve_hash(&self, choice: &HashChoice) -> Option<Box<dyn Hash>> {
        DefaultResolver.resolve_hash(choice)
    }

    fn resolve_cipher(&self, _: &CipherChoice) -> Option<Box<dyn Cipher>> {
        Some(Box::new(ChaChaPoly([0; 32])))
    }
}

/// snow's Diffie-Hellman function, with the key pair that has been set or generated.
struct X25519(Option<Keypair>);

impl Dh for X25519 {
    fn name(&self) -> &'static str {
        "25519"
    }

    fn pub_len(&self) -> usize {
        32
    }

    fn priv_len(&self) -> usize {
        32
    }

    fn set(&mut self, secret: &[u8]) {
        // `Resolver` has already put the static key pair here. If `snow` sets that same secret, keep the pair, to avoid
        // deriving its public key again.
        if self.privkey() != secret {
            self.0 = secret.try_into().ok().map(Keypair::from_secret);
        }
    }

    fn generate(&mut self, rng: &mut dyn Random) -> Result<(), Error> {
        let mut secret = [0; 32];
        rng.try_fill_bytes(&mut secret)?;
        self.0 = Some(Keypair::from_secret(secret));
        Ok(())
    }

    fn pubkey(&self) -> &[u8] {
        self.0.as_ref().map_or(&[], |pair| &pair.public.0)
    }

    fn privkey(&self) -> &[u8] {
        self.0.as_ref().map_or(&[], |pair| &pair.secret)
    }

    fn dh(&self, public: &[u8], out: &mut [u8]) -> Result<(), Error> {
        let shared = self.0.as_ref().and_then(|pair| pair.agree(public.get(..32)?));
        out[..32].copy_from_slice(&shared.ok_or(Error::Dh)?);
        Ok(())
    }
}

/// snow's cipher for handshake messages, with its current key.
struct ChaChaPoly([u8; 32]);

impl Cipher for ChaChaPoly {
    fn name(&self) -> &'static str {
        "ChaChaPoly"
    }

    fn set(&mut self, key: &[u8; 32]) {
        self.0 = *key;
    }

    fn encrypt(&self, counter: u64, data: &[u8], plaintext: &[u8], out: &mut [u8]) -> usize {
        let (text, rest) = out.split_at_mut(plaintext.len());
        text.copy_from_slice(plaintext);
        let tag = aead(&self.0).seal_in_place_separate_tag(nonce(counter), Aad::from(data), text);
        rest[..TAG_BYTES].copy_from_slice(tag.expect("a Noise message is short enough").as_ref());
        plaintext.len() + TAG_BYTES
    }

    fn decrypt(&self, counter: u64, data: &[u8], message: &[u8], out: &mut [u8]) -> Result<usize, Error> {
        let (text, tag) = message.split_last_chunk::<TAG_BYTES>().ok_or(Error::Decrypt)?;
        let out = out.get_mut(..text.len()).ok_or(Error::Decrypt)?;
        let opened = aead(&self.0).open_separate_gather(nonce(counter), Aad::from(data), text, tag, out);
        opened.map(|()| text.len()).map_err(|_| Error::Decrypt)
    }
}

pub(super) fn aead(key: &[u8; 32]) -> LessSafeKey {
    LessSafeKey::new(UnboundKey::new(&CHACHA20_POLY1305, key).expect("the key has 32 bytes"))
}

/// Noise's nonce for ChaChaPoly: four zero bytes, and the counter in little-endian order.
pub(super) fn nonce(counter: u64) -> Nonce {
    let mut nonce = [0; 12];
    nonce[4..].copy_from_slice(&counter.to_le_bytes());
    Nonce::assume_unique_for_key(nonce)
}
