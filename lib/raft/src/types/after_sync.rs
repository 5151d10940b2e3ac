//! Values that must wait until a write is durable.
//!
//! A driver writes in one place and often sends in another, for example on the thread of the log. So the messages that
//! depend on a write travel with it, inside an [`AfterSync`]. Only a [`Synced`] opens it, and a driver obtains that
//! from the result of a sync.

/// The proof that a sync of the log has completed. It releases the [`AfterSync`] of every write that the sync included.
///
/// This crate does no I/O, so it relies on the driver to pass the result of the right operation to [`Synced::by`].
///
/// A write without data needs no sync of its own. Any earlier sync that included all writes before it is sufficient.
#[derive(Debug)]
pub struct Synced(());

impl Synced {
    /// The proof from the result of a sync, such as that of [`File::sync_data`](std::fs::File::sync_data). With an
    /// asynchronous disk, it is the result that arrives with the completion.
    ///
    /// # Errors
    /// The error of the sync. The writes may be lost, and another sync does not prove that they are not: the operating
    /// system may have dropped the data. The driver must stop the replica, and may restart it from the disk.
    pub fn by<E>(result: Result<(), E>) -> Result<Self, E> {
        result.map(|()| Self(()))
    }

    /// The proof for a log that exists only in memory, in tests and simulations. Such a log does not survive a crash of
    /// the process, so the replica must never return after one.
    #[must_use]
    pub fn in_memory() -> Self {
        Self(())
    }
}

/// A value that can only be taken out after a sync, such as the messages of [`Persist::then`](super::Persist::then).
///
/// ```compile_fail
/// # fn send(messages: Vec<quorate_raft::Message>) {}
/// # fn early(persist: quorate_raft::Persist) {
/// send(persist.then); // The write is not durable yet.
/// # }
/// ```
///
/// ```
/// # fn send(messages: Vec<quorate_raft::Message>) {}
/// # fn after(persist: quorate_raft::Persist, file: std::fs::File) -> std::io::Result<()> {
/// let synced = quorate_raft::Synced::by(file.sync_data())?;
/// send(persist.then.release(&synced));
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[must_use = "the messages of a write must be sent after the sync"]
pub struct AfterSync<T>(T);

impl<T> AfterSync<T> {
    /// Makes a value wait for a sync.
    pub fn new(value: T) -> Self {
        Self(value)
    }

    /// Changes the value while it waits, for example to encode messages.
    pub fn map<U>(self, change: impl FnOnce(T) -> U) -> AfterSync<U> {
        AfterSync(change(self.0))
    }

    /// Adds a value that waits for the same sync or an earlier one, for example to combine the writes of many groups.
    pub fn add<U>(&mut self, other: AfterSync<U>, add: impl FnOnce(&mut T, U)) {
        add(&mut self.0, other.0);
    }

    /// Takes the value out. `synced` must come from a sync that included this write and all earlier ones.
    #[must_use]
    pub fn release(self, synced: &Synced) -> T {
        let Synced(()) = synced;
        self.0
    }
}
