//! Injects the faults of a plan.

use std::path::Path;
use std::time::Duration;

use catalog::{KeyspaceAction, KeyspaceChange};
use keyspace::Request;
use multiraft::{NodeId, RangeId};
use node_core::{Crashes, DEATHS_MAX, Input};
use proto::etcdserverpb as pb;
use vfs::Misread;

use super::catalog::Catalog;
use super::frontends::Opener;
use super::host::Host;
use super::ranges::placed_replicas;
use super::{Action, Cluster, ProcessAction};
use crate::check::Finding;
use crate::plan::Fault;
use crate::profile::Support;
use crate::profile::Version;

fn us(micros: u64) -> Duration {
    Duration::from_micros(micros)
}

impl Cluster {
    pub(super) fn inject(&mut self, fault: Fault) -> Result<(), Finding> {
        let members =
            fault.members().into_iter().map(|place| format!(" n{:x}", self.member_at(place).0));
        let members = members.collect::<String>();
        self.trace.story(self.now, format_args!("FAULT{members}: {fault:?}"));
        match fault {
            Fault::Kill { at, for_us } => self.stop(at, false, None, for_us, "kill"),
            Fault::PowerCut { at, for_us, after_changes } => {
                self.stop(at, true, Some(after_changes), for_us, "power failure");
            }
            Fault::Poison { at, range, for_us } => self.poison(at, range, us(for_us)),
            Fault::PowerCutAll { for_us } => {
                for at in 0..self.hosts.len() as u64 {
                    self.stop(at, true, Some(at), for_us, "power failure of all members");
                }
            }
            Fault::Pause { at, for_us } => self.pause(at, for_us),
            Fault::Partition { side } => self.cut(side, None, "partition"),
            Fault::Bridge { at, side } => self.cut(side, Some(self.member_at(at)), "bridge"),
            Fault::OneWay { from, to } => {
                self.tally.count("one-way partition");
                self.net.block(self.member_at(from), self.member_at(to));
            }
            Fault::IsolateLeader => return self.isolate_leader(),
            Fault::Heal => {
                self.tally.add("heal", u64::from(!self.net.is_whole()));
                self.net.heal();
            }
            Fault::SlowDisk { at, for_us, sync_us } => {
                let until = self.now + us(for_us);
                self.host_at(at, "slow disk", |host| host.slow_disk = (until, sync_us));
            }
            Fault::FullDisk { at, for_us, left_bytes } => self.fill_disk(at, for_us, left_bytes),
            Fault::IoError { at, after_changes, .. } => {
                self.host_at(at, "i/o error planned", |host| host.disk.fail_after(after_changes));
            }
            Fault::Wipe { at } => self.wipe(at),
            Fault::Stop { at, for_us } => return self.stop_as_planned(at, us(for_us)),
            Fault::Upgrade { at, for_us } => {
                self.change_release(self.member_at(at), Version::Later, us(for_us))
            }
            Fault::RollBack { at, for_us } => {
                self.change_release(self.member_at(at), Version::Ours, us(for_us))
            }
            Fault::Finalize { at } => self.finalize(self.member_at(at))?,
            Fault::CancelFinalization { at } => self.cancel_finalization(self.member_at(at))?,
            Fault::UseNextSetting { at } => self.use_next_setting(self.member_at(at))?,
            Fault::Misread { at, after_reads, further, for_us } => {
                self.misread(at, after_reads, further, for_us);
            }
            Fault::CutWatches { at } => {
                let id = self.member_at(at);
                self.tally.count("watch connections lost");
                self.disconnect_watches(id, None);
            }
            Fault::Rot { at, byte, mask, for_us } => self.rot(at, byte, mask, for_us),
            Fault::ClockJump { at, wall_s, monotonic_us } => {
                self.jump_clock(at, wall_s, monotonic_us)
            }
            Fault::MemtableFlush { at } => {
                let id = self.member_at(at);
                return self.persist(id);
            }
            Fault::MoveLeader { to } => return self.move_leader(to),
            Fault::AddLearner => return self.add_member(true),
            Fault::AddVoter => return self.add_member(false),
            Fault::Promote { at } => {
                let promote = pb::MemberPromoteRequest { id: self.member_at(at).0 };
                return self.operate_anywhere(Request::MemberPromote(promote));
            }
            Fault::Remove { at } => return self.remove_member(at),
        }
        Ok(())
    }

