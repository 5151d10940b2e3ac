//! Keeps commit hashes out of the pages, which describe the present.
//!
//! A section may name one commit in the pages on performance, for its measurement, and in the changelog, for the build whose users it
//! addresses. A word is a hash if git knows such a commit, so a shallow clone finds fewer.

use anyhow::{Result, bail};

use crate::run::{program, read};

pub(crate) fn check() -> Result<()> {
    let mut faults = Vec::new();
    for page in crate::links::pages()? {
        let text = read(&page)?;
        let allowed = usize::from(page.starts_with("docs/performance/") || page == "CHANGELOG.md");
        for section in text.split("\n#") {
            let hashes = commits(candidates(section))?;
            if hashes.len() > allowed {
                faults.push(format!("{page}: state the present, without {}", hashes.join(", ")));
            }
        }
    }
    if !faults.is_empty() {
        bail!("{}", faults.join("\n"));
    }
    Ok(())
}

/// The different words that look like hashes.
fn candidates(text: &str) -> Vec<&str> {
    let is_hash =
        |word: &&str| (7..=40).contains(&word.len()) && word.bytes().all(|c| c.is_ascii_hexdigit());
    let mut words: Vec<&str> = text.split(|c: char| !c.is_alphanumeric()).filter(is_hash).collect();
    words.sort_unstable();
    words.dedup();
    words
}

/// Those of the words that name a commit.
fn commits(words: Vec<&str>) -> Result<Vec<&str>> {
    if words.is_empty() {
        return Ok(words);
    }
    let input = words.join("\n") + "\n";
    let types = program("git", &["cat-file", "--batch-check=%(objecttype)"]).output_of(&input)?;
    let typed = words.into_iter().zip(types.lines());
    Ok(typed.filter(|(_, kind)| *kind == "commit").map(|(word, _)| word).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hashes_are_found_between_any_signs() {
        let text = "In 3248c2e6 (`0.1.0+32502702`) and 3248c2e6, a decade of faceless beef";
        assert_eq!(candidates(text), ["3248c2e6", "32502702"]);
    }
}
