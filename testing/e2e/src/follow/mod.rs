//! A live migration: a source, and a cluster of Quorate whose keyspace follows it.
//!
//! - [`Migration`]: the commands of the operator, and the state of the job.
//! - [`Side`]: one of the two clusters.
//! - [`Connection`]: a client of either side, which can describe all that it sees.
//! - [`Trap`]: a proxy before the source that holds the request for a freeze, so that a fault hits exactly this step.
//!
//! Caveat: until the promotion, the source answers the calls to both sides. So only reads after the promotion test the copy.

mod connection;
mod side;
mod trap;

use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use serde_json::Value;

pub use self::connection::{Connection, RUNTIME, Stream, ensure_equal};
pub use self::side::Side;
pub use self::trap::Trap;
use crate::server::wait_for;
use crate::shell::{TIMEOUT, json, output};
use crate::tools::Version;

/// The keyspace that follows, unless a test chooses another.
pub const KEYSPACE: &str = "prod";
/// The error of a write to a frozen source.
pub const FROZEN: &str = "corrupt cluster";

/// Retries an attempt until it succeeds. After [`TIMEOUT`], fails with its last error.
pub fn eventually<T>(what: &str, mut attempt: impl FnMut() -> Result<T>) -> Result<T> {
    let mut last = String::new();
    let found = wait_for(what, TIMEOUT, || match attempt() {
        Ok(found) => Some(found),
        Err(error) => {
            last = format!("{error:#}");
            // Most attempts start a process.
            std::thread::sleep(Duration::from_millis(100));
            None
        }
    });
    found.context(last)
}

/// Fails unless a call or a command has failed with this reason.
pub fn fails<T: std::fmt::Debug>(outcome: Result<T>, reason: &str) -> Result<()> {
    let error = match outcome {
        Ok(found) => bail!("expected {reason:?}, but it has succeeded: {found:?}"),
        Err(error) => format!("{error:#}"),
    };
    // The error of a command begins with its quoted arguments, which must not count.
    let text = error.split_once("\": ").map_or(error.as_str(), |(_, printed)| printed);
    ensure!(text.contains(reason), "expected {reason:?}, found {error}");
    Ok(())
}

/// Returns the number in an environment variable, or the default.
pub fn variable(name: &str, default: u64) -> Result<u64> {
    std::env::var(name).map_or(Ok(default), |text| text.parse().context(name.to_owned()))
}

/// A command that runs in the background.
pub struct Pending(JoinHandle<Result<String>>);

impl Pending {
    /// Returns whether the command has ended.
    #[must_use]
    pub fn has_ended(&self) -> bool {
        self.0.is_finished()
    }

    /// Waits for the end of the command, and returns what it has printed.
    pub fn wait(self) -> Result<String> {
        wait_for("the end of a command", 3 * TIMEOUT, || self.has_ended().then_some(()))?;
        self.0.join().map_err(|_| anyhow!("the thread of a command has panicked"))?
    }
}

/// Both sides of a migration.
pub struct Migration {
    /// The cluster that has the data first.
    pub source: Side,
    /// The cluster that follows it.
    pub target: Side,
}

impl Migration {
    /// Starts etcd 3.7 with this number of members, and three nodes, all without TLS.
    pub fn start(members: usize) -> Result<Self> {
        Ok(Self {
            source: Side::etcd(Version::V37, members, None)?,
            target: Side::quorate(3, None)?,
        })
    }

    /// Runs a scenario, and checks that no node has crashed. An error contains the jobs and the logs.
    pub fn test(mut self, scenario: impl FnOnce(&mut Self) -> Result<()>) -> Result<()> {
        let outcome = scenario(&mut self).and_then(|()| self.target.cluster.check_alive());
        outcome.map_err(|error| {
            let jobs = self.target.administer("job list --all").unwrap_or_default();
            let logs: Vec<_> =
                self.target.cluster.servers.iter().map(|node| node.log_end()).collect();
            anyhow!("{error:#}\n\n{jobs}\n\n{}", logs.join("\n--\n"))
        })
    }

    /// Begins `keyspace VERB NAME OPTIONS`.
    pub fn begin(&self, verb: &str, options: &str) -> Result<Pending> {
        let line = format!("keyspace {verb} {} {options}", self.target.keyspace);
        let mut command = self.target.command(&self.source.with_paths(&line))?;
        Ok(Pending(std::thread::spawn(move || output(&mut command))))
    }

    /// Runs `keyspace follow`. In the options, `@` is the directory of the source's certificates.
    pub fn follow(&self, options: &str) -> Result<String> {
        self.follow_at(&self.source.urls(), options)
    }

    /// Runs `keyspace follow` with a new trap before the source.
    pub fn follow_through_trap(&self, options: &str) -> Result<Trap> {
        let trap = Trap::start(&self.source.endpoints)?;
        self.follow_at(&trap.urls(), options)?;
        Ok(trap)
    }

    fn follow_at(&self, urls: &str, options: &str) -> Result<String> {
        let port = self.target.port_option();
        self.begin("follow", &format!("--source={urls}{port} {options}"))?.wait()
    }

    /// Returns the options with which the job logs in as root.
    pub fn as_root(&self) -> Result<String> {
        let file = self.source.cluster.file("password");
        std::fs::write(&file, "root\n")?;
        Ok(format!("--source-user=root --source-password-file={}", file.display()))
    }

    /// Runs `keyspace promote`.
    pub fn promote(&self, options: &str) -> Result<String> {
        self.begin("promote", options)?.wait()
    }

    /// Runs `keyspace unfollow`.
    pub fn unfollow(&self, options: &str) -> Result<String> {
        self.begin("unfollow", format!("--yes {options}").trim_end())?.wait()
    }

    /// Promotes the keyspace and kills the source. Checks that a user then sees what it has seen at the source.
    pub fn promote_and_compare(&mut self, user: Option<&str>) -> Result<()> {
        let expected = self.source.connect(0, user)?.contents()?;
        self.promote("")?;
        self.source.kill()?;
        for node in 0..self.target.endpoints.len() {
            ensure_equal(&expected, &self.target.connect(node, user)?.contents()?)?;
        }
        Ok(())
    }

    /// Returns the running job.
    pub fn job(&self) -> Result<Value> {
        let list = json(self.target.administer("job list -w json"))?;
        let mut jobs = list["jobs"].as_array().into_iter().flatten();
        jobs.find(|job| job["kind"] == "follow").cloned().context("no job follows")
    }

    /// Returns the index of the node that runs the job.
    pub fn node_of_job(&self) -> Result<usize> {
        eventually("the node of the job", || {
            let job = self.job()?;
            self.target.index_of(crate::shell::id(&job["node"]).context("no node")?)
        })
    }

    /// Waits until the job reports that the copy has this revision.
    pub fn wait_for_copy(&self, revision: i64) -> Result<()> {
        eventually(&format!("a copy of revision {revision}"), || {
            let job = self.job()?;
            let is_following = job["follow"]["stage"] == "following";
            ensure!(is_following && job["done"].as_i64() >= Some(revision), "{job}");
            Ok(())
        })
    }
}
