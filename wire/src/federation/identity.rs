//! Keys, the key file, and the transcript that both sides sign when they connect.

use super::json::{self, Value};
use super::text::{hex, unhex};
use super::{CONTROL_PLANE, Fault};
use ed25519_dalek::{Signature, Signer, SigningKey, Verifier, VerifyingKey};
use std::fmt;

/// What is wrong with a key file or a trust file. It never quotes a secret.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct FileError(pub(super) String);

impl From<&str> for FileError {
    fn from(reason: &str) -> Self {
        Self(reason.into())
    }
}

/// Whether `text` is 1 to 64 characters of `A-Z a-z 0-9 _ . -`, as configured edge ids and agent names must be.
pub fn is_name(text: &str) -> bool {
    (1..=64).contains(&text.len())
        && text
            .bytes()
            .all(|b| b.is_ascii_alphanumeric() || b"_.-".contains(&b))
}

/// Validates the id of an edge or a hub in a key file or a trust file.
pub(super) fn edge_id(text: &str) -> Result<String, FileError> {
    if !is_name(text) || text == CONTROL_PLANE {
        return Err("edge_id must be 1 to 64 characters of A-Z a-z 0-9 _ . - and not `hub`".into());
    }
    Ok(text.into())
}

/// Parses the JSON of a key file or a trust file, and checks its version.
pub(super) fn parse_file(text: &str) -> Result<Value<'_>, FileError> {
    let file = json::parse(text).ok_or_else(|| FileError(Fault::of_json(text).to_string()))?;
    if file.unsigned("version") != Some(1) {
        return Err("version must be 1".into());
    }
    Ok(file)
}

/// An Ed25519 public key that is canonically encoded and not of small order. `Display` writes hex.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PublicKey(VerifyingKey);

impl PublicKey {
    /// Reads 64 hex digits.
    pub fn parse(text: &str) -> Option<Self> {
        let bytes = unhex(text.as_bytes())?;
        let key = VerifyingKey::from_bytes(&bytes).ok()?;
        if key.is_weak() {
            return None;
        }

        let is_canonical = key.to_edwards().compress().0 == bytes;
        is_canonical.then_some(Self(key))
    }

    /// Strict verification: an unreduced `S` and a non-canonical or small-order `R` are refused.
    pub fn verifies(&self, message: &[u8], signature: &[u8; 64]) -> bool {
        // This accepts the same signatures as `verify_strict`, but saves decompressing the signature's point `R`.
        // `verify` refuses a non-canonical `R`, because it compares `R` with a canonical encoding. An `R` of small
        // order is refused below, and the public key was checked when it was parsed.
        let signature = Signature::from_bytes(signature);
        !has_small_order(signature.r_bytes()) && self.0.verify(message, &signature).is_ok()
    }
}

/// The y coordinates of the eight points of small order, as low and high halves. Three pairs of these points share a y,
/// which leaves five values.
const SMALL_ORDER: [[u128; 2]; 5] = [
    [0x0, 0x0],
    [0x1, 0x0],
    [
        0xf098eff289f4c345b027b2c28f95e826,
        0x5fc536d880238b13933c6d305acdfd5,
    ],
    [
        0xf67100d760b3cba4fd84d3d706a17c7,
        0x7a03ac9277fdc74ec6cc392cfa53202a,
    ],
    [
        0xffffffffffffffffffffffffffffffec,
        0x7fffffffffffffffffffffffffffffff,
    ],
];

/// Whether an encoded point is one of the eight of small order.
fn has_small_order(point: &[u8; 32]) -> bool {
    let [low, high] = [0, 1].map(|half| u128::from_le_bytes(point.as_chunks().0[half]));
    // The top bit is the sign of x, and no part of y.
    SMALL_ORDER.contains(&[low, high & (u128::MAX >> 1)])
}

impl fmt::Display for PublicKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex(self.0.as_bytes()))
    }
}

