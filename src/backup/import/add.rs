//! `drover import --add`: adds the tenants of a file to a relay, which may be running. A *tenant* is a Weald workspace,
//! a Skald namespace or a TrueSeal inbox.
//!
//! The whole file is verified, and every tenant is checked against the relay, before anything is written. Then the objects
//! are stored, and the tenants are sent one after the other. While that lasts, a file in the data folder names the source.
//! A repeated command skips the tenants that the relay shows to have come from that source, and no others.

mod reverted_tenant_policy;
mod sender;
mod sorter;

use self::sender::Sender;
use self::sorter::{Items, Sorter};
use super::conversion::{Chunks, Speed};
use super::source::Source;
use crate::backup::contents::object_transfer::{ExistingObjects, Upload};
use crate::backup::destination::location::Location;
use crate::backup::disk_space::check_stores;
use crate::backup::fault::Fault;
use crate::backup::format::reader::Member;
use crate::backup::relay_watch::RelayWatch;
use crate::backup::reporter::Reporter;
use crate::backup::repository::{Number, Repository};
use crate::backup::scratch;
use crate::config::{Config, Key};
use crate::failure::Failure;
use crate::protocols::weald::{blob, workspace};
use crate::server::opening::{self, Intent, Opened};
use crate::server::transfer::receiver::Receiver;
use crate::server::transfer::{Tenant, describe};
use drover_engine::core::blocking::Problem;
use drover_engine::trueseal::blocking::runs;
use drover_storage::RealmId;
use drover_storage::blob::ObjectName;
use std::collections::{BTreeSet, HashMap, HashSet};
use std::{fmt, fs, io};

/// The most refused tenants that one error message lists.
const NAMED_MAX: usize = 100;
/// The sentence that an error message puts after its list of tenants which could not be added, because clients or an
/// operator have created them on the relay since the import was interrupted.
const TAKEN: &str = "Each was created on this relay meanwhile, and does not have this file's data";

fn scratch_failure(error: io::Error) -> Failure {
    Failure::unavailable(format!("no scratch space for the import: {error}")).writing(&error)
}

