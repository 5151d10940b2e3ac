//! Checks that the relative links of all Markdown pages point to existing files and headings, and that the functions in their tables
//! exist. So must the pages that messages and alerts name.

use std::ops::Range;

use anyhow::{Result, bail};

use crate::run::{program, read, root};

/// The paths of all Markdown pages.
pub(crate) fn pages() -> Result<Vec<String>> {
    let list = ["ls-files", "--cached", "--others", "--exclude-standard", "*.md"];
    let listing = program("git", &list).output()?;
    Ok(listing.lines().filter(|page| root().join(page).exists()).map(str::to_owned).collect())
}

/// # Errors
/// If a link is broken; the error lists all broken links.
pub(crate) fn check() -> Result<()> {
    let mut links = 0_usize;
    let mut errors = Vec::new();
    let named =
        ["grep", "--only-matching", "-E", r"docs/[a-z/-]+\.md", "--", "crates", "lib", "packaging"];
    for line in program("git", &named).output()?.lines() {
        if line.split_once(':').is_some_and(|(_, page)| !root().join(page).exists()) {
            errors.push(format!("{line} does not exist"));
        }
    }
    for page in pages()? {
        let path = root().join(&page);
        let text = read(&path)?;
        for target in targets(&text) {
            links += 1;
            let (file, anchor) = target.split_once('#').unwrap_or((target, ""));
            let linked = if file.is_empty() { path.clone() } else { path.with_file_name(file) };
            let has_anchor =
                !anchor.is_empty() && linked.extension().is_some_and(|one| one == "md");
            if !linked.exists() || has_anchor && !anchors(&read(&linked)?).contains(&anchor.into())
            {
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

/// The anchors of a page's headings, as GitHub forms them.
fn anchors(page: &str) -> Vec<String> {
    let mut anchors = Vec::new();
    let mut is_fenced = false;
    for line in page.lines() {
        is_fenced ^= line.trim_start().starts_with("```");
        if is_fenced || !line.starts_with('#') {
            continue;
        }
        let mut plain = line.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
        plain.retain(|c| c.is_alphanumeric() || matches!(c, '-' | '_'));
        let numbered = (1..).map(|number| format!("{plain}-{number}"));
        anchors
            .extend([plain.clone()].into_iter().chain(numbered).find(|one| !anchors.contains(one)));
    }
    anchors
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
    use super::{anchors, functions, targets};

    #[test]
    fn headings_outside_code_have_anchors() {
        let page = "# The `get` command\n```\n# On a\n```\n## 1. Why?\n### 1. Why?\n";
        assert_eq!(anchors(page), ["the-get-command", "1-why", "1-why-1"]);
    }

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
