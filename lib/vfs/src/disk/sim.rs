//! A disk in memory that loses data as a real disk may.
//!
//! Each file has two contents: the *cached* one, which reads return, and the *durable* one, which would remain after a
//! crash. In between are the writes that were not synced. At a crash, the simulation decides for each sector how many
//! of these writes reached the disk: none, all, or only the first ones. So writes are lost, torn or reordered. The
//! names of files work in the same way: each directory keeps only the first of its unsynced changes.
//!
//! # Faults
//!
//! A test chooses the operation that fails. [`SimDisk::power_off_after`] stops the machine before an operation, so that
//! a test can try all operations one after the other. [`SimDisk::fail_after`] makes one operation fail.
//!
//! [`SimDisk::faults`] returns the number of faults of each kind. A test can use it to check that the faults have
//! happened.
//!
//! # Caveats
//!
//! New directories are durable immediately. A file can only be renamed within its directory.

mod inode;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::{Disk, DiskFile, SECTOR_BYTES};
use inode::Inode;
use random::SplitMix64;

const SECTOR: u64 = SECTOR_BYTES as u64;

/// A simulated disk. Clones refer to the same one.
#[derive(Clone, Debug)]
pub struct SimDisk {
    state: Arc<Mutex<State>>,
}

/// The number of faults of each kind.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FaultCounts {
    /// Crashes.
    pub crashes: u64,
    /// Sectors that had an earlier content after a crash.
    pub sectors_lost: u64,
    /// Files that lost some of their unsynced sectors in a crash, but not all.
    pub files_torn: u64,
    /// Changes of a directory that were lost in a crash.
    pub names_lost: u64,
    /// Writes that returned an I/O error.
    pub writes_failed: u64,
    /// Syncs that returned an I/O error.
    pub syncs_failed: u64,
    /// Reads that returned an I/O error.
    pub reads_failed: u64,
    /// Operations that failed because the disk was full.
    pub full: u64,
    /// Bits that were flipped.
    pub bits_flipped: u64,
    /// Writes that changed a different part of the file.
    pub misdirected: u64,
    /// Reads that returned wrong data.
    pub misread: u64,
}

/// The data that an incorrect read returns. The read does not return an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Misread {
    /// The content of each sector before it was last changed.
    Stale,
    /// The data at an offset that is higher by this number of bytes.
    Elsewhere(u64),
}

/// An open file on a [`SimDisk`].
#[derive(Debug)]
pub struct SimFile {
    disk: SimDisk,
    inode: u64,
    /// The value of `State::epoch` when the file was opened. A file that was opened before a crash cannot be used any
    /// more.
    epoch: u64,
}

/// A lock on a [`SimDisk`].
#[derive(Debug)]
pub struct SimLock {
    disk: SimDisk,
    path: PathBuf,
    epoch: u64,
}

#[derive(Debug)]
struct State {
    random: SplitMix64,
    inodes: BTreeMap<u64, Inode>,
    inode_next: u64,
    /// The current names of the files.
    names: BTreeMap<PathBuf, u64>,
    /// The names that would remain after a crash.
    names_durable: BTreeMap<PathBuf, u64>,
    /// The changes that are not durable, in order.
    names_pending: Vec<NameChange>,
    dirs: BTreeSet<PathBuf>,
    locks: BTreeSet<PathBuf>,
    /// The number of crashes and ended processes.
    epoch: u64,
    capacity_bytes: Option<u64>,
    refuses_writes: bool,
    /// The number of operations that changed something.
    changes: u64,
    power_off_at: Option<u64>,
    powered_off: bool,
    fail_at: Option<u64>,
    /// The number of reads that succeed before one fails.
    fail_read_in: Option<u64>,
    misdirect_next_by: Option<u64>,
    /// The number of correct reads before an incorrect one.
    misread_in: Option<(u64, Misread)>,
    faults: FaultCounts,
}

#[derive(Clone, Debug)]
enum NameChange {
    Link(PathBuf, u64),
    Unlink(PathBuf),
    Rename(PathBuf, PathBuf, u64),
}

