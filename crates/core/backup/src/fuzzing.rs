//! The fuzz targets for the objects of an archive. The crate `fuzz` explains them.
//!
//! Each target replaces a part of a valid archive with its input, and then lists, verifies and restores that archive.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use keyspace::{Expected, Origin};
use mvcc::engine::mem::MemEngine;
use prost::Message;
use proto::mvccpb::KeyValue;
use proto::quorate::v1::KeyspaceCreateRequest;

use crate::format::{Change, Head, Part, Position, hash, pack, unpack};
use crate::index::{Entry, Index, Tip};
use crate::names::Directory;
use crate::{
    Archive, ArchiveId, BackupError, BaseName, ChainId, Io, Limits, MemoryStore, Moment, NewRange,
    build_range, summary,
};

const ARCHIVE: ArchiveId = ArchiveId(1);
const KEYSPACE: &str = "shop";
const CHAIN: ChainId =
    ChainId { recovery_epoch: 0, range: 2, recoveries: 0, began_ms: 1, nonce: 3 };

/// The input is a packed list of heads: a base, and the segments after it. A fuzzer cannot guess names and hashes, so this target computes
/// them. In the input, a part has its content in place of its hash. The first block of segments gets a summary.
#[must_use]
pub fn chain(data: &[u8]) -> bool {
    store_with(data).is_ok_and(|mut store| store.run(read_all).is_ok())
}

/// A chain with keys, a deletion, a lease and a role, and a longer one with parts and a summary.
#[must_use]
pub fn chain_samples() -> Vec<Vec<u8>> {
    let put = |key: &'static str, revision, lease| {
        let version = KeyValue {
            key: key.into(),
            value: "a value that may change freely".into(),
            create_revision: revision,
            mod_revision: revision,
            version: 1,
            lease,
        };
        let value = Some(version.encode_to_vec().into());
        Change {
            version: 0,
            revision,
            time_ms: revision.cast_unsigned(),
            is_row: false,
            key: key.into(),
            value,
        }
    };
    let row = |(key, value)| Change { is_row: true, key, value: Some(value), ..Change::default() };
    let lease = row(keyspace::restore::lease_row(mvcc::LeaseId(7), 60));
    let role = proto::authpb::Role { name: "reader".into(), ..Default::default() };
    let deletion = Change { value: None, ..put("a", 5, 0) };
    let mut heads = BytesMut::new();
    pack(&mut heads, &head(3, &[lease, put("a", 2, 0), put("b", 3, 7)]));
    pack(&mut heads, &head(5, &[put("c", 4, 0), deletion]));
    pack(&mut heads, &head(6, &[row(keyspace::restore::role_row(&role)), put("d", 6, 7)]));
    let short = heads.to_vec();
    for revision in 7..=17 {
        let mut head = head(revision, &[put("e", revision, 0)]);
        let part = Part { hash: std::mem::take(&mut head.tail), key_hint: "e".into() };
        head.parts = part.encode_length_delimited_to_vec().into();
        pack(&mut heads, &head);
    }
    vec![short, heads.to_vec()]
}

/// The input is the newest object of the index.
#[must_use]
pub fn index(data: &[u8]) -> bool {
    let mut store = store_with(&chain_samples()[0]).expect("the sample is valid");
    store.objects.insert(crate::index::name(ARCHIVE, 1), Bytes::copy_from_slice(data));
    store.run(read_all).is_ok()
}

/// An index with one chain.
#[must_use]
pub fn index_samples() -> Vec<Vec<u8>> {
    let tip = Tip {
        keyspace: KEYSPACE.to_owned(),
        chain: CHAIN,
        segments: 3,
        base: Some(BaseName { number: 0, revision: 3, time_ms: 3 }),
        complete_ms: 6,
        ..Tip::default()
    };
    let mut index = Index::default();
    index.put(Entry { tip, is_current: true, ..Entry::default() });
    let mut store = MemoryStore::default();
    store.run(async move |io| index.save(&io, ARCHIVE).await).expect("this store never fails");
    store.objects.into_values().map(Vec::from).collect()
}