/// Adds the tenants in `files` to the relay. If `replaced` names workspaces, only those are imported, and they replace
/// the relay's workspaces of the same names. `point` is the restore point that `files` make up, if they are from a
/// repository.
pub(super) fn run(
    config: &Config,
    files: Vec<Location>,
    point: Option<(&Repository<'_>, Number)>,
    replaced: &[String],
    only_checks: bool,
    reporter: &dyn Reporter,
) -> Result<(), Failure> {
    // Lower this process's CPU priority, so that it does not slow down a running relay's clients.
    if drover_common::process::priority::may_set_priority() {
        let _ = rustix::process::setpriority_process(None, 10);
    }

    // `watch` tracks whether a running relay has clients. While it has, writes to the scratch file are slowed down, and
    // so is the conversion of another relay implementation's file.
    let watch = RelayWatch::for_import(config);
    let speed = if watch.is_busy() {
        Speed::Gentle
    } else {
        Speed::Full
    };
    let source = &Source::open(config, files, speed, reporter)?;
    let wanted: Result<BTreeSet<_>, _> = replaced.iter().map(|name| workspace::realm(name)).collect();
    let wanted = wanted.map_err(Failure::usage)?;
    // Several files are a full archive and its increments. Messages name the last of them.
    let from = source.last();

    let folder = scratch::folder_near_data(config);
    let scratch = tempfile::tempfile_in(&folder).map_err(scratch_failure)?;
    let mut sorter = Sorter::new(watch.file(scratch, folder), wanted.clone());
    let object_bytes = verify_and_sort(source, &mut sorter)?;
    check_selection(&sorter, &wanted, from, point, reporter)?;

    // If no relay holds the store, this command opens it and writes the tenants itself.
    let opened = open_store(config, only_checks, reporter)?;
    let store = opened.store();

    // A run is this import together with its repetitions. Its name is derived from the source, so a repeated command
    // finds the same marker file, and the same realm in which the store records the run's progress.
    let run_name = sorter.identity().to_hex()[..16].to_owned();
    let begun = config.data_dir().join(format!("import-{run_name}.begun"));
    let mut sender = Sender {
        config,
        reporter,
        watch: &watch,
        local_receiver: store.map(|store| Receiver::stopped(store, &config.data_dir())),
        sorter: &sorter,
        replace: !wanted.is_empty(),
        run: runs::realm(&run_name),
        is_repeated: begun.exists(),
        steps: Vec::new(),
        problems: Vec::new(),
    };

    let SkippedTenants {
        already_added,
        conflicting,
    } = check_tenants(&mut sender)?;
    let conflicting_realms = conflicting.iter().map(|(realm, _)| realm);
    let left_out: HashSet<_> = already_added.iter().chain(conflicting_realms).collect();
    let tenants = || sorter.tenants().filter(|items| !left_out.contains(&items.realm));
    let counts = Counts::of(tenants());
    counts.warn_of_unserved(config, reporter);
    for (realm, archived) in &sorter.tenant_policy {
        reverted_tenant_policy::warn(config, store, realm, archived, reporter);
    }

    if only_checks {
        fail_on_problems(
            &conflicting,
            &format!("{TAKEN}. The others can be added ({counts})"),
        )?;
        let _ = reporter.report(&format!(
            "{}{from} is intact, and can be added ({counts})\n",
            source.report()
        ));
        return Ok(());
    }

    let prefixes: HashSet<_> = tenants()
        .map(|items| ObjectName::realm_prefix(&items.realm))
        .filter(|prefix| object_bytes.contains_key(prefix))
        .collect();
    let record_bytes = tenants().map(|items| items.bytes()).sum();
    let media_bytes = prefixes.iter().map(|prefix| object_bytes[prefix]).sum();
    check_stores(config, record_bytes, media_bytes)?;

    fs::write(&begun, "").map_err(scratch_failure)?;
    let objects = write(&mut sender, source, tenants(), &prefixes, record_bytes)?;

    // Any conflicting tenant fails the command here. The marker file and the record of progress then stay, so that a
    // repeated command still recognises the tenants that were added.
    fail_on_problems(&conflicting, &format!("{TAKEN}. All other tenants were added"))?;
    let _ = fs::remove_file(begun);
    sender.finish();

    let text = source.report() + &describe_outcome(&sender, &already_added);
    let _ = reporter.report(&format!("{text}added {counts}, {objects} blob(s) from {from}\n"));
    Ok(())
}

/// Verifies the source, and sorts its items by tenant. Returns the total length of each workspace's objects, keyed by
/// the prefix that the names of those objects share.
fn verify_and_sort(source: &Source<'_>, sorter: &mut Sorter<'_>) -> Result<HashMap<String, u64>, Failure> {
    let mut object_bytes = HashMap::<String, u64>::new();
    // An error in writing the scratch file is kept until the end, because `verify` would report it as a fault of the
    // imported file.
    let mut scratch_error = None;
    source.verify(Chunks::Needed, |member| {
        match member {
            Member::Chunk(chunk) if scratch_error.is_none() => scratch_error = sorter.add(&chunk).err(),
            Member::Chunk(_) => {}
            Member::Object(name, bytes, _) => *object_bytes.entry(owner(&name).into()).or_default() += bytes,
        }
        Ok(())
    })?;

    if let Some(error) = scratch_error {
        return Err(scratch_failure(error));
    }
    sorter.finish().map_err(scratch_failure)?;
    Ok(object_bytes)
}

/// Fails if the source lacks one of the `wanted` workspaces. Also tells the operator which data of the source is left
/// out: workspaces that were being added or deleted, and the federation hub's data.
fn check_selection(
    sorter: &Sorter<'_>,
    wanted: &BTreeSet<RealmId>,
    from: &Location,
    point: Option<(&Repository<'_>, Number)>,
    reporter: &dyn Reporter,
) -> Result<(), Failure> {
    if let Some(missing) = wanted.iter().find(|realm| !sorter.has(realm)) {
        let why = if sorter.partial().any(|partial| partial == missing) {
            ": it was being added or deleted during the export"
        } else {
            ""
        };
        let advice = match point {
            Some((repository, point)) => {
                // The search may read every archive, which an operator who has mistyped the name will want to stop.
                reporter.notice(format_args!(
                    "searching the other restore points for {}, which this one lacks",
                    describe(missing)
                ));
                repository.name_holder(wanted, point)
            }
            None => "Choose another backup".to_owned(),
        };
        return Err(Failure::bad_input(format!(
            "{from} does not hold {}{why}\n{advice}",
            describe(missing)
        )));
    }

    for realm in sorter.partial() {
        reporter.notice(format_args!(
            "left out {}: it was being added or deleted",
            describe(realm)
        ));
    }
    if sorter.has_hub && wanted.is_empty() {
        reporter.notice(format_args!(
            "left out the federation hub's data: only a whole relay's import takes it"
        ));
    }
    Ok(())
}

/// Opens the store, unless a relay holds it. A check must not create a missing store, and a real import says that it does.
fn open_store(config: &Config, only_checks: bool, reporter: &dyn Reporter) -> Result<Opened, Failure> {
    if only_checks {
        return opening::open(config, Intent::TryAdding);
    }

    let located = opening::locate(config, Intent::Maintain)?;
    if located.is_missing() {
        reporter.notice(format_args!(
            "no store found: adding to a new one. If the relay has one, check DROVER_DATA_DIR"
        ));
    }
    located.open()
}

/// The tenants that are left out when an interrupted `import --add` is repeated, because the relay has them already.
struct SkippedTenants {
    /// The tenants that an earlier, interrupted import of the same source has added.
    already_added: HashSet<RealmId>,
    /// The source's tenants whose names clients or an operator have put to use on the relay since an earlier import of
    /// the same source was interrupted.
    conflicting: Vec<(RealmId, Problem)>,
}

/// Asks the relay whether each tenant can be added, and fails if one cannot. When an interrupted import is repeated,
/// tenants that exist already are returned instead of causing a failure.
fn check_tenants(sender: &mut Sender<'_>) -> Result<SkippedTenants, Failure> {
    let mut already_added = HashSet::new();
    let mut conflicting = Vec::new();
    let mut refused = Vec::new();
    for (realm, problem) in sender.check()? {
        match problem {
            Problem::Added => {
                already_added.insert(realm);
            }
            // Someone else has created this tenant since the earlier attempt at this import. It is reported at the end,
            // so that it does not prevent the remaining tenants from being added.
            Problem::Exists if sender.is_repeated => conflicting.push((realm, problem)),
            _ => refused.push((realm, problem)),
        }
    }

    fail_on_problems(&refused, "Nothing was added")?;
    Ok(SkippedTenants {
        already_added,
        conflicting,
    })
}

/// Why an import has stopped after it began to write.
enum Interruption {
    /// The relay or a store has failed, and the same command can finish the import.
    Resumable(Failure),
    /// Any other failure, such as a tenant's refusal.
    Other(Failure),
}

impl From<Failure> for Interruption {
    fn from(failure: Failure) -> Self {
        match Fault::of(&failure) {
            Fault::Dependency => Self::Resumable(failure),
            Fault::Input | Fault::Destination | Fault::Other => Self::Other(failure),
        }
    }
}

impl From<Interruption> for Failure {
    fn from(interruption: Interruption) -> Self {
        match interruption {
            Interruption::Resumable(cause) => Self {
                message: format!("{cause}. Run the same command again to finish"),
                ..cause
            },
            Interruption::Other(failure) => failure,
        }
    }
}

/// Stores the objects below `prefixes`, and then adds the tenants. Returns the number of objects.
fn write(
    sender: &mut Sender<'_>,
    source: &Source<'_>,
    tenants: impl Iterator<Item = Items>,
    prefixes: &HashSet<String>,
    record_bytes: u64,
) -> Result<u64, Interruption> {
    let config = sender.config;
    let (objects, already_held) = store_objects(config, source, prefixes)?;
    sender.add(tenants, record_bytes)?;
    replace_collected(config, source, prefixes, &already_held)?;

    fail_on_problems(
        &sender.problems,
        "The tenants before it were added. Run the same command again for the others",
    )?;
    Ok(objects)
}

/// The text that reports a finished import: a line for each workspace, and a line with the number of skipped tenants.
fn describe_outcome(sender: &Sender<'_>, skipped: &HashSet<RealmId>) -> String {
    let mut text = String::new();
    let is_workspace = |items: &Items| Tenant::of(&items.realm) == Some(Tenant::Workspace);
    for items in sender.sorter.tenants().filter(is_workspace) {
        let verb = if skipped.contains(&items.realm) {
            "already added:"
        } else if sender.replace {
            "restored"
        } else {
            "added"
        };
        text += &format!("{verb} {}\n", describe(&items.realm));
    }

    if !skipped.is_empty() {
        text += &format!(
            "skipped {} tenant(s) that exist since an interrupted import of this file\n",
            skipped.len()
        );
    }
    text
}

/// The [`ObjectName::realm_prefix`] of an object's workspace.
fn owner(name: &ObjectName) -> &str {
    name.as_str().split('/').next().unwrap_or_default()
}

/// The number of tenants of each kind.
#[derive(Default)]
struct Counts {
    workspaces: u64,
    namespaces: u64,
    inboxes: u64,
}

impl Counts {
    fn of(tenants: impl Iterator<Item = Items>) -> Self {
        let mut counts = Self::default();
        for items in tenants {
            match Tenant::of(&items.realm) {
                Some(Tenant::Workspace) => counts.workspaces += 1,
                Some(Tenant::Namespace) => counts.namespaces += 1,
                _ => counts.inboxes += 1,
            }
        }
        counts
    }

    /// Warns of the tenants whose protocol is turned off.
    fn warn_of_unserved(&self, config: &Config, reporter: &dyn Reporter) {
        for (count, what, switch) in [
            (self.namespaces, "namespace(s)", Key::Skald),
            (self.inboxes, "inbox(es)", Key::TrueSeal),
        ] {
            if count > 0 && !config.on(switch) {
                reporter.notice(format_args!(
                    "warning: {count} {what} will not be served until their protocol is turned on with {}",
                    switch.name()
                ));
            }
        }
    }
}

impl fmt::Display for Counts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} workspace(s), {} namespace(s), {} inbox(es)",
            self.workspaces, self.namespaces, self.inboxes
        )
    }
}

