//! Why a request cannot be sent. No text shows a secret, or a part of a URL that may be one.

use std::io;
use std::path::PathBuf;

use backup::store::{NAMES_MAX, OBJECT_BYTES_MAX, StoreError};

use crate::address::TEXT_BYTES_MAX;

const NO_CREDENTIALS: &str = "credentials belong into a credentials file, not into the URL";

/// Why this process cannot use a location. The text says what to change.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LocationError {
    #[error("a URL or a path must be one line of at most {TEXT_BYTES_MAX} bytes")]
    NotOneLine,
    #[error(
        "the URL must be s3://BUCKET/PREFIX, gs://BUCKET/PREFIX, az://CONTAINER/PREFIX or file:///DIRECTORY"
    )]
    UnknownForm,
    #[error("{NO_CREDENTIALS}")]
    CredentialsInUrl,
    #[error("a directory takes neither options nor credentials")]
    DirectoryWithOptions,
    #[error("a bucket and each part of a prefix must consist of letters, digits, '-', '_' and '.'")]
    InvalidBucket,
    #[error("the URL may only have the options {} and ca_file; {NO_CREDENTIALS}", .known.join(", "))]
    UnknownOption { known: Vec<&'static str> },
    #[error("the URL gives an option two values: remove one")]
    RepeatedOption,
    #[error("sse_kms_key_id has no effect without sse=aws:kms")]
    UnusedKmsKey,
    #[error("the option {option} {rule}")]
    InvalidOption { option: &'static str, rule: SettingError },
    #[error("the variable {variable} {rule}")]
    InvalidVariable { variable: String, rule: SettingError },
    #[error("the {what} must be an absolute path")]
    RelativePath { what: &'static str },
    /// It omits the path, because the user may have passed the secret itself instead.
    #[error(
        "cannot find the {what}: {cause}. Give the path of a file on this machine, not its contents"
    )]
    NoFile { what: &'static str, cause: io::Error },
    #[error("cannot read the {what} {}: {cause}", .path.escape_debug())]
    Unreadable { what: &'static str, path: String, cause: io::Error },
    #[error(
        "the key file {path} must have 64 hexadecimal digits or 32 bytes: create it with `openssl rand -hex 32`"
    )]
    InvalidKey { path: String },
    #[error(
        "the key file {path} has another key than the backup: copy the original file to this machine"
    )]
    OtherKey { path: String },
    #[error("the credentials file {path}: {fault}")]
    InvalidCredentials { path: String, fault: CredentialsError },
    #[error("the ca_file must contain certificates in the format PEM")]
    InvalidAuthorities,
    #[error("check the values of the URL's options, and {needs}")]
    NoClient { needs: &'static str },
    #[error("create or mount the directory {root:?} on this machine: {cause}")]
    NoDirectory { root: PathBuf, cause: io::Error },
}

/// The rule that the value of a setting violates.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SettingError {
    #[error("must consist of printable ASCII characters")]
    Unprintable,
    #[error("must be http://HOST[:PORT] or https://HOST[:PORT], without credentials")]
    InvalidEndpoint,
    #[error("must consist of letters, digits and '-'")]
    InvalidHostLabel,
}

/// What is wrong in a file with credentials. `prefix` is how the variables of its provider begin.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CredentialsError {
    #[error("line {line} must have the form {prefix}NAME=VALUE")]
    NoAssignment { line: usize, prefix: &'static str },
    #[error(
        "line {line} has a variable that Quorate does not use: correct its name, or remove it. See docs/reference/object-stores.md"
    )]
    UnusedVariable { line: usize },
    #[error("line {line} gives an earlier variable another value: remove one of them")]
    RepeatedVariable { line: usize },
    #[error("the value in line {line} {rule}")]
    InvalidValue { line: usize, rule: SettingError },
    #[error("it needs lines of the form {prefix}NAME=VALUE")]
    Empty { prefix: &'static str },
}

/// Why a request does not enter its queue.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RequestError {
    #[error("it has more than {OBJECT_BYTES_MAX} bytes")]
    ObjectTooLarge,
    #[error("the request has more than {NAMES_MAX} names")]
    TooManyNames,
    #[error("its name is not valid in a backup")]
    InvalidName,
    #[error("too many other stores have unfinished requests")]
    TooManyLocations,
    #[error("too many requests wait for the store")]
    QueueFull,
    #[error("cannot start a thread: {0}")]
    NoThread(io::Error),
    #[error(transparent)]
    Location(#[from] LocationError),
}

impl From<LocationError> for StoreError {
    fn from(error: LocationError) -> Self {
        Self::Failed(error.to_string())
    }
}

impl From<RequestError> for StoreError {
    fn from(error: RequestError) -> Self {
        Self::Failed(error.to_string())
    }
}