/// The id and private key of an edge or a hub. `Debug` omits the private key.
#[derive(Clone, Debug)]
pub struct Identity {
    edge_id: String,
    key: SigningKey,
}

impl Identity {
    /// An identity from an RFC 8032 seed.
    ///
    /// # Errors
    /// If `id` is reserved or not a valid name ([`is_name`]).
    pub fn new(id: &str, seed: &[u8; 32]) -> Result<Self, FileError> {
        Ok(Self {
            edge_id: edge_id(id)?,
            key: SigningKey::from_bytes(seed),
        })
    }

    /// Reads the text of a key file.
    ///
    /// # Errors
    /// If a field is invalid or the public key does not match the seed.
    pub fn parse(text: &str) -> Result<Self, FileError> {
        let file = parse_file(text)?;
        let field = |key| file.string(key).unwrap_or_default();
        if field("alg") != "ed25519" {
            return Err("alg must be ed25519".into());
        }

        let seed = unhex(field("seed").as_bytes()).ok_or("seed must be 64 hex digits")?;
        let identity = Self::new(&field("edge_id"), &seed)?;
        if PublicKey::parse(&field("public_key")) != Some(identity.public_key()) {
            return Err("public_key does not match the seed".into());
        }
        Ok(identity)
    }

    /// The text of the key file, including the secret seed.
    pub fn key_file(&self) -> String {
        let file = Value::object([
            ("version", 1.into()),
            ("edge_id", self.edge_id().into()),
            ("alg", "ed25519".into()),
            ("seed", hex(self.key.as_bytes()).into()),
            ("public_key", self.public_key().to_string().into()),
        ]);
        format!("{file}\n")
    }

    /// The id by which peers know this edge or hub.
    pub fn edge_id(&self) -> &str {
        &self.edge_id
    }

    /// The key that peers put in their trust files.
    pub fn public_key(&self) -> PublicKey {
        PublicKey(self.key.verifying_key())
    }

    /// Signs with pure Ed25519.
    pub fn sign(&self, message: &[u8]) -> [u8; 64] {
        self.key.sign(message).to_bytes()
    }
}

/// Which side signs a [`Handshake`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// The edge, which is the client of the connection.
    Edge,
    /// The hub, which is the server of the connection.
    Hub,
}

/// The ids and nonces that a hub and an edge both sign when they connect, to prove their identities to each other.
#[derive(Clone, Copy)]
pub struct Handshake<'a> {
    /// The hub's id.
    pub hub_edge: &'a str,
    /// The edge's id.
    pub edge_id: &'a str,
    /// The nonce that the hub sent in `hub_hello`.
    pub hub_nonce: [u8; 32],
    /// The nonce that the edge sent in `edge_hello`.
    pub edge_nonce: [u8; 32],
}

impl Handshake<'_> {
    /// The message that `role` signs. It begins with a fixed label, whereas the signed bytes of an envelope begin with
    /// `{`, so a signature of one cannot pass for a signature of the other.
    pub fn transcript(&self, role: Role) -> Vec<u8> {
        let role = match role {
            Role::Edge => "edge",
            Role::Hub => "hub",
        };
        let names = format!(
            "federation-hub-auth-v1\0{role}\0{}\0{}\0",
            self.hub_edge, self.edge_id
        );
        [names.as_bytes(), &self.hub_nonce, &self.edge_nonce].concat()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_eight_points_of_small_order_are_recognised() {
        let bytes = SMALL_ORDER[2].map(u128::to_le_bytes);
        let generator = VerifyingKey::try_from(bytes.as_flattened())
            .expect("a point")
            .to_edwards();
        let multiples = std::iter::successors(Some(generator), |point| Some(point + generator));
        let points: std::collections::BTreeSet<_> =
            multiples.take(16).map(|point| point.compress().0).collect();
        assert_eq!(points.len(), 8);
        assert!(points.iter().all(has_small_order));
    }
}
