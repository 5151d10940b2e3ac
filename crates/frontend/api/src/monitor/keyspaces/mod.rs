//! The service that each keyspace gets: its calls, their errors and their durations.
//!
//! The node of the client counts a call, even if another node serves it. So the sum of all nodes has each call once, with the duration that
//! its client has seen. Only the serving node knows the rate limit, so it counts what that does.
//!
//! A connection looks up the `Counters` of its keyspace once, and its calls only increase them. A *drain* moves the counts to totals.
//! At most [`LISTED_MAX`] keyspaces are *listed*: they have totals and a history. The others share the totals of [`UNLISTED`], so a
//! node has a bounded number of series. The reasons are in `docs/design/frontends.md#metrics-of-keyspaces-and-clients`.

mod counters;
mod page;

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use catalog::{Catalog as _, KeyspaceId};
use node::{Handle, Problem, ProblemKind};
use proto::quorate::v1::Point;

pub(crate) use self::counters::Counters;
use self::counters::Totals;
use super::unix_time;
use crate::budget::lock;
use crate::pool::run_blocking;

/// The maximum number of keyspaces with their own series and history on one node.
pub const LISTED_MAX: usize = 1000;
/// The label of all other keyspaces. It is not a valid name.
pub const UNLISTED: &str = "_other";

/// The time between two points of a keyspace. Most durations here are counted in such steps, so a change of the clock does not affect them.
pub const STEP_S: u64 = 10;
/// The maximum length of the history of a keyspace.
pub const HISTORY_MAX_S: u64 = 3600;
/// After this many steps without a call, a keyspace loses its place to one that waits for it, and after that many in any case.
const YIELDS_AFTER_STEPS: u64 = 300 / STEP_S;
const EXPIRES_AFTER_STEPS: u64 = HISTORY_MAX_S / STEP_S;
/// A rate limit is a problem from the second step with refusals on, until this many steps in a row have none.
const CALM_STEPS: u64 = 3;

/// The calls of all keyspaces on one node.
pub struct KeyspaceCalls {
    /// The keyspaces that have connections, or are listed. Frontend threads take this lock, so the drain works on a copy.
    counted: Mutex<BTreeMap<KeyspaceId, Counted>>,
    records: Mutex<Records>,
}

#[derive(Clone)]
struct Counted {
    name: Arc<str>,
    counters: Arc<Counters>,
}

#[derive(Default)]
struct Records {
    /// The number of the current step.
    step: u64,
    listed: BTreeMap<KeyspaceId, Listed>,
    unlisted: Totals,
    refusals: BTreeMap<KeyspaceId, Refusals>,
    points_max: usize,
}

struct Listed {
    counted: Counted,
    totals: Totals,
    last_call_step: u64,
    /// The oldest first. A step without calls has no point.
    history: VecDeque<Point>,
}

/// The first and the last step in which the rate limit has refused calls of a keyspace, without a calm time between them.
struct Refusals {
    name: Arc<str>,
    first_step: u64,
    last_step: u64,
}

/// Whether the catalog has a keyspace. A deleted one must lose its series at once, because a new one may take its name.
type Exists<'a> = &'a dyn Fn(KeyspaceId) -> bool;

fn exists_in(catalog: &Handle) -> impl Fn(KeyspaceId) -> bool {
    let view = catalog.view();
    move |id| id != KeyspaceId::SYSTEM && !matches!(view.keyspace(id), Ok(None))
}

impl KeyspaceCalls {
    pub(super) fn new(retention: Duration) -> Self {
        let points_max = retention.as_secs().min(HISTORY_MAX_S) / STEP_S;
        let points_max = usize::try_from(points_max).unwrap_or(usize::MAX);
        Self {
            counted: Mutex::default(),
            records: Records { points_max, ..Records::default() }.into(),
        }
    }

    /// The counters of a keyspace, which must exist.
    pub(crate) fn counters(&self, id: KeyspaceId, name: &str) -> Arc<Counters> {
        let new = || Counted { name: name.into(), counters: Arc::default() };
        Arc::clone(&lock(&self.counted).entry(id).or_insert_with(new).counters)
    }

    /// The current metrics, as the beginning of a page in the format OpenMetrics. This must not run on a frontend thread.
    pub fn metrics(&self, catalog: &Handle) -> String {
        self.render(&exists_in(catalog))
    }

    /// The points of a keyspace after a time. This may wait for a drain, so it must not run on a frontend thread.
    pub fn history(&self, id: KeyspaceId, after_s: u64) -> Vec<Point> {
        let records = lock(&self.records);
        let points = records.listed.get(&id).into_iter().flat_map(|one| &one.history);
        points.filter(|point| point.time_s > after_s).copied().collect()
    }

