//! Whole *lives* of a keyspace: one accident or action after the other, with real commands on up to three clusters and an etcd.
//!
//! Each primary has a writer during a step. After it, a watcher resumes, a client takes a guarded lock, and these rules must hold:
//!
//! 1. An acknowledged write is missing only if a command has announced such a loss.
//! 2. No revision or fencing token is given out twice, and no watch skips an event.
//! 3. Each site has the role that the steps have given it. A promoted keyspace reports a former source that takes writes.
//! 4. A backup or a standby that was called current has all earlier writes. The next step waits for that, and rule 1 then checks it.
//! 5. Only a step that goes back in time bumps the revision.

mod machines;
mod plan;
mod site;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use proto::etcdserverpb::WatchResponse;

pub use self::machines::{copy_directory, relocate, start_copies};
pub use self::plan::{ETCD, Form, LifeStep, SITES, draw};
use self::plan::{Model, Role};
use self::site::Site;
use crate::certificates::Files;
use crate::follow::{Connection, FROZEN, KEYSPACE, eventually, fails};

/// The pause between two writes during a step.
const WRITE_INTERVAL: Duration = Duration::from_millis(50);

/// Each bump is larger.
const WRITES_PER_STEP_MAX: i64 = 90_000;

/// Runs these steps. `is_secure` adds TLS and users.
///
/// # Errors
/// The first step that the generator could not draw, that fails, or that breaks a rule.
pub fn live(steps: &[LifeStep], is_secure: bool) -> Result<()> {
    let files = if is_secure { Some(Arc::new(Files::new()?)) } else { None };
    let mut life = Life { files, ..Life::default() };
    for &step in steps {
        life.number += 1;
        life.step(step).map_err(|error| {
            let reports = Vec::from_iter(life.sites.values().map(Site::report)).join("\n--\n");
            anyhow!("step {} of {steps:?}: {error:#}\n\n{reports}", life.number)
        })?;
    }
    Ok(())
}

#[derive(Default)]
struct Life {
    files: Option<Arc<Files>>,
    model: Model,
    sites: BTreeMap<usize, Site>,
    /// The number of the step, which makes its keys unique.
    number: usize,
    /// The key of each acknowledged revision.
    revisions: BTreeMap<i64, String>,
    /// The keys that each site must have, in its keyspace or else in its backup.
    owed: [BTreeSet<String>; SITES],
}

/// Writes until the step has ended, and returns what was acknowledged.
fn write_during(
    connection: &Connection,
    prefix: &str,
    has_ended: &AtomicBool,
) -> Vec<(i64, String)> {
    let mut acknowledged = Vec::new();
    for count in (0_u64..).take_while(|_| !has_ended.load(Ordering::Relaxed)) {
        let key = format!("{prefix}/{count}");
        if let Ok(revision) = connection.put(&key) {
            acknowledged.push((revision, key));
        }
        std::thread::sleep(WRITE_INTERVAL);
    }
    acknowledged
}

impl Life {
    fn with_role(&self, role: Role) -> Vec<usize> {
        (0..SITES).filter(|&at| self.model.sites[at].role() == Some(role)).collect()
    }

    fn step(&mut self, step: LifeStep) -> Result<()> {
        ensure!(self.model.permits(step), "the generator cannot draw this step");
        let at = step.site();
        if !self.sites.contains_key(&at) {
            let files = self.files.as_ref();
            self.sites
                .insert(at, if at == ETCD { Site::etcd(files)? } else { Site::start(files)? });
        }
        let printed = self.act_with_writers(step)?;
        println!("{step:?}: {printed}");
        let source = self.model.working_source(at);
        self.model.apply(step);
        match step {
            LifeStep::Create(_) => self.owed[at].clear(),
            LifeStep::Recover(_) if self.model.sites[at].keyspace.exists() => {
                ensure!(printed.contains("lost writes"), "rule 1: no loss was announced");
                self.owed[at].clear();
            }
            LifeStep::Promote(_) => self.owed[at] = self.owed[source.context("no source")?].clone(),
            _ => {}
        }
        self.check_roles()?;
        for primary in self.with_role(Role::Primary) {
            self.check_keys(primary)?;
            self.watch(primary, primary == at && step.goes_back())?;
            if primary != ETCD {
                self.lock(primary)?;
            }
        }
        self.wait_until_current()
    }

