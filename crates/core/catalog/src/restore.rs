//! Decides what `backup restore` does with one keyspace.
//!
//! A restore keeps no record of its progress. It compares the keyspace that has the wanted name with the backup, so it can be
//! retried after any failure. Nodes use this table for continuous backups, and the command line for directories. The first row that
//! matches applies:
//!
//! | the keyspace in the cluster | action |
//! |---|---|
//! | is absent | create it |
//! | is being filled by a job | wait for that job |
//! | is `default`, and has lost its first range | replace it, because `default` cannot be deleted |
//! | is `default`, is ready, and has another history | replace it with `--replace`, or from a continuous backup if it is unused |
//! | is `default`, is ready, and has never had keys or users, but the backup has | replace it |
//! | is ready, and has another history | refuse |
//! | is quarantined, or has lost a range | refuse |
//! | is not ready | replace it, because no client has used it. From a continuous backup only `default`; otherwise refuse |
//! | is behind the backup | refuse |
//! | is `default`, and the operator names it with `--replace` | replace it again |
//! | is the original, and the operator names it | refuse, because the operator wants its old state |
//! | otherwise | keep it |

/// Where the data comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Source {
    /// A continuous backup, which a job of the cluster loads.
    Continuous,
    /// A directory of `backup save`, which the command line imports.
    Directory,
}

/// What the operator wants for one keyspace.
#[derive(Clone, Copy, Debug)]
pub struct Request {
    /// Where the data comes from.
    pub source: Source,
    /// Whether the keyspace is restored as `default`.
    pub is_default: bool,
    /// Whether the operator has named this keyspace, instead of restoring all.
    pub is_named: bool,
    /// Whether the operator gives up the data of `default` (`--replace`).
    pub may_replace_default: bool,
}

/// The keyspace that already has the wanted name.
#[derive(Clone, Copy, Debug)]
pub struct Existing {
    /// Whether it is in the phase [`Ready`](crate::KeyspacePhase::Ready).
    pub is_ready: bool,
    /// How it is related to the backup.
    pub history: History,
    /// What the caller knows about its data.
    pub condition: Condition,
}

/// How a keyspace is related to the backup, according to its origin.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum History {
    /// It was restored from this state of the backup.
    Restored,
    /// The backup was made of it. Only a directory shows that.
    Original,
    /// It has another origin.
    Other,
}

/// What is known about the data of a keyspace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Condition {
    /// A job fills it, and the caller can wait for that job.
    Filling,
    /// Its first range has no replica left.
    Lost,
    /// One of its data ranges has no replica left. That range needs a refill.
    LostDataRange,
    /// Its replicas are quarantined.
    Quarantined,
    /// It has never had keys or users, but the backup has.
    Unused,
    /// Its revision, or that of its users, is lower than in the backup, or no replica reports one.
    Behind,
    /// The caller has found none of these.
    Sound,
}

/// What a restore does with one keyspace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Restores it under a free name.
    Create,
    /// Waits for its job, if that job restores the wanted state.
    AwaitJob,
    /// Discards the existing keyspace, and restores it.
    Replace,
    /// Replaces it if it has never had keys or users, and fails otherwise.
    ReplaceIfUnused,
    /// Leaves it as it is, because it has the data of the backup.
    Keep,
    /// Leaves it as it is, and fails.
    Refuse(Obstacle),
}

/// Why a restore fails for an existing keyspace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Obstacle {
    /// The keyspace has the name, and this restore may not replace it.
    Exists,
    /// See [`History::Other`].
    OtherHistory,
    /// See [`Condition::Lost`] and [`Condition::LostDataRange`].
    Lost,
    /// See [`Condition::Quarantined`].
    Quarantined,
    /// See [`Condition::Behind`].
    Behind,
}

/// Applies the table of this module.
#[must_use]
pub fn decide(request: Request, existing: Option<Existing>) -> Action {
    let Some(Existing { is_ready, history, condition }) = existing else { return Action::Create };
    let Request { source, is_default, is_named, may_replace_default } = request;
    let is_given_up = is_default && may_replace_default;
    let is_unrelated = is_ready && history == History::Other;
    match condition {
        Condition::Filling => Action::AwaitJob,
        Condition::Lost if is_default => Action::Replace,
        _ if is_unrelated && is_given_up => Action::Replace,
        _ if is_unrelated && is_default && source == Source::Continuous => Action::ReplaceIfUnused,
        Condition::Unused if is_ready && is_default => Action::ReplaceIfUnused,
        _ if is_unrelated => Action::Refuse(Obstacle::OtherHistory),
        Condition::Quarantined => Action::Refuse(Obstacle::Quarantined),
        Condition::Lost | Condition::LostDataRange => Action::Refuse(Obstacle::Lost),
        _ if !is_ready && (is_default || source == Source::Directory) => Action::Replace,
        _ if !is_ready => Action::Refuse(Obstacle::Exists),
        Condition::Unused | Condition::Behind => Action::Refuse(Obstacle::Behind),
        Condition::Sound if is_named && is_given_up => Action::Replace,
        Condition::Sound if is_named && history == History::Original => {
            Action::Refuse(Obstacle::Exists)
        }
        Condition::Sound => Action::Keep,
    }
}

