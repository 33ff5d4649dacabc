//! The `Auth` frame: what is signed, and the checks that need no state.

use super::proto::{self, auth};
use super::{Code, Frame, NamespaceId, Platform, fixed};
use crate::id::{PublicKey, Signature};
use ed25519_dalek::VerifyingKey;

/// The longest push token. APNs and FCM tokens have about 200 characters at most.
const TOKEN_BYTES_MAX: usize = 4096;

/// Where a phone receives push notifications.
#[derive(Clone, PartialEq, Eq)]
pub struct Device {
    /// iOS or Android.
    pub platform: Platform,
    /// The token for push notifications. If it is empty in a login, the relay keeps the token that it has stored for
    /// the device.
    pub token: String,
}

impl Device {
    /// An iOS device with this APNs token.
    pub fn ios(token: &str) -> Self {
        Self {
            platform: Platform::Ios,
            token: token.to_owned(),
        }
    }

    /// An Android device with this FCM token.
    pub fn android(token: &str) -> Self {
        Self {
            platform: Platform::Android,
            token: token.to_owned(),
        }
    }

    fn checked(platform: Platform, token: &str) -> Result<Self, Code> {
        if platform == Platform::Unspecified || token.len() > TOKEN_BYTES_MAX {
            return Err(Code::BadRequest);
        }
        Ok(Self {
            platform,
            token: token.to_owned(),
        })
    }
}

/// What a peer logs in as.
#[derive(Clone, PartialEq, Eq)]
pub enum Role {
    /// The owner of the namespace.
    Agent,
    /// An authorized device.
    Client(Device),
    /// A device that redeems a pairing token.
    Pairing {
        /// Where the device receives push notifications.
        device: Device,
        /// The device's X25519 public key, which the relay passes to the agent.
        x25519: [u8; 32],
        /// The secret token that the agent registered when it opened a pairing window, the period in which a new device
        /// may pair.
        token: [u8; 32],
    },
}

/// The content of a valid `Auth` frame.
#[derive(Clone, PartialEq, Eq)]
pub struct Login {
    /// The namespace to log in to. An agent does not send it; it is derived from the agent's key.
    pub namespace: NamespaceId,
    /// The key that signed the challenge.
    pub key: PublicKey,
    /// The role and its fields.
    pub role: Role,
}

/// The bytes a peer signs to answer a challenge.
pub fn challenge_bytes(nonce: &[u8; 32]) -> Vec<u8> {
    [b"skald-relay-auth-v1\0".as_slice(), nonce].concat()
}

/// Verifies an Ed25519 signature strictly: small-order keys and non-canonical signatures fail.
pub(super) fn is_signed(key: &PublicKey, message: &[u8], signature: &Signature) -> bool {
    let signature = ed25519_dalek::Signature::from_bytes(&signature.0);
    VerifyingKey::from_bytes(&key.0).is_ok_and(|key| key.verify_strict(message, &signature).is_ok())
}

impl Login {
    /// Decodes a connection's first message and verifies it against the challenge.
    ///
    /// # Errors
    /// The first failure in the protocol's order: key length, signature length, signature, remaining fields.
    pub fn verify(message: &[u8], nonce: &[u8; 32]) -> Result<Self, Code> {
        let Some(Frame::Auth(proto::Auth {
            role: Some(role),
            signature,
        })) = Frame::decode(message)?
        else {
            return Err(Code::BadRequest);
        };

        let key_field = match &role {
            auth::Role::Agent(agent) => &agent.agent_ed25519_pub,
            auth::Role::Client(client) => &client.client_ed25519_pub,
            auth::Role::Pairing(pairing) => &pairing.client_ed25519_pub,
        };
        let key = PublicKey(fixed(key_field)?);
        let signature = Signature(fixed(&signature)?);
        if !is_signed(&key, &challenge_bytes(nonce), &signature) {
            return Err(Code::InvalidSignature);
        }

        let (namespace, role) = match role {
            auth::Role::Agent(_) => (NamespaceId::of(&key), Role::Agent),
            auth::Role::Client(client) => (
                NamespaceId(fixed(&client.namespace_id)?),
                Role::Client(Device::checked(client.platform(), &client.device_token)?),
            ),
            auth::Role::Pairing(pairing) => (
                NamespaceId(fixed(&pairing.namespace_id)?),
                Role::Pairing {
                    device: Device::checked(pairing.platform(), &pairing.device_token)?,
                    x25519: fixed(&pairing.client_x25519_pub)?,
                    token: fixed(&pairing.pairing_token)?,
                },
            ),
        };
        Ok(Self { namespace, key, role })
    }

    /// The `Auth` frame, given a signature over [`challenge_bytes`].
    pub fn frame(self, signature: Signature) -> Frame {
        let namespace_id = self.namespace.0.to_vec();
        let key = self.key.0.to_vec();

        let role = match self.role {
            Role::Agent => auth::Role::Agent(proto::AuthAgent {
                agent_ed25519_pub: key,
            }),
            Role::Client(device) => auth::Role::Client(proto::AuthClient {
                namespace_id,
                client_ed25519_pub: key,
                device_token: device.token,
                platform: device.platform.into(),
            }),
            Role::Pairing {
                device,
                x25519,
                token,
            } => auth::Role::Pairing(proto::AuthPairing {
                namespace_id,
                client_ed25519_pub: key,
                client_x25519_pub: x25519.to_vec(),
                pairing_token: token.to_vec(),
                device_token: device.token,
                platform: device.platform.into(),
            }),
        };

        Frame::Auth(proto::Auth {
            role: Some(role),
            signature: signature.0.to_vec(),
        })
    }
}