    fn jump_clock(&mut self, at: u64, wall_s: i64, monotonic_us: u64) {
        if self.has_true_bounds() {
            return self.draw_clock_error(self.member_at(at));
        }
        let now = self.now;
        let leased = self.plan.profile.support == Support::Leased;
        let monotonic_us = if leased { 0 } else { monotonic_us };
        self.host_at(at, "clock jump", |host| {
            host.clock.wall_s = wall_s;
            host.clock.jump(now, Duration::from_micros(monotonic_us));
        });
        let id = self.member_at(at);
        for shard in self.shards_of(id) {
            self.post_within(id, now, ProcessAction::Flush(shard));
        }
    }

    /// Restarts a member with the record that one of its ranges has crashed it too often.
    fn poison(&mut self, at: u64, range: u64, retry_after: Duration) {
        let id = self.member_at(at);
        let ranges: Vec<_> =
            self.core(id).into_iter().flat_map(placed_replicas).map(|(range, _)| range).collect();
        let Some(&range) = ranges.iter().cycle().nth(usize::try_from(range).unwrap_or(0)) else {
            return;
        };
        if let Some(host) = self.hosts.get_mut(&id) {
            host.crashes.entry(range).or_default().deaths = DEATHS_MAX;
        }
        self.stop(at, false, None, 10_000, "replica quarantined");
        self.post(self.now + retry_after, Action::Retry(id));
    }

    pub(super) fn store_crashes(&mut self, id: NodeId, changes: &[(RangeId, Option<Crashes>)]) {
        let Some(host) = self.hosts.get_mut(&id) else { return };
        for &(range, crashes) in changes {
            self.tally.count("crashes forgotten");
            match crashes {
                Some(crashes) => host.crashes.insert(range, crashes),
                None => host.crashes.remove(&range),
            };
        }
    }

    /// An administrator asks for a retry whenever the catalog shows a quarantined replica on a member. That can outlast the member's
    /// record of the crashes: data replicas stay quarantined if their sequencer is replaced.
    pub(super) fn retry(&mut self, id: NodeId) -> Result<(), Finding> {
        if self.hosts.get(&id).is_none_or(|host| host.removed || host.corrupt) {
            return Ok(());
        }
        self.post(self.now + Duration::from_secs(1), Action::Retry(id));
        let placed = self.catalog(id).and_then(|catalog| catalog.placed().ok()).unwrap_or_default();
        let Some(one) = placed.iter().find(|one| one.range.placement.is_quarantined_on(id.0))
        else {
            return Ok(());
        };
        let at = self.net.draw(self.hosts.len() as u64);
        let retry = KeyspaceChange::new(KeyspaceAction::Retry, &one.keyspace.name);
        self.rescue(self.member_at(at), retry.into())
    }

    /// Asks a member to write everything to its state engine, like `etcdctl defrag`.
    fn persist(&mut self, id: NodeId) -> Result<(), Finding> {
        let Some(process) = self.process(id) else { return Ok(()) };
        let token = process.next_token();
        self.step_all(id, || Input::Persist(token))
    }

    fn pause(&mut self, at: u64, for_us: u64) {
        let (now, until) = (self.now, self.now + us(for_us));
        let clock_stops = self.plan.profile.clocks_stop_in_pauses;
        let what = if clock_stops { "pause with a stopped clock" } else { "pause" };
        self.host_at(at, what, |host| host.pause(now, until, clock_stops));
    }

    fn host_at(&mut self, at: u64, what: &'static str, does: impl FnOnce(&mut Host)) {
        let id = self.member_at(at);
        if let Some(host) = self.hosts.get_mut(&id).filter(|host| host.is_up()) {
            does(host);
            self.tally.count(what);
        }
    }

    fn stop(
        &mut self,
        at: u64,
        power: bool,
        changes: Option<u64>,
        for_us: u64,
        what: &'static str,
    ) {
        let id = self.member_at(at);
        if self.hosts[&id].is_up() {
            self.tally.count(what);
            self.crash(id, power, changes);
        }
        self.post(self.now + us(for_us), Action::Restart(id));
    }

