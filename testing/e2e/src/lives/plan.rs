//! The steps of a life, which of them are possible, and the role that each site must have afterwards.

use crate::random::Rng;

/// The number of clusters. A step names them by their indexes.
pub const SITES: usize = 4;

/// The last one is an etcd. It can be created, followed and lost.
pub const ETCD: usize = SITES - 1;

/// Where a restore finds an earlier state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Form {
    /// At a time of the continuous backup.
    Time,
    /// At one of its revisions.
    Revision,
    /// In a snapshot that was exported from it.
    Export,
    /// In the directory of `backup save`.
    Saved,
    /// In the file of `snapshot save`.
    Snapshot,
}

/// An accident, or an action of the operator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LifeStep {
    /// Creates the keyspace, empty.
    Create(usize),
    /// Creates another keyspace, as a copy if possible. This uses ids of the catalog.
    CreateOther(usize),
    /// Deletes the keyspace.
    Delete(usize),
    /// Splits it.
    Split(usize),
    /// Stops the first node, which then misses all that follows.
    Lag(usize),
    /// Loses the other nodes, and recovers from the one that lags.
    Recover(usize),
    /// Restores the keyspace from the backup of its site.
    Restore(usize),
    /// Loses all nodes.
    Lose(usize),
    /// Starts new nodes, and restores all keyspaces.
    Rebuild(usize),
    /// Like that, at the addresses of the lost nodes. Other sites see the empty cluster for a while.
    RebuildInPlace(usize),
    /// Lets the first site follow the second one.
    Follow(usize, usize),
    /// Promotes a standby whose source works.
    Promote(usize),
    /// Promotes one whose source is lost, frozen, or on another timeline.
    Force(usize),
    /// Deletes the keyspace, and restores the state in which the step has found it.
    Rewind(usize, Form),
    /// Deletes some keys, and restores their prefix.
    Undelete(usize),
    /// Gives the backup another key.
    ChangeKey(usize),
    /// Starts the node that lags.
    Return(usize),
    /// Gives all nodes new peer URLs.
    Move(usize),
    /// Starts copies of all nodes.
    CopyDisks(usize),
    /// Starts the first node with an older disk, and repairs it.
    RollBack(usize),
    /// Sets all clocks far ahead for a while.
    StepClocks(usize),
    /// Starts all nodes with older disks.
    RollBackAll(usize),
    /// Empties the newest object of the keyspace's backup.
    EmptyObject(usize),
    /// Lets the store refuse to return the full backups for a while.
    RefuseReads(usize),
}

impl LifeStep {
    /// The site at which it happens.
    #[must_use]
    pub fn site(self) -> usize {
        use LifeStep::*;
        match self {
            Create(at) | CreateOther(at) | Delete(at) | Split(at) | Lag(at) | Recover(at) => at,
            Restore(at) | Lose(at) | Rebuild(at) | Follow(at, _) | Promote(at) | Force(at) => at,
            Rewind(at, _) | Undelete(at) | ChangeKey(at) | Return(at) => at,
            Move(at) | CopyDisks(at) | RollBack(at) | StepClocks(at) => at,
            RebuildInPlace(at) | RollBackAll(at) | EmptyObject(at) | RefuseReads(at) => at,
        }
    }

    /// Whether the keyspace of its site continues without its last writes, or with none.
    pub(super) fn goes_back(self) -> bool {
        use LifeStep::*;
        matches!(self, Create(_) | Recover(_) | Restore(_) | Rebuild(_) | Force(_) | Rewind(..))
            || matches!(self, RebuildInPlace(_) | RollBackAll(_))
    }
}

/// What the keyspace is at one site.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Role {
    #[default]
    Absent,
    Deleted,
    Primary,
    Frozen,
    Following(usize),
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Keyspace {
    pub(super) role: Role,
    timeline: u64,
    /// The site that it follows or has taken over from, while that has the same addresses.
    pub(super) source: Option<usize>,
}

impl Keyspace {
    pub(super) fn exists(self) -> bool {
        !matches!(self.role, Role::Absent | Role::Deleted)
    }
}

