//! Turns the responses of a watch of all keys into whole, consecutive revisions.

use bytes::Bytes;
use keyspace::replay::ReplayedRevision;
use prost::Message as _;
use proto::etcdserverpb::WatchResponse;
use proto::mvccpb::Event;

use super::{Setback, Staleness, Stop};
use crate::handover::progress_of;

/// The maximum size of the events of one revision, which must fit into one log entry. Only a snapshot can bring a larger one.
const REVISION_BYTES_MAX: usize = 8 << 20;

/// The maximum number of events in one revision. It is limited too, because a short event needs twenty times its encoded size in memory.
const REVISION_EVENTS_MAX: usize = 1 << 17;

/// A gap is filled with empty revisions only while fewer than this many revisions wait to be written.
const FILLED_MAX: usize = 100_000;

/// See the [module](self).
pub(crate) struct Revisions {
    /// The first revision that is not complete.
    open: ReplayedRevision,
    /// The size of its encoded events.
    open_bytes: usize,
    complete: Vec<ReplayedRevision>,
    /// The memory that `complete` uses.
    complete_bytes: usize,
    /// Whether a revision may have no events. In Quorate, a transaction that creates a key and deletes it again has none. In etcd, a gap
    /// means that events were lost.
    may_have_gaps: bool,
}

impl Revisions {
    /// Ignores the events up to the revision `after`.
    pub(crate) fn new(after: i64, may_have_gaps: bool) -> Self {
        let open = ReplayedRevision { revision: after + 1, events: Vec::new() };
        Self { open, open_bytes: 0, complete: Vec::new(), complete_bytes: 0, may_have_gaps }
    }

    /// Whether the complete revisions should be written before more are read.
    pub(super) fn is_full(&self, count_max: usize) -> bool {
        self.complete.len() >= count_max || self.complete_bytes >= REVISION_BYTES_MAX
    }

    /// The memory of all events.
    pub(crate) fn bytes(&self) -> usize {
        self.complete_bytes + self.open_bytes + self.open.events.capacity() * size_of::<Event>()
    }

    /// Removes the complete revisions.
    pub(super) fn take(&mut self) -> Vec<ReplayedRevision> {
        self.complete_bytes = 0;
        std::mem::take(&mut self.complete)
    }

    #[cfg_attr(feature = "broken", broken::variants)]
    pub(crate) fn push(&mut self, response: WatchResponse) -> Result<(), Stop> {
        if response.compact_revision > 0 {
            return Err(Stop::Outdated(Staleness::Compacted));
        }
        if response.canceled {
            return Err(Stop::Failed(Setback::WatchEnded(response.cancel_reason)));
        }
        if self.may_have_gaps
            && let Some(revision) = progress_of(&response)
        {
            return self.complete_up_to(revision);
        }
        let ends_revision = !response.fragment && !response.events.is_empty();
        // broken ReplaysFragmentAsRevision: let ends_revision = true;
        for event in response.events {
            let Some(mut kv) = event.kv.filter(|kv| kv.mod_revision >= self.open.revision) else {
                continue;
            };
            self.complete_up_to(kv.mod_revision - 1)?;
            assert_eq!(kv.mod_revision, self.open.revision, "M4: an event keeps its revision");
            // One short event must not keep its whole response in memory.
            kv.key = Bytes::copy_from_slice(&kv.key);
            kv.value = Bytes::copy_from_slice(&kv.value);
            let event = Event { r#type: event.r#type, kv: Some(kv), prev_kv: None };
            self.open_bytes += event.encoded_len();
            if self.open_bytes > REVISION_BYTES_MAX || self.open.events.len() == REVISION_EVENTS_MAX
            {
                return Err(Stop::Outdated(Staleness::RevisionTooLarge));
            }
            self.open.events.push(event);
        }
        if ends_revision && !self.open.events.is_empty() {
            self.complete_up_to(self.open.revision)?;
        }
        Ok(())
    }

    fn complete_up_to(&mut self, last: i64) -> Result<(), Stop> {
        while self.open.revision <= last {
            let revision = self.open.revision;
            let is_next = self.complete.last().is_none_or(|one| one.revision + 1 == revision);
            assert!(is_next, "M4: the copy gets each revision of the source");
            let may_be_empty = self.may_have_gaps && self.complete.len() < FILLED_MAX;
            if self.open.events.is_empty() && !may_be_empty {
                return Err(Stop::Outdated(Staleness::MissingRevision(revision)));
            }
            let next = ReplayedRevision { revision: revision + 1, events: Vec::new() };
            self.open.events.shrink_to_fit();
            self.complete_bytes = self.bytes();
            self.open_bytes = 0;
            self.complete.push(std::mem::replace(&mut self.open, next));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use proto::mvccpb::KeyValue;

    use super::*;

    fn response(revisions: &[i64], fragment: bool) -> WatchResponse {
        let event = |&mod_revision| Event {
            kv: Some(KeyValue { mod_revision, ..Default::default() }),
            ..Default::default()
        };
        WatchResponse {
            events: revisions.iter().map(event).collect(),
            fragment,
            ..Default::default()
        }
    }

    fn taken(revisions: &mut Revisions) -> Vec<(i64, usize)> {
        revisions.take().iter().map(|one| (one.revision, one.events.len())).collect()
    }

    #[test]
    fn a_revision_waits_for_its_last_fragment() {
        let mut revisions = Revisions::new(4, false);
        revisions.push(response(&[4, 5, 6], true)).unwrap();
        assert_eq!(taken(&mut revisions), [(5, 1)]);
        revisions.push(response(&[6], false)).unwrap();
        assert_eq!(taken(&mut revisions), [(6, 2)]);
    }

    #[test]
    fn only_quorate_has_revisions_without_events() {
        let mut revisions = Revisions::new(4, true);
        revisions.push(response(&[6], false)).unwrap();
        assert_eq!(taken(&mut revisions), [(5, 0), (6, 1)]);
        assert!(matches!(revisions.push(response(&[i64::MAX], false)), Err(Stop::Outdated(_))));
        assert!(matches!(
            Revisions::new(4, false).push(response(&[6], false)),
            Err(Stop::Outdated(_))
        ));
    }
}
