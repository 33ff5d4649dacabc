//! What the protocols, the server and the commands share.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | [`output`] | command output: escaping and write errors |
//! | [`logging`] | log output and the redaction of secrets |
//! | [`limits`] | open-file limit and page size |
//! | [`settings_file`] | the log line that says which settings file was read |
//! | [`database`] | the readiness check of an open store |
//! | [`store_id`] | whether a command and a relay mean the same store |
//! | [`store_lock`] | waiting for the process that holds the store |
//! | [`member`] | the relay as a member of a cluster |
//! | [`folder`] | creating and probing data folders |
//! | [`file_user`] | the owner of the files that root creates for another user's relay |
//! | [`http`] | HTTP listeners outside the shards |
//! | [`push_client`] | the HTTP client for push services |
//! | [`tenant_queue`] | the queue in which tenants take turns at a push service |

pub(crate) mod database;
pub(crate) mod file_user;
pub(crate) mod folder;
pub(crate) mod http;
pub(crate) mod limits;
pub(crate) mod logging;
pub(crate) mod member;
pub(crate) mod output;
pub(crate) mod push_client;
pub(crate) mod settings_file;
pub(crate) mod store_id;
pub(crate) mod store_lock;
pub(crate) mod tenant_queue;

/// Bytes from the operating system's random source.
pub(crate) fn random<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    getrandom::fill(&mut bytes).expect("the operating system has a random source");
    bytes
}
