//! The options for [`node::Config`]: how a node finds its cluster, elects leaders and moves replicas.

use std::path::PathBuf;
use std::time::Duration;

use net::Url;
use node::CLOCK_ERROR_MAX;
use node::{AutoCompaction, ClockErrorSource, InitialState};

use super::tuning::Tuning;
use super::{limits, set};
use crate::flags::Flags;
use crate::list;
use crate::units::parse_duration;

/// The election timeout must be at least this many heartbeat intervals.
const HEARTBEATS_PER_ELECTION_MIN: u32 = 5;
/// With a longer timeout, clients would see an outage after each failure of the leader.
const ELECTION_TIMEOUT_MAX: Duration = Duration::from_secs(50);
/// A smaller bound is probably a number without a unit in the configuration file, which means nanoseconds.
const CLOCK_ERROR_MIN: Duration = Duration::from_micros(1);

/// Reads the settings of the node. `own` are its advertised peer URLs.
pub(super) fn read(
    flags: &Flags,
    tuning: &Tuning,
    data_dir: PathBuf,
    own: &[Url],
    warnings: &mut Vec<String>,
) -> Result<node::Config, String> {
    let mut node = node::Config::single(data_dir);
    node.log_dir = flags.wal_dir.clone().filter(|dir| !dir.is_empty()).map(PathBuf::from);

    node.join_urls = join_urls(flags, own)?;
    set(&mut node.join_token, flags.join_token.clone());
    if !node.join_urls.is_empty() {
        // Commands find nodes by their names, so each needs its own.
        set(&mut node.name, own.first().and_then(address));
    }
    set(&mut node.name, flags.name.clone());
    set(&mut node.initial_cluster_token, flags.initial_cluster_token.clone());
    let lists = [&flags.initial_cluster, &flags.discovery_srv, &flags.discovery_token];
    node.is_initial_cluster_explicit = lists.into_iter().flatten().any(|list| !list.is_empty());
    node.initial_state = cluster_state(flags)?;
    set(&mut node.force_new_cluster, flags.force_new_cluster);
    node.forced_bump = flags.force_new_cluster_bump_amount;
    if node.forced_bump.is_some_and(|bump| bump >= keyspace::BUMPED_REVISION_MAX.unsigned_abs()) {
        return Err(format!(
            "--force-new-cluster-bump-amount must be below {}",
            keyspace::BUMPED_REVISION_MAX
        ));
    }

    set(&mut node.pre_vote, flags.pre_vote);
    set(&mut node.heartbeat_interval, flags.heartbeat_interval.map(Duration::from_millis));
    set(&mut node.election_timeout, flags.election_timeout.map(Duration::from_millis));
    check_timing(node.heartbeat_interval, node.election_timeout)?;
    node.core.request_timeout = Duration::from_secs(5) + 2 * node.election_timeout;
    node.limits.lease_extension = node.election_timeout;

    set(
        &mut node.core.control.dead_after,
        flags.dead_after.as_deref().map(dead_after).transpose()?,
    );
    set(&mut node.clock_error, flags.clock_error.as_deref().map(clock_error).transpose()?);
    if let Some(count) = flags.core_threads {
        node.core.shards = node::ShardCount::new(count.into())
            .ok_or_else(|| format!("--core-threads must be between 1 and {}", node::SHARDS_MAX))?;
    }
    node.core.auto_compaction = auto_compaction(flags)?;
    limits::read_for_node(flags, tuning, &mut node, warnings)?;
    Ok(node)
}

/// Where the node is, from the widest tier to the narrowest.
pub(super) fn locality(flags: &Flags) -> Result<Vec<String>, String> {
    let locality: Vec<String> = list::items(flags.locality.as_deref()).map(str::to_owned).collect();
    placement::check_locality(&locality).map_err(|problem| format!("--locality: {problem}"))?;
    Ok(locality)
}

/// A URL without its scheme.
fn address(url: &Url) -> Option<String> {
    url.to_string().split_once("://").map(|(_, address)| address.to_owned())
}

