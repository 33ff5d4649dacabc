//! The errors that keep a conformance run from starting.

use crate::connection::Stop;
use crate::values::Bad;

/// Why a conformance run could not start.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A data file is invalid.
    #[error("the scripts: {0}")]
    Scripts(#[from] Bad),
    /// An entry of `Options::only`, which selects the rules to run, matches no rule.
    #[error("no rule is called {0}, nor does a case have this number")]
    NoSuchRule(String),
    /// The relay refused an invite.
    #[error("{}", invite_refused(*.second, .code))]
    Invite {
        /// Whether the refused invite is the run's second one, which founds the workspace of the scripts' outsiders.
        second: bool,
        /// The relay's error code.
        code: String,
    },
    /// The relay accepted the invite, but it is not a bootstrap invite.
    #[error(
        "the invite founds no workspace ({0}): use a bootstrap invite, as a relay prints at its first start or drover \
         workspace new makes"
    )]
    NoBootstrap(String),
    /// The workspace could not be founded.
    #[error("could not found a workspace: {0}")]
    Founding(#[from] Stop),
}

/// The message for a refused invite. It lists the possible causes, since a relay uses one code for all of them.
fn invite_refused(second: bool, code: &str) -> String {
    let which = if second {
        "the second invite, after the first was spent"
    } else {
        "the invite"
    };
    match code {
        "quota/seats_exhausted" => format!(
            "the relay does not take {which} ({code}): it was used before or has expired, or link and code do not belong \
             together or to this relay; use a new bootstrap invite, such as drover workspace new makes"
        ),
        "quota/rate_limited" => format!(
            "the relay does not take {which} ({code}): there were too many attempts; wait a minute and run again"
        ),
        _ => format!("the relay does not take {which}: {code}"),
    }
}
