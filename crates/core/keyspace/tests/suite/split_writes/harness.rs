//! A split keyspace whose every step a test chooses: a sequencer, a replica of it that lags, and three data ranges that read this replica.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use keyspace::split::LayoutChange;
use keyspace::split::{
    Coordinator, CoordinatorAction, DataSpan, Decision, Layout, LeaderFacts, Report, Reports,
    SubrequestId, WriteId, rows,
};
use keyspace::{Command, Error, Evaluated, Limits, Machine, Request, Response};
use mvcc::engine::mem::MemEngine;
use mvcc::engine::partition::Partition;

use crate::support::random::Random;
use crate::support::{apply, machine};

pub(crate) const PATIENCE: Duration = Duration::from_millis(500);

/// The ranges. `A` has the keys before `b\0`, and `C` those from `d` on.
pub(crate) const SEQUENCER: usize = 0;
pub(crate) const A: usize = 1;
pub(crate) const B: usize = 2;
pub(crate) const C: usize = 3;

type Replica = Machine<Partition<MemEngine>>;
type Answer = Result<Response, Error>;

#[derive(Clone, Copy)]
pub(crate) enum Client {
    Test(usize),
    Coordinator(SubrequestId),
}

/// The leader of a range. Entry `i` is `log[i]`.
pub(crate) struct Range {
    pub(crate) machine: Replica,
    pub(crate) log: Vec<(u64, Bytes)>,
    committed: usize,
    term: u64,
    serves: bool,
    /// False before a split has created the range, and after a merge has removed it.
    exists: bool,
    /// The proposal of a long-running operation is in flight.
    is_busy: bool,
    pub(crate) waiting: VecDeque<(Client, Command)>,
    in_flight: BTreeMap<usize, (Client, Command, Answer)>,
}

pub(crate) struct Keyspace {
    pub(crate) ranges: Vec<Range>,
    pub(crate) local_sequencer: Replica,
    pub(crate) coordinator: Coordinator<usize>,
    pub(crate) reports: Reports,
    /// The latest split or merge.
    pub(crate) change: LayoutChange,
    /// Whether the sequencer gives up the running merge.
    pub(crate) refuses_merge: bool,
    pub(crate) network: Vec<Report>,
    pub(crate) answers: Vec<Option<Answer>>,
    /// The time for attempts, and that for leases.
    pub(crate) now: Duration,
    pub(crate) lease_time: Duration,
    pub(crate) aborted_writes: usize,
    pub(crate) intents_sent: usize,
}

fn layout() -> Layout {
    let spans = [(1, "", "b\0"), (2, "b\0", "d"), (3, "d", "")];
    Layout::new(
        spans
            .map(|(id, start, end)| DataSpan {
                id,
                start: start.into(),
                end: end.into(),
                version: 0,
            })
            .into(),
    )
    .unwrap()
}

fn open(engine: Arc<MemEngine>, range: usize, limits: &Limits) -> Replica {
    let config =
        machine(Limits { lease_extension: Duration::ZERO, ..limits.clone() }).config().clone();
    let mut new = Machine::open(
        mvcc::State::open(Partition::new(engine, range as u64).into()).unwrap(),
        config,
    );
    new.read_role().unwrap();
    new
}

impl Range {
    fn new(mut machine: Replica, sequencer: &Replica) -> Self {
        machine
            .data_range_mut()
            .into_iter()
            .for_each(|data| data.set_sequencer(Some(sequencer.state().reader())));
        let (log, exists, (serves, is_busy, waiting, in_flight)) =
            (vec![(1, Bytes::new()); 3], machine.applied().index > 0, Default::default());
        Self { machine, log, committed: 1, term: 1, serves, exists, is_busy, waiting, in_flight }
    }
}

pub(crate) fn replica(range: usize, limits: &Limits) -> Replica {
    let (key, value) = if range == SEQUENCER {
        rows::layout_row(&layout())
    } else {
        rows::span_row(&layout().ranges()[range - 1])
    };
    let mut new = open(MemEngine::new().into(), range, limits);
    new.state_mut().apply(mvcc::Batch {
        index: 1,
        term: 1,
        meta: vec![(key, Some(value))],
        ..Default::default()
    });
    new.read_role().unwrap();
    new
}

fn next_index(machine: &Replica) -> usize {
    usize::try_from(machine.applied().index).unwrap() + 1
}

