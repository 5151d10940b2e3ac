//! Runs a [`Core`] on one thread, and its log on another.

use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, RandomState};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError, mpsc};
use std::task::{Context, Poll};
use std::time::Instant;
use std::{io, thread};

use bytes::Bytes;
use tokio::sync::{oneshot, watch};

use crate::config::NAME_BYTES_MAX;
use crate::core::{Change, Core, Request, Write, Written};
use crate::transport::{Arrival, Budget, QUEUE_BYTES_MAX, Share};
use crate::{Config, Error, FileLog, Inbox, Log, Reason, StateMachine, Status, Tcp, Transport};

/// The core handles at most this many inputs before it writes and sends.
const BATCH_MAX: usize = 1024;

type Callback<M> = Box<dyn FnOnce(&M, Result<Option<<M as StateMachine>::Output>, Error>) + Send>;

enum Input<M: StateMachine> {
    Request(Request, Callback<M>),
    Arrival(Arrival, Share),
    Written(io::Result<Written>),
    Stop,
}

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
    thread_id: thread::ThreadId,
    thread: Mutex<Option<thread::JoinHandle<io::Result<()>>>>,
}

impl<M: StateMachine> Replica<M> {
    /// Starts a replica with a [`FileLog`] in `directory`, and [`Tcp`] at its address. It does not wait for the others.
    ///
    /// With an empty directory, the replica waits until a member adds it, or until [`Replica::found`] is called. `machine` is the
    /// state before the first command. Only that of the founder counts.
    ///
    /// # Errors
    /// If a setting is invalid, the address is in use, or the log cannot be opened.
    pub fn start(mut config: Config, directory: impl AsRef<Path>, machine: M) -> io::Result<Self> {
        config.check()?;
        let address = config.listen.take().unwrap_or_else(|| config.address.clone());
        let named = |error: io::Error| {
            io::Error::new(error.kind(), format!("cannot listen on {address}: {error}"))
        };
        let transport = Tcp::bind(&address, config.tls.take().as_ref()).map_err(named)?;
        let log = FileLog::open(directory, config.id)?;
        Self::start_with(config, log, transport, machine)
    }

    /// Starts a replica with any log and any transport.
    ///
    /// # Errors
    /// If a setting is invalid, or if the log, the transport or the state machine fails.
    pub fn start_with<T: Transport>(
        config: Config,
        mut log: impl Log,
        mut transport: T,
        machine: M,
    ) -> io::Result<Self> {
        if config.tls.is_some() || config.listen.is_some() {
            return Err(io::Error::other(
                "start_with cannot apply tls and listen: pass them to Tcp::bind instead",
            ));
        }
        T::check_address(&config.address).map_err(io::Error::other)?;
        let (budget, command_bytes_max) =
            (Budget::new(config.pending_bytes_max), config.command_bytes_max);
        let core = Core::open(config, RandomState::new().hash_one(()), &mut log, machine)?;
        let ((inputs, received), (writes, queued), (publisher, status)) =
            (mpsc::channel(), mpsc::channel(), watch::channel(core.status()));
        let (frames, written, waiting) =
            (inputs.clone(), inputs.clone(), Budget::new(QUEUE_BYTES_MAX));
        transport.start(Inbox(Arc::new(move |arrival| {
            let bytes = if let Arrival::Frame(frame) = &arrival { frame.len() } else { 0 };
            let _may_be_lost =
                waiting.take(bytes).map(|share| frames.send(Input::Arrival(arrival, share)));
        })))?;
        let writer = thread::Builder::new().name("raft-log".to_owned()).spawn(move || {
            while let Ok(first) = queued.recv() {
                let batch = std::iter::once(first).chain(queued.try_iter()).collect();
                let result = without_panic(|| Write::execute(batch, &mut log));
                let has_failed = result.is_err();
                let _may_have_stopped = written.send(Input::Written(result));
                if has_failed {
                    return;
                }
            }
        })?;
        let thread = thread::Builder::new().name("raft".to_owned()).spawn(move || {
            // Pending requests fail when these are dropped. The status must have the cause by then.
            let mut callbacks = BTreeMap::new();
            let result = without_panic(|| {
                run(core, &mut callbacks, &received, writes, transport, &publisher)
            });
            let cause = result
                .as_ref()
                .inspect_err(|error| tracing::error!(%error, "the replica has stopped"))
                .err();
            publisher.send_modify(|status| {
                (status.leader, status.stopped) =
                    (None, Some(cause.map_or("it was shut down".to_owned(), io::Error::to_string)))
            });
            drop((received, callbacks));
            let _has_reported = writer.join();
            result
        })?;
        Ok(Self {
            inputs,
            budget,
            command_bytes_max,
            status,
            check_address: T::check_address,
            thread_id: thread.thread().id(),
            thread: Mutex::new(Some(thread)),
        })
    }

    /// Founds a new group with a random identity, and with this replica as its only member. Add the others with
    /// [`Replica::add_learner`] and [`Replica::promote`].
    ///
    /// Call it once, on one replica, when an operator asks for it. A program that called it whenever its directory is empty
    /// would replace lost data by an empty group. It fails if this replica has a group already.
    pub fn found(&self) -> Pending<()> {
        self.request(0, Request::Found, |_, _| ())
    }

    /// Has all replicas apply a command. Returns its output here, after it is on the disks of a majority.
    ///
    /// The replica waits for a leader, and repeats the proposal if it knows that an election has discarded it. It never applies
    /// it twice. Proposals that are pending at the same time share their syncs, and can take effect in any order.
    pub fn propose(&self, command: impl Into<Bytes>) -> Pending<M::Output> {
        let command = command.into();
        if command.len() > self.command_bytes_max {
            return Pending::refused(Reason::Invalid(format!(
                "the command has {} bytes, more than command_bytes_max",
                command.len()
            )));
        }
        self.request(command.len(), Request::Propose(command), |_, output| {
            output.expect("a command has an output")
        })
    }

