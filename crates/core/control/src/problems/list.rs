//! The current problems of a node, with the time at which each began.

use std::collections::{BTreeMap, BTreeSet};

use catalog::{Event, REPORTED_EVENTS_MAX};

/// The maximum number of problems of one kind. A node lists the first ones, and adds the keyspaces of the others to the last.
pub const PROBLEMS_OF_KIND_MAX: usize = 100;

macro_rules! kinds {
    ($(#[doc = $doc:literal] $kind:ident = $name:literal,)*) => {
        /// What is wrong. The kinds are ordered by their urgency.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum ProblemKind {
            $(#[doc = $doc] $kind,)*
        }

        impl ProblemKind {
            /// All kinds, in order.
            pub const ALL: &[Self] = &[$(Self::$kind,)*];

            /// Its name in metrics, in the log and in the API.
            #[must_use]
            pub fn name(self) -> &'static str {
                match self {
                    $(Self::$kind => $name,)*
                }
            }

            /// One sentence for the reference of problems.
            #[must_use]
            pub fn meaning(self) -> &'static str {
                match self {
                    $(Self::$kind => $doc.trim_start(),)*
                }
            }
        }
    };
}

kinds! {
    /// No replica of a range is left.
    LostRange = "lost_range",
    /// The catalog or some keyspaces cannot serve requests.
    NoQuorum = "no_quorum",
    /// A new cluster does not serve `default`, because it may replace a lost one that has a backup.
    AwaitsRestore = "awaits_restore",
    /// A keyspace has the alarm `CORRUPT`: its replicas differ, and no majority has the same data.
    Corruption = "corruption",
    /// Some keyspaces refuse writes, because too few of their nodes have disk space for them.
    NoSpace = "no_space",
    /// A keyspace refuses writes because of its quota.
    OverQuota = "over_quota",
    /// A keyspace with commit-wait refuses writes, because its leader can give them no time.
    NoCommitTime = "no_commit_time",
    /// A member has returned with a new data directory or an older one, so the members that have known it refuse it.
    LostData = "lost_data",
    /// A backup has writes that the cluster does not know: all its disks have gone back, or a copy of them runs.
    SecondHistory = "second_history",
    /// A process claims to be a member, but does not answer at its listed address: it has moved, or is a copy.
    WrongAddress = "wrong_address",
    /// Some replicas do not run, because they have crashed their nodes.
    QuarantinedReplicas = "quarantined_replicas",
    /// A core thread of this node does not answer, so the node gives up its leaderships.
    StalledCoreThread = "stalled_core_thread",
    /// A thread of this node that serves clients does not answer.
    StuckThread = "stuck_thread",
    /// A job or the service discovery of a keyspace is paused, until an administrator lets it continue. Or a job keeps failing.
    JobPaused = "job_paused",
    /// A data range holds up the writes or the watches of this node.
    StalledRange = "stalled_range",
    /// The disk of this node is full or almost, refuses some keyspaces, or cannot be measured.
    FullDisk = "full_disk",
    /// A keyspace that this node leads deletes more than the disk has free space for, so the deletion fails or a lease expires late.
    RefusedDeletion = "refused_deletion",
    /// A node cannot be reached on any way.
    NodeDown = "node_down",
    /// Some keyspaces have fewer working replicas than their rules demand, or the replicas of a node do not keep up.
    TooFewReplicas = "too_few_replicas",
    /// Lost nodes were removed and not replaced, so the cluster survives fewer failures than it was set up for.
    TooFewVoters = "too_few_voters",
    /// The nodes are in three or more regions or zones, but the catalog would lose its quorum with one of them.
    ConcentratedVoters = "concentrated_voters",
    /// A node refuses the certificate of another one for new connections. Their present connections still work.
    RefusedCertificate = "refused_certificate",
    /// The backup of a keyspace that this node leads is behind, cannot be read back, has a gap, or is prevented by its rules.
    Backup = "backup",
    /// A keyspace does not keep up with its source, or has taken over from one that still runs.
    Source = "source",
    /// The log of this node syncs slowly.
    SlowDisk = "slow_disk",
    /// This node reaches another one only through a third.
    BrokenLink = "broken_link",
    /// A keyspace that this node leads uses most of its quota.
    Quota = "quota",
    /// The rate limit of a keyspace keeps refusing calls on this node.
    RateLimited = "rate_limited",
    /// A range that this node leads is much too large, and cannot split.
    LargeRange = "large_range",
    /// A core thread of this node has been saturated for a while, so writes wait for it.
    Saturated = "saturated",
    /// A new replica, a split or a merge of a keyspace that this node leads makes no progress.
    StuckMove = "stuck_move",
    /// The nodes do not permit the rules of some keyspaces.
    ViolatedRules = "violated_rules",
    /// The wall clock of this node differs from those of its peers.
    WrongClock = "wrong_clock",
    /// A certificate of this node expires soon or is refused by clients, or the node cannot use a changed file for TLS.
    Certificate = "certificate",
    /// This node cannot listen on the port of a keyspace.
    Port = "port",
    /// This node cannot load or maintain the services, checks or sessions of a keyspace.
    Discovery = "discovery",
    /// This node still has `--force-new-cluster`, which it ignores.
    ForgottenOption = "forgotten_option",
    /// The nodes differ in an option of which the value of a leader decides.
    DifferentOptions = "different_options",
    /// An operator has paused the moves of replicas.
    PlacementPaused = "placement_paused",
    /// The nodes run different releases, or an upgrade is not finalized.
    Upgrade = "upgrade",
}

