//! What Drover's other crates need of the transport. It is no part of the public interface, and may change in any release.

pub use crate::front_end::quic::pacing::Pacer;
pub use crate::metrics::causes::{CauseLog, RecentFailure};
pub use crate::metrics::safe_text::{Safe, take_safe_texts};
