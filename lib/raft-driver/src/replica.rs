//! The handle of a running replica.

use std::hash::{BuildHasher as _, RandomState};
use std::path::Path;
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError, mpsc};
use std::task::{Context, Poll};
use std::{io, thread};

use bytes::Bytes;
use tokio::sync::{oneshot, watch};
use vfs::RealDisk;

use crate::config::NAME_BYTES_MAX;
use crate::core::{Core, Files, Reply, Request};
use crate::encoding::encode_command;
use crate::threads::{self, Call, Input, ReadState, without_panic};
use crate::transport::Budget;
use crate::{
    CommandId, Config, Error, FileLog, Log, Reason, StateMachine, Status, Subscription, Tcp,
    Transport,
};

/// The result of a request that is under way. Await it in any runtime, or call [`Pending::wait`]. Dropping it cancels nothing.
#[derive(Debug)]
#[must_use = "a request can fail"]
pub struct Pending<T>(oneshot::Receiver<Result<T, Error>>);

impl<T> Pending<T> {
    /// Blocks this thread until the result is there.
    ///
    /// # Errors
    /// See [`Error`].
    ///
    /// # Panics
    /// In a task of tokio. Use `.await` there.
    pub fn wait(self) -> Result<T, Error> {
        self.0.blocking_recv().unwrap_or(Err(Error::Unknown(Reason::Stopped)))
    }

    fn refused(reason: Reason) -> Self {
        let (sender, receiver) = oneshot::channel();
        let _always_open = sender.send(Err(Error::NoEffect(reason)));
        Self(receiver)
    }
}

impl<T> Future for Pending<T> {
    type Output = Result<T, Error>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.0)
            .poll(context)
            .map(|result| result.unwrap_or(Err(Error::Unknown(Reason::Stopped))))
    }
}

/// A running replica. All of its methods work on any member, and from any thread. Dropping it shuts it down.
pub struct Replica<M: StateMachine> {
    inputs: mpsc::Sender<Input<M>>,
    budget: Budget,
    command_bytes_max: usize,
    status: watch::Receiver<Status>,
    check_address: fn(&str) -> Result<(), String>,
    thread_ids: Vec<thread::ThreadId>,
    thread: Mutex<Option<thread::JoinHandle<io::Result<()>>>>,
}

impl<M: StateMachine> Replica<M> {
    /// Starts a replica with a [`FileLog`] in `directory`, and [`Tcp`] at its address. It does not wait for the others.
    ///
    /// With an empty directory, the replica waits until a member adds it, or until [`Replica::bootstrap`] is called. Only the initial member's
    /// first state counts, and the others receive it as a snapshot. A state machine on disk may keep its files in `directory`, too.
    ///
    /// # Errors
    /// If a setting is invalid, the address is in use, the log cannot be opened, or the state machine does not fit it.
    pub fn start(mut config: Config, directory: impl AsRef<Path>, machine: M) -> io::Result<Self> {
        config.check()?;
        let address = config.listen.take().unwrap_or_else(|| config.address.clone());
        let named = |error: io::Error| {
            io::Error::new(error.kind(), format!("cannot listen on {address}: {error}"))
        };
        let transport = Tcp::bind(&address).map_err(named)?;
        #[cfg(feature = "tls")]
        let transport = match config.tls.take() {
            Some(tls) => transport.with_tls(&tls)?,
            None => transport,
        };
        let log = FileLog::open(&directory, config.id)?;
        Self::start_with(config, directory.as_ref().join("snapshots"), log, transport, machine)
    }

    /// Starts a replica with any log and any transport. The directory `snapshots` belongs to this replica alone, and must last as
    /// long as its log.
    ///
    /// # Errors
    /// If a setting is invalid, or if the log, the transport or the state machine fails.
    pub fn start_with<T: Transport>(
        config: Config,
        snapshots: impl AsRef<Path>,
        mut log: impl Log,
        transport: T,
        machine: M,
    ) -> io::Result<Self> {
        #[cfg(feature = "tls")]
        if config.tls.is_some() {
            return Err(io::Error::other("start_with cannot apply tls: pass it to Tcp::with_tls"));
        }
        if config.listen.is_some() {
            return Err(io::Error::other("start_with cannot apply listen: pass it to Tcp::bind"));
        }
        T::check_address(&config.address).map_err(io::Error::other)?;
        let budget = Budget::new(config.pending_bytes_max);
        let command_bytes_max = config.command_bytes_max;
        let files = Files::open(RealDisk, &std::path::absolute(snapshots)?)?;
        let seed = RandomState::new().hash_one(());
        let (core, applier) = Core::open(config, seed, &mut log, &files, machine)?;
        let threads = threads::start(core, applier, log, files, transport)?;
        Ok(Self {
            inputs: threads.inputs,
            budget,
            command_bytes_max,
            status: threads.status,
            check_address: T::check_address,
            thread_ids: threads.ids,
            thread: Mutex::new(Some(threads.core)),
        })
    }

