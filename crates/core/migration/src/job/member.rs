//! The calls of the job to one member of the source.
//!
//! Some responses show only what this member has applied, such as its list of leases. [`Member::revision`] is a linearizable read, and all
//! calls go to the same member. So the responses after it include all earlier writes.

use std::cell::RefCell;
use std::ops::RangeInclusive;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use keyspace::Error;
use keyspace::guards::Guards;
use prost::Message;
use proto::etcdserverpb::{self as pb, alarm_request::AlarmAction};
use proto::method::{auth, guards, kv, maintenance, times, watch};
use proto::quorate::v1::{GuardsResponse, Source};

use crate::History;
use crate::source::{
    ArrivalLimit, CallError, Connection, Credentials, Dialer, Head, MODEST_BYTES_MAX, Requests,
    Responses, UnaryCalls, smallest_read,
};
use crate::time::{Clock, until};

/// The time limit of a call. That of etcd itself is 7 s.
const CALL_TIMEOUT: Duration = Duration::from_secs(8);

/// The time in which a member must answer its first call, so that one which hangs does not delay the others for long.
const FIRST_CALL_TIMEOUT: Duration = Duration::from_secs(3);

/// The bounds of the flow-control window: the size of the events that can arrive while the copy writes the previous ones. The jobs of a
/// node share [`WINDOWS_BYTES`].
const WINDOW_BYTES: RangeInclusive<usize> = MODEST_BYTES_MAX..=4 << 20;
const WINDOWS_BYTES: usize = 64 << 20;

/// What a connection may take from the memory of its node.
pub(super) struct Share {
    /// The number of jobs on the node.
    pub(super) jobs: usize,
    pub(super) arrivals: ArrivalLimit,
}

impl Share {
    fn window_bytes(&self) -> u32 {
        let bytes =
            (WINDOWS_BYTES / self.jobs.max(1)).clamp(*WINDOW_BYTES.start(), *WINDOW_BYTES.end());
        bytes.try_into().expect("a window has at most 4 MiB")
    }
}

/// A connection to one member, logged in as the user that the job copies with.
pub(super) struct Member<'a, C> {
    clock: &'a C,
    connection: Rc<dyn Connection>,
    calls: UnaryCalls,
    login: Option<pb::AuthenticateRequest>,
    credentials: RefCell<Credentials>,
    /// The history that the member reported when the job connected.
    pub(super) history: History,
    /// Whether the source is a Quorate cluster.
    pub(super) is_quorate: bool,
}

impl<'a, C: Clock> Member<'a, C> {
    /// Connects to an endpoint, and logs in.
    pub(super) async fn connect(
        clock: &'a C,
        dialer: &dyn Dialer,
        source: &Source,
        endpoint: &str,
        share: Share,
    ) -> Result<Self, CallError> {
        let login = match &source.user[..] {
            "" => None,
            name => Some(pb::AuthenticateRequest {
                name: name.to_owned(),
                password: dialer.password(source)?,
            }),
        };
        let connection = dialer.connect(source, endpoint, share.window_bytes()).await?;
        let credentials = RefCell::new(Credentials::OfNode);
        let mut member = Self {
            clock,
            connection,
            calls: UnaryCalls::of_job(share.arrivals),
            login,
            credentials,
            history: History::default(),
            is_quorate: false,
        };
        // Any response, even an error, shows that the member is running.
        let greeting = member.call_as::<()>(Credentials::OfNode, proto::method::health::CHECK, &());
        if until(clock.sleep(FIRST_CALL_TIMEOUT), greeting).await.is_none() {
            return Err(CallError::NotSent(format!("{endpoint} does not respond")));
        }
        member.log_in().await?;
        let status: pb::StatusResponse =
            member.call(maintenance::STATUS, &pb::StatusRequest {}).await?;
        member.history = History::of_etcd(status.header.unwrap_or_default().cluster_id);
        member.is_quorate = status.version.contains("+quorate");
        member.history = member.current_history().await?;
        Ok(member)
    }

    /// Returns the source's current history. Only a Quorate cluster is asked, because an etcd cannot change its history without closing the
    /// connection.
    pub(super) async fn current_history(&self) -> Result<History, CallError> {
        if !self.is_quorate {
            return Ok(self.history.clone());
        }
        Ok(History::of_keyspace(self.call(times::TIMELINES, &()).await?))
    }

    async fn log_in(&self) -> Result<(), CallError> {
        let Some(login) = &self.login else { return Ok(()) };
        let credentials = match self.call_as(Credentials::OfNode, auth::AUTHENTICATE, login).await {
            Ok(pb::AuthenticateResponse { token, .. }) => Credentials::Token(token.into()),
            Err(error) if error.is(&Error::AuthNotEnabled) => Credentials::OfNode,
            Err(error) => return Err(error),
        };
        self.credentials.replace(credentials);
        Ok(())
    }

