//! What Drover's other crates need of the engine. It is no part of the public interface, and may change in any release.

pub use crate::core::refusal_log::{FIXED, RefusalLog};
pub use crate::skald::records::namespace_of;
pub use crate::weald::ids::{workspace_id, workspace_name};
