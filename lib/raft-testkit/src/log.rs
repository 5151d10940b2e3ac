//! Tests a log on the simulated disk on which Quorate tests its own.

use std::io;
use std::ops::Range;
use std::path::Path;

use driver::raft::{
    Entry, HardState, LogIndex, LogPosition, MembershipChange, MembershipStep, Payload, ReplicaId,
    Term,
};
use driver::{Bytes, Checkpoint, Log, Stored};
use lab_engine::protocol::Broken;

use crate::failure::{broken, without_panic};
use crate::{Disk as _, Failure, Rng, SimDisk};

/// How often each seed opens the log, and the maximum number of calls afterwards.
const STARTS: u32 = 12;
const CALLS_MAX: u64 = 20;

/// Writes to a log, cuts the power or kills the process at a random operation of its disk, and opens the log again.
///
/// `open` must keep all data on the given disk, in a directory that it creates. So write the log against the trait
/// [`Disk`](crate::Disk), and give it a [`RealDisk`](crate::RealDisk) in production. Entries and checkpoints have at most 1,500 bytes.
///
/// # Errors
/// The first seed that breaks a rule:
///
/// - `durable`: the log contains all calls up to its last sync, and the first few of the later ones, each completely.
/// - `no-error`: the log fails only when the power is off.
pub fn check_log<L: Log>(
    seeds: Range<u64>,
    mut open: impl FnMut(SimDisk) -> io::Result<L>,
) -> Result<(), Failure> {
    for seed in seeds {
        let mut run = Run {
            rng: Rng::new(seed),
            states: States::new(Stored::default()),
            story: Vec::new(),
            is_uniform: seed % 3 == 2,
        };
        let disk = SimDisk::new(seed);
        if let Err(broken) =
            without_panic(|| (0..STARTS).try_for_each(|_| run.start(&disk, &mut open)))
        {
            return Err(Failure::new(seed, broken, run.story));
        }
    }
    Ok(())
}

/// A log in memory that keeps all states in which a crash may leave it.
pub(crate) struct States {
    pub(crate) earlier: Vec<Stored>,
    pub(crate) now: Stored,
}

impl States {
    pub(crate) fn new(now: Stored) -> Self {
        Self { earlier: Vec::new(), now }
    }

    pub(crate) fn change(&mut self) -> &mut Stored {
        self.earlier.push(self.now.clone());
        &mut self.now
    }
}

impl Log for States {
    fn load(&mut self) -> io::Result<Stored> {
        Ok(self.now.clone())
    }

    fn append(&mut self, hard_state: Option<HardState>, entries: &[Entry]) -> io::Result<()> {
        self.change().append(hard_state, entries);
        Ok(())
    }

    fn save_checkpoint(&mut self, checkpoint: &Checkpoint) -> io::Result<()> {
        self.change().save_checkpoint(checkpoint);
        Ok(())
    }

    fn sync(&mut self) -> io::Result<()> {
        Ok(())
    }
}

struct Run {
    rng: Rng,
    states: States,
    story: Vec<String>,
    /// Whether all appends have one size. Then a record that a crash has left behind may fit after a new one.
    is_uniform: bool,
}

fn describe(Stored { checkpoint, hard_state, entries }: &Stored) -> String {
    let checkpoint = checkpoint
        .as_ref()
        .map_or("no checkpoint".to_owned(), |one| format!("a checkpoint at {}", one.position));
    let entries: Vec<_> = entries.iter().map(|entry| entry.position().to_string()).collect();
    let HardState { term, vote, commit, .. } = hard_state;
    format!(
        "{checkpoint}, the entries [{}], term {term}, vote {:?}, commit {commit}",
        entries.join(" "),
        vote.map(ReplicaId::get)
    )
}

impl Run {
    fn start<L: Log>(
        &mut self,
        disk: &SimDisk,
        open: &mut impl FnMut(SimDisk) -> io::Result<L>,
    ) -> Result<(), Broken> {
        let most = 2 << self.rng.below(8);
        disk.power_off_after(self.rng.below(most));
        let (log, result) = match open(disk.clone()).and_then(|mut log| Ok((log.load()?, log))) {
            Err(error) => (None, Err(error)),
            Ok((found, mut log)) => {
                self.judge(found)?;
                let result = (0..self.rng.below(CALLS_MAX)).try_for_each(|_| self.call(&mut log));
                (Some(log), result)
            }
        };
        if let Err(error) = result
            && disk.free_bytes(Path::new("/")).is_ok()
        {
            return Err(broken("no-error", format!("the disk works, but the log fails: {error}")));
        }
        // The log must not save anything while it is dropped.
        disk.power_off_after(0);
        drop(log);
        let is_killed = self.rng.chance(400);
        self.story
            .push(if is_killed { "the process is killed" } else { "the power fails" }.to_owned());
        if is_killed {
            disk.kill()
        } else {
            disk.crash()
        }
        Ok(())
    }

