//! Writes the state as an etcd database, for Maintenance.Snapshot.
//!
//! The whole file is written before its first byte is sent. This is necessary because every message of the stream
//! contains the number of remaining bytes, and the size of the B+ tree is only known at the end. The file is temporary:
//! see [`crate::scratch`].

use std::collections::BTreeMap;
use std::io::BufWriter;
use std::iter::Peekable;

use bolt::WriteError;
use bolt::etcd::{Auth, Chunks, Member, Meta, Named, RevisionKey, SnapshotWriter, Version};
use bolt::sort::{Sorted, Sorter};
use bytes::Bytes;
use keyspace::Error;
use keyspace::split::history::{HistoryEvent, HistoryPage};
use mvcc::{ReadError, Record, Revision, View};
use prost::Message as _;
use proto::etcdserverpb as pb;

use crate::scratch::{Scratch, ScratchFile};

/// The version of etcd's storage format in snapshots. 3.6 is the first version with this field, and 3.7 has the same
/// format. etcd refuses a format that is newer than itself, so 3.7.0 would exclude etcd 3.6.
pub const STORAGE_VERSION: &str = "3.6.0";

/// The memory for sorting versions by revision.
const SORT_BYTES: usize = 16 << 20;

/// The history of a snapshot. All versions precede all events.
pub type Pages<'a> = Box<dyn Iterator<Item = Result<HistoryPage, Error>> + 'a>;

/// What a snapshot needs besides the state of its keyspace.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Description {
    /// The members of the cluster.
    #[prost(message, repeated, tag = "1")]
    pub members: Vec<pb::Member>,
    /// The version of etcd that the cluster reports.
    #[prost(string, optional, tag = "2")]
    pub cluster_version: Option<String>,
    /// The estimated size of the database.
    #[prost(uint64, tag = "3")]
    pub size_bytes: u64,
}

