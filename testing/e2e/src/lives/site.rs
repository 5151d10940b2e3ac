//! One cluster of a life, with its backup, and the commands of its operator.

use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use super::Form;
use crate::certificates::Files;
use crate::follow::{Connection, KEYSPACE, Side, eventually, fails};
use crate::provider::Provider;
use crate::server::Server;
use crate::shell::{json, output};
use crate::tools::Version;

/// How long a site that is rebuilt in place has no keyspaces. A site that has taken over from it looks once in that time.
const EMPTY_FOR: Duration = Duration::from_secs(6);

/// Three nodes at first. With certificates, they also have users.
pub(super) struct Site {
    pub(super) side: Side,
    user: Option<&'static str>,
    /// The store of its backup, and the number of the key.
    pub(super) provider: Provider,
    pub(super) key: usize,
    /// The id of its newest archive. Each key has another one.
    pub(super) archive: String,
    /// Its directory has the password for a source, which a restored standby still names.
    _predecessor: Option<Box<Site>>,
}

impl Site {
    /// Starts an empty cluster.
    pub(super) fn start(files: Option<&Arc<Files>>) -> Result<Self> {
        let side = Side::quorate(3, files)?;
        if files.is_some() {
            for line in
                ["user add root:root", "role add root", "user grant-role root root", "auth enable"]
            {
                side.administer(line)?;
            }
        }
        Self::with_backup(side, files, None)
    }

    /// Replaces this lost site by new nodes. Returns what the restore has printed.
    pub(super) fn rebuild(
        self,
        files: Option<&Arc<Files>>,
        is_in_place: bool,
    ) -> Result<(Self, String)> {
        let mut side = if is_in_place { self.side.in_place()? } else { Side::quorate(3, files)? };
        side.use_port_of(&self.side);
        if is_in_place {
            std::thread::sleep(EMPTY_FOR);
        }
        let printed = side.administer(&format!(
            "backup restore --all --from={} --archive={}",
            self.store(),
            self.archive
        ))?;
        Ok((Self::with_backup(side, files, Some(self))?, printed))
    }

    fn with_backup(side: Side, files: Option<&Arc<Files>>, lost: Option<Site>) -> Result<Self> {
        std::fs::write(side.cluster.file("password"), "root\n")?;
        let mut site = Self {
            side,
            user: files.map(|_| "root"),
            provider: Provider::start()?,
            key: 0,
            archive: String::new(),
            _predecessor: lost.map(Box::new),
        };
        site.use_key(0)?;
        Ok(site)
    }

    pub(super) fn etcd(files: Option<&Arc<Files>>) -> Result<Self> {
        let side = Side::etcd(Version::V37, 1, files)?;
        if files.is_some() {
            side.enable_users()?;
        }
        Ok(Self {
            side,
            user: files.map(|_| "root"),
            provider: Provider::start()?,
            key: 0,
            archive: String::new(),
            _predecessor: None,
        })
    }

    pub(super) fn use_key(&mut self, key: usize) -> Result<String> {
        self.key = key;
        let file = self.side.cluster.file(&format!("key{key}"));
        if !file.exists() {
            std::fs::write(file, format!("7f{key:02x}").repeat(16))?;
        }
        let printed = eventually("a backup", || {
            self.administer(&format!("backup enable {} --interval=200ms", self.store()))
        })?;
        let id = printed.split_once("  archive ").and_then(|(_, rest)| rest.split_once(','));
        id.context("no archive is named")?.0.clone_into(&mut self.archive);
        Ok(printed)
    }

    pub(super) fn store(&self) -> String {
        let directory = self.side.cluster.directory().display();
        format!("{} --encryption-key={directory}/key{}", self.provider.arguments(), self.key)
    }

    fn with_login(&self, line: &str) -> String {
        let login = if self.user.is_some() { " --user=root:root" } else { "" };
        self.side.with_paths(&format!("{line}{login}"))
    }

    pub(super) fn administer(&self, line: &str) -> Result<String> {
        self.side.administer(&self.with_login(line))
    }

    pub(super) fn administer_at(&self, node: &Server, line: &str) -> Result<String> {
        output(&mut self.side.command_at(&node.settings.client_url(), &self.with_login(line))?)
    }

    /// What `status` prints, with any exit code.
    pub(super) fn status(&self) -> String {
        self.administer("status").unwrap_or_else(|error| error.to_string())
    }