    /// Ends a step at each multiple of [`STEP_S`], and reports the keyspaces whose rate limits refuse calls. The future never ends.
    pub(super) async fn record(self: Arc<Self>, node: Handle) {
        let mut reported = Vec::new();
        loop {
            let now = unix_time();
            let time_s = (now.as_secs() + 1).next_multiple_of(STEP_S);
            tokio::time::sleep(Duration::from_secs(time_s).saturating_sub(now)).await;
            let calls = Arc::clone(&self);
            let catalog = node.catalog();
            let step = run_blocking(move || calls.end_step(time_s, &exists_in(&catalog)));
            if let Ok(problems) = step.await
                && problems != reported
            {
                reported.clone_from(&problems);
                node.set_problems(ProblemKind::RateLimited, problems);
            }
        }
    }

    fn render(&self, exists: Exists<'_>) -> String {
        let records = self.drain(exists);
        let of_listed = |one: &Listed| (Arc::clone(&one.counted.name), one.totals.clone());
        let mut rows: Vec<_> = records.listed.values().map(of_listed).collect();
        if records.unlisted.calls + records.unlisted.rate_limited > 0 {
            rows.push((UNLISTED.into(), records.unlisted.clone()));
        }
        drop(records);
        let mut text = String::new();
        // Writing to a string cannot fail.
        let _strings_never_fail = page::write(&mut text, &rows);
        text
    }

    /// Adds a point to each history. Returns the current problems.
    fn end_step(&self, time_s: u64, exists: Exists<'_>) -> Vec<Problem> {
        let mut records = self.drain(exists);
        let Records { step, points_max, .. } = *records;
        records.step += 1;
        records.listed.retain(|_, one| step < one.last_call_step + EXPIRES_AFTER_STEPS);
        for one in records.listed.values_mut().filter(|one| one.last_call_step == step) {
            let elapsed = Duration::from_secs(STEP_S);
            let point = one.counted.counters.times.take_point(time_s, elapsed, 0);
            // The clock may have gone back.
            one.history.truncate(one.history.partition_point(|old| old.time_s < time_s));
            if one.history.len() >= points_max {
                one.history.pop_front();
            }
            one.history.push_back(point);
        }
        records.refusals.retain(|&id, one| step < one.last_step + CALM_STEPS && exists(id));
        let lasting = records.refusals.values().filter(|one| one.last_step > one.first_step);
        lasting.map(|one| problem(&one.name)).collect()
    }