/// Why a snapshot failed.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    /// A temporary file cannot be used.
    #[error("snapshot file: {0}")]
    Io(#[from] std::io::Error),
    /// The database cannot be written.
    #[error("snapshot: {0}")]
    Write(#[from] WriteError),
    /// The local replica cannot be read.
    #[error("snapshot: {0}")]
    Read(#[from] ReadError),
    /// The history cannot be read.
    #[error(transparent)]
    State(#[from] Error),
}

/// Writes the rows of a view and a history as an etcd database, and returns it as the chunks of the snapshot stream. Blocks.
///
/// # Errors
/// If the state cannot be read, or the file cannot be written. Also from the iterator.
pub fn chunks<'a>(
    view: &View,
    pages: Pages<'_>,
    Description { members, cluster_version, size_bytes }: Description,
    chunk_bytes: usize,
    scratch: Scratch<'a>,
) -> Result<Chunks<ScratchFile<'a>>, SnapshotError> {
    // The sorted versions need as much space as the database.
    let file = scratch.file(size_bytes.saturating_mul(2))?;
    let mut pages = pages.peekable();
    let sorted = by_revision(&mut pages, scratch)?;
    let mut writer = SnapshotWriter::create(BufWriter::new(file))?;
    write_alarms(&mut writer, view)?;
    write_accounts(&mut writer, view)?;
    if let Some(version) = &cluster_version {
        writer.cluster_version(version)?;
    }
    writer.versions(|put| {
        let mut last = view.compacted().max(Revision::FIRST).0;
        write_versions(view, sorted, pages, &mut |version| {
            last = last.max(version.revision.main);
            put(version)
        })?;
        // etcd derives the revision of a file from its last version. A transaction that creates a key and deletes it again leaves no
        // version, so add an empty one.
        if last < view.revision().0 {
            let revision = RevisionKey { main: view.revision().0, sub: 0, tombstone: false };
            put(&Version { revision, encoded: Bytes::new() })?;
        }
        Ok::<_, SnapshotError>(())
    })?;
    let mut leases = keyspace::leases(view)?;
    // A client may choose a negative id. The file orders ids as unsigned numbers, so those come last.
    leases.sort_by_key(|(id, _)| id.0.cast_unsigned());
    writer.leases(leases.into_iter().map(|(id, ttl_s)| bolt::etcd::Lease {
        id: id.0,
        ttl_s,
        remaining_ttl_s: 0,
    }))?;
    let members: Vec<Member> = members
        .iter()
        .map(|member| Member {
            id: member.id,
            name: member.name.clone(),
            peer_urls: member.peer_urls.clone(),
            client_urls: member.client_urls.clone(),
            is_learner: member.is_learner,
        })
        .collect();
    writer.members(&members, &[])?;
    let applied = view.applied();
    let compacted = view.compacted();
    writer.meta(&Meta {
        consistent_index: applied.index,
        term: Some(applied.term),
        scheduled_compact: (compacted.0 > 0).then_some(compacted.0),
        finished_compact: (compacted.0 > 0).then_some(compacted.0),
        conf_state: None,
        storage_version: Some(STORAGE_VERSION.to_owned()),
    })?;
    let (file, _) = writer.finish()?;
    let file = file.into_inner().map_err(std::io::IntoInnerError::into_error)?;
    Ok(Chunks::new(file, chunk_bytes)?)
}

fn write_accounts(
    writer: &mut SnapshotWriter<BufWriter<ScratchFile<'_>>>,
    view: &View,
) -> Result<(), SnapshotError> {
    let mut permissions = keyspace::Permissions::default();
    let enabled = permissions.is_enabled(view)?;
    let revision = permissions.revision(view)?;
    writer.auth(&Auth { enabled, revision })?;
    let named = |encoded: Vec<u8>, name: Bytes| Named { name, encoded: encoded.into() };
    let users = keyspace::users(view)?.map(|user| user.map(|u| named(u.encode_to_vec(), u.name)));
    writer.users(users.map(|user| user.map_err(SnapshotError::from)))?;
    let roles = keyspace::roles(view)?.map(|role| role.map(|r| named(r.encode_to_vec(), r.name)));
    writer.roles(roles.map(|role| role.map_err(SnapshotError::from)))
}

fn write_alarms(
    writer: &mut SnapshotWriter<BufWriter<ScratchFile<'_>>>,
    view: &View,
) -> Result<(), SnapshotError> {
    let request = keyspace::Request::Alarm(pb::AlarmRequest::default());
    let keyspace::Response::Alarm(response) =
        keyspace::read(view, &request, &keyspace::Limits::default())?
    else {
        return Ok(());
    };
    let alarms: Vec<_> = response
        .alarms
        .iter()
        .map(|alarm| bolt::etcd::Alarm { member_id: alarm.member_id, alarm: alarm.alarm })
        .collect();
    Ok(writer.alarms(&alarms)?)
}

/// Writes all versions in the order of their revisions: first the versions that a compaction has kept, and then all
/// changes from the compacted revision on.
fn write_versions(
    view: &View,
    sorted: Sorted<ScratchFile<'_>>,
    events: Peekable<Pages<'_>>,
    put: &mut dyn FnMut(&Version) -> Result<(), WriteError>,
) -> Result<(), SnapshotError> {
    let decode =
        |(_, encoded): (_, Vec<u8>)| Record::decode(encoded.into()).map_err(std::io::Error::other);
    let mut sorted = sorted.map(|pair| pair.and_then(decode)).peekable();
    let mut next_before = |end: Revision| {
        sorted
            .next_if(|record| !record.as_ref().is_ok_and(|record| record.mod_revision >= end))
            .transpose()
    };
    // The original order of these changes within a transaction is not stored. Any order is correct.
    let mut main = 0;
    let mut sub = 0;
    while let Some(Record { mod_revision, encoded, .. }) = next_before(view.compacted())? {
        sub = if mod_revision.0 == main { sub + 1 } else { 0 };
        main = mod_revision.0;
        put(&Version { revision: RevisionKey { main, sub, tombstone: false }, encoded })?;
    }
    let mut written = BTreeMap::new();
    for page in events {
        for HistoryEvent { revision, deleted, key, .. } in page?.events {
            sub += 1;
            if std::mem::replace(&mut main, revision) != revision {
                sub = 0;
                written.clear();
                while let Some(record) = next_before(Revision(main.saturating_add(1)))? {
                    written.insert(record.key(), record.encoded);
                }
            }
            let encoded = if deleted {
                proto::mvccpb::KeyValue { key, ..Default::default() }.encode_to_vec().into()
            } else {
                written
                    .get(&key)
                    .cloned()
                    .ok_or_else(|| Error::Storage(format!("no version for the event at {main}")))?
            };
            put(&Version { revision: RevisionKey { main, sub, tombstone: deleted }, encoded })?;
        }
    }
    Ok(())
}

/// Sorts all versions by revision. Looking them up in this order would decompress a whole block for each of them.
fn by_revision<'a>(
    pages: &mut Peekable<Pages<'_>>,
    scratch: Scratch<'a>,
) -> Result<Sorted<ScratchFile<'a>>, SnapshotError> {
    let mut sorter = Sorter::new(SORT_BYTES, || scratch.file(0));
    while let Some(page) =
        pages.next_if(|page| !page.as_ref().is_ok_and(|page| !page.events.is_empty()))
    {
        for version in page?.versions.iter().filter(|version| !version.deleted) {
            sorter.push(&version.revision.to_be_bytes(), &version.content)?;
            scratch.pacer.pause();
        }
    }
    Ok(sorter.finish()?)
}
