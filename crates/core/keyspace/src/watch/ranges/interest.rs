//! Which events a hub needs from each data range.

use std::collections::BTreeMap;

use mvcc::KeySpan;

use crate::split::{HINT_BYTES_MAX, Layout};

/// The position of a data range in [`Layout::ranges`].
pub(super) type Place = usize;

/// The watched keys of one range.
#[derive(Clone)]
pub(super) struct Interest {
    /// Contains all watched spans. It does not shrink until the last of them is removed.
    pub(super) keys: KeySpan,
    spans: usize,
    /// The number of spans whose events need previous versions.
    pub(super) with_previous: usize,
}

/// The watched ranges.
#[derive(Default)]
pub(super) struct Interests(BTreeMap<Place, Interest>);

/// A span with short keys that contains the given one. Each query repeats these keys.
fn shortened(KeySpan { start, end }: &KeySpan) -> KeySpan {
    let end = match end {
        Some(end) if end.len() > HINT_BYTES_MAX => KeySpan::prefix(&end[..HINT_BYTES_MAX]).end,
        end => end.clone(),
    };
    KeySpan { start: start[..start.len().min(HINT_BYTES_MAX)].to_vec().into(), end }
}

impl Interests {
    pub(super) fn add(&mut self, layout: &Layout, span: &KeySpan, previous: bool) {
        let places = layout.places_of(span);
        let span = shortened(span);
        for place in places {
            let first = || Interest { keys: span.clone(), spans: 0, with_previous: 0 };
            let Interest { keys, spans, with_previous } = self.0.entry(place).or_insert_with(first);
            keys.start = (&keys.start).min(&span.start).clone();
            keys.end = keys.end.take().zip(span.end.clone()).map(|(one, other)| one.max(other));
            *spans += 1;
            *with_previous += usize::from(previous);
        }
    }

    pub(super) fn remove(&mut self, layout: &Layout, span: &KeySpan, previous: bool) {
        for place in layout.places_of(span) {
            let interest = self.0.get_mut(&place).expect("the span was added");
            interest.spans -= 1;
            interest.with_previous -= usize::from(previous);
            if interest.spans == 0 {
                self.0.remove(&place);
            }
        }
    }

    pub(super) fn contains(&self, place: Place) -> bool {
        self.0.contains_key(&place)
    }

    pub(super) fn iter(&self) -> impl ExactSizeIterator<Item = (Place, &Interest)> {
        self.0.iter().map(|(place, interest)| (*place, interest))
    }
}
