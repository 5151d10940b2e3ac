//! One list of what is wrong. It feeds `quorate status`, `quorate top`, the metrics, the log and the events.
//!
//! Each node keeps its own list, from its copy of the catalog and from what it observes. So the list needs no quorum.
//! `cluster` finds the problems that all nodes see, and this module those of the node itself. The shards report those of their ranges.

mod cluster;
pub(crate) mod list;
mod margin;
mod objections;
mod sources;

use std::collections::BTreeMap;
use std::time::Duration;

use catalog::{Catalog as _, EventReport, KeyspaceId};
use keyspace::Error;
use multiraft::NodeId;
use placement::{Disk, Node};

use self::list::{Problem, ProblemKind, ProblemList};
use crate::clocks::Skew;
use crate::{Command, Context, Finished, Found, NodeView};

/// The kinds that shards find.
const RANGE_KINDS: [ProblemKind; 7] = [
    ProblemKind::Backup,
    ProblemKind::StalledRange,
    ProblemKind::RefusedDeletion,
    ProblemKind::Quota,
    ProblemKind::LargeRange,
    ProblemKind::Saturated,
    ProblemKind::StuckMove,
];

/// After reading all descriptors, a node pauses this many times as long as that took.
const PAUSE_PER_SEARCH: u32 = 20;

/// A broken link is a problem after this many election timeouts. While a node dies, its links seem broken for a moment.
const BROKEN_AFTER_TIMEOUTS: u32 = 2;

/// The number of seconds after which an event is too old for the log. A node that catches up applies many of them.
const LOGGED_WITHIN_S: u64 = 60;

/// The problems, and when to search for them.
#[derive(Default)]
pub(crate) struct Problems {
    pub(crate) list: ProblemList,
    /// Whether the catalog or a node has changed since the last search began.
    pub(crate) is_outdated: bool,
    /// When the next search may begin.
    search_from: Duration,
    is_searching: bool,
    /// The last report of each shard.
    of_shards: BTreeMap<usize, Vec<Problem>>,
    /// The problems that the driver has found, for those kinds that the core also reports.
    of_driver: BTreeMap<ProblemKind, Vec<Problem>>,
    /// The keyspaces with the alarm `CORRUPT`, according to the last search.
    corrupt: Vec<Problem>,
    /// The id of the last event of the catalog that this node has seen.
    logged: u64,
    pub(crate) objections: objections::Objections,
}

impl Problems {
    pub(crate) fn set_of_shard(&mut self, shard: usize, found: Vec<Problem>) {
        self.of_shards.insert(shard, found);
    }

    pub(crate) fn set_of_driver(&mut self, now_s: u64, kind: ProblemKind, found: Vec<Problem>) {
        if RANGE_KINDS.contains(&kind) || kind == ProblemKind::FullDisk {
            self.of_driver.insert(kind, found);
        } else {
            self.list.set(now_s, kind, found);
        }
    }

    fn of_shards(&self, kind: ProblemKind) -> Vec<Problem> {
        self.of_shards.values().flatten().filter(|one| one.kind == kind).cloned().collect()
    }

    /// Returns all corruption problems. That of the catalog comes from the first shard, because the catalog has no descriptor to search.
    fn corruptions(&self) -> Vec<Problem> {
        [self.of_shards(ProblemKind::Corruption), self.corrupt.clone()].concat()
    }