    fn act_with_writers(&mut self, step: LifeStep) -> Result<String> {
        let has_ended = Arc::new(AtomicBool::new(false));
        let mut writers = Vec::new();
        // Until a cluster has read its backup, it cannot know that its disks have gone back.
        for at in self
            .with_role(Role::Primary)
            .into_iter()
            .filter(|&at| step != LifeStep::RollBackAll(at))
        {
            let connection = eventually("a writer", || self.sites[&at].connect())?;
            let prefix = format!("{}/{at}", self.number);
            let has_ended = Arc::clone(&has_ended);
            writers.push((
                at,
                std::thread::spawn(move || write_during(&connection, &prefix, &has_ended)),
            ));
        }
        let printed = self.act(step);
        has_ended.store(true, Ordering::Relaxed);
        for (at, writer) in writers {
            // No backup was called current after these writes.
            let may_lose = step.site() == at
                && matches!(
                    step,
                    LifeStep::Delete(_)
                        | LifeStep::Lose(_)
                        | LifeStep::Recover(_)
                        | LifeStep::Rewind(..)
                );
            for (revision, key) in writer.join().map_err(|_| anyhow!("a writer has panicked"))? {
                self.acknowledge(revision, &key)?;
                if !may_lose {
                    self.owed[at].insert(key);
                }
            }
        }
        printed
    }

    /// Returns what the operator sees.
    fn act(&mut self, step: LifeStep) -> Result<String> {
        let number = self.number;
        let is_primary = self.model.sites[step.site()].role() == Some(Role::Primary);
        let exists = self.model.sites[step.site()].keyspace.exists();
        let site = self.sites.get_mut(&step.site()).context("the site has started")?;
        match step {
            LifeStep::Rewind(_, form) => site.rewind(form, number),
            LifeStep::Undelete(_) => site.undelete(),
            LifeStep::ChangeKey(_) => site.use_key(number),
            LifeStep::Return(_) => site.start_again(),
            LifeStep::Move(_) => site.move_nodes(),
            LifeStep::CopyDisks(_) => site.copy_disks(exists),
            LifeStep::RollBack(_) => site.roll_back(),
            LifeStep::StepClocks(_) => site.step_clocks(),
            LifeStep::Create(ETCD) => Ok(String::new()),
            LifeStep::Create(_) => site.create(KEYSPACE),
            LifeStep::CreateOther(_) if is_primary => {
                site.administer(&format!("keyspace copy {KEYSPACE} other{number}"))
            }
            LifeStep::CreateOther(_) => site.create(&format!("other{number}")),
            LifeStep::Delete(_) => site.administer(&format!("keyspace delete {KEYSPACE} --yes")),
            LifeStep::Split(_) => site.run(&format!("range split --yes {number}")),
            LifeStep::Lag(_) => site.lag(),
            LifeStep::Recover(_) => site.recover(),
            LifeStep::Restore(_) => {
                site.administer(&format!("backup restore {KEYSPACE} --reuse-name"))
            }
            LifeStep::Lose(_) => site.side.kill().map(|()| String::new()),
            LifeStep::EmptyObject(_) => site.empty_object(number),
            LifeStep::RefuseReads(_) => site.refuse_reads(number),
            LifeStep::RollBackAll(_) => {
                let (revision, printed) = site.roll_back_all()?;
                self.acknowledge(revision, "a write that the disks have lost").map(|()| printed)
            }
            LifeStep::Rebuild(at) | LifeStep::RebuildInPlace(at) => {
                let lost = self.sites.remove(&at).context("the site has started")?;
                let (site, printed) =
                    lost.rebuild(self.files.as_ref(), step == LifeStep::RebuildInPlace(at))?;
                self.sites.insert(at, site);
                Ok(printed)
            }
            LifeStep::Follow(at, source) => self.sites[&at].follow(&self.sites[&source]),
            LifeStep::Promote(_) => site.administer(&format!("keyspace promote {KEYSPACE}")),
            // The job must first notice what has become of its source.
            LifeStep::Force(_) => eventually("a forced promotion", || {
                site.administer(&format!("keyspace promote {KEYSPACE} --force --yes"))
            }),
        }
    }

    fn acknowledge(&mut self, revision: i64, key: &str) -> Result<()> {
        match self.revisions.insert(revision, key.to_owned()) {
            Some(other) => bail!("rule 2: {other} and {key} both have the revision {revision}"),
            None => Ok(()),
        }
    }

