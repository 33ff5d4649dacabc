//! Validates an invite record before it is stored, and maps each broken rule to an error code (docs/protocol/invites.md).
//!
//! The caller checks the rest: that the issuer may create invites, which workspace the groups belong to, and that the
//! token is unique.

use super::{BUNDLE_BYTES_MAX, CAPS_MAX, Record, SCOPES_MAX, USES_MAX};
use crate::id::GroupId;
use crate::weald::access::verify;
use crate::weald::error::Code;

/// The capability names that an invite may list, in no order. Names that begin with [`TRANSITION`] are valid too.
const CAPABILITIES: [&[u8]; 10] = [
    b"chat.read",
    b"chat.write",
    b"ticket.read",
    b"ticket.write",
    b"ticket.create",
    b"git.patch.propose",
    b"media.write",
    b"admit",
    b"roster.revoke",
    b"admin",
];
/// The prefix of a capability that allows moving a ticket of the client application from one state to another. The two
/// states follow as `FROM->TO`.
const TRANSITION: &str = "ticket.transition:";
/// The only capability of a bootstrap invite, which the relay itself issues to found a workspace.
const BOOTSTRAP_CAP: &[u8] = b"admin";

/// The first rule that a record breaks, in the order of the checks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Fault {
    /// The invite has more than [`SCOPES_MAX`] scopes, which are the groups that it admits to.
    #[error("too many scopes")]
    ScopeCount,
    /// The ids of the invite's groups (its scopes) are not in strictly ascending order.
    #[error("scopes do not ascend")]
    ScopeOrder,
    /// The invite has more than [`CAPS_MAX`] capabilities.
    #[error("too many capabilities")]
    CapCount,
    /// The capabilities do not strictly ascend.
    #[error("capabilities do not ascend")]
    CapOrder,
    /// An unknown capability.
    #[error("unknown capability")]
    UnknownCap,
    /// The number of times that the invite can be redeemed is not between 1 and [`USES_MAX`].
    #[error("seats out of range")]
    Uses,
    /// The invite expires no later than it was issued.
    #[error("expires before it is issued")]
    Lifetime,
    /// The invite does not have exactly one bundle (a ciphertext for the joining device) for each of its groups, in the
    /// order of the groups.
    #[error("bundles do not pair with scopes")]
    BundlePairing,
    /// One of the invite's bundles (the ciphertexts for the joining device) is empty, or larger than
    /// [`BUNDLE_BYTES_MAX`].
    #[error("bundle of a wrong size")]
    BundleSize,
    /// The issuer's signature is invalid.
    #[error("signature does not verify")]
    Signature,
    /// The invite's groups do not include the workspace's first group, whose id is the record's `workspace`.
    #[error("the workspace is no scope")]
    RootScope,
    /// The invite lists no groups. That is allowed only for a bootstrap invite, which the relay itself issues to found
    /// a workspace.
    #[error("no scope")]
    Scopeless,
    /// The invite is a bootstrap invite, which founds a workspace, but its capabilities are not exactly `admin`.
    #[error("bootstrap invite with other capabilities than admin")]
    BootstrapCaps,
    /// The invite has expired.
    #[error("expired")]
    Expired,
}

impl Fault {
    /// The code with which the relay refuses to create the invite.
    pub const fn code(self) -> Code {
        match self {
            Fault::ScopeCount
            | Fault::ScopeOrder
            | Fault::CapCount
            | Fault::CapOrder
            | Fault::UnknownCap
            | Fault::Uses
            | Fault::Lifetime
            | Fault::BundlePairing
            | Fault::BundleSize => Code::MalformedHeader,
            Fault::Signature => Code::NoncanonicalCbor,
            Fault::RootScope | Fault::Scopeless | Fault::BootstrapCaps | Fault::Expired => {
                Code::WriterNotInAccessSet
            }
        }
    }
}