    /// Asks a member to transfer its leadership. Then it stops as soon as it has finished its requests.
    fn stop_as_planned(&mut self, at: u64, for_us: Duration) -> Result<(), Finding> {
        let id = self.member_at(at);
        let by = self.now + 3 * us(self.plan.profile.election_us);
        let Some(process) = self.process(id) else { return Ok(()) };
        let token = process.next_token();
        self.tally.count("planned stop");
        self.moves.stopping.insert((id, self.hosts[&id].incarnation));
        self.step_all(id, || Input::StepDown(token))?;
        let at = self.now + self.draw_us(self.plan.profile.election_us);
        self.post_within(id, at, ProcessAction::Stop { by, then: for_us });
        Ok(())
    }

    /// Ends a process if it has finished its requests. Its last messages report which requests it has not received.
    pub(super) fn stop_if_idle(
        &mut self,
        id: NodeId,
        by: Duration,
        then: Duration,
    ) -> Result<(), Finding> {
        let Some(process) = self.process(id) else { return Ok(()) };
        let is_busy = process.core.shards().any(node_core::Shard::has_proposals_in_flight)
            || !process.waiting.is_empty();
        if is_busy && self.now < by {
            let at = self.now + us(1_000) + self.draw_us(10_000);
            self.post_within(id, at, ProcessAction::Stop { by, then });
            return Ok(());
        }
        for shard in self.shards_of(id) {
            self.resume_shard(id, shard)?;
            self.flush(id, shard)?;
        }
        for shard in self.shards_of(id) {
            let release = self.hosts.get(&id).map(super::host::Host::release);
            let Some(actor) = self.actor(id, shard) else { break };
            let last = actor.shard.close();
            drop(release);
            self.send(id, last)?;
        }
        self.crash(id, false, None);
        self.post(self.now + then, Action::Restart(id));
        Ok(())
    }

    /// Ends a process, which loses everything in its memory.
    pub(super) fn end_process(&mut self, id: NodeId) {
        self.disconnect_watches(id, None);
        let process = self.hosts.get_mut(&id).and_then(|host| host.process.take());
        for (_, opener) in process.into_iter().flat_map(|process| process.opening.into_values()) {
            if let Opener::Watch(number) = opener {
                self.connect_later(number);
            }
        }
        self.disconnect(id);
    }

    /// Kills a process, or interrupts the power of its machine, which may lose writes that were not synced. With
    /// `changes`, the log thread and the memtable flush thread make this many more changes to the disk first.
    pub(super) fn crash(&mut self, id: NodeId, power: bool, changes: Option<u64>) {
        if let Some(changes) = changes {
            self.execute_partially(id, changes);
        }
        self.end_process(id);
        let Some(host) = self.hosts.get_mut(&id) else { return };
        if power {
            host.disk.crash();
        } else {
            host.disk.kill();
        }
        host.end_pause(self.now);
        if !self.plan.profile.in_order || changes.is_some() {
            // The other members detect the lost connections after some time.
            let others: Vec<NodeId> =
                self.hosts.keys().copied().filter(|&other| other != id).collect();
            for other in others {
                let takes = self.draw_us(300_000);
                self.post_within(other, self.now + takes, ProcessAction::Unreachable(id));
            }
        }
    }

    /// Executes a part of the waiting writes before the power failure.
    fn execute_partially(&mut self, id: NodeId, changes: u64) {
        let partial = self.net.draw(48);
        let Some(host) = self.hosts.get_mut(&id) else { return };
        host.disk.power_off_after(changes);
        let Some(process) = &mut host.process else { return };
        while let Some(appended) = process.log_queue.append_next(&mut process.log) {
            // The write may have reached the disk completely despite an error.
            let groups = super::mirror::of_ranges(appended.groups);
            groups.iter().for_each(|group| host.shadow.apply(group));
            host.units.push_back(groups);
            if appended.result.is_err() {
                break;
            }
        }
        let _unknown = process.log.sync();
        if let Some((_, mut job)) = process.jobs.pop_front() {
            // The job ends at the failed operation, and the next start loses what was not synced.
            host.state_disk.fail_after(partial);
            let _unknown = job.run();
            self.tally.count("memtable flush interrupted");
        }
    }

