//! Carries the messages of split keyspaces between any two shards, and notices when a shard no longer takes them.
//!
//! The messages of one turn for one shard travel together, and keep their order. Those for the sender itself arrive in the same turn.
//!
//! A shard regularly *probes* those to which it has sent anything. One that leaves a probe unanswered for an election timeout is *silent*.
//! The sender then omits all that it can send later, which bounds the queue of a stalled shard. Node state updates cannot replace the
//! probes, because the first shard may be the stalled one. The sender counts its own beats instead of the time, so a pause of the whole
//! process makes no shard silent.

use std::collections::VecDeque;
use std::time::Duration;

use crate::{ShardCount, ShardId};

/// The number of beats in an election timeout.
const BEATS: u32 = 4;

/// What one shard sends to another in a turn.
pub(crate) struct Parcel<M> {
    messages: Vec<M>,
    is_probe: bool,
    answers_probe: bool,
}

struct Link<M> {
    unsent: Option<Parcel<M>>,
    /// Whether the next beat should probe the shard.
    is_watched: bool,
    /// The beats since the probe, if one is unanswered.
    missed_beats: Option<u32>,
}

impl<M> Link<M> {
    fn parcel(&mut self) -> &mut Parcel<M> {
        self.unsent.get_or_insert(Parcel {
            messages: Vec::new(),
            is_probe: false,
            answers_probe: false,
        })
    }
}

/// See the [module](self).
pub(crate) struct Exchange<M> {
    own: ShardId,
    arrived: VecDeque<M>,
    /// By shard.
    links: Vec<Link<M>>,
    beat_interval: Duration,
    beat_at: Option<Duration>,
}

impl<M> Exchange<M> {
    pub(crate) fn new(own: ShardId, shards: ShardCount, election_timeout: Duration) -> Self {
        let link = |_| Link { unsent: None, is_watched: false, missed_beats: None };
        Self {
            own,
            arrived: VecDeque::new(),
            links: shards.all().map(link).collect(),
            beat_interval: election_timeout / BEATS,
            beat_at: None,
        }
    }

    /// Sends a message that must arrive. The caller bounds the number of those for a silent shard.
    pub(crate) fn send(&mut self, to: ShardId, message: M) {
        if to == self.own {
            self.arrived.push_back(message);
        } else {
            self.watch(to);
            self.links[to.0].parcel().messages.push(message);
        }
    }

    /// Sends a message, unless the shard is silent.
    pub(crate) fn offer(&mut self, to: ShardId, message: M) {
        if !self.is_silent(to) {
            self.send(to, message);
        }
    }

    /// Probes a shard soon, because this one depends on it.
    pub(crate) fn watch(&mut self, shard: ShardId) {
        self.links[shard.0].is_watched = shard != self.own;
    }

    pub(crate) fn is_silent(&self, shard: ShardId) -> bool {
        self.links[shard.0].missed_beats >= Some(BEATS)
    }

    /// Takes a parcel. Returns whether its sender was silent, and has now answered the probe.
    pub(crate) fn receive(&mut self, from: ShardId, parcel: Parcel<M>) -> bool {
        let was_silent = self.is_silent(from);
        let link = &mut self.links[from.0];
        self.arrived.extend(parcel.messages);
        if parcel.is_probe {
            link.parcel().answers_probe = true;
        }
        if parcel.answers_probe {
            link.missed_beats = None;
        }
        was_silent && parcel.answers_probe
    }

    pub(crate) fn has_arrived(&self) -> bool {
        !self.arrived.is_empty()
    }

    pub(crate) fn next_arrived(&mut self) -> Option<M> {
        self.arrived.pop_front()
    }

    pub(crate) fn next_deadline(&self) -> Option<Duration> {
        self.beat_at
    }

    /// Ends a turn, and returns the parcels for the other shards.
    pub(crate) fn take_parcels(
        &mut self,
        now: Duration,
    ) -> impl Iterator<Item = (ShardId, Parcel<M>)> {
        if self.beat_at.take_if(|at| *at <= now).is_some() {
            for link in &mut self.links {
                if let Some(beats) = &mut link.missed_beats {
                    *beats = beats.saturating_add(1);
                } else if std::mem::take(&mut link.is_watched) {
                    link.missed_beats = Some(0);
                    link.parcel().is_probe = true;
                }
            }
        }
        if self.links.iter().any(|link| link.is_watched || link.missed_beats.is_some()) {
            self.beat_at.get_or_insert(now + self.beat_interval);
        }
        let links = self.links.iter_mut().enumerate();
        links.filter_map(|(shard, link)| Some((ShardId(shard), link.unsent.take()?)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: ShardId = ShardId(1);
    const HOUR: Duration = Duration::from_secs(3600);

    #[test]
    fn a_stalled_shard_gets_a_bounded_number_of_offers_and_its_return_is_noticed() {
        let [mut sender, mut stalled] = [ShardId::FIRST, SECOND]
            .map(|own| Exchange::new(own, ShardCount::new(2).unwrap(), Duration::from_secs(1)));
        let mut queue = Vec::new();
        // Each long pause counts as one beat.
        for turn in 0..20 {
            sender.offer(SECOND, turn);
            queue.extend(sender.take_parcels(turn * HOUR));
        }
        sender.send(SECOND, 99);
        queue.extend(sender.take_parcels(20 * HOUR));
        for (_, parcel) in queue {
            assert!(!stalled.receive(ShardId::FIRST, parcel));
        }
        assert_eq!(stalled.arrived, [0, 1, 2, 3, 4, 5, 99]);

        let (_, answer) = stalled.take_parcels(20 * HOUR).next().unwrap();
        assert!(sender.receive(SECOND, answer) && !sender.is_silent(SECOND));
        assert_eq!(stalled.next_deadline(), None, "an answer causes no probe");
    }
}
