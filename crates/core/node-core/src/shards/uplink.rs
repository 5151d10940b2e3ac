//! The side of a shard that faces the first one: its copy of the catalog, and when it reports.

use std::time::Duration;

use super::{Body, CatalogCopy, Report};
use crate::CoreConfig;

/// The longest pause between two rounds of transfers, in multiples of the patience.
const PAUSE_MAX: u32 = 8;

/// See the [module](self).
pub(crate) struct Uplink {
    catalog: CatalogCopy,
    tolerance_bytes: usize,
    /// After this time without a node state update, the shard sends nothing that it can send later. That bounds the queue of a stalled
    /// first shard.
    patience: Duration,
    heard_at: Duration,
    /// The earliest time for the next round of transfers.
    transfers_at: Duration,
    /// The number of node state updates since the last report.
    unanswered: usize,
    last: Report,
}

impl Uplink {
    pub(crate) fn new(config: &CoreConfig, catalog: CatalogCopy) -> Self {
        Self {
            catalog,
            tolerance_bytes: config.memtable_tolerance_bytes(),
            patience: config.settings.request_timeout,
            heard_at: Duration::ZERO,
            transfers_at: Duration::ZERO,
            unanswered: 0,
            last: Report::default(),
        }
    }

    pub(super) fn catalog(&self) -> &CatalogCopy {
        &self.catalog
    }

    /// A node state update has arrived. Returns the previous catalog.
    pub(super) fn handle_catalog(&mut self, now: Duration, catalog: CatalogCopy) -> CatalogCopy {
        assert!(
            catalog.view.applied() >= self.catalog.view.applied(),
            "node state updates keep their order"
        );
        self.heard_at = now;
        self.transfers_at = now;
        self.unanswered += 1;
        std::mem::replace(&mut self.catalog, catalog)
    }

    pub(super) fn is_alive(&self, now: Duration) -> bool {
        now < self.heard_at + self.patience
    }

    /// Whether the shard may transfer its ranges now, because the first one is stalled. The pause between two rounds doubles: a transfer
    /// blocks requests, and it may fail, or reach a node that is stalled as well and returns the range.
    pub(super) fn begin_transfers(&mut self, now: Duration) -> bool {
        let is_due = now >= self.transfers_at;
        if is_due {
            let stalled_for = now.saturating_sub(self.heard_at);
            self.transfers_at = now + stalled_for.min(PAUSE_MAX * self.patience);
        }
        is_due
    }

    /// The message with the current report, if the first shard needs it now.
    pub(super) fn report(&mut self, now: Duration, report: Report) -> Option<Body> {
        let last = &self.last;
        let needs_update = report.usage.needs_update(&last.usage, self.tolerance_bytes)
            || report.progress != last.progress
            || report.counts.ranges != last.counts.ranges
            || report.counts.ranges_led != last.counts.ranges_led;
        if self.unanswered == 0 && !(needs_update && self.is_alive(now)) {
            return None;
        }
        self.last = report.clone();
        Some(Body::Report { report: report.into(), updates: std::mem::take(&mut self.unanswered) })
    }
}