#[derive(Clone, Copy, Debug, Default)]
enum Nodes {
    #[default]
    Three,
    /// With what the stopped node knows.
    Lagging(Keyspace),
    One,
    Lost,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Site {
    pub(super) keyspace: Keyspace,
    backup: Option<Keyspace>,
    nodes: Nodes,
}

impl Site {
    /// `None` if the site is lost.
    pub(super) fn role(&self) -> Option<Role> {
        if let Nodes::Lost = self.nodes { None } else { Some(self.keyspace.role) }
    }
}

/// What the steps so far must have led to.
#[derive(Debug, Default)]
pub(super) struct Model {
    pub(super) sites: [Site; SITES],
    timelines: u64,
    /// A restore then refuses some times.
    had_wrong_clock: bool,
}

impl Model {
    /// The source of a standby that must keep up.
    pub(super) fn working_source(&self, at: usize) -> Option<usize> {
        let Some(Role::Following(source)) = self.sites[at].role() else { return None };
        self.continues(source, at).then_some(source)
    }

    fn continues(&self, source: usize, at: usize) -> bool {
        self.sites[source].role() == Some(Role::Primary)
            && self.sites[source].keyspace.timeline == self.sites[at].keyspace.timeline
    }

    pub(super) fn permits(&self, step: LifeStep) -> bool {
        let at = step.site();
        let site = &self.sites[at];
        if at == ETCD && !matches!(step, LifeStep::Create(_) | LifeStep::Lose(_)) {
            return false;
        }
        let Some(role) = site.role() else {
            return matches!(step, LifeStep::Rebuild(_) | LifeStep::RebuildInPlace(_));
        };
        // Accidents at a site without data would only take time.
        let is_used = at == 0 || site.backup.is_some();
        match (step, role) {
            // A cluster that has never heard of the name begins at the first revision.
            (LifeStep::Create(_), Role::Absent) => [0, ETCD].contains(&at) && self.timelines == 0,
            (LifeStep::Create(_), Role::Deleted)
            | (LifeStep::Delete(_), Role::Primary | Role::Frozen) => true,
            // A split waits for all nodes of its range.
            (
                LifeStep::Split(_)
                | LifeStep::RollBackAll(_)
                | LifeStep::EmptyObject(_)
                | LifeStep::RefuseReads(_),
                Role::Primary,
            ) => !matches!(site.nodes, Nodes::Lagging(_)),
            (LifeStep::Rewind(_, form), Role::Primary) => {
                form != Form::Time || !self.had_wrong_clock
            }
            (LifeStep::Undelete(_), Role::Primary) => true,
            (LifeStep::Move(_) | LifeStep::StepClocks(_), _) => {
                is_used && !matches!(site.nodes, Nodes::Lagging(_))
            }
            (LifeStep::CreateOther(_) | LifeStep::ChangeKey(_), _) => is_used,
            (LifeStep::Lag(_) | LifeStep::CopyDisks(_) | LifeStep::RollBack(_), _) => {
                is_used && matches!(site.nodes, Nodes::Three)
            }
            (LifeStep::Recover(_) | LifeStep::Return(_), _) => {
                matches!(site.nodes, Nodes::Lagging(_))
            }
            (LifeStep::Restore(_), Role::Absent | Role::Deleted) => site.backup.is_some(),
            (LifeStep::Lose(_), _) => site.keyspace.exists(),
            (LifeStep::Follow(_, source), Role::Absent) => {
                site.backup.is_none() && self.sites[source].role() == Some(Role::Primary)
            }
            (LifeStep::Follow(_, source), Role::Following(old)) => {
                source != old && self.continues(source, at)
            }
            (LifeStep::Promote(_), _) => self.working_source(at).is_some(),
            (LifeStep::Force(_), Role::Following(source)) => {
                let is_chain = matches!(self.sites[source].role(), Some(Role::Following(_)));
                self.working_source(at).is_none() && !is_chain
            }
            _ => false,
        }
    }

