//! Splits and merges of ranges. Each keyspace has a queue of requests, and runs one [`LayoutChange`] at a time.
//!
//! | step | split | merge |
//! |---|---|---|
//! | the catalog begins | reserves the *right-hand range*, on the nodes of the old range | |
//! | all nodes of both ranges report that they are prepared | each has an uninitialized replica of the right-hand range | |
//! | the sequencer runs the change | the old range gives the right-hand range its keys | the left range takes the keys in steps, or the sequencer refuses |
//! | a leader reports the end | that of the right-hand range, which proves that a quorum has the keys | that of the sequencer |
//!
//! Only the last step changes the spans of the descriptors, so they always cover their keyspace exactly once. The replicas of the two
//! ranges do not move meanwhile. A keyspace with one range needs its first split before any other.
//!
//! INVARIANT: The catalog cancels a change only before all nodes are prepared, or in a [recovery].
//!
//! INVARIANT: A node knows of a change before one of its ranges commits it. So a recovered catalog has every change that the remaining
//! replicas have.

pub(crate) mod recovery;
mod requests;

use bytes::Bytes;
use keyspace::split::LayoutChange;
use keyspace::{Error, Transaction};
use multiraft::RangeId;
use mvcc::shown_key;
use placement::{Disk, Duty, Node, Placement};
use prost::Message;
use proto::quorate::v1::RefusedMerge;

pub use self::requests::{PIECES_MAX, SplitMergeReason, SplitMergeRequest};
pub(crate) use self::requests::{enqueue, request};
use crate::change::Editor;
use crate::read::{count, store};
use crate::{
    Catalog, Keyspace, KeyspacePhase, Placed, RangeDescriptor, Work, events, keys, keyspaces,
    ranges,
};

/// The state of the splits and merges in one keyspace.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct SplitsAndMerges {
    /// The requests that are not complete. The first one is that of the running change.
    #[prost(message, repeated, tag = "1")]
    pub queue: Vec<SplitMergeRequest>,
    /// The running change.
    #[prost(message, optional, tag = "2")]
    pub running: Option<LayoutChange>,
    /// The nodes that it still waits for.
    #[prost(fixed64, repeated, tag = "3")]
    pub unprepared: Vec<u64>,
    /// Whether a recovery may still cancel it.
    #[prost(bool, tag = "4")]
    is_examined: bool,
    /// The number of the last change that has begun.
    #[prost(uint64, tag = "5")]
    pub last_begun: u64,
    /// The number of the last change that the descriptors show.
    #[prost(uint64, tag = "6")]
    pub last_done: u64,
    /// The part of the keys that the running merge has copied, in percent.
    #[prost(uint64, tag = "7")]
    pub copied_percent: u64,
    /// The last merge that an operator has asked for, if the sequencer has refused it.
    #[prost(message, optional, tag = "8")]
    pub refused_merge: Option<RefusedMerge>,
}

/// Why a sequencer has refused a merge. It reports the first of these causes that it finds after its decision.
#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
pub enum MergeRefusal {
    /// One of the two ranges has lost all its replicas.
    LostRange = 0,
    /// A node of the left range has a full disk.
    FullDisk = 1,
    /// The keyspace is not compacted beyond the last write of the right range.
    History = 2,
    /// A backup still needs the history of the right range.
    Backup = 3,
    /// No lasting cause is left. Usually the right range had a write in flight.
    Interrupted = 4,
}

impl MergeRefusal {
    /// The cause and its remedy, to follow the word "because".
    fn describe(self, change: &LayoutChange, written_at: i64) -> String {
        let LayoutChange { left, right, .. } = change;
        match self {
            Self::LostRange => {
                "one of them has lost all its replicas: see `quorate status`".to_owned()
            }
            Self::FullDisk => {
                format!("a node of range {left} has a full disk: see `quorate status`")
            }
            Self::History => format!(
                "range {right} still has history. Compact the keyspace at a later revision than that of the range's last write, which \
                 is at most {written_at}. If there is no later one yet, first put a key into another range"
            ),
            Self::Backup => format!(
                "the backup has not stored the history of range {right} yet: see `quorate backup status`"
            ),
            Self::Interrupted => format!("range {right} was in use: try again"),
        }
    }
}

impl SplitsAndMerges {
    /// The change that the ranges may commit.
    #[must_use]
    pub fn permitted(&self) -> Option<&LayoutChange> {
        self.running.as_ref().filter(|_| self.unprepared.is_empty() && !self.is_examined)
    }

    /// The right-hand range of the running split. It has a descriptor, but is not among the keyspace's [ranges](Keyspace::ranges) yet.
    #[must_use]
    pub fn reserved(&self) -> Option<RangeId> {
        self.running.as_ref().filter(|change| !change.is_merge).map(|change| change.right())
    }

