//! Runs a [`Core`] on one thread, and each kind of its slow work on another.
//!
//! The queues between them need no bounds of their own: requests and frames take a share of a budget, and the core limits its
//! unfinished writes, tasks and jobs.

use std::collections::BTreeMap;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, Receiver, Sender};
use std::thread::{self, JoinHandle, ThreadId};
use std::time::Instant;

use tokio::sync::watch;
use vfs::RealDisk;

use crate::core::{
    Applier, Core, Files, Job, JobResult, Reply, Request, Task, TaskResult, Work, Write, Written,
};
use crate::transport::{Arrival, Budget, QUEUE_BYTES_MAX, Share};
use crate::{Error, Inbox, Log, StateMachine, Status, Transport};

/// The core handles at most this many inputs before it writes and sends.
const BATCH_MAX: usize = 1024;

pub(crate) type ReadState<M> = Box<dyn FnOnce(&M) + Send>;
type Finish<O> = Box<dyn FnOnce(Result<Reply<O>, Error>) + Send>;

/// The caller's side of a request.
pub(crate) struct Call<M: StateMachine> {
    /// Runs on the thread of the state machine, before `finish` gets a success.
    pub(crate) read: Option<ReadState<M>>,
    pub(crate) finish: Finish<M::Output>,
}

/// An event for the thread of the core.
pub(crate) enum Input<M: StateMachine> {
    Request(Request, Call<M>),
    Arrival(Arrival, Share),
    Written(Written),
    Task(TaskResult<M::Output>),
    Read(u64),
    Job(JobResult),
    Failed(io::Error),
    Stop,
}

enum MachineWork<M> {
    Task(Task),
    Read(u64, ReadState<M>),
}

/// The threads of a replica, as its owner sees them.
pub(crate) struct Threads<M: StateMachine> {
    pub(crate) inputs: Sender<Input<M>>,
    pub(crate) status: watch::Receiver<Status>,
    /// The thread of the core. It ends after all others.
    pub(crate) core: JoinHandle<io::Result<()>>,
    pub(crate) ids: Vec<ThreadId>,
}

pub(crate) fn start<M: StateMachine>(
    core: Core<M::Output>,
    mut applier: Applier<M, RealDisk>,
    mut log: impl Log,
    files: Files<RealDisk>,
    mut transport: impl Transport,
) -> io::Result<Threads<M>> {
    let (inputs, received) = mpsc::channel();
    transport.start(inbox(inputs.clone()))?;
    let mut workers =
        Workers { results: inputs.clone(), is_stopping: Arc::default(), threads: Vec::new() };
    let execute_jobs =
        |files: Files<RealDisk>| move |job, _: &_| Ok(Input::Job(files.execute(job)));
    let queues = Queues {
        writes: workers.spawn("raft-log", move |first, queued| {
            let batch = std::iter::once(first).chain(queued.try_iter()).flatten().collect();
            Write::execute(batch, &mut log).map(Input::Written)
        })?,
        machine: workers.spawn("raft-apply", move |work, _| match work {
            MachineWork::Task(task) => applier.execute(task).map(Input::Task),
            MachineWork::Read(id, read) => {
                read(applier.machine());
                Ok(Input::Read(id))
            }
        })?,
        long_jobs: workers.spawn("raft-snapshot", execute_jobs(files.clone()))?,
        short_jobs: workers.spawn("raft-chunks", execute_jobs(files.clone()))?,
    };
    let mut ids: Vec<_> = workers.threads.iter().map(|one| one.thread().id()).collect();
    let (publisher, status) = watch::channel(core.status());
    let mut turns =
        Turns { core, received, queues, transport, publisher, calls: BTreeMap::new(), last_id: 0 };
    let core = thread::Builder::new().name("raft".to_owned()).spawn(move || {
        let result = without_panic(|| turns.run());
        files.cancel();
        workers.is_stopping.store(true, Ordering::Relaxed);
        // The log keeps the directory locked until no other thread uses it.
        let writes = turns.end(&result);
        let log = workers.threads.remove(0);
        for thread in workers.threads {
            let _has_reported = thread.join();
        }
        drop(writes);
        let _has_reported = log.join();
        result
    })?;
    ids.push(core.thread().id());
    Ok(Threads { inputs, status, core, ids })
}

fn inbox<M: StateMachine>(inputs: Sender<Input<M>>) -> Inbox {
    let waiting = Budget::new(QUEUE_BYTES_MAX);
    Inbox(Arc::new(move |arrival| {
        let bytes = if let Arrival::Frame(frame) = &arrival { frame.len() } else { 0 };
        if let Some(share) = waiting.take(bytes) {
            let _may_be_lost = inputs.send(Input::Arrival(arrival, share));
        }
    }))
}

struct Workers<M: StateMachine> {
    results: Sender<Input<M>>,
    is_stopping: Arc<AtomicBool>,
    threads: Vec<JoinHandle<()>>,
}

