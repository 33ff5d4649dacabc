//! Delegation certificates, with which a device lets an agent's key write payloads in its name. They travel inside
//! encrypted payloads, so the relay never sees them.

use drover_wire::cbor::{Reader, Writer};
use drover_wire::id::{PublicKey, Signature};
use drover_wire::weald::access::{LIST_MAX, verify};

use super::fields::{Fields, list_of_some, whole};
use super::{Malformed, Rejected};
use crate::identity::Identity;

/// A device's permission for an agent (`subject`) to write payloads during a period of validity. Every payload that an
/// agent writes carries one.
///
/// [`Certificate::verify`] checks only the certificate itself. The application decides which issuers may delegate what.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Certificate {
    /// The agent.
    pub subject: PublicKey,
    /// The device that is responsible for the agent and attests for it.
    pub issuer: PublicKey,
    /// The start of the validity period, in milliseconds since the Unix epoch, inclusive.
    pub not_before_ms: u64,
    /// The end of the validity period, in milliseconds since the Unix epoch, inclusive.
    pub not_after_ms: u64,
    /// What the agent may do: at least one capability, and at most 4096.
    pub capabilities: Vec<String>,
    /// The issuer's signature.
    pub sig: Signature,
}

impl Certificate {
    /// Decodes a whole certificate.
    ///
    /// # Errors
    /// [`Malformed`].
    pub fn decode(bytes: &[u8]) -> Result<Self, Malformed> {
        whole(bytes, Self::read)
    }

    /// The canonical encoding.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        self.write(&mut Writer::new(&mut out));
        out
    }

    /// What is signed: the map of every field before the signature.
    pub fn signing_input(&self) -> Vec<u8> {
        let mut out = Vec::new();
        self.write_fields(Writer::new(&mut out).map(5));
        out
    }

    /// The certificate issued and signed by `issuer`.
    #[must_use]
    pub fn signed(mut self, issuer: &Identity) -> Self {
        self.issuer = issuer.public();
        self.sig = issuer.sign(&self.signing_input());
        self
    }

    /// Checks that the issuer authorized `author` at this time.
    ///
    /// # Errors
    /// [`Rejected::CertificateOfAnother`], [`Rejected::CertificateTime`], [`Rejected::CertificateSignature`].
    pub fn verify(&self, author: &PublicKey, at_ms: u64) -> Result<(), Rejected> {
        if self.subject != *author || self.subject == self.issuer {
            return Err(Rejected::CertificateOfAnother);
        }
        if !(self.not_before_ms..=self.not_after_ms).contains(&at_ms) {
            return Err(Rejected::CertificateTime);
        }
        if !verify(&self.issuer, &self.signing_input(), &self.sig) {
            return Err(Rejected::CertificateSignature);
        }
        Ok(())
    }

    pub(super) fn read(reader: &mut Reader<'_>) -> Result<Self, Malformed> {
        let mut fields = Fields::open(reader)?;
        let certificate = Self {
            subject: PublicKey(*fields.required(1)?.fixed()?),
            issuer: PublicKey(*fields.required(2)?.fixed()?),
            not_before_ms: fields.required(3)?.uint()?,
            not_after_ms: fields.required(4)?.uint()?,
            capabilities: capabilities(fields.required(5)?)?,
            sig: Signature(*fields.required(6)?.fixed()?),
        };
        fields.end()?;
        Ok(certificate)
    }

    pub(super) fn write(&self, w: &mut Writer<&mut Vec<u8>>) {
        self.write_fields(w.map(6));
        w.uint(6u8).bytes(self.sig);
    }

    fn write_fields(&self, w: &mut Writer<&mut Vec<u8>>) {
        w.uint(1u8).bytes(self.subject);
        w.uint(2u8).bytes(self.issuer);
        w.uint(3u8).uint(self.not_before_ms);
        w.uint(4u8).uint(self.not_after_ms);
        w.uint(5u8).array(self.capabilities.len());
        for capability in &self.capabilities {
            w.text(capability);
        }
    }
}

fn capabilities(reader: &mut Reader<'_>) -> Result<Vec<String>, Malformed> {
    // A `String` takes 24 bytes of memory but can be encoded in one, so a small input could allocate far more than its
    // size. This list therefore has its own limit on its length.
    let mut ahead = *reader;
    if ahead.array()? > LIST_MAX {
        return Err(Malformed::TooLong);
    }
    list_of_some("capabilities", reader, 1, |r| Ok(r.text()?.to_owned()))
}
