//! Decides whether a WebSocket upgrade for Skald is accepted: the TLS requirement, trusted proxies and the rate limit
//! per address.

use super::text_page;
use crate::config::{Config, Key};
use drover_engine::core::budget::Window;
use drover_engine::core::refusal_log::RefusalLog;
use drover_media::time::MonoTime;
use drover_transport::source::{self, Network};
use drover_transport::{Gate, Page, Upgrade};
use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Instant;

/// The most client addresses in each of the two maps of `Windows`. When the current map is full, the maps are rotated
/// early, which forgets some counts but bounds the memory.
const ADDRESSES_MAX: usize = 100_000;

enum Proxies {
    /// The networks of the trusted proxies, on Skald's own listener.
    Networks(Vec<Network>),
    /// The number of proxies in front of the listener that Skald shares with Weald. That listener finds the client's
    /// address by counting back this many entries of `X-Forwarded-For`.
    Hops(u64),
}

/// The rules and the rate-limit state for admitting WebSocket upgrades, which all of Skald's routes share.
pub(super) struct Policy {
    proxies: Proxies,
    allow_insecure: bool,
    allow_insecure_loopback: bool,
    per_minute: AtomicU64,
    started: Instant,
    windows: Mutex<Windows>,
    refusals: RefusalLog,
}

/// The policy that the settings describe.
pub(super) fn policy(config: &Config, has_own_listener: bool) -> Arc<Policy> {
    // The list was validated when the settings were loaded, so parsing it cannot fail.
    let listed = config
        .text(Key::SkaldTrustedProxies)
        .and_then(|text| Network::list(text).ok());
    // The common listener ignores the list, and goes by the number of proxies instead.
    if listed.is_some() && !has_own_listener {
        tracing::warn!("skald: on the common listener WEALD_RELAY_TRUSTED_PROXY_HOPS names the proxies");
    }

    let policy = Policy {
        proxies: if has_own_listener {
            Proxies::Networks(listed.unwrap_or_default())
        } else {
            Proxies::Hops(config.number(Key::TrustedProxyHops))
        },
        allow_insecure: config.on(Key::SkaldAllowInsecure),
        allow_insecure_loopback: config.on(Key::SkaldAllowInsecureLoopback),
        per_minute: config.number(Key::SkaldIpNewConnPerMin).into(),
        started: Instant::now(),
        windows: Mutex::default(),
        refusals: RefusalLog::default(),
    };

    if config.word(Key::Tls) == "off" && (policy.allow_insecure || policy.allow_insecure_loopback) {
        let from = if policy.allow_insecure {
            "any address"
        } else {
            "loopback"
        };
        tracing::warn!("skald: insecure connections without TLS are accepted from {from}");
    }
    Arc::new(policy)
}

impl Policy {
    pub(super) fn gate(self: Arc<Self>) -> Gate {
        Arc::new(move |upgrade| self.admit(upgrade))
    }

    pub(super) fn set_per_minute(&self, upgrades: u64) {
        self.per_minute.store(upgrades, Relaxed);
    }

    /// Decides on a WebSocket upgrade. If it is accepted, returns the client's source: the form of its address by which
    /// limits are counted. Otherwise returns the HTTP error page to send.
    fn admit(&self, upgrade: &Upgrade<'_>) -> Result<Box<str>, Page> {
        let peer = upgrade.peer.ip().to_canonical();
        let proto = upgrade.header("x-forwarded-proto").next_back();
        let (is_proxied, source) = match &self.proxies {
            // A number of hops does not say which peers are proxies, so only the header shows that one was passed.
            Proxies::Hops(hops) => (*hops > 0 && proto.is_some(), upgrade.source.into()),
            Proxies::Networks(networks) => {
                let is_trusted = |ip| networks.iter().any(|net| net.contains(ip));
                // The client is the nearest hop that is not a trusted proxy, so `X-Forwarded-For` is read from its end.
                // The search stops at an entry that is not an address, since the entries before it are only the
                // client's claim.
                let forwarded = upgrade
                    .header("x-forwarded-for")
                    .rev()
                    .map_while(source::forwarded_address);
                let client = std::iter::once(peer)
                    .chain(forwarded)
                    .find(|hop| !is_trusted(*hop));
                (is_trusted(peer), source::of_address(client.unwrap_or(peer)))
            }
        };

        // Behind a trusted proxy, the client's connection is the one that must be encrypted, so `X-Forwarded-Proto`
        // decides. This check comes before the rate limit, so a refused insecure request uses up none of it.
        let is_secure = if is_proxied {
            proto.is_some_and(|proto| {
                proto.eq_ignore_ascii_case(b"https") || proto.eq_ignore_ascii_case(b"wss")
            })
        } else {
            upgrade.tls || self.allow_insecure || (self.allow_insecure_loopback && peer.is_loopback())
        };
        if !is_secure {
            return Err(text_page("403 Forbidden", "tls_required"));
        }

        let now = MonoTime::from_ms(self.started.elapsed().as_millis() as u64);
        let mut windows = self.windows.lock().unwrap_or_else(PoisonError::into_inner);
        let limit = self.per_minute.load(Relaxed).try_into().unwrap_or(u32::MAX);
        if !windows.charge(&source, now, limit) {
            self.refusals
                .refused(now, "upgrades", Key::SkaldIpNewConnPerMin.name());
            return Err(text_page("429 Too Many Requests", "rate_limited"));
        }
        Ok(source)
    }
}

/// Counts each source address's upgrades in a fixed one-minute window. Every minute `current` becomes `previous`, and
/// an address that is seen again moves back to `current`. Idle addresses are thus dropped with the old map, without a
/// scan.
#[derive(Default)]
struct Windows {
    current: HashMap<Box<str>, Window<MonoTime>>,
    previous: HashMap<Box<str>, Window<MonoTime>>,
    rotated_at: MonoTime,
}

impl Windows {
    fn charge(&mut self, source: &str, now: MonoTime, limit: u32) -> bool {
        if now >= self.rotated_at + 60_000 || self.current.len() >= ADDRESSES_MAX {
            self.previous = std::mem::take(&mut self.current);
            self.rotated_at = now;
        }

        let window = self.current.entry(source.into());
        window
            .or_insert_with(|| self.previous.remove(source).unwrap_or_default())
            .charge(now, limit)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_window_survives_a_rotation_and_ends_after_a_minute() {
        let mut windows = Windows::default();
        let allowed =
            [59_000, 61_000, 118_999, 119_000].map(|ms| windows.charge("a", MonoTime::from_ms(ms), 1));
        assert_eq!(allowed, [true, false, false, true]);
    }
}
