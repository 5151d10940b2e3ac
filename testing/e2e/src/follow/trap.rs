//! A proxy before each member of a source, which holds the next request that raises or lifts the alarm CORRUPT.
//!
//! A freeze lasts for milliseconds, so a fault at a random time would rarely hit it. The held request still arrives if its sender
//! has died meanwhile, like a packet that the network has delayed.
//!
//! Caveat: the proxy looks for the bytes of the request, so the source must not use TLS. Later bytes of that connection wait, too.

use std::net::TcpStream;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::Result;
use prost::Message;
use proto::etcdserverpb as pb;
use proto::etcdserverpb::alarm_request::AlarmAction;

use crate::ports;
use crate::proxy::{Filter, Proxy, Route, Verdict};
use crate::server::wait_for;
use crate::shell::TIMEOUT;

/// How long the source has for a released request. The bytes after it may cancel it.
const HEAD_START: Duration = Duration::from_millis(100);

#[derive(Debug, Default)]
struct State {
    /// The kind of the next request to hold.
    wanted: Option<AlarmAction>,
    held: Option<pb::AlarmRequest>,
}

#[derive(Debug, Default)]
struct Shared {
    state: Mutex<State>,
    /// Signals that the held request has changed.
    changed: Condvar,
}

impl Shared {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The proxies. They stop when this value is dropped, and a held request is lost.
#[derive(Debug)]
pub struct Trap {
    proxies: Vec<Proxy>,
    shared: Arc<Shared>,
}

impl Trap {
    pub(super) fn start(members: &[String]) -> Result<Self> {
        let mut trap = Self { proxies: Vec::new(), shared: Arc::default() };
        for member in members {
            let member = member.clone();
            let shared = Arc::clone(&trap.shared);
            let address = format!("127.0.0.1:{}", ports::free()?);
            trap.proxies.push(Proxy::start(&address, move |_| {
                Ok(Route {
                    requests: Box::new(Hold { shared: Arc::clone(&shared), has_released: false }),
                    // The held request must outlive its sender.
                    closes_on_error: false,
                    ..Route::to(TcpStream::connect(&member)?)
                })
            })?);
        }
        Ok(trap)
    }

    pub(super) fn urls(&self) -> String {
        let urls = self.proxies.iter().map(|proxy| format!("http://{}", proxy.address()));
        urls.collect::<Vec<_>>().join(",")
    }

    /// Holds the next request of this kind.
    pub fn set(&self, action: AlarmAction) {
        self.shared.state().wanted = Some(action);
    }

    /// Waits until a request is held, and returns the member id of its alarm.
    pub fn wait(&self) -> Result<u64> {
        Ok(wait_for("a request for an alarm", TIMEOUT, || self.shared.state().held)?.member_id)
    }

    /// Passes the held request to the source.
    pub fn release(&self) {
        self.shared.state().held = None;
        self.shared.changed.notify_all();
    }
}

impl Drop for Trap {
    fn drop(&mut self) {
        // The connections close first, so the release only ends the thread that waits.
        self.proxies.clear();
        self.release();
    }
}

/// Blocks at the wanted request until its release.
struct Hold {
    shared: Arc<Shared>,
    /// Whether the previous chunk was held.
    has_released: bool,
}

impl Filter for Hold {
    fn judge(&mut self, bytes: &[u8]) -> Verdict {
        if let Some(request) = (0..bytes.len()).find_map(|start| alarm_request(&bytes[start..])) {
            let mut state = self.shared.state();
            if state.wanted == Some(request.action()) {
                *state = State { wanted: None, held: Some(request) };
                self.shared.changed.notify_all();
                drop(self.shared.changed.wait_while(state, |state| state.held == Some(request)));
                self.has_released = true;
            }
        }
        Verdict::Forward(Duration::ZERO)
    }

    fn stays_open(&mut self) -> bool {
        if std::mem::take(&mut self.has_released) {
            std::thread::sleep(HEAD_START);
        }
        true
    }
}

/// Decodes a gRPC message at the beginning of the bytes, if it concerns the alarm CORRUPT.
fn alarm_request(bytes: &[u8]) -> Option<pb::AlarmRequest> {
    let [0, 0, 0, 0, length, rest @ ..] = bytes else { return None };
    let request = pb::AlarmRequest::decode(rest.get(..usize::from(*length))?).ok()?;
    (request.alarm() == pb::AlarmType::Corrupt).then_some(request)
}