    fn head(&self, path: &'static str) -> Head {
        Head::new(path, self.credentials.borrow().clone())
    }

    /// Makes a call, and logs in again if necessary.
    pub(super) async fn call<A: Message + Default>(
        &self,
        path: &'static str,
        request: &impl Message,
    ) -> Result<A, CallError> {
        let needs_login = [Error::InvalidAuthToken, Error::AuthOldRevision, Error::UserEmpty];
        match self.call_as(self.head(path).credentials, path, request).await {
            Err(error) if needs_login.iter().any(|known| error.is(known)) => {
                self.log_in().await?;
                self.call_as(self.head(path).credentials, path, request).await
            }
            outcome => outcome,
        }
    }

    pub(super) async fn call_as<A: Message + Default>(
        &self,
        credentials: Credentials,
        path: &'static str,
        request: &impl Message,
    ) -> Result<A, CallError> {
        let head = Head { credentials, timeout: Some(CALL_TIMEOUT), ..self.head(path) };
        let exchange = self.calls.call(&*self.connection, head, request);
        let late = || CallError::Lost(format!("{path} has taken more than {CALL_TIMEOUT:?}"));
        until(self.clock.sleep(CALL_TIMEOUT), exchange).await.ok_or_else(late)?
    }

    pub(super) fn snapshot(&self) -> Box<dyn Responses> {
        self.connection.call(self.head(maintenance::SNAPSHOT), Bytes::new())
    }

    pub(super) fn watch(&self) -> (Box<dyn Requests>, Box<dyn Responses>) {
        self.connection.stream(self.head(watch::WATCH))
    }

    /// The current revision, from a linearizable read. Fails if the source has forked or was promoted since the job connected.
    pub(super) async fn revision(&self) -> Result<i64, CallError> {
        let response: pb::RangeResponse = self.call(kv::RANGE, &smallest_read()).await?;
        let header = response.header.unwrap_or_default();
        if header.cluster_id != self.history.identity.client_cluster_id {
            return Err(CallError::Lost("its cluster id has changed".to_owned()));
        }
        Ok(header.revision)
    }

    /// Returns the oldest revision from `low` to `high` that the member can read, or else `high`. etcd's API has no call for the compacted
    /// revision, so this is a binary search.
    pub(super) async fn oldest_revision(
        &self,
        mut low: i64,
        mut high: i64,
    ) -> Result<i64, CallError> {
        // Try `low` first, because usually there was no new compaction.
        let mut revision = low;
        while low < high {
            let request = pb::RangeRequest { revision, serializable: true, ..smallest_read() };
            match self.call::<pb::RangeResponse>(kv::RANGE, &request).await {
                Ok(_) => high = revision,
                Err(error) if error.is(&Error::Compacted) => low = revision + 1,
                Err(error) => return Err(error),
            }
            revision = low.midpoint(high);
        }
        Ok(low)
    }

    /// Whether the source refuses a call with these credentials because it has no user. That never happens while authentication is
    /// disabled.
    pub(super) async fn lacks_user(&self, credentials: Credentials) -> Result<bool, CallError> {
        match self.call_as::<pb::RangeResponse>(credentials, kv::RANGE, &smallest_read()).await {
            Err(error) if error.is(&Error::UserEmpty) => Ok(true),
            Err(error) if !error.is(&Error::PermissionDenied) => Err(error),
            _ => Ok(false),
        }
    }

    /// Returns the guards of the source. An etcd has none.
    pub(super) async fn guards(&self) -> Result<Guards, CallError> {
        if !self.is_quorate {
            return Ok(Guards::default());
        }
        let listed: GuardsResponse = self.call(guards::LIST, &()).await?;
        Ok(Guards::new(listed.guards)?)
    }

    pub(super) async fn alarms(&self) -> Result<Vec<pb::AlarmMember>, CallError> {
        let response: pb::AlarmResponse =
            self.call(maintenance::ALARM, &pb::AlarmRequest::default()).await?;
        Ok(response.alarms)
    }

    /// Raises or lifts the alarm `CORRUPT` with this member id.
    pub(super) async fn set_alarm(
        &self,
        action: AlarmAction,
        member_id: u64,
    ) -> Result<(), CallError> {
        let request = pb::AlarmRequest {
            action: action.into(),
            member_id,
            alarm: pb::AlarmType::Corrupt.into(),
        };
        self.call::<pb::AlarmResponse>(maintenance::ALARM, &request).await.map(drop)
    }
}
