//! Typed bodies of the kinds that a security property depends on. All other bodies are opaque to this crate.

use bytes::Bytes;
use drover_wire::cbor::{Reader, Writer};
use drover_wire::id::{GroupId, Hash, PublicKey, WrapTag};

use super::fields::{Fields, list, list_of_some, whole};
use super::{Kind, Malformed};

/// A body with a known shape.
pub trait Body: Sized {
    /// The kind of payload that carries it.
    const KIND: Kind;

    /// Decodes a whole body.
    ///
    /// # Errors
    /// [`Malformed`].
    fn decode(body: &Bytes) -> Result<Self, Malformed>;

    /// The canonical encoding.
    fn encode(&self) -> Bytes;
}

/// The length of a 32-byte string in CBOR, including its two-byte header.
const ID_BYTES: usize = 34;

/// An attestation ([`Kind::HEAD_ATTEST`]), which lists the latest payload that its sender has seen from each author in
/// each group. A device sends one when it connects, and then every
/// [`ATTEST_PERIOD_MS`](super::attest::ATTEST_PERIOD_MS) while connected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HeadAttest {
    /// What the sender has seen in each group. There is at least one group.
    pub groups: Vec<GroupHeads>,
}

/// The part of an attestation that concerns one group: the latest payload seen from each author.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupHeads {
    /// The group.
    pub group: GroupId,
    /// The head of every author that the attester has seen, including itself and the agents whose keys it holds. There is
    /// at least one.
    pub heads: Vec<AuthorHead>,
}

/// The head of one author's chain: the latest of that author's payloads that the attester has seen.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AuthorHead {
    /// The author.
    pub author: PublicKey,
    /// Highest counter seen.
    pub ctr: u64,
    /// Content address of the envelope with that counter.
    pub hash: Hash,
    /// Set if the chain belongs to an agent whose certificate the attesting device has issued. This crate puts the
    /// agent's key here, but the format also allows the device's, so use [`AuthorHead::subject`] to get the agent's.
    pub proxied_for: Option<PublicKey>,
}

impl AuthorHead {
    /// The author whose chain this head describes, which is normally `author`. `attester` is the device that published
    /// the head. For an agent that this device has certified, the payload format does not say which of `author` and
    /// `proxied_for` holds the agent's key, so this returns the one that is not the attester's.
    pub fn subject(&self, attester: &PublicKey) -> PublicKey {
        match self.proxied_for {
            Some(agent) if agent != *attester => agent,
            _ => self.author,
        }
    }
}

impl Body for HeadAttest {
    const KIND: Kind = Kind::HEAD_ATTEST;

    fn decode(body: &Bytes) -> Result<Self, Malformed> {
        whole(body, |r| {
            let mut fields = Fields::open(r)?;
            let groups = list_of_some(
                "groups",
                fields.required(1)?,
                ID_BYTES + 2 * ID_BYTES,
                GroupHeads::read,
            )?;
            fields.end()?;
            Ok(Self { groups })
        })
    }

    fn encode(&self) -> Bytes {
        let mut out = Vec::new();
        let mut w = Writer::new(&mut out);
        w.map(1).uint(1u8).array(self.groups.len());
        for group in &self.groups {
            w.map(2).uint(1u8).bytes(group.group);
            w.uint(2u8).array(group.heads.len());
            for head in &group.heads {
                w.map(if head.proxied_for.is_some() { 4 } else { 3 });
                w.uint(1u8).bytes(head.author);
                w.uint(2u8).uint(head.ctr);
                w.uint(3u8).bytes(head.hash);
                if let Some(agent) = head.proxied_for {
                    w.uint(4u8).bytes(agent);
                }
            }
        }
        out.into()
    }
}

impl GroupHeads {
    fn read(r: &mut Reader<'_>) -> Result<Self, Malformed> {
        let mut fields = Fields::open(r)?;
        let heads = Self {
            group: GroupId(*fields.required(1)?.fixed()?),
            heads: list_of_some("heads", fields.required(2)?, 2 * ID_BYTES, AuthorHead::read)?,
        };
        fields.end()?;
        Ok(heads)
    }
}

