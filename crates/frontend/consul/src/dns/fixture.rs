//! A published keyspace and queries, for tests and fuzzing.

use std::cell::{Ref, RefCell};
use std::net::Ipv4Addr;
use std::rc::Rc;
use std::time::Duration;

use discovery::records::Record;
use discovery::{Limits, State};
use proto::mvccpb::{Event, KeyValue};
use serde_json::{Value, json};
use simple_dns::rdata::OPT;
use simple_dns::{CLASS, Name, Packet, Question, RCODE, TYPE};

use super::message::{Reply, Transport};
use super::responder::{Arrival, Responder, Zone, ZoneData, Zones};

impl ZoneData for RefCell<State> {
    fn state(&self) -> Ref<'_, State> {
        self.borrow()
    }
}

impl Zones for Rc<RefCell<State>> {
    fn find(&self, datacenter: Option<&str>) -> Result<Zone, RCODE> {
        match datacenter {
            None | Some("dc") => Ok(Zone { name: "dc".into(), data: self.clone() }),
            Some("loading") => Err(RCODE::ServerFailure),
            Some(_) => Err(RCODE::NameError),
        }
    }
}

/// A responder for the datacenter `dc`.
pub(super) struct Fixture {
    pub(super) responder: Responder<Rc<RefCell<State>>>,
    pub(super) now: Duration,
}

impl Fixture {
    pub(super) fn new() -> Self {
        let limits = Limits::default();
        let state = Rc::new(RefCell::new(State::new(1, limits)));
        Self { responder: Responder::new(state, &limits, false, 1), now: Duration::ZERO }
    }

    pub(super) fn store(&self, record: &Value) {
        let key = serde_json::from_value::<Record>(record.clone()).expect("a valid record").key();
        let mut state = self.responder.zones.borrow_mut();
        let mod_revision = state.revision() + 1;
        let stored =
            KeyValue { key, value: record.to_string().into(), mod_revision, ..KeyValue::default() };
        state.apply(self.now, &[Event { kv: Some(stored), ..Event::default() }]);
    }

    /// Adds a healthy instance with two tags on the node `10.0.0.1`. Its port is its id.
    pub(super) fn add(&self, name: &str, address: &str, port: u16) {
        let service = json!({"ID": port.to_string(), "Name": name, "Address": address, "Port": port, "Tags": ["V1", "a.b"]});
        self.store(&json!({"Node": {"Name": "10.0.0.1"}, "Service": service}));
    }

    pub(super) fn send(&mut self, bytes: &[u8], transport: Transport) -> Option<Reply> {
        self.responder
            .respond(bytes, Arrival { now: self.now, transport, local: Ipv4Addr::LOCALHOST.into() })
    }
}

pub(super) fn query(name: &str, kind: TYPE, edns_bytes: Option<u16>) -> Vec<u8> {
    let mut packet = Packet::new_query(7);
    packet.questions.push(Question::new(
        Name::new_unchecked(name),
        kind.into(),
        CLASS::IN.into(),
        false,
    ));
    *packet.opt_mut() = edns_bytes.map(|udp_packet_size| OPT {
        opt_codes: Vec::new(),
        udp_packet_size,
        version: 0,
        flags: 0,
    });
    packet.build_bytes_vec().expect("writing to memory cannot fail")
}