    /// Injects a fault at a critical moment.
    pub(super) fn inject_targeted_fault(&mut self, id: NodeId, what: &'static str) {
        if self.healed || self.targeted_faults_left == 0 || !self.hosts[&id].is_up() {
            return;
        }
        self.targeted_faults_left -= 1;
        self.tally.count(what);
        self.trace.story(self.now, format_args!("FAULT n{:x}: {what}", id.0));
        match what {
            _ if what.starts_with("targeted: power failure") => {
                let changes = self.net.draw(4);
                self.crash(id, true, Some(changes));
                let takes = us(1_000) + self.draw_us(300_000);
                self.post(self.now + takes, Action::Restart(id));
            }
            _ => {
                let others: Vec<NodeId> = self.hosts.keys().copied().collect();
                for other in others {
                    self.net.block(id, other);
                    self.net.block(other, id);
                }
                let takes = self.draw_us(4 * self.plan.profile.election_us);
                self.post(self.now + takes, Action::Rejoin(id));
            }
        }
    }

    /// Draws whether a fault occurs at this critical moment. It then occurs slightly later.
    pub(super) fn maybe_target(&mut self, one_in: u64, id: NodeId, what: &'static str) {
        if one_in > 0 && !self.healed && self.targeted_faults_left > 0 && self.net.draw(one_in) == 0
        {
            let takes = self.draw_us(2 * self.plan.profile.delay_us.1);
            let incarnation = self.hosts[&id].incarnation;
            self.post(
                self.now + takes,
                Action::Within(id, incarnation, ProcessAction::TargetedFault(what)),
            );
        }
    }

    /// Separates the members whose bit is set from the others. `bridge` can reach both sides.
    fn cut(&mut self, side: u64, bridge: Option<NodeId>, what: &'static str) {
        self.tally.count(what);
        self.net.heal();
        let ids: Vec<NodeId> = self.hosts.keys().copied().collect();
        let left = |at: usize| side >> at & 1 == 1;
        for (i, &one) in ids.iter().enumerate() {
            for (j, &other) in ids.iter().enumerate() {
                if left(i) != left(j) && ![Some(one), Some(other)].contains(&bridge) {
                    self.net.block(one, other);
                }
            }
        }
    }

    /// Isolates the leader of a keyspace that clients use.
    fn isolate_leader(&mut self) -> Result<(), Finding> {
        let Some(leader) = self.leader() else { return Ok(()) };
        let keyspace = self.draw_keyspace(leader)?;
        let leader = self.leader_of(keyspace.range).unwrap_or(leader);
        self.tally.count("leader isolated");
        let ids: Vec<NodeId> = self.hosts.keys().copied().collect();
        for other in ids {
            self.net.block(leader, other);
            self.net.block(other, leader);
        }
        Ok(())
    }

    /// Corrupts a byte of a member's log while it is not running. Only a minority may be affected, because otherwise
    /// data would be lost.
    fn rot(&mut self, at: u64, byte: u64, mask: u8, for_us: u64) {
        let id = self.member_at(at);
        if !self.can_lose(id) || !self.hosts[&id].is_up() {
            return;
        }
        self.crash(id, false, None);
        let dir = Path::new("log");
        let disk = &self.hosts[&id].disk;
        let files = vfs::Disk::list(disk, dir).unwrap_or_default();
        let file = usize::try_from(byte % files.len().max(1) as u64).unwrap_or(0);
        if let Some(file) = files.get(file)
            && disk.rot(&dir.join(file), byte >> 8 & 0x3fff, mask)
        {
            self.tally.count("bit rot");
        }
        self.post(self.now + us(for_us), Action::Restart(id));
    }

    fn misread(&mut self, at: u64, after_reads: u64, further: Option<u64>, for_us: Option<u64>) {
        let id = self.member_at(at);
        if let Some(for_us) = for_us
            && self.hosts[&id].is_up()
        {
            self.crash(id, false, None);
            self.post(self.now + us(for_us), Action::Restart(id));
        }
        let how = further.map_or(Misread::Stale, Misread::Elsewhere);
        self.hosts[&id].disk.misread_after(after_reads, how);
    }

