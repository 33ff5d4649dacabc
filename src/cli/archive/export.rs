//! `drover export`. The records are read before the objects, so the archive has every object that they claim, unless it
//! is collected meanwhile or `--database-only` is given. The export fails if a workspace could be incomplete.
//!
//! A file is written under a hidden name, read back and verified, and only then renamed, so a failed export never
//! replaces a good one. An archive for S3 is verified in a temporary file before the upload. Output to a pipe or device
//! is not verified.

use super::database::{self, Records, name};
use super::reader::{self, Member};
use super::source::{fetch, unusable};
use super::writer::Writer;
use super::{Location, chain};
use crate::base::config::Config;
use crate::base::failure::Failure;
use crate::base::logging::complain;
use crate::base::output::Output;
use crate::protocols::weald::{blob, workspace};
use crate::server::transfer::export as relay;
use drover_backends::objects::BlobStore;
use drover_engine::weald::blob::ledger_prefixes;
use drover_storage::RealmId;
use drover_storage::archive::{State, Tracker};
use drover_storage::blob::ObjectName;
use drover_storage::folder::sync_if_supported;
use flate2::Compression;
use flate2::write::GzEncoder;
use std::fs::{self, File};
use std::io::{self, BufWriter, IsTerminal as _, Seek as _, Write};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("archive").required(true))]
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
    #[arg(long, value_name = "PREVIOUS", conflicts_with = "chain")]
    since: Option<Location>,
    /// Write the next archive of a chain in a folder or under s3://BUCKET/PREFIX, and delete old chains
    #[arg(long, value_name = "PLACE", group = "archive")]
    chain: Option<Location>,
    #[command(flatten)]
    policy: chain::Policy,
}

struct Export<'a> {
    config: &'a Config,
    to: Location,
    database_only: bool,
    workspace: Option<RealmId>,
    previous: Previous,
}

/// What an archive follows.
struct Previous {
    /// `None` before a full archive.
    id: Option<String>,
    state: State,
    encoded: Vec<u8>,
}

impl Previous {
    fn none() -> Result<Self, Failure> {
        let mut key = [0; 32];
        getrandom::fill(&mut key).map_err(|error| Failure::unavailable(format!("no randomness: {error}")))?;
        Ok(Self {
            id: None,
            state: State::empty(key),
            encoded: key.into(),
        })
    }

    fn open(config: &Config, from: &Location, workspace: Option<&RealmId>) -> Result<Self, Failure> {
        let (file, unusable) = (fetch(config, from)?, |error| unusable(from, &error));
        let link = reader::link(&file).map_err(unusable)?;
        if link.workspace.as_deref() != workspace.map(name) {
            return Err(Failure::usage(match link.workspace {
                Some(name) => {
                    format!("{from} holds only one workspace: an increment needs --workspace {name:?}")
                }
                None => format!("{from} holds a whole relay: an increment cannot have --workspace"),
            }));
        }
        let id = link.id.clone();
        let encoded = link
            .into_state()
            .transpose()
            .unwrap_or_else(|| derive_state(&file, &id));
        let encoded = encoded.map_err(unusable)?;
        let state = relay::previous_state(&encoded).map_err(unusable)?;
        Ok(Self {
            id: Some(id),
            state,
            encoded,
        })
    }
}

/// The state after an archive of an earlier release, which does not have it.
fn derive_state(file: &File, id: &str) -> io::Result<Vec<u8>> {
    let empty = State::empty(blake3::hash(id.as_bytes()).into());
    let (mut tracker, mut objects) = (Tracker::new(&empty, ledger_prefixes), Vec::new());
    reader::read(file, "reading", |member| match member {
        Member::Chunk(chunk) => tracker.note(&chunk, &mut Vec::new()),
        Member::Object(name, bytes, _) => {
            empty.note_object(name.as_str(), bytes, &mut objects);
            Ok(())
        }
    })?;
    Ok([tracker.finish(&mut Vec::new()), objects].concat())
}

