//! Reads of a split keyspace give the answers of a keyspace with one range, whatever state each replica has.

use std::cell::RefCell;
use std::sync::Arc;

use keyspace::split::{Layout, Read, ReadKind, ReadStep, SequencerCache};
use keyspace::{Error, Limits, RangeStream, Request, Response};
use multiraft::RangeId;
use mvcc::View;
use proto::etcdserverpb as pb;
use proto::etcdserverpb::request_op::Request as Op;

use super::harness::{A, C, Keyspace, SEQUENCER};
use crate::support::random::{self, Random};
use crate::support::{Leader, del, get, op, put, span};

/// A split keyspace and one with a single range, and all states that they have had.
struct Twins {
    split: Keyspace,
    whole: Leader,
    /// The state of `whole`, and those of the sequencer and the data ranges.
    states: Vec<(View, Vec<View>)>,
    /// All reads share it, although they use different states.
    sequencer_cache: RefCell<SequencerCache>,
    random: Random,
}

impl Twins {
    fn new(seed: u64) -> Self {
        Self {
            split: Keyspace::new(),
            whole: Leader::new(),
            states: Vec::new(),
            sequencer_cache: RefCell::default(),
            random: Random::new(seed),
        }
    }

    /// Returns the number of the new state.
    fn write(&mut self, request: Request) -> usize {
        assert_eq!(self.split.request(request.clone()).err(), self.whole.request(request).err());
        let views = self.split.ranges.iter().map(|range| range.machine.view()).collect();
        self.states.push((self.whole.machine.view(), views));
        self.states.len() - 1
    }

    fn begin(&self, state: usize, kind: ReadKind<'_>) -> Result<Read, Error> {
        let sequencer = &self.states[state].1[SEQUENCER];
        let layout = || Ok(Arc::new(Layout::of(sequencer)?.unwrap()));
        Read::begin(
            self.sequencer_cache.borrow_mut().of(sequencer, layout)?,
            kind,
            &Limits::default(),
        )
    }

    /// Reads in a state of the sequencer. Each query finds a replica in any state. The parts of a stream are joined.
    fn read(&mut self, state: usize, kind: ReadKind<'_>) -> Result<ReadStep, Error> {
        let (mut read, mut sent) = (self.begin(state, kind)?, Vec::new());
        let limits = Limits {
            stream_chunk_bytes: self.random.pick(&[1, 1, 30, 1 << 20]),
            ..Limits::default()
        };
        let view = |state: usize, RangeId(range)| {
            self.states[state].1.get(usize::try_from(range).unwrap()).cloned()
        };
        loop {
            let (local, remote) =
                (self.random.below(2 * self.states.len()), self.random.below(self.states.len()));
            let local = |range| (local < self.states.len()).then(|| view(local, range)).flatten();
            match read.advance(&local, &limits, &mut |_| true) {
                Ok(ReadStep::Ask(queries)) => {
                    for (range, query) in queries.into_iter().rev() {
                        let replica = (remote..)
                            .filter_map(|state| view(state, range))
                            .find(|view| query.is_answerable_in(view));
                        read.receive(query.answer(&replica.unwrap(), &limits), &mut |_| true);
                    }
                }
                Ok(ReadStep::Part(part)) => sent.extend(part.kvs),
                Ok(ReadStep::Done(Response::Range(mut last))) => {
                    assert!(
                        sent.is_empty() || !last.kvs.is_empty(),
                        "the header comes with the last key"
                    );
                    last.kvs.splice(0..0, sent);
                    return Ok(ReadStep::Done(Response::Range(last)));
                }
                Ok(ReadStep::Outdated) if !sent.is_empty() => {
                    match read.begin_again(&self.split.local_sequencer.view(), kind, &limits) {
                        Err(Error::Compacted) => return Ok(ReadStep::Outdated),
                        rest => read = rest?,
                    }
                }
                Err(Error::Compacted) if !sent.is_empty() => return Ok(ReadStep::Outdated),
                other => return other,
            }
        }
    }

