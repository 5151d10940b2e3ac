//! The steps that inject a fault: how each fault is caused, what proves that it has occurred, and how it ends.

use std::os::unix::process::ExitStatusExt;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use tokio::time::{Instant, sleep};

use super::member::SyncMode;
use super::net::{self, Slot};
use super::schedule::Kind;
use super::testbed::Testbed;

/// The error of a member that has detected corruption in its state.
const CORRUPTED: &str = "state engine corrupted";
const SECOND_NS: i64 = 1_000_000_000;
/// The time within which a member must end after a sync of its log has failed.
const EXIT_AFTER_SYNC_ERROR: Duration = Duration::from_secs(20);
/// How often the data of a corrupt member and of another one are compared before a difference counts.
const COMPARISONS: u32 = 40;
/// The time that a corrupt member has to detect the corruption itself.
const DETECTION_SECONDS: u64 = 6;

impl Testbed {
    /// Executes one step. Returns after the cluster has recovered. Fails if the fault did not occur as planned, or if
    /// the cluster does not recover.
    pub async fn step(&mut self, kind: Kind) -> Result<()> {
        // Some faults occur while the network between the members is slow.
        let slow = kind != Kind::Delay && self.rng.one_in(4);
        if slow {
            self.delay_all(120);
        }
        match kind {
            Kind::Partition => self.partition().await?,
            Kind::OneWay => self.one_way().await?,
            Kind::Swallow => self.swallow().await?,
            Kind::Delay => self.delay().await?,
            Kind::Cut => self.cut().await?,
            Kind::Kill => self.kill().await?,
            Kind::Pause => self.pause().await?,
            Kind::PowerLoss => self.power_loss().await?,
            Kind::FullDisk => self.full_disk().await?,
            Kind::HungDisk => self.hung_disk().await?,
            Kind::SyncError => self.sync_error().await?,
            Kind::BitRot => self.bit_rot().await?,
            Kind::ClockJump => self.clock_jump().await?,
            Kind::MoveLeader => self.move_leader().await?,
            Kind::Replace => {
                let slots = self.slots();
                let victim = self.rng.choose(&slots);
                self.replace(self.without_spared(vec![victim])[0]).await?;
            }
            Kind::Snapshot => self.snapshot().await?,
            Kind::Compact => self.compact().await?,
        }
        if slow {
            self.proxies.heal();
        }
        self.recover().await.with_context(|| format!("after {kind}"))
    }

    /// Returns a random time between `low` and `high` seconds.
    fn span(&mut self, low: u64, high: u64) -> Duration {
        Duration::from_millis(low * 1_000 + self.rng.below((high - low) * 1_000 + 1))
    }

    /// Waits while a fault lasts. In half of the cases, moves the leader or requests a snapshot in the meantime.
    async fn hold(&mut self, low: u64, high: u64) -> Result<()> {
        let span = self.span(low, high);
        let until = Instant::now() + span;
        sleep(span / 3).await;
        if self.rng.one_in(2) {
            // Either operation may fail during a fault.
            let meanwhile = async {
                match self.rng.below(2) {
                    0 => self.try_move_leader().await.map(drop),
                    _ => self.snapshot().await,
                }
            };
            let _best_effort = tokio::time::timeout(span / 3, meanwhile).await;
        }
        tokio::time::sleep_until(until).await;
        Ok(())
    }

    /// Chooses the members that fail: the leader, another member, a minority, a majority, or all.
    async fn victims(&mut self) -> Vec<Slot> {
        let leader = self.leader_or_any().await;
        let mut others: Vec<Slot> =
            self.slots().into_iter().filter(|slot| *slot != leader).collect();
        for index in (1..others.len()).rev() {
            let with = self.rng.index(index + 1);
            others.swap(index, with);
        }
        let minority = (self.members.len() - 1) / 2;
        match self.rng.below(8) {
            0..3 => vec![leader],
            3..5 => others[..1].to_vec(),
            5 => {
                let mut some = others[..minority.saturating_sub(1)].to_vec();
                some.push(leader);
                some
            }
            6 => others[..=minority.min(others.len() - 1)].to_vec(),
            _ => self.slots(),
        }
    }

    /// Chooses one member that fails. In half of the cases it is the leader.
    async fn one_victim(&mut self) -> Slot {
        if self.rng.one_in(2) {
            return self.leader_or_any().await;
        }
        let slots = self.slots();
        self.rng.choose(&slots)
    }