    /// Bootstraps a new group with a random identity, and with this replica as its only member. Add the others with
    /// [`Replica::add_learner`] and [`Replica::promote`].
    ///
    /// Call it once, on one replica, when an operator asks for it. A program that called it whenever its directory is empty
    /// would replace lost data by an empty group. It fails if this replica has a group already. The state machine then restores a
    /// snapshot of its own first state.
    pub fn bootstrap(&self) -> Pending<()> {
        self.change(Request::Bootstrap)
    }

    /// Replicates a command, which all replicas then apply. Returns its output on this replica, after the command is durable on a majority.
    ///
    /// The replica waits for a leader, and retries the proposal if it knows that an election has discarded it. It never applies
    /// it twice. Proposals that are pending at the same time share their syncs, and can take effect in any order.
    pub fn propose(&self, command: &M::Command) -> Pending<M::Output> {
        self.command(command, Request::Propose)
    }

    /// Opens a session for [`Replica::propose_once`], and returns its id. It is valid on every replica, and after restarts. It
    /// expires only when [`Config::sessions_max`] others were used more recently.
    pub fn open_session(&self) -> Pending<u64> {
        self.request(0, Request::OpenSession, None, |reply| match reply {
            Reply::Session(id) => Ok(id),
            _ => unreachable!("a new session has an id"),
        })
    }

    /// Like [`Replica::propose`], but a client may retry it with the same `id` and command, on any replica. The group applies the
    /// command once, and each retry returns the first output (Ongaro's thesis, §6.3).
    ///
    /// A session has one command at a time, so concurrent clients need one each. [`Error::NoEffect`] says nothing about earlier
    /// attempts. Another attempt cannot help after [`Reason::Superseded`] and [`Reason::SessionExpired`].
    pub fn propose_once(&self, id: CommandId, command: &M::Command) -> Pending<M::Output> {
        self.command(command, |bytes| Request::ProposeOnce(id, bytes))
    }

