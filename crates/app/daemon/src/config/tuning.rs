//! `--limit NAME=VALUE`: internal limits that few clusters change. Unlike options, their names may change in any release.

use std::time::Duration;

use server::ConsulLimits;

use crate::units::{parse_duration, parse_size};

/// How the names of the limits of service discovery begin.
const CONSUL: &str = "consul.";

/// Sums and small multiples of limits must not overflow.
const NUMBER_MAX: usize = usize::MAX >> (usize::BITS * 3 / 8);

macro_rules! tuning {
    ($($(#[doc = $doc:literal])* $name:ident: $kind:ty = $parse:expr, $default:literal;)*) => {
        /// The limits that were given; `None` for the default.
        #[derive(Debug, Default, PartialEq, Eq)]
        pub(crate) struct Tuning {
            $($(#[doc = $doc])* pub(crate) $name: Option<$kind>,)*
            /// The limits of service discovery, without their prefix. The names exist.
            consul: Vec<(String, usize)>,
        }

        impl Tuning {
            /// The name, the default and the meaning of each limit, except for those of service discovery.
            const OF_NODE: &[(&str, &str, &str)] = &[$((stringify!($name), $default, concat!($($doc),*)),)*];

            /// Returns `None` if there is no such limit.
            fn set_of_node(&mut self, name: &str, value: &str) -> Option<Result<(), String>> {
                match name {
                    $(stringify!($name) => Some($parse(value).map(|value| self.$name = Some(value))),)*
                    _ => None,
                }
            }
        }
    };
}

tuning! {
    /// Keyspaces whose changes each core thread uploads to one backup target at a time. It writes a quarter as many full backups.
    backup_uploads: usize = positive, "16";
    /// Passwords of one keyspace that are hashed at a time. Other keyspaces together get one more thread, and so does default.
    bcrypt_threads: u16 = positive, "half of the cores";
    /// Time that a large request or response may wait for the memory of --client-memory-bytes.
    client_memory_wait: Duration = time, "30s";
    /// Bytes per second at which a client must move large messages while others wait for memory. Otherwise its connection is closed.
    client_read_rate_min: u64 = parse_size, "512KiB";
    /// Snapshots that tenants receive at a time; one keyspace gets at most half. Others wait, but backups do not.
    client_snapshots_max: u16 = positive, "8";
    /// Running jobs, and ended ones that `quorate job list --all` shows.
    jobs_max: u64 = positive, "1000";
    /// Large reads that run at a time; one keyspace gets at most half. Others wait.
    large_reads_max: u16 = positive, "128";
    /// Messages of one kind to log, before only one per minute is written and the others are counted; 0 for no limit.
    log_repeats_max: u32 = number, "50";
    /// Connections to the peer URLs that are not identified yet, at most 1/16 of `ulimit -n`.
    peer_handshakes_max: u16 = positive, "256";
    /// Writes and linearizable reads that may wait on this node. The last quarter is for keyspaces with few of them.
    pending_requests_max: usize = positive, "65536";
    /// Memory in which a restore sorts the changes after its full backup, at least 1MiB. With more changes, it reads them several times.
    restore_sort_bytes: usize = positive, "1/8 of --memory-bytes, at most 128MiB";
    /// Bytes that a write may read on the thread that all keyspaces share. A larger write runs on another thread.
    short_write_bytes: usize = positive, "8MiB";
    /// The same limit in rows: stored records, such as versions of keys.
    short_write_rows: usize = positive, "256";
    /// Time after which a snapshot ends if its client has read less than 256 KiB of it meanwhile.
    snapshot_stall_timeout: Duration = time, "30s";
    /// Memory for tokens that were verified.
    token_cache_bytes: u32 = number, "32MiB";
}

fn number<T: TryFrom<u64>>(text: &str) -> Result<T, String> {
    let number = parse_size(text).map_err(|_| "expected a number, or a size such as 8MiB")?;
    let bounded = Some(number).filter(|&number| number <= NUMBER_MAX as u64);
    bounded.and_then(|number| T::try_from(number).ok()).ok_or_else(|| "too large".to_owned())
}

fn positive<T: TryFrom<u64>>(text: &str) -> Result<T, String> {
    if number::<u64>(text)? == 0 { Err("must be greater than 0".to_owned()) } else { number(text) }
}

fn time(text: &str) -> Result<Duration, String> {
    let time = parse_duration(text)?;
    if time.is_zero() { Err("must be greater than 0".to_owned()) } else { Ok(time) }
}

/// One name for `--limit`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LimitName {
    /// The name before the equals sign.
    pub name: String,
    /// The default, as a user would write it, or in words.
    pub default: String,
    /// What it limits, in whole sentences.
    pub meaning: &'static str,
}

/// All names for `--limit`.
#[must_use]
pub fn limit_names() -> Vec<LimitName> {
    let of_node = Tuning::OF_NODE.iter().map(|(name, default, meaning)| LimitName {
        name: (*name).to_owned(),
        default: (*default).to_owned(),
        meaning: meaning.trim(),
    });
    let of_consul = ConsulLimits::ALL.iter().map(|(name, default, meaning)| LimitName {
        name: format!("{CONSUL}{name}"),
        default: default.to_string(),
        meaning: meaning.trim(),
    });
    of_node.chain(of_consul).collect()
}

impl Tuning {
    /// Parses the values of `--limit`. Of two with one name, the last one counts.
    ///
    /// # Errors
    /// If a value is invalid, or a name is unknown. That error lists all names.
    pub(crate) fn read(items: &[String]) -> Result<Self, String> {
        let mut tuning = Self::default();
        for item in items.iter().map(|item| item.trim()).filter(|item| !item.is_empty()) {
            let (name, value) = item.split_once('=').unwrap_or((item, ""));
            let name = name.replace('-', "_");
            let outcome = match name.strip_prefix(CONSUL) {
                Some(name) => tuning.set_of_consul(name, value),
                None => tuning.set_of_node(&name, value),
            };
            let outcome = outcome.ok_or_else(|| unknown(&name))?;
            outcome.map_err(|problem| format!("--limit {item}: {problem}"))?;
        }
        Ok(tuning)
    }

    fn set_of_consul(&mut self, name: &str, value: &str) -> Option<Result<(), String>> {
        ConsulLimits::default().get_mut(name)?;
        Some(positive(value).map(|value| self.consul.push((name.to_owned(), value))))
    }

    /// Overwrites the limits of service discovery that were given.
    pub(super) fn apply_to_consul(&self, limits: &mut ConsulLimits) {
        for (name, value) in &self.consul {
            *limits.get_mut(name).expect("only known names are stored") = *value;
        }
    }
}

fn unknown(name: &str) -> String {
    let line =
        |limit: &LimitName| format!("\n  {} [{}]: {}", limit.name, limit.default, limit.meaning);
    let all: String = limit_names().iter().map(line).collect();
    format!("--limit: there is no limit {name:?}. The limits and their defaults are:{all}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Defaults, Flags, StartConfig};

    fn read(list: &str) -> Result<Tuning, String> {
        Tuning::read(&Vec::from_iter(list.split(',').map(str::to_owned)))
    }

    #[test]
    fn limits_have_units_and_the_last_one_counts() {
        let list = "jobs_max=1,jobs-max=7,short_write_bytes=1MiB,client_memory_wait=2m,consul.checks_max=3";
        let tuning = read(list).unwrap();
        assert_eq!((tuning.jobs_max, tuning.short_write_bytes), (Some(7), Some(1 << 20)));
        assert_eq!(tuning.client_memory_wait, Some(Duration::from_secs(120)));
        let mut limits = ConsulLimits::default();
        tuning.apply_to_consul(&mut limits);
        assert_eq!(limits.checks_max, 3);
    }

    #[test]
    fn a_wrong_limit_lists_the_right_ones() {
        assert!(read("checks_max=3").unwrap_err().contains("consul.checks_max [32]"));
        for item in [
            "jobs_max",
            "jobs_max=0",
            "large_reads_max=65536",
            "client_memory_wait=30",
            "consul.checks_max=18446744073709551615",
        ] {
            assert!(read(item).unwrap_err().starts_with(&format!("--limit {item}: ")), "{item}");
        }
    }

    /// The defaults are declared by the crates that use the limits, and only repeated here.
    #[test]
    fn each_limit_has_an_effect_and_the_listed_default() {
        let config = |limit: Vec<String>| {
            let flags = Flags { limit, memory_bytes: Some(8 << 30), ..Flags::default() };
            format!("{:?}", StartConfig::new(&flags, Defaults::Quorate).unwrap())
        };
        let usual = config(Vec::new());
        for LimitName { name, default, .. } in limit_names() {
            if !default.contains(' ') {
                assert_eq!(config(vec![format!("{name}={default}")]), usual, "{name}");
            }
            let other = match name.as_str() {
                "restore_sort_bytes" => "2MiB",
                _ if default.ends_with('s') && !default.contains(' ') => "77s",
                _ => "777",
            };
            assert_ne!(config(vec![format!("{name}={other}")]), usual, "{name}");
        }
    }
}
