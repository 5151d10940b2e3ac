//! What the hostile tenant does in one round. A plan is small, except for its [factors](super::factors).

use std::time::Duration;

use super::discovery::Abuse;
use super::factors::{FACTORS, Factor};
use crate::random::Rng;

/// Almost the largest request.
pub(super) const LARGE_BYTES: usize = 1_400_000;

/// More keys would only take longer to write.
const KEYS_MAX: usize = 300_000;

/// What each key counts in addition to its length.
const KEY_OVERHEAD_BYTES: usize = 100;

/// Almost the largest response of the nodes.
const RESPONSE_BYTES: usize = 90_000_000;

/// One round.
#[derive(Clone, Debug, Default)]
pub struct Plan {
    /// The names of its factors.
    pub factors: Vec<&'static str>,
    /// The keys that the tenant writes first.
    pub data: Data,
    /// Whether the administrator then lowers the quota, so that only 20 kB are left.
    pub is_near_quota: bool,
    /// The rate limit that it then sets, or 0.
    pub rate_limit: u32,
    /// The number of prefixes with rules of their own.
    pub prefixes: usize,
    /// The number of splits that it queues before the attack. It then asks for as many merges.
    pub splits_and_merges: usize,
    /// Whether it restores a snapshot of the keyspace after the attack.
    pub is_restored: bool,
    /// If the keyspace has a continuous backup: the limit of what waits for it. The backup is restored after the attack.
    pub backup_backlog_bytes: Option<u64>,
    /// The watches that the tenant creates next.
    pub watches: Watches,
    /// What it does then, in this order.
    pub actions: Vec<Action>,
    /// How a source of the tenant answers, if the administrator lets a keyspace follow one.
    pub flood: Option<super::Flood>,
    /// What the tenant has put into a backup, if the administrator restores one.
    pub forgery: Option<super::Forgery>,
    /// Whether the nodes are killed before their background work has ended.
    pub is_killed_early: bool,
}

/// The keys of the tenant. It also has one large value, and one key with a lease.
#[derive(Clone, Copy, Debug, Default)]
pub struct Data {
    /// The number of keys.
    pub keys: usize,
    /// The length of each key; at least 16 is used.
    pub key_bytes: usize,
    /// The length of each value.
    pub value_bytes: usize,
    /// Whether keys and values are filled with zeros, which compress well and need escaping. Otherwise they are random.
    pub has_zeros: bool,
    /// The leases of the keys.
    pub leases: Leases,
    /// The number of ranges over which the keys are spread. With 0, the keyspace is not split.
    pub ranges: usize,
    /// The length of their boundaries; at least 5 is used.
    pub boundary_bytes: usize,
}

/// How keys are attached to leases.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Leases {
    /// They have none.
    #[default]
    None,
    /// All have the same.
    One,
    /// Neighbours have different ones, out of this number.
    Many(i64),
}

/// Watches of all keys, on each node.
#[derive(Clone, Copy, Debug, Default)]
pub struct Watches {
    /// Their number on each node.
    pub count: usize,
    /// The number of streams for them on each node, at least 1.
    pub streams: usize,
    /// Whether each has another `range_end`.
    pub are_distinct: bool,
    /// Whether they ask for previous values.
    pub prev_kv: bool,
    /// Whether they accept fragments.
    pub fragment: bool,
    /// Whether they begin at the first revision.
    pub from_start: bool,
    /// Whether the tenant reads their events.
    pub are_read: bool,
}

/// Equal calls that the tenant sends at once, to all nodes.
#[derive(Clone, Copy, Debug)]
pub struct Action {
    /// The kind of the calls.
    pub call: Call,
    /// Their number.
    pub calls: usize,
    /// The number of operations in each transaction, or of items that a call creates.
    pub operations: usize,
    /// Whether operations are spread over inner transactions. Otherwise too many make the request invalid.
    pub is_nested: bool,
    /// Whether the caller is root. Otherwise it is a user that may read and write all keys.
    pub is_root: bool,
    /// After this time, the tenant disconnects.
    pub patience: Duration,
}

