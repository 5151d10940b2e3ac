//! Tests which calls the client retries, with servers that fail on purpose.
//!
//! Each fake server follows a script and counts its calls. The tests check how many requests arrived, and which error
//! the caller got.

#![expect(clippy::unwrap_used, reason = "a test fails if its setup fails")]

use std::collections::VecDeque;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use http_body_util::channel::Channel;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use prost::Message as _;
use proto::etcdserverpb as pb;
use quorate_client::{Client, Code, Config, Effect, Error, Get, Prefer, Put, User};
use tokio::net::TcpListener;

/// How a fake server handles a call.
#[derive(Debug, Clone)]
enum Action {
    /// Sends this message.
    Respond(Bytes),
    /// Returns this error.
    Reject(Code, &'static str),
    /// Returns this HTTP status, as a proxy does.
    Http(u16),
    /// Receives the call and resets its stream.
    Reset(h2::Reason),
    /// Receives the call and closes the connection.
    CloseConnection,
    /// Receives the call and never responds.
    NeverRespond,
}

/// A server on a free port. After the end of its script it repeats the last action.
struct FakeServer {
    address: SocketAddr,
    /// The paths of the received calls.
    calls: Arc<Mutex<Vec<String>>>,
}

impl FakeServer {
    async fn start(script: impl IntoIterator<Item = Action>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let calls = Arc::new(Mutex::new(Vec::new()));
        let script = Arc::new(Mutex::new(script.into_iter().collect::<VecDeque<_>>()));
        let seen = Arc::clone(&calls);
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let (script, seen) = (Arc::clone(&script), Arc::clone(&seen));
                tokio::spawn(serve(stream, script, seen));
            }
        });
        Self { address, calls }
    }

    fn calls_of(&self, method: &str) -> usize {
        self.calls.lock().unwrap().iter().filter(|path| path.ends_with(method)).count()
    }
}

async fn serve(
    stream: tokio::net::TcpStream,
    script: Arc<Mutex<VecDeque<Action>>>,
    seen: Arc<Mutex<Vec<String>>>,
) {
    let hang_up = Arc::new(tokio::sync::Notify::new());
    let hanging_up = Arc::clone(&hang_up);
    let service = service_fn(move |request: http::Request<Incoming>| {
        seen.lock().unwrap().push(request.uri().path().to_owned());
        let mut script = script.lock().unwrap();
        let action = if script.len() > 1 { script.pop_front() } else { script.front().cloned() };
        let hang_up = Arc::clone(&hanging_up);
        async move {
            match action.unwrap() {
                Action::Respond(message) => Ok(response(&message)),
                Action::Http(status) => {
                    Ok(http::Response::builder().status(status).body(Channel::new(1).1).unwrap())
                }
                Action::Reset(reason) => Err(h2::Error::from(reason)),
                Action::Reject(code, message) => Ok(rejection(code, message)),
                Action::CloseConnection => {
                    hang_up.notify_one();
                    std::future::pending().await
                }
                Action::NeverRespond => std::future::pending().await,
            }
        }
    });
    let connection = hyper::server::conn::http2::Builder::new(TokioExecutor::new())
        .serve_connection(TokioIo::new(stream), service);
    tokio::select! {
        _ = connection => {}
        () = hang_up.notified() => {}
    }
}

type Body = Channel<Bytes, Infallible>;

fn headers() -> http::response::Builder {
    http::Response::builder().header("content-type", "application/grpc")
}

fn response(message: &Bytes) -> http::Response<Body> {
    let mut framed = BytesMut::new();
    framed.put_u8(0);
    framed.put_u32(u32::try_from(message.len()).unwrap());
    framed.put_slice(message);
    let (mut sender, body) = Channel::new(2);
    let mut trailers = http::HeaderMap::new();
    trailers.insert("grpc-status", "0".parse().unwrap());
    tokio::spawn(async move {
        sender.send_data(framed.freeze()).await.unwrap();
        sender.send_trailers(trailers).await.unwrap();
    });
    headers().body(body).unwrap()
}

