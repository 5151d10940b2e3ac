//! Limits what an attacker gains by forging the source address of queries.
//!
//! The *excess* of a reply is the number of bytes by which it is larger than its query. Each private network has a budget for it. All
//! public addresses share one, because an attacker could spread its queries over the many networks of a victim.
//!
//! The table has a fixed size, so forged addresses neither take memory nor evict a victim. Networks that collide share a budget.

use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use discovery::Limits;
use xxhash_rust::xxh3::xxh3_64_with_seed;

const PRIVATE_BUCKETS: usize = 256;

/// A network may use the budget of this time at once.
const BURST: Duration = Duration::from_secs(1);

/// A token bucket. It may be overdrawn by one reply, so that no reply is built in vain.
#[derive(Clone, Copy, Debug)]
pub(super) struct Bucket {
    bytes_per_s: u64,
    full_at: Duration,
}

impl Bucket {
    fn new(bytes_per_s: usize) -> Self {
        Self { bytes_per_s: bytes_per_s as u64, full_at: Duration::ZERO }
    }

    pub(super) fn is_empty(&self, now: Duration) -> bool {
        self.bytes_per_s == 0 || self.full_at >= now + BURST
    }

    pub(super) fn take(&mut self, now: Duration, bytes: usize) {
        let nanos = (bytes as u64 * 1_000_000_000).checked_div(self.bytes_per_s).unwrap_or(0);
        self.full_at = self.full_at.max(now) + Duration::from_nanos(nanos);
    }
}

#[derive(Debug)]
pub(super) struct Budgets {
    private: Vec<Bucket>,
    public: Bucket,
    seed: u64,
}

impl Budgets {
    pub(super) fn new(limits: &Limits, seed: u64) -> Self {
        let private = vec![Bucket::new(limits.dns_private_bytes_per_s); PRIVATE_BUCKETS];
        Self { private, public: Bucket::new(limits.dns_public_bytes_per_s), seed }
    }

    /// The budget of the /24 or /56 network of an address. A resolver on this host needs none.
    pub(super) fn of(&mut self, source: IpAddr) -> Option<&mut Bucket> {
        let hash = match source.to_canonical() {
            IpAddr::V4(Ipv4Addr::LOCALHOST) => return None,
            IpAddr::V6(address) if address.is_loopback() => return None,
            IpAddr::V4(address) if is_private(address) => {
                xxh3_64_with_seed(&address.octets()[..3], self.seed)
            }
            IpAddr::V6(address) if address.is_unique_local() || address.is_unicast_link_local() => {
                xxh3_64_with_seed(&address.octets()[..7], self.seed)
            }
            _ => return Some(&mut self.public),
        };
        let place = usize::try_from(hash % PRIVATE_BUCKETS as u64).expect("it is below a length");
        Some(&mut self.private[place])
    }
}

fn is_private(address: Ipv4Addr) -> bool {
    // Overlay networks often use the shared addresses of RFC 6598.
    let is_shared = matches!(address.octets(), [100, 64..128, ..]);
    is_shared || address.is_private() || address.is_link_local() || address.is_loopback()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// How many of 100 replies with an excess of 100 bytes are sent.
    fn flood(budgets: &mut Budgets, now_ms: u64, source: &str) -> usize {
        let now = Duration::from_millis(now_ms);
        let Some(bucket) = budgets.of(source.parse().unwrap()) else { return 100 };
        let mut sent = 0;
        while sent < 100 && !bucket.is_empty(now) {
            bucket.take(now, 100);
            sent += 1;
        }
        sent
    }

    fn budgets(dns_public_bytes_per_s: usize) -> Budgets {
        Budgets::new(
            &Limits { dns_private_bytes_per_s: 1000, dns_public_bytes_per_s, ..Limits::default() },
            1,
        )
    }

    #[test]
    fn a_budget_grows_with_time_up_to_that_of_a_second() {
        let mut budgets = budgets(0);
        assert_eq!(
            [0, 0, 300, 60_000].map(|now_ms| flood(&mut budgets, now_ms, "10.0.0.1")),
            [10, 0, 3, 10]
        );
        assert_eq!(flood(&mut budgets, 60_000, "192.0.2.1"), 0);
    }

    #[test]
    fn each_private_network_has_a_budget_and_public_ones_share_one() {
        let mut budgets = budgets(200);
        for (source, sent) in [
            ("10.0.0.1", 10),
            ("::ffff:10.0.0.2", 0),
            ("10.0.1.1", 10),
            ("fd00::1", 10),
            ("fd00:0:0:ff::1", 0),
            ("192.0.2.1", 2),
            ("2001:db8::1", 0),
            ("::ffff:127.0.0.1", 100),
        ] {
            assert_eq!(flood(&mut budgets, 0, source), sent, "{source}");
        }
    }
}