    /// Moves all counts to the records, and returns these.
    fn drain(&self, exists: Exists<'_>) -> std::sync::MutexGuard<'_, Records> {
        let mut records = lock(&self.records);
        let all = lock(&self.counted).clone();
        records.listed.retain(|&id, _| exists(id));
        let step = records.step;
        let is_idle = |one: &Listed| {
            step >= one.last_call_step + YIELDS_AFTER_STEPS && one.counted.counters.is_empty()
        };
        let idle = records.listed.iter().filter(|(_, one)| is_idle(one));
        let mut idle: Vec<_> = idle.map(|(&id, _)| id).collect();
        for (id, counted) in all {
            if counted.counters.rate_refusals.swap(0, Relaxed) > 0 {
                let name = Arc::clone(&counted.name);
                let first = Refusals { name, first_step: step, last_step: step };
                records.refusals.entry(id).or_insert(first).last_step = step;
            }
            if counted.counters.is_empty() {
                continue;
            }
            if exists(id) {
                records.add(id, &counted, &mut idle);
            } else {
                counted.counters.drain(&mut Totals::default());
            }
        }
        // A connection may have made its last call since the drain.
        lock(&self.counted).retain(|_, one| {
            Arc::get_mut(&mut one.counters).is_none_or(|unused| !unused.is_empty())
        });
        records
    }
}

impl Records {
    /// Drains the counters of a keyspace, and lists it if there is a free place, or that of an `idle` keyspace.
    fn add(&mut self, id: KeyspaceId, counted: &Counted, idle: &mut Vec<KeyspaceId>) {
        if self.listed.len() >= LISTED_MAX && !self.listed.contains_key(&id) {
            let Some(loser) = idle.pop() else {
                counted.counters.drain(&mut self.unlisted);
                // Otherwise the first point of a later history would have all these calls.
                counted.counters.times.take_point(0, Duration::ZERO, 0);
                return;
            };
            self.listed.remove(&loser);
        }
        let listed = self.listed.entry(id).or_insert_with(|| Listed {
            counted: counted.clone(),
            totals: Totals::default(),
            last_call_step: 0,
            history: VecDeque::new(),
        });
        listed.last_call_step = self.step;
        counted.counters.drain(&mut listed.totals);
    }
}

/// The text is the same on all nodes, so that they report one problem together.
fn problem(name: &str) -> Problem {
    let text = format!("keyspace {name} exceeds its rate limit, which keeps refusing calls");
    let remedy = format!(
        "find the client with `quorate client list`, or raise the limit with `quorate keyspace update {name} --rate-limit N`"
    );
    Problem::new(ProblemKind::RateLimited, name, text, remedy).of([name])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::call::Call;
    use crate::monitor::cause::Cause;

    const MS: Duration = Duration::from_millis(1);
    const ALL: Exists<'static> = &|_| true;

    fn calls() -> KeyspaceCalls {
        KeyspaceCalls::new(Duration::from_secs(5 * STEP_S))
    }

    /// Makes a call on a connection that ends at once.
    fn get(all: &KeyspaceCalls, id: u64) {
        all.counters(KeyspaceId(id), &format!("k{id}")).count(Call::Range, MS, None);
    }

    fn count_of(page: &str, name: &str) -> Option<u64> {
        let start = format!("quorate_keyspace_client_calls_total{{keyspace=\"{name}\"}} ");
        page.lines().find_map(|line| line.strip_prefix(&start)?.parse().ok())
    }

    #[test]
    fn a_page_has_each_call_once() {
        let all = calls();
        let counters = all.counters(KeyspaceId(2), "a");
        counters.count(Call::Put, MS, None);
        counters.count(Call::Txn, 30 * MS, Some(Cause::NoSpace));
        all.render(ALL);
        counters.count(Call::Put, 9000 * MS, Some(Cause::Timeout));
        counters.count(Call::Watch, 9000 * MS, Some(Cause::Canceled));
        counters.count_rate_limited();
        let page = all.render(ALL).replace("quorate_keyspace_", "").replace('"', "");
        for line in [
            "client_calls_total{keyspace=a} 4",
            "call_errors_total{keyspace=a,cause=no_space} 1",
            "call_errors_total{keyspace=a,cause=canceled} 0",
            "rate_limited_calls_total{keyspace=a} 1",
            "call_duration_seconds_bucket{keyspace=a,type=write,le=0.00025} 0",
            "call_duration_seconds_bucket{keyspace=a,type=write,le=0.001} 1",
            "call_duration_seconds_bucket{keyspace=a,type=write,le=5.0} 2",
            "call_duration_seconds_bucket{keyspace=a,type=write,le=+Inf} 3",
            "call_duration_seconds_sum{keyspace=a,type=write} 9.031",
            "call_duration_seconds_count{keyspace=a,type=other} 0",
        ] {
            assert!(page.lines().any(|found| found == line), "{line}\n{page}");
        }
    }

    #[test]
    fn series_are_bounded_and_an_idle_keyspace_yields_its_place() {
        let all = calls();
        (1..=3000).for_each(|id| get(&all, id));
        let page = all.render(ALL);
        let series = page.lines().filter(|line| !line.starts_with('#')).count();
        assert_eq!(series, 46 * (LISTED_MAX + 1));
        assert_eq!((count_of(&page, "k3000"), count_of(&page, UNLISTED)), (None, Some(2000)));
        assert_eq!(lock(&all.counted).len(), LISTED_MAX);

        for step in 0..=YIELDS_AFTER_STEPS {
            get(&all, 1000);
            get(&all, 3000);
            all.end_step(step * STEP_S, ALL);
        }
        let page = all.render(ALL);
        assert_eq!(count_of(&page, "k1000"), Some(2 + YIELDS_AFTER_STEPS));
        assert_eq!(count_of(&page, "k3000"), Some(1));
        assert_eq!(count_of(&page, UNLISTED), Some(2000 + YIELDS_AFTER_STEPS));
        let history = all.history(KeyspaceId(1000), 0);
        assert!(history.len() == 5 && history.iter().all(|point| point.calls_per_s > 0.0));

        (0..=EXPIRES_AFTER_STEPS).for_each(|_| drop(all.end_step(0, ALL)));
        assert!(lock(&all.records).listed.is_empty() && lock(&all.counted).is_empty());
    }

    #[test]
    fn a_new_keyspace_does_not_share_the_series_of_a_deleted_one() {
        let all = calls();
        let old = all.counters(KeyspaceId(2), "a");
        old.count(Call::Range, MS, None);
        all.render(ALL);
        old.count(Call::Range, MS, None);
        all.counters(KeyspaceId(3), "a").count(Call::Range, MS, None);
        let page = all.render(&|id| id == KeyspaceId(3));
        assert_eq!(
            (page.matches("client_calls_total").count(), count_of(&page, "a")),
            (1, Some(1))
        );
    }

    #[test]
    fn only_lasting_refusals_are_a_problem() {
        let all = calls();
        let step = |refuses: u8| {
            if refuses == 1 {
                all.counters(KeyspaceId(2), "a").count_rate_refusal();
            }
            all.end_step(0, ALL).len()
        };
        assert_eq!([1, 0, 0, 0, 1, 0, 1, 0, 0, 0].map(step), [0, 0, 0, 0, 0, 0, 1, 1, 1, 0]);
    }
}
