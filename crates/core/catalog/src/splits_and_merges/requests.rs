//! Decides which requests for splits and merges enter the queue of a keyspace.

use std::fmt;

use bytes::Bytes;
use keyspace::{Error, Transaction};
use multiraft::RangeId;
use mvcc::shown_key;
use placement::{Node, Rules};
use prost::Message;

use crate::change::Editor;
use crate::{
    CLUSTER_RANGES_MAX, Catalog, KEYSPACE_RANGES_MAX, Keyspace, KeyspaceId, KeyspacePhase,
    PrefixRules, RangeDescriptor, SplitMode, all_members, keyspaces, ranges,
};

/// The maximum length of the queue, and the length from which automatic requests are ignored. The leaders of the ranges retry those.
const QUEUED_MAX: usize = 128;
const AUTOMATIC_MAX: usize = 16;

/// The maximum number of ranges into which one request divides a range.
pub const PIECES_MAX: usize = 16;

/// Why a boundary is added or removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
pub enum SplitMergeReason {
    /// An operator has asked for it.
    Operator = 0,
    /// A prefix with rules begins or ends there.
    Rule = 1,
    /// The range is too large.
    Size = 2,
    /// The range saturates its node.
    Load = 3,
    /// The range and its left neighbour are small and idle.
    Idle = 4,
}

impl SplitMergeReason {
    pub(super) fn is_automatic(self) -> bool {
        !matches!(self, Self::Operator | Self::Rule)
    }
}

impl fmt::Display for SplitMergeReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Operator => "operator",
            Self::Rule => "rule for a prefix",
            Self::Size => "size",
            Self::Load => "load",
            Self::Idle => "small and idle",
        })
    }
}

/// A request to add or to remove a boundary. The response only says that it is queued.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct SplitMergeRequest {
    /// The id of the keyspace.
    #[prost(uint64, tag = "1")]
    pub keyspace: u64,
    /// The boundary.
    #[prost(bytes = "bytes", tag = "2")]
    pub key: Bytes,
    /// Whether to remove it.
    #[prost(bool, tag = "3")]
    pub is_merge: bool,
    /// Why.
    #[prost(enumeration = "SplitMergeReason", tag = "4")]
    pub reason: i32,
    /// An automatic request is ignored unless the range of the key has this [version](RangeDescriptor::span_version).
    #[prost(uint64, tag = "5")]
    pub span_version: u64,
    /// Further boundaries in the same range, for an automatic split. Each becomes a request of its own in the queue.
    #[prost(bytes = "bytes", repeated, tag = "15")]
    pub further_keys: Vec<Bytes>,
}

impl fmt::Display for SplitMergeRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the {} at {}", self.kind(), shown_key(&self.key))
    }
}

impl SplitMergeRequest {
    pub(crate) fn has_known_reason(&self) -> bool {
        SplitMergeReason::is_valid(self.reason)
    }

    pub(super) fn kind(&self) -> &'static str {
        if self.is_merge { "merge" } else { "split" }
    }

    /// The range to split, or the two to merge. There are none if the request needs no change.
    pub(super) fn ranges(
        &self,
        catalog: &impl Catalog,
        keyspace: &Keyspace,
    ) -> Result<Vec<RangeDescriptor>, Error> {
        let Some(range) = catalog.locate(keyspace, &self.key)? else { return Ok(Vec::new()) };
        Ok(match (self.is_merge, range.start == self.key) {
            (false, false) => vec![range],
            (true, true) if range.is_automatic || !self.reason().is_automatic() => {
                let left =
                    catalog.descriptor(keyspace.range_before(range.id()).unwrap_or(RangeId(0)))?;
                left.map_or_else(Vec::new, |left| vec![left, range])
            }
            _ => Vec::new(),
        })
    }

    /// Returns why the request must be refused or dropped, if there is a reason that waiting does not remove.
    pub(super) fn problem(
        &self,
        catalog: &impl Catalog,
        keyspace: &Keyspace,
    ) -> Result<Option<String>, Error> {
        let needs_it = |rules: &&PrefixRules| rules.boundaries().any(|key| key == self.key);
        let (ranges, nodes) = (self.ranges(catalog, keyspace)?, catalog.nodes()?);
        Ok(if let Err(problem) = crate::check_boundaries(std::slice::from_ref(&self.key)) {
            Some(problem.to_string())
        } else if let Some(lost) = ranges.iter().find(|range| range.placement.is_lost(&nodes)) {
            Some(format!("range {} has lost all its replicas", lost.id))
        } else if self.is_merge {
            let rules = keyspace.prefix_rules.iter().find(needs_it);
            rules.map(|rules| {
                format!("the rules of the prefix {} need this boundary", shown_key(&rules.prefix))
            })
        } else if ranges.is_empty() {
            None
        } else if keyspace.data_ranges().len() >= KEYSPACE_RANGES_MAX {
            Some(format!("a keyspace can have at most {KEYSPACE_RANGES_MAX} data ranges"))
        } else {
            let is_full = catalog.counts()?.data_ranges >= CLUSTER_RANGES_MAX;
            is_full.then(|| format!("a cluster can have at most {CLUSTER_RANGES_MAX} data ranges"))
        })
    }

    /// Keeps an existing boundary from automatic merges, if an operator or a rule has asked for it.
    pub(super) fn pin(&self, txn: &mut Transaction<'_>, keyspace: &Keyspace) -> Result<(), Error> {
        match txn.locate(keyspace, &self.key)? {
            Some(range)
                if range.is_automatic && !self.is_merge && !self.reason().is_automatic() =>
            {
                ranges::put(txn, &RangeDescriptor { is_automatic: false, ..range })
            }
            _ => Ok(()),
        }
    }

    /// Whether an automatic request is current and useful, and the only one for its range.
    fn is_wanted(&self, editor: &Editor<'_, '_>, keyspace: &Keyspace) -> Result<bool, Error> {
        let (splits_and_merges, nodes) = (&keyspace.splits_and_merges, editor.nodes()?);
        let Some(range) = editor.txn.locate(keyspace, &self.key)? else { return Ok(false) };
        let rules = keyspace.rules_of(&range);
        let usable = nodes.iter().filter(|node| rules.can_use(node));
        let nodes_needed = keyspace.nodes_to_spread(rules);
        let is_permitted = keyspace.settings.split() != SplitMode::Never
            && (!keyspace.awaits_demand() || usable.clone().count() >= nodes_needed);
        let load = |node| editor.facts.survey.loads.get(&node).copied().unwrap_or(0);
        let has_room = |node: &&Node| {
            range.placement.on(node.id).is_none()
                && 2 * load(node.id) < load(range.placement.leader)
        };
        let spreads = rules.target() + usable.filter(has_room).count() >= nodes_needed;
        Ok(is_permitted
            && (self.reason() != SplitMergeReason::Load || spreads)
            && self.further_keys.iter().all(|key| range.span().keys().contains(key))
            && range.span_version == self.span_version
            && splits_and_merges.queue.len() < AUTOMATIC_MAX
            && !splits_and_merges
                .queue
                .iter()
                .any(|other| range.span().keys().contains(&other.key))
            && !editor.txn.settings()?.is_paused)
    }
}

