//! Lets several stores of one node share one store liveness, so that each can run on its own thread.
//!
//! The first store exchanges support with the other nodes. Its driver regularly passes a [`SupportView`] to each *sibling*. A
//! sibling compares the view with the previous one, and notifies its replicas of the differences. So views may be skipped,
//! but they must keep their order.
//!
//! An old view is safe:
//!
//! - Support *from* a node ends at a time on the clock that all siblings share. An old view only has an earlier end.
//! - Support *for* a node that has been withdrawn only keeps a follower from voting. The leader no longer relies on it.
//!
//! The other nodes cannot see that a sibling hangs. The driver must then [stop asking](Store::set_asks_for_support) for support.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::Store;
use crate::liveness::{Epoch, Liveness, Support};
use crate::types::NodeId;
use crate::waves::SupportUpdate;

/// The support between a node and its peers at one moment. See [`Store::sibling`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SupportView {
    given: BTreeMap<NodeId, Epoch>,
    received: BTreeMap<NodeId, Support>,
    gone: BTreeMap<NodeId, Option<Duration>>,
    round_trip: Duration,
    support_duration: Duration,
}

impl SupportView {
    /// The epoch of a node's support, unless it has lapsed.
    fn live_epoch(&self, node: NodeId) -> Option<Epoch> {
        if self.gone.contains_key(&node) {
            return None;
        }
        Some(self.received.get(&node)?.epoch)
    }

    /// What has happened since an earlier view.
    fn updates_since(&self, earlier: &Self) -> Vec<SupportUpdate> {
        let mut updates = Vec::new();
        for (&node, &epoch) in &earlier.given {
            if self.given.get(&node) != Some(&epoch) {
                updates.push(SupportUpdate::Withdrawn(node, epoch));
            }
        }
        for &node in earlier.received.keys() {
            if earlier.live_epoch(node).is_some() && self.live_epoch(node).is_none() {
                updates.push(SupportUpdate::Lapsed(node));
            }
        }
        for (&node, support) in &self.received {
            let was_live = earlier.live_epoch(node);
            match self.live_epoch(node) {
                Some(epoch) if was_live != Some(epoch) => {
                    updates.push(SupportUpdate::Gained(node, epoch))
                }
                None if was_live.is_none() && earlier.received.get(&node) != Some(support) => {
                    updates.push(SupportUpdate::Late(node));
                }
                _ => {}
            }
        }
        updates
    }
}

/// Where a store learns about support.
pub(crate) enum SupportSource {
    Own(Box<Liveness>),
    Sibling(SupportView),
}

impl SupportSource {
    pub(crate) fn own(&self) -> Option<&Liveness> {
        if let Self::Own(liveness) = self { Some(liveness) } else { None }
    }

    pub(crate) fn support_from(&self, node: NodeId) -> Option<Support> {
        match self {
            Self::Own(liveness) => liveness.support_from(node),
            Self::Sibling(view) => view.received.get(&node).copied(),
        }
    }

    pub(crate) fn support_for(&self, node: NodeId) -> Option<Epoch> {
        match self {
            Self::Own(liveness) => liveness.support_for(node),
            Self::Sibling(view) => view.given.get(&node).copied(),
        }
    }

    pub(crate) fn round_trip(&self) -> Duration {
        match self {
            Self::Own(liveness) => liveness.round_trip(),
            Self::Sibling(view) => view.round_trip,
        }
    }

    pub(crate) fn support_duration(&self) -> Duration {
        match self {
            Self::Own(liveness) => liveness.config().support_duration,
            Self::Sibling(view) => view.support_duration,
        }
    }
}

impl Store {
    /// Creates an empty store for the same node, which exchanges no support itself. Its driver must pass it the
    /// [views](Store::support_view) of this store, and must use the same clock for both. A range may have a replica in only one.
    #[must_use]
    pub fn sibling(&self) -> Store {
        let source = self.support_view().map(SupportSource::Sibling);
        let mut sibling = Store::with(self.now, self.node, self.config.clone(), source);
        sibling.gone = self.gone.clone();
        sibling
    }

    /// The view for [`Store::handle_support`]. `None` without store liveness, and for a sibling.
    #[must_use]
    pub fn support_view(&self) -> Option<SupportView> {
        let liveness = self.liveness.as_ref()?.own()?;
        Some(SupportView {
            given: liveness.given().collect(),
            received: liveness.received().collect(),
            gone: self.gone.clone(),
            round_trip: liveness.round_trip(),
            support_duration: liveness.config().support_duration,
        })
    }

    /// A number that changes when support begins or ends. The siblings should then get a view at once. They also need one in
    /// each heartbeat interval, or their leases end.
    #[must_use]
    pub fn support_version(&self) -> u64 {
        self.liveness.as_ref().and_then(SupportSource::own).map_or(0, Liveness::version)
    }

    /// Applies a view of the store from which this sibling was created.
    ///
    /// # Panics
    /// If this store is no sibling of one with store liveness.
    pub fn handle_support(&mut self, now: Duration, view: SupportView) {
        self.now = self.now.max(now);
        let were_gone: Vec<_> =
            self.gone.keys().copied().filter(|&node| self.is_gone(node)).collect();
        let Some(SupportSource::Sibling(known)) = &mut self.liveness else {
            panic!("only a sibling follows another store");
        };
        for update in view.updates_since(known) {
            self.waves.tell(update);
        }
        // This sibling may have received a more recent message from a node than the first store has.
        let mut gone = view.gone.clone();
        for (node, until) in &mut gone {
            *until = self.gone.get(node).copied().flatten().max(*until);
        }
        self.gone = gone;
        *known = view;
        if were_gone.into_iter().any(|node| !self.is_gone(node)) {
            self.unpark();
        }
    }

    /// Stops or resumes the requests for support. Without them, all followers on other nodes soon elect new leaders. The store
    /// still supports others.
    pub fn set_asks_for_support(&mut self, asks: bool) {
        if let Some(SupportSource::Own(liveness)) = &mut self.liveness {
            liveness.set_asks(asks);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PEER: NodeId = NodeId(2);

    fn view(epoch: u64, until_s: u64, has_lapsed: bool) -> SupportView {
        let support = Support { epoch: Epoch(epoch), until: Duration::from_secs(until_s) };
        SupportView {
            given: [(PEER, Epoch(epoch))].into(),
            received: [(PEER, support)].into(),
            gone: if has_lapsed { [(PEER, None)].into() } else { BTreeMap::new() },
            ..SupportView::default()
        }
    }

    #[test]
    fn a_renewal_is_no_update_unless_it_comes_too_late() {
        assert_eq!(view(1, 2, false).updates_since(&view(1, 1, false)), []);
        assert_eq!(
            view(1, 2, true).updates_since(&view(1, 1, false)),
            [SupportUpdate::Lapsed(PEER)]
        );
        assert_eq!(view(1, 3, true).updates_since(&view(1, 2, true)), [SupportUpdate::Late(PEER)]);
    }

    #[test]
    fn skipped_views_hide_no_change_of_an_epoch() {
        let updates = view(3, 9, false).updates_since(&view(1, 1, false));
        assert_eq!(
            updates,
            [SupportUpdate::Withdrawn(PEER, Epoch(1)), SupportUpdate::Gained(PEER, Epoch(3))]
        );
    }
}
