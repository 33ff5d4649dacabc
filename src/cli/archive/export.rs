//! `drover export`. The records are read before the objects, so the archive has every object that they claim, unless it
//! is collected meanwhile or `--database-only` is given. The export names the claimed objects that are missing and the
//! tenants that are not whole, and fails if a workspace was replaced meanwhile. Output to a pipe or device is not verified.

mod chain;

use super::changed::Suspects;
use super::database::{Origin, Records, name};
use super::history::History;
use super::holdings::{self, Holdings};
use super::manifest::{Draft, Label};
use super::missing::Absent;
use super::previous::{Previous, Subject};
use super::repository::{Policy, Repository};
use super::room::ReserveKeepingWriter;
use super::staging::{ExportFailure, IfExists, Staged};
use super::stored::Access;
use super::writer::Writer;
use super::{Location, copies, setup, target, transfer};
use crate::base::config::Config;
use crate::base::failure::Failure;
use crate::base::logging::complain;
use crate::base::output::Output;
use crate::protocols::weald::{blob, workspace};
use crate::server::transfer::describe;
use crate::server::transfer::export::{self as relay, Claim};
use drover_backends::internal::BucketExt as _;
use drover_backends::objects::BlobStore;
use drover_engine::internal::workspace_name;
use drover_engine::{trueseal, weald};
use drover_storage::RealmId;
use drover_storage::archive::{Item, each_item};
use drover_storage::blob::{Object, ObjectName};
use drover_storage::stream::Kind;
use flate2::Compression;
use flate2::write::GzEncoder;
use std::cell::RefCell;
use std::collections::HashSet;
use std::fs::{self, File};
use std::io::{self, BufWriter, IsTerminal as _, Write};

#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("archive").required(true))]
#[command(group = clap::ArgGroup::new("earlier"))]
pub(crate) struct Args {
    /// A path (compressed if it ends in .gz or .tgz), s3://BUCKET/KEY, or - for standard output
    #[arg(group = "archive")]
    file: Option<Location>,
    /// The same as FILE
    #[arg(long, value_name = "FILE", group = "archive")]
    out: Option<Location>,
    /// Leave out the media objects
    #[arg(long)]
    database_only: bool,
    /// Write only this workspace
    #[arg(long, value_name = "NAME")]
    workspace: Option<String>,
    /// Write an increment: only what has changed since this archive or increment
    #[arg(long, value_name = "PREVIOUS", group = "earlier")]
    since: Option<Location>,
    /// Write the next archive of a chain in a folder or under s3://BUCKET/PREFIX, and delete old chains
    #[arg(long, value_name = "PLACE", groups = ["archive", "earlier"])]
    chain: Option<Location>,
    #[command(flatten)]
    policy: Policy,
    /// Go on although the earlier archives are another relay's. Its chains are never deleted, but FILE is replaced
    #[arg(long)]
    take_over: bool,
    /// Only warn of claimed objects that the object store lacks
    #[arg(long)]
    allow_missing: bool,
}

/// The state of one export: the store that it reads, the previous archive of its chain, and its destination.
struct Export<'a> {
    access: &'a Access<'a>,
    origin: &'a Origin<'a>,
    subject: &'a Subject,
    /// The settings of the relay, as opposed to the command's. `None` if the data folder has no record of them.
    relay: Option<&'a Config>,
    allows_missing: bool,
    /// The archive that the new one is an increment of, or `Previous::none()` for a full archive.
    previous: Previous,
    /// The known earlier archives of the same store or workspace, newest first. Their manifests show whether an absent
    /// object was once stored, and whether an object's bytes have changed.
    earlier: Vec<Location>,
    /// The keys and settings that the archives before the new one lead the operator to expect in it.
    expected: Holdings,
    to: Location,
    /// The new archive's label, as far as it is known beforehand.
    label: Label,
}

/// What an export has noticed about the objects.
#[derive(Default)]
struct Findings {
    absent: Absent,
    /// Whether the bytes of an object differ from those in an earlier archive.
    has_changed_objects: bool,
}

