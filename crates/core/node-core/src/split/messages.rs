//! The messages between the ranges of a split keyspace on one node. They take the same way whether or not two ranges share a shard.

use std::time::Duration;

use catalog::RangeRef;
use keyspace::split::Report;
use keyspace::{Command, Error, Response};
use multiraft::{NodeId, RangeId};
use mvcc::engine::Engine;

use super::resize::HeirMessage;
use super::write::{CallId, RootNews};
use crate::{Fatal, Origin, Shard, ShardId};

/// See the [module](self).
pub(crate) enum SplitMessage {
    /// From a router to the local replica of a data range.
    Call(CallId, RangeId, Command),
    /// Its answer.
    Answer(CallId, Result<Response, Error>),
    /// To the leader of this root, from the node that leads a data range.
    Report(RangeId, NodeId, Report),
    /// To the router beside the root: a data range has begun a term with this leader.
    Leader { root: RangeId, range: RangeId, node: NodeId },
    /// To a root: this shard needs its news from now on.
    Follow(RangeId, ShardId),
    /// To a root: this shard no longer does.
    Unfollow(RangeId, ShardId),
    /// To a root: something waits for its next commits.
    Awaited(RangeId),
    /// To a root: it should write a checkpoint soon.
    Checkpoint(RangeId),
    /// From a root to a shard that follows it.
    News(RangeId, RootNews),
    /// To a data range: it has not followed the compaction of its root.
    Uncompacted(RangeId),
    /// To all shards: a replica that has crashed this node has ended, so it isolates no data range any more.
    CrashesForgotten(RangeId),
    /// Between this heir and the range that has its keys.
    Heir(RangeId, HeirMessage),
}

impl<E: Engine> Shard<E> {
    /// Processes the messages that have arrived, and those that they cause for this shard.
    pub(super) fn deliver_split_messages(&mut self, now: Duration) -> Result<(), Fatal> {
        while let Some(message) = self.shared.writes.exchange.next_arrived() {
            let writes = &mut self.shared.writes;
            match message {
                SplitMessage::Call(call, range, command) => {
                    self.request(now, RangeRef::current(range), Origin::Router(call), command)?
                }
                SplitMessage::Answer(call, answer) => writes.router.answered(now, call, answer),
                SplitMessage::Report(root, from, report) => {
                    self.receive_report(now, root, from, report)?
                }
                SplitMessage::Leader { root, range, node } => {
                    writes.suggest_leader(root, range, node)
                }
                SplitMessage::Follow(root, shard) => {
                    writes.audiences.add(root, shard);
                    self.wake(now, root)?;
                    self.announce_root(root);
                }
                SplitMessage::Unfollow(root, shard) => writes.audiences.remove(root, shard),
                SplitMessage::Awaited(root) => self.subscribe(now, root),
                SplitMessage::Checkpoint(root) if self.groups.contains(root) => {
                    self.write_soon(root)
                }
                SplitMessage::News(root, news) => self.follow_news(now, root, news)?,
                SplitMessage::Uncompacted(range) if self.ranges.led.contains(&range) => {
                    self.wake(now, range)?
                }
                SplitMessage::Checkpoint(_) | SplitMessage::Uncompacted(_) => {}
                SplitMessage::CrashesForgotten(root) => self.isolation.forget_copy(root),
                SplitMessage::Heir(heir, message) => self.receive_for_heir(now, heir, message)?,
            }
        }
        Ok(())
    }
}
