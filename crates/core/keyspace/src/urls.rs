//! The peer URLs of members, with the syntax that etcd accepts.

use crate::error::Error;

/// Validates and sorts the URLs of a member. Valid URLs have the scheme `http` or `https`, a host, a port and no path,
/// or the scheme `unix` or `unixs`.
///
/// # Errors
/// [`Error::MemberBadUrls`] if there is no URL, or if one is invalid.
pub fn parse_urls(urls: &[String]) -> Result<Vec<String>, Error> {
    let mut parsed = Vec::with_capacity(urls.len());
    for url in urls {
        parsed.push(parse_url(url.trim()).ok_or(Error::MemberBadUrls)?);
    }
    parsed.sort_unstable();
    if parsed.is_empty() { Err(Error::MemberBadUrls) } else { Ok(parsed) }
}

fn parse_url(url: &str) -> Option<String> {
    let (scheme, rest) = url.split_once(':')?;
    let scheme = scheme.to_ascii_lowercase();
    let bad = |c: char| c.is_ascii_control() || " {}|\\^`%?#".contains(c);
    if rest.chars().any(bad) {
        return None;
    }
    match scheme.as_str() {
        "http" | "https" => {
            let authority = rest.strip_prefix("//")?;
            let (host, port) = authority.rsplit_once(':')?;
            let bracketed = host.starts_with('[') && host.ends_with(']');
            let plain = !host.contains([':', '/', '[', ']']);
            let good = (bracketed || plain) && port.bytes().all(|byte| byte.is_ascii_digit());
            good.then(|| format!("{scheme}://{authority}"))
        }
        "unix" | "unixs" => Some(format!("{scheme}:{rest}")),
        _ => None,
    }
}