    /// Returns false if a later compaction, split or merge has overtaken the read.
    fn compare(&mut self, state: usize, request: &Request, kind: ReadKind<'_>) -> bool {
        let (found, whole) = (self.read(state, kind), &self.states[state].0);
        if found == Ok(ReadStep::Outdated) {
            let was_split_or_merged =
                Layout::of(&self.states[state].1[SEQUENCER]).unwrap().as_ref()
                    != Some(&self.split.layout());
            assert!(
                was_split_or_merged || self.whole.machine.view().compacted() > whole.compacted(),
                "{kind:?}"
            );
            return false;
        }
        assert_eq!(
            found,
            keyspace::read(whole, request, &Limits::default()).map(ReadStep::Done),
            "{kind:?}"
        );
        true
    }
}

fn random_read(random: &mut Random, newest: i64) -> Request {
    let ranges = |random: &mut Random| {
        (0..random.below(3)).map(|_| op(Op::RequestRange(random::range(random, newest)))).collect()
    };
    match random.below(8) {
        0 => {
            Request::HashKv(pb::HashKvRequest { revision: random::range(random, newest).revision })
        }
        1 | 2 => Request::Txn(pb::TxnRequest {
            success: ranges(random),
            failure: ranges(random),
            ..random::txn(random, newest, 0)
        }),
        3 | 4 => Request::Range(pb::RangeRequest {
            key: "a".into(),
            range_end: "\0".into(),
            ..random::range(random, newest)
        }),
        _ => Request::Range(random::range(random, newest)),
    }
}

/// Returns the number of compared responses.
fn run(seed: u64) -> usize {
    let (mut twins, random, mut compared) = (Twins::new(seed), &mut Random::new(!seed), 0);
    for _ in 0..60 {
        if seed % 2 == 1 && random.one_in(3) {
            twins.split.toggle_boundary(random.pick(&super::BOUNDARIES));
        }
        twins.write(random::request(random, twins.whole.revision()));
        let key = format!("{}{}", random.pick(&["a", "c", "e"]), random.below(8));
        let last = twins.write(Request::Put(put(&key, &random.below(5).to_string())));
        for _ in 0..20 {
            let state = last.saturating_sub(random.below(6));
            let request = random_read(random, twins.states[state].0.revision().0);
            compared += usize::from(twins.compare(state, &request, ReadKind::Response(&request)));
            if let Request::Range(range) = &request
                && RangeStream::check(range).is_ok()
            {
                twins.compare(state, &request, ReadKind::Stream(range));
            }
        }
    }
    compared
}

#[test]
#[ignore = "ci: slow without optimization"]
fn reads_do_not_depend_on_boundaries_pages_or_replicas() {
    let compared: usize = (0..10).map(run).sum();
    assert!(compared > 9_000, "{compared}");
}

/// The sequencer's state is from before a compaction, a split or a merge.
#[test]
fn old_sequencer_state_gets_no_wrong_answer() {
    let (mut twins, limits) = (Twins::new(0), Limits::default());
    let old = twins.write(Request::Put(put("a", "old")));
    let ahead = twins.write(Request::Put(put("a", "new")));
    let compacted =
        twins.write(Request::Compact(pb::CompactionRequest { revision: 3, physical: false }));
    let request = Request::Range(get("a"));
    let kind = ReadKind::Response(&request);
    let step = |read: &mut Read, replica: usize| {
        read.advance(&|_| Some(twins.states[replica].1[A].clone()), &limits, &mut |_| true).unwrap()
    };
    let expected = |state: usize| {
        ReadStep::Done(keyspace::read(&twins.states[state].0, &request, &limits).unwrap())
    };
    assert_eq!(step(&mut twins.begin(old, kind).unwrap(), ahead), expected(old));

    let mut read = twins.begin(old, kind).unwrap();
    assert_eq!(step(&mut read, compacted), ReadStep::Outdated);
    let again =
        |read: &Read| read.begin_again(&twins.states[compacted].1[SEQUENCER], kind, &limits);
    assert_eq!(step(&mut again(&read).unwrap(), compacted), expected(compacted));
    let endless = (0..100).try_fold(read, |read, _| again(&read));
    assert_eq!(endless.err(), Some(Error::TimeoutWaitAppliedIndex));
    twins.write(Request::Put(put("e", "")));
    let mut before =
        twins.write(Request::Compact(pb::CompactionRequest { revision: 4, physical: false }));
    for ranges in [4, 3] {
        twins.split.toggle_boundary("a");
        let after = twins.write(Request::Put(put("e", "")));
        assert_eq!(twins.split.layout().ranges().len(), ranges);
        let list = Request::Range(span("\0", "b"));
        let mut read = twins.begin(before, ReadKind::Response(&list)).unwrap();
        assert_eq!(
            read.advance(&|_| Some(twins.states[after].1[A].clone()), &limits, &mut |_| true),
            Ok(ReadStep::Outdated)
        );
        before = after;
    }
}

