//! The administrator imports data for the hostile tenant, from a source or a store that this tenant controls.

use std::process::Command;
use std::sync::atomic::Ordering::SeqCst;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use proto::method;

use super::source::Source;
use super::{Flood, Forgery, Testbed, store};
use crate::cluster::Cluster;
use crate::server::wait_for;
use crate::shell::{self, TIMEOUT};
use crate::tools::quorate;

/// The number of the tenant's own watches that the nodes pass on to its source.
const WATCHES: usize = 6;

/// The number of keyspaces that follow a source which does not finish its responses.
const FOLLOWERS: usize = 120;
const COMMANDS_AT_ONCE: usize = 40;

impl Testbed {
    /// Runs a command of the administrator once.
    fn attempt(&self, line: &str) -> Result<String> {
        shell::run(&self.nodes.urls.join(","), &self.with_options(line, true))
    }

    pub(super) fn follow_hostile_source(&mut self, tenant: &str, flood: Flood) -> Result<()> {
        let name = format!("copy-{tenant}");
        let real = Cluster::start(&quorate()?, 1)?;
        shell::run(&real.endpoints(), "put key value")?;
        let (source, url, _task) =
            self.runtime.block_on(Source::start(&real.endpoints(), flood))?;
        let others =
            (1..if flood.is_unfinished() { FOLLOWERS } else { 1 }).map(|n| format!("{name}-{n}"));
        let names: Vec<_> = others.chain([name.clone()]).collect();
        for some in names.chunks(COMMANDS_AT_ONCE) {
            let lines = some
                .iter()
                .map(|name| format!("keyspace follow {name} --source={url} --anonymous"));
            self.administer_at_once(lines)?;
        }
        self.administer(&format!("endpoint status --keyspace={name}"), true)?;

        source.is_hostile.store(true, SeqCst);
        if flood == Flood::Events {
            for node in 0..WATCHES {
                let _may_fail = self.runtime.block_on(async {
                    let client = self.nodes.connect(node, &name)?;
                    let mut responses =
                        client.raw_server_stream(method::watch::WATCH, Bytes::new()).await?;
                    anyhow::Ok(tokio::time::timeout(TIMEOUT, responses.message()).await??)
                });
            }
        }
        let before = source.floods.load(SeqCst);
        wait_for("two further sessions of each job", TIMEOUT, || {
            let is_alive = self.cluster.check_alive();
            (is_alive.is_err() || source.floods.load(SeqCst) >= before + 2 * names.len())
                .then_some(is_alive)
        })??;
        ensure!(
            !source.knows_password.load(SeqCst),
            "the source has the password of the administrator"
        );
        let unfollow = |name| format!("keyspace unfollow --yes {name} --force");
        names
            .chunks(COMMANDS_AT_ONCE)
            .try_for_each(|some| self.administer_at_once(some.iter().map(unfollow)))
    }

    pub(super) fn restore_forgery(&self, tenant: &str, forgery: Forgery) -> Result<()> {
        let name = format!("saved-{tenant}");
        let [real, forged] =
            ["real", "forged"].map(|kind| self.cluster.file(&format!("{name}.{kind}")));
        std::fs::create_dir(&real)?;
        self.create(&name, "")?;
        self.administer(
            &format!("backup enable file://{} --keyspace={name}", real.display()),
            true,
        )?;
        // The nodes create and delete temporary files meanwhile.
        wait_for("a copy of the backup", TIMEOUT, || {
            shell::output(Command::new("cp").arg("-rT").args([&real, &forged])).ok()
        })?;
        let url = format!("file://{}", forged.display());
        store::forge(&url, forgery)?;
        let restore = format!("backup restore {name} --from={url} --as=forged --accept-privileges");
        let error = self.attempt(&restore).err().context("the forgery was restored")?;
        let reason = match forgery {
            Forgery::Rows => "its leases and users need more",
            Forgery::LargeObject => "too large for this node",
            Forgery::Description => "its lists need more",
            Forgery::Role => "bytes of roles and permissions",
        };
        shell::refused(Err(error), reason)?;
        self.administer(&format!("keyspace delete {name} --yes"), true)
    }
}