/// What an export notes of each object in the object store.
#[derive(Default)]
struct Inventory {
    /// The encoded list of the objects. It is appended to the archive's state, the summary against which the next
    /// increment is computed.
    state: Vec<u8>,
    /// The [version](Previous::version) of each object.
    versions: Vec<u8>,
    /// A hash of each object's name and length.
    seen: HashSet<[u8; 8]>,
}

impl Inventory {
    fn note(&mut self, previous: &Previous, object: &Object) {
        let name = object.name.as_str();
        previous.state.note_object(name, object.bytes, &mut self.state);
        self.versions.extend(previous.version(object));
        self.seen.insert(previous.hash(name, object.bytes));
    }
}

/// An archive that was written.
#[derive(Default)]
struct Written {
    /// The archive's length, or 0 for a pipe or a device.
    bytes: u64,
    findings: Findings,
    /// Set if the archive lacks objects, and was therefore saved as `NAME.incomplete` instead of replacing the existing
    /// archive.
    is_set_aside: bool,
}

/// Why the members of an archive were not all written.
enum WriteError {
    /// Reading the relay's data or writing the archive has failed. The error does not say which, so the caller checks
    /// whether the destination has seen an error.
    Copying(io::Error),
    /// The export gave up, because a store could not be opened or queried, or because the archive might have lacked
    /// data.
    Aborted(Failure),
}

impl From<io::Error> for WriteError {
    fn from(error: io::Error) -> Self {
        Self::Copying(error)
    }
}

impl From<Failure> for WriteError {
    fn from(failure: Failure) -> Self {
        Self::Aborted(failure)
    }
}

pub(super) fn run(config: &Config, args: Args, out: &mut Output<'_>) -> Result<(), Failure> {
    let workspace = args.workspace.as_deref().map(workspace::realm);
    let workspace = workspace.transpose().map_err(Failure::usage)?;

    // A cron job may lack the relay's variables, or run in another folder than the one with its settings file.
    let relay = config.of_relay();
    let config = &config.with_addresses_of(relay.as_ref().unwrap_or(config));
    let access = &Access::new(config)?;

    let repository = args.chain.as_ref().map(|place| Repository::open(access, place));
    let mut repository = repository.transpose()?;
    if let Some(repository) = &mut repository {
        repository.lock()?;
    }

    let origin = &Origin::open(config)?;
    // Running nodes may hold newer usage counters than the database does.
    origin.save_totals();
    let subject = &Subject {
        identity: origin.identity(workspace.as_ref())?,
        workspace,
        database_only: args.database_only,
        // Only the embedded store of a stopped relay is frozen.
        is_stopped: origin.is_frozen(),
        history: History::read(&config.data_dir()),
    };

    // This describes a full archive with no older backups. `to_repository` and `to_file` fill in those that they find.
    let export = Export {
        access,
        origin,
        subject,
        relay: relay.as_ref(),
        allows_missing: args.allow_missing,
        previous: Previous::none(),
        earlier: Vec::new(),
        expected: Holdings::new(),
        // `--out` is another spelling of FILE, and clap admits only one of them. `--chain` sets `to` later.
        to: args.file.clone().or(args.out.clone()).unwrap_or(Location::Pipe),
        label: Label::default(),
    };
    match repository {
        Some(repository) => chain::to_repository(export, repository, &args, out),
        None => to_file(export, &args, out),
    }
}