/// Applies the next of these committed entries, if it may.
fn apply_next(
    machine: &mut Replica,
    now: Duration,
    log: &[(u64, Bytes)],
) -> Option<keyspace::Applied> {
    let index = next_index(machine);
    let (term, payload) = log.get(index)?;
    let undecided = machine.data_range_mut().and_then(|data| data.first_undecided().unwrap());
    undecided.is_none_or(|id| id.index > index as u64).then_some(())?;
    let id = WriteId { term: *term, index: index as u64 };
    let Some(split_or_merge) = machine.split_or_merge_in(id, payload).unwrap() else {
        return Some(apply(machine, now, (id.index, id.term), payload));
    };
    if let Some(flush) = machine.state_mut().freeze() {
        drop(machine.state_mut().finish(flush.run().unwrap()));
    }
    let applied = mvcc::AppliedMark { index: 1, term: 1 };
    let right_hand = split_or_merge.right_hand.as_ref().map(|right_hand| mvcc::RightHand {
        partition: right_hand.id,
        applied,
        meta: Vec::new(),
    });
    let done = machine.begin_split_or_merge(id, *split_or_merge, right_hand).unwrap()().unwrap();
    Some(machine.end_split_or_merge(now, done).unwrap().unwrap().0)
}

impl Keyspace {
    pub(crate) fn new() -> Self {
        Self::with(&Limits::default())
    }

    pub(crate) fn with(limits: &Limits) -> Self {
        Self::of(C, limits, |range| replica(range, limits))
    }

    /// A keyspace with one range.
    pub(crate) fn unsplit() -> Self {
        Self::of(SEQUENCER, &Limits::default(), |range| {
            let mut new = open(MemEngine::new().into(), range, &Limits::default());
            new.skip(1, 1);
            new
        })
    }

    fn of(last: usize, limits: &Limits, replica: impl Fn(usize) -> Replica) -> Self {
        let (local_sequencer, reports) = (replica(SEQUENCER), Reports::new(&layout().into()));
        let ranges =
            (SEQUENCER..=last).map(|range| Range::new(replica(range), &local_sequencer)).collect();
        let (network, answers, now, lease_time, aborted_writes, intents_sent) = Default::default();
        let coordinator = Coordinator::new(PATIENCE, limits.clone());
        let mut new = Self {
            ranges,
            local_sequencer,
            coordinator,
            reports,
            network,
            change: LayoutChange::default(),
            refuses_merge: false,
            answers,
            now,
            lease_time,
            aborted_writes,
            intents_sent,
        };
        new.settle();
        new
    }

    /// Sends a request to its range, and returns its number.
    pub(crate) fn send(&mut self, command: impl Into<Command>) -> usize {
        let (command, number) = (command.into(), self.answers.len());
        self.route(Client::Test(number), command);
        self.answers.push(None);
        number
    }

    /// Sends a request of the node itself to one range.
    pub(crate) fn send_to(&mut self, at: usize, request: keyspace::Request) -> usize {
        let (command, number) = (Command::new(keyspace::Caller::Node, request), self.answers.len());
        self.ranges[at].waiting.push_back((Client::Test(number), command));
        self.answers.push(None);
        number
    }

    fn route(&mut self, client: Client, command: Command) {
        let range =
            self.local_sequencer.layout().and_then(|layout| layout.only_range(&command.request));
        self.ranges[range.map_or(SEQUENCER, |id| usize::try_from(id.0).unwrap())]
            .waiting
            .push_back((client, command));
    }

    pub(crate) fn layout(&self) -> Arc<Layout> {
        Arc::clone(self.ranges[SEQUENCER].machine.layout().unwrap())
    }

    fn reserve(&mut self) -> u64 {
        self.ranges.push(Range::new(
            open(MemEngine::new().into(), 0, &Limits::default()),
            &self.local_sequencer,
        ));
        self.ranges.len() as u64 - 1
    }

    /// Plans a merge if a range begins at the key, and otherwise a split. The previous change must have ended.
    pub(crate) fn toggle_boundary(&mut self, key: &str) {
        let (layout, key) = (self.layout(), Bytes::copy_from_slice(key.as_bytes()));
        let (left, own) = (
            layout.ranges().iter().rfind(|range| range.start < key).unwrap().id,
            layout.locate(&key).id,
        );
        let right = if own == left { self.reserve() } else { own };
        self.change = LayoutChange {
            number: self.change.number + 1,
            left,
            right,
            key,
            is_merge: own != left,
        };
    }

