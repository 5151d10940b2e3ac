//! `lock` and `elect`.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt as _;
use std::time::Duration;

use ::text::printable;
use client::{Get, Lock, Loss};
use proto::etcdserverpb as pb;
use rustix::process::{Pid, Signal, kill_process};
use tokio::process::Child;

use super::argument::ByteArg;
use super::lease::parse_ttl;
use super::signals::StopSignals;
use super::{Cluster, Global};
use crate::exit::{Exit, Result};
use crate::print::{print, text};

/// Acquire a lock, and hold it until you press ctrl-c or a command ends
#[derive(Debug, Clone, clap::Args)]
#[command(after_help = "\
The command waits until it holds the lock, and prints the lock's key. With COMMAND, it runs COMMAND,
releases the lock, and returns the exit code of COMMAND.

COMMAND gets the variables QUORATE_FENCING_TOKEN, ETCD_LOCK_KEY and ETCD_LOCK_REV. A nested lock
appends its fencing token, after a comma. `quorate` also inherits your endpoints, keyspace and
certificates there; etcdctl does not. Your user and password are passed on only if COMMAND is `quorate`
itself. For a script, set ETCDCTL_USER.

The lock is lost if its key is deleted, or if its lease cannot be renewed for the TTL. COMMAND then
gets SIGTERM, and the exit code is 5. A paused command, or a process that it has started, can still
write after that. `quorate guard` makes the store refuse such writes.

After ctrl-c or SIGTERM, COMMAND gets SIGTERM and keeps the lock until it ends. A second signal kills it.

Examples:
  quorate lock deploy
  quorate lock deploy --who
  quorate lock deploy -- ./deploy.sh --fast
  quorate lock /locks/jobs -- quorate put /jobs/a 1
  quorate lock deploy --ttl 30s -- sh -c 'echo $QUORATE_FENCING_TOKEN'")]
pub(crate) struct LockArgs {
    /// Name of the lock
    name: ByteArg,
    #[command(flatten)]
    work: WorkArgs,
    /// Time after which the lock is released if this process is killed. A number means seconds
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = parse_ttl, allow_negative_numbers = true)]
    ttl: i64,
    /// Only show who holds the lock and who waits. This needs the role root
    #[arg(long, conflicts_with = "command")]
    who: bool,
}

/// What a holder or a leader does.
#[derive(Debug, Clone, clap::Args)]
struct WorkArgs {
    /// Command to run as the holder or leader
    #[arg(trailing_var_arg = true, value_name = "COMMAND")]
    command: Vec<OsString>,
    /// Time between SIGTERM and SIGKILL for COMMAND after a loss. The next holder may already run
    #[arg(long, value_name = "TIME", default_value = "1s", value_parser = text::parse_duration)]
    kill_after: Duration,
}

impl LockArgs {
    /// Runs the command.
    ///
    /// # Errors
    /// If the lock cannot be acquired, or is lost, or if COMMAND fails.
    pub(crate) async fn run(self, cluster: Cluster, global: &Global) -> Result<()> {
        if self.who {
            return super::clients::show_queue(&cluster, &self.name, "holds").await;
        }
        let title = format!("the lock {}", printable(&*self.name));
        let holder =
            Holder { cluster, global, title, work: self.work, signals: StopSignals::listen() };
        holder.run(&self.name, ByteArg::default(), self.ttl).await
    }
}

/// Take part in a leader election, or observe one
#[derive(Debug, Clone, clap::Args)]
#[command(after_help = "\
A candidate waits until it is the leader, prints its key and PROPOSAL, and leads until you press
ctrl-c. With COMMAND, it leads until COMMAND ends. COMMAND gets the fencing token, and is stopped if
the leadership is lost: see `quorate lock --help`.

Examples:
  quorate elect primary host-a              take part, with the value host-a
  quorate elect primary host-a ./serve.sh   run a program only on the leader
  quorate elect primary --listen            print each new leader
  quorate elect primary --who               show the users and addresses of the candidates")]
pub(crate) struct ElectArgs {
    /// Name of the election
    name: ByteArg,
    /// Value that observers see while this candidate leads
    #[arg(required_unless_present_any = ["listen", "who"], conflicts_with_all = ["listen", "who"])]
    proposal: Option<ByteArg>,
    #[command(flatten)]
    work: WorkArgs,
    /// Time after which the next candidate leads if this process is killed. A number means seconds
    #[arg(long, value_name = "TIME", default_value = "60s", value_parser = parse_ttl, allow_negative_numbers = true)]
    ttl: i64,
    /// Observe the election without taking part
    #[arg(short, long)]
    listen: bool,
    /// Only show who leads and who waits. This needs the role root
    #[arg(long, conflicts_with = "listen")]
    who: bool,
}

