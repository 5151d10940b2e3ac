//! Fuzz tests for every decoder of data that comes from a network or a disk.
//!
//! A *target* is a function that decodes arbitrary bytes. It returns whether it accepts them, and panics if the
//! decoder violates one of these properties:
//!
//! - The decoder does not panic, overflow or run forever. Invalid input is an error.
//! - A decoded value does not change when it is encoded and decoded again. If there is only one valid encoding, the
//!   bytes do not change either.
//! - The result does not depend on how a stream is split.
//! - The memory in use is limited by the length of the input, not by lengths that the input contains
//!   ([`Target::memory`]).
//! - Whatever counts its memory for a limit holds at most twice that much ([`bounded::assert_charged`]). [`amplify`] searches for inputs
//!   that hold more, or that take too long.
//! - Accepted data can be used. For example, a leader can write to an accepted state, and an accepted log can be written and
//!   opened again.
//!
//! Each function is next to its decoder, in a module `fuzzing` that is only compiled with the feature of this name.
//! This crate contains the list of targets. There are three ways to run them:
//!
//! - `cargo xtask test fuzz::` is a part of CI. It runs samples from our encoders, the stored corpus, and random
//!   changes of both ([`mutate`]). It does not measure coverage, and needs no other software.
//! - `cargo xtask fuzz [TARGET]` runs libFuzzer, which searches for inputs that reach new code. It can add them to
//!   the corpus.
//! - `cargo run -p quorate-fuzz -- replay TARGET HEX` runs one input.
//!
//! # Corpus
//!
//! `corpus/TARGET.txt` contains one input per line, in hexadecimal. A line with `#` explains why the next input is
//! there. Inputs that have found a bug stay in the corpus, with an explanation.
//!
//! # Caveats
//!
//! - No search can guess a checksum. The targets for data with checksums (`state_stream`, `log_records`,
//!   `etcd_snapshot`) therefore correct them first.
//! - The functions that restore a snapshot into a data directory are not covered, but the decoder of the snapshot is.

pub mod amplify;
mod chain;
pub mod corpus;
mod database;
pub mod mutate;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::LazyLock;

/// The maximum memory that a target may use at a time, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Memory {
    /// The part that does not depend on the input.
    pub base: usize,
    /// The part for each byte of the input.
    pub per_byte: usize,
}

/// A decoder, or several related ones.
#[derive(Clone, Copy)]
pub struct Target {
    /// The name of the target.
    pub name: &'static str,
    /// A short description of the input.
    pub reads: &'static str,
    /// Returns whether the decoder accepts the bytes. Panics if it violates a property.
    pub check: fn(&[u8]) -> bool,
    /// Returns the output of the encoder for some values.
    pub samples: fn() -> Vec<Vec<u8>>,
    /// Whether the input contains checksums, so that the decoder rejects almost all changes of a valid input.
    pub has_checksums: bool,
    /// The maximum memory.
    pub memory: Memory,
    /// The maximum length of an input.
    pub bytes_max: usize,
}

/// For decoders that keep the decoded value and a copy of it. An element of two encoded bytes may need some hundred
/// bytes of memory.
const DECODED: Memory = Memory { base: 256 << 10, per_byte: 1_000 };
/// For decoders that process a stream piece by piece.
const STREAMED: Memory = Memory { base: 256 << 10, per_byte: 8 };
/// For targets that also contain a state, a connection or a simulated disk.
const SERVED: Memory = Memory { base: 8 << 20, per_byte: 2_000 };

/// This target needs the program `openssl`, so only libFuzzer and the night run it.
pub const CHAIN: Target = Target {
    name: "certificate_chain",
    reads: "a chain of certificates before it is signed; OpenSSL must accept what we accept",
    check: chain::check,
    samples: chain::samples,
    has_checksums: false,
    memory: DECODED,
    bytes_max: 1_000,
};

