//! The envelope: its fields, the order in which they are validated, and the bytes that are signed.

use super::json::{self, Value};
use super::text::{format_time, hex, parse_time, unhex};
use super::{Code, Identity, PublicKey, Uuid};
use base64::Engine;
use std::borrow::Cow;

const REQUIRED: [&str; 10] = [
    "created_at",
    "event_body",
    "event_id",
    "event_type",
    "origin_edge",
    "protocol_version",
    "recipient_agent",
    "sender_agent",
    "signature",
    "target_edge",
];
const CAUSAL_REFS_MAX: usize = 64;
const NAME_BYTES_MAX: usize = 128;
const TYPE_BYTES_MAX: usize = 64;
/// A string body must start with this. It is reserved for end-to-end encryption.
const OPAQUE_PREFIX: &str = "e2e:";

/// A well-formed envelope. Parsing does not check the signature; [`Envelope::verify`] does.
pub struct Envelope<'a> {
    /// Identifies the event, together with the origin.
    pub event_id: Uuid,
    /// The edge that signed it.
    pub origin_edge: Cow<'a, str>,
    /// The receiving edge, or [`super::CONTROL_PLANE`].
    pub target_edge: Cow<'a, str>,
    /// An agent of the origin.
    pub sender_agent: Cow<'a, str>,
    /// An agent of the target, or `*` for all of them.
    pub recipient_agent: Cow<'a, str>,
    /// Unknown types are valid.
    pub event_type: Cow<'a, str>,
    /// The origin's clock. Informational only.
    pub created_at: Cow<'a, str>,
    /// The decoded signature.
    pub signature: [u8; 64],
    value: Value<'a>,
    text_bytes: usize,
}

impl<'a> Envelope<'a> {
    /// Validates an envelope's text.
    ///
    /// # Errors
    /// The code of the first check that fails. The order of the checks is part of the protocol.
    pub fn parse(text: &'a str) -> Result<Self, Code> {
        let value = json::parse(text).ok_or(Code::BadJson)?;
        let members = value.as_object().ok_or(Code::BadJson)?;
        if value
            .string("protocol_version")
            .is_some_and(|version| !is_supported(&version))
        {
            return Err(Code::UnsupportedVersion);
        }
        let refs = value.get("causal_refs");
        let required = members
            .iter()
            .filter(|(key, _)| REQUIRED.contains(&&**key))
            .count();
        if members.len() > required + usize::from(refs.is_some()) {
            return Err(Code::UnknownField);
        }
        if required < REQUIRED.len() {
            return Err(Code::MissingField);
        }

        let string = |key| value.string(key).ok_or(Code::BadField);
        let sized = |key, max| {
            value
                .string(key)
                .filter(|s| (1..=max).contains(&s.len()))
                .ok_or(Code::BadField)
        };
        let origin_edge = sized("origin_edge", NAME_BYTES_MAX)?;
        let target_edge = sized("target_edge", NAME_BYTES_MAX)?;
        let sender_agent = sized("sender_agent", NAME_BYTES_MAX)?;
        let recipient_agent = sized("recipient_agent", NAME_BYTES_MAX)?;
        let event_type = sized("event_type", TYPE_BYTES_MAX)?;
        let (created_at, signature) = (string("created_at")?, string("signature")?);
        string("protocol_version")?;
        let refs = refs
            .map_or(Some(&[][..]), Value::as_array)
            .ok_or(Code::BadField)?;
        match value.get("event_body") {
            Some(Value::Object(_)) => {}
            Some(Value::String(body)) if body.starts_with(OPAQUE_PREFIX) => {}
            _ => return Err(Code::BadField),
        }

        let event_id = Uuid::parse(&string("event_id")?).ok_or(Code::BadEventId)?;
        let is_id = |id: &Value| id.as_str().and_then(Uuid::parse).is_some();
        if refs.len() > CAUSAL_REFS_MAX || !refs.iter().all(is_id) || parse_time(&created_at).is_none() {
            return Err(Code::BadField);
        }
        let signature = decode_signature(&signature).ok_or(Code::BadSignatureEncoding)?;
        Ok(Self {
            event_id,
            origin_edge,
            target_edge,
            sender_agent,
            recipient_agent,
            event_type,
            created_at,
            signature,
            value,
            text_bytes: text.len(),
        })
    }

