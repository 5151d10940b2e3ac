//! Where the watches of a client continue after the cutover. The source is frozen at revision 90.

use std::cell::RefCell;

use bytes::Bytes;
use futures_util::future::join;
use keyspace::watch::Bookmarks;
use migration::Clock as _;
use migration::handover::Handover;
use migration::source::{LocalBoxFuture, Requests};
use prost::Message as _;
use proto::etcdserverpb::{self as pb, WatchResponse, watch_request::RequestUnion};
use proto::mvccpb::{Event, KeyValue};

use crate::executor::{Executor, ms};

const LAST: i64 = 90;

/// The watches that the source was asked to cancel.
#[derive(Default)]
struct Cancelled(RefCell<Vec<i64>>);

impl Requests for Cancelled {
    fn send(&self, request: Bytes) -> LocalBoxFuture<'_, ()> {
        if let Some(RequestUnion::CancelRequest(cancel)) =
            pb::WatchRequest::decode(request).unwrap().request_union
        {
            self.0.borrow_mut().push(cancel.watch_id);
        }
        Box::pin(async {})
    }
}

/// All headers of etcd have its current revision.
fn of(watch_id: i64) -> WatchResponse {
    WatchResponse {
        header: Some(pb::ResponseHeader { revision: LAST, ..Default::default() }),
        watch_id,
        ..Default::default()
    }
}

/// The start revisions of an old watch and a current one, if these responses arrive 100 ms apart.
fn continued_at(responses: &[WatchResponse]) -> Vec<i64> {
    let bookmarks = RefCell::new(Bookmarks::default());
    for (id, start_revision) in [(0, 10), (1, 0)] {
        let create = RequestUnion::CreateRequest(pb::WatchCreateRequest {
            start_revision,
            ..Default::default()
        });
        bookmarks.borrow_mut().sent(pb::WatchRequest { request_union: Some(create) });
        bookmarks
            .borrow_mut()
            .received_from_etcd(&WatchResponse { created: true, ..of(id) })
            .unwrap();
    }
    let executor = Executor::default();
    let handover = Handover::default();
    let cancelled = Cancelled::default();
    let source = async {
        for response in [WatchResponse { canceled: true, ..of(1) }].iter().chain(responses) {
            executor.sleep(ms(100)).await;
            handover.arriving();
            if handover.received(executor.now(), response) {
                bookmarks.borrow_mut().received_from_etcd(response).unwrap();
            }
        }
    };
    executor
        .run(async { join(handover.run(&executor, &cancelled, &bookmarks, LAST), source).await.0 });
    assert_eq!(cancelled.0.take(), [1]);
    bookmarks.take().watches().map(|watch| watch.start_revision).collect()
}

#[test]
fn an_idle_watch_continues_after_the_last_revision() {
    assert_eq!(continued_at(&[of(-1)]), [91, 91]);
}

#[test]
fn without_a_confirmation_a_watch_continues_where_it_was() {
    assert_eq!(continued_at(&[]), [10, 91]);
}

#[test]
fn a_confirmation_that_has_overtaken_events_does_not_count() {
    let event = Event {
        kv: Some(KeyValue { mod_revision: 20, ..Default::default() }),
        ..Default::default()
    };
    assert_eq!(continued_at(&[of(-1), WatchResponse { events: vec![event], ..of(0) }]), [21, 91]);
}