/// All targets except [`CHAIN`] and [`BROKEN`].
pub const TARGETS: &[Target] = &[
    Target {
        name: "peer_hello",
        reads: "the start of a connection between members",
        check: node::fuzzing::peer_hello,
        samples: node::fuzzing::peer_hello_samples,
        has_checksums: false,
        memory: DECODED,
        bytes_max: 1_000,
    },
    Target {
        name: "certificate",
        reads: "a certificate of a client, a server or an authority",
        check: net::tls::fuzzing::certificate,
        samples: net::tls::fuzzing::certificate_samples,
        has_checksums: false,
        memory: DECODED,
        bytes_max: 2_000,
    },
    Target {
        name: "peer_stream",
        reads: "frames between members, with checksums",
        check: node::fuzzing::peer_stream,
        samples: node::fuzzing::peer_stream_samples,
        has_checksums: true,
        memory: STREAMED,
        bytes_max: 2_000,
    },
    Target {
        name: "peer_frame",
        reads: "consensus messages, forwarded requests and responses",
        check: node_core::fuzzing::peer_frame,
        samples: node_core::fuzzing::peer_frame_samples,
        has_checksums: false,
        memory: DECODED,
        bytes_max: 2_000,
    },
    Target {
        name: "log_files",
        reads: "the files of a log",
        check: storage::fuzzing::log_files,
        samples: storage::fuzzing::log_files_samples,
        has_checksums: true,
        memory: SERVED,
        bytes_max: 16_384,
    },
    Target {
        name: "log_records",
        reads: "frames and records of a log, with corrected checksums",
        check: storage::fuzzing::log_records,
        samples: storage::fuzzing::log_records_samples,
        has_checksums: false,
        memory: SERVED,
        bytes_max: 2_000,
    },
    Target {
        name: "liveness_record",
        reads: "the record of the support that a store has promised to others",
        check: liveness_record,
        samples: liveness_record_samples,
        has_checksums: false,
        memory: DECODED,
        bytes_max: 500,
    },
    Target {
        name: "write_batch",
        reads: "the write batch of a log entry, which is then applied",
        check: keyspace::fuzzing::write_batch,
        samples: keyspace::fuzzing::write_batch_samples,
        has_checksums: false,
        memory: SERVED,
        bytes_max: 1_000,
    },
    Target {
        name: "requests",
        reads: "requests of clients, which are then evaluated and applied",
        check: keyspace::fuzzing::requests,
        samples: keyspace::fuzzing::requests_samples,
        has_checksums: false,
        memory: SERVED,
        bytes_max: 1_000,
    },
    Target {
        name: "state_row",
        reads: "rows of the state engine",
        check: mvcc::fuzzing::state_row,
        samples: mvcc::fuzzing::state_row_samples,
        has_checksums: false,
        memory: DECODED,
        bytes_max: 1_000,
    },
    Target {
        name: "state_stream",
        reads: "an imported state, with corrected checksums, which a leader then uses",
        check: keyspace::fuzzing::state_stream,
        samples: keyspace::fuzzing::state_stream_samples,
        has_checksums: false,
        memory: SERVED,
        bytes_max: 2_000,
    },
    Target {
        name: "state_chunks",
        reads: "the state that a member sends to another one",
        check: mvcc::fuzzing::state_chunks,
        samples: mvcc::fuzzing::state_chunks_samples,
        has_checksums: true,
        memory: SERVED,
        bytes_max: 2_000,
    },
    Target {
        name: "etcd_snapshot",
        reads: "a snapshot in etcd's format",
        check: database::etcd_snapshot,
        samples: database::etcd_snapshot_samples,
        has_checksums: false,
        memory: SERVED,
        bytes_max: 1_000,
    },
    Target {
        name: "backup_envelope",
        reads: "the compression and encryption around an object of a backup",
        check: backup_store::fuzzing::envelope,
        samples: backup_store::fuzzing::envelope_samples,
        has_checksums: true,
        memory: DECODED,
        bytes_max: 500,
    },
    Target {
        name: "backup_chain",
        reads: "the base, segments and parts of a backup, with corrected hashes, which are then restored",
        check: backup::fuzzing::chain,
        samples: backup::fuzzing::chain_samples,
        has_checksums: false,
        memory: SERVED,
        bytes_max: 2_000,
    },
    Target {
        name: "backup_index",
        reads: "the index of a backup, whose chains are then verified and restored",
        check: backup::fuzzing::index,
        samples: backup::fuzzing::index_samples,
        has_checksums: false,
        memory: SERVED,
        bytes_max: 500,
    },
    Target {
        name: "source_events",
        reads: "the events that the source of a keyspace sends",
        check: migration::fuzzing::source_events,
        samples: migration::fuzzing::source_events_samples,
        has_checksums: false,
        memory: DECODED,
        bytes_max: 500,
    },
    Target {
        name: "connection",
        reads: "the HTTP/2 connection of a client",
        check: http2::fuzzing::connection,
        samples: http2::fuzzing::connection_samples,
        has_checksums: false,
        memory: SERVED,
        bytes_max: 2_000,
    },
    Target {
        name: "header_blocks",
        reads: "compressed headers of HTTP/2",
        check: http2::fuzzing::header_blocks,
        samples: http2::fuzzing::header_blocks_samples,
        has_checksums: false,
        // A single byte may refer to an entry of the header table. The table has 4096 bytes.
        memory: Memory { base: 256 << 10, per_byte: 3 * 4_096 },
        bytes_max: 1_000,
    },
    Target {
        name: "grpc_body",
        reads: "the messages of a gRPC call, some of them compressed",
        check: server::fuzzing::grpc_body,
        samples: server::fuzzing::grpc_body_samples,
        has_checksums: false,
        memory: SERVED,
        bytes_max: 1_000,
    },
    Target {
        name: "call_headers",
        reads: "the headers of a gRPC call",
        check: server::fuzzing::call_headers,
        samples: server::fuzzing::call_headers_samples,
        has_checksums: false,
        memory: DECODED,
        bytes_max: 500,
    },
    Target {
        name: "consul_request",
        reads: "a request of Consul's clients, whose records are then stored",
        check: discovery::fuzzing::consul_request,
        samples: discovery::fuzzing::consul_request_samples,
        has_checksums: false,
        memory: DECODED,
        bytes_max: 1_000,
    },
    Target {
        name: "consul_records",
        reads: "stored services, sessions and locks, which are then queried",
        check: discovery::fuzzing::consul_records,
        samples: discovery::fuzzing::consul_records_samples,
        has_checksums: false,
        memory: DECODED,
        bytes_max: 1_500,
    },
    Target {
        name: "consul_entry",
        reads: "a stored value of Consul's key-value store",
        check: discovery::fuzzing::consul_entry,
        samples: discovery::fuzzing::consul_entry_samples,
        has_checksums: false,
        memory: DECODED,
        bytes_max: 500,
    },
    Target {
        name: "dns_query",
        reads: "a DNS query, which is then answered",
        check: consul::fuzzing::dns_query,
        samples: consul::fuzzing::dns_query_samples,
        has_checksums: false,
        memory: DECODED,
        bytes_max: 600,
    },
    Target {
        name: "dns_address",
        reads: "the address of an instance, which DNS then serves",
        check: consul::fuzzing::dns_address,
        samples: consul::fuzzing::dns_address_samples,
        has_checksums: false,
        memory: DECODED,
        bytes_max: 500,
    },
    Target {
        name: "etcd_command_line",
        reads: "etcd's flags",
        check: daemon::fuzzing::etcd_command_line,
        samples: daemon::fuzzing::etcd_command_line_samples,
        has_checksums: false,
        memory: SERVED,
        bytes_max: 1_000,
    },
    Target {
        name: "etcd_config_file",
        reads: "etcd's configuration file",
        check: daemon::fuzzing::etcd_config_file,
        samples: daemon::fuzzing::etcd_config_file_samples,
        has_checksums: false,
        memory: SERVED,
        bytes_max: 1_000,
    },
    Target {
        name: "command_text",
        reads: "arguments of commands: transactions, durations, addresses",
        check: cli::fuzzing::command_text,
        samples: cli::fuzzing::command_text_samples,
        has_checksums: false,
        memory: SERVED,
        bytes_max: 500,
    },
    Target {
        name: "sim_plan",
        reads: "a plan of the cluster simulator",
        check: sim_plan,
        samples: sim_plan_samples,
        has_checksums: false,
        memory: DECODED,
        bytes_max: 8_000,
    },
    Target {
        name: "lab_trace",
        reads: "a trace of the simulator, as `quorate-lab` opens it",
        check: lab_trace,
        samples: lab_trace_samples,
        has_checksums: false,
        memory: DECODED,
        bytes_max: 8_000,
    },
];

