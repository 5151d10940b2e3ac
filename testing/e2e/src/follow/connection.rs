//! A client whose calls block, because the tests alternate between calls and commands.

use std::sync::LazyLock;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use prost::Message;
use proto::etcdserverpb as pb;
use proto::etcdserverpb::alarm_request::AlarmAction;
use proto::etcdserverpb::request_op::Request as Op;
use proto::etcdserverpb::watch_request::RequestUnion;
use proto::method::{auth, kv, lease, maintenance, watch};
use tokio::runtime::Runtime;
use tokio::sync::mpsc;
use tonic::Streaming;

use crate::rpc::Client;
use crate::shell::TIMEOUT;

/// The runtime of all connections of a migration.
pub static RUNTIME: LazyLock<Runtime> =
    LazyLock::new(|| Runtime::new().expect("threads can start"));

/// As the beginning and the end of a span, this key selects all keys.
const ALL: &str = "\0";

/// A connection to one member. It retries no call.
#[derive(Debug, Clone)]
pub struct Connection {
    /// The client, for calls in the background.
    pub client: Client,
}

/// An open stream.
#[derive(Debug)]
pub struct Stream {
    _requests: Option<mpsc::Sender<Bytes>>,
    responses: Streaming<Bytes>,
}

impl Stream {
    /// Waits for the next response.
    pub fn receive<A: Message + Default>(&mut self) -> Result<A> {
        let next = async { tokio::time::timeout(TIMEOUT, self.responses.message()).await };
        let response = RUNTIME.block_on(next).context("a stream is silent")??;
        Ok(A::decode(response.context("the stream has ended")?)?)
    }
}

impl Connection {
    /// Sends a request.
    pub fn call<A: Message + Default>(
        &self,
        path: &'static str,
        request: &impl Message,
    ) -> Result<A> {
        RUNTIME.block_on(self.client.call(path, request)).context(path)
    }

    /// Sends a request whose response is a stream.
    pub fn server_stream(&self, path: &'static str, request: &impl Message) -> Result<Stream> {
        let responses = RUNTIME.block_on(self.client.server_stream(path, request))?;
        Ok(Stream { _requests: None, responses })
    }

    /// Opens a watch with previous values, and waits until it is created.
    pub fn watch(
        &self,
        key: &'static str,
        end: &'static str,
        start_revision: i64,
    ) -> Result<Stream> {
        let create = pb::WatchCreateRequest {
            key: key.into(),
            range_end: end.into(),
            start_revision,
            prev_kv: true,
            ..Default::default()
        };
        let request = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let (requests, receiver) = mpsc::channel(1);
        requests.try_send(request.encode_to_vec().into())?;
        let responses = RUNTIME.block_on(self.client.stream(watch::WATCH, receiver))?;
        let mut stream = Stream { _requests: Some(requests), responses };
        let created: pb::WatchResponse = stream.receive()?;
        ensure!(created.created && !created.canceled, "{created:?}");
        Ok(stream)
    }

    /// Puts a key, and returns the revision.
    pub fn put(&self, key: &str) -> Result<i64> {
        self.put_all([key.to_owned()], "v", None)
    }

    /// Puts keys in one transaction, and returns its revision.
    pub fn put_all(
        &self,
        keys: impl IntoIterator<Item = String>,
        value: &str,
        lease: Option<i64>,
    ) -> Result<i64> {
        let value = Bytes::from(value.to_owned());
        let put = |key: String| {
            let put = pb::PutRequest {
                key: key.into(),
                value: value.clone(),
                lease: lease.unwrap_or(0),
                ..Default::default()
            };
            pb::RequestOp { request: Some(Op::RequestPut(put)) }
        };
        let txn =
            pb::TxnRequest { success: keys.into_iter().map(put).collect(), ..Default::default() };
        let response: pb::TxnResponse = self.call(kv::TXN, &txn)?;
        Ok(response.header.context("no header")?.revision)
    }

    /// Deletes the keys of a span.
    pub fn delete(&self, key: &'static str, end: &'static str) -> Result<()> {
        self.call(
            kv::DELETE_RANGE,
            &pb::DeleteRangeRequest { key: key.into(), range_end: end.into(), prev_kv: false },
        )
    }

    /// Grants a lease, and attaches the key `lease/ID`.
    pub fn lease_with_key(&self, id: i64, ttl: i64) -> Result<i64> {
        self.call::<()>(lease::GRANT, &pb::LeaseGrantRequest { id, ttl })?;
        self.put_all([format!("lease/{id}")], "v", Some(id))
    }

    /// Reads all keys at a revision, or with 0 at the current one.
    pub fn read_all(&self, revision: i64) -> Result<pb::RangeResponse> {
        self.call(
            kv::RANGE,
            &pb::RangeRequest {
                key: ALL.into(),
                range_end: ALL.into(),
                revision,
                ..Default::default()
            },
        )
    }

    /// Returns the current revision.
    pub fn revision(&self) -> Result<i64> {
        let response: pb::RangeResponse =
            self.call(kv::RANGE, &pb::RangeRequest { key: "a".into(), ..Default::default() })?;
        Ok(response.header.context("no header")?.revision)
    }

    /// Compacts the history before a revision.
    pub fn compact(&self, revision: i64) -> Result<()> {
        self.call(kv::COMPACT, &pb::CompactionRequest { revision, physical: true })
    }