impl ElectArgs {
    /// Runs the command.
    ///
    /// # Errors
    /// If a request fails, if the leadership is lost, or if COMMAND fails.
    pub(crate) async fn run(self, cluster: Cluster, global: &Global) -> Result<()> {
        if self.who {
            return super::clients::show_queue(&cluster, &self.name, "leads").await;
        }
        let Some(proposal) = self.proposal else {
            return listen(&self.name, &cluster).await;
        };
        let title = format!("the leadership of {}", printable(&*self.name));
        let holder =
            Holder { cluster, global, title, work: self.work, signals: StopSignals::listen() };
        holder.run(&self.name, proposal, self.ttl).await
    }
}

async fn listen(name: &[u8], cluster: &Cluster) -> Result<()> {
    let mut observer = cluster.client.observe(name).await?;
    loop {
        let (header, leader) = observer.next().await?;
        let response =
            pb::RangeResponse { header: Some(header), kvs: vec![leader], ..Default::default() };
        print(&response, cluster.style)?;
    }
}

/// Acquires a lock or a leadership, does the work, and releases it.
struct Holder<'a> {
    cluster: Cluster,
    global: &'a Global,
    /// What messages call the lock.
    title: String,
    work: WorkArgs,
    /// One listener serves all steps. A signal that arrived between two listeners would be lost.
    signals: StopSignals,
}

impl Holder<'_> {
    async fn run(mut self, name: &[u8], value: ByteArg, ttl: i64) -> Result<()> {
        let contender = self.cluster.client.contend(name, value, ttl).await?;
        let Some(lock) = contender.acquire_unless(self.signals.received()).await? else {
            if self.work.command.is_empty() {
                return Ok(());
            }
            return Err(Exit::interrupted("interrupted while waiting: the command has not run"));
        };
        let outcome = self.hold(&lock).await;
        // The exit code must say whether the work is done, or a script would retry it.
        if let Err(error) = lock.release().await {
            eprintln!("Warning: {} may remain until its lease expires: {error}", self.title);
        }
        outcome
    }

    async fn hold(&mut self, lock: &Lock) -> Result<()> {
        let Cluster { client, style } = &self.cluster;
        let Some((program, args)) = self.work.command.split_first() else {
            print(&client.get(Get::key(lock.key().clone())).await?, *style)?;
            return tokio::select! {
                () = self.signals.received() => Ok(()),
                loss = lock.lost() => Err(self.lost(loss)),
            };
        };
        let mut command = tokio::process::Command::new(program);
        self.global.pass_to(&mut command, client.config().user.as_ref(), lock.fencing_token())?;
        let child = command
            .args(args)
            .env("ETCD_LOCK_KEY", OsStr::from_bytes(lock.key()))
            .env("ETCD_LOCK_REV", lock.fencing_token().to_string())
            .kill_on_drop(true)
            .spawn()
            .map_err(|e| Exit::failed(format!("{}: {e}", program.display())))?;
        self.supervise(child, lock).await
    }

    /// Returns only after the child has ended, so the release of the lock cannot overlap with it.
    async fn supervise(&mut self, mut child: Child, lock: &Lock) -> Result<()> {
        let mut next_signal = Signal::TERM;
        let loss = loop {
            tokio::select! {
                status = child.wait() => match lock.loss() {
                    // This process was paused, so the child may have run without the lock.
                    Some(loss) => break loss,
                    None => return child_exit(status.map_err(Exit::io)?),
                },
                loss = lock.lost() => break loss,
                () = self.signals.received() => {
                    send(&child, next_signal);
                    next_signal = Signal::KILL;
                }
            }
        };
        send(&child, Signal::TERM);
        if tokio::time::timeout(self.work.kill_after, child.wait()).await.is_err() {
            child.kill().await.map_err(Exit::io)?;
        }
        Err(self.lost(loss))
    }

    fn lost(&self, loss: Loss) -> Exit {
        Exit::interrupted(format!("{} is lost: {loss}", self.title))
    }
}

fn send(child: &Child, signal: Signal) {
    if let Some(pid) = child.id().and_then(|id| Pid::from_raw(id.try_into().ok()?)) {
        let _may_have_ended = kill_process(pid, signal);
    }
}

fn child_exit(status: std::process::ExitStatus) -> Result<()> {
    match status.code() {
        Some(0) => Ok(()),
        Some(code) => Err(Exit::child(u8::try_from(code).unwrap_or(1))),
        None => Err(Exit::failed(status)),
    }
}
