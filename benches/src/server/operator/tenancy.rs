//! The workspaces that the bench creates on a running relay, and their removal.
//!
//! Their names are `drover_bench_ID_NUMBER_ATTEMPT`, where the id is that of one [`Tenancy`]. No such name is a DNS name,
//! so the relay orders no certificate for it.
//!
//! A bench that is killed cannot remove its workspaces, so each run first removes those that were abandoned. To show
//! that its own are not, a tenancy stays connected to its first workspace for as long as it lasts.

use super::Operator;
use super::nodes::Nodes;
use super::placement::Placement;
use crate::base::children::CleanUp;
use crate::base::error::Error;
use crate::base::interruption;
use crate::base::keys::{hex, random};
use crate::base::options::{Options, TOKEN};
use crate::base::threads::in_parallel;
use crate::base::wait;
use crate::client::blocking::BlockingClient;
use crate::client::connection::Target;
use crate::client::workspace::Workspace;
use crate::client::wsframe::encoded;
use drover_wire::weald::error::Code;
use drover_wire::weald::frame::{Frame, Wake};
use serde::Deserialize;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::sync::{Arc, Mutex, PoisonError, RwLock};
use std::time::Duration;
use std::{io, thread};

/// What the name of each of the bench's workspaces begins with.
const PREFIX: &str = "drover_bench_";
/// The length of a tenancy's id, which its names have in hexadecimal.
const ID_BYTES: usize = 8;
/// The time that a tenancy may take from creating its first workspace until it is connected to it.
const FOUNDING_MS: u64 = 60_000;
/// The time between two requests on the connection that shows a tenancy to be alive. It is below QUIC's idle timeout.
const ALIVE_EVERY: Duration = Duration::from_secs(5);
/// The number of workspaces that are deleted at once.
const DELETERS: usize = 8;
/// How long a deletion is repeated while the relay answers 503. It does so in a failover, and while its shards are
/// busy closing the connections of a large load.
const DELETE_TIMEOUT: Duration = Duration::from_secs(120);
/// How long the bench waits for the relay to finish a deletion, whose work would disturb the next measurement.
const GONE_TIMEOUT: Duration = Duration::from_secs(60);

/// The bench's workspaces on one running relay. Dropping it removes them.
pub(crate) struct Tenancy {
    /// The relay as it was before the tenancy had any connection.
    pub(crate) nodes: Nodes,
    pub(crate) placement: Placement,
    /// [`PREFIX`] and the id.
    prefix: String,
    created: Arc<Created>,
    removal: Option<CleanUp>,
    /// Dropping this ends the connection that shows the tenancy to be alive.
    alive: Option<Sender<()>>,
}

/// The workspaces that a tenancy has asked for.
struct Created {
    operator: Operator,
    names: Mutex<Vec<String>>,
    /// Held for reading during each request that creates a workspace, and for writing while the workspaces are removed.
    /// Otherwise the request to delete a workspace could overtake the one that creates it, and it would stay on the relay.
    creating: RwLock<()>,
}

impl Tenancy {
    /// Starts the bench's use of a running relay. It deletes the workspaces that killed runs of the bench have left
    /// there, and then founds one new workspace with `devices` devices, which it returns with the tenancy.
    pub(crate) fn begin(
        args: &Options,
        operator: Operator,
        target: &Target,
        devices: usize,
    ) -> Result<(Self, Workspace), Error> {
        let nodes = Nodes::read(&operator)?;
        if !nodes.may_change {
            return Err(Error::Usage(format!(
                "{TOKEN} holds a token that can only read, and the bench has to create workspaces"
            )));
        }
        remove_abandoned(&operator, nodes.now_ms())?;

        let created = Arc::new(Created {
            operator,
            names: Mutex::default(),
            creating: RwLock::default(),
        });
        let to_remove = Arc::clone(&created);
        let shared = Arc::clone(&args.shared);
        let removal = CleanUp::new(move || {
            let Err(error) = to_remove.remove() else { return };
            let error = Error::System {
                doing: "workspaces of the bench are left on the relay, until a later run removes them",
                source: io::Error::other(error),
            };
            // After a signal the report has been written already.
            if interruption::check().is_err() {
                tell!("{error}");
            } else {
                shared.failures().push(error);
            }
        });

        let mut tenancy = Self {
            placement: Placement::on_nodes(&nodes)?,
            nodes,
            prefix: format!("{PREFIX}{}", hex(&random::<ID_BYTES>())),
            created,
            removal: Some(removal),
            alive: None,
        };
        // The first workspace has a name of its own, so that the others are numbered from 0.
        let name = format!("{}_first", tenancy.prefix);
        let mut workspace = tenancy.found_named(target, name, devices)?;
        tenancy.alive = Some(stay_connected(target, &mut workspace)?);
        Ok((tenancy, workspace))
    }

