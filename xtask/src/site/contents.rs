//! The site's table of contents. It comes from the tables in docs/README.md, so there is only one list of pages.

use std::fmt::Write as _;

use anyhow::{Result, ensure};

use super::resolve;
use crate::links::links;
use crate::run::{program, read};

const INDEX: &str = "docs/README.md";

/// The entries of the site's sidebar, in their order.
pub(super) struct Contents(Vec<Entry>);

#[derive(Debug, PartialEq, Eq)]
struct Entry {
    /// The heading under which the index lists it.
    part: String,
    title: String,
    /// The path in the repository.
    page: String,
}

impl Contents {
    /// # Errors
    /// If a page in `docs/` is missing in the index.
    pub(super) fn of_repository() -> Result<Self> {
        let listing = ["ls-files", "--cached", "--others", "--exclude-standard", "docs/*.md"];
        let listing = program("git", &listing).output()?;
        Self::new(&read(INDEX)?, &Vec::from_iter(listing.lines()))
    }

    /// Takes the links in the column `page` of each table. `pages` has the path of each page that must be in the site.
    fn new(index: &str, pages: &[&str]) -> Result<Self> {
        let mut entries = Vec::new();
        let mut part = "";
        let mut lists_pages = false;
        for line in index.lines() {
            if line.starts_with("##") {
                part = line.trim_start_matches('#').trim();
            }
            let cell = line.strip_prefix('|').and_then(|row| row.split('|').next()).unwrap_or("");
            lists_pages = cell.trim() == "page" || lists_pages && !cell.is_empty();
            for link in links(if lists_pages { cell } else { "" }) {
                let page = resolve(INDEX, &cell[link.target]);
                ensure!(
                    page.ends_with(".md"),
                    "{INDEX}: the first column has {page}, which is no page"
                );
                entries.push(Entry {
                    part: part.to_owned(),
                    title: cell[link.text].to_owned(),
                    page,
                });
            }
        }
        let contents = Self(entries);
        for page in pages {
            let count = contents.pages().filter(|listed| listed == page).count();
            ensure!(
                count == 1,
                "{page} must be in the column `page` of one table in {INDEX}, not of {count}"
            );
        }
        Ok(contents)
    }

    /// The paths of all pages in the repository.
    pub(super) fn pages(&self) -> impl Iterator<Item = &str> {
        [INDEX].into_iter().chain(self.0.iter().map(|entry| entry.page.as_str()))
    }

    /// mdBook's `SUMMARY.md`. `path` returns where a page is in the site.
    pub(super) fn summary(&self, path: fn(&str) -> String) -> String {
        let mut summary = format!("[Quorate]({})\n", path(INDEX));
        let mut last_part = "";
        for Entry { part, title, page } in &self.0 {
            if part != last_part {
                let _infallible = writeln!(summary, "\n# {part}\n");
                last_part = part;
            }
            let _infallible = writeln!(summary, "- [{title}]({})", path(page));
        }
        summary
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TABLES: &str = "[intro](a.md)\n## One\n| page | x |\n| [A](a.md) | see [b](b.md) |\n\
        ### Two\n| page | x |\n| [Notes](notes/README.md) | x |\n\n| other |\n| [b](b.md) |\n";

    #[test]
    fn the_summary_follows_the_tables() {
        let pages = ["docs/README.md", "docs/a.md", "docs/notes/README.md"];
        assert_eq!(
            Contents::new(TABLES, &pages).unwrap().summary(str::to_owned),
            "[Quorate](docs/README.md)\n\n# One\n\n- [A](docs/a.md)\n\n# Two\n\n\
             - [Notes](docs/notes/README.md)\n"
        );
    }

    #[test]
    fn a_page_that_is_missing_or_repeated_is_an_error() {
        assert!(Contents::new(TABLES, &["docs/b.md"]).is_err());
        assert!(Contents::new(&TABLES.repeat(2), &["docs/a.md"]).is_err());
    }
}