pub(super) fn run(config: &Config, args: Args, out: &mut Output<'_>) -> Result<(), Failure> {
    let workspace = args
        .workspace
        .as_deref()
        .map(workspace::realm)
        .transpose()
        .map_err(Failure::usage)?;
    let open = |from: &Location| Previous::open(config, from, workspace.as_ref());
    let chain = args
        .chain
        .as_ref()
        .map(|place| chain::Chains::open(config, place))
        .transpose()?;
    let open_in_chain = |from: &Location| {
        let other_kind = match open(from) {
            Ok(previous) if args.database_only && previous.state.has_objects() => {
                format!("the chain of {from} has objects, which --database-only leaves out")
            }
            Err(failure) if failure.code == 64 => failure.message,
            opened => return opened,
        };
        Err(Failure::usage(format!(
            "{other_kind}. Each kind of backup needs a folder of its own"
        )))
    };
    let (to, previous) = match &chain {
        Some(chain) => chain.next(&args.policy, open_in_chain)?,
        None => (
            args.file.or(args.out).unwrap_or(Location::Pipe),
            args.since.as_ref().map(open).transpose()?,
        ),
    };
    if let (Location::File(to), Some(Location::File(since))) = (&to, &args.since)
        && fs::canonicalize(to).is_ok_and(|to| fs::canonicalize(since).is_ok_and(|since| to == since))
    {
        return Err(Failure::usage(
            "an increment must not replace the archive that it follows",
        ));
    }
    let export = Export {
        config,
        to,
        database_only: args.database_only,
        previous: previous.map_or_else(Previous::none, Ok)?,
        workspace,
    };
    deliver(&export, out)?;
    // Beside a database, the machine may have no relay and no data folder.
    if export.workspace.is_none()
        && let Err(error) = relay::note_backup(&config.data_dir())
        && error.kind() != io::ErrorKind::NotFound
    {
        complain(format_args!(
            "warning: the time of this backup was not noted for /metrics: {error}"
        ));
    }
    match &args.chain {
        Some(place) => chain::Chains::open(config, place)?.prune(config, &args.policy, out),
        None => Ok(()),
    }
}

fn deliver(export: &Export<'_>, out: &mut Output<'_>) -> Result<(), Failure> {
    let config = export.config;
    let to = &export.to;
    let unwritable = |error| export.unwritable(&error);
    let bytes = match to {
        Location::Pipe if io::stdout().is_terminal() => {
            return Err(Failure::usage("an archive is not written to a terminal"));
        }
        Location::Pipe => return export.write(out.verbatim()),
        // A device or a named pipe.
        Location::File(path) if fs::metadata(path).is_ok_and(|meta| !meta.is_file()) => {
            return export.write(&mut File::create(path).map_err(unwritable)?);
        }
        // A link stays, and its target is replaced.
        Location::File(path) => {
            let bytes = export.replace(&fs::canonicalize(path).unwrap_or_else(|_| path.clone()))?;
            crate::cli::store_check::warn_if_temporary(config, path);
            bytes
        }
        Location::S3 { bucket, key } => {
            let mut staged = tempfile::tempfile().map_err(unwritable)?;
            let bytes = export.write_verified(&staged)?;
            let bucket = blob::bucket(config, bucket, "")?;
            let uploaded = staged
                .rewind()
                .and_then(|()| bucket.write_sized(key, &mut staged, bytes));
            uploaded.map_err(|error| Failure::unavailable(format!("the upload to {to} failed: {error}")))?;
            bytes
        }
    };
    let _ = out.print(&format!("wrote {to} ({bytes} bytes)\n"));
    Ok(())
}

