//! A snapshot that a node sends while it reads it, without a temporary file. The client converts it to an etcd database.
//!
//! The stream consists of protobuf messages, each after its length (4 bytes, big endian): a [`Head`], the rows of the keyspace,
//! an empty message, the pages of its history, and an empty message. Like a database, it ends with zeros up to a multiple of 512
//! bytes, and with its SHA-256. So clients verify both in the same way.

use std::io::{self, BufReader, Read, Write};
use std::path::Path;
use std::sync::Arc;

use bolt::etcd::Chunk;
use bytes::{BufMut as _, Bytes, BytesMut};
use keyspace::Error;
use keyspace::guards::Guards;
use keyspace::split::history::{Cut, keyspace_rows};
use mvcc::engine::mem::MemEngine;
use mvcc::{AppliedMark, Load, Revision, View};
use prost::Message;
use ring::digest;

use crate::scratch::Scratch;
use crate::write::{Description, Pages, chunks};

const SECTOR_BYTES: usize = 512;

/// The maximum size of a message. A page can exceed its nominal size by one record.
const MESSAGE_BYTES_MAX: usize = 2 * mvcc::RECORD_BYTES_MAX;

/// The size of one write of the converted file.
const WRITE_BYTES: usize = 1 << 20;

#[derive(Clone, PartialEq, Message)]
struct Head {
    #[prost(message, required, tag = "1")]
    description: Description,
    #[prost(message, required, tag = "2")]
    cut: Cut,
    /// The last applied entry.
    #[prost(uint64, tag = "3")]
    index: u64,
    #[prost(uint64, tag = "4")]
    term: u64,
}

#[derive(Clone, PartialEq, Message)]
struct Row {
    #[prost(bytes = "bytes", tag = "1")]
    key: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    value: Bytes,
}

struct Writer<'a, E> {
    buffer: BytesMut,
    sent_bytes: usize,
    digest: digest::Context,
    chunk_bytes: usize,
    send: &'a mut dyn FnMut(Chunk) -> Result<(), E>,
}

impl<E: From<Error>> Writer<'_, E> {
    fn message(&mut self, message: &impl Message) -> Result<(), E> {
        self.buffer.put_u32(message.encoded_len().try_into().map_err(|_| Error::RequestTooLarge)?);
        message.encode(&mut self.buffer).expect("the buffer grows");
        while self.buffer.len() > self.chunk_bytes {
            self.flush(self.chunk_bytes)?;
        }
        Ok(())
    }

    fn flush(&mut self, bytes: usize) -> Result<(), E> {
        let blob = self.buffer.split_to(bytes).freeze();
        self.sent_bytes += bytes;
        self.digest.update(&blob);
        (self.send)(Chunk { blob, remaining_bytes: 0 })
    }

    fn finish(mut self) -> Result<(), E> {
        let rest =
            (self.sent_bytes + self.buffer.len()).next_multiple_of(SECTOR_BYTES) - self.sent_bytes;
        self.buffer.resize(rest, 0);
        self.flush(rest)?;
        let blob = Bytes::copy_from_slice(self.digest.finish().as_ref());
        (self.send)(Chunk { blob, remaining_bytes: 0 })
    }
}

/// Sends the rows of a view and a history. Blocks.
///
/// # Errors
/// If the state cannot be read, or `send` fails.
pub fn page_chunks<E: From<Error>>(
    view: &View,
    pages: Pages<'_>,
    description: Description,
    chunk_bytes: usize,
    send: &mut dyn FnMut(Chunk) -> Result<(), E>,
) -> Result<(), E> {
    let buffer = BytesMut::new();
    let digest = digest::Context::new(&digest::SHA256);
    let mut writer = Writer { buffer, sent_bytes: 0, digest, chunk_bytes, send };
    let AppliedMark { index, term } = view.applied();
    writer.message(&Head { description, cut: Cut::of(view), index, term })?;
    for row in keyspace_rows(view)? {
        writer.message(&row.map(|(key, value)| Row { key, value })?)?;
    }
    writer.message(&())?;
    for page in pages.filter(|page| !page.as_ref().is_ok_and(|page| page.encoded_len() == 0)) {
        writer.message(&page?)?;
    }
    writer.message(&())?;
    writer.finish()
}

/// Returns `None` for an empty message.
fn read_message<M: Message + Default>(stream: &mut impl Read) -> io::Result<Option<M>> {
    let mut len = [0; 4];
    stream.read_exact(&mut len)?;
    let mut message = match u32::from_be_bytes(len) as usize {
        0 => return Ok(None),
        len @ ..=MESSAGE_BYTES_MAX => vec![0; len],
        _ => return Err(io::ErrorKind::InvalidData.into()),
    };
    stream.read_exact(&mut message)?;
    Ok(Some(M::decode(Bytes::from(message))?))
}

/// Converts the response to `KeyspaceSnapshot` with `as_pages` to a snapshot in etcd's format. The caller has verified its checksum.
/// This needs twice the size of the snapshot in `scratch_dir`, and memory for its leases, users and roles. It returns the guards,
/// for which that format has no place.
///
/// # Errors
/// If the pages are invalid, or a file cannot be read or written.
pub fn snapshot_from_pages(
    pages: impl Read,
    snapshot: &mut impl Write,
    scratch_dir: &Path,
) -> io::Result<Guards> {
    let mut stream = BufReader::new(pages);
    let Head { description, cut, index, term } = read_message(&mut stream)?.unwrap_or_default();
    let engine = Arc::new(MemEngine::new());
    let limits = mvcc::Limits::default();
    let mut rows = Load::begin(engine, limits, Revision(cut.revision), Revision(cut.compacted))
        .map_err(io::Error::other)?;
    let mut last = Bytes::new();
    while let Some(Row { key, value }) = read_message(&mut stream)? {
        if std::mem::replace(&mut last, key) >= last {
            return Err(io::ErrorKind::InvalidData.into());
        }
        rows.meta(&last, value).map_err(io::Error::other)?;
    }
    let view = rows.finish(AppliedMark { index, term }).map_err(io::Error::other)?.view();
    let next = move || {
        read_message(&mut stream).map_err(|error| Error::Storage(error.to_string())).transpose()
    };
    write_snapshot(
        &view,
        Box::new(std::iter::from_fn(next).fuse()),
        description,
        snapshot,
        scratch_dir,
    )?;
    Guards::of(&view).map_err(io::Error::other)
}

/// Writes the rows of a view and a history in etcd's format, for callers outside of a node. Blocks.
///
/// # Errors
/// If the history cannot be read, or a file cannot be written.
pub fn write_snapshot(
    view: &View,
    pages: Pages<'_>,
    description: Description,
    snapshot: &mut impl Write,
    scratch_dir: &Path,
) -> io::Result<()> {
    let scratch = Scratch {
        dir: scratch_dir,
        reserve_bytes: 0,
        is_disconnected: &|| false,
        pacer: &node::Unpaced,
    };
    let chunks = chunks(view, pages, description, WRITE_BYTES, scratch);
    chunks.map_err(io::Error::other)?.try_for_each(|chunk| snapshot.write_all(&chunk?.blob))
}
