//! What the URL of a backup means, whatever its spelling. All code that compares two such URLs uses [`StoreUrl`].
//!
//! Only the text counts. So a symbolic link, or a second host name of a server, names another store.

use std::collections::BTreeMap;

use percent_encoding::percent_decode_str;
use url::Url;

/// A URL without its spelling. Two are equal if they name the same store with the same options.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoreUrl {
    store: Store,
    /// The options that say how to reach the store, or how to write to it.
    access: BTreeMap<String, String>,
}

/// The parts of a URL that decide where the objects are.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Store {
    scheme: String,
    bucket: String,
    path: Vec<Vec<u8>>,
    endpoint: Option<String>,
    account: Option<String>,
}

impl StoreUrl {
    /// Does not validate the text. One that is no URL equals only itself.
    #[must_use]
    pub fn new(text: &str) -> Self {
        let Ok(url) = Url::parse(text) else {
            let store = Store { bucket: text.to_owned(), ..Store::default() };
            return Self { store, ..Self::default() };
        };
        let path: Vec<u8> = percent_decode_str(url.path()).collect();
        let parts = path.split(|&byte| byte == b'/').filter(|&part| !matches!(part, b"" | b"."));
        let mut access: BTreeMap<_, _> = url.query_pairs().into_owned().collect();
        let store = Store {
            scheme: url.scheme().to_owned(),
            bucket: url.host_str().unwrap_or_default().to_owned(),
            path: parts.map(<[u8]>::to_vec).collect(),
            endpoint: access.remove("endpoint").map(plain_endpoint),
            account: access.remove("account"),
        };
        Self { store, access }
    }

    /// Whether both URLs reach the same objects, perhaps with other options such as `region` or `ca_file`.
    #[must_use]
    pub fn is_same_store(&self, other: &Self) -> bool {
        self.store == other.store
    }
}

/// An endpoint in lowercase, without a default port and a final slash.
fn plain_endpoint(text: String) -> String {
    Url::parse(&text).map_or(text, |url| url.as_str().trim_end_matches('/').to_owned())
}

#[cfg(test)]
mod tests {
    use super::StoreUrl;

    /// Each row has the spellings of one store.
    const STORES: &[&[&str]] = &[
        &["file:///b", "file:///b/", "file:////b//", "file:///./b/.", "FILE:///b", "file:///%62"],
        &["file:///B"],
        &["file:///b/c", "file:///b//c", "file:///b%2Fc"],
        &["file:///My Backups", "file:///My%20Backups/"],
        &["s3://b", "s3://b/", "S3://b?", "s3://b/."],
        &["s3://b/c", "s3://b/c/", "s3://b/./c"],
        &["gs://b/c"],
        &["s3://b/cd"],
        &[
            "s3://b?endpoint=https://h&region=eu",
            "s3://b/?region=%65u&endpoint=https%3A%2F%2FH:443/",
        ],
        &["s3://b?endpoint=https://other&region=eu"],
        &["az://b?account=x"],
        &["az://b?account=y"],
        &["no URL"],
        &["another"],
    ];

    #[test]
    fn spellings_are_equal_and_stores_are_not() {
        let all = STORES
            .iter()
            .enumerate()
            .flat_map(|(row, urls)| urls.iter().map(move |url| (row, url)));
        for (row, url) in all.clone() {
            for (other_row, other) in all.clone() {
                let pair = [url, other].map(|text| StoreUrl::new(text));
                assert_eq!(pair[0] == pair[1], row == other_row, "{url} {other}");
                assert_eq!(pair[0].is_same_store(&pair[1]), row == other_row, "{url} {other}");
            }
        }
    }

    #[test]
    fn other_options_reach_the_same_store() {
        let plain = StoreUrl::new("s3://b/c");
        let other = StoreUrl::new("s3://b/c/?ca_file=/ca.crt&region=eu&sse=AES256");
        assert!(plain != other && plain.is_same_store(&other));
    }
}