fn rejection(code: Code, message: &str) -> http::Response<Body> {
    let (_, body) = Channel::new(1);
    headers()
        .header("grpc-status", (code as u32).to_string())
        .header("grpc-message", message.replace(' ', "%20"))
        .body(body)
        .unwrap()
}

fn put_response() -> Action {
    Action::Respond(pb::PutResponse::default().encode_to_vec().into())
}

fn get_response(count: i64) -> Action {
    Action::Respond(pb::RangeResponse { count, ..Default::default() }.encode_to_vec().into())
}

fn client_of(servers: &[&FakeServer]) -> Client {
    let mut config = Config::new(servers.iter().map(|server| server.address.to_string())).unwrap();
    config.request_timeout = Duration::from_secs(2);
    config.read_attempt_timeout = Duration::from_millis(200);
    Client::new(config)
}

/// An address on which no server listens.
async fn closed_address() -> String {
    TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap().to_string()
}

const NO_LEADER: Action = Action::Reject(Code::Unavailable, "etcdserver: no leader");
const TIMED_OUT: Action = Action::Reject(Code::Unavailable, "etcdserver: request timed out");

#[tokio::test]
async fn a_write_is_retried_if_it_was_rejected_before_the_proposal() {
    for rejected in [
        NO_LEADER,
        Action::Reject(Code::ResourceExhausted, "etcdserver: too many requests"),
        Action::Reject(Code::Unavailable, "etcdserver: rpc not supported for learner"),
    ] {
        let (first, second) =
            (FakeServer::start([rejected]).await, FakeServer::start([put_response()]).await);
        client_of(&[&first, &second]).put(Put::new("k", "v")).await.unwrap();
        assert_eq!((first.calls_of("Put"), second.calls_of("Put")), (1, 1));
    }
}

/// A server forgets tokens, for example when it restarts.
#[tokio::test]
async fn a_rejected_token_is_replaced() {
    let token = || {
        let response = pb::AuthenticateResponse { token: "t".into(), ..Default::default() };
        Action::Respond(response.encode_to_vec().into())
    };
    let rejected = Action::Reject(Code::Unauthenticated, "etcdserver: invalid auth token");
    let server =
        FakeServer::start([token(), put_response(), rejected, token(), put_response()]).await;
    let mut config = Config::new([server.address.to_string()]).unwrap();
    config.user = Some(User { name: "root".into(), password: "secret".into() });
    assert!(!format!("{config:?}").contains("secret"));
    let client = Client::new(config);
    client.put(Put::new("k", "1")).await.unwrap();
    client.put(Put::new("k", "2")).await.unwrap();
    assert_eq!((server.calls_of("Authenticate"), server.calls_of("Put")), (2, 3));
}

#[tokio::test]
async fn a_write_with_unknown_outcome_is_not_retried() {
    for ambiguous in [
        TIMED_OUT,
        Action::Reject(Code::Unavailable, "etcdserver: leader changed"),
        Action::Reject(Code::ResourceExhausted, "etcdserver: mvcc: database space exceeded"),
        Action::Reject(Code::Internal, "unexpected error"),
        Action::CloseConnection,
    ] {
        let (first, second) = (
            FakeServer::start([ambiguous.clone()]).await,
            FakeServer::start([put_response()]).await,
        );
        let error = client_of(&[&first, &second]).put(Put::new("k", "v")).await.unwrap_err();
        assert!(matches!(error, Error::Unknown(_)), "{ambiguous:?}: {error}");
        assert_eq!(error.effect(), Effect::Unknown);
        assert_eq!((first.calls_of("Put"), second.calls_of("Put")), (1, 0), "{ambiguous:?}");
    }
}

#[tokio::test]
async fn the_outcome_of_a_write_is_unknown_after_its_timeout() {
    let (first, second) = (
        FakeServer::start([Action::NeverRespond]).await,
        FakeServer::start([put_response()]).await,
    );
    let started = tokio::time::Instant::now();
    let error = client_of(&[&first, &second]).put(Put::new("k", "v")).await.unwrap_err();
    assert_eq!(error, Error::Unknown(quorate_client::error::Failure::TimedOut));
    assert!(started.elapsed() >= Duration::from_secs(2));
    assert_eq!((first.calls_of("Put"), second.calls_of("Put")), (1, 0));
}

