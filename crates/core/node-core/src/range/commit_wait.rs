//! Commit-wait in the first range of a keyspace. [`keyspace::times`] has the rules C1 to C3.
//!
//! A replica holds a committed entry until its time has passed. Responses, reads, watches, snapshots, backups and the data ranges of
//! a split keyspace all take their data from applied entries, so none of them needs a wait of its own. A read index is a commit
//! index, so a linearizable read waits for the held entries, too.

use std::collections::VecDeque;
use std::time::Duration;

use catalog::Refusal;
use control::NodeView;
use keyspace::{Command, Error, Request, Response, Route, times};
use multiraft::{NodeId, RangeId};
use mvcc::View;
use mvcc::engine::Engine;
use raft::{Entry, LogIndex, Payload};

use crate::range::Turn;
use crate::{Origin, Shard};

/// The committed entries whose times have not passed, each with the end of its wait. Consensus limits their number.
#[derive(Default)]
pub(crate) struct HeldEntries(VecDeque<(LogIndex, Duration)>);

impl HeldEntries {
    fn hold(&mut self, index: LogIndex, until: Duration) {
        assert!(self.0.back().is_none_or(|&(last, _)| last < index), "entries arrive in order");
        self.0.push_back((index, until));
    }

    pub(crate) fn release(&mut self, now: Duration) {
        while self.next_deadline().is_some_and(|until| until <= now) {
            self.0.pop_front();
        }
    }

    /// No entry from this one on may be applied.
    pub(crate) fn first(&self) -> Option<LogIndex> {
        self.0.front().map(|&(index, _)| index)
    }

    pub(crate) fn next_deadline(&self) -> Option<Duration> {
        self.0.front().map(|&(_, until)| until)
    }
}

impl<E: Engine> Turn<'_, E> {
    /// Holds a committed entry, if it has commit-wait and its time may not have passed (C2).
    #[cfg_attr(feature = "broken", broken::variants)]
    pub(super) fn hold_until_passed(&mut self, now: Duration, entry: &Entry) {
        // broken SkipsCommitWait: return;
        // broken ShowsWriteEarlyToWatch: if self.group.is_watched && !self.group.serving { return; }
        let Payload::Data(write_batch) = &entry.payload else { return };
        let wait = times::wait_of_entry(write_batch, || self.shared.node.clock.interval(now));
        if wait.is_zero() {
            return;
        }
        self.group.applying.held.hold(entry.index, now + wait);
        if self.group.serving {
            self.shared.commit_waits += 1;
            self.shared.commit_waited += wait;
        }
    }

    /// Evaluates [`Request::CloseTime`] (C3).
    ///
    /// 1. The leader waits until the time has passed. Each later evaluation gets a later time, under any leader (C1).
    /// 2. It waits until its proposals are applied. A read index would not cover them, because they may not be committed yet.
    /// 3. It confirms its leadership, because a successor could have proposed writes before the time has passed.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub(super) fn close_time(
        &mut self,
        now: Duration,
        origin: Origin,
        command: Command,
        time_ms: u64,
    ) {
        match self.group.machine.wait_to_close(now, time_ms) {
            Err(error) => self.answer(origin, Err(error)),
            Ok(Duration::ZERO) => {
                // broken ReadsAtTimeWithReadIndex: return self.answer(origin, Ok(Response::Stored));
                self.answer_when_confirmed(origin, Ok(Response::Stored));
            }
            Ok(wait) => self.request_is_early(origin, command, now + wait),
        }
    }

    /// Refuses a write to a split keyspace if its sequencer will find no time for it. A data range would commit the write, and the client
    /// would get only a timeout.
    pub(crate) fn check_clock_of_sequencer(
        &self,
        now: Duration,
        request: &Request,
    ) -> Result<(), Error> {
        let is_concerned = self.group.commit_wait.is_on
            && self.group.is_sequencer()
            && request.concerns_keys()
            && request.route() == Route::Leader;
        if !is_concerned {
            return Ok(());
        }
        if self.group.serving {
            return self.group.machine.clock_refusal(now).map_or(Ok(()), Err);
        }
        let view = self.group.machine.view();
        match expected_refusal(now, &self.shared.node, self.group.leader, &view)? {
            Some(error) if self.group.commit_wait.applies(&view)? => Err(error),
            _ => Ok(()),
        }
    }
}

/// Why the leader of a sequencer with commit-wait will find no time for a write, as far as this node can tell.
pub(crate) fn expected_refusal(
    now: Duration,
    node: &NodeView,
    leader: Option<NodeId>,
    sequencer: &View,
) -> Result<Option<Error>, Error> {
    if leader.is_some_and(|leader| !node.nodes.has_clock(leader)) {
        return Ok(Some(Error::ClockUnbounded));
    }
    let latest = Duration::from_millis(times::latest(sequencer)?);
    let is_ahead =
        node.clock.interval(now).is_some_and(|own| latest > own.latest + times::WAIT_MAX);
    Ok(is_ahead.then_some(Error::CommitTimeAhead))
}

impl<E: Engine> Shard<E> {
    /// Why commit-wait makes this shard refuse the writes of a range that it leads.
    pub(crate) fn clock_refusal(&mut self, now: Duration, range: RangeId) -> Option<Refusal> {
        self.groups.get(range).filter(|group| group.commit_wait.is_on && group.serving)?;
        // A turn gives the range the current bound. It also lets a sequencer continue when its clock has returned.
        match self.turn(range)?.group.machine.clock_refusal(now)? {
            Error::CommitTimeAhead => Some(Refusal::CommitTimeAhead),
            _ => Some(Refusal::ClockUnbounded),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_is_not_released_before_its_predecessors() {
        let mut held = HeldEntries::default();
        for (index, until_s) in [(3, 2), (4, 1), (7, 5)] {
            held.hold(LogIndex(index), Duration::from_secs(until_s));
        }
        for (now_s, first) in [(1, Some(3)), (2, Some(7)), (5, None)] {
            held.release(Duration::from_secs(now_s));
            assert_eq!(held.first(), first.map(LogIndex));
        }
    }
}
