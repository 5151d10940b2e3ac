//! A run of hours, in which all features are in use while faults are injected. It looks for mistakes between features, and for leaks.
//!
//! The members have TLS for clients and peers, users, and several core threads. A further node is the standby cluster. Each *activity* has a
//! thread, and repeats a round that ends with a check. So the memory of the run is bounded, and a healthy cluster has a steady state.
//!
//! | activity | keyspace | a round |
//! |---|---|---|
//! | [`tenants`] | a new one for each round | creates it, checks the history of its clients, restores it, promotes its standby, deletes it |
//! | [`kubernetes`] | `default` | changes, lists and watches pods through two API servers |
//! | [`ranges`] | `default` | splits or merges a range, and counts all changes of the boundaries |
//! | [`copies`] | `default`, `apps` | restores a moment, and begins a new chain. A standby follows `default` for the whole run |
//! | [`guards`] | `apps` | increments a counter under a guard, with a worker that pauses |
//! | [`services`] | `apps` | registers and deregisters an instance, and looks up the service with HTTP and DNS |
//!
//! [`site`] sets all this up, [`progress`] fails a run in which an activity does too little, and [`resources`] one that leaks.
//!
//! # Caveats
//!
//! - No fault ends the process of the first member, because a restart hides leaks. So the members never all lose power at once.
//! - Clocks jump by at most a minute, because certificates and the retention of backups depend on them.
//! - The standby, the API servers and the directory with the backups have no faults of their own.

pub mod copies;
pub mod guards;
pub mod kubernetes;
pub mod progress;
pub mod ranges;
pub mod resources;
pub mod services;
pub mod site;
pub mod tenants;

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use tokio::time::{Instant, sleep};

use self::progress::STALL_MAX;
use self::resources::Resources;
use self::site::Site;
use super::host::call;
use super::member::SyncMode;
use super::net::Slot;
use super::record::Record;
use super::run::{Options, interrupted, print_steps};
use super::schedule::{self, Kind};
use super::testbed::Testbed;
use super::volume::Volume;
use crate::kubernetes::ApiServer;
use crate::server::Server;
use crate::shell::json;
use crate::tools::Program;

/// The member whose process runs from the beginning to the end.
const SPARED: Slot = 1;
/// While one tenant is restored and promoted, the clients of the other work.
const TENANTS_AT_ONCE: u16 = 2;
const CLOCK_JUMP_S_MAX: u64 = 60;
/// The longest time without faults after a step. Splits and moves wait while a node is down.
const CALM_MS_MAX: u64 = 8_000;
/// A member compares the ranges of `default` one by one before it serves. On a busy machine, that alone has taken 40 seconds.
const RECOVERY: Duration = Duration::from_secs(3 * 60);
/// A step that takes longer hangs.
const STEP_MAX: Duration = Duration::from_secs(15 * 60);
/// The interval between two lines about the progress.
const REPORT: Duration = Duration::from_secs(60);
/// From this size on, a log replaces its older part.
const LOG_BYTES_MAX: u64 = 32 << 20;
/// The interval between the writes that show whether the cluster has recovered.
const PULSE: Duration = Duration::from_millis(100);
/// With values of this size, the log of each node fills and reuses a segment every few minutes.
const PULSE_BYTES: usize = 16 << 10;

