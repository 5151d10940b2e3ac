//! The problems that follow from the catalog and the health of the nodes. Every node finds them itself, so no quorum is needed.
//!
//! Each [state](KeyspaceState) in which a keyspace refuses its clients is a critical problem that names this keyspace.

use std::collections::{BTreeMap, BTreeSet};

use catalog::{
    Catalog as _, Job, KeyspaceState, Placed, Refusal, SYSTEM_KEYSPACE, Sample, Upgrade,
    UpgradeStage, Work,
};
use keyspace::Error;
use multiraft::NodeId;
use mvcc::View;
use placement::{Disk, Health, Node};

use super::{Problem, ProblemKind};
use crate::reports::StalledShards;

/// The kinds that [`find`] returns.
pub(super) const KINDS: [ProblemKind; 16] = [
    ProblemKind::SecondHistory,
    ProblemKind::JobPaused,
    ProblemKind::LostRange,
    ProblemKind::NoQuorum,
    ProblemKind::Corruption,
    ProblemKind::NoSpace,
    ProblemKind::OverQuota,
    ProblemKind::NoCommitTime,
    ProblemKind::QuarantinedReplicas,
    ProblemKind::NodeDown,
    ProblemKind::TooFewReplicas,
    ProblemKind::TooFewVoters,
    ProblemKind::ConcentratedVoters,
    ProblemKind::Source,
    ProblemKind::ViolatedRules,
    ProblemKind::Upgrade,
];

/// The keyspaces that have one problem in common.
#[derive(Default)]
struct Affected {
    /// For the text of the problem.
    sample: Sample,
    names: BTreeSet<String>,
    /// What is wrong with the first keyspace.
    example: String,
}

impl Affected {
    fn add(&mut self, Placed { keyspace, range }: &Placed) {
        self.sample.add_range(keyspace, range);
        self.names.insert(keyspace.name.clone());
    }

    fn add_example(&mut self, placed: &Placed, problem: &placement::Problem) {
        if self.names.is_empty() {
            self.example = format!(". For example, {}: {problem}", placed.keyspace.name);
        }
        self.add(placed);
    }

    /// The text is `what`, followed by the keyspaces.
    fn problem(
        self,
        kind: ProblemKind,
        subject: &str,
        what: &str,
        remedy: &str,
    ) -> Option<Problem> {
        let text = format!("{what} {}{}", self.sample, self.example);
        (!self.names.is_empty()).then(|| Problem::new(kind, subject, text, remedy).of(self.names))
    }
}

/// The quarantined replicas of one keyspace.
#[derive(Default)]
struct QuarantinedReplicas {
    nodes: BTreeSet<String>,
    /// The ranges that have lost their quorum with them.
    without_quorum: Sample,
}

impl QuarantinedReplicas {
    fn problems(&self, name: &str) -> Vec<Problem> {
        let nodes = self.nodes.iter().map(String::as_str).collect::<Vec<_>>().join(", ");
        let remedy = format!(
            "find the cause in the logs of these nodes, and run `quorate keyspace retry {name}`. For other ways, see \"A keyspace \
             is quarantined\" in docs/guides/runbooks.md"
        );
        let text = format!(
            "keyspace {name} has crashed its nodes, so its replicas are quarantined on {nodes}"
        );
        let mut problems =
            vec![Problem::new(ProblemKind::QuarantinedReplicas, name, text, &remedy).of([name])];
        if self.without_quorum.count > 0 {
            let text =
                format!("no quorum in {}, which has quarantined replicas", self.without_quorum);
            let subject = format!("quarantined {name}");
            problems.push(Problem::new(ProblemKind::NoQuorum, &subject, text, remedy).of([name]));
        }
        problems
    }
}

/// What the descriptors of all ranges show.
#[derive(Default)]
struct Findings {
    /// The keyspaces that have lost their only range or their sequencer, and those that have lost data ranges.
    lost: Affected,
    lost_in_part: Affected,
    without_quorum: Affected,
    /// The keyspaces that would have a quorum without their stalled shards.
    stalled: Affected,
    without_space: Affected,
    /// The nodes that have no space for those keyspaces.
    short_nodes: BTreeSet<String>,
    /// The critical problems that concern a single keyspace.
    refusals: Vec<Problem>,
    quarantined: BTreeMap<String, QuarantinedReplicas>,
    too_few: Affected,
    violated: Affected,
    /// The drained nodes that could take the replicas which those keyspaces lack.
    drained: BTreeSet<String>,
}

