//! The open connections, and what each does in each keyspace.
//!
//! The node to which a client is connected counts its calls, bytes and watches. If that node forwards the calls, only the serving node
//! knows the user and the lag of the watches. The serving node returns the user with each call, and stores the lag in a *forwarded*
//! connection, which has the same id as the client's connection.

use std::cell::RefCell;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, RandomState};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::time::{Duration, Instant, UNIX_EPOCH};

use catalog::KeyspaceId;
use net::tls::Certificate;
use proto::quorate::peer as peer_pb;
use proto::quorate::v1 as pb;

use super::ledger::{self, Ledger};
use super::{Requester, Scope, TEXT_BYTES_MAX, whole};
use crate::budget::{Account, lock};
use crate::monitor::keyspaces::Counters;
use crate::monitor::unix_time;

/// The maximum number of keyspaces that are tracked for one connection. At this limit, the keyspaces without a running call are dropped.
/// Their totals remain in the ledger.
const KEYSPACES_MAX: usize = 16;

/// Ids begin at a random number of this many bits, so that those of different nodes and processes differ.
const ID_BITS: u32 = 48;

/// All connections of a node.
pub struct Connections {
    /// The open connections, by scope and account id. Each is listed under [`Scope::All`] and under each of its keyspaces, so that the
    /// query of a tenant visits only that tenant's connections.
    open: Mutex<BTreeMap<(Scope, u64), Weak<Connection>>>,
    ledger: Arc<Mutex<Ledger>>,
    first_id: u64,
}

struct Connection {
    id: u64,
    account: Arc<Account>,
    began: Instant,
    is_forwarded: bool,
    certificate: OnceLock<pb::ClientCertificate>,
    keyspaces: Mutex<BTreeMap<Arc<str>, Arc<Usage>>>,
}

/// The handle through which a frontend thread updates the statistics of a connection. The connection is listed until this value is dropped.
pub(crate) struct Tracker {
    all: Arc<Connections>,
    connection: Arc<Connection>,
    /// The keyspace of the last call, which is nearly always that of the next one.
    last: RefCell<Option<Arc<Usage>>>,
}

/// The counters of one connection in one keyspace.
pub(crate) struct Usage {
    keyspace: KeyspaceId,
    keyspace_name: Arc<str>,
    /// The counters that all connections share in this keyspace. They are here, so that a call need not look them up.
    pub(crate) of_keyspace: OnceLock<Arc<Counters>>,
    calls: Counter,
    written_bytes: Counter,
    read_bytes: Counter,
    watches: Counter,
    lag_revisions: Counter,
    owner: Mutex<Owner>,
    /// `None` for a forwarded connection, because the node to which the client is connected counts its traffic.
    ledger: Option<Arc<Mutex<Ledger>>>,
}

struct Owner {
    requester: Arc<Requester>,
    /// The values of the counters when they were last added to the ledger.
    settled: pb::Traffic,
}

/// A number that only the thread of its connection changes. So it needs no atomic addition.
#[derive(Default)]
struct Counter(AtomicU64);

impl Counter {
    fn get(&self) -> u64 {
        self.0.load(Relaxed)
    }

    fn set(&self, value: u64) {
        self.0.store(value, Relaxed);
    }

    fn add(&self, more: usize) {
        self.set(self.get().saturating_add(whole(more)));
    }
}

/// Watches that count for a connection until this value is dropped.
pub(crate) struct CountedWatches {
    usage: Option<Arc<Usage>>,
    count: Counter,
}

impl Connections {
    pub(super) fn new(retention: Duration) -> Self {
        Self {
            open: Mutex::default(),
            ledger: Arc::new(Mutex::new(Ledger::new(retention))),
            first_id: RandomState::new().hash_one(()) >> (u64::BITS - ID_BITS),
        }
    }

