//! Tells blocking queries and cached answers that their topic has changed.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::{Rc, Weak};

use discovery::Topic;
use tokio::sync::{Mutex, Notify};

/// The subscriptions to one mirror.
#[derive(Clone, Default)]
pub(crate) struct Subscriptions(Rc<RefCell<BTreeMap<Topic, Weak<Subscription>>>>);

/// All readers of a topic share its subscription, which ends with the last of them.
pub(crate) struct Subscription {
    all: Subscriptions,
    topic: Topic,
    /// The topic has not changed after this revision.
    changed: Cell<i64>,
    waiters: Notify,
    /// Held while an answer is encoded, so that the other readers wait for that one.
    pub(crate) encoding: Mutex<()>,
}

impl Subscriptions {
    /// Returns the subscription to a topic, and creates it if necessary. The topic has not changed after `revision`.
    pub(crate) fn subscribe(&self, topic: Topic, revision: i64) -> Rc<Subscription> {
        let mut all = self.0.borrow_mut();
        if let Some(existing) = all.get(&topic).and_then(Weak::upgrade) {
            return existing;
        }
        let new = Rc::new(Subscription {
            all: self.clone(),
            topic: topic.clone(),
            changed: Cell::new(revision),
            waiters: Notify::new(),
            encoding: Mutex::new(()),
        });
        all.insert(topic, Rc::downgrade(&new));
        new
    }

    /// Publishes the changes of one revision. The change of a key also notifies the subscriptions to all its prefixes.
    ///
    /// It needs at most one lookup for each subscription and a few for each key, however many prefixes the keys share.
    pub(crate) fn publish(&self, topics: &BTreeSet<Topic>, revision: i64) {
        let all = self.0.borrow();
        let mut previous = None;
        for topic in topics {
            if let Some(subscription) = all.get(topic) {
                notify(subscription, revision);
            }
            let Topic::Key(key) = topic else { continue };
            // The keys are in order, so the previous one has reached all prefixes that this one shares with any earlier one.
            let len_min = previous.replace(key).map_or(0, |previous| common_len(previous, key) + 1);
            let mut rest = key.clone();
            // The longest subscribed prefix of the key is also a prefix of the last subscription up to the key. So each step shortens it.
            while rest.len() >= len_min
                && let Some((Topic::Prefix(last), subscription)) =
                    all.range(..=Topic::Prefix(rest.clone())).next_back()
            {
                rest.truncate(common_len(&rest, last));
                if rest == *last {
                    notify(subscription, revision);
                    if rest.pop().is_none() {
                        break;
                    }
                }
            }
        }
    }

    /// Notifies and removes all subscriptions. The mirror has ended, so no topic is known to be unchanged. Stale readers may subscribe
    /// again, and then wait for the next call.
    pub(crate) fn end(&self) {
        for subscription in self.0.take().values() {
            notify(subscription, i64::MAX);
        }
    }
}

/// The length of the common prefix, in bytes.
fn common_len(a: &str, b: &str) -> usize {
    a.chars().zip(b.chars()).take_while(|(a, b)| a == b).map(|(one, _)| one.len_utf8()).sum()
}

fn notify(subscription: &Weak<Subscription>, revision: i64) {
    if let Some(subscription) = subscription.upgrade() {
        subscription.changed.set(revision);
        subscription.waiters.notify_waiters();
    }
}

impl Subscription {
    pub(crate) fn has_changed_after(&self, revision: i64) -> bool {
        self.changed.get() > revision
    }

    pub(crate) async fn change_after(&self, revision: i64) {
        while !self.has_changed_after(revision) {
            self.waiters.notified().await;
        }
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        let mut all = self.all.0.borrow_mut();
        // After an end, the topic may have a new subscription.
        if all.get(&self.topic).is_some_and(|listed| listed.strong_count() == 0) {
            all.remove(&self.topic);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reader_of_an_ended_mirror_can_wait_again() {
        let all = Subscriptions::default();
        let old = all.subscribe(Topic::Nodes, 1);
        all.end();
        let new = all.subscribe(Topic::Nodes, 1);
        assert!(old.has_changed_after(1) && !new.has_changed_after(1));
        drop(old);
        all.end();
        assert!(new.has_changed_after(1));
    }

    #[test]
    fn keys_reach_exactly_their_prefixes_among_any_subscriptions() {
        let texts = ["", "a", "aa", "aä", "aäa", "aö", "aöö", "b"];
        for subset in 0..1 << texts.len() {
            let all = Subscriptions::default();
            let chosen =
                (0..texts.len()).filter(|bit| subset >> bit & 1 == 1).map(|bit| texts[bit]);
            let subscribe =
                |prefix: &'static str| (prefix, all.subscribe(Topic::Prefix(prefix.into()), 0));
            let subscribed: Vec<_> = chosen.map(subscribe).collect();
            let pairs = texts.iter().flat_map(|&first| texts.map(|second| [first, second]));
            for (before, keys) in (0..).zip(pairs) {
                all.publish(&keys.map(|key| Topic::Key(key.into())).into(), before + 1);
                for (prefix, one) in &subscribed {
                    assert_eq!(
                        one.has_changed_after(before),
                        keys.iter().any(|key| key.starts_with(prefix))
                    );
                }
            }
            drop(subscribed);
            assert!(all.0.borrow().is_empty());
        }
    }
}
