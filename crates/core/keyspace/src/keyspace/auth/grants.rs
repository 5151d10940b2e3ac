//! The keys that a user may read and write.
//!
//! A user has two sorted lists of spans: the union of its roles. So a check is one binary search, however many roles and
//! permissions together cover a span. Users with a single role share its lists.

use std::sync::Arc;

use mvcc::KeySpan;
use proto::authpb::{Permission, permission::Type};

use crate::kv::range::Target;

/// What a request does with a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Access {
    Read,
    Write,
}

/// The permissions of a role. In each list, the spans are sorted and do not touch each other.
#[derive(Debug)]
pub(super) struct RoleSpans {
    read: Vec<KeySpan>,
    write: Vec<KeySpan>,
}

impl RoleSpans {
    /// A permission of an unknown type or with an empty key allows nothing.
    pub(super) fn new(permissions: &[Permission]) -> Self {
        let spans = |only: Type| {
            let types = [only as i32, Type::Readwrite as i32];
            let wanted = permissions.iter().filter(|p| types.contains(&p.perm_type));
            merged(wanted.filter(|p| !p.key.is_empty()).map(span_of).collect())
        };
        Self { read: spans(Type::Read), write: spans(Type::Write) }
    }

    fn span_with(&self, access: Access, key: &[u8]) -> Option<&KeySpan> {
        let spans = if access == Access::Read { &self.read } else { &self.write };
        let before = &spans[..spans.partition_point(|span| span.start[..] <= *key)];
        before.last().filter(|span| span.contains(key))
    }
}

fn span_of(permission: &Permission) -> KeySpan {
    Target::new(&permission.key, &permission.range_end).span()
}

fn merged(mut spans: Vec<KeySpan>) -> Vec<KeySpan> {
    spans.retain(|span| !span.is_empty());
    spans.sort_by(|a, b| a.start.cmp(&b.start));
    spans.dedup_by(|next, last| {
        let touches = last.end.as_ref().is_none_or(|end| *end >= next.start);
        if touches {
            last.end = last.end.take().zip(next.end.take()).map(|(a, b)| a.max(b));
        }
        touches
    });
    spans
}

/// The permissions of all roles of a user.
#[derive(Debug)]
pub(super) struct Grants(Arc<RoleSpans>);

impl Grants {
    pub(super) fn new(roles: Vec<Arc<RoleSpans>>) -> Self {
        let union = |list: fn(&RoleSpans) -> &[KeySpan]| {
            merged(roles.iter().flat_map(|role| list(role)).cloned().collect())
        };
        Self(match &roles[..] {
            [role] => Arc::clone(role),
            _ => Arc::new(RoleSpans {
                read: union(|role| &role.read),
                write: union(|role| &role.write),
            }),
        })
    }

    /// The memory that it does not share with a role.
    pub(super) fn own_bytes(&self) -> usize {
        let spans = self.0.read.capacity() + self.0.write.capacity();
        if Arc::strong_count(&self.0) == 1 { spans * size_of::<KeySpan>() } else { 0 }
    }

    /// A span that contains `key`, and in which the user has this access to all keys.
    pub(super) fn span_with(&self, access: Access, key: &[u8]) -> Option<&KeySpan> {
        self.0.span_with(access, key)
    }

    /// Whether the user has this access to all keys that a request names. If the request's span is empty, its first key
    /// counts. etcd may also refuse such a span if it ends before this key.
    pub(super) fn cover(&self, access: Access, key: &[u8], range_end: &[u8]) -> bool {
        let reaches = |end: &[u8]| range_end != [0] && *range_end <= *end;
        self.span_with(access, key).is_some_and(|span| span.end.as_deref().is_none_or(reaches))
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    /// All spans with bounds from `a` to `d`, single keys, and spans without an end.
    fn all_spans() -> Vec<(Bytes, Bytes)> {
        let ends = ["", "\0", "a\0", "b", "c", "d"];
        let pairs = ["a", "a\0", "b", "c"].into_iter().flat_map(|key| ends.map(|end| (key, end)));
        pairs.map(|(key, end)| (key.into(), end.into())).collect()
    }

    fn contains((key, range_end): &(Bytes, Bytes), probe: &[u8]) -> bool {
        match &range_end[..] {
            [] => key == probe,
            [0] => key[..] <= *probe,
            end => key[..] <= *probe && probe < end,
        }
    }

    #[test]
    fn agrees_with_a_check_of_each_key() {
        let probes = ["a", "a\0", "a\0\0", "aa", "b", "b\0", "c", "c\0", "d"].map(str::as_bytes);
        let role = |spans: &[&(Bytes, Bytes)]| {
            let read =
                |(key, range_end): (Bytes, Bytes)| Permission { perm_type: 0, key, range_end };
            Arc::new(RoleSpans::new(&Vec::from_iter(spans.iter().copied().cloned().map(read))))
        };
        let spans = all_spans();
        for (first, second) in spans.iter().flat_map(|a| spans.iter().map(move |b| (a, b))) {
            let together = Grants::new(vec![role(&[first, second])]);
            let apart = Grants::new(vec![role(&[first]), role(&[second])]);
            for asked in &spans {
                let named = probes.iter().filter(|key| contains(asked, key) || asked.0 == **key);
                let expected = { named }.all(|key| contains(first, key) || contains(second, key));
                for grants in [&together, &apart] {
                    let found = grants.cover(Access::Read, &asked.0, &asked.1);
                    assert_eq!(found, expected, "{asked:?} with {first:?} and {second:?}");
                    assert!(!grants.cover(Access::Write, &asked.0, &asked.1));
                }
            }
        }
    }
}
