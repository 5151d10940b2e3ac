//! The source as gRPC shows it: unary calls, a snapshot, and a watch of all keys.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;

use bytes::Bytes;
use keyspace::{Request, Response};
use migration::Clock as _;
use migration::source::{
    self, CallError, Connection, Dialer, Head, LocalBoxFuture, Requests, Responses,
};
use prost::Message;
use proto::etcdserverpb::{self as pb, watch_request::RequestUnion};
use proto::method::{auth, guards, kv, lease, maintenance, times};
use proto::mvccpb::{Event, KeyValue};
use proto::quorate::v1::{Source, Timeline, TimelinesResponse};

use crate::store::Store;
use crate::world::world;

fn framed(message: &impl Message) -> Bytes {
    [&[0; 5][..], &message.encode_to_vec()].concat().into()
}

/// Executes an encoded request.
pub(crate) fn serve(store: &mut Store, path: &str, request: Bytes) -> Result<Bytes, CallError> {
    macro_rules! calls {
        ($($path:path => $kind:ident,)*) => {
            match path {
                $($path => match store.serve(Request::$kind(Message::decode(request).unwrap()))? {
                    Response::$kind(response) => framed(&response),
                    other => panic!("{other:?}"),
                },)*
                // The snapshot itself stays in the world.
                maintenance::SNAPSHOT => {
                    let blob = world().keep_snapshot(store.view()).to_be_bytes().to_vec().into();
                    framed(&pb::SnapshotResponse { blob, ..Default::default() })
                }
                maintenance::STATUS if world().timeline.get().is_some() => {
                    framed(&pb::StatusResponse { version: "3.7.0+quorate".into(), ..Default::default() })
                }
                times::TIMELINES => {
                    let timeline = Timeline { id: world().timeline.get().unwrap(), ..Default::default() };
                    framed(&TimelinesResponse { timelines: vec![timeline], ..Default::default() })
                }
                maintenance::STATUS | guards::LIST | proto::method::health::CHECK => framed(&()),
                other => panic!("{other}"),
            }
        };
    }
    Ok(calls! {
        kv::RANGE => Range, kv::PUT => Put, kv::TXN => Txn, kv::COMPACT => Compact,
        lease::GRANT => LeaseGrant, lease::LEASES => LeaseLeases, lease::TIME_TO_LIVE => LeaseTimeToLive,
        auth::STATUS => AuthStatus, auth::ROLE_ADD => RoleAdd, maintenance::ALARM => Alarm,
    })
}

/// The responses that have arrived. `None` ends the call.
#[derive(Clone, Default)]
struct Arrived(Rc<RefCell<VecDeque<Arrival>>>);

type Arrival = Result<Option<Bytes>, CallError>;

impl Responses for Arrived {
    fn next_len(&mut self) -> LocalBoxFuture<'_, Result<Option<usize>, CallError>> {
        Box::pin(async {
            let first = world().executor.wait_for(|| self.0.borrow().front().cloned()).await?;
            Ok(first.map(|response| response.len()))
        })
    }

    fn next(&mut self) -> LocalBoxFuture<'_, Arrival> {
        Box::pin(async { world().executor.wait_for(|| self.0.borrow_mut().pop_front()).await })
    }
}

/// The requests of a watch, whose first one starts it.
struct Watch(Cell<Option<Arrived>>);

impl Requests for Watch {
    fn send(&self, request: Bytes) -> LocalBoxFuture<'_, ()> {
        let Some(RequestUnion::CreateRequest(create)) =
            pb::WatchRequest::decode(request).unwrap().request_union
        else {
            panic!("the job trusts no progress of etcd")
        };
        world().executor.spawn(send_events(create.start_revision, self.0.take().unwrap()));
        Box::pin(async {})
    }
}

async fn send_events(mut next: i64, out: Arrived) {
    let world = world();
    let send =
        |response: pb::WatchResponse| out.0.borrow_mut().push_back(Ok(Some(framed(&response))));
    if world.stalls_in_revision.take() {
        let kv = KeyValue { mod_revision: next, ..Default::default() };
        // The response is short, and large only in memory.
        let events = vec![Event { kv: Some(kv), ..Default::default() }; 40_000];
        return send(pb::WatchResponse { events, fragment: true, ..Default::default() });
    }
    while Rc::strong_count(&out.0) > 1 {
        world.executor.sleep(10 * world.delay()).await;
        let view = world.source().view();
        if world.fault(0.003) {
            return out.0.borrow_mut().push_back(Err(source::ended()));
        } else if next < view.compacted().0 {
            return send(pb::WatchResponse {
                compact_revision: view.compacted().0,
                ..Default::default()
            });
        } else if next <= view.revision().0 {
            let mut events = world.source().events(next);
            let rest = events.split_off(events.len() / 2);
            send(pb::WatchResponse { events, fragment: true, ..Default::default() });
            send(pb::WatchResponse { events: rest, ..Default::default() });
            next = view.revision().0 + 1;
        }
    }
}

#[derive(Debug)]
pub(crate) struct Network;

impl Dialer for Network {
    fn connect<'a>(
        &'a self,
        _: &'a Source,
        _: &'a str,
        _: u32,
    ) -> LocalBoxFuture<'a, Result<Rc<dyn Connection>, CallError>> {
        Box::pin(async {
            let connected = world().remotely(|| Rc::new(Self) as Rc<dyn Connection>).await;
            connected.ok_or_else(|| CallError::NotSent("refused".to_owned()))
        })
    }

    fn password(&self, _: &Source) -> Result<String, CallError> {
        unreachable!("the source has no user")
    }
}

impl Connection for Network {
    fn is_closed(&self) -> bool {
        false
    }

    fn call(&self, head: Head, request: Bytes) -> Box<dyn Responses> {
        let arrived = Arrived::default();
        let out = arrived.clone();
        world().executor.spawn(async move {
            let response =
                world().remotely(move || serve(&mut world().source(), head.path, request)).await;
            out.0
                .borrow_mut()
                .extend([response.unwrap_or_else(|| Err(source::ended())).map(Some), Ok(None)]);
        });
        Box::new(arrived)
    }

    fn stream(&self, _: Head) -> (Box<dyn Requests>, Box<dyn Responses>) {
        let arrived = Arrived::default();
        (Box::new(Watch(Cell::new(Some(arrived.clone())))), Box::new(arrived))
    }
}
