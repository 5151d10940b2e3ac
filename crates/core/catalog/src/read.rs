//! Reads and writes records.

use std::collections::BTreeMap;

use bytes::Bytes;
use keyspace::split::{Layout, rows};
use keyspace::{Error, Transaction};
use multiraft::RangeId;
use mvcc::{KeySpan, View};
use placement::Node;
use prost::Message;
use proto::etcdserverpb as pb;

use crate::splits_and_merges::BootstrapRow;
use crate::{
    CopiedAdministrators, Event, Job, Keyspace, KeyspaceId, NodeRecord, Placed, RangeDescriptor,
    SYSTEM_RANGE, Settings, VersionRecord, keys, used_names,
};

/// The last ids that were assigned, and the numbers of records. No id is used twice.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Counts {
    /// The id of the last keyspace.
    #[prost(uint64, tag = "1")]
    pub last_keyspace: u64,
    /// The id of the last range.
    #[prost(uint64, tag = "2")]
    pub last_range: u64,
    /// The id of the last job.
    #[prost(uint64, tag = "3")]
    pub last_job: u64,
    /// The number of keyspaces, including `default`.
    #[prost(uint64, tag = "4")]
    pub keyspaces: u64,
    /// The number of jobs that have not ended.
    #[prost(uint64, tag = "5")]
    pub running_jobs: u64,
    /// The number of ended jobs that still have a record.
    #[prost(uint64, tag = "6")]
    pub ended_jobs: u64,
    /// The id of the running recovery, or 0.
    #[prost(uint64, tag = "7")]
    pub recovery: u64,
    /// The id of the last event.
    #[prost(uint64, tag = "8")]
    pub last_event: u64,
    /// The number of data ranges in all split keyspaces.
    #[prost(uint64, tag = "9")]
    pub data_ranges: u64,
    /// The id of this cluster, if it is a [copy](crate::Relocation::copy) of another one.
    #[prost(fixed64, optional, tag = "10")]
    pub copy: Option<u64>,
    /// The number of nodes that the cluster was set up with. Lost nodes still count.
    #[prost(uint64, tag = "11")]
    pub expected_nodes: u64,
}

impl Counts {
    /// The number of keyspaces that were ever deleted.
    #[must_use]
    pub fn deleted_keyspaces(&self) -> u64 {
        self.last_keyspace.saturating_sub(self.keyspaces)
    }

    fn last_ids(&self) -> [u64; 4] {
        [self.last_keyspace, self.last_range, self.last_job, self.last_event]
    }
}

/// Reads the records in a view of the system range, or in a transaction. All methods fail with [`Error::Storage`] if the
/// state cannot be read, or a record is invalid.
#[expect(clippy::missing_errors_doc, reason = "the trait describes them")]
pub trait Catalog {
    /// The value of a key.
    fn value(&self, key: &[u8]) -> Result<Option<Bytes>, Error>;

    /// The first `limit` keys of a span, with their values.
    fn values(&self, span: &KeySpan, limit: usize) -> Result<Vec<(Bytes, Bytes)>, Error>;

    /// The counts. All are 0 on a node that has not received the catalog yet.
    fn counts(&self) -> Result<Counts, Error> {
        Ok(record(self, &keys::COUNTS)?.unwrap_or_default())
    }

    /// The keyspace with this id.
    fn keyspace(&self, id: KeyspaceId) -> Result<Option<Keyspace>, Error> {
        record(self, &keys::numbered(keys::KEYSPACES, id.0))
    }

    /// The keyspace with this name.
    fn keyspace_named(&self, name: &str) -> Result<Option<Keyspace>, Error> {
        let id = record(self, &keys::named(keys::NAMES, name))?;
        id.map(|id| self.keyspace(KeyspaceId(id))?.ok_or_else(|| invalid("a name"))).transpose()
    }

    /// Up to `limit` keyspaces whose names follow `after`, in the order of their names.
    fn keyspaces_after(&self, after: &str, limit: usize) -> Result<Vec<Keyspace>, Error> {
        let start = keys::named(keys::NAMES, &format!("{after}\0"));
        let ids = records::<u64>(self, keys::NAMES, start, limit)?.into_iter();
        ids.map(|id| self.keyspace(KeyspaceId(id))?.ok_or_else(|| invalid("a name"))).collect()
    }

