//! Finds the boundaries that divide the writes of a range evenly.
//!
//! The leader samples the keys of its writes in one interval. Their quantiles must then divide the writes of the *next* interval. One
//! hot key fails this test, and so do keys that only grow, and transactions that would cross the boundaries.

use bytes::Bytes;
use catalog::{BOUNDARY_BYTES_MAX, PIECES_MAX};
use keyspace::Request;
use random::SplitMix64;

/// A sample keeps between half of this number of writes and all of it. The loads of nine pieces then differ by about a tenth.
const WRITES_MAX: usize = 2048;
/// A piece needs this many writes of each sample. With fewer, chance would decide.
const WRITES_OF_PIECE_MIN: usize = 8;

/// No piece may keep more than this share of the writes, and at most this share may become transactions over several pieces.
const LARGEST_PERCENT: usize = 66;
const CROSSING_PERCENT: usize = 10;

/// Why no boundaries divide the writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Undivided {
    /// A sample is too small.
    FewWrites,
    /// Most writes would be in one piece.
    Concentrated,
    /// Many writes would cross a boundary.
    Crossing,
}

/// The keys of one write. They are cut to the length of a boundary.
struct SampledWrite {
    first: Bytes,
    /// `None` if its keys have no end.
    last: Option<Bytes>,
    /// The random number by which it was chosen.
    draw: u64,
}

/// Random writes of one interval.
pub(super) struct WriteSample {
    /// The number of all writes.
    pub(super) count: u64,
    /// The revision of the keyspace when the interval began.
    pub(super) revision: i64,
    /// One in this many writes is kept. It is a power of two.
    stride: u64,
    random: SplitMix64,
    writes: Vec<SampledWrite>,
}

impl WriteSample {
    pub(super) fn new(revision: i64) -> Self {
        let random = SplitMix64::new(revision.cast_unsigned());
        Self { count: 0, revision, stride: 1, random, writes: Vec::new() }
    }

    pub(super) fn add(&mut self, request: &Request) {
        let mut span: Option<(&[u8], &[u8])> = None;
        let mut is_endless = false;
        request.visit_keys(|key, end| {
            let (first, last) = span.unwrap_or((key, key));
            span = Some((first.min(key), last.max(key).max(end)));
            is_endless |= end == [0];
        });
        let Some((first, last)) = span else { return };
        self.count += 1;
        let draw = self.random.next_u64();
        if !draw.is_multiple_of(self.stride) {
            return;
        }
        let cut = |key: &[u8]| Bytes::copy_from_slice(&key[..key.len().min(BOUNDARY_BYTES_MAX)]);
        let last = (!is_endless).then(|| cut(last));
        self.writes.push(SampledWrite { first: cut(first), last, draw });
        if self.writes.len() >= WRITES_MAX {
            self.stride = self.stride.saturating_mul(2);
            self.writes.retain(|write| write.draw.is_multiple_of(self.stride));
        }
    }

    /// The boundaries for as many `pieces` as possible that also divide the `next` sample, in the order in which to split. There is
    /// at least one.
    pub(super) fn boundaries(&self, next: &Self, pieces: usize) -> Result<Vec<Bytes>, Undivided> {
        let supported = self.writes.len().min(next.writes.len()) / WRITES_OF_PIECE_MIN;
        let mut keys: Vec<&Bytes> = self.writes.iter().map(|write| &write.first).collect();
        keys.sort_unstable();
        let mut failure = None;
        for pieces in (2..=pieces.min(supported).min(PIECES_MAX)).rev() {
            let quantile = |nth: usize| keys[nth * keys.len() / pieces].clone();
            let mut boundaries: Vec<Bytes> = (1..pieces).map(quantile).collect();
            boundaries.dedup();
            // The lowest key may be the start of the range.
            boundaries.retain(|key| key > keys[0]);
            match next.check(&boundaries) {
                Ok(()) => return Ok(by_halves(&boundaries)),
                Err(found) => failure = failure.or(Some(found)),
            }
        }
        Err(failure.unwrap_or(Undivided::FewWrites))
    }