    /// Whether the running change concerns a range, so that it must not move.
    #[must_use]
    pub fn concerns(&self, range: RangeId) -> bool {
        self.running.as_ref().is_some_and(|change| [change.left, change.right].contains(&range.0))
    }

    /// Ends the running change, and keeps its request.
    fn stop(&mut self) -> Option<LayoutChange> {
        (self.unprepared, self.is_examined) = (Vec::new(), false);
        self.copied_percent = 0;
        self.running.take()
    }
}

/// A report on the running change of a keyspace. Without a number, it only lets the queue advance.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct SplitMergeReport {
    /// The number of the change.
    #[prost(uint64, tag = "1")]
    pub number: u64,
    /// The node that is prepared, or 0 in the report of a leader.
    #[prost(fixed64, tag = "2")]
    pub prepared: u64,
    /// Present if the sequencer has refused the merge.
    #[prost(enumeration = "MergeRefusal", optional, tag = "3")]
    pub refusal: Option<i32>,
    /// With a refusal: the revision of the last write to the right range, or a later one if a split has created the range since.
    #[prost(int64, tag = "6")]
    pub written_at: i64,
    /// See [`Keyspace::recoveries`]. A later recovery may have lost the result.
    #[prost(uint64, tag = "4")]
    pub recoveries: u64,
    /// Present if a merge has not ended yet: see [`SplitsAndMerges::copied_percent`].
    #[prost(uint64, optional, tag = "5")]
    pub copied_percent: Option<u64>,
}

/// Returns why no split or merge of these ranges can begin now, to follow the words "waits for". `None` if one can begin.
fn obstacle(
    catalog: &impl Catalog,
    keyspace: &Keyspace,
    ranges: &[RangeDescriptor],
    nodes: &[Node],
) -> Result<Option<String>, Error> {
    if keyspace.follow_job != 0 {
        return Ok(Some("the promotion of the keyspace".to_owned()));
    }
    if keyspace.phase() != KeyspacePhase::Ready || catalog.counts()?.recovery != 0 {
        return Ok(Some("the end of a job".to_owned()));
    }
    for range in ranges {
        if let Some(node) = unfit(range.placement.wanted().map(|one| one.node), nodes) {
            return Ok(Some(format!("node {node}, which is down, full or leaving")));
        }
        if range.placement.has_quarantined() {
            return Ok(Some(format!("the quarantined replicas of range {}", range.id)));
        }
        if range.placement.is_moving() || range.recovery.is_some() || range.is_refilling {
            return Ok(Some(format!("the move of range {}", range.id)));
        }
    }
    let copies = |job: &crate::Job| matches!(&job.work, Some(Work::Load(load)) if load.source == keyspace.id && !load.is_loaded);
    Ok(catalog
        .running_jobs()?
        .into_iter()
        .find(copies)
        .map(|job| format!("job {}, which copies the keyspace", job.id)))
}

/// Returns the name of the first of these nodes that cannot take part in a split or merge, because it is down, full or leaving.
fn unfit(mut ids: impl Iterator<Item = u64>, nodes: &[Node]) -> Option<String> {
    let is_fit =
        |node: &Node| node.is_up() && node.disk != Disk::Full && node.duty != Duty::Leaving;
    let id = ids.find(|&id| !nodes.iter().any(|node| node.id == id && is_fit(node)))?;
    Some(crate::jobs::name_of(nodes, id))
}

impl Keyspace {
    /// What its first queued split or merge waits for, as the end of a sentence with "waits for". `None` if nothing is queued, or
    /// if a [`SplitMergeReport`] would advance the queue.
    ///
    /// # Errors
    /// If the catalog cannot be read.
    pub fn split_or_merge_waits_for(
        &self,
        catalog: &impl Catalog,
        nodes: &[Node],
    ) -> Result<Option<String>, Error> {
        let SplitsAndMerges { running, unprepared, queue, copied_percent, .. } =
            &self.splits_and_merges;
        if let Some(LayoutChange { left, right, .. }) = running {
            return Ok(match unprepared.first() {
                _ if unfit(unprepared.iter().copied(), nodes).is_some() => None,
                Some(&node) => Some(format!("node {}", crate::jobs::name_of(nodes, node))),
                None if *copied_percent > 0 => Some(format!(
                    "the sequencer and the ranges {left} and {right}, which have copied {copied_percent} % of the keys"
                )),
                None => Some(format!("the sequencer and the ranges {left} and {right}")),
            });
        }
        let mut first = None;
        for request in queue {
            let ranges = request.ranges(catalog, self)?;
            if ranges.iter().any(|range| range.placement.is_lost(nodes)) {
                return Ok(None);
            }
            let Some(found) = obstacle(catalog, self, &ranges, nodes)? else { return Ok(None) };
            first.get_or_insert(found);
        }
        Ok(first)
    }
}

