//! The settings of a member.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use node_core::{CoreSettings, ShardCount};

use crate::memory::Memory;
use crate::runtime::ClockErrorSource;

/// With a lower speed, the receiver of a replica would give up between two of its parts.
const MOVE_BYTES_PER_S_MIN: u64 = 1 << 20;

/// Whether the member starts a cluster or joins one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum InitialState {
    /// The member belongs to a new cluster. All its members start with the same, empty state.
    #[default]
    New,
    /// The cluster exists. This member was added to it and receives its state.
    Existing,
}

/// The settings of a member. [`Config::single`] is a cluster of one on the default ports.
#[derive(Clone, Debug)]
pub struct Config {
    /// Human-readable name, unique in the cluster.
    pub name: String,
    /// The directory for all durable data.
    pub data_dir: PathBuf,
    /// The directory for the log, if it is not in the data directory.
    pub log_dir: Option<PathBuf>,
    /// URLs on which the member accepts connections of peers.
    pub listen_peer_urls: Vec<String>,
    /// The certificates for connections with peers. Required if a peer URL begins with `https`.
    pub peer_tls: Option<net::tls::Settings>,
    /// Whether to accept a certificate that is not valid for the peer URLs of the member that presents it. Then each
    /// member can impersonate the others.
    pub peer_hosts_unchecked: bool,
    /// URLs at which peers reach this member.
    pub advertise_peer_urls: Vec<String>,
    /// URLs at which clients reach this member. Clients receive them in member lists.
    pub advertise_client_urls: Vec<String>,
    /// The initial members: name -> peer URLs. Ignored if the member has a state.
    pub initial_cluster: BTreeMap<String, Vec<String>>,
    /// Whether the operator has chosen `initial_cluster`. Otherwise it is the default, which has only this member.
    pub is_initial_cluster_explicit: bool,
    /// Distinguishes clusters that use the same URLs.
    pub initial_cluster_token: String,
    /// Whether the member starts a cluster or joins one. Ignored if the member has a state.
    pub initial_state: InitialState,
    /// If this is not empty, the first start asks the members at these peer URLs to add this node, and ignores the three
    /// settings above.
    pub join_urls: Vec<String>,
    /// The token that permits this.
    pub join_token: String,
    /// The set to which this node belongs. [`Node::bootstrap`](crate::Node::bootstrap) then replaces the five settings above.
    pub set: Option<crate::NodeSet>,
    /// The number of connections to the peer ports whose peers are not identified yet. A low limit for open files
    /// reduces it.
    pub peer_handshakes_max: usize,
    /// Create a cluster with one member from the state of this member. For disaster recovery, if the majority is
    /// permanently lost. It acts only once, until a start has gone without it.
    pub force_new_cluster: bool,
    /// The amount that `force_new_cluster` adds to the revision of each keyspace, instead of taking a revision from the clock. With 0,
    /// single-range keyspaces without guards keep their revisions.
    pub forced_bump: Option<u64>,
    /// The interval between heartbeats of a leader.
    pub heartbeat_interval: Duration,
    /// How long a follower waits for a leader before it campaigns. The actual time is random, between one and two times
    /// this value.
    pub election_timeout: Duration,
    /// Hold a pre-vote before each election, so that a member that cannot win does not disturb the cluster.
    pub pre_vote: bool,
    /// How far the wall clock can be from the true time.
    pub clock_error: ClockErrorSource,
    /// The maximum number of pending requests. Further ones fail with "too many requests". A large one counts several
    /// times, so that all together have at most half of [`Memory::client_bytes`].
    pub requests_in_flight_max: usize,
    /// The maximum number of these requests that wait in one keyspace other than `default`.
    pub range_requests_max: usize,
    /// The maximum size of uncommitted proposals. Further ones fail with "too many requests".
    pub uncommitted_bytes_max: usize,
    /// The settings that the core uses as they are.
    pub core: CoreSettings,
    /// The sizes of caches and memtables.
    pub memory: Memory,
    /// The maximum time between a change and the memtable flush that includes it.
    pub memtable_flush_interval: Duration,
    /// The number of entries that remain in the log after a memtable flush, for slow followers.
    pub snapshot_catchup_entries: u64,
    /// Like `snapshot_catchup_entries`, for each keyspace other than `default`, if it is lower. There may be many keyspaces, and each entry
    /// uses 16 bytes of memory in addition to its space in the log.
    pub range_catchup_entries: u64,
    /// The maximum number of changes that one step of garbage collection after a compaction examines.
    pub compaction_batch: usize,
    /// Limits of the API.
    pub limits: keyspace::Limits,
    /// Executes the requests of backups. The default refuses all of them.
    pub stores: std::sync::Arc<dyn backup::store::Stores>,
}