impl ProblemKind {
    /// Whether every node sees the problems of this kind. Otherwise only the node that has one does.
    #[must_use]
    pub fn is_seen_by_all(self) -> bool {
        use ProblemKind::{
            ConcentratedVoters, DifferentOptions, JobPaused, NodeDown, PlacementPaused,
            QuarantinedReplicas, SecondHistory, Source, TooFewReplicas, TooFewVoters, Upgrade,
            ViolatedRules,
        };
        self.is_critical()
            || matches!(
                self,
                QuarantinedReplicas
                    | SecondHistory
                    | JobPaused
                    | NodeDown
                    | TooFewReplicas
                    | TooFewVoters
                    | ConcentratedVoters
                    | Source
                    | ViolatedRules
                    | DifferentOptions
                    | PlacementPaused
                    | Upgrade
            )
    }

    /// Whether clients fail now.
    #[must_use]
    pub fn is_critical(self) -> bool {
        self <= Self::NoCommitTime
    }
}

/// Something that an operator should know.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    /// Its kind.
    pub kind: ProblemKind,
    /// What distinguishes it from others of this kind, such as the name of a node. It may be empty.
    pub subject: String,
    /// The names of all keyspaces that it concerns. The text may have only some of them.
    pub keyspaces: BTreeSet<String>,
    /// What is wrong.
    pub text: String,
    /// What to do.
    pub remedy: String,
    /// When this node has noticed it, in seconds since 1970.
    pub since_s: u64,
}

impl Problem {
    /// Whether it says that running members refuse the node with this label.
    #[must_use]
    pub fn is_refusal_of(&self, node: &str) -> bool {
        matches!(self.kind, ProblemKind::LostData | ProblemKind::WrongAddress)
            && self.subject == node
    }

    /// The name of the keyspace, if the problem concerns exactly one.
    fn only_keyspace(&self) -> Option<&str> {
        if self.keyspaces.len() == 1 { self.keyspaces.first().map(String::as_str) } else { None }
    }

    /// A problem that was just found. The list sets its time.
    pub fn new(kind: ProblemKind, subject: &str, text: String, remedy: impl Into<String>) -> Self {
        let subject = subject.to_owned();
        Self { kind, subject, keyspaces: BTreeSet::new(), text, remedy: remedy.into(), since_s: 0 }
    }

    /// The problem of a keyspace with the alarm `CORRUPT`.
    #[must_use]
    pub fn corruption(name: &str) -> Self {
        let text = format!("keyspace {name} has the alarm CORRUPT, so it refuses writes");
        let remedy = "if a standby has taken over from it, keep the alarm. Otherwise start its other replicas, or see \
                      \"The correct replica is unclear\" in docs/guides/runbooks.md";
        Self::new(ProblemKind::Corruption, name, text, remedy).of([name])
    }

    /// The same problem, for these keyspaces.
    #[must_use]
    pub fn of(self, keyspaces: impl IntoIterator<Item = impl Into<String>>) -> Self {
        Self { keyspaces: keyspaces.into_iter().map(Into::into).collect(), ..self }
    }
}

/// The problems of a node, and the events that the catalog should record about them.
#[derive(Default)]
pub(crate) struct ProblemList {
    all: BTreeMap<ProblemKind, BTreeMap<String, Problem>>,
    /// Whether the driver has the current list.
    is_published: bool,
    events: Vec<(Problem, Event)>,
}

