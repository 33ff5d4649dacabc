//! The envelope: its fields, the order in which they are validated, and the bytes that are signed.

use super::json::{self, Value};
use super::text::{format_time, hex, parse_time, unhex};
use super::{Code, Fault, Identity, PublicKey, Uuid};
use base64::Engine;
use std::borrow::Cow;

/// The keys that every envelope has. The only other key is the optional `causal_refs`.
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
/// The length of a 64-byte signature in padded base64.
const SIGNATURE_BASE64_CHARS: usize = 88;
/// The prefix that a body must have if it is a string. Such bodies are reserved for end-to-end encryption.
const OPAQUE_PREFIX: &str = "e2e:";

/// A well-formed envelope. Parsing does not check the signature; [`Envelope::verify`] does.
pub struct Envelope<'a> {
    /// The event's id. Only the pair of `origin_edge` and this id identifies an event.
    pub event_id: Uuid,
    /// The edge that signed the envelope.
    pub origin_edge: Cow<'a, str>,
    /// The receiving edge, or [`super::CONTROL_PLANE`].
    pub target_edge: Cow<'a, str>,
    /// The name of the sending agent, which is a participant that is local to `origin_edge`.
    pub sender_agent: Cow<'a, str>,
    /// The name of the receiving agent, which is a participant that is local to `target_edge`, or `*` for all agents of
    /// that edge.
    pub recipient_agent: Cow<'a, str>,
    /// The event's type. Unknown types are valid.
    pub event_type: Cow<'a, str>,
    /// When the envelope was created, by the origin's clock. It is only informational.
    pub created_at: Cow<'a, str>,
    /// The decoded signature.
    pub signature: [u8; 64],
    value: Value<'a>,
    /// The length of the parsed text, which sizes the buffers for the signed bytes.
    text_bytes: usize,
}

impl<'a> Envelope<'a> {
    /// Validates an envelope's text.
    ///
    /// # Errors
    /// The code of the first check that fails. The order of the checks is part of the protocol.
    pub fn parse(text: &'a str) -> Result<Self, Code> {
        // Finding where the JSON is wrong takes a second pass over the text. The hub and the edges need only the code,
        // so that pass is left to `parse_explained`.
        let value = json::parse(text).ok_or(Code::BadJson)?;
        Self::validate(value, text.len()).map_err(|fault| fault.code)
    }

    /// Validates an envelope's text like [`Envelope::parse`], but explains a failure. Use it for input that a person
    /// can correct.
    ///
    /// # Errors
    /// The code that [`Envelope::parse`] would return, with the offending field and the rule that it breaks.
    pub fn parse_explained(text: &'a str) -> Result<Self, Fault> {
        let value = json::parse(text).ok_or_else(|| Fault::of_json(text))?;
        Self::validate(value, text.len())
    }

