//! Hands invite codes to the process's small pool of worker threads, which hash them to check them.
//!
//! A workspace has one code in the pool at a time, and its others wait here. So a workspace with many joiners delays
//! another workspace's joiner by only one hash, and the pool's queue fills only when as many different workspaces use
//! it at once.

use crate::core::{Effects, RequestId};
use crate::weald::control::join::CodeAttempt;
use crate::weald::ids::RealmIdx;
use crate::weald::metrics::Limit;
use crate::weald::realm::code::CodeCheck;
use crate::weald::{Pending, Weald};
use drover_common::shares::{Bounds, Shares};

/// The most invite codes of one workspace that may wait to be hashed. With the one that is being hashed, eight devices
/// can redeem an invite at once.
const WAITING_MAX: usize = 7;
/// The worker threads that hash invite codes get only one code of each workspace at a time. The total for all
/// workspaces needs no bound here, because the queue of those threads is bounded itself.
const IN_POOL: Bounds = Bounds::Fixed {
    total: usize::MAX,
    tenant: 1,
};

/// The invite codes that wait to be hashed, by workspace, each with the request id of its [`Pending::Code`].
pub(crate) type Codes = Shares<RealmIdx, (RequestId, CodeCheck)>;

impl Weald {
    /// Queues an invite code to be hashed after its workspace's earlier ones. If `WAITING_MAX` codes of that workspace
    /// already wait, tells the client to try again.
    pub(crate) fn check_code(
        &mut self,
        realm: RealmIdx,
        attempt: CodeAttempt,
        check: CodeCheck,
        fx: &mut dyn Effects,
    ) {
        if self.codes.len_of(&realm) >= WAITING_MAX {
            self.refuse_code(realm, attempt, fx);
            return;
        }

        let request_id = self.pending.issue(Pending::Code {
            realm,
            check: attempt,
        });
        self.codes.push(realm, (request_id, check));
        self.offload_codes(fx);
    }

    /// Resumes the JOIN whose invite code was hashed, then submits that workspace's next code for hashing.
    pub(crate) fn code_checked(&mut self, request_id: RequestId, matches: bool, fx: &mut dyn Effects) {
        if let Some(Pending::Code { realm, check }) = self.pending.redeem(request_id) {
            self.codes.release(&realm, 1);
            self.run(fx, |_, cx| check.checked(realm, matches, cx));
            self.offload_codes(fx);
        }
    }

    /// Gives the hashing threads the next invite code of each workspace for which they hold no code yet. If the
    /// threads' queue does not take a code, its JOIN is refused.
    fn offload_codes(&mut self, fx: &mut dyn Effects) {
        while let Some((realm, (request_id, check))) = self.codes.pop_within(IN_POOL) {
            if fx.offload(request_id, Box::new(check)) {
                self.codes.take(&realm, 1);
            } else if let Some(Pending::Code { check: attempt, .. }) = self.pending.redeem(request_id) {
                self.refuse_code(realm, attempt, fx);
                self.request_ended(request_id, fx);
            }
        }
    }

    fn refuse_code(&mut self, realm: RealmIdx, attempt: CodeAttempt, fx: &mut dyn Effects) {
        self.env.reached(realm, Limit::InviteCodes);
        self.run(fx, |_, cx| attempt.unchecked(realm, cx));
    }
}
