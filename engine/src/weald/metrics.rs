//! Weald's counters on one shard. Only the shard writes them, and labels come from fixed sets.

pub use crate::core::Counter;

use crate::core::outbox::Outbound;
use crate::core::refusal_log::FIXED;
use drover_wire::weald::error::Code;
use drover_wire::weald::frame::FRAME_BYTES_MAX;
use drover_wire::ws;

/// The limits whose refusals are counted, for the relay and for each workspace. Stored totals have the counts in this order,
/// so a new limit goes at the end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
#[expect(missing_docs)]
pub enum Limit {
    SendFrames,
    SendBytes,
    GroupIngress,
    WorkspaceIngress,
    GroupBacklog,
    Calls,
    WorkspaceCalls,
    WorkspaceConnections,
    LogBytes,
    MediaBytes,
    ControlBytes,
    UncommittedBytes,
    InviteCodes,
    Transfers,
    ObjectJobs,
    Wakes,
    ConnectionShare,
    DiskShare,
    StoreRequests,
    WorkspaceDevices,
}

impl Limit {
    /// Every limit with its label, in the order of their declaration.
    pub const ALL: &[(Self, &str)] = &[
        (Self::SendFrames, "send_frames"),
        (Self::SendBytes, "send_bytes"),
        (Self::GroupIngress, "group_ingress"),
        (Self::WorkspaceIngress, "workspace_ingress"),
        (Self::GroupBacklog, "group_backlog"),
        (Self::Calls, "calls"),
        (Self::WorkspaceCalls, "workspace_calls"),
        (Self::WorkspaceConnections, "workspace_connections"),
        (Self::LogBytes, "log_bytes"),
        (Self::MediaBytes, "media_bytes"),
        (Self::ControlBytes, "control_bytes"),
        (Self::UncommittedBytes, "uncommitted_bytes"),
        (Self::InviteCodes, "invite_codes"),
        (Self::Transfers, "transfers"),
        (Self::ObjectJobs, "object_jobs"),
        (Self::Wakes, "wakes"),
        (Self::ConnectionShare, "connection_share"),
        (Self::DiskShare, "disk_share"),
        (Self::StoreRequests, "store_requests"),
        (Self::WorkspaceDevices, "workspace_devices"),
    ];

    /// The limit's label in metrics and in a workspace's refusals.
    pub fn label(self) -> &'static str {
        let (_, label) = Self::ALL[self as usize];
        label
    }

    /// The setting that the operator changes to raise this limit.
    pub(super) fn setting(self) -> &'static str {
        match self {
            Self::SendFrames => "WEALD_RELAY_SEND_FRAMES_PER_MINUTE",
            Self::SendBytes => "WEALD_RELAY_SEND_BYTES_PER_MINUTE",
            Self::GroupIngress => "WEALD_RELAY_GROUP_INGRESS_BYTES_PER_MINUTE",
            Self::WorkspaceIngress => {
                "WEALD_RELAY_WORKSPACE_INGRESS_BYTES_PER_MINUTE or the workspace's own limit"
            }
            Self::GroupBacklog => "WEALD_RELAY_GROUP_BACKLOG_BYTES",
            Self::Calls => "WEALD_RELAY_MAX_CONCURRENT_CALLS",
            Self::LogBytes => "WEALD_RELAY_MAX_LOG_GB or the workspace's own limit",
            Self::MediaBytes => "WEALD_RELAY_MAX_STORAGE_GB or the workspace's own limit",
            Self::WorkspaceCalls => "DROVER_WORKSPACE_CALLS or the workspace's own limit",
            Self::WorkspaceConnections => "DROVER_WORKSPACE_CONNECTIONS or the workspace's own limit",
            Self::WorkspaceDevices => "the workspace's own limit",
            Self::ControlBytes => "the workspace's log limit, or without one DROVER_WORKSPACE_CONTROL_BYTES",
            Self::UncommittedBytes
            | Self::InviteCodes
            | Self::Transfers
            | Self::ObjectJobs
            | Self::StoreRequests => FIXED,
            Self::Wakes => "WEALD_RELAY_PUSH_QUEUE or the push gateway's own limit",
            Self::ConnectionShare => "WEALD_RELAY_MAX_CONNECTIONS or the limit on open files",
            Self::DiskShare => "the free space under DROVER_DATA_DIR or WEALD_RELAY_STORAGE_URL",
        }
    }
}

/// The names of the frames, by tag. No frame has the tag 0, which stands for one that cannot be decoded.
pub const FRAME_NAMES: [&str; 26] = [
    "undecodable",
    "CONNECT",
    "CONNECT_ACK",
    "AUTH_CHALLENGE",
    "AUTH",
    "AUTH_ACK",
    "ACCESS",
    "SUB",
    "SUB_ACK",
    "RECON",
    "PUSH",
    "SEND",
    "SEND_ACK",
    "BLOB",
    "BYE",
    "ERROR",
    "WRAP",
    "HANDSHAKE",
    "JOIN",
    "DROP",
    "INVITE",
    "LIVE",
    "KEYS",
    "CALL",
    "MEDIA",
    "WAKE",
];

