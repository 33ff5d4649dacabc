//! The relay process.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | [`serve`] | startup and shutdown |
//! | [`preflight`] | the checks of a start and of `--check-config` |
//! | [`opening`] | how a start or a command opens the store, and with which checks |
//! | [`node`] | joining the cluster of a keyspace |
//! | [`policy`] | the settings that the nodes of a cluster compare |
//! | [`tls`] | where the certificates come from |
//! | [`systemd`] | socket activation and readiness notices |
//! | [`services`] | the list of protocols |
//! | [`running`] | the running relay's state, for the operator routes |
//! | [`private`] | the private listener: readiness, metrics, operator routes |
//! | [`tenants`] | saving the usage totals of workspaces, and deleting workspaces |
//! | [`deletions`] | the workspaces whose deletion has been requested |
//! | [`erasure`] | erasing deleted data on request, and the time of that in the last bills |
//! | [`removals`] | which deleted workspaces an erasure pass has covered |
//! | [`rows`] | the figures of many workspaces, for a list |
//! | [`operator_key`] | the key file that authorises commands to a running relay |
//! | [`remote`] | how a command reaches the running relay |
//! | [`identity`] | the store's random id, which tells which store a backup was taken from |
//! | [`snapshot`] | copies of the store |
//! | [`transfer`] | exporting one workspace or an increment; adding tenants |
//! | [`traffic`] | whether the relay has clients that an import could delay |
//! | [`key_log`] | TLS secrets for Wireshark |
//! | [`digest`] | the build digest |

mod deletions;
mod digest;
pub(crate) mod erasure;
pub(crate) mod identity;
mod key_log;
mod last_bills;
mod node;
pub(crate) mod opening;
pub(crate) mod operator_key;
mod policy;
pub(crate) mod preflight;
pub(crate) mod private;
pub(crate) mod remote;
mod removals;
mod rows;
mod running;
pub(crate) mod serve;
pub(crate) mod services;
pub(crate) mod snapshot;
mod systemd;
mod tenants;
pub(crate) mod tls;
mod traffic;
pub(crate) mod transfer;
