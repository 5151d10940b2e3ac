//! The interface to object stores. The crate `backup-store` implements it for real ones.
//!
//! An implementation compresses each object, and binds it to its name: with a checksum, or with authenticated encryption if the
//! [`Location`] has a key. So the rest of this crate sees neither secrets nor corrupt objects.
//!
//! A name is relative to the URL of its location. It consists of lowercase letters, digits and `-`, with `/` between directories.

use bytes::Bytes;
pub use proto::quorate::v1::BackupLocation as Location;

/// The maximum size of an object before its compression. The largest key and value fit into it.
pub const OBJECT_BYTES_MAX: usize = 96 << 20;

/// The maximum number of names in a [`StoreRequest::List`] or a [`StoreRequest::Delete`].
pub const NAMES_MAX: usize = 1000;

/// One operation on a store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StoreRequest {
    /// Creates an object atomically and durably, unless an object with this name exists.
    Create(String, Bytes),
    /// Reads an object.
    Get(String),
    /// Reads only the first stored byte of an object, to see that the store would return it. One in an archive tier is listed, but refused.
    Peek(String),
    /// Lists the first [`NAMES_MAX`] objects below a directory, at any depth.
    List {
        /// Without a final `/`.
        directory: String,
        /// If set, only the names after this full name are listed.
        after: Option<String>,
        /// Whether to omit the objects for which the store has no bytes. No request creates such an object in a chain.
        skips_empty: bool,
    },
    /// Lists the directories that are directly in a directory, and have objects. The empty name is the URL itself.
    Directories(String),
    /// Deletes objects, in any order. Some of them may not exist.
    Delete(Vec<String>),
}

/// The result of a [`StoreRequest`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StoreReply {
    /// A creation, a peek or a deletion has succeeded.
    Done,
    /// The content of an object.
    Object(Bytes),
    /// Whole names, in ascending order, and without a final `/`.
    Names(Vec<String>),
}

/// Why a [`StoreRequest`] has failed. The caller adds the name of the object. No text contains a secret.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StoreError {
    /// The store works, and has no object with this name.
    #[error("it is missing")]
    NotFound,
    /// The store already has an object with this name. An earlier attempt of the same request may have created it.
    #[error("it exists already")]
    Exists,
    /// The object is corrupt, was written under another name, or needs another key. Retrying the request does not help.
    #[error("{0}")]
    Invalid(String),
    /// The store is down, slow or full, or this process cannot use the location. The request may still take effect.
    #[error("{0}")]
    Failed(String),
}

/// What a request returns.
pub type StoreResult = Result<StoreReply, StoreError>;

/// Executes requests for any location.
pub trait Stores: Send + Sync + std::fmt::Debug {
    /// Begins a request without blocking. Calls `done` exactly once, on any thread, and within a limited time.
    fn begin(
        &self,
        location: &Location,
        request: StoreRequest,
        done: Box<dyn FnOnce(StoreResult) + Send>,
    );

    /// Checks the URL and the files of a location, without contacting the store. Returns the location with the `key_id` of its key. This
    /// call blocks.
    ///
    /// # Errors
    /// [`StoreError::Failed`], with a text that says what to change.
    fn check(&self, location: Location) -> Result<Location, StoreError>;
}

/// Refuses all locations. So a program that needs no backups need not compile the clients of stores.
#[derive(Debug)]
pub struct NoStores;

impl NoStores {
    const REFUSAL: &str = "this program has no clients for object stores";
}

impl Stores for NoStores {
    fn begin(&self, _: &Location, _: StoreRequest, done: Box<dyn FnOnce(StoreResult) + Send>) {
        done(Err(StoreError::Failed(Self::REFUSAL.to_owned())));
    }

    fn check(&self, _: Location) -> Result<Location, StoreError> {
        Err(StoreError::Failed(Self::REFUSAL.to_owned()))
    }
}
