//! The simplest correct log, and its test. It replaces one file at every sync, so it is only fast enough for a tiny state.

use std::io;
use std::path::PathBuf;

// `driver` is the crate `quorate_raft_driver`.
use driver::raft::encoding::Encode;
use driver::raft::{Entry, HardState, Payload};
use driver::{Bytes, Checkpoint, Disk, DiskFile, Log, Stored};

struct OneFile<D> {
    disk: D,
    directory: PathBuf,
    stored: Stored,
}

fn put(file: &mut Vec<u8>, value: &impl Encode) {
    let bytes = value.encode();
    file.extend((bytes.len() as u64).to_be_bytes());
    file.extend(bytes);
}

fn take<T: Encode>(file: &mut &[u8]) -> io::Result<T> {
    let (length, rest) = file.split_first_chunk().ok_or(io::ErrorKind::UnexpectedEof)?;
    let length = usize::try_from(u64::from_be_bytes(*length)).map_err(io::Error::other)?;
    let (bytes, rest) = rest.split_at_checked(length).ok_or(io::ErrorKind::UnexpectedEof)?;
    *file = rest;
    T::decode(Bytes::copy_from_slice(bytes)).map_err(io::Error::other)
}

impl<D: Disk> Log for OneFile<D> {
    fn load(&mut self) -> io::Result<Stored> {
        self.disk.create_dir_all(&self.directory)?;
        // The last process may have died between its rename and its sync.
        self.disk.sync_dir(&self.directory)?;
        let file = match self.disk.open(&self.directory.join("log")) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Stored::default()),
            file => file?,
        };
        let mut bytes = vec![0; usize::try_from(file.len()?).map_err(io::Error::other)?];
        file.read_at(&mut bytes, 0)?;
        let rest = &mut &bytes[..];
        self.stored.hard_state = take(rest)?;
        let first: Entry = take(rest)?;
        if let Payload::Data(data) = &first.payload {
            self.stored.checkpoint =
                Some(Checkpoint { position: first.position(), data: data.clone() });
        }
        while !rest.is_empty() {
            self.stored.entries.push(take(rest)?);
        }
        Ok(self.stored.clone())
    }

    fn append(&mut self, hard_state: Option<HardState>, entries: &[Entry]) -> io::Result<()> {
        self.stored.append(hard_state, entries);
        Ok(())
    }

    fn save_checkpoint(&mut self, checkpoint: &Checkpoint) -> io::Result<()> {
        self.stored.save_checkpoint(checkpoint);
        Ok(())
    }

    fn sync(&mut self) -> io::Result<()> {
        // The checkpoint is stored like an entry.
        let Checkpoint { position, data } = self.stored.checkpoint.clone().unwrap_or_default();
        let payload =
            if self.stored.checkpoint.is_some() { Payload::Data(data) } else { Payload::Empty };
        let mut bytes = Vec::new();
        let new = self.directory.join("new");
        put(&mut bytes, &self.stored.hard_state);
        put(&mut bytes, &Entry { index: position.index, term: position.term, payload });
        for entry in &self.stored.entries {
            put(&mut bytes, entry);
        }
        let _is_usually_missing = self.disk.remove(&new);
        let file = self.disk.create(&new)?;
        file.write_at(&bytes, 0)?;
        file.sync()?;
        self.disk.rename(&new, &self.directory.join("log"))?;
        self.disk.sync_dir(&self.directory)
    }
}

#[cfg_attr(test, test)]
fn main() -> Result<(), quorate_raft_testkit::Failure> {
    quorate_raft_testkit::check_log(0..200, |disk| {
        Ok(OneFile { disk, directory: "/data".into(), stored: Stored::default() })
    })
}
