//! This crate keeps a relay's messages in ScyllaDB or Cassandra, and its media objects in a folder or an S3 bucket. These
//! stores need an async runtime and network clients. They are apart from `drover-storage` so that the engine links neither.
//!
//! **Nothing in this crate is promised:** any of its items may change with any release.
//!
//! The example stores an object in a folder, and reads it back. [`objects::BlobStore::s3`] opens a bucket, which has the same
//! methods. They block, so do not call them from an async task.
//!
//! ```
//! use drover_backends::objects::BlobStore;
//! use drover_storage::RealmId;
//! use drover_storage::blob::{ObjectName, UrlSigner};
//!
//! // The signer makes the URLs with which clients reach the objects. A relay gives it a secret, random key.
//! let folder = tempfile::tempdir()?;
//! let objects = BlobStore::directory(folder.path(), UrlSigner::new([9; 32]))?;
//!
//! let workspace = RealmId("ws:team.example".into());
//! let group = [7; 32];
//! let hash = blake3::hash(b"a sealed file");
//! let name = ObjectName::new(&workspace, &group, hash.as_bytes()).expect("every workspace has a valid name");
//! objects.write(name.as_str(), &mut &b"a sealed file"[..])?;
//!
//! let (_length, content) = objects.read(name.as_str())?.expect("the object is stored");
//! assert_eq!(std::io::read_to_string(content)?, "a sealed file");
//! # Ok::<(), std::io::Error>(())
//! ```
//!
//! | Module | Contents |
//! | --- | --- |
//! | [`scylla`](mod@scylla) | the store on ScyllaDB or Cassandra |
//! | [`objects`] | media objects, in a directory or an S3 bucket |
//! | [`runtimes`] | the threads of the async runtimes on which both run |
//!
//! # A new store
//!
//! 1. Implement `Store` in a module of this crate. Write `#[warn(clippy::missing_trait_methods)]` above the
//!    `impl`, and go through the defaults that clippy then lists before you remove that line. `first_seq`
//!    keeps a restored store from using a number twice, and the store has to run `erase` by itself, every
//!    `DROVER_ERASE_INTERVAL`. Restoring a workspace needs `reset`, and exporting beside a running relay
//!    needs `freeze`.
//! 2. Run the contract's tests as `storage/tests/storage/contract.rs` does. They need `snapshot` and `erase`,
//!    and do not test `reset` or `freeze`.
//! 3. Add a variant of `Database` in `src/config/kind.rs`. Add its URL to `parse_database` there, and to the
//!    descriptions in `src/config/sections/relay.rs` and `src/config/reference.rs`. Put all that is needed to
//!    reach the store into that URL, or list its other settings in `is_store_setting`.
//! 4. Add a variant of `Place` in `src/server/opening.rs`, with a module that opens the store, like
//!    `src/server/opening/folder.rs`. It must keep a second process out, and report that as `Opened::InUse`.
//!    A remote store must not be created for `Access::Read`.
//! 5. Complete each `match` that `cargo check` names, as the function's comment says. Where a command does
//!    not apply to your store, return an error.
//!
//! Such a store serves one relay. A cluster also needs a `Membership` (`storage/src/cluster.rs`).

#![forbid(unsafe_code)]
#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

pub mod objects;
mod permits;
pub mod runtimes;
pub mod scylla;