#[cfg(test)]
mod tests {
    use super::Action::{AwaitJob, Create, Keep, Refuse, Replace, ReplaceIfUnused};
    use super::Condition::{Behind, Filling, Lost, LostDataRange, Quarantined, Sound, Unused};
    use super::History::{Original, Other, Restored};
    use super::*;

    const JOB: Request = Request {
        source: Source::Continuous,
        is_default: false,
        is_named: false,
        may_replace_default: false,
    };
    const DIRECTORY: Request = Request { source: Source::Directory, ..JOB };

    fn default(request: Request) -> Request {
        Request { is_default: true, ..request }
    }

    fn named(request: Request) -> Request {
        Request { is_named: true, ..request }
    }

    fn replacing(request: Request) -> Request {
        Request { may_replace_default: true, ..request }
    }

    fn ready(history: History, condition: Condition) -> Option<Existing> {
        Some(Existing { is_ready: true, history, condition })
    }

    fn incomplete(history: History, condition: Condition) -> Option<Existing> {
        Some(Existing { is_ready: false, history, condition })
    }

    #[test]
    fn each_row_of_the_table_has_its_action() {
        let rows = [
            (JOB, None, Create),
            (DIRECTORY, None, Create),
            (replacing(default(JOB)), incomplete(Other, Filling), AwaitJob),
            (default(JOB), ready(Restored, Lost), Replace),
            (default(DIRECTORY), ready(Other, Lost), Replace),
            (replacing(default(JOB)), ready(Other, Sound), Replace),
            (default(JOB), ready(Other, Sound), ReplaceIfUnused),
            (default(DIRECTORY), ready(Other, Sound), Refuse(Obstacle::OtherHistory)),
            (replacing(JOB), ready(Other, Sound), Refuse(Obstacle::OtherHistory)),
            (DIRECTORY, ready(Other, Lost), Refuse(Obstacle::OtherHistory)),
            (DIRECTORY, ready(Original, Quarantined), Refuse(Obstacle::Quarantined)),
            (JOB, ready(Restored, Lost), Refuse(Obstacle::Lost)),
            (default(DIRECTORY), ready(Original, LostDataRange), Refuse(Obstacle::Lost)),
            (DIRECTORY, incomplete(Other, Behind), Replace),
            (default(JOB), incomplete(Restored, Sound), Replace),
            (JOB, incomplete(Restored, Sound), Refuse(Obstacle::Exists)),
            (default(DIRECTORY), ready(Original, Unused), ReplaceIfUnused),
            (DIRECTORY, ready(Original, Unused), Refuse(Obstacle::Behind)),
            (DIRECTORY, ready(Original, Behind), Refuse(Obstacle::Behind)),
            (replacing(named(default(JOB))), ready(Restored, Sound), Replace),
            (named(DIRECTORY), ready(Original, Sound), Refuse(Obstacle::Exists)),
            (replacing(default(JOB)), ready(Restored, Sound), Keep),
            (named(DIRECTORY), ready(Restored, Sound), Keep),
            (DIRECTORY, ready(Original, Sound), Keep),
        ];
        for (request, existing, action) in rows {
            assert_eq!(decide(request, existing), action, "{request:?}, {existing:?}");
        }
    }

    #[test]
    fn a_ready_keyspace_is_only_replaced_if_it_is_default_and_lost_or_given_up() {
        let requests = [JOB, DIRECTORY].into_iter().flat_map(|one| [one, named(one)]);
        for request in requests.flat_map(|one| [one, replacing(one), default(one)]) {
            for history in [Restored, Original, Other] {
                for condition in [Filling, Lost, LostDataRange, Quarantined, Behind, Sound] {
                    let is_replaced = decide(request, ready(history, condition)) == Replace;
                    assert_eq!(is_replaced, request.is_default && condition == Lost);
                }
            }
        }
    }
}
