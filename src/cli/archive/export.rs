//! `drover export`. The records are read before the objects, so the archive has every object that they claim, unless it
//! is collected meanwhile or `--database-only` is given. The export names the claimed objects that are missing and the
//! tenants that are not whole, and fails if a workspace was replaced meanwhile. Output to a pipe or device is not verified.

use super::database::{Origin, Records, name};
use super::manifest::{Draft, Label};
use super::missing::{self, Missing};
use super::previous::{Previous, Subject};
use super::repository::{Policy, Repository};
use super::room::Sparing;
use super::staging::{Staged, Unwritten};
use super::stored::Access;
use super::writer::Writer;
use super::{Location, keys};
use crate::base::config::Config;
use crate::base::failure::{self, Failure};
use crate::base::logging::complain;
use crate::base::output::Output;
use crate::protocols::weald::{blob, workspace};
use crate::server::transfer::{describe, export as relay};
use drover_backends::objects::BlobStore;
use drover_engine::internal::workspace_name;
use drover_engine::{trueseal, weald};
use drover_storage::RealmId;
use drover_storage::archive::{Item, each_item};
use drover_storage::blob::ObjectName;
use drover_storage::stream::Kind;
use flate2::Compression;
use flate2::write::GzEncoder;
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
    /// With --chain or --since: go on although the earlier archives are another store's. They are never deleted
    #[arg(long, requires = "earlier")]
    take_over: bool,
    /// Only warn of claimed objects that the object store lacks
    #[arg(long)]
    allow_missing: bool,
}

struct Export<'a> {
    access: &'a Access<'a>,
    origin: &'a Origin<'a>,
    subject: &'a Subject,
    allows_missing: bool,
    previous: Previous,
    to: Location,
    /// As far as it is known beforehand.
    label: Label,
}

/// An archive that was written.
#[derive(Default)]
struct Written {
    /// 0 for a pipe or a device.
    bytes: u64,
    missing: Missing,
    /// It lacks objects, and so got another name than that of the archive that it was to replace.
    is_set_aside: bool,
}

pub(super) fn run(config: &Config, args: Args, out: &mut Output<'_>) -> Result<(), Failure> {
    let workspace = args.workspace.as_deref().map(workspace::realm);
    let workspace = workspace.transpose().map_err(Failure::usage)?;
    let access = &Access::new(config)?;
    let repository = args.chain.as_ref().map(|place| Repository::open(access, place));
    let mut repository = repository.transpose()?;
    repository.as_mut().map_or(Ok(()), Repository::lock)?;
    let origin = &Origin::open(config)?;
    origin.save_totals();
    let subject = &Subject {
        identity: origin.identity(workspace.as_ref())?,
        workspace,
        database_only: args.database_only,
    };
    let export = |to: Location, previous: Previous, label: Label| Export {
        access,
        origin,
        subject,
        allows_missing: args.allow_missing,
        label: Label {
            follows: previous.label.as_ref().map(|it| it.id.clone()),
            owner: subject.identity.as_ref().map(|it| it.id.clone()),
            name: to.name().map(Into::into),
            ..label
        },
        previous,
        to,
    };
    let Some(mut repository) = repository else {
        let (to, mut label) = (args.file.or(args.out).unwrap_or(Location::Pipe), Label::default());
        let previous = match &args.since {
            Some(since) => {
                label.previous = since
                    .name()
                    .filter(|name| to.sibling(name).is_same(since))
                    .map(Into::into);
                Previous::since(access, subject, [since, &to], args.take_over)?
            }
            None => Previous::none(),
        };
        let export = export(to, previous, label);
        let written = export.deliver(true, out).map_err(|it| it.failure)?;
        return export.conclude(&written.missing, args.since.is_some() || written.is_set_aside);
    };
    let (next, previous) = repository.next(subject, &args.policy, args.take_over)?;
    let label = Label {
        first_chain: next.first_chain,
        previous: previous.label.as_ref().and_then(|it| it.name.clone()),
        ..Label::default()
    };
    let (export, keep) = (
        export(repository.location(next.number), previous, label),
        args.policy.keep(),
    );
    let Written { bytes, missing, .. } = loop {
        let mut unwritten = match repository.prepare(next).and_then(|()| export.deliver(false, out)) {
            Ok(written) => break written,
            Err(Unwritten { failure, .. })
                if !matches!(
                    failure.kind,
                    failure::Kind::Unavailable | failure::Kind::Unwritten
                ) =>
            {
                return Err(failure);
            }
            Err(unwritten) => unwritten,
        };
        // A bucket's quota and the relay's own disk fail in other ways, so any failure is a reason to prune first.
        match repository.make_room(next, keep, unwritten.lacks_room, || export.find_missing(), out) {
            Ok(true) => continue,
            Ok(false) if unwritten.lacks_room => {
                unwritten.failure.message +=
                    ". Make room, or lower --keep so that old chains are deleted. The last good one never is"
            }
            Ok(false) => {}
            Err(failure) => complain(format_args!("warning: no room was made: {failure}")),
        }
        return Err(unwritten.failure);
    };
    repository.add(next, bytes)?;
    match repository.prune(next, keep, &missing, out) {
        // An increment of a damaged chain is no backup.
        Err(failure) if failure.kind == failure::Kind::BadInput => Err(failure),
        pruned => export.conclude(&missing, true).and(pruned),
    }
}

