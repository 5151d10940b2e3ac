//! Passes calls on to the source that a keyspace follows. The crate `migration` decides everything, and the crate `admin` runs the
//! jobs that copy the source.
//!
//! | module | subject |
//! |---|---|
//! | `gates` | which keyspaces follow a source, for one frontend thread |
//! | `calls` | the calls of clients at the source. `service::watch_source` has the watches |
//! | `credentials` | what a source must not receive |
//!
//! A call treats the source like another node with a replica. After the cutover, it finds a real replica in the usual way.

pub(crate) mod calls;
pub(crate) mod credentials;
pub(crate) mod gates;
