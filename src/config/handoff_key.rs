//! The operator's public key, and the sealing of an invite's link and code to it (docs/protocol/invites.md).
//!
//! To *seal* is to encrypt so that only the holder of the private key can read: X25519 with a fresh ephemeral key,
//! HKDF-SHA256 and AES-256-GCM. The result is the base64 of the ephemeral public key followed by the ciphertext.

use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use aws_lc_rs::agreement::{PrivateKey, UnparsedPublicKey, X25519, agree};
use aws_lc_rs::digest::{SHA256, digest};
use aws_lc_rs::error::Unspecified;
use aws_lc_rs::hkdf::{HKDF_SHA256, Salt};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use std::fmt;

const SALT: &[u8] = b"weald-bootstrap-handoff-v1";

/// The X25519 public key of `WEALD_RELAY_BOOTSTRAP_HANDOFF_PUBKEY`.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct HandoffKey([u8; 32]);

/// Omits the key's bytes, as `--check-config` does. The key is public, so no secrecy depends on this.
impl fmt::Debug for HandoffKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("HandoffKey")
    }
}

/// Sealing failed: the system's random number generator is unavailable.
#[derive(Debug, thiserror::Error)]
#[error("the invite could not be sealed")]
pub(crate) struct SealError(#[from] Unspecified);

impl HandoffKey {
    /// Takes the bytes of a public key. Returns `None` for a low-order point, which yields no shared secret.
    pub(crate) fn new(bytes: [u8; 32]) -> Option<Self> {
        let key = Self(bytes);
        key.seal(b"").is_ok().then_some(key)
    }

    /// The key itself.
    pub(crate) fn bytes(&self) -> [u8; 32] {
        self.0
    }

    /// The SHA-256 hash of the public key's 32 raw bytes.
    pub(crate) fn id(&self) -> [u8; 32] {
        digest(&SHA256, &self.0).as_ref().try_into().unwrap_or_default()
    }

    /// Seals `text` to this key, with a fresh ephemeral key.
    pub(crate) fn seal(&self, text: &[u8]) -> Result<String, SealError> {
        self.seal_from(&PrivateKey::generate(&X25519)?, text)
    }

    fn seal_from(&self, ephemeral: &PrivateKey, text: &[u8]) -> Result<String, SealError> {
        let mut sealed = ephemeral.compute_public_key()?.as_ref().to_vec();
        let mut text = text.to_vec();
        let key = sealing_key(ephemeral, &self.0, &self.0)?;
        // Each key encrypts one message only, so a fixed nonce is safe.
        key.seal_in_place_append_tag(Nonce::assume_unique_for_key([0; 12]), Aad::empty(), &mut text)?;
        sealed.append(&mut text);
        Ok(STANDARD.encode(sealed))
    }
}

/// Derives the shared key from our private key and their public key. The key is also bound to `recipient`, the
/// operator's public key, which is `theirs` when sealing and our own when opening.
fn sealing_key(
    ours: &PrivateKey,
    theirs: &[u8; 32],
    recipient: &[u8; 32],
) -> Result<LessSafeKey, Unspecified> {
    let theirs = UnparsedPublicKey::new(&X25519, theirs);
    agree(ours, theirs, Unspecified, |shared| {
        let key = Salt::new(HKDF_SHA256, SALT).extract(shared);
        let key = UnboundKey::from(key.expand(&[recipient], &AES_256_GCM)?);
        Ok(LessSafeKey::new(key))
    })
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use base64::engine::general_purpose::URL_SAFE_NO_PAD;
    use serde_json::Value;

    /// Decrypts a sealed blob with this private key, as the operator's control plane would.
    pub(crate) fn open(private: &[u8; 32], blob: &str) -> Option<Vec<u8>> {
        let private = PrivateKey::from_private_key(&X25519, private).ok()?;
        let public: [u8; 32] = private.compute_public_key().ok()?.as_ref().try_into().ok()?;
        let mut blob = STANDARD.decode(blob).ok()?;
        let (ephemeral, sealed) = blob.split_first_chunk_mut::<32>()?;
        let key = sealing_key(&private, ephemeral, &public).ok()?;
        let nonce = Nonce::assume_unique_for_key([0; 12]);
        Some(key.open_in_place(nonce, Aad::empty(), sealed).ok()?.to_vec())
    }

    /// The key pair of the first case in `VECTORS`: the private key, and the public key as an operator configures it.
    pub(crate) const PAIR: ([u8; 32], &str) = ([0x11; 32], "e06Qm75//kTEZaIgA31gjuNYl9Me+XLwf3SJLLD3PxM=");
    /// The id of the public key in `PAIR`, in URL-safe base64.
    pub(crate) const ID: &str = "0Zvz8IJ4LIe3g_5xNGmK7_bmbZ-Gr698-em4v0C6s_8";

    pub(crate) fn key(base64: &str) -> HandoffKey {
        HandoffKey::new(STANDARD.decode(base64).unwrap().try_into().unwrap()).unwrap()
    }

    const VECTORS: &str = r#"[{
        "handoff_public_key": "e06Qm75//kTEZaIgA31gjuNYl9Me+XLwf3SJLLD3PxM=",
        "handoff_private_key": "ERERERERERERERERERERERERERERERERERERERERERE=",
        "ephemeral_private_key": "QkJCQkJCQkJCQkJCQkJCQkJCQkJCQkJCQkJCQkJCQkI=",
        "plaintext": "https://acme.relay.weald.team/join/0011223344556677889900aabbccddee",
        "blob": "EyxEK+AQ+9V+cmAzKKp25x/MwVA6riGTJ9FNnJmT9HL/ZlaLS8uinFfIgkgtXCgehvHf8XHgJgfpFbeSWWp4/iVYVlrS0+Y/nrRyA2ydlZ7Fyk1qMeX6rOc670SHWhkB39pL1fGPHVyQgPtMvhaia8R/gQ=="
    }]"#;

    /// Sealing and opening match the vectors, and another key opens nothing.
    #[test]
    fn vectors() {
        let cases: Vec<Value> = serde_json::from_str(VECTORS).unwrap();
        for case in &cases {
            let field = |name: &str| case[name].as_str().unwrap();
            let bytes = |name: &str| <[u8; 32]>::try_from(STANDARD.decode(field(name)).unwrap()).unwrap();
            let ephemeral = PrivateKey::from_private_key(&X25519, &bytes("ephemeral_private_key")).unwrap();
            let (plaintext, blob) = (field("plaintext").as_bytes(), field("blob"));
            let key = key(field("handoff_public_key"));
            assert_eq!(key.seal_from(&ephemeral, plaintext).unwrap(), blob);
            assert_eq!(
                open(&bytes("handoff_private_key"), blob).as_deref(),
                Some(plaintext)
            );
            assert_eq!(open(&[0x21; 32], blob), None);
            for text in [&[][..], &[b'x'; 512]] {
                let sealed = key.seal(text).unwrap();
                assert_eq!(STANDARD.decode(&sealed).unwrap().len(), 32 + text.len() + 16);
                assert_eq!(
                    open(&bytes("handoff_private_key"), &sealed).as_deref(),
                    Some(text)
                );
            }
        }
        assert_eq!(URL_SAFE_NO_PAD.encode(key(PAIR.1).id()), ID);
    }

    #[test]
    fn each_sealing_has_an_ephemeral_key_of_its_own() {
        let key = key(PAIR.1);
        let (one, two) = (key.seal(b"same").unwrap(), key.seal(b"same").unwrap());
        assert_ne!(one[..40], two[..40]);
        assert_eq!(open(&PAIR.0, &one), open(&PAIR.0, &two));
    }

    #[test]
    fn nothing_can_be_sealed_to_a_point_of_low_order() {
        let mut one = [0; 32];
        one[0] = 1;
        assert!(HandoffKey::new([0; 32]).is_none() && HandoffKey::new(one).is_none());
    }
}
