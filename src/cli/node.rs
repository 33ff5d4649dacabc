//! `drover node`: inspecting and steering a cluster. The commands need only the database.

use super::context::Context;
use crate::base::output::Output;
use crate::config::Key;
use crate::failure::Failure;
use crate::protocols::weald::workspace;
use crate::server::opening::{self, Intent, Keyspace, Place};
use drover_backends::scylla::{Admin, AdminError, NodeInfo, Scylla};
use drover_engine::weald::blob::{RESTORE_MARKER_PASSES, set_restore_marker};
use drover_engine::weald::bootstrap::realm_key;
use drover_storage::cluster::NodeId;
use drover_storage::wait;
use serde_json::json;

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// List, drain and balance the nodes of a cluster
    #[command(subcommand)]
    Node(Action),
}

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Action {
    /// List the members with their state, slots and connections
    List {
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Print the id of the node that serves a workspace
    Owner {
        /// Its name
        workspace: String,
    },
    /// Move a node's slots to the others and close its clients. It stays up, not ready, until it is restarted
    Drain {
        /// The node's id
        #[arg(value_parser = parse_id)]
        id: NodeId,
    },
    /// Move slots, also those with connections, until the shares follow the weights
    Balance,
    /// After the database's own snapshot was restored, continue above every number given before. Stop all nodes first
    RaiseFloors,
    /// Make the datacenter and the consistency of these settings the keyspace's home. Stop all nodes first
    MoveHome,
}

fn parse_id(text: &str) -> Result<NodeId, &'static str> {
    let id = if text.len() == 16 {
        u64::from_str_radix(text, 16).ok()
    } else {
        None
    };
    id.map(NodeId)
        .ok_or("an id has 16 hexadecimal digits: see drover node list")
}

impl Command {
    pub(crate) fn run(self, context: &Context<'_>, out: &mut Output<'_>) -> Result<(), Failure> {
        let Self::Node(action) = self;
        let config = context.config_with_warnings()?;
        let keyspace = match opening::locate(&config, Intent::Steer)?.place {
            Place::Keyspace(keyspace) => keyspace,
            Place::Folder(_) => {
                return Err(Failure::config(format!(
                    "the embedded store has no nodes: name the cluster's scylla:// keyspace in {}",
                    Key::DatabaseUrl.name()
                )));
            }
        };
        let options = keyspace.options()?;

        let text = match action {
            Action::List { json: true } => as_json(&Admin::connect(options)?.list()?),
            Action::List { json: false } => as_table(&Admin::connect(options)?.list()?),
            Action::Owner { workspace } => format!("{}\n", owner(&keyspace, &workspace)?),
            Action::Drain { id } => {
                Admin::connect(options)?.drain(id)?;
                format!("{id} has no slots and no clients\n")
            }
            Action::Balance => {
                let admin = Admin::connect(options)?;
                admin.balance()?;
                as_table(&admin.list()?)
            }
            Action::RaiseFloors => {
                // Opening the store in this way raises the floors, which are the lower bounds of new sequence numbers.
                let store = keyspace.open_restored()?;
                // The restore may have lost objects' records, so the collector's next few passes spare such objects.
                set_restore_marker(&*store, RESTORE_MARKER_PASSES).map_err(|error| {
                    Failure::unavailable(format!("the database: {}", error.explain(&*store)))
                })?;
                format!(
                    "new sequence numbers start at {}: start the nodes\n",
                    store.first_seq()
                )
            }
            // The home is the replicas whose quorum decides conditional writes. `options` implies the new one.
            Action::MoveHome => format!("the home is now {}\n", Scylla::move_home(options)?),
        };
        // `Output::end` reports a failed write.
        let _ = out.print(&text);
        Ok(())
    }
}

fn owner(keyspace: &Keyspace<'_>, name: &str) -> Result<NodeId, Failure> {
    let realm = workspace::realm(name).map_err(Failure::usage)?;
    let store = keyspace.read()?;
    let entries = wait(|done| store.lookup(vec![realm_key(&realm)], done))
        .map_err(|error| Failure::unavailable(format!("the database: {}", error.explain(&*store))))?;
    if entries.iter().all(Option::is_none) {
        return Err(Failure::usage("there is no workspace of that name"));
    }
    let owner = Admin::connect(keyspace.options()?)?.owner(&realm)?;
    owner.ok_or_else(|| Failure::unavailable("no node serves that workspace at present"))
}

fn state(node: &NodeInfo) -> &'static str {
    if node.is_draining {
        "draining"
    } else if node.is_cut_off {
        "cut_off"
    } else {
        "live"
    }
}

fn as_json(nodes: &[NodeInfo]) -> String {
    let nodes = nodes.iter().map(|node| {
        json!({
            "id": node.id.to_string(),
            "address": node.address.map(|address| address.to_string()),
            "state": state(node),
            "slots": node.slots,
            "connections": node.connections,
            "release": node.release,
        })
    });
    format!("{}\n", json!({ "nodes": Vec::from_iter(nodes) }))
}

fn as_table(nodes: &[NodeInfo]) -> String {
    let rows = nodes.iter().map(|node| {
        [
            node.id.to_string(),
            node.address.map_or("-".to_owned(), |address| address.to_string()),
            state(node).to_owned(),
            node.slots.to_string(),
            node.connections.to_string(),
            node.release.clone(),
        ]
    });
    let head = ["ID", "ADDRESS", "STATE", "SLOTS", "CONNECTIONS", "RELEASE"].map(str::to_owned);
    let rows = Vec::from_iter([head].into_iter().chain(rows));

    let address_widths = rows.iter().map(|[_, address, ..]| address.len());
    let width = address_widths.max().unwrap_or_default();
    let lines = rows
        .iter()
        .map(|[id, address, state, slots, connections, release]| {
            format!("{id:16}  {address:width$}  {state:8}  {slots:>5}  {connections:>11}  {release}\n")
        });
    lines.collect()
}

impl From<AdminError> for Failure {
    fn from(error: AdminError) -> Self {
        match error {
            AdminError::UnknownNode => Self::usage("no member has that id: see drover node list"),
            error => Self::unavailable(error.to_string()),
        }
    }
}