impl Export<'_> {
    fn unwritable(&self, error: &io::Error) -> Failure {
        Failure {
            code: 73,
            message: format!("cannot write {}: {error}", self.to),
        }
    }

    /// Writes a hidden file and renames it. What a killed export leaves is overwritten by the next one.
    fn replace(&self, path: &Path) -> Result<u64, Failure> {
        let unwritable = |error| self.unwritable(&error);
        let partial = path.with_file_name(format!(
            ".{}.partial",
            path.file_name().unwrap_or_default().display()
        ));
        let mut options = File::options();
        options
            .read(true)
            .write(true)
            .create(true)
            .mode(0o600)
            .custom_flags(rustix::fs::OFlags::NOFOLLOW.bits().cast_signed());
        let file = options.open(&partial).map_err(unwritable)?;
        if matches!(file.try_lock(), Err(fs::TryLockError::WouldBlock)) {
            return Err(unwritable(io::Error::other("another export is writing it")));
        }
        file.set_len(0).map_err(unwritable)?;
        let written = self.write_verified(&file).and_then(|bytes| {
            let renamed =
                fs::rename(&partial, path).and_then(|()| sync_if_supported(&path.with_file_name(".")));
            renamed.map(|()| bytes).map_err(unwritable)
        });
        written.inspect_err(|_| drop(fs::remove_file(partial)))
    }

    fn write_verified(&self, mut file: &File) -> Result<u64, Failure> {
        self.write(&mut file)?;
        let verified = file
            .sync_all()
            .and_then(|()| reader::verify(file))
            .and_then(|_| file.metadata());
        verified
            .map(|meta| meta.len())
            .map_err(|error| self.unwritable(&error))
    }

    fn write(&self, destination: &mut dyn Write) -> Result<(), Failure> {
        let name = self.to.to_string().to_ascii_lowercase();
        // Records whether an error came from the destination.
        let mut destination = Output::new(destination);
        let written = if name.ends_with(".gz") || name.ends_with(".tgz") {
            // Most of it is ciphertext, which no level compresses.
            let mut gzip = GzEncoder::new(&mut destination, Compression::fast());
            self.members(&mut gzip)?.and_then(|()| gzip.try_finish())
        } else {
            self.members(&mut destination)?
        };
        written.map_err(|error| match destination.is_closed() {
            true => self.unwritable(&error),
            false => Failure::unavailable(format!("cannot read the relay's data: {error}")),
        })
    }

    /// Opens the object store. If it has none of a sample of the claimed objects, that is a warning; if it is also
    /// empty, a failure, so that an empty backup never replaces a good one.
    fn objects(&self, records: &Records<'_>) -> Result<BlobStore, Failure> {
        let objects = blob::open_existing(self.config)?;
        let lacks_claimed = match records {
            Records::Store(store, _) => self.workspace.is_none() && blob::lacks_claimed(*store, &objects),
            Records::Read(.., lacks_claimed) => *lacks_claimed,
            Records::NoSuchWorkspace => false,
        };
        if lacks_claimed {
            let failure = blob::unavailable(self.config, &io::Error::other(blob::LACKS_CLAIMED));
            if objects.list("").is_ok_and(|mut all| all.next().is_none()) {
                return Err(Failure::unavailable(format!(
                    "{failure}, or pass --database-only"
                )));
            }
            complain(format_args!("warning: {failure}"));
        }
        Ok(objects)
    }

    /// The outer error is one of opening the stores, or a workspace that may be incomplete.
    fn members(&self, destination: &mut dyn Write) -> Result<io::Result<()>, Failure> {
        let mut archive = Writer::new(BufWriter::with_capacity(256 << 10, destination));
        let (previous, workspace) = (&self.previous, self.workspace.as_ref());
        let since = (previous.id.is_some() || workspace.is_some()).then_some(&previous.encoded[..]);
        let (read, watch) = database::read_consistently(self.config, workspace, since, |records| {
            // Only once the store is found, because this creates the default blob folder.
            let objects = (!self.database_only)
                .then(|| self.objects(&records))
                .transpose()?;
            let mut add = |chunk: &[u8]| archive.add_chunk(chunk);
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
        let state = state.and_then(|mut state| {
            if let Some(objects) = &objects {
                self.add_objects(objects, &mut state, &mut archive)?;
            }
            Ok(state)
        });
        if state.is_ok() {
            watch.check(self.config, workspace, objects.is_some())?;
        }
        Ok(state.and_then(|state| archive.finish(previous.id.as_deref(), workspace.map(name), Some(&state))))
    }

    /// Adds the new objects, and notes all in `state`. Leaves out unfinished uploads, and objects that the collector
    /// deletes meanwhile.
    fn add_objects(
        &self,
        objects: &BlobStore,
        state: &mut Vec<u8>,
        archive: &mut Writer<impl Write>,
    ) -> io::Result<()> {
        let prefix = self.workspace.as_ref().map(ObjectName::realm_prefix);
        let previous = &self.previous.state;
        for object in objects.list(prefix.as_deref().unwrap_or(""))? {
            let (object, noted) = (object?, state.len());
            let name = object.name.as_str();
            if object.name.split().is_some() && previous.note_object(name, object.bytes, state) {
                state.truncate(noted);
                if let Some((bytes, content)) = objects.read(name)? {
                    previous.note_object(name, bytes, state);
                    archive.add(&format!("blobs/{name}"), bytes, content)?;
                }
            }
        }
        // A directory that vanished would look like the end of the listing.
        objects.probe()
    }
}