    /// Like [`Testbed::one_victim`], for a fault that may end the process.
    async fn one_victim_to_end(&mut self) -> Slot {
        let victim = self.one_victim().await;
        self.without_spared(vec![victim])[0]
    }

    /// Removes the spared member. If it is the only victim, the next member takes its place.
    fn without_spared(&self, mut victims: Vec<Slot>) -> Vec<Slot> {
        let Some(spared) = self.spared else { return victims };
        victims.retain(|slot| *slot != spared);
        if victims.is_empty() {
            victims.push(spared % self.members.len() + 1);
        }
        victims
    }

    fn dropped_packets(&self) -> Result<u64> {
        self.slots().into_iter().map(net::dropped_packets).sum()
    }

    /// Separates two members, one member from all others, or all members from each other.
    async fn partition(&mut self) -> Result<()> {
        let leader = self.leader_or_any().await;
        let slots = self.slots();
        let other = self.rng.choose(&slots);
        let pairs: Vec<(Slot, Slot)> = match self.rng.below(4) {
            0 => vec![(leader, other % slots.len() + 1)],
            1 => slots.iter().flat_map(|a| slots.iter().map(move |b| (*a, *b))).collect(),
            2 => slots.iter().map(|slot| (other, *slot)).collect(),
            _ => slots.iter().map(|slot| (leader, *slot)).collect(),
        };
        let mut pairs: Vec<(Slot, Slot)> = pairs.into_iter().filter(|(a, b)| a != b).collect();
        if pairs.is_empty() {
            pairs.push((leader, leader % slots.len() + 1));
        }
        for (a, b) in pairs {
            net::drop_packets(a, b)?;
            net::drop_packets(b, a)?;
        }
        self.hold(3, 8).await?;
        let dropped = self.dropped_packets()?;
        self.heal_network()?;
        self.record_occurrence(Kind::Partition, dropped)
    }

    /// Drops the packets from one member to another or to all others, or those in the opposite direction.
    async fn one_way(&mut self) -> Result<()> {
        let victim = self.one_victim().await;
        let inbound = self.rng.one_in(2);
        let all = self.rng.one_in(2);
        let others: Vec<Slot> = self.slots().into_iter().filter(|slot| *slot != victim).collect();
        // Followers send little to each other. A single pair therefore includes the leader.
        let leader = self.leader_or_any().await;
        let other = if leader == victim { self.rng.choose(&others) } else { leader };
        let others = if all { others } else { vec![other] };
        for other in others {
            if inbound {
                net::drop_packets(other, victim)?
            } else {
                net::drop_packets(victim, other)?
            }
        }
        self.hold(3, 8).await?;
        let dropped = self.dropped_packets()?;
        self.heal_network()?;
        self.record_occurrence(Kind::OneWay, dropped)
    }

    /// Discards the bytes from or to one member in the proxies. The connections stay open.
    async fn swallow(&mut self) -> Result<()> {
        let victim = self.one_victim().await;
        let inbound = self.rng.one_in(2);
        let before = self.count(|link| link.swallowed.load(Ordering::SeqCst));
        for other in self.slots().into_iter().filter(|slot| *slot != victim) {
            let (from, to) = if inbound { (other, victim) } else { (victim, other) };
            self.proxies.link(from, to).swallow.store(true, Ordering::SeqCst);
        }
        self.hold(3, 7).await?;
        self.heal_network()?;
        let swallowed = self.count(|link| link.swallowed.load(Ordering::SeqCst)) - before;
        self.record_occurrence(Kind::Swallow, swallowed)
    }

    /// Returns the sum of a counter over all links.
    fn count(&self, of: impl Fn(&super::proxy::Link) -> u64) -> u64 {
        let slots = self.slots();
        let pairs = slots.iter().flat_map(|a| slots.iter().map(move |b| (*a, *b)));
        pairs.map(|(a, b)| of(self.proxies.link(a, b))).sum()
    }

    fn delay_all(&mut self, delay_ms_max: u64) {
        for from in self.slots() {
            for to in self.slots() {
                let delay = 1 + self.rng.below(delay_ms_max);
                self.proxies.link(from, to).delay_ms.store(delay, Ordering::SeqCst);
            }
        }
    }

