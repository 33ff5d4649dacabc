//! `manifest.json`: the length and BLAKE3 digest of every other member. A long list is kept in a temporary file.
//!
//! The list is followed by the archive's [`ChainLink`], and that by its [`Label`] in the last line, so each can be read without
//! what is before it. Earlier releases ignore the fields that they do not know.
//!
//! Earlier releases refuse a tar member that they do not know. So the relay's
//! [setup](crate::backup::contents::setup), its settings and the files that they name, is not a member but a field of
//! the manifest, between the list and the link.

use crate::backup::scratch;
use crate::server::identity::Instance;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::de::{Deserializer, Error as _, SeqAccess, Visitor};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, BufRead as _, BufReader, Cursor, Error, Read, Seek as _, Write as _};
use tempfile::SpooledTempFile;

pub(crate) const MANIFEST: &str = "manifest.json";
/// The manifest version of the backups of wealdrelay, which are made from PostgreSQL.
const POSTGRES_VERSION: u64 = 1;
/// The manifest version of a full archive, and the lowest that Drover writes.
const FULL_VERSION: u64 = 2;
/// The manifest version of an increment. Earlier releases refuse it, instead of taking it for a full archive.
const INCREMENT_VERSION: u64 = 3;
/// The manifest version if workspaces were deleted while the export ran ([`ChainLink::deleted`]). Earlier releases must
/// refuse it, because they would restore the incomplete remains of those workspaces.
const WITH_DELETIONS_VERSION: u64 = 4;
/// How many bytes of the manifest's binary fields (`state`, `versions` and `setup`) go into one line of Base64.
const STATE_LINE_BYTES: usize = 48 << 10;
pub(crate) const POSTGRES: &str = "this is a PostgreSQL backup of wealdrelay, not an archive of drover";
const IN_MEMORY_BYTES: usize = 4 << 20;

/// The names of the keys and settings in an archive. [`crate::backup::contents::holdings`] says how they are formed.
pub(crate) type Holdings = BTreeSet<String>;

/// A member of an archive, as the manifest lists it.
#[derive(PartialEq, Serialize, Deserialize)]
pub(crate) struct Entry {
    pub(crate) name: String,
    pub(crate) bytes: u64,
    blake3: String,
}

impl Entry {
    /// The digest of the member's content.
    pub(crate) fn digest(&self) -> Option<blake3::Hash> {
        blake3::Hash::from_hex(&self.blake3).ok()
    }
}

/// A store whose series of backups was taken over by a restored copy of it. The store may still be running, so it can
/// become the writer again if it exports before a deadline. See
/// [`crate::backup::lineage::succession`].
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Predecessor {
    /// Tells the predecessor from its restored copies, which have the same identity. It is `None` if the store ran an
    /// earlier release, which did not record an instance.
    pub(crate) instance: Option<Instance>,
    /// Until this time, in Unix milliseconds, the store may reclaim its backups from the copy by exporting again.
    pub(crate) until_ms: u64,
}

/// A commit of an embedded store, in one of its [timelines](drover_storage::Timelines).
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Position {
    pub(crate) timeline: String,
    pub(crate) commit: u64,
}