#[tokio::test]
async fn a_write_is_retried_if_the_connection_failed() {
    let second = FakeServer::start([put_response()]).await;
    let config = Config::new([closed_address().await, second.address.to_string()]).unwrap();
    Client::new(config).put(Put::new("k", "v")).await.unwrap();
    assert_eq!(second.calls_of("Put"), 1);
}

#[tokio::test]
async fn a_write_that_reached_no_server_was_not_applied() {
    let mut config = Config::new([closed_address().await, closed_address().await]).unwrap();
    config.request_timeout = Duration::from_millis(300);
    let error = Client::new(config).put(Put::new("k", "v")).await.unwrap_err();
    assert!(matches!(error, Error::Unavailable { attempts: 2.., .. }), "{error}");
    assert_eq!((error.effect(), error.is_retryable()), (Effect::NotApplied, true));
}

#[tokio::test]
async fn a_read_is_retried_after_every_temporary_failure() {
    for trouble in [NO_LEADER, TIMED_OUT, Action::CloseConnection, Action::NeverRespond] {
        let (first, second) = (
            FakeServer::start([trouble.clone()]).await,
            FakeServer::start([get_response(7)]).await,
        );
        let response = client_of(&[&first, &second]).get(Get::key("k")).await.unwrap();
        assert_eq!(response.count, 7, "{trouble:?}");
        assert_eq!((first.calls_of("Range"), second.calls_of("Range")), (1, 1));
    }
}

#[tokio::test]
async fn a_permanent_rejection_is_not_retried() {
    let compacted = "etcdserver: mvcc: required revision has been compacted";
    let rejected = Action::Reject(Code::OutOfRange, compacted);
    let (first, second) =
        (FakeServer::start([rejected]).await, FakeServer::start([get_response(7)]).await);
    let error = client_of(&[&first, &second]).get(Get::key("k")).await.unwrap_err();
    assert_eq!(error.reason(), quorate_client::Reason::Compacted);
    assert_eq!(error.status().unwrap().message, compacted);
    assert_eq!((first.calls_of("Range"), second.calls_of("Range")), (1, 0));
}

#[tokio::test]
async fn a_single_endpoint_is_retried_after_a_pause() {
    let only = FakeServer::start([NO_LEADER, NO_LEADER, put_response()]).await;
    client_of(&[&only]).put(Put::new("k", "v")).await.unwrap();
    assert_eq!(only.calls_of("Put"), 3);
}

#[tokio::test]
async fn the_number_of_attempts_is_limited() {
    let only = FakeServer::start([NO_LEADER]).await;
    let mut config = Config::new([only.address.to_string()]).unwrap();
    config.attempts_max = 3;
    let error = Client::new(config).put(Put::new("k", "v")).await.unwrap_err();
    assert!(matches!(error, Error::Unavailable { attempts: 3, .. }), "{error}");
    assert_eq!(only.calls_of("Put"), 3);
}

#[tokio::test]
async fn a_client_can_prefer_the_leader() {
    let status = |own, leader| {
        let header = Some(pb::ResponseHeader { member_id: own, ..Default::default() });
        let status = pb::StatusResponse { header, leader, ..Default::default() };
        Action::Respond(status.encode_to_vec().into())
    };
    let follower = FakeServer::start([status(1, 2), put_response()]).await;
    let leader = FakeServer::start([status(2, 2), put_response()]).await;
    let mut config =
        Config::new([follower.address, leader.address].map(|a| a.to_string())).unwrap();
    config.prefer = Prefer::Leader;
    let client = Client::new(config);
    client.put(Put::new("k", "v")).await.unwrap();
    assert_eq!((follower.calls_of("Put"), leader.calls_of("Put")), (0, 1));
    assert_eq!(client.preferred().authority().as_str(), leader.address.to_string());
}

