//! `drover import --add`: adds the tenants of a file to a relay, which may be running.
//!
//! The whole file is verified, and every tenant is checked against the relay, before anything is written. Then the objects
//! are stored, and the tenants are sent one after the other. While that lasts, a file in the data folder names the source.
//! A repeated command skips the tenants that the relay shows to have come from that source, and no others.

mod sender;

use self::sender::Sender;
use super::reader::Member;
use super::source::Source;
use super::tenants::{Items, Sorter};
use super::transfer::{Held, Upload};
use super::watch::Watch;
use super::{Location, foreign};
use crate::base::config::{Config, Key};
use crate::base::database::{self, Opened};
use crate::base::failure::{Failure, Kind};
use crate::base::logging::complain;
use crate::base::output::Output;
use crate::cli::remote::refuse_a_stray_default_store;
use crate::protocols::weald::{blob, workspace};
use crate::server::transfer::receiver::Receiver;
use crate::server::transfer::{Tenant, describe};
use drover_engine::internal::adding::Problem;
use drover_engine::internal::adding::inbox::runs;
use drover_storage::RealmId;
use drover_storage::blob::ObjectName;
use std::collections::{BTreeSet, HashMap, HashSet};
use std::fs;
use std::io;

/// Refusals that are named.
const NAMED_MAX: usize = 100;
/// What follows the names of tenants that clients or an operator have created since an import was interrupted.
const TAKEN: &str = "Each was created on this relay meanwhile, and does not have this file's data";

fn scratch_failure(error: io::Error) -> Failure {
    Failure::unavailable(format!("no scratch space for the import: {error}")).writing(&error)
}

pub(super) fn run(
    config: &Config,
    files: Vec<Location>,
    replaced: &[String],
    only_checks: bool,
    out: &mut Output<'_>,
) -> Result<(), Failure> {
    // The relay's clients come first.
    if drover_storage::internal::priority::may_set_priority() {
        let _ = rustix::process::setpriority_process(None, 10);
    }
    let watch = Watch::new(config);
    let source = &Source::open(config, files, watch.is_busy())?;
    let wanted: Result<BTreeSet<_>, _> = replaced.iter().map(|name| workspace::realm(name)).collect();
    let (wanted, from) = (wanted.map_err(Failure::usage)?, source.last());
    let folder = foreign::scratch(config);
    let scratch = tempfile::tempfile_in(&folder).map_err(scratch_failure)?;
    let mut sorter = Sorter::new(watch.file(scratch, folder), wanted.clone());
    let (mut object_bytes, mut unwritten) = (HashMap::<String, u64>::new(), None);
    source.verify(true, |member| {
        match member {
            Member::Chunk(chunk) if unwritten.is_none() => unwritten = sorter.add(&chunk).err(),
            Member::Chunk(_) => {}
            Member::Object(name, bytes, _) => *object_bytes.entry(owner(&name).into()).or_default() += bytes,
        }
        Ok(())
    })?;
    unwritten
        .map_or_else(|| sorter.finish(), Err)
        .map_err(scratch_failure)?;
    if let Some(missing) = wanted.iter().find(|realm| !sorter.has(realm)) {
        return Err(Failure::bad_input(format!(
            "{from} does not hold {}",
            describe(missing)
        )));
    }
    for realm in sorter.partial() {
        complain(format_args!(
            "left out {}: it was being added or deleted",
            describe(realm)
        ));
    }
    if sorter.has_hub && wanted.is_empty() {
        complain("left out the federation hub's data: only a whole relay's import takes it");
    }

    refuse_a_stray_default_store(config)?;
    match database::is_missing(config) {
        true if only_checks => return Err(crate::cli::remote::no_store(config)),
        true => complain("no store found: adding to a new one. If the relay has one, check DROVER_DATA_DIR"),
        false => {}
    }
    let store = match database::try_open(config)? {
        Opened::Store(store) => Some(store),
        Opened::InUse(_) => None,
    };
    let name = sorter.identity().to_hex()[..16].to_owned();
    let begun = config.data_dir().join(format!("import-{name}.begun"));
    let mut sender = Sender {
        config,
        watch: &watch,
        stopped: store
            .as_deref()
            .map(|store| Receiver::stopped(store, &config.data_dir())),
        sorter: &sorter,
        replace: !wanted.is_empty(),
        run: runs::realm(&name),
        is_repeated: begun.exists(),
        steps: Vec::new(),
        problems: Vec::new(),
    };
    let mut problems = sender.check()?;
    let skipped = problems.extract_if(.., |(_, problem)| *problem == Problem::Added);
    let skipped: HashSet<_> = skipped.map(|(realm, _)| realm).collect();
    // They must not keep the rest of an interrupted import out.
    let taken = problems.extract_if(.., |(_, problem)| {
        sender.is_repeated && *problem == Problem::Exists
    });
    let taken = Vec::from_iter(taken);
    report(&problems, "Nothing was added")?;
    let left_out: HashSet<_> = skipped
        .iter()
        .chain(taken.iter().map(|(realm, _)| realm))
        .collect();
    let tenants = || sorter.tenants().filter(|items| !left_out.contains(&items.realm));
    let [workspaces, namespaces, inboxes] = count(tenants());
    for (count, what, switch) in [
        (namespaces, "namespace(s)", Key::Skald),
        (inboxes, "inbox(es)", Key::TrueSeal),
    ] {
        if count > 0 && !config.on(switch) {
            complain(format_args!(
                "warning: {count} {what} will not be served until their protocol is turned on with {}",
                switch.name()
            ));
        }
    }
    let counts = format!("{workspaces} workspace(s), {namespaces} namespace(s), {inboxes} inbox(es)");
    if only_checks {
        report(&taken, &format!("{TAKEN}. The others can be added ({counts})"))?;
        let _ = out.print(&format!(
            "{}{from} is intact, and can be added ({counts})\n",
            source.report()
        ));
        return Ok(());
    }

    let prefixes = tenants().map(|items| ObjectName::realm_prefix(&items.realm));
    let prefixes: HashSet<_> = prefixes
        .filter(|prefix| object_bytes.contains_key(prefix))
        .collect();
    let bytes = tenants().map(|items| items.bytes()).sum();
    super::room::check_stores(
        config,
        bytes,
        prefixes.iter().map(|prefix| object_bytes[prefix]).sum(),
    )?;
    fs::write(&begun, "").map_err(scratch_failure)?;
    let added = store_objects(config, source, &prefixes).and_then(|(objects, skipped)| {
        sender.add(tenants(), bytes)?;
        replace_collected(config, source, &prefixes, &skipped)?;
        report(
            &sender.problems,
            "The tenants before it were added. Run the same command again for the others",
        )?;
        Ok(objects)
    });
    let objects = added.map_err(|mut failure| {
        if failure.kind == Kind::Unavailable {
            failure.message += ". Run the same command again to finish";
        }
        failure
    })?;
    report(&taken, &format!("{TAKEN}. All other tenants were added"))?;
    let _ = fs::remove_file(begun);
    sender.finish();
    let mut text = source.report();
    for items in sorter
        .tenants()
        .filter(|items| Tenant::of(&items.realm) == Some(Tenant::Workspace))
    {
        let verb = match skipped.contains(&items.realm) {
            true => "already added:",
            false if sender.replace => "restored",
            false => "added",
        };
        text += &format!("{verb} {}\n", describe(&items.realm));
    }
    if !skipped.is_empty() {
        text += &format!(
            "skipped {} tenant(s) that exist since an interrupted import of this file\n",
            skipped.len()
        );
    }
    let _ = out.print(&format!("{text}added {counts}, {objects} blob(s) from {from}\n"));
    Ok(())
}

