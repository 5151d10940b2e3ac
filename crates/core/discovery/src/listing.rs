//! Lists of keys (`kv/PREFIX?keys`), and the warning before one becomes too large.
//!
//! With a separator, a list is like a directory: it has one name for all keys below each subdirectory. So a short answer may cover millions
//! of keys. A list reads them in pages, and its limits concern only what it keeps.
//!
//! A client can read all entries, directory by directory, as long as no single directory exceeds these limits. Writes are not refused for
//! that. Instead, the [`Census`] finds the largest directory long before.

use std::time::Duration;

use proto::etcdserverpb as pb;
use proto::mvccpb::KeyValue;

use crate::ops::{self, Span};
use crate::{Consistency, Error, Host, Limits, State, authorize, layout};

/// The most keys that one request reads.
const PAGE_LEN: i64 = 2048;

/// How often a list may begin.
const LIST_ATTEMPTS_MAX: usize = 5;

/// After a census, the next one waits this many times as long as it has taken, and at least [`CENSUS_PAUSE_MIN`].
const CENSUS_PAUSE_FACTOR: u32 = 50;
const CENSUS_PAUSE_MIN: Duration = Duration::from_secs(2);

/// Passes the key of each entry with a prefix to `visit`, in order, with the revision of its last change. Returns the revision of the data.
async fn scan(
    host: &impl Host,
    prefix: &str,
    consistency: Consistency,
    mut visit: impl FnMut(&str, i64) -> Result<(), Error>,
) -> Result<i64, Error> {
    let span = || Span::prefix(layout::entry(prefix));
    let mut request =
        pb::RangeRequest { keys_only: true, limit: PAGE_LEN, ..consistency.range(span()) };
    let mut page = host.page(request.clone()).await?;
    if let Some(header) = &page.header {
        request.revision = header.revision;
    } else {
        // All pages must have one revision, and that of this page is unknown.
        request.revision = authorize(host, vec![span()], consistency).await?;
        page = host.page(request.clone()).await?;
    }
    loop {
        for KeyValue { key, mod_revision, .. } in &page.kvs {
            // etcd's API can write keys that are not UTF-8.
            if let Some(key) = str::from_utf8(key).ok().and_then(|key| key.strip_prefix(layout::KV))
            {
                visit(key, *mod_revision)?;
            }
        }
        match page.kvs.last() {
            Some(last) if page.more => request.key = ops::successor(&last.key),
            _ => return Ok(request.revision),
        }
        page = host.page(request.clone()).await?;
    }
}

/// The size of a name in an answer, with its quotes and its comma.
fn answer_bytes(name: &str) -> usize {
    let of_byte = |byte| match byte {
        ..b' ' => 6,
        b'"' | b'\\' => 2,
        _ => 1,
    };
    3 + name.bytes().map(of_byte).sum::<usize>()
}

/// The answer to `kv/PREFIX?keys`.
pub(crate) struct Listing {
    pub(crate) names: Vec<String>,
    /// The revision of the data.
    pub(crate) revision: i64,
    /// The last change of any key with the prefix, or 0.
    pub(crate) last_change: i64,
}

/// Lists the keys with a prefix, each up to the first separator after that. Begins again if a compaction takes the revision of its pages.
pub(crate) async fn list(
    host: &impl Host,
    prefix: &str,
    separator: &str,
    consistency: Consistency,
) -> Result<Listing, Error> {
    for _ in 1..LIST_ATTEMPTS_MAX {
        match list_once(host, prefix, separator, consistency).await {
            Err(error) if error.message == keyspace::Error::Compacted.to_string() => {}
            result => return result,
        }
    }
    list_once(host, prefix, separator, consistency).await
}

