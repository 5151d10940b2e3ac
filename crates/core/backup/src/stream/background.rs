//! Decides when a stream writes bases and summaries, and begins their uploads.

use std::time::Duration;

use super::{NextBase, Purpose, SEGMENT_ATTEMPTS, Stream, Visit, Work};
use crate::format::{Head, Position, Writer};
use crate::progress::Progress;
use crate::upload::Keyspace;
use crate::{BaseName, Coroutine, summary};

/// A keyspace with changes gets a new base after this time, or after its retention time if that is shorter. So old data expires.
const BASE_AGE_MAX: Duration = Duration::from_secs(24 * 3600);

/// The maximum number of attempts for each request of a base. It is high, because a failed base must start again from its beginning.
const BASE_ATTEMPTS: u32 = 12;

impl Stream {
    pub(super) fn needs_base(&self, visit: &Visit<'_>) -> bool {
        let Progress { base, base_bytes, later_bytes, .. } = self.progress;
        let is_old = |base: BaseName| {
            let age = Duration::from_millis(visit.leader.time_ms.saturating_sub(base.time_ms));
            later_bytes > 0 && age >= visit.wanted.target.retention.min(BASE_AGE_MAX)
        };
        self.next_base.is_none()
            && (base.is_none_or(is_old)
                || later_bytes > base_bytes.max(self.limits.base_after_bytes))
    }

    pub(super) fn upload_base(&mut self, visit: &mut Visit<'_>) {
        let Some(NextBase::Planned(view)) = &self.next_base else { return };
        let view = view.clone();
        let end = self.progress.uploaded;
        assert_eq!(view.applied().index, end.index, "a base is the state after its segment");
        assert!(self.progress.segments > 0, "B1: a base follows a stored segment");
        self.next_base = Some(NextBase::Writing(end.revision));
        let directory = self.directory(visit);
        let number = self.progress.segments - 1;
        let head = Head {
            name: directory.base(base_name(number, end)),
            number,
            hash: self.progress.hash.clone(),
            end,
            description: Some(visit.wanted.description.clone()),
            ..Head::default()
        };
        let writer = Writer::new(&directory, head, &self.limits).with_version(visit.wanted.version);
        let keyspace = Keyspace { range: self.range, state: visit.state.clone() };
        let work = async move |io| Work::Base(keyspace.write_base(&io, writer, view).await);
        visit.actions.push(self.background.start(
            Purpose::Background,
            &visit.wanted.target,
            Coroutine::new(BASE_ATTEMPTS, work),
        ));
    }

    /// Returns the last segment of the next block to summarize, or `None` if that block is not complete yet.
    pub(super) fn next_summary(&self) -> Option<u64> {
        self.progress.base?;
        Some(self.progress.summarized + summary::FANOUT)
            .filter(|&last| last < self.progress.segments)
    }

    pub(super) fn summarize(&mut self, visit: &mut Visit<'_>) {
        let Some((base, last)) = self.progress.base.zip(self.next_summary()) else { return };
        if self.next_base.is_none()
            && self.background.is_ready(visit.now)
            && visit.slots.background.acquire(self.range)
        {
            let directory = self.directory(visit);
            let limits = self.limits;
            let work = async move |io| {
                Work::Summary(summary::write(&io, &directory, base.number, last, &limits).await)
            };
            visit.actions.push(self.background.start(
                Purpose::Background,
                &visit.wanted.target,
                Coroutine::new(SEGMENT_ATTEMPTS, work),
            ));
        }
    }

    pub(super) fn base_uploaded(&mut self, head: &Head) {
        let progress = &mut self.progress;
        if progress.base.replace(base_name(head.number, head.end)).is_none() {
            progress.behind_since_ms = Some(progress.uploaded.seen_ms);
        }
        progress.base_bytes = head.bytes;
        progress.later_bytes = 0;
        progress.summarized = head.number;
    }
}

fn base_name(number: u64, end: Position) -> BaseName {
    BaseName { number, revision: end.revision, time_ms: end.seen_ms }
}