    /// Checks a parsed envelope in the protocol's order: its version and keys, the types and sizes of its fields, and
    /// then their formats.
    fn validate(value: Value<'a>, text_bytes: usize) -> Result<Self, Fault> {
        check_version_and_keys(&value)?;

        let bad = |key, rule: &'static str| Fault::new(Code::BadField, key, rule);
        let bad_refs = || {
            bad(
                "causal_refs",
                "must be an array of at most 64 lower-case UUIDs of version 7",
            )
        };
        let string = |key| value.string(key).ok_or_else(|| bad(key, "must be a string"));
        let sized = |key, max| {
            value
                .string(key)
                .filter(|s| (1..=max).contains(&s.len()))
                .ok_or_else(|| {
                    Fault::new(
                        Code::BadField,
                        key,
                        format!("must be a string of 1 to {max} bytes"),
                    )
                })
        };

        // The types and sizes of the fields.
        let origin_edge = sized("origin_edge", NAME_BYTES_MAX)?;
        let target_edge = sized("target_edge", NAME_BYTES_MAX)?;
        let sender_agent = sized("sender_agent", NAME_BYTES_MAX)?;
        let recipient_agent = sized("recipient_agent", NAME_BYTES_MAX)?;
        let event_type = sized("event_type", TYPE_BYTES_MAX)?;
        let created_at = string("created_at")?;
        let signature = string("signature")?;
        // `check_version_and_keys` lets a version pass that is not a string.
        string("protocol_version")?;
        let refs: &[Value] = match value.get("causal_refs") {
            Some(refs) => refs.as_array().ok_or_else(bad_refs)?,
            None => &[],
        };
        match value.get("event_body") {
            Some(Value::Object(_)) => {}
            Some(Value::String(body)) if body.starts_with(OPAQUE_PREFIX) => {}
            _ => {
                return Err(bad(
                    "event_body",
                    "must be an object, or a string that starts with e2e:",
                ));
            }
        }

        // The formats of the ids, the time and the signature.
        let event_id = Uuid::parse(&string("event_id")?).ok_or_else(|| {
            Fault::new(
                Code::BadEventId,
                "event_id",
                "must be a lower-case UUID of version 7",
            )
        })?;
        let is_id = |id: &Value| id.as_str().and_then(Uuid::parse).is_some();
        if refs.len() > CAUSAL_REFS_MAX || !refs.iter().all(is_id) {
            return Err(bad_refs());
        }
        if parse_time(&created_at).is_none() {
            return Err(bad(
                "created_at",
                "must be a UTC time that ends in Z, such as 2030-01-31T12:00:00.000Z",
            ));
        }
        let signature = decode_signature(&signature).ok_or_else(|| {
            Fault::new(
                Code::BadSignatureEncoding,
                "signature",
                "must be 128 hex digits or 88 characters of base64",
            )
        })?;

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
            text_bytes,
        })
    }

    /// The event's body: an object, or a string that starts with `e2e:`.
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
        if key.verifies(&self.signed_bytes(), &self.signature) {
            Ok(())
        } else {
            Err(Code::BadSignature)
        }
    }
}

/// Checks that `value` is an object of a supported version, with no unknown key and with every required one.
fn check_version_and_keys(value: &Value) -> Result<(), Fault> {
    let Some(members) = value.as_object() else {
        return Err(Fault::new(Code::BadJson, "", "must be a JSON object"));
    };

    if let Some(version) = value.string("protocol_version")
        && !is_supported(&version)
    {
        return Err(Fault::new(
            Code::UnsupportedVersion,
            "protocol_version",
            r#"must be "1" or "1.N""#,
        ));
    }

    let mut keys = members.iter().map(|(key, _)| &**key);
    if let Some(key) = keys.find(|key| !REQUIRED.contains(key) && *key != "causal_refs") {
        let rule = format!(
            "is not a field; an envelope has {} and optionally causal_refs",
            REQUIRED.join(", ")
        );
        return Err(Fault::new(Code::UnknownField, key, rule));
    }

    // The parser refuses duplicate keys and all keys are known by now, so their number shows whether one is missing,
    // without a lookup for each.
    let optional_keys = if value.get("causal_refs").is_some() { 1 } else { 0 };
    if members.len() < REQUIRED.len() + optional_keys {
        let missing = REQUIRED.into_iter().find(|key| value.get(key).is_none());
        return Err(Fault::new(
            Code::MissingField,
            missing.unwrap_or_default(),
            "is required",
        ));
    }
    Ok(())
}

/// Whether `version` is `1`, or `1.N` without leading zeros.
fn is_supported(version: &str) -> bool {
    match version.as_bytes() {
        b"1" | b"1.0" => true,
        [b'1', b'.', b'1'..=b'9', rest @ ..] => rest.iter().all(u8::is_ascii_digit),
        _ => false,
    }
}

/// Reads a signature in padded base64 or in hex.
fn decode_signature(text: &str) -> Option<[u8; 64]> {
    if text.len() == SIGNATURE_BASE64_CHARS {
        let bytes = base64::engine::general_purpose::STANDARD.decode(text).ok()?;
        bytes.try_into().ok()
    } else {
        unhex(text.as_bytes())
    }
}

/// Builds the bytes that an envelope's signature covers: the canonical JSON of the envelope without its `signature`
/// member, and with its body replaced by a JSON string that holds the body's canonical text.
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
    /// The name of the sending agent, which is a participant that is local to the edge that signs the envelope.
    pub sender_agent: &'a str,
    /// The name of the receiving agent, which is a participant that is local to `target_edge`, or `*` for all agents of
    /// that edge.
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