    /// Returns [`Self::nodes`] with the connections and calls that other tenants have added since, given the bench's own.
    /// In a cluster nothing is added, because the bench cannot tell on which nodes its own are.
    pub(crate) fn nodes_without(&self, connections: usize, calls: usize) -> Nodes {
        let mut all = self.nodes.clone();
        if let [node] = &mut all.nodes[..]
            && let Ok(read) = Nodes::read(&self.created.operator)
        {
            let now = &read.nodes[0];
            // One more connection shows that the tenancy is alive.
            node.connections = node
                .connections
                .max(now.connections.saturating_sub(connections as u64 + 1));
            node.calls = node.calls.max(now.calls.saturating_sub(calls as u64));
        }
        all
    }

    /// Founds the workspace with this number, on the shard whose turn it is.
    pub(crate) fn found(&self, target: &Target, number: usize, devices: usize) -> Result<Workspace, Error> {
        self.found_named(target, self.placement.name(&self.prefix, number), devices)
    }

    fn found_named(&self, target: &Target, name: String, devices: usize) -> Result<Workspace, Error> {
        let answer = self.created.create(name)?;
        match (answer["link"].as_str(), answer["code"].as_str()) {
            (Some(link), Some(code)) => match Workspace::join(target, link, code, devices) {
                Err(Error::Refused { code: Code::SeatsExhausted, .. }) => Err(Error::Usage(
                    "the relay at --url does not know the invite from --metrics: both must name the same relay".into(),
                )),
                joined => joined,
            },
            _ => Err(Error::Unexpected(
                "the relay returned no invite, as it does with WEALD_RELAY_BOOTSTRAP_HANDOFF_PUBKEY".into(),
            )),
        }
    }
}

impl Drop for Tenancy {
    fn drop(&mut self) {
        self.alive = None;
        // After a signal the measurement has only seconds to return its runs. So the removal stays registered, and
        // happens once the report is written.
        if interruption::check().is_err() {
            std::mem::forget(self.removal.take());
        }
    }
}

impl Created {
    /// Creates a workspace to which the relay's default limits for each workspace do not apply.
    fn create(&self, name: String) -> Result<Value, Error> {
        let _creating = self.creating.read().unwrap_or_else(PoisonError::into_inner);
        interruption::check()?;

        let lifted = ["log_bytes", "ingress_bytes_per_minute", "connections", "calls"];
        let limits = Value::from_iter(lifted.map(|limit| (limit, "unlimited")));
        let body = json!({ "name": name, "limits": limits }).to_string();
        // The name is noted first, because a request that fails may still have taken effect.
        self.names
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .push(name);

        let answer: Value = self.operator.json("POST", "/workspaces", &body)?;
        // The first workspace with limits of its own raises the version of an old store.
        if let Some(warning) = answer["warning"].as_str() {
            tell!("warning: the relay says: {warning}");
        }
        Ok(answer)
    }

    fn remove(&self) -> Result<(), Error> {
        let _no_creation = self.creating.write().unwrap_or_else(PoisonError::into_inner);
        let names = std::mem::take(&mut *self.names.lock().unwrap_or_else(PoisonError::into_inner));
        delete(&self.operator, &names)
    }
}

/// Connects to `workspace`, and keeps a connection open until the returned sender is dropped.
fn stay_connected(target: &Target, workspace: &mut Workspace) -> Result<Sender<()>, Error> {
    // A scenario may evict any device but the founder.
    let founder = workspace.authority()?.key.clone();
    let root = workspace.root();
    let target = target.clone();
    let connect = move || BlockingClient::authenticated(&target, &founder, &[root]);
    let mut client = connect()?;

    let (alive, ended) = mpsc::channel();
    thread::spawn(move || {
        while ended.recv_timeout(ALIVE_EVERY) == Err(RecvTimeoutError::Timeout) {
            let asked = client.send(&encoded(&Frame::Wake(Wake::Query)));
            if asked.and_then(|()| client.message(|_| Ok(()))).is_err()
                && let Ok(again) = connect()
            {
                client = again;
            }
        }
    });
    Ok(alive)
}

