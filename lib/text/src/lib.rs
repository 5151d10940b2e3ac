//! Text that people write and read.
//!
//! | to | use |
//! |---|---|
//! | read a file that a person has saved | [`file::read`], or [`file::secret`] for a password or a token |
//! | read the lines that a person types or pipes into a command | [`lines::Lines`] |
//! | put a user's name, path or key into a command that is printed | [`shell::word`] |
//! | put a user's bytes into a sentence or a table | [`printable`] |
//! | log or store a text that may quote a secret | [`secrets::hide`] |
//!
//! Keys and values that a command outputs as data are bytes, and use none of these.

pub mod file;
pub mod lines;
pub mod secrets;
pub mod shell;

/// Shows bytes on one line of a terminal. Text stays as it is. Control characters, characters that reorder a line, and bytes that are
/// not UTF-8 become escapes such as `\n` and `\xff`.
#[must_use]
pub fn printable(bytes: impl AsRef<[u8]>) -> String {
    escape(bytes.as_ref(), is_unprintable)
}

/// Whether a terminal would obey this character instead of showing it.
fn is_unprintable(c: char) -> bool {
    c.is_control() || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

fn escape(bytes: &[u8], needs_escape: fn(char) -> bool) -> String {
    let mut shown = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        for c in chunk.valid().chars() {
            if needs_escape(c) {
                let mut buffer = [0; 4];
                shown.extend(c.encode_utf8(&mut buffer).as_bytes().escape_ascii().map(char::from));
            } else {
                shown.push(c);
            }
        }
        shown.extend(chunk.invalid().escape_ascii().map(char::from));
    }
    shown
}

#[cfg(test)]
mod tests {
    use super::printable;

    #[test]
    fn text_is_unchanged() {
        assert_eq!(printable("grüße \"€\" a\\b"), "grüße \"€\" a\\b");
    }

    #[test]
    fn a_terminal_gets_no_command_and_no_byte_is_lost() {
        assert_eq!(printable(b"a\x1b[2J\n\xff\xc3"), r"a\x1b[2J\n\xff\xc3");
        assert_eq!(printable("\u{9b}\u{202e}"), r"\xc2\x9b\xe2\x80\xae");
    }
}