    /// Returns the member ids of all alarms.
    pub fn alarms(&self) -> Result<Vec<u64>> {
        let response: pb::AlarmResponse = self.call(maintenance::ALARM, &())?;
        Ok(response.alarms.iter().map(|alarm| alarm.member_id).collect())
    }

    /// Raises or lifts the alarm NOSPACE of the member 1.
    pub fn change_space_alarm(&self, action: AlarmAction) -> Result<()> {
        let alarm = pb::AlarmType::Nospace.into();
        self.call(
            maintenance::ALARM,
            &pb::AlarmRequest { action: action.into(), member_id: 1, alarm },
        )
    }

    /// Writes several kinds of revisions and leases. Each round needs another positive number.
    pub fn write_history(&self, round: i64) -> Result<i64> {
        let value = format!("round {round}");
        for prefix in ["a", "k1", "k2", "z"] {
            self.put_all((0..100).rev().map(|key| format!("{prefix}/{key}")), &value, None)?;
        }
        // This revision has more events than a transaction may have operations.
        self.delete("k1/2", "k3")?;
        let [kept, revoked, without_keys] = [1, 2, 3].map(|number| 10 * round + number);
        self.lease_with_key(kept, 10_000 + kept)?;
        self.lease_with_key(revoked, 10_000)?;
        self.put_all(["a/1", "k2/1", "z/1"].map(str::to_owned), "", Some(revoked))?;
        self.put_all(["z/1", "a/2"].map(str::to_owned), &value, Some(kept))?;
        self.call::<()>(lease::REVOKE, &pb::LeaseRevokeRequest { id: revoked })?;
        self.call::<()>(lease::GRANT, &pb::LeaseGrantRequest { id: without_keys, ttl: 9_000 })?;
        self.put("a/2")
    }

    /// Describes all that root can see, in one line for each key, event, lease, user and role.
    pub fn contents(&self) -> Result<Vec<String>> {
        Ok([self.keys_and_leases()?, self.history()?, self.users()?].concat())
    }

    /// Describes the current keys and leases.
    pub fn keys_and_leases(&self) -> Result<Vec<String>> {
        let mut lines = vec![format!("revision {}", self.revision()?)];
        lines.extend(self.read_all(0)?.kvs.iter().map(|kv| format!("{kv:?}")));
        let mut list: pb::LeaseLeasesResponse = self.call(lease::LEASES, &())?;
        list.leases.sort_by_key(|lease| lease.id);
        for pb::LeaseStatus { id } in list.leases {
            let mut lease: pb::LeaseTimeToLiveResponse =
                self.call(lease::TIME_TO_LIVE, &pb::LeaseTimeToLiveRequest { id, keys: true })?;
            lease.keys.sort();
            lines.push(format!("lease {id} {} {:?}", lease.granted_ttl, lease.keys));
        }
        Ok(lines)
    }

    /// Returns the oldest revision that is not compacted. The keyspace must have had a write or a compaction.
    pub fn oldest_revision(&self) -> Result<i64> {
        let first: pb::WatchResponse = self.watch(ALL, ALL, 1)?.receive()?;
        Ok(first.compact_revision.max(1))
    }

    /// Describes the keys at the oldest revision, and all later events.
    fn history(&self) -> Result<Vec<String>> {
        let last = self.revision()?;
        let mut revision = self.oldest_revision()?;
        let mut lines = vec![format!("the history begins at {revision}")];
        lines.extend(self.read_all(revision)?.kvs.iter().map(|kv| format!("oldest {kv:?}")));
        let mut watch = self.watch(ALL, ALL, revision + 1)?;
        while revision < last {
            let response: pb::WatchResponse = watch.receive()?;
            ensure!(!response.canceled, "{response:?}");
            for event in response.events {
                lines.push(format!("{event:?}"));
                revision = event.kv.context("no key")?.mod_revision;
            }
        }
        Ok(lines)
    }

    /// Describes the users and roles.
    pub fn users(&self) -> Result<Vec<String>> {
        let mut lines = Vec::new();
        for name in self.call::<pb::AuthUserListResponse>(auth::USER_LIST, &())?.users {
            let get = pb::AuthUserGetRequest { name };
            let user: pb::AuthUserGetResponse = self.call(auth::USER_GET, &get)?;
            lines.push(format!("user {} {:?}", get.name, user.roles));
        }
        for role in self.call::<pb::AuthRoleListResponse>(auth::ROLE_LIST, &())?.roles {
            let get = pb::AuthRoleGetRequest { role };
            let role: pb::AuthRoleGetResponse = self.call(auth::ROLE_GET, &get)?;
            // Older versions of etcd do not show that root may do everything.
            lines.push(format!(
                "role {} {:?}",
                get.role,
                (get.role != "root").then_some(role.perm)
            ));
        }
        Ok(lines)
    }
}

/// Fails with the first line in which two descriptions differ.
pub fn ensure_equal(expected: &[String], found: &[String]) -> Result<()> {
    for line in 0..expected.len().max(found.len()) {
        let [expected, found] =
            [expected, found].map(|lines| lines.get(line).map_or("nothing", String::as_str));
        ensure!(expected == found, "expected {expected:.500}\nbut found {found:.500}");
    }
    Ok(())
}