/// In the samples, each time equals its revision.
fn head(revision: i64, changes: &[Change]) -> Head {
    let time = revision.cast_unsigned();
    let end = Position {
        revision,
        index: time,
        commit_ms: time,
        seen_ms: time,
        complete_ms: time,
        ..Position::default()
    };
    let keyspace =
        KeyspaceCreateRequest { settings: Some(Default::default()), ..Default::default() };
    let mut tail = BytesMut::new();
    for change in changes {
        pack(&mut tail, change);
    }
    let description =
        Some(crate::Description { keyspace, ..Default::default() }.encode_to_vec().into());
    Head { end, description, bytes: tail.len() as u64, tail: tail.freeze(), ..Head::default() }
}

fn store_with(heads: &[u8]) -> Result<MemoryStore, BackupError> {
    let directory = Directory::new(ARCHIVE, KEYSPACE, CHAIN);
    let mut heads = Bytes::copy_from_slice(heads);
    let mut store = MemoryStore::default();
    let mut previous = Bytes::new();
    let mut number = 0;
    while let Some(mut head) = unpack::<Head>(&mut heads, "the input")? {
        let mut parts = BytesMut::new();
        while let Some(Part { hash: content, key_hint }) = unpack(&mut head.parts, "the input")? {
            let part = Part { hash: hash(&content), key_hint };
            store.objects.insert(directory.part(number, &part.hash), content);
            pack(&mut parts, &part);
        }
        head.parts = parts.freeze();
        let segment = Head { name: directory.segment(number), number, previous, ..head };
        let content = segment.encode_to_vec();
        previous = hash(&content);
        store.objects.insert(segment.name.clone(), content.into());
        if number == 0 {
            let Position { revision, seen_ms, .. } = segment.end;
            let name = directory.base(BaseName { number, revision, time_ms: seen_ms });
            let base = Head { name: name.clone(), hash: previous.clone(), ..segment };
            store.objects.insert(name, base.encode_to_vec().into());
        }
        number += 1;
    }
    if number > summary::FANOUT {
        store.run(async move |io| {
            summary::write(&io, &directory, 0, summary::FANOUT, &Limits::default()).await
        })?;
    }
    Ok(store)
}

/// Succeeds if the newest state can be restored.
async fn read_all(io: Io) -> Result<(), BackupError> {
    let archive = Archive::open(&io, ARCHIVE).await?;
    for keyspace in archive.keyspaces(&io).await? {
        archive.has_existed(&io, &keyspace, Some(4)).await?;
        for chain in archive.chains(&io, &keyspace).await?.into_iter().flatten() {
            chain.verify(&io, |_, _| {}).await?;
        }
    }
    for moment in [Moment::Revision(4), Moment::Time(4)] {
        let _may_be_absent = restore(&io, &archive, moment).await;
    }
    restore(&io, &archive, Moment::Newest).await
}

async fn restore(io: &Io, archive: &Archive, moment: Moment) -> Result<(), BackupError> {
    let point = archive.resolve(io, KEYSPACE, moment, None).await?.point;
    let engine = (Arc::new(MemEngine::new()), mvcc::Limits::default());
    // So little memory makes the reader pass over the segments several times.
    let limits = Limits { sort_bytes: 400, ..Limits::default() };
    let view = build_range(io, &point, &NewRange::Whole, engine, &limits, |_| {
        Ok::<_, crate::BackupError>(())
    })
    .await?
    .view();
    keyspace::check_state(&view, Expected { origin: Origin::Outside, own_row: b"" }, &|| {})
        .map_err(|error| BackupError::Impossible(error.to_string()))?;
    let records = view.scan(&mvcc::KeySpan::all(), view.revision());
    for record in records.expect("an accepted state can be read") {
        let record = record.expect("an accepted state can be read");
        assert!(record.mod_revision <= view.revision(), "no key is newer than its state");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_long_sample_is_restored_from_parts_and_a_summary() {
        let mut store = store_with(&chain_samples()[1]).unwrap();
        for kind in ["-part-", "-summary-"] {
            assert!(store.objects.keys().any(|name| name.contains(kind)), "{kind}");
        }
        store.run(read_all).unwrap();
    }
}