    /// Loses the disk of a member permanently. Only a minority may be affected, because otherwise data would be lost.
    fn wipe(&mut self, at: u64) {
        let id = self.member_at(at);
        if !self.can_lose(id) {
            return;
        }
        if self.hosts[&id].is_up() {
            self.crash(id, true, None);
        }
        self.tally.count("disk lost");
        self.lose(id);
    }

    fn fill_disk(&mut self, at: u64, for_us: u64, left_bytes: u64) {
        let id = self.member_at(at);
        self.host_at(at, "full disk", |host| {
            // In half of the cases, the state has a disk of its own with free space.
            let state = left_bytes.is_multiple_of(2).then_some(&host.state_disk);
            for disk in state.into_iter().chain([&host.disk]) {
                disk.set_capacity_bytes(Some(disk.used_bytes() + left_bytes));
            }
        });
        self.post(self.now + us(for_us), Action::FreeDisk(id));
    }

    pub(super) fn free_disk(&mut self, id: NodeId) {
        self.hosts[&id].free_disks();
    }

    fn move_leader(&mut self, to: u64) -> Result<(), Finding> {
        let to = self.member_at(to);
        let range =
            if self.net.draw(4) == 0 { Catalog::RANGE } else { self.draw_keyspace(to)?.range };
        let Some(leader) = self.leader_of(range) else { return Ok(()) };
        let Some(process) = self.process(leader) else { return Ok(()) };
        let token = process.next_token();
        self.tally.count("leadership transferred");
        self.moves.stopping.insert((leader, self.hosts[&leader].incarnation));
        self.step(leader, Input::MoveLeader(range, token, to))?;
        let one_in = self.plan.profile.targeted_faults.transfer_one_in;
        if one_in > 0 && self.targeted_faults_left > 0 && self.net.draw(one_in) == 0 {
            self.targeted_faults_left -= 1;
            self.tally.count("targeted: leader receives nothing during a transfer");
            for other in self.hosts.keys().copied().collect::<Vec<_>>() {
                self.net.block(other, leader);
            }
            let takes = us(self.plan.profile.election_us) + self.draw_us(3_000_000);
            self.post(self.now + takes, Action::Rejoin(leader));
        }
        Ok(())
    }

    fn add_member(&mut self, is_learner: bool) -> Result<(), Finding> {
        if self.hosts.len() >= 9 {
            return Ok(());
        }
        let peer_urls = vec![format!("http://m{}:1", self.hosts.len() + 1)];
        self.operate_anywhere(Request::MemberAdd(pb::MemberAddRequest { peer_urls, is_learner }))
    }

    fn remove_member(&mut self, at: u64) -> Result<(), Finding> {
        // If one member is lost and another one is removed, there may be no quorum with all data.
        let rots = |host: &Host| host.corrupt || host.disk.faults().bits_flipped > 0;
        let rotten = self.hosts.values().any(|host| rots(host) && !host.replaced);
        // After the removal of one of two members, the cluster may be unavailable.
        let voters = |raft: &raft::Raft| raft.membership().voters.len();
        let few = self.hosts.values().filter_map(Host::raft).any(|raft| voters(raft) < 3);
        if rotten || few || self.repair.is_some() {
            return Ok(());
        }
        self.removals = true;
        let id = self.member_at(at).0;
        self.operate_anywhere(Request::MemberRemove(pb::MemberRemoveRequest { id }))
    }

    fn operate_anywhere(&mut self, request: Request) -> Result<(), Finding> {
        let at = self.net.draw(self.hosts.len() as u64);
        let at = self.member_at(at);
        self.operate(at, request)
    }

    /// Starts a member that was added to the cluster.
    pub(super) fn joined(&mut self, id: NodeId) {
        if self.hosts.contains_key(&id) {
            return;
        }
        match self.add_host(id, None) {
            Ok(()) => self.tally.count("member joined"),
            Err((rule, what)) => panic!("{rule}: {what}"),
        }
    }
}
