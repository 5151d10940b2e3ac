//! What happens to the machines of a site: their disks, addresses and clocks, and their object store.

use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use backup::ChainId;

use super::site::Site;
use crate::blackbox::host::Helpers;
use crate::cluster::{Cluster, own_hosts};
use crate::follow::{KEYSPACE, eventually, fails};
use crate::ports;
use crate::server::{Server, wait_for};
use crate::shell::{TIMEOUT, output};
use crate::tools::quorate;

/// How far a wrong clock is ahead, and for how long. The first is above the retention of backups.
const CLOCK_STEP_NS: i64 = 30 * 86_400 * 1_000_000_000;
const CLOCK_WRONG_FOR: Duration = Duration::from_secs(12);
/// Copies open the same port for the keyspace as their originals, so they need [hosts](ports::host) after those of the originals.
const FIRST_HOST_OF_COPIES: u8 = 5;

/// Copies a directory to a new path.
pub fn copy_directory(from: &Path, to: &Path) -> Result<()> {
    output(Command::new("cp").args(["-a", "--sparse=always"]).args([from, to])).map(drop)
}

/// Runs `quorate node relocate` for these stopped nodes, with the peer URLs in their settings.
pub fn relocate(nodes: &[Server], options: &[&str]) -> Result<String> {
    let pair = |node: &Server| format!("{}={}", node.settings.name, node.settings.peer_url());
    let list = Vec::from_iter(nodes.iter().map(pair)).join(",");
    nodes.iter().try_fold(String::new(), |_, node| {
        let mut command = Command::new(quorate()?.path);
        output(
            command
                .args(["node", "relocate", &list, "--data-dir"])
                .arg(&node.settings.data_dir)
                .args(options),
        )
    })
}

/// Starts copies of stopped nodes, with their own hosts, ports and `--initial-cluster`.
pub fn start_copies(nodes: &[Server]) -> Result<Cluster> {
    let original = &nodes[0].settings;
    let mut use_own_host = own_hosts(FIRST_HOST_OF_COPIES);
    Cluster::spawn_as(
        &original.program,
        nodes.len(),
        |settings| {
            use_own_host(settings);
            settings.tls = original.tls;
        },
        |settings| {
            copy_directory(&original.data_dir.with_file_name(&settings.name), &settings.data_dir)
        },
    )
}

impl Site {
    pub(super) fn start_again(&mut self) -> Result<String> {
        self.side.restart()?;
        eventually("all nodes", || {
            for node in &self.side.cluster.servers {
                self.administer_at(node, "put started 1")?;
            }
            let status = self.status();
            ensure!(!status.contains("is down") && !status.contains("no quorum"), "{status}");
            Ok(String::new())
        })
    }

    fn wait_for_problem(&self, text: &str) -> Result<()> {
        eventually(text, || {
            let status = self.status();
            ensure!(status.contains(text), "{status}");
            Ok(())
        })
    }

    /// N3: All nodes get new peer URLs at once.
    pub(super) fn move_nodes(&mut self) -> Result<String> {
        self.side.kill()?;
        for node in &mut self.side.cluster.servers {
            node.settings.peer_port = ports::free()?;
        }
        let printed = relocate(&self.side.cluster.servers, &[])?;
        self.start_again()?;
        eventually("the new list", || {
            let list = self.administer("member list")?;
            ensure!(
                self.side
                    .cluster
                    .servers
                    .iter()
                    .all(|node| list.contains(&node.settings.peer_url())),
                "{list}"
            );
            Ok(printed.clone())
        })
    }

    /// N1 and N3: Copies of all nodes run beside them, first by mistake, and then as a cluster of their own.
    pub(super) fn copy_disks(&mut self, has_keyspace: bool) -> Result<String> {
        self.side.kill()?;
        let mut copies = start_copies(&self.side.cluster.servers)?;
        self.start_again()?;
        self.wait_for_problem("a second process claims")?;
        copies.servers.iter_mut().try_for_each(Server::kill)?;
        let printed = relocate(&copies.servers, &["--copy=staging"])?;
        copies.servers.iter_mut().try_for_each(Server::restart)?;
        let at_copy = |line: &str| self.administer_at(&copies.servers[0], line);
        let jobs = eventually("the copy", || at_copy("job list"))
            .map_err(|error| error.context(copies.servers[0].log_end()))?;
        ensure!(!jobs.contains("follow"), "N3: the copy follows a source: {jobs}");
        for name in ["default"].into_iter().chain(has_keyspace.then_some(KEYSPACE)) {
            eventually("N3: a new timeline, and no backup", || {
                let shown = at_copy(&format!("keyspace show {name}"))?;
                ensure!(shown.contains(": copy at") && !shown.contains("s3://"), "{shown}");
                Ok(())
            })?;
        }
        at_copy("put of-copy 1")?;
        ensure!(self.administer("get of-copy")?.is_empty(), "N3: the copy writes to its original");
        copies.check_alive().map(|()| printed)
    }

