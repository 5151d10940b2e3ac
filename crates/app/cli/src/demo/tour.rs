//! The tour, which runs without a key: it creates many keyspaces, kills a leader, and undoes a deletion.
//!
//! The tour is an ordinary client of the cluster. Each figure that it reports comes from a response. It retries each call until that
//! succeeds, because the machine may be slow, and the user may stop members meanwhile.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use client::{Client, Config, Delete, Get, Put};
use proto::quorate::v1::{self as pb, backup_event::Kind, backup_selection::Moment};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep};

use super::growth::create_keyspace;
use super::members::Process;
use super::progress::{Obstacle, Progress};

/// The number of keyspaces that the tour creates, including [`SHOP`].
const KEYSPACES: usize = 100;
/// The key that has another value in each keyspace.
const OWNER: &str = "owner";
/// The keyspace that loses its leader, and then its orders.
const SHOP: &str = "shop";
const ORDERS: &str = "/orders/";
/// The number of orders before the failure, and also during it.
const ORDERS_PER_PHASE: usize = 50;
/// The pause between two orders during the failure, so that a viewer can see it.
const ORDER_PAUSE: Duration = Duration::from_millis(100);
/// The time in which a viewer reads one line.
const READING_TIME: Duration = Duration::from_secs(2);
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// The fewest replicas that survive a failure.
const REPLICAS_MIN: usize = 3;

/// What the tour asks the demo to do with the member that has this index.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Fault {
    Kill(usize),
    Restart(usize),
}

/// The demo's ends of the channels to the tour.
pub(crate) struct Tour {
    pub(crate) progress: watch::Receiver<Progress>,
    pub(crate) faults: mpsc::Receiver<Fault>,
    /// The names and states of the members, in order.
    pub(crate) processes: watch::Sender<Vec<(String, Process)>>,
}

impl Tour {
    /// Starts the tour, which ends with the runtime. `backups` is an empty directory.
    pub(crate) fn start(config: Config, backups: &Path) -> Self {
        let (progress_sender, progress) = watch::channel(Progress::default());
        let (fault_sender, faults) = mpsc::channel(1);
        let processes = watch::Sender::default();
        let script = Script {
            admin: Client::new(config.clone()),
            shop: client_of(&config, SHOP),
            config,
            backup_url: url::Url::from_file_path(backups).map(String::from).unwrap_or_default(),
            progress: progress_sender,
            faults: fault_sender,
            processes: processes.subscribe(),
        };
        tokio::task::spawn_local(script.run());
        Self { progress, faults, processes }
    }
}

type Orders = BTreeMap<Bytes, Bytes>;

struct Script {
    config: Config,
    admin: Client,
    shop: Client,
    backup_url: String,
    progress: watch::Sender<Progress>,
    faults: mpsc::Sender<Fault>,
    processes: watch::Receiver<Vec<(String, Process)>>,
}

impl Script {
    async fn run(self) {
        let holds = self.many_keyspaces().await;
        self.progress.send_modify(|progress| progress.end_chapter(holds));

        // The backup begins before the first order. So the restore needs its changes, and those of two leaders.
        self.begin("Starting a continuous backup of the keyspace shop");
        self.enable_backup().await;
        let holds = self.failure().await;
        self.progress.send_modify(|progress| progress.end_chapter(holds));

        let holds = self.undone_deletion().await;
        self.progress.send_modify(|progress| progress.end_chapter(holds));
    }

    /// Returns whether each keyspace has kept its own value.
    async fn many_keyspaces(&self) -> bool {
        for (count, name) in keyspace_names().enumerate() {
            self.begin(format!("Creating keyspaces: {count} of {KEYSPACES}"));
            let request = pb::KeyspaceCreateRequest { name: name.clone(), ..Default::default() };
            self.retry(async || create_keyspace(&self.admin, &request).await).await;
            let client = client_of(&self.config, &name);
            self.retry(async || client.put(Put::new(OWNER, name.clone())).await).await;
        }
        let listed = self.retry(async || self.admin.keyspaces().await).await;
        let listed: BTreeSet<_> = listed.into_iter().map(|keyspace| keyspace.name).collect();
        let created = keyspace_names().filter(|name| listed.contains(name)).count();
        self.report(format!(
            "Created {created} keyspaces. Each is a separate etcd, with its own leader."
        ));
        let separate = self.count_separate_keyspaces().await;
        self.report(format!(
            "Wrote the same key to all of them: {separate} returned their own value."
        ));
        sleep(READING_TIME).await;
        separate == KEYSPACES
    }

    async fn count_separate_keyspaces(&self) -> usize {
        let mut separate = 0;
        for (count, name) in keyspace_names().enumerate() {
            self.begin(format!("Reading from each keyspace: {count} of {KEYSPACES}"));
            let client = client_of(&self.config, &name);
            let found = self.retry(async || client.get(Get::key(OWNER)).await).await;
            separate += usize::from(found.kvs.first().is_some_and(|pair| pair.value == name));
        }
        self.progress.send_modify(|progress| progress.activity.clear());
        separate
    }

