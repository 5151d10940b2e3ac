//! Statistics about the clients of this node. They use bounded memory, and are not replicated.
//!
//! | part | content | recorded by | bound |
//! |---|---|---|---|
//! | `connections` | each open connection, with its calls, bytes and watches | the node of the client | 16 keyspaces for each connection |
//! | `ledger` | the calls and bytes of each client in each minute | the node of the client | 256 clients for each minute |
//! | `renewers` | the client that last renewed each lease | the node that serves the call | 100,000 leases |
//! | `slow_calls` | recent slow calls, with their `phases` | both | 256 calls |
//! | `unscoped` | the clients that cluster version 2 would refuse | the node of the client | 16 names for each keyspace |
//!
//! When a part is full, the keyspace with the most entries loses some. So a tenant cannot displace the entries of another one. The crate
//! `admin` collects the parts of all nodes.
//!
//! A call that is not slow only adds to counters of its own connection, so it takes no contended lock.
//!
//! INVARIANT: Names of users and keys are recorded only for callers that are authenticated for the keyspace. So an unauthenticated client
//! cannot place text on a tenant's page of the console.

mod call;
pub mod connections;
pub mod ledger;
pub(crate) mod phases;
pub(crate) mod renewers;
pub(crate) mod slow_calls;
pub mod unscoped;

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use catalog::KeyspaceId;
use net::Remote;
use proto::quorate::v1 as pb;

pub(crate) use self::call::CallRecord;
use self::connections::Connections;
use self::renewers::Renewers;
use self::slow_calls::SlowCalls;
use self::unscoped::ToleratedClients;
use crate::budget::lock;
use crate::pool::run_blocking;

/// The length at which names of users and keys are cut.
const TEXT_BYTES_MAX: usize = 128;

/// How often the counters of open connections go into the ledger.
const SETTLE_INTERVAL: Duration = Duration::from_secs(15);

/// The client statistics of a node. All frontend threads share them.
pub struct Attribution {
    /// The open connections.
    pub connections: Arc<Connections>,
    /// Who has last renewed each lease.
    pub renewers: Mutex<Renewers>,
    /// The last slow calls.
    pub slow_calls: Mutex<SlowCalls>,
    /// The clients that only cluster version 1 serves. Only administrators see them.
    pub unscoped: Mutex<ToleratedClients>,
}

impl Attribution {
    /// `retention` is the time for which the ledger and the list of lease renewers keep their entries.
    pub(crate) fn new(retention: Duration) -> Self {
        Self {
            connections: Arc::new(Connections::new(retention)),
            renewers: Mutex::new(Renewers::new(retention, Instant::now())),
            slow_calls: Mutex::default(),
            unscoped: Mutex::new(ToleratedClients::new(Instant::now())),
        }
    }

    /// Keeps the ledger up to date, and forgets old renewals. The future never ends.
    pub(crate) async fn maintain(self: Arc<Self>) {
        loop {
            tokio::time::sleep(SETTLE_INTERVAL).await;
            let parts = Arc::clone(&self);
            let _fails_if_the_node_stops = run_blocking(move || {
                parts.connections.settle_all();
                lock(&parts.renewers).forget_old(Instant::now());
            })
            .await;
        }
    }
}

/// Who has made a call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Requester {
    pub(crate) keyspace: KeyspaceId,
    pub(crate) keyspace_name: Arc<str>,
    /// Empty without authentication.
    pub(crate) user: Arc<str>,
    pub(crate) peer: Remote,
}

impl Requester {
    pub(crate) fn describe(&self) -> pb::Requester {
        pb::Requester {
            keyspace: self.keyspace_name.to_string(),
            user: self.user.to_string(),
            address: self.peer.to_string(),
        }
    }

    #[cfg(test)]
    pub(crate) fn of_test(keyspace: u64, user: &str) -> Arc<Self> {
        Arc::new(Self {
            keyspace: KeyspaceId(keyspace),
            keyspace_name: format!("k{keyspace}").into(),
            user: user.into(),
            peer: Remote::Unix,
        })
    }
}

/// The keyspaces that a query covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Scope {
    /// All keyspaces.
    All,
    /// One keyspace.
    Only(KeyspaceId),
}

impl Scope {
    /// The reverse of [`Self::to_wire`].
    pub fn of_wire(keyspace: Option<u64>) -> Self {
        keyspace.map_or(Self::All, |id| Self::Only(KeyspaceId(id)))
    }

    /// The field for a request to another node: the id of the keyspace, or `None` for all.
    pub fn to_wire(self) -> Option<u64> {
        match self {
            Self::All => None,
            Self::Only(keyspace) => Some(keyspace.0),
        }
    }

    fn includes(self, keyspace: KeyspaceId) -> bool {
        self == Self::All || self == Self::Only(keyspace)
    }
}

fn whole<T: TryInto<u64>>(number: T) -> u64 {
    number.try_into().unwrap_or(u64::MAX)
}
