//! The keys of a memtable. There is one writer, which only adds keys, and any number of readers that never wait.
//!
//! Each key has one node, which belongs to two structures:
//!
//! - A skip list finds it by its order (Pugh, "Skip Lists", CACM 1990).
//! - A tree over the bits of a hash finds one key faster. Each link holds the first node that reaches it; later nodes
//!   become its children. So the tree is never rebuilt.
//!
//! The hash is XXH3 without a seed, so it is the same on all members and in all runs. If an attacker chooses keys
//! with equal hashes, the tree has no place for them. They are found in the skip list, in the usual time.
//!
//! # Late linking
//!
//! Puts and gets need no order. So the writer only adds a node to the tree, and the first thread that needs the order links
//! all new nodes into the skip list. Linking many nodes together is several times faster, because the upper levels stay in
//! the cache of the processor. The writer limits the work that it leaves to others ([`UNLINKED_MAX`]).
//!
//! Several threads may link the same node at the same time. None waits for another, which may have a low priority:
//!
//! 1. Nodes are linked in the order of their ids. So all threads find the same place for a node.
//! 2. A link only changes to a newer node, which has a higher id. So a late thread cannot undo a change.
//! 3. A node is linked from the lowest level up. So a reader that finds it on one level can continue on all lower ones.

use bytes::Bytes;

use crate::arena::{Arena, Id, Link};
use crate::name::Name;

/// The number of children of a node in the tree, as a power of 2.
const CHILD_BITS: u32 = 1;

/// Each level of the skip list has a quarter of the nodes of the level below. This suffices for a few million keys.
const LEVELS: usize = 10;

/// The writer links the oldest nodes itself if there are more unlinked ones. This limits the delay of a list to a few
/// milliseconds.
const UNLINKED_MAX: u32 = if cfg!(test) { 256 } else { 8192 };

/// The writer links a longer key immediately, because each comparison with it may take long.
const UNLINKED_KEY_BYTES_MAX: usize = 256;

const _: () = assert!(Arena::<Node>::ELEMENT_BYTES <= 128, "a node fits into two cache lines");

/// The next node on each level.
type Tower = [Link; LEVELS];

pub(crate) struct Node {
    name: Name,
    next: Tower,
    hash: u32,
    children: [Link; 1 << CHILD_BITS],
    /// The newest version of the key.
    pub(crate) newest: Link,
}

impl Node {
    #[inline]
    pub(crate) fn key(&self) -> &[u8] {
        self.name.key()
    }
}

/// The ordered keys of a memtable.
pub(crate) struct Index {
    nodes: Arena<Node>,
    first: Tower,
    /// The skip list contains all nodes up to this one.
    linked: Link,
    root: Box<[Link]>,
}

impl Index {
    /// Creates an empty index whose tree begins with `2^root_bits` links.
    pub(crate) fn new(root_bits: u32) -> Self {
        let root = std::iter::repeat_with(Link::default).take(1 << root_bits).collect();
        Self { nodes: Arena::new(), first: Tower::default(), linked: Link::default(), root }
    }

    pub(crate) fn len(&self) -> u32 {
        self.nodes.len()
    }

    pub(crate) fn find(&self, key: &[u8]) -> Option<&Node> {
        self.search(key, hash(key)).ok()
    }

    /// Returns the node of the key, and whether it is new. Only one thread may write at a time.
    pub(crate) fn find_or_add(&self, key: &Bytes) -> (&Node, bool) {
        self.add_with_hash(key, hash(key))
    }

    fn add_with_hash(&self, key: &Bytes, hash: u32) -> (&Node, bool) {
        let free = match self.search(key, hash) {
            Ok(node) => return (node, false),
            Err(free) => free,
        };
        let (next, children, newest) = Default::default();
        let id = self.nodes.push(Node { name: Name::new(key), next, hash, children, newest });
        if let Some(link) = free {
            link.set(Some(id));
        }
        let unlinked = if key.len() <= UNLINKED_KEY_BYTES_MAX { UNLINKED_MAX } else { 0 };
        self.link_through(id.get().saturating_sub(unlinked));
        (&self.nodes[id], true)
    }

    /// Adds the first `count` nodes to the skip list.
    fn link_through(&self, count: u32) {
        let unlinked = || Id::MIN.saturating_add(self.linked.get().map_or(0, Id::get));
        while let id = unlinked()
            && id.get() <= count
        {
            self.link(id);
            self.linked.raise(Some(id));
        }
    }

    /// Adds a node to the skip list, which must contain all older ones.
    fn link(&self, id: Id) {
        let node = &self.nodes[id];
        for (level, before) in self.path(Some(node.key())).into_iter().enumerate().take(height(id))
        {
            let link = &self.tower(before)[level];
            let next = link.get();
            // Otherwise another thread has linked this level.
            if next < Some(id) {
                node.next[level].raise(next);
                link.raise(Some(id));
            }
        }
    }

