//! The index of the log in memory: the position of every live record.
//!
//! For each group, the index has the position of every entry (16 bytes each), the runs of equal terms, and the
//! position of the latest state record. For each segment, it counts the live bytes. The writer updates the index
//! after it has written the records, and readers look up positions in it.

use std::collections::{BTreeMap, VecDeque};

use raft::multi::GroupId;
use raft::{HardState, LogIndex, LogPosition, Term};

use super::format::Position;

/// The position and size of a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Place {
    pub at: Position,
    /// The size, including padding.
    pub bytes: u32,
}

/// The index of one group.
///
/// INVARIANT: `places[i]` belongs to entry `truncated.index + 1 + i`. Both parts of `terms` are ascending, and the
/// first run begins at `truncated.index + 1`. `terms` is empty if and only if `places` is.
#[derive(Debug)]
pub(super) struct Group {
    pub hard_state: HardState,
    pub truncated: LogPosition,
    /// The latest state record, or `None` if there is none.
    pub state: Option<Place>,
    pub terms: VecDeque<(LogIndex, Term)>,
    pub places: VecDeque<Place>,
    /// No entry is in an older segment. With this bound, cleaning can skip most groups without looking at their
    /// entries.
    oldest_segment_bound: u64,
}

impl Group {
    pub(super) fn new() -> Self {
        Self {
            oldest_segment_bound: u64::MAX,
            hard_state: HardState::default(),
            truncated: LogPosition::ORIGIN,
            state: None,
            terms: VecDeque::new(),
            places: VecDeque::new(),
        }
    }

    pub(super) fn last_index(&self) -> LogIndex {
        self.truncated.index.plus(self.places.len() as u64)
    }

    /// The term of the entry at `index`, or of the position before the first entry.
    pub(super) fn term(&self, index: LogIndex) -> Option<Term> {
        if index == self.truncated.index {
            return Some(self.truncated.term);
        }
        if index < self.truncated.index || index > self.last_index() {
            return None;
        }
        let after = self.terms.partition_point(|(first, _)| *first <= index);
        Some(self.terms[after - 1].1)
    }

    /// The oldest segment that contains an entry of this group.
    pub(super) fn oldest_segment(&mut self) -> Option<u64> {
        let places = self.places.iter().map(|place| place.at.segment);
        self.oldest_segment_bound = places.min().unwrap_or(u64::MAX);
        (!self.places.is_empty()).then_some(self.oldest_segment_bound)
    }

    /// Whether an entry may be in `segment` or an older one. If this returns false, there is none.
    pub(super) fn may_reach_back_to(&self, segment: u64) -> bool {
        self.oldest_segment_bound <= segment
    }

    fn cut_suffix(&mut self, from: LogIndex, live: &mut Live) {
        assert!(from > self.truncated.index, "truncated entries are committed");
        while self.terms.back().is_some_and(|(first, _)| *first >= from) {
            self.terms.pop_back();
        }
        let kept = usize::try_from(from.0 - self.truncated.index.0 - 1).expect("in memory");
        for place in self.places.drain(kept..) {
            live.lose(place);
        }
    }

    pub(super) fn place(&self, index: LogIndex) -> Option<Place> {
        let nth = index.0.checked_sub(self.truncated.index.0 + 1)?;
        self.places.get(usize::try_from(nth).ok()?).copied()
    }
}

/// The number of live bytes in each segment.
#[derive(Debug, Default)]
struct Live {
    /// The segment that `bytes[0]` belongs to.
    first: u64,
    /// Consecutive segments. The first and the last number are not 0.
    bytes: VecDeque<u64>,
}

impl Live {
    fn gain(&mut self, place: Place) {
        let segment = place.at.segment;
        if self.bytes.is_empty() {
            self.first = segment;
        }
        while segment < self.first {
            self.bytes.push_front(0);
            self.first -= 1;
        }
        let nth = usize::try_from(segment - self.first).expect("segments fit in memory");
        if nth >= self.bytes.len() {
            self.bytes.resize(nth + 1, 0);
        }
        self.bytes[nth] += u64::from(place.bytes);
    }

