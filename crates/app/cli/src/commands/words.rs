//! Parses lines like the interactive commands of etcdctl, with the quoted strings of Go. Lines and words are bytes.
//!
//! Two things differ, because etcdctl changes the data there: it drops a quote that has no partner, and it replaces the bytes in double
//! quotes that are not UTF-8. This module refuses the first, and keeps the second.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt as _;

/// Splits a line at the whitespace of ASCII. A word that begins with `"` is a string with Go's escapes, and one that begins with `'` is a
/// string without escapes. In any other word, quotes and backslashes are ordinary characters.
///
/// # Errors
/// If a string has no closing quote or contains an invalid escape.
pub(crate) fn split(line: &[u8]) -> Result<Vec<OsString>, String> {
    let mut words = Vec::new();
    let mut rest = line.trim_ascii_start();
    while let Some((first, after_first)) = rest.split_first() {
        let (word, after) = match first {
            b'"' => with_escapes(after_first)?,
            b'\'' => until_quote(b'\'', after_first)?,
            _ => {
                let end = rest.iter().position(u8::is_ascii_whitespace).unwrap_or(rest.len());
                (rest[..end].to_vec(), &rest[end..])
            }
        };
        words.push(OsString::from_vec(word));
        rest = after.trim_ascii_start();
    }
    Ok(words)
}

/// Removes all whitespace of Unicode from both ends of a line.
pub(crate) fn trim(line: &[u8]) -> &[u8] {
    let start = line.utf8_chunks().next().map_or("", |chunk| chunk.valid());
    let line = &line[start.len() - start.trim_start().len()..];
    let last = line.utf8_chunks().last().filter(|chunk| chunk.invalid().is_empty());
    let end = last.map_or("", |chunk| chunk.valid());
    &line[..line.len() - (end.len() - end.trim_end().len())]
}

/// A string, and the text after its closing quote.
type Unquoted<'a> = Result<(Vec<u8>, &'a [u8]), String>;

/// Parses a string of Go, in double quotes or backquotes, at the start of `text`.
///
/// # Errors
/// If `text` does not start with a string, or if the string is invalid.
pub(crate) fn unquote(text: &[u8]) -> Unquoted<'_> {
    match text {
        [b'"', rest @ ..] => with_escapes(rest),
        [b'`', rest @ ..] => until_quote(b'`', rest),
        _ => Err("the key and the value need double quotes".to_owned()),
    }
}

fn unclosed(quote: u8) -> String {
    format!("the closing {} is missing", char::from(quote))
}

fn until_quote(quote: u8, text: &[u8]) -> Unquoted<'_> {
    let end = text.iter().position(|&byte| byte == quote).ok_or_else(|| unclosed(quote))?;
    Ok((text[..end].to_vec(), &text[end + 1..]))
}

fn with_escapes(mut text: &[u8]) -> Unquoted<'_> {
    let mut string = Vec::new();
    loop {
        text = match text {
            [] => return Err(unclosed(b'"')),
            [b'"', rest @ ..] => return Ok((string, rest)),
            [b'\\', rest @ ..] => push_escape(rest, &mut string).ok_or_else(|| {
                let start = text::printable(&rest[..rest.len().min(1)]);
                format!("the escape that begins with \\{start} is invalid: write a backslash as \\\\, or use single quotes")
            })?,
            [byte, rest @ ..] => {
                string.push(*byte);
                rest
            }
        };
    }
}

/// Appends what the `text` after a backslash means. Returns the rest of the text, or `None` if the escape is invalid.
fn push_escape<'a>(text: &'a [u8], string: &mut Vec<u8>) -> Option<&'a [u8]> {
    let (&kind, rest) = text.split_first()?;
    let (code, rest) = match kind {
        b'a' => (7, rest),
        b'b' => (8, rest),
        b't' => (9, rest),
        b'n' => (10, rest),
        b'v' => (11, rest),
        b'f' => (12, rest),
        b'r' => (13, rest),
        b'\\' | b'"' | b'\'' => (kind.into(), rest),
        b'0'..=b'7' => number(text, 3, 8)?,
        b'x' => number(rest, 2, 16)?,
        b'u' => number(rest, 4, 16)?,
        b'U' => number(rest, 8, 16)?,
        _ => return None,
    };
    if matches!(kind, b'u' | b'U') {
        string.extend_from_slice(char::from_u32(code)?.encode_utf8(&mut [0; 4]).as_bytes());
    } else {
        string.push(code.try_into().ok()?);
    }
    Some(rest)
}

fn number(text: &[u8], digits: usize, radix: u32) -> Option<(u32, &[u8])> {
    let (digits, rest) = text.split_at_checked(digits)?;
    let mut number = 0;
    for &digit in digits {
        number = number * radix + char::from(digit).to_digit(radix)?;
    }
    Some((number, rest))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(line: impl AsRef<[u8]>) -> Vec<Vec<u8>> {
        split(line.as_ref()).unwrap().into_iter().map(OsString::into_vec).collect()
    }

    #[test]
    fn words_are_split_at_whitespace_outside_quotes() {
        let expected = ["put", "a \"b\"\n", "c \"d\"", "é\u{a0}x"].map(str::as_bytes);
        assert_eq!(words("put  \"a \\\"b\\\"\\n\" 'c \"d\"'\té\u{a0}x"), expected);
        assert!(words("  ").is_empty());
    }

    #[test]
    fn quotes_inside_a_word_are_kept() {
        assert_eq!(words(r#"a="b" {"c":'\n'}"#), [&br#"a="b""#[..], br#"{"c":'\n'}"#]);
    }

    #[test]
    fn an_escape_is_a_byte_unless_it_names_a_character() {
        assert_eq!(words(r#""\xff\377\000\u00ff""#), [b"\xff\xff\0\xc3\xbf"]);
        assert_eq!(words(b"\xff '\xff' \"\xff\""), [b"\xff"; 3]);
    }

    #[test]
    fn invalid_strings_are_refused() {
        for bad in ["\"abc", "'abc", r#""\q""#, r#""\x4""#, r#""\400""#, r#""\ud800""#, "\"\\"] {
            assert!(split(bad.as_bytes()).is_err(), "{bad}");
        }
    }

    #[test]
    fn the_text_after_a_quoted_string_is_returned() {
        assert_eq!(unquote(br#""k") = "v""#).unwrap(), (b"k".to_vec(), &br#") = "v""#[..]));
        assert_eq!(unquote(br"`\n`").unwrap().0, br"\n");
    }

    #[test]
    fn only_whitespace_is_trimmed() {
        assert_eq!(trim(b"\xc2\xa0 a \xa0 \xc2\x85"), b"a \xa0");
        assert_eq!(trim(b"\xff \xff"), b"\xff \xff");
        assert_eq!(trim(b" \t"), b"");
    }
}
