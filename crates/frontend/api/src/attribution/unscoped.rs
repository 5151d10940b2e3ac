//! The clients whose certificates a keyspace only [tolerates](catalog::UnscopedAccess::Tolerated), so that an administrator learns of them
//! before an upgrade is finalized. No entry expires, because a client may connect only once a month.

use std::collections::BTreeMap;
use std::time::Instant;

use net::Remote;
use proto::quorate::v1 as pb;

use super::TEXT_BYTES_MAX;

/// The number of common names that a keyspace keeps. The one that has been idle for the longest time makes room.
const NAMES_MAX: usize = 16;

/// The length of a list in a response.
const CLIENTS_MAX: usize = 1000;

/// See the [module](self).
pub struct ToleratedClients {
    began: Instant,
    /// By keyspace, and then by common name.
    last_uses: BTreeMap<String, BTreeMap<String, LastUse>>,
}

struct LastUse {
    peer: Remote,
    at: Instant,
}

impl ToleratedClients {
    pub(super) fn new(now: Instant) -> Self {
        Self { began: now, last_uses: BTreeMap::new() }
    }

    /// Records a use of a keyspace, which must exist.
    pub(crate) fn note(&mut self, keyspace: &str, name: &str, peer: Remote, now: Instant) {
        let names = self.last_uses.entry(keyspace.to_owned()).or_default();
        let name = &name[..name.floor_char_boundary(TEXT_BYTES_MAX)];
        names.insert(name.to_owned(), LastUse { peer, at: now });
        if names.len() > NAMES_MAX
            && let Some((idle, _)) = names.iter().min_by_key(|(_, last)| last.at)
        {
            names.remove(&idle.clone());
        }
    }

    /// Forgets the keyspaces for which `is_tolerated` is false, and lists the clients of the others.
    pub fn list(
        &mut self,
        now: Instant,
        is_tolerated: impl Fn(&str) -> bool,
    ) -> pb::UnscopedClients {
        self.last_uses.retain(|keyspace, _| is_tolerated(keyspace));
        let mut clients = Vec::new();
        for (keyspace, names) in &self.last_uses {
            clients.extend(names.iter().map(|(name, last)| pb::UnscopedClient {
                keyspace: keyspace.clone(),
                name: name.clone(),
                address: last.peer.to_string(),
                idle_s: now.saturating_duration_since(last.at).as_secs(),
            }));
        }
        let observed_s = now.saturating_duration_since(self.began).as_secs();
        merge([pb::UnscopedClients { clients, observed_s, ..Default::default() }])
    }
}

/// Combines lists. If the result is too long, each keyspace keeps its first client before any keeps a second one.
pub fn merge(parts: impl IntoIterator<Item = pb::UnscopedClients>) -> pb::UnscopedClients {
    let parts = Vec::from_iter(parts);
    let observed_s = parts.iter().map(|part| part.observed_s).min().unwrap_or(0);
    let had_more = parts.iter().any(|part| part.has_more_keyspaces);
    let mut all = Vec::from_iter(parts.into_iter().flat_map(|part| part.clients));
    let key = |one: &pb::UnscopedClient| (one.keyspace.clone(), one.name.clone());
    all.sort_by_cached_key(|one| (key(one), one.idle_s));
    all.dedup_by_key(|one| key(one));

    let by_keyspace = Vec::from_iter(all.chunk_by(|one, other| one.keyspace == other.keyspace));
    let mut ranked = Vec::from_iter(by_keyspace.iter().flat_map(|own| own.iter().enumerate()));
    ranked.sort_by_key(|&(place, _)| place);
    let mut clients = Vec::from_iter(ranked.iter().take(CLIENTS_MAX).map(|&(_, one)| one.clone()));
    clients.sort_by_cached_key(key);
    let has_more_keyspaces = had_more || by_keyspace.len() > CLIENTS_MAX;
    pb::UnscopedClients { clients, has_more_keyspaces, observed_s, unknown_nodes: Vec::new() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_names_hide_no_keyspace_and_a_cut_list_says_so() {
        let now = Instant::now();
        let mut all = ToleratedClients::new(now);
        for (keyspace, name) in (0..100).flat_map(|one| (0..40).map(move |name| (one, name))) {
            all.note(&format!("k{keyspace}"), &name.to_string(), Remote::Unix, now);
        }
        assert!(all.last_uses.values().all(|names| names.len() == NAMES_MAX));
        let list = all.list(now, |keyspace| keyspace != "k0");
        let keyspaces = list.clients.chunk_by(|one, other| one.keyspace == other.keyspace).count();
        assert_eq!((list.clients.len(), keyspaces), (CLIENTS_MAX, 99));
        assert_eq!(merge([list.clone(), list.clone()]), list);
        assert!(!list.has_more_keyspaces);

        for keyspace in 0..=CLIENTS_MAX {
            all.note(&format!("k{keyspace}"), "app", Remote::Unix, now);
        }
        assert!(merge([all.list(now, |_| true), list]).has_more_keyspaces);
    }
}
