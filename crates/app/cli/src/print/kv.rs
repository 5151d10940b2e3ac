//! Formats keys, values, transactions and events.

use std::fmt::Write as _;

use proto::etcdserverpb::response_op::Response;
use proto::{etcdserverpb as pb, mvccpb};

use super::json::{self, Json, Object};
use super::output::Data;
use super::{Show, Style, text};

/// Appends the fields of the header. A missing header is printed with zeros. Only responses about keys have a revision.
pub(super) fn fields_header(header: Option<&pb::ResponseHeader>, style: Style, out: &mut String) {
    let header = header.copied().unwrap_or_default();
    let (cluster, member) = (style.member_id(header.cluster_id), style.member_id(header.member_id));
    let _infallible = writeln!(out, "\"ClusterID\" : {cluster}\n\"MemberID\" : {member}");
    if header.revision > 0 {
        let _infallible = writeln!(out, "\"Revision\" : {}", header.revision);
    }
    let _infallible = writeln!(out, "\"RaftTerm\" : {}", header.raft_term);
}

fn fields_kv(prefix: &str, kv: &mvccpb::KeyValue, style: Style, out: &mut String) {
    let _infallible = writeln!(
        out,
        "\"{prefix}Key\" : {}\n\"{prefix}CreateRevision\" : {}\n\"{prefix}ModRevision\" : {}\n\
         \"{prefix}Version\" : {}\n\"{prefix}Value\" : {}\n\"{prefix}Lease\" : {}",
        text::quoted(&kv.key),
        kv.create_revision,
        kv.mod_revision,
        kv.version,
        text::quoted(&kv.value),
        style.lease_id(kv.lease)
    );
}

fn simple_kv(kv: &mvccpb::KeyValue, style: Style, out: &mut Data) {
    let mut line = |bytes: &[u8]| {
        if style.hex { out.line(text::hex(bytes)) } else { out.line(bytes) }
    };
    if !style.value_only {
        line(&kv.key);
    }
    line(&kv.value);
}

impl Show<Data> for pb::RangeResponse {
    fn simple(&self, style: Style, out: &mut Data) {
        self.kvs.iter().for_each(|kv| simple_kv(kv, style, out));
    }

    fn fields(&self, style: Style, out: &mut String) {
        fields_header(self.header.as_ref(), style, out);
        self.kvs.iter().for_each(|kv| fields_kv("", kv, style, out));
        let _infallible = writeln!(out, "\"More\" : {}\n\"Count\" : {}", self.more, self.count);
    }

    fn json(&self, _style: Style) -> Json {
        self.into()
    }
}

impl Show<Data> for pb::PutResponse {
    fn simple(&self, style: Style, out: &mut Data) {
        out.line("OK");
        self.prev_kv.iter().for_each(|kv| simple_kv(kv, style, out));
    }

    fn fields(&self, style: Style, out: &mut String) {
        fields_header(self.header.as_ref(), style, out);
        self.prev_kv.iter().for_each(|kv| fields_kv("Prev", kv, style, out));
    }

    fn json(&self, _style: Style) -> Json {
        self.into()
    }
}

impl Show<Data> for pb::DeleteRangeResponse {
    fn simple(&self, style: Style, out: &mut Data) {
        out.line(self.deleted.to_string());
        self.prev_kvs.iter().for_each(|kv| simple_kv(kv, style, out));
    }

    fn fields(&self, style: Style, out: &mut String) {
        fields_header(self.header.as_ref(), style, out);
        let _infallible = writeln!(out, "\"Deleted\" : {}", self.deleted);
        self.prev_kvs.iter().for_each(|kv| fields_kv("Prev", kv, style, out));
    }

    fn json(&self, _style: Style) -> Json {
        self.into()
    }
}

impl Show<Data> for pb::TxnResponse {
    fn simple(&self, style: Style, out: &mut Data) {
        out.line(if self.succeeded { "SUCCESS" } else { "FAILURE" });
        for op in &self.responses {
            out.line("");
            match &op.response {
                Some(Response::ResponseRange(range)) => range.simple(style, out),
                Some(Response::ResponsePut(put)) => put.simple(style, out),
                Some(Response::ResponseDeleteRange(delete)) => delete.simple(style, out),
                Some(Response::ResponseTxn(txn)) => txn.simple(style, out),
                None => {}
            }
        }
    }

    fn fields(&self, style: Style, out: &mut String) {
        fields_header(self.header.as_ref(), style, out);
        let _infallible = writeln!(out, "\"Succeeded\" : {}", self.succeeded);
        for op in &self.responses {
            match &op.response {
                Some(Response::ResponseRange(range)) => range.fields(style, out),
                Some(Response::ResponsePut(put)) => put.fields(style, out),
                Some(Response::ResponseDeleteRange(delete)) => delete.fields(style, out),
                Some(Response::ResponseTxn(txn)) => txn.fields(style, out),
                None => {}
            }
        }
    }

    fn json(&self, _style: Style) -> Json {
        self.into()
    }
}

/// A batch of events, or the end of a watch.
#[derive(Debug, Clone, Default)]
pub(crate) struct Watched {
    pub(crate) header: pb::ResponseHeader,
    pub(crate) events: Vec<mvccpb::Event>,
    pub(crate) compact_revision: i64,
    pub(crate) canceled: bool,
    pub(crate) cancel_reason: String,
}

impl Show<Data> for Watched {
    fn simple(&self, style: Style, out: &mut Data) {
        for event in &self.events {
            out.line(event_type(event));
            event.prev_kv.iter().for_each(|kv| simple_kv(kv, style, out));
            event.kv.iter().for_each(|kv| simple_kv(kv, style, out));
        }
    }

    fn fields(&self, style: Style, out: &mut String) {
        fields_header(Some(&self.header), style, out);
        for event in &self.events {
            let _infallible = writeln!(out, "\"Type\" : {}", event_type(event));
            event.prev_kv.iter().for_each(|kv| fields_kv("Prev", kv, style, out));
            event.kv.iter().for_each(|kv| fields_kv("", kv, style, out));
        }
    }

    fn json(&self, _style: Style) -> Json {
        Object::default()
            .with("Header", Json::from(&self.header))
            .with("Events", json::list(&self.events))
            .with("CompactRevision", self.compact_revision)
            .with("Canceled", self.canceled)
            .with("Created", false)
            .with("CancelReason", self.cancel_reason.as_str())
            .into()
    }
}

fn event_type(event: &mvccpb::Event) -> &'static str {
    match event.r#type() {
        mvccpb::event::EventType::Put => "PUT",
        mvccpb::event::EventType::Delete => "DELETE",
    }
}