    fn judge(&mut self, found: Stored) -> Result<(), Broken> {
        let States { earlier, now } = &self.states;
        self.story.push(format!("load: {}", describe(&found)));
        if found != *now && !earlier.contains(&found) {
            if earlier.iter().chain([now]).any(|state| describe(state) == describe(&found)) {
                let what = format!(
                    "the log returns other data than it was given, in {}",
                    describe(&found)
                );
                return Err(broken("durable", what));
            }
            let [found, synced, last] = [&found, earlier.first().unwrap_or(now), now].map(describe);
            let what = format!(
                "no prefix of the calls gives these contents (index@term, data not shown)\n  loaded:  {found}\n  synced:  {synced}\n  written: {last}"
            );
            return Err(broken("durable", what));
        }
        self.states = States::new(found);
        Ok(())
    }

    /// Makes a call that a replica could make.
    fn call(&mut self, log: &mut impl Log) -> io::Result<()> {
        let Stored { checkpoint, hard_state, entries } = &self.states.now;
        let rng = &mut self.rng;
        let base = checkpoint.as_ref().map(|checkpoint| checkpoint.position).unwrap_or_default();
        let last = entries.last().map_or(base, Entry::position);
        let term = last.term.max(hard_state.term).0;
        match if checkpoint.is_none() { 0 } else { rng.below(8) } {
            0 => {
                let other =
                    LogPosition::new(rng.within(base.index.0 + 1, last.index.0 + 3), term + 1);
                let position = match rng.below(5) {
                    0 if checkpoint.is_some() => base,
                    1 | 2 => rng.pick(entries).map_or(other, Entry::position),
                    _ => other,
                };
                let checkpoint = Checkpoint { position, data: data(rng) };
                self.story.push(format!("save_checkpoint at {position}"));
                self.states
                    .save_checkpoint(&checkpoint)
                    .and_then(|()| log.save_checkpoint(&checkpoint))
            }
            1 | 2 => {
                self.story.push("sync".to_owned());
                log.sync().map(|()| self.states.earlier.clear())
            }
            kind => {
                let (term, kept) = if kind == 3 {
                    (term + 1, rng.within(base.index.0, last.index.0))
                } else {
                    (term, last.index.0)
                };
                let new = HardState {
                    term: Term(term),
                    vote: ReplicaId::new(term % 3),
                    commit: base.index,
                    ..HardState::default()
                };
                let hard_state = (new != *hard_state || self.is_uniform).then_some(new);
                let count = if self.is_uniform { 1 } else { rng.below(4) };
                let mut payload = || {
                    if self.is_uniform {
                        Payload::Data(rng.draw().to_le_bytes().repeat(70).into())
                    } else {
                        payload(rng)
                    }
                };
                let entries: Vec<_> = (1..=count)
                    .map(|nth| Entry {
                        index: LogIndex(kept + nth),
                        term: Term(term),
                        payload: payload(),
                    })
                    .collect();
                self.story.push(format!(
                    "append {} entries of term {term} after {kept}, with {hard_state:?}",
                    entries.len()
                ));
                self.states
                    .append(hard_state, &entries)
                    .and_then(|()| log.append(hard_state, &entries))
            }
        }
    }
}

fn data(rng: &mut Rng) -> Bytes {
    let most = if rng.coin() { 20 } else { 1_500 };
    (0..rng.below(most)).map(|_| rng.draw().to_le_bytes()[0]).collect()
}

fn payload(rng: &mut Rng) -> Payload {
    match rng.below(8) {
        0 => Payload::Empty,
        1 => Payload::membership(MembershipChange {
            context: data(rng),
            ..MembershipChange::of(ReplicaId::new(4).map(MembershipStep::AddLearner))
        }),
        _ => Payload::Data(data(rng)),
    }
}
