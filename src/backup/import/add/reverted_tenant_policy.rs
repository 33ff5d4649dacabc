//! Tells the operator how `--replace-workspace` changes a workspace's state and limits, which go back to the archive's.

use crate::backup::reporter::Reporter;
use crate::config::Config;
use crate::protocols::weald::inspect::Question;
use crate::server::remote::ask_as_operator;
use crate::server::transfer::describe;
use drover_client::internal::operator::Request;
use drover_engine::weald::tenant::{ArchivedTenantPolicy, Limit};
use drover_storage::{RealmId, Store};
use serde_json::Value;

/// What the relay has under a workspace's name.
enum Present {
    /// The workspace's document.
    Workspace(Value),
    Nothing,
    /// The workspace may be damaged, which must not prevent its restore.
    Unreadable,
}

/// Reads the workspace from `store`, or else asks the running relay.
fn present(config: &Config, store: Option<&dyn Store>, realm: &RealmId) -> Present {
    let question = Question::Show(realm.clone());
    if let Some(store) = store {
        return match question.ask_stopped(store) {
            Ok(document) => document.map_or(Present::Nothing, Present::Workspace),
            Err(_) => Present::Unreadable,
        };
    }

    match ask_as_operator(config, Request::new("GET", &question.path(), "")) {
        Ok(answer) if answer.status == 200 => {
            serde_json::from_str(&answer.body).map_or(Present::Unreadable, Present::Workspace)
        }
        Ok(answer) if answer.status == 404 => Present::Nothing,
        _ => Present::Unreadable,
    }
}

/// Warns of each difference. It is called before anything is written, since an interrupted restore has lost the old values.
pub(super) fn warn(
    config: &Config,
    store: Option<&dyn Store>,
    realm: &RealmId,
    archived: &ArchivedTenantPolicy,
    reporter: &dyn Reporter,
) {
    let workspace = describe(realm);
    let state = archived.state().as_str();
    let document = match present(config, store, realm) {
        Present::Workspace(document) => document,
        Present::Nothing => return,
        Present::Unreadable => {
            reporter.notice(format_args!(
                "warning: restoring {workspace} makes it {state}, with the archive's limits. Its present ones cannot be read"
            ));
            return;
        }
    };

    let compare = |what: &str, old: &str, new: &str| {
        if old != new {
            reporter.notice(format_args!(
                "warning: restoring {workspace} changes its {what} from {old} to {new}"
            ));
        }
    };
    compare("state", document["state"].as_str().unwrap_or(state), state);

    let show = |value: Option<u64>| value.map_or("the default".into(), |value| value.to_string());
    for &limit in Limit::ALL {
        let name = limit.as_str();
        let old = show(document["limits"][name].as_u64());
        compare(&format!("limit {name}"), &old, &show(archived.limit(limit)));
    }
}
