//! Why a workspace refuses a device or an invite. The decisions are made elsewhere; this only explains them to the operator.

use super::Realm;
use super::records::{InviteState, VoidReason};
use super::tenant_policy::State;
use crate::core::Cause;
use drover_media::time::WallTime;
use drover_wire::id::{EntryHash, Token};

/// The most removed devices that a workspace remembers while it is in memory. The store has no list of them, so a
/// device that has been forgotten is reported as never having been a member.
const REMOVED_KEPT: usize = 256;

impl Realm {
    /// Remembers that an access set has removed these devices.
    pub(crate) fn note_removed(&mut self, entries: &[EntryHash]) {
        self.removed.extend(entries.iter().take(REMOVED_KEPT));
        let surplus = self.removed.len().saturating_sub(REMOVED_KEPT);
        self.removed.drain(..surplus);
    }

    /// Why a device is not [admitted](Self::admits_entry).
    #[cold]
    pub(crate) fn why_not_admitted(&self, entry: &EntryHash) -> Cause {
        if self.tenant_policy.state == State::Deleting {
            return Cause::WorkspaceDeleted;
        }
        if self.removed.contains(entry) {
            return Cause::DeviceRemoved;
        }

        let Some(grant) = self.grants.get(entry) else {
            return Cause::DeviceNotAMember;
        };
        match grant.voided {
            Some(VoidReason::Revoked) => Cause::InviteRevoked,
            Some(VoidReason::Superseded) => Cause::DeviceRemoved,
            None => Cause::AdmissionExpired,
        }
    }

    /// Why a token has no [live invite](Self::live_invite).
    #[cold]
    pub(crate) fn why_not_live(&self, token: &Token, wall: WallTime) -> Cause {
        match self.invites.get(token) {
            None => Cause::InviteUnknown,
            Some(invite) if invite.state == InviteState::Revoked => Cause::InviteRevoked,
            // The collector also marks an expired invite as spent, so only the time tells an expired invite from a
            // used-up one.
            Some(invite) if invite.expires_ms <= wall.as_ms() => Cause::InviteExpired,
            Some(_) => Cause::InviteUsedUp,
        }
    }
}
