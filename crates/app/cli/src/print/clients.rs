//! Formats connections, rankings, slow calls and the renewals of leases.

use std::time::Duration;

use proto::quorate::v1 as pb;

use super::json::{Json, Object, list};
use super::node::{name_of, or_dash, write_all};
use super::status::{date, seconds};
use super::{Show, Style, text};

/// A list in which each entry is a row and an object.
pub(crate) struct Listing {
    /// The field of the list in JSON.
    name: &'static str,
    headings: &'static [&'static str],
    rows: Vec<Vec<String>>,
    objects: Vec<Object>,
}

impl Listing {
    pub(super) fn new(name: &'static str, headings: &'static [&'static str]) -> Self {
        Self { name, headings, rows: Vec::new(), objects: Vec::new() }
    }

    pub(super) fn push(&mut self, cells: &[&[String]], object: Object) {
        self.rows.push(cells.concat().into_iter().map(or_dash).collect());
        self.objects.push(object);
    }
}

impl Show for Listing {
    fn simple(&self, _: Style, out: &mut String) {
        *out += &text::columns(self.headings, self.rows.clone());
    }

    fn fields(&self, _: Style, out: &mut String) {
        write_all(self.objects.iter().cloned(), out);
    }

    fn json(&self, _: Style) -> Json {
        Object::default().with(self.name, list(self.objects.iter().cloned())).into()
    }

    fn table(&self) -> Option<(&'static [&'static str], Vec<Vec<String>>)> {
        Some((self.headings, self.rows.clone()))
    }
}

/// The keyspace, the user and the address. A tenant chooses the name of a user, so it must not reach a terminal unescaped.
fn requester(requester: Option<&pb::Requester>) -> ([String; 3], Object) {
    let pb::Requester { keyspace, user, address } = requester.cloned().unwrap_or_default();
    let object = Object::default()
        .with("keyspace", keyspace.as_str())
        .with("user", user.as_str())
        .with("address", address.as_str());
    ([keyspace, user.escape_debug().to_string(), address], object)
}

fn traffic(traffic: Option<pb::Traffic>) -> ([String; 3], Object) {
    let pb::Traffic { calls, written_bytes, read_bytes } = traffic.unwrap_or_default();
    let object = Object::default()
        .with("calls", calls)
        .with("written_bytes", written_bytes)
        .with("read_bytes", read_bytes);
    ([calls.to_string(), text::size(written_bytes), text::size(read_bytes)], object)
}

fn node_name(coverage: Option<&pb::Coverage>, id: u64) -> String {
    name_of(coverage.map_or(&[], |coverage| &coverage.nodes), id)
}

fn milliseconds(us: u64) -> String {
    text::duration(Duration::from_millis(us.div_ceil(1000)))
}

/// The names of the nodes that have not answered, if there are any.
pub(crate) fn missing_nodes(coverage: &pb::Coverage) -> Option<String> {
    let names: Vec<_> = coverage.missing.iter().map(|&id| name_of(&coverage.nodes, id)).collect();
    (!names.is_empty()).then(|| names.join(", "))
}

pub(crate) fn connections(response: &pb::ClientListResponse) -> Listing {
    const HEADINGS: &[&str] = &[
        "ID", "NODE", "KEYSPACE", "USER", "ADDRESS", "AGE", "CALLS", "WRITTEN", "READ", "WATCHES",
        "LAG", "ISSUER", "EXPIRES",
    ];
    let has_certificates = response.connections.iter().any(|entry| entry.certificate.is_some());
    let unused = if has_certificates { 0 } else { 2 };
    let mut listing = Listing::new("connections", &HEADINGS[..HEADINGS.len() - unused]);
    for entry in &response.connections {
        let id = format!("{:x}", entry.id);
        let node = node_name(response.coverage.as_ref(), entry.node);
        let (requester_cells, requester) = requester(entry.requester.as_ref());
        let (traffic_cells, traffic) = traffic(entry.traffic);
        let mut object = Object::default()
            .with("id", id.as_str())
            .with("node", node.as_str())
            .and(&requester)
            .with("age_s", entry.age_s)
            .and(&traffic)
            .with("watches", entry.watches)
            .with("lag_revisions", entry.lag_revisions);
        let watches = [entry.watches.to_string(), entry.lag_revisions.to_string()];
        let age = [seconds(entry.age_s)];
        let mut certificate = vec![String::new(); 2 - unused];
        if let Some(pb::ClientCertificate { issuer, expires_s }) = &entry.certificate {
            certificate = vec![issuer.clone(), date(*expires_s)];
            object = object.with("issuer", issuer.as_str()).with("expires_s", *expires_s);
        }
        listing.push(
            &[&[id, node], &requester_cells, &age, &traffic_cells, &watches, &certificate],
            object,
        );
    }
    listing
}

