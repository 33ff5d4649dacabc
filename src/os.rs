//! Small wrappers around the operating system. None of them reads a setting.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | [`runtime`] | the tokio runtime |
//! | [`signals`] | signal handlers |
//! | [`priority`] | scheduling of bulk work |
//! | [`purge`] | returning freed memory to the system |
//! | [`syscall_filter`] | system calls that a seccomp filter makes fatal |
//! | [`private_file`] | files and folders that only their owner may read |
//! | [`symlink`] | following a symbolic link only where the kernel would |
//! | [`inodes`] | a disk's inodes, in metrics and error messages |
//! | [`owner`] | file owners in error messages |
//! | [`sandbox`] | paths that systemd hides, in error messages |

pub(crate) mod inodes;
pub(crate) mod owner;
pub(crate) mod priority;
pub(crate) mod private_file;
pub(crate) mod purge;
pub(crate) mod runtime;
pub(crate) mod sandbox;
pub(crate) mod signals;
pub(crate) mod symlink;
pub(crate) mod syscall_filter;
