//! Reduces a counterexample to a small run that still breaks the same rule.
//!
//! 1. Remove acts, as in delta debugging (Zeller and Hildebrandt, 2002): first halves of the script, then quarters,
//!    down to single acts.
//! 2. Remove the faults of the network, one kind after the other.
//! 3. Reduce the number of processes.
//! 4. Shorten the time between acts.
//! 5. Try other seeds with the same script, because many events in a run are random.
//!
//! If the result is still long, the search continues with other seeds, and the shortest result wins.
//!
//! # Rules that are checked at the end
//!
//! A liveness rule also breaks if the run simply ends too early, and such a run shows nothing. So the time without
//! faults at the end of a run is only shortened as long as the correct protocol keeps the rule in the same script, with
//! the seed of the run and with [`WITNESSES`] other seeds.

use crate::check::Found;
use crate::facade::{ASSERTION, Detail, Outcome, Run, RunError, Subject};
use crate::protocol::{Broken, BrokenAt, Setup};
use crate::script::{Act, Action, Network, Script, When};

/// The number of other seeds to try for a reduced script.
const SEEDS: u64 = 32;
/// The number of additional seeds with which the correct protocol must keep the rules of a shortened script.
pub const WITNESSES: u64 = 8;
/// If the story of a reduced run has more events than this, not counting the idle ones...
pub const READABLE_EVENTS: usize = 150;
/// ...this many more seeds are searched for a shorter counterexample.
const ELSEWHERE: u64 = 400;
/// The minimum duration of the time without faults at the end of a run.
const CALM_US_MIN: u64 = 1_000;
/// Gaps between two acts that are shorter than this are not reduced any more.
const GAP_US_MIN: u64 = 1_000;

/// Removes everything from a run that is not necessary to break its rule. Executes at most `runs_max` runs.
///
/// # Errors
/// If the run is invalid.
pub fn shrink(subject: &dyn Subject, found: &Found, runs_max: u64) -> Result<Found, RunError> {
    subject.setup(&found.run.setup)?;
    let mut shrinking = Shrinking { subject, best: found.clone(), left: runs_max };
    shrinking.all();
    let mut best = shrinking.best;
    let mut is_long = story_events(subject, &best)? > READABLE_EVENTS;
    let seeds = (1..=ELSEWHERE).map_while(|nth| found.run.setup.seed.checked_add(nth));
    for seed in seeds {
        if !is_long || shrinking.left == 0 {
            break;
        }
        shrinking.left -= 1;
        let run = subject.generate(&Setup { seed, ..found.run.setup.clone() })?;
        let outcome = subject.run(&run, Detail::Outcome)?;
        let same = |broken: &Broken| broken.rule == found.broken.rule;
        let Some(broken) = outcome.broken.filter(same) else { continue };
        let other = Found { run, broken, events: outcome.events, beyond: found.beyond.clone() };
        shrinking = Shrinking { subject, best: other, left: shrinking.left };
        shrinking.all();
        if found_size(&shrinking.best) < found_size(&best) {
            best = shrinking.best.clone();
            is_long = story_events(subject, &best)? > READABLE_EVENTS;
        }
    }
    Ok(best)
}

/// The number of events in the story of a run.
fn story_events(subject: &dyn Subject, found: &Found) -> Result<usize, RunError> {
    let trace = subject.run(&found.run, Detail::Trace)?.trace;
    Ok(trace.map_or(0, |trace| trace.events.iter().filter(|event| !event.idle).count()))
}

/// The size of a counterexample. An act counts more than an event, because it is harder to understand.
fn found_size(found: &Found) -> usize {
    let network = &found.run.script.network;
    let rates = [network.slow_per_mille, network.drop_per_mille, network.duplicate_per_mille];
    let bad = rates.iter().filter(|&&rate| rate > 0).count();
    let events = usize::try_from(found.events).unwrap_or(usize::MAX / 2);
    found.run.script.acts.len() * 40 + bad * 40 + found.run.setup.n * 20 + events
}

/// The time of the first act.
fn first_us(found: &Found) -> u64 {
    found.run.script.acts.iter().filter_map(act_us).min().unwrap_or(0)
}

fn act_us(act: &Act) -> Option<u64> {
    match act.when {
        When::Us(us) => Some(us),
        When::Event(_) => None,
    }
}