/// The processes and threads of a run.
struct Run {
    options: Options,
    testbed: Testbed,
    site: Arc<Site>,
    standby: Server,
    standby_volume: Volume,
    /// The logs of the API servers, whose processes belong to their activity.
    api_logs: Vec<PathBuf>,
    activities: Vec<(&'static str, JoinHandle<()>)>,
    resources: Resources,
}

/// Executes a run with its files in `directory`. Returns everything that failed as one error.
pub async fn run(program: &Program, options: &Options, directory: &Path) -> Result<()> {
    let mut options = options.clone();
    // The API servers compact `default`, and the clients of each tenant their keyspace.
    options.kinds.retain(|kind| *kind != Kind::Compact);
    ensure!(!options.kinds.is_empty(), "--everything has no step that compacts");
    let name = format!("blackbox-{}-{}", options.seed, std::time::UNIX_EPOCH.elapsed()?.as_secs());
    let out = options.out.join(name);
    let site = Arc::new(Site::new(directory, out, options.members, options.seed)?);
    println!("blackbox: everything at once; the results are in {}", site.out.display());

    let programs = site.member_programs(program)?;
    let tls = Some(site.connector("root")?);
    let mut testbed = Testbed::build(&programs, directory, 0, options.seed, tls).await?;
    testbed.joins_with_token = true;
    testbed.recovery = RECOVERY;
    testbed.clock_jump_s_max = CLOCK_JUMP_S_MAX;
    // Only a power failure of all members reveals a disk that skips syncs.
    testbed.spared = (!options.lie).then_some(SPARED);
    // On a large disk, the log would take hours to reach its full size.
    let standby_volume = Volume::make(directory, "standby", &testbed.helpers)?;
    let mut run = Run {
        standby: site.start_standby(program, &standby_volume)?,
        standby_volume,
        resources: Resources::create(&site.out.join("resources.tsv"))?,
        api_logs: Vec::new(),
        activities: Vec::new(),
        options,
        testbed,
        site,
    };
    let outcome = tokio::select! {
        outcome = run.execute() => outcome,
        () = interrupted() => Err(anyhow!("interrupted")),
    };
    run.conclude(outcome, directory).await
}

/// Runs blocking work on another thread.
async fn aside<T: Send + 'static>(
    site: &Arc<Site>,
    work: impl FnOnce(&Site) -> Result<T> + Send + 'static,
) -> Result<T> {
    let site = Arc::clone(site);
    let (sender, receiver) = tokio::sync::oneshot::channel();
    // The runtime would wait for one of its own threads when the run is interrupted.
    std::thread::spawn(move || sender.send(work(&site)).is_ok());
    receiver.await.context("a thread has panicked")?
}

impl Run {
    async fn execute(&mut self) -> Result<()> {
        self.start_activities().await.context("before any fault")?;
        if self.options.lie {
            self.testbed.sync_mode = SyncMode::Skip;
            for member in &self.testbed.members {
                member.set_sync_mode(SyncMode::Skip)?;
            }
        }
        let site = Arc::clone(&self.site);
        site.progress.begin();
        let report = async {
            loop {
                sleep(REPORT).await;
                println!("blackbox: {}", site.progress.line());
            }
        };
        tokio::select! {
            outcome = self.execute_steps() => outcome?,
            () = report => {}
        }
        self.finish().await
    }

    async fn start_activities(&mut self) -> Result<()> {
        let servers: Arc<[ApiServer; 2]> = aside(&self.site, |site| {
            site.set_up()?;
            copies::follow(site, "default", copies::MIRROR)?;
            Ok(Arc::new(kubernetes::start_servers(site)?))
        })
        .await?;
        self.api_logs = servers.iter().map(|server| server.log.clone()).collect();
        let record = Arc::clone(&self.testbed.shared.record);
        self.spawn("pulse", move |site| pulse(site, &record));
        self.spawn("kubernetes", move |site| kubernetes::work(site, &servers));
        for lane in 0..TENANTS_AT_ONCE {
            let incarnations = self.testbed.shared.incarnations.clone();
            self.spawn("tenants", move |site| tenants::work(site, &incarnations, lane));
        }
        self.spawn("ranges", ranges::work);
        self.spawn("backups", copies::work);
        self.spawn("guards", guards::work);
        self.spawn("services", services::work);
        self.testbed.recover().await
    }

