//! The rate and the latency of calls over time.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::Duration;

use proto::quorate::v1::Point;

use super::cause::Cause;
use super::keyspaces;

/// The time between two points of a node.
pub(crate) const STEP_S: u64 = 2;
/// About the number of points in a chart.
const CHART_POINTS: u64 = 150;
/// The number of buckets of the latency histogram: four for each power of two, up to 2^32 microseconds.
const BUCKETS: usize = 128;

/// A histogram of the calls since the last point.
pub(crate) struct CallTimes {
    buckets: [AtomicU32; BUCKETS],
    failures: AtomicU32,
    refusals: AtomicU32,
}

impl Default for CallTimes {
    fn default() -> Self {
        Self { buckets: std::array::from_fn(|_| 0.into()), failures: 0.into(), refusals: 0.into() }
    }
}

impl CallTimes {
    pub(crate) fn count(&self, took: Duration, cause: Option<Cause>) {
        let us = u32::try_from(took.as_micros()).unwrap_or(u32::MAX).max(4);
        let shift = us.ilog2() - 2;
        self.buckets[(4 * shift + (us >> shift) % 4) as usize].fetch_add(1, Relaxed);
        if cause.is_some_and(Cause::is_of_server) {
            self.failures.fetch_add(1, Relaxed);
        } else if cause.is_some_and(Cause::is_refusal) {
            self.refusals.fetch_add(1, Relaxed);
        }
    }

    pub(super) fn take_point(&self, time_s: u64, elapsed: Duration, disk_used_bytes: u64) -> Point {
        let mut calls = 0.0;
        let sums = self.buckets.each_ref().map(|bucket| {
            calls += f64::from(bucket.swap(0, Relaxed));
            calls
        });
        let quantile = |share: f64| {
            let bucket = sums.iter().position(|&sum| sum > 0.0 && sum >= share * calls);
            bucket.map_or(0.0, |at| ((5 + at as u64 % 4) << (at / 4)) as f64)
        };
        let seconds = elapsed.as_secs_f64().max(0.1);
        Point {
            time_s,
            calls_per_s: calls / seconds,
            failures_per_s: f64::from(self.failures.swap(0, Relaxed)) / seconds,
            refusals_per_s: f64::from(self.refusals.swap(0, Relaxed)) / seconds,
            p50_us: quantile(0.5),
            p99_us: quantile(0.99),
            disk_used_bytes,
        }
    }
}

/// The last points of one node, with increasing times.
#[derive(Clone)]
pub struct History {
    points: VecDeque<Point>,
    points_max: u64,
}

impl History {
    /// An empty history that keeps its points for this time.
    pub fn new(retention: Duration) -> Self {
        Self { points: VecDeque::new(), points_max: retention.as_secs() / STEP_S }
    }

    /// Appends points. If the clock has gone back, a new point replaces all points with the same or a later time.
    pub fn extend(&mut self, points: impl IntoIterator<Item = Point>) {
        for point in points {
            self.points.truncate(self.points.partition_point(|old| old.time_s < point.time_s));
            self.points.push_back(point);
            if self.points.len() as u64 > self.points_max {
                self.points.pop_front();
            }
        }
    }

    /// The points after a time, in seconds since 1970.
    pub fn after(&self, time_s: u64) -> impl Iterator<Item = Point> {
        self.points.range(self.points.partition_point(|one| one.time_s <= time_s)..).copied()
    }

    /// The time of the newest point, or 0.
    pub fn last_s(&self) -> u64 {
        self.points.back().map_or(0, |last| last.time_s)
    }
}

/// The time between the points of a chart of this length.
pub fn chart_step_s(window_s: u64) -> u64 {
    window_s.div_ceil(CHART_POINTS).max(1).next_multiple_of(STEP_S)
}

/// Combines the histories of several nodes in the `window_s` up to `end_s`.
pub fn chart(nodes: &[&History], end_s: u64, window_s: u64) -> Vec<Point> {
    let step_s = chart_step_s(window_s);
    let mut all = BTreeMap::<u64, Point>::new();
    let time_of = |point: &Point| point.time_s.next_multiple_of(step_s).min(end_s);
    for node in nodes {
        let points = node.after(end_s.saturating_sub(window_s));
        let points: Vec<_> = points.take_while(|one| one.time_s <= end_s).collect();
        for together in points.chunk_by(|one, other| time_of(one) == time_of(other)) {
            let sum = all.entry(time_of(&together[0])).or_default();
            let count = together.len() as f64;
            for point in together {
                add(sum, point, count);
            }
        }
    }
    let complete = |(time_s, sum): (u64, Point)| {
        let disk = |History { points, .. }: &&History| {
            let known = points.partition_point(|one| one.time_s <= time_s);
            known.checked_sub(1).map_or(0, |last| points[last].disk_used_bytes)
        };
        let disk_used_bytes = nodes.iter().map(disk).fold(0, u64::saturating_add);
        Point {
            time_s,
            disk_used_bytes,
            p50_us: sum.p50_us / sum.calls_per_s.max(f64::EPSILON),
            ..sum
        }
    };
    all.into_iter().map(complete).collect()
}

