//! The URLs that a keyspace advertises instead of those of the nodes.

use url::Url;

/// Each node has the records of all keyspaces, so the setting must be short.
const TEXT_BYTES_MAX: usize = 1024;

/// Why a text is not a valid list of URLs.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ClientUrlsError {
    /// The text exceeds its limit.
    #[error("a list of URLs has at most {TEXT_BYTES_MAX} bytes")]
    TooLong,
    /// This item has another scheme than `http` and `https`, or more than a host and a port.
    #[error("{0:?} is no URL for clients: write it like https://team-a.example:2379")]
    Invalid(String),
}

/// Parses URLs that are separated by commas. Each result has a port, because etcd's clients add none.
///
/// # Errors
/// The first problem.
pub fn parse_client_urls(text: &str) -> Result<Vec<String>, ClientUrlsError> {
    if text.len() > TEXT_BYTES_MAX {
        return Err(ClientUrlsError::TooLong);
    }
    let items = text.split(',').map(str::trim).filter(|item| !item.is_empty());
    items.map(|item| parse(item).ok_or_else(|| ClientUrlsError::Invalid(item.to_owned()))).collect()
}

fn parse(text: &str) -> Option<String> {
    let url = Url::parse(text).ok()?;
    let port = url.port_or_known_default().filter(|&port| port > 0)?;
    let plain = format!("{}://{}:{port}", url.scheme(), url.host_str()?);
    let has_nothing_else = Url::parse(&plain).ok()? == url && !text.contains(char::is_whitespace);
    (has_nothing_else && ["http", "https"].contains(&url.scheme())).then_some(plain)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_get_a_port_and_other_texts_are_refused() {
        let urls = parse_client_urls("https://LB.example/, http://[::1]:2479,").unwrap();
        assert_eq!(urls, ["https://lb.example:443", "http://[::1]:2479"]);
        assert_eq!(parse_client_urls(""), Ok(Vec::new()));
        for text in [
            "lb.example",
            "lb.example:2379",
            "ftp://lb:21",
            "http://lb:0",
            "http://lb:2379/team-a",
            "http://root:secret@lb:2379",
            "http://a:1 http://b:1",
            "http://a\nb:1",
        ] {
            assert_eq!(parse_client_urls(text), Err(ClientUrlsError::Invalid(text.to_owned())));
        }
    }
}
