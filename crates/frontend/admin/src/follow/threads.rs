//! The threads on which jobs follow their sources.
//!
//! A job reads its copy and writes files, so it must not run on a frontend. But a node can have a thousand jobs, and each thread
//! costs a stack, a heap of the allocator, and file descriptors. So the jobs share a few threads, which begin with their first job.

use std::convert::Infallible;

use api::LocalFuture;
use node::Handle;
use tokio::runtime::{Builder, LocalOptions};
use tokio::sync::{mpsc, oneshot};

/// The size of the blocking pool of each job thread, which converts snapshots and resolves host names.
const BLOCKING_THREADS_MAX: usize = 8;

/// Creates the future of a job on its thread.
type Start = Box<dyn FnOnce() -> LocalFuture<'static, ()> + Send>;

/// The threads of all jobs. Dropping this value ends them.
pub(super) struct JobThreads {
    node: Handle,
    /// The queue of new jobs for each thread. It needs no explicit bound, because each change of the catalog adds at most one entry per
    /// job.
    queues: Vec<Option<mpsc::UnboundedSender<Start>>>,
    /// The thread for the next job.
    next: usize,
}

/// The handle of a job. Dropping it stops the job.
pub(super) struct RunningJob(oneshot::Sender<()>);

impl RunningJob {
    /// Whether the job has ended, because it has panicked or its thread could not be started.
    pub(super) fn has_ended(&self) -> bool {
        self.0.is_closed()
    }
}

impl JobThreads {
    pub(super) fn new(count: usize, node: Handle) -> Self {
        assert!(count > 0, "jobs need a thread");
        Self { node, queues: vec![None; count], next: 0 }
    }

    pub(super) fn start(
        &mut self,
        job: impl AsyncFnOnce() -> Infallible + Send + 'static,
    ) -> RunningJob {
        let (running, stopped) = oneshot::channel();
        let until_stopped = async move || {
            tokio::select! {
                _ = stopped => {}
                never = job() => match never {},
            }
        };
        let number = self.next;
        self.next = (number + 1) % self.queues.len();
        let queue = &mut self.queues[number];
        if queue.as_ref().is_none_or(mpsc::UnboundedSender::is_closed) {
            *queue = Some(spawn(number, self.node.clone()));
        }
        if let Some(queue) = queue {
            let _job_has_ended = queue.send(Box::new(move || Box::pin(until_stopped())));
        }
        RunningJob(running)
    }
}

/// Starts a job thread, and returns the queue for its jobs. If the thread cannot be started, the queue is closed.
fn spawn(number: usize, node: Handle) -> mpsc::UnboundedSender<Start> {
    let (queue, mut jobs) = mpsc::unbounded_channel::<Start>();
    let failed = |error: std::io::Error| {
        tracing::warn!(%error, "cannot start a thread for the jobs that follow a source");
    };
    let run = async move {
        tokio::task::spawn_local(node.watchdog().watch_frontend());
        while let Some(start) = jobs.recv().await {
            tokio::task::spawn_local(start());
        }
    };
    let work = move || {
        let mut builder = Builder::new_current_thread();
        builder.enable_all().max_blocking_threads(BLOCKING_THREADS_MAX);
        match builder.build_local(LocalOptions::default()) {
            Ok(runtime) => runtime.block_on(run),
            Err(error) => failed(error),
        }
    };
    if let Err(error) = std::thread::Builder::new().name(format!("follow-{number}")).spawn(work) {
        failed(error);
    }
    queue
}
