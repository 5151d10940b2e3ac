//! The hosts of a certificate, as people write them. A certificate can contain any text as a host, which no client would ever match.

use std::net::IpAddr;

use url::{Host, Url};

/// The limits of a host name, and of each of its labels (RFC 1035 §2.3.4).
const NAME_BYTES_MAX: usize = 253;
const LABEL_BYTES_MAX: usize = 63;

/// The host names and IP addresses in one argument. There is at least one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Hosts(pub(super) Vec<String>);

/// Parses a list with commas or spaces. An item may have the scheme and the port of its URL, which a certificate does not restrict.
pub(super) fn parse_hosts(text: &str) -> Result<Hosts, String> {
    let mut hosts = Vec::new();
    for item in text.split(|c: char| c == ',' || c.is_whitespace()).filter(|one| !one.is_empty()) {
        hosts.push(parse_host(item).ok_or_else(|| {
            format!("{item:?} is no host: write it like 10.0.0.1, ::1, db.example or *.db.example")
        })?);
    }
    if hosts.is_empty() {
        return Err("expected a host name or an IP address".to_owned());
    }
    Ok(Hosts(hosts))
}

fn parse_host(item: &str) -> Option<String> {
    if let Ok(address) = item.parse::<IpAddr>() {
        return Some(address.to_string());
    }
    let authority = item.strip_prefix("https://").or(item.strip_prefix("http://")).unwrap_or(item);
    let authority = authority.strip_suffix('/').unwrap_or(authority);
    if authority.contains(['/', '\\', '@', '?', '#', '%']) {
        return None;
    }
    match Url::parse(&format!("https://{authority}")).ok()?.host()? {
        Host::Ipv6(address) => Some(address.to_string()),
        // A URL can also have forms such as 10.1 and 010.0.0.1, which are more likely mistakes.
        Host::Ipv4(address) => {
            Some(address.to_string()).filter(|plain| authority.split(':').next() == Some(plain))
        }
        Host::Domain(name) => {
            let name = name.strip_suffix('.').unwrap_or(name);
            let mut labels = name.strip_prefix("*.").unwrap_or(name).split('.');
            (name.len() <= NAME_BYTES_MAX && labels.all(is_label)).then(|| name.to_owned())
        }
    }
}

fn is_label(label: &str) -> bool {
    (1..=LABEL_BYTES_MAX).contains(&label.len())
        && !label.starts_with('-')
        && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_and_urls_give_their_hosts() {
        for (text, expected) in [
            ("127.0.0.1,localhost", "127.0.0.1 localhost"),
            (" a, b c,\r\n", "a b c"),
            ("https://10.0.0.1:2379/,http://DB.example:2380", "10.0.0.1 db.example"),
            ("::1,[::1],[fd00::a]:2379,https://[::1]:2379", "::1 ::1 fd00::a ::1"),
            ("*.etcd.example,db.example.,my_db:2379", "*.etcd.example db.example my_db"),
        ] {
            assert_eq!(parse_hosts(text).unwrap().0.join(" "), expected);
        }
    }

    #[test]
    fn what_no_client_could_match_is_refused() {
        let wrong = "10.0.0.0/8 10.0.0.256 10.0.1 010.0.0.1 a;b a..b * a.*.b DNS:db IP:10.0.0.1 m1=https://db:2380 \
                     unix://db:2379 https://db/path root@db fe80::1%eth0 [db] 'db' -db db:99999 bücher.example ,";
        for text in wrong.split(' ').chain([""]) {
            assert!(parse_hosts(text).is_err(), "{text}: {:?}", parse_hosts(text));
        }
    }
}
