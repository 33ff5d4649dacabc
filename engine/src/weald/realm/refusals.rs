//! How often each limit has refused a workspace's clients.

use crate::weald::metrics::Limit;
use minicbor::encode::Write;
use minicbor::{Decode, Decoder, Encode, Encoder, decode, encode};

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
    fn each_limit_is_listed_at_its_own_position() {
        for (at, (limit, label)) in Limit::ALL.iter().enumerate() {
            assert_eq!(*limit as usize, at, "{label}");
        }
    }
}
