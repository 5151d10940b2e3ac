//! Asks the shards of this node about their replicas. Operators need the answers most while a shard is stalled, so no call waits for one.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use keyspace::Error;
use multiraft::RangeId;
use node_core::{RangeReport, ShardId};
use tokio::sync::oneshot;

use super::Handle;
use crate::runtime::Event;

/// How often a waiting call checks whether its shard has become stalled.
const POLL: Duration = Duration::from_millis(100);

impl Handle {
    /// Whether a shard of this node is stalled: it does not answer the first shard.
    #[must_use]
    pub fn is_stalled(&self, shard: ShardId) -> bool {
        self.inbox.all().nth(shard.0).is_some_and(|inbox| inbox.stalled_since().is_some())
    }

    /// Waits for an answer of each shard.
    ///
    /// # Errors
    /// The same as [`Handle::describe`].
    pub async fn ping_shards(&self) -> Result<(), Error> {
        for shard in self.inbox.shards().all() {
            self.describe_in(shard, Vec::new()).await?.ok_or(Error::Timeout)?;
        }
        Ok(())
    }

    /// The ranges that this member leads, in order. A stalled shard leads none.
    ///
    /// # Errors
    /// If the member has stopped, or does not answer in time.
    pub async fn ranges_led(&self) -> Result<Vec<RangeId>, Error> {
        let mut all = Vec::new();
        for shard in self.inbox.shards().all() {
            all.extend(self.ask_shard(shard, Event::RangesLed).await?.unwrap_or_default());
        }
        all.sort_unstable();
        Ok(all)
    }

    /// Reports on the replicas of this member. The report is empty for a range that has none.
    ///
    /// # Errors
    /// If the member has stopped, or cannot read a state. [`Error::Timeout`] if a shard does not answer.
    pub async fn describe(&self, ranges: Vec<RangeId>) -> Result<Vec<RangeReport>, Error> {
        let reports = self.describe_unless_stalled(&ranges).await?;
        reports.into_iter().map(|report| report.ok_or(Error::Timeout)).collect()
    }

    /// Like [`Handle::describe`], but returns `None` for each range in a stalled shard.
    ///
    /// # Errors
    /// If the member has stopped, cannot read a state, or does not answer in time.
    pub async fn describe_unless_stalled(
        &self,
        ranges: &[RangeId],
    ) -> Result<Vec<Option<RangeReport>>, Error> {
        let catalog = self.shared.catalog.view();
        let mut places = BTreeMap::<_, Vec<usize>>::new();
        for (place, &range) in ranges.iter().enumerate() {
            places.entry(self.inbox.shards().of_range(&catalog, range)).or_default().push(place);
        }
        let mut all = vec![None; ranges.len()];
        for (shard, places) in places {
            let of_shard = places.iter().map(|&place| ranges[place]).collect();
            let Some(reports) = self.describe_in(shard, of_shard).await? else { continue };
            for (place, report) in places.into_iter().zip(reports) {
                all[place] = Some(report);
            }
        }
        Ok(all)
    }

    async fn describe_in(
        &self,
        shard: ShardId,
        ranges: Vec<RangeId>,
    ) -> Result<Option<Vec<RangeReport>>, Error> {
        let permits = self.shared.in_flight.acquire_shared(&self.served.in_flight, 1);
        let permits = permits.ok_or(Error::TooManyRequests)?;
        self.ask_shard(shard, |sender| Event::Describe(ranges, sender, permits)).await?.transpose()
    }

    /// Sends a request to a shard, and waits for its answer. Returns `None` if the shard is stalled. Such a shard gets no further events,
    /// so repeated calls do not fill its queue.
    async fn ask_shard<T>(
        &self,
        shard: ShardId,
        event: impl FnOnce(oneshot::Sender<T>) -> Event,
    ) -> Result<Option<T>, Error> {
        if self.is_stalled(shard) {
            return Ok(None);
        }
        let began = Instant::now();
        let (sender, mut receiver) = oneshot::channel();
        self.inbox.of(shard).send(event(sender));
        while began.elapsed() < self.shared.request_timeout {
            if let Ok(answer) = tokio::time::timeout(POLL, &mut receiver).await {
                return answer.map(Some).map_err(|_| Error::Stopped);
            }
            if self.is_stalled(shard) {
                return Ok(None);
            }
        }
        Err(Error::Timeout)
    }
}
