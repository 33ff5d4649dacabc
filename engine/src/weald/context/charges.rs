//! Checks what a client stores against its workspace's limits (docs/reference/hosting.md). Every commit of control
//! records for a client is checked here, and so are the bytes per minute of HANDSHAKEs.

use super::env::Env;
use crate::core::Cause;
use crate::weald::metrics::Limit;
use crate::weald::realm::Realm;
use crate::weald::realm::allowance::Purpose;
use crate::weald::realm::footprint::Sizes;
use crate::weald::refusal::Refusal;
use drover_wire::weald::error::Code;

/// The refusal at a limit on bytes. A request whose `bytes` alone exceed the limit gets no retry time, since waiting does
/// not help it.
pub(crate) fn over_bytes(code: Code, limit: u64, bytes: u64, retry_after_s: u32, cause: Cause) -> Refusal {
    Refusal::number(code, limit, cause).after(if bytes > limit { 0 } else { retry_after_s })
}

/// The bytes that a commit of control records counts against the workspace's limit on incoming bytes per minute.
/// Commits before the first access set count as 0, so that no limit is too low to found a workspace.
fn ingress_of(realm: &Realm, commit: &Sizes) -> u64 {
    let is_founded = realm.chain.head.is_some();
    if is_founded { commit.written() } else { 0 }
}

impl Env {
    /// Checks that `bytes` fit the workspace's limit on incoming bytes in this minute. It does not count them: the
    /// caller adds them to `realm.ingress`.
    pub(crate) fn require_ingress(&self, realm: &Realm, bytes: u64, purpose: Purpose) -> Result<(), Refusal> {
        let own_limit = realm.terms.ingress_bytes_per_minute;
        let Some(limit) = own_limit.or(self.config.workspace_ingress_bytes_per_minute) else {
            return Ok(());
        };

        let ceiling = limit.saturating_add(purpose.allowance(limit));
        if bytes == 0 || realm.ingress.fits(self.now.wall_ms, bytes, ceiling) {
            return Ok(());
        }

        self.reached(realm.index, Limit::WorkspaceIngress);
        Err(over_bytes(
            Code::GroupIngressLimited,
            limit,
            bytes,
            60,
            Cause::WorkspaceByteRate,
        ))
    }

    /// Checks a commit of control records against the workspace's limits on the size of those records and on incoming
    /// bytes per minute. The realm's stored records must have been counted (its *census*), or the commit is refused. A
    /// commit that adds nothing fits even if the records are over their limit.
    pub(crate) fn require_control_room(
        &self,
        realm: &mut Realm,
        commit: &Sizes,
        purpose: Purpose,
    ) -> Result<(), Refusal> {
        let footprint = &realm.footprint;
        let stored = footprint.bytes(self.directory.group_count(&realm.id));
        let used = stored.ok_or(Refusal::STORE_UNAVAILABLE)? + footprint.pending_bytes;
        let growth = footprint.growth(commit);

        let log_limit = realm.terms.log_bytes.or(self.config.max_log_bytes);
        let limit = self.directory.defaults().control_limit(log_limit);
        if growth > 0 && !realm.allowances.control.fits(used, growth, limit, purpose) {
            self.reached(realm.index, Limit::ControlBytes);
            return Err(Refusal::number(
                Code::LogBudgetExhausted,
                limit,
                Cause::WorkspaceRecordsFull,
            ));
        }

        self.require_ingress(realm, ingress_of(realm, commit), purpose)
    }

    /// Counts a commit of control records against the workspace's incoming bytes in this minute.
    pub(crate) fn charge_ingress(&self, realm: &mut Realm, commit: &Sizes) {
        let bytes = ingress_of(realm, commit);
        realm.ingress.add(self.now.wall_ms, bytes);
    }
}
