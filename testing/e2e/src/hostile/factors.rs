//! The factors of a plan. Each takes some of the documented limits to a large value.
//!
//! Bugs hide in the products of factors: a limit holds for each range, and there are many ranges. So a plan combines
//! three to five of them. A test compares this module with the tables of limits in the guides.

use super::discovery::Abuse;
use super::plan::{Action, Call, LARGE_BYTES, Leases, Plan, Watches};
use super::{Flood, Forgery};
use crate::random::Rng;

/// Something that a tenant, or an administrator on its behalf, can make large.
#[derive(Clone, Copy)]
pub struct Factor {
    /// Its name in the output.
    pub name: &'static str,
    /// The limits that it approaches or exceeds. Each is the beginning of a row in a table of limits, or a name for `--limit consul.NAME`.
    pub limits: &'static [&'static str],
    pub(super) raise: fn(&mut Plan, &mut Rng),
}

/// Adds many calls of one of these kinds.
fn call(plan: &mut Plan, rng: &mut Rng, kinds: &[Call]) {
    let call = rng.choose(kinds);
    plan.actions.push(Action::draw(rng, call));
}

/// Adds many calls of one of these kinds for service discovery.
fn abuse(plan: &mut Plan, rng: &mut Rng, kinds: &[Abuse]) {
    let abuse = rng.choose(kinds);
    call(plan, rng, &[Call::Discovery(abuse)]);
}