impl Keyspace {
    /// Whether it has one range, and splits that only on demand.
    #[must_use]
    pub fn awaits_demand(&self) -> bool {
        self.settings.split() == SplitMode::OnDemand && !self.is_split()
    }

    /// The number of usable nodes that a split for load needs to pay off. The first split needs more, because it makes each write more
    /// expensive.
    #[must_use]
    pub fn nodes_to_spread(&self, rules: &Rules) -> usize {
        if self.awaits_demand() { 2 * rules.target() } else { rules.target() + 1 }
    }
}

/// Adds a request to the queue, or fails if it is impossible or the queue is full. The caller stores the keyspace. The placement controller
/// later advances the queue.
pub(crate) fn enqueue(
    txn: &Transaction<'_>,
    keyspace: &mut Keyspace,
    request: SplitMergeRequest,
) -> Result<(), Error> {
    if let Some(problem) = request.problem(txn, keyspace)? {
        return Err(Error::Unsafe(problem));
    }
    let (is_running, queue) =
        (keyspace.splits_and_merges.running.is_some(), &mut keyspace.splits_and_merges.queue);
    // The last request for a boundary counts, so a merge withdraws a split that has not begun.
    if let Some(earlier) =
        queue.iter_mut().skip(is_running.into()).rfind(|other| other.key == request.key)
    {
        *earlier = request;
    } else if queue.len() < QUEUED_MAX {
        queue.push(request);
    } else {
        return Err(Error::Unsafe(format!(
            "{QUEUED_MAX} splits and merges are waiting: see `quorate status`"
        )));
    }
    Ok(())
}

pub(crate) fn request(
    editor: &mut Editor<'_, '_>,
    mut request: SplitMergeRequest,
) -> Result<(), Error> {
    let mut keyspace =
        editor.txn.keyspace(KeyspaceId(request.keyspace))?.ok_or(Error::KeyspaceNotFound)?;
    if keyspace.phase() != KeyspacePhase::Ready {
        return Err(Error::KeyspaceNotReady);
    }
    // Ignore automatic requests while `default` is replicated on all members, because only an administrator may end that.
    if request.reason().is_automatic() && keyspace.rules.replicated_on_all_members {
        return Ok(());
    }
    if keyspace.follow_job != 0 && !request.reason().is_automatic() {
        let text = "a keyspace has one range while it follows a source: promote it first";
        return Err(Error::Unsafe(text.to_owned()));
    }
    if request.reason().is_automatic() && !request.is_wanted(editor, &keyspace)? {
        return Ok(());
    }
    let is_queued = keyspace.splits_and_merges.queue.iter().any(|other| other.key == request.key);
    if request.is_merge && !is_queued && request.ranges(editor.txn, &keyspace)?.is_empty() {
        let key = shown_key(&request.key);
        return Err(Error::Unsafe(format!("no range begins at {key}: see `quorate range list`")));
    }
    if !request.reason().is_automatic() {
        keyspace.splits_and_merges.refused_merge.take_if(|refused| refused.key == request.key);
    }
    let further_keys = std::mem::take(&mut request.further_keys);
    enqueue(editor.txn, &mut keyspace, request.clone())?;
    for key in further_keys.into_iter().take(PIECES_MAX - 2) {
        enqueue(editor.txn, &mut keyspace, SplitMergeRequest { key, ..request.clone() })?;
    }
    all_members::end_for_split(editor, &mut keyspace)?;
    super::advance(editor, &mut keyspace)?;
    keyspaces::put(editor.txn, &keyspace)
}