/// Turns the tenants' `problems`, if there are any, into a failure. If the relay itself has failed, only that is
/// reported. Otherwise the refused tenants are listed as bad input, followed by the sentence `consequence`.
fn fail_on_problems(problems: &[(RealmId, Problem)], consequence: &str) -> Result<(), Failure> {
    let mut lines = Vec::new();
    for (realm, problem) in problems {
        let tenant = describe(realm);
        lines.push(match problem {
            Problem::Failed(cause) => return Err(Failure::unavailable(format!("{tenant}: {cause}"))),
            _ if lines.len() == NAMED_MAX => break,
            Problem::Exists if Tenant::of(realm) == Some(Tenant::Workspace) => {
                format!("{tenant} exists already (--replace-workspace restores it over itself)")
            }
            Problem::Exists | Problem::Added => format!("{tenant} exists already"),
            Problem::Refused(cause) => format!("{tenant}: {cause}"),
        });
    }
    if problems.len() > lines.len() {
        lines.push(format!("and {} more", problems.len() - lines.len()));
    }

    if lines.is_empty() {
        return Ok(());
    }
    Err(Failure::bad_input(format!("{}\n{consequence}", lines.join("\n"))))
}

/// Uploads the source's objects whose names begin with one of `prefixes`, each of which stands for a workspace. Returns
/// the number of those objects, and the set of objects that the bucket already had under these prefixes.
fn store_objects(
    config: &Config,
    source: &Source<'_>,
    prefixes: &HashSet<String>,
) -> Result<(u64, ExistingObjects), Failure> {
    if prefixes.is_empty() {
        return Ok((0, ExistingObjects::default()));
    }
    let objects = blob::open(config)?;
    let failed = |error| blob::unavailable(config, &error);
    let held = ExistingObjects::list(&objects, prefixes).map_err(failed)?;

    let mut upload = Upload::new(&objects, &held);
    let mut count = 0;
    let read = source.read("storing objects", |member| match member {
        Member::Object(name, bytes, content) if prefixes.contains(owner(&name)) => {
            count += 1;
            upload.add(name, bytes, content)
        }
        _ => Ok(()),
    });
    read.and_then(|_| upload.finish()).map_err(failed)?;
    Ok((count, held))
}

/// Uploads the objects again if one of those in `skipped` has disappeared. `skipped` holds the objects that were not
/// uploaded because the bucket already had them. The running relay's garbage collector may have deleted them, since
/// nothing refers to them until their workspace's records are imported.
fn replace_collected(
    config: &Config,
    source: &Source<'_>,
    prefixes: &HashSet<String>,
    skipped: &ExistingObjects,
) -> Result<(), Failure> {
    if skipped.is_empty() {
        return Ok(());
    }
    let held = ExistingObjects::list(&blob::open(config)?, prefixes)
        .map_err(|error| blob::unavailable(config, &error))?;
    if !held.includes(skipped) {
        store_objects(config, source, prefixes)?;
    }
    Ok(())
}
