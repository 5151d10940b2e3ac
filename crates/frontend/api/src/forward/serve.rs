//! Serves the calls that another node forwards. Each runs like the call of a local client, with the identity and the account of
//! the client that has sent it.

use std::cell::RefCell;
use std::collections::HashMap;
use std::future::poll_fn;
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use keyspace::Error;
use prost::Message as _;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::Notify;

use super::connection::{CHECKS_PER_TIMEOUT, drive};
use super::streams::{Arrived, ForwardedStream, ForwardedStreams, Kind, Violation};
use super::wire::{ForwardedClient, Head, Status, micros};
use crate::call::{Call, CallHead, CallOptions, unknown};
use crate::client::Client;
use crate::dispatch::{PendingCall, Reply};
use crate::failure::Failure;
use crate::message::PREFIX_BYTES;
use crate::protocol::{CALL_BYTES, Requests, Responder, ResponseStream};
use crate::server::ApiServer;

/// The number of election timeouts after which a silent connection is closed. It is high, because the forwarding node may only have paused.
const SILENT_TIMEOUTS_MAX: u32 = 30;

/// The serving side of a connection.
struct Served {
    server: ApiServer,
    streams: Rc<ForwardedStreams>,
    /// The recent clients by their encoded descriptions, each with a flag that says whether it has begun a call since the last sweep.
    clients: RefCell<HashMap<Bytes, (Rc<Client>, bool)>>,
    /// Notified when streams and waiting calls must move to another node, because this node stops or turns clients away.
    interruption: Rc<Notify>,
}

impl ApiServer {
    /// Serves a connection on which another node forwards calls, until that node closes it. When this node begins to stop, it sends
    /// `Closing`, so that the forwarding node closes the connection.
    pub async fn serve_node(self, io: impl AsyncRead + AsyncWrite) {
        let streams = ForwardedStreams::new(true);
        let timeout = self.api.config.election_timeout;
        let served = Served {
            server: self,
            streams,
            clients: RefCell::default(),
            interruption: Rc::default(),
        };
        let mut checks = (0..CHECKS_PER_TIMEOUT).cycle();
        let check = |silent_checks| {
            served.check(checks.next() == Some(0));
            silent_checks < SILENT_TIMEOUTS_MAX * CHECKS_PER_TIMEOUT
        };
        let stop = async {
            drop(served.server.api.drain.clone().wait_for(|drain| *drain).await);
            served.streams.signal(Kind::Closing);
            served.interruption.notify_waiters();
            std::future::pending().await
        };
        let outcome = tokio::select! {
            outcome = drive(io, &served.streams, timeout, check, |id, head| served.open(id, head)) => outcome,
            never = stop => never,
        };
        if let Err(error) = outcome {
            tracing::debug!(%error, "lost a connection with forwarded calls");
        }
    }
}

impl Served {
    fn turns_clients_away(&self) -> bool {
        *self.server.api.drain.borrow()
            || self.server.api.keyspaces.catalog().node.status().turns_clients_away
    }

    fn check(&self, sweeps: bool) {
        if self.turns_clients_away() {
            self.interruption.notify_waiters();
        }
        let mut has_closed = false;
        self.clients.borrow_mut().retain(|_, (client, is_used)| {
            has_closed |= client.account.is_closed();
            let is_needed = !sweeps || std::mem::take(is_used) || client.account.is_in_use();
            is_needed && !client.account.is_closed()
        });
        if has_closed {
            self.streams.abort_closed_accounts();
        }
    }

    fn client(&self, described: &[u8]) -> Result<Rc<Client>, Violation> {
        let mut clients = self.clients.borrow_mut();
        if let Some((client, is_used)) = clients.get_mut(described) {
            *is_used = true;
            return Ok(Rc::clone(client));
        }
        let client = ForwardedClient::decode(described).map_err(|_| Violation)?;
        let client = Rc::new(self.server.api.forwarded_client(client));
        clients.insert(Bytes::copy_from_slice(described), (Rc::clone(&client), true));
        Ok(client)
    }

    fn open(&self, id: u64, head: &[u8]) -> Result<(), Violation> {
        let charged_bytes = CALL_BYTES + head.len();
        let mut head = Head::decode(head).map_err(|_| Violation)?;
        if !head.queries.is_empty() {
            self.answer(id, head);
            return Ok(());
        }
        let client = self.client(&head.client)?;
        let stream = Rc::new(self.streams.add(id, &head.keyspace, &client.account));
        let interruption = Rc::clone(&self.interruption);
        let wants_tenant = head.wants_tenant;
        let begun = self.begin(&client, &mut head);
        let keyspace = head.keyspace;
        let responder = ForwardedResponder {
            stream: Rc::clone(&stream),
            client,
            keyspace,
            interruption,
            wants_tenant,
        };
        match begun {
            Err(failure) => responder.finish(Err(failure)),
            Ok(call) => {
                let charge = responder.client.account.charge(charged_bytes);
                let bytes_max = self.server.api.config.message_bytes_max();
                let requests = ForwardedRequests { stream: Rc::clone(&stream), bytes_max };
                let task = tokio::task::spawn_local(async move {
                    responder.finish(call.run(requests, &responder).await);
                    drop(charge);
                });
                stream.served_by(task.abort_handle());
            }
        }
        Ok(())
    }