    /// Whether a keyspace had this name, was ready, and was deleted. Rarely this is also true for another name.
    fn was_used(&self, name: &str) -> Result<bool, Error> {
        used_names::contains(self, name)
    }

    /// The descriptor of a range. The system range has none.
    fn descriptor(&self, range: RangeId) -> Result<Option<RangeDescriptor>, Error> {
        record(self, &keys::numbered(keys::RANGES, range.0))
    }

    /// Up to `limit` descriptors, in the order of their ids from `first` on.
    fn descriptors(&self, first: RangeId, limit: usize) -> Result<Vec<RangeDescriptor>, Error> {
        records(self, keys::RANGES, keys::numbered(keys::RANGES, first.0), limit)
    }

    /// Whether a range had this id, and was deleted.
    fn was_deleted(&self, range: RangeId) -> Result<bool, Error> {
        let existed = SYSTEM_RANGE < range && range.0 <= self.counts()?.last_range;
        Ok(existed && self.descriptor(range)?.is_none())
    }

    /// A range with its keyspace.
    fn placed(&self, range: RangeId) -> Result<Option<Placed>, Error> {
        let Some(range) = self.descriptor(range)? else { return Ok(None) };
        let keyspace = self.keyspace(range.keyspace())?.ok_or_else(|| invalid("a range"))?;
        Ok(Some(Placed { keyspace, range }))
    }

    /// The only range or the sequencer of a keyspace. `None` while a job waits for a node that can load the keyspace.
    fn first_range(&self, keyspace: &Keyspace) -> Result<Option<RangeDescriptor>, Error> {
        keyspace.ranges().next().map_or(Ok(None), |range| self.descriptor(range))
    }

    /// The descriptors of a keyspace, in the order of [`Keyspace::ranges`].
    fn ranges_of(&self, keyspace: &Keyspace) -> Result<Vec<RangeDescriptor>, Error> {
        let find = |id| self.descriptor(id)?.ok_or_else(|| invalid("a keyspace"));
        keyspace.ranges().map(find).collect()
    }

    /// The spans of the data ranges of a split keyspace.
    fn layout(&self, keyspace: &Keyspace) -> Result<Layout, Error> {
        Layout::new(self.ranges_of(keyspace)?.iter().skip(1).map(RangeDescriptor::span).collect())
    }

    /// Returns the range of a keyspace that contains `key`, or `None` if the keyspace has no ranges.
    fn locate(&self, keyspace: &Keyspace, key: &[u8]) -> Result<Option<RangeDescriptor>, Error> {
        let all: Vec<_> = keyspace.ranges().collect();
        let (mut rest, mut found) = (&all[..], None);
        while let (before, [middle, after @ ..]) = rest.split_at(rest.len() / 2) {
            let range = self.descriptor(*middle)?.ok_or_else(|| invalid("a keyspace"))?;
            (rest, found) = if range.start <= key { (after, Some(range)) } else { (before, found) };
        }
        Ok(found)
    }

    /// The meta row that makes the first state of a range a sequencer or a data range.
    fn bootstrap_row(&self, placed: &Placed) -> Result<Option<(Bytes, Bytes)>, Error> {
        Ok(match record(self, &keys::numbered(keys::BOOTSTRAP_ROWS, placed.range.id))? {
            Some(BootstrapRow { key, value }) => (!key.is_empty()).then_some((key, value)),
            None if placed.is_sequencer() => {
                Some(rows::layout_row(&self.layout(&placed.keyspace)?))
            }
            None => placed.range.sequencer().map(|_| rows::span_row(&placed.range.span())),
        })
    }

    /// The keys at which a keyspace is split, in order.
    fn boundaries(&self, keyspace: &Keyspace) -> Result<Vec<Bytes>, Error> {
        if keyspace.data_ranges().len() == 0 {
            return Ok(keyspace.split_at.clone());
        }
        Ok(self.ranges_of(keyspace)?.into_iter().skip(2).map(|range| range.start).collect())
    }

