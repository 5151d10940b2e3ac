//! An HTTP server for checks to ask.
//!
//! | path | answer |
//! |---|---|
//! | `/CODE`, `/CODE?LOCATION` | this status |
//! | `/health` | the status that the test has set, with another body each time |
//! | `/flap` | 200 or 500, with a long body that needs escaping |
//! | `/echo` | the method, some headers and the body of the request |
//! | `/loop` | a redirect to itself |
//! | `/silent`, `/stalled` | nothing; half of a response |
//! | `/endless`, `/endless-head` | a body or headers without an end |

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU16, AtomicU64};

use anyhow::{Context, Result};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Runtime;

use crate::random::Rng;
use crate::server::wait_for;
use crate::shell::TIMEOUT;

/// The server. It ends when it is dropped.
pub struct Service {
    /// Where it listens.
    pub address: SocketAddr,
    health: Arc<AtomicU16>,
    connections: Arc<AtomicU64>,
    _runtime: Runtime,
}

impl Service {
    /// Listens at an address such as `127.0.0.1:0`.
    pub fn start(address: &str) -> Result<Self> {
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
        let listener = runtime.block_on(TcpListener::bind(address))?;
        let address = listener.local_addr()?;
        let health = Arc::new(AtomicU16::new(200));
        let connections = Arc::default();
        runtime.spawn(accept(listener, Arc::clone(&health), Arc::clone(&connections)));
        Ok(Self { address, health, connections, _runtime: runtime })
    }

    /// The URL of a path without its first slash.
    #[must_use]
    pub fn url(&self, path: &str) -> String {
        format!("http://{}/{path}", self.address)
    }

    /// Sets the status of `/health`.
    pub fn set_health(&self, status: u16) {
        self.health.store(status, Relaxed);
    }

    /// The connections that it has accepted.
    #[must_use]
    pub fn connections(&self) -> u64 {
        self.connections.load(Relaxed)
    }

    /// Waits until it has accepted this many further connections.
    pub fn wait_for_more(&self, count: u64) -> Result<()> {
        let goal = self.connections() + count;
        wait_for("further checks", TIMEOUT, || (self.connections() >= goal).then_some(()))
    }
}

async fn accept(listener: TcpListener, health: Arc<AtomicU16>, connections: Arc<AtomicU64>) {
    loop {
        if let Ok((socket, _)) = listener.accept().await {
            let number = connections.fetch_add(1, Relaxed);
            tokio::spawn(answer(BufReader::new(socket), health.load(Relaxed), number));
        }
    }
}

/// Returns the path, and the body for `/echo`.
async fn read_request(socket: &mut BufReader<TcpStream>) -> Result<(String, String)> {
    let mut head = String::new();
    while socket.read_line(&mut head).await? > 2 {}
    let length = head.lines().find_map(|line| line.strip_prefix("Content-Length: "));
    let mut body = vec![0; length.unwrap_or("0").parse()?];
    socket.read_exact(&mut body).await?;
    let is_shown =
        |line: &&str| !line.starts_with("Referer") && !line.starts_with("Accept-Encoding");
    let mut lines: Vec<_> = head.lines().filter(is_shown).collect();
    lines.sort_unstable();
    let path = head.split(' ').nth(1).context("no path")?;
    Ok((path.to_owned(), format!("{} {}", lines.join("; "), String::from_utf8(body)?)))
}

async fn answer(mut socket: BufReader<TcpStream>, health: u16, number: u64) -> Result<()> {
    let (path, echo) = read_request(&mut socket).await?;
    let (name, location) = path[1..].split_once('?').unwrap_or((&path[1..], ""));
    let response = |code: u16, headers: &str, body: &str| {
        format!("HTTP/1.1 {code} Why\r\n{headers}\r\n{body}")
    };
    let text = match name {
        "health" => response(health, "", &number.to_string()),
        "flap" => response(Rng::new(number, 0).choose(&[200, 500]), "", &"\x01".repeat(10_000)),
        "echo" => response(200, "", &echo),
        "loop" => response(302, "Location: /loop\r\n", ""),
        "silent" => String::new(),
        "stalled" | "endless" => response(200, "", "half"),
        "endless-head" => "HTTP/1.1 200 Why\r\nName: ".to_owned(),
        code if location.is_empty() => response(code.parse()?, "", "body"),
        code => response(code.parse()?, &format!("Location: {location}\r\n"), ""),
    };
    socket.write_all(text.as_bytes()).await?;
    while name.starts_with("endless") {
        socket.write_all(&[b'x'; 16 << 10]).await?;
    }
    if matches!(name, "silent" | "stalled") {
        socket.read_to_end(&mut Vec::new()).await?;
    }
    Ok(())
}
