//! The stores that need an async runtime and a network client. They are apart from `drover-storage` so that the engine
//! and its users link neither.
//!
//! | Module | Contents |
//! | --- | --- |
//! | [`scylla`](mod@scylla) | the store on ScyllaDB or Cassandra |
//! | [`objects`] | media objects, in a directory or an S3 bucket |

#![forbid(unsafe_code)]

mod compat;
#[doc(hidden)]
pub mod internal;
pub mod objects;
pub mod scylla;
