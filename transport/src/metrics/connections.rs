//! What a shard measures of each connection, and the types in which [`Relay::connections`](crate::Relay::connections)
//! reports it. The meters are one dense array beside the connection table, so ranking them touches no connection.

use drover_engine::ConnId;
use drover_engine::core::{PagedVec, Protocol};
use drover_media::time::MonoTime;
use drover_storage::RealmId;

/// Rates are averages over this time. It is a power of two, so that finding the current window, which every count
/// does, is a shift instead of a division.
const WINDOW_MS: u64 = 4096;

/// The indexes of the two directions in a [`Meter`]'s counts.
const IN: usize = 0;
const OUT: usize = 1;

/// What carries a connection's messages to its client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Carrier {
    /// A WebSocket, with or without TLS.
    WebSocket,
    /// QUIC, which includes WebTransport.
    Quic,
    /// A stream socket with a framing other than WebSocket.
    Stream,
}

impl Carrier {
    /// The carrier's name in reports.
    pub fn name(self) -> &'static str {
        match self {
            Self::WebSocket => "websocket",
            Self::Quic => "quic",
            Self::Stream => "stream",
        }
    }
}

/// The figure by which connections are ranked, highest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Ranking {
    /// [`Traffic::bytes_in_per_s`].
    In,
    /// [`Traffic::bytes_out_per_s`].
    Out,
    /// [`Traffic::backlog_bytes`].
    Backlog,
    /// [`Traffic::backlog_age_ms`].
    BacklogAge,
}

/// Which connections to report.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ConnectionQuery {
    /// The protocols to report. Connections of other protocols are neither reported nor counted.
    pub protocols: Vec<Protocol>,
    /// The figure by which the connections are ranked.
    pub ranking: Ranking,
    /// The most connections that each shard reports.
    pub limit: usize,
    /// If set, only the connections of this realm are reported.
    pub realm: Option<RealmId>,
}

impl ConnectionQuery {
    /// Creates a query for each shard's `limit` highest-ranking connections, of any realm.
    pub fn new(protocols: Vec<Protocol>, ranking: Ranking, limit: usize) -> Self {
        Self {
            protocols,
            ranking,
            limit,
            realm: None,
        }
    }
}

/// One shard's answer to a [`ConnectionQuery`].
#[derive(Debug)]
#[non_exhaustive]
pub struct ConnectionPage {
    /// The shard's index.
    pub shard: usize,
    /// How many of the shard's connections match the query.
    pub total: u64,
    /// The matching connections that rank highest, in no particular order.
    pub connections: Vec<ConnectionReport>,
}

/// One open connection.
#[derive(Debug)]
#[non_exhaustive]
pub struct ConnectionReport {
    /// The connection's id on its shard.
    pub id: ConnId,
    /// The protocol that the connection speaks.
    pub protocol: Protocol,
    /// The connection's realm, if it has one and its protocol reports it.
    pub realm: Option<RealmId>,
    /// What carries the connection to its client. For a forwarded one, that is the carrier on the node which accepted it.
    pub carrier: Carrier,
    /// Whole seconds since this node got the connection.
    pub age_s: u64,
    /// The connection's current data rates and backlog.
    pub traffic: Traffic,
}

/// A connection's recent data rates, and the output that is queued for it, at one moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Traffic {
    /// Bytes received per second, over about four seconds.
    pub bytes_in_per_s: u64,
    /// Bytes sent per second, over about four seconds.
    pub bytes_out_per_s: u64,
    /// The size of the queued messages that the connection's socket has not taken yet, plus 256 bytes for each message.
    pub backlog_bytes: u64,
    /// How long the connection has had a backlog without a break.
    pub backlog_age_ms: u64,
}

impl Traffic {
    /// The figure that `ranking` names.
    #[inline]
    pub fn figure(&self, ranking: Ranking) -> u64 {
        match ranking {
            Ranking::In => self.bytes_in_per_s,
            Ranking::Out => self.bytes_out_per_s,
            Ranking::Backlog => self.backlog_bytes,
            Ranking::BacklogAge => self.backlog_age_ms,
        }
    }
}

/// The measurements of one connection.
#[derive(Clone, Copy, Default)]
pub(crate) struct Meter {
    /// Set while the connection is open and served by this shard.
    pub(crate) carrier: Option<Carrier>,
    opened_s: u32,
    /// The time window that `current` counts, as monotonic milliseconds divided by [`WINDOW_MS`].
    window: u32,
    /// Bytes in and out in the current window.
    current: [u32; 2],
    /// Bytes in and out in the window before the current one.
    previous: [u32; 2],
    backlog_bytes: u32,
    backlog_since: MonoTime,
}