impl AuthorHead {
    fn read(r: &mut Reader<'_>) -> Result<Self, Malformed> {
        let mut fields = Fields::open(r)?;
        let head = Self {
            author: PublicKey(*fields.required(1)?.fixed()?),
            ctr: fields.required(2)?.uint()?,
            hash: Hash(*fields.required(3)?.fixed()?),
            proxied_for: match fields.optional(4)? {
                Some(r) => Some(PublicKey(*r.fixed()?)),
                None => None,
            },
        };
        fields.end()?;
        Ok(head)
    }
}

/// An author's signed declaration that it has lost track of its own chain of payloads and resumes at a later counter
/// ([`Kind::CHAIN_RESET`]). The resulting gap does not count as tampering.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ChainReset {
    /// The counter of the author's last payload whose envelope hash it still knows.
    pub last_ctr: u64,
    /// The content address of the envelope with the counter `last_ctr`. It is all zeros if the author knows none.
    pub last_hash: Hash,
    /// The counter at which the author resumes.
    pub resumes_at: u64,
    /// Milliseconds since the Unix epoch by the author's clock.
    pub declared_at_ms: u64,
}

impl Body for ChainReset {
    const KIND: Kind = Kind::CHAIN_RESET;

    fn decode(body: &Bytes) -> Result<Self, Malformed> {
        whole(body, |r| {
            let mut fields = Fields::open(r)?;
            let reset = Self {
                last_ctr: fields.required(1)?.uint()?,
                last_hash: Hash(*fields.required(2)?.fixed()?),
                resumes_at: fields.required(3)?.uint()?,
                declared_at_ms: fields.required(4)?.uint()?,
            };
            fields.end()?;
            Ok(reset)
        })
    }

    fn encode(&self) -> Bytes {
        let mut out = Vec::new();
        let mut w = Writer::new(&mut out);
        w.map(4).uint(1u8).uint(self.last_ctr);
        w.uint(2u8).bytes(self.last_hash);
        w.uint(3u8).uint(self.resumes_at);
        w.uint(4u8).uint(self.declared_at_ms);
        out.into()
    }
}

/// A group's secret and its MLS GroupInfo, encrypted to a recovery key ([`Kind::RECOVERY_WRAP`]). This is the copy in
/// the group's log. The relay's separate copy is sent as a WRAP frame, by [`crate::weald::keys::store_wrap`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecoveryWrap {
    /// The sealed secret of the current epoch.
    pub epoch_secret: Bytes,
    /// The sealed current GroupInfo.
    pub group_info: Bytes,
    /// The identifier under which the wrap is stored. It is a blinded value that changes with each epoch, and is never
    /// the recovery key itself.
    pub tag: WrapTag,
}

impl Body for RecoveryWrap {
    const KIND: Kind = Kind::RECOVERY_WRAP;

    fn decode(body: &Bytes) -> Result<Self, Malformed> {
        whole(body, |r| {
            let mut fields = Fields::open(r)?;
            let wrap = Self {
                epoch_secret: body.slice_ref(fields.required(1)?.bytes()?),
                group_info: body.slice_ref(fields.required(2)?.bytes()?),
                tag: WrapTag(*fields.required(3)?.fixed()?),
            };
            fields.end()?;
            Ok(wrap)
        })
    }

    fn encode(&self) -> Bytes {
        let mut out = Vec::new();
        let mut w = Writer::new(&mut out);
        w.map(3).uint(1u8).bytes(&self.epoch_secret);
        w.uint(2u8).bytes(&self.group_info);
        w.uint(3u8).bytes(self.tag);
        out.into()
    }
}

/// A Welcome into a two-person group, published in the workspace's root group ([`Kind::DM_WELCOME`]). It names no
/// group, so that other members do not learn which pair opened a conversation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DmWelcome {
    /// The tag of the key package that the Welcome is for; see [`DmWelcome::tag_for`].
    pub tag: Hash,
    /// The MLS Welcome.
    pub welcome: Bytes,
}

impl DmWelcome {
    /// `H("weald dm welcome v1", key_package_ref)`: how the invited device finds its Welcome.
    pub fn tag_for(key_package_ref: &[u8]) -> Hash {
        Hash::of(&[b"weald dm welcome v1", key_package_ref])
    }
}

impl Body for DmWelcome {
    const KIND: Kind = Kind::DM_WELCOME;

