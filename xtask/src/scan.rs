//! Separates the production code in Rust sources from comments, literals and tests.
//!
//! This module does not parse Rust. It replaces those parts with spaces, so that a check can search the remaining text.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::{Context, Result};

/// Replaces comments, literals and `#[cfg(test)]` items with spaces. Line numbers do not change.
pub(crate) fn production_code(text: &str) -> String {
    let mut code = blank_literals(text);
    while let Some(at) = code.find("#[cfg(test)]") {
        let end = item_end(&code, at + "#[cfg(test)]".len());
        let blanked: String =
            code[at..end].chars().map(|c| if c == '\n' { '\n' } else { ' ' }).collect();
        code.replace_range(at..end, &blanked);
    }
    code
}

/// Returns the end of the item that starts at `from`: after its `;`, or after the brace that closes its body.
fn item_end(code: &str, from: usize) -> usize {
    let mut depth = 0_usize;
    for (offset, c) in code[from..].char_indices() {
        match c {
            ';' if depth == 0 => return from + offset + 1,
            '{' => depth += 1,
            '}' => {
                depth = depth.saturating_sub(1);
                if depth == 0 {
                    return from + offset + 1;
                }
            }
            _ => {}
        }
    }
    code.len()
}

/// Replaces comments and string, byte-string, raw-string and character literals with spaces.
fn blank_literals(text: &str) -> String {
    let chars: Vec<char> = text.chars().collect();
    let mut out = String::with_capacity(text.len());
    let mut at = 0;
    while at < chars.len() {
        let end = literal_end(&chars, at);
        if end == at {
            out.push(chars[at]);
            at += 1;
        } else {
            out.extend(chars[at..end].iter().map(|c| if *c == '\n' { '\n' } else { ' ' }));
            at = end;
        }
    }
    out
}

/// Returns the end of the comment or literal that starts at `at`, or `at` if none starts there.
fn literal_end(chars: &[char], at: usize) -> usize {
    let starts = |what: &str| what.chars().enumerate().all(|(i, c)| chars.get(at + i) == Some(&c));
    let word_before = at > 0 && (chars[at - 1].is_alphanumeric() || chars[at - 1] == '_');
    if starts("//") {
        return (at..chars.len()).find(|i| chars[*i] == '\n').unwrap_or(chars.len());
    }
    if starts("/*") {
        return comment_end(chars, at);
    }
    if chars[at] == 'r' && (!word_before || chars[at - 1] == 'b') {
        let hashes = chars[at + 1..].iter().take_while(|c| **c == '#').count();
        if chars.get(at + 1 + hashes) == Some(&'"') {
            return raw_end(chars, at + 2 + hashes, hashes);
        }
    }
    if chars[at] == '"' {
        return quoted_end(chars, at + 1, '"');
    }
    if chars[at] == '\'' {
        // A quote starts a character literal or a lifetime. Only a literal continues with an escape, or with one
        // character and a closing quote.
        let escaped = chars.get(at + 1) == Some(&'\\');
        if escaped || chars.get(at + 2) == Some(&'\'') {
            return quoted_end(chars, at + 1, '\'');
        }
    }
    at
}

fn quoted_end(chars: &[char], from: usize, quote: char) -> usize {
    let mut at = from;
    while at < chars.len() {
        match chars[at] {
            '\\' => at += 2,
            c if c == quote => return at + 1,
            _ => at += 1,
        }
    }
    chars.len()
}

fn raw_end(chars: &[char], from: usize, hashes: usize) -> usize {
    (from..chars.len())
        .find(|i| chars[*i] == '"' && (1..=hashes).all(|h| chars.get(i + h) == Some(&'#')))
        .map_or(chars.len(), |i| i + 1 + hashes)
}

fn comment_end(chars: &[char], from: usize) -> usize {
    let (mut depth, mut at) = (0_usize, from);
    while at + 1 < chars.len() {
        match (chars[at], chars[at + 1]) {
            ('/', '*') => {
                depth += 1;
                at += 2;
            }
            ('*', '/') => {
                depth -= 1;
                at += 2;
                if depth == 0 {
                    return at;
                }
            }
            _ => at += 1,
        }
    }
    chars.len()
}

/// Returns the files that contain only tests: the modules declared with `#[cfg(test)] mod name;` and their submodules.
pub(crate) fn test_files<'a>(files: &[&'a str], root: &Path) -> Result<BTreeSet<&'a str>> {
    let mut modules = Vec::new();
    for file in files {
        let text = std::fs::read_to_string(root.join(file)).with_context(|| (*file).to_owned())?;
        let code = blank_literals(&text);
        let stem = Path::new(file).file_stem().and_then(|stem| stem.to_str()).unwrap_or_default();
        let parent = file.rsplit_once('/').map_or("", |(parent, _)| parent);
        let base = match stem {
            "lib" | "main" | "mod" => parent.to_owned(),
            _ => format!("{parent}/{stem}"),
        };
        for part in code.split("#[cfg(test)]").skip(1) {
            let item = part.split([';', '{']).next().unwrap_or_default();
            if let Some(name) = item.split_whitespace().skip_while(|word| *word != "mod").nth(1) {
                modules.push(format!("{base}/{name}"));
            }
        }
    }
    let below = |file: &str| {
        modules.iter().any(|module| {
            file.strip_prefix(module.as_str())
                .is_some_and(|rest| rest == ".rs" || rest.starts_with('/'))
        })
    };
    Ok(files.iter().copied().filter(|file| below(file)).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lines_with_x(text: &str) -> Vec<usize> {
        let code = production_code(text);
        (1..).zip(code.lines()).filter(|(_, line)| line.contains('X')).map(|(at, _)| at).collect()
    }

    #[test]
    fn blanks_comments_literals_and_tests() {
        let text = "// X\n/* X /* X */ */ const A: &str = \"X\"; const R: &str = r#\"X\"#;\n\
                    const C: char = '\"';\n#[cfg(test)]\nmod tests {\n fn f() { X }\n}\n";
        assert!(lines_with_x(text).is_empty());
    }

    #[test]
    fn keeps_code_after_a_test_module_in_its_line() {
        assert_eq!(lines_with_x("#[cfg(test)]\nmod tests { fn f() {} }\nfn g() { X }\n"), [3]);
    }

    #[test]
    fn a_lifetime_does_not_start_a_literal() {
        assert_eq!(lines_with_x("fn f<'a>(y: &'a str) { X }"), [1]);
    }
}
