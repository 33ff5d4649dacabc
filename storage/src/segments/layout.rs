//! What the log keeps on the disk, and how it gets there.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | `disk` | the file system interface |
//! | `files` | the names of the files, and a cache of open ones |
//! | `alignment` | the alignment in memory for direct I/O |
//! | `direct` | direct I/O during a flood of writes |
//! | `ranges` | sets of sequence numbers |
//! | `format` | encoding and parsing of commits |
//! | `index` | in-memory indexes, index files and lookups |
//! | `parse` | parsing whole segments, and rebuilding their indexes |
//! | `synced` | each writer's last durable commit, recorded outside the segments |
//! | `manifest` | the list of sealed segments, in the control store |
//! | `manifest_store` | the interface to the database that holds the manifest |
//! | `renames` | the keys under which reset streams continue |
//! | `timeline` | the stamps that tell a log from a clone of its disk |
//! | `trie` | which records share a rewritten segment |

pub(crate) mod alignment;
pub(crate) mod direct;
pub(crate) mod disk;
pub(crate) mod files;
pub(crate) mod format;
pub(crate) mod index;
pub(crate) mod manifest;
pub(crate) mod manifest_store;
pub(crate) mod parse;
pub(crate) mod ranges;
pub(crate) mod renames;
pub(crate) mod synced;
pub(crate) mod timeline;
pub(crate) mod trie;
