//! The options for distributed traces, and their export to a collector with OTLP over gRPC.
//!
//! The frontend threads only queue their calls. The main thread encodes and sends them, so a slow collector delays no call. A batch is
//! sent once, and is lost if that fails.

mod otlp;

use std::sync::Arc;
use std::time::Duration;

use client::error::Failure;
use client::grpc::{self, CallOptions, Connection, Method};
use net::tls::{Connector, Settings};
use server::traces::{MILLION, TracedCall, Traces};
use tokio::sync::oneshot;

use self::otlp::{ExportRequest, ExportResponse, Resource};
use crate::config::Defaults;
use crate::error::{DaemonError, Result};
use crate::flags::Flags;

const DEFAULT_ADDRESS: &str = "localhost:4317";

/// The pause after the queue was emptied.
const EXPORT_INTERVAL: Duration = Duration::from_millis(200);
/// The maximum number of calls in one request. It stays far below the 4 MiB that a collector accepts.
const BATCH_CALLS_MAX: usize = 512;
/// How long a collector may take for one request.
const EXPORT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a node that stops waits for the export of its last calls.
const LAST_EXPORT_TIMEOUT: Duration = Duration::from_secs(1);
/// The maximum size of a collector's response.
const RESPONSE_BYTES_MAX: usize = 8 << 10;

/// The settings of `--enable-distributed-tracing`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct TraceOptions {
    address: String,
    service_name: String,
    instance_id: String,
    rate_per_million: u32,
}

impl TraceOptions {
    /// Returns `None` if tracing is off. `name` is that of the node.
    pub(crate) fn read(
        flags: &Flags,
        defaults: Defaults,
        name: &str,
    ) -> std::result::Result<Option<Self>, String> {
        if !flags.enable_distributed_tracing.unwrap_or(false) {
            return Ok(None);
        }
        let text = |given: &Option<String>, default: &str| {
            given.as_deref().filter(|given| !given.is_empty()).unwrap_or(default).to_owned()
        };
        let address = text(&flags.distributed_tracing_address, DEFAULT_ADDRESS);
        client::Config::new([&address])
            .map_err(|error| format!("--distributed-tracing-address: {error}"))?;
        let rate_per_million = flags.distributed_tracing_sampling_rate.unwrap_or(0);
        if rate_per_million > MILLION {
            return Err(format!("--distributed-tracing-sampling-rate is at most {MILLION}"));
        }
        let program = if defaults == Defaults::Etcd { "etcd" } else { "quorate" };
        Ok(Some(Self {
            address,
            service_name: text(&flags.distributed_tracing_service_name, program),
            instance_id: text(&flags.distributed_tracing_instance_id, name),
            rate_per_million,
        }))
    }
}

/// The running export.
pub(crate) struct Export {
    /// The queue, for the API.
    pub(crate) traces: Arc<Traces>,
    stop: oneshot::Sender<()>,
    task: tokio::task::JoinHandle<()>,
}

impl Export {
    /// Starts a task on `runtime`. The collector need not run yet.
    pub(crate) fn start(options: &TraceOptions, runtime: &tokio::runtime::Runtime) -> Result<Self> {
        let failed = |error: &dyn std::fmt::Display| {
            DaemonError::failed(format!("--distributed-tracing-address: {error}"))
        };
        let mut config = client::Config::new([&options.address]).map_err(|error| failed(&error))?;
        config.response_bytes_max = RESPONSE_BYTES_MAX;
        if options.address.starts_with("https://") {
            let connector = Connector::new(&Settings::default()).map_err(|error| failed(&error))?;
            config.tls = Some(Arc::new(connector));
        }
        let traces = Arc::new(Traces::new(options.rate_per_million));
        let exporter = Exporter {
            traces: Arc::clone(&traces),
            resource: Resource::new(&options.service_name, &options.instance_id),
            config,
            connection: None,
            is_failing: false,
        };
        tracing::info!(
            address = options.address,
            rate_per_million = options.rate_per_million,
            "sending traces to a collector"
        );
        let (stop, stopped) = oneshot::channel();
        Ok(Self { traces, stop, task: runtime.spawn(exporter.run(stopped)) })
    }