async fn list_once(
    host: &impl Host,
    prefix: &str,
    separator: &str,
    consistency: Consistency,
) -> Result<Listing, Error> {
    let &Limits { listed_keys_max, answer_bytes_max, .. } = host.limits();
    let mut names: Vec<String> = Vec::new();
    let mut bytes = 0;
    let mut last_change = 0;
    let visit = |key: &str, revision: i64| {
        last_change = last_change.max(revision);
        let name = match key.strip_prefix(prefix).and_then(|rest| rest.find(separator)) {
            Some(position) if !separator.is_empty() => {
                &key[..prefix.len() + position + separator.len()]
            }
            _ => key,
        };
        if names.last().is_some_and(|last| last == name) {
            return Ok(());
        }
        bytes += answer_bytes(name);
        if names.len() == listed_keys_max {
            return Err(too_many_keys(listed_keys_max));
        }
        if bytes > answer_bytes_max {
            let what = "the size of the answer";
            return Err(Error::over_limit(what, "answer_bytes_max", answer_bytes_max));
        }
        names.push(name.to_owned());
        Ok(())
    };
    let revision = scan(host, prefix, consistency, visit).await?;
    Ok(Listing { names, revision, last_change })
}

/// The error for an answer with more keys than `max`.
pub(crate) fn too_many_keys(max: usize) -> Error {
    let Error { kind, message } = Error::over_limit("the number of keys", "listed_keys_max", max);
    kind.because(format!("{message}. Or read the directories of ?keys&separator=/ one by one"))
}

/// What a name counts in a list. A list obeys both its limits if the sum is at most `answer_bytes_max`.
pub(crate) fn weight(name: &str, limits: &Limits) -> u64 {
    answer_bytes(name).max(least_weight(limits)) as u64
}

fn least_weight(limits: &Limits) -> usize {
    limits.answer_bytes_max.div_ceil(limits.listed_keys_max.max(1))
}

/// The list of a prefix that is empty or ends with `/`, with that separator.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyDirectory {
    /// The prefix.
    pub prefix: String,
    /// The number of its names.
    pub names: u64,
    weight: u64,
}

impl KeyDirectory {
    /// How much of the limits of a list it needs, at most. Up to 100, its list succeeds.
    #[must_use]
    pub fn percent_of(&self, limits: &Limits) -> u64 {
        self.weight.saturating_mul(100).div_ceil(limits.answer_bytes_max.max(1) as u64)
    }
}

/// Finds the largest directory of keys that arrive in order.
struct Walk {
    limits: Limits,
    last_key: String,
    /// The directories of the last key, from the root downwards. Each has the length of its prefix, its names and their weight.
    open: Vec<(usize, u64, u64)>,
    largest: KeyDirectory,
}

impl Walk {
    fn new(limits: Limits) -> Self {
        let largest = KeyDirectory::default();
        Self { limits, last_key: String::new(), open: vec![(0, 0, 0)], largest }
    }

    fn add(&mut self, key: &str) {
        let common = key.bytes().zip(self.last_key.bytes()).take_while(|(a, b)| a == b).count();
        self.close_directories(|len| len > common);
        // The key adds one name to the deepest directory that it shares with the last key, and opens the directories below that.
        let mut start = self.open.last().map_or(0, |(len, ..)| *len);
        let mut bytes = answer_bytes(&key[..start]);
        loop {
            // No request can name a longer prefix than `key_bytes_max`.
            let slash =
                if start <= self.limits.key_bytes_max { key[start..].find('/') } else { None };
            let end = slash.map_or(key.len(), |position| start + position + 1);
            bytes += answer_bytes(&key[start..end]) - answer_bytes("");
            let (_, names, weight) = self.open.last_mut().expect("the root stays open");
            *names += 1;
            *weight += bytes.max(least_weight(&self.limits)) as u64;
            if slash.is_none() {
                break;
            }
            self.open.push((end, 0, 0));
            start = end;
        }
        key.clone_into(&mut self.last_key);
    }

    fn close_directories(&mut self, has_ended: impl Fn(usize) -> bool) {
        while let Some((len, names, weight)) = self.open.pop_if(|(len, ..)| has_ended(*len)) {
            if weight > self.largest.weight {
                self.largest =
                    KeyDirectory { prefix: self.last_key[..len].to_owned(), names, weight };
            }
        }
    }