/// All factors.
pub const FACTORS: &[Factor] = &[
    Factor {
        name: "ranges",
        limits: &[
            "data ranges in a keyspace",
            "pending queries of a",
            "reads of a split keyspace on",
            "transactions under way",
        ],
        raise: |plan, rng| plan.data.ranges = rng.choose(&[24, 72, 256, 1_000]),
    },
    Factor {
        name: "long boundaries",
        limits: &["length of a boundary", "prefixes with rules"],
        raise: |plan, rng| {
            plan.data.ranges = plan.data.ranges.max(72);
            (plan.data.boundary_bytes, plan.prefixes) = (512, rng.choose(&[0, 32]));
        },
    },
    Factor {
        name: "splits and merges",
        limits: &["queued splits and merges", "keys and values in a step of a merge"],
        raise: |plan, rng| plan.splits_and_merges = rng.choose(&[1, 16, 200]),
    },
    Factor {
        name: "backups",
        limits: &[
            "uploads of backups",
            "compacted history and changes",
            "memory for the changes in a restore",
        ],
        raise: |plan, rng| {
            plan.backup_backlog_bytes = Some(rng.choose(&[1 << 20, 1 << 30]));
            call(plan, rng, &[Call::Leases, Call::Roles, Call::DeleteAll { prev_kv: false }]);
            call(plan, rng, &[Call::Compact]);
        },
    },
    Factor {
        name: "long keys",
        limits: &[
            "size of a request",
            "work for a write after its timeout",
            "written memtables that long writes",
        ],
        raise: |plan, rng| {
            plan.data.key_bytes = rng.choose(&[30_000, 700_000, 700_000, LARGE_BYTES]);
            (plan.data.keys, plan.data.value_bytes) = (usize::MAX, 0);
        },
    },
    Factor {
        name: "large values",
        limits: &[
            "[memory of all clients]",
            "real memory of the process",
            "wait for the memory",
            "memory of the requests in flight",
        ],
        raise: |plan, rng| {
            (plan.data.keys, plan.data.value_bytes) =
                (usize::MAX, LARGE_BYTES - plan.data.key_bytes);
            call(plan, rng, &[Call::PutLarge, Call::ReadLarge]);
        },
    },
    Factor {
        name: "many keys",
        limits: &["work for a write on the thread", "counts of keys"],
        raise: |plan, rng| {
            plan.data.keys = usize::MAX;
            call(plan, rng, &[Call::DeleteAll { prev_kv: false }, Call::DeleteSome, Call::Compact]);
        },
    },
    Factor {
        name: "responses",
        limits: &["keys and values that a write returns"],
        raise: |plan, rng| {
            call(plan, rng, &[Call::DeleteAll { prev_kv: true }, Call::List { writes: true }]);
            plan.actions.push(Action { operations: 127, ..Action::once(Call::ListKeys) });
        },
    },
    Factor {
        name: "operations",
        limits: &[
            "operations in each list",
            "compares and operations of a transaction",
            "requests that wait for the core",
            "pending requests of one range",
        ],
        raise: |plan, rng| {
            call(plan, rng, &[Call::Compare { writes: true }, Call::Compare { writes: false }])
        },
    },
    Factor {
        name: "kept values",
        limits: &["keys and values that one request puts", "entries that ranges cache"],
        raise: |plan, rng| call(plan, rng, &[Call::KeepLarge, Call::KeepValues]),
    },
    Factor {
        name: "leases of a transaction",
        limits: &[
            "different leases in a transaction",
            "leases that a user without",
            "spans that the sequencer records",
        ],
        raise: |plan, rng| {
            (plan.data.keys, plan.data.leases) = (plan.data.keys.max(36_000), Leases::Many(1_000));
            let is_root = !rng.one_in(3);
            let attach = Action {
                is_nested: true,
                operations: 1_000,
                is_root,
                ..Action::once(Call::Attach)
            };
            plan.actions.push(attach);
        },
    },
    Factor {
        name: "leases",
        limits: &["leases in a keyspace", "`keyspace locks`"],
        raise: |plan, rng| {
            if plan.data.leases == Leases::None {
                plan.data.leases = rng.choose(&[Leases::One, Leases::Many(20_000)]);
                plan.data.keys = plan.data.keys.max(20_000);
            }
            call(plan, rng, &[Call::Leases, Call::Revoke, Call::KeepAlives]);
        },
    },
    Factor {
        name: "watches",
        limits: &["watches of a keyspace", "events of one revision"],
        raise: |plan, rng| {
            plan.watches = Watches::draw(rng);
            call(plan, rng, &[Call::PutLarge, Call::DeleteAll { prev_kv: false }]);
        },
    },
    Factor {
        name: "unread streams",
        limits: &[
            "streams and waiting calls",
            "speed of a client",
            "unread bytes of a forwarded call",
            "snapshots that tenants receive",
            "time in which a client must read",
        ],
        raise: |plan, rng| call(plan, rng, &[Call::Stream, Call::Snapshot, Call::Locks]),
    },
    Factor {
        name: "large reads",
        limits: &["large reads and hashes", "written memtables that long reads"],
        raise: |plan, rng| {
            call(plan, rng, &[Call::List { writes: false }, Call::Hash, Call::Outlast])
        },
    },
    Factor {
        name: "users",
        limits: &[
            "users, roles and permissions in a keyspace",
            "length of the name of a user",
            "permissions of users that",
        ],
        raise: |plan, rng| call(plan, rng, &[Call::Roles]),
    },
    Factor {
        name: "guards",
        limits: &["[guards]", "length of a guarded prefix", "fencing tokens of a call"],
        raise: |plan, rng| call(plan, rng, &[Call::Guards]),
    },
    Factor {
        name: "logins",
        limits: &["passwords that are hashed", "bcrypt cost", "memory for verified tokens"],
        raise: |plan, rng| call(plan, rng, &[Call::Logins, Call::Tokens]),
    },
    Factor {
        name: "connections",
        limits: &["open files at which", "connections to the peer port", "lists of clients"],
        raise: |plan, rng| {
            call(plan, rng, &[Call::Connect, Call::ConnectAsPeer]);
            plan.actions.push(Action { is_root: true, ..Action::draw(rng, Call::ListClients) });
        },
    },
    Factor {
        name: "quota and rate",
        limits: &[
            "size of a keyspace",
            "[calls, rows and bytes]",
            "changes of its leader",
            "calls whose [spans]",
        ],
        raise: |plan, rng| {
            (plan.is_near_quota, plan.rate_limit) = (true, rng.choose(&[0, 1_000]));
            call(plan, rng, &[Call::PutLarge, Call::MoveLeader]);
        },
    },
    Factor {
        name: "restore",
        limits: &[
            "leases, users and roles in a restored",
            "alarms in a restored",
            "puts of one revision in a restored",
        ],
        raise: |plan, rng| {
            plan.is_restored = true;
            call(plan, rng, &[Call::Alarms, Call::Roles, Call::Leases]);
        },
    },
    Factor {
        name: "entries",
        limits: &[
            "value_bytes_max",
            "key_bytes_max",
            "listed_keys_max",
            "txn_ops_max",
            "deletions_bytes_max",
            "responses above 256 KiB that service discovery decodes",
        ],
        raise: |plan, rng| {
            abuse(plan, rng, &[Abuse::Values, Abuse::Entries]);
            abuse(plan, rng, &[Abuse::Trees, Abuse::Lists]);
        },
    },
    Factor {
        name: "instances",
        limits: &[
            "name_bytes_max",
            "record_bytes_max",
            "checks_max",
            "state_bytes_max",
            "all_states_bytes_max",
            "deregister_s_min",
        ],
        raise: |plan, rng| {
            abuse(plan, rng, &[Abuse::Instances, Abuse::RawRecords]);
            abuse(plan, rng, &[Abuse::Lists]);
        },
    },
    Factor {
        name: "checks",
        limits: &[
            "output_bytes_max",
            "active_checks_max",
            "running_checks_max",
            "checks_per_s_max",
            "check_lookups_max",
            "check_interval_ms_min",
            "check_timeout_s_max",
            "check_output_interval_s",
        ],
        raise: |plan, rng| {
            abuse(plan, rng, &[Abuse::Checks, Abuse::RawChecks]);
            abuse(plan, rng, &[Abuse::CheckerKey, Abuse::Lists]);
        },
    },
    Factor {
        name: "queries",
        limits: &[
            "options_max",
            "filter_bytes_max",
            "filter_terms_max",
            "filter_work_bytes_max",
            "answer_bytes_max",
            "answer_cache_bytes",
            "blocking_queries_max",
            "wait_s_max",
        ],
        raise: |plan, rng| {
            abuse(plan, rng, &[Abuse::Values]);
            abuse(plan, rng, &[Abuse::Waits, Abuse::Lists, Abuse::Prefixes]);
        },
    },
    Factor {
        name: "sessions",
        limits: &["session_ttl_s_min", "token_cache_bytes"],
        raise: |plan, rng| {
            abuse(plan, rng, &[Abuse::Sessions, Abuse::Duplicates, Abuse::RawSessions]);
            abuse(plan, rng, &[Abuse::Tokens, Abuse::Wipe]);
        },
    },
    Factor {
        name: "unauthenticated clients",
        limits: &["memory for the lists of a", "fields of an administrative request"],
        raise: |plan, rng| {
            call(plan, rng, &[Call::Unauthenticated, Call::Discovery(Abuse::LongNames)])
        },
    },
    Factor {
        name: "source",
        limits: &["large responses of all sources", "a response of a source"],
        raise: |plan, rng| plan.flood = Some(rng.choose(Flood::ALL)),
    },
    Factor {
        name: "forgery",
        limits: &[
            "memory for the leases, users and roles of a backup",
            "an object that a node reads",
        ],
        raise: |plan, rng| {
            plan.forgery = Some(rng.choose(&[Forgery::Rows, Forgery::Description, Forgery::Role]))
        },
    },
];