    /// Sends the calls that are still queued, unless that takes long.
    pub(crate) async fn finish(self) {
        drop(self.stop);
        let _the_rest_is_lost = tokio::time::timeout(LAST_EXPORT_TIMEOUT, self.task).await;
    }
}

struct Exporter {
    traces: Arc<Traces>,
    resource: Resource,
    config: client::Config,
    connection: Option<Connection>,
    /// Whether the last request has failed. Only changes are logged.
    is_failing: bool,
}

impl Exporter {
    async fn run(mut self, mut stopped: oneshot::Receiver<()>) {
        while tokio::time::timeout(EXPORT_INTERVAL, &mut stopped).await.is_err() {
            self.export_queue().await;
        }
        self.export_queue().await;
    }

    async fn export_queue(&mut self) {
        for batch in self.traces.take().chunks(BATCH_CALLS_MAX) {
            let outcome = tokio::time::timeout(EXPORT_TIMEOUT, self.send(batch)).await;
            let outcome = outcome.unwrap_or_else(|_| Err("no response in time".to_owned()));
            let address = self.config.endpoints[0].as_str();
            match &outcome {
                Ok(()) if self.is_failing => {
                    tracing::info!(address, "the collector accepts traces again");
                }
                Err(error) if !self.is_failing => {
                    tracing::warn!(address, error, "cannot send traces to the collector");
                }
                _ => {}
            }
            self.is_failing = outcome.is_err();
            let counters = &self.traces.counters;
            let counter = if self.is_failing { &counters.failed } else { &counters.exported };
            counter.inc_by(batch.len() as u64);
        }
    }

    async fn send(&mut self, calls: &[TracedCall]) -> std::result::Result<(), String> {
        let text = |failure: Failure| failure.to_string();
        // The connection is only kept after a response, so that a broken one is replaced.
        let connection = match self.connection.take().filter(|open| !open.is_closed()) {
            Some(open) => open,
            None => {
                Connection::open(&self.config.endpoints[0], &self.config).await.map_err(text)?
            }
        };
        let request = grpc::frame(&ExportRequest::new(self.resource.clone(), calls));
        let response =
            connection.unary(Method(otlp::EXPORT), request, CallOptions::default()).await;
        let response: ExportResponse =
            grpc::decode(response.map_err(text)?.message).map_err(text)?;
        self.connection = Some(connection);
        match response.partial_success {
            Some(part) if part.rejected_spans > 0 => Err(format!(
                "it has rejected {} spans: {}",
                part.rejected_spans, part.error_message
            )),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(change: fn(&mut Flags)) -> std::result::Result<Option<TraceOptions>, String> {
        let mut flags = Flags { enable_distributed_tracing: Some(true), ..Flags::default() };
        change(&mut flags);
        TraceOptions::read(&flags, Defaults::Etcd, "m1")
    }

    #[test]
    fn the_options_have_the_defaults_of_etcd_and_are_checked() {
        let defaults = TraceOptions {
            address: "localhost:4317".into(),
            service_name: "etcd".into(),
            instance_id: "m1".into(),
            rate_per_million: 0,
        };
        assert_eq!(read(|_| {}), Ok(Some(defaults)));
        assert_eq!(read(|flags| flags.enable_distributed_tracing = None), Ok(None));
        let rate = read(|flags| flags.distributed_tracing_sampling_rate = Some(MILLION + 1));
        assert!(rate.unwrap_err().contains("at most 1000000"));
        let address = read(|flags| flags.distributed_tracing_address = Some("ftp://a:1".into()));
        assert!(address.unwrap_err().starts_with("--distributed-tracing-address"));
    }
}
