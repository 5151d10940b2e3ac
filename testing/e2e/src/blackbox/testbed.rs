//! The cluster under test: members, their network and disks, and the functions that check whether it has recovered.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use ::net::tls::Connector;
use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use proto::etcdserverpb as pb;
use proto::{method, quorate::v1};
use tokio::time::{Instant, sleep, timeout};

use super::host::Helpers;
use super::member::{Member, SyncMode};
use super::net::{self, Slot};
use super::proxy::Proxies;
use super::record::{Keys, Record};
use super::schedule::Kind;
use super::worker::{SharedState, Worker};
use crate::random::Rng;
use crate::rpc::{Client, RpcError};
use crate::tools::Program;

/// The default of [`Testbed::recovery`].
pub const RECOVERY: Duration = Duration::from_secs(60);
/// The number of writes that must succeed before the cluster counts as recovered.
const PROGRESS_WRITES: u64 = 30;
/// The number of key groups.
const GROUPS: usize = 10;
const POLL: Duration = Duration::from_millis(50);
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);
/// The client ID of requests that the test itself sends.
const ADMIN: u32 = 999;

/// How often a fault or an operation has occurred.
#[derive(Debug, Clone, Copy, Default)]
pub struct Occurrences {
    /// The number of times.
    pub times: u64,
    /// The sum of the evidence, in the unit of [`Kind::evidence_unit`].
    pub evidence: u64,
}

/// A cluster whose network, disks, clocks and processes can be made to fail.
#[derive(Debug)]
pub struct Testbed {
    /// The members. The member in slot 1 comes first.
    pub members: Vec<Member>,
    /// The proxies between the members.
    pub proxies: Arc<Proxies>,
    /// The state that this test bed shares with the clients.
    pub shared: SharedState,
    /// The client that sends recorded requests for the test itself.
    pub admin: Worker,
    /// Chooses the members that fail, and for how long.
    pub rng: Rng,
    /// The faults and operations that have really occurred.
    pub occurrences: BTreeMap<Kind, Occurrences>,
    /// What syncs do outside of [`Kind::SyncError`] steps.
    pub sync_mode: SyncMode,
    /// Whether a new member joins with a token, instead of etcd's `member add`.
    pub joins_with_token: bool,
    /// The member whose process no step ends. A restart would hide its leaks.
    pub spared: Option<Slot>,
    /// The time within which the cluster must have recovered after a fault has ended.
    pub recovery: Duration,
    /// The longest jump of a clock.
    pub clock_jump_s_max: u64,
    /// The programs that further disks need.
    pub helpers: Helpers,
    /// Connections to all members. Requests on them are not recorded.
    connections: Vec<Client>,
    /// The same for the keyspace `default`, which serves the calls that concern the whole cluster.
    cluster: Vec<Client>,
}

impl Testbed {
    /// Creates network, disks and proxies, starts the members, and waits until they serve. Each member has its own program.
    /// Unless `ranges` is 0, the clients use [`net::KEYSPACE`], whose keys are in so many ranges with three replicas each.
    /// With `tls`, all URLs use TLS, and the programs must name their certificates.
    pub async fn build(
        programs: &[Program],
        directory: &Path,
        ranges: usize,
        seed: u64,
        tls: Option<Arc<Connector>>,
    ) -> Result<Self> {
        let (members, has_keyspace) = (programs.len(), ranges > 0);
        let helpers = Helpers::build(directory)?;
        net::build(members)?;
        let proxies = Proxies::start(members, seed)?;
        let has_tls = tls.is_some();
        let new = |slot: Slot| {
            Member::new(&programs[slot - 1], directory, &helpers, slot, members, has_tls)
        };
        let all = (1..=members).map(new).collect::<Result<Vec<_>>>()?;
        let port = if has_keyspace { net::KEYSPACE_PORT } else { net::CLIENT_PORT };
        let shared = SharedState {
            incarnations: all.iter().map(|member| Arc::clone(&member.incarnation)).collect(),
            endpoints: (1..=members).map(|slot| format!("{}:{port}", net::address(slot))).collect(),
            tls,
            user: None,
            record: Arc::new(Record::default()),
            keys: Keys::new(GROUPS),
            leases: Arc::default(),
        };
        let admin = Worker::new(&shared, ADMIN, seed)?;
        let connections = shared.connect()?;
        let endpoints = (1..=members).map(net::endpoint).collect();
        let cluster = SharedState { endpoints, ..shared.clone() }.connect()?;
        let rng = Rng::new(seed, 2);
        let occurrences = BTreeMap::new();
        let sync_mode = SyncMode::Normal;
        let mut testbed = Self {
            members: all,
            proxies,
            shared,
            admin,
            rng,
            occurrences,
            sync_mode,
            joins_with_token: has_keyspace,
            spared: None,
            recovery: RECOVERY,
            clock_jump_s_max: u64::MAX,
            helpers,
            connections,
            cluster,
        };
        for member in &mut testbed.members {
            member.start()?;
        }
        if has_keyspace {
            let rules = v1::Rules::default();
            testbed.create_keyspace(net::KEYSPACE, Some(port), rules, ranges).await?;
        }
        testbed.wait_serving(Instant::now() + RECOVERY).await?;
        Ok(testbed)
    }