/// What one shard's engine counts.
#[derive(Debug, Default)]
pub struct Metrics {
    /// Frames received, by tag. Index 0 counts messages that cannot be decoded, and CBOR maps while that encoding is
    /// switched off.
    pub frames_in: [Counter; FRAME_NAMES.len()],
    /// Errors sent, by position in [`drover_wire::weald::error::Code::ALL`].
    pub errors_sent: [Counter; Code::ALL.len()],
    /// Sessions in state Ready.
    pub ready: Counter,
    /// Envelopes made durable.
    pub envelopes_accepted: Counter,
    /// Duplicate envelopes, acknowledged with the original's sequence number.
    pub envelopes_duplicate: Counter,
    /// PUSH and HANDSHAKE frames delivered live, per recipient. Replays and RECON do not count.
    pub fanout_frames: Counter,
    /// Times that envelopes were skipped for a subscriber without room, which was told to fetch them with RECON.
    pub subscriber_downgrades: Counter,
    /// LIVE and CALL frames dropped because an outbox was full, per recipient.
    pub live_shed: Counter,
    /// CALLs refused because the connection is already in a quarter of the calls that the relay may carry.
    pub calls_share_refused: Counter,
    /// MEDIA frames from connections that are not in the call, whether or not an error was sent.
    pub media_denied: Counter,
    /// MEDIA frames queued, per recipient.
    pub media_forwarded: Counter,
    /// Bytes of the MEDIA frames queued for recipients, as written to the wire.
    pub media_forwarded_bytes: Counter,
    /// Bytes of MEDIA copied because the transport supplied no header in front of the payload.
    pub media_copied_bytes: Counter,
    /// RECON rounds begun.
    pub recon_rounds: Counter,
    /// Write batches in which the records of at least one realm were committed.
    pub commits: Counter,
    /// Write batches in which the records of at least one realm failed to commit.
    pub commits_failed: Counter,
    /// Ciphertext and handshake bytes in realms loaded here.
    pub log_bytes: Counter,
    /// Outbound frames above the frame size limit. Only replies and stored envelopes are checked. Any other outbound
    /// frame is at most as long as the inbound frame that caused it.
    pub oversized_outbound_frames: Counter,
    /// End of the last collector pass without a failed step, Unix milliseconds. Only shard 0 sets this and the counters
    /// below.
    pub collector_passed_ms: Counter,
    /// Expired wake registrations deleted.
    pub collected_handles: Counter,
    /// Wraps (group secrets encrypted for recovery) that were deleted some time after a newer one replaced them.
    pub collected_prior_wraps: Counter,
    /// Expired handoffs deleted. A handoff is a workspace's first invite, encrypted for the operator.
    pub collected_handoffs: Counter,
    /// Expired key packages deleted.
    pub collected_key_packages: Counter,
    /// Seats (reserved uses of an invite) that expired unused, and that the collector has released.
    pub collected_reservations: Counter,
    /// Invites expired.
    pub collected_invites: Counter,
    /// Bytes of the media objects, both claimed and only reserved for an upload, in the realms loaded on this shard.
    /// The shard's periodic sweep updates it.
    pub media_bytes: Counter,
    refusals: [Counter; Limit::ALL.len()],
}

impl Metrics {
    /// Requests refused at this limit.
    pub fn refusals(&self, limit: Limit) -> &Counter {
        &self.refusals[limit as usize]
    }
}

impl Metrics {
    /// Counts the frames of `out` that are too large for any client, and returns `out` unchanged.
    #[inline]
    pub(crate) fn check_sizes(&self, out: Outbound) -> Outbound {
        let mut rest = &out.bytes[..];
        while rest.len() > FRAME_BYTES_MAX {
            let length = ws::message_len(rest);
            if length > ws::head_len(FRAME_BYTES_MAX) + FRAME_BYTES_MAX {
                self.oversized_outbound_frames.add(1);
            }
            rest = &rest[length..];
        }
        out
    }

    pub(crate) fn count_error(&self, code: Code) {
        if let Some(counter) = self.errors_sent.get(code as usize) {
            counter.add(1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::weald::message;

    #[test]
    fn only_frames_above_the_limit_count_as_oversized() {
        let (metrics, large) = (Metrics::default(), vec![0; FRAME_BYTES_MAX + 1]);
        metrics.check_sizes(message::forwarded(&large[1..], 0));
        assert_eq!(metrics.oversized_outbound_frames.get(), 0);
        metrics.check_sizes(message::forwarded(&large, 0));
        let envelopes = [&large[..9], &large[..], &large[..900_000], &large[..]];
        metrics.check_sizes(message::pushes(envelopes.into_iter(), false));
        assert_eq!(metrics.oversized_outbound_frames.get(), 3);
    }
}