pub(crate) fn ranking(response: &pb::ClientListResponse) -> Listing {
    let mut listing =
        Listing::new("clients", &["KEYSPACE", "USER", "ADDRESS", "CALLS", "WRITTEN", "READ"]);
    for entry in &response.ranking {
        let (requester_cells, requester) = requester(entry.requester.as_ref());
        let (traffic_cells, traffic) = traffic(entry.traffic);
        listing.push(&[&requester_cells, &traffic_cells], requester.and(&traffic));
    }
    listing
}

fn keys_of(call: &pb::SlowCall) -> Vec<String> {
    let describe = |pb::CallKey { key, range_end }: &pb::CallKey| match range_end.is_empty() {
        true => text::quoted(key),
        false => format!("{}..{}", text::quoted(key), text::quoted(range_end)),
    };
    call.keys.iter().map(describe).collect()
}

pub(crate) fn slow_calls(response: &pb::SlowCallListResponse) -> Listing {
    const HEADINGS: &[&str] = &[
        "TIME", "NODE", "KEYSPACE", "USER", "ADDRESS", "METHOD", "RESULT", "TOOK", "WHERE", "KEYS",
    ];
    let mut listing = Listing::new("calls", HEADINGS);
    for call in &response.calls {
        let time = date(call.time_ms / 1000);
        let node = node_name(response.coverage.as_ref(), call.node);
        let (requester_cells, requester) = requester(call.requester.as_ref());
        let mut keys = keys_of(call);
        let (mut phase_texts, mut phase_objects) = (Vec::new(), Vec::new());
        for pb::CallPhase { name, took_us } in &call.phases {
            phase_texts.push(format!("{name} {}", milliseconds(*took_us)));
            let object = Object::default().with("name", name.as_str()).with("took_us", *took_us);
            phase_objects.push(object);
        }
        let object = Object::default()
            .with("time", time.as_str())
            .with("node", node.as_str())
            .and(&requester)
            .with("method", call.method.as_str())
            .with("code", call.code.as_str())
            .with("took_us", call.took_us)
            .with("phases", list(phase_objects))
            .with("keys", list(keys.iter().map(String::as_str)))
            .with("more_keys", u64::from(call.more_keys));
        if call.more_keys > 0 {
            keys.push(format!("and {} more", call.more_keys));
        }
        let outcome = [call.method.clone(), call.code.clone(), milliseconds(call.took_us)];
        let details = [phase_texts.join(", "), keys.join(" ")];
        listing.push(&[&[time, node], &requester_cells, &outcome, &details], object);
    }
    listing
}

/// A lease, and what it holds or waits for.
pub(crate) struct Holder {
    pub(crate) lease: i64,
    pub(crate) state: String,
}

/// The user and the address that have last renewed a lease, and when.
pub(super) fn renewer(response: &pb::RenewalListResponse, lease: i64) -> ([String; 3], Object) {
    let Some(renewal) = response.renewals.iter().find(|renewal| renewal.lease == lease) else {
        return ([String::new(), String::new(), "no node remembers".to_owned()], Object::default());
    };
    let ([_, user, address], object) = requester(renewal.requester.as_ref());
    let verb = if renewal.is_grant { "granted" } else { "renewed" };
    let seen = format!("{verb} {} ago", seconds(renewal.age_ms / 1000));
    (
        [user, address, seen],
        object.with("age_ms", renewal.age_ms).with("is_grant", renewal.is_grant),
    )
}

pub(crate) fn holders(holders: &[Holder], response: &pb::RenewalListResponse) -> Listing {
    let mut listing = Listing::new("leases", &["LEASE", "STATE", "USER", "ADDRESS", "LAST SEEN"]);
    for Holder { lease, state } in holders {
        let id = format!("{lease:016x}");
        let (cells, renewer) = renewer(response, *lease);
        let object = Object::default().with("lease", id.as_str()).with("state", state.as_str());
        listing.push(&[&[id, state.clone()], &cells], object.and(&renewer));
    }
    listing
}