impl<M: StateMachine> Workers<M> {
    /// Starts a thread that ends with its queue. After an error or a stop it drops its work, as a crash would.
    fn spawn<T: Send + 'static>(
        &mut self,
        name: &str,
        mut execute: impl FnMut(T, &Receiver<T>) -> io::Result<Input<M>> + Send + 'static,
    ) -> io::Result<Sender<T>> {
        let (queue, queued) = mpsc::channel();
        let results = self.results.clone();
        let is_stopping = Arc::clone(&self.is_stopping);
        self.threads.push(thread::Builder::new().name(name.to_owned()).spawn(move || {
            for work in &queued {
                if is_stopping.load(Ordering::Relaxed) {
                    continue;
                }
                let result = without_panic(|| execute(work, &queued));
                if result.is_err() {
                    is_stopping.store(true, Ordering::Relaxed);
                }
                let _may_have_stopped = results.send(result.unwrap_or_else(Input::Failed));
            }
        })?);
        Ok(queue)
    }
}

struct Queues<M> {
    writes: Sender<Vec<Write>>,
    machine: Sender<MachineWork<M>>,
    long_jobs: Sender<Job>,
    short_jobs: Sender<Job>,
}

/// The loop of the core's thread.
struct Turns<M: StateMachine, T> {
    core: Core<M::Output>,
    received: Receiver<Input<M>>,
    queues: Queues<M>,
    transport: T,
    publisher: watch::Sender<Status>,
    calls: BTreeMap<u64, Call<M>>,
    last_id: u64,
}

impl<M: StateMachine, T: Transport> Turns<M, T> {
    fn run(&mut self) -> io::Result<()> {
        let began = Instant::now();
        loop {
            let timeout = self.core.next_deadline().saturating_sub(began.elapsed());
            let first = self.received.recv_timeout(timeout).ok();
            self.core.advance_to(began.elapsed());
            let inputs: Vec<_> =
                first.into_iter().chain(self.received.try_iter().take(BATCH_MAX)).collect();
            for input in inputs {
                self.take(input)?;
            }
            let work = self.core.flush()?;
            let has_stopped = work.has_stopped;
            self.execute(work)?;
            if has_stopped {
                return Ok(());
            }
        }
    }

    fn take(&mut self, input: Input<M>) -> io::Result<()> {
        match input {
            Input::Request(request, call) => {
                self.last_id += 1;
                self.calls.insert(self.last_id, call);
                self.core.request(self.last_id, request);
            }
            Input::Arrival(Arrival::Frame(frame), _share) => self.core.receive(frame)?,
            Input::Arrival(Arrival::Problem { address, text }, _) => {
                self.core.report(address, text)
            }
            Input::Written(written) => self.core.on_written(written)?,
            Input::Task(result) => self.core.on_task(result)?,
            Input::Read(id) => self.core.on_read(id),
            Input::Job(result) => self.core.on_job(result)?,
            Input::Failed(error) => return Err(error),
            Input::Stop => self.core.stop()?,
        }
        Ok(())
    }

    fn execute(&mut self, work: Work<M::Output>) -> io::Result<()> {
        if !work.writes.is_empty() {
            enqueue(&self.queues.writes, [work.writes])?;
        }
        for (address, frame) in work.frames {
            self.transport.send(&address, frame);
        }
        for id in work.reads {
            let read = self.calls.get_mut(&id).and_then(|call| call.read.take());
            enqueue(
                &self.queues.machine,
                [MachineWork::Read(id, read.expect("a read is served once"))],
            )?;
        }
        enqueue(&self.queues.machine, work.tasks.into_iter().map(MachineWork::Task))?;
        enqueue(&self.queues.long_jobs, work.long_jobs)?;
        enqueue(&self.queues.short_jobs, work.short_jobs)?;

        // A caller that has its answer must find its effect in the status.
        let new = self.core.status();
        self.publisher.send_if_modified(|status| {
            let old = std::mem::replace(status, new);
            status.needs_notification_after(&old)
        });
        for (id, result) in work.answers {
            let call = self.calls.remove(&id).expect("a request has one answer");
            (call.finish)(result);
        }
        Ok(())
    }

    /// Publishes the cause, and then fails the pending requests by dropping them. Closes all queues but that of the log.
    fn end(self, result: &io::Result<()>) -> Sender<Vec<Write>> {
        let cause = match result {
            Ok(()) => "it was shut down".to_owned(),
            Err(error) => {
                tracing::error!(%error, "the replica has stopped");
                error.to_string()
            }
        };
        self.publisher.send_modify(|status| {
            status.leader = None;
            status.stopped = Some(cause);
        });
        self.queues.writes
    }
}

fn enqueue<T>(queue: &Sender<T>, all: impl IntoIterator<Item = T>) -> io::Result<()> {
    for work in all {
        queue.send(work).map_err(|error| io::Error::other(error.to_string()))?;
    }
    Ok(())
}

pub(crate) fn without_panic<T>(work: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    catch_unwind(AssertUnwindSafe(work)).unwrap_or_else(|panic| {
        let text = panic
            .downcast_ref::<String>()
            .map(String::as_str)
            .or(panic.downcast_ref::<&str>().copied());
        Err(io::Error::other(format!("panic: {}", text.unwrap_or_default())))
    })
}
