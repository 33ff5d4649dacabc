//! The content of a pairing QR code.

use super::{Contact, Error};
use drover_wire::hex;
use drover_wire::id::PublicKey;
use drover_wire::skald::NamespaceId;
use serde_json::{Value, json};

/// What a phone needs to pair with an agent.
#[derive(Clone, PartialEq, Eq)]
pub struct Invitation {
    /// The relay's WebSocket URL.
    pub relay_url: String,
    /// The agent's public keys.
    pub agent: Contact,
    /// The secret that lets one device pair while the invitation is valid.
    pub token: [u8; 32],
}

impl Invitation {
    /// The agent's namespace.
    pub fn namespace(&self) -> NamespaceId {
        NamespaceId::of(&self.agent.key)
    }

    /// The text of the QR code.
    pub fn to_json(&self) -> String {
        json!({
            "v": 1,
            "relay_url": self.relay_url,
            "namespace_id": hex::encode(&self.namespace().0),
            "agent_ed25519_pub": hex::encode(&self.agent.key.0),
            "agent_x25519_pub": hex::encode(&self.agent.x25519),
            "pairing_token": hex::encode(&self.token),
        })
        .to_string()
    }

    /// Parses the text of a QR code.
    ///
    /// # Errors
    /// If it is malformed or its namespace does not belong to its agent key.
    pub fn from_json(text: &str) -> Result<Self, Error> {
        Ok(Self::parse(text).ok_or(crate::Error::Invalid("not a valid Skald invitation"))?)
    }

    fn parse(text: &str) -> Option<Self> {
        let json: Value = serde_json::from_str(text).ok()?;
        let field = |name| <[u8; 32]>::try_from(hex::decode(json[name].as_str()?)?).ok();
        let invitation = Self {
            relay_url: json["relay_url"].as_str()?.to_owned(),
            agent: Contact {
                key: PublicKey(field("agent_ed25519_pub")?),
                x25519: field("agent_x25519_pub")?,
            },
            token: field("pairing_token")?,
        };
        (json["v"] == 1 && invitation.namespace().0 == field("namespace_id")?).then_some(invitation)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_invitation_to_a_foreign_namespace_is_refused() {
        let agent = Contact {
            key: PublicKey([1; 32]),
            x25519: [2; 32],
        };
        let invitation = Invitation {
            relay_url: "wss://relay.example/v1/ws".into(),
            agent,
            token: [3; 32],
        };
        let text = invitation.to_json();
        assert!(Invitation::from_json(&text).is_ok_and(|parsed| parsed == invitation));
        assert!(Invitation::from_json(&text.replace(&"01".repeat(32), &"04".repeat(32))).is_err());
    }
}