    /// The payload format defines this body both as a map and as an array, so both forms are accepted. `encode` writes
    /// the map.
    fn decode(body: &Bytes) -> Result<Self, Malformed> {
        whole(body, |r| {
            let mut ahead = *r;
            if ahead.array_of(2).is_ok() {
                let welcome = Self {
                    tag: Hash(*ahead.fixed()?),
                    welcome: body.slice_ref(ahead.bytes()?),
                };
                *r = ahead;
                return Ok(welcome);
            }

            let mut fields = Fields::open(r)?;
            let welcome = Self {
                tag: Hash(*fields.required(1)?.fixed()?),
                welcome: body.slice_ref(fields.required(2)?.bytes()?),
            };
            fields.end()?;
            Ok(welcome)
        })
    }

    fn encode(&self) -> Bytes {
        let mut out = Vec::new();
        let mut w = Writer::new(&mut out);
        w.map(2).uint(1u8).bytes(self.tag);
        w.uint(2u8).bytes(&self.welcome);
        out.into()
    }
}

/// Tells the members which media objects a group still refers to ([`Kind::MEDIA_RETAIN`]). The relay cannot read it. To
/// make the relay keep the objects, use [`crate::weald::retention::publish_manifest`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MediaRetain {
    /// The media objects that are still needed, each identified by the hash of its encrypted content.
    pub blobs: Vec<Hash>,
    /// When the author made this list, in milliseconds since the Unix epoch.
    pub asserted_at_ms: u64,
}

impl Body for MediaRetain {
    const KIND: Kind = Kind::MEDIA_RETAIN;

    fn decode(body: &Bytes) -> Result<Self, Malformed> {
        whole(body, |r| {
            let mut fields = Fields::open(r)?;
            let retain = Self {
                blobs: list(fields.required(1)?, ID_BYTES, |r| Ok(Hash(*r.fixed()?)))?,
                asserted_at_ms: fields.required(2)?.uint()?,
            };
            fields.end()?;
            Ok(retain)
        })
    }

    fn encode(&self) -> Bytes {
        let mut out = Vec::new();
        let mut w = Writer::new(&mut out);
        w.map(2).uint(1u8).bytes_array(&self.blobs);
        w.uint(2u8).uint(self.asserted_at_ms);
        out.into()
    }
}

/// A device's description of itself for the workspace's list of members ([`Kind::ROSTER_UPDATE`]). A reader should
/// accept it only while the device is in the access set.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RosterEntry {
    /// The device, which is the payload's author.
    pub device: PublicKey,
    /// The member's handle (user name), in normalized form.
    pub handle: String,
    /// Display name.
    pub display_name: String,
    /// An id that the device gives for the machine that it runs on. The format allows any text.
    pub machine: String,
    /// Email.
    pub email: Option<String>,
    /// Device label.
    pub label: Option<String>,
    /// When the device made this entry, in milliseconds since the Unix epoch.
    pub claimed_at_ms: u64,
}

impl Body for RosterEntry {
    const KIND: Kind = Kind::ROSTER_UPDATE;

    fn decode(body: &Bytes) -> Result<Self, Malformed> {
        fn text(r: &mut Reader<'_>) -> Result<String, Malformed> {
            Ok(r.text()?.to_owned())
        }

        whole(body, |r| {
            let mut fields = Fields::open(r)?;
            let entry = Self {
                device: PublicKey(*fields.required(1)?.fixed()?),
                handle: text(fields.required(2)?)?,
                display_name: text(fields.required(3)?)?,
                machine: text(fields.required(4)?)?,
                email: fields.optional(5)?.map(text).transpose()?,
                label: fields.optional(6)?.map(text).transpose()?,
                claimed_at_ms: fields.required(7)?.uint()?,
            };
            fields.end()?;
            Ok(entry)
        })
    }

    fn encode(&self) -> Bytes {
        let mut out = Vec::new();
        let mut w = Writer::new(&mut out);

        let optional_count = self.email.iter().count() + self.label.iter().count();
        w.map(5 + optional_count);
        w.uint(1u8).bytes(self.device);
        w.uint(2u8).text(&self.handle);
        w.uint(3u8).text(&self.display_name);
        w.uint(4u8).text(&self.machine);
        if let Some(email) = &self.email {
            w.uint(5u8).text(email);
        }
        if let Some(label) = &self.label {
            w.uint(6u8).text(label);
        }
        w.uint(7u8).uint(self.claimed_at_ms);
        out.into()
    }
}
