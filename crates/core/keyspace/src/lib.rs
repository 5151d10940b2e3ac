//! The services KV, Lease, Watch and Auth of etcd as one deterministic state machine.
//!
//! The leader evaluates a request and proposes a write batch. Every replica applies the batch to its state, which yields
//! a commit, and the watch hub sends the commit to clients. This crate does no I/O and uses no clocks, threads or
//! network.
//!
//! ```text
//!     Request --- Machine::evaluate ---> write batch ---> (the log) ---> Machine::apply ---> commits
//!                       |                                                                      |
//!                       '--> response                                        watch::Hub <------'
//!     Request --- read(view) ---> response, on any thread
//!     Request --- RangeStream(view) ---> response in parts
//! ```
//!
//! # Parts
//!
//! | module | state | uses |
//! |---|---|---|
//! | `kv` | the keys of one range, and its proposals in flight | - |
//! | `keyspace` | leases, users and roles, alarms, the quota, the compacted revision and the corruption check | `kv` |
//!
//! [`Machine`] combines both parts for a keyspace with one range. It also assigns the revisions: the parts receive
//! the revision of a write as an argument.
//!
//! # Other modules
//!
//! - [`Machine`]: the state machine. Its module has the rules for callers.
//! - [`Request`], [`Response`], [`Error`]: the calls, and every error that a client can receive: its code, its exact
//!   text, whether a retry may help, and whether the request may have been applied.
//! - [`Request::route`] returns which member can answer a request. [`read()`] answers those that do not need the
//!   leader.
//! - [`Command`]: a request with its [`Caller`]. [`Permissions`] checks what the caller may do.
//! - `admission`: the checks that a request must pass before the leader executes it.
//! - [`Long`]: requests and write batches that take so long that another thread must process them.
//! - [`Transaction`]: lets a function of the caller change keys. The catalog of a cluster uses it for the service Cluster.
//! - [`check_state`]: checks a snapshot before a replica uses it.
//! - `meta`: the rows of the state that are not users' keys.
//! - [`times`]: when each revision was written.
//! - [`timelines`]: which history a keyspace has, and how it begins a new one.
//! - [`guards`]: prefixes that only the holder of a lock can write.
//! - [`protected_revision`]: what a keyspace keeps for its backup.
//! - [`replay`]: the writes of a keyspace that follows another store.
//! - [`split`]: a keyspace in many ranges.
//! - [`watch`]: sends events to watchers. [`restore`]: the rows of a state that is built from other data.
//!
//! # Invariants
//!
//! - A proposal that changes keys takes the revision after the last one in flight. Other proposals take none.
//! - The leader evaluates a request as if all proposals in flight were applied already. A proposal that is retracted,
//!   or lost with the leadership, has no effect on later evaluations.
//! - Members that have applied the same entries have the same state, byte for byte.
//! - A write batch that was evaluated in another term than its log entry has no effect.
//! - A lease never expires before the deadline that its client can compute from the last response.
//!
//! # Differences from etcd
//!
//! Clients can rely on the behaviour of etcd 3.7. Compared with etcd 3.5.1, a client can notice two differences.
//! `keys_only` leaves out the lease, which 3.5.1 sends. If several operations of a transaction are invalid, the
//! response reports the first one, while 3.5.1 checks all puts first.
//!
//! Compared with etcd 3.7, requests have these differences. `docs/reference/compatibility.md` also lists those of limits,
//! users and split keyspaces.
//!
//! - If a put keeps the value or the lease of a key that the same transaction has just deleted, they are empty. etcd
//!   panics.
//! - If one transaction puts a key and deletes it again, watchers only receive the deletion, and nothing if the key did
//!   not exist before. etcd sends both events.
//! - Keys that compare equal in a sort are returned in key order. In etcd, the order of more than a dozen such keys is
//!   arbitrary.
//! - A streamed range with the order NONE and a sort target other than the key is sorted as a whole, and sent in one
//!   part. etcd sorts each part.
//! - While authentication is enabled, even a transaction without operations needs credentials.
//!
//! # Caveats
//!
//! - The response to a write is built before its entry is committed. The caller must not send it before the entry is
//!   applied, and must discard it if the entry is lost.
//! - The flag `physical` of a compaction is ignored. Compacted revisions can no longer be read, and the hashes do not
//!   cover them, even if their data was not removed from disk yet.
//!
//! Sources: `server/etcdserver` of etcd-io/etcd (3.5.1 and 3.7.3), and the responses of both versions to the same
//! 100,000 random requests.

mod admission;
mod duration;
mod error;
mod evaluate;
#[cfg(feature = "fuzzing")]
#[doc(hidden)]
pub mod fuzzing;
pub mod guards;
mod imported;
mod keyspace;
mod kv;
mod limits;
mod long;
mod machine;
mod meta;
#[cfg(feature = "next-version")]
mod next;
mod preview;
pub mod protected_revision;
mod read;
pub mod replay;
mod replicas;
mod request;
pub mod restore;
pub mod split;
pub mod timelines;
pub mod times;
mod transaction;
mod urls;
pub mod watch;

pub use duration::{InvalidDuration, parse_age, parse_duration};
pub use error::{Code, Effect, Error, Retry};
pub use evaluate::Evaluated;
pub use imported::{
    BUMPED_REVISION_MAX, Expected, IMPORTED_REVISION_MAX, Origin, StateError, check_leases,
    check_state,
};
pub use keyspace::auth::{
    Administrators, Caller, Identity, Login, Need, Permissions, Proof, binds_tokens_to_passwords,
    check_password_cost, login, password_hash, roles, user_with_costly_password, users,
};
pub use keyspace::check::{Check, HashReport};
pub use keyspace::lease::{lease_ttl, leases};
pub use kv::range::keys_read_max;
pub use kv::stream::RangeStream;
pub use kv::txn::{is_read_only, is_serializable};
pub use kv::write_batch::MalformedWriteBatch;
pub use limits::Limits;
pub use long::{InsertionDone, Long, LongDone};
pub use machine::{Applied, Config, Expired, Machine};
pub use preview::Reach;
pub use read::{Route, read, read_within};
pub use replicas::{Detached, known_generation};
pub use request::{Command, Request, Response};
pub use transaction::{Transaction, transact_alone};
pub use urls::parse_urls;
