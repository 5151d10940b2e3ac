//! The record of a job that follows a source, and the rules for its changes. The leader of the catalog applies them.
//!
//! ```text
//!     Copying --> Following --> Comparing --> Freezing --> Promoted --> Retiring
//!                   |   ^          |  ^          |            ^
//!                   |   '--gives up'  '--aborts--'            |
//!                   '----------------- forced ----------------'
//! ```

use keyspace::Error;
use prost::Message;
use proto::quorate::v1::{KeyspaceSettings, Source};

use crate::Identity;

/// The text in `trouble` for a job whose source [is superseded](Position::is_superseded).
pub const SUPERSEDED: &str = "the source is frozen, so another keyspace may have taken over. Follow that one with `quorate keyspace follow`. \
    If it is lost, run `quorate keyspace promote --force`. If there was none, run `etcdctl alarm disarm` at the source";

/// The first copy, or a promotion, gives up after this number of failures.
const FAILURES_MAX: u32 = 8;

/// The maximum length of a text in the record. It may quote the source.
const TEXT_CHARS_MAX: usize = 600;

/// How far a migration has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, prost::Enumeration)]
pub enum Stage {
    /// The first copy has not caught up yet. The keyspace serves no client.
    Copying = 0,
    /// The source serves the clients.
    Following = 1,
    /// A promotion has begun, and the source still writes.
    Comparing = 2,
    /// The job raises the alarm, and replays the remaining events.
    Freezing = 3,
    /// The cutover is decided. Calls wait until the copy is an ordinary keyspace.
    Promoted = 4,
    /// The keyspace serves the clients. The job watches the former source, until an administrator ends that.
    Retiring = 5,
}

impl Stage {
    /// Its name in the API.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Copying => "copying",
            Self::Following => "following",
            Self::Comparing => "comparing",
            Self::Freezing => "freezing",
            Self::Promoted => "promoted",
            Self::Retiring => "retiring",
        }
    }

    fn is_promoting(self) -> bool {
        matches!(self, Self::Comparing | Self::Freezing)
    }
}

/// The part of the record on which the calls of clients depend.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Position {
    /// See [`Stage`].
    #[prost(enumeration = "Stage", tag = "1")]
    pub stage: i32,
    /// The epoch of the last freeze.
    #[prost(uint64, optional, tag = "2")]
    pub frozen_in: Option<u64>,
    /// Whether the alarm of that freeze may still be active on the source.
    #[prost(bool, tag = "3")]
    pub may_be_frozen: bool,
    /// The revision at which the keyspace has taken over. A forced promotion has none.
    #[prost(int64, optional, tag = "4")]
    pub last_revision: Option<i64>,
    /// Whether the source may have a freeze that this job does not own (M10).
    #[prost(bool, tag = "5")]
    pub is_superseded: bool,
}

/// The record of the job.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Follow {
    /// Where the source is. It names files, and contains no secret.
    #[prost(message, required, tag = "1")]
    pub source: Source,
    /// What the source is. The timeline is the one that the copy follows.
    #[prost(message, required, tag = "2")]
    pub identity: Identity,
    /// A random number. The member id of an epoch's alarm is this number plus the epoch.
    #[prost(fixed64, tag = "3")]
    pub alarm_base: u64,
    /// The node that runs the job, or 0.
    #[prost(fixed64, tag = "4")]
    pub node: u64,
    /// Only the session with this epoch may change the record or the copy.
    #[prost(uint64, tag = "5")]
    pub epoch: u64,
    /// See [`Position`].
    #[prost(message, required, tag = "6")]
    pub position: Position,
    /// The revision of the copy at the last report.
    #[prost(int64, tag = "7")]
    pub revision: i64,
    /// The revision of the source at the last report.
    #[prost(int64, tag = "8")]
    pub source_revision: i64,
    /// A description of the long step that is running, or empty.
    #[prost(string, tag = "9")]
    pub activity: String,
    /// Why the job does not keep up, or what is wrong with a retiring source.
    #[prost(string, tag = "10")]
    pub trouble: String,
    /// Why the last promotion or the first copy has given up.
    #[prost(string, tag = "11")]
    pub failure: String,
    /// The failures of the running promotion, or of the first copy.
    #[prost(uint32, tag = "12")]
    pub failures: u32,
    /// The number of promotions that have begun.
    #[prost(uint64, tag = "13")]
    pub promotions: u64,
    /// Whether the history of the source has diverged from that of the copy. The job then stops copying.
    #[prost(bool, tag = "14")]
    pub is_halted: bool,
    /// The job owns only the alarms from this epoch on (M8).
    #[prost(uint64, tag = "15")]
    pub first_epoch: u64,
    /// Whether the copy comes from a backup, which has no events. It cannot replay before it has loaded a snapshot.
    #[prost(bool, tag = "16")]
    pub is_restored: bool,
    /// When the present trouble has begun, in seconds since 1970. The catalog sets it.
    #[prost(uint64, optional, tag = "17")]
    pub behind_since_s: Option<u64>,
    /// The settings of the source at the last report. They are only shown.
    #[prost(message, optional, boxed, tag = "18")]
    pub source_settings: Option<Box<KeyspaceSettings>>,
    /// The [bump](keyspace::timelines::Fork::bump) of a forced promotion.
    #[prost(uint64, optional, tag = "19")]
    pub bump: Option<u64>,
    /// The cluster version of the source at the last report, or 0 for an etcd.
    #[prost(uint32, tag = "20")]
    pub source_version: u32,
}

