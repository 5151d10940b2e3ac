//! Delays all bytes to and from the peer port of a node. Loopback alone would hide the cost of a round trip.
//!
//! The proxies of the black-box test need root, and count in milliseconds.

use std::io::{self, Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::thread;
use std::time::{Duration, Instant};

/// A node must advertise this host to its peers.
pub(super) const HOST: &str = "127.0.0.2";

const CHUNK_BYTES: usize = 64 << 10;
const CHUNKS_MAX: usize = 1024;

/// Forwards a port of [`HOST`] to that of 127.0.0.1, until the process ends.
pub(super) fn listen(port: u16, one_way: Duration) -> io::Result<()> {
    let listener = TcpListener::bind((HOST, port))?;
    let connect = move |near: TcpStream| {
        let far = TcpStream::connect(("127.0.0.1", port))?;
        forward(near.try_clone()?, far.try_clone()?, one_way)?;
        forward(far, near, one_way)
    };
    thread::spawn(move || {
        for near in listener.incoming() {
            let _the_peer_tries_again = near.and_then(connect);
        }
    });
    Ok(())
}

fn forward(mut from: TcpStream, mut to: TcpStream, delay: Duration) -> io::Result<()> {
    to.set_nodelay(true)?;
    let (sender, chunks) = std::sync::mpsc::sync_channel(CHUNKS_MAX);
    thread::spawn(move || {
        let mut buffer = vec![0; CHUNK_BYTES];
        while let Ok(length @ 1..) = from.read(&mut buffer) {
            if sender.send((Instant::now() + delay, buffer[..length].to_vec())).is_err() {
                break;
            }
        }
    });
    thread::spawn(move || {
        for (due, bytes) in chunks {
            thread::sleep(due.saturating_duration_since(Instant::now()));
            to.write_all(&bytes)?;
        }
        to.shutdown(Shutdown::Both)
    });
    Ok(())
}
