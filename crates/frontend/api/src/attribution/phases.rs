//! Measures how long a call spends in each phase.
//!
//! A handler sets the [`Phase`] before it waits. The clock is only read when the call wakes up again, so a call that never waits costs
//! nothing. The work between two waits is added to the phase of the second wait.

use std::cell::{Cell, RefCell};
use std::cmp::Reverse;
use std::ops::Range;
use std::time::{Duration, Instant};

use proto::quorate::v1 as pb;

/// What a call waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    /// The client is still sending its request.
    Request,
    /// The node has no memory for the request or the response.
    Memory,
    RateLimit,
    /// The leader evaluates the write, and a quorum stores it.
    Commit,
    /// The leader confirms that it leads, and this replica catches up.
    ReadIndex,
    /// This node reads keys, or waits for a thread that does.
    Read,
    /// Other nodes read data ranges.
    OtherRanges,
    /// This node has forwarded the call.
    OtherNode,
    /// The call pauses, because the leader has changed.
    Election,
    Other,
}

/// In the order of the variants.
const NAMES: [&str; Phase::Other as usize + 1] = [
    "request",
    "memory",
    "rate limit",
    "commit",
    "read index",
    "read",
    "other ranges",
    "other node",
    "election",
    "other",
];

/// The maximum number of phases in a trace. Only a call with many retries has more, and its trace lacks the later ones.
const ORDERED_PHASES_MAX: usize = 16;

/// The phases of a call in their order, each with its beginning and its end in microseconds.
#[derive(Default)]
struct Order(RefCell<Vec<(Phase, Range<u32>)>>);

impl Order {
    #[cold]
    fn add(&self, phase: Phase, time_us: Range<u32>) {
        let mut all = self.0.borrow_mut();
        if let Some((last, last_us)) = all.last_mut()
            && *last == phase
            && last_us.end == time_us.start
        {
            last_us.end = time_us.end;
        } else if phase != Phase::Other && !time_us.is_empty() && all.len() < ORDERED_PHASES_MAX {
            all.push((phase, time_us));
        }
    }
}

/// The phases of one call.
pub(crate) struct Phases {
    began: Instant,
    current: Cell<Phase>,
    /// The time of each phase, up to the last [`Phases::mark`].
    took_us: [Cell<u32>; NAMES.len()],
    /// The sum of `took_us`.
    marked_us: Cell<u32>,
    /// Only a call with a span keeps this.
    order: Option<Box<Order>>,
}

impl Phases {
    pub(crate) fn new(began: Instant, keeps_order: bool) -> Self {
        Self {
            began,
            current: Cell::new(Phase::Other),
            took_us: Default::default(),
            marked_us: Cell::new(0),
            order: keeps_order.then(Box::default),
        }
    }

    pub(crate) fn enter(&self, phase: Phase) {
        self.current.set(phase);
    }

    /// The time since the call began.
    pub(crate) fn elapsed(&self, now: Instant) -> Duration {
        now.saturating_duration_since(self.began)
    }

    /// The part of `elapsed` in which the call has waited for its client to send the request.
    pub(crate) fn of_client(&self, elapsed: Duration) -> Duration {
        let time = |us: u32| Duration::from_micros(us.into());
        let marked = time(self.took_us[Phase::Request as usize].get());
        match self.current.get() {
            Phase::Request => marked + elapsed.saturating_sub(time(self.marked_us.get())),
            _ => marked,
        }
    }

    /// Adds the time since the last mark to the current phase. Times saturate at 71 minutes (`u32::MAX` microseconds).
    pub(crate) fn mark(&self, now: Instant) {
        let elapsed_us = u32::try_from(self.elapsed(now).as_micros()).unwrap_or(u32::MAX);
        let new_us = elapsed_us.saturating_sub(self.marked_us.get());
        self.marked_us.set(self.marked_us.get() + new_us);
        let took_us = &self.took_us[self.current.get() as usize];
        took_us.set(took_us.get() + new_us);
        if let Some(order) = &self.order {
            order.add(self.current.get(), self.marked_us.get() - new_us..self.marked_us.get());
        }
    }

    /// The name and the time of each phase but `other`, since the beginning of the call. Empty unless the call keeps their order.
    pub(crate) fn in_order(&self) -> Vec<(&'static str, Range<Duration>)> {
        let Some(order) = &self.order else { return Vec::new() };
        let time = |us: u32| Duration::from_micros(us.into());
        let all = order.0.borrow();
        all.iter()
            .map(|(phase, us)| (NAMES[*phase as usize], time(us.start)..time(us.end)))
            .collect()
    }

    /// The phases with at least a hundredth of the time, the longest first.
    pub(crate) fn describe(&self) -> Vec<pb::CallPhase> {
        let mut phases = Vec::new();
        for (name, took_us) in NAMES.iter().zip(&self.took_us) {
            if took_us.get() > self.marked_us.get() / 100 {
                phases.push(pb::CallPhase { name: (*name).into(), took_us: took_us.get().into() });
            }
        }
        phases.sort_by_key(|phase| Reverse(phase.took_us));
        phases
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_wait_counts_for_the_phase_in_which_it_began() {
        let began = Instant::now();
        let phases = Phases::new(began, false);
        for (phase, woke_ms) in [
            (Phase::Request, 1),
            (Phase::Commit, 201),
            (Phase::Election, 501),
            (Phase::Commit, 901),
        ] {
            phases.enter(phase);
            phases.mark(began + Duration::from_millis(woke_ms));
        }
        let found: Vec<_> =
            phases.describe().into_iter().map(|one| (one.name, one.took_us)).collect();
        assert_eq!(found, [("commit".into(), 600_000), ("election".into(), 300_000)]);
    }

    #[test]
    fn a_traced_call_keeps_its_first_phases_in_order() {
        let began = Instant::now();
        let phases = Phases::new(began, true);
        let ms = Duration::from_millis;
        let first = [Phase::Commit, Phase::Commit, Phase::Other, Phase::Commit];
        let retries = [Phase::Election, Phase::Commit].repeat(100);
        for (phase, woke_ms) in first.into_iter().chain(retries).zip(1..) {
            phases.enter(phase);
            phases.mark(began + ms(woke_ms));
        }
        let found = phases.in_order();
        let expected =
            [("commit", ms(0)..ms(2)), ("commit", ms(3)..ms(4)), ("election", ms(4)..ms(5))];
        assert_eq!((&found[..3], found.len()), (&expected[..], ORDERED_PHASES_MAX));
    }
}
