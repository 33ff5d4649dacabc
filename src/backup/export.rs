//! `drover export`: the steps that make an archive of a relay, and the decisions about when that counts as a backup.
//! This file opens what every export needs, and delivers the archive. Output to a pipe or a device is not verified.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | [`chain`] | `--chain`: writes a repository's next archive, and has old chains deleted |
//! | [`single_file`] | writes one archive, or an increment, where the operator has said |
//! | [`overwrite`] | what such an archive may replace |
//! | [`members`] | what an archive holds, and in which order |
//! | [`paced_archive`] | keeps an archive on the store's disk from holding up its commits |

mod chain;
mod members;
mod overwrite;
mod paced_archive;
mod single_file;

use self::paced_archive::PacedArchive;
use super::contents::left_out::{self, LeftOut};
use super::contents::missing_objects::AbsentObjects;
use super::contents::records::Origin;
use super::destination::access::Access;
use super::destination::location::Location;
use super::destination::staging::{ExportFailure, IfExists, StagedArchive};
use super::disk_space::ReserveKeepingWriter;
use super::format::manifest::{Holdings, Label};
use super::lineage::history::History;
use super::lineage::previous_archive::PreviousArchive;
use super::lineage::subject::Subject;
use super::reporter::Reporter;
use super::repository::{Policy, Repository};
use super::scratch;
use crate::base::file_user::{self, Intent};
use crate::base::folder::is_full;
use crate::base::output::Output;
use crate::config::Config;
use crate::failure::{Failure, Kind};
use crate::os::symlink::file_to_replace;
use crate::protocols::weald::workspace;
use flate2::Compression;
use flate2::write::GzEncoder;
use std::fs::{self, File};
use std::io::{self, Write};

/// What the operator has asked an export to do.
pub(crate) struct Options {
    /// The archive's location or, with `chain`, that of the repository.
    pub(crate) to: Location,
    /// The archive that the new one follows as an increment. It is not used with `chain`.
    pub(crate) since: Option<Location>,
    /// Set if the export writes a repository's next archive, and deletes the chains beyond these limits.
    pub(crate) chain: Option<Policy>,
    /// The name of the only workspace to write. With `None`, the whole relay is written.
    pub(crate) workspace: Option<String>,
    /// Whether the media objects are left out.
    pub(crate) database_only: bool,
    /// Whether the export goes on although the earlier archives are another relay's.
    pub(crate) takes_over: bool,
    /// Whether claimed objects that the object store lacks cause only a warning.
    pub(crate) allows_missing: bool,
}

/// Whether a new archive takes the place of older ones, which may hold the last copies of objects that it lacks.
#[derive(Clone, Copy, PartialEq)]
enum OlderArchives {
    Superseded,
    Unaffected,
}

/// The state of one export: the store that it reads, the previous archive of its chain, and its destination.
struct Export<'a> {
    access: &'a Access<'a>,
    origin: &'a Origin<'a>,
    subject: &'a Subject,
    /// The settings of the relay, as opposed to the command's. `None` if the data folder has no record of them.
    relay: Option<&'a Config>,
    allows_missing: bool,
    /// The archive that the new one is an increment of, or `PreviousArchive::none()` for a full archive.
    previous: PreviousArchive,
    /// The known earlier archives of the same store or workspace, newest first. Their manifests show whether an absent
    /// object was once stored, and whether an object's bytes have changed.
    earlier: Vec<Location>,
    /// The keys and settings that the archives before the new one lead the operator to expect in it.
    expected: Holdings,
    to: Location,
    /// The new archive's label, as far as it is known beforehand.
    label: Label,
}

/// What an export has noticed about the workspaces and the objects.
#[derive(Default)]
struct Findings {
    left_out: LeftOut,
    absent: AbsentObjects,
    /// Whether the bytes of an object that does not count as damaged differ from those in an earlier archive.
    has_changed_objects: bool,
}

/// What is known of an archive once it is written.
#[derive(Default)]
struct ExportOutcome {
    /// The archive's length, or 0 for a pipe or a device.
    bytes: u64,
    findings: Findings,
    /// Set if the archive was saved as `NAME.incomplete` instead of replacing the existing archive.
    set_aside_for: Option<Lack>,
}

/// What a new archive lacks that the one which it was to replace may hold.
#[derive(Clone, Copy, PartialEq)]
enum Lack {
    Objects,
    Workspaces,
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

/// Writes an archive of the relay that `config` describes.
pub(crate) fn run(config: &Config, options: &Options, reporter: &dyn Reporter) -> Result<(), Failure> {
    let workspace = options.workspace.as_deref().map(workspace::realm);
    let workspace = workspace.transpose().map_err(Failure::usage)?;

    // A cron job may lack the relay's variables, or run in another folder than the one with its settings file.
    let with_other_store = config.with_store_of_relay()?;
    let config = with_other_store.as_ref().unwrap_or(config);
    if with_other_store.is_some() {
        reporter.notice(format_args!(
            "exporting {}, which the relay last served",
            config.store_location()
        ));
    }
    if let Some(warning) = config.former_store_warning() {
        reporter.notice(format_args!("warning: {warning}"));
    }
    let relay = config.of_relay();
    let config = &config.with_addresses_of(relay.as_ref().unwrap_or(config));
    scratch::choose(config);
    let access = &Access::new(config, reporter)?;

    let mut chain = None;
    if let Some(policy) = &options.chain {
        let _operator = options.to.enter(Intent::Write);
        let mut repository = Repository::open(access, &options.to)?;
        repository.lock()?;
        chain = Some((repository, policy));
    }

    let origin = &Origin::open(config, reporter)?;
    // Running nodes may hold newer usage counters than the database does.
    origin.save_totals();
    let subject = &Subject {
        identity: origin.identity(workspace.as_ref())?,
        workspace,
        database_only: options.database_only,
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
        allows_missing: options.allows_missing,
        previous: PreviousArchive::none(),
        earlier: Vec::new(),
        expected: Holdings::new(),
        // For a chain, `to_repository` replaces this with the location of the next archive.
        to: options.to.clone(),
        label: Label::default(),
    };

    let _operator = options.to.enter(Intent::Write);
    match chain {
        Some((repository, policy)) => chain::to_repository(export, repository, policy, options.takes_over),
        None => single_file::to_file(export, options),
    }
}

impl Export<'_> {
    /// The settings that describe the relay: its own if they are known, and otherwise the command's.
    fn relay_config(&self) -> &Config {
        self.relay.unwrap_or(self.access.config)
    }

