//! One cluster of a life, with its backup, and the commands of its operator.

use std::sync::Arc;
use std::time::UNIX_EPOCH;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::certificates::Files;
use crate::follow::{Connection, KEYSPACE, Side, eventually};
use crate::shell::json;

/// Three nodes at first. With certificates, they also have users.
pub(super) struct Site {
    pub(super) side: Side,
    user: Option<&'static str>,
    /// Its directory has the password for a source, which a restored standby still names.
    _predecessor: Option<Box<Site>>,
}

impl Site {
    /// Starts an empty cluster, or rebuilds a lost one. Returns what the restore has printed.
    pub(super) fn start(files: Option<&Arc<Files>>, lost: Option<Site>) -> Result<(Self, String)> {
        let side = Side::quorate(3, files)?;
        let mut printed = String::new();
        if let Some(lost) = &lost {
            printed = side.administer(&format!("backup restore --all --from={}", lost.store()))?;
        } else if files.is_some() {
            for line in
                ["user add root:root", "role add root", "user grant-role root root", "auth enable"]
            {
                side.administer(line)?;
            }
        }
        std::fs::write(side.cluster.file("key"), "7f".repeat(32))?;
        std::fs::write(side.cluster.file("password"), "root\n")?;
        std::fs::create_dir(side.cluster.file("store"))?;
        let site = Self { side, user: files.map(|_| "root"), _predecessor: lost.map(Box::new) };
        let enable = format!("backup enable {} --interval=200ms", site.store());
        eventually("a backup", || site.administer(&enable))?;
        Ok((site, printed))
    }

    fn store(&self) -> String {
        let directory = self.side.cluster.directory().display();
        format!("file://{directory}/store --encryption-key={directory}/key")
    }

    pub(super) fn administer(&self, line: &str) -> Result<String> {
        let login = if self.user.is_some() { " --user=root:root" } else { "" };
        self.side.administer(&self.side.with_paths(&format!("{line}{login}")))
    }

    /// Runs a command in the keyspace.
    pub(super) fn run(&self, line: &str) -> Result<String> {
        self.side.run(self.user, line)
    }

    /// Connects to the keyspace at the last node that runs.
    pub(super) fn connect(&self) -> Result<Connection> {
        let node = self.side.cluster.servers.iter().rposition(|server| server.is_running());
        self.side.connect(node.context("no node runs")?, self.user)
    }

    pub(super) fn show(&self) -> Result<Value> {
        json(self.administer(&format!("keyspace show {KEYSPACE} -w json")))
    }

    pub(super) fn create(&self, name: &str) -> Result<String> {
        let password = if self.user.is_some() { " --root-password=root" } else { "" };
        self.administer(&format!("keyspace create {name} --reuse-name{password}"))
    }

    pub(super) fn follow(&self, source: &Site) -> Result<String> {
        let servers = source.side.cluster.servers.iter();
        let urls = Vec::from_iter(servers.map(|server| server.settings.client_url())).join(",");
        let mut line =
            format!("keyspace follow {KEYSPACE} --from={urls} --from-keyspace={KEYSPACE}");
        if self.user.is_some() {
            line += " --from-cacert=@ca.crt --from-cert=@server.crt --from-key=@server.key --clients-use-passwords --from-user=root";
            line +=
                &format!(" --from-password-file={}", self.side.cluster.file("password").display());
        }
        self.administer(&line)
    }

    /// Stops the first node, and waits until the others have noticed that.
    pub(super) fn lag(&mut self) -> Result<String> {
        self.side.cluster.servers[0].terminate()?;
        eventually("a node that is down", || {
            let list = json(self.administer("node list -w json"))?;
            ensure!(
                list["nodes"][0]["health"].as_str().is_some_and(|health| health != "up"),
                "{list}"
            );
            self.administer("put lag 1")
        })
    }

    pub(super) fn recover(&mut self) -> Result<String> {
        self.side.kill()?;
        self.side.cluster.servers[0].restart()?;
        eventually("the recovery", || self.administer("recover --lost=m2,m3"))
    }

    /// Waits until the cluster says that its backup has all that has happened so far.
    pub(super) fn wait_for_backup(&self) -> Result<()> {
        let now_ms = u64::try_from(UNIX_EPOCH.elapsed()?.as_millis())?;
        eventually("a current backup", || {
            // The time of an idle archive does not advance.
            self.administer("put clock 1")?;
            let list = json(self.administer("backup list -w json"))?;
            ensure!(list["archives"][0]["complete_ms"].as_u64() >= Some(now_ms), "{list}");
            Ok(())
        })
    }

    /// Waits until the cluster says that its copy has this revision, and keeps up.
    pub(super) fn wait_for_copy(&self, revision: i64) -> Result<()> {
        eventually("a current standby", || {
            let shown = self.administer(&format!("keyspace show {KEYSPACE}"))?;
            ensure!(shown.contains(&format!("at revision {revision}, 0 behind)")), "{shown}");
            Ok(())
        })
    }

    pub(super) fn report(&self) -> String {
        let jobs = self.administer("job list --all").unwrap_or_default();
        let running = self.side.cluster.servers.iter().rfind(|server| server.is_running());
        format!("{jobs}\n{}", running.map(|server| server.log_end()).unwrap_or_default())
    }
}