impl NameChange {
    fn dir(&self) -> Option<&Path> {
        match self {
            Self::Link(path, _) | Self::Unlink(path) | Self::Rename(path, _, _) => path.parent(),
        }
    }

    fn apply(&self, names: &mut BTreeMap<PathBuf, u64>) {
        match self {
            Self::Link(path, inode) => {
                names.insert(path.clone(), *inode);
            }
            Self::Unlink(path) => {
                names.remove(path);
            }
            Self::Rename(from, to, inode) => {
                names.remove(from);
                names.insert(to.clone(), *inode);
            }
        }
    }
}

fn index(offset: u64) -> usize {
    usize::try_from(offset).expect("a simulated file fits in memory")
}

fn power_is_off() -> io::Error {
    io::Error::other("the simulated machine is off")
}

impl State {
    fn check_power(&self) -> io::Result<()> {
        if self.powered_off { Err(power_is_off()) } else { Ok(()) }
    }

    /// Counts an operation that changes something.
    ///
    /// # Errors
    /// If a fault is planned for this operation, or happens by chance.
    fn change(&mut self) -> io::Result<()> {
        self.check_power()?;
        if self.power_off_at.is_some_and(|at| self.changes >= at) {
            self.powered_off = true;
            return Err(power_is_off());
        }
        self.changes += 1;
        if self.fail_at.take_if(|at| *at < self.changes).is_some() {
            return Err(io::Error::other("simulated I/O error"));
        }
        Ok(())
    }

    /// Replaces the data in `buffer` by that of an incorrect read from `offset`.
    fn misread(&mut self, inode: u64, how: Misread, buffer: &mut [u8], offset: u64) {
        let file = self.inode(inode);
        let mut read = match how {
            Misread::Stale => file.stale(offset, buffer.len()),
            Misread::Elsewhere(bytes) => {
                let start = index(offset.saturating_add(bytes)).min(file.cached.len());
                file.cached[start..(start + buffer.len()).min(file.cached.len())].to_vec()
            }
        };
        read.resize(buffer.len(), 0);
        if read != buffer {
            buffer.copy_from_slice(&read);
            self.faults.misread += 1;
        }
    }

    /// Ends all open files and locks, and cancels planned faults.
    fn end_process(&mut self) {
        self.epoch += 1;
        self.locks.clear();
        self.powered_off = false;
        self.power_off_at = None;
        self.fail_at = None;
        self.fail_read_in = None;
        self.misdirect_next_by = None;
    }

    fn used_bytes(&self) -> u64 {
        let named: BTreeSet<u64> = self.names.values().copied().collect();
        named.iter().filter_map(|inode| self.inodes.get(inode)).map(Inode::used_bytes).sum()
    }

    /// Checks that a file can have this size.
    ///
    /// # Errors
    /// `StorageFull` if the disk is too small.
    fn check_space(&mut self, inode: u64, bytes: u64) -> io::Result<()> {
        let Some(capacity) = self.capacity_bytes else { return Ok(()) };
        let has = self.inodes.get(&inode).map_or(0, Inode::used_bytes);
        if bytes > has && self.used_bytes() - has + bytes > capacity {
            self.faults.full += 1;
            return Err(io::ErrorKind::StorageFull.into());
        }
        Ok(())
    }

    fn inode(&mut self, inode: u64) -> &mut Inode {
        self.inodes.get_mut(&inode).expect("an open file exists")
    }
}

