//! What a replica knows about its group, and how a program learns of changes.

use std::collections::BTreeMap;
use std::num::NonZeroU64;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, Thread};

use raft::LogPosition;
use tokio::sync::watch;

/// What a replica knows about its group.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Status {
    /// The random identity of the group. `None` until this replica has bootstrapped or joined one.
    pub group: Option<NonZeroU64>,
    /// The id of the leader.
    pub leader: Option<u64>,
    /// The current term.
    pub term: u64,
    /// The last entry of the log.
    pub last: LogPosition,
    /// The last entry that is known to be committed.
    pub committed: u64,
    /// The last entry that this replica has applied.
    pub applied: u64,
    /// The last entry that the latest checkpoint includes. The log begins after it.
    pub checkpoint: u64,
    /// Whether the state machine has yet to finish restoring a snapshot from the leader.
    pub is_restoring: bool,
    /// The members by their ids. Empty until this replica has a group.
    pub members: BTreeMap<u64, Member>,
    /// What has gone wrong in the last seconds, each after the address of the replica concerned.
    pub problems: Vec<String>,
    /// Why the replica has stopped, if it has.
    pub stopped: Option<String>,
}

/// A member of a group.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Member {
    /// Where it is reached.
    pub address: String,
    /// Whether it votes. Otherwise it is a learner.
    pub is_voter: bool,
    /// On the leader, the last entry that another member has on its disk.
    pub acknowledged: Option<u64>,
    /// On the leader, the progress of the snapshot that this member needs.
    pub snapshot: Option<Progress>,
}

/// How much of a snapshot has arrived.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// The bytes on the disk of the receiver.
    pub received_bytes: u64,
    /// The size. `None` until the leader has written the snapshot.
    pub total_bytes: Option<u64>,
}

impl Status {
    /// Whether the two differ in more than the numbers that change with every command.
    pub(crate) fn needs_notification_after(&self, old: &Self) -> bool {
        let role =
            |(id, member): (&u64, &Member)| (*id, member.is_voter, member.snapshot.is_some());
        self.group != old.group
            || self.leader != old.leader
            || self.term != old.term
            || self.is_restoring != old.is_restoring
            || self.problems != old.problems
            || self.members.iter().map(role).ne(old.members.iter().map(role))
    }
}

/// The changes of a replica's status. Iterate over it in a thread, or await [`Subscription::changed`] in any runtime.
///
/// The first item is the present status. Another one follows when anything but an index or a count of bytes has changed. A slow
/// subscriber gets only the latest, so compare the term to notice a leadership that has ended and begun again. The last item says
/// why the replica has stopped.
#[derive(Clone, Debug)]
pub struct Subscription(watch::Receiver<Status>);

impl Subscription {
    pub(crate) fn new(mut status: watch::Receiver<Status>) -> Self {
        status.mark_changed();
        Self(status)
    }

    /// Waits for the next item. Dropping the future loses none.
    pub async fn changed(&mut self) -> Option<Status> {
        self.0.changed().await.ok()?;
        Some(self.0.borrow_and_update().clone())
    }
}

impl Iterator for Subscription {
    type Item = Status;

    /// Blocks this thread until the next item is there.
    fn next(&mut self) -> Option<Status> {
        let waker = Waker::from(Arc::new(Unpark(thread::current())));
        // Within a task, tokio would otherwise wait for this function to yield.
        let mut changed = pin!(tokio::task::unconstrained(self.changed()));
        loop {
            match changed.as_mut().poll(&mut Context::from_waker(&waker)) {
                Poll::Ready(status) => return status,
                Poll::Pending => thread::park(),
            }
        }
    }
}

struct Unpark(Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}