    /// A keyspace with its first range, if both exist.
    fn placed_keyspace(&self, id: KeyspaceId) -> Result<Option<Placed>, Error> {
        let Some(keyspace) = self.keyspace(id)? else { return Ok(None) };
        Ok(self.first_range(&keyspace)?.map(|range| Placed { keyspace, range }))
    }

    /// All ranges with their keyspaces, in the order of the ranges' ids.
    fn all_placed(&self) -> Result<Vec<Placed>, Error> {
        let keyspaces = all::<Keyspace>(self, keys::KEYSPACES)?.into_iter();
        let keyspaces: BTreeMap<_, _> = keyspaces.map(|one| (one.id(), one)).collect();
        let placed = |range: RangeDescriptor| {
            let keyspace = keyspaces.get(&range.keyspace()).ok_or_else(|| invalid("a range"))?;
            Ok(Placed { keyspace: keyspace.clone(), range })
        };
        all(self, keys::RANGES)?.into_iter().map(placed).collect()
    }

    /// The record of a current or removed node.
    fn node_record(&self, id: u64) -> Result<Option<NodeRecord>, Error> {
        record(self, &keys::numbered(keys::NODES, id))
    }

    /// The records of the current nodes, in the order of their ids.
    fn node_records(&self) -> Result<Vec<NodeRecord>, Error> {
        let records = all::<NodeRecord>(self, keys::NODES)?;
        Ok(records.into_iter().filter(|node| !node.is_removed).collect())
    }

    /// The current nodes, in the order of their ids. The catalog does not know their health and their disks.
    fn nodes(&self) -> Result<Vec<Node>, Error> {
        Ok(self.node_records()?.iter().map(NodeRecord::node).collect())
    }

    /// The current nodes, as etcd's API lists them.
    fn members(&self) -> Result<Vec<pb::Member>, Error> {
        Ok(self.node_records()?.into_iter().map(NodeRecord::member).collect())
    }

    /// The cluster version.
    fn version_record(&self) -> Result<VersionRecord, Error> {
        Ok(record(self, &keys::VERSION)?.unwrap_or_default())
    }

    /// Which administrators of `default` are the users of the catalog.
    fn administrators(&self) -> Result<CopiedAdministrators, Error> {
        Ok(record(self, &keys::ADMINISTRATORS)?.unwrap_or_default())
    }

    /// The settings of the placement controller.
    fn settings(&self) -> Result<Settings, Error> {
        let settings = record(self, &keys::SETTINGS)?;
        #[cfg(feature = "next-version")]
        settings.map(crate::next::check_known).transpose()?;
        Ok(settings.unwrap_or_default())
    }

    /// Up to `limit` of the recent events whose ids follow `after`, in order.
    fn recent_events(&self, after: u64, limit: usize) -> Result<Vec<Event>, Error> {
        records(self, keys::EVENTS, keys::numbered(keys::EVENTS, after.saturating_add(1)), limit)
    }

    /// The keyspaces that have a [port](Keyspace::settings).
    fn keyspaces_with_ports(&self) -> Result<Vec<Keyspace>, Error> {
        let names = all::<String>(self, keys::PORTS)?.into_iter();
        names.map(|name| self.keyspace_named(&name)?.ok_or_else(|| invalid("a port"))).collect()
    }

    /// The keyspaces whose [settings](Keyspace::settings) have `publish_dns` or `check_networks`.
    fn keyspaces_with_discovery(&self) -> Result<Vec<Keyspace>, Error> {
        let names = all::<String>(self, keys::DISCOVERY)?.into_iter();
        names.map(|name| self.keyspace_named(&name)?.ok_or_else(|| invalid("a name"))).collect()
    }

    /// A running job, or one of the last ended ones.
    fn job(&self, id: u64) -> Result<Option<Job>, Error> {
        let running = record(self, &keys::numbered(keys::RUNNING_JOBS, id))?;
        running.map_or_else(
            || record(self, &keys::numbered(keys::ENDED_JOBS, id)),
            |job| Ok(Some(job)),
        )
    }