/// A decoder with three known bugs, to test the search. It allocates memory for a length without checking it, it
/// panics for one value of a byte, and it panics for a word of four letters. Only a search that measures coverage
/// finds the word.
pub const BROKEN: Target = Target {
    name: "broken",
    reads: "a decoder with known bugs, to test the search",
    check: broken,
    samples: || vec![vec![0, 4, b'a', b'b', b'c', b'd']],
    has_checksums: false,
    memory: DECODED,
    bytes_max: 100,
};

fn broken(data: &[u8]) -> bool {
    let &[kind, length, ref rest @ ..] = data else { return false };
    match kind {
        0 => {
            let claimed = usize::from(length) << 16;
            let mut text: Vec<u8> = Vec::with_capacity(claimed);
            text.extend_from_slice(rest);
            text.len() == usize::from(length)
        }
        1 => {
            assert!(length != 200, "the decoded value differs from the encoded one");
            true
        }
        _ => {
            // With each correct letter, the input reaches another line. So coverage leads to the word letter by
            // letter.
            let word = b"mad!";
            let correct = word.iter().zip(rest).take_while(|(letter, byte)| letter == byte).count();
            match correct {
                0 | 1 => false,
                2 => rest.len() > 9,
                3 => rest.len() > 12,
                _ => panic!("the search has found the word"),
            }
        }
    }
}