    fn check_roles(&self) -> Result<()> {
        for (&at, site) in &self.sites {
            let expected = &self.model.sites[at];
            match expected.role() {
                Some(Role::Frozen) => {
                    let refused =
                        eventually("a frozen keyspace", || match site.connect()?.put("frozen") {
                            Ok(_) => Ok(false),
                            outcome => fails(outcome, FROZEN).map(|()| true),
                        })?;
                    ensure!(refused, "rule 3: the frozen site {at} takes writes");
                }
                Some(Role::Following(source)) => {
                    let shown = site.administer(&format!("keyspace show {KEYSPACE}"))?;
                    ensure!(shown.contains("\nfollows"), "rule 3: the standby {at} takes writes");
                    if self.model.sites[source].role() == Some(Role::Frozen) {
                        eventually("rule 3: no reads from a superseded source", || {
                            fails(
                                site.connect().and_then(|client| client.read_all(0)).map(drop),
                                "source",
                            )
                        })?;
                    }
                }
                Some(Role::Primary) => {
                    let former = expected.keyspace.source;
                    if former.is_some_and(|source| self.with_role(Role::Primary).contains(&source))
                    {
                        eventually("rule 3: a problem for two primaries", || {
                            let status = site.status();
                            let texts = ["is not frozen", "another cluster answers"];
                            ensure!(texts.iter().any(|text| status.contains(text)), "{status}");
                            Ok(())
                        })?;
                    }
                }
                Some(Role::Absent | Role::Deleted) => fails(site.show(), "")?,
                None => {}
            }
        }
        Ok(())
    }

    fn check_keys(&self, at: usize) -> Result<()> {
        let found = eventually("the keys", || self.sites[&at].connect()?.read_all(0))?.kvs;
        let found: BTreeSet<_> =
            found.iter().map(|kv| String::from_utf8_lossy(&kv.key).into_owned()).collect();
        let missing = Vec::from_iter(self.owed[at].difference(&found));
        ensure!(missing.is_empty(), "rule 1: site {at} lacks {missing:?}");
        Ok(())
    }

    /// A watcher resumes, and must get the next write or an error. After a fork, it comes from the site with the highest revision.
    fn watch(&mut self, at: usize, has_forked: bool) -> Result<()> {
        let key = format!("watched/{}/{at}", self.number);
        let client = eventually("a watcher", || self.sites[&at].connect())?;
        let revision = eventually("a write", || client.put(&key))?;
        // The writer of this step may have reached the new timeline. The watcher must come from the old one.
        let writer = format!("{}/{at}/", self.number);
        let is_seen = |&(seen, key): &(&i64, &String)| match has_forked {
            true => {
                !(key.starts_with(&writer)
                    && (revision - WRITES_PER_STEP_MAX..revision).contains(seen))
            }
            false => self.owed[at].contains(key),
        };
        let seen = self.revisions.iter().rfind(is_seen).map_or(1, |(&seen, _)| seen);
        self.acknowledge(revision, &key)?;
        ensure!(
            revision > seen,
            "rule 2: a watch that resumes after {seen} skips revision {revision}"
        );
        let response: WatchResponse = client.watch("watched/", "watched0", seen + 1)?.receive()?;
        let has_event = response.events.iter().flat_map(|event| &event.kv).any(|kv| kv.key == key);
        let must_end = has_forked && seen > 1;
        ensure!(response.compact_revision > 0 || (has_event && !must_end), "rule 2: {response:?}");
        let has_bumped = seen > 1 && revision - seen > WRITES_PER_STEP_MAX;
        ensure!(
            has_forked || !has_bumped,
            "rule 5: the revision has risen from {seen} to {revision}"
        );
        self.owed[at].insert(key);
        Ok(())
    }

    /// A new client takes the lock, writes with its token, and holds it during the next step.
    fn lock(&mut self, at: usize) -> Result<()> {
        let site = &self.sites[&at];
        let key = format!("guarded/{}/{at}", self.number);
        let (token, revision) = eventually("a guarded write", || {
            if !site.run("guard list")?.contains("guarded/") {
                site.run("guard add guarded/ --lock=lock")?;
            }
            let client = site.connect()?;
            client.delete("lock/", "lock0")?;
            let token = client.put("lock/1")?;
            let holder =
                Connection { client: client.client.with_fencing_tokens(&token.to_string()) };
            Ok((token, holder.put(&key)?))
        })?;
        self.acknowledge(token, "a fencing token")?;
        self.acknowledge(revision, &key)?;
        self.owed[at].insert(key);
        Ok(())
    }

    fn wait_until_current(&mut self) -> Result<()> {
        for (&at, site) in &self.sites {
            if let Some(source) = self.model.working_source(at) {
                site.wait_for_copy(self.sites[&source].connect()?.revision()?)?;
                self.owed[at] = self.owed[source].clone();
            }
            if self.model.sites[at].role().is_some() && at != ETCD {
                site.wait_for_backup()?;
            }
        }
        self.sites.values_mut().try_for_each(|site| site.side.cluster.check_alive())
    }
}
