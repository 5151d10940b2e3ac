//! Detects a member that returns with a new data directory.
//!
//! The ids of the initial members follow from `--initial-cluster`. So members that have lost their disks bootstrap the cluster
//! again, with the same ids, if no other member runs to stop them. They have forgotten their votes, and their new log has other
//! entries at the same indexes and terms, so Raft cannot tell it from the old one.
//!
//! Therefore each data directory has a random number, its *incarnation*, and both sides of a connection present theirs. A node
//! stores the first one that it sees of each member, and refuses all others.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::{io, str};

use storage::{DataDirError, SideFiles};
use vfs::{Disk, RealDisk};

use crate::NodeId;
use crate::side_files::INCARNATIONS;

/// The incarnations of this node, and of each member that it has met.
#[derive(Debug)]
pub(crate) struct Incarnations<D = RealDisk> {
    files: SideFiles<D>,
    own: u64,
    known: Mutex<BTreeMap<NodeId, u64>>,
}

impl<D: Disk> Incarnations<D> {
    /// Reads the file. If it has no line for `node`, the incarnation of this directory becomes `random`.
    pub(crate) fn open(files: SideFiles<D>, node: NodeId, random: u64) -> io::Result<Self> {
        let corrupt = || {
            let advice = "remove this member from the cluster, and add a new one";
            io::Error::other(format!("{} is corrupt: {advice}", files.path(INCARNATIONS).display()))
        };
        let mut known = match files.read(INCARNATIONS) {
            Ok(content) => parse(&content.unwrap_or_default()).ok_or_else(corrupt)?,
            Err(DataDirError::Corrupted { .. }) => return Err(corrupt()),
            Err(error) => return Err(io::Error::other(error)),
        };
        let is_new = !known.contains_key(&node);
        let own = *known.entry(node).or_insert(random);
        if is_new {
            save(&files, &known).map_err(io::Error::other)?;
        }
        Ok(Self { files, own, known: Mutex::new(known) })
    }

    pub(crate) fn own(&self) -> u64 {
        self.own
    }

    /// The stored incarnation of a member.
    pub(crate) fn of(&self, peer: NodeId) -> Option<u64> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner).get(&peer).copied()
    }

    /// Whether a verified peer has the stored incarnation. Stores it if there is none, which blocks for a sync.
    pub(crate) fn admit(&self, peer: NodeId, incarnation: u64) -> bool {
        let mut known = self.known.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(&first) = known.get(&peer) {
            return first == incarnation;
        }
        known.insert(peer, incarnation);
        // A node with a full disk still needs its peers. The next call that succeeds stores this line, too.
        if let Err(error) = save(&self.files, &known) {
            tracing::warn!(%error, "cannot store the incarnation of a peer");
        }
        true
    }
}

/// Whether the node with these files has ever been connected to a peer. A corrupt file is reported when it is opened.
pub(crate) fn has_met_peer(files: &SideFiles<impl Disk>) -> bool {
    let content = files.read(INCARNATIONS).ok().flatten().unwrap_or_default();
    parse(&content).is_some_and(|known| known.len() > 1)
}

fn parse(bytes: &[u8]) -> Option<BTreeMap<NodeId, u64>> {
    let number = |text| u64::from_str_radix(text, 16).ok();
    let pairs = str::from_utf8(bytes).ok()?.lines().map(|line| {
        let (member, incarnation) = line.split_once(' ')?;
        Some((NodeId(number(member)?), number(incarnation)?))
    });
    pairs.collect()
}

/// Replaces the file atomically.
fn save(files: &SideFiles<impl Disk>, known: &BTreeMap<NodeId, u64>) -> Result<(), DataDirError> {
    let lines =
        known.iter().map(|(member, incarnation)| format!("{:016x} {incarnation:016x}\n", member.0));
    files.write(INCARNATIONS, lines.collect::<String>().as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_incarnation_of_a_member_survives_a_crash() {
        let disk = vfs::SimDisk::new(1);
        disk.create_dir_all("/data".as_ref()).unwrap();
        let files = SideFiles::new(disk.clone(), "/data".as_ref());
        let first = Incarnations::open(files.clone(), NodeId(1), 11).unwrap();
        assert!(first.admit(NodeId(2), 22));

        disk.crash();
        let second = Incarnations::open(files.clone(), NodeId(1), 12).unwrap();
        assert_eq!(second.own(), 11);
        assert_eq!([23, 22].map(|one| second.admit(NodeId(2), one)), [false, true]);
    }
}
