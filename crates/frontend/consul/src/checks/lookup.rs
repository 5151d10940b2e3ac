//! Resolves host names with the resolver of the operating system.
//!
//! That blocks a thread and cannot be cancelled, and a tenant may own a name server that never answers. So a lookup keeps its
//! permits until its thread ends, and the checks of a keyspace share the lookup of one name.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, ToSocketAddrs as _};
use std::sync::Arc;

use tokio::sync::{Semaphore, watch};

/// One keyspace gets this part of the lookups of a node.
const KEYSPACE_DIVISOR: usize = 8;

const ADDRESSES_MAX: usize = 16;
const STACK_BYTES: usize = 512 << 10;

/// Why a name has no addresses. All checks that wait for a lookup share its error.
#[derive(Clone, Debug, thiserror::Error)]
pub(super) enum LookupError {
    #[error("{0}")]
    System(Arc<io::Error>),
    #[error("{0}")]
    Abandoned(watch::error::RecvError),
    #[error("i/o timeout")]
    TimedOut,
}

impl From<io::Error> for LookupError {
    fn from(error: io::Error) -> Self {
        Self::System(Arc::new(error))
    }
}

type Addresses = Result<Vec<IpAddr>, LookupError>;
type Lookup = watch::Receiver<Option<Addresses>>;

fn ask_system(name: &str) -> io::Result<Vec<IpAddr>> {
    let found = (name, 0).to_socket_addrs()?;
    Ok(found.take(ADDRESSES_MAX).map(|address| address.ip().to_canonical()).collect())
}

/// The lookups of one keyspace.
pub(super) struct Lookups {
    ask: fn(&str) -> io::Result<Vec<IpAddr>>,
    of_node: Arc<Semaphore>,
    of_keyspace: Arc<Semaphore>,
    running: RefCell<BTreeMap<String, Lookup>>,
}

impl Lookups {
    /// `of_node` has `node_max` permits.
    pub(super) fn new(of_node: Arc<Semaphore>, node_max: usize) -> Self {
        let of_keyspace = Arc::new(Semaphore::new(node_max.div_ceil(KEYSPACE_DIVISOR)));
        Self { ask: ask_system, of_node, of_keyspace, running: RefCell::default() }
    }

    pub(super) async fn resolve(&self, name: &str) -> Addresses {
        let mut lookup = match self.find(name) {
            Some(lookup) => lookup,
            None => self.start(name).await?,
        };
        let result = lookup.wait_for(Option::is_some).await.map_err(LookupError::Abandoned)?;
        result.clone().expect("the lookup has ended")
    }

    fn find(&self, name: &str) -> Option<Lookup> {
        let mut running = self.running.borrow_mut();
        running.retain(|_, lookup| lookup.borrow().is_none());
        running.get(name).cloned()
    }

    async fn start(&self, name: &str) -> io::Result<Lookup> {
        let mut permits = Vec::new();
        for semaphore in [&self.of_keyspace, &self.of_node] {
            permits.push(Arc::clone(semaphore).acquire_owned().await.expect("it is never closed"));
        }
        if let Some(lookup) = self.find(name) {
            return Ok(lookup);
        }
        let (sender, lookup) = watch::channel(None);
        let ask = self.ask;
        let own_name = name.to_owned();
        // A blocking task of tokio would delay the end of the node.
        std::thread::Builder::new().name("lookup".into()).stack_size(STACK_BYTES).spawn(
            move || {
                sender.send_replace(Some(ask(&own_name).map_err(LookupError::from)));
                drop(permits);
            },
        )?;
        self.running.borrow_mut().insert(name.to_owned(), lookup.clone());
        Ok(lookup)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn abandoned_lookups_hold_only_the_share_of_their_keyspace() {
        let of_node = Arc::new(Semaphore::new(16));
        let mut lookups = Lookups::new(Arc::clone(&of_node), 16);
        lookups.ask = |_| loop {
            std::thread::park()
        };
        for (name, free) in [("a", 15), ("a", 15), ("b", 14), ("c", 14)] {
            assert!(lookups.resolve(name).now_or_never().is_none());
            assert_eq!(of_node.available_permits(), free, "{name}");
        }
    }
}