/// Describes an archive in a few hundred bytes. For an archive of an earlier release, only `id` and `follows` are known.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Label {
    /// The archive's id: a hash of its members and of its state, the summary of what the store held.
    #[serde(rename = "archive")]
    pub(crate) id: String,
    /// For an increment, the id of the archive before it.
    pub(crate) follows: Option<String>,
    /// The [identity](crate::server::identity) of the store or workspace whose backup this is. It is `None` if that
    /// had no identity yet, or if an earlier release wrote the archive.
    pub(crate) owner: Option<String>,
    /// Which store wrote the archive. An original and its restored copies have the same `owner`, and differ in this
    /// field.
    pub(crate) instance: Option<Instance>,
    /// The stores that wrote this series of backups until a restored copy of them recently became its writer. Their
    /// identity is this label's `owner`. Each may become the writer again by exporting before its deadline.
    pub(crate) predecessors: Vec<Predecessor>,
    /// For an archive of `export --chain`, where the store had last stored a message once its records were read. It is
    /// `None` for a database, and if only release 0.13.0 or an earlier one had stored any, or took part in the export.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) last_message: Option<Position>,
    /// When the export began, in Unix milliseconds. The archive holds all that was acknowledged before.
    pub(crate) time_ms: Option<u64>,
    /// The number of objects that workspaces claimed, but that the object store had lost and the archive therefore
    /// lacks.
    pub(crate) missing_objects: u64,
    /// How many of the missing objects are there, but [damaged](crate::backup::contents::changed_objects). It is `None`
    /// if release 0.13.0 or an earlier one wrote the archive, which may then hold damaged objects too.
    pub(crate) damaged_objects: Option<u64>,
    /// The name of a setting whose value is a key that clients pin, such as the TrueSeal key, if the archive does not
    /// hold that key.
    pub(crate) key_left_in: Option<String>,
    /// The keys and other files that belong in an encrypted archive, but that the export could not read. Each is
    /// identified by its path or by the name of its setting. Release 0.3.0 prunes by this list.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) unread: Vec<String>,
    /// The keys and settings that the archive holds. It is `None` if an earlier release wrote it.
    pub(crate) holds: Option<Holdings>,
    /// What an earlier archive holds and this one lacks, unless it is a setting that the relay is known not to have any
    /// more. Pruning keeps the last chain with each.
    #[serde(skip_serializing_if = "Holdings::is_empty")]
    pub(crate) lost: Holdings,
    /// The realms of the workspaces that cannot be restored from this archive, because an import was writing them during
    /// the export. They were not deleted, so this archive supersedes no earlier one that holds them. It is `None`
    /// if release 0.11.0 or an earlier one wrote the archive, which may then lack such workspaces too.
    pub(crate) left_out: Option<BTreeSet<String>>,
    /// Where the objects are, if `--database-only` left them out.
    pub(crate) objects_left_in: Option<String>,
    /// For an archive of `export --chain`, the number of the first chain in the archive's folder that is known to be a
    /// backup of the same store. Chains with lower numbers may be another store's, so they are never deleted. The
    /// number is 0 for other archives.
    pub(crate) first_chain: u32,
    /// The name that the archive was written under.
    pub(crate) name: Option<String>,
    /// The file name of the archive that this one follows, if the two were in the same folder.
    pub(crate) previous: Option<String>,
    /// The length of the [`ChainLink`]'s JSON text, which directly precedes the label. A reader uses it to seek to the link.
    pub(crate) link_bytes: u64,
    /// A hash of the [`ChainLink`]'s fields, against which a reader checks them.
    pub(crate) link_hash: String,
    /// The hash of the encoded setup (the relay's settings and the files that they name), if the archive holds one.
    pub(crate) setup_hash: Option<String>,
}

/// A [`Label`] as a sorted map, the form in which it is hashed. It keeps fields that only a later release knows, since
/// the hash covers them too.
type LabelFields = BTreeMap<String, Value>;

/// The part of a manifest that links an archive into its chain: what the next increment and a restore need to know
/// besides the list of members.
#[derive(Default)]
pub(crate) struct ChainLink {
    pub(crate) label: Label,
    /// The workspace, if the archive holds only one.
    pub(crate) workspace: Option<String>,
    /// The realms of the workspaces that were deleted during the export. The archive may hold a part of each.
    pub(crate) deleted: Vec<String>,
    /// The paths of the key files that the archive does not hold.
    pub(crate) keys_left_out: Vec<String>,
    state: Option<Lines>,
    versions: Option<Lines>,
    setup: Option<Lines>,
}

impl ChainLink {
    /// Moves the encoded setup out of the link: the relay's settings and the files that they name. It is `None` on a
    /// second call, if the archive has none, or if the link comes from `parse_link`, which does not read the setup.
    pub(crate) fn setup(&mut self) -> io::Result<Option<Vec<u8>>> {
        self.setup.take().map(Lines::into_bytes).transpose()
    }

    /// If this archive has no saved settings, takes those of `before`, the previous archive of its chain. Release 0.2.0
    /// writes none.
    pub(crate) fn inherit_setup(&mut self, before: &mut Self) {
        if self.setup.is_none() {
            self.setup = before.setup.take();
        }
    }

    /// The encoding of the [state](drover_storage::archive::State) after this archive. Earlier releases may have written none.
    pub(crate) fn state(&mut self) -> io::Result<Option<Vec<u8>>> {
        self.state.take().map(Lines::into_bytes).transpose()
    }