/// Writes one archive, or with `--since` an increment, where the operator has said.
fn to_file(mut export: Export<'_>, args: &Args, out: &mut Output<'_>) -> Result<(), Failure> {
    let Export { access, subject, .. } = export;
    let to = export.to.clone();
    target::refuse_the_backup_key(access.config, &to)?;
    if !args.take_over {
        target::refuse_a_key(export.relay_config(), &to)?;
    }
    // An archive whose manifest cannot be read has nothing that the new one could lose.
    let holdings_of = |at, label: &Label| setup::holdings_of(access, at, None, label).unwrap_or_default();

    if let Some(since) = &args.since {
        (export.previous, export.earlier) = Previous::since(access, subject, since, &to, args.take_over)?;
        // The label records only a file name, which later exports look up in the same folder. A restore does not need
        // it, because `import` is given all files of the chain.
        let name_beside = since.name().filter(|name| to.sibling(name).is_same(since));
        export.label.previous = name_beside.map(Into::into);
        // Refuse a rival copy of this relay, and carry on the list of stores that may take the backups back.
        if let Some(label) = &export.previous.label {
            export.label.predecessors = copies::admit(subject, label, since, args.take_over)?.predecessors;
            export.expected = holdings_of(since, label);
        }
    }

    let follows = export.previous.label.as_ref();
    let replaced = target::replaced_archive(access, subject, &to, follows, args.take_over)?;
    // An increment has its `predecessors` and `earlier` from its chain. For a full archive, the one that it replaces is
    // the only known older backup.
    if let Some(replaced) = replaced
        && args.since.is_none()
    {
        export.label.predecessors = replaced.predecessors;
        export.expected = holdings_of(&to, &replaced.label);
        export.earlier.push(to.clone());
    }

    let written = export.deliver(IfExists::Replace, out)?;
    // Without `--allow-missing`, missing objects fail an export that extends a chain or was meant to replace an
    // archive. In the second case, `deliver` has set the new archive aside as `NAME.incomplete`.
    let supersedes_others = args.since.is_some() || written.is_set_aside;
    export.conclude(&written.findings.absent, supersedes_others)
}

/// Prints a warning if `item` is the marker of a workspace or inbox whose import had not finished when it was exported.
fn warn_if_unfinished(item: Item<'_>) {
    let realm = match item {
        Item::Control { partition, key, .. }
            if key == weald::transfer::UNFINISHED && workspace_name(partition).is_some() =>
        {
            RealmId(partition.into())
        }
        Item::Record { stream, seq, id, .. }
            if stream.kind == Kind::INBOX && (seq, id) == trueseal::transfer::UNFINISHED =>
        {
            trueseal::transfer::realm_of(drover_wire::trueseal::Key(stream.key))
        }
        _ => return,
    };
    complain(format_args!(
        "warning: {} is not whole in this backup: its import has not finished",
        describe(&realm)
    ));
}