    fn check(&self, boundaries: &[Bytes]) -> Result<(), Undivided> {
        let piece_of = |key: &Bytes| boundaries.partition_point(|boundary| boundary <= key);
        let mut counts = vec![0; boundaries.len() + 1];
        let mut crossing = 0;
        for SampledWrite { first, last, .. } in &self.writes {
            let piece = piece_of(first);
            counts[piece] += 1;
            crossing += usize::from(last.as_ref().map_or(boundaries.len(), piece_of) != piece);
        }
        let exceeds = |count: usize, percent| 100 * count > percent * self.writes.len();
        if counts.into_iter().any(|count| exceeds(count, LARGEST_PERCENT)) {
            Err(Undivided::Concentrated)
        } else if exceeds(crossing, CROSSING_PERCENT) {
            Err(Undivided::Crossing)
        } else {
            Ok(())
        }
    }
}

/// Orders sorted boundaries so that each halves its range. A split writes all events of its range again, so this order costs least.
/// It also completes the first pieces early, which can then move while the others split.
fn by_halves(boundaries: &[Bytes]) -> Vec<Bytes> {
    let (before, rest) = boundaries.split_at(boundaries.len() / 2);
    let Some((middle, after)) = rest.split_first() else { return Vec::new() };
    [vec![middle.clone()], by_halves(before), by_halves(after)].concat()
}

#[cfg(test)]
mod tests {
    use proto::etcdserverpb::DeleteRangeRequest;

    use super::*;

    /// The boundaries from two intervals with this number of `writes` each. `span` returns the keys of the nth write.
    fn divide(
        writes: u64,
        pieces: usize,
        span: impl Fn(u64) -> (u64, u64),
    ) -> Result<Vec<u64>, Undivided> {
        let [first, second] = [0, 1].map(|interval| {
            let mut sample = WriteSample::new(interval.try_into().unwrap());
            for (start, end) in (interval * writes..(interval + 1) * writes).map(&span) {
                let [key, range_end] = [start, end].map(|key| key.to_be_bytes().to_vec().into());
                let delete = DeleteRangeRequest { key, range_end, prev_kv: false };
                sample.add(&Request::DeleteRange(delete));
            }
            assert!(sample.count == writes && sample.writes.len() < WRITES_MAX);
            sample
        });
        let number = |key: &Bytes| u64::from_be_bytes(key[..].try_into().unwrap());
        Ok(first.boundaries(&second, pieces)?.iter().map(number).collect())
    }

    fn one(key: u64) -> (u64, u64) {
        (key, key)
    }

    fn random(nth: u64) -> u64 {
        SplitMix64::new(nth).below(8000)
    }

    #[test]
    fn one_sample_gives_all_boundaries_in_the_order_of_halves() {
        let found = divide(20_000, 8, |nth| one(random(nth))).unwrap();
        let thousands: Vec<_> = found.iter().map(|key| (key + 500) / 1000).collect();
        assert_eq!(thousands, [4, 2, 1, 3, 6, 5, 7]);
        assert_eq!(divide(20_000, 100, |nth| one(random(nth))).unwrap().len(), PIECES_MAX - 1);
        assert_eq!(divide(20_000, 9, |nth| one(nth % 2)), Ok(vec![1]), "two keys in turns");
    }

    #[test]
    fn only_a_load_that_boundaries_divide_causes_a_split() {
        for hot in [0, 4000, 9000] {
            let span = |nth| one(if nth % 4 == 0 { random(nth) } else { hot });
            assert_eq!(divide(5000, 9, span), Err(Undivided::Concentrated), "the hot key {hot}");
        }
        assert_eq!(divide(5000, 9, one), Err(Undivided::Concentrated), "keys that only grow");
        assert_eq!(divide(10, 9, |nth| one(random(nth))), Err(Undivided::FewWrites));
        let wide = |width| divide(5000, 9, |nth| (random(nth), random(nth) + width));
        assert_eq!(wide(2000), Err(Undivided::Crossing));
        assert_eq!(wide(320).unwrap().len(), 2, "fewer boundaries are crossed less often");
    }
}