    /// An object, or a string that starts with `e2e:`.
    pub fn body(&self) -> &Value<'a> {
        self.value.get("event_body").expect("checked by parse")
    }

    /// The whole envelope as canonical JSON, which is always one line.
    pub fn canonical(&self) -> String {
        self.value.to_string()
    }

    /// The message that the signature covers.
    pub fn signed_bytes(&self) -> Vec<u8> {
        signed_bytes(&self.value, self.text_bytes)
    }

    /// Checks the signature.
    ///
    /// # Errors
    /// [`Code::BadSignature`].
    pub fn verify(&self, key: &PublicKey) -> Result<(), Code> {
        key.verifies(&self.signed_bytes(), &self.signature)
            .then_some(())
            .ok_or(Code::BadSignature)
    }
}

fn is_supported(version: &str) -> bool {
    match version.as_bytes() {
        b"1" | b"1.0" => true,
        [b'1', b'.', b'1'..=b'9', rest @ ..] => rest.iter().all(u8::is_ascii_digit),
        _ => false,
    }
}

fn decode_signature(text: &str) -> Option<[u8; 64]> {
    match text.len() {
        88 => base64::engine::general_purpose::STANDARD
            .decode(text)
            .ok()?
            .try_into()
            .ok(),
        _ => unhex(text.as_bytes()),
    }
}

/// The canonical envelope without its signature, and with its body replaced by a string of the body's canonical text.
fn signed_bytes(envelope: &Value, capacity: usize) -> Vec<u8> {
    let mut body = String::with_capacity(capacity);
    envelope
        .get("event_body")
        .unwrap_or(&Value::Null)
        .write(&mut body);
    let body = Value::from(body);
    let members = envelope
        .as_object()
        .unwrap_or_default()
        .iter()
        .filter_map(|(key, value)| match &**key {
            "signature" => None,
            "event_body" => Some(("event_body", &body)),
            key => Some((key, value)),
        });
    let mut out = String::with_capacity(capacity);
    json::write_object(members, &mut out);
    out.into_bytes()
}

/// The fields of a new envelope that its author chooses.
#[derive(Clone)]
pub struct Draft<'a> {
    /// The receiving edge, or [`super::CONTROL_PLANE`].
    pub target_edge: &'a str,
    /// An agent of the signing edge.
    pub sender_agent: &'a str,
    /// An agent of the target, or `*`.
    pub recipient_agent: &'a str,
    /// The event type.
    pub event_type: &'a str,
    /// The body. Any [`Value::Raw`] in it must be canonical.
    pub body: Value<'a>,
    /// Earlier events that this one depends on. `None` and an empty list are different envelopes.
    pub causal_refs: Option<&'a [Uuid]>,
}

impl Draft<'_> {
    /// The signed envelope as canonical JSON. The fields are not validated.
    pub fn sign(self, origin: &Identity, event_id: Uuid, unix_ms: u64) -> String {
        let refs = self
            .causal_refs
            .map(|ids| ("causal_refs", ids.iter().map(Uuid::to_string).collect()));
        let members = [
            ("created_at", format_time(unix_ms).into()),
            ("event_body", self.body),
            ("event_id", event_id.to_string().into()),
            ("event_type", self.event_type.into()),
            ("origin_edge", origin.edge_id().into()),
            ("protocol_version", "1".into()),
            ("recipient_agent", self.recipient_agent.into()),
            ("sender_agent", self.sender_agent.into()),
            ("target_edge", self.target_edge.into()),
        ];
        origin.sign_envelope(&Value::object(members.into_iter().chain(refs)))
    }
}

impl Identity {
    /// Sets the `signature` of an envelope object and returns its canonical JSON. The fields are not validated.
    pub fn sign_envelope(&self, envelope: &Value) -> String {
        let signature = hex(&self.sign(&signed_bytes(envelope, 0)));
        let members = envelope.as_object().unwrap_or_default().iter();
        let unsigned = members
            .filter(|(key, _)| key != "signature")
            .map(|(key, value)| (&**key, value.clone()));
        Value::object(unsigned.chain([("signature", signature.into())])).to_string()
    }
}
