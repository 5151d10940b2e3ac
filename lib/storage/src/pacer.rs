//! The interface through which background work spends its budget of time.

/// Limits the share of the time that background work takes. The caller implements it, because this crate has no clock.
pub trait Pacer: std::fmt::Debug + Send + Sync {
    /// The calling thread begins background work, or continues it after it has waited for something.
    fn resume(&self) {}

    /// The calling thread has done a small piece of work. Sleeps if the budget is used up.
    fn pause(&self) {}

    /// Like [`Pacer::resume`], for a thread that must not sleep. If this returns false, it should postpone the work.
    fn try_resume(&self) -> bool {
        true
    }

    /// Like [`Pacer::pause`], without sleeping.
    fn charge(&self) {}
}

/// An unlimited budget.
#[derive(Clone, Copy, Debug)]
pub struct Unpaced;

impl Pacer for Unpaced {}

/// [`free_gradually`] frees this many bytes between two pauses.
const FREE_STEP_BYTES: u64 = 1 << 20;

/// Frees the space of a deleted file in small steps. Does nothing if the file still has a name, for example in a backup.
///
/// If ext4 with `discard` frees 400 MiB at once, all syncs wait for 200 ms. Errors do not matter, because closing the file
/// frees the rest.
pub fn free_gradually(file: &dyn vfs::DiskFile, pacer: &dyn Pacer) {
    let len = file.len().ok().filter(|_| file.is_deleted()).unwrap_or(0);
    for step in (0..len.div_ceil(FREE_STEP_BYTES)).rev() {
        if file.set_len(step * FREE_STEP_BYTES).is_err() {
            return;
        }
        pacer.pause();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_freed_only_after_its_last_name_is_removed() {
        let dir = tempfile::tempdir().unwrap();
        let [own, backup] = ["own", "backup"].map(|name| dir.path().join(name));
        let file = std::fs::File::create(&own).unwrap();
        file.set_len(3_000_000).unwrap();
        std::fs::hard_link(&own, &backup).unwrap();
        for (name, len) in [(own, 3_000_000), (backup, 0)] {
            std::fs::remove_file(name).unwrap();
            free_gradually(&file, &Unpaced);
            assert_eq!(file.metadata().unwrap().len(), len);
        }
    }
}