/// Names a tenant that an import was writing when it was read.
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
    /// Ends an export whose archive is written. If objects are missing it does not count as a backup, and it fails if it
    /// `supersedes` other archives, which may hold them.
    fn conclude(&self, missing: &Missing, supersedes: bool) -> Result<(), Failure> {
        let config = self.access.config;
        if !missing.is_empty() {
            let named = missing::describe(config, missing);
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
        // Beside a database, the machine may have no relay and no data folder.
        if self.subject.workspace.is_none()
            && let Err(error) = relay::note_backup(&config.data_dir())
            && error.kind() != io::ErrorKind::NotFound
        {
            complain(format_args!(
                "warning: the time of this backup was not noted for /metrics: {error}"
            ));
        }
        Ok(())
    }

    fn deliver(&self, may_replace: bool, out: &mut Output<'_>) -> Result<Written, Unwritten> {
        let streamed = |missing| Written {
            missing,
            ..Written::default()
        };
        match &self.to {
            Location::Pipe if io::stdout().is_terminal() => {
                return Err(Failure::usage("an archive is not written to a terminal").into());
            }
            Location::Pipe => return self.write(out.verbatim()).map(streamed),
            // A device or a named pipe.
            Location::File(path) if fs::metadata(path).is_ok_and(|meta| !meta.is_file()) => {
                let mut device = File::create(path).map_err(|error| Unwritten::new(&self.to, &error))?;
                return self.write(&mut device).map(streamed);
            }
            _ => {}
        }
        let staged = Staged::new(&self.to)?;
        let relay = self.origin.is_locked().then_some(self.access.config);
        let missing = self.write(&mut Sparing::new(&staged.file, relay))?;
        let mut to = self.to.clone();
        // The archive that is there may hold the last copies.
        let is_set_aside = may_replace && !missing.is_empty() && !self.allows_missing && self.exists()?;
        if is_set_aside {
            to = to.resolved();
            to = to.sibling(&format!("{}.incomplete", to.name().unwrap_or_default()));
        }
        let bytes = staged.publish(self.access, &to, may_replace)?;
        let _ = out.print(&format!("wrote {to} ({bytes} bytes)\n"));
        Ok(Written {
            bytes,
            missing,
            is_set_aside,
        })
    }

    /// Whether something may be where the archive goes.
    fn exists(&self) -> Result<bool, Failure> {
        Ok(match &self.to {
            Location::File(path) => path.exists(),
            Location::S3 { bucket, key } => {
                !matches!(self.access.bucket(bucket)?.internal_length_of(key), Ok(None))
            }
            Location::Pipe => false,
        })
    }

    fn write(&self, destination: &mut dyn Write) -> Result<Missing, Unwritten> {
        // Records whether an error came from the destination.
        let mut destination = Output::new(destination);
        let written = match self.access.key.is_set() {
            true => self.encrypted(&mut destination)?,
            false => self.compressed(&mut destination)?,
        };
        written.map_err(|error| match destination.is_closed() {
            true => Unwritten::new(&self.to, &error),
            false => Failure::unavailable(format!("cannot read the relay's data: {error}")).into(),
        })
    }

    fn encrypted(&self, destination: &mut dyn Write) -> Result<io::Result<Missing>, Failure> {
        let mut encrypted = match self.access.key.encrypt(destination) {
            Ok(encrypted) => encrypted,
            Err(error) => return Ok(Err(error)),
        };
        let written = self.compressed(&mut encrypted)?;
        Ok(written.and_then(|missing| encrypted.finish()?.flush().map(|()| missing)))
    }

    fn compressed(&self, destination: &mut dyn Write) -> Result<io::Result<Missing>, Failure> {
        let name = self.to.to_string().to_ascii_lowercase();
        if !name.ends_with(".gz") && !name.ends_with(".tgz") {
            return self.members(destination);
        }
        // Most of it is ciphertext, which no level compresses.
        let mut gzip = GzEncoder::new(destination, Compression::fast());
        let written = self.members(&mut gzip)?;
        Ok(written.and_then(|missing| gzip.try_finish().map(|()| missing)))
    }

    /// Opens the object store. Fails if it is empty although objects are claimed, like a mount point without its mount.
    fn objects(&self, records: &Records<'_>) -> Result<BlobStore, Failure> {
        let (config, workspace) = (self.access.config, &self.subject.workspace);
        let objects = blob::open_existing(config)?;
        let lacks_claimed = match records {
            _ if self.allows_missing => false,
            Records::Store(store, _) => workspace.is_none() && blob::lacks_claimed(*store, &objects),
            Records::Read(.., lacks_claimed) => *lacks_claimed,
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

    /// The missing objects, when there is no archive to tell.
    fn find_missing(&self) -> Result<Missing, Failure> {
        if self.subject.database_only {
            return Ok(Missing::new());
        }
        let (config, workspace) = (self.access.config, self.subject.workspace.as_ref());
        missing::find(
            config,
            self.origin,
            &blob::open_existing(config)?,
            workspace,
            |_, _| false,
        )
    }

    /// The outer error is one of opening the stores, or a workspace that may be incomplete.
    fn members(&self, destination: &mut dyn Write) -> Result<io::Result<Missing>, Failure> {
        let (config, time_ms) = (self.access.config, workspace::now_ms());
        let mut archive = Writer::new(BufWriter::with_capacity(256 << 10, destination));
        let (previous, workspace) = (&self.previous, self.subject.workspace.as_ref());
        let since = (previous.label.is_some() || workspace.is_some()).then_some(&previous.encoded[..]);
        let (read, watch) = self.origin.read_consistently(workspace, since, |records| {
            // Only once the store is found, because this creates the default blob folder.
            let objects = (!self.subject.database_only)
                .then(|| self.objects(&records))
                .transpose()?;
            let mut add = |chunk: &[u8]| {
                each_item(chunk, |item| {
                    warn_if_unfinished(item);
                    Ok(())
                })?;
                archive.add_chunk(chunk)
            };
            let state = match records {
                Records::Store(store, source) => {
                    relay::read(store, source, workspace, &previous.state, &mut add)
                }
                Records::Read(chunks, state, _) => chunks.each(|chunk| add(&chunk)).map(|()| Some(state)),
                Records::NoSuchWorkspace => Ok(None),
            };
            let state = state
                .transpose()
                .ok_or_else(|| Failure::usage("there is no workspace of that name"))?;
            Ok::<_, Failure>((objects, state))
        })?;
        let (objects, state) = read?;
        let (mut draft, mut seen) = (Draft::default(), HashSet::new());
        let added = state.and_then(|state| {
            draft.state = state;
            (objects.iter())
                .try_for_each(|objects| self.add_objects(objects, &mut draft, &mut seen, &mut archive))
        });
        if let Err(error) = added {
            return Ok(Err(error));
        }
        draft.deleted = self.origin.deleted_since(&watch, workspace, objects.is_some())?;
        let was_seen = |name: &str, bytes| seen.contains(&previous.hash(name, bytes));
        let missing = match &objects {
            Some(objects) => missing::find(config, self.origin, objects, workspace, was_seen)?,
            None => Missing::new(),
        };
        // A workspace's archive may be handed to its tenant.
        let mut key_files = Vec::new();
        if workspace.is_none() {
            (key_files, draft.keys_left_out) = keys::collect(config, self.access.key.is_set());
        }
        draft.workspace = workspace.map(|realm| name(realm).into());
        draft.label = Label {
            time_ms: Some(time_ms),
            missing_objects: missing.len() as u64,
            ..self.label.clone()
        };
        let added = (key_files.iter())
            .try_for_each(|(name, key)| archive.add(&format!("keys/{name}"), key.len() as u64, &key[..]));
        Ok(added.and_then(|()| archive.finish(Some(draft))).map(|()| missing))
    }

    /// Adds the objects that are new or were stored again, and notes all in `draft` and, by a hash of name and length, in `seen`.
    /// Leaves out unfinished uploads, and objects that the collector deletes meanwhile.
    fn add_objects(
        &self,
        objects: &BlobStore,
        draft: &mut Draft,
        seen: &mut HashSet<[u8; 8]>,
        archive: &mut Writer<impl Write>,
    ) -> io::Result<()> {
        let prefix = self.subject.workspace.as_ref().map(ObjectName::realm_prefix);
        for object in objects.list(prefix.as_deref().unwrap_or(""))? {
            let object = object?;
            let (name, mut bytes) = (object.name.as_str(), object.bytes);
            if object.name.split().is_none() {
                continue;
            }
            if !self.previous.holds(&object) {
                let Some((length, content)) = objects.read(name)? else {
                    continue;
                };
                archive.add(&format!("blobs/{name}"), length, content)?;
                bytes = length;
            }
            self.previous.state.note_object(name, bytes, &mut draft.state);
            draft.versions.extend(self.previous.version(&object));
            seen.insert(self.previous.hash(name, bytes));
        }
        // A directory that vanished would look like the end of the listing.
        objects.probe()
    }
}
