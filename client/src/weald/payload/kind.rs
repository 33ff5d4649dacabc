//! Event kinds. The numbers are permanent, and most bodies are opaque here.

use std::fmt;

/// What a payload is. Any number is legal, since a kind this build does not know is stored and ignored: an old client
/// never loses what a newer one wrote.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Kind(pub u64);

macro_rules! kinds {
    ($($(#[$doc:meta])* $name:ident = $number:literal, $text:literal;)+) => {
        impl Kind {
            $($(#[$doc])* pub const $name: Kind = Kind($number);)+

            /// Every kind this build knows, ascending.
            pub const ALL: &'static [Kind] = &[$(Kind::$name),+];

            /// The kind's name in the table of kinds; `None` for an unknown kind.
            pub const fn name(self) -> Option<&'static str> {
                match self.0 { $($number => Some($text),)+ _ => None }
            }
        }
    };
}

kinds! {
    /// One change of a document.
    DOC_CHANGE = 0x0001, "doc.change";
    /// A document, whole.
    DOC_SNAPSHOT = 0x0002, "doc.snapshot";
    /// A message of a channel.
    CHAT_MESSAGE = 0x0010, "chat.message";
    /// The whole content of the file that describes one of the application's tickets.
    TICKET_OP = 0x0011, "ticket.op";
    /// A device's entry in the roster; body [`RosterEntry`](super::RosterEntry).
    ROSTER_UPDATE = 0x0020, "roster.update";
    /// The revocation of a member's access, and the change of MLS epoch that enforces it.
    ROSTER_REVOKE = 0x0021, "roster.revoke";
    /// The MLS Welcome message that adds a device to a two-person group. The body is a [`DmWelcome`](super::DmWelcome).
    DM_WELCOME = 0x0022, "dm.welcome";
    /// A reference to an uploaded media object, with its hash, encryption key, name, type and size.
    MEDIA_REF = 0x0030, "media.ref";
    /// A proposed patch.
    GIT_PATCH = 0x0040, "git.patch";
    /// What became of a patch that was proposed with `git.patch`.
    GIT_STATUS = 0x0041, "git.status";
    /// A deletion.
    TOMBSTONE = 0x0050, "tombstone";
    /// The current MLS GroupInfo of a group that devices may join by themselves.
    GROUPINFO_PUBLISH = 0x0060, "groupinfo.publish";
    /// An epoch secret and GroupInfo, sealed for recovery; body [`RecoveryWrap`](super::RecoveryWrap).
    RECOVERY_WRAP = 0x0061, "recovery.wrap";
    /// The secrets of an open group's earlier MLS epochs.
    HISTORY_PUBLISH = 0x0062, "history.publish";
    /// Which tags identify the current recovery wraps (group secrets encrypted to a recovery key).
    RECOVERY_DIRECTORY = 0x0063, "recovery.directory";
    /// A list of the latest payload that the sender has seen from each author. The body is a
    /// [`HeadAttest`](super::HeadAttest).
    HEAD_ATTEST = 0x0070, "head.attest";
    /// A complete list of the snapshots that replace a group's earlier history.
    CHECKPOINT = 0x0071, "checkpoint";
    /// An author's declaration that it has lost the state of its chain; body [`ChainReset`](super::ChainReset).
    CHAIN_RESET = 0x0072, "chain.reset";
    /// A snapshot that a checkpoint lists.
    SNAPSHOT = 0x0073, "snapshot";
    /// The blobs a group still refers to; body [`MediaRetain`](super::MediaRetain).
    MEDIA_RETAIN = 0x0080, "media.retain";
    /// The description of an agent that the workspace's members see.
    AGENT_CARD = 0x0090, "agent.card";
    /// An explicit request to one particular agent to do some work.
    AGENT_INVOKE = 0x0091, "agent.invoke";
    /// The progress or outcome of an `agent.invoke` request.
    AGENT_LIFECYCLE = 0x0092, "agent.lifecycle";
    /// Which host runs an agent.
    AGENT_LEASE = 0x0093, "agent.lease";
    /// One person asks another to look at something.
    ASK = 0x00a0, "ask";
    /// Reserved and never used, because ephemeral traffic is sent in LIVE frames and not in envelopes.
    EPHEMERAL = 0x00f0, "ephemeral";
}

impl fmt::Debug for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.name() {
            Some(name) => f.write_str(name),
            None => write!(f, "kind {:#06x}", self.0),
        }
    }
}
