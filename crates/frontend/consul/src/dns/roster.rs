//! The healthy instances of a service, arranged so that a query takes time only for the records that it gets.
//!
//! A *roster* is built by the first query after a change of its service. It has the instances of each tag and each type of record
//! side by side, so a query for an unknown tag or a rare type scans nothing.

use std::collections::HashMap;
use std::net::IpAddr;
use std::rc::{Rc, Weak};
use std::time::Duration;

use discovery::records::Status;
use discovery::{Instance, Topic};
use random::SplitMix64;
use xxhash_rust::xxh3::xxh3_64;

use super::responder::{Zone, ZoneData};

/// A roster is used for at least this time for each of its entries, which is many times as long as building it takes. So a large
/// service that changes all the time cannot occupy the thread.
const LIFETIME_PER_ENTRY: Duration = Duration::from_micros(5);

/// The memory of an empty roster and its names.
const ROSTER_BYTES: usize = 512;

/// An address that DNS can express.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Host {
    Address(IpAddr),
    /// A valid name in lower case, without the last dot.
    Alias(Rc<str>),
}

impl Host {
    pub(super) fn parse(text: &str) -> Option<Self> {
        if let Ok(address) = text.parse::<IpAddr>() {
            return Some(Self::Address(address.to_canonical()));
        }
        let name = text.strip_suffix('.').unwrap_or(text);
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
        let is_label =
            |label: &str| (1..=63).contains(&label.len()) && label.bytes().all(is_allowed);
        let is_valid = name.len() <= 253 && name.split('.').all(is_label);
        is_valid.then(|| Self::Alias(name.to_ascii_lowercase().into()))
    }

    pub(super) fn kind(&self) -> RecordKind {
        match self {
            Self::Address(IpAddr::V4(_)) => RecordKind::A,
            Self::Address(IpAddr::V6(_)) => RecordKind::Aaaa,
            Self::Alias(_) => RecordKind::Cname,
        }
    }

    fn name_bytes(&self) -> usize {
        match self {
            Self::Address(_) => 0,
            Self::Alias(name) => name.len(),
        }
    }
}

/// The types of records that describe an instance.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum RecordKind {
    A,
    Aaaa,
    Cname,
    Srv,
}

/// What DNS tells about an instance.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Target {
    pub(super) host: Host,
    pub(super) port: u16,
    pub(super) weight: u16,
}

impl Target {
    fn of(instance: &Instance<'_>) -> Option<Self> {
        let weight = match instance.status() {
            Status::Passing => instance.service.weights.passing,
            Status::Warning => instance.service.weights.warning,
            Status::Critical => return None,
        };
        Some(Self { host: Host::parse(instance.address())?, port: instance.service.port, weight })
    }
}

/// One possible record. Tags are hashed, so that a roster is smaller than the instances from which it is built.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Entry {
    tag_hash: u64,
    kind: RecordKind,
    target: u32,
}

impl Entry {
    fn group(&self) -> (u64, RecordKind) {
        (self.tag_hash, self.kind)
    }
}

pub(super) struct Roster {
    targets: Vec<Target>,
    /// Ordered by their groups. Queries shuffle the entries within a group.
    entries: Vec<Entry>,
}

impl Roster {
    fn new(instances: &[Instance<'_>]) -> Self {
        let healthy =
            instances.iter().filter_map(|one| Some((Target::of(one)?, &one.service.tags)));
        let mut healthy: Vec<_> = healthy.collect();
        healthy.sort_unstable_by(|(a, _), (b, _)| a.cmp(b));
        let mut targets = Vec::with_capacity(healthy.len());
        let mut entries = Vec::new();
        for (place, (target, tags)) in (0..).zip(healthy) {
            for tag in tags.iter().map(String::as_str).chain([""]) {
                let tag_hash = xxh3_64(tag.to_ascii_lowercase().as_bytes());
                for kind in [target.host.kind(), RecordKind::Srv] {
                    entries.push(Entry { tag_hash, kind, target: place });
                }
            }
            targets.push(target);
        }
        // An answer has each record once (RFC 2181 §5). The targets are sorted, so equal records become neighbours.
        entries.sort_unstable();
        entries.dedup_by_key(|entry| {
            let target = &targets[entry.target as usize];
            (entry.group(), &target.host, (entry.kind == RecordKind::Srv).then_some(target.port))
        });
        entries.shrink_to_fit();
        Self { targets, entries }
    }

    fn bytes(&self) -> usize {
        let names: usize = self.targets.iter().map(|target| target.host.name_bytes()).sum();
        ROSTER_BYTES + names + size_of_val(&self.targets[..]) + size_of_val(&self.entries[..])
    }

    /// Returns up to `count` random targets with a tag in lower case, in random order.
    pub(super) fn sample(
        &mut self,
        tag: &str,
        kind: RecordKind,
        count: usize,
        random: &mut SplitMix64,
    ) -> Vec<Target> {
        let wanted = (xxh3_64(tag.as_bytes()), kind);
        let start = self.entries.partition_point(|entry| entry.group() < wanted);
        let end = self.entries.partition_point(|entry| entry.group() <= wanted);
        let group = &mut self.entries[start..end];
        let count = count.min(group.len());
        // The first steps of a Fisher-Yates shuffle.
        for place in 0..count {
            let offset = random.below((group.len() - place) as u64);
            group.swap(place, place + usize::try_from(offset).expect("it is below a length"));
        }
        group[..count].iter().map(|entry| self.targets[entry.target as usize].clone()).collect()
    }
}

struct Cached {
    roster: Roster,
    /// Indexes are only comparable within one state. A keyspace may have been replaced by another with its name.
    origin: Weak<dyn ZoneData>,
    index: i64,
    kept_until: Duration,
}

/// The rosters of all keyspaces, by datacenter and service. If they need too much memory, all are dropped.
pub(super) struct Rosters {
    cached: HashMap<(Rc<str>, Topic), Cached>,
    bytes: usize,
    bytes_max: usize,
}

impl Rosters {
    pub(super) fn new(bytes_max: usize) -> Self {
        Self { cached: HashMap::new(), bytes: 0, bytes_max }
    }

    /// The roster of a service whose name is in lower case. A service without instances has none, so guessed names take no memory.
    pub(super) fn get(&mut self, now: Duration, zone: &Zone, service: &str) -> Option<&mut Roster> {
        let state = zone.data.state();
        let origin = Rc::downgrade(&zone.data);
        let topic = Topic::Health(service.to_owned());
        let index = state.index(&topic);
        let key = (Rc::clone(&zone.name), topic);
        let is_usable = |old: &Cached| {
            old.origin.ptr_eq(&origin) && (old.index == index || now < old.kept_until)
        };
        if !self.cached.get(&key).is_some_and(is_usable) {
            self.bytes -= self.cached.remove(&key).map_or(0, |old| old.roster.bytes());
            let instances: Vec<_> = state.directory().instances(Some(service)).collect();
            if instances.is_empty() {
                return None;
            }
            let roster = Roster::new(&instances);
            if self.bytes + roster.bytes() > self.bytes_max {
                *self = Self::new(self.bytes_max);
            }
            self.bytes += roster.bytes();
            // Failed instances and duplicates count, too, because building the roster has spent time on them.
            let entries: usize = instances.iter().map(|one| 2 * (1 + one.service.tags.len())).sum();
            let kept_until = now + LIFETIME_PER_ENTRY * u32::try_from(entries).unwrap_or(u32::MAX);
            self.cached.insert(key.clone(), Cached { roster, origin, index, kept_until });
        }
        Some(&mut self.cached.get_mut(&key)?.roster)
    }
}