/// What a call does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Call {
    /// Deletes all keys.
    DeleteAll {
        /// Whether it returns their values.
        prev_kv: bool,
    },
    /// Deletes its share of the keys.
    DeleteSome,
    /// Revokes a lease.
    Revoke,
    /// Puts two values of 700 kB.
    PutLarge,
    /// Puts a key with a lease 300 times, and rewrites the large value with `ignore_value` in each operation.
    KeepLarge,
    /// Rewrites as many keys with `ignore_value` as it has operations.
    KeepValues,
    /// Compares all keys in each operation.
    Compare {
        /// Whether it also puts a key.
        writes: bool,
    },
    /// Reads all keys in each operation, sorted by value or not.
    List {
        /// Whether it also puts a key.
        writes: bool,
    },
    /// Reads only the keys in each operation, and puts a key.
    ListKeys,
    /// Gives another lease one more key in each operation.
    Attach,
    /// Reads the large value in each operation, and puts a key.
    ReadLarge,
    /// Streams all keys, and does not read the response.
    Stream,
    /// Grants leases, lists all leases, and lists the keys of one.
    Leases,
    /// Adds roles with permissions, grants them to the user, and lets it read.
    Roles,
    /// Adds a user whose hash has the highest cost, and logs in.
    Logins,
    /// Opens a stream of keep-alives, and does not read it.
    KeepAlives,
    /// Waits for one lock.
    Locks,
    /// Requests a snapshot, and does not read it.
    Snapshot,
    /// Hashes all keys.
    Hash,
    /// Waits for the writes of the earlier calls, and puts 1.4 MB for each operation. Then it begins a read that takes minutes.
    Outlast,
    /// Compacts the whole history.
    Compact,
    /// Opens a connection of its own, reads a key, and stays idle.
    Connect,
    /// Opens a connection to a peer port, and sends nothing.
    ConnectAsPeer,
    /// Lets all nodes list and rank the clients.
    ListClients,
    /// Logs in, and uses the token once.
    Tokens,
    /// Moves the leader to another node.
    MoveLeader,
    /// Activates an alarm for a member that does not exist.
    Alarms,
    /// Adds guards with long queues for their locks, and tries to write their keys without the current token.
    Guards,
    /// Without a password, sends a list of empty items to any field of any method.
    Unauthenticated,
    /// Uses service discovery.
    Discovery(Abuse),
}

impl Call {
    pub(super) fn deletes(self) -> bool {
        matches!(
            self,
            Self::DeleteAll { .. }
                | Self::DeleteSome
                | Self::Revoke
                | Self::Discovery(Abuse::Entries | Abuse::Wipe | Abuse::Prefixes)
        )
    }
}

impl Action {
    /// One call of root with one operation.
    #[must_use]
    pub fn once(call: Call) -> Self {
        let patience = Duration::from_secs(60);
        Self { call, calls: 1, operations: 1, is_nested: false, is_root: true, patience }
    }

    pub(super) fn draw(rng: &mut Rng, call: Call) -> Self {
        Self {
            call,
            calls: rng.choose(&[1, 16, 300, 3_000]),
            operations: rng.choose(&[1, 4, 120, 3_000]),
            is_nested: rng.one_in(2),
            is_root: rng.one_in(2),
            patience: Duration::from_secs(rng.choose(&[1, 10])),
        }
    }
}

impl Watches {
    pub(super) fn draw(rng: &mut Rng) -> Self {
        Self {
            count: rng.choose(&[10, 1_500, 1_500, 20_000]),
            streams: rng.choose(&[1, 1, 1_500]),
            are_distinct: !rng.one_in(4),
            prev_kv: rng.one_in(2),
            fragment: rng.one_in(3),
            from_start: rng.one_in(4),
            are_read: rng.one_in(2),
        }
    }
}

impl Plan {
    /// The plan of a seed, with three to five factors. Those with the names in `given` are among them. Its keys and values have at
    /// most `data_bytes` together.
    ///
    /// # Panics
    /// If no factor has one of the names.
    #[must_use]
    pub fn draw(seed: u64, given: &[&str], data_bytes: usize) -> Self {
        let rng = &mut Rng::new(seed, 0);
        let mut names = given.to_vec();
        let count = rng.choose(&[3, 4, 5]);
        while names.len() < count {
            let Factor { name, .. } = rng.choose(FACTORS);
            names.extend((!names.contains(&name)).then_some(name));
        }

        let data = Data { keys: 1_000, key_bytes: 16, has_zeros: rng.one_in(2), ..Data::default() };
        let mut plan = Self { data, is_killed_early: rng.one_in(3), ..Self::default() };
        for factor in FACTORS.iter().filter(|factor| names.contains(&factor.name)) {
            (factor.raise)(&mut plan, rng);
            plan.factors.push(factor.name);
        }
        assert_eq!(plan.factors.len(), names.len(), "an unknown factor is among {given:?}");
        if plan.actions.is_empty() {
            plan.actions.push(Action::draw(rng, Call::List { writes: true }));
        }

        let Data { keys, key_bytes, value_bytes, .. } = &mut plan.data;
        *keys = (*keys)
            .min(data_bytes / (*key_bytes + *value_bytes + KEY_OVERHEAD_BYTES))
            .min(KEYS_MAX);
        // The worst request stays just below the limit in each range.
        let Data { keys, key_bytes, ranges, .. } = plan.data;
        let range_bytes = keys.div_ceil(ranges.max(1)).max(1) * (key_bytes + KEY_OVERHEAD_BYTES);
        for action in plan.actions.iter_mut().filter(|action| action.call == Call::ListKeys) {
            action.operations = action.operations.min(RESPONSE_BYTES / range_bytes).max(1);
        }
        // The other calls need the keys, and an alarm refuses writes.
        let is_late = |call: Call| call.deletes() && call != Call::Discovery(Abuse::Entries);
        let order = |call: Call| (call == Call::Alarms, call == Call::Compact, is_late(call));
        plan.actions.sort_by_key(|action| order(action.call));
        plan
    }
}