    /// Returns whether all acknowledged orders have survived.
    async fn failure(&self) -> bool {
        // 1. Some orders exist before the failure, so that it could lose them.
        let mut acknowledged = Orders::new();
        while acknowledged.len() < ORDERS_PER_PHASE {
            self.begin(format!("Writing orders to the keyspace shop: {}", acknowledged.len()));
            self.write_order(&mut acknowledged).await;
        }
        if self.processes.borrow().len() < REPLICAS_MIN {
            self.report("Left out: only a cluster of three or more members survives a failure.");
            return true;
        }

        // 2. The demo kills the leader. The next order begins only when its process has ended.
        self.begin("Looking for the leader of shop");
        let (index, name) = self.retry(async || self.leader_to_kill().await).await;
        let is_down = || self.processes.borrow()[index].1 != Process::Running;
        self.inject(Fault::Kill(index)).await;
        self.report(format!("Killed {name}, the leader of the keyspace shop, with SIGKILL."));

        // 3. An order counts only if the member is still down afterwards, because the user may restart it.
        let mut written = 0;
        let mut slowest = Duration::ZERO;
        while written < ORDERS_PER_PHASE {
            self.begin(format!("Writing orders without {name}: {written}"));
            let began = Instant::now();
            self.write_order(&mut acknowledged).await;
            if !is_down() {
                break;
            }
            written += 1;
            slowest = slowest.max(began.elapsed());
            sleep(ORDER_PAUSE).await;
        }
        let seconds = slowest.as_secs_f64();
        self.report(format!(
            "Without {name}, shop acknowledged {written} orders. The slowest took {seconds:.1} s."
        ));

        // 4. The remaining members must have all orders, so the member returns only after this read.
        self.begin("Reading all orders");
        let lost = count_missing(&acknowledged, &self.read_orders().await);
        sleep(READING_TIME).await;
        if is_down() {
            self.inject(Fault::Restart(index)).await;
        }
        let count = acknowledged.len();
        self.report(format!(
            "Of all {count} acknowledged orders, {lost} are lost. Restarted {name}."
        ));
        sleep(READING_TIME).await;
        lost == 0
    }

    /// Returns when the demo has killed or restarted the member.
    async fn inject(&self, fault: Fault) {
        let _demo_may_have_ended = self.faults.send(fault).await;
        let is_done = |all: &Vec<(String, Process)>| match fault {
            Fault::Kill(index) => all[index].1 != Process::Running,
            Fault::Restart(index) => all[index].1 != Process::Killed,
        };
        let _demo_may_have_ended = self.processes.clone().wait_for(is_done).await.is_err();
    }

    /// Returns the index and the name of the leader of [`SHOP`], if the cluster can do without it.
    async fn leader_to_kill(&self) -> Result<(usize, String), String> {
        let nodes = self.admin.nodes(pb::NodeListRequest::default()).await;
        let nodes = nodes.map_err(|error| error.to_string())?.nodes;
        let shop = self.admin.keyspace(SHOP).await.map_err(|error| error.to_string())?;
        if shop.voters.len() < REPLICAS_MIN {
            return Err("shop has too few replicas".into());
        }
        let processes = self.processes.borrow();
        if let Some((name, _)) = processes.iter().find(|(_, process)| *process != Process::Running)
        {
            return Err(format!("{name} does not run: select it, and press r"));
        }
        let leader = nodes.into_iter().find(|node| node.id == shop.leader);
        let leader = leader.ok_or("shop has no leader")?.name;
        let index = processes.iter().position(|(name, _)| *name == leader);
        Ok((index.ok_or("the leader of shop is no member of the demo")?, leader))
    }

    /// Returns whether the restore has brought back all orders.
    async fn undone_deletion(&self) -> bool {
        // 1. The moment is a whole second. The pause puts it after the last order, and before the deletion.
        self.begin("Reading all orders");
        let before = self.read_orders().await;
        sleep(READING_TIME).await;
        let moment = chrono::Local::now() - READING_TIME / 2;
        let time_ms = moment.timestamp().unsigned_abs() * 1000;
        let clock = moment.format("%H:%M:%S");
        self.report(format!(
            "At {clock}, shop has {} orders, and a continuous backup.",
            before.len()
        ));
        sleep(READING_TIME).await;

        // 2. The mistake.
        let deletion = self.retry(async || self.shop.delete(Delete::prefix(ORDERS)).await).await;
        let left = self.read_orders().await.len();
        self.report(format!(
            "Deleted the prefix {ORDERS}, as if by mistake: {left} orders are left."
        ));

        // 3. The backup receives the deletion, too. So its newest state would not help.
        self.begin(format!("Restoring {ORDERS} as it was at {clock}"));
        self.wait_for_backup(deletion.header.map_or(0, |header| header.revision)).await;
        sleep(READING_TIME).await;
        self.retry(async || self.write_back(time_ms).await).await;
        let after = self.read_orders().await;
        let missing = count_missing(&before, &after);
        self.report(format!(
            "Restored {clock} from the backup: {} orders are back, {missing} are lost.",
            before.len() - missing
        ));
        left == 0 && missing == 0
    }

