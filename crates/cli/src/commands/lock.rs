//! `lock` and `elect`.

use std::ffi::OsString;

use client::Get;
use client::lock::Held;
use proto::etcdserverpb as pb;

use super::Cluster;
use super::session::Session;
use crate::exit::{Exit, Result};
use crate::print::print;

/// The time to live of an elected leader's lease without a renewal, in seconds.
const ELECTION_TTL: i64 = 60;

/// Acquire a lock, and hold it until you press ctrl-c or a command ends
#[derive(Debug, Clone, clap::Args)]
#[command(after_help = "\
The command waits until it owns the lock, and prints the lock's key. With COMMAND, it runs COMMAND
with the variables ETCD_LOCK_KEY and ETCD_LOCK_REV, then releases the lock and returns the exit code
of COMMAND. If this process is killed, the lock is released after the TTL.

Examples:
  quorate lock deploy
  quorate lock deploy --who
  quorate lock deploy ./deploy.sh --fast
  quorate lock deploy --ttl 30 -- sh -c 'echo revision $ETCD_LOCK_REV'")]
pub(crate) struct LockArgs {
    /// Name of the lock
    name: String,
    /// Command to run while holding the lock
    #[arg(trailing_var_arg = true, value_name = "COMMAND")]
    command: Vec<OsString>,
    /// Time after which the lock is released if this process is killed
    #[arg(long, value_name = "SECONDS", default_value_t = 10)]
    ttl: i64,
    /// Only show who holds the lock and who waits. This needs the role root
    #[arg(long, conflicts_with = "command")]
    who: bool,
}

impl LockArgs {
    /// Runs the command.
    ///
    /// # Errors
    /// If the lock cannot be acquired, or is lost, or if COMMAND fails.
    pub(crate) async fn run(self, cluster: Cluster) -> Result<()> {
        if self.who {
            return super::clients::show_queue(&cluster, &self.name, "holds").await;
        }
        let mut session = Session::start(&cluster.client, self.ttl).await?;
        let lease = session.id();
        let held = session.during(cluster.client.lock(&self.name, lease)).await.finished();
        let result = match held {
            Ok(Some(Ok(held))) => self.hold(&cluster, &mut session, &held).await,
            Ok(Some(Err(error))) => Err(error.into()),
            Ok(None) => Ok(()),
            Err(error) => Err(error),
        };
        let ended = session.end().await;
        result.and(ended)
    }

    async fn hold(&self, cluster: &Cluster, session: &mut Session, held: &Held) -> Result<()> {
        let Some((program, args)) = self.command.split_first() else {
            print(&read_own_key(cluster, held).await?, cluster.style)?;
            return session.during(std::future::pending::<()>()).await.finished().map(|_| ());
        };
        let mut child = tokio::process::Command::new(program)
            .args(args)
            .env("ETCD_LOCK_KEY", String::from_utf8_lossy(&held.key).as_ref())
            .env("ETCD_LOCK_REV", held.revision.to_string())
            .kill_on_drop(true)
            .spawn()
            .map_err(|e| Exit::failed(format!("{}: {e}", program.display())))?;
        match session.during(child.wait()).await.finished()? {
            Some(status) => child_exit(status.map_err(Exit::io)?),
            None => Ok(()),
        }
    }
}

fn child_exit(status: std::process::ExitStatus) -> Result<()> {
    match status.code() {
        Some(0) => Ok(()),
        Some(code) => Err(Exit::child(u8::try_from(code).unwrap_or(1))),
        None => Err(Exit::failed(status)),
    }
}

async fn read_own_key(cluster: &Cluster, held: &Held) -> Result<pb::RangeResponse> {
    Ok(cluster.client.get(Get::key(held.key.clone())).await?)
}

/// Take part in a leader election, or observe one
#[derive(Debug, Clone, clap::Args)]
#[command(after_help = "\
A candidate waits until it is the leader, prints its key and PROPOSAL, and leads until you press
ctrl-c.

Examples:
  quorate elect primary host-a       take part, with the value host-a
  quorate elect primary --listen     print each new leader
  quorate elect primary --who        show the users and addresses of the candidates")]
pub(crate) struct ElectArgs {
    /// Name of the election
    name: String,
    /// Value that observers see while this candidate leads
    #[arg(required_unless_present_any = ["listen", "who"], conflicts_with_all = ["listen", "who"])]
    proposal: Option<String>,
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
    /// If the request fails or the lease is lost.
    pub(crate) async fn run(self, cluster: Cluster) -> Result<()> {
        if self.who {
            return super::clients::show_queue(&cluster, &self.name, "leads").await;
        }
        let Some(proposal) = self.proposal else {
            return listen(&self.name, &cluster).await;
        };
        let client = &cluster.client;
        let mut session = Session::start(client, ELECTION_TTL).await?;
        let lease = session.id();
        let led = async {
            let campaign = session.during(client.campaign(&self.name, lease, proposal)).await;
            let Some(held) = campaign.finished()?.transpose()? else {
                return Ok(());
            };
            print(&read_own_key(&cluster, &held).await?, cluster.style)?;
            session.during(std::future::pending::<()>()).await.finished()?;
            client.resign(&held).await?;
            Ok(())
        }
        .await;
        let ended = session.end().await;
        led.and(ended)
    }
}

async fn listen(name: &str, cluster: &Cluster) -> Result<()> {
    let mut observer = cluster.client.observe(name).await?;
    loop {
        let (header, leader) = observer.next().await?;
        let response =
            pb::RangeResponse { header: Some(header), kvs: vec![leader], ..Default::default() };
        print(&response, cluster.style)?;
    }
}
