//! Words for commands that a user copies into a shell.

use crate::{escape, is_unprintable};

/// Quotes bytes, if necessary, so that a shell passes exactly them as one argument.
///
/// Bytes that a terminal cannot show get the form `$'a\nb'` of POSIX.1-2024. No argument can contain a zero byte.
#[must_use]
pub fn word(bytes: impl AsRef<[u8]>) -> String {
    let bytes = bytes.as_ref();
    match str::from_utf8(bytes) {
        Ok(text) if !text.contains(is_unprintable) => {
            shlex::try_quote(text).expect("only a zero byte cannot be quoted").into_owned()
        }
        _ => format!("$'{}'", escape(bytes, |c| is_unprintable(c) || c == '\'' || c == '\\')),
    }
}

/// Like [`word`], for a path.
#[must_use]
pub fn path(path: impl AsRef<std::path::Path>) -> String {
    word(path.as_ref().as_os_str().as_encoded_bytes())
}

#[cfg(test)]
mod tests {
    use super::word;

    #[test]
    fn plain_words_get_no_quotes() {
        assert_eq!(word("s3://bucket/team-a_1.db"), "s3://bucket/team-a_1.db");
    }

    #[test]
    fn a_shell_reads_the_same_bytes() {
        let words: [&[u8]; 7] = [
            b"",
            b"My Backups/Mon; echo hi",
            b"it's $HOME `id` \\ \"!x\"",
            b"~/*",
            b"a\n'b'\\\x1bc",
            b"\xff\x80A",
            "grüße\u{202e}".as_bytes(),
        ];
        for bytes in words {
            let script = format!("set -- {}; printf '%s:%s' $# \"$1\"", word(bytes));
            let output = std::process::Command::new("bash").args(["-c", &script]).output().unwrap();
            assert_eq!(output.stdout, [b"1:", bytes].concat(), "{script}");
        }
    }
}
