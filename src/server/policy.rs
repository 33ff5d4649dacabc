//! The *policy*: the settings that the nodes of a cluster compare, because the node that owns a realm applies its own
//! values to the clients of all nodes (docs/reference/cluster.md). Limits on a node's own connections, calls and memory
//! are not among them.

use crate::config::{Config, Key, Value};
use drover_backends::scylla::Policy;

/// Lists which settings of one protocol the nodes of a cluster compare with each other.
struct Compared {
    /// The setting that turns the protocol on. `None` for Weald.
    switch: Option<Key>,
    /// The settings that choose between a strict and a permissive behaviour, each with the value that is the strict one.
    rules: &'static [(Key, &'static str)],
    limits: &'static [Key],
}

#[rustfmt::skip]
const COMPARED: [Compared; 4] = [
    Compared {
        switch: None,
        rules: &[
            (Key::AccessSet, "enforce"), (Key::MinEnc, "mls"), (Key::AllowEmptyCt, "off"),
            (Key::Lab, "off"), (Key::Live, "off"), (Key::Calls, "off"), (Key::MapDialect, "off"),
        ],
        limits: &[
            Key::MaxLogGb, Key::MaxStorageGb, Key::SendFramesPerMinute, Key::SendBytesPerMinute, Key::LiveFramesPerMinute,
            Key::GroupIngressBytesPerMinute, Key::WorkspaceIngressBytesPerMinute, Key::GroupBacklogBytes,
            Key::IdleTimeoutMs, Key::GcMinObjectAgeSeconds, Key::MediaUnclaimedGraceSeconds, Key::Push,
            Key::WorkspaceConnections, Key::WorkspaceCalls, Key::WorkspaceControlBytes,
        ],
    },
    Compared {
        switch: Some(Key::Skald),
        rules: &[(Key::SkaldPipe, "off")],
        limits: &[
            Key::SkaldConnMsgPerMin, Key::SkaldMaxFrameBytes, Key::SkaldMaxLiveFrameBytes, Key::SkaldIdleTimeout,
            Key::SkaldQueueMax, Key::SkaldQueueTtl, Key::SkaldNamespaceTtl, Key::SkaldPendingTtl,
            Key::SkaldPairingTtlDefault, Key::SkaldPairingTtlMax, Key::SkaldPipeMaxPerNs, Key::SkaldPipeMaxBps,
            Key::SkaldPipeMaxFrameBytes, Key::SkaldPipePendingTtl, Key::SkaldPipeIdleTimeout,
        ],
    },
    Compared {
        switch: Some(Key::TrueSeal),
        rules: &[],
        limits: &[
            Key::TrueSealTtl, Key::TrueSealMaxEnvelopeBytes, Key::TrueSealMaxInboxBlobs, Key::TrueSealMaxInboxBytes,
            Key::TrueSealPushRate, Key::TrueSealPushBurst, Key::TrueSealMaxReceiveSessions,
        ],
    },
    Compared {
        switch: Some(Key::Federation),
        rules: &[(Key::FederationVerifySignatures, "on")],
        limits: &[
            Key::FederationMaxEnvelopeBytes, Key::FederationMaxFrameBytes, Key::FederationSeenRetention,
            Key::FederationLogRetention, Key::FederationOutboxRetention, Key::FederationOutboxMaxCount,
            Key::FederationOutboxMaxBytes, Key::FederationSubmitRate, Key::FederationSubmitBurst,
        ],
    },
];

/// Whether the relay serves the protocol that the setting `switch` turns on. If one protocol runs alone, without Weald,
/// `alone` is its on/off setting, and no other protocol is served.
pub(super) fn serves(config: &Config, alone: Option<Key>, switch: Key) -> bool {
    alone.map_or(config.on(switch), |only| only == switch)
}

/// Collects the settings that nodes compare, for each protocol that this relay serves.
pub(super) fn of(config: &Config, alone: Option<Key>) -> Policy {
    let mut policy = Policy::default();
    policy.is_read_only = alone.is_none() && config.word(Key::WriteMode) == "read_only";
    let is_served = |it: &&Compared| {
        it.switch
            .map_or(alone.is_none(), |key| serves(config, alone, key))
    };
    for compared in COMPARED.iter().filter(is_served) {
        for (key, stricter) in compared.rules {
            policy.rule(key.name(), config.word(*key) == *stricter);
        }
        for key in compared.limits {
            policy.limit(key.name(), &text(config.value(*key)));
        }
    }
    if serves(config, alone, Key::Skald) {
        let token = Key::SkaldNamespaceToken;
        policy.rule(token.name(), config.is_set(token));
    }
    policy
}

/// The canonical text of a setting's value, by which nodes compare it. It must not depend on how the operator wrote the
/// value, or change between releases.
fn text(value: &Value) -> String {
    match value {
        Value::Number(number) => number.to_string(),
        Value::Bytes(bytes) => format!("{bytes} B"),
        Value::Duration(duration, _) => duration.as_millis().to_string(),
        Value::Word(word) => (*word).to_owned(),
        Value::Text(text) => text.clone(),
        _ => String::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::table::Shown;
    use std::assert_matches;

    #[test]
    fn every_stricter_value_is_one_of_its_setting_and_no_secret_is_compared() {
        for compared in &COMPARED {
            for (key, stricter) in compared.rules {
                assert_matches!(key.kind.parse(stricter), Ok(Value::Word(word)) if word == *stricter);
            }
            assert!(compared.limits.iter().all(|key| key.shown == Shown::Plain));
        }
    }
}
