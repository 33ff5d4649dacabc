//! The attacks that `hostile` can measure.

use clap::ValueEnum;

/// An attack on the relay, which the command line of the scenario `hostile` can select.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Attack {
    /// Upgrade requests, a byte at a time.
    SlowUpgrades,
    /// Request heads that never end.
    EndlessHeaders,
    /// 10 000 sockets that connect and send nothing.
    HalfOpen,
    /// One address that upgrades as often as it can.
    SourceShare,
    /// Messages in fragments of one byte.
    Fragments,
    /// Pings.
    Pings,
    /// Frames that don't decode.
    Malformed,
    /// Subscribers that never read.
    DeafSubscribers,
    /// Reconciliations of maximum cost.
    Recon,
    /// The same with lists of fingerprints, in the map form.
    ReconLists,
    /// Guessed one-time codes.
    JoinGuesses,
    /// Messages of 1 MiB that lack their last byte.
    DeclaredLengths,
}

impl Attack {
    /// Every attack.
    pub(crate) const ALL: [Self; 12] = [
        Self::SlowUpgrades,
        Self::EndlessHeaders,
        Self::HalfOpen,
        Self::SourceShare,
        Self::Fragments,
        Self::Pings,
        Self::Malformed,
        Self::DeafSubscribers,
        Self::Recon,
        Self::ReconLists,
        Self::JoinGuesses,
        Self::DeclaredLengths,
    ];

    /// The names of all attacks' rows.
    pub(crate) const ROWS: [&'static str; Self::ALL.len()] = {
        let mut rows = [""; Self::ALL.len()];
        let mut at = 0;
        while at < rows.len() {
            rows[at] = Self::ALL[at].row();
            at += 1;
        }
        rows
    };

    /// The name of this attack's row in the report.
    pub(crate) const fn row(self) -> &'static str {
        match self {
            Self::SlowUpgrades => "slow-upgrades",
            Self::EndlessHeaders => "endless-headers",
            Self::HalfOpen => "half-open",
            Self::SourceShare => "source-share",
            Self::Fragments => "fragments",
            Self::Pings => "pings",
            Self::Malformed => "malformed",
            Self::DeafSubscribers => "deaf-subscribers",
            Self::Recon => "recon-cost",
            Self::ReconLists => "recon-lists",
            Self::JoinGuesses => "join-guesses",
            Self::DeclaredLengths => "declared-lengths",
        }
    }

    /// The description of this attack's row in the report.
    pub(crate) fn what(self) -> String {
        let doing = match self {
            Self::SlowUpgrades => "1000 upgrades, a byte at a time",
            Self::EndlessHeaders => "200 heads that never end",
            Self::HalfOpen => "10000 sockets that say nothing",
            Self::SourceShare => "200 upgrades at a time from one address",
            Self::Fragments => "60 connections, fragments of one byte",
            Self::Pings => "60 connections, pings of 125 B",
            Self::Malformed => "60 connections, frames that don't decode",
            Self::DeafSubscribers => "60 members that subscribe and never read",
            Self::Recon => "60 members, RECON of 1 MB and of 1024 ranges",
            Self::ReconLists => "60 members, RECON lists of one range and of 1024",
            Self::JoinGuesses => "60 connections, wrong codes",
            Self::DeclaredLengths => "200 connections, messages of 1 MiB less a byte",
        };
        format!("SEND beside {doing}")
    }

    /// Whether the attack's sockets are refused before their upgrade, or never ask for it.
    pub(crate) fn is_before_upgrade(self) -> bool {
        matches!(
            self,
            Self::SlowUpgrades | Self::EndlessHeaders | Self::HalfOpen | Self::SourceShare
        )
    }

    /// Whether the attack needs a group with a long log.
    pub(crate) fn needs_log(self) -> bool {
        matches!(self, Self::DeafSubscribers | Self::Recon | Self::ReconLists)
    }
}