    /// Waits until all members have started, and creates a keyspace with its keys in so many ranges.
    pub async fn create_keyspace(
        &self,
        name: &str,
        port: Option<u16>,
        rules: v1::Rules,
        ranges: usize,
    ) -> Result<()> {
        let end = Instant::now() + self.recovery;
        while self.list(None).await?.iter().any(|member| member.client_urls.is_empty()) {
            ensure!(Instant::now() < end, "a member has not started");
            sleep(POLL).await;
        }
        let settings = v1::KeyspaceSettings { port: port.map(u32::from), ..Default::default() };
        let request = v1::KeyspaceCreateRequest {
            name: name.to_owned(),
            settings: Some(settings),
            rules: Some(rules),
            split_at: self.shared.keys.boundaries(ranges - 1),
            ..Default::default()
        };
        self.call_any("keyspace create", None, method::keyspaces::CREATE, &request, &[]).await
    }

    /// Returns the member ID of a slot. The responses for a keyspace may come from another member.
    pub async fn id(&self, slot: Slot) -> Result<u64> {
        let call = self.cluster[slot - 1].call(method::maintenance::STATUS, &pb::StatusRequest {});
        let status: pb::StatusResponse = received(timeout(STATUS_TIMEOUT, call).await)?;
        Ok(status.header.context("the response has no header")?.member_id)
    }

    /// Returns the slots of all members.
    #[must_use]
    pub fn slots(&self) -> Vec<Slot> {
        (1..=self.members.len()).collect()
    }

    /// Returns the member in a slot.
    pub fn member(&mut self, slot: Slot) -> &mut Member {
        &mut self.members[slot - 1]
    }

    /// Returns the connection to a member for requests that are not recorded.
    #[must_use]
    pub fn connection(&self, slot: Slot) -> &Client {
        &self.connections[slot - 1]
    }

    /// Returns the record of all operations.
    #[must_use]
    pub fn record(&self) -> &Record {
        &self.shared.record
    }

    /// Counts a fault or an operation. Fails if there is no evidence that it has really occurred.
    pub fn record_occurrence(&mut self, kind: Kind, evidence: u64) -> Result<()> {
        let unit = kind.evidence_unit();
        ensure!(evidence > 0, "{kind} was required but did not occur: 0 {unit}");
        let occurrences = self.occurrences.entry(kind).or_default();
        occurrences.times += 1;
        occurrences.evidence += evidence;
        Ok(())
    }

    /// Returns the status of a member.
    pub async fn status(&self, slot: Slot) -> Result<pb::StatusResponse> {
        let call = self.connection(slot).call(method::maintenance::STATUS, &pb::StatusRequest {});
        received(timeout(STATUS_TIMEOUT, call).await)
    }

    /// Returns the slot and the ID of the leader. If several members report that they lead, the one with the highest
    /// term counts.
    pub async fn leader(&self) -> Option<(Slot, u64)> {
        let mut found: Option<(u64, Slot, u64)> = None;
        for slot in self.slots() {
            if let Ok(status) = self.status(slot).await
                && let Some(header) = status.header
                && status.leader != 0
                && status.leader == header.member_id
                && self.id(slot).await.is_ok_and(|id| id == status.leader)
            {
                found = found.max(Some((status.raft_term, slot, status.leader)));
            }
        }
        found.map(|(_, slot, id)| (slot, id))
    }

    /// Returns the slot of the leader, or a random slot if no leader is elected within a second.
    pub async fn leader_or_any(&mut self) -> Slot {
        for _ in 0..20 {
            if let Some((slot, _)) = self.leader().await {
                return slot;
            }
            sleep(POLL).await;
        }
        let slots = self.slots();
        self.rng.choose(&slots)
    }

    /// Returns the member list of the cluster. Does not ask the member in slot `except`.
    pub async fn list(&self, except: Option<Slot>) -> Result<Vec<pb::Member>> {
        let request = pb::MemberListRequest { linearizable: true };
        let response: pb::MemberListResponse =
            self.call_any("member list", except, method::cluster::LIST, &request, &[]).await?;
        Ok(response.members)
    }

    /// Sends a request to one member after the other until one succeeds. An error text from `done` also counts as
    /// success, because an earlier attempt may have had its effect; the response is then empty.
    pub async fn call_any<Q: prost::Message, A: prost::Message + Default>(
        &self,
        what: &str,
        except: Option<Slot>,
        path: &'static str,
        request: &Q,
        done: &[&str],
    ) -> Result<A> {
        let end = Instant::now() + self.recovery;
        let mut last = String::new();
        while Instant::now() < end {
            for slot in self.slots().into_iter().filter(|slot| Some(*slot) != except) {
                match timeout(self.recovery / 6, self.cluster[slot - 1].call(path, request)).await {
                    Ok(Ok(response)) => return Ok(response),
                    Ok(Err(RpcError { message, .. })) if done.contains(&message.as_str()) => {
                        return Ok(A::default());
                    }
                    Ok(Err(error)) => last = format!("m{slot}: {error:?}"),
                    Err(_) => last = format!("m{slot}: no response"),
                }
            }
            sleep(POLL).await;
        }
        bail!("{what} has not succeeded within {} s; last error: {last}", self.recovery.as_secs())
    }

