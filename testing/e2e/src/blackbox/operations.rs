//! The steps that an operator could execute: moving the leader, replacing a member, a snapshot, a compaction.

use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use history::record::{Call, Compact, Revision};
use prost::Message;
use proto::etcdserverpb as pb;
use proto::{method, quorate::v1};
use tokio::time::{Instant, sleep};

use super::net::Slot;
use super::schedule::Kind;
use super::testbed::Testbed;

const POLL: Duration = Duration::from_millis(50);
const ATTEMPTS: u32 = 10;
const TIMEOUT: Duration = Duration::from_secs(5);

impl Testbed {
    /// Moves leadership to another voter. Retries this until the chosen voter leads.
    pub(super) async fn move_leader(&mut self) -> Result<()> {
        let mut last = None;
        for _ in 0..ATTEMPTS {
            match self.try_move_leader().await {
                Ok(true) => return Ok(()),
                Ok(false) => {}
                Err(error) => last = Some(error),
            }
            sleep(POLL * 10).await;
        }
        let error = last.unwrap_or_else(|| anyhow::anyhow!("the chosen member never led"));
        Err(error).context("move leader")
    }

    /// Moves leadership to a random voter. Returns whether that voter leads afterwards.
    pub(super) async fn try_move_leader(&mut self) -> Result<bool> {
        let (slot, leader) = self.leader().await.context("no leader")?;
        let list = pb::MemberListRequest { linearizable: false };
        let call = self.connection(slot).call(method::cluster::LIST, &list);
        let members: pb::MemberListResponse = tokio::time::timeout(TIMEOUT, call)
            .await?
            .map_err(|error| anyhow::anyhow!("{error:?}"))?;
        let voters: Vec<u64> = members
            .members
            .iter()
            .filter(|member| !member.is_learner && member.id != leader)
            .map(|member| member.id)
            .collect();
        ensure!(!voters.is_empty(), "there is no other voter");
        let request = pb::MoveLeaderRequest { target_id: self.rng.choose(&voters) };
        let call = self
            .connection(slot)
            .call::<_, pb::MoveLeaderResponse>(method::maintenance::MOVE_LEADER, &request);
        tokio::time::timeout(TIMEOUT, call).await?.map_err(|error| anyhow::anyhow!("{error:?}"))?;
        for _ in 0..20 {
            if self.leader().await.is_some_and(|(_, id)| id == request.target_id) {
                self.record_occurrence(Kind::MoveLeader, 1)?;
                return Ok(true);
            }
            sleep(POLL).await;
        }
        Ok(false)
    }

    /// Removes a member, which need not run, and adds a new one with an empty disk in its slot. In half of the cases
    /// the new member joins as a learner and is promoted. With [`Testbed::joins_with_token`], it joins with a token.
    pub(super) async fn replace(&mut self, slot: Slot) -> Result<()> {
        let url = self.member(slot).server.settings.peer_url();
        let in_slot = |list: &[pb::Member]| {
            list.iter().find(|member| member.peer_urls.contains(&url)).cloned()
        };
        let old = in_slot(&self.list(Some(slot)).await?).context("it is not a member")?.id;
        let request = pb::MemberRemoveRequest { id: old };
        let _: pb::MemberRemoveResponse = self
            .call_any(
                "remove",
                Some(slot),
                method::cluster::REMOVE,
                &request,
                &["etcdserver: member not found"],
            )
            .await?;
        // A member ends when it learns of its removal. It does not learn of it if it cannot reach the others.
        if self.member(slot).runs()? {
            let _may_run_on = self.member(slot).wait_exit(TIMEOUT).await;
            self.member(slot).kill()?;
        }
        self.member(slot).volume.wipe()?;
        if self.joins_with_token {
            return self.join_with_token(slot, old).await;
        }
        let learner = self.rng.one_in(2);
        let request = pb::MemberAddRequest { peer_urls: vec![url.clone()], is_learner: learner };
        let done = ["etcdserver: Peer URLs already exists"];
        let _: pb::MemberAddResponse =
            self.call_any("add", Some(slot), method::cluster::ADD, &request, &done).await?;
        let slots = self.slots();
        self.member(slot).join_existing(&slots);
        self.member(slot).start()?;
        let list = self.list(Some(slot)).await?;
        let new = in_slot(&list).context("the new member is not in the list")?.id;
        ensure!(new != old, "the new member has the ID of the old one");
        if learner {
            let request = pb::MemberPromoteRequest { id: new };
            let done = ["etcdserver: can only promote a learner member"];
            let _: pb::MemberPromoteResponse = self
                .call_any("promote", Some(slot), method::cluster::PROMOTE, &request, &done)
                .await
                .with_context(|| self.members[slot - 1].server.log_end())?;
        }
        self.wait_serving(Instant::now() + self.recovery).await?;
        let is_voter = in_slot(&self.list(None).await?).is_some_and(|member| !member.is_learner);
        ensure!(is_voter, "the new m{slot} is not a voter");
        self.record_occurrence(Kind::Replace, 1)
    }

