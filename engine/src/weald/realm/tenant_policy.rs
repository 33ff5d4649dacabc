//! A workspace's *policy*: the state and the limits that the operator has given it.

use super::ledger::{Ledger, QUOTA};
use super::records;
use crate::core::Cause;
use crate::weald::refusal::Refusal;
use drover_storage::control::Write;
use drover_wire::weald::error::Code;
use minicbor::{Decode, Encode};

/// The highest value that a limit can have. It is the largest integer that every JSON reader represents exactly.
pub const LIMIT_MAX: u64 = (1 << 53) - 1;

/// The refusal for a suspended workspace's clients. It has the code of a rate limit, because a `denied` code would make
/// an app forget its keys.
const fn suspended(cause: Cause) -> Refusal {
    Refusal::plain(Code::RateLimited, cause).after(900)
}

/// What a workspace's clients may do.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
#[non_exhaustive]
pub enum State {
    /// Clients may do everything.
    #[default]
    #[n(0)]
    Active,
    /// Clients may read, but requests that would store data are refused, as on a read-only relay. WAKE, fetching key
    /// packages, and removing devices and invites remain allowed.
    #[n(1)]
    ReadOnly,
    /// Clients may do nothing, but the workspace's data stays.
    #[n(2)]
    Suspended,
    /// Clients may do nothing, and the workspace's data is being removed. This is final.
    #[n(3)]
    Deleting,
}

/// Whether a request counts as a write, which a read-only workspace refuses.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Intent {
    Read,
    Write,
}

impl State {
    /// The state's name in the operator's routes.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Active => "active",
            Self::ReadOnly => "read_only",
            Self::Suspended => "suspended",
            Self::Deleting => "deleting",
        }
    }

    /// The error for a request that this state does not allow.
    pub(crate) fn refusal(self, intent: Intent) -> Option<Refusal> {
        match self {
            Self::Active => None,
            Self::ReadOnly => (intent == Intent::Write)
                .then_some(Refusal::plain(Code::ServiceReadOnly, Cause::WorkspaceReadOnly)),
            Self::Suspended => Some(suspended(Cause::WorkspaceSuspended)),
            Self::Deleting => Some(suspended(Cause::WorkspaceDeleted)),
        }
    }
}

/// A limit that a workspace can have in place of the relay's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Limit {
    /// Stored ciphertext and handshake bytes.
    LogBytes,
    /// Bytes of stored and reserved media objects.
    MediaBytes,
    /// Authenticated connections at a time.
    Connections,
    /// Calls at a time. The relay's own limit applies too.
    Calls,
    /// Bytes of envelopes, handshakes and control records in a clock minute.
    IngressBytesPerMinute,
    /// Devices in the access set, and those that are admitted while they join. Only invites and their reservations are
    /// refused at this limit. The relay has no setting for it.
    Devices,
}

impl Limit {
    /// Every limit.
    pub const ALL: &[Self] = &[
        Self::LogBytes,
        Self::MediaBytes,
        Self::Connections,
        Self::Calls,
        Self::IngressBytesPerMinute,
        Self::Devices,
    ];

    /// The limit's name in the operator's routes.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::LogBytes => "log_bytes",
            Self::MediaBytes => "media_bytes",
            Self::Connections => "connections",
            Self::Calls => "calls",
            Self::IngressBytesPerMinute => "ingress_bytes_per_minute",
            Self::Devices => "devices",
        }
    }
}

/// The `State` and the limits that the operator has given a workspace, except the limit on media. For a limit that is
/// `None`, the relay's default applies.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub(crate) struct TenantPolicy {
    #[n(0)]
    pub(crate) state: State,
    #[n(1)]
    pub(crate) log_bytes: Option<u64>,
    #[n(2)]
    pub(crate) connections: Option<u64>,
    #[n(3)]
    pub(crate) calls: Option<u64>,
    #[n(4)]
    pub(crate) ingress_bytes_per_minute: Option<u64>,
    /// Releases up to 0.13.0 skip this field when they read the record, and drop it when they write one.
    #[n(5)]
    pub(crate) devices: Option<u64>,
}

/// A workspace's own value of each of [`Limit::ALL`], in that order.
pub(crate) type OwnLimits = [Option<u64>; Limit::ALL.len()];

impl TenantPolicy {
    /// [`Self::limit`] for every limit.
    pub(crate) fn limits(&self, media_limit: Option<Option<u64>>) -> OwnLimits {
        std::array::from_fn(|at| self.limit(Limit::ALL[at], media_limit))
    }

