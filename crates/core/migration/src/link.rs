//! The connection that the calls of many clients share, and the choice of its member.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use futures_util::lock::Mutex;
use proto::etcdserverpb::ResponseHeader;
use proto::method::{auth, maintenance};

use crate::record::Follow;
use crate::source::{self, CallError, Connection, Credentials, Dialer, Head, UnaryCalls};
use crate::time::{Clock, until};

/// The flow-control window of a client's call: how much of the source's responses a node buffers before they are read.
pub const WINDOW_BYTES: u32 = 256 << 10;

/// For how long a call waits while others try to connect.
const TURN_TIMEOUT: Duration = Duration::from_secs(4);

/// The time in which a member must answer the first calls on a connection.
const GREETING_TIMEOUT: Duration = Duration::from_secs(3);

/// The beginning of etcd's responses.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct AnyResponse {
    #[prost(message, optional, tag = "1")]
    pub(crate) header: Option<ResponseHeader>,
}

impl AnyResponse {
    /// Whether another cluster than the source has sent the response, because it has taken over a member's address. A header without a
    /// cluster id is accepted.
    pub(crate) fn is_of_other_cluster(self, record: &Follow) -> bool {
        ![0, record.identity.client_cluster_id]
            .contains(&self.header.unwrap_or_default().cluster_id)
    }
}

pub(crate) struct Link {
    connection: RefCell<Option<Rc<dyn Connection>>>,
    /// The number of the endpoint to try next. Its lock lets one call connect at a time.
    next_endpoint: Mutex<usize>,
}

impl Link {
    pub(crate) fn new(first_endpoint: usize) -> Self {
        Self { connection: RefCell::default(), next_endpoint: Mutex::new(first_endpoint) }
    }

    /// Stops using `connection`, unless it was already replaced, so that later calls go to the next member. Running calls continue.
    pub(crate) fn give_up(&self, connection: &Rc<dyn Connection>) {
        self.connection.borrow_mut().take_if(|current| Rc::ptr_eq(current, connection));
    }

    /// Returns the connection, or tries to open one to the next member.
    pub(crate) async fn connect(
        &self,
        clock: &impl Clock,
        dialer: &dyn Dialer,
        record: &Follow,
    ) -> Result<Rc<dyn Connection>, CallError> {
        let open = || self.connection.borrow().clone().filter(|current| !current.is_closed());
        if let Some(connection) = open() {
            return Ok(connection);
        }
        let turn = until(clock.sleep(TURN_TIMEOUT), self.next_endpoint.lock()).await;
        let mut next =
            turn.ok_or_else(|| CallError::NotSent("no member accepts a connection".to_owned()))?;
        if let Some(connection) = open() {
            return Ok(connection);
        }
        *next += 1;
        let endpoints = &record.source.endpoints;
        let endpoint = &endpoints[*next % endpoints.len()];
        let connection = dialer.connect(&record.source, endpoint, WINDOW_BYTES).await?;
        let greeted = until(clock.sleep(GREETING_TIMEOUT), Box::pin(greet(&*connection))).await;
        let problem = match greeted {
            None => "it does not respond".to_owned(),
            Some(Err(error)) => error.to_string(),
            Some(Ok(response)) if response.is_of_other_cluster(record) => {
                "it belongs to another cluster".to_owned()
            }
            Some(Ok(_)) => {
                self.connection.replace(Some(Rc::clone(&connection)));
                return Ok(connection);
            }
        };
        Err(CallError::NotSent(format!("{endpoint}: {problem}")))
    }
}

/// Asks the member for a response header, to learn its cluster id. Which call works without a user depends on its version. If none works,
/// this returns no header, and only the check of each later response finds a wrong cluster.
async fn greet(connection: &dyn Connection) -> Result<AnyResponse, CallError> {
    for path in [maintenance::STATUS, auth::STATUS] {
        let head = Head::new(path, Credentials::Anonymous);
        match UnaryCalls::within(source::SMALL_BYTES_MAX).call(connection, head, &()).await {
            Err(error) if !error.is_of_member() => {}
            outcome => return outcome,
        }
    }
    Ok(AnyResponse::default())
}