    fn spawn(
        &mut self,
        name: &'static str,
        work: impl FnOnce(&Site) -> Result<()> + Send + 'static,
    ) {
        let site = Arc::clone(&self.site);
        let thread = std::thread::spawn(move || {
            let work = std::panic::AssertUnwindSafe(|| work(&site));
            let outcome = std::panic::catch_unwind(work).unwrap_or_else(|_| Err(anyhow!("panic")));
            if let Err(error) = outcome {
                site.fail(&error.context(name));
            }
        });
        self.activities.push((name, thread));
    }

    /// Executes steps until the time is over and each kind has occurred, or an activity has failed.
    async fn execute_steps(&mut self) -> Result<()> {
        let Options { seed, minutes, kinds, .. } = self.options.clone();
        let end = Instant::now() + Duration::from_secs_f64(minutes * 60.0);
        let steps = schedule::required_steps(seed, minutes * 3.0 + 10.0, &kinds);
        for (number, kind) in steps.into_iter().enumerate() {
            if self.site.has_failed() || (number >= kinds.len() && Instant::now() >= end) {
                break;
            }
            let step = tokio::time::timeout(STEP_MAX, self.step(kind)).await;
            let step = step.unwrap_or_else(|_| Err(anyhow!("not within {STEP_MAX:?}")));
            step.with_context(|| format!("step {}: {kind}", number + 1))?;
            self.site.progress.add(progress::STEPS, 1);
            self.inspect()?;
        }
        Ok(())
    }

    async fn step(&mut self, kind: Kind) -> Result<()> {
        let faults = self.site.calm.write().await;
        let loses_disk = matches!(kind, Kind::Replace | Kind::BitRot);
        if loses_disk {
            // A keyspace that was created while a node was down or full has only two replicas at first. Its quorum needs both.
            self.wait_for_replicas().await?;
        }
        self.site.note(&format!("step begins: {kind}"));
        if kind == Kind::FullDisk {
            self.site.note_full_disk();
        }
        self.testbed.step(kind).await?;
        if kind == Kind::FullDisk {
            self.site.note_full_disk();
        }
        self.site.note(&format!("step has ended: {kind}"));
        drop(faults);
        if loses_disk {
            self.wait_for_replicas().await?;
        }
        sleep(Duration::from_millis(self.testbed.rng.below(CALM_MS_MAX))).await;
        Ok(())
    }

    /// Like an operator, the run gives up a disk only while all ranges have their replicas, and then waits until they have them again.
    async fn wait_for_replicas(&self) -> Result<()> {
        aside(&self.site, |site| {
            site.persist("the missing replicas", || {
                let top = json(site.run("top --once -w json"))?;
                ensure!(
                    top["under_replicated"] == 0,
                    "{} ranges lack one",
                    top["under_replicated"]
                );
                Ok(())
            })
        })
        .await
    }

    /// Checks the processes and the progress between two steps, and takes a sample of the resources.
    fn inspect(&mut self) -> Result<()> {
        self.testbed.check_alive()?;
        self.standby.check_alive()?;
        copies::check_log(&self.standby)?;
        self.site.progress.check_stalls()?;
        let time = self.site.progress.elapsed();
        for member in &self.testbed.members {
            self.resources.sample_node(
                time,
                &member.server,
                Some(member.slot) != self.testbed.spared,
            )?;
        }
        self.resources.sample_node(time, &self.standby, false)?;
        self.resources.sample_rest(time, &self.site)?;
        self.logs().iter().chain([&self.site.journal()]).try_for_each(|log| rotate(log))
    }

    fn logs(&self) -> Vec<PathBuf> {
        let members = self.testbed.members.iter().map(|member| member.server.log.clone());
        members.chain([self.standby.log.clone()]).chain(self.api_logs.clone()).collect()
    }

