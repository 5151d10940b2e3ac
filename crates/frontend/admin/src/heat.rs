//! Turns the samples of a keyspace into a ranking and a heat map.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use api::monitor::samples::SLOT_S;
use bytes::Bytes;
use proto::quorate::peer::Sample;
use proto::quorate::v1::{HeatRow, Rate};

const ROWS_MAX: usize = 24;
const COLUMNS_MAX: u64 = 60;

/// The time from which samples count for a ranking: the beginning of the previous slot.
pub(crate) fn recent_s(now: Duration) -> u64 {
    (now.as_secs() / SLOT_S).saturating_sub(1) * SLOT_S
}

/// The `top` keys with the most recent calls.
pub(crate) fn rank(samples: &[Sample], now: Duration, top: usize) -> Vec<Rate> {
    let mut sums = BTreeMap::<_, (u64, u64)>::new();
    let mut first_s = now.as_secs();
    for sample in samples.iter().filter(|one| one.time_s >= recent_s(now)) {
        let (count, calls) = sums.entry(&sample.key).or_default();
        *count += 1;
        *calls += u64::from(sample.weight);
        first_s = first_s.min(sample.time_s);
    }
    // Drop keys with only one or two samples, unless there are few keys. Among many rare keys, some are sampled by chance.
    let are_few = sums.len() <= top;
    sums.retain(|_, (count, _)| *count > 2 || are_few);
    let seconds = (now - Duration::from_secs(first_s)).as_secs_f64().max(1.0);
    let rate = |(name, (_, calls)): (&Bytes, _)| Rate {
        name: name.clone(),
        calls_per_s: calls as f64 / seconds,
    };
    let mut rates: Vec<_> = sums.into_iter().map(rate).collect();
    rates.sort_by(|one, other| other.calls_per_s.total_cmp(&one.calls_per_s));
    rates.truncate(top);
    rates
}

/// The columns of a heat map. The last one is incomplete.
#[derive(Clone, Copy)]
pub(crate) struct Columns {
    pub(crate) start_s: u64,
    pub(crate) step_s: u64,
    now: Duration,
}

impl Columns {
    pub(crate) fn new(now: Duration, window_s: u64) -> Self {
        let step_s = window_s.div_ceil(COLUMNS_MAX).max(1).next_multiple_of(SLOT_S);
        let start_s = now.as_secs().saturating_sub(window_s.max(SLOT_S)) / step_s * step_s;
        Self { start_s, step_s, now }
    }

    fn of(self, time_s: u64) -> usize {
        let offset_s = time_s.clamp(self.start_s, self.now.as_secs()) - self.start_s;
        usize::try_from(offset_s / self.step_s).unwrap_or(0)
    }

    pub(crate) fn fill(self, samples: &[Sample]) -> Vec<HeatRow> {
        let keys = Vec::from_iter(samples.iter().map(|one| &one.key).collect::<BTreeSet<_>>());
        let last = self.of(u64::MAX);
        let step = self.step_s as f64;
        let row = |start| HeatRow { start, calls_per_s: vec![0.0; last + 1] };
        let mut rows: Vec<_> = row_starts(&keys).into_iter().map(row).collect();
        for Sample { time_s, key, weight, .. } in samples {
            let row = rows.partition_point(|row| row.start <= key) - 1;
            let column = self.of(*time_s);
            let seconds =
                if column == last { (self.now.as_secs_f64() % step).max(1.0) } else { step };
            rows[row].calls_per_s[column] += f64::from(*weight) / seconds;
        }
        rows
    }
}

/// Returns the first key of each row of the heat map. It bisects the sorted keys where neighbours have the shortest common prefix, so that
/// rows follow the structure of the keys. Dividing the samples evenly would give all rows the same colour.
fn row_starts(keys: &[&Bytes]) -> BTreeSet<Bytes> {
    let mut starts = BTreeSet::from_iter(keys.first().copied().cloned());
    let mut spans = VecDeque::from([keys]);
    while starts.len() < ROWS_MAX
        && let Some(span) = spans.pop_front()
    {
        let shared =
            |at: usize| span[at - 1].iter().zip(span[at]).take_while(|(a, b)| a == b).count();
        let least = (1..span.len()).map(shared).min();
        let Some(least) = least else { continue };
        let cuts: Vec<_> = (1..span.len()).filter(|&at| shared(at) == least).collect();
        let (before, after) = span.split_at(cuts[cuts.len() / 2]);
        starts.insert(after[0].clone());
        spans.extend([before, after]);
    }
    starts
}

#[cfg(test)]
mod tests {
    use super::*;
    use api::monitor::samples::sample;

    const NOW: Duration = Duration::from_secs(310);

    fn samples() -> Vec<Sample> {
        let spread = (0..1000).map(|n| sample(300, format!("/a/{n}").as_bytes(), 5));
        let hot = [20, 300, 305, u64::MAX].map(|time_s| sample(time_s, b"/b/hot", 30));
        spread.chain(hot).collect()
    }

    #[test]
    fn a_ranking_ignores_old_samples_and_chance() {
        let rate = |name: &'static str, calls_per_s| Rate { name: name.into(), calls_per_s };
        assert_eq!(rank(&samples(), NOW, 5), [rate("/b/hot", 9.0)]);
    }

    #[test]
    fn a_small_prefix_has_its_own_row() {
        let rows = Columns::new(NOW, 300).fill(&samples());
        let HeatRow { start, calls_per_s } = &rows[ROWS_MAX - 1];
        assert_eq!((&start[..], calls_per_s[1], calls_per_s[20]), (&b"/b/hot"[..], 2.0, 9.0));
        assert!(Columns::new(NOW, u32::MAX.into()).fill(&[]).is_empty());
    }
}
