//! The *census*: a cache of the last report of each node, and of the descriptors of all ranges.
//!
//! The last report of a failed node is kept. Its numbers are then shown with their age, and its problems and leaderships are ignored.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use api::monitor::history::History;
use catalog::Placed;
use node::ProblemKind;
use placement::Node;
use proto::quorate::peer::{PeerCensusRequest, PeerCensusResponse, ReplicaFigures};

/// The minimum time between two rounds of reports is `INTERVAL_MIN` plus `INTERVAL_PER_RANGE` for each range, however many clients ask.
const INTERVAL_MIN: Duration = Duration::from_millis(400);
const INTERVAL_PER_RANGE: Duration = Duration::from_micros(300);
/// A report is stale if the latest round has begun this long after the round that should have replaced it.
const STALE_AFTER: Duration = Duration::from_secs(3);
/// The descriptors are freed after this time without a round.
const UNUSED_AFTER: Duration = Duration::from_secs(60);

/// What a node has reported.
pub(crate) struct Report {
    pub(crate) received_at: Instant,
    pub(crate) content: PeerCensusResponse,
    pub(crate) history: History,
}

/// The state of a range, according to all reports.
#[derive(Clone, Copy, Default)]
pub(crate) struct RangeFigures {
    /// The id of the node that leads the range, or 0 if there is none.
    pub(crate) leader: u64,
    pub(crate) calls_per_s: u64,
    pub(crate) newest: ReplicaFigures,
    /// For a sequencer, the number of its data ranges without a leader.
    pub(crate) leaderless_ranges: u32,
}

/// The cached reports and descriptors. A clone is cheap, because it shares them.
#[derive(Clone, Default)]
pub(crate) struct Census {
    /// All ranges in the order of their names and keys, as of this revision of the catalog.
    pub(crate) ranges: Arc<Vec<Placed>>,
    pub(crate) revision: i64,
    pub(crate) reports: BTreeMap<u64, Arc<Report>>,
    asked_at: Option<Instant>,
    unanswered: BTreeSet<u64>,
    retention: Duration,
}

impl Census {
    pub(crate) fn new(retention: Duration) -> Self {
        Self { retention, ..Self::default() }
    }

    fn interval(&self) -> Duration {
        INTERVAL_MIN + INTERVAL_PER_RANGE * self.ranges.len().try_into().unwrap_or(u32::MAX)
    }

    pub(crate) fn is_due(&self, now: Instant) -> bool {
        self.asked_at.is_none_or(|at| now >= at + self.interval())
    }

    /// Begins a round of reports. Returns a request for each node that is up and has no request in flight.
    pub(crate) fn begin_round(
        &mut self,
        now: Instant,
        nodes: &[Node],
    ) -> BTreeMap<u64, PeerCensusRequest> {
        self.asked_at = Some(now);
        self.reports.retain(|&id, _| nodes.iter().any(|node| node.id == id));
        let mut requests = BTreeMap::new();
        for node in nodes.iter().filter(|node| node.is_up() && self.unanswered.insert(node.id)) {
            let after_s = self.reports.get(&node.id).map_or(0, |last| last.history.last_s());
            requests.insert(node.id, PeerCensusRequest { after_s, ranges: Vec::new() });
        }
        for Placed { range, .. } in self.ranges.iter() {
            for replica in &range.placement.replicas {
                requests.entry(replica.node).and_modify(|one| one.ranges.push(range.id().0));
            }
        }
        requests
    }

    /// Records the end of the request to a node. `report` is `None` if the request has failed.
    pub(crate) fn answered(&mut self, now: Instant, node: u64, report: Option<PeerCensusResponse>) {
        self.unanswered.remove(&node);
        let Some(mut content) = report else { return };
        let before = self.reports.get(&node).map(|last| last.history.clone());
        let mut history = before.unwrap_or_else(|| History::new(self.retention));
        history.extend(std::mem::take(&mut content.history));
        self.reports.insert(node, Arc::new(Report { received_at: now, content, history }));
    }

    pub(crate) fn free_if_unused(&mut self, now: Instant) {
        let unused = self.interval() + UNUSED_AFTER;
        if self.asked_at.take_if(|at| now >= *at + unused).is_some() {
            self.ranges = Default::default();
            self.revision = Default::default();
        }
    }

