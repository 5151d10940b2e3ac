//! The messages between the ranges of a split keyspace on one node. They take the same way whether or not two ranges share a shard.

use std::time::Duration;

use catalog::RangeRef;
use keyspace::split::Report;
use keyspace::{Command, Error, Response};
use multiraft::{NodeId, RangeId};
use mvcc::engine::Engine;

use super::split_or_merge::RightHandMessage;
use super::write::{CallId, SequencerUpdate};
use crate::{Fatal, Origin, Shard, ShardId};

/// See the [module](self).
pub(crate) enum SplitMessage {
    /// From a router to the local replica of a data range.
    Call(CallId, RangeId, Command),
    /// Its answer.
    Answer(CallId, Result<Response, Error>),
    /// To the leader of this sequencer, from the node that leads a data range.
    Report(RangeId, NodeId, Report),
    /// To the router beside the sequencer: a data range has begun a term with this leader.
    Leader { sequencer: RangeId, range: RangeId, node: NodeId },
    /// To a sequencer: this shard needs its updates from now on.
    Follow(RangeId, ShardId),
    /// To a sequencer: this shard no longer does.
    Unfollow(RangeId, ShardId),
    /// To a sequencer: something waits for its next commits.
    Awaited(RangeId),
    /// To a sequencer: it should flush its memtable soon.
    MemtableFlush(RangeId),
    /// From a sequencer to a shard that follows it.
    SequencerUpdate(RangeId, SequencerUpdate),
    /// To a data range: it has not applied the compaction of its sequencer yet.
    Uncompacted(RangeId),
    /// To all shards: a replica that has crashed this node has ended, so it quarantines no data range any more.
    CrashesForgotten(RangeId),
    /// Between this right-hand range and the range that has its keys.
    RightHand(RangeId, RightHandMessage),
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
                SplitMessage::Report(sequencer, from, report) => {
                    self.receive_report(now, sequencer, from, report)?
                }
                SplitMessage::Leader { sequencer, range, node } => {
                    writes.suggest_leader(sequencer, range, node)
                }
                SplitMessage::Follow(sequencer, shard) => {
                    writes.audiences.add(sequencer, shard);
                    self.wake(now, sequencer)?;
                    self.announce_sequencer(sequencer);
                }
                SplitMessage::Unfollow(sequencer, shard) => {
                    writes.audiences.remove(sequencer, shard)
                }
                SplitMessage::Awaited(sequencer) => self.subscribe(now, sequencer),
                SplitMessage::MemtableFlush(sequencer) if self.groups.contains(sequencer) => {
                    self.write_soon(sequencer)
                }
                SplitMessage::SequencerUpdate(sequencer, update) => {
                    self.handle_sequencer_update(now, sequencer, update)?
                }
                SplitMessage::Uncompacted(range) if self.ranges.led.contains(&range) => {
                    self.wake(now, range)?
                }
                SplitMessage::MemtableFlush(_) | SplitMessage::Uncompacted(_) => {}
                SplitMessage::CrashesForgotten(sequencer) => self.quarantine.forget_copy(sequencer),
                SplitMessage::RightHand(right_hand, message) => {
                    self.receive_for_right_hand(now, right_hand, message)?
                }
            }
        }
        Ok(())
    }
}
