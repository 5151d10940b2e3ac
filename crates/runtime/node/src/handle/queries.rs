//! Reads the data ranges of a split keyspace.
//!
//! After a query, the core thread *attaches* the local replica of its range. Frontends then read this replica without the core, for their
//! own clients and for other nodes. A replica that they no longer read is detached, so that it can hibernate. If a peer has answered a
//! query, the core of the asking node tells its frontends, which then ask that peer directly for a few seconds.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::sync::{Arc, PoisonError, RwLock};

use keyspace::split::{Layout, Read, ReadKind, ReadStep, SequencerCache};
use keyspace::{Error, Request, Response};
use multiraft::{NodeId, RangeId};
use mvcc::View;

use super::{Handle, Served};

/// A replica is detached after this many checks without a read, and the core chooses a peer again. There are two checks in a second.
const CHECKS_MAX: u32 = 10;

/// Frontends avoid a peer for this many checks after it has left a batch unanswered.
const SILENT_CHECKS: u32 = 4;

/// The replicas of data ranges that frontends use without the core.
#[derive(Default)]
pub(crate) struct Attached {
    /// The attached replicas, each with the number of checks since its last read.
    local: RwLock<BTreeMap<RangeId, (Arc<Served>, AtomicU32)>>,
    answerers: RwLock<Answerers>,
}

/// The peers that frontends ask directly. Each entry has the number of checks since its creation.
#[derive(Default)]
struct Answerers {
    chosen: BTreeMap<RangeId, (NodeId, u32)>,
    /// The peers that have left a batch unanswered. This is separate from `chosen`: the core of such a peer may still answer, so the local
    /// core may choose it again.
    silent: BTreeMap<NodeId, u32>,
}

impl Answerers {
    fn get(&self, range: RangeId) -> Option<NodeId> {
        let (node, _) = self.chosen.get(&range)?;
        (!self.silent.contains_key(node)).then_some(*node)
    }

    fn choose(&mut self, range: RangeId, node: NodeId) {
        self.chosen.insert(range, (node, 0));
    }

    fn was_silent(&mut self, node: NodeId) {
        self.silent.insert(node, 0);
    }

    fn expire(&mut self) {
        let stays = |checks: &mut u32, max| {
            *checks += 1;
            *checks < max
        };
        self.chosen.retain(|_, (_, checks)| stays(checks, CHECKS_MAX));
        self.silent.retain(|_, checks| stays(checks, SILENT_CHECKS));
    }
}

impl Attached {
    pub(crate) fn view(&self, range: RangeId) -> Option<View> {
        let all = self.local.read().unwrap_or_else(PoisonError::into_inner);
        let (served, idle) = all.get(&range)?;
        idle.store(0, Relaxed);
        // The replica may end at any time, so the check follows the view.
        let view = served.view();
        served.ended().is_none().then_some(view)
    }

    pub(crate) fn attach(&self, served: Arc<Served>) {
        self.local
            .write()
            .unwrap_or_else(PoisonError::into_inner)
            .insert(served.range, (served, 0.into()));
    }

    /// See [`Output::answerers`](node_core::Output::answerers).
    pub(crate) fn set_answerers(&self, new: &BTreeMap<RangeId, NodeId>) {
        for (&range, &node) in new {
            self.answerers.write().unwrap_or_else(PoisonError::into_inner).choose(range, node);
        }
    }

    /// Counts one check, and removes the replicas and peers that have expired.
    pub(crate) fn expire(&self) {
        self.local.write().unwrap_or_else(PoisonError::into_inner).retain(|_, (served, idle)| {
            served.ended().is_none() && idle.fetch_add(1, Relaxed) < CHECKS_MAX
        });
        self.answerers.write().unwrap_or_else(PoisonError::into_inner).expire();
    }
}

impl Handle {
    /// Whether the keyspace consists of a sequencer and data ranges in all views from now on. Otherwise `view` has its keys.
    #[must_use]
    pub fn is_split(&self, view: &View) -> bool {
        view.span_version() > 0 || self.served.layout.load().is_some()
    }

    /// The data ranges in a view of the sequencer.
    ///
    /// # Errors
    /// [`Error::RangeChanged`] if the view shows no sequencer; those of the view.
    pub fn layout(&self, sequencer: &View) -> Result<Arc<Layout>, Error> {
        let layout = Arc::new(match self.served.layout.load_full() {
            Some(known) => match known.replaced_in(sequencer)? {
                Some(new) => new,
                None => return Ok(known),
            },
            None => Layout::of(sequencer)?.ok_or(Error::RangeChanged)?,
        });
        self.served.layout.store(Some(Arc::clone(&layout)));
        Ok(layout)
    }

    /// The state of this node's replica of a data range, if it has one that was used recently.
    #[must_use]
    pub fn data_view(&self, range: RangeId) -> Option<View> {
        self.shared.attached.view(range)
    }

    /// The peer that has recently answered the core's queries for a data range.
    #[must_use]
    pub fn answerer(&self, range: RangeId) -> Option<NodeId> {
        let all = self.shared.attached.answerers.read().unwrap_or_else(PoisonError::into_inner);
        all.get(range)
    }

    /// Notes that a peer has left a batch of direct queries unanswered. For two seconds, it is no [`Handle::answerer`].
    pub fn answerer_was_silent(&self, node: NodeId) {
        self.shared
            .attached
            .answerers
            .write()
            .unwrap_or_else(PoisonError::into_inner)
            .was_silent(node);
    }

    /// Answers a request that needs no leader, in the state `sequencer` or a later one.
    pub(super) async fn read(&self, sequencer: View, request: &Request) -> Result<Response, Error> {
        let kind = ReadKind::Response(request);
        let limits = self.limits();
        if !self.is_split(&sequencer) || !request.reads_keys() {
            return keyspace::read(&sequencer, request, limits);
        }
        drop(sequencer);
        let sequencer = self.view();
        let layout = || self.layout(&sequencer);
        let mut read =
            Read::begin(SequencerCache::default().of(&sequencer, layout)?, kind, limits)?;
        drop(sequencer);
        loop {
            let step = read.advance(&|range| self.data_view(range), limits, &mut |_| true)?;
            match step {
                ReadStep::Ask(queries) => {
                    for result in self.query_all(queries).await {
                        read.receive(result, &mut |_| true);
                    }
                }
                ReadStep::Outdated => {
                    read = read.begin_again(&self.read_index().await?, kind, limits)?
                }
                ReadStep::Done(response) => return Ok(response),
                ReadStep::Interrupted => unreachable!("the views have no monitor"),
                ReadStep::Part(_) | ReadStep::Previewed(_) => {
                    unreachable!("the read is neither a stream nor a preview")
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_silent_peer_is_avoided_for_a_while_even_if_the_core_chooses_it() {
        let mut answerers = Answerers::default();
        answerers.choose(RangeId(8), NodeId(2));
        answerers.was_silent(NodeId(1));
        for _ in 0..SILENT_CHECKS {
            answerers.choose(RangeId(7), NodeId(1));
            assert_eq!(answerers.get(RangeId(7)), None);
            assert_eq!(answerers.get(RangeId(8)), Some(NodeId(2)));
            answerers.expire();
        }
        for _ in 1..CHECKS_MAX {
            assert_eq!(answerers.get(RangeId(7)), Some(NodeId(1)));
            answerers.expire();
        }
        assert_eq!(answerers.get(RangeId(7)), None);
    }
}
