//! The requests and responses of a JSON call, as the API needs them.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use api::budget::{Account, Charge};
use api::message::{check_request_size, copy_out};
use api::{Client, Failure, PendingCall, Requests, Responder, ResponseStream};
use bytes::Bytes;
use serde_json::json;
use tokio::sync::mpsc;

use super::json::{Types, Values};
use super::to_json;
use crate::frontend::Frontend;
use crate::grpc::frame::Source;

/// Converts the objects in a body to encoded requests.
pub(super) struct JsonRequests<S> {
    values: Values<S>,
    types: Types,
    bytes_max: usize,
    /// The request of a call that has only one, until the API takes it and charges for it.
    only: Bytes,
    charge: Charge,
}

impl<S: Source> JsonRequests<S> {
    pub(super) fn new(
        values: Values<S>,
        types: Types,
        bytes_max: usize,
        account: &Arc<Account>,
    ) -> Self {
        Self { values, types, bytes_max, only: Bytes::new(), charge: account.charge(0) }
    }

    /// Receives the request of a call that has only one. As in etcd, invalid JSON is reported before the call begins.
    pub(super) async fn receive_only(&mut self) -> Result<(), Failure> {
        let value = self.values.next(&self.types).await?;
        self.only = self.types.encode(value.unwrap_or_else(|| json!({})))?;
        self.charge.set(self.only.len());
        Ok(())
    }

    fn check_size(&self, request: Bytes) -> Result<Bytes, Failure> {
        check_request_size(request.len(), self.bytes_max)?;
        Ok(request)
    }
}

impl<S: Source + 'static> Requests for JsonRequests<S> {
    async fn next_size(&mut self) -> Result<Option<usize>, Failure> {
        Ok(Some(self.only.len()).filter(|bytes| *bytes <= self.bytes_max))
    }

    async fn next(&mut self) -> Result<Option<Bytes>, Failure> {
        self.values
            .next(&self.types)
            .await?
            .map(|value| self.check_size(self.types.encode(value)?))
            .transpose()
    }

    async fn only(&mut self) -> Result<Bytes, Failure> {
        self.charge.set(0);
        let request = std::mem::take(&mut self.only);
        self.check_size(request)
    }
}

/// Responses that wait for their conversion. `None` follows the last one.
type Unconverted = Option<Result<Bytes, Failure>>;

/// The stream of responses. It is only writable while no response waits for its conversion to JSON, which bounds the queue.
struct Outbox {
    account: Arc<Account>,
    queue: mpsc::UnboundedSender<Unconverted>,
    unconverted: Cell<usize>,
    writer: Cell<Option<Waker>>,
}

impl ResponseStream for Outbox {
    fn poll_writable(&self, context: &mut Context<'_>) -> Poll<()> {
        if self.unconverted.get() == 0 {
            return Poll::Ready(());
        }
        self.writer.set(Some(context.waker().clone()));
        Poll::Pending
    }

    fn put(&self, first: Bytes, second: Option<Bytes>) {
        self.unconverted.set(self.unconverted.get() + 1);
        // The receiver exists as long as the call.
        let _if_still_wanted = self.queue.send(Some(copy_out(&self.account, first, second)));
    }
}

/// Sends the responses of a JSON call to its client.
pub(super) struct JsonResponder {
    frontend: Rc<Frontend>,
    client: Rc<Client>,
    outbox: Rc<Outbox>,
}

impl Responder for JsonResponder {
    fn open(&self) -> Rc<dyn ResponseStream> {
        Rc::<Outbox>::clone(&self.outbox)
    }

    fn interrupted(&self) -> impl Future<Output = ()> {
        self.frontend.interrupted(&self.client)
    }
}

impl JsonResponder {
    pub(super) fn new(
        frontend: &Rc<Frontend>,
        client: &Rc<Client>,
    ) -> (Self, mpsc::UnboundedReceiver<Unconverted>) {
        let ((queue, responses), account) =
            (mpsc::unbounded_channel(), Arc::clone(&client.account));
        let outbox =
            Rc::new(Outbox { account, queue, unconverted: Cell::new(0), writer: Cell::new(None) });
        (Self { frontend: Rc::clone(frontend), client: Rc::clone(client), outbox }, responses)
    }

    /// Runs a streaming call until it ends, and all its responses are in `lines`.
    pub(super) async fn run_stream(
        &self,
        call: PendingCall,
        requests: impl Requests,
        mut responses: mpsc::UnboundedReceiver<Unconverted>,
        types: &Types,
        lines: &mpsc::Sender<Result<Bytes, Failure>>,
    ) -> Result<(), Failure> {
        let Self { frontend, client, outbox } = self;
        let running = async {
            let outcome = call.run(requests, self).await;
            let _if_still_wanted = outbox.queue.send(None);
            Ok(outcome)
        };
        let converting = async {
            while let Some(mut some) = responses.recv().await.flatten().transpose()? {
                while let Some(len) = api::message::first_len(&some) {
                    let around = [r#"{"result":"#, "}\n"];
                    let line = to_json(frontend, client, types, some.split_to(len), around).await?;
                    // If the client has disconnected, the caller drops this future.
                    let _if_still_wanted = lines.send(Ok(client.account.hold(line))).await;
                }
                outbox.unconverted.set(outbox.unconverted.get() - 1);
                outbox.writer.take().into_iter().for_each(Waker::wake);
            }
            Ok::<_, Failure>(())
        };
        tokio::try_join!(running, converting)?.0.map(drop)
    }
}