    /// The report of a node, unless it is stale.
    pub(crate) fn fresh(&self, node: &Node) -> Option<&Report> {
        if !node.is_up() {
            return None;
        }
        let report = self.reports.get(&node.id)?;
        (self.asked_at < Some(report.received_at + self.interval() + STALE_AFTER)).then_some(report)
    }

    /// Whether a node reports that the rate limit of this keyspace keeps refusing calls.
    pub(crate) fn is_rate_limited(&self, nodes: &[Node], name: &str) -> bool {
        let reports = nodes.iter().filter_map(|node| self.fresh(node));
        reports.flat_map(|report| &report.content.problems).any(|problem| {
            problem.kind == ProblemKind::RateLimited.name()
                && problem.keyspaces.iter().any(|one| one == name)
        })
    }

    /// Returns the figures of each of the [`Census::ranges`], in the same order. If no node reports that it leads a range, and the leader
    /// of its placement is up but has no fresh report, that node is assumed to lead.
    pub(crate) fn figures(&self, nodes: &[Node]) -> Vec<RangeFigures> {
        let mut all = BTreeMap::<u64, RangeFigures>::new();
        for node in nodes {
            let is_fresh = self.fresh(node).is_some();
            for &replica in self.reports.get(&node.id).iter().flat_map(|one| &one.content.replicas)
            {
                let past =
                    ReplicaFigures { led_term: 0, calls_per_s: 0, backup_age_ms: None, ..replica };
                let new = if is_fresh { replica } else { past };
                let known = all.entry(new.range).or_default();
                known.calls_per_s = known.calls_per_s.saturating_add(new.calls_per_s);
                if (new.led_term, new.revision) > (known.newest.led_term, known.newest.revision) {
                    known.newest = new;
                    known.leader = if new.led_term > 0 { node.id } else { 0 };
                }
            }
        }
        let late = nodes.iter().filter(|node| node.is_up() && self.fresh(node).is_none());
        let late: BTreeSet<_> = late.map(|node| node.id).collect();
        let of_range = |Placed { range, .. }: &Placed| {
            let found = all.remove(&range.id().0).unwrap_or_default();
            let plan = &range.placement;
            let is_unknown =
                found.leader == 0 && late.contains(&plan.leader) && plan.has_quorum(nodes);
            if is_unknown { RangeFigures { leader: plan.leader, ..found } } else { found }
        };
        let mut figures = self.ranges.iter().map(of_range).collect::<Vec<_>>();
        let mut sequencer = 0;
        for (at, Placed { range, .. }) in self.ranges.iter().enumerate() {
            match range.sequencer() {
                None => sequencer = at,
                Some(_) => {
                    figures[sequencer].leaderless_ranges += u32::from(figures[at].leader == 0)
                }
            }
        }
        figures
    }
}

#[cfg(test)]
mod tests {
    use placement::Health;

    use super::*;

    #[test]
    fn a_silent_node_is_asked_once_and_keeps_its_size_but_not_its_leadership() {
        let placed = Placed { keyspace: Default::default(), range: Default::default() };
        let (mut census, now) =
            (Census { ranges: vec![placed].into(), ..Census::default() }, Instant::now());
        let mut nodes = [1, 2].map(|id| Node { id, ..Node::default() });
        assert_eq!(census.begin_round(now, &nodes).len(), 2);
        let replicas =
            vec![ReplicaFigures { led_term: 2, revision: 5, size_bytes: 9, ..Default::default() }];
        census.answered(now, 1, Some(PeerCensusResponse { replicas, ..Default::default() }));
        assert!(!census.is_due(now) && census.figures(&nodes)[0].leader == 1);

        nodes[0].health = Health::Down;
        let figures = census.figures(&nodes)[0];
        assert_eq!((figures.leader, figures.newest.size_bytes), (0, 9));

        nodes[0].health = Health::Steady;
        assert!(census.begin_round(now + 2 * STALE_AFTER, &nodes).keys().eq([&1]));
        assert!(census.fresh(&nodes[0]).is_none());
    }
}