/// Begins the first change that is possible, unless one is running. Drops the requests that need none. The caller stores the keyspace.
fn advance(editor: &mut Editor<'_, '_>, keyspace: &mut Keyspace) -> Result<(), Error> {
    let nodes = editor.nodes()?;
    // Cancel the change if a node that it waits for cannot prepare. Do not cancel during a recovery: the lost entries may have recorded
    // that all nodes were prepared.
    if editor.txn.counts()?.recovery == 0
        && unfit(keyspace.splits_and_merges.unprepared.iter().copied(), &nodes).is_some()
    {
        cancel(editor.txn, keyspace)?;
    }
    let mut at = 0;
    while keyspace.splits_and_merges.running.is_none()
        && let Some(request) = keyspace.splits_and_merges.queue.get(at).cloned()
    {
        let ranges = request.ranges(editor.txn, keyspace)?;
        if let Some(problem) = request.problem(editor.txn, keyspace)? {
            events::record(
                editor,
                request.kind(),
                format!("keyspace {}: {request} is dropped, because {problem}", keyspace.name),
            )?;
            keyspace.splits_and_merges.queue.remove(at);
        } else if ranges.is_empty() {
            request.pin(editor.txn, keyspace)?;
            keyspace.splits_and_merges.queue.remove(at);
        } else if obstacle(editor.txn, keyspace, &ranges, &nodes)?.is_none() {
            keyspace.splits_and_merges.queue[..=at].rotate_right(1);
            begin(editor.txn, keyspace, &request, &ranges)?;
        } else {
            at += 1;
        }
    }
    Ok(())
}

fn begin(
    txn: &mut Transaction<'_>,
    keyspace: &mut Keyspace,
    request: &SplitMergeRequest,
    ranges: &[RangeDescriptor],
) -> Result<(), Error> {
    assert!(
        keyspace.splits_and_merges.running.is_none(),
        "a keyspace runs one split or merge at a time"
    );
    assert_eq!(keyspace.follow_job, 0, "the copy of a source has one range");
    let is_moving = ranges.iter().any(|range| range.placement.is_moving());
    assert!(!is_moving, "a range does not move during its split or merge");
    let (left, number) = (&ranges[0], keyspace.splits_and_merges.last_begun + 1);
    let key = if keyspace.is_split() { request.key.clone() } else { Bytes::new() };
    let mut nodes: Vec<_> =
        ranges.iter().flat_map(|range| range.placement.wanted()).map(|one| one.node).collect();
    nodes.sort_by_key(|&node| (node != left.placement.leader, node));
    nodes.dedup();
    let right = if let Some(right) = ranges.get(1) {
        right.id
    } else {
        let id = count(txn, |counts| {
            (counts.last_range, counts.data_ranges) =
                (counts.last_range + 1, counts.data_ranges + 1);
            counts.last_range
        })?;
        let right_hand = RangeDescriptor {
            id,
            sequencer: left.sequencer().unwrap_or(left.id()).0,
            start: key.clone(),
            generation: 0,
            placement: Placement {
                initial_members: 0,
                is_manual: left.placement.is_manual,
                ..Placement::bootstrapped(&nodes)
            },
            span_version: number,
            right_hand_replicas: nodes.len() as u64,
            is_automatic: request.reason().is_automatic(),
            is_for_load: request.reason() == SplitMergeReason::Load,
            refusal: crate::Refusal::None.into(),
            ends_space_alarm: false,
            ..left.clone()
        };
        ranges::put(txn, &right_hand).map(|()| id)?
    };
    let splits_and_merges = &mut keyspace.splits_and_merges;
    splits_and_merges.running =
        Some(LayoutChange { number, left: left.id, right, key, is_merge: request.is_merge });
    (splits_and_merges.last_begun, splits_and_merges.unprepared) = (number, nodes);
    Ok(())
}

/// Ends the running change without an effect. The caller stores the keyspace.
pub(crate) fn cancel(txn: &mut Transaction<'_>, keyspace: &mut Keyspace) -> Result<(), Error> {
    keyspace
        .splits_and_merges
        .reserved()
        .map_or(Ok(()), |right_hand| delete(txn, keyspace, right_hand))?;
    keyspace.splits_and_merges.stop();
    Ok(())
}

fn delete(txn: &mut Transaction<'_>, keyspace: &mut Keyspace, range: RangeId) -> Result<(), Error> {
    keyspace.ranges =
        keyspace.ranges().filter(|&id| id != range).flat_map(|id| id.0.to_be_bytes()).collect();
    count(txn, |counts| counts.data_ranges = counts.data_ranges.saturating_sub(1))?;
    ranges::delete(txn, range)
}

