//! What the protocols, the server and the commands share.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | [`failure`] | errors and exit codes |
//! | [`output`] | command output: escaping and write errors |
//! | [`logging`] | log output and the redaction of secrets |
//! | [`limits`] | open-file limit and page size |
//! | [`purge`] | returning freed memory to the system |
//! | [`priority`] | scheduling of bulk work |
//! | [`syscall_filter`] | system calls that a seccomp filter makes fatal |
//! | [`runtime`] | the tokio runtime |
//! | [`settings_file`] | the log line that says which settings file was read |
//! | [`signals`] | signal handlers |
//! | [`database`] | opening and probing the embedded store or a keyspace |
//! | [`store_id`] | whether a command and a relay mean the same store |
//! | [`store_lock`] | waiting for the process that holds the store |
//! | [`member`] | the relay as a member of a cluster |
//! | [`folder`] | creating and probing data folders |
//! | [`private_file`] | files and folders that only their owner may read |
//! | [`file_user`] | the owner of the files that root creates for another user's relay |
//! | [`symlink`] | following a symbolic link only where the kernel would |
//! | [`inodes`] | a disk's inodes, in metrics and error messages |
//! | [`owner`] | file owners in error messages |
//! | [`sandbox`] | paths that systemd hides, in error messages |
//! | [`http`] | HTTP listeners outside the shards |
//! | [`private_client`] | the HTTP client for the private listener |
//! | [`push_client`] | the HTTP client for push services |
//! | [`tenant_queue`] | the queue in which tenants take turns at a push service |

pub(crate) mod database;
pub(crate) mod failure;
pub(crate) mod file_user;
pub(crate) mod folder;
pub(crate) mod http;
pub(crate) mod inodes;
pub(crate) mod limits;
pub(crate) mod logging;
pub(crate) mod member;
pub(crate) mod output;
pub(crate) mod owner;
pub(crate) mod priority;
pub(crate) mod private_client;
pub(crate) mod private_file;
pub(crate) mod purge;
pub(crate) mod push_client;
pub(crate) mod runtime;
pub(crate) mod sandbox;
pub(crate) mod settings_file;
pub(crate) mod signals;
pub(crate) mod store_id;
pub(crate) mod store_lock;
pub(crate) mod symlink;
pub(crate) mod syscall_filter;
pub(crate) mod tenant_queue;

/// Bytes from the operating system's random source.
pub(crate) fn random<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    getrandom::fill(&mut bytes).expect("the operating system has a random source");
    bytes
}
