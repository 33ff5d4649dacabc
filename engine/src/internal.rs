//! What Drover's other crates need of the engine. It is no part of the public interface, and may change in any release.

pub use crate::core::refusal_log::{FIXED, RefusalLog};
pub use crate::weald::ids::{workspace_id, workspace_name};
pub use crate::weald::realm::names::placeholder;
pub use crate::weald::tenant::request::{Answered, Request};
pub use crate::weald::tenant::rows::{Contents, RATE_WINDOW_MS, Row, Sums, Unlisted};
pub use crate::weald::realm::terms::WorkspaceDefaults;
