//! Checks that the relative links of all Markdown pages point to existing files, and that the functions in their tables
//! exist.

use std::ops::Range;

use anyhow::{Result, bail};

use crate::run::{program, root};

/// # Errors
/// If a link is broken; the error lists all broken links.
pub(crate) fn check() -> Result<()> {
    let listing =
        program("git", &["ls-files", "--cached", "--others", "--exclude-standard", "*.md"])
            .output()?;
    let (mut links, mut errors) = (0_usize, Vec::new());
    for page in listing.lines() {
        let path = root().join(page);
        let Ok(text) = std::fs::read_to_string(&path) else { continue };
        for target in targets(&text) {
            links += 1;
            let file = target.split('#').next().unwrap_or_default();
            let base = path.parent().map_or_else(root, std::path::Path::to_path_buf);
            if !file.is_empty() && !base.join(file).exists() {
                errors.push(format!("{page}: {target} does not exist"));
            }
        }
        for (function, file) in functions(&text) {
            let source = std::fs::read_to_string(root().join(file)).unwrap_or_default();
            if ![format!("fn {function}("), format!("fn {function}<")]
                .iter()
                .any(|f| source.contains(f))
            {
                errors.push(format!("{page}: {file} has no function {function}"));
            }
        }
    }
    if !errors.is_empty() {
        bail!("{}", errors.join("\n"));
    }
    println!("{links} relative links, none broken");
    Ok(())
}

/// Returns the relative targets of all links outside code fences.
fn targets(text: &str) -> Vec<&str> {
    links(text).into_iter().map(|link| &text[link.target]).collect()
}

/// The positions of the two parts of `[text](target)` in a page.
pub(crate) struct Link {
    pub(crate) text: Range<usize>,
    pub(crate) target: Range<usize>,
}

/// Returns the links with relative targets outside code fences, in the order of their targets.
pub(crate) fn links(page: &str) -> Vec<Link> {
    let mut found = Vec::new();
    let mut fenced = false;
    let mut line_start = 0;
    for line in page.split_inclusive('\n') {
        fenced ^= line.trim_start().starts_with("```");
        for (at, _) in line.match_indices("](").take_while(|_| !fenced) {
            let middle = line_start + at;
            let rest = &line[at + 2..];
            let target = rest.split([')', ' ', '\n']).next().unwrap_or_default();
            if !target.contains("://") && !target.starts_with("mailto:") {
                let text_start = page[..middle].rfind('[').map_or(middle, |at| at + 1);
                let target = middle + 2..middle + 2 + target.len();
                found.push(Link { text: text_start..middle, target });
            }
        }
        line_start += line.len();
    }
    found
}

/// Returns the functions and their files from table rows that begin with both: "| `function` | `file` |".
fn functions(text: &str) -> Vec<(&str, &str)> {
    fn row(line: &str) -> Option<(&str, &str)> {
        let (function, rest) = line.strip_prefix("| `")?.split_once("` | `")?;
        let (file, _) = rest.split_once("` |")?;
        file.ends_with(".rs").then_some((function, file))
    }
    text.lines().filter_map(row).collect()
}

#[cfg(test)]
mod tests {
    use super::{functions, targets};

    #[test]
    fn finds_functions_in_tables() {
        let page = "| `run` | `src/main.rs` | result |\n| `a` | `b` | c |\ntext `x` | `y.rs` |";
        assert_eq!(functions(page), [("run", "src/main.rs")]);
    }

    #[test]
    fn finds_only_relative_links_outside_code() {
        let page =
            "see [a](docs/a.md#x) and [b](https://example.org)\n```\n[c](no.md)\n```\n[d](d.md)";
        assert_eq!(targets(page), ["docs/a.md#x", "d.md"]);
    }
}
