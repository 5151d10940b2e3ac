//! Asks for the splits of the ranges that [saturate](super::saturation) their shard, and explains why there is none.
//!
//! The number of pieces into which a range splits is its share of the keyspace's writes, times the number of nodes. So the only range of a
//! keyspace gets one piece for each node, and no piece splits again unless the load shifts or more nodes join. More pieces would only make
//! the batches smaller. The catalog makes the final decision, because only its leader knows the load of the other nodes.

use std::time::Duration;

use bytes::Bytes;
use catalog::{Placed, SplitMergeReason, SplitMergeRequest};
use mvcc::engine::Engine;

use super::sample::{Undivided, WriteSample};
use crate::shards::Notice;
use crate::{Fatal, Problem, ProblemKind, Shard};

/// Why a range that saturates its shard asks for no split.
#[derive(Clone, Copy, Debug)]
pub(super) enum Obstacle {
    /// Its boundaries do not change by themselves.
    Manual,
    /// Any replica serves reads, so they gain nothing from a split.
    Reads,
    /// The keyspace needs this number of nodes.
    FewNodes(usize),
    /// The range has no more writes than each node should lead.
    Spread,
    Keys(Undivided),
    /// The saturation may end soon.
    Burst,
}

impl<E: Engine> Shard<E> {
    /// Whether the driver should notice at once when the process stops. That costs wake-ups, and matters only while writes queue up.
    #[must_use]
    pub fn watches_for_stops(&self) -> bool {
        self.shared.split_merge.saturation.has_queue()
    }

    /// See [`Input::Busy`](crate::Input::Busy).
    pub(crate) fn observe_busy(&mut self, percent: u32) {
        let ranges =
            self.groups.iter_mut().map(|(_, group)| std::mem::take(&mut group.writes_ahead));
        self.shared.split_merge.saturation.observe(percent, ranges);
    }

    /// Ends an interval of the load measurement, before the counts of requests are reset.
    ///
    /// A range is *hot* if its shard may be saturated, and a quarter of the node's requests are its own. Otherwise moves suffice.
    pub(crate) fn split_hot_ranges(&mut self, now: Duration) -> Result<(), Fatal> {
        let split_merge = &mut self.shared.split_merge;
        split_merge.requests =
            self.groups.values().filter(|group| group.serving).map(|group| group.requests).sum();
        let all = split_merge.requests + self.shared.others.requests;
        let mut hot = Vec::new();
        for (range, group) in self.groups.iter_mut() {
            let has_keys = group.serving && !group.is_sequencer() && range != catalog::SYSTEM_RANGE;
            if split_merge.saturation.is_suspected() && has_keys && 4 * group.requests > all {
                hot.push((group.requests, range));
            } else {
                group.split_policy.stop_sampling();
            }
        }
        // The hottest range comes last, so the problem explains that one.
        hot.sort_unstable();
        split_merge.hottest = None;
        for (_, range) in hot {
            let Some(placed) = self.placed(range)? else { continue };
            let found = self.find_boundaries(&placed);
            self.shared.split_merge.hottest = Some((range, found.as_ref().err().copied()));
            let Ok(mut further_keys) = found else { continue };
            let request = SplitMergeRequest {
                keyspace: placed.keyspace.id().0,
                key: further_keys.remove(0),
                further_keys,
                reason: SplitMergeReason::Load.into(),
                span_version: self.groups[range].machine.view().span_version(),
                ..SplitMergeRequest::default()
            };
            self.notify(now, Notice::Ask(Box::new(request.into())));
        }
        Ok(())
    }

    /// Begins the next sample of a hot range, and returns the boundaries at which it should split.
    fn find_boundaries(&mut self, placed: &Placed) -> Result<Vec<Bytes>, Obstacle> {
        let range = placed.range.id();
        let first = self.groups[range].first_view(&self.shared.writes);
        let revision = first.map_or(0, |first| first.revision().0);
        let group = self.groups.get_mut(range).expect("a hot range is awake");
        if group.split_policy.range_bytes.is_none() {
            return Err(Obstacle::Manual);
        }
        let samples = group.split_policy.next_sample(revision);
        let nodes = &self.shared.node.nodes.all;
        let usable = nodes.iter().filter(|node| placed.rules().can_use(node)).count();
        let needed = placed.keyspace.nodes_to_spread(placed.rules());
        let Some((earlier, last)) = samples else { return Err(Obstacle::Burst) };
        if 4 * last.count < group.requests {
            return Err(Obstacle::Reads);
        }
        // More nodes are no remedy for keys that no boundary divides, so the keys are judged first.
        let pieces = pieces_for(last, revision, usable.max(needed));
        if pieces < 2 {
            return Err(Obstacle::Spread);
        }
        let boundaries = earlier.boundaries(last, pieces).map_err(Obstacle::Keys)?;
        if usable < needed {
            return Err(Obstacle::FewNodes(needed));
        }
        // The first split cannot be undone.
        let saturation = &self.shared.split_merge.saturation;
        if !saturation.is_saturated() || (placed.keyspace.awaits_demand() && !saturation.lasts()) {
            return Err(Obstacle::Burst);
        }
        Ok(boundaries)
    }