    /// The node of the key, or else the free link for it, if the tree has one.
    fn search(&self, key: &[u8], hash: u32) -> Result<&Node, Option<&Link>> {
        let (mut links, mut used) = (&self.root[..], 0);
        while used < u32::BITS {
            let link = &links[(hash >> used) as usize & (links.len() - 1)];
            let node = &self.nodes[link.get().ok_or(Some(link))?];
            if node.hash == hash && node.key() == key {
                return Ok(node);
            }
            used += links.len().ilog2();
            links = &node.children;
        }
        self.first_from(key).filter(|node| node.key() == key).ok_or(None)
    }

    fn tower<'a>(&'a self, node: Option<&'a Node>) -> &'a Tower {
        node.map_or(&self.first, |node| &node.next)
    }

    /// The last node before `end` on each level.
    fn path(&self, end: Option<&[u8]>) -> [Option<&Node>; LEVELS] {
        let (mut path, mut here, mut too_far) = ([None; LEVELS], None, None);
        for level in (0..LEVELS).rev() {
            while let Some(id) = self.tower(here)[level].get().filter(|&id| Some(id) != too_far) {
                let node = &self.nodes[id];
                if end.is_none_or(|end| node.key() < end) {
                    here = Some(node)
                } else {
                    too_far = Some(id)
                }
            }
            path[level] = here;
        }
        path
    }

    /// The last node before `end`, or the last of all.
    pub(crate) fn last_before(&self, end: Option<&[u8]>) -> Option<&Node> {
        self.link_through(self.nodes.len());
        self.path(end)[0]
    }

    /// The first node at or after `start`.
    pub(crate) fn first_from(&self, start: &[u8]) -> Option<&Node> {
        let next = self.tower(self.last_before(Some(start)))[0].get().map(|id| &self.nodes[id]);
        // Other threads may have linked lower keys since the search.
        std::iter::successors(next, |node| self.next(node)).find(|node| node.key() >= start)
    }

    #[inline]
    pub(crate) fn next(&self, node: &Node) -> Option<&Node> {
        node.next[0].get().map(|id| &self.nodes[id])
    }
}

#[expect(clippy::cast_possible_truncation, reason = "any 32 bits will do")]
fn hash(key: &[u8]) -> u32 {
    xxhash_rust::xxh3::xxh3_64(key) as u32
}

/// The number of levels of a node. It does not depend on the key, which clients choose.
fn height(id: Id) -> usize {
    1 + hash(&id.get().to_le_bytes()).trailing_zeros() as usize / 2
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "some tests use the index from several threads")]
mod tests {
    use super::*;

    #[test]
    fn only_added_keys_are_found_even_if_all_hashes_are_equal() {
        let equal: fn(&[u8]) -> u32 = |_| 7;
        for (root_bits, hash) in [(3, equal), (0, hash), (13, hash)] {
            let index = Index::new(root_bits);
            let mut keys: Vec<Bytes> =
                (0..5000).map(|number| format!("{number:00$}", number % 90).into()).collect();
            for is_new in [true, false] {
                for key in &keys {
                    assert_eq!(index.search(key, hash(key)).is_err(), is_new);
                    assert_eq!(index.add_with_hash(key, hash(key)).1, is_new);
                }
            }
            keys.sort();
            let all = std::iter::successors(index.first_from(b""), |node| index.next(node));
            assert!(all.map(Node::key).eq(keys));
        }
    }

    #[test]
    #[ignore = "ci: slow without optimization"]
    fn threads_that_link_the_same_nodes_lose_none() {
        const KEYS: u32 = 100_000;
        let (index, added) = (Index::new(10), Link::default());
        let key = |number: u32| number.reverse_bits().to_be_bytes();
        std::thread::scope(|scope| {
            let writer = scope.spawn(|| {
                for number in 1..=KEYS {
                    index.find_or_add(&key(number).to_vec().into());
                    added.set(Id::new(number));
                }
            });
            let read = || {
                while !writer.is_finished() {
                    let Some(last) = added.get().map(|id| key(id.get())) else { continue };
                    assert_eq!(index.first_from(&last).unwrap().key(), last);
                }
            };
            std::thread::scope(|readers| (0..3).for_each(|_| drop(readers.spawn(read))));
        });
        index.link_through(KEYS);
        for level in 0..LEVELS {
            let ids = std::iter::successors(index.first[level].get(), |&id| {
                index.nodes[id].next[level].get()
            });
            let mut expected: Vec<Id> =
                (1..=KEYS).filter_map(Id::new).filter(|&id| height(id) > level).collect();
            expected.sort_by_key(|id| key(id.get()));
            assert!(ids.eq(expected), "level {level}");
        }
    }

    #[test]
    fn a_reader_finds_a_key_while_the_writer_adds_others_directly_before_it() {
        let index = Index::new(3);
        index.find_or_add(&"z".into());
        std::thread::scope(|scope| {
            let writer = scope.spawn(|| {
                for number in 0..100_000_u32 {
                    index.find_or_add(&number.to_be_bytes().to_vec().into());
                }
            });
            while !writer.is_finished() {
                assert_eq!(index.first_from(b"y").unwrap().key(), b"z");
            }
        });
    }
}