#[tokio::test]
async fn an_invalid_response_is_an_error() {
    let garbage = Action::Respond(Bytes::from_static(b"\xff\xff\xff"));
    let only = FakeServer::start([garbage]).await;
    let client = client_of(&[&only]);
    let error = client.get(Get::key("k")).await.unwrap_err();
    assert!(matches!(error, Error::Malformed(_)), "{error}");
    let error = client.put(Put::new("k", "v")).await.unwrap_err();
    assert_eq!(error.effect(), Effect::Unknown);
}

/// What the client does after a failure.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Reaction {
    RetriesOnlyReads,
    FailsWithoutEffect,
    FailsWithUnknownEffect,
}

#[tokio::test]
async fn http_statuses_and_resets_have_the_codes_of_grpc_and_never_repeat_a_write() {
    use Reaction::{FailsWithUnknownEffect, FailsWithoutEffect, RetriesOnlyReads};
    use h2::Reason;
    for (trouble, code, reaction) in [
        (Action::Http(400), Code::Internal, FailsWithUnknownEffect),
        (Action::Http(401), Code::Unauthenticated, FailsWithoutEffect),
        (Action::Http(403), Code::PermissionDenied, FailsWithoutEffect),
        (Action::Http(404), Code::Unimplemented, FailsWithoutEffect),
        (Action::Http(429), Code::Unavailable, RetriesOnlyReads),
        (Action::Http(500), Code::Unknown, FailsWithUnknownEffect),
        (Action::Http(502), Code::Unavailable, RetriesOnlyReads),
        (Action::Http(503), Code::Unavailable, RetriesOnlyReads),
        (Action::Http(504), Code::Unavailable, RetriesOnlyReads),
        (Action::Reset(Reason::NO_ERROR), Code::Internal, RetriesOnlyReads),
        (Action::Reset(Reason::INTERNAL_ERROR), Code::Internal, RetriesOnlyReads),
        (Action::Reset(Reason::CANCEL), Code::Cancelled, RetriesOnlyReads),
        (Action::Reset(Reason::ENHANCE_YOUR_CALM), Code::ResourceExhausted, RetriesOnlyReads),
        (
            Action::Reset(Reason::INADEQUATE_SECURITY),
            Code::PermissionDenied,
            FailsWithUnknownEffect,
        ),
    ] {
        let first = FakeServer::start([trouble.clone()]).await;
        let second = FakeServer::start([get_response(7)]).await;
        let error = client_of(&[&first, &second]).put(Put::new("k", "v")).await.unwrap_err();
        assert_eq!(error.status().map(|status| status.code), Some(code), "{trouble:?}: {error}");
        let has_no_effect = error.effect() == Effect::NotApplied;
        assert_eq!(has_no_effect, reaction == FailsWithoutEffect, "{trouble:?}");
        assert_eq!((first.calls_of("Put"), second.calls_of("Put")), (1, 0), "{trouble:?}");
        let read = client_of(&[&first, &second]).get(Get::key("k")).await;
        assert_eq!(read.is_ok(), reaction == RetriesOnlyReads, "{trouble:?}: {read:?}");
    }
}

#[tokio::test]
async fn a_write_with_a_streamed_response_is_not_retried_either() {
    let no_targets = Action::Respond(Bytes::new());
    let first = FakeServer::start([no_targets.clone(), Action::Http(502)]).await;
    let second = FakeServer::start([no_targets]).await;
    let error = client_of(&[&first, &second]).backup_delete("team").await.unwrap_err();
    assert_eq!(error.effect(), Effect::Unknown);
    assert_eq!((first.calls_of("BackupDelete"), second.calls_of("BackupDelete")), (1, 0));
}

#[tokio::test]
async fn a_write_is_retried_if_its_stream_was_refused() {
    let only = FakeServer::start([Action::Reset(h2::Reason::REFUSED_STREAM), put_response()]).await;
    client_of(&[&only]).put(Put::new("k", "v")).await.unwrap();
    assert_eq!(only.calls_of("Put"), 2);
}