    pub(super) fn apply(&mut self, step: LifeStep) {
        let at = step.site();
        let Site { mut keyspace, backup, mut nodes } = self.sites[at];
        match step {
            LifeStep::CreateOther(_)
            | LifeStep::Split(_)
            | LifeStep::Undelete(_)
            | LifeStep::ChangeKey(_) => {}
            LifeStep::Move(_) | LifeStep::CopyDisks(_) | LifeStep::RollBack(_) => {}
            LifeStep::RollBackAll(_) | LifeStep::EmptyObject(_) | LifeStep::RefuseReads(_) => {}
            LifeStep::StepClocks(_) => self.had_wrong_clock = true,
            LifeStep::Return(_) => nodes = Nodes::Three,
            LifeStep::Rewind(..) => keyspace.source = None,
            LifeStep::Create(_) => keyspace.role = Role::Primary,
            LifeStep::Delete(_) => {
                keyspace = Keyspace { role: Role::Deleted, ..Keyspace::default() }
            }
            LifeStep::Lag(_) => nodes = Nodes::Lagging(Keyspace { source: None, ..keyspace }),
            LifeStep::Recover(_) => {
                if let Nodes::Lagging(known) = std::mem::replace(&mut nodes, Nodes::One) {
                    keyspace = known;
                }
            }
            LifeStep::Restore(_) => keyspace = backup.unwrap_or_default(),
            LifeStep::Lose(_) => nodes = Nodes::Lost,
            LifeStep::Rebuild(_) | LifeStep::RebuildInPlace(_) => {
                keyspace = backup.unwrap_or_default();
                nodes = Nodes::Three;
            }
            LifeStep::Follow(_, source) => {
                keyspace.role = Role::Following(source);
                keyspace.source = Some(source);
                keyspace.timeline = self.sites[source].keyspace.timeline;
            }
            LifeStep::Promote(_) | LifeStep::Force(_) => {
                keyspace.role = Role::Primary;
                if let Some(source) = self.working_source(at) {
                    self.sites[source].keyspace.role = Role::Frozen;
                }
            }
        }
        if step.goes_back() && matches!(keyspace.role, Role::Primary | Role::Frozen) {
            self.timelines += 1;
            keyspace.timeline = self.timelines;
        }
        self.sites[at] = Site { keyspace, backup, nodes };
        for site in &mut self.sites {
            if site.keyspace.exists() {
                site.backup = Some(site.keyspace);
            }
            for keyspace in site.backup.iter_mut().chain([&mut site.keyspace]) {
                keyspace.source.take_if(|source| step == LifeStep::Rebuild(*source));
            }
        }
    }
}

/// The five to ten steps of a seed.
#[must_use]
pub fn draw(seed: u64) -> Vec<LifeStep> {
    use LifeStep::*;
    let mut rng = Rng::new(seed, 0);
    let mut model = Model::default();
    let mut steps = Vec::new();
    let count = 5 + rng.index(6);
    while steps.len() < count {
        let at = rng.index(SITES);
        // The last list needs an earlier step, and would be rare otherwise.
        let step = if rng.one_in(5) {
            let rewind = Rewind(
                at,
                rng.choose(&[
                    Form::Time,
                    Form::Revision,
                    Form::Export,
                    Form::Saved,
                    Form::Snapshot,
                ]),
            );
            rng.choose(&[
                rewind,
                rewind,
                rewind,
                Undelete(at),
                ChangeKey(at),
                Return(at),
                Move(at),
                CopyDisks(at),
                RollBack(at),
                StepClocks(at),
                RollBackAll(at),
                EmptyObject(at),
                RefuseReads(at),
            ])
        } else if rng.one_in(4) {
            rng.choose(&[CreateOther(at), Delete(at), Split(at), Lag(at), Lag(at), Lose(at)])
        } else {
            let follow = Follow(at, rng.index(SITES));
            rng.choose(&[
                Create(at),
                Recover(at),
                Restore(at),
                Rebuild(at),
                RebuildInPlace(at),
                Promote(at),
                Force(at),
                follow,
                follow,
            ])
        };
        // Two of three lives begin without the etcd.
        if model.permits(step) && (step != Create(ETCD) || rng.one_in(2)) {
            model.apply(step);
            steps.push(step);
        }
    }
    steps
}