    /// Checks that a member responds to a linearizable read.
    pub async fn serves(&self, slot: Slot) -> Result<()> {
        let request = pb::RangeRequest { key: Bytes::from_static(b"-"), ..Default::default() };
        let call = self.connection(slot).call::<_, pb::RangeResponse>(method::kv::RANGE, &request);
        received(timeout(STATUS_TIMEOUT, call).await).map(drop)
    }

    /// Waits until every member serves. Fails at `end`, or as soon as a process has ended.
    pub async fn wait_serving(&mut self, end: Instant) -> Result<()> {
        for slot in self.slots() {
            loop {
                let Err(error) = self.serves(slot).await else { break };
                self.check_alive()?;
                if Instant::now() >= end {
                    let log = self.member(slot).server.log_end();
                    return Err(error.context(format!("m{slot} does not serve:\n{log}")));
                }
                sleep(POLL).await;
            }
        }
        Ok(())
    }

    /// Fails if the process of a member has ended.
    pub fn check_alive(&mut self) -> Result<()> {
        for member in &mut self.members {
            let (slot, exited) = (member.slot, member.exited()?);
            if let Some(status) = exited {
                bail!("m{slot} ended unexpectedly with {status}:\n{}", member.server.log_end());
            }
            ensure!(member.runs()?, "m{slot} does not run");
        }
        Ok(())
    }

    /// Ends all network faults.
    pub fn heal_network(&mut self) -> Result<()> {
        self.proxies.heal();
        for slot in self.slots() {
            net::heal(slot)?;
        }
        Ok(())
    }

    /// Waits until all members serve and clients can write again.
    pub async fn recover(&mut self) -> Result<()> {
        let end = Instant::now() + self.recovery;
        self.wait_serving(end).await?;
        let before = self.record().acknowledged.load(Ordering::SeqCst);
        while self.record().acknowledged.load(Ordering::SeqCst) < before + PROGRESS_WRITES {
            self.check_alive()?;
            ensure!(
                Instant::now() < end,
                "clients cannot write again within {} s",
                self.recovery.as_secs()
            );
            sleep(POLL).await;
        }
        Ok(())
    }

    /// Returns the hash of a member's data at a revision, and its compact revision.
    pub async fn hash(&self, slot: Slot, revision: i64) -> Result<(u32, i64)> {
        let request = pb::HashKvRequest { revision };
        let call = self.connection(slot).call(method::maintenance::HASH_KV, &request);
        let response: pb::HashKvResponse = received(timeout(STATUS_TIMEOUT * 5, call).await)?;
        Ok((response.hash, response.compact_revision))
    }

    /// Returns the revision up to which a member has applied changes.
    pub async fn revision(&self, slot: Slot) -> Result<i64> {
        let key = Bytes::from_static(b"-");
        let request = pb::RangeRequest { key, serializable: true, ..Default::default() };
        let call = self.connection(slot).call(method::kv::RANGE, &request);
        let response: pb::RangeResponse = received(timeout(STATUS_TIMEOUT, call).await)?;
        Ok(response.header.context("the response has no header")?.revision)
    }

    /// Waits until all members have the same revision and the same hash. Clients must not write any more.
    pub async fn converge(&mut self) -> Result<(i64, u32)> {
        let end = Instant::now() + self.recovery;
        loop {
            let found = self.states().await;
            if let Ok(states) = &found
                && let Some(first) = states.first()
                && states.iter().all(|state| state == first)
            {
                return Ok((first.0, first.1));
            }
            self.check_alive()?;
            ensure!(
                Instant::now() < end,
                "members have not converged (revision, hash, compact revision): {found:?}"
            );
            sleep(POLL * 4).await;
        }
    }

    async fn states(&self) -> Result<Vec<(i64, u32, i64)>> {
        let mut states = Vec::new();
        for slot in self.slots() {
            let revision = self.revision(slot).await?;
            let (hash, compacted) = self.hash(slot, revision).await?;
            states.push((revision, hash, compacted));
        }
        Ok(states)
    }

    /// Returns the last lines of all members' logs.
    #[must_use]
    pub fn logs(&self) -> String {
        let one = |member: &Member| format!("-- m{}\n{}\n", member.slot, member.server.log_end());
        self.members.iter().map(one).collect()
    }
}

fn received<T>(outcome: Result<Result<T, RpcError>, tokio::time::error::Elapsed>) -> Result<T> {
    match outcome {
        Ok(Ok(response)) => Ok(response),
        Ok(Err(error)) => bail!("{error:?}"),
        Err(_) => bail!("no response"),
    }
}
