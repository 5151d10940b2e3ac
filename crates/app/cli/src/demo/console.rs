//! One address for the console, whichever members run. It also lets the page stop, start and add members.
//!
//! Each connection has one request. The demo answers those for its own paths, and passes all others to a running member.

use std::io::{Error, ErrorKind, Result};
use std::process::Stdio;
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};

use super::screen::Key;

/// The limits for the head of a request.
const HEAD_BYTES_MAX: usize = 64 << 10;
const HEADERS_MAX: usize = 64;
const HEAD_TIMEOUT: Duration = Duration::from_secs(30);
/// The number of actions that may wait.
const ACTIONS_MAX: usize = 16;

/// The listener, which ends with the runtime.
pub(crate) struct Console {
    pub(crate) url: String,
    /// The client addresses of the running members.
    pub(crate) running: watch::Sender<Vec<String>>,
    /// The actions of the visitor, as the keys that have the same effect.
    pub(crate) actions: mpsc::Receiver<Vec<Key>>,
}

#[derive(Clone)]
struct Proxy {
    port: u16,
    running: watch::Receiver<Vec<String>>,
    actions: mpsc::Sender<Vec<Key>>,
}

impl Console {
    pub(crate) async fn start() -> Result<Self> {
        let listener = TcpListener::bind(("127.0.0.1", 0)).await?;
        let (port, running) = (listener.local_addr()?.port(), watch::Sender::default());
        let (sender, actions) = mpsc::channel(ACTIONS_MAX);
        let proxy = Proxy { port, running: running.subscribe(), actions: sender };
        tokio::spawn(async move {
            loop {
                match listener.accept().await {
                    Ok((visitor, _)) => drop(tokio::spawn(proxy.clone().serve(visitor))),
                    Err(_) => tokio::time::sleep(super::TICK).await,
                }
            }
        });
        Ok(Self {
            url: format!("http://127.0.0.1:{port}{}", server::CONSOLE_PATH),
            running,
            actions,
        })
    }

    /// Without a desktop, the visitor copies the address from the terminal.
    pub(crate) fn open_browser(&self) {
        let has_display =
            ["DISPLAY", "WAYLAND_DISPLAY"].iter().any(|name| std::env::var_os(name).is_some());
        let program = if cfg!(target_os = "macos") {
            Some("open")
        } else {
            has_display.then_some("xdg-open")
        };
        if let Some(mut command) = program.map(tokio::process::Command::new) {
            command.arg(&self.url).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
            let _may_be_missing = command.spawn();
        }
    }
}

impl Proxy {
    async fn serve(self, mut visitor: TcpStream) -> Result<()> {
        let (mut input, path, origin, head_bytes) =
            tokio::time::timeout(HEAD_TIMEOUT, read_head(&mut visitor)).await??;
        let path = path.strip_prefix(server::CONSOLE_PATH).unwrap_or_default();
        if path == "settings.json" {
            return respond(visitor, "200 OK", r#"{"keyspace":"default","is_demo":true}"#).await;
        }
        if let Some(action) = path.strip_prefix("demo/") {
            let is_own = ["127.0.0.1", "localhost"]
                .iter()
                .any(|host| origin == format!("http://{host}:{}", self.port));
            let is_queued =
                is_own && keys_of(action).is_some_and(|keys| self.actions.try_send(keys).is_ok());
            return respond(visitor, if is_queued { "200 OK" } else { "403 Forbidden" }, "{}")
                .await;
        }
        input.splice(head_bytes - 2..head_bytes - 2, *b"connection: close\r\n");
        let running = self.running.borrow().clone();
        for address in running {
            let Ok(mut member) = TcpStream::connect(address).await else { continue };
            member.write_all(&input).await?;
            return tokio::io::copy_bidirectional(&mut visitor, &mut member).await.map(drop);
        }
        respond(visitor, "503 Service Unavailable", r#"{"code":14,"message":"no node is running"}"#)
            .await
    }
}

/// Returns all bytes so far, the path, the origin, and the size of the head.
pub(super) async fn read_head(visitor: &mut TcpStream) -> Result<(Vec<u8>, String, String, usize)> {
    let mut input = Vec::with_capacity(HEAD_BYTES_MAX);
    while input.len() < HEAD_BYTES_MAX && visitor.read_buf(&mut input).await? > 0 {
        let mut headers = [httparse::EMPTY_HEADER; HEADERS_MAX];
        let mut head = httparse::Request::new(&mut headers);
        if let httparse::Status::Complete(bytes) = head.parse(&input).map_err(Error::other)? {
            let origin = head.headers.iter().find(|one| one.name.eq_ignore_ascii_case("origin"));
            let origin = String::from_utf8_lossy(origin.map_or(&[], |one| one.value)).into_owned();
            let path = head.path.unwrap_or_default().to_owned();
            return Ok((input, path, origin, bytes));
        }
    }
    Err(ErrorKind::InvalidData.into())
}

/// Reads `add`, `stop/n3` or `start/n3`.
fn keys_of(action: &str) -> Option<Vec<Key>> {
    let select = |number: &str| Some(Key::Select(number.parse::<usize>().ok()?.checked_sub(1)?));
    match action.split_once("/n") {
        Some(("stop", number)) => Some(vec![select(number)?, Key::Kill]),
        Some(("start", number)) => Some(vec![select(number)?, Key::Restart]),
        _ => (action == "add").then(|| vec![Key::Add]),
    }
}

pub(super) async fn respond(mut visitor: TcpStream, status: &str, json: &str) -> Result<()> {
    let headers = format!(
        "connection: close\r\ncontent-type: application/json\r\ncontent-length: {}",
        json.len()
    );
    visitor.write_all(format!("HTTP/1.1 {status}\r\n{headers}\r\n\r\n{json}").as_bytes()).await
}