    /// Calls `read` with a state that includes every command that has returned on any replica before this call. This takes a
    /// round trip to a majority, but no write (Ongaro's thesis, §6.4).
    ///
    /// `read` runs on the thread of the state machine, so it delays commands, and must not wait for this replica. If it panics, only
    /// this request fails.
    pub fn read<T: Send + 'static>(
        &self,
        read: impl FnOnce(&M) -> T + Send + 'static,
    ) -> Pending<T> {
        self.query(Request::Read, read)
    }

    /// Like [`Replica::read`], but with the state that this replica has, which can be of any age. It works without a majority.
    ///
    /// The state includes every command that this `Replica` has returned. A restart can take it back.
    pub fn read_local<T: Send + 'static>(
        &self,
        read: impl FnOnce(&M) -> T + Send + 'static,
    ) -> Pending<T> {
        self.query(Request::ReadLocal, read)
    }

    /// Adds a member that receives the state but has no vote. Start it with an empty log. Retrying this does no harm.
    pub fn add_learner(&self, id: u64, address: impl Into<String>) -> Pending<()> {
        let address = address.into();
        let checked = if address.len() > NAME_BYTES_MAX {
            Err("an address has at most 255 bytes".to_owned())
        } else {
            (self.check_address)(&address)
        };
        checked.map_or_else(
            |error| Pending::refused(Reason::Invalid(error)),
            |()| self.change(Request::AddLearner(id, address)),
        )
    }

    /// Gives a learner a vote, as soon as it has stored an entry from after this call. Retrying this does no harm, and a large state may need that.
    pub fn promote(&self, id: u64) -> Pending<()> {
        self.change(Request::Promote(id))
    }

    /// Removes a member, even the leader, if a majority of the remaining voters keeps up. Its id can never be added again. Shut it
    /// down when all others have applied the removal. Retrying this does no harm.
    pub fn remove(&self, id: u64) -> Pending<()> {
        self.change(Request::Remove(id))
    }

    /// Makes a voter the leader, as soon as it keeps up. Returns when it has committed an entry (Ongaro's thesis, §3.10).
    pub fn transfer_leadership(&self, id: u64) -> Pending<()> {
        self.change(Request::TransferLeadership(id))
    }

    /// Makes this replica the only member, after a majority is lost for good. **Commands that only the others had are lost**, and
    /// all commands in its log take effect. Add new members afterwards, with new ids and without data.
    ///
    /// It first asks the others, which takes five election timeouts. It refuses if it finds a leader, a majority, a later log, or
    /// another recovery. It cannot ask replicas behind a broken link, so make sure that no majority continues there. The group gets a new identity,
    /// and ignores its former members.
    pub fn recover(&self) -> Pending<()> {
        self.change(Request::Recover)
    }

    /// Reports changes of the leader, the members and the problems, and the end of this replica.
    ///
    /// A replica may learn late that it no longer leads, so this is no lock.
    pub fn subscribe(&self) -> Subscription {
        Subscription::new(self.status.clone())
    }

    /// What this replica knows at the moment, which may be outdated.
    pub fn status(&self) -> Status {
        self.status.borrow().clone()
    }

    /// Passes the leadership on, waits up to an election timeout for pending requests, and closes the log and the transport.
    /// It blocks until the log and the state machine have finished their present calls, however long that takes, and drops both.
    ///
    /// # Errors
    /// The first call returns the error that has stopped the replica before.
    pub fn shutdown(&self) -> io::Result<()> {
        let _may_have_stopped = self.inputs.send(Input::Stop);
        // The closure of a read may own the last reference to this replica.
        if self.thread_ids.contains(&thread::current().id()) {
            return Ok(());
        }
        let mut thread = self.thread.lock().unwrap_or_else(PoisonError::into_inner);
        thread.take().and_then(|thread| thread.join().ok()).unwrap_or(Ok(()))
    }

    fn change(&self, request: Request) -> Pending<()> {
        self.request(0, request, None, |_| Ok(()))
    }

    fn command(
        &self,
        command: &M::Command,
        request: impl FnOnce(Bytes) -> Request,
    ) -> Pending<M::Output> {
        let invalid = |text| Pending::refused(Reason::Invalid(text));
        let bytes = match encode_command::<M>(command) {
            Ok(bytes) => bytes,
            Err(error) => {
                return invalid(format!("the command does not survive its encoding: {error}"));
            }
        };
        if bytes.len() > self.command_bytes_max {
            return invalid(format!(
                "the command has {} bytes, more than command_bytes_max",
                bytes.len()
            ));
        }
        self.request(bytes.len(), request(bytes), None, |reply| match reply {
            Reply::Output(output) => Ok(output),
            _ => unreachable!("a command has an output"),
        })
    }

    fn query<T: Send + 'static>(
        &self,
        request: Request,
        read: impl FnOnce(&M) -> T + Send + 'static,
    ) -> Pending<T> {
        let (sender, mut result) = oneshot::channel();
        let read: ReadState<M> = Box::new(move |machine| {
            if !sender.is_closed() {
                let _may_have_timed_out = sender.send(without_panic(|| Ok(read(machine))));
            }
        });
        self.request(0, request, Some(read), move |_| {
            let result = result.try_recv().expect("a read is served before its answer");
            result.map_err(|error| Error::NoEffect(Reason::Invalid(error.to_string())))
        })
    }

    fn request<T: Send + 'static>(
        &self,
        bytes: usize,
        request: Request,
        read: Option<ReadState<M>>,
        finish: impl FnOnce(Reply<M::Output>) -> Result<T, Error> + Send + 'static,
    ) -> Pending<T> {
        let Some(share) = self.budget.take(bytes).map(Arc::new) else {
            return Pending::refused(Reason::Overloaded);
        };
        // A read that has timed out can still wait for the state machine, so it keeps the share, too.
        let read = read.map(|read| -> ReadState<M> {
            let share = Arc::clone(&share);
            Box::new(move |machine| {
                read(machine);
                drop(share);
            })
        });
        let (sender, receiver) = oneshot::channel();
        let finish = Box::new(move |reply: Result<_, _>| {
            drop(share);
            let _may_be_dropped = sender.send(reply.and_then(finish));
        });
        self.inputs
            .send(Input::Request(request, Call { read, finish }))
            .map_or_else(|_| Pending::refused(Reason::Stopped), |()| Pending(receiver))
    }
}

impl<M: StateMachine> Drop for Replica<M> {
    fn drop(&mut self) {
        let _was_logged = self.shutdown();
    }
}