/// A request to change the record.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Change {
    /// What to do.
    #[prost(enumeration = "Action", tag = "1")]
    pub action: i32,
    /// The node that sends [`Action::Claim`].
    #[prost(fixed64, tag = "2")]
    pub node: u64,
    /// The epoch of the session that reports.
    #[prost(uint64, tag = "3")]
    pub epoch: u64,
    /// The activity, the trouble or the error.
    #[prost(string, tag = "4")]
    pub text: String,
    /// The revision of the copy.
    #[prost(int64, tag = "5")]
    pub revision: i64,
    /// The revision of the source.
    #[prost(int64, tag = "6")]
    pub source_revision: i64,
    /// For [`Action::Identify`].
    #[prost(message, required, tag = "7")]
    pub identity: Identity,
    /// For [`Action::Progress`].
    #[prost(message, optional, boxed, tag = "8")]
    pub source_settings: Option<Box<KeyspaceSettings>>,
    /// For [`Action::Force`].
    #[prost(uint64, optional, tag = "9")]
    pub bump: Option<u64>,
    /// For [`Action::Progress`], together with `source_settings`.
    #[prost(uint32, tag = "10")]
    pub source_version: u32,
}

/// The kinds of changes. An administrator asks for the first three, and the job for the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
pub enum Action {
    /// Begins a promotion, unless one has begun.
    Promote = 0,
    /// Decides the cutover without the source.
    Force = 1,
    /// Gives up a promotion that is not decided yet.
    Withdraw = 2,
    /// Begins a session with a new epoch.
    Claim = 3,
    /// Names the current activity.
    Describe = 4,
    /// Reports both revisions and the trouble. Without trouble, the copy has caught up.
    Progress = 5,
    /// The session has failed, and another one may succeed.
    Retry = 6,
    /// The first copy or the promotion cannot succeed.
    GiveUp = 7,
    /// See [`Follow::is_halted`].
    Halt = 8,
    /// No alarm of an earlier epoch is active on the source any more.
    Lifted = 9,
    /// The session will raise its alarm (M1).
    Freeze = 10,
    /// Both sides are equal under the alarm (M4).
    Cutover = 11,
    /// The copy has become an ordinary keyspace.
    Serve = 12,
    /// Ends the job. Only a node of the first release asks for that, when its source is deleted.
    Finish = 13,
    /// The source has a new identity, and this revision.
    Identify = 14,
    /// The source has a freeze that the job does not own.
    Superseded = 15,
    /// The source has no such freeze.
    Primary = 16,
}

impl From<Action> for Change {
    fn from(action: Action) -> Self {
        Self { action: action.into(), ..Self::default() }
    }
}

impl Follow {
    /// How far the migration has come.
    #[must_use]
    pub fn stage(&self) -> Stage {
        self.position.stage()
    }

    /// The member id of the alarm that the session with this epoch raises.
    #[must_use]
    pub fn alarm_of(&self, epoch: u64) -> u64 {
        self.alarm_base.wrapping_add(epoch)
    }

