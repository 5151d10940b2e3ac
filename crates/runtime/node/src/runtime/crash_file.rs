//! Remembers which ranges, jobs and mirrors have crashed this node.
//!
//! The file `crashes` in the data directory is text:
//!
//! ```text
//! quorate crashes
//! version 1
//! crashed 7
//! range 7 deaths 1 retries 0 replayed 0
//! incident job 4 crash 8127
//! ```
//!
//! After the [`HEADER`], the first line says why the process has died, if it dies now. It has a fixed length, so that a thread can overwrite it without
//! any memory. The next start adds it to the counts in the other lines.
//!
//! | first line | written | counts as a death |
//! |---|---|---|
//! | `crashed RANGE` | after a panic or a failed allocation, by the thread that has worked for the range | always |
//! | `replays RANGE` | while this range alone applies the entries that its log had at the start | until a process gets past this replay |
//! | `crashed job ID`, `crashed mirror ID` | after a failed allocation, by the thread that has worked for this owner | as an incident |
//! | `suspect job ID`, `suspect mirror ID` | by the `watchdog`, while a step of this owner takes much memory | as an incident |
//! | blank | otherwise | never |
//!
//! An entry that needs too much memory gets every process killed that replays it. An operator rarely kills two consecutive processes during
//! the same replay.
//!
//! An [`Incident`] stays in the file until the catalog has it.
//!
//! The file is never synced, because the operating system keeps the writes of a dead process. Errors do not stop the node, and
//! lines that cannot be read are ignored: at worst, the node crashes twice more.

use std::cell::OnceCell;
use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, RandomState};
use std::io::{self, Write as _};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use catalog::{Incident, Owner, SYSTEM_RANGE};
use multiraft::RangeId;
use node_core::{Blame, Crashes, DEATHS_MAX};
use storage::SideFiles;
use vfs::{Disk, DiskFile};

use super::{guard, watchdog};
use crate::side_files::CRASHES;

/// The first two lines. The file changes in place, so it has no checksum.
const HEADER: &str = "quorate crashes\nversion 1\n";

/// A larger file is read only this far.
const BYTES_MAX: u64 = 16 << 20;

/// The length of the first line, with its end.
const FIRST_LINE_BYTES: usize = 40;

thread_local! {
    /// The file of the node to which this thread belongs.
    static OF_THREAD: OnceCell<Arc<CrashFile>> = const { OnceCell::new() };
}

/// Records that the calling thread has crashed, if it has worked for a range, a job or a mirror. The handler for failed allocations calls
/// this, so it allocates no memory.
pub fn record_crash() {
    let of_range = Blame::take().filter(|&range| range != SYSTEM_RANGE).map(Cause::Crashed);
    let Some(cause) = of_range.or_else(|| watchdog::owner_of_thread().map(Cause::OwnerCrashed))
    else {
        return;
    };
    let _thread_may_be_ending = OF_THREAD.try_with(|file| {
        if let Some(file) = file.get() {
            file.set_cause(cause);
        }
    });
}

/// The content of the first line: the cause if the process dies now.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Cause {
    #[default]
    Unknown,
    Crashed(RangeId),
    Replays(RangeId),
    OwnerCrashed(Owner),
    Suspect(Owner),
}

/// The content of a line `range`.
#[derive(Clone, Copy, Debug, Default)]
struct Counts {
    crashes: Crashes,
    /// How many of its deaths were kills during a replay.
    replayed: u32,
}

#[derive(Default)]
struct Contents {
    cause: Cause,
    counts: BTreeMap<RangeId, Counts>,
    incidents: Vec<Incident>,
}

impl Contents {
    fn add_incident(&mut self, owner: Owner, is_stall: bool) {
        tracing::warn!(%owner, is_stall, "a job or a mirror has crashed or stalled this node: see `quorate events`");
        // Two incidents pause their owner, so more would add nothing.
        if self.incidents.iter().filter(|one| one.owner == Some(owner)).count() < 2 {
            let id = RandomState::new().hash_one(());
            self.incidents.push(Incident {
                owner: Some(owner),
                id,
                is_stall,
                ..Incident::default()
            });
        }
    }
}

/// The open file of a node.
pub(crate) struct CrashFile {
    file: Box<dyn DiskFile>,
    contents: Mutex<Contents>,
}