    /// The [version](crate::backup::lineage::previous_archive::PreviousArchive::version) of each object, and a mark
    /// for each damaged one. Earlier releases wrote none.
    pub(crate) fn versions(&mut self) -> io::Result<Option<Vec<u8>>> {
        self.versions.take().map(Lines::into_bytes).transpose()
    }
}

/// A [`ChainLink`] that is yet to be written. The label's `id`, `link_bytes`, `link_hash` and `setup_hash` are computed when
/// it is.
#[derive(Default)]
pub(crate) struct Draft {
    pub(crate) label: Label,
    pub(crate) workspace: Option<String>,
    pub(crate) deleted: Vec<String>,
    pub(crate) keys_left_out: Vec<String>,
    pub(crate) state: Vec<u8>,
    pub(crate) versions: Vec<u8>,
    pub(crate) setup: Option<Vec<u8>>,
}

impl Draft {
    /// Renders the manifest's JSON fields for the setup (the saved settings and files), the [`ChainLink`] and the [`Label`].
    /// `checksum` is that of the manifest's list of tar members, and goes into the archive's id.
    ///
    /// `state` summarises what the store held, and `versions` has a hash of each object's modification time. The next
    /// increment is computed against both.
    fn into_text(self, checksum: &str) -> io::Result<String> {
        let mut label = self.label;
        let state = blake3::hash(&self.state);
        label.id = link_id(
            checksum,
            label.follows.as_deref(),
            self.workspace.as_deref(),
            state,
        );

        // Earlier releases recompute the id, so it cannot cover newer fields such as `versions`. A second hash covers
        // the whole link except `id` and `follows`, which are checked against their copies in the label.
        let lists = [&self.deleted[..], &self.keys_left_out];
        label.link_hash = link_hash(
            self.workspace.as_deref(),
            lists,
            [state, blake3::hash(&self.versions)],
        );

        // Render the link, the fields from `id` to `versions`, and measure it. Empty optional fields are left out.
        let mut text = format!("\"id\":{}", json!(label.id));
        for (name, value) in [
            ("follows", json!(label.follows)),
            ("workspace", json!(self.workspace)),
            ("deleted", json!(self.deleted)),
            ("keys_left_out", json!(self.keys_left_out)),
        ] {
            if !value.is_null() && value != json!([]) {
                text += &format!(",\"{name}\":{value}");
            }
        }
        for (name, bytes) in [("state", self.state), ("versions", self.versions)] {
            text += &format!(",\"{name}\":{}", Lines::encode(&bytes));
        }
        text += ",\n";
        label.link_bytes = text.len() as u64;

        // The link is read from the archive's end, so the setup goes in front of it, where it need not be read.
        if let Some(setup) = &self.setup {
            label.setup_hash = Some(blake3::hash(setup).to_string());
            text.insert_str(0, &format!("\"setup\":{},", Lines::encode(setup)));
        }

        // A reader decodes the label into a sorted map, and encodes that map again to check the hash. The same
        // conversion is made here, so that writer and reader hash the same text.
        let fields: LabelFields = serde_json::from_value(json!(label))?;
        let label = serde_json::to_string(&fields)?;
        let hash = blake3::hash(label.as_bytes());
        Ok(text + &format!("\"label\":{label},\"label_hash\":\"{hash}\""))
    }
}

fn link_id(checksum: &str, follows: Option<&str>, workspace: Option<&str>, state: blake3::Hash) -> String {
    let fields = json!([checksum, follows, workspace, state.to_string()]);
    blake3::hash(fields.to_string().as_bytes()).to_string()
}

fn link_hash(workspace: Option<&str>, lists: [&[String]; 2], digests: [blake3::Hash; 2]) -> String {
    let fields = json!([workspace, lists, digests.map(|hash| hash.to_string())]);
    blake3::hash(fields.to_string().as_bytes()).to_string()
}

/// Bytes that were read from lines of Base64.
struct Lines {
    file: SpooledTempFile,
    hasher: blake3::Hasher,
}