    /// Starts a new node in the slot of the removed member `old`. Replicas move to it during the next steps.
    async fn join_with_token(&mut self, slot: Slot, old: u64) -> Result<()> {
        let request = v1::NodeTokenRequest { ttl_s: self.recovery.as_secs(), revoke: false };
        let created: v1::NodeTokenResponse =
            self.call_any("token", Some(slot), method::nodes::TOKEN, &request, &[]).await?;
        let slots = self.slots();
        self.member(slot).join_with_token(&slots, &created.token);
        self.member(slot).start()?;
        self.wait_serving(Instant::now() + self.recovery).await?;
        let url = self.member(slot).server.settings.peer_url();
        let list = self.list(None).await?;
        let new = list.iter().find(|member| member.peer_urls.contains(&url));
        ensure!(
            new.context("the new node is not in the list")?.id != old,
            "the new node has the ID of the old one"
        );
        self.record_occurrence(Kind::Replace, 1)
    }

    /// Reads a complete snapshot from a random member.
    pub(super) async fn snapshot(&mut self) -> Result<()> {
        let mut last = None;
        for _ in 0..ATTEMPTS {
            let slots = self.slots();
            let slot = self.rng.choose(&slots);
            match tokio::time::timeout(TIMEOUT * 2, self.snapshot_of(slot)).await {
                Ok(Ok(bytes)) => return self.record_occurrence(Kind::Snapshot, bytes),
                Ok(Err(error)) => last = Some(error),
                Err(_) => {}
            }
            sleep(POLL * 4).await;
        }
        let error = last.unwrap_or_else(|| anyhow::anyhow!("no snapshot was complete in time"));
        Err(error).context("snapshot")
    }

    /// Reads a snapshot from a member and returns its size in bytes.
    async fn snapshot_of(&self, slot: Slot) -> Result<u64> {
        let request = pb::SnapshotRequest {};
        let mut stream = self
            .connection(slot)
            .server_stream(method::maintenance::SNAPSHOT, &request)
            .await
            .map_err(|error| anyhow::anyhow!("{error:?}"))?;
        let (mut bytes, mut remaining) = (0, u64::MAX);
        while let Some(message) = stream.message().await? {
            let part = pb::SnapshotResponse::decode(message)?;
            bytes += part.blob.len() as u64;
            remaining = part.remaining_bytes;
        }
        ensure!(remaining == 0, "the snapshot ended although {remaining} bytes remained");
        Ok(bytes)
    }

    /// Compacts the history up to a revision shortly before the newest one.
    pub(super) async fn compact(&mut self) -> Result<()> {
        for attempt in 0..u64::from(ATTEMPTS) * 4 {
            let collected = self.record().collected.load(Ordering::SeqCst);
            let back = i64::try_from(40_u64.saturating_sub(attempt))?;
            let revision = Revision((collected - back).max(2));
            let slots = self.slots();
            let slot = self.rng.choose(&slots);
            let before = self.record().tally().outcomes.get("compact").map_or(0, |row| row[0]);
            self.admin.execute(slot, Call::Compact(Compact { revision }), TIMEOUT).await;
            let after = self.record().tally().outcomes.get("compact").map_or(0, |row| row[0]);
            if after > before {
                return self.record_occurrence(Kind::Compact, after - before);
            }
            sleep(POLL * 4).await;
        }
        anyhow::bail!("no compaction has succeeded")
    }
}
