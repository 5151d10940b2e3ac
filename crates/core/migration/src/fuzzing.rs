//! The fuzz target for the responses of a source. The crate `fuzz` explains it.

use prost::Message as _;
use proto::etcdserverpb::WatchResponse;
use proto::mvccpb::{Event, KeyValue};

use crate::job::Revisions;
use crate::source;

/// Replaces the limit of a job, which is so high that no input of the fuzzer would reach it.
const DECODED_BYTES_MAX: usize = 128 << 10;

/// A response of the watch, which a job collects and a gate passes on.
///
/// # Panics
/// If the job or the gate holds more memory than it accounts for.
#[must_use]
pub fn source_events(data: &[u8]) -> bool {
    let received = || bytes::Bytes::from([&[0; source::PREFIX_BYTES], data].concat());
    let (_, relayed) = bounded::measure(|| source::decode_with_last_event(&received()));
    bounded::assert_charged("a relayed response", relayed.peak_bytes, data.len());

    let mut revisions = Revisions::new(1, false);
    let (is_accepted, usage) = bounded::measure(|| {
        let response = source::decode(&received(), DECODED_BYTES_MAX);
        response.is_ok_and(|response| revisions.push(response).is_ok())
    });
    bounded::assert_charged("a job", usage.held_bytes, revisions.bytes());
    let charged_bytes = data.len() + DECODED_BYTES_MAX + revisions.bytes();
    bounded::assert_charged("a job that decodes", usage.peak_bytes, charged_bytes);
    is_accepted
}

/// A whole response, and a fragment.
#[must_use]
pub fn source_events_samples() -> Vec<Vec<u8>> {
    let event = |mod_revision| Event {
        kv: Some(KeyValue { key: "k".into(), mod_revision, ..KeyValue::default() }),
        ..Event::default()
    };
    let response = |fragment| WatchResponse {
        events: [1, 2, 2, 3].map(event).to_vec(),
        fragment,
        ..WatchResponse::default()
    };
    [false, true].map(|fragment| response(fragment).encode_to_vec()).to_vec()
}