impl Lines {
    /// Cuts the bytes into pieces, and renders them as a JSON array of Base64 strings, each on a line of its own.
    fn encode(bytes: &[u8]) -> String {
        let mut text = String::from("[");
        for (at, line) in bytes.chunks(STATE_LINE_BYTES).enumerate() {
            text += if at == 0 { "\n\"" } else { ",\n\"" };
            STANDARD.encode_string(line, &mut text);
            text.push('"');
        }
        text + "\n]"
    }

    fn digest(&self) -> blake3::Hash {
        self.hasher.finalize()
    }

    fn into_bytes(mut self) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        self.file.rewind()?;
        self.file.read_to_end(&mut bytes).map(|_| bytes)
    }
}

/// A reader that hashes what is read through it.
pub(crate) struct HashingReader<R> {
    inner: R,
    hasher: blake3::Hasher,
}

impl<R> HashingReader<R> {
    pub(crate) fn new(inner: R) -> Self {
        Self {
            inner,
            hasher: blake3::Hasher::new(),
        }
    }

    pub(crate) fn digest(&self) -> blake3::Hash {
        self.hasher.finalize()
    }

    pub(crate) fn entry(self, name: &str) -> Entry {
        Entry {
            name: name.into(),
            bytes: self.hasher.count(),
            blake3: self.digest().to_string(),
        }
    }
}

impl<R: Read> Read for HashingReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.inner.read(buffer)?;
        self.hasher.update(&buffer[..read]);
        Ok(read)
    }
}

/// A manifest's list of members: the elements of a JSON array, one per line.
pub(crate) struct Entries {
    file: SpooledTempFile,
    hasher: blake3::Hasher,
}

impl Entries {
    pub(crate) fn new() -> Self {
        Self {
            file: SpooledTempFile::new(IN_MEMORY_BYTES),
            hasher: blake3::Hasher::new(),
        }
    }

    pub(crate) fn push(&mut self, entry: &Entry) -> io::Result<()> {
        let separator = if self.hasher.count() == 0 { "" } else { ",\n" };
        let line = format!("{separator}{}", serde_json::to_string(entry)?);
        self.hasher.update(line.as_bytes());
        let written = self.file.write_all(line.as_bytes());
        // The kind is dropped, or an export would explain the error a second time.
        written.map_err(|error| Error::other(scratch::explain(&error)))
    }

    /// The checksum of the manifest itself.
    fn checksum(&self, relay: &str, version: &str) -> String {
        self.hasher
            .clone()
            .update(relay.as_bytes())
            .update(version.as_bytes())
            .finalize()
            .to_string()
    }

    /// The length and text of the manifest.
    pub(crate) fn into_manifest(mut self, draft: Option<Draft>) -> io::Result<(u64, impl Read + use<>)> {
        let relay = "drover";
        let version = env!("CARGO_PKG_VERSION");
        let checksum = self.checksum(relay, version);
        let format = (draft.as_ref()).map_or(FULL_VERSION, |it| format_of(&it.label.follows, &it.deleted));

        let head = format!(
            "{{\"manifest_version\":{format},\"relay\":\"{relay}\",\"relay_version\":\"{version}\",\"hash\":\"blake3\",\
             \"checksum\":\"{checksum}\",\"entries\":[\n"
        );
        let tail = match draft {
            Some(draft) => format!("\n],{}}}\n", draft.into_text(&checksum)?),
            None => "\n]}\n".into(),
        };

        self.file.rewind()?;
        let bytes = (head.len() + tail.len()) as u64 + self.hasher.count();
        Ok((bytes, Cursor::new(head).chain(self.file).chain(Cursor::new(tail))))
    }

    pub(crate) fn read(&mut self) -> io::Result<impl Iterator<Item = io::Result<Entry>>> {
        self.file.rewind()?;
        Ok(BufReader::new(&mut self.file)
            .lines()
            .map(|line| Ok(serde_json::from_str(line?.trim_end_matches(','))?)))
    }

    /// Compares the members that were read with those that a manifest lists.
    pub(crate) fn verify(mut self, listed: &mut Self) -> io::Result<()> {
        let mut listed = listed.read()?;
        let mut found = self.read()?;
        let problem = loop {
            match (listed.next().transpose()?, found.next().transpose()?) {
                (None, None) => return Ok(()),
                (Some(listed), Some(found)) if listed == found => {}
                (Some(listed), Some(found)) if listed.name == found.name => {
                    break format!("{} was altered", found.name);
                }
                (Some(listed), _) => break format!("{} is missing or out of order", listed.name),
                (None, Some(found)) => break format!("{} is not in the manifest", found.name),
            }
        };
        Err(Error::other(problem))
    }
}