    /// Reports missing objects after the archive was written and, for a whole relay, records the backup for the metrics.
    ///
    /// If objects are missing and `--allow-missing` was not given, the backup is not recorded. The export then also
    /// fails if it supersedes `older` archives, since those may hold the last copies.
    fn conclude(&self, findings: &Findings, older: OlderArchives) -> Result<(), Failure> {
        let Findings { absent, left_out, .. } = findings;
        let Access { config, reporter, .. } = *self.access;
        // A doubtful object may never have been uploaded, so its absence does not count against the backup.
        absent.warn_of_doubtful(config, reporter);
        if absent.lost_count() > 0 {
            let named = absent.describe_lost(config);
            if older == OlderArchives::Superseded && !self.allows_missing {
                return Err(Failure::unavailable(format!(
                    "{named}\nPut the missing objects back from an earlier backup, or accept the loss with --allow-missing"
                )));
            }
            reporter.notice(format_args!("warning: {named}"));
            if !self.allows_missing {
                return Ok(());
            }
        }

        let _relay = file_user::for_relay();
        // The history names the exported store, so that a relay that is restored in this folder recognises its backups.
        let writer = self.subject.identity.as_ref().and_then(|it| it.instance.clone());
        // `NotFound` is ignored: if the store is a database, the export may run on a machine that has no relay and no
        // data folder.
        if self.subject.workspace.is_none()
            && let Err(error) = History::note(&config.data_dir(), writer, left_out.len())
            && error.kind() != io::ErrorKind::NotFound
        {
            reporter.notice(format_args!(
                "warning: the time of this backup was not noted for /metrics: {error}"
            ));
        }
        Ok(())
    }

    /// Writes the archive to its location: directly to a pipe or a device, and otherwise through a [`StagedArchive`] file.
    fn deliver(&self, if_exists: IfExists) -> Result<ExportOutcome, ExportFailure> {
        let reporter = self.access.reporter;
        let streamed = |findings| ExportOutcome {
            findings,
            ..ExportOutcome::default()
        };
        match &self.to {
            Location::Pipe => return self.write(&mut reporter.open_pipe()?).map(streamed),
            // A device or a named pipe.
            Location::File(path) if fs::metadata(path).is_ok_and(|meta| !meta.is_file()) => {
                let mut device = File::create(path).map_err(|error| ExportFailure::new(&self.to, &error))?;
                return self.write(&mut device).map(streamed);
            }
            _ => {}
        }

        let staged = StagedArchive::new(&self.to)?;
        // A running relay's embedded store refuses writes on a nearly full disk, so the archive must leave it room.
        let running_relay_config = self.origin.is_locked().then_some(self.access.config);
        let mut writer = ReserveKeepingWriter::new(&staged.file, running_relay_config);
        let findings = if writer.shares_disk() {
            self.write(&mut PacedArchive::new(writer, self.access.config))?
        } else {
            self.write(&mut writer)?
        };

        let set_aside_for = match if_exists {
            IfExists::Replace => self.lack_beside_existing(&findings)?,
            IfExists::Refuse => None,
        };
        let mut to = self.to.clone();
        if set_aside_for.is_some() {
            // If the destination is a symbolic link, the new name is derived from the file that it points to.
            if let Location::File(path) = &mut to {
                *path = file_to_replace(path).map_err(|error| ExportFailure::new(&self.to, &error))?;
            }
            to = to.sibling(&format!("{}.incomplete", to.name().unwrap_or_default()));
        }

        let bytes = staged.publish(self.access, &to, if_exists)?;
        // The archive is in place, so a failure to report that does not fail the export.
        let _ = reporter.report(&format!("wrote {to} ({bytes} bytes)\n"));
        Ok(ExportOutcome {
            bytes,
            findings,
            set_aside_for,
        })
    }

    /// What the new archive lacks, if the one at its destination may hold the last copy of that.
    fn lack_beside_existing(&self, findings: &Findings) -> Result<Option<Lack>, Failure> {
        if findings.absent.lost_count() > 0 && !self.allows_missing && self.exists()? {
            return Ok(Some(Lack::Objects));
        }
        let lacks_workspaces = left_out::is_any_in(&findings.left_out, self.access, &self.to);
        Ok(lacks_workspaces.then_some(Lack::Workspaces))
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
            WriteError::Copying(error) if destination.is_closed() => {
                ExportFailure::of_staged(&self.to, &error)
            }
            // Apart from the archive, only temporary files are written. A store's errors are never of these kinds.
            WriteError::Copying(error) if is_full(&error) => {
                scratch::failure(Kind::Unavailable, &error).into()
            }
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
}
