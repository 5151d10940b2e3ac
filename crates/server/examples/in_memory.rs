//! Serves etcd's API from a state in memory, without consensus and disk, to test clients and to measure the frontend.
//! Nothing is durable. The server runs until its standard input ends.
//!
//! `cargo run -p quorate-server --example in_memory -- http://127.0.0.1:12420`

#[expect(dead_code, reason = "shared with the tests, which use all items")]
#[path = "../tests/suite/support/mod.rs"]
mod support;

use std::io::Read as _;
use std::num::NonZeroUsize;

fn main() {
    let mut arguments = std::env::args().skip(1);
    let url = arguments.next().unwrap_or_else(|| "http://127.0.0.1:12420".to_owned());
    let frontend_threads = arguments
        .next()
        .and_then(|frontend_threads| frontend_threads.parse().ok())
        .unwrap_or(NonZeroUsize::MIN);
    let config = server::ServerConfig {
        listen_client_urls: vec![url.parse().expect("a URL")],
        frontend_threads,
        ..server::ServerConfig::default()
    };
    match server::Server::start(config, support::Memory::new()) {
        Ok(server) => {
            println!("ready to serve client requests on {:?}", server.client_addresses());
            let mut ignored = Vec::new();
            // After an error, the server stops as well.
            let _ = std::io::stdin().read_to_end(&mut ignored);
            server.shutdown();
        }
        Err(error) => eprintln!("{error}"),
    }
}