    /// The running jobs, the oldest first.
    fn running_jobs(&self) -> Result<Vec<Job>, Error> {
        all(self, keys::RUNNING_JOBS)
    }

    /// The last ended jobs, in the order of their ends.
    fn ended_jobs(&self) -> Result<Vec<Job>, Error> {
        let mut jobs: Vec<Job> = all(self, keys::ENDED_JOBS)?;
        jobs.sort_by_key(|job| job.ended_s);
        Ok(jobs)
    }
}

impl Catalog for View {
    fn value(&self, key: &[u8]) -> Result<Option<Bytes>, Error> {
        Ok(self.get(key, self.revision())?.map(|record| record.value()))
    }

    fn values(&self, span: &KeySpan, limit: usize) -> Result<Vec<(Bytes, Bytes)>, Error> {
        let records = self.scan(span, self.revision())?.take(limit);
        records.map(|record| Ok(record.map(|record| (record.key(), record.value()))?)).collect()
    }
}

impl Catalog for Transaction<'_> {
    fn value(&self, key: &[u8]) -> Result<Option<Bytes>, Error> {
        self.get(key)
    }

    fn values(&self, span: &KeySpan, limit: usize) -> Result<Vec<(Bytes, Bytes)>, Error> {
        self.scan(span, limit)
    }
}

fn invalid(what: &str) -> Error {
    Error::Storage(format!("the catalog has an invalid record of {what}"))
}

pub(crate) fn of_later_release(key: &[u8]) -> Error {
    let key = mvcc::shown_key(key);
    Error::Storage(format!("the record {key} of the catalog has a field of a later release"))
}

/// Whether the decoder has skipped unknown fields. The encoding must come from a node, because only then is it the shortest one.
pub(crate) fn has_skipped_fields(decoded: &impl Message, encoded_bytes: usize) -> bool {
    decoded.encoded_len() < encoded_bytes
}

/// A message that the catalog stores under a key.
pub(crate) trait Record: Message + Default {
    /// Whether this release knows the value of each enum. A getter would return the default instead, such as `Ready`.
    fn has_known_values(&self) -> bool {
        true
    }
}

impl Record for u64 {}
impl Record for String {}
impl Record for Counts {}
impl Record for CopiedAdministrators {}
impl Record for Event {}
impl Record for crate::splits_and_merges::BootstrapRow {}
impl Record for NodeRecord {}
impl Record for crate::VersionRecord {}

/// Refuses a record with unknown fields, because a leader would drop them when it writes the record again (U4).
fn decode<M: Record>(key: &[u8], value: Bytes) -> Result<M, Error> {
    let bytes = value.len();
    let record = M::decode(value).map_err(|_| invalid(&mvcc::shown_key(key)))?;
    let is_known = !has_skipped_fields(&record, bytes) && record.has_known_values();
    if is_known { Ok(record) } else { Err(of_later_release(key)) }
}

pub(crate) fn record<M: Record>(
    catalog: &(impl Catalog + ?Sized),
    key: &[u8],
) -> Result<Option<M>, Error> {
    catalog.value(key)?.map(|value| decode(key, value)).transpose()
}

/// Up to `limit` records with this prefix, from the key `start` on.
pub(crate) fn records<M: Record>(
    catalog: &(impl Catalog + ?Sized),
    prefix: &str,
    start: Bytes,
    limit: usize,
) -> Result<Vec<M>, Error> {
    let span = KeySpan { start, ..KeySpan::prefix(prefix.as_bytes()) };
    catalog.values(&span, limit)?.into_iter().map(|(key, value)| decode(&key, value)).collect()
}

pub(crate) fn all<M: Record>(
    catalog: &(impl Catalog + ?Sized),
    prefix: &str,
) -> Result<Vec<M>, Error> {
    records(catalog, prefix, keys::named(prefix, ""), usize::MAX)
}