    /// Registers a connection. If another node forwards its calls, `forwarded` is the id that the connection has on that node.
    pub(crate) fn open(
        self: &Arc<Self>,
        account: &Arc<Account>,
        forwarded: Option<u64>,
    ) -> Tracker {
        let connection = Arc::new(Connection {
            id: forwarded.unwrap_or(self.first_id + account.id),
            account: Arc::clone(account),
            began: Instant::now(),
            is_forwarded: forwarded.is_some(),
            certificate: OnceLock::new(),
            keyspaces: Mutex::default(),
        });
        lock(&self.open).insert((Scope::All, account.id), Arc::downgrade(&connection));
        Tracker { all: Arc::clone(self), connection, last: RefCell::default() }
    }

    fn within(&self, scope: Scope) -> Vec<Arc<Connection>> {
        let open = lock(&self.open);
        let listed = open.range((scope, 0)..=(scope, u64::MAX));
        let mut all: Vec<_> = listed.filter_map(|(_, one)| one.upgrade()).collect();
        drop(open);
        all.retain(|connection| !connection.account.is_closed());
        all
    }

    /// Closes a client's connection to this node. Returns the address of the client, or `None` if there is no such connection.
    pub fn close(&self, id: u64) -> Option<String> {
        let connection =
            lock(&self.open).get(&(Scope::All, id.checked_sub(self.first_id)?))?.upgrade()?;
        if connection.is_forwarded {
            return None;
        }
        connection.account.close()?;
        Some(connection.account.peer.to_string())
    }

    /// Adds the new traffic of all connections to the ledger. This visits every connection, so it must not run on a frontend thread.
    pub(super) fn settle_all(&self) {
        for connection in self.within(Scope::All) {
            for usage in connection.usages(Scope::All) {
                usage.settle(&mut lock(&usage.owner));
            }
        }
    }

    /// Returns the `limit` largest watch lags of forwarded connections. This visits every connection in the scope.
    pub fn forwarded_lags(&self, scope: Scope, limit: usize) -> Vec<peer_pb::WatchLag> {
        let mut lags = Vec::new();
        for connection in self.within(scope).iter().filter(|connection| connection.is_forwarded) {
            for usage in connection.usages(scope) {
                let revisions = usage.lag_revisions.get();
                if revisions > 0 {
                    let keyspace = usage.keyspace.0;
                    lags.push(peer_pb::WatchLag { connection: connection.id, keyspace, revisions });
                }
            }
        }
        lags.sort_by_key(|lag| Reverse(lag.revisions));
        lags.truncate(limit);
        lags
    }

    /// Returns this node's part of the cluster-wide list of clients. `lags` are the [forwarded lags](Self::forwarded_lags) of all nodes.
    /// This visits every connection in the scope.
    pub fn list(
        &self,
        scope: Scope,
        request: &pb::ClientListRequest,
        lags: &[peer_pb::WatchLag],
    ) -> pb::ClientListResponse {
        let mut elsewhere = BTreeMap::new();
        for lag in lags {
            let largest = elsewhere.entry((lag.connection, lag.keyspace)).or_insert(0);
            *largest = lag.revisions.max(*largest);
        }
        // Names and addresses are formatted only after sorting and truncating, because a node can have very many connections.
        let mut entries = Vec::new();
        for connection in self.within(scope) {
            if connection.is_forwarded || !connection.has_issuer(&request.issuer) {
                continue;
            }
            let usages = connection.usages(scope);
            if usages.is_empty() && scope == Scope::All {
                entries.push((connection.entry(), Arc::clone(&connection), None));
            }
            for usage in usages {
                let requester = usage.requester();
                let remote_lag = elsewhere.get(&(connection.id, requester.keyspace.0)).copied();
                let entry = pb::Connection {
                    traffic: Some(usage.traffic()),
                    watches: usage.watches.get(),
                    lag_revisions: usage.lag_revisions.get().max(remote_lag.unwrap_or(0)),
                    ..connection.entry()
                };
                entries.push((entry, Arc::clone(&connection), Some(requester)));
                usage.settle(&mut lock(&usage.owner));
            }
        }
        let total = whole(entries.len());
        entries.sort_by_key(|(entry, ..)| rank(entry, request.order()));
        entries.truncate(request.limit as usize);
        let mut connections = Vec::new();
        for (entry, connection, requester) in entries {
            let requester = match requester {
                Some(requester) => requester.describe(),
                None => pb::Requester {
                    address: connection.account.peer.to_string(),
                    ..Default::default()
                },
            };
            let certificate = connection.certificate.get().cloned();
            connections.push(pb::Connection { requester: Some(requester), certificate, ..entry });
        }
        pb::ClientListResponse {
            connections,
            total,
            ranking: self.ranking(scope, request),
            coverage: None,
        }
    }

