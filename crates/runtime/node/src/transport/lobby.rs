//! Limits the connections whose peers are not identified yet. Anyone who reaches a peer port can open them.
//!
//! If the lobby is full, the address with the most connections in it loses one. So a flood from one address never keeps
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
pub(super) struct Lobby(Mutex<Guests>);

#[derive(Default)]
struct Guests {
    by_arrival: BTreeMap<u64, Guest>,
    next: u64,
}

struct Guest {
    address: Option<IpAddr>,
    since: Instant,
    /// Dropping it tells the connection to leave.
    _stay: oneshot::Sender<()>,
    /// Ends when the connection has closed its socket.
    has_left: oneshot::Receiver<()>,
}

/// The place of one connection.
pub(super) struct Place {
    lobby: Arc<Lobby>,
    number: u64,
    stays: oneshot::Receiver<()>,
    _present: oneshot::Sender<()>,
}

impl Lobby {
    fn guests(&self) -> MutexGuard<'_, Guests> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns one of `size` places for a new connection, unless it must be closed. Waits only until another one has left.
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
            let mut guests = self.guests();
            let mut leaving = None;
            if guests.by_arrival.len() >= size {
                let number = guests.must_leave_for(address, now)?;
                leaving = guests.by_arrival.remove(&number).map(|guest| guest.has_left);
            }
            guests.next += 1;
            let number = guests.next;
            guests.by_arrival.insert(number, Guest { address, since: now, _stay: stay, has_left });
            (number, leaving)
        };
        let place = Place { lobby: Arc::clone(self), number, stays, _present: present };
        if let Some(has_left) = leaving {
            let _ = has_left.await;
        }
        Some(place)
    }
}

impl Guests {
    /// The connection that makes room for one from `address`.
    fn must_leave_for(&self, address: Option<IpAddr>, now: Instant) -> Option<u64> {
        let mut counts = BTreeMap::new();
        for guest in self.by_arrival.values() {
            *counts.entry(guest.address).or_insert(0_usize) += 1;
        }
        let most = *counts.values().max()?;
        let mut guests = self.by_arrival.iter();
        let (&number, oldest) = guests.find(|(_, guest)| counts[&guest.address] == most)?;
        let has_fewer = counts.get(&address).is_none_or(|&own| own < most);
        (has_fewer || now >= oldest.since + GRACE).then_some(number)
    }
}

impl Place {
    /// Waits until the connection must make room for another one.
    pub(super) async fn lost(&mut self) {
        let _ = (&mut self.stays).await;
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        self.lobby.guests().by_arrival.remove(&self.number);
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
        let (lobby, now) = (Arc::new(Lobby::default()), Instant::now());
        let mut member = lobby.enter(host(1), 3, now).await.unwrap();
        let first = lobby.enter(host(2), 3, now).await.unwrap();
        let second = lobby.enter(host(2), 3, now).await.unwrap();
        assert!(lobby.enter(host(2), 3, now).await.is_none(), "the others need their time");
        let (third, ()) = tokio::join!(lobby.enter(host(2), 3, now + GRACE), leave(first));
        let (other, ()) = tokio::join!(lobby.enter(host(3), 3, now), leave(second));
        assert!(third.is_some() && other.is_some());
        assert_eq!(member.stays.try_recv(), Err(oneshot::error::TryRecvError::Empty));
    }
}