    /// Updates the list, and reports its changes to the catalog.
    pub(crate) fn find(
        &mut self,
        context: Context<'_>,
        stalled_shards: &BTreeMap<usize, Duration>,
        skew: Option<Skew>,
        commands: &mut Vec<Command>,
    ) {
        let Context { now, view, .. } = context;
        let refused = self.objections.problems(now, &view.nodes).into_iter();
        let (lost_data, wrong_address) = refused.partition(|one| one.kind == ProblemKind::LostData);
        let Some(own) = view.nodes.get(view.id) else { return };
        let of_clock =
            skew.map(|skew| clock_problem(own, skew)).or_else(|| bound_problem(view, own));
        let mut of_disk = self.of_driver.get(&ProblemKind::FullDisk).cloned().unwrap_or_default();
        of_disk.extend(full_disk_problem(context, own));
        let of_node = [
            (ProblemKind::LostData, lost_data),
            (ProblemKind::WrongAddress, wrong_address),
            (
                ProblemKind::StalledCoreThread,
                stalled_shards.keys().map(|&shard| stalled_shard_problem(own, shard)).collect(),
            ),
            (ProblemKind::FullDisk, of_disk),
            (ProblemKind::SlowDisk, Vec::from_iter(slow_disk_problem(view, own))),
            (ProblemKind::BrokenLink, link_problems(context, own)),
            (ProblemKind::WrongClock, Vec::from_iter(of_clock)),
            (ProblemKind::Corruption, self.corruptions()),
            (ProblemKind::PlacementPaused, Vec::from_iter(pause_problem(view))),
        ];
        for (kind, found) in of_node {
            self.list.set(view.unix_time_s, kind, found);
        }
        for kind in RANGE_KINDS {
            let of_driver = self.of_driver.get(&kind).cloned().unwrap_or_default();
            self.list.set(view.unix_time_s, kind, [of_driver, self.of_shards(kind)].concat());
        }
        commands.extend(self.search_descriptors(context));
        let Some(leader) = context.leadership.leader else { return };
        let mut events = self.list.take_events(leader == view.id);
        for event in &mut events {
            event.observer = own.label();
        }
        if !events.is_empty() {
            commands.push(Command::Ask(EventReport { events }.into()));
        }
    }

    fn search_descriptors(
        &mut self,
        Context { now, catalog, view, .. }: Context<'_>,
    ) -> Option<Command> {
        if self.is_searching || now < self.search_from || !self.is_outdated {
            return None;
        }
        self.is_outdated = false;
        self.is_searching = true;
        let catalog = catalog.view();
        let nodes = view.nodes.all.clone();
        let stalled = view.nodes.stalled_shards();
        Some(Command::Run(Box::new(move || Finished {
            began: now,
            result: cluster::find(&catalog, nodes, &stalled).map(Found::Problems),
        })))
    }

    pub(crate) fn searched(
        &mut self,
        Context { now, config, view, .. }: Context<'_>,
        took: Duration,
        mut found: Vec<Problem>,
    ) {
        self.is_searching = false;
        self.search_from = now + (PAUSE_PER_SEARCH * took).min(config.request_timeout);
        for kind in cluster::KINDS {
            let mut of_kind = found.extract_if(.., |one| one.kind == kind).collect();
            if kind == ProblemKind::Corruption {
                self.corrupt = of_kind;
                of_kind = self.corruptions();
            }
            self.list.set(view.unix_time_s, kind, of_kind);
        }
    }

    /// Writes the new changes of the catalog to the log. Each node logs its problems itself.
    pub(crate) fn log_events(
        &mut self,
        Context { catalog, view, .. }: Context<'_>,
    ) -> Result<(), Error> {
        for event in catalog.view().recent_events(self.logged, usize::MAX)? {
            self.logged = event.id;
            if event.observer.is_empty()
                && view.unix_time_s.abs_diff(event.time_s) < LOGGED_WITHIN_S
            {
                tracing::info!(kind = event.kind, event = event.text, "the cluster has changed");
            }
        }
        Ok(())
    }
}

fn stalled_shard_problem(own: &Node, shard: usize) -> Problem {
    let name = own.label();
    let text = format!(
        "core thread {shard} of node {name} does not answer, so the node gives up its leaderships"
    );
    let remedy = "check the processors and the disk of the node, and restart it if this lasts. See \"A core thread is stalled\" in docs/guides/runbooks.md";
    Problem::new(ProblemKind::StalledCoreThread, &format!("{name}/{shard}"), text, remedy)
}