    fn ranking(&self, scope: Scope, request: &pb::ClientListRequest) -> Vec<pb::RankedClient> {
        if request.window_s == 0 {
            return Vec::new();
        }
        let start_s = unix_time().as_secs().saturating_sub(request.window_s.into());
        let entries = lock(&self.ledger).since(scope, start_s);
        ledger::rank(entries, request.order(), request.limit as usize)
    }
}

/// Returns the sort key of a connection. In ascending order, the connection with the largest amount comes first.
pub fn rank(entry: &pb::Connection, order: pb::ClientOrder) -> impl Ord + use<> {
    let traffic = entry.traffic.unwrap_or_default();
    let amount = match order {
        pb::ClientOrder::ByWatches => entry.watches,
        pb::ClientOrder::ByLag => entry.lag_revisions,
        pb::ClientOrder::ByAge => entry.age_s,
        pb::ClientOrder::ByExpiry => {
            entry.certificate.as_ref().map_or(0, |certificate| u64::MAX - certificate.expires_s)
        }
        _ => ledger::amount(traffic, order),
    };
    (Reverse((amount, entry.watches, traffic.calls)), entry.id)
}

impl Connection {
    fn usages(&self, scope: Scope) -> Vec<Arc<Usage>> {
        let mut usages: Vec<_> = lock(&self.keyspaces).values().cloned().collect();
        usages.retain(|usage| scope.includes(usage.keyspace));
        usages
    }

    /// Whether the issuer of its certificate contains this text. Every connection has the empty one.
    fn has_issuer(&self, text: &str) -> bool {
        text.is_empty() || self.certificate.get().is_some_and(|own| own.issuer.contains(text))
    }

    /// What the sorting needs to know about the connection itself.
    fn entry(&self) -> pb::Connection {
        let expiry = |own: &pb::ClientCertificate| pb::ClientCertificate {
            issuer: String::new(),
            expires_s: own.expires_s,
        };
        pb::Connection {
            id: self.id,
            age_s: self.began.elapsed().as_secs(),
            certificate: self.certificate.get().map(expiry),
            ..Default::default()
        }
    }
}

impl Tracker {
    /// Identifies the connection in the whole cluster.
    pub(crate) fn id(&self) -> u64 {
        self.connection.id
    }

    /// Remembers the certificate that the client has presented. A connection has one handshake.
    pub(crate) fn set_certificate(&self, certificate: &Certificate) {
        let expires = certificate.not_after().duration_since(UNIX_EPOCH).unwrap_or_default();
        self.connection.certificate.get_or_init(|| pb::ClientCertificate {
            issuer: certificate.issuer(),
            expires_s: expires.as_secs(),
        });
    }

    /// The usage of a keyspace, if the connection has one.
    pub(crate) fn find(&self, keyspace_name: &str) -> Option<Arc<Usage>> {
        let mut last = self.last.borrow_mut();
        if last.as_ref().is_none_or(|usage| *usage.keyspace_name != *keyspace_name) {
            *last = lock(&self.connection.keyspaces).get(keyspace_name).cloned();
        }
        last.clone()
    }

