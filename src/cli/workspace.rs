//! `drover workspace`: creating, inspecting and removing workspaces. If a running relay holds the store, the command asks
//! that relay; otherwise it opens the store itself. A database can also be inspected while relays run. Removal needs
//! a stopped relay and a confirmation, and deletes the workspace's objects before its records. [`live`] has the
//! commands that only a running relay can serve. With `--url`, every command asks that relay.

pub(super) mod live;

use super::context::Context;
use super::listener::{Listener, Location};
use crate::base::output::Output;
use crate::config::Config;
use crate::config::sections::tls::link_hostname;
use crate::failure::Failure;
use crate::protocols::weald::inspect::{IMPORTING, NO_SUCH, Question};
use crate::protocols::weald::{blob, workspace};
use crate::server::opening::{self, Intent, Opened};
use crate::server::remote::unexpected;
use drover_engine::weald::removal;
use drover_engine::weald::transfer::is_unfinished;
use drover_storage::control::DirectoryKind;
use drover_storage::{RealmId, Store, StoreError};
use serde_json::{Value, json};
use std::io;

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// Create, inspect, limit, suspend and delete workspaces
    #[command(arg_required_else_help = true)]
    Workspace {
        /// Print JSON
        #[arg(long, global = true)]
        json: bool,
        #[command(flatten)]
        location: Location,
        #[command(subcommand)]
        action: Action,
    },
}

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Action {
    /// Create a workspace and print its invite, once. Works on a running relay or a stopped store
    New {
        /// Its name, such as team.example
        name: String,
    },
    /// Replace the lost or expired invite of an unclaimed workspace on the running relay, and print the new one
    Invite {
        /// Its name
        name: String,
    },
    /// List all workspaces with their state, access entries, groups and log size
    List(live::Listing),
    /// Show one workspace with its state, limits and usage
    Show {
        /// Its name
        name: String,
    },
    /// Change a workspace's state or limits on the running relay
    Set(Box<live::Change>),
    /// List the busiest or slowest connections of the running relay
    Connections(live::Selection),
    /// Close a connection. Its client may connect again
    Disconnect {
        /// Its id, from `workspace connections`
        id: String,
    },
    /// Delete a workspace with all its messages and blobs on the running relay, and print its final usage
    Delete {
        /// Its name
        name: String,
        /// Do not ask for confirmation
        #[arg(long, short)]
        yes: bool,
    },
    /// As delete, for a relay that is stopped
    Remove {
        /// Its name
        name: String,
        /// Do not ask for confirmation
        #[arg(long, short)]
        yes: bool,
    },
    /// Verify and print a workspace's transparency log
    Log {
        /// Its name
        name: String,
    },
}

impl Command {
    pub(crate) fn run(self, context: &Context<'_>, out: &mut Output<'_>) -> Result<(), Failure> {
        let Self::Workspace {
            json,
            location,
            action,
        } = self;
        // Warnings about this machine's settings say nothing about a relay on another machine.
        let config = if location.is_remote() {
            context.config_for_requests()?
        } else {
            context.config_with_warnings()?
        };
        // This binds nothing: it is a client of the relay's private listener.
        let relay = &Listener::new(&config, &location)?;
        let named = |name: &str| workspace::realm(name).map_err(Failure::usage);

        let answer = match action {
            Action::New { name } => return new_workspace(relay, &name, json, out),
            Action::Invite { name } => return replace_invite(relay, named(&name)?, json, out),
            Action::Remove { .. } if relay.is_remote() => {
                return Err(Failure::usage(
                    "remove needs the relay's store: with --url, use delete",
                ));
            }
            Action::Remove { name, yes } => {
                // A removal may raise the version of the store's format, of which the operator is warned.
                super::store::telling_of_rise(&config, || remove(&config, &name, yes))?
            }
            Action::List(listing) if listing.is_paged() => listing.run(relay)?,
            // A running relay is asked in preference to reading a database, since the relay is faster and current.
            Action::List(_) => live::see_latest(relay, &Question::List)?,
            Action::Show { name } => live::show(relay, named(&name)?)?,
            Action::Log { name } => see(relay, &Question::Log(named(&name)?))?,
            Action::Set(change) => change.run(relay)?,
            Action::Connections(selection) => selection.run(relay)?,
            Action::Disconnect { id } => live::disconnect(relay, &id)?,
            Action::Delete { name, yes } => live::delete(relay, &name, yes)?,
        };
        // `Output::end` reports a failed write.
        let _ = answer.print(json, out);
        Ok(())
    }
}