    pub(crate) fn split_first(&mut self) {
        self.change = LayoutChange { number: 1, right: self.reserve(), ..LayoutChange::default() };
        let sequencer = &mut self.ranges[SEQUENCER];
        sequencer.log.push((
            sequencer.term,
            sequencer.machine.first_split(1, Some(self.change.right()), 0).unwrap(),
        ));
        sequencer.is_busy = true;
    }

    /// Starts the right-hand range of a split, or ends the range that was merged.
    fn handle_change(&mut self) {
        let [left, right] =
            [self.change.left, self.change.right].map(|id| usize::try_from(id).unwrap());
        let (machine, is_merge) = (&self.ranges[left].machine, self.change.is_merge);
        if machine.view().span_version() == self.change.number
            && self.ranges[right].exists == is_merge
        {
            let right_hand = Range::new(
                open(Arc::clone(machine.state().engine().inner()), right, &machine.config().limits),
                &self.local_sequencer,
            );
            let range = &mut self.ranges[right];
            match is_merge {
                true => range.exists = false,
                false => {
                    *range = Range { waiting: std::mem::take(&mut range.waiting), ..right_hand }
                }
            }
        }
    }

    /// Runs all ranges until nothing happens, and returns the answer to a request. No time passes.
    pub(crate) fn finish(&mut self, number: usize) -> Answer {
        self.settle();
        self.answers[number].clone().expect("the request ends without a timeout")
    }

    pub(crate) fn request(&mut self, command: impl Into<Command>) -> Answer {
        let number = self.send(command);
        self.finish(number)
    }

    pub(crate) fn answer(&mut self, client: Client, answer: Answer) {
        match client {
            Client::Test(number) => assert!(self.answers[number].replace(answer).is_none()),
            Client::Coordinator(id) => self.coordinator.answered(self.now, id, answer),
        }
    }

    /// Evaluates the waiting requests of a range, as far as it may.
    pub(crate) fn evaluate(&mut self, at: usize) {
        for (client, command) in std::mem::take(&mut self.ranges[at].waiting) {
            let Range { machine, waiting, serves, is_busy, exists, .. } = &mut self.ranges[at];
            if !*exists && machine.data_range().is_some() {
                self.refuse(client, command);
                continue;
            }
            *is_busy &= machine.in_flight() > 0;
            if !*serves || *is_busy || machine.must_wait(self.now, &command.request, PATIENCE) {
                waiting.push_back((client, command));
                continue;
            }
            let mut evaluated = machine.evaluate(self.lease_time, command.clone());
            if let Evaluated::Long(long) = &evaluated {
                *is_busy = true;
                if machine.in_flight() == 0 {
                    let done = machine.begin_long(self.lease_time, long.clone())();
                    evaluated = machine.end_long(self.lease_time, done);
                }
            }
            match (evaluated, client) {
                (Evaluated::Long(_), _) => waiting.push_back((client, command)),
                (Evaluated::Refused(Error::NeedsCoordinator), _) => {
                    self.ranges[SEQUENCER].waiting.push_back((client, command))
                }
                (Evaluated::Refused(Error::RangeChanged), _) => self.refuse(client, command),
                (Evaluated::Refused(error), _) => self.answer(client, Err(error)),
                (Evaluated::Read(answer), _) => self.answer(client, *answer),
                (Evaluated::Coordinate(work), Client::Test(number)) => {
                    self.coordinator.begin(self.now, *work, Some(number), Duration::MAX)
                }
                (Evaluated::Coordinate(_), _) => panic!("a step goes to a data range"),
                (Evaluated::Propose { write_batch, outcome }, _) => {
                    let range = &mut self.ranges[at];
                    range.in_flight.insert(range.log.len(), (client, command, *outcome));
                    range.log.push((range.term, write_batch));
                }
            }
        }
    }

    /// The keys of a request have another range.
    fn refuse(&mut self, client: Client, command: Command) {
        match client {
            Client::Test(_) => self.route(client, command),
            Client::Coordinator(_) => self.answer(client, Err(Error::RangeChanged)),
        }
    }

    pub(crate) fn commit(&mut self, at: usize) {
        let range = &mut self.ranges[at];
        for (index, (term, payload)) in (0..).zip(&range.log).skip(range.committed + 1) {
            range
                .machine
                .data_range_mut()
                .into_iter()
                .for_each(|data| data.commit(WriteId { term: *term, index }, payload).unwrap());
        }
        range.committed = range.log.len() - 1;
    }

