//! What Drover's other crates need of the transport. It is no part of the public interface, and may change in any release.

pub use crate::front_end::bound::add_protocol;
pub use crate::front_end::bulk::HttpExchangeExt;
pub use crate::front_end::framing::internal::FramingExt;
pub use crate::front_end::quic::quinn_internals::pacing::Pacer;
pub use crate::front_end::quic::tuning::Recovery;
pub use crate::front_end::quic::tuning::internal::TuningExt;
pub use crate::front_end::tls::source::CertificatesExt;
pub use crate::limits::connections::ConnectionLimitExt;
pub use crate::limits::half_open::{descriptors_of_shards_min, descriptors_of_threads};
pub use crate::metrics::causes::{CauseLog, RecentFailure};
pub use crate::metrics::safe_text::{Safe, take_safe_texts};
pub use crate::relay::RelayExt;
