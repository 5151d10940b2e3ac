//! `quorate job`: lists and cancels long operations.

use std::time::{Duration, Instant};

use client::Client;
use proto::quorate::v1 as pb;

use super::Cluster;
use crate::exit::{Exit, Result};
use crate::print::job::{JobList, describe};
use crate::print::json::Object;
use crate::print::{print, print_outcome};

/// How often a command that waits asks for its job, and how often it prints the progress.
const POLL: Duration = Duration::from_millis(250);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// A command that waits gives up if it has not seen its job for this time.
const SILENCE_MAX: Duration = Duration::from_secs(60);

/// Show and cancel long operations, such as copies, restores and migrations
#[derive(Debug, Clone, clap::Subcommand)]
#[command(after_help = "\
The cluster runs a job by itself, and the command that began it only waits. So a job continues if that
command is interrupted, or if a node fails. Only the restore of a file ends, because its data comes from the command.

Examples:
  quorate job list          what is running, and how far has it come?
  quorate job list --all    why has a job failed? Was a replica repaired?
  quorate job cancel 7")]
pub(crate) enum JobCommand {
    /// List the running jobs with their progress, or those of --keyspace
    List {
        /// Also list the jobs that have ended
        #[arg(long)]
        all: bool,
    },
    /// End a running job
    #[command(after_help = "\
Cancelling a copy or a restore deletes the incomplete keyspace. Cancelling a replacement keeps the
members as they are now. Recoveries and repairs cannot be cancelled. `quorate keyspace unfollow` ends a migration.")]
    Cancel {
        /// Its id, from `quorate job list`
        id: u64,
    },
}

impl JobCommand {
    /// Runs the command.
    ///
    /// # Errors
    /// If the request fails.
    pub(crate) async fn run(self, cluster: &Cluster) -> Result<()> {
        let (Cluster { client, style }, selected) = &cluster.as_administrator();
        match self {
            Self::List { all } => {
                let mut jobs = client.jobs(pb::JobListRequest { ended: all, id: 0 }).await?;
                jobs.retain(|job| selected.as_ref().is_none_or(|name| *name == job.keyspace));
                if let Some(name) = &selected
                    && jobs.is_empty()
                {
                    // A mistyped name must not look like a keyspace without jobs.
                    client.keyspace(name).await?;
                }
                print(&JobList(jobs, super::node::list(client).await?.nodes), *style)
            }
            Self::Cancel { id } => {
                if selected.is_some() {
                    for job in client.jobs(pb::JobListRequest { ended: false, id }).await? {
                        super::check_selected(selected.as_deref(), &job.keyspace)?;
                    }
                }
                client.job_cancel(id).await?;
                let object = Object::default().with("id", id).with("state", "cancelled");
                print_outcome(format!("Job {id} is cancelled\n"), object, *style)
            }
        }
    }
}

/// Waits until a job is done or `suffices`, and prints its progress.
///
/// # Errors
/// If the job has failed, is paused or was cancelled, or no node responds for long.
pub(super) async fn wait(
    client: &Client,
    id: u64,
    suffices: impl Fn(&pb::Job) -> bool,
) -> Result<pb::Job> {
    wait_as_any(std::slice::from_ref(client), id, suffices).await
}

/// Like [`wait`], for a job that changes the administrators. After each error, it tries the next of the `clients`.
pub(super) async fn wait_as_any(
    clients: &[Client],
    id: u64,
    suffices: impl Fn(&pb::Job) -> bool,
) -> Result<pb::Job> {
    let mut reported = Instant::now();
    let mut seen = reported;
    let mut errors = 0;
    loop {
        let found =
            clients[errors % clients.len()].jobs(pb::JobListRequest { ended: true, id }).await;
        errors += usize::from(found.is_err());
        match found.map(|mut jobs| jobs.pop()) {
            Ok(Some(job)) if job.state == "done" => return Ok(job),
            Ok(Some(job)) if job.state == "paused" && suffices(&job) => return Ok(job),
            Ok(Some(job)) if job.state != "running" => return Err(Exit::failed(describe(&job))),
            Ok(Some(job)) if suffices(&job) => return Ok(job),
            Ok(Some(job)) => {
                seen = Instant::now();
                if reported.elapsed() >= PROGRESS_INTERVAL {
                    eprintln!("{}", describe(&job));
                    reported = seen;
                }
            }
            // The node that responds may not have the job yet.
            _ if seen.elapsed() < SILENCE_MAX => {}
            Ok(None) => return Err(Exit::failed(format!("the cluster has no record of job {id}"))),
            Err(error) => return Err(error.into()),
        }
        tokio::time::sleep(POLL).await;
    }
}

/// Awaits a call that fills a keyspace, and prints the progress of its job meanwhile.
pub(super) async fn with_progress<T>(
    client: &Client,
    keyspace: &str,
    call: impl Future<Output = T>,
) -> T {
    let report = async {
        loop {
            tokio::time::sleep(PROGRESS_INTERVAL).await;
            let jobs = client.jobs(pb::JobListRequest::default()).await.unwrap_or_default();
            for job in jobs.iter().filter(|job| job.keyspace == keyspace) {
                eprintln!("{}", describe(job));
            }
        }
    };
    tokio::select! {
        outcome = call => outcome,
        never = report => never,
    }
}