    fn answer(&self, id: u64, head: Head) {
        let stream =
            Rc::new(self.streams.add(id, &head.keyspace, &self.server.api.own_client().account));
        let catalog = Rc::clone(self.server.api.keyspaces.catalog());
        let of_task = Rc::clone(&stream);
        let task = tokio::task::spawn_local(async move {
            of_task.send(Kind::End, &[], super::queries::answer(&catalog.node, head.queries).await);
        });
        stream.served_by(task.abort_handle());
    }

    fn begin(&self, client: &Rc<Client>, head: &mut Head) -> Result<PendingCall, Failure> {
        // The calls of other nodes are still served, because the status of the cluster must include a node that has trouble.
        if self.turns_clients_away() && !client.is_node {
            return Err(Error::NoReplica.into());
        }
        let path = String::from_utf8_lossy(&head.path);
        let call = Call::of(&path).ok_or_else(|| Failure::unimplemented(unknown(&path)))?;
        let options = Ok(CallOptions {
            token: head.token.take().map(Vec::into_boxed_slice),
            timeout: head.timeout_us.map(Duration::from_micros),
            time_ms: head.time_ms,
            fencing_tokens: keyspace::guards::FencingTokens::new(std::mem::take(
                &mut head.fencing_tokens,
            ))?,
            require_leader: head.require_leader,
            wants_version: head.wants_version,
            trace_parent: crate::traces::TraceParent::parse(&head.trace_parent),
            staleness_max: head.staleness_max_us.map(Duration::from_micros),
        });
        let host = head.host.as_deref().map(str::as_bytes);
        let keyspace = Some(head.keyspace.as_bytes());
        let call_head = CallHead { call, host, keyspace, client_version: None, options };
        Ok(self.server.begin_attempt(client, call_head, head.attempt))
    }
}

struct ForwardedRequests {
    stream: Rc<ForwardedStream>,
    bytes_max: usize,
}

impl Requests for ForwardedRequests {
    async fn next_size(&mut self) -> Result<Option<usize>, Failure> {
        let bytes =
            poll_fn(|context| self.stream.poll_len(context)).await.map(|len| len - PREFIX_BYTES);
        // Check the size again, because the forwarding node may have a higher limit.
        if bytes > Some(self.bytes_max) { Err(Error::RequestTooLarge.into()) } else { Ok(bytes) }
    }

    fn set_reserved(&mut self, bytes: usize) {
        self.stream.set_reserved(bytes);
    }

    async fn next(&mut self) -> Result<Option<Bytes>, Failure> {
        let stream = &self.stream;
        let next = poll_fn(|context| match stream.poll_len(context) {
            Poll::Ready(Some(len)) if len - PREFIX_BYTES > self.bytes_max => Poll::Ready(None),
            _ => stream.poll_next(context, false).map(Some),
        });
        match next.await.ok_or(Error::RequestTooLarge)? {
            Arrived::Message(message) => Ok(Some(message.slice(PREFIX_BYTES..))),
            Arrived::End(_) => Ok(None),
            Arrived::Accept(_) | Arrived::Reset | Arrived::Lost => Err(Error::Canceled.into()),
        }
    }

    async fn only(&mut self) -> Result<Bytes, Failure> {
        self.next().await?.ok_or_else(|| Failure::internal("a node has sent no request"))
    }
}

struct ForwardedResponder {
    stream: Rc<ForwardedStream>,
    client: Rc<Client>,
    keyspace: String,
    interruption: Rc<Notify>,
    wants_tenant: bool,
}

impl ForwardedResponder {
    fn send_status(&self, kind: Kind, status: Status) {
        let tenant = if self.wants_tenant { self.client.account.tenant() } else { None };
        let requester = self.client.tracker.find(&self.keyspace).map(|usage| usage.requester());
        let status = Status {
            tenant: tenant.map(|tenant| tenant.name.clone()),
            user: requester.filter(|one| !one.user.is_empty()).map(|one| one.user.to_string()),
            ..status
        };
        self.stream.send(kind, &[], status.encode_to_vec().into());
    }

    fn finish(&self, outcome: Result<Reply, Failure>) {
        let status = match outcome {
            Ok(Reply { message, staleness }) => {
                if let Some(message) = message {
                    self.stream.send(Kind::Data, &[], message);
                }
                Status { staleness_us: staleness.map(micros), ..Status::default() }
            }
            Err(Failure { code, message, is_without_effect }) => Status {
                code: code as u32,
                message: message.into_owned(),
                is_without_effect,
                ..Status::default()
            },
        };
        self.send_status(Kind::End, status);
    }
}

impl Responder for ForwardedResponder {
    fn open(&self) -> Rc<dyn ResponseStream> {
        self.send_status(Kind::Accept, Status::default());
        Rc::<ForwardedStream>::clone(&self.stream)
    }

    fn interrupted(&self) -> impl Future<Output = ()> {
        self.interruption.notified()
    }
}

impl ResponseStream for ForwardedStream {
    fn poll_writable(&self, context: &mut Context<'_>) -> Poll<()> {
        ForwardedStream::poll_writable(self, context)
    }

    fn put(&self, first: Bytes, second: Option<Bytes>) {
        for part in std::iter::once(first).chain(second) {
            self.send(Kind::Data, &[], part);
        }
    }
}