/// A command's result in both forms: JSON for `--json`, and text otherwise.
struct Answer {
    document: Value,
    text: String,
}

impl Answer {
    fn print(&self, json: bool, out: &mut Output<'_>) -> io::Result<()> {
        if json {
            out.print(&format!("{}\n", self.document))
        } else {
            out.print(&self.text)
        }
    }
}

/// Creates a workspace: through the running relay if the store is locked, otherwise directly. Prints the banner with
/// its first invite, which is encrypted to the operator's handoff key if one is configured.
fn new_workspace(relay: &Listener<'_>, name: &str, json: bool, out: &mut Output<'_>) -> Result<(), Failure> {
    let realm = workspace::new_realm(name).map_err(Failure::usage)?;

    // There is no banner if the workspace exists already.
    let banner = if relay.is_remote() {
        mint_running(relay, name)?
    } else {
        let located = opening::locate(relay.config, Intent::Create)?;
        let is_new_store = located.is_missing();
        match located.open()?.store() {
            Some(store) => mint_stopped(relay.config, store, is_new_store, &realm)?,
            None => mint_running(relay, name)?,
        }
    };

    let Some(banner) = banner else {
        crate::base::logging::complain("that workspace exists; nothing was minted");
        if json {
            let _ = out.print("{\"existed\":true}\n");
        }
        return Ok(());
    };
    // The banner says so too, but it often goes straight into a file or a script.
    if let Some(form) = &banner.suggested_name {
        crate::base::logging::complain(format_args!(
            "warning: this workspace has no host name of its own; one named {form} would have"
        ));
    }

    let document = banner.to_json();
    let text = banner.to_string();
    // The invite's code is shown only once, so a failure to print it is an error even if the reader merely closed the
    // pipe.
    Answer { document, text }.print(json, out).map_err(|error| {
        Failure::output(format!(
            "the workspace was made, and its invite is lost, because it could not be printed: {error}; make another"
        ))
    })
}

fn replace_invite(
    relay: &Listener<'_>,
    realm: RealmId,
    json: bool,
    out: &mut Output<'_>,
) -> Result<(), Failure> {
    let answer = relay.ask("POST", &(Question::Show(realm).path() + "/invite"), "")?;
    let document: Value = serde_json::from_str(&answer.body).unwrap_or_default();
    let text = match (answer.status, workspace::Banner::from_json(&document)) {
        (201, Some(banner)) => banner.to_string(),
        (404 | 409, _) if !answer.body.is_empty() => return Err(Failure::usage(answer.body.trim())),
        _ => return Err(unexpected(&answer)),
    };
    let printed = Answer { document, text }.print(json, out);
    printed.map_err(|error| {
        Failure::output(format!(
            "the new invite could not be printed: {error}; run the command again"
        ))
    })
}

/// The notice printed before a workspace is created in a store that no relay has open.
pub(super) fn stopped_store(config: &Config, is_new: bool) -> String {
    format!(
        "no relay is running: the store in {} was {}",
        config.store_location(),
        if is_new { "created here" } else { "opened" }
    )
}

/// Creates a workspace in a store that no relay has open. Returns `None` if it exists already.
fn mint_stopped(
    config: &Config,
    store: &dyn Store,
    is_new_store: bool,
    realm: &RealmId,
) -> Result<Option<workspace::Banner>, Failure> {
    // Show where the store is: an invite is useless if no relay ever opens that store.
    crate::base::logging::complain(stopped_store(config, is_new_store));
    if let Some(warning) = config.hostname_warning() {
        crate::base::logging::complain(format_args!("warning: {warning}"));
    }

    let hostname = link_hostname(config, realm);
    let minted = workspace::mint_stopped(store, realm, &hostname, config.handoff_key());
    let banner = minted.map_err(|error| {
        let error = error.downcast().map_or_else(
            |other| other.to_string(),
            |error: StoreError| error.explain(store),
        );
        Failure::unavailable(format!("the store: {error}"))
    })?;

    Ok(banner.map(|banner| banner.with_advice(config, realm)))
}

