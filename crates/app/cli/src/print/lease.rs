//! Formats leases. etcdctl converts these responses to its own structs, so the fields have different names.

use std::fmt::Write as _;

use proto::etcdserverpb as pb;

use super::json::{self, Json, Object, embedded_header};
use super::kv::fields_header;
use super::output::Data;
use super::{Show, Style};

fn fields_id_ttl(
    header: Option<&pb::ResponseHeader>,
    (id, ttl): (i64, i64),
    style: Style,
    out: &mut String,
) {
    fields_header(header, style, out);
    let _infallible = writeln!(out, "\"ID\" : {}\n\"TTL\" : {ttl}", style.lease_id(id));
}

impl Show for pb::LeaseGrantResponse {
    fn simple(&self, _style: Style, out: &mut String) {
        let _infallible = writeln!(out, "lease {:016x} granted with TTL({}s)", self.id, self.ttl);
    }

    fn fields(&self, style: Style, out: &mut String) {
        fields_id_ttl(self.header.as_ref(), (self.id, self.ttl), style, out);
    }

    fn json(&self, _style: Style) -> Json {
        embedded_header(self.header.as_ref())
            .with("ID", self.id)
            .with("TTL", self.ttl)
            .with("Error", self.error.as_str())
            .into()
    }
}

impl Show for pb::LeaseKeepAliveResponse {
    fn simple(&self, _style: Style, out: &mut String) {
        let _infallible = writeln!(out, "lease {:016x} keepalived with TTL({})", self.id, self.ttl);
    }

    fn fields(&self, style: Style, out: &mut String) {
        fields_id_ttl(self.header.as_ref(), (self.id, self.ttl), style, out);
    }

    fn json(&self, _style: Style) -> Json {
        let object = embedded_header(self.header.as_ref());
        object.with("ID", self.id).with("TTL", self.ttl).into()
    }
}

/// A revoked lease. The response does not contain its id.
#[derive(Debug)]
pub(crate) struct Revoked {
    pub(crate) id: i64,
    pub(crate) response: pb::LeaseRevokeResponse,
}

impl Show for Revoked {
    fn simple(&self, _style: Style, out: &mut String) {
        let _infallible = writeln!(out, "lease {:016x} revoked", self.id);
    }

    fn fields(&self, style: Style, out: &mut String) {
        fields_header(self.response.header.as_ref(), style, out);
    }

    fn json(&self, _style: Style) -> Json {
        (&self.response).into()
    }
}

/// The remaining time to live of a lease. `with_keys` states whether to print its keys.
#[derive(Debug)]
pub(crate) struct TimeToLive {
    pub(crate) with_keys: bool,
    pub(crate) response: pb::LeaseTimeToLiveResponse,
}

impl Show<Data> for TimeToLive {
    fn simple(&self, _style: Style, out: &mut Data) {
        let pb::LeaseTimeToLiveResponse { id, ttl, granted_ttl, keys, .. } = &self.response;
        if *granted_ttl == 0 && *ttl == -1 {
            out.line(format!("lease {id:016x} already expired"));
            return;
        }
        out.push(format!("lease {id:016x} granted with TTL({granted_ttl}s), remaining({ttl}s)"));
        if self.with_keys {
            out.push(", attached keys([");
            out.push(keys.iter().map(|key| &key[..]).collect::<Vec<_>>().join(&b' '));
            out.push("])");
        }
        out.line("");
    }

    fn fields(&self, style: Style, out: &mut String) {
        let pb::LeaseTimeToLiveResponse { header, id, ttl, granted_ttl, keys } = &self.response;
        fields_id_ttl(header.as_ref(), (*id, *ttl), style, out);
        let _infallible = writeln!(out, "\"GrantedTTL\" : {granted_ttl}");
        for key in keys {
            let _infallible = writeln!(out, "\"Key\" : {}", super::text::quoted(key));
        }
    }

    fn json(&self, _style: Style) -> Json {
        let response = &self.response;
        let keys = if response.keys.is_empty() { Json::Null } else { json::list(&response.keys) };
        embedded_header(response.header.as_ref())
            .with("id", response.id)
            .with("ttl", response.ttl)
            .with("granted-ttl", response.granted_ttl)
            .with("keys", keys)
            .into()
    }
}

impl Show for pb::LeaseLeasesResponse {
    fn simple(&self, _style: Style, out: &mut String) {
        let _infallible = writeln!(out, "found {} leases", self.leases.len());
        for lease in &self.leases {
            let _infallible = writeln!(out, "{:016x}", lease.id);
        }
    }

    fn fields(&self, style: Style, out: &mut String) {
        fields_header(self.header.as_ref(), style, out);
        for lease in &self.leases {
            let _infallible = writeln!(out, "\"ID\" : {}", style.lease_id(lease.id));
        }
    }

    fn json(&self, _style: Style) -> Json {
        let leases = self.leases.iter().map(|lease| Object::default().with("id", lease.id));
        embedded_header(self.header.as_ref()).with("leases", json::list(leases)).into()
    }
}