impl Findings {
    fn add(&mut self, placed: &Placed, nodes: &[Node]) {
        let Placed { keyspace, range } = placed;
        let found = placed.problems(0, nodes);
        for problem in &found {
            if let placement::Problem::Quarantined(node) = problem {
                self.quarantined
                    .entry(keyspace.name.clone())
                    .or_default()
                    .nodes
                    .insert(node.clone());
            }
        }
        match placed.state(nodes) {
            KeyspaceState::Incomplete => return,
            KeyspaceState::Lost if range.sequencer().is_none() => return self.lost.add(placed),
            // A sequencer has a lower id than its data ranges, so it was added before.
            KeyspaceState::Lost if self.lost.names.contains(&keyspace.name) => return,
            KeyspaceState::Lost => return self.lost_in_part.add(placed),
            KeyspaceState::Quarantined => {
                let quarantined = self.quarantined.entry(keyspace.name.clone()).or_default();
                return quarantined.without_quorum.add_range(keyspace, range);
            }
            KeyspaceState::NoQuorum => return self.without_quorum.add(placed),
            KeyspaceState::Corrupt => self.refusals.push(Problem::corruption(&keyspace.name)),
            KeyspaceState::NoCommitTime => self.refusals.push(no_commit_time(placed)),
            KeyspaceState::NoSpace => {
                self.without_space.add(placed);
                let is_short = |node: &&Node| {
                    node.disk == Disk::Full || node.refused_keyspaces.contains(&keyspace.id().0)
                };
                let own = nodes.iter().filter(|node| range.placement.on(node.id).is_some());
                self.short_nodes.extend(own.filter(is_short).map(Node::label));
            }
            KeyspaceState::OverQuota => self.refusals.push(over_quota(&keyspace.name)),
            KeyspaceState::Ready => {}
        }
        // The remedies for missing replicas would not help quarantined ones.
        if !range.placement.has_quarantined() {
            use placement::Problem::{Corrupt, Drained, NodeDown, TooFew};
            for problem in &found {
                if let Drained(node) = problem {
                    self.drained.insert(node.clone());
                }
            }
            let is_missing = |one: &&_| matches!(one, NodeDown(_) | Corrupt(_) | TooFew { .. });
            if let Some(problem) = found.iter().find(is_missing) {
                self.too_few.add_example(placed, problem);
            }
            if let Some(problem) =
                found.iter().find(|one| !is_missing(one) && !matches!(one, Drained(_)))
            {
                self.violated.add_example(placed, problem);
            }
        }
    }

    fn into_problems(self, nodes: &[Node]) -> Vec<Problem> {
        use ProblemKind::{LostRange, NoQuorum, NoSpace, TooFewReplicas, ViolatedRules};
        let down: Vec<_> = nodes.iter().filter(|node| !node.is_up()).collect();
        let mut names: Vec<_> = down.iter().map(|node| node.label()).collect();
        names.sort_unstable();
        let start = format!(
            "start {}. If they are lost for ever, run `quorate cluster recover`. If they have new addresses, run `quorate node relocate`",
            names.join(", ")
        );
        let mut all = Vec::from_iter(catalog_outage(nodes, &start));
        all.extend(self.without_quorum.problem(NoQuorum, "", "no quorum in", &start));
        let needs_recovery = !all.is_empty();
        all.extend(down.iter().map(|node| node_down(node, needs_recovery)));

        all.extend(nodes.iter().filter(|node| node.is_up() && node.is_lagging).map(node_lags));

        let restart = "restart the nodes with stalled core threads. See \"A core thread is stalled\" in docs/guides/runbooks.md";
        all.extend(self.stalled.problem(
            NoQuorum,
            "stalled core threads",
            "stalled core threads leave no quorum in",
            restart,
        ));
        let restore = "run `quorate keyspace delete NAME`, unless it is default, and then `quorate backup restore NAME --reuse-name`. See \"A range is lost\" in docs/guides/runbooks.md";
        all.extend(self.lost.problem(LostRange, "", "no replica is left of", restore));
        let refill = "run `quorate backup restore KEYSPACE --lost-ranges`, unless `quorate job list` shows that it runs. Without a backup, run `quorate range discard-lost --keyspace KEYSPACE`. The keys of the other ranges stay";
        all.extend(self.lost_in_part.problem(LostRange, "data", "no replica is left of", refill));

        let short = Vec::from_iter(self.short_nodes).join(", ");
        let what = format!("the disks of {short} have no free space, so puts fail in");
        let free = "enlarge these disks or add nodes; or let tenants delete keys, and run `quorate keyspace compact NAME`. \
                    `quorate client top --by written` shows who writes. See \"The disk is full\" in docs/guides/runbooks.md";
        all.extend(self.without_space.problem(NoSpace, "", &what, free));
        all.extend(self.refusals);
        all.extend(
            self.quarantined.iter().flat_map(|(name, quarantined)| quarantined.problems(name)),
        );

        let resume = self.drained.first().map(|name| {
            let word = text::shell::word(name);
            format!(
                "node {name} could take a replica, but is drained: run `quorate node resume {word}`"
            )
        });
        let add = if needs_recovery {
            "start the nodes that are down"
        } else if let Some(resume) = &resume {
            resume
        } else {
            "start the nodes that are down, or add nodes; `quorate range list --unconverged` shows the ranges"
        };
        all.extend(self.too_few.problem(TooFewReplicas, "", "too few working replicas in", add));
        let change = "add nodes with suitable localities, or change the rules with `quorate keyspace update`";
        let change = resume.as_deref().unwrap_or(change);
        all.extend(self.violated.problem(ViolatedRules, "", "violated rules in", change));
        all
    }
}