/// Adds one of the `count` points that a node has in the interval of `sum`. The median remains multiplied by the calls.
fn add(sum: &mut Point, point: &Point, count: f64) {
    sum.calls_per_s += point.calls_per_s / count;
    sum.failures_per_s += point.failures_per_s / count;
    sum.refusals_per_s += point.refusals_per_s / count;
    sum.p50_us += point.p50_us * point.calls_per_s / count;
    sum.p99_us = sum.p99_us.max(point.p99_us);
}

/// The time between the points of a keyspace's chart of this length.
pub fn keyspace_chart_step_s(window_s: u64) -> u64 {
    chart_step_s(window_s).next_multiple_of(keyspaces::STEP_S)
}

/// Combines the points that all nodes have for a keyspace. The chart has each complete interval in the `window_s` up to `end_s`, also those
/// without calls.
pub fn keyspace_chart(points: &[Point], end_s: u64, window_s: u64) -> Vec<Point> {
    let step_s = keyspace_chart_step_s(window_s);
    let mut all = BTreeMap::new();
    for number in end_s.saturating_sub(window_s) / step_s + 1..=end_s / step_s {
        all.insert(number, Point { time_s: number * step_s, ..Point::default() });
    }
    for point in points {
        if let Some(sum) = all.get_mut(&point.time_s.div_ceil(step_s)) {
            add(sum, point, (step_s / keyspaces::STEP_S) as f64);
        }
    }
    let complete =
        |sum: Point| Point { p50_us: sum.p50_us / sum.calls_per_s.max(f64::EPSILON), ..sum };
    all.into_values().map(complete).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn history(times: std::ops::Range<u64>, calls_per_s: f64, p50_us: f64) -> History {
        let point = Point { calls_per_s, p50_us, disk_used_bytes: 7, ..Point::default() };
        let mut history = History::new(Duration::from_secs(3600));
        history.extend(times.step_by(2).map(|time_s| Point { time_s, ..point }));
        history
    }

    #[test]
    fn quantiles_are_at_most_a_quarter_too_high() {
        let times = CallTimes::default();
        (1..=1000).for_each(|ms| {
            times.count(Duration::from_millis(ms), (ms > 990).then_some(Cause::Timeout))
        });
        [Duration::ZERO, Duration::MAX]
            .into_iter()
            .for_each(|took| times.count(took, Some(Cause::Invalid)));
        let point = times.take_point(0, Duration::from_secs(2), 0);
        assert_eq!((point.calls_per_s, point.failures_per_s), (501.0, 5.0));
        assert!((500e3..625e3).contains(&point.p50_us) && (990e3..1240e3).contains(&point.p99_us));
        assert_eq!(times.take_point(0, Duration::ZERO, 0), Point::default());
    }

    #[test]
    fn the_chart_of_a_keyspace_adds_nodes_and_counts_idle_steps() {
        let point = |time_s| Point { time_s, calls_per_s: 6.0, p50_us: 8.0, ..Point::default() };
        let chart = keyspace_chart(&[7180, 7200, 7200, 7210, u64::MAX].map(point), 7215, 3600);
        assert_eq!((chart.len(), chart[118].calls_per_s), (120, 0.0));
        assert_eq!(chart[119], point(7200));
    }

    #[test]
    fn a_history_is_bounded_and_follows_its_clock() {
        let mut history = history(0..10_000, 1.0, 1.0);
        assert_eq!(history.after(0).count(), 1800);
        history.extend([Point { time_s: 9000, ..Point::default() }]);
        assert_eq!((history.last_s(), history.after(8997).count()), (9000, 2));
    }

    #[test]
    fn a_node_that_has_stopped_keeps_its_past_and_its_disk() {
        let nodes = [history(0..4000, 36.0, 100.0), history(0..2000, 12.0, 500.0)];
        let points = chart(&nodes.each_ref(), 3984, 3600);
        let figures = |one: Point| (one.calls_per_s, one.p50_us, one.disk_used_bytes);
        assert_eq!(points.len(), 150);
        assert_eq!([points[9], points[149]].map(figures), [(48.0, 200.0, 14), (36.0, 100.0, 14)]);
    }
}
