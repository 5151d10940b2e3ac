//! Delays all bytes to and from the peer port of a node. Loopback alone would hide the cost of a round trip.

use std::net::TcpStream;
use std::time::Duration;

use anyhow::Result;
use e2e::proxy::{Delay, Proxy, Route};

/// A node must advertise this host to its peers.
pub(super) const HOST: &str = "127.0.0.2";

/// Forwards a port of [`HOST`] to that of 127.0.0.1, until the process ends.
pub(super) fn listen(port: u16, one_way: Duration) -> Result<()> {
    let proxy = Proxy::start(&format!("{HOST}:{port}"), move |_| {
        Ok(Route {
            requests: Box::new(Delay(one_way)),
            responses: Box::new(Delay(one_way)),
            ..Route::to(TcpStream::connect(("127.0.0.1", port))?)
        })
    })?;
    std::mem::forget(proxy);
    Ok(())
}