    /// Writes the next order. A retry writes the same value, so an unknown outcome does no harm.
    async fn write_order(&self, acknowledged: &mut Orders) {
        let number = acknowledged.len() + 1;
        let key = Bytes::from(format!("{ORDERS}{number:03}"));
        let value = Bytes::from(format!(r#"{{"order":{number}}}"#));
        self.retry(async || self.shop.put(Put::new(key.clone(), value.clone())).await).await;
        acknowledged.insert(key, value);
    }

    async fn read_orders(&self) -> Orders {
        let found = self.retry(async || self.shop.get(Get::prefix(ORDERS)).await).await;
        found.kvs.into_iter().map(|pair| (pair.key, pair.value)).collect()
    }

    /// Does what `quorate backup enable URL --keyspace shop` does.
    async fn enable_backup(&self) {
        let request = pb::BackupConfigureRequest {
            action: pb::backup_configure_request::Action::Enable.into(),
            keyspace: Some(SHOP.into()),
            location: Some(pb::BackupLocation {
                url: self.backup_url.clone(),
                ..Default::default()
            }),
            policy: Some(pb::BackupPolicy::default()),
        };
        self.retry(async || self.admin.backup_configure(&request).await).await;
        self.wait_for_backup(1).await;
    }

    async fn wait_for_backup(&self, revision: i64) {
        self.retry(async || {
            let shop = self.admin.keyspace(SHOP).await.map_err(|error| error.to_string())?;
            let backup = shop.backup.unwrap_or_default();
            if backup.revision >= revision {
                return Ok(());
            }
            Err(format!("the backup lacks revision {revision}. {}", backup.error))
        })
        .await;
    }

    /// Does what `quorate backup restore shop --at TIME --prefix /orders/` does.
    async fn write_back(&self, time_ms: u64) -> Result<(), String> {
        let request = pb::BackupWriteBackRequest {
            selection: Some(pb::BackupSelection {
                keyspace: Some(SHOP.into()),
                moment: Some(Moment::TimeMs(time_ms)),
                ..Default::default()
            }),
            prefix: ORDERS.into(),
            delete_newer: false,
        };
        let events = self.admin.backup_write_back(&request).await;
        let mut events = events.map_err(|error| error.to_string())?;
        while let Some(event) = events.next().await.map_err(|error| error.to_string())? {
            if let Kind::Failure(failure) = event {
                return Err(failure.error);
            }
        }
        Ok(())
    }

    /// Repeats an attempt until it succeeds, and shows its last error meanwhile.
    async fn retry<T, E: Display>(&self, attempt: impl AsyncFn() -> Result<T, E>) -> T {
        let since = Instant::now();
        loop {
            match attempt().await {
                Ok(result) => {
                    self.progress.send_modify(|progress| progress.obstacle = None);
                    return result;
                }
                Err(error) => {
                    let obstacle = Obstacle { since, error: error.to_string() };
                    self.progress.send_modify(|progress| progress.obstacle = Some(obstacle));
                }
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    fn begin(&self, activity: impl Into<String>) {
        self.progress.send_modify(|progress| progress.activity = activity.into());
    }

    fn report(&self, fact: impl Into<String>) {
        self.progress.send_modify(|progress| progress.add_fact(fact.into()));
    }
}

fn keyspace_names() -> impl Iterator<Item = String> {
    let teams = (1..KEYSPACES).map(|number| format!("team-{number:02}"));
    std::iter::once(SHOP.to_owned()).chain(teams)
}

fn client_of(config: &Config, keyspace: &str) -> Client {
    Client::new(Config { keyspace: Some(keyspace.into()), ..config.clone() })
}

/// The number of expected orders that are absent, or have another value.
fn count_missing(expected: &Orders, found: &Orders) -> usize {
    expected.iter().filter(|&(key, value)| found.get(key) != Some(value)).count()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_order_with_another_value_is_missing_and_a_further_one_does_not_replace_it() {
        let orders = |pairs: [(&'static str, &'static str); 3]| {
            Orders::from(pairs.map(|(key, value)| (key.into(), value.into())))
        };
        let expected = orders([("a", "1"), ("b", "2"), ("c", "3")]);
        assert_eq!(count_missing(&expected, &expected), 0);
        assert_eq!(count_missing(&expected, &orders([("a", "1"), ("b", "9"), ("d", "3")])), 2);
    }
}
