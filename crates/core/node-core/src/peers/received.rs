//! Which forwarded requests of a peer have arrived.
//!
//! A peer must not retry a write that may have been executed. So after a link has broken, it sends a *fence*: the highest id
//! that it has used. This node then refuses all ids up to the fence, and reports those that it has not seen. The peer retries them.

use std::collections::VecDeque;

use crate::{SHARDS_MAX, ShardId};

/// The number of a peer's processes that are remembered. No frame is on its way for that many restarts.
const PROCESSES_MAX: usize = 16;

/// The requests of one shard of the peer. Their ids increase.
#[derive(Clone, Copy, Default)]
struct Stream {
    /// The highest id that was admitted.
    last: Option<u64>,
    fence: u64,
    /// What [`Received::fence`] has returned for that fence.
    answer: Option<u64>,
}

struct Process {
    number: u32,
    streams: [Stream; SHARDS_MAX],
}

/// What a shard knows about the requests of one peer.
#[derive(Default)]
pub(crate) struct Received(VecDeque<Process>);

impl Received {
    fn stream(&mut self, number: u32, id: u64) -> &mut Stream {
        let at = self.0.iter().position(|process| process.number == number).unwrap_or_else(|| {
            self.0.truncate(PROCESSES_MAX - 1);
            self.0.push_front(Process { number, streams: Default::default() });
            0
        });
        &mut self.0[at].streams[ShardId::of_request(id).0]
    }

    /// Records a request of this process of the peer. Returns whether it may be executed.
    pub(super) fn admits(&mut self, process: u32, id: u64) -> bool {
        let stream = self.stream(process, id);
        if id > stream.fence {
            stream.last = stream.last.max(Some(id));
        }
        id > stream.fence
    }

    /// Refuses the ids of a shard up to `up_to` from now on. Returns an id after which none of them has arrived.
    pub(super) fn fence(&mut self, process: u32, up_to: u64) -> u64 {
        let stream = self.stream(process, up_to);
        stream.fence = stream.fence.max(up_to);
        // The ids of a process begin with its number. The answer must not include those of another process.
        let first = (u64::from(process) << 32) + ShardId::of_request(up_to).0 as u64;
        let after = stream.last.unwrap_or(first);
        if up_to == stream.fence {
            stream.answer = Some(after);
        }
        after
    }

    /// The highest fence of each shard of the peer's newest process, with its answer. An answer remains true for ever.
    pub(super) fn answered_fences(&self) -> Vec<(u64, u64)> {
        let streams = self.0.front().into_iter().flat_map(|process| &process.streams);
        streams.filter_map(|stream| Some((stream.fence, stream.answer?))).collect()
    }

    /// The highest id of each shard of any process. The caller must admit no further request.
    pub(super) fn close(self) -> Vec<u64> {
        let highest =
            |shard: usize| self.0.iter().filter_map(|process| process.streams[shard].last).max();
        (0..SHARDS_MAX).filter_map(highest).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_that_was_reported_as_missed_is_never_admitted() {
        let mut received = Received::default();
        let id = |count: u64| (7 << 32) + count * SHARDS_MAX as u64;
        assert_eq!(received.fence(7, id(2)), id(0));
        assert!(received.admits(7, id(5)));
        assert_eq!([8, 6].map(|count| received.fence(7, id(count))), [id(5); 2]);
        assert_eq!(received.answered_fences(), [(id(8), id(5))]);
        assert!(received.admits(0, 16), "the next process has its own ids");
        assert!(received.admits(7, id(1) + 1), "another shard has its own ids");
        assert_eq!([4, 8, 9].map(|count| received.admits(7, id(count))), [false, false, true]);
        assert_eq!(received.close(), [id(9), id(1) + 1]);
    }
}
