//! Limits the connections whose peers are not identified yet. Anyone who reaches a peer port can open them.
//!
//! If the limit is reached, the address with the most pending handshakes loses one. So a flood from one address never keeps
//! out a member at another one. A connection that is younger than [`GRACE`] is not closed for one from the same address,
//! or a busy member would interrupt its own handshakes.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use net::Remote;
use tokio::sync::oneshot;

/// The time that a handshake needs between distant regions.
const GRACE: Duration = Duration::from_secs(1);

/// The incoming connections that have not completed their handshake.
#[derive(Default)]
pub(super) struct PendingHandshakes(Mutex<Connections>);

#[derive(Default)]
struct Connections {
    by_arrival: BTreeMap<u64, Connection>,
    next: u64,
}

struct Connection {
    address: Option<IpAddr>,
    since: Instant,
    /// Dropping it tells the connection to leave.
    _stay: oneshot::Sender<()>,
    /// Ends when the connection has closed its socket.
    has_left: oneshot::Receiver<()>,
}

/// The place of one connection.
pub(super) struct Place {
    pending_handshakes: Arc<PendingHandshakes>,
    number: u64,
    stays: oneshot::Receiver<()>,
    _present: oneshot::Sender<()>,
}

impl PendingHandshakes {
    fn connections(&self) -> MutexGuard<'_, Connections> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns one of `size` places for a new connection, or `None` if the connection must be closed. If it displaces another connection,
    /// waits until that one has closed its socket.
    pub(super) async fn enter(
        self: &Arc<Self>,
        from: Remote,
        size: usize,
        now: Instant,
    ) -> Option<Place> {
        let address = match from {
            Remote::Tcp(address) => Some(address.ip()),
            Remote::Unix => None,
        };
        let ((stay, stays), (present, has_left)) = (oneshot::channel(), oneshot::channel());
        let (number, leaving) = {
            let mut connections = self.connections();
            let mut leaving = None;
            if connections.by_arrival.len() >= size {
                let number = connections.must_leave_for(address, now)?;
                leaving =
                    connections.by_arrival.remove(&number).map(|connection| connection.has_left);
            }
            connections.next += 1;
            let number = connections.next;
            connections
                .by_arrival
                .insert(number, Connection { address, since: now, _stay: stay, has_left });
            (number, leaving)
        };
        let place =
            Place { pending_handshakes: Arc::clone(self), number, stays, _present: present };
        if let Some(has_left) = leaving {
            let _sent_or_dropped = has_left.await;
        }
        Some(place)
    }
}

impl Connections {
    /// Chooses the connection to close in favour of a new one from `address`: the oldest of the addresses with the most connections.
    /// Returns `None` if the new connection must be refused instead.
    fn must_leave_for(&self, address: Option<IpAddr>, now: Instant) -> Option<u64> {
        let mut counts = BTreeMap::new();
        for connection in self.by_arrival.values() {
            *counts.entry(connection.address).or_insert(0_usize) += 1;
        }
        let most = *counts.values().max()?;
        let mut connections = self.by_arrival.iter();
        let (&number, oldest) =
            connections.find(|(_, connection)| counts[&connection.address] == most)?;
        let has_fewer = counts.get(&address).is_none_or(|&own| own < most);
        (has_fewer || now >= oldest.since + GRACE).then_some(number)
    }
}

impl Place {
    /// Waits until another connection displaces this one.
    pub(super) async fn lost(&mut self) {
        let _sent_or_dropped = (&mut self.stays).await;
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        self.pending_handshakes.connections().by_arrival.remove(&self.number);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn host(number: u8) -> Remote {
        Remote::Tcp(([10, 0, 0, number], 1).into())
    }

    async fn leave(mut place: Place) {
        place.lost().await;
    }

    #[tokio::test]
    async fn a_flood_displaces_only_its_own_connections() {
        let (pending_handshakes, now) = (Arc::new(PendingHandshakes::default()), Instant::now());
        let mut member = pending_handshakes.enter(host(1), 3, now).await.unwrap();
        let first = pending_handshakes.enter(host(2), 3, now).await.unwrap();
        let second = pending_handshakes.enter(host(2), 3, now).await.unwrap();
        assert!(
            pending_handshakes.enter(host(2), 3, now).await.is_none(),
            "the others need their time"
        );
        let (third, ()) =
            tokio::join!(pending_handshakes.enter(host(2), 3, now + GRACE), leave(first));
        let (other, ()) = tokio::join!(pending_handshakes.enter(host(3), 3, now), leave(second));
        assert!(third.is_some() && other.is_some());
        assert_eq!(member.stays.try_recv(), Err(oneshot::error::TryRecvError::Empty));
    }
}