/// The [`ObjectName::realm_prefix`] of an object's workspace.
fn owner(name: &ObjectName) -> &str {
    name.as_str().split('/').next().unwrap_or_default()
}

/// The numbers of workspaces, namespaces and inboxes.
fn count(tenants: impl Iterator<Item = Items>) -> [u64; 3] {
    let (mut workspaces, mut namespaces, mut inboxes) = (0, 0, 0);
    for items in tenants {
        match Tenant::of(&items.realm) {
            Some(Tenant::Workspace) => workspaces += 1,
            Some(Tenant::Namespace) => namespaces += 1,
            _ => inboxes += 1,
        }
    }
    [workspaces, namespaces, inboxes]
}

/// Fails if there is a problem: as bad input if it is a refusal, which `consequence` follows.
fn report(problems: &[(RealmId, Problem)], consequence: &str) -> Result<(), Failure> {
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
    match lines.is_empty() {
        true => Ok(()),
        false => Err(Failure::bad_input(format!("{}\n{consequence}", lines.join("\n")))),
    }
}

/// Stores the objects of the workspaces with these prefixes. Returns their number, and what the bucket already had.
fn store_objects(
    config: &Config,
    source: &Source,
    prefixes: &HashSet<String>,
) -> Result<(u64, Held), Failure> {
    if prefixes.is_empty() {
        return Ok((0, Held::default()));
    }
    let objects = blob::open(config)?;
    let failed = |error| blob::unavailable(config, &error);
    let held = Held::list(&objects, prefixes).map_err(failed)?;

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

/// Stores the objects again if the bucket has lost one that was `skipped`. Until a workspace's records arrive, the running
/// relay's collector may take its old objects for orphans.
fn replace_collected(
    config: &Config,
    source: &Source,
    prefixes: &HashSet<String>,
    skipped: &Held,
) -> Result<(), Failure> {
    if skipped.is_empty() {
        return Ok(());
    }
    let held =
        Held::list(&blob::open(config)?, prefixes).map_err(|error| blob::unavailable(config, &error))?;
    if !held.includes(skipped) {
        store_objects(config, source, prefixes)?;
    }
    Ok(())
}
