//! Object names: `REALM/SCOPE/HASH`, and `_multipart/UPLOAD/part-N` for the parts of an unfinished upload.

use crate::RealmId;

const MULTIPART: &str = "_multipart";
/// Prefix of the hashed form of a realm name that is not a valid path component. No workspace id starts with it.
const HASHED: &str = "ws-";

fn is_component(text: &str) -> bool {
    (1..=255).contains(&text.len())
        && !text.starts_with('.')
        && !text.contains("..")
        && !text.contains(|c: char| matches!(c, '/' | '\\') || c.is_control())
}

/// An object's path: three components, none of which is hidden or can escape the store's directory.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ObjectName(Box<str>);

impl ObjectName {
    /// Parses an object's name. Returns `None` unless `text` is a legal one.
    pub fn parse(text: &str) -> Option<Self> {
        let is_legal = text.split('/').count() == 3 && text.split('/').all(is_component);
        is_legal.then(|| Self(text.into()))
    }

    /// The name `REALM/SCOPE/HASH` of an object. In Weald, `scope` is the id of the object's group. The `Option` is
    /// that of `parse`, and is always `Some` here, because every realm has a valid prefix.
    pub fn new(realm: &RealmId, scope: &[u8; 32], hash: &[u8; 32]) -> Option<Self> {
        Self::parse(&format!(
            "{}/{}",
            Self::prefix(realm, scope),
            blake3::Hash::from(*hash)
        ))
    }

    /// The first path component of all of a realm's objects. It is the realm's name, unless that is too long for a file
    /// name or would be read as a path. Then it is `ws-` followed by the BLAKE3 hash of the name.
    pub fn realm_prefix(realm: &RealmId) -> String {
        if is_component(&realm.0) {
            realm.0.to_string()
        } else {
            format!("{HASHED}{}", blake3::hash(realm.0.as_bytes()))
        }
    }

    /// Extracts the hash of the realm's name from a result of [`ObjectName::realm_prefix`]. Returns `None` if the
    /// prefix is the plain name.
    pub fn realm_hash(prefix: &str) -> Option<[u8; 32]> {
        Some(blake3::Hash::from_hex(prefix.strip_prefix(HASHED)?).ok()?.into())
    }

    /// The path `REALM/SCOPE`, which begins the names of all objects in one scope (in Weald, one group).
    pub fn prefix(realm: &RealmId, scope: &[u8; 32]) -> String {
        format!("{}/{}", Self::realm_prefix(realm), blake3::Hash::from(*scope))
    }

    /// The name as text.
    pub fn as_str(&self) -> &str {
        self.0.as_ref()
    }

    /// The inverse of [`ObjectName::new`]: [`ObjectName::realm_prefix`], scope and hash.
    pub fn split(&self) -> Option<(&str, [u8; 32], [u8; 32])> {
        let (realm, rest) = self.as_str().split_once('/')?;
        let (scope, hash) = rest.split_once('/')?;
        let bytes = |hex| blake3::Hash::from_hex(hex).ok().map(Into::into);
        Some((realm, bytes(scope)?, bytes(hash)?))
    }

    /// If this names a part of a multipart upload, returns the upload's id and the part's number. It is the inverse of
    /// [`UploadId::part`].
    pub fn as_part(&self) -> Option<(UploadId, u32)> {
        let rest = self.as_str().strip_prefix(MULTIPART)?.strip_prefix('/')?;
        let (upload, number) = rest.split_once("/part-")?;
        let upload = UploadId(u128::from_str_radix(upload, 16).ok()?.to_be_bytes());
        Some((upload, number.parse().ok().filter(|number| *number > 0)?))
    }
}

/// Identifies a multipart upload.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct UploadId(pub [u8; 16]);

impl UploadId {
    /// The name of a part. Numbers start at 1.
    pub fn part(self, number: u32) -> ObjectName {
        ObjectName(format!("{}/part-{number}", self.prefix()).into())
    }

    /// The components that the names of the upload's parts share.
    pub fn prefix(self) -> String {
        format!("{MULTIPART}/{:032x}", u128::from_be_bytes(self.0))
    }
}