/// Has the running relay create a workspace. Returns `None` if it exists already.
fn mint_running(relay: &Listener<'_>, name: &str) -> Result<Option<workspace::Banner>, Failure> {
    let body = json!({ "name": name }).to_string();
    let answer = relay.ask("POST", "/workspaces", &body)?;
    let document: Option<Value> = serde_json::from_str(&answer.body).ok();
    let banner = document.as_ref().and_then(workspace::Banner::from_json);
    match (answer.status, banner) {
        (201, Some(banner)) => Ok(Some(banner)),
        (200, _) if document.is_some_and(|document| document["existed"] == true) => Ok(None),
        _ => Err(unexpected(&answer)),
    }
}

/// Runs a query about workspaces: on the store if this command can open it, and otherwise through the running relay.
fn see(relay: &Listener<'_>, question: &Question) -> Result<Answer, Failure> {
    let answer = if relay.is_remote() {
        see_running(relay, question)?
    } else {
        match opening::open(relay.config, Intent::Inspect)?.store() {
            Some(store) => see_in_store(store, question)?,
            None => see_running(relay, question)?,
        }
    };
    let document = answer.ok_or_else(|| Failure::usage("there is no workspace of that name"))?;
    let text = question.tell(&document)?;
    Ok(Answer { document, text })
}

/// Answers a query by reading the store. Returns `None` if there is no such workspace.
fn see_in_store(store: &dyn Store, question: &Question) -> Result<Option<Value>, Failure> {
    let failed = |error| match error {
        StoreError::Damaged => Failure::config(format!("the store: {error}")),
        error => Failure::unavailable(format!("the store: {}", error.explain(store))),
    };

    // A relay does not show a workspace whose import is unfinished either.
    if let Question::Show(realm) = question
        && is_unfinished(store, realm).map_err(failed)?
    {
        return Err(Failure::usage(IMPORTING));
    }
    question.ask_stopped(store).map_err(failed)
}

/// Has the running relay answer a query. Returns `None` if there is no such workspace.
fn see_running(relay: &Listener<'_>, question: &Question) -> Result<Option<Value>, Failure> {
    let answer = relay.ask("GET", &question.path(), "")?;
    match (answer.status, serde_json::from_str(&answer.body)) {
        (200, Ok(document)) => Ok(Some(document)),
        (404, _) if answer.body.trim() == NO_SUCH => Ok(None),
        (404, _) if answer.body.trim() == IMPORTING => Err(Failure::usage(IMPORTING)),
        _ => Err(unexpected(&answer)),
    }
}

/// Removes a workspace from a store that no relay has open: first its objects, and then its records.
fn remove(config: &Config, name: &str, yes: bool) -> Result<Answer, Failure> {
    let realm = workspace::realm(name).map_err(Failure::usage)?;
    let Opened::Exclusive(store) = opening::open(config, Intent::Change)? else {
        return Err(Failure::unavailable(
            "the store is in use: stop the relay before you remove a workspace, or use workspace delete",
        ));
    };

    let failed = |error: StoreError| {
        Failure::unavailable(format!(
            "the store: {}; run the command again",
            error.explain(&*store)
        ))
    };

    // A workspace whose import is unfinished can be removed even if the store's directory of workspaces does not list
    // it. If the import's mark cannot be read, the directory alone decides whether the workspace exists.
    if is_unfinished(&*store, &realm) != Ok(true) {
        let entries = store.directory(DirectoryKind::Realm).map_err(failed)?;
        if !entries.iter().any(|entry| entry.realm == realm) {
            return Err(Failure::usage("there is no workspace of that name"));
        }
    }
    if !yes && !confirmed(name) {
        return Err(Failure::usage("nothing was removed: confirm, or pass --yes"));
    }

    let objects = blob::open_existing(config)?;
    let uploads = removal::uploads(&*store, &realm).map_err(failed)?;
    let no_pause = || Ok(());
    let deleted = blob::removal::delete_objects(&objects, &realm, &uploads, &no_pause);
    deleted.map_err(|error| blob::unavailable(config, &error))?;
    removal::remove(&*store, &realm).map_err(failed)?;
    store.reclaim();
    Ok(Answer {
        document: json!({ "removed": name }),
        text: format!("removed {name}\n"),
    })
}

fn confirmed(name: &str) -> bool {
    crate::base::logging::prompt(&format!(
        "Delete {name} with all its messages and blobs? This cannot be undone. [y/N] "
    ));
    let mut answer = String::new();
    io::stdin().read_line(&mut answer).is_ok() && ["y", "yes"].contains(&&*answer.trim().to_lowercase())
}