impl Config {
    /// The settings of a cluster with one member and the default ports.
    #[must_use]
    pub fn single(data_dir: PathBuf) -> Config {
        let peer = "http://localhost:2380".to_owned();
        Config {
            name: "default".to_owned(),
            data_dir,
            log_dir: None,
            listen_peer_urls: vec![peer.clone()],
            peer_tls: None,
            peer_hosts_unchecked: false,
            advertise_peer_urls: vec![peer.clone()],
            advertise_client_urls: vec!["http://localhost:2379".to_owned()],
            initial_cluster: BTreeMap::from([("default".to_owned(), vec![peer])]),
            is_initial_cluster_explicit: false,
            initial_cluster_token: "etcd-cluster".to_owned(),
            initial_state: InitialState::New,
            join_urls: Vec::new(),
            join_token: String::new(),
            set: None,
            peer_handshakes_max: 256,
            force_new_cluster: false,
            forced_bump: None,
            heartbeat_interval: Duration::from_millis(100),
            election_timeout: Duration::from_secs(1),
            pre_vote: true,
            clock_error: ClockErrorSource::Kernel,
            requests_in_flight_max: 65_536,
            range_requests_max: 4_096,
            uncommitted_bytes_max: 512 << 20,
            core: CoreSettings {
                shards: ShardCount::for_cores(
                    std::thread::available_parallelism().map_or(1, usize::from),
                ),
                ..CoreSettings::default()
            },
            memory: Memory::of_this_process(),
            memtable_flush_interval: Duration::from_secs(30),
            snapshot_catchup_entries: 5_000,
            range_catchup_entries: 500,
            compaction_batch: mvcc::Limits::default().collect_changes,
            limits: keyspace::Limits::default(),
            stores: std::sync::Arc::new(backup::store::NoStores),
        }
    }

    /// Checks the settings that only matter when a member starts for the first time.
    ///
    /// # Errors
    /// Returns the first problem as a message for the operator.
    pub fn validate(&self) -> Result<(), String> {
        let own = self.listen_peer_urls.iter().chain(&self.advertise_peer_urls);
        let mut urls: Vec<_> = own.chain(&self.join_urls).collect();
        if self.join_urls.is_empty() {
            urls.extend(self.initial_cluster.values().flatten());
        }
        for url in urls {
            if parse_url(url)?.tls && self.peer_tls.is_none() {
                return Err(format!(
                    "{url} needs certificates for TLS between members (--peer-cert-file, --peer-key-file)"
                ));
            }
        }
        if self.join_urls.is_empty() { self.validate_initial_cluster() } else { Ok(()) }
    }

    /// Whether the first start creates a new cluster.
    pub(crate) fn bootstraps_cluster(&self) -> bool {
        self.initial_state == InitialState::New && self.join_urls.is_empty() && self.set.is_none()
    }

    /// Whether these settings found a cluster only after [`init`](crate::init), because other machines can join it.
    #[must_use]
    pub fn needs_init(&self) -> bool {
        let may_found =
            self.set.is_some() || self.bootstraps_cluster() && !self.is_initial_cluster_explicit;
        let mut urls = self.listen_peer_urls.iter().chain(&self.advertise_peer_urls);
        may_found && !urls.all(|url| parse_url(url).is_ok_and(|url| url.is_local()))
    }