/// The response to the put has waited for the local sequencer, but not for the local replica of its range.
#[test]
fn own_write_is_visible_on_same_node() {
    let (mut twins, limits) = (Twins::new(0), Limits::default());
    let [before, after] = ["old", "new"].map(|value| twins.write(Request::Put(put("e", value))));
    let request = Request::Range(pb::RangeRequest { serializable: true, ..get("e") });
    let mut read = twins.begin(after, ReadKind::Response(&request)).unwrap();
    let lagging = |_| Some(twins.states[before].1[C].clone());
    let Ok(ReadStep::Ask(queries)) = read.advance(&lagging, &limits, &mut |_| true) else {
        panic!("the lagging replica has answered")
    };
    read.receive(queries[0].1.answer(&twins.states[after].1[C], &limits), &mut |_| true);
    let expected = keyspace::read(&twins.states[after].0, &request, &limits);
    assert_eq!(read.advance(&lagging, &limits, &mut |_| true), expected.map(ReadStep::Done));
}

#[test]
fn a_hash_covers_old_versions_and_leases_on_any_replica() {
    let hash = |first: &str, ttl| {
        let mut twins = Twins::new(0);
        twins.write(Request::LeaseGrant(pb::LeaseGrantRequest { id: 1, ttl }));
        let [.., state, _] =
            [first, "2", "3"].map(|value| twins.write(Request::Put(put("e", value))));
        let mut read =
            || twins.read(state, ReadKind::Response(&Request::Hash(pb::HashRequest {}))).unwrap();
        let hash = read();
        (0..20).for_each(|_| assert_eq!(read(), hash));
        hash
    };
    assert_ne!(hash("0", 60), hash("1", 60));
    assert_ne!(hash("0", 60), hash("0", 70));
}

#[test]
fn previews_and_memory_cover_all_ranges() {
    let mut twins = Twins::new(0);
    twins.write(Request::LeaseGrant(pb::LeaseGrantRequest { id: 1, ttl: 60 }));
    let [.., state] = ["a", "c", "e"]
        .map(|key| twins.write(Request::Put(pb::PutRequest { lease: 1, ..put(key, "value") })));
    for request in [
        Request::DeleteRange(pb::DeleteRangeRequest { prev_kv: true, ..del("a", "z") }),
        Request::LeaseTimeToLive(pb::LeaseTimeToLiveRequest { id: 1, keys: true }),
    ] {
        let expected = request.preview(&twins.states[state].0).map(ReadStep::Previewed);
        assert_eq!(twins.read(state, ReadKind::Preview(&request)), expected);
    }
    let (mut read, mut measured) =
        (twins.begin(state, ReadKind::Response(&Request::Range(span("a", "z")))).unwrap(), 0);
    let local =
        |RangeId(range)| Some(twins.states[state].1[usize::try_from(range).unwrap()].clone());
    let step = read.advance(&local, &Limits::default(), &mut |_| {
        measured += 1;
        false
    });
    assert!(matches!(step, Ok(ReadStep::Done(Response::Range(refused))) if refused.kvs.is_empty()));
    assert_eq!(measured, 3);
}

#[test]
#[ignore = "ci: slow without optimization"]
fn every_variant_is_caught() {
    let mut search = broken::Search::new("split reads");
    for name in [
        "ReadsLaggingReplica",
        "ReadsNewestOfReplica",
        "ReadsPastCompaction",
        "AnswersForOldSpan",
        "KeepsLookupsOfOldSequencer",
    ] {
        search.variant(name, None, 0..30, |seed| {
            run(seed);
            Ok(())
        });
    }
    search.end();
}