impl Record {
    /// Checks every rule of docs/protocol/invites.md in order. `bootstrap` says whether the relay issued the invite
    /// itself, and must never be derived from the record. `now_ms` is the relay's clock.
    ///
    /// # Errors
    /// The first rule that is broken.
    pub fn judge(&self, bootstrap: bool, now_ms: u64) -> Result<(), Fault> {
        self.check_shape()?;
        self.check_signature()?;
        self.check_root(bootstrap)?;
        self.check_expiry(now_ms)
    }

    /// Checks sizes, sort order, capability names, seats, lifetime and bundles.
    ///
    /// # Errors
    /// The first of [`Fault::ScopeCount`] to [`Fault::BundleSize`].
    pub fn check_shape(&self) -> Result<(), Fault> {
        let bundled = self.bundles.iter().map(|(group, ..)| group);
        let sized = |(_, _, ct): &(GroupId, u64, Vec<u8>)| (1..=BUNDLE_BYTES_MAX).contains(&ct.len());
        let rules = [
            (self.scopes.len() <= SCOPES_MAX, Fault::ScopeCount),
            (self.scopes.is_sorted_by(|a, b| a < b), Fault::ScopeOrder),
            (self.caps.len() <= CAPS_MAX, Fault::CapCount),
            (self.caps.is_sorted_by(|a, b| a < b), Fault::CapOrder),
            (self.caps.iter().all(|cap| is_capability(cap)), Fault::UnknownCap),
            ((1..=USES_MAX).contains(&self.uses), Fault::Uses),
            (self.expires_ms > self.issued_at_ms, Fault::Lifetime),
            (self.scopes.iter().eq(bundled), Fault::BundlePairing),
            (self.bundles.iter().all(sized), Fault::BundleSize),
        ];

        for (kept, fault) in rules {
            holds(kept, fault)?;
        }
        Ok(())
    }

    /// Checks that `sig` is the issuer's signature over all other fields.
    ///
    /// # Errors
    /// [`Fault::Signature`].
    pub fn check_signature(&self) -> Result<(), Fault> {
        holds(
            verify(&self.issuer, &self.signing_input(), &self.sig),
            Fault::Signature,
        )
    }

    /// Checks that the invite's groups (`scopes`) include the workspace's first group. Only a `bootstrap` invite, which
    /// the relay issues to found a workspace, may list no groups. An invite without groups must have `admin` as its
    /// only capability.
    ///
    /// # Errors
    /// [`Fault::RootScope`], [`Fault::Scopeless`] or [`Fault::BootstrapCaps`].
    pub fn check_root(&self, bootstrap: bool) -> Result<(), Fault> {
        if !self.scopes.is_empty() {
            return holds(self.scopes.contains(&GroupId(self.workspace)), Fault::RootScope);
        }
        holds(bootstrap, Fault::Scopeless)?;
        holds(self.caps == [BOOTSTRAP_CAP], Fault::BootstrapCaps)
    }

    /// Checks that the invite has not expired at `now_ms` on the relay's clock.
    ///
    /// # Errors
    /// [`Fault::Expired`].
    pub fn check_expiry(&self, now_ms: u64) -> Result<(), Fault> {
        holds(now_ms < self.expires_ms, Fault::Expired)
    }
}

/// Fails with `fault` unless the rule is `kept`.
fn holds(kept: bool, fault: Fault) -> Result<(), Fault> {
    if kept { Ok(()) } else { Err(fault) }
}

/// Whether `cap` is a valid capability name. It must be one of [`CAPABILITIES`], or be [`TRANSITION`] followed by
/// `FROM->TO`, which allows moving a ticket of the client application between those two states.
fn is_capability(cap: &[u8]) -> bool {
    if CAPABILITIES.contains(&cap) {
        return true;
    }

    let Ok(cap) = std::str::from_utf8(cap) else {
        return false;
    };
    let states = cap
        .strip_prefix(TRANSITION)
        .and_then(|rest| rest.split_once("->"));
    states.is_some_and(|(from, to)| !from.is_empty() && !to.is_empty())
}
