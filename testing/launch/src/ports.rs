//! Finds free ports on loopback.
//!
//! A port that is free now may be used by another test process before a server listens on it. Clients of one test
//! would then write to the servers of another. Therefore each process reserves a block of ports. It listens on the first
//! one until it ends, so no other process can reserve the same block. `QUORATE_PORTS` is the first of the 800 ports that
//! all processes share.
//!
//! All nodes of a cluster open the port of a keyspace, so they then need different [hosts](host).

use std::io::ErrorKind;
use std::net::{Ipv4Addr, TcpListener};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU16, Ordering};

use anyhow::{Context, Result, bail};

const FIRST: u16 = 12_480;
/// The number of ports in a block. Ten clusters of three members need 60.
const BLOCK: u16 = 100;
const BLOCKS: u16 = 8;
/// The number of addresses on loopback that servers may use.
pub const HOSTS: u8 = 8;

#[derive(Debug)]
struct Block {
    first: u16,
    next: AtomicU16,
    /// Listens on the first port until the process ends.
    _reservation: TcpListener,
}

impl Block {
    fn take(range: u16) -> Result<Self> {
        for first in (0..BLOCKS).map(|number| range + number * BLOCK) {
            match TcpListener::bind((Ipv4Addr::LOCALHOST, first)) {
                Ok(listener) => {
                    return Ok(Self { first, next: AtomicU16::new(0), _reservation: listener });
                }
                Err(error) if error.kind() == ErrorKind::AddrInUse => {}
                Err(error) => {
                    return Err(error).with_context(|| format!("cannot use port {first}"));
                }
            }
        }
        bail!("no ports are left, because {BLOCKS} other test processes are running")
    }

    fn free(&self) -> Result<u16> {
        for _ in 1..BLOCK {
            let port = self.first + 1 + self.next.fetch_add(1, Ordering::Relaxed) % (BLOCK - 1);
            let is_used = |number| {
                let bound = TcpListener::bind((host(number), port));
                bound.is_err_and(|error| error.kind() == ErrorKind::AddrInUse)
            };
            if !(1..=HOSTS).any(is_used) {
                return Ok(port);
            }
        }
        bail!("no free port in {}..{}", self.first, self.first + BLOCK)
    }
}

/// Returns an address on loopback. Servers use the first one, 127.0.0.1, unless a test chooses another.
///
/// # Panics
/// Unless the number is between 1 and [`HOSTS`].
#[must_use]
pub fn host(number: u8) -> Ipv4Addr {
    assert!((1..=HOSTS).contains(&number), "there is no host {number}");
    Ipv4Addr::new(127, 0, 0, number)
}

/// Returns a port that is free on all [hosts](host), and that no other test process uses. Each call returns another
/// port until all ports of the block have been returned.
pub fn free() -> Result<u16> {
    static OWN: OnceLock<Result<Block, String>> = OnceLock::new();
    let take = || Block::take(range()?);
    match OWN.get_or_init(|| take().map_err(|error| format!("{error:#}"))) {
        Ok(block) => block.free(),
        Err(error) => bail!("{error}"),
    }
}

fn range() -> Result<u16> {
    let Ok(text) = std::env::var("QUORATE_PORTS") else { return Ok(FIRST) };
    let first = text.parse().ok().filter(|first: &u16| first.checked_add(BLOCK * BLOCKS).is_some());
    first
        .filter(|first| *first >= 1024)
        .with_context(|| format!("QUORATE_PORTS={text} is not the first of 800 unprivileged ports"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_port_that_is_used_on_another_host_is_not_free() {
        let block = Block::take(FIRST + 2 * BLOCK * BLOCKS).unwrap();
        let _used = TcpListener::bind((host(HOSTS), block.first + 1)).unwrap();
        assert_eq!(block.free().unwrap(), block.first + 2);
    }

    #[test]
    fn blocks_are_disjoint() {
        // End-to-end tests may be running, so this test uses other ports.
        const RANGE: u16 = FIRST + BLOCK * BLOCKS;
        let mut blocks: Vec<Block> = (0..BLOCKS).map(|_| Block::take(RANGE).unwrap()).collect();
        let full = Block::take(RANGE).unwrap_err();
        assert!(full.to_string().contains("no ports are left"), "{full}");
        let mut firsts: Vec<u16> = blocks.iter().map(|block| block.first).collect();
        firsts.dedup();
        assert_eq!(firsts.len(), usize::from(BLOCKS));
        let freed = blocks.remove(1).first;
        assert_eq!(Block::take(RANGE).unwrap().first, freed);
    }
}