/// Returns the problems that the catalog and the health of the nodes show. This reads all descriptors. A node that has just become silent
/// still counts as up, because it may only be restarting.
pub(super) fn find(
    catalog: &View,
    mut nodes: Vec<Node>,
    stalled: &BTreeMap<NodeId, StalledShards>,
) -> Result<Vec<Problem>, Error> {
    for node in nodes.iter_mut().filter(|node| node.health == Health::Silent) {
        node.health = Health::Returned;
    }
    let mut findings = Findings::default();
    let mut of_jobs = Vec::from_iter(catalog.running_jobs()?.iter().filter_map(job_problem));
    for placed in catalog.all_placed()? {
        of_jobs.extend(paused_mirror(&placed));
        findings.add(&placed, &nodes);
        if is_stopped_by(stalled, &placed, &nodes) {
            findings.stalled.add(&placed);
        }
    }
    let mut problems = findings.into_problems(&nodes);
    problems.extend(of_jobs);
    problems.extend(super::margin::too_few_voters(&nodes, catalog.counts()?.expected_nodes));
    problems.extend(super::margin::concentrated_voters(&nodes));
    problems.extend(super::sources::find(catalog)?);
    problems.extend(unfinished_upgrade(&Upgrade::of(catalog)?));
    // Check separately whether `default` has no range at all, because no descriptor shows that.
    if let Some(default) = catalog.keyspace(catalog::KeyspaceId::DEFAULT)?
        && default.ranges().len() == 0
        && default.job == 0
        && default.follow_job == 0
    {
        let text = "keyspace default has no data, because its restore has failed or was cancelled, or it no longer follows its source"
            .to_owned();
        let remedy = "find the reason with `quorate job list --all`, and retry the restore. `quorate keyspace create default --root-password TEXT` creates an empty one";
        problems.push(
            Problem::new(ProblemKind::LostRange, "restore of default", text, remedy)
                .of([default.name]),
        );
    }
    Ok(problems)
}

/// Whether a range has a quorum of running nodes, but not of working shards.
fn is_stopped_by(
    stalled: &BTreeMap<NodeId, StalledShards>,
    placed: &Placed,
    nodes: &[Node],
) -> bool {
    let address = crate::shard_address(&placed.range);
    let has_range = |shards: &StalledShards| shards.have(address);
    if !stalled.values().any(has_range) {
        return false;
    }
    let mut working = nodes.to_vec();
    for node in
        working.iter_mut().filter(|node| stalled.get(&NodeId(node.id)).is_some_and(has_range))
    {
        node.health = Health::Down;
    }
    placed.state(&working) == KeyspaceState::NoQuorum
        && placed.state(nodes) != KeyspaceState::NoQuorum
}

fn catalog_outage(nodes: &[Node], remedy: &str) -> Option<Problem> {
    let voters = nodes.iter().filter(|node| node.is_voter);
    let up = voters.clone().filter(|node| node.is_up()).count();
    let text = "the catalog has no quorum: replicas do not move, and administration fails";
    (!nodes.is_empty() && 2 * up <= voters.count()).then(|| {
        Problem::new(ProblemKind::NoQuorum, SYSTEM_KEYSPACE, text.to_owned(), remedy)
            .of([SYSTEM_KEYSPACE])
    })
}

fn no_commit_time(Placed { keyspace, range }: &Placed) -> Problem {
    let name = &keyspace.name;
    let reason = match range.refusal() {
        Refusal::CommitTimeAhead => "its latest commit time is in the future",
        _ => "the clock of its leader has no usable error bound",
    };
    let text = format!("keyspace {name} has commit-wait and refuses writes: {reason}");
    let remedy = format!(
        "synchronize the clocks, declare their bound with `quorate start --clock-error`, or run `quorate keyspace \
         update {name} --commit-wait=false`. See \"A clock is wrong\" in docs/guides/runbooks.md"
    );
    Problem::new(ProblemKind::NoCommitTime, name, text, remedy).of([name])
}