#[cfg_attr(feature = "broken", broken::variants)]
pub(crate) fn report(
    editor: &mut Editor<'_, '_>,
    range: RangeId,
    report: SplitMergeReport,
) -> Result<(), Error> {
    let Some(Placed { keyspace: before, .. }) = editor.txn.placed(range)? else { return Ok(()) };
    let mut keyspace = before.clone();
    if keyspace
        .splits_and_merges
        .running
        .as_ref()
        .is_some_and(|change| change.number == report.number)
    {
        keyspace.splits_and_merges.unprepared.retain(|&node| node != report.prepared);
        // The end of a merge deletes the right range, so a report on its progress must not count as that (P7).
        let copied_percent = report.copied_percent;
        // broken EndsMergeBeforeLastStep: let copied_percent = None::<u64>;
        if let Some(percent) = copied_percent {
            keyspace.splits_and_merges.copied_percent =
                keyspace.splits_and_merges.copied_percent.max(percent.min(100));
        } else if report.prepared == 0 && report.recoveries == keyspace.recoveries {
            end(editor, &mut keyspace, report)?;
        }
    }
    advance(editor, &mut keyspace)?;
    if keyspace == before { Ok(()) } else { keyspaces::put(editor.txn, &keyspace) }
}

fn end(
    editor: &mut Editor<'_, '_>,
    keyspace: &mut Keyspace,
    report: SplitMergeReport,
) -> Result<(), Error> {
    let (Some(change), Some(request)) =
        (keyspace.splits_and_merges.stop(), keyspace.splits_and_merges.queue.first().cloned())
    else {
        return Ok(());
    };
    let (LayoutChange { left, right, is_merge, .. }, key) =
        (change.clone(), shown_key(&change.key));
    let is_refused = is_merge && report.refusal.is_some();
    let what = match is_merge {
        true if is_refused => {
            let cause = report.refusal().describe(&change, report.written_at);
            format!("range {right} is not merged into range {left}, because {cause}")
        }
        true => {
            format!("range {right} is merged into range {left}, which removes the boundary {key}")
        }
        false if change.key.is_empty() => {
            format!("range {left} becomes the sequencer, and range {right} takes its keys")
        }
        false => format!("range {left} splits at {key}, where range {right} begins"),
    };
    if !change.key.is_empty() {
        keyspace.splits_and_merges.queue.remove(0);
    }
    if !is_refused {
        change_spans(editor.txn, keyspace, &change)?;
    } else if !request.reason().is_automatic() {
        keyspace.splits_and_merges.refused_merge =
            Some(RefusedMerge { key: change.key.clone(), cause: what.clone() });
    }
    events::record(
        editor,
        request.kind(),
        format!("keyspace {}: {what} ({})", keyspace.name, request.reason()),
    )
}

fn change_spans(
    txn: &mut Transaction<'_>,
    keyspace: &mut Keyspace,
    change: &LayoutChange,
) -> Result<(), Error> {
    let find = |id| txn.descriptor(RangeId(id))?.ok_or(Error::KeyspaceNotFound);
    let (mut left, right) = (find(change.left)?, find(change.right)?);
    left.sequencer()
        .into_iter()
        .chain([left.id()])
        .try_for_each(|range| keep_bootstrap_row(txn, range))?;
    if change.is_merge {
        delete(txn, keyspace, right.id())?;
    } else {
        let with_right_hand = |id| [id].into_iter().chain((id == left.id()).then_some(right.id()));
        keyspace.ranges =
            keyspace.ranges().flat_map(with_right_hand).flat_map(|id| id.0.to_be_bytes()).collect();
    }
    left.end = if change.is_merge { right.end } else { right.start };
    (left.span_version, keyspace.splits_and_merges.last_done) = (change.number, change.number);
    ranges::put(txn, &left)
}

/// Saves the first row of a range before a split or merge changes it. An initial member that has been down since the range was created must
/// bootstrap with the original span or layout.
#[cfg_attr(feature = "broken", broken::variants)]
fn keep_bootstrap_row(txn: &mut Transaction<'_>, range: RangeId) -> Result<(), Error> {
    // broken BootstrapsWithLatestSpan: return Ok(());
    let key = keys::numbered(keys::BOOTSTRAP_ROWS, range.0);
    match txn.placed(range)?.filter(|placed| placed.range.right_hand_replicas == 0) {
        Some(placed) if txn.value(&key)?.is_none() => {
            let (row, value) = txn.bootstrap_row(&placed)?.unwrap_or_default();
            store(txn, &key, &BootstrapRow { key: row, value })
        }
        _ => Ok(()),
    }
}

/// See [`Catalog::bootstrap_row`]. The key is empty if there is none.
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct BootstrapRow {
    #[prost(bytes = "bytes", tag = "1")]
    pub(crate) key: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    pub(crate) value: Bytes,
}
