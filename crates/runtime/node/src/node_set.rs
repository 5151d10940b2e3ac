//! The settings of nodes that all have the same arguments. [`control::bootstrap`] describes how they form a cluster.

use net::Url;
use ring::hmac;

/// Stands for the number of a node in the pattern of the peer URLs.
const NUMBER: &str = "{}";

/// The maximum size of a set. It is limited because a joining node asks all nodes at the same time.
const NODES_MAX: usize = 256;

/// The minimum length of the secret. Anyone who sees a signature can guess secrets offline.
const SECRET_BYTES_MIN: usize = 16;

/// Nodes whose names and peer URLs differ only in a number, like the pods of a StatefulSet.
#[derive(Clone, Debug)]
pub struct NodeSet {
    /// The name of each node without its number.
    prefix: String,
    /// The number of this node.
    number: usize,
    pattern: String,
    expected: usize,
    /// The key for signatures. Its `Debug` output shows only the algorithm.
    pub(crate) key: hmac::Key,
}

impl NodeSet {
    /// The set of the node with this name. `pattern` is a peer URL with `{}` instead of the number.
    ///
    /// # Errors
    /// A message for the operator.
    pub fn new(name: &str, pattern: &str, expected: usize, secret: &[u8]) -> Result<Self, String> {
        let prefix = name.trim_end_matches(|letter: char| letter.is_ascii_digit());
        let number =
            name[prefix.len()..].parse().ok().filter(|number| format!("{prefix}{number}") == name);
        let number = number
            .ok_or("with --peers, --name must end in the number of this node, as in quorate-0")?;
        if !pattern.contains(NUMBER) {
            return Err(
                "--peers needs {} for the number of a node, as in http://quorate-{}.example:2380"
                    .to_owned(),
            );
        }
        if !(1..=NODES_MAX).contains(&expected) {
            return Err(format!("--expected-nodes must be between 1 and {NODES_MAX}"));
        }
        if secret.len() < SECRET_BYTES_MIN {
            return Err(format!(
                "--cluster-secret-file needs at least {SECRET_BYTES_MIN} random characters"
            ));
        }
        let key = hmac::Key::new(hmac::HMAC_SHA256, secret);
        let set =
            Self { prefix: prefix.to_owned(), number, pattern: pattern.to_owned(), expected, key };
        for url in set.urls().into_iter().chain([set.own_url()]) {
            // The catalog compares URLs as text.
            let parsed: Url = url.parse().map_err(|error| format!("--peers: {error}"))?;
            if parsed.to_string() != url {
                return Err(format!("--peers: write {url} as {parsed}"));
            }
        }
        Ok(set)
    }

    /// The peer URL of this node.
    #[must_use]
    pub fn own_url(&self) -> String {
        self.url(self.number)
    }

    pub(crate) fn name(&self, number: usize) -> String {
        format!("{}{number}", self.prefix)
    }

    pub(crate) fn url(&self, number: usize) -> String {
        self.pattern.replace(NUMBER, &number.to_string())
    }

    /// The peer URLs of the expected nodes by their numbers.
    pub(crate) fn urls(&self) -> Vec<String> {
        (0..self.expected).map(|number| self.url(number)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_name_selects_the_url() {
        let set = |name, pattern| NodeSet::new(name, pattern, 3, &[7; SECRET_BYTES_MIN]);
        let own = set("db2-12", "http://db2-{}.peers:2380").unwrap();
        assert_eq!(own.own_url(), "http://db2-12.peers:2380");
        assert_eq!(own.name(0), "db2-0");
        for (name, pattern) in [
            ("db", "http://{}:1"),
            ("db-01", "http://{}:1"),
            ("db-1", "http://db:1"),
            ("db-1", "db-{}"),
        ] {
            assert!(set(name, pattern).is_err(), "{name} {pattern}");
        }
        assert!(NodeSet::new("db-1", "http://db-{}:1", 3, b"short").is_err());
    }
}