/// Parses `--join`. An address without a scheme gets the scheme of this node's `own` peer URLs.
fn join_urls(flags: &Flags, own: &[Url]) -> Result<Vec<String>, String> {
    let scheme = if own.iter().any(|url| url.tls) { "https" } else { "http" };
    let url = |part: &str| {
        if part.contains("://") { part.parse() } else { format!("{scheme}://{part}").parse() }
    };
    let join_urls: Result<Vec<Url>, _> = list::items(flags.join.as_deref()).map(url).collect();
    let join_urls = join_urls.map_err(|error| format!("--join: {error}"))?;
    // Without an address, the node would begin a cluster of its own.
    if join_urls.is_empty() && flags.join.as_deref().is_some_and(|text| !text.is_empty()) {
        return Err("--join names no address".to_owned());
    }
    if !join_urls.is_empty() && (flags.initial_cluster.is_some() || flags.discovery_srv.is_some()) {
        return Err(
            "--join finds the other members, so omit --initial-cluster and --discovery-srv"
                .to_owned(),
        );
    }
    if join_urls.is_empty() && flags.join_token.as_ref().is_some_and(|token| !token.is_empty()) {
        return Err("--join-token needs --join, with the peer URL of a member".to_owned());
    }
    Ok(join_urls.iter().map(Url::to_string).collect())
}

fn dead_after(text: &str) -> Result<Duration, String> {
    match parse_duration(text).map_err(|problem| format!("--dead-after: {problem}"))? {
        time if !time.is_zero() && time < Duration::from_millis(1) => Err(format!(
            "--dead-after is only {time:?}, because a number in the file means nanoseconds. Add a unit, as in 5m"
        )),
        time => Ok(time),
    }
}

fn clock_error(text: &str) -> Result<ClockErrorSource, String> {
    match (text, parse_duration(text)) {
        ("" | "kernel", _) => Ok(ClockErrorSource::Kernel),
        ("none", _) => Ok(ClockErrorSource::Absent),
        (_, Ok(bound)) if (CLOCK_ERROR_MIN..CLOCK_ERROR_MAX).contains(&bound) => {
            Ok(ClockErrorSource::Declared(bound))
        }
        _ => Err(format!(
            "invalid value {text:?} for --clock-error: use kernel, none, or a time from {CLOCK_ERROR_MIN:?} to below {CLOCK_ERROR_MAX:?}"
        )),
    }
}

fn cluster_state(flags: &Flags) -> Result<InitialState, String> {
    match flags.initial_cluster_state.as_deref() {
        None | Some("new") => Ok(InitialState::New),
        Some("existing") => Ok(InitialState::Existing),
        Some(other) => Err(format!(
            "invalid value {other:?} for --initial-cluster-state: use new, or existing for a member that was \
             added to a running cluster"
        )),
    }
}

fn check_timing(heartbeat: Duration, election: Duration) -> Result<(), String> {
    if heartbeat.is_zero() {
        return Err("--heartbeat-interval must be >0 (set to 0ms)".into());
    }
    if heartbeat.saturating_mul(HEARTBEATS_PER_ELECTION_MIN) > election {
        return Err(format!(
            "--election-timeout[{}ms] should be at least as 5 times as --heartbeat-interval[{}ms]",
            election.as_millis(),
            heartbeat.as_millis()
        ));
    }
    if election > ELECTION_TIMEOUT_MAX {
        return Err(format!(
            "--election-timeout[{}ms] is too long, and should be set less than {}ms",
            election.as_millis(),
            ELECTION_TIMEOUT_MAX.as_millis()
        ));
    }
    Ok(())
}

fn auto_compaction(flags: &Flags) -> Result<AutoCompaction, String> {
    let retention = flags.auto_compaction_retention.as_deref().unwrap_or("0");
    let bad = || format!("error parsing CompactionRetention: {retention:?}");
    match flags.auto_compaction_mode.as_deref().unwrap_or("periodic") {
        _ if matches!(retention, "" | "0") => Ok(AutoCompaction::Off),
        "revision" => {
            let revisions: i64 = retention.parse().map_err(|_| bad())?;
            if revisions < 0 { Err(bad()) } else { Ok(AutoCompaction::Revision(revisions)) }
        }
        "periodic" => {
            // A number without a unit means hours.
            let time = match retention.parse::<u32>() {
                Ok(hours) => Duration::from_secs(3600) * hours,
                Err(_) => parse_duration(retention).map_err(|_| bad())?,
            };
            Ok(if time.is_zero() { AutoCompaction::Off } else { AutoCompaction::Periodic(time) })
        }
        other => Err(format!("unknown auto-compaction-mode {other:?}: use periodic or revision")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_declared_clock_error_is_bounded() {
        assert_eq!(clock_error("5ms"), Ok(ClockErrorSource::Declared(Duration::from_millis(5))));
        for text in ["0s", "5", "5ns", "-5ms", "500ms", "ntp"] {
            assert!(clock_error(text).is_err(), "{text}");
        }
    }
}