    /// Calls `read` with a state that includes every command that has returned on any replica before this call. This takes a
    /// round trip to a majority, but no write (Ongaro's thesis, §6.4).
    ///
    /// `read` runs on the thread of the state machine, so it must be quick, and must not wait for this replica. If it panics, only
    /// this request fails.
    pub fn read<T: Send + 'static>(
        &self,
        read: impl FnOnce(&M) -> T + Send + 'static,
    ) -> Pending<T> {
        self.request(0, Request::Read, |machine, _| read(machine))
    }

    /// Adds a member that receives the state but has no vote. Start it with an empty log. Repeating this does no harm.
    pub fn add_learner(&self, id: u64, address: impl Into<String>) -> Pending<()> {
        let address = address.into();
        let checked = if address.len() > NAME_BYTES_MAX {
            Err("an address has at most 255 bytes".to_owned())
        } else {
            (self.check_address)(&address)
        };
        checked.map_or_else(
            |error| Pending::refused(Reason::Invalid(error)),
            |()| self.change(Change::AddLearner(id, address)),
        )
    }

    /// Gives a learner a vote, as soon as it has caught up. Repeating this does no harm.
    pub fn promote(&self, id: u64) -> Pending<()> {
        self.change(Change::Promote(id))
    }

    /// Removes a member, even the leader, if a majority of the remaining voters keeps up. Its id can never be added again. Shut it
    /// down when all others have applied the removal. Repeating this does no harm.
    pub fn remove(&self, id: u64) -> Pending<()> {
        self.change(Change::Remove(id))
    }

    /// What this replica knows at the moment, which may be outdated.
    pub fn status(&self) -> Status {
        self.status.borrow().clone()
    }

    /// Passes the leadership on, waits up to an election timeout for pending requests, and closes the log and the transport.
    /// It blocks until the log has finished its writes, however long that takes.
    ///
    /// # Errors
    /// The first call returns the error that has stopped the replica before.
    pub fn shutdown(&self) -> io::Result<()> {
        let _may_have_stopped = self.inputs.send(Input::Stop);
        // The closure of a read may own the last reference to this replica.
        if thread::current().id() == self.thread_id {
            return Ok(());
        }
        let mut thread = self.thread.lock().unwrap_or_else(PoisonError::into_inner);
        thread.take().and_then(|thread| thread.join().ok()).unwrap_or(Ok(()))
    }

    fn change(&self, change: Change) -> Pending<()> {
        self.request(0, Request::Change(change), |_, _| ())
    }

    fn request<T: Send + 'static>(
        &self,
        bytes: usize,
        request: Request,
        finish: impl FnOnce(&M, Option<M::Output>) -> T + Send + 'static,
    ) -> Pending<T> {
        let Some(share) = self.budget.take(bytes) else {
            return Pending::refused(Reason::Overloaded);
        };
        let (sender, receiver) = oneshot::channel();
        let callback: Callback<M> = Box::new(move |machine, result| {
            drop(share);
            let failed = |error: io::Error| Error::NoEffect(Reason::Invalid(error.to_string()));
            let _may_be_dropped =
                sender.send(result.and_then(|output| {
                    without_panic(|| Ok(finish(machine, output))).map_err(failed)
                }));
        });
        self.inputs
            .send(Input::Request(request, callback))
            .map_or_else(|_| Pending::refused(Reason::Stopped), |()| Pending(receiver))
    }
}

impl<M: StateMachine> Drop for Replica<M> {
    fn drop(&mut self) {
        let _was_logged = self.shutdown();
    }
}

fn without_panic<T>(work: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    catch_unwind(AssertUnwindSafe(work)).unwrap_or_else(|panic| {
        let text = panic
            .downcast_ref::<String>()
            .map(String::as_str)
            .or(panic.downcast_ref::<&str>().copied());
        Err(io::Error::other(format!("panic: {}", text.unwrap_or_default())))
    })
}

fn run<M: StateMachine>(
    mut core: Core<M>,
    callbacks: &mut BTreeMap<u64, Callback<M>>,
    inputs: &mpsc::Receiver<Input<M>>,
    writes: mpsc::Sender<Write>,
    mut transport: impl Transport,
    status: &watch::Sender<Status>,
) -> io::Result<()> {
    let (began, mut next) = (Instant::now(), 0);
    loop {
        let first = inputs.recv_timeout(core.next_deadline().saturating_sub(began.elapsed())).ok();
        core.advance_to(began.elapsed());
        for input in first.into_iter().chain(inputs.try_iter().take(BATCH_MAX)) {
            match input {
                Input::Request(request, callback) => {
                    next += 1;
                    callbacks.insert(next, callback);
                    core.request(next, request)?;
                }
                Input::Arrival(Arrival::Frame(frame), _share) => core.receive(frame)?,
                Input::Arrival(Arrival::Problem { address, text }, _) => core.report(address, text),
                Input::Written(written) => core.written(written?)?,
                Input::Stop => core.stop()?,
            }
        }
        let work = core.flush()?;
        for write in work.writes {
            let _has_reported_its_error = writes.send(write);
        }
        work.frames.into_iter().for_each(|(address, frame)| transport.send(&address, frame));
        status.send_replace(core.status());
        for (id, result) in work.answers {
            callbacks.remove(&id).expect("a request has one answer")(core.machine(), result);
        }
        if work.has_stopped {
            return Ok(());
        }
    }
}
