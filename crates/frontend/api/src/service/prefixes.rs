//! Monitor.PrefixList: one level of the tree that slashes form in keys.
//!
//! The call reads the first part of a `RangeStream`, and adds its keys to the entries. If the part ends within a prefix, it
//! counts the other keys of that prefix without their values, and begins a new stream after them. These are ordinary reads,
//! with the permissions and the limits of the caller. They leave out the data ranges that are down, and the response names those.

use std::cell::Cell;
use std::rc::Rc;
use std::task::Poll;

use bytes::Bytes;
use keyspace::{Need, Request, Response};
use mvcc::{KeySpan, Record};
use proto::etcdserverpb::RangeRequest;
use proto::{quorate::v1 as pb, wire};
use tokio::sync::oneshot;

use super::gaps::{Gaps, read};
use super::{range_stream, requests};
use crate::call::Call;
use crate::context::Context;
use crate::failure::Failure;
use crate::forward::{Outgoing, Target};
use crate::protocol::ResponseStream;

/// A page ends at this number of entries, at this size of their keys, or after this number of parts.
const ENTRIES_MAX: usize = 200;
const KEY_BYTES_MAX: usize = 64 << 10;
const PARTS_MAX: usize = 32;
/// The size of a prefix is extrapolated only from at least this many keys and bytes, unless the page has reached its last part.
const SAMPLE_KEYS_MIN: u64 = 100;
const SAMPLE_BYTES_MIN: u64 = 256 << 10;

pub(crate) async fn list(
    context: Rc<Context>,
    request: pb::PrefixListRequest,
) -> Result<pb::PrefixListResponse, Failure> {
    let is_administrative = context.keyspace.is_catalog() && !request.keyspace.is_empty();
    context.audit(|| {
        is_administrative
            .then(|| serde_json::json!({ "keyspace": crate::audit::short(&request.keyspace) }))
    });
    if let Some(name) = context.other_keyspace(&request.keyspace).await? {
        let client = context.api.own_client_in(name);
        let outgoing = Outgoing::new(&client, Target::Keyspace(name), Call::PrefixList);
        return context.api.ask(&outgoing, &request).await;
    }
    let pb::PrefixListRequest { prefix, start, end, .. } = request;
    let end =
        KeySpan::prefix(&prefix).end.into_iter().chain([end]).filter(|end| !end.is_empty()).min();
    // No key is empty.
    let span = KeySpan { start: start.max(prefix.clone()).max("\0".into()), end };
    let whole = read(&span);
    context.require(Need::Read(&whole.key, &whole.range_end)).await?;
    let gaps = Gaps::find(&context, &span).await?;
    let mut page = Page { prefix_bytes: prefix.len(), ..Page::default() };
    let mut next = Some(span.start);
    for parts in 0.. {
        let Some(start) = next.take() else { break };
        let rest = KeySpan { start, end: span.end.clone() };
        let Some(readable) = gaps.remove_from(&rest).into_iter().next() else { break };
        if parts == PARTS_MAX || page.is_full() {
            next = Some(readable.start);
            break;
        }
        let part = first_part(&context, read(&readable)).await?;
        let records = part.kvs.into_iter().map(Record::decode).collect::<Result<Vec<_>, _>>();
        let records = records.map_err(|error| Failure::internal(error.to_string()))?;
        next = records.iter().find(|one| !page.add(&one.key(), one.value().len())).map(Record::key);
        if next.is_some() {
            break;
        }
        let is_last = parts + 1 == PARTS_MAX || page.is_full();
        // Only the last part of a stream has a header.
        let (None, Some(record), Some(entry)) =
            (part.header, records.last(), page.entries.last_mut())
        else {
            next = readable.end;
            continue;
        };
        let after = Bytes::from([&record.key(), &b"\0"[..]].concat());
        next = Some(after.clone());
        let has_sample = entry.keys >= SAMPLE_KEYS_MIN && entry.size_bytes >= SAMPLE_BYTES_MIN;
        if entry.is_prefix && (has_sample || is_last) {
            next = KeySpan::prefix(&entry.key).end.into_iter().chain(span.end.clone()).min();
            for unread in gaps.remove_from(&KeySpan { start: after, end: next.clone() }) {
                project(entry, count(&context, &unread).await?);
            }
        }
    }
    let next = next.unwrap_or_default();
    let unavailable = gaps.describe();
    Ok(pb::PrefixListResponse { entries: page.entries, next, unavailable })
}

