//! Checks the error bound of this node's clock against those of its peers, for commit-wait.
//!
//! Each report carries the `earliest` of its sender. If that is after the `latest` of the receiver, the report would have arrived
//! before it was sent, so one of the two bounds is false. The receiver tells the sender, and both count the *conflict*. A delay or a
//! pause only makes a report older, so two correct clocks never conflict.
//!
//! A node reports that its *clock offset is exceeded* if its bound conflicts with at least half of the bounds that it has recently heard,
//! its own included. So with one wrong clock among three, only that clock is rejected. With two clocks, both are rejected, because nothing
//! shows which one is right.
//!
//! Caveat: This finds no error below the sum of both bounds and the delay of the network, and none that all clocks share.

use std::collections::BTreeMap;
use std::time::Duration;

use keyspace::times::{CLOCK_ERROR_MAX, ClockReading, Interval};
use multiraft::NodeId;

use crate::clocks::TOLERANCE;

/// For how long a report counts.
const EVIDENCE_LASTS: Duration = Duration::from_secs(3);

/// What a node knows about the error of its wall clock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ClockBound {
    reading: Option<ClockReading>,
    exceeds_clock_offset: bool,
    is_usable: bool,
}

impl ClockBound {
    /// The bound that the driver has reported, even if it is not usable.
    #[must_use]
    pub fn error(&self) -> Option<Duration> {
        self.reading.map(|reading| reading.error)
    }

    /// Whether the clocks of the peers contradict the bound.
    #[must_use]
    pub fn exceeds_clock_offset(&self) -> bool {
        self.exceeds_clock_offset
    }

    /// The last reading, if commit-wait may rely on it.
    #[must_use]
    #[inline]
    pub fn usable(&self) -> Option<ClockReading> {
        if self.is_usable { self.reading } else { None }
    }

    /// The interval with the true time, if commit-wait may rely on it.
    #[must_use]
    pub fn interval(&self, now: Duration) -> Option<Interval> {
        Some(self.usable()?.interval(now))
    }
}

/// What a node with a bound tells its peers.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(crate) struct BoundReport {
    /// In microseconds since 1970.
    #[prost(fixed64, tag = "1")]
    earliest_us: u64,
    /// The peers whose `earliest` was after the sender's `latest` when their report arrived.
    #[prost(fixed64, repeated, tag = "2")]
    ahead: Vec<u64>,
    /// Whether the sender's bound is usable, so that it can lead a keyspace with commit-wait.
    #[prost(bool, tag = "3")]
    pub(crate) is_usable: bool,
}

#[derive(Default)]
struct Witness {
    heard_at: Duration,
    /// The `earliest` in the peer's last report.
    earliest: Duration,
    /// When the `earliest` of a report was last after this node's `latest`.
    ahead_at: Option<Duration>,
    /// Whether the peer reports that this node's clock is ahead of its own.
    is_behind: bool,
}

impl Witness {
    fn conflicts(&self) -> bool {
        self.ahead_at.is_some() || self.is_behind
    }
}

/// See the [module](self).
#[derive(Default)]
pub(crate) struct Bounds {
    reading: Option<ClockReading>,
    witnesses: BTreeMap<NodeId, Witness>,
    /// The number of witnesses that conflict.
    conflicts: usize,
    /// When the local clock jumped far ahead. It is cleared once the peers have had time to report a conflict.
    jumped_at: Option<Duration>,
}

impl Bounds {
    /// The driver has read the clock. `None` if it knows no bound.
    pub(crate) fn set_own(&mut self, now: Duration, reading: Option<ClockReading>) {
        self.jumped_at.take_if(|at| *at + EVIDENCE_LASTS <= now);
        if let (Some(old), Some(new)) = (self.reading, reading)
            && new.interval(now).earliest > old.interval(now).latest.saturating_add(TOLERANCE)
        {
            self.jumped_at = Some(now);
        }
        self.reading = reading;
        self.witnesses.retain(|_, witness| {
            witness.ahead_at.take_if(|at| *at + EVIDENCE_LASTS <= now);
            reading.is_some() && now < witness.heard_at + EVIDENCE_LASTS
        });
        self.conflicts = self.witnesses.values().filter(|witness| witness.conflicts()).count();
    }

    /// Records the report of a peer, and checks it for a conflict. `own` is this node. `now` must not be before the arrival of the report.
    pub(crate) fn peer_reports(
        &mut self,
        now: Duration,
        own: NodeId,
        peer: NodeId,
        report: &BoundReport,
    ) {
        let Some(reading) = self.reading else { return };
        let witness = self.witnesses.entry(peer).or_default();
        self.conflicts -= usize::from(witness.conflicts());
        witness.heard_at = now;
        witness.is_behind = report.ahead.contains(&own.0);
        witness.earliest = Duration::from_micros(report.earliest_us);
        if witness.earliest > reading.interval(now).latest {
            witness.ahead_at = Some(now);
        }
        self.conflicts += usize::from(witness.conflicts());
    }