impl ProblemList {
    /// Replaces the problems of one kind, and logs those that begin or end.
    pub(crate) fn set(&mut self, now_s: u64, kind: ProblemKind, mut found: Vec<Problem>) {
        let unlisted = found.split_off(found.len().min(PROBLEMS_OF_KIND_MAX));
        if let Some(last) = found.last_mut() {
            last.keyspaces.extend(unlisted.into_iter().flat_map(|problem| problem.keyspaces));
        }
        let mut before = self.all.remove(&kind).unwrap_or_default();
        for mut problem in found {
            let known = before.remove(&problem.subject);
            problem.since_s = known.as_ref().map_or(now_s, |known| known.since_s);
            let is_different = known.as_ref() != Some(&problem);
            self.is_published &= !is_different;
            if known.is_none_or(|known| kind.is_critical() && known.text != problem.text) {
                let kind = kind.name();
                let Problem { text, remedy, .. } = &problem;
                let keyspace = problem.only_keyspace();
                tracing::warn!(kind, keyspace, problem = text, remedy, "a problem has begun");
                self.note(now_s, &problem, "problem", text.clone());
            }
            self.all.entry(kind).or_default().insert(problem.subject.clone(), problem);
        }
        for ended in before.into_values() {
            self.is_published = false;
            let kind = kind.name();
            let seconds = now_s.saturating_sub(ended.since_s);
            let keyspace = ended.only_keyspace();
            tracing::info!(kind, keyspace, problem = ended.text, seconds, "a problem has ended");
            self.note(now_s, &ended, "resolved", ended.text.clone());
        }
    }

    fn note(&mut self, time_s: u64, problem: &Problem, kind: &str, text: String) {
        if self.events.len() < REPORTED_EVENTS_MAX {
            let event = Event { time_s, kind: kind.to_owned(), text, ..Event::default() };
            self.events.push((problem.clone(), event));
        }
    }

    /// All problems in the order of their urgency.
    pub(crate) fn all(&self) -> impl Iterator<Item = &Problem> {
        self.all.values().flat_map(BTreeMap::values)
    }

    /// All problems in the order of their urgency, if they have changed since the last call.
    pub(crate) fn take_changed(&mut self) -> Option<Vec<Problem>> {
        (!std::mem::replace(&mut self.is_published, true)).then(|| self.all().cloned().collect())
    }

    /// Returns the events that this node should record in the catalog, and discards the others. Call it when the catalog has a leader.
    ///
    /// Only the leader records the problems that all nodes see, because a node that was cut off has wrongly seen the others fail. An outage
    /// of the catalog is an exception, because only the nodes that were running know of it.
    pub(crate) fn take_events(&mut self, is_leader: bool) -> Vec<Event> {
        let is_own = |Problem { kind, subject, .. }: &Problem| {
            let is_outage = *kind == ProblemKind::NoQuorum && subject == catalog::SYSTEM_KEYSPACE;
            is_leader || is_outage || !kind.is_seen_by_all()
        };
        self.events.drain(..).filter(|(of, _)| is_own(of)).map(|(_, event)| event).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_problem_keeps_its_start_and_causes_two_events() {
        let (mut list, kind) = (ProblemList::default(), ProblemKind::Quota);
        let found = |text: &str| vec![Problem::new(kind, "a", text.to_owned(), "")];
        list.set(10, kind, found("91 %"));
        list.set(20, kind, found("95 %"));
        assert_eq!(
            list.take_changed(),
            Some(vec![Problem { since_s: 10, ..found("95 %").remove(0) }])
        );
        list.set(30, kind, found("95 %"));
        assert_eq!(list.take_changed(), None);
        list.set(40, kind, Vec::new());
        assert_eq!(list.take_changed(), Some(Vec::new()));
        let events = list.take_events(false).into_iter().map(|event| (event.time_s, event.kind));
        assert_eq!(events.collect::<Vec<_>>(), [(10, "problem".into()), (40, "resolved".into())]);
    }

    #[test]
    fn only_the_leader_reports_that_a_node_is_down() {
        let reported = [false, true].map(|is_leader| {
            let (mut list, kind) = (ProblemList::default(), ProblemKind::NodeDown);
            list.set(10, kind, vec![Problem::new(kind, "b", String::new(), "")]);
            list.take_events(is_leader).len()
        });
        assert_eq!(reported, [0, 1]);
    }
}