    /// Whether this member has started before. It then ignores the settings for a new cluster.
    #[must_use]
    pub fn has_data(&self) -> bool {
        storage::data_dir::has_owner(&self.data_dir)
    }

    /// The small files in the data directory.
    #[must_use]
    pub fn side_files(&self) -> crate::SideFiles {
        crate::SideFiles::new(vfs::RealDisk, &self.data_dir)
    }

    /// Checks the settings that matter at every start.
    ///
    /// # Errors
    /// Returns the problem as a message for the operator.
    pub fn validate_limits(&self) -> Result<(), String> {
        let entry_bytes_max = storage::log::Options::default().entry_bytes_max();
        let keyspace::Limits { write_batch_bytes_max, max_request_bytes, .. } = self.limits;
        if write_batch_bytes_max > entry_bytes_max - raft::Payload::OVERHEAD_BYTES {
            return Err(format!(
                "write batches of up to {write_batch_bytes_max} bytes do not fit into an entry of the log, \
                 which can have {entry_bytes_max} bytes"
            ));
        }
        if self.election_timeout < 5 * self.heartbeat_interval {
            return Err(format!(
                "--election-timeout[{}ms] should be at least as 5 times as \
                 --heartbeat-interval[{}ms]",
                self.election_timeout.as_millis(),
                self.heartbeat_interval.as_millis()
            ));
        }
        if self.memory.memtable_flush_bytes > self.memory.memtable_bytes_max / 4 {
            return Err(
                "memtable_bytes_max must be at least 4 times memtable_flush_bytes".to_owned()
            );
        }
        if !(1..=100).contains(&self.core.control.background_percent) {
            return Err("--background-percent must be between 1 and 100".to_owned());
        }
        if self.core.move_bytes_per_s < MOVE_BYTES_PER_S_MIN {
            return Err(format!("--move-bytes-per-second must be at least {MOVE_BYTES_PER_S_MIN}"));
        }
        if self.core.apply_at_once == 0 {
            return Err("apply_at_once must not be 0, because no entry would be applied".to_owned());
        }
        let request_bytes_max = self.limits.request_bytes_max();
        if max_request_bytes > request_bytes_max {
            return Err(format!(
                "--max-request-bytes={max_request_bytes} is too high for an entry of the log: \
                 the maximum is {request_bytes_max}"
            ));
        }
        Ok(())
    }

    /// Checks the list of the initial members. A restore needs nothing else, because it connects to none of them.
    pub(crate) fn validate_initial_cluster(&self) -> Result<(), String> {
        let mut seen = BTreeMap::new();
        for (name, urls) in &self.initial_cluster {
            if urls.is_empty() {
                return Err(format!("member {name} of --initial-cluster has no URL"));
            }
            for url in urls {
                parse_url(url)?;
                if let Some(other) = seen.insert(url, name) {
                    return Err(format!(
                        "--initial-cluster gives {url} to both {other} and {name}"
                    ));
                }
            }
        }
        let Some(own) = self.initial_cluster.get(&self.name) else {
            return Err(format!(
                "couldn't find local name \"{}\" in the initial cluster configuration: add it \
                 to --initial-cluster or set --name to one of {:?}",
                self.name,
                self.initial_cluster.keys().collect::<Vec<_>>()
            ));
        };
        let sorted = |urls: &[String]| {
            let mut urls = urls.to_vec();
            urls.sort();
            urls
        };
        if sorted(own) != sorted(&self.advertise_peer_urls) {
            return Err(format!(
                "--initial-cluster has {}={own:?} but --initial-advertise-peer-urls is {:?}: \
                 they must be the same",
                self.name, self.advertise_peer_urls
            ));
        }
        Ok(())
    }
}

fn parse_url(url: &str) -> Result<net::Url, String> {
    url.parse().map_err(|error| format!("{error}"))
}
