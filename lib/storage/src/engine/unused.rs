//! Files that no snapshot uses any more. Closing a deleted file takes long, so readers leave it to other threads.

use std::sync::{Arc, Mutex};

use vfs::DiskFile;

use super::lock;
use crate::pacer::{Pacer, free_gradually};

/// The files that wait for their space to be freed.
#[derive(Default)]
pub(super) struct UnusedFiles {
    files: Mutex<Vec<Arc<dyn DiskFile>>>,
    /// Held by the thread in [`UnusedFiles::free_unless_busy`].
    turn: Mutex<()>,
}

impl UnusedFiles {
    pub(super) fn push(&self, file: Arc<dyn DiskFile>) {
        lock(&self.files).push(file);
    }

    pub(super) fn is_empty(&self) -> bool {
        lock(&self.files).is_empty()
    }

    /// Frees all files that no other thread has taken. The writer calls this, because it needs their space.
    pub(super) fn free(&self, pacer: &dyn Pacer) {
        for file in std::iter::from_fn(|| lock(&self.files).pop()) {
            free_gradually(&*file, pacer);
        }
    }

    /// Like [`UnusedFiles::free`], but leaves the files to a thread that is already in this function. Its callers also free memtables, so
    /// they must not all wait for the disk.
    pub(super) fn free_unless_busy(&self, pacer: &dyn Pacer) {
        // Another thread may add a file, and find the turn taken, just after the last one was freed.
        while !self.is_empty()
            && let Ok(_turn) = self.turn.try_lock()
        {
            self.free(pacer);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fmt::{self, Debug, Formatter};
    use std::fs::File;
    use std::sync::OnceLock;

    use super::*;
    use crate::pacer::Unpaced;

    fn add_file(unused: &UnusedFiles) -> Arc<File> {
        let file = Arc::new(tempfile::tempfile().unwrap());
        file.set_len(100).unwrap();
        unused.push(Arc::<File>::clone(&file));
        file
    }

    /// In the first pause, it does what a second thread would do.
    #[derive(Default)]
    struct SecondCaller {
        unused: UnusedFiles,
        added: OnceLock<Arc<File>>,
    }

    impl Debug for SecondCaller {
        fn fmt(&self, out: &mut Formatter<'_>) -> fmt::Result {
            self.added.fmt(out)
        }
    }

    impl Pacer for SecondCaller {
        fn pause(&self) {
            self.added.get_or_init(|| {
                let file = add_file(&self.unused);
                self.unused.free_unless_busy(&Unpaced);
                assert_eq!(file.metadata().unwrap().len(), 100, "the second caller has waited");
                file
            });
        }
    }

    #[test]
    fn the_first_caller_also_frees_the_files_of_a_second_one() {
        let second = SecondCaller::default();
        add_file(&second.unused);
        second.unused.free_unless_busy(&second);
        assert!(second.unused.is_empty());
        assert_eq!(second.added.get().unwrap().metadata().unwrap().len(), 0);
    }
}