    /// Creates the counters of this connection for a keyspace, which must exist.
    pub(crate) fn begin(&self, keyspace: KeyspaceId, keyspace_name: &str) -> Arc<Usage> {
        let Connection { account, is_forwarded, keyspaces, .. } = &*self.connection;
        let keyspace_name = Arc::<str>::from(keyspace_name);
        let requester = Arc::new(Requester {
            keyspace,
            keyspace_name: Arc::clone(&keyspace_name),
            user: Arc::default(),
            peer: account.peer,
        });
        let usage = Arc::new(Usage {
            keyspace,
            keyspace_name: Arc::clone(&keyspace_name),
            of_keyspace: OnceLock::new(),
            calls: Counter::default(),
            written_bytes: Counter::default(),
            read_bytes: Counter::default(),
            watches: Counter::default(),
            lag_revisions: Counter::default(),
            owner: Mutex::new(Owner { requester, settled: pb::Traffic::default() }),
            ledger: (!is_forwarded).then(|| Arc::clone(&self.all.ledger)),
        });
        let mut keyspaces = lock(keyspaces);
        let mut open = lock(&self.all.open);
        if keyspaces.len() >= KEYSPACES_MAX {
            keyspaces.retain(|_, other| {
                let has_calls = Arc::strong_count(other) > 1;
                if !has_calls {
                    open.remove(&(Scope::Only(other.keyspace), account.id));
                }
                has_calls
            });
        }
        open.insert((Scope::Only(keyspace), account.id), Arc::downgrade(&self.connection));
        keyspaces.insert(keyspace_name, Arc::clone(&usage));
        usage
    }
}

impl Drop for Tracker {
    fn drop(&mut self) {
        let Connection { account, keyspaces, .. } = &*self.connection;
        let keyspaces = lock(keyspaces);
        let mut open = lock(&self.all.open);
        open.remove(&(Scope::All, account.id));
        for usage in keyspaces.values() {
            open.remove(&(Scope::Only(usage.keyspace), account.id));
        }
    }
}

impl Usage {
    pub(crate) fn count_call(&self) {
        self.calls.add(1);
    }

    pub(crate) fn count_written(&self, bytes: usize) {
        self.written_bytes.add(bytes);
    }

    pub(crate) fn count_read(&self, bytes: usize) {
        self.read_bytes.add(bytes);
    }

    /// Records the watch lag of one stream, if it is the largest of this connection.
    pub(crate) fn raise_lag(&self, revisions: u64) {
        self.lag_revisions.set(revisions.max(self.lag_revisions.get()));
    }

    pub(crate) fn clear_lag(&self) {
        self.lag_revisions.set(0);
    }

    /// The client, with its last user.
    pub(crate) fn requester(&self) -> Arc<Requester> {
        Arc::clone(&lock(&self.owner).requester)
    }

    /// Attributes this call and later ones to the user `name`. Does nothing if the user is unchanged, or if `is_known` returns false.
    pub(crate) fn set_user(&self, name: &str, is_known: impl FnOnce() -> bool) {
        let end = (0..=name.len().min(TEXT_BYTES_MAX)).rfind(|&at| name.is_char_boundary(at));
        let name = &name[..end.unwrap_or(0)];
        if *lock(&self.owner).requester.user == *name || !is_known() {
            return;
        }
        let mut owner = lock(&self.owner);
        // The calls before the first user, such as its login, count for that user.
        if !owner.requester.user.is_empty() {
            self.settle(&mut owner);
        }
        owner.requester =
            Arc::new(Requester { user: name.into(), ..Requester::clone(&owner.requester) });
    }

    fn traffic(&self) -> pb::Traffic {
        pb::Traffic {
            calls: self.calls.get(),
            written_bytes: self.written_bytes.get(),
            read_bytes: self.read_bytes.get(),
        }
    }

    /// Adds the traffic since the last call of this function to the ledger.
    fn settle(&self, owner: &mut Owner) {
        let Some(ledger) = &self.ledger else { return };
        let current = self.traffic();
        let settled = std::mem::replace(&mut owner.settled, current);
        if current != settled {
            let new = pb::Traffic {
                calls: current.calls - settled.calls,
                written_bytes: current.written_bytes - settled.written_bytes,
                read_bytes: current.read_bytes - settled.read_bytes,
            };
            lock(ledger).add(unix_time().as_secs(), &owner.requester, new);
        }
    }
}