/// Chooses the manifest version for an archive with these `follows` and `deleted` fields. The version is as low as
/// possible, so that earlier releases can read the archive. A higher version makes them refuse the archive, so it is
/// used only if they would restore the archive wrongly.
fn format_of(follows: &Option<String>, deleted: &[String]) -> u64 {
    match (follows, deleted) {
        (None, []) => FULL_VERSION,
        (Some(_), []) => INCREMENT_VERSION,
        _ => WITH_DELETIONS_VERSION,
    }
}

fn altered() -> Error {
    Error::other(format!("{MANIFEST} was altered"))
}

/// A parsed manifest whose own checksums match. It has not necessarily been compared with the archive's members.
pub(crate) struct Manifest {
    pub(crate) entries: Entries,
    /// The version of the relay that wrote the archive.
    pub(crate) relay_version: String,
    pub(crate) link: ChainLink,
}

/// Reads a manifest. No line may be longer than `line_bytes_max`, which bounds the memory of any value.
pub(crate) fn parse(manifest: impl Read, line_bytes_max: u64) -> io::Result<Manifest> {
    let mut fields = Fields::read(manifest, line_bytes_max)?;
    match fields.manifest_version {
        FULL_VERSION..=WITH_DELETIONS_VERSION if fields.hash != "blake3" => {
            return Err(Error::other(format!("{MANIFEST} names an unknown hash")));
        }
        FULL_VERSION..=WITH_DELETIONS_VERSION => {}
        POSTGRES_VERSION => return Err(Error::other(POSTGRES)),
        other => {
            return Err(Error::other(format!(
                "manifest version {other} needs a newer drover"
            )));
        }
    }

    let entries = fields.entries.take().unwrap_or_else(Entries::new);
    let follows = fields.follows.as_deref();
    let workspace = fields.workspace.as_deref();
    let id =
        (fields.state.as_ref()).map(|state| link_id(&fields.checksum, follows, workspace, state.digest()));
    // An id can be computed only from a state, the summary of what the store held. The oldest archives of
    // `FULL_VERSION` have neither, but they have no increments either.
    let is_increment_without_id = follows.is_some() && id.is_none();
    let is_intact = fields.checksum == entries.checksum(&fields.relay, &fields.relay_version)
        && id == fields.id
        && fields.manifest_version == format_of(&fields.follows, &fields.deleted)
        && !is_increment_without_id;
    if !is_intact {
        return Err(altered());
    }

    if id.is_none() {
        // Without an id the manifest is in the oldest format. A tool that rewrites an archive in that format may copy
        // the fields that it does not know. Those describe the original archive, so they are dropped.
        fields.label = None;
        fields.label_hash = String::new();
        fields.versions = None;
        fields.setup = None;
    }

    let relay_version = std::mem::take(&mut fields.relay_version);
    let link = fields.into_link()?;
    if link.label.setup_hash != link.setup.as_ref().map(|setup| setup.digest().to_string()) {
        return Err(altered());
    }
    Ok(Manifest {
        entries,
        relay_version,
        link,
    })
}

/// Parses only the end of a manifest, its [`ChainLink`] and its [`Label`]. `text` must begin at the link's first field.
pub(crate) fn parse_link(text: impl Read, line_bytes_max: u64) -> io::Result<ChainLink> {
    Fields::read(b"{".chain(text), line_bytes_max)?.into_link()
}

/// Reads the last line of a manifest. `None` if that is not a label.
pub(crate) fn parse_label(line: &[u8]) -> io::Result<Option<Label>> {
    if !line.starts_with(b"\"label\":") {
        return Ok(None);
    }
    Fields::read(b"{".chain(line), u64::MAX)?.label()
}

/// A reader that fails if a line is too long.
struct ShortLines<R> {
    inner: R,
    line_bytes_max: u64,
    /// How many more bytes the current line may have.
    bytes_left: u64,
}

impl<R: Read> Read for ShortLines<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.inner.read(buffer)?;
        self.bytes_left = if buffer[..read].contains(&b'\n') {
            self.line_bytes_max
        } else {
            let left = self.bytes_left.checked_sub(read as u64);
            left.ok_or_else(|| Error::other("a line is too long"))?
        };
        Ok(read)
    }
}