#[derive(Default)]
struct Page {
    prefix_bytes: usize,
    key_bytes: usize,
    entries: Vec<pb::PrefixEntry>,
}

impl Page {
    fn is_full(&self) -> bool {
        self.entries.len() >= ENTRIES_MAX || self.key_bytes >= KEY_BYTES_MAX
    }

    /// Adds a key to the entry of its prefix. Returns false if the key belongs to the next page.
    fn add(&mut self, key: &[u8], value_bytes: usize) -> bool {
        let slash = key.iter().skip(self.prefix_bytes).position(|&byte| byte == b'/');
        let name = slash.map_or(key, |at| &key[..=self.prefix_bytes + at]);
        if self.entries.last().is_none_or(|last| last.key != name) {
            if self.is_full() {
                return false;
            }
            self.key_bytes += name.len();
            let key = Bytes::copy_from_slice(name);
            let is_prefix = slash.is_some();
            self.entries.push(pb::PrefixEntry { key, is_prefix, ..Default::default() });
        }
        let entry = self.entries.last_mut().expect("the key has an entry");
        entry.keys += 1;
        entry.size_bytes += (key.len() + value_bytes) as u64;
        true
    }
}

/// Adds `keys` keys whose values were not read to an entry, and extrapolates their size from the average so far.
fn project(entry: &mut pb::PrefixEntry, keys: u64) {
    entry.size_bytes += (entry.size_bytes / entry.keys).saturating_mul(keys);
    entry.keys += keys;
    entry.is_estimate |= keys > 0;
}

async fn count(context: &Context, span: &KeySpan) -> Result<u64, Failure> {
    let request = RangeRequest { count_only: true, ..read(span) };
    match requests::execute(context, Request::Range(request)).await? {
        Response::Range(found) => Ok(found.count.unsigned_abs()),
        _ => Err(requests::wrong_response_type()),
    }
}

/// Accepts one response.
struct FirstResponse(Cell<Option<oneshot::Sender<Bytes>>>);

impl ResponseStream for FirstResponse {
    fn poll_writable(&self, _: &mut std::task::Context<'_>) -> Poll<()> {
        let Some(sender) = self.0.take() else { return Poll::Pending };
        self.0.set(Some(sender));
        Poll::Ready(())
    }

    fn put(&self, first: Bytes, second: Option<Bytes>) {
        // Copying releases the memory reservation, which the call must not hold while it waits for its next reservation.
        let message = [first, second.unwrap_or_default()].concat();
        self.0.take().map(|sender| sender.send(message.into()));
    }
}

/// Returns the first part of a `RangeStream`. A `Range` with a limit would be slower, because it also counts all further keys.
async fn first_part(
    context: &Rc<Context>,
    request: RangeRequest,
) -> Result<wire::RangeResponse, Failure> {
    let (sender, receiver) = oneshot::channel();
    let stream =
        range_stream::run(Rc::clone(context), Rc::new(FirstResponse(Some(sender).into())), request);
    let message = tokio::select! {
        biased;
        Err(failure) = Box::pin(stream) => return Err(failure),
        message = receiver => message.map_err(|_| requests::wrong_response_type())?,
    };
    let part: wire::RangeStreamResponse = crate::message::decode_response(&message)?;
    Ok(part.range_response.unwrap_or_default())
}