/// Deletes these workspaces. Unless the bench was interrupted, it also waits until they are gone.
fn delete(operator: &Operator, names: &[String]) -> Result<(), Error> {
    let path = |number: usize| format!("/workspaces/{}", names[number]);
    in_parallel(names.len(), DELETERS, |number| {
        let status = wait::poll(DELETE_TIMEOUT, 500, || {
            let status = operator.ask("DELETE", &path(number), "")?.status;
            Ok::<_, Error>((status != 503).then_some(status))
        })?;
        match status.unwrap_or(503) {
            200 | 202 | 404 => Ok(()),
            status => Err(Error::Unexpected(format!(
                "DELETE {} was answered with {status}",
                path(number)
            ))),
        }
    })?;

    // The relay finishes a deletion by itself, so it is no failure if that takes longer.
    let is_there = |number| {
        operator
            .ask("GET", &path(number), "")
            .is_ok_and(|answer| answer.status == 200)
    };
    let mut gone = 0;
    wait::until(GONE_TIMEOUT, 50, || {
        while gone < names.len() && interruption::check().is_ok() && !is_there(gone) {
            gone += 1;
        }
        gone == names.len() || interruption::check().is_err()
    });
    Ok(())
}

/// One page of `GET /workspaces`.
#[derive(Deserialize)]
struct Page {
    workspaces: Vec<Listed>,
    next: Option<String>,
}

#[derive(Deserialize)]
struct Listed {
    name: String,
    /// The time of its creation, in Unix milliseconds.
    created: Option<u64>,
    usage: Usage,
}

#[derive(Deserialize)]
struct Usage {
    connections: u64,
}

/// Removes the workspaces of tenancies that have ended without doing so. `now_ms` is the relay's time.
fn remove_abandoned(operator: &Operator, now_ms: u64) -> Result<(), Error> {
    let first_page = format!("/workspaces?search={PREFIX}&limit=1000");
    let mut page: Page = operator.json("GET", &first_page, "")?;
    let mut listed = page.workspaces;
    while let Some(next) = page.next {
        let after = String::from_iter(url::form_urlencoded::byte_serialize(next.as_bytes()));
        page = operator.json("GET", &format!("{first_page}&after={after}"), "")?;
        listed.extend(page.workspaces);
    }

    let names = abandoned(&listed, now_ms);
    if !names.is_empty() {
        tell!("removing {} workspaces that an earlier run has left", names.len());
    }
    delete(operator, &names)
}

/// The names of the workspaces whose tenancy has no connection, and is not about to make its first.
fn abandoned(listed: &[Listed], now_ms: u64) -> Vec<String> {
    let mut tenancies: BTreeMap<&str, Vec<&Listed>> = BTreeMap::new();
    for workspace in listed {
        if let Some(id) = tenancy_of(&workspace.name) {
            tenancies.entry(id).or_default().push(workspace);
        }
    }

    let mut names = Vec::new();
    for workspaces in tenancies.values() {
        let is_connected = workspaces.iter().any(|workspace| workspace.usage.connections > 0);
        let is_founding = match workspaces[..] {
            [only] => only
                .created
                .is_some_and(|at_ms| now_ms.saturating_sub(at_ms) < FOUNDING_MS),
            _ => false,
        };
        if !is_connected && !is_founding {
            names.extend(workspaces.iter().map(|workspace| workspace.name.clone()));
        }
    }
    names
}

/// The id of the tenancy that has made this name; `None` for any name that the bench does not make.
fn tenancy_of(name: &str) -> Option<&str> {
    let (id, rest) = name.strip_prefix(PREFIX)?.split_once('_')?;
    let is_id = id.len() == 2 * ID_BYTES && id.bytes().all(|digit| digit.is_ascii_hexdigit());
    let is_number = |text: &str| text.parse::<u64>().is_ok();
    let is_numbered = rest
        .split_once('_')
        .is_some_and(|(number, attempt)| is_number(number) && is_number(attempt));
    (is_id && (is_numbered || rest == "first")).then_some(id)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_benchs_own_names_without_a_sign_of_life_are_abandoned() {
        let listed = |name: &str, created, connections| Listed {
            name: name.to_owned(),
            created: Some(created),
            usage: Usage { connections },
        };
        let now_ms = 10 * FOUNDING_MS;
        let all = [
            listed("drover_bench_000000000000000a_first", now_ms, 0),
            listed("drover_bench_000000000000000a_0_7", now_ms, 0),
            listed("drover_bench_000000000000000b_first", 0, 0),
            // This one is between two measurements, and the next is about to connect.
            listed("drover_bench_000000000000000c_first", 0, 1),
            listed("drover_bench_000000000000000c_0_0", 0, 0),
            listed("drover_bench_000000000000000d_first", now_ms - 1, 0),
            // These belong to tenants.
            listed("drover_bench_fans", 0, 0),
            listed("drover_bench_2024_1_1", 0, 0),
            listed("drover_bench_000000000000000a_0_7/x", 0, 0),
            listed("my_drover_bench_000000000000000a_0_7", 0, 0),
        ];
        let expected = Vec::from_iter(all[..3].iter().map(|workspace| workspace.name.clone()));
        assert_eq!(abandoned(&all, now_ms), expected);
    }
}