    /// N2: The first node returns with an older disk, and the operator repairs it.
    pub(super) fn roll_back(&mut self) -> Result<String> {
        let old = self.side.cluster.file("old");
        let settings = self.side.cluster.servers[0].settings.clone();
        self.side.cluster.servers[0].kill()?;
        copy_directory(&settings.data_dir, &old)?;
        self.start_again()?;
        let node = &mut self.side.cluster.servers[0];
        node.kill()?;
        node.wipe()?;
        std::fs::rename(old, &settings.data_dir)?;
        node.restart()?;
        node.wait_exit(TIMEOUT)?;
        self.wait_for_problem("node m1 has returned with an older state")?;
        eventually("N2: no other node can stop", || {
            fails(
                self.administer_at(&self.side.cluster.servers[1], "node can-stop m2"),
                "cannot stop",
            )
        })?;
        let url = settings.peer_url();
        let repair = format!(
            "node repair --name=m1 --data-dir={} --listen-peer-urls={url} --initial-advertise-peer-urls={url} {}",
            settings.data_dir.display(),
            if settings.tls { "--peer-auto-tls" } else { "--bcrypt-cost=4" },
        );
        let printed = eventually("the repair", || self.administer(&repair))?;
        self.start_again().map(|_| printed)
    }

    /// All nodes return to a snapshot of their disks. Returns the revision of a write that only the backup still has.
    pub(super) fn roll_back_all(&mut self) -> Result<(i64, String)> {
        let snapshot = |node: &Server| node.settings.data_dir.with_extension("snapshot");
        self.side.kill()?;
        for node in &self.side.cluster.servers {
            copy_directory(&node.settings.data_dir, &snapshot(node))?;
        }
        self.start_again()?;
        // The snapshot may have planned the next segment.
        let mut revision = 0;
        for _ in 0..3 {
            revision = eventually("a write", || self.connect()?.put("forgotten"))?;
            self.wait_for_backup()?;
        }
        self.side.kill()?;
        for node in &mut self.side.cluster.servers {
            node.wipe()?;
            std::fs::rename(snapshot(node), &node.settings.data_dir)?;
        }
        self.side.restart()?;
        self.wait_for_problem("has a second history")?;
        let status = self.status();
        let remedy = status.split('`').find(|part| part.starts_with("quorate job cancel"));
        let cancel = remedy.context("no remedy")?.trim_start_matches("quorate ");
        eventually("new timelines", || self.administer(cancel))?;
        let restore = format!(
            "backup restore {KEYSPACE} --from={} --archive={} --as=lost{revision}",
            self.store(),
            self.archive
        );
        let restored = eventually("the lost writes", || self.administer(&restore))?;
        ensure!(restored.contains(&format!("from revision {revision} ")), "{restored}");
        self.use_key(self.key)?;
        self.start_again().map(|_| (revision, status))
    }

    /// B10: The store keeps the name of the newest segment, but not its bytes. The cluster must repair that by itself.
    pub(super) fn empty_object(&mut self, number: usize) -> Result<String> {
        eventually("a write", || self.connect()?.put("emptied"))?;
        self.wait_for_backup()?;
        // The first check comes soon after a start.
        self.side.kill()?;
        let chains = format!("{}/keyspaces/{KEYSPACE}/", self.archive);
        let mut bucket = self.provider.bucket();
        let is_segment = |key: &str| {
            key.starts_with(&chains)
                && key.split_once("/data/").is_some_and(|(_, name)| !name.contains('-'))
        };
        let segments = bucket.objects.iter_mut().filter(|(key, _)| is_segment(key));
        let newest = segments.max_by_key(|(key, _)| {
            let chain = key.split('/').nth(3).and_then(|id| id.parse::<ChainId>().ok());
            (chain, (*key).clone())
        });
        newest.context("no segment")?.1.clear();
        drop(bucket);
        self.start_again()?;
        eventually("a readable backup", || self.export(number))
    }

    fn export(&self, number: usize) -> Result<String> {
        let file = self.side.cluster.file(&format!("export{number}"));
        self.administer(&format!("backup export {KEYSPACE} {}", file.display()))
    }

    /// B10: The store takes all uploads, but returns no full backup for a while. `status` must say so, because a restore fails.
    pub(super) fn refuse_reads(&mut self, number: usize) -> Result<String> {
        self.side.kill()?;
        self.provider.bucket().archived = Some("/bases/");
        self.start_again()?;
        fails(self.export(number), "")?;
        let is_reported =
            || Some(self.status()).filter(|text| text.contains("cannot be read back"));
        let status = wait_for(
            "rule 4: a problem for a backup that cannot be restored",
            3 * TIMEOUT,
            is_reported,
        )
        .with_context(|| self.status())?;
        self.provider.bucket().archived = None;
        self.export(number).map(|_| status)
    }

    /// L7: The clocks of all nodes are far ahead for a while.
    pub(super) fn step_clocks(&mut self) -> Result<String> {
        self.side.kill()?;
        let shim = Helpers::build(self.side.cluster.directory())?.shim;
        let path = self.side.cluster.file("page");
        let page = std::fs::File::create(&path)?;
        page.set_len(4096)?;
        let wrapper = [
            "env".to_owned(),
            format!("LD_PRELOAD={}", shim.display()),
            format!("QUORATE_SHIM={}", path.display()),
        ];
        for node in &mut self.side.cluster.servers {
            crate::tools::use_test_build(&mut node.settings.program);
            node.settings.program.wrapper.extend(wrapper.clone());
        }
        self.start_again()?;
        page.write_all_at(&CLOCK_STEP_NS.to_le_bytes(), 0)?;
        std::thread::sleep(CLOCK_WRONG_FOR);
        page.write_all_at(&0_i64.to_le_bytes(), 0)?;
        self.start_again()
    }
}