impl SimDisk {
    /// An empty disk. `seed` determines all random decisions.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        let state = State {
            random: SplitMix64::new(seed),
            inodes: BTreeMap::new(),
            inode_next: 1,
            names: BTreeMap::new(),
            names_durable: BTreeMap::new(),
            names_pending: Vec::new(),
            dirs: BTreeSet::new(),
            locks: BTreeSet::new(),
            epoch: 0,
            capacity_bytes: None,
            refuses_writes: false,
            changes: 0,
            power_off_at: None,
            powered_off: false,
            fail_at: None,
            fail_read_in: None,
            misdirect_next_by: None,
            misread_in: None,
            faults: FaultCounts::default(),
        };
        Self { state: Arc::new(Mutex::new(state)) }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Simulates a power failure and a restart of the machine. Unsynced data can be lost. All open files and locks
    /// become unusable, and planned faults are cancelled.
    pub fn crash(&self) {
        let mut guard = self.state();
        let state = &mut *guard;
        state.faults.crashes += 1;
        state.end_process();
        // Each directory keeps only the first of its unsynced changes.
        let mut keep: BTreeMap<PathBuf, u64> = BTreeMap::new();
        for change in &state.names_pending {
            *keep.entry(change.dir().unwrap_or(Path::new("")).to_path_buf()).or_default() += 1;
        }
        for count in keep.values_mut() {
            let kept = state.random.below(*count + 1);
            state.faults.names_lost += *count - kept;
            *count = kept;
        }
        for change in std::mem::take(&mut state.names_pending) {
            let left = keep.entry(change.dir().unwrap_or(Path::new("")).to_path_buf()).or_default();
            if *left > 0 {
                *left -= 1;
                change.apply(&mut state.names_durable);
            }
        }
        state.names.clone_from(&state.names_durable);
        let named: BTreeSet<u64> = state.names.values().copied().collect();
        state.inodes.retain(|inode, _| named.contains(inode));
        for inode in state.inodes.values_mut() {
            inode.persist_some(&mut state.random, &mut state.faults);
            inode.cached.clone_from(&inode.durable);
            // Reserved space can be lost in a crash.
            inode.allocated_bytes = inode.cached.len() as u64;
        }
    }

    /// Simulates the end of the process. All open files and locks become unusable, and planned faults are cancelled. No
    /// data is lost.
    pub fn kill(&self) {
        self.state().end_process();
    }

    /// The number of operations so far that changed something: creations, writes, syncs, renames and so on.
    #[must_use]
    pub fn changes(&self) -> u64 {
        self.state().changes
    }

    /// After `changes` more operations that change something, all operations fail until [`SimDisk::crash`] or
    /// [`SimDisk::kill`].
    pub fn power_off_after(&self, changes: u64) {
        let mut state = self.state();
        state.power_off_at = Some(state.changes + changes);
    }

    /// After `changes` more operations that change something, the next one fails with an I/O error.
    pub fn fail_after(&self, changes: u64) {
        let mut state = self.state();
        state.fail_at = Some(state.changes + changes);
    }

    /// After `reads` more reads, the next one fails with an I/O error.
    pub fn fail_read_after(&self, reads: u64) {
        self.state().fail_read_in = Some(reads);
    }

    /// Limits the space for all files together. `None` means no limit.
    pub fn set_capacity_bytes(&self, capacity: Option<u64>) {
        self.state().capacity_bytes = capacity;
    }

    /// While `refuse` is true, all writes fail with `StorageFull`, but files can still change their length. This is how
    /// a full disk behaves if its files have holes.
    pub fn refuse_writes(&self, refuse: bool) {
        self.state().refuses_writes = refuse;
    }

    /// The space that all files use, in bytes.
    #[must_use]
    pub fn used_bytes(&self) -> u64 {
        self.state().used_bytes()
    }

    /// After `reads` more reads, the next one returns wrong data.
    pub fn misread_after(&self, reads: u64, how: Misread) {
        self.state().misread_in = Some((reads, how));
    }

    /// The next write changes the data at an offset that is higher by `bytes`.
    pub fn misdirect_next_write(&self, bytes: u64) {
        self.state().misdirect_next_by = Some(bytes);
    }

    /// Simulates bit rot: flips the bits of `mask` in one byte of a file. Returns false if there is no such byte.
    ///
    /// # Panics
    /// If `mask` is 0.
    #[must_use]
    pub fn rot(&self, path: &Path, offset: u64, mask: u8) -> bool {
        assert!(mask != 0, "the mask contains no bits");
        let mut state = self.state();
        let Some(&inode) = state.names.get(path) else { return false };
        let file = state.inode(inode);
        let Some(byte) = file.cached.get_mut(index(offset)) else { return false };
        *byte ^= mask;
        if let Some(byte) = file.durable.get_mut(index(offset)) {
            *byte ^= mask;
        }
        for content in file.pending.get_mut(&(offset / SECTOR)).into_iter().flatten() {
            content[index(offset % SECTOR)] ^= mask;
        }
        state.faults.bits_flipped += u64::from(mask.count_ones());
        true
    }

    /// An independent copy of the disk, without open files and locks. `seed` determines its random decisions.
    #[must_use]
    pub fn fork(&self, seed: u64) -> Self {
        let fork = Self::new(seed);
        {
            let (from, mut to) = (self.state(), fork.state());
            to.inodes = from.inodes.iter().map(|(&number, file)| (number, file.clone())).collect();
            to.inode_next = from.inode_next;
            to.names.clone_from(&from.names);
            to.names_durable.clone_from(&from.names_durable);
            to.names_pending.clone_from(&from.names_pending);
            to.dirs.clone_from(&from.dirs);
            to.capacity_bytes = from.capacity_bytes;
        }
        fork
    }

    /// The number of faults so far.
    #[must_use]
    pub fn faults(&self) -> FaultCounts {
        self.state().faults
    }

    fn handle(&self, inode: u64, epoch: u64) -> SimFile {
        SimFile { disk: self.clone(), inode, epoch }
    }
}