impl CrashFile {
    /// Counts the death of the last process.
    pub(super) fn open(files: &SideFiles<impl Disk>) -> io::Result<Self> {
        let file = Box::new(files.open_or_create(CRASHES).map_err(io::Error::other)?);
        let mut bytes = vec![0; usize::try_from(file.len()?.min(BYTES_MAX)).unwrap_or(0)];
        file.read_at(&mut bytes, 0)?;
        let Contents { cause, mut counts, incidents } = parse(&String::from_utf8_lossy(&bytes));
        for (&range, Counts { crashes, replayed }) in &mut counts {
            let is_blamed = [Cause::Crashed(range), Cause::Replays(range)].contains(&cause);
            // The last process has run this replica, and has survived it.
            if !is_blamed && crashes.deaths < DEATHS_MAX {
                crashes.deaths = crashes.deaths.saturating_sub(std::mem::take(replayed));
            }
        }
        if let Cause::Crashed(range) | Cause::Replays(range) = cause {
            let Counts { crashes, replayed } = counts.entry(range).or_default();
            crashes.deaths = crashes.deaths.saturating_add(1);
            *replayed = replayed.saturating_add((cause == Cause::Replays(range)).into());
            tracing::warn!(
                range = range.0,
                deaths = crashes.deaths,
                "the last process has died while it worked for a range"
            );
        }
        let mut contents = Contents { cause: Cause::Unknown, counts, incidents };
        if let Cause::OwnerCrashed(owner) | Cause::Suspect(owner) = cause {
            contents.add_incident(owner, false);
        }
        write_all(&*file, &contents);
        Ok(Self { file, contents: Mutex::new(contents) })
    }

    /// From now on, [`record_crash`] on the calling thread writes to this file.
    pub(crate) fn watch_this_thread(self: &Arc<Self>) {
        OF_THREAD.with(|file| {
            file.get_or_init(|| Arc::clone(self));
        });
    }

    /// Runs `work` on a new thread whose crash is recorded.
    pub(super) fn watch<T: Send>(
        self: &Arc<Self>,
        work: impl FnOnce() -> T + Send,
    ) -> io::Result<T> {
        let watched = || {
            self.watch_this_thread();
            guard::caught(work)
        };
        let result = std::thread::scope(|scope| scope.spawn(watched).join());
        result
            .expect("the panic was caught")
            .map_err(|panic| io::Error::other(format!("panic: {panic}")))
    }

    pub(super) fn crashes(&self) -> BTreeMap<RangeId, Crashes> {
        self.lock().counts.iter().map(|(&range, counts)| (range, counts.crashes)).collect()
    }

    /// Stores the counts after a retry, or after the end of a replica.
    pub(super) fn store(&self, changes: &[(RangeId, Option<Crashes>)]) {
        let mut contents = self.lock();
        let counts = &mut contents.counts;
        for &(range, crashes) in changes {
            match crashes {
                Some(crashes) => counts.insert(range, Counts { crashes, replayed: 0 }),
                None => counts.remove(&range),
            };
        }
        write_all(&*self.file, &contents);
    }

    /// The incidents that the catalog may not have yet.
    pub(super) fn incidents(&self) -> Vec<Incident> {
        self.lock().incidents.clone()
    }

    pub(super) fn add_incident(&self, owner: Owner, is_stall: bool) {
        let mut contents = self.lock();
        contents.add_incident(owner, is_stall);
        write_all(&*self.file, &contents);
    }

    pub(super) fn forget_incident(&self, id: u64) {
        let mut contents = self.lock();
        contents.incidents.retain(|one| one.id != id);
        write_all(&*self.file, &contents);
    }

    /// Notes the owner that takes much memory, if there is one. A replay remains the first suspect.
    pub(super) fn set_suspect(&self, suspect: Option<Owner>) {
        let mut contents = self.lock();
        if !matches!(contents.cause, Cause::Replays(_)) {
            self.replace_cause(&mut contents.cause, suspect.map_or(Cause::Unknown, Cause::Suspect));
        }
    }

    /// Notes the range that alone replays its log, if there is one.
    pub(super) fn set_replayed(&self, replayed: Option<RangeId>) {
        self.set_cause(replayed.map_or(Cause::Unknown, Cause::Replays));
    }

    fn set_cause(&self, cause: Cause) {
        self.replace_cause(&mut self.lock().cause, cause);
    }

    /// Replaces the cause, unless a crash is already recorded. Later crashes may be consequences of the first.
    fn replace_cause(&self, current: &mut Cause, cause: Cause) {
        if *current != cause && !matches!(current, Cause::Crashed(_) | Cause::OwnerCrashed(_)) {
            *current = cause;
            let _best_effort = self.file.write_at(&first_line(cause), HEADER.len() as u64);
        }
    }

