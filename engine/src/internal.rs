//! What Drover's other crates need of the engine. It is no part of the public interface, and may change in any release.

pub use crate::cause::{Cause, Topic};
pub use crate::core::disk_budget::{DiskBudgetExt, RECORD_OVERHEAD_BYTES, WithDiskBudget};
pub use crate::core::internal::{Effects, Rules, RulesFactory, Shard};
pub use crate::core::outbox::internal::OutboxExt;
pub use crate::core::paged::PagedVec;
pub use crate::core::refusal_log::{FIXED, RefusalLog};
pub use crate::core::refused::{ConnPhase, RefusedRequest};
pub use crate::core::store::internal::{IdOutput, IdTask};
pub use crate::skald::records::namespace_of;
pub use crate::weald::blob::blocking::{ClaimedObject, ReferencesExt};
pub use crate::weald::ids::{workspace_id, workspace_name};
pub use crate::weald::log::blocking::{stored_barrier, workspace_of};
pub use crate::weald::realm::directory::internal::DirectoryExt;
pub use crate::weald::realm::group::IndexCounts;
pub use crate::weald::realm::meter::TotalsExt;
pub use crate::weald::realm::names::placeholder;
pub use crate::weald::realm::terms::{ArchivedTerms, WorkspaceDefaults};
pub use crate::weald::refusal::FRAME_NAMES;
pub use crate::weald::router::mail::CompletionExt;
pub use crate::weald::tenant::blocking::incarnations::Incarnations;
pub use crate::weald::tenant::request::{Answered, Request};
pub use crate::weald::tenant::rows::{Contents, RATE_WINDOW_MS, Row, Sums, Unlisted};
pub use drover_media::CallTable;
pub use drover_media::internal::CallTableExt;

/// Adding a tenant to a store that may be in use, with a module for each kind of tenant.
pub mod adding {
    pub use crate::core::blocking::{Host, Problem, Target};

    pub mod workspace {
        pub use crate::weald::tenant::blocking::adding::*;
    }
    pub mod namespace {
        pub use crate::skald::blocking::*;
    }
    pub mod inbox {
        pub use crate::trueseal::blocking::*;
    }
}

/// Builds the mail for Weald that [`Mail`](crate::core::Mail) has no constructor for.
pub mod mail {
    pub use crate::weald::router::mail::{refused, save_totals, used, wakes_lost};
}