    /// Applies one entry, if the leader may.
    pub(crate) fn apply(&mut self, at: usize) -> bool {
        self.handle_change();
        let range = &mut self.ranges[at];
        let index = next_index(&range.machine);
        if index == 1 {
            return false;
        }
        let Some(applied) =
            apply_next(&mut range.machine, self.lease_time, &range.log[..=range.committed])
        else {
            return false;
        };
        if range.log[index].0 == range.term && !std::mem::replace(&mut range.serves, true) {
            range.machine.lead(self.lease_time, range.term).unwrap();
            (at == SEQUENCER).then(|| self.coordinator.lead(range.term, 0));
            range.machine.layout().inspect(|layout| self.reports = Reports::new(layout));
        }
        let Some((client, command, answer)) = range.in_flight.remove(&index) else { return true };
        match applied.decision {
            None => self.answer(client, answer),
            Some(Decision::After(base)) => {
                let answer = answer.and_then(|response| {
                    range.machine.data_range().unwrap().resolve(response, base)
                });
                self.answer(client, answer);
            }
            Some(Decision::Aborted) => {
                self.aborted_writes += 1;
                range.waiting.push_back((client, command));
            }
        }
        true
    }

    /// The sequencer that the data ranges read applies one entry.
    pub(crate) fn learn(&mut self) -> bool {
        let sequencer = &self.ranges[SEQUENCER];
        apply_next(
            &mut self.local_sequencer,
            self.lease_time,
            &sequencer.log[..=sequencer.committed],
        )
        .is_some()
    }

    fn facts(&self, at: usize) -> LeaderFacts {
        let Range { term, machine, .. } = &self.ranges[at];
        LeaderFacts {
            term: *term,
            size_bytes: machine.state().memtable_bytes() as u64,
            is_unclear: false,
        }
    }

    pub(crate) fn report(&mut self, at: usize) {
        let (facts, view) = (self.facts(at), self.ranges[at].machine.view());
        self.network.extend(
            self.ranges[at].machine.data_range_mut().and_then(|data| data.report(&view, facts)),
        );
    }

    /// The regular work of a data range's leader.
    pub(crate) fn tick(&mut self, at: usize) {
        let (facts, range) = (self.facts(at), &mut self.ranges[at]);
        if !range.is_busy || range.machine.in_flight() == 0 {
            range.log.extend(
                range
                    .machine
                    .resolution(self.now, Duration::ZERO)
                    .unwrap()
                    .map(|resolution| (range.term, resolution)),
            );
        }
        if range.machine.is_unsettled(facts) {
            self.network.extend(range.machine.regular_report(self.now, facts, false));
        }
    }

    /// The sequencer receives all reports, proposes its decisions, and lets the coordinator act.
    pub(crate) fn decide(&mut self) {
        self.network
            .drain(..)
            .for_each(|report| self.reports.receive(self.now, report, &mut self.coordinator));
        let sequencer = &mut self.ranges[SEQUENCER];
        if !self.coordinator.changes_layout()
            && let Some(mut work) = sequencer.machine.change_layout(&self.change).unwrap()
        {
            if self.refuses_merge {
                work.refuse_merge();
            }
            self.coordinator.begin(self.now, work, None, Duration::MAX);
        }
        while sequencer.serves
            && !(sequencer.is_busy && sequencer.machine.in_flight() > 0)
            && self.reports.has_updates(&self.coordinator)
        {
            let entry = sequencer
                .machine
                .decide(self.lease_time, &mut self.reports, &mut self.coordinator)
                .unwrap();
            sequencer.log.extend(entry.map(|entry| (sequencer.term, entry)));
        }
        for action in self.coordinator.take_actions(self.now) {
            match action {
                CoordinatorAction::Answer(number, answer) => {
                    self.answer(Client::Test(number), answer)
                }
                CoordinatorAction::Again(number, command) => {
                    self.ranges[SEQUENCER].waiting.push_back((Client::Test(number), command))
                }
                CoordinatorAction::Send(id, command) => {
                    self.intents_sent += usize::from(
                        matches!(&command.request, Request::Subrequest(step) if step.is_intent()),
                    );
                    self.ranges[usize::try_from(id.range.0).unwrap()]
                        .waiting
                        .push_back((Client::Coordinator(id), command));
                }
            }
        }
    }

