//! Measures round trips: a peer answers each empty frame with one byte, in order.

use std::time::{Duration, Instant};

use super::KEEPALIVE_INTERVAL;

/// The empty frames on one connection. Measures one of them at a time, so a peer that does not answer costs nothing.
#[derive(Debug, Default)]
pub(super) struct Pings {
    sent: u64,
    answered: u64,
    last: Option<Instant>,
    /// The number of the measured frame, and when it was sent.
    measured: Option<(u64, Instant)>,
}

impl Pings {
    /// Whether it is time for another empty frame, although the connection is not idle.
    pub(super) fn is_due(&self, now: Instant) -> bool {
        self.last.is_none_or(|last| now.duration_since(last) >= KEEPALIVE_INTERVAL)
    }

    /// Notes an empty frame.
    pub(super) fn sent(&mut self, now: Instant) {
        self.sent += 1;
        self.last = Some(now);
        self.measured.get_or_insert((self.sent, now));
    }

    /// Notes answers to `count` more frames. Returns the round trip if the measured one is among them.
    pub(super) fn answered(&mut self, now: Instant, count: usize) -> Option<Duration> {
        self.answered += count as u64;
        let (_, sent) = self.measured.take_if(|&mut (number, _)| number <= self.answered)?;
        Some(now.duration_since(sent))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_answer_belongs_to_the_oldest_frame_without_one() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut pings = Pings::default();
        assert!(pings.is_due(at(0)));
        pings.sent(at(0));
        pings.sent(at(2));
        assert!(!pings.is_due(at(2)));
        assert_eq!(pings.answered(at(5), 1), Some(Duration::from_secs(5)));
        // The frame after the measured one was not measured.
        assert_eq!(pings.answered(at(6), 1), None);
        pings.sent(at(7));
        assert_eq!(pings.answered(at(8), 1), Some(Duration::from_secs(1)));
    }
}