    /// The problem of a shard whose saturation lasts.
    pub(crate) fn saturation_problem(&self) -> Result<Option<Problem>, Fatal> {
        let split_merge = &self.shared.split_merge;
        if !split_merge.saturation.lasts() {
            return Ok(None);
        }
        let Some(own) = self.shared.node.nodes.get(self.shared.config.node) else {
            return Ok(None);
        };
        let node = own.label();
        let shard = self.shared.shard.0;
        let problem = |cause: String, remedy: &str| {
            let text =
                format!("core thread {shard} of node {node} is saturated, so writes wait. {cause}");
            Problem::new(ProblemKind::Saturated, &format!("{node}/{shard}"), text, remedy)
        };
        if let Some((range, obstacle)) = split_merge.hottest
            && let Some(placed) = self.placed(range)?
        {
            let name = &placed.keyspace.name;
            // A range that pauses for a split evaluates few writes, so its sample would mislead.
            let is_splitting = placed.keyspace.splits_and_merges.reserved().is_some();
            let (outlook, remedy) = explain(if is_splitting { None } else { obstacle }, name);
            let cause = format!("Its busiest range is in keyspace {name}, and {outlook}");
            return Ok(Some(problem(cause, &remedy).of([name])));
        }
        let cause = "No range has a quarter of the node's requests, so none splits".to_owned();
        Ok(Some(problem(cause, "if this lasts, add nodes or cores: ranges move by themselves")))
    }
}

/// The share of the `nodes` that belongs to a range with this sample, if its keyspace has reached `revision` since the sample began. A
/// piece needs three quarters of a node's share, so that the ranges of an even layout do not split by chance.
fn pieces_for(sample: &WriteSample, revision: i64, nodes: usize) -> usize {
    let all = revision.abs_diff(sample.revision).max(sample.count).max(1);
    let quarters = 4 * nodes as u64 * sample.count / all;
    usize::try_from((quarters + 1) / 4).unwrap_or(nodes)
}

/// The end of a sentence about the hottest range, and the remedy.
fn explain(obstacle: Option<Obstacle>, keyspace: &str) -> (String, String) {
    let limit = format!("set a limit with `quorate keyspace update {keyspace} --rate-limit N`");
    let (cause, remedy) = match obstacle {
        None => {
            let outlook = "asks for a split".to_owned();
            let remedy = "if `quorate events` shows no split, add nodes: the others have load of their own, or placement is paused";
            return (outlook, remedy.to_owned());
        }
        Some(Obstacle::Burst | Obstacle::Keys(Undivided::FewWrites)) => (
            "its load has not been measured for long enough".to_owned(),
            "wait a minute".to_owned(),
        ),
        Some(Obstacle::Manual) => (
            "the keyspace has --split never, or is replicated on all members".to_owned(),
            "add cores, or let the keyspace split: see docs/guides/ranges.md".to_owned(),
        ),
        Some(Obstacle::Reads) => (
            "most of its requests are reads".to_owned(),
            "use serializable reads, or allow some staleness".to_owned(),
        ),
        Some(Obstacle::FewNodes(needed)) => (
            format!("a gain needs {needed} nodes"),
            "add nodes: the keyspace then splits and spreads by itself. If other core threads are idle, use `quorate range split`".to_owned(),
        ),
        Some(Obstacle::Spread) => (
            "the keyspace has enough ranges for its nodes".to_owned(),
            "if this lasts after the moves have ended, add nodes or cores".to_owned(),
        ),
        Some(Obstacle::Keys(Undivided::Concentrated)) => (
            "most writes go to one key, or to keys that only grow".to_owned(),
            format!("find the keys with `quorate top`. Spread them, add cores, or {limit}"),
        ),
        Some(Obstacle::Keys(Undivided::Crossing)) => (
            "many transactions would cross each boundary".to_owned(),
            format!("give keys that change together a common prefix, add cores, or {limit}"),
        ),
    };
    (format!("does not split, because {cause}"), remedy)
}