impl Export<'_> {
    /// The settings that describe the relay: its own if they are known, and otherwise the command's.
    fn relay_config(&self) -> &Config {
        self.relay.unwrap_or(self.access.config)
    }

    /// Reports missing objects after the archive was written and, for a whole relay, records the time of the backup.
    ///
    /// If objects are missing and `--allow-missing` was not given, the backup is not recorded. The export then also
    /// fails if it `supersedes` other archives, since those may hold the last copies.
    fn conclude(&self, absent: &Absent, supersedes: bool) -> Result<(), Failure> {
        let config = self.access.config;
        // A doubtful object may never have been uploaded, so its absence does not count against the backup.
        absent.warn_of_doubtful(config);
        if !absent.missing.is_empty() {
            let named = absent.describe_missing(config);
            if supersedes && !self.allows_missing {
                return Err(Failure::unavailable(format!(
                    "{named}\nPut the missing objects back from an earlier backup, or accept the loss with --allow-missing"
                )));
            }
            complain(format_args!("warning: {named}"));
            if !self.allows_missing {
                return Ok(());
            }
        }

        // The history names the exported store, so that a relay that is restored in this folder recognises its backups.
        let writer = self.subject.identity.as_ref().and_then(|it| it.instance.clone());
        // `NotFound` is ignored: if the store is a database, the export may run on a machine that has no relay and no
        // data folder.
        if self.subject.workspace.is_none()
            && let Err(error) = History::note(&config.data_dir(), writer)
            && error.kind() != io::ErrorKind::NotFound
        {
            complain(format_args!(
                "warning: the time of this backup was not noted for /metrics: {error}"
            ));
        }
        Ok(())
    }

    /// Writes the archive to its location: directly to a pipe or a device, and otherwise through a [`Staged`] file.
    fn deliver(&self, if_exists: IfExists, out: &mut Output<'_>) -> Result<Written, ExportFailure> {
        let streamed = |findings| Written {
            findings,
            ..Written::default()
        };
        match &self.to {
            Location::Pipe if io::stdout().is_terminal() => {
                return Err(Failure::usage("an archive is not written to a terminal").into());
            }
            Location::Pipe => return self.write(out.verbatim()).map(streamed),
            // A device or a named pipe.
            Location::File(path) if fs::metadata(path).is_ok_and(|meta| !meta.is_file()) => {
                let mut device = File::create(path).map_err(|error| ExportFailure::new(&self.to, &error))?;
                return self.write(&mut device).map(streamed);
            }
            _ => {}
        }

        let staged = Staged::new(&self.to)?;
        // A running relay's embedded store refuses writes on a nearly full disk, so the archive must leave it room.
        let running_relay_config = self.origin.is_locked().then_some(self.access.config);
        let findings = self.write(&mut ReserveKeepingWriter::new(&staged.file, running_relay_config))?;

        // The archive that would be replaced may hold the last copies of the missing objects.
        let lacks_objects = !findings.absent.missing.is_empty();
        let is_set_aside =
            if_exists == IfExists::Replace && lacks_objects && !self.allows_missing && self.exists()?;
        let mut to = self.to.clone();
        if is_set_aside {
            // If the destination is a symbolic link, the new name is derived from the file that it points to.
            to = to.resolved();
            to = to.sibling(&format!("{}.incomplete", to.name().unwrap_or_default()));
        }

        let bytes = staged.publish(self.access, &to, if_exists)?;
        // The archive is in place, so a failure to print does not fail the export.
        let _ = out.print(&format!("wrote {to} ({bytes} bytes)\n"));
        Ok(Written {
            bytes,
            findings,
            is_set_aside,
        })
    }

    /// Whether a file or object exists at the archive's destination. If the bucket cannot be asked, one is assumed to
    /// exist.
    fn exists(&self) -> Result<bool, Failure> {
        Ok(match &self.to {
            Location::File(path) => path.exists(),
            Location::S3 { bucket, key } => !matches!(self.access.bucket(bucket)?.length_of(key), Ok(None)),
            Location::Pipe => false,
        })
    }

    /// Writes the archive, encrypted if there is a backup key and compressed if its name asks for that.
    fn write(&self, destination: &mut dyn Write) -> Result<Findings, ExportFailure> {
        // This wrapper remembers whether a write has failed, which tells errors of the destination from errors in
        // reading the store.
        let mut destination = Output::new(destination);
        let written = if self.access.key.is_set() {
            self.write_encrypted(&mut destination)
        } else {
            self.write_plain(&mut destination)
        };

        written.map_err(|error| match error {
            WriteError::Aborted(failure) => failure.into(),
            WriteError::Copying(error) if destination.is_closed() => ExportFailure::new(&self.to, &error),
            WriteError::Copying(error) => {
                Failure::unavailable(format!("cannot read the relay's data: {error}")).into()
            }
        })
    }

    fn write_encrypted(&self, destination: &mut dyn Write) -> Result<Findings, WriteError> {
        let mut encrypted = self.access.key.encrypt(destination)?;
        let findings = self.write_plain(&mut encrypted)?;
        encrypted.finish()?.flush()?;
        Ok(findings)
    }

    /// Writes the tar stream, through gzip if the archive's name asks for that.
    fn write_plain(&self, destination: &mut dyn Write) -> Result<Findings, WriteError> {
        let name = self.to.to_string().to_ascii_lowercase();
        if !name.ends_with(".gz") && !name.ends_with(".tgz") {
            return self.write_members(destination);
        }

        // The fastest level is enough: most of the data is ciphertext, which does not compress at any level.
        let mut gzip = GzEncoder::new(destination, Compression::fast());
        let findings = self.write_members(&mut gzip)?;
        gzip.try_finish()?;
        Ok(findings)
    }

    /// Opens the object store. Fails if it is empty although workspaces claim objects, as happens when its volume is
    /// not mounted.
    fn objects(&self, records: &Records<'_>) -> Result<BlobStore, Failure> {
        let config = self.access.config;
        let workspace = &self.subject.workspace;
        let objects = blob::open_existing(config)?;

        let lacks_claimed = match records {
            _ if self.allows_missing => false,
            Records::Store(store, _) => workspace.is_none() && blob::lacks_claimed(*store, &objects),
            Records::Read { lacks_objects, .. } => *lacks_objects,
            Records::NoSuchWorkspace => false,
        };
        if lacks_claimed && objects.list("").is_ok_and(|mut all| all.next().is_none()) {
            let failure = blob::unavailable(config, &io::Error::other(blob::LACKS_CLAIMED));
            return Err(Failure::unavailable(format!(
                "{failure}, or pass --database-only or --allow-missing"
            )));
        }
        Ok(objects)
    }

    /// Finds the objects that workspaces have claimed (told the relay to keep), but that the object store lacks. This
    /// is used after a failed export. Such an export leaves no [`Inventory`] of the objects that it saw, so the object
    /// store is listed again.
    fn find_absent(&self) -> Result<Absent, Failure> {
        if self.subject.database_only {
            return Ok(Absent::default());
        }
        self.find_absent_in(&blob::open_existing(self.access.config)?, &Inventory::default())
    }

    fn find_absent_in(&self, objects: &BlobStore, inventory: &Inventory) -> Result<Absent, Failure> {
        let workspace = self.subject.workspace.as_ref();
        let was_seen = |claim: &Claim| {
            inventory
                .seen
                .contains(&self.previous.hash(&claim.name, claim.bytes))
        };
        Absent::find(
            self.access,
            self.origin,
            objects,
            workspace,
            &self.earlier,
            was_seen,
        )
    }

    /// The label of an archive whose export began at this time.
    fn label(&self, time_ms: u64, absent: &Absent) -> Label {
        let identity = self.subject.identity.as_ref();
        let storage = self.access.config.storage();
        Label {
            follows: self.previous.label.as_ref().map(|it| it.id.clone()),
            owner: identity.map(|it| it.id.clone()),
            instance: identity.and_then(|it| it.instance.clone()),
            name: self.to.name().map(Into::into),
            time_ms: Some(time_ms),
            missing_objects: absent.missing.len() as u64,
            objects_left_in: self.subject.database_only.then(|| storage.to_string()),
            ..self.label.clone()
        }
    }

    /// Writes the members in order: the records, the objects, the key files and the manifest.
    fn write_members(&self, destination: &mut dyn Write) -> Result<Findings, WriteError> {
        let workspace = self.subject.workspace.as_ref();
        let time_ms = workspace::now_ms();
        let mut archive = Writer::new(BufWriter::with_capacity(256 << 10, destination));

        // A state summarises what a chain holds. Given one, a running relay reads only the wanted records instead of
        // writing a snapshot. So the full archive of one workspace passes the empty state of `Previous::none()`.
        let is_partial = self.previous.label.is_some() || workspace.is_some();
        let since = is_partial.then_some(&self.previous.encoded[..]);
        let ((objects, state), watch) = self.origin.read_consistently(workspace, since, |records| {
            // Opening the object store creates the default blob folder, so it waits until the records were found.
            let objects = if self.subject.database_only {
                None
            } else {
                Some(self.objects(&records)?)
            };
            let state = self.add_records(records, &mut archive)?;
            Ok::<_, WriteError>((objects, state))
        })?;

        let mut inventory = Inventory::default();
        let mut maybe_damaged = Suspects::default();
        if let Some(objects) = &objects {
            self.add_objects(objects, &mut inventory, &mut maybe_damaged, &mut archive)?;
        }

        // A workspace that was deleted meanwhile may have lost records or objects before they were read.
        let has_objects = objects.is_some();
        let deleted_workspaces = self.origin.deleted_since(&watch, workspace, has_objects)?;
        let findings = Findings {
            absent: match &objects {
                Some(objects) => self.find_absent_in(objects, &inventory)?,
                None => Absent::default(),
            },
            has_changed_objects: maybe_damaged.warn_of_changes(self.access, &self.earlier),
        };

        // The archive of one workspace may be handed to that workspace's owner, so it gets none of the relay's keys or
        // settings.
        let collected = match workspace {
            Some(_) => setup::Collected::default(),
            None => setup::collect(
                self.relay_config(),
                self.access.key.is_set(),
                self.subject.database_only,
            ),
        };
        for (name, key) in &collected.keys {
            archive.add(&format!("keys/{name}"), key.len() as u64, &key[..])?;
        }

        let knows_relay = self.relay.is_some();
        let draft = Draft {
            label: Label {
                lost: holdings::find_lost(
                    &self.expected,
                    &collected.holdings,
                    &collected.unread,
                    knows_relay,
                ),
                holds: Some(collected.holdings),
                key_left_in: collected.key_left_in,
                unread: collected.unread,
                ..self.label(time_ms, &findings.absent)
            },
            workspace: workspace.map(|realm| name(realm).into()),
            deleted: deleted_workspaces,
            keys_left_out: collected.files_left_out,
            state: [state, inventory.state].concat(),
            versions: inventory.versions,
            setup: collected.setup,
        };
        archive.finish(Some(draft))?;
        Ok(findings)
    }

    /// Adds the records that have changed since the previous archive. Returns an encoded summary of all current
    /// records, against which the next increment is computed.
    fn add_records(
        &self,
        records: Records<'_>,
        archive: &mut Writer<impl Write>,
    ) -> Result<Vec<u8>, WriteError> {
        let mut add = |chunk: &[u8]| -> io::Result<()> {
            each_item(chunk, |item| {
                warn_if_unfinished(item);
                Ok(())
            })?;
            archive.add_chunk(chunk)
        };

        let state = match records {
            Records::Store(store, source) => {
                let workspace = self.subject.workspace.as_ref();
                relay::read(store, source, workspace, &self.previous.state, &mut add)?
            }
            Records::Read { chunks, state, .. } => {
                chunks.each(|chunk| add(&chunk))?;
                Some(state)
            }
            Records::NoSuchWorkspace => None,
        };
        state.ok_or_else(|| Failure::usage("there is no workspace of that name").into())
    }

    /// Adds the objects that are new or were stored again since the previous archive. Notes them in `inventory`, and
    /// the unchanged objects too. Leaves out unfinished uploads, and objects that the collector deletes meanwhile.
    fn add_objects(
        &self,
        objects: &BlobStore,
        inventory: &mut Inventory,
        suspects: &mut Suspects,
        archive: &mut Writer<impl Write>,
    ) -> io::Result<()> {
        let previous = &self.previous;
        let inventory = RefCell::new(inventory);

        let prefix = self.subject.workspace.as_ref().map(ObjectName::realm_prefix);
        let wanted = objects
            .list(prefix.as_deref().unwrap_or(""))?
            .filter(|listed| match listed {
                // Only a finished object has a name that splits into realm, scope and hash.
                Ok(object) if object.name.split().is_none() => false,
                // The chain already has this object as it is stored now.
                Ok(object) if previous.holds(object) => {
                    inventory.borrow_mut().note(previous, object);
                    false
                }
                _ => true,
            });
        transfer::download(objects, wanted, |object, content| {
            let name = object.name.as_str();
            let digest = archive.add(&format!("blobs/{name}"), object.bytes, content)?;
            inventory.borrow_mut().note(previous, &object);

            // The relay never changes an object, so a difference from an earlier archive's copy suggests damage in the
            // object store. A new object has no such copy. A full archive cannot tell which are new, so it notes all.
            let is_increment = previous.label.is_some();
            let is_new = is_increment && !previous.lists(name, object.bytes);
            if !is_new && !self.earlier.is_empty() {
                suspects.note(&object.name, digest);
            }
            Ok(())
        })?;

        // Check that the object store is still there. If its folder had vanished, the listing would just have ended
        // early, without an error.
        objects.probe()
    }
}