/// The next act at `from` or later that is not the first one: its time, and the time since the act before it.
fn next_gap(acts: &[Act], from: u64) -> Option<(u64, u64)> {
    let times = || acts.iter().filter_map(act_us);
    let first = times().min()?;
    let at = times().filter(|&us| us > first && us >= from).min()?;
    let before = times().filter(|&us| us < at).max()?;
    Some((at, at - before))
}

/// Whether the violation was found at the end of the run, and not after an event.
fn judged_at_end(outcome: &Outcome, rule: &str) -> bool {
    let first = outcome.all_broken.iter().find(|first| first.broken.rule == rule);
    rule != ASSERTION && first.is_some_and(|first| first.event == outcome.events)
}

/// Whether the script has no faults after the time that it declares to be calm.
fn is_calm(script: &Script) -> bool {
    let Some(from_us) = script.calm_from_us else { return false };
    let by_time = script.acts.iter().all(|act| act_us(act).is_some_and(|us| us <= from_us));
    let changes = script.acts.iter().filter_map(|act| match &act.what {
        Action::Network(network) => Some((act_us(act), network)),
        _ => None,
    });
    let last = changes.max_by_key(|&(us, _)| us).map_or(&script.network, |(_, network)| network);
    let rates = [last.slow_per_mille, last.drop_per_mille, last.duplicate_per_mille];
    by_time && rates == [0; 3]
}

struct Shrinking<'a> {
    subject: &'a dyn Subject,
    best: Found,
    left: u64,
}