impl Disk for SimDisk {
    type File = SimFile;
    type Lock = SimLock;

    fn create(&self, path: &Path) -> io::Result<SimFile> {
        let mut state = self.state();
        state.change()?;
        if !path.parent().is_some_and(|dir| state.dirs.contains(dir)) {
            return Err(io::ErrorKind::NotFound.into());
        }
        if state.names.contains_key(path) {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        let inode = state.inode_next;
        state.inode_next += 1;
        state.inodes.insert(inode, Inode::default());
        let change = NameChange::Link(path.to_path_buf(), inode);
        change.apply(&mut state.names);
        state.names_pending.push(change);
        Ok(self.handle(inode, state.epoch))
    }

    fn open(&self, path: &Path) -> io::Result<SimFile> {
        let state = self.state();
        state.check_power()?;
        let inode = *state.names.get(path).ok_or(io::ErrorKind::NotFound)?;
        Ok(self.handle(inode, state.epoch))
    }

    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        let mut state = self.state();
        state.check_power()?;
        for dir in path.ancestors() {
            state.dirs.insert(dir.to_path_buf());
        }
        Ok(())
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut state = self.state();
        state.change()?;
        assert_eq!(from.parent(), to.parent(), "a file can only be renamed within its directory");
        let inode = *state.names.get(from).ok_or(io::ErrorKind::NotFound)?;
        let change = NameChange::Rename(from.to_path_buf(), to.to_path_buf(), inode);
        change.apply(&mut state.names);
        state.names_pending.push(change);
        Ok(())
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        let mut state = self.state();
        state.change()?;
        if !state.names.contains_key(path) {
            return Err(io::ErrorKind::NotFound.into());
        }
        let change = NameChange::Unlink(path.to_path_buf());
        change.apply(&mut state.names);
        state.names_pending.push(change);
        Ok(())
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let state = self.state();
        state.check_power()?;
        if !state.dirs.contains(dir) {
            return Err(io::ErrorKind::NotFound.into());
        }
        let inside = state.names.keys().filter(|path| path.parent() == Some(dir));
        let names = inside.filter_map(|path| path.file_name()?.to_str().map(str::to_owned));
        Ok(names.collect())
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        let mut guard = self.state();
        let state = &mut *guard;
        if let Err(error) = state.change() {
            state.faults.syncs_failed += u64::from(!state.powered_off);
            return Err(error);
        }
        if !state.dirs.contains(dir) {
            return Err(io::ErrorKind::NotFound.into());
        }
        for change in std::mem::take(&mut state.names_pending) {
            if change.dir() == Some(dir) {
                change.apply(&mut state.names_durable);
            } else {
                state.names_pending.push(change);
            }
        }
        Ok(())
    }

    fn free_bytes(&self, _dir: &Path) -> io::Result<u64> {
        let state = self.state();
        state.check_power()?;
        let capacity = state.capacity_bytes.unwrap_or(u64::MAX);
        Ok(capacity.saturating_sub(state.used_bytes()))
    }