    fn lose(&mut self, place: Place) {
        let nth =
            place.at.segment.checked_sub(self.first).and_then(|nth| usize::try_from(nth).ok());
        let live = nth.and_then(|nth| self.bytes.get_mut(nth)).expect("a lost record was live");
        *live = live.checked_sub(u64::from(place.bytes)).expect("a record is lost only once");
        while self.bytes.front() == Some(&0) {
            self.bytes.pop_front();
            self.first += 1;
        }
        while self.bytes.back() == Some(&0) {
            self.bytes.pop_back();
        }
    }

    fn of(&self, segment: u64) -> u64 {
        let nth = segment.checked_sub(self.first).and_then(|nth| usize::try_from(nth).ok());
        nth.and_then(|nth| self.bytes.get(nth)).copied().unwrap_or(0)
    }
}

/// The index of all groups and segments.
#[derive(Debug, Default)]
pub(super) struct Index {
    /// Boxed, because the nodes of the map reserve about twice the space of their contents.
    pub groups: BTreeMap<GroupId, Box<Group>>,
    live: Live,
}

impl Index {
    pub(super) fn live_bytes_of(&self, segment: u64) -> u64 {
        self.live.of(segment)
    }

    pub(super) fn live_bytes(&self) -> u64 {
        self.live.bytes.iter().sum()
    }

    /// The oldest segment with live records.
    pub(super) fn oldest_live_segment(&self) -> Option<u64> {
        (!self.live.bytes.is_empty()).then_some(self.live.first)
    }

    /// Returns the group, and creates it if it does not exist.
    pub(super) fn group(&mut self, id: GroupId) -> &mut Group {
        self.groups.entry(id).or_insert_with(|| Box::new(Group::new()))
    }

    /// Appends an entry. Removes the entries of its group from its index on.
    ///
    /// # Panics
    /// If there would be a gap before the entry.
    pub(super) fn put_entry(&mut self, id: GroupId, position: LogPosition, place: Place) {
        self.live.gain(place);
        let group = self.groups.entry(id).or_insert_with(|| Box::new(Group::new()));
        if group.last_index() >= position.index {
            group.cut_suffix(position.index, &mut self.live);
        }
        assert_eq!(group.last_index().next(), position.index, "entries are consecutive");
        let before = group.terms.back().map_or(group.truncated.term, |(_, term)| *term);
        assert!(before <= position.term, "terms never decrease along a log");
        if group.terms.is_empty() || before < position.term {
            push_tight(&mut group.terms, (position.index, position.term));
        }
        group.oldest_segment_bound = group.oldest_segment_bound.min(place.at.segment);
        push_tight(&mut group.places, place);
    }

    /// Sets the hard state and truncates the group, according to the record at `place`.
    ///
    /// # Panics
    /// If the group is truncated beyond its last entry.
    pub(super) fn put_state(
        &mut self,
        id: GroupId,
        hard_state: HardState,
        truncated: LogPosition,
        place: Place,
    ) {
        self.live.gain(place);
        let group = self.groups.entry(id).or_insert_with(|| Box::new(Group::new()));
        group.hard_state = hard_state;
        if let Some(old) = group.state.replace(place) {
            self.live.lose(old);
        }
        let count = truncated.index.0.saturating_sub(group.truncated.index.0);
        assert!(count <= group.places.len() as u64, "only existing entries are truncated");
        if count == 0 {
            return;
        }
        for place in group.places.drain(..usize::try_from(count).expect("in memory")) {
            self.live.lose(place);
        }
        let first = truncated.index.next();
        while group.terms.get(1).is_some_and(|(next, _)| *next <= first) {
            group.terms.pop_front();
        }
        if group.places.is_empty() {
            group.terms.clear();
        } else if let Some(run) = group.terms.front_mut() {
            run.0 = run.0.max(first);
        }
        group.truncated = truncated;
    }

    /// Removes all entries, and sets the hard state and the position before the next entry.
    pub(super) fn reset(
        &mut self,
        id: GroupId,
        hard_state: HardState,
        truncated: LogPosition,
        place: Place,
    ) {
        self.forget(id);
        self.live.gain(place);
        let group = self.group(id);
        group.hard_state = hard_state;
        group.truncated = truncated;
        group.state = Some(place);
    }