#[cfg(test)]
mod tests {
    use super::*;

    /// The limits that no call of a tenant and no data in its keyspace can approach.
    const OUT_OF_REACH: &[&str] = &[
        // Only administrators multiply these.
        "data ranges in a cluster",
        "running [jobs]",
        "calls that list, verify, erase or restore backups",
        "snapshots of [sources]",
        "copies and restores that a node",
        "problems of one kind",
        "record of the names of deleted",
        // These need certificates. The tests of TLS have them.
        "possible issuers in a chain",
        "names times name constraints",
        "warnings about expiring certificates",
        // These concern the port for DNS, which knows no tenants. Its own tests have them.
        "dns_cache_bytes",
        "dns_udp_bytes_max",
        "dns_private_bytes_per_s",
        "dns_public_bytes_per_s",
        "dns_connections_max",
        // These need a small disk or quota. The tests of disks and of imports have them.
        "deleted keys of a range",
        "data that a file, a backup or a source",
        "file of a source's snapshot",
        // This needs a source. The tests of the crate `migration` have one.
        "a token that a node passes on",
        // These need a forged snapshot. The fuzzer and the tests of restores have them.
        "revision and auth revision of a restored",
        "key, and key with its value, in a restored",
        "one user with its roles, in a restored",
    ];

    /// The rows of all tables whose first column is `limit`, without their first bar, and the limits of service discovery.
    fn documented() -> Vec<String> {
        let mut rows = Vec::new();
        for page in ["reference/limits", "guides/ranges"] {
            let path = format!("{}/../../docs/{page}.md", env!("CARGO_MANIFEST_DIR"));
            let text = std::fs::read_to_string(path).unwrap();
            let before = rows.len();
            for table in text.split("\n| limit |").skip(1) {
                let lines = table.lines().skip(2);
                rows.extend(lines.map_while(|line| line.strip_prefix("| ")).map(String::from));
            }
            assert!(rows.len() > before, "{page}.md has no table of limits");
        }
        rows.extend(discovery::Limits::ALL.iter().map(|(name, ..)| (*name).to_owned()));
        rows
    }

    #[test]
    fn each_documented_limit_belongs_to_a_factor() {
        let known: Vec<&str> =
            FACTORS.iter().flat_map(|factor| factor.limits).chain(OUT_OF_REACH).copied().collect();
        let rows = documented();
        for row in &rows {
            let count = known.iter().filter(|&&limit| row.starts_with(limit)).count();
            assert_eq!(count, 1, "let one factor raise this limit: {row}");
        }
        for limit in known {
            assert!(
                rows.iter().any(|row| row.starts_with(limit)),
                "no guide has the limit {limit:?}"
            );
        }
    }
}
