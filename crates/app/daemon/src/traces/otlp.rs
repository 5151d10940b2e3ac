//! Converts calls to spans in the OpenTelemetry Protocol (OTLP). The messages have only the fields that a node uses.
//!
//! The span of a call has the name and the attributes that OpenTelemetry gives a gRPC server, as in etcd.

use std::time::Duration;

use prost::Message;
use server::traces::TracedCall;

/// The method of a collector.
pub(super) const EXPORT: &str = "/opentelemetry.proto.collector.trace.v1.TraceService/Export";

const KIND_INTERNAL: i32 = 1;
const KIND_SERVER: i32 = 2;
const STATUS_ERROR: i32 = 2;

#[derive(Clone, PartialEq, Message)]
pub(super) struct ExportRequest {
    #[prost(message, required, tag = "1")]
    resource_spans: ResourceSpans,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct ExportResponse {
    #[prost(message, optional, tag = "1")]
    pub(super) partial_success: Option<PartialSuccess>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct PartialSuccess {
    #[prost(int64, tag = "1")]
    pub(super) rejected_spans: i64,
    #[prost(string, tag = "2")]
    pub(super) error_message: String,
}

#[derive(Clone, PartialEq, Message)]
struct ResourceSpans {
    #[prost(message, required, tag = "1")]
    resource: Resource,
    #[prost(message, required, tag = "2")]
    scope_spans: ScopeSpans,
}

/// The process that has recorded the spans.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Resource {
    #[prost(message, repeated, tag = "1")]
    attributes: Vec<Attribute>,
}

#[derive(Clone, PartialEq, Message)]
struct ScopeSpans {
    #[prost(message, required, tag = "1")]
    scope: Scope,
    #[prost(message, repeated, tag = "2")]
    spans: Vec<Span>,
}

#[derive(Clone, PartialEq, Message)]
struct Scope {
    #[prost(string, tag = "1")]
    name: String,
}

#[derive(Clone, PartialEq, Message)]
struct Span {
    #[prost(bytes = "vec", tag = "1")]
    trace_id: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    id: Vec<u8>,
    #[prost(bytes = "vec", tag = "4")]
    parent_id: Vec<u8>,
    #[prost(string, tag = "5")]
    name: String,
    #[prost(int32, tag = "6")]
    kind: i32,
    #[prost(fixed64, tag = "7")]
    start_time_unix_nano: u64,
    #[prost(fixed64, tag = "8")]
    end_time_unix_nano: u64,
    #[prost(message, repeated, tag = "9")]
    attributes: Vec<Attribute>,
    #[prost(message, optional, tag = "15")]
    status: Option<Status>,
}

#[derive(Clone, PartialEq, Message)]
struct Status {
    #[prost(int32, tag = "3")]
    code: i32,
}

#[derive(Clone, PartialEq, Message)]
struct Attribute {
    #[prost(string, tag = "1")]
    key: String,
    #[prost(message, required, tag = "2")]
    value: Value,
}

/// Exactly one field is set.
#[derive(Clone, PartialEq, Message)]
struct Value {
    #[prost(string, optional, tag = "1")]
    text: Option<String>,
    #[prost(int64, optional, tag = "3")]
    number: Option<i64>,
}

fn text(key: &str, text: &str) -> Attribute {
    Attribute { key: key.to_owned(), value: Value { text: Some(text.to_owned()), number: None } }
}

fn number(key: &str, number: i64) -> Attribute {
    Attribute { key: key.to_owned(), value: Value { text: None, number: Some(number) } }
}

fn nanos(time: Duration) -> u64 {
    time.as_nanos().try_into().unwrap_or(u64::MAX)
}

impl Resource {
    pub(super) fn new(service_name: &str, instance_id: &str) -> Self {
        let attributes = vec![
            text("service.name", service_name),
            text("service.instance.id", instance_id),
            text("service.version", &server::version()),
        ];
        Self { attributes }
    }
}

impl ExportRequest {
    pub(super) fn new(resource: Resource, calls: &[TracedCall]) -> Self {
        let mut spans = Vec::new();
        for call in calls {
            spans.push(span_of(call));
            spans.extend(call.phases.iter().map(|phase| Span {
                trace_id: call.ids.trace.to_vec(),
                id: phase.id.to_vec(),
                parent_id: call.ids.span.to_vec(),
                name: phase.name.to_owned(),
                kind: KIND_INTERNAL,
                start_time_unix_nano: nanos(call.began + phase.time.start),
                end_time_unix_nano: nanos(call.began + phase.time.end),
                ..Span::default()
            }));
        }
        let scope_spans = ScopeSpans { scope: Scope { name: "quorate".to_owned() }, spans };
        Self { resource_spans: ResourceSpans { resource, scope_spans } }
    }
}

fn span_of(call: &TracedCall) -> Span {
    let (service, method) = call.call.names();
    let mut attributes = vec![
        text("rpc.system", "grpc"),
        text("rpc.service", service),
        text("rpc.method", method),
        number("rpc.grpc.status_code", call.code.map_or(0, |code| code as i64)),
    ];
    if let Some(requester) = &call.requester {
        attributes.push(text("quorate.keyspace", &requester.keyspace));
        attributes.push(text("quorate.client", &requester.address));
        if !requester.user.is_empty() {
            attributes.push(text("user.name", &requester.user));
        }
    }
    Span {
        trace_id: call.ids.trace.to_vec(),
        id: call.ids.span.to_vec(),
        parent_id: call.ids.parent.map(Vec::from).unwrap_or_default(),
        name: format!("{service}/{method}"),
        kind: KIND_SERVER,
        start_time_unix_nano: nanos(call.began),
        end_time_unix_nano: nanos(call.began + call.took),
        attributes,
        status: call.is_error.then_some(Status { code: STATUS_ERROR }),
    }
}