    fn lock(&self, path: &Path) -> io::Result<SimLock> {
        let mut state = self.state();
        state.check_power()?;
        if !state.locks.insert(path.to_path_buf()) {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        Ok(SimLock { disk: self.clone(), path: path.to_path_buf(), epoch: state.epoch })
    }
}

impl Drop for SimLock {
    fn drop(&mut self) {
        let mut state = self.disk.state();
        if state.epoch == self.epoch {
            state.locks.remove(&self.path);
        }
    }
}

impl SimFile {
    fn state(&self) -> io::Result<MutexGuard<'_, State>> {
        let state = self.disk.state();
        state.check_power()?;
        if state.epoch == self.epoch { Ok(state) } else { Err(power_is_off()) }
    }
}

impl DiskFile for SimFile {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        let mut state = self.state()?;
        match state.fail_read_in {
            Some(0) => {
                state.fail_read_in = None;
                state.faults.reads_failed += 1;
                return Err(io::Error::other("simulated I/O error"));
            }
            Some(reads) => state.fail_read_in = Some(reads - 1),
            None => {}
        }
        let inode = state.inode(self.inode);
        let cached = &inode.cached;
        let start = index(offset).min(cached.len());
        let end = (start + buffer.len()).min(cached.len());
        buffer[..end - start].copy_from_slice(&cached[start..end]);
        let misread = match state.misread_in {
            Some((0, how)) => state.misread_in.take().map(|_| how),
            Some((reads, how)) => {
                state.misread_in = Some((reads - 1, how));
                None
            }
            None => None,
        };
        if let Some(how) = misread {
            state.misread(self.inode, how, &mut buffer[..end - start], offset);
        }
        Ok(end - start)
    }

    fn write_at(&self, data: &[u8], offset: u64) -> io::Result<()> {
        let mut guard = self.state()?;
        let state = &mut *guard;
        if state.refuses_writes {
            state.faults.full += 1;
            return Err(io::ErrorKind::StorageFull.into());
        }
        state.check_space(self.inode, offset + data.len() as u64)?;
        if let Err(error) = state.change() {
            // A failed write can have changed some sectors.
            state.faults.writes_failed += u64::from(!state.powered_off);
            let reached = offset + state.random.below(data.len() as u64 + 1);
            let part = (reached / SECTOR * SECTOR).saturating_sub(offset);
            state.inode(self.inode).write(&data[..index(part)], offset);
            return Err(error);
        }
        let mut offset = offset;
        if let Some(bytes) = state.misdirect_next_by.take() {
            state.faults.misdirected += 1;
            offset += bytes;
        }
        state.inode(self.inode).write(data, offset);
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        let mut guard = self.state()?;
        let state = &mut *guard;
        if let Err(error) = state.change() {
            if !state.powered_off {
                // After a failed sync, the operating system treats the data as written. Reads still return it, but a
                // later sync does not write it.
                state.faults.syncs_failed += 1;
                let file = state.inodes.get_mut(&self.inode).expect("an open file exists");
                file.persist_some(&mut state.random, &mut state.faults);
            }
            return Err(error);
        }
        state.inode(self.inode).sync_pending();
        Ok(())
    }

    fn allocate(&self, bytes: u64) -> io::Result<()> {
        let mut guard = self.state()?;
        let state = &mut *guard;
        state.check_space(self.inode, bytes)?;
        state.change()?;
        let file = state.inode(self.inode);
        file.allocated_bytes = file.allocated_bytes.max(bytes);
        if index(bytes) > file.cached.len() {
            file.resize(index(bytes));
        }
        Ok(())
    }

    fn set_len(&self, bytes: u64) -> io::Result<()> {
        let mut guard = self.state()?;
        let state = &mut *guard;
        state.check_space(self.inode, bytes)?;
        state.change()?;
        state.inode(self.inode).set_len(index(bytes));
        Ok(())
    }

    fn allocated_bytes(&self) -> io::Result<u64> {
        Ok(self.state()?.inode(self.inode).used_bytes())
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.state()?.inode(self.inode).cached.len() as u64)
    }
}
