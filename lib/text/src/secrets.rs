//! Hides the secrets in a text that is logged, stored or shown as an error.
//!
//! | form | example | becomes |
//! |---|---|---|
//! | the user and password of a URL | `s3://id:secret@bucket` | `s3://(hidden)@bucket` |
//! | a setting whose name shows a secret | `?sig=abc`, `AWS_SECRET_ACCESS_KEY=abc` | `?sig=(hidden)` |
//! | a private key in PEM | `-----BEGIN PRIVATE KEY-----...` | its first and last line |
//! | a key of 64 hexadecimal digits | | `(hidden)` |
//!
//! Caveat: A bare password has no form. Code that may have one in place of a name or a path must not quote it.

use std::borrow::Cow;
use std::ops::Range;

/// What replaces a secret.
pub const HIDDEN: &str = "(hidden)";

/// A setting is secret if its name ends with one of these, in any case, and with `-` or `_`.
const SECRET_NAMES: [&str; 10] = [
    "secret",
    "password",
    "sig",
    "signature",
    "access_key",
    "account_key",
    "accountkey",
    "sas_key",
    "session_token",
    "security_token",
];

const KEY_DIGITS: usize = 64;

/// Replaces each secret by [`HIDDEN`]. Borrows the text if it has none. A line of JSON remains valid, because no secret includes a double
/// quote. The time is linear in the length of the text.
#[must_use]
pub fn hide(text: &str) -> Cow<'_, str> {
    let mut secrets: Vec<_> = url_users(text)
        .chain(settings(text))
        .chain(private_keys(text))
        .chain(hexadecimal_keys(text))
        .collect();
    for secret in &mut secrets {
        // The backslash belongs to the quote that follows.
        secret.end = secret.start + text[secret.clone()].trim_end_matches('\\').len();
    }
    secrets.retain(|secret| !secret.is_empty());
    if secrets.is_empty() {
        return Cow::Borrowed(text);
    }
    secrets.sort_by_key(|secret| secret.start);
    let mut shown = String::new();
    let mut done = 0;
    for secret in secrets {
        if secret.start >= done {
            shown.push_str(&text[done..secret.start]);
            shown.push_str(HIDDEN);
        }
        done = done.max(secret.end);
    }
    Cow::Owned(shown + &text[done..])
}

/// The parts of `text` that follow a `marker`, each up to the next one, and their positions.
fn after_each<'a>(text: &'a str, marker: &'static str) -> impl Iterator<Item = (usize, &'a str)> {
    text.match_indices(marker).map(move |(at, _)| at + marker.len()).zip(text.split(marker).skip(1))
}

/// The beginning of `text`, before the first quote or character for which `ends` is true.
fn until(text: &str, ends: impl Fn(char) -> bool) -> &str {
    text.split(|c| c == '"' || ends(c)).next().unwrap_or_default()
}

fn url_users(text: &str) -> impl Iterator<Item = Range<usize>> {
    after_each(text, "://").filter_map(|(start, rest)| {
        let (user, _) = until(rest, char::is_whitespace).rsplit_once('@')?;
        // A password may have slashes, but `@` after a host and its port belongs to the path.
        let is_path = user.split_once('/').is_some_and(|(host, _)| {
            host.rsplit_once(':').is_none_or(|(_, port)| port.parse::<u16>().is_ok())
        });
        (!is_path).then_some(start..start + user.len())
    })
}

fn settings(text: &str) -> impl Iterator<Item = Range<usize>> {
    // A value may itself have `=`, so the search continues after it.
    let mut done = 0;
    text.match_indices('=').filter_map(move |(at, _)| {
        let before = text.get(done..at)?;
        done = at + 1;
        // Files with credentials have spaces on both sides.
        let is_spaced = before.ends_with(' ') && text[done..].starts_with(' ');
        let before = &before[..before.len() - usize::from(is_spaced)];
        let name =
            before.rsplit(|c: char| !c.is_ascii_alphanumeric() && c != '_' && c != '-').next()?;
        let name = name.to_ascii_lowercase().replace('-', "_");
        if !SECRET_NAMES.iter().any(|secret| name.ends_with(secret)) {
            return None;
        }
        let start = done + usize::from(is_spaced);
        done = start + until(&text[start..], |c| c.is_whitespace() || "&,;".contains(c)).len();
        Some(start..done)
    })
}

fn private_keys(text: &str) -> impl Iterator<Item = Range<usize>> {
    after_each(text, "-----BEGIN ").filter_map(|(start, rest)| {
        let (label, rest) = until(rest, |_| false).split_once("-----")?;
        // The text may have been cut before the last line.
        let key = rest.split_once("-----END ").map_or(rest.trim_end(), |(key, _)| key);
        let start = start + label.len() + "-----".len();
        label.contains("PRIVATE KEY").then_some(start..start + key.len())
    })
}

fn hexadecimal_keys(text: &str) -> impl Iterator<Item = Range<usize>> {
    let mut next = 0;
    text.as_bytes().split(|byte| !byte.is_ascii_alphanumeric()).filter_map(move |word| {
        let range = next..next + word.len();
        next = range.end + 1;
        let is_key = word.len() == KEY_DIGITS && word.iter().all(u8::is_ascii_hexdigit);
        // The directories of containers have such names.
        (is_key && !text[range.end..].starts_with('/')).then_some(range)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_form_of_a_secret_is_hidden() {
        let key = "1f".repeat(32);
        for (text, shown) in [
            ("http://a:1,https://u:p@ß@b:2 fails", "http://a:1,https://(hidden)@b:2 fails"),
            ("s3://id:se/cret@bucket/x", "s3://(hidden)@bucket/x"),
            ("https://a/b?sv=1&sig=c%3D=&se=2", "https://a/b?sv=1&sig=(hidden)&se=2"),
            (
                "/x/AWS_SECRET_ACCESS_KEY=a/b= is missing",
                "/x/AWS_SECRET_ACCESS_KEY=(hidden) is missing",
            ),
            (
                "aws_secret_access_key = abc\nregion = x",
                "aws_secret_access_key = (hidden)\nregion = x",
            ),
            (
                "-----BEGIN EC PRIVATE KEY-----\nAB==\n-----END EC PRIVATE KEY-----: no file",
                "-----BEGIN EC PRIVATE KEY-----(hidden)-----END EC PRIVATE KEY-----: no file",
            ),
            ("-----BEGIN PRIVATE KEY----- AB\n", "-----BEGIN PRIVATE KEY-----(hidden)\n"),
            (&format!("cannot read /ä/{key}: no file"), "cannot read /ä/(hidden): no file"),
            (&format!("s3://a:{key}@b?password={key}"), "s3://(hidden)@b?password=(hidden)"),
            (r#"{"a":"\"password=x\"","b":"c@d"}"#, r#"{"a":"\"password=(hidden)\"","b":"c@d"}"#),
        ] {
            assert_eq!(hide(text), shown);
            assert_eq!(hide(shown), shown);
        }
    }

    #[test]
    fn other_texts_are_borrowed() {
        for text in [
            "",
            "http://a:1/b@c file:///home/a@b and a@b",
            "--auth-token=jwt,priv-key=/a --root-password-file=/b password= =",
            "-----BEGIN CERTIFICATE-----\nAB\n-----END CERTIFICATE-----",
            &format!("/containers/{}/data", "1f".repeat(32)),
        ] {
            assert!(matches!(hide(text), Cow::Borrowed(_)), "{text}");
        }
    }
}