/// A new cluster that waits for an initial member has no upgrade. That member has its own problem.
fn unfinished_upgrade(upgrade: &Upgrade) -> Option<Problem> {
    (upgrade.stage() != UpgradeStage::Current && !upgrade.record.is_initial()).then(|| {
        Problem::new(ProblemKind::Upgrade, upgrade.stage().name(), upgrade.text(), upgrade.remedy())
    })
}

fn job_problem(job: &Job) -> Option<Problem> {
    let Job { id, keyspace, .. } = job;
    let owner = format!("job {id} ({})", job.kind());
    if let Some(reason) = job.pause() {
        return Some(paused_work(keyspace, &owner, reason));
    }
    match job.work.as_ref()? {
        Work::Load(load) => {
            let text = format!(
                "{owner} of keyspace {keyspace} keeps failing: {}",
                load.repeated_failure()?
            );
            let remedy = format!(
                "remove the cause while the job keeps trying, or run `quorate job cancel {id}`"
            );
            let subject = format!("{keyspace}/{owner}");
            Some(Problem::new(ProblemKind::JobPaused, &subject, text, remedy).of([keyspace]))
        }
        Work::Separation(separation) => {
            let archive = separation.archive()?;
            let text = format!(
                "archive {archive} has a second history of this cluster: its disks have gone back, or a copy of them runs. Writes may be \
                 lost, and fencing tokens may have been repeated"
            );
            let remedy = format!(
                "the keyspaces begin new timelines by themselves. Follow \"The backup has a second history\" in docs/guides/runbooks.md, and \
                 then run `quorate job cancel {id}`"
            );
            Some(Problem::new(ProblemKind::SecondHistory, &id.to_string(), text, remedy))
        }
        // A job that follows a source has its own problems. The others only wait for nodes.
        Work::Follow(_) | Work::Recovery(_) | Work::Replacement(_) | Work::Repair(_) => None,
    }
}

fn paused_mirror(Placed { keyspace, range }: &Placed) -> Option<Problem> {
    let reason = keyspace.mirror_pause()?;
    range.sequencer().is_none().then(|| paused_work(&keyspace.name, "service discovery", reason))
}

fn paused_work(name: &str, owner: &str, reason: &str) -> Problem {
    let text = format!("{owner} of keyspace {name} is paused: {reason}");
    let remedy = format!(
        "remove the cause, and run `quorate keyspace retry {name}`. See \"A job or service discovery is paused\" in docs/guides/runbooks.md"
    );
    Problem::new(ProblemKind::JobPaused, &format!("{name}/{owner}"), text, remedy).of([name])
}

fn over_quota(name: &str) -> Problem {
    let text = format!("keyspace {name} has exceeded its quota, and refuses writes");
    let remedy = format!(
        "raise the quota with `quorate keyspace update {name} --quota SIZE`. Or discard its history with \
         `quorate keyspace compact {name}`, and run `quorate keyspace disarm {name}`. Only its own users can delete keys"
    );
    Problem::new(ProblemKind::OverQuota, name, text, remedy).of([name])
}

fn node_down(node: &Node, needs_recovery: bool) -> Problem {
    let name = node.label();
    let what = if node.name.is_empty() { "was added, but has never started" } else { "is down" };
    let command = if needs_recovery {
        "cluster recover".to_owned()
    } else {
        format!("node replace {}", text::shell::word(&name))
    };
    let remedy = format!("start it. If it is lost for ever, run `quorate {command}`");
    Problem::new(ProblemKind::NodeDown, &name, format!("node {name} {what}"), remedy)
}

fn node_lags(node: &Node) -> Problem {
    let name = node.label();
    let text =
        format!("node {name} runs, but its replicas do not keep up, so they count for no quorum");
    let remedy = "after its start, wait. Otherwise check its disk, and that large packets reach it. See \"Keyspaces lack replicas or \
                  violate their rules\" in docs/guides/runbooks.md";
    Problem::new(ProblemKind::TooFewReplicas, &name, text, remedy)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_remedy_quotes_the_name_of_a_node() {
        let node = Node { name: "rack 1".to_owned(), ..Node::default() };
        let remedy = node_down(&node, false).remedy;
        assert!(remedy.contains("`quorate node replace 'rack 1'`"), "{remedy}");
    }
}