    async fn delay(&mut self) -> Result<()> {
        let before = self.count(|link| link.delayed.load(Ordering::SeqCst));
        let delay_ms_max = self.rng.choose(&[100, 400, 1_500]);
        self.delay_all(delay_ms_max);
        self.hold(4, 8).await?;
        self.heal_network()?;
        let delayed = self.count(|link| link.delayed.load(Ordering::SeqCst)) - before;
        self.record_occurrence(Kind::Delay, delayed)
    }

    /// Closes all connections between members several times.
    async fn cut(&mut self) -> Result<()> {
        let before = self.proxies.cut.load(Ordering::SeqCst);
        for _ in 0..3 + self.rng.below(6) {
            self.proxies.cut_all();
            let pause = self.span(0, 1);
            sleep(pause).await;
        }
        sleep(Duration::from_millis(300)).await;
        let cut = self.proxies.cut.load(Ordering::SeqCst) - before;
        self.record_occurrence(Kind::Cut, cut)
    }

    async fn kill(&mut self) -> Result<()> {
        let victims = self.victims().await;
        let victims = self.without_spared(victims);
        let mut killed = 0;
        for slot in &victims {
            let status = self.member(*slot).kill()?.context("a member to be killed did not run")?;
            killed += u64::from(status.signal() == Some(9));
        }
        self.hold(0, 4).await?;
        for slot in &victims {
            self.member(*slot).start()?;
        }
        ensure!(
            killed == victims.len() as u64,
            "only {killed} of {victims:?} were ended by signal 9"
        );
        self.record_occurrence(Kind::Kill, killed)
    }

    async fn pause(&mut self) -> Result<()> {
        let victims = self.victims().await;
        let began = Instant::now();
        for slot in &victims {
            self.member(*slot).pause()?;
        }
        self.hold(3, 8).await?;
        let states: Vec<_> = victims.iter().map(|slot| self.members[*slot - 1].state()).collect();
        for slot in &victims {
            self.member(*slot).server.resume()?;
        }
        let all_stopped = states.iter().all(|state| *state == Some('T'));
        ensure!(
            all_stopped,
            "{victims:?} were not stopped throughout, but in the states {states:?}"
        );
        let ms = u64::try_from(began.elapsed().as_millis()).unwrap_or(u64::MAX);
        self.record_occurrence(Kind::Pause, ms * victims.len() as u64)
    }

    async fn power_loss(&mut self) -> Result<()> {
        // If all members fail, unsynced data is lost for good. Only this reveals a disk that skips syncs.
        let all = self.sync_mode == SyncMode::Skip || self.rng.one_in(2);
        let victims = if all { self.slots() } else { vec![self.one_victim().await] };
        let victims = self.without_spared(victims);
        for slot in &victims {
            self.member(*slot).volume.power_off()?;
        }
        for slot in &victims {
            self.member(*slot).kill()?;
        }
        self.hold(0, 3).await?;
        for slot in &victims {
            self.member(*slot).volume.power_on()?;
            self.member(*slot).start()?;
        }
        self.record_occurrence(Kind::PowerLoss, victims.len() as u64)
    }

    async fn full_disk(&mut self) -> Result<()> {
        let slot = self.one_victim_to_end().await;
        let left_bytes = self.rng.below(16) << 20;
        self.member(slot).volume.fill(left_bytes)?;
        self.hold(4, 9).await?;
        self.member(slot).volume.free()?;
        // A member may end if it cannot write at all. It must then restart with all its data.
        if !self.member(slot).runs()? {
            println!("blackbox: m{slot} has ended because its disk was full");
            self.member(slot).start()?;
        }
        self.record_occurrence(Kind::FullDisk, 1)
    }

    async fn hung_disk(&mut self) -> Result<()> {
        let slot = self.one_victim().await;
        let frozen = self.member(slot).volume.freeze()?;
        let held = self.hold(4, 8).await;
        let led = self.another_leads(slot).await;
        let ms = frozen.thaw()?;
        held.and(led)?;
        self.record_occurrence(Kind::HungDisk, ms)
    }

    /// Waits until a member other than `slot` leads in the latest term.
    async fn another_leads(&mut self, slot: Slot) -> Result<()> {
        for _ in 0..50 {
            if self.leader().await.is_some_and(|(leader, _)| leader != slot) {
                return Ok(());
            }
            sleep(Duration::from_millis(100)).await;
        }
        bail!("no other member has replaced m{slot} as leader while its disk hung")
    }

