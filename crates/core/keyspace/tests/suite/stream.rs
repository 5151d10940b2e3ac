//! The parts of a streamed range are equal to the response of a single one.

use crate::support::random::{self, Random};
use crate::support::{Leader, get, put, span, transcode};
use keyspace::{Error, Limits, RangeStream};
use proto::etcdserverpb as pb;

fn limits(stream_chunk_bytes: usize) -> Limits {
    Limits { stream_chunk_bytes, ..Limits::default() }
}

fn parts(
    leader: &Leader,
    request: &pb::RangeRequest,
    chunk_bytes: usize,
) -> Result<Vec<pb::RangeResponse>, Error> {
    let view = leader.machine.view();
    let mut stream = RangeStream::begin(&view, request.clone(), &limits(chunk_bytes))?;
    let mut parts = Vec::new();
    while let Some(part) = stream.next(&view)? {
        parts.push(transcode::<_, pb::RangeStreamResponse>(&part).range_response.unwrap());
    }
    assert_eq!(stream.next(&view), Ok(None));
    Ok(parts)
}

#[test]
fn the_parts_are_equal_to_a_single_range() {
    let mut split = 0;
    for seed in 0..60 {
        let mut random = Random::new(seed);
        let mut leader = Leader::new();
        for _ in 0..40 {
            let _ignored = leader.put(random::put(&mut random));
        }
        for _ in 0..60 {
            let mut request = random::range(&mut random, leader.revision());
            let mut filters = [
                &mut request.min_mod_revision,
                &mut request.max_mod_revision,
                &mut request.min_create_revision,
                &mut request.max_create_revision,
            ];
            filters.iter_mut().for_each(|filter| **filter = 0);
            // Sorting is possible only without an order.
            if request.sort_order != 0 {
                request.sort_target = request.sort_target.min(0);
            }
            let whole = leader.range(request.clone());
            let in_parts = parts(&leader, &request, random.pick(&[1, 20, 60, 10_000]));
            if request.sort_order == 2
                && !matches!(whole, Err(Error::EmptyKey | Error::InvalidSortOption))
            {
                assert_eq!(in_parts, Err(Error::StreamSort));
                continue;
            }
            let in_parts = match (whole.clone(), in_parts) {
                (Err(whole), Err(in_parts)) => {
                    assert_eq!(whole, in_parts);
                    continue;
                }
                (_, in_parts) => in_parts.unwrap(),
            };
            let (last, before) = in_parts.split_last().unwrap();
            for part in before {
                assert!(part.header.is_none() && !part.more && part.count == 0);
                assert!(!part.kvs.is_empty());
            }
            split += usize::from(!before.is_empty());
            let kvs = in_parts.iter().flat_map(|part| part.kvs.clone()).collect();
            assert_eq!(pb::RangeResponse { kvs, ..last.clone() }, whole.unwrap(), "{request:?}");
        }
    }
    assert!(split > 100, "{split}");
}

#[test]
fn all_parts_have_the_same_revision() {
    let mut leader = Leader::new();
    for key in ["a", "b", "c"] {
        leader.put(put(key, "old")).unwrap();
    }
    let view = leader.machine.view();
    let mut stream = RangeStream::begin(&view, span("a", "\0"), &limits(1)).unwrap();
    let mut kvs = Vec::new();
    let mut revision = None;
    for key in ["b", "c", "d", "e"] {
        leader.put(put(key, "new")).unwrap();
        if let Some(part) = stream.next(&leader.machine.view()).unwrap() {
            let part: pb::RangeStreamResponse = transcode(&part);
            let part = part.range_response.unwrap();
            revision = revision.or(part.header.map(|header| header.revision));
            kvs.extend(part.kvs);
        }
    }
    assert_eq!((kvs.len(), revision), (3, Some(4)));
    assert!(kvs.iter().all(|kv| kv.value == "old"));
}

#[test]
fn a_compaction_of_its_revision_ends_a_stream() {
    let mut leader = Leader::new();
    for key in ["a", "b", "c"] {
        leader.put(put(key, "")).unwrap();
    }
    let view = leader.machine.view();
    let mut stream = RangeStream::begin(&view, span("a", "\0"), &limits(1)).unwrap();
    stream.next(&view).unwrap();
    leader.put(put("d", "")).unwrap();
    leader.compact(5).unwrap();
    assert_eq!(stream.next(&leader.machine.view()), Err(Error::Compacted));
}

#[test]
fn a_stream_rejects_sorting_and_filters() {
    let leader = Leader::new();
    let begin = |request| parts(&leader, &request, 100).map(|_| ());
    assert_eq!(begin(pb::RangeRequest { sort_order: 1, ..get("a") }), Ok(()));
    assert_eq!(begin(pb::RangeRequest { sort_order: 2, ..get("a") }), Err(Error::StreamSort));
    let by_version = pb::RangeRequest { sort_order: 1, sort_target: 1, ..get("a") };
    assert_eq!(begin(by_version), Err(Error::StreamSort));
    assert_eq!(
        begin(pb::RangeRequest { max_mod_revision: 1, ..get("a") }),
        Err(Error::StreamFilter)
    );
    assert_eq!(begin(get("")), Err(Error::EmptyKey));
}

#[test]
fn each_page_counts_the_remaining_keys() {
    let mut leader = Leader::new();
    for number in 0..100 {
        leader.put(put(&format!("k{number:02}"), "")).unwrap();
    }
    let view = leader.machine.view();
    let mut request = pb::RangeRequest { limit: 7, revision: 101, ..span("k", "l") };
    let mut left = 100;
    while left > 0 {
        let page_request = keyspace::Request::Range(request.clone());
        let Ok(keyspace::Response::Range(response)) =
            keyspace::read(&view, &page_request, &limits(1))
        else {
            panic!("the response is a range")
        };
        let page: pb::RangeResponse = transcode(&response);
        assert_eq!((page.count, page.more), (left, left > 7));
        left -= i64::try_from(page.kvs.len()).unwrap();
        request.key = [&page.kvs.last().unwrap().key[..], &[0]].concat().into();
    }
}