impl Shrinking<'_> {
    /// Runs a changed run. Keeps the change if the same rule breaks and the run is smaller than the best one.
    fn try_with(&mut self, change: impl FnOnce(&mut Found)) -> bool {
        if self.left == 0 {
            return false;
        }
        self.left -= 1;
        let mut found = self.best.clone();
        change(&mut found);
        // An invalid run is not a smaller run.
        let Ok(outcome) = self.subject.run(&found.run, Detail::Outcome) else { return false };
        found.events = outcome.events;
        let same = |broken: &Broken| broken.rule == self.best.broken.rule;
        let Some(broken) = outcome.broken.clone().filter(same) else { return false };
        // If a safety rule breaks on the way to a liveness violation, the run is a counterexample to the safety rule.
        let about = self.subject.about();
        let worse = |first: &BrokenAt| about.is_safety(&first.broken.rule);
        if about.is_eventual(&broken.rule) && outcome.all_broken.iter().any(worse) {
            return false;
        }
        found.broken = broken;
        let smaller =
            (found_size(&found), first_us(&found)) < (found_size(&self.best), first_us(&self.best));
        if !smaller {
            return false;
        }
        if judged_at_end(&outcome, &found.broken.rule) && !self.is_long_enough(&found.run) {
            return false;
        }
        self.best = found;
        true
    }

    /// For a rule that is checked at the end, whether the run gives the protocol enough time: the correct protocol
    /// keeps all rules.
    fn is_long_enough(&mut self, run: &Run) -> bool {
        let mut whole = run.clone();
        if std::mem::take(&mut whole.setup.variants).is_empty() {
            return true;
        }
        let seeds = [run.setup.seed].into_iter().chain(0..WITNESSES);
        is_calm(&run.script)
            && seeds.into_iter().all(|seed| {
                self.left = self.left.saturating_sub(1);
                whole.setup.seed = seed;
                let outcome = self.subject.run(&whole, Detail::Outcome);
                outcome.is_ok_and(|outcome| {
                    outcome.broken.is_none() && outcome.events < whole.script.end.events
                })
            })
    }

    /// Lets the time without faults begin with the last act, and shortens it by bisection.
    fn calm(&mut self) {
        let best = &self.best;
        if best.run.script.calm_from_us.is_none() || best.run.setup.variants.is_empty() {
            return;
        }
        let last_us = best.run.script.acts.iter().filter_map(act_us).max().unwrap_or(0);
        let to_us = |calm_us: u64| {
            move |found: &mut Found| {
                found.run.script.calm_from_us = Some(last_us);
                found.run.script.end.at_us = last_us + calm_us;
            }
        };
        let end_us = best.run.script.end.at_us;
        let mut calm_us = end_us.saturating_sub(last_us);
        let mut step_us = calm_us / 2;
        while step_us > CALM_US_MIN {
            if self.try_with(to_us(calm_us - step_us)) {
                calm_us -= step_us;
            }
            step_us = (step_us / 2).min(calm_us / 2);
        }
    }

    /// Repeats all steps until the run does not get smaller any more.
    fn all(&mut self) {
        let mut size = usize::MAX;
        while self.left > 0 && found_size(&self.best) < size {
            size = found_size(&self.best);
            self.acts();
            self.network();
            self.calm();
            self.nodes();
            self.seeds();
            self.sooner();
            self.tighter();
            self.calm();
        }
    }

    fn acts(&mut self) {
        let mut piece = self.best.run.script.acts.len().div_ceil(2);
        while piece > 0 && self.left > 0 {
            let mut at = 0;
            let mut any = false;
            while at < self.best.run.script.acts.len() && self.left > 0 {
                let without = |found: &mut Found| {
                    let acts = &mut found.run.script.acts;
                    acts.drain(at..(at + piece).min(acts.len()));
                };
                if self.try_with(without) {
                    any = true;
                } else {
                    at += piece;
                }
            }
            // As long as single acts can be removed, all others are tried again.
            piece = if piece == 1 && any { 1 } else { piece / 2 };
        }
    }

    fn network(&mut self) {
        let calmer: [fn(&mut Network); 4] = [
            |network| network.slow_per_mille = 0,
            |network| network.duplicate_per_mille = 0,
            |network| network.drop_per_mille = 0,
            |network| network.in_order = true,
        ];
        for calm in calmer {
            self.try_with(|found| calm(&mut found.run.script.network));
        }
    }

    /// Reduces the number of processes, and removes the acts that concern the missing ones. This changes the whole run,
    /// so other seeds are tried, too.
    fn nodes(&mut self) {
        loop {
            let n = self.best.run.setup.n.saturating_sub(1);
            let own = self.best.run.setup.seed;
            let fewer = |found: &mut Found, seed| {
                found.run.setup.n = n;
                found.run.setup.seed = seed;
                found.run.script.acts.retain(|act| act.what.nodes().iter().all(|node| node.0 < n));
            };
            if ![own].into_iter().chain(0..SEEDS).any(|seed| self.try_with(|it| fewer(it, seed))) {
                return;
            }
        }
    }

    /// Lets the first act happen immediately.
    fn sooner(&mut self) {
        let first_us = first_us(&self.best);
        self.try_with(|found| {
            for act in &mut found.run.script.acts {
                if let When::Us(us) = &mut act.when {
                    *us -= first_us;
                }
            }
        });
    }

    /// Shortens the time between consecutive acts by bisection.
    fn tighter(&mut self) {
        let mut from = 0;
        while let Some((at, gap)) = next_gap(&self.best.run.script.acts, from) {
            let without = |cut: u64| {
                move |found: &mut Found| {
                    for act in &mut found.run.script.acts {
                        if let When::Us(us) = &mut act.when
                            && *us >= at
                        {
                            *us -= cut;
                        }
                    }
                }
            };
            let cuts = [gap, gap / 2, gap / 4];
            let cut = cuts.into_iter().find(|&cut| cut > 0 && self.try_with(without(cut)));
            // If a part of the gap was removed, try again with the rest, unless it is too short.
            from = match cut {
                Some(cut) if cut < gap && gap - cut > GAP_US_MIN => at - cut,
                Some(cut) => at - cut + 1,
                None => at + 1,
            };
        }
    }

    fn seeds(&mut self) {
        for seed in 0..SEEDS {
            self.try_with(|found| found.run.setup.seed = seed);
        }
    }
}

/// Continues a run differently from a given event: keeps the acts before it, and adds `acts`, none of which happens
/// before the event. The later acts of the script are removed unless `keep_rest` is true.
///
/// `done` is the number of events that stay unchanged, and `at_us` is the time of the last of them.
#[must_use]
pub fn fork(script: &Script, done: u64, at_us: u64, keep_rest: bool, acts: Vec<Act>) -> Script {
    let mut forked = script.clone();
    forked.calm_from_us = None;
    if !keep_rest {
        forked.acts.retain(|act| match act.when {
            When::Us(us) => us <= at_us,
            When::Event(events) => events < done,
        });
    }
    forked.acts.extend(acts.into_iter().map(|act| {
        let when = match act.when {
            When::Us(us) if us > at_us => act.when,
            When::Us(_) => When::Event(done),
            When::Event(events) => When::Event(events.max(done)),
        };
        Act { when, ..act }
    }));
    forked
}