    async fn sync_error(&mut self) -> Result<()> {
        let slot = self.one_victim_to_end().await;
        let before = self.member(slot).failed_syncs()?;
        self.member(slot).set_sync_mode(SyncMode::Fail)?;
        let exit = self.member(slot).wait_exit(EXIT_AFTER_SYNC_ERROR).await;
        let failed = self.member(slot).failed_syncs()? - before;
        let usual = self.sync_mode;
        self.member(slot).set_sync_mode(usual)?;
        let status = exit.with_context(|| {
            format!("after {failed} failed syncs\n{}", self.members[slot - 1].server.log_end())
        })?;
        ensure!(!status.success(), "m{slot} exited with success although its syncs had failed");
        // The power loss discards what was written before the failed sync.
        self.member(slot).volume.power_off()?;
        self.hold(0, 2).await?;
        self.member(slot).volume.power_on()?;
        self.member(slot).start()?;
        self.record_occurrence(Kind::SyncError, failed)
    }

    /// Flips bits in the files of a stopped member and restarts it. It must end, report the corruption, or serve
    /// correct data. Afterwards the member is replaced.
    async fn bit_rot(&mut self) -> Result<()> {
        let slot = self.one_victim_to_end().await;
        self.member(slot).kill()?;
        let mut rng = self.rng.clone();
        let flipped = self.member(slot).volume.flip_bits(&mut rng)?;
        self.rng.next_u64();
        self.member(slot).start()?;
        let until = Instant::now() + Duration::from_secs(DETECTION_SECONDS);
        let mut result = "refused to start".to_owned();
        while self.member(slot).runs()? {
            if Instant::now() >= until {
                result = self.check_corrupt(slot).await?;
                break;
            }
            sleep(Duration::from_millis(100)).await;
        }
        println!("blackbox: m{slot} with {}: {result}", flipped.join(", "));
        self.record_occurrence(Kind::BitRot, flipped.len() as u64)?;
        self.replace(slot).await
    }

    /// Checks that a member with corrupt files serves the same data as another member, or none. Returns what it does.
    async fn check_corrupt(&mut self, slot: Slot) -> Result<String> {
        let other = slot % self.members.len() + 1;
        let mut last = String::new();
        for _ in 0..COMPARISONS {
            if !self.member(slot).runs()? {
                return Ok("ended when its data was requested".into());
            }
            match self.compare(slot, other).await {
                Ok(revision) => return Ok(format!("serves correct data at revision {revision}")),
                // The member returns the error instead of data.
                Err(error) if format!("{error}").contains(CORRUPTED) => {
                    return Ok("reports that its state is corrupt".into());
                }
                Err(error) => last = format!("{error:#}"),
            }
            sleep(Duration::from_millis(100)).await;
        }
        if self.serves(slot).await.is_err() {
            return Ok(format!("does not serve: {last}"));
        }
        bail!("m{slot} has corrupt files and serves other data than m{other}: {last}")
    }

    /// Checks that two members have the same data at a revision that both have applied, and returns that revision.
    async fn compare(&self, slot: Slot, other: Slot) -> Result<i64> {
        let revision = self.revision(slot).await?.min(self.revision(other).await?);
        let theirs = self.hash(other, revision).await.context("the other member")?;
        let own = self.hash(slot, revision).await?;
        // The compact revisions may differ for a moment. The caller then compares again.
        ensure!(
            own == theirs,
            "at revision {revision}: (hash, compact revision) {own:?} and {theirs:?}"
        );
        Ok(revision)
    }

    async fn clock_jump(&mut self) -> Result<()> {
        let victims = self.victims().await;
        let before = self.moved_clock_reads()?;
        for _ in 0..4 {
            for slot in &victims {
                let range_s =
                    self.rng.choose(&[2, 60, 3_600, 86_400 * 400]).min(self.clock_jump_s_max);
                let seconds =
                    i64::try_from(self.rng.below(2 * range_s + 1))? - i64::try_from(range_s)?;
                self.member(*slot).move_clock(seconds * SECOND_NS + 1)?;
            }
            self.hold(1, 2).await?;
        }
        let moved = self.moved_clock_reads()? - before;
        // Half of the clocks stay wrong.
        for slot in victims {
            if self.rng.one_in(2) {
                self.member(slot).move_clock(0)?;
            }
        }
        self.record_occurrence(Kind::ClockJump, moved)
    }

    fn moved_clock_reads(&self) -> Result<u64> {
        self.members.iter().map(super::member::Member::moved_clock_reads).sum()
    }
}