    /// Returns the endpoints of the source, for display.
    #[must_use]
    pub fn shown_source(&self) -> String {
        let endpoints = self.source.endpoints.join(",");
        match &self.source.keyspace[..] {
            _ if endpoints.is_empty() => "a source".to_owned(),
            "" => endpoints,
            name => format!("keyspace {name} at {endpoints}"),
        }
    }

    /// By how many revisions the copy was behind at the last report.
    #[must_use]
    pub fn lag(&self) -> i64 {
        self.source_revision.saturating_sub(self.revision).max(0)
    }

    /// One line about what the job does.
    #[must_use]
    pub fn status(&self) -> String {
        let lag = format!("at revision {}, {} behind", self.revision, self.lag());
        let mut parts = vec![self.stage().name(), &self.activity, &self.trouble];
        if self.stage() == Stage::Following && !self.position.is_superseded && !self.is_halted {
            parts.insert(1, &lag);
        } else if self.stage() == Stage::Retiring && self.trouble.is_empty() {
            parts.push("checking that the source stays away");
        }
        parts.retain(|part| !part.is_empty());
        parts.join(": ")
    }

    /// Gives the job to another node.
    pub fn assign(&mut self, node: u64) {
        self.node = node;
        self.end_session();
    }

    /// Takes over the record after a recovery or a restore, which may have rolled back the record or the copy (M8). `epoch` must be above
    /// all epochs that the job may have used.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub fn inherit(&mut self, epoch: u64) {
        self.epoch = epoch;
        // broken LiftsInheritedFreeze: return;
        self.first_epoch = epoch;
        match self.stage() {
            Stage::Copying | Stage::Retiring => {}
            Stage::Following | Stage::Comparing | Stage::Freezing => {
                self.fail("a recovery has interrupted the promotion".to_owned(), true);
                self.position.may_be_frozen = false;
                // Assume the worst, until the next session has looked at the alarms of the source.
                self.position.is_superseded = true;
            }
            // The keyspace may have served writes that are now lost, so treat the promotion as a forced one.
            Stage::Promoted => self.position.last_revision = None,
        }
    }

    /// Switches to another source, whose history must contain that of the copy. The next session checks that again.
    pub fn change_store(&mut self, identity: Identity) {
        self.identity = Identity { timeline: self.identity.timeline, ..identity };
        self.source_revision = self.revision;
        self.is_halted = false;
        "the job changes to this source".clone_into(&mut self.trouble);
    }

    /// Applies a request.
    ///
    /// # Errors
    /// [`Error::ReplayDeposed`] if its session has ended. [`Error::Unsafe`] if the stage does not permit it.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub fn apply(&mut self, change: &Change) -> Result<(), Error> {
        let before = self.stage();
        let is_current = change.epoch == self.epoch;
        // broken AcceptsDeposedSession: let is_current = true;
        match Action::try_from(change.action).map_err(|_| Error::NotCapable)? {
            Action::Promote | Action::Force if self.stage() == Stage::Copying => {
                let text = "the first copy has not caught up yet: see `quorate job list`";
                return Err(Error::Unsafe(text.to_owned()));
            }
            Action::Promote if self.is_halted => return Err(Error::Unsafe(self.trouble.clone())),
            Action::Promote if self.stage() == Stage::Following => self.begin(Stage::Comparing),
            Action::Force if self.stage() < Stage::Promoted => {
                self.begin(Stage::Promoted);
                self.bump = change.bump;
                self.end_session();
            }
            Action::Withdraw if self.stage().is_promoting() => {
                self.fail("an administrator has given up".to_owned(), true);
                self.end_session();
            }
            Action::Promote | Action::Force | Action::Withdraw => {}
            Action::Claim if change.node == self.node => self.end_session(),
            action if is_current => self.report(action, change)?,
            _ => return Err(Error::ReplayDeposed),
        }
        self.assert_transition(before, change);
        Ok(())
    }

    /// Asserts the invariants of a transition. It does not check the whole record, because a restore can bring in any record.
    fn assert_transition(&self, before: Stage, change: &Change) {
        let stage = self.stage();
        assert!(before < Stage::Promoted || stage >= before, "M2: a cutover is final");
        if stage == Stage::Freezing && before != stage {
            let Position { frozen_in, may_be_frozen, .. } = self.position;
            assert!(may_be_frozen, "M1: the record shows that an alarm may stand");
            assert_eq!(frozen_in, Some(self.epoch), "M2: a freeze belongs to its epoch");
        }
        if stage == Stage::Promoted && before != stage && change.action() != Action::Force {
            assert_eq!(before, Stage::Freezing, "M4: the job takes over under the alarm");
            assert!(self.position.last_revision.is_some(), "M4: a cutover has its revision");
        }
    }

    fn report(&mut self, action: Action, change: &Change) -> Result<(), Error> {
        let text: String = change.text.chars().take(TEXT_CHARS_MAX).collect();
        self.activity.clear();
        match (action, self.stage()) {
            (Action::Describe, _) => self.activity = text,
            (Action::Progress, stage) => {
                if stage == Stage::Copying && text.is_empty() {
                    self.position.set_stage(Stage::Following);
                }
                self.revision = change.revision;
                self.source_revision = change.source_revision;
                if change.source_settings.is_some() {
                    self.source_version = change.source_version;
                }
                self.source_settings =
                    change.source_settings.clone().or(self.source_settings.take());
                self.trouble =
                    if self.position.is_superseded { SUPERSEDED.to_owned() } else { text };
            }
            (Action::Identify, _) => {
                self.identity = change.identity;
                self.source_revision = self.source_revision.max(change.source_revision);
            }
            (Action::Superseded, _) => {
                self.position.is_superseded = true;
                if !self.is_halted {
                    SUPERSEDED.clone_into(&mut self.trouble);
                }
            }
            (Action::Primary, _) => self.position.is_superseded = false,
            (Action::Retry | Action::GiveUp | Action::Halt, _) => {
                if change.source_revision > self.source_revision {
                    self.revision = change.revision;
                    self.source_revision = change.source_revision;
                }
                self.is_halted |= action == Action::Halt;
                self.trouble.clone_from(&text);
                self.fail(text, action != Action::Retry);
                // Begin a new epoch, because requests of the failed session may still be in flight.
                self.end_session();
            }
            (Action::Lifted, Stage::Following | Stage::Comparing) => {
                self.position.may_be_frozen = false;
            }
            (Action::Freeze, Stage::Comparing) => {
                self.position.set_stage(Stage::Freezing);
                self.position.frozen_in = Some(self.epoch);
                self.position.may_be_frozen = true;
            }
            (Action::Cutover, Stage::Freezing) => {
                self.position.set_stage(Stage::Promoted);
                self.position.last_revision = Some(change.revision);
                self.revision = change.revision;
                self.source_revision = change.revision;
            }
            // Every stage permits this, because after a recovery of the catalog, the keyspace may already serve while the record is older.
            (Action::Serve, _) => {
                self.position.set_stage(Stage::Retiring);
                self.trouble = text;
            }
            (Action::Finish, Stage::Retiring) => self.trouble.clear(),
            _ => return Err(Error::ReplayDeposed),
        }
        Ok(())
    }

    fn begin(&mut self, stage: Stage) {
        self.position.set_stage(stage);
        self.promotions += 1;
        self.failures = 0;
        self.failure.clear();
    }

    /// Begins a new epoch, so that the current session can no longer record a cutover. This aborts a freeze (M2).
    fn end_session(&mut self) {
        self.epoch += 1;
        self.activity.clear();
        if self.stage() == Stage::Freezing {
            self.fail("the node of the job has failed during the freeze".to_owned(), false);
        }
        assert_ne!(self.stage(), Stage::Freezing, "M2: a new epoch aborts the freeze");
    }

    /// Counts a failure of the first copy or of a promotion. In the other stages, the job keeps trying.
    fn fail(&mut self, reason: String, is_final: bool) {
        let stage = self.stage();
        if stage != Stage::Copying && !stage.is_promoting() {
            return;
        }
        self.failures += 1;
        let gives_up = is_final || self.failures >= FAILURES_MAX;
        if gives_up {
            self.failure = reason;
        }
        if stage.is_promoting() {
            self.position.set_stage(if gives_up { Stage::Following } else { Stage::Comparing });
        }
    }
}
