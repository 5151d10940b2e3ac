//! Live migration: a keyspace *follows* a running etcd, its *source*, and later takes over from it.
//!
//! ```text
//!     old clients ------------------------------> source
//!     moved clients ---> Gate (on every node) ---> |  |
//!                          :                          | snapshot, watch, leases, users
//!                          : after the promotion      v
//!                          '..............> copy <--- job (on one node)
//! ```
//!
//! - [`Follow`] is the record of the job in the catalog. Its [`Stage`] decides which side serves the clients.
//! - [`job`] keeps the *copy* up to date, and promotes it.
//! - [`Gate`] passes the calls of clients on to the source. [`handover`] ends their watches there.
//! - [`source`] is the interface to the network.
//!
//! This crate makes all decisions, and does no I/O. It reads time only from a [`Clock`], so its tests run it in a simulation.
//!
//! # Rules
//!
//! | | rule | reason |
//! |---|---|---|
//! | M1 | The catalog records a freeze before the job raises the alarm. | The next job, and a gate that meets the alarm, must know of it. |
//! | M2 | Each session of the job has a new epoch, and its alarm has the epoch in its id. A new epoch aborts the freeze of an older one. | The catalog thus decides once between cutover and abort. |
//! | M3 | A session lifts only the alarms of earlier epochs, and only if it began before the cutover. | A deposed job must not lift the alarm of its successor. |
//! | M4 | Under the alarm, the copy reaches the revision, leases, users and compaction of the source. Only then does the job record the cutover. | No acknowledged write may be missing. |
//! | M5 | A gate confirms the stage with a read index after a call has arrived, and before it passes the call on. | A frozen source still answers reads. If the cutover comes later, its state was current at some moment of the call. |
//! | M6 | A gate retries a write only if the source has certainly not applied it. | etcd's requests have no ids. |
//! | M7 | A call without a valid token never has the identity or the access of the node's certificate. | That may name the user that copies. |
//! | M8 | After a recovery or a restore, the job lifts no alarm from before, and promotes only on a new request. | The lost entries may have recorded a cutover. |
//! | M9 | The job copies only from a source whose [history](History) contains that of the copy. | The copy may have the last of the data that the source has lost. |
//! | M10 | While the source has a freeze that the job does not own, the gates refuse reads. | Another keyspace may have taken over, and has later writes. |
//! | M11 | A node passes on no password and no token of an administrator of its cluster, except to the source of `default`. | A tenant may run the source. |
//!
//! # Caveats
//!
//! - The alarm does not stop changes of users. The job notices them until its last check, except a new password in etcd 3.4.
//! - The job looks for the freeze of another keyspace once per second. Until then, reads can lack the writes of that keyspace.
//! - The copy has one range. Its splits wait for the promotion.

#![expect(async_fn_in_trait, reason = "each job and each gate stays on one thread")]

#[cfg(feature = "fuzzing")]
#[doc(hidden)]
pub mod fuzzing;
mod gate;
pub mod handover;
mod identity;
pub mod job;
mod link;
mod record;
pub mod source;
mod time;

pub use gate::{CallKind, Gate, Observer};
pub use identity::{History, Identity};
pub use link::WINDOW_BYTES;
pub use record::{Action, Change, Follow, Position, SUPERSEDED, Stage};
pub use time::Clock;
