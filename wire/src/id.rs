//! Weald's fixed-width identifiers. Each has its own type, so that a group id cannot be passed as a hash.

use std::cmp::Ordering;
use std::fmt;

macro_rules! bytes_id {
    ($(#[$doc:meta])* $name:ident, $len:literal) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, Hash)]
        #[repr(transparent)]
        pub struct $name(pub [u8; $len]);

        impl $name {
            /// Width in bytes.
            pub const LEN: usize = $len;

            /// The raw bytes.
            pub const fn as_bytes(&self) -> &[u8; $len] {
                &self.0
            }

            /// From a slice of exactly [`Self::LEN`] bytes; `None` for any other length.
            pub fn from_slice(bytes: &[u8]) -> Option<Self> {
                bytes.try_into().ok().map(Self)
            }

            /// The first eight bytes as a big-endian number, which orders ids that differ within them.
            const fn prefix(&self) -> u64 {
                let [a, b, c, d, e, f, g, h, ..] = self.0;
                u64::from_be_bytes([a, b, c, d, e, f, g, h])
            }
        }

        // This order equals the derived one, but the slices are compared only when the first eight bytes are equal.
        impl Ord for $name {
            fn cmp(&self, other: &Self) -> Ordering {
                let prefixes = self.prefix().cmp(&other.prefix());
                prefixes.then_with(|| self.0.cmp(&other.0))
            }
        }

        impl PartialOrd for $name {
            fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
                Some(self.cmp(other))
            }
        }

        impl From<[u8; $len]> for $name {
            fn from(bytes: [u8; $len]) -> Self {
                Self(bytes)
            }
        }

        impl From<$name> for [u8; $len] {
            fn from(id: $name) -> Self {
                id.0
            }
        }

        impl AsRef<[u8]> for $name {
            fn as_ref(&self) -> &[u8] {
                &self.0
            }
        }

        // Prints twelve hex digits, the most of a group id that a debug log may show.
        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                for byte in self.0.iter().take(6) {
                    write!(f, "{byte:02x}")?;
                }
                Ok(())
            }
        }
    };
}

bytes_id!(
    /// Identifies a group: a set of devices that can read the same messages, which they encrypt with MLS (Messaging
    /// Layer Security). The id is opaque to the relay.
    GroupId,
    32
);
bytes_id!(
    /// A BLAKE3-256 value: content address, set digest, fingerprint.
    Hash,
    32
);
bytes_id!(
    /// An Ed25519 public key: a device, a recovery key, an authorizer, a quorum member.
    PublicKey,
    32
);
bytes_id!(
    /// The form in which a workspace's access set lists a member's key: the BLAKE3 hash of the public key followed by
    /// the workspace's [`Salt`].
    EntryHash,
    32
);
bytes_id!(
    /// An Ed25519 signature.
    Signature,
    64
);
bytes_id!(
    /// The 16 bytes that identify an invite. They are part of the invite's link.
    Token,
    16
);
bytes_id!(
    /// A value that a device chooses when it redeems an invite. It identifies the device's reservation, so that a
    /// repeated request does not use the invite twice.
    Nonce,
    16
);
bytes_id!(
    /// The key under which the relay stores a *wrap*, which is a group's secret encrypted for recovery. Clients compute
    /// this key in a blinded form, and the relay treats it as opaque bytes.
    WrapTag,
    32
);
bytes_id!(
    /// A call's identifier.
    CallId,
    16
);
bytes_id!(
    /// A workspace's 32 random bytes, used to compute each [`EntryHash`].
    Salt,
    32
);

impl EntryHash {
    /// Computes the hash by which an access set lists `key`, in the workspace with this salt: BLAKE3 of the key
    /// followed by the salt.
    pub fn of(key: &PublicKey, salt: &Salt) -> Self {
        let mut hasher = blake3::Hasher::new();
        hasher.update(&key.0);
        hasher.update(&salt.0);
        Self(*hasher.finalize().as_bytes())
    }
}

impl Hash {
    /// `H(parts)`: BLAKE3 of the concatenation, without separators.
    pub fn of(parts: &[&[u8]]) -> Self {
        let mut hasher = blake3::Hasher::new();
        for part in parts {
            hasher.update(part);
        }
        Self(*hasher.finalize().as_bytes())
    }
}