pub(crate) fn store(
    txn: &mut Transaction<'_>,
    key: &Bytes,
    record: &impl Message,
) -> Result<(), Error> {
    txn.put(key, &record.encode_to_vec())
}

/// Changes the counts, and returns the result of `change`.
pub(crate) fn count<T>(
    txn: &mut Transaction<'_>,
    change: impl FnOnce(&mut Counts) -> T,
) -> Result<T, Error> {
    let mut counts = txn.counts()?;
    let before = counts.last_ids();
    // No real cluster reaches such an id, so the record is invalid. Counting on from it could overflow.
    if before.iter().any(|&id| id > u64::MAX / 2) {
        return Err(invalid("the counts"));
    }
    let result = change(&mut counts);
    for (last, earlier) in counts.last_ids().into_iter().zip(before) {
        assert!(last >= earlier, "L4: no id is used again");
    }
    store(txn, &keys::COUNTS, &counts).map(|()| result)
}

/// Checks that the records of a received catalog agree with each other.
///
/// # Errors
/// [`Error::Storage`] with the first problem.
pub fn check_records(view: &View) -> Result<(), Error> {
    let (counts, keyspaces) = (view.counts()?, view.keyspaces_after("", usize::MAX)?);
    let has_room = |number: u64| number <= mvcc::NUMBER_MAX.cast_unsigned();
    let require = |holds: bool, what| if holds { Ok(()) } else { Err(invalid(what)) };
    let found = [keyspaces.len(), view.running_jobs()?.len(), view.ended_jobs()?.len()];
    let counted = [counts.keyspaces, counts.running_jobs, counts.ended_jobs];
    let last =
        counts.last_keyspace.max(counts.last_range).max(counts.last_job).max(counts.last_event);
    require(has_room(last) && found.map(|len| len as u64) == counted, "the counts")?;
    require(view.node_records()?.iter().all(|node| node.id != 0), "a node")?;
    let mut owners = BTreeMap::new();
    for keyspace in &keyspaces {
        require(has_room(keyspace.splits_and_merges.last_begun), "a keyspace")?;
        let has_one_range = !keyspace.is_split() && keyspace.splits_and_merges.queue.is_empty();
        require(
            has_one_range || !keyspace.rules.replicated_on_all_members,
            "the rules of a keyspace",
        )?;
        owners.extend(
            keyspace
                .ranges()
                .chain(keyspace.splits_and_merges.reserved())
                .map(|range| (range, keyspace.id())),
        );
        require(are_whole(&view.ranges_of(keyspace)?), "a keyspace")?;
        require(crate::check_boundaries(&view.boundaries(keyspace)?).is_ok(), "a keyspace")?;
    }
    for Placed { keyspace, range } in view.all_placed()? {
        let placement = &range.placement;
        let replicas = &placement.replicas;
        let is_unique = |one: &placement::Replica| placement.on(one.node) == Some(one);
        let is_valid = SYSTEM_RANGE < range.id()
            && range.id().0 <= counts.last_range
            && owners.get(&range.id()) == Some(&keyspace.id())
            && has_room(range.generation.max(placement.generation).max(placement.created))
            && placement.initial_members.max(range.right_hand_replicas)
                <= placement.created.min(u16::MAX.into())
            && replicas.iter().all(|replica| replica.id != 0 && is_unique(replica));
        require(is_valid, "a range")?;
    }
    let version = view.version_record()?;
    let rises = version.proposed().is_none_or(|proposed| proposed > version.target());
    require(version.active() <= version.target() && rises, "the cluster version")?;
    crate::Backups::of(view)?;
    view.administrators().map(drop)
}

/// Whether the data ranges of a keyspace name its sequencer, and leave no gap.
pub(crate) fn are_whole(ranges: &[RangeDescriptor]) -> bool {
    let Some((sequencer, data)) = ranges.split_first() else { return true };
    sequencer.sequencer().is_none()
        && sequencer.end.is_empty()
        && data.iter().all(|range| range.sequencer() == Some(sequencer.id()))
        && ranges.windows(2).all(|pair| pair[0].end == pair[1].start)
        && data.last().is_none_or(|last| last.end.is_empty())
}