fn full_disk_problem(context: Context<'_>, own: &Node) -> Option<Problem> {
    let what = match own.disk {
        Disk::Full => "full: it refuses writes that add data".to_owned(),
        _ if !own.refused_keyspaces.is_empty() => {
            let catalog = context.catalog.view();
            let mut refused = catalog::Sample::default();
            for &id in &own.refused_keyspaces {
                refused.add(&catalog.keyspace(KeyspaceId(id)).ok()?.unwrap_or_default().name);
            }
            format!("almost full: it keeps the rest for others than {refused}, which grew most")
        }
        Disk::AlmostFull => "almost full".to_owned(),
        Disk::Ample | Disk::Scarce => return None,
    };
    let text = format!("the disk of node {} is {what}", own.label());
    let remedy = "enlarge the disk or add a node; or free space with `quorate keyspace compact NAME` and `quorate defrag`";
    Some(Problem::new(ProblemKind::FullDisk, &own.label(), text, remedy))
}

fn slow_disk_problem(view: &NodeView, own: &Node) -> Option<Problem> {
    view.nodes.own.has_slow_disk.then(|| {
        let name = own.label();
        let word = text::shell::word(&name);
        let remedy =
            format!("check the disk and its other users, or run `quorate node replace {word}`");
        let text = format!("the disk of node {name} is slow");
        Problem::new(ProblemKind::SlowDisk, &name, text, remedy)
    })
}

fn link_problems(Context { now, config, view, .. }: Context<'_>, own: &Node) -> Vec<Problem> {
    let patience = BROKEN_AFTER_TIMEOUTS * config.election_timeout;
    let relays = view.links.relays().iter();
    let peers = relays.filter(|(_, relay)| now >= relay.since + patience).map(|(&peer, _)| peer);
    let problem = |peer: NodeId| {
        // Skip peers that are down. A node that has just joined reports that it hears all others, even dead ones, so it only seems to be a
        // relay.
        let peer = view.nodes.get(peer).filter(|peer| peer.is_up())?;
        let mut names = [own.label(), peer.label()];
        names.sort_unstable();
        let names = names.join(" and ");
        let text =
            format!("the link between {names} is broken: another node relays their messages");
        let remedy =
            "check routes, firewalls and certificates for the peer URLs in `quorate member list`";
        Some(Problem::new(ProblemKind::BrokenLink, &names, text, remedy))
    };
    peers.filter_map(problem).collect()
}

const CLOCK_REMEDY: &str =
    "synchronize the clocks of all nodes. See \"A clock is wrong\" in docs/guides/runbooks.md";

fn clock_problem(own: &Node, skew: Skew) -> Problem {
    let name = own.label();
    let (error, direction) = match skew {
        Skew::Ahead(error) => (error, "ahead of"),
        Skew::Behind(error) => (error, "behind"),
    };
    let seconds = error.as_secs_f64();
    let text = format!(
        "the clock of node {name} is {seconds:.0} s {direction} its peers, so it uses their time for commits"
    );
    Problem::new(ProblemKind::WrongClock, &name, text, CLOCK_REMEDY)
}

fn bound_problem(view: &NodeView, own: &Node) -> Option<Problem> {
    view.clock.exceeds_clock_offset().then(|| {
let name = own.label();
let text = format!(
            "the clock of node {name} and those of its peers differ by more than their error bounds, so it cannot lead \
             keyspaces with commit-wait"
        );
Problem::new(ProblemKind::WrongClock, &name, text, CLOCK_REMEDY)
})
}

fn pause_problem(view: &NodeView) -> Option<Problem> {
    view.nodes.settings.is_paused.then(|| {
        let text = "placement is paused: lost replicas are not replaced".to_owned();
        Problem::new(
            ProblemKind::PlacementPaused,
            "",
            text,
            "run `quorate cluster update --placement running`",
        )
    })
}