/// A recording that the lab's page can show.
fn lab_trace(data: &[u8]) -> bool {
    match lab_page::Trace::read("trace.json".to_owned(), data.to_vec()) {
        Ok(_) => true,
        Err(error) => {
            assert!(
                error.to_string().contains("quorate-sim trace"),
                "an error names the expected format"
            );
            false
        }
    }
}

/// Returns the target with this name.
#[must_use]
pub fn target(name: &str) -> Option<&'static Target> {
    TARGETS.iter().chain([&CHAIN, &BROKEN]).find(|target| target.name == name)
}

/// Runs an input of libFuzzer with the target that `QUORATE_FUZZ_TARGET` names. For [`BROKEN`], only the bug that
/// requires coverage can be reached.
///
/// Returns whether the search should continue from this input. For [`CHAIN`] it must be valid: a missing rule adds no coverage, and only a
/// small change of a valid chain finds it.
///
/// # Panics
/// If the target violates a property, or if it does not exist.
#[must_use]
pub fn run_libfuzzer_input(data: &[u8]) -> bool {
    static NAMED: LazyLock<&Target> = LazyLock::new(|| {
        let name = std::env::var("QUORATE_FUZZ_TARGET").expect("QUORATE_FUZZ_TARGET must be set");
        target(&name).expect("QUORATE_FUZZ_TARGET must be the name of a target")
    });
    let is_accepted = if NAMED.name == BROKEN.name {
        BROKEN.run(&[&[2, 0], data].concat())
    } else {
        NAMED.run(data)
    };
    is_accepted || NAMED.name != CHAIN.name
}

