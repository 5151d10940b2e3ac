//! Which forwarded requests of a peer have arrived.
//!
//! A peer must not repeat a write that may have been executed. So after a link has broken, it sends a *fence*: the highest id
//! that it has used. This node then refuses all ids up to the fence, and reports those that it has not seen. The peer repeats them.

use std::collections::VecDeque;

use crate::wire::pb;

/// The number of a peer's processes that are remembered. No frame is on its way for that many restarts.
const PROCESSES_MAX: usize = 16;

struct Process {
    number: u32,
    /// The highest id that was admitted.
    last: u64,
    fence: u64,
}

/// What a node knows about the requests of one peer.
#[derive(Default)]
pub(in crate::core) struct Received(VecDeque<Process>);

impl Received {
    fn of(&mut self, number: u32) -> &mut Process {
        let at = self.0.iter().position(|process| process.number == number).unwrap_or_else(|| {
            self.0.truncate(PROCESSES_MAX - 1);
            // The ids of a process begin with its number.
            self.0.push_front(Process { number, last: u64::from(number) << 32, fence: 0 });
            0
        });
        &mut self.0[at]
    }

    /// Notes a request of this process of the peer. Returns whether it may be executed.
    pub(super) fn admits(&mut self, process: u32, id: u64) -> bool {
        let process = self.of(process);
        if id > process.fence {
            process.last = process.last.max(id);
        }
        id > process.fence
    }

    /// Refuses the ids up to `up_to` from now on. Returns those of them that have certainly not arrived.
    pub(super) fn fence(&mut self, process: u32, up_to: u64) -> pb::Missed {
        let process = self.of(process);
        process.fence = process.fence.max(up_to);
        pb::Missed { after: process.last, up_to }
    }

    /// The ids that have certainly not arrived, from any process. The node must admit no further request.
    pub(super) fn close(self) -> pb::Missed {
        let after = self.0.iter().map(|process| process.last).max().unwrap_or(0);
        pb::Missed { after, up_to: u64::MAX }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_that_was_reported_as_missed_is_never_admitted() {
        let (mut received, id) = (Received::default(), |count: u64| (7 << 32) + count);
        assert_eq!(received.fence(7, id(2)), pb::Missed { after: id(0), up_to: id(2) });
        assert!(received.admits(7, id(5)));
        assert_eq!(received.fence(7, id(8)), pb::Missed { after: id(5), up_to: id(8) });
        assert_eq!(received.fence(7, id(6)), pb::Missed { after: id(5), up_to: id(6) });
        assert!(received.admits(0, 1), "the next process has its own ids");
        assert_eq!([4, 8, 9].map(|count| received.admits(7, id(count))), [false, false, true]);
        assert_eq!(received.close().after, id(9));
    }
}