impl Drop for Usage {
    fn drop(&mut self) {
        self.settle(&mut lock(&self.owner));
    }
}

impl CountedWatches {
    pub(crate) fn new(usage: Option<&Arc<Usage>>) -> Self {
        Self { usage: usage.cloned(), count: Counter::default() }
    }

    pub(crate) fn set(&self, count: impl TryInto<u64>) {
        let count = count.try_into().unwrap_or(0);
        if let Some(usage) = &self.usage {
            usage.watches.set(usage.watches.get() - self.count.get() + count);
        }
        self.count.set(count);
    }
}

impl Drop for CountedWatches {
    fn drop(&mut self) {
        self.set(0_u64);
    }
}

#[cfg(test)]
mod tests {
    use net::Remote;
    use prometheus_client::registry::Registry;

    use super::*;
    use crate::budget::Budget;

    fn node() -> (Arc<Connections>, Arc<Budget>) {
        let connections = Arc::new(Connections::new(Duration::from_secs(3600)));
        (connections, Budget::new(1 << 20, &mut Registry::default()))
    }

    fn request(order: pb::ClientOrder) -> pb::ClientListRequest {
        pb::ClientListRequest {
            order: order.into(),
            limit: 99,
            window_s: 600,
            ..Default::default()
        }
    }

    #[test]
    fn a_closed_connection_leaves_the_list_but_stays_in_the_ranking() {
        let (all, budget) = node();
        let [busy, heavy] = ["busy", "heavy"].map(|user| {
            let tracker = all.open(&budget.open(Remote::Unix), None);
            tracker.begin(KeyspaceId(7), "a").set_user(user, || true);
            tracker
        });
        (0..100).for_each(|_| busy.find("a").unwrap().count_call());
        heavy.find("a").unwrap().count_written(5000);
        drop(heavy);

        let list = all.list(Scope::Only(KeyspaceId(7)), &request(pb::ClientOrder::ByWritten), &[]);
        assert_eq!((list.total, list.connections[0].id), (1, busy.id()));
        let users: Vec<_> =
            list.ranking.into_iter().map(|one| one.requester.unwrap().user).collect();
        assert_eq!(users, ["heavy", "busy"]);
        let other = all.list(Scope::Only(KeyspaceId(8)), &request(pb::ClientOrder::ByCalls), &[]);
        assert_eq!(other, pb::ClientListResponse::default());
    }

    #[test]
    fn the_lag_of_a_forwarded_watch_reaches_the_entry_of_its_client() {
        let ((near, near_budget), (far, far_budget)) = (node(), node());
        let client = near.open(&near_budget.open(Remote::Unix), None);
        client.begin(KeyspaceId(7), "a");
        let forwarded = far.open(&far_budget.open(Remote::Unix), Some(client.id()));
        forwarded.begin(KeyspaceId(7), "a").raise_lag(40);

        let (lags, by_lag) = (far.forwarded_lags(Scope::All, 9), request(pb::ClientOrder::ByLag));
        assert_eq!(near.list(Scope::All, &by_lag, &lags).connections[0].lag_revisions, 40);
        assert_eq!(far.list(Scope::All, &by_lag, &lags).total, 0);
        assert!(far.close(client.id()).is_none() && near.close(client.id()).is_some());
    }

    #[test]
    fn a_connection_keeps_few_keyspaces_and_no_name_of_an_unauthenticated_client() {
        let (all, budget) = node();
        let tracker = all.open(&budget.open(Remote::Unix), None);
        let watched = tracker.begin(KeyspaceId(0), "watched");
        watched.set_user("unauthenticated", || false);
        for id in 1..50 {
            tracker.begin(KeyspaceId(id), &format!("k{id}")).count_call();
        }
        let list = all.list(Scope::All, &request(pb::ClientOrder::ByCalls), &[]);
        assert!(list.connections.len() <= KEYSPACES_MAX && list.ranking.len() == 49);
        assert!(tracker.find("watched").is_some_and(|usage| usage.requester().user.is_empty()));
        drop(tracker);
        assert!(lock(&all.open).is_empty());
    }
}
