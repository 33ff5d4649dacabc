//! The flags, and the groups of flags, that several scenarios take with the same meaning.

use crate::base::options::heading::{CALLS, LINK, RUNNING, SPAWNED, TRANSPORTS};
use crate::base::options::usage::Flag;

/// The headings of a scenario that measures a spawned relay or a running one.
pub(super) const ANY_RELAY: &[&str] = &[TRANSPORTS, SPAWNED, RUNNING, LINK];
pub(super) const ANY_RELAY_WITH_CALLS: &[&str] = &[CALLS, TRANSPORTS, SPAWNED, RUNNING, LINK];
/// The headings of a scenario that needs a spawned relay.
pub(super) const OWN_RELAY: &[&str] = &[TRANSPORTS, SPAWNED, LINK];
/// The headings of a scenario that needs a spawned relay and plain WebSocket.
pub(super) const OWN_PLAIN_RELAY: &[&str] = &[SPAWNED, LINK];

pub(super) const SECONDS: Flag = ("seconds", "");
pub(super) const WINDOW: Flag = ("window", "");
pub(super) const BASELINES: Flag = ("no_baselines", "");
pub(super) const UNTIL_P99: Flag = ("until_p99", "");
pub(super) const GENERATORS: Flag = ("generators", "");
pub(super) const REPLAY_MB: Flag = ("replay_mb", "");
pub(super) const MISSING: Flag = ("missing", "Envelopes that the client lacks");
pub(super) const STORED: Flag = ("envelopes", "Envelopes in the stored log [default: 20000]");
pub(super) const SIZE_256: Flag = ("size", "Ciphertext of one message, bytes [default: 256]");
pub(super) const SIZE_1024: Flag = ("size", "Ciphertext of one message, bytes [default: 1024]");
pub(super) const FRAME_SIZE: Flag = (
    "size",
    "Ciphertext of one MEDIA frame or picture, bytes; a list [default: 160; video 3300]",
);
pub(super) const WRITERS_GROUPS: Flag = (
    "groups",
    "Groups that they are spread over [default: one for each writer]",
);
pub(super) const SPREAD: Flag = (
    "workspaces",
    "Workspaces that share the load, placed evenly on the shards; a list; needs --spawn or the operator's token \
     [default: 1; with the token, one for each shard]",
);