    pub(super) fn rewind(&self, form: Form, number: usize) -> Result<String> {
        let path = self.side.cluster.file(&format!("state{number}")).display().to_string();
        let revision = eventually("a write", || self.connect()?.put("rewound"))?;
        let time = humantime::format_rfc3339_millis(std::time::SystemTime::now());
        self.wait_for_backup()?;
        // A snapshot has no settings. All other forms must restore the port.
        let of_file = format!("backup restore {KEYSPACE} --from {path}{}", self.side.port_option());
        let restore = match form {
            Form::Time => format!("backup restore {KEYSPACE} --at={time}"),
            Form::Revision => format!("backup restore {KEYSPACE} --rev={revision}"),
            Form::Export => {
                self.administer(&format!("backup export {KEYSPACE} {path}")).map(|_| of_file)?
            }
            Form::Saved => {
                self.administer(&format!("backup save {path}"))?;
                format!("backup restore {KEYSPACE} --from={path} --accept-privileges")
            }
            Form::Snapshot => {
                let last = self.side.cluster.servers.last().context("no node")?;
                self.administer_at(last, &format!("snapshot save {path} --keyspace={KEYSPACE}"))
                    .map(|_| of_file)?
            }
        };
        self.administer(&format!("keyspace delete {KEYSPACE} --yes"))?;
        self.administer(&format!("{restore} --reuse-name"))
    }

    pub(super) fn undelete(&self) -> Result<String> {
        let revision = self.connect()?.put("undeleted")?;
        self.run("del watched/ --prefix")?;
        self.wait_for_backup()?;
        self.administer(&format!("backup restore {KEYSPACE} --rev={revision} --prefix=watched/"))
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
        let port = if name == KEYSPACE { self.side.port_option() } else { String::new() };
        self.administer(&format!("keyspace create {name} --reuse-name{password}{port}"))
    }

    pub(super) fn follow(&self, source: &Site) -> Result<String> {
        let servers = source.side.cluster.servers.iter();
        let urls = Vec::from_iter(servers.map(|server| server.settings.client_url())).join(",");
        let mut line =
            format!("keyspace follow {KEYSPACE} --source={urls}{}", self.side.port_option());
        if source.side.keyspace == KEYSPACE {
            line += &format!(" --source-keyspace={KEYSPACE}");
        }
        if self.user.is_some() {
            let tls = source.side.source_tls()?;
            line += &format!(" {tls} --clients-use-passwords --source-user=root");
            line += &format!(
                " --source-password-file={}",
                self.side.cluster.file("password").display()
            );
        }
        self.administer(&line)
    }

    /// Stops the first node as soon as the cluster permits that, and waits until the others have noticed it. The writes after the step
    /// try that promise.
    pub(super) fn lag(&mut self) -> Result<String> {
        eventually("a node that can stop", || self.administer("node can-stop m1"))?;
        self.side.cluster.servers[0].terminate()?;
        eventually("a node that is down", || {
            let list = json(self.administer("node list -w json"))?;
            ensure!(
                list["nodes"][0]["health"].as_str().is_some_and(|health| health != "up"),
                "{list}"
            );
            fails(self.administer("node can-stop m2"), "cannot stop")?;
            self.administer("put lag 1")
        })
    }

    pub(super) fn recover(&mut self) -> Result<String> {
        self.side.kill()?;
        self.side.cluster.servers.truncate(1);
        self.side.restart()?;
        eventually("a preview that reads the backup", || {
            let preview = self.administer("cluster recover")?;
            ensure!(preview.contains("--lost") && !preview.contains("cannot be read"), "{preview}");
            Ok(())
        })?;
        let printed =
            eventually("the recovery", || self.administer("cluster recover --yes --lost=m2,m3"))?;
        // The survivor may have missed a new key.
        self.use_key(self.key).map(|_| printed)
    }

    /// Waits until the cluster says that its backup has all that has happened so far.
    pub(super) fn wait_for_backup(&self) -> Result<()> {
        let now_ms = u64::try_from(UNIX_EPOCH.elapsed()?.as_millis())?;
        eventually("a current backup", || {
            // The time of an idle archive does not advance.
            self.administer("put clock 1")?;
            // The command also warns of archives that the cluster has left, and fails for an earlier chain with an emptied object.
            let mut command =
                self.side.command_at(&self.side.urls(), &self.with_login("backup list -w json"))?;
            let list: Value = serde_json::from_slice(&command.output()?.stdout)?;
            let current =
                list["archives"].as_array().and_then(|all| all.last()).context("no archive")?;
            // A time in the future is from a wrong clock, and the next index takes it back.
            let complete_ms = current["complete_ms"].as_u64().unwrap_or(0);
            ensure!(
                complete_ms >= now_ms
                    && u128::from(complete_ms) <= UNIX_EPOCH.elapsed()?.as_millis(),
                "{list}"
            );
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