impl Target {
    /// Returns whether the decoder accepts the input. Truncates the input to [`Target::bytes_max`].
    ///
    /// # Panics
    /// If the decoder violates a property. This includes the limit on memory.
    #[must_use]
    pub fn run(&self, data: &[u8]) -> bool {
        let data = &data[..data.len().min(self.bytes_max)];
        let (accepted, bounded::Usage { peak_bytes, .. }) = bounded::measure(|| (self.check)(data));
        let allowed = self.memory.base + self.memory.per_byte * data.len();
        assert!(
            peak_bytes <= allowed,
            "{}: {peak_bytes} bytes of memory for an input of {} bytes, more than {allowed}",
            self.name,
            data.len(),
        );
        accepted
    }

    /// Returns whether the decoder accepts the input.
    ///
    /// # Errors
    /// If the decoder violates a property. The text contains a command that reproduces this.
    pub fn attempt(&self, data: &[u8]) -> Result<bool, String> {
        catch_unwind(AssertUnwindSafe(|| self.run(data))).map_err(|panic| {
            let text = panic.downcast_ref::<String>().cloned();
            let text = text.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()));
            let (name, hex) = (self.name, corpus::to_hex(data));
            let text = text.unwrap_or_default();
            format!("{text}\n  cargo run -p quorate-fuzz -- replay {name} {hex}")
        })
    }

    /// Returns the inputs with which a search begins: the samples and the stored corpus.
    ///
    /// # Errors
    /// If the corpus cannot be read.
    pub fn seeds(&self) -> std::io::Result<Vec<Vec<u8>>> {
        let mut seeds = (self.samples)();
        seeds.extend(corpus::read(self.name)?);
        Ok(seeds)
    }
}

/// The record of the support that a store has promised to others. Each record has only one encoding.
fn liveness_record(data: &[u8]) -> bool {
    let Ok(record) = multiraft::liveness::Record::decode(data) else { return false };
    let again = record.encode();
    assert_eq!(
        multiraft::liveness::Record::decode(&again),
        Ok(record),
        "decoding returns the encoded record"
    );
    assert_eq!(again.len(), data.len());
    true
}

fn liveness_record_samples() -> Vec<Vec<u8>> {
    use multiraft::liveness::{Epoch, Record, Supported};
    use std::time::Duration;
    let supported = |node: u64| {
        let promise = node.is_multiple_of(2).then(|| Duration::from_millis(node * 500 + 1));
        (multiraft::NodeId(node), Supported { epoch: Epoch(node + 1), promise })
    };
    let record =
        |nodes| Record { asked: Epoch(3), supported: (1..=nodes).map(supported).collect() };
    [0, 1, 4].map(|nodes| record(nodes).encode()).to_vec()
}

/// A plan of the simulator, as JSON.
fn sim_plan(data: &[u8]) -> bool {
    let Ok(plan) = serde_json::from_slice::<sim::Plan>(data) else { return false };
    let text = serde_json::to_string(&plan).expect("a plan can be encoded");
    let again = serde_json::from_str::<sim::Plan>(&text).expect("an encoded plan can be decoded");
    assert_eq!(again, plan, "decoding returns the encoded plan");
    true
}

fn lab_trace_samples() -> Vec<Vec<u8>> {
    let mut plan = sim::Plan::draw(1);
    plan.events.truncate(4);
    let outcome = sim::run(&plan, sim::Detail::Data);
    let short = |count| {
        let trace = sim::trace::File {
            format: sim::trace::FORMAT,
            plan: &plan,
            variant: None,
            hash: format!("{:016x}", outcome.hash),
            broken: None,
            events: &outcome.events[..count],
        };
        serde_json::to_vec(&trace).expect("a trace can be encoded")
    };
    [0, 4, 20].map(short).to_vec()
}

fn sim_plan_samples() -> Vec<Vec<u8>> {
    let short = |seed| {
        let mut plan = sim::Plan::draw(seed);
        plan.events.truncate(12);
        serde_json::to_vec(&plan).expect("a plan can be encoded")
    };
    [1, 2, 3].map(short).to_vec()
}