    /// Lets each activity end its round, and compares the members and the standby of `default`.
    async fn finish(&mut self) -> Result<()> {
        for member in &self.testbed.members {
            member.move_clock(0)?;
        }
        self.site.end();
        let end = Instant::now() + STALL_MAX;
        for (name, thread) in &self.activities {
            while !thread.is_finished() && !self.site.has_failed() {
                ensure!(Instant::now() < end, "{name} has not ended its last round");
                sleep(PULSE).await;
            }
        }
        if self.site.has_failed() {
            return Ok(());
        }
        let (revision, hash) = self.testbed.converge().await?;
        println!("blackbox: all members have revision {revision} of default, with hash {hash:08x}");
        aside(&self.site, copies::finish).await?;
        copies::check_log(&self.standby)?;
        self.testbed.check_alive()?;
        self.site.progress.check_totals()
    }

    /// Prints the tables, stops the processes, and stores the evidence of a failure.
    async fn conclude(mut self, outcome: Result<()>, directory: &Path) -> Result<()> {
        if let Err(error) = outcome {
            self.site.fail(&error);
        }
        print_steps(&self.testbed);
        println!("\n{}", self.site.progress.table());
        let (table, leaks) = self.resources.judge();
        println!("{table}");
        let mut failures = self.site.failures();
        failures.extend(leaks);
        if !failures.is_empty() {
            let _best_effort = aside(&self.site, Site::describe).await;
        }
        self.standby.kill()?;
        for member in &mut self.testbed.members {
            member.kill()?;
        }
        if failures.is_empty() {
            println!("blackbox: seed {}: no violation", self.options.seed);
        } else {
            self.store_evidence(directory);
        }
        let volumes = self.testbed.members.iter().map(|member| &member.volume);
        for volume in volumes.chain([&self.standby_volume]) {
            if let Err(error) = volume.remove() {
                failures.push(format!("{error:#}"));
            }
        }
        if !failures.is_empty() {
            let evidence = self.site.out.display();
            bail!(
                "seed {}: {}\nthe evidence is in {evidence}",
                self.options.seed,
                failures.join("\n")
            );
        }
        Ok(())
    }

    /// Copies the logs, the data directories and the backups. A fault may have left a disk unreadable, so errors are only printed.
    fn store_evidence(&self, directory: &Path) {
        let out = &self.site.out;
        let mut copies = Vec::new();
        for log in self.logs() {
            for file in [log.with_extension("old"), log.with_extension("events"), log] {
                copies.push((file, out.clone()));
            }
        }
        let members = self.testbed.members.iter().map(|member| &member.server);
        for Server { settings, .. } in members.chain([&self.standby]) {
            copies.push((settings.data_dir.clone(), out.join(format!("{}.data", settings.name))));
        }
        copies.push((directory.join(site::BACKUPS), out.clone()));
        copies.push((self.site.files.path(site::BACKUP_KEY), out.clone()));
        for (from, to) in copies.iter().filter(|(from, _)| from.exists()) {
            let arguments =
                ["-r".as_ref(), "--sparse=always".as_ref(), from.as_path(), to.as_path()];
            if let Err(error) = call("cp", arguments) {
                println!("blackbox: {error:#}");
            }
        }
    }
}

/// Writes to `default` through each member in turn. [`Testbed::recover`] waits for these writes.
fn pulse(site: &Site, record: &Record) -> Result<()> {
    let members =
        site.slots().map(|slot| site.connect(slot, "default")).collect::<Result<Vec<_>>>()?;
    let value = "p".repeat(PULSE_BYTES);
    // After the failure of an activity, the current step must still be able to end.
    for member in members.iter().cycle().take_while(|_| !site.is_over() || site.has_failed()) {
        if member.put_all(["/pulse".to_owned()], &value, None).is_ok() {
            record.acknowledged.fetch_add(1, Ordering::SeqCst);
        }
        std::thread::sleep(PULSE);
    }
    Ok(())
}

/// Moves the lines of a long log to a file with the extension `old`. Its writer appends, so it continues at the beginning.
fn rotate(log: &Path) -> Result<()> {
    if log.metadata()?.len() > LOG_BYTES_MAX {
        fs::copy(log, log.with_extension("old"))?;
        fs::File::options().write(true).open(log)?.set_len(0)?;
    }
    Ok(())
}