    fn finish(mut self) -> KeyDirectory {
        self.close_directories(|_| true);
        self.largest
    }
}

/// How much the set of keys has changed since a state was loaded.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Turnover {
    /// The sum of the [weights](weight) of all new keys.
    pub(crate) created_weight: u64,
    pub(crate) deletions: u64,
}

/// Watches the largest directory of one state's keyspace.
///
/// A census reads all keys, so it runs only if it may change the verdict. A new key adds at most its own weight to any directory.
#[derive(Debug, Default)]
pub struct Census {
    /// The last result, and the turnover at the start of that census.
    last: Option<(KeyDirectory, Turnover)>,
    pause_end: Duration,
}

impl Census {
    /// When the next census is due, unless it would change nothing.
    #[must_use]
    pub fn next_time(&self, state: &State) -> Option<Duration> {
        let now = state.turnover();
        let is_due = match &self.last {
            None => true,
            Some((_, then)) if self.crowded(state).is_some() => now != *then,
            Some((largest, then)) => {
                largest.weight + (now.created_weight - then.created_weight) > threshold(state)
            }
        };
        is_due.then_some(self.pause_end)
    }

    /// The largest directory, if it has used more than half of the limits of a list.
    #[must_use]
    pub fn crowded(&self, state: &State) -> Option<&KeyDirectory> {
        let (largest, _) = self.last.as_ref()?;
        (largest.weight > threshold(state)).then_some(largest)
    }

    /// Reads all keys. This needs no quorum.
    ///
    /// # Errors
    /// Those of the host. The last result then stays, and the census remains due.
    pub async fn run(&mut self, host: &impl Host) -> Result<(), Error> {
        let began = host.now();
        let turnover = host.state().turnover();
        let mut walk = Walk::new(*host.limits());
        let visit = |key: &str, _| {
            walk.add(key);
            Ok(())
        };
        let scanned = scan(host, "", Consistency::Stale, visit).await;
        let pause = (host.now() - began).saturating_mul(CENSUS_PAUSE_FACTOR);
        self.pause_end = host.now().saturating_add(pause.max(CENSUS_PAUSE_MIN));
        scanned?;
        self.last = Some((walk.finish(), turnover));
        Ok(())
    }
}

fn threshold(state: &State) -> u64 {
    state.limits().answer_bytes_max as u64 / 2
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn the_walk_finds_the_heaviest_list_of_any_keys() {
        let keys = [
            "", "/", "//", "a", "a/", "a/\n", "a/b", "a/b/c", "a/b/ä", "a/bb", "ab/c", "ä/ä/", "ö",
        ];
        let limits = Limits { answer_bytes_max: 500, listed_keys_max: 100, ..Limits::default() };
        for subset in 0..1 << keys.len() {
            let chosen =
                || (0..keys.len()).filter(|bit| subset >> bit & 1 == 1).map(|bit| keys[bit]);
            let names_in = |prefix: &str| -> BTreeSet<String> {
                let rests = chosen().filter_map(|key| key.strip_prefix(prefix));
                let first = |rest: &str| rest.split_inclusive('/').next().unwrap_or("").to_owned();
                rests.map(|rest| prefix.to_owned() + &first(rest)).collect()
            };
            let weight_of = |prefix: &str| -> u64 {
                names_in(prefix).iter().map(|name| weight(name, &limits)).sum()
            };
            let mut walk = Walk::new(limits);
            chosen().for_each(|key| walk.add(key));
            let found = walk.finish();
            let prefixes = ["", "/", "//", "a/", "a/b/", "ab/", "ä/", "ä/ä/"];
            assert_eq!(Some(found.weight), prefixes.into_iter().map(weight_of).max());
            assert_eq!(found.weight, weight_of(&found.prefix));
            assert_eq!(found.names, names_in(&found.prefix).len() as u64);
        }
    }
}