    /// Returns the report for a frame that leaves at `now` or later. `None` without a bound, or with a huge one, which would agree with
    /// every clock.
    pub(crate) fn report(&self, now: Duration, bound: &ClockBound) -> Option<BoundReport> {
        let reading = self.reading.filter(|reading| reading.error <= CLOCK_ERROR_MAX)?;
        let ahead = self.witnesses.iter().filter(|(_, witness)| witness.ahead_at.is_some());
        Some(BoundReport {
            earliest_us: reading.interval(now).earliest.as_micros().try_into().ok()?,
            ahead: ahead.take(self.conflicts).map(|(peer, _)| peer.0).collect(),
            is_usable: bound.is_usable,
        })
    }

    /// Returns the bound of this node, and decides whether commit-wait may use it.
    ///
    /// Peers report a conflict only after a round trip, but one write with a time far in the future would block a keyspace. So the clock is
    /// also unusable if it is far from the median (`is_outvoted`). It is unusable directly after a jump, too, because the median may
    /// contain old reports of another wrong clock.
    pub(crate) fn bound(&self, is_outvoted: bool) -> ClockBound {
        let exceeds_clock_offset = 2 * self.conflicts > self.witnesses.len();
        let is_small = self.reading.is_some_and(|reading| reading.error <= CLOCK_ERROR_MAX);
        let is_plausible = self.jumped_at.is_none() && (!is_outvoted || self.is_near_witnesses());
        let is_usable = is_small && !exceeds_clock_offset && is_plausible;
        ClockBound { reading: self.reading, exceeds_clock_offset, is_usable }
    }

    /// Whether at least half of the recently heard clocks are near the local one. This overrides the median, which in an idle cluster may
    /// still contain readings from before all clocks were corrected.
    fn is_near_witnesses(&self) -> bool {
        let Some(reading) = self.reading else { return false };
        let is_near = |witness: &&Witness| {
            reading.interval(witness.heard_at).earliest.abs_diff(witness.earliest) <= TOLERANCE
        };
        let near = self.witnesses.values().filter(is_near).count();
        near > 0 && 2 * near >= self.witnesses.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[derive(Default)]
    struct Cluster {
        now: Duration,
        nodes: [Bounds; 3],
    }

    impl Cluster {
        /// Lets the first nodes exchange reports for a while. All claim an error of 10 ms. Returns which exceed the clock offset.
        fn run(&mut self, offsets_ms: &[u32], delay: Duration) -> Vec<bool> {
            for _ in 0..10 {
                self.now += 500 * MS;
                let mut reports = Vec::new();
                for (node, &offset_ms) in self.nodes.iter_mut().zip(offsets_ms) {
                    let unix_time = self.now + offset_ms * MS;
                    let reading = ClockReading { at: self.now, unix_time, error: 10 * MS };
                    node.set_own(self.now, Some(reading));
                    reports.push(node.report(self.now, &node.bound(false)).unwrap());
                }
                self.now += delay;
                for (own, node) in (0..).zip(&mut self.nodes) {
                    for (peer, report) in (0..).zip(&reports).filter(|&(peer, _)| peer != own) {
                        node.peer_reports(self.now, NodeId(own), NodeId(peer), report);
                    }
                }
            }
            let running = &self.nodes[..offsets_ms.len()];
            running.iter().map(|node| node.bound(false).exceeds_clock_offset()).collect()
        }
    }

    #[test]
    fn no_delay_makes_a_correct_clock_exceed_the_offset() {
        for delay in [Duration::ZERO, MS, 60_000 * MS] {
            assert_eq!(Cluster::default().run(&[90, 110, 110], delay), [false; 3]);
        }
    }

    #[test]
    fn only_the_wrong_clock_exceeds_the_offset_until_it_is_repaired() {
        for wrong_ms in [78, 122] {
            let mut cluster = Cluster::default();
            assert_eq!(cluster.run(&[wrong_ms, 100, 100], MS), [true, false, false]);
            assert_eq!(cluster.nodes[0].bound(false).usable(), None);
            assert_eq!(cluster.run(&[100, 100, 100], MS), [false; 3]);
            assert!(cluster.nodes[0].bound(false).usable().is_some());
        }
    }

    #[test]
    fn an_outvoted_clock_is_usable_only_if_recent_reports_agree_with_it() {
        let mut cluster = Cluster::default();
        cluster.run(&[100, 100, 100], MS);
        let node = &mut cluster.nodes[0];
        let mut reading = node.bound(true).usable().unwrap();
        reading.unix_time -= 2 * TOLERANCE;
        node.set_own(cluster.now, Some(reading));
        assert_eq!(node.bound(true).usable(), None);
    }

    #[test]
    fn a_clock_is_not_used_directly_after_a_jump_even_if_the_median_agrees() {
        let mut cluster = Cluster::default();
        cluster.run(&[100, 100, 100], MS);
        let node = &mut cluster.nodes[0];
        let mut reading = node.bound(false).usable().unwrap();
        reading.unix_time += 60_000 * MS;
        node.set_own(cluster.now, Some(reading));
        assert_eq!(node.bound(false).usable(), None);
        cluster.run(&[60_100; 3], MS);
        assert!(cluster.nodes[0].bound(false).usable().is_some());
    }

    #[test]
    fn a_silent_node_confirms_no_clock() {
        let mut cluster = Cluster::default();
        cluster.run(&[100, 100, 100], MS);
        assert_eq!(cluster.run(&[200, 100], MS), [true, true]);
    }
}