    /// Removes the group.
    pub(super) fn forget(&mut self, id: GroupId) {
        if let Some(group) = self.groups.remove(&id) {
            for place in group.places.into_iter().chain(group.state) {
                self.live.lose(place);
            }
        }
    }

    /// Stores the new position of a record that was carried forward: an entry, or with `None` the state record.
    pub(super) fn carry(&mut self, id: GroupId, index: Option<LogIndex>, place: Place) {
        self.live.gain(place);
        let group = self.group(id);
        let old = match index {
            None => group.state.replace(place),
            Some(index) => {
                let nth = index.0 - group.truncated.index.0 - 1;
                let slot = group.places.get_mut(usize::try_from(nth).expect("in memory"));
                slot.map(|slot| std::mem::replace(slot, place))
            }
        };
        self.live.lose(old.expect("only live records are carried"));
    }
}

/// Appends without reserving space for more than one item. Most groups of a node are idle and have a single entry.
fn push_tight<T>(queue: &mut VecDeque<T>, item: T) {
    if queue.capacity() == 0 {
        queue.reserve_exact(1);
    }
    queue.push_back(item);
}

#[cfg(test)]
mod tests {
    use super::*;

    const GROUP: GroupId = GroupId(1);

    fn place(segment: u64) -> Place {
        Place { at: Position::start_of(segment), bytes: 8 }
    }

    fn index_with(entries: &[(u64, u64)]) -> Index {
        let mut index = Index::default();
        for &(nth, term) in entries {
            index.put_entry(GROUP, LogPosition::new(nth, term), place(nth));
        }
        index
    }

    fn runs(index: &Index) -> Vec<(u64, u64)> {
        index.groups[&GROUP].terms.iter().map(|(index, term)| (index.0, term.0)).collect()
    }

    #[test]
    fn overwriting_and_truncation_update_the_runs_of_terms() {
        let mut index = index_with(&[(1, 1), (2, 1), (3, 2), (4, 2), (5, 4)]);
        assert_eq!(runs(&index), [(1, 1), (3, 2), (5, 4)]);
        index.put_entry(GROUP, LogPosition::new(4, 5), place(6));
        assert_eq!(runs(&index), [(1, 1), (3, 2), (4, 5)]);
        assert_eq!(index.groups[&GROUP].last_index(), LogIndex(4));
        index.put_state(GROUP, HardState::default(), LogPosition::new(1, 1), place(6));
        assert_eq!(runs(&index), [(2, 1), (3, 2), (4, 5)]);
        index.put_state(GROUP, HardState::default(), LogPosition::new(3, 2), place(7));
        assert_eq!(runs(&index), [(4, 5)]);
        assert_eq!(index.groups[&GROUP].term(LogIndex(3)), Some(Term(2)));
        assert_eq!(index.groups[&GROUP].term(LogIndex(4)), Some(Term(5)));
        assert_eq!(index.groups[&GROUP].term(LogIndex(5)), None);
        index.put_state(GROUP, HardState::default(), LogPosition::new(4, 5), place(7));
        assert_eq!(runs(&index), []);
    }

    #[test]
    fn live_bytes_count_only_reachable_records() {
        let mut index = index_with(&[(1, 1), (2, 1), (3, 1)]);
        assert_eq!(index.live_bytes(), 24);
        assert_eq!(index.oldest_live_segment(), Some(1));
        index.put_state(GROUP, HardState::default(), LogPosition::new(1, 1), place(4));
        assert_eq!((index.live_bytes(), index.oldest_live_segment()), (24, Some(2)));
        index.carry(GROUP, Some(LogIndex(2)), place(5));
        index.carry(GROUP, None, place(5));
        assert_eq!((index.live_bytes(), index.oldest_live_segment()), (24, Some(3)));
        assert_eq!(index.live_bytes_of(5), 16);
        index.reset(GROUP, HardState::default(), LogPosition::new(9, 3), place(6));
        assert_eq!((index.live_bytes(), index.oldest_live_segment()), (8, Some(6)));
        index.forget(GROUP);
        assert_eq!((index.live_bytes(), index.oldest_live_segment()), (0, None));
    }

    #[test]
    #[should_panic(expected = "entries are consecutive")]
    fn a_gap_panics() {
        index_with(&[(1, 1), (3, 1)]);
    }
}