impl Meter {
    pub(crate) fn new(carrier: Carrier, now: MonoTime) -> Self {
        Self {
            carrier: Some(carrier),
            opened_s: (now.as_ms() / 1000) as u32,
            ..Self::default()
        }
    }

    #[inline]
    fn advance(&mut self, now: MonoTime) {
        let window = (now.as_ms() / WINDOW_MS) as u32;
        match window.wrapping_sub(self.window) {
            0 => return,
            1 => self.previous = self.current,
            _ => self.previous = [0; 2],
        }
        self.window = window;
        self.current = [0; 2];
    }

    #[inline]
    fn count(&mut self, direction: usize, bytes: usize, now: MonoTime) {
        self.advance(now);
        self.current[direction] = self.current[direction].saturating_add(bytes as u32);
    }

    pub(crate) fn age_s(&self, now: MonoTime) -> u64 {
        (now.as_ms() / 1000).saturating_sub(self.opened_s.into())
    }

    #[inline]
    pub(crate) fn traffic(mut self, now: MonoTime) -> Traffic {
        self.advance(now);

        // Approximate a sliding window: the previous window's bytes are weighted by the fraction of the current window
        // that has yet to pass.
        let rate = |direction: usize| {
            let earlier =
                u64::from(self.previous[direction]) * (WINDOW_MS - now.as_ms() % WINDOW_MS) / WINDOW_MS;
            ((earlier + u64::from(self.current[direction])) * 1000).div_ceil(WINDOW_MS)
        };
        Traffic {
            bytes_in_per_s: rate(IN),
            bytes_out_per_s: rate(OUT),
            backlog_bytes: self.backlog_bytes.into(),
            backlog_age_ms: match self.backlog_bytes {
                0 => 0,
                _ => now.ms_since(self.backlog_since),
            },
        }
    }
}

/// The traffic meters of a shard's connections, by each connection's index. Updates for an index at which no connection
/// has opened yet are ignored.
#[derive(Default)]
pub(crate) struct Meters(pub(crate) PagedVec<Meter>);

impl Meters {
    pub(crate) fn insert(&mut self, id: ConnId, meter: Meter) {
        self.0.set(id.index as usize, meter);
    }

    /// Takes the connection out of all reports.
    pub(crate) fn remove(&mut self, id: ConnId) {
        if let Some(meter) = self.0.get_mut(id.index as usize) {
            meter.carrier = None;
        }
    }

    #[inline]
    pub(crate) fn received(&mut self, id: ConnId, bytes: usize, now: MonoTime) {
        if let Some(meter) = self.0.get_mut(id.index as usize) {
            meter.count(IN, bytes, now);
        }
    }

    #[inline]
    pub(crate) fn sent(&mut self, id: ConnId, bytes: usize, now: MonoTime) {
        if let Some(meter) = self.0.get_mut(id.index as usize) {
            meter.count(OUT, bytes, now);
        }
    }

    /// Notes what is still queued after an attempt to write.
    #[inline]
    pub(crate) fn queued(&mut self, id: ConnId, bytes: usize, now: MonoTime) {
        if let Some(meter) = self.0.get_mut(id.index as usize) {
            if meter.backlog_bytes == 0 {
                meter.backlog_since = now;
            }
            meter.backlog_bytes = bytes as u32;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ID: ConnId = ConnId {
        index: 0,
        generation: 0,
    };

    fn meters() -> Meters {
        let mut meters = Meters::default();
        meters.insert(ID, Meter::new(Carrier::Quic, MonoTime::ZERO));
        meters
    }

    #[test]
    fn a_steady_rate_is_reported_at_any_moment_and_fades_after_it_ends() {
        let mut meters = meters();
        for now in (0..20_000).step_by(10).map(MonoTime::from_ms) {
            meters.received(ID, 1000, now);
            let traffic = meters.0[0].traffic(now);
            assert!(now < MonoTime::from_ms(WINDOW_MS) || traffic.bytes_in_per_s.abs_diff(100_000) < 1000);
            assert_eq!(traffic.bytes_out_per_s, 0);
        }
        assert_eq!(
            meters.0[0]
                .traffic(MonoTime::from_ms(20_000 + 2 * WINDOW_MS))
                .bytes_in_per_s,
            0
        );
    }

    #[test]
    fn a_backlog_ages_until_it_is_empty() {
        let mut meters = meters();
        for (bytes, now_ms, age_ms) in [(5, 100, 0), (9, 300, 200), (0, 400, 0), (1, 900, 0), (1, 950, 50)] {
            let now = MonoTime::from_ms(now_ms);
            meters.queued(ID, bytes, now);
            assert_eq!(meters.0[0].traffic(now).backlog_age_ms, age_ms);
        }
    }
}