    pub(crate) fn expire(&mut self) {
        let sequencer = &mut self.ranges[SEQUENCER];
        let expired = sequencer.machine.expire(self.lease_time).unwrap();
        assert!(expired.write_batches.is_empty() || sequencer.machine.layout().is_none());
        sequencer
            .log
            .extend(expired.write_batches.into_iter().map(|batch| (sequencer.term, batch)));
        expired
            .coordinated
            .into_iter()
            .for_each(|work| self.coordinator.begin(self.now, work, None, Duration::MAX));
    }

    /// A new term begins. The uncommitted entries are lost, and their clients learn that.
    pub(crate) fn fail_over(&mut self, at: usize) {
        let range = &mut self.ranges[at];
        range.machine.follow();
        (range.term, range.serves) = (range.term + 1, false);
        range.log.truncate(range.committed + 1);
        range.log.push((range.term, Bytes::new()));
        let lost = range.in_flight.split_off(&(range.committed + 1));
        range.waiting.extend(lost.into_values().map(|(client, command, _)| (client, command)));
        if at == SEQUENCER {
            self.coordinator.follow();
            if let Some(layout) = self.ranges[SEQUENCER].machine.layout() {
                self.reports = Reports::new(layout);
            }
        }
    }

    /// A recovery loses all entries of the sequencer. The data ranges keep their leaders.
    pub(crate) fn recover_sequencer(&mut self) {
        let (term, new) = (self.ranges[SEQUENCER].term, || replica(SEQUENCER, &Limits::default()));
        self.local_sequencer = new();
        self.ranges[SEQUENCER] = Range { term, ..Range::new(new(), &self.local_sequencer) };
        for data in self.ranges.iter_mut().filter_map(|range| range.machine.data_range_mut()) {
            data.set_sequencer(Some(self.local_sequencer.state().reader()));
        }
        self.fail_over(SEQUENCER);
    }

    /// Each of these ranges takes all its steps once.
    pub(crate) fn run(&mut self, ranges: &[usize]) {
        for &at in ranges {
            self.evaluate(at);
            (at == SEQUENCER).then(|| self.decide());
            self.commit(at);
            while self.apply(at) {}
            self.report(at);
        }
    }

    pub(crate) fn settle(&mut self) {
        self.settle_only(&Vec::from_iter(0..self.ranges.len()));
    }

    pub(crate) fn settle_only(&mut self, ranges: &[usize]) {
        let (mut before, mut calm) = (0, 0);
        for _ in 0..300 {
            self.run(ranges);
            while self.learn() {}
            ranges.iter().for_each(|&at| self.tick(at));
            let progress =
                self.intents_sent + self.ranges.iter().map(|range| range.log.len()).sum::<usize>();
            calm = if std::mem::replace(&mut before, progress) == progress { calm + 1 } else { 0 };
            if calm > 4 {
                return;
            }
        }
        panic!("the ranges do not come to rest");
    }

    pub(crate) fn take_random_step(&mut self, random: &mut Random) {
        let at = random.below(self.ranges.len());
        match random.below(100) {
            0..20 => self.evaluate(at),
            20..35 => self.commit(at),
            35..55 => drop(self.apply(at)),
            55..70 => self.report(at),
            70..80 => self.decide(),
            80..86 => drop(self.learn()),
            86..92 => self.tick(at),
            92..95 => self.ranges[at].waiting.make_contiguous().reverse(),
            95..98 => drop(self.network.pop()),
            98 => self.now += PATIENCE / 4,
            _ if random.one_in(3) => {
                // The sequencer has answered from its proposals in flight, for which a node would wait.
                (at == SEQUENCER).then(|| self.commit(at));
                self.fail_over(at);
            }
            _ => {}
        }
    }

    /// A replica without a sequencer applies the rest of the log, and must reach the state of the leader.
    pub(crate) fn assert_catches_up(&self, at: usize, mut late: Replica) {
        let Range { log, machine, exists: true, .. } = &self.ranges[at] else { return };
        for (index, (term, payload)) in (0..).zip(log).skip(next_index(&late)) {
            late.data_range_mut().unwrap().commit(WriteId { term: *term, index }, payload).unwrap();
            while apply_next(&mut late, self.now, &log[..=usize::try_from(index).unwrap()])
                .is_some()
            {}
        }
        assert_eq!(
            (late.applied(), late.view().hash().unwrap()),
            (machine.applied(), machine.view().hash().unwrap())
        );
    }
}