    /// The workspace's own value of a limit. `media_limit` is the record of that limit, in which `None` means no limit.
    pub(crate) fn limit(&self, limit: Limit, media_limit: Option<Option<u64>>) -> Option<u64> {
        match limit {
            Limit::LogBytes => self.log_bytes,
            Limit::MediaBytes => media_limit.map(|bytes| bytes.unwrap_or(LIMIT_MAX)),
            Limit::Connections => self.connections,
            Limit::Calls => self.calls,
            Limit::IngressBytesPerMinute => self.ingress_bytes_per_minute,
            Limit::Devices => self.devices,
        }
    }

    /// Sets these limits. The limit on media bytes is not part of `TenantPolicy`, but has a record of its own. If `limits`
    /// includes it, this returns the write that stores that record.
    pub(crate) fn set_limits(&mut self, limits: &[(Limit, Option<u64>)]) -> Option<Write> {
        let mut quota = None;
        for &(limit, value) in limits {
            match limit {
                Limit::LogBytes => self.log_bytes = value,
                Limit::MediaBytes => quota = Some(Ledger::limit_record(value)),
                Limit::Connections => self.connections = value,
                Limit::Calls => self.calls = value,
                Limit::IngressBytesPerMinute => self.ingress_bytes_per_minute = value,
                Limit::Devices => self.devices = value,
            }
        }
        quota
    }

    /// The write that stores the policy. The record exists only while the policy differs from the defaults.
    pub(crate) fn record(&self) -> Write {
        if *self == Self::default() {
            records::remove(records::TENANT_POLICY.to_vec())
        } else {
            records::put(records::TENANT_POLICY.to_vec(), self)
        }
    }
}

/// The state and the limits that a workspace has in an archive.
#[derive(Default)]
pub struct ArchivedTenantPolicy {
    tenant_policy: TenantPolicy,
    media_limit: Option<Option<u64>>,
}

impl ArchivedTenantPolicy {
    /// Takes note of a record of the workspace's main partition.
    pub fn note(&mut self, key: &[u8], value: &[u8]) {
        match key {
            records::TENANT_POLICY => self.tenant_policy = records::get(value).unwrap_or_default(),
            QUOTA => self.media_limit = records::get(value).ok(),
            _ => {}
        }
    }

    /// What the workspace's clients may do.
    pub fn state(&self) -> State {
        self.tenant_policy.state
    }

    /// The workspace's own value of a limit, or `None` if the relay's applies.
    pub fn limit(&self, limit: Limit) -> Option<u64> {
        self.tenant_policy.limit(limit, self.media_limit)
    }
}

/// The lowest limit on a workspace's control records.
const CONTROL_BYTES_MIN: u64 = 1_000_000;

/// The most bytes of control records that a workspace may have. That is `log_limit` if there is one, and otherwise the
/// `relay_limit` on them, but at least [`CONTROL_BYTES_MIN`].
pub(crate) fn control_limit(log_limit: Option<u64>, relay_limit: Option<u64>) -> u64 {
    let limit = log_limit.filter(|limit| *limit < LIMIT_MAX).or(relay_limit);
    limit.unwrap_or(LIMIT_MAX).max(CONTROL_BYTES_MIN)
}

/// The retry delay that is sent to a client which is refused at its workspace's connection limit, in seconds.
const CONNECTION_RETRY_S: u32 = 60;

pub(crate) fn too_many_connections(limit: u64) -> Refusal {
    Refusal::number(Code::RateLimited, limit, Cause::WorkspaceConnectionLimit).after(CONNECTION_RETRY_S)
}

/// The refusal of a new invite at the workspace's limit on devices. It has no retry delay, since waiting frees no place,
/// and a client that waited would hold up its own revocations.
pub(crate) fn too_many_devices(limit: u64) -> Refusal {
    Refusal::number(Code::SeatsExhausted, limit, Cause::WorkspaceDeviceLimit)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The record as releases up to 0.13.0 declare it.
    #[derive(Debug, PartialEq, Encode, Decode)]
    struct EarlierTenantPolicy {
        #[n(0)]
        state: State,
        #[n(1)]
        log_bytes: Option<u64>,
        #[n(2)]
        connections: Option<u64>,
        #[n(3)]
        calls: Option<u64>,
        #[n(4)]
        ingress_bytes_per_minute: Option<u64>,
    }

    #[test]
    fn earlier_releases_read_tenant_policy_with_a_limit_on_devices() {
        let tenant_policy = TenantPolicy {
            state: State::Suspended,
            calls: Some(2),
            devices: Some(3),
            ..TenantPolicy::default()
        };
        let earlier: EarlierTenantPolicy =
            records::get(&minicbor::to_vec(tenant_policy).expect("encodes")).expect("decodes");

        let rewritten: TenantPolicy =
            records::get(&minicbor::to_vec(earlier).expect("encodes")).expect("decodes");
        assert_eq!(
            rewritten,
            TenantPolicy {
                devices: None,
                ..tenant_policy
            }
        );
    }
}
