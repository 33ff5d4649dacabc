//! How often each limit has refused a workspace's clients.

use crate::weald::metrics::Limit;
use drover_media::time::MonoTime;
use minicbor::encode::Write;
use minicbor::{Decode, Decoder, Encode, Encoder, decode, encode};
use std::collections::VecDeque;

/// One count for each of [`Limit::ALL`]. It is stored as an array in that order, which another release may have made shorter
/// or longer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Refusals([u64; Limit::ALL.len()]);

impl Refusals {
    pub(crate) fn count(&mut self, limit: Limit) {
        self.0[limit as usize] += 1;
    }

    /// Returns counters that have `count` refusals for `limit`, and none for any other limit.
    pub(crate) fn only(limit: Limit, count: u64) -> Self {
        let mut refusals = Self::default();
        refusals.0[limit as usize] = count;
        refusals
    }

    pub(crate) fn combine(self, other: Self, each: fn(u64, u64) -> u64) -> Self {
        Self(std::array::from_fn(|at| each(self.0[at], other.0[at])))
    }

    /// Each limit's label with its count.
    pub(crate) fn by_label(self) -> impl Iterator<Item = (&'static str, u64)> {
        Limit::ALL.iter().map(|(_, label)| *label).zip(self.0)
    }
}

/// A refusal is recent in its own minute and in this many more. That is several times the usual interval between two
/// scrapes by Prometheus, and between two attempts of a refused client.
const RECENT_MINUTES: u64 = 5;
const MINUTE_MS: u64 = 60_000;

/// A workspace's refusals in the last minutes. They are not stored, and take no memory until the first refusal.
#[derive(Debug, Default)]
pub(crate) struct RecentRefusals {
    /// Each minute of the monotonic clock that had refusals, with their counts. The newest is at the back.
    minutes: VecDeque<(u64, Refusals)>,
}

impl RecentRefusals {
    pub(crate) fn add(&mut self, refusals: Refusals, mono: MonoTime) {
        if refusals == Refusals::default() {
            return;
        }
        self.forget_old(mono);

        let minute = mono.as_ms() / MINUTE_MS;
        match self.minutes.back_mut() {
            Some((newest, counts)) if *newest == minute => {
                *counts = counts.combine(refusals, u64::saturating_add)
            }
            _ => self.minutes.push_back((minute, refusals)),
        }
    }

    /// Each limit that has refused a client recently, with its count.
    pub(crate) fn counts(&mut self, mono: MonoTime) -> Vec<(Limit, u64)> {
        self.forget_old(mono);

        let minutes = self.minutes.iter().map(|(_, counts)| *counts);
        let Some(sum) = minutes.reduce(|sum, counts| sum.combine(counts, u64::saturating_add)) else {
            return Vec::new();
        };
        let limits = Limit::ALL.iter().map(|(limit, _)| *limit);
        limits.zip(sum.0).filter(|(_, count)| *count > 0).collect()
    }

    fn forget_old(&mut self, mono: MonoTime) {
        let oldest = (mono.as_ms() / MINUTE_MS).saturating_sub(RECENT_MINUTES);
        self.minutes.retain(|(minute, _)| *minute >= oldest);
    }
}

impl<C> Encode<C> for Refusals {
    fn encode<W: Write>(&self, e: &mut Encoder<W>, ctx: &mut C) -> Result<(), encode::Error<W::Error>> {
        self.0.as_slice().encode(e, ctx)
    }
}

impl<'b, C> Decode<'b, C> for Refusals {
    fn decode(d: &mut Decoder<'b>, _: &mut C) -> Result<Self, decode::Error> {
        let mut refusals = Self::default();
        for (at, count) in d.array_iter::<u64>()?.enumerate() {
            let count = count?;
            if let Some(known) = refusals.0.get_mut(at) {
                *known = count;
            }
        }
        Ok(refusals)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::weald::realm::meter::Totals;

    #[test]
    fn the_counts_of_other_releases_are_read() {
        let read = |counts: &[u64]| {
            minicbor::decode::<Refusals>(&minicbor::to_vec(counts).expect("encodes")).expect("decodes")
        };
        assert_eq!(read(&[7; 99]), Refusals([7; Limit::ALL.len()]));
        let mut one = Refusals::default();
        one.count(Limit::SendBytes);
        assert_eq!(read(&[0, 1]), one);
        let without: Totals =
            minicbor::decode(&minicbor::to_vec([1, 2, 3, 4, 5]).expect("encodes")).expect("decodes");
        assert_eq!((without.envelopes, without.refusals), (1, Refusals::default()));
    }

    #[test]
    fn a_refusal_is_recent_for_five_to_six_minutes() {
        let mut recent = RecentRefusals::default();
        for minute in 0..100 {
            recent.add(
                Refusals::only(Limit::LogBytes, 2),
                MonoTime::from_ms(minute * MINUTE_MS),
            );
            recent.add(
                Refusals::only(Limit::LogBytes, 1),
                MonoTime::from_ms(minute * MINUTE_MS + 59_999),
            );
        }
        recent.add(
            Refusals::only(Limit::Calls, 1),
            MonoTime::from_ms(100 * MINUTE_MS),
        );
        assert_eq!(recent.minutes.len(), 6);

        assert_eq!(
            recent.counts(MonoTime::from_ms(100 * MINUTE_MS)),
            [(Limit::Calls, 1), (Limit::LogBytes, 15)]
        );
        assert_eq!(
            recent.counts(MonoTime::from_ms(106 * MINUTE_MS - 1)),
            [(Limit::Calls, 1)]
        );
        assert_eq!(recent.counts(MonoTime::from_ms(106 * MINUTE_MS)), []);
    }

    #[test]
    fn each_limit_is_listed_at_its_own_position() {
        for (at, (limit, label)) in Limit::ALL.iter().enumerate() {
            assert_eq!(*limit as usize, at, "{label}");
        }
    }
}
