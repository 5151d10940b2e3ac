//! The version of Quorate. Clients of etcd see another one, [`API_VERSION`].

/// The version of etcd's API that the server implements.
pub const API_VERSION: &str = "3.7.3";

/// The version of the API and of the storage format that all nodes support.
pub const CLUSTER_VERSION: &str = "3.7.0";

/// The version of Quorate.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");

/// The commit from which Quorate was built, if the environment variable `QUORATE_COMMIT` contained it during the build.
pub const COMMIT: Option<&str> = option_env!("QUORATE_COMMIT");

/// The version of Quorate with its commit, for example `0.1.0+1a2b3c4`. Without a known commit, only the version.
#[must_use]
pub fn version() -> String {
    COMMIT.map_or_else(|| VERSION.to_owned(), |commit| format!("{VERSION}+{commit}"))
}