/// The JSON fields of a manifest, before they are checked. If only its link or its label was read, the fields before
/// that have their defaults.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Fields {
    manifest_version: u64,
    relay: String,
    relay_version: String,
    hash: String,
    checksum: String,
    entries: Option<Entries>,
    id: Option<String>,
    follows: Option<String>,
    workspace: Option<String>,
    deleted: Vec<String>,
    keys_left_out: Vec<String>,
    state: Option<Lines>,
    versions: Option<Lines>,
    setup: Option<Lines>,
    label: Option<LabelFields>,
    label_hash: String,
}

impl Fields {
    fn read(text: impl Read, line_bytes_max: u64) -> io::Result<Self> {
        let lines = ShortLines {
            inner: text,
            line_bytes_max,
            bytes_left: line_bytes_max,
        };
        serde_json::from_reader(BufReader::with_capacity(64 << 10, lines))
            .map_err(|error| Error::other(format!("{MANIFEST} is damaged: {error}")))
    }

    /// The label, if there is one. Fails unless it matches its hash.
    fn label(&self) -> io::Result<Option<Label>> {
        match self.label.as_ref().map(serde_json::to_string).transpose()? {
            Some(text) if blake3::hash(text.as_bytes()).to_string() == self.label_hash => {
                Ok(Some(serde_json::from_str(&text)?))
            }
            None if self.label_hash.is_empty() => Ok(None),
            _ => Err(altered()),
        }
    }

    /// Converts the parsed fields to a [`ChainLink`]. Fails if they do not match the hash and the ids that the label
    /// records.
    fn into_link(self) -> io::Result<ChainLink> {
        let lists = [&self.deleted[..], &self.keys_left_out];
        // Every archive with a label has both the store's state and the objects' versions.
        let state_and_versions = self.state.as_ref().zip(self.versions.as_ref());
        let hash = state_and_versions.map(|(state, versions)| {
            link_hash(
                self.workspace.as_deref(),
                lists,
                [state.digest(), versions.digest()],
            )
        });

        let label = match (self.label()?, hash) {
            (Some(it), Some(hash))
                if it.link_hash == hash && self.id.as_ref() == Some(&it.id) && self.follows == it.follows =>
            {
                it
            }
            // An archive of an earlier release has no label, and so no hash that could vouch for entries in the lists.
            // The oldest format has no id either, and is identified by the checksum of its list of members.
            (None, None) if lists.iter().all(|list| list.is_empty()) => Label {
                id: self.id.unwrap_or(self.checksum),
                follows: self.follows,
                ..Label::default()
            },
            _ => return Err(altered()),
        };

        Ok(ChainLink {
            label,
            workspace: self.workspace,
            deleted: self.deleted,
            keys_left_out: self.keys_left_out,
            state: self.state,
            versions: self.versions,
            setup: self.setup,
        })
    }
}

impl<'de> Deserialize<'de> for Lines {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_seq(Self {
            file: SpooledTempFile::new(IN_MEMORY_BYTES),
            hasher: blake3::Hasher::new(),
        })
    }
}

impl<'de> Visitor<'de> for Lines {
    type Value = Self;

    fn expecting(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("lines of Base64")
    }

    fn visit_seq<A: SeqAccess<'de>>(mut self, mut list: A) -> Result<Self, A::Error> {
        while let Some(line) = list.next_element::<String>()? {
            let bytes = STANDARD.decode(line).map_err(A::Error::custom)?;
            self.hasher.update(&bytes);
            let written = self.file.write_all(&bytes);
            written.map_err(|error| A::Error::custom(scratch::explain(&error)))?;
        }
        Ok(self)
    }
}

impl<'de> Deserialize<'de> for Entries {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_seq(Self::new())
    }
}

impl<'de> Visitor<'de> for Entries {
    type Value = Self;

    fn expecting(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("a list of members")
    }

    fn visit_seq<A: SeqAccess<'de>>(mut self, mut list: A) -> Result<Self, A::Error> {
        while let Some(entry) = list.next_element()? {
            self.push(&entry).map_err(A::Error::custom)?;
        }
        Ok(self)
    }
}
