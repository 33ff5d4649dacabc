//! The trust file: the peers of a hub or an edge, their keys and their permissions.

use super::identity::{edge_id, parse_file};
use super::json::Value;
use super::text::{TIME_RULE, normalize_time, parse_time};
use super::{Code, FileError, Identity, PublicKey};
use std::collections::BTreeMap;
use std::ops::RangeInclusive;

/// The JSON member names that a peer's record in a trust file may have.
const PEER_KEYS: [&str; 7] = [
    "edge_id",
    "public_key",
    "not_before",
    "not_after",
    "status",
    "send",
    "receive",
];

/// One record of a trust file.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Peer {
    /// The peer's public key.
    pub key: PublicKey,
    /// The key's validity period, in Unix milliseconds.
    pub valid_ms: RangeInclusive<i64>,
    /// Whether the peer is revoked. A revoked peer is treated as an unknown one.
    pub revoked: bool,
    /// Whether the peer may originate envelopes.
    pub send: bool,
    /// Whether the peer may be the target of envelopes.
    pub receive: bool,
}

impl From<PublicKey> for Peer {
    /// A peer without restrictions.
    fn from(key: PublicKey) -> Self {
        Self {
            key,
            valid_ms: i64::MIN..=i64::MAX,
            revoked: false,
            send: true,
            receive: true,
        }
    }
}

impl Peer {
    /// Whether the key is within its validity period.
    pub fn is_current(&self, unix_ms: u64) -> bool {
        self.valid_ms.contains(&(unix_ms as i64))
    }

    /// Reads a peer's record, and returns its id and the peer. `extra_keys` names further JSON fields to tolerate. A
    /// peer may send and receive unless its record says otherwise.
    fn parse(record: &Value, extra_keys: &[&str]) -> Result<(String, Self), FileError> {
        only_keys(record, &[&PEER_KEYS, extra_keys].concat())?;

        let unix_ms = |value: &Value| parse_time(&normalize_time(value.as_str()?)?);
        let time = |key, default: i64| match record.get(key) {
            None => Ok(default),
            Some(value) => unix_ms(value).ok_or_else(|| FileError(format!("{key} {TIME_RULE}"))),
        };
        let flag_or_true = |key| match record.get(key) {
            None => Ok(true),
            Some(Value::Bool(value)) => Ok(*value),
            Some(_) => Err(FileError(format!("{key} must be true or false"))),
        };

        let key = PublicKey::parse(&record.string("public_key").unwrap_or_default());
        let peer = Self {
            key: key
                .ok_or("public_key must be 64 hex digits of an Ed25519 key that is not of small order")?,
            valid_ms: time("not_before", i64::MIN)?..=time("not_after", i64::MAX)?,
            revoked: match record.get("status").map(Value::as_str) {
                None | Some(Some("active")) => false,
                Some(Some("revoked")) => true,
                _ => return Err("status must be active or revoked".into()),
            },
            send: flag_or_true("send")?,
            receive: flag_or_true("receive")?,
        };
        let id = edge_id(&record.string("edge_id").unwrap_or_default())?;
        Ok((id, peer))
    }
}

/// Checks that `object` is an object, and has no other keys than the `known` ones.
fn only_keys(object: &Value, known: &[&str]) -> Result<(), FileError> {
    let members = object.as_object().ok_or("expected an object")?;
    match members.iter().find(|(key, _)| !known.contains(&&**key)) {
        Some((key, _)) => Err(FileError(format!(
            "unknown key `{}`; the keys are {}",
            format!("{key:.32}").escape_debug(),
            known.join(", ")
        ))),
        None => Ok(()),
    }
}

/// The peers that a hub or an edge trusts, as its trust file lists them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Trust {
    /// The peers by id. On an edge, its hub is one of them.
    pub peers: BTreeMap<String, Peer>,
    /// The id and the URL of the hub to connect to. Only an edge's trust file has them.
    hub: Option<(String, String)>,
}

impl Trust {
    /// A set that trusts these identities without restrictions.
    pub fn of<'a>(identities: impl IntoIterator<Item = &'a Identity>) -> Self {
        let peers = identities
            .into_iter()
            .map(|peer| (peer.edge_id().into(), peer.public_key().into()));
        Self {
            peers: peers.collect(),
            hub: None,
        }
    }

    /// Adds the hub that an edge connects to.
    #[must_use]
    pub fn with_hub(mut self, id: &str, key: PublicKey, url: &str) -> Self {
        self.peers.insert(id.into(), key.into());
        self.hub = Some((id.into(), url.into()));
        self
    }

    /// Reads the text of a trust file.
    ///
    /// # Errors
    /// The first invalid record or unknown key.
    pub fn parse(text: &str) -> Result<Self, FileError> {
        let file = parse_file(text)?;
        only_keys(&file, &["version", "hub", "edges"])?;
        let edges: &[Value] = match file.get("edges") {
            Some(edges) => edges.as_array().ok_or("edges must be an array")?,
            None => &[],
        };

        let mut trust = Self::default();
        for (i, record) in edges.iter().enumerate() {
            let (id, peer) = Peer::parse(record, &[]).map_err(|e| FileError(format!("edges[{i}]: {e}")))?;
            if trust.peers.insert(id, peer).is_some() {
                return Err(FileError(format!("edges[{i}]: duplicate edge_id")));
            }
        }

        if let Some(record) = file.get("hub") {
            let (id, peer) = Peer::parse(record, &["url"]).map_err(|e| FileError(format!("hub: {e}")))?;
            let url = record.string("url").ok_or("hub: url is required, as a string")?;

            // The hub is a peer too. `edges` may list it as well, if the two records agree.
            let listed = trust.peers.entry(id.clone()).or_insert(peer.clone());
            if *listed != peer {
                return Err("hub: edges has a different record with the same edge_id".into());
            }
            trust.hub = Some((id, url.into()));
        }
        Ok(trust)
    }

    /// The id and URL of the hub, in an edge's trust set.
    pub fn hub(&self) -> Option<(&str, &str)> {
        self.hub.as_ref().map(|(id, url)| (&**id, &**url))
    }

    /// A peer that is listed and not revoked.
    pub fn active(&self, id: &str) -> Option<&Peer> {
        self.peers.get(id).filter(|peer| !peer.revoked)
    }

    /// The key that verifies envelopes from `origin` at this time.
    ///
    /// # Errors
    /// [`Code::UntrustedOrigin`] or [`Code::ExpiredKey`].
    pub fn origin_key(&self, origin: &str, unix_ms: u64) -> Result<&PublicKey, Code> {
        let peer = self
            .active(origin)
            .filter(|peer| peer.send)
            .ok_or(Code::UntrustedOrigin)?;
        if peer.is_current(unix_ms) {
            Ok(&peer.key)
        } else {
            Err(Code::ExpiredKey)
        }
    }

    /// Whether an active peer with a current key signed this handshake transcript.
    pub fn authenticates(&self, id: &str, unix_ms: u64, transcript: &[u8], signature: &[u8; 64]) -> bool {
        self.active(id)
            .is_some_and(|peer| peer.is_current(unix_ms) && peer.key.verifies(transcript, signature))
    }
}