    fn lock(&self) -> MutexGuard<'_, Contents> {
        self.contents.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn first_line(cause: Cause) -> [u8; FIRST_LINE_BYTES] {
    let mut line = [b' '; FIRST_LINE_BYTES];
    let _always_fits = match cause {
        Cause::Unknown => Ok(()),
        Cause::Crashed(range) => write!(&mut line[..], "crashed {}", range.0),
        Cause::Replays(range) => write!(&mut line[..], "replays {}", range.0),
        Cause::OwnerCrashed(owner) => write!(&mut line[..], "crashed {owner}"),
        Cause::Suspect(owner) => write!(&mut line[..], "suspect {owner}"),
    };
    line[FIRST_LINE_BYTES - 1] = b'\n';
    line
}

fn write_all(file: &dyn DiskFile, Contents { cause, counts, incidents }: &Contents) {
    let mut text = [HEADER.as_bytes(), &first_line(*cause)].concat();
    for &Incident { owner, id, is_stall, .. } in incidents {
        let Some(owner) = owner else { continue };
        let kind = if is_stall { "stall" } else { "crash" };
        text.extend(format!("incident {owner} {kind} {id}\n").bytes());
    }
    for (range, Counts { crashes: Crashes { deaths, retries }, replayed }) in counts {
        let line =
            format!("range {} deaths {deaths} retries {retries} replayed {replayed}\n", range.0);
        text.extend(line.bytes());
    }
    if let Err(error) = file.write_at(&text, 0).and_then(|()| file.set_len(text.len() as u64)) {
        tracing::warn!(%error, "cannot store which ranges have crashed this node");
    }
}

fn parse(text: &str) -> Contents {
    let mut cause = Cause::Unknown;
    let mut counts = BTreeMap::new();
    let mut incidents = Vec::new();
    let owner = |kind: &str, id: &str| match kind {
        "job" => id.parse().ok().map(Owner::Job),
        "mirror" => id.parse().ok().map(Owner::Mirror),
        _ => None,
    };
    let mut parse_line = |line: &str| {
        match line.split_whitespace().collect::<Vec<_>>()[..] {
            ["crashed", range] => cause = Cause::Crashed(RangeId(range.parse().ok()?)),
            ["replays", range] => cause = Cause::Replays(RangeId(range.parse().ok()?)),
            ["crashed", kind, id] => cause = Cause::OwnerCrashed(owner(kind, id)?),
            ["suspect", kind, id] => cause = Cause::Suspect(owner(kind, id)?),
            ["incident", kind, number, what, id] => incidents.push(Incident {
                owner: Some(owner(kind, number)?),
                id: id.parse().ok()?,
                is_stall: what == "stall",
                ..Incident::default()
            }),
            ["range", range, "deaths", deaths, "retries", retries, "replayed", replayed] => {
                let crashes =
                    Crashes { deaths: deaths.parse().ok()?, retries: retries.parse().ok()? };
                let replayed = replayed.parse().ok()?;
                counts.insert(RangeId(range.parse().ok()?), Counts { crashes, replayed });
            }
            _ => {}
        }
        Some(())
    };
    for line in text.lines() {
        let _is_ignored_if_invalid = parse_line(line);
    }
    Contents { cause, counts, incidents }
}

#[cfg(test)]
mod tests {
    use vfs::SimDisk;

    use super::*;

    const RANGE: RangeId = RangeId(7);

    /// Runs `life` as a process. Returns the deaths that the next one would count.
    fn deaths_after(disk: &SimDisk, life: impl FnOnce(&CrashFile) + Send) -> u32 {
        let file = Arc::new(CrashFile::on(disk.clone()));
        drop(file.watch(|| life(&file)));
        CrashFile::on(disk.fork(1)).crashes().values().map(|one| one.deaths).sum()
    }

    impl CrashFile {
        pub(crate) fn on(disk: SimDisk) -> Self {
            let dir = std::path::Path::new("/data");
            disk.create_dir_all(dir).unwrap();
            Self::open(&SideFiles::new(disk, dir)).unwrap()
        }
    }

    fn panic_in(range: RangeId) {
        let _blame = Blame::on(range);
        panic!("as ordered");
    }

    #[test]
    fn only_a_panic_in_the_work_for_a_keyspace_counts() {
        let disk = SimDisk::new(1);
        let after_work = |_: &CrashFile| {
            drop(Blame::on(RANGE));
            panic!("as ordered");
        };
        assert_eq!(deaths_after(&disk, after_work), 0);
        assert_eq!(deaths_after(&disk, |_| panic_in(SYSTEM_RANGE)), 0);
        assert_eq!(deaths_after(&disk, |_| panic_in(RANGE)), 1);
        assert_eq!(deaths_after(&disk, |_| {}), 1);
        assert_eq!(deaths_after(&disk, |_| panic_in(RANGE)), 2);
        let retry =
            |file: &CrashFile| file.store(&[(RANGE, Some(Crashes { deaths: 0, retries: 1 }))]);
        assert_eq!(deaths_after(&disk, retry), 0);
    }

    #[test]
    fn kills_during_a_replay_add_up_only_in_a_row() {
        let disk = SimDisk::new(1);
        let killed = |during_replay: bool| {
            deaths_after(&disk, move |file| {
                file.set_replayed(Some(RANGE));
                file.set_replayed(during_replay.then_some(RANGE));
            })
        };
        assert_eq!([false, true, false, true, true, false].map(killed), [0, 1, 0, 1, 2, 2]);
    }
}
