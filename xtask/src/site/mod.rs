//! `cargo xtask site`: the documentation as a web site with search, and the lab inside it.
//!
//! The pages are written for the repository, so that they also work on a code host. This task copies them, changes the links that leave
//! `docs/`, and lets mdBook render them. The site needs no server code and no other site, and works under any path.

mod contents;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use self::contents::Contents;
use crate::release::Notices;
use crate::run::{program, read, recreate_dir, root, target_dir, tool, write};
use crate::{e2e, lab_wasm, links, suite};

/// A link to the file of a lesson opens that lesson in the site's lab.
const LESSONS: &str = "lab/page/lessons/";
/// This file in [`LESSONS`] is no lesson.
const TERMS: &str = "terms";
/// Browsers show these files. Each other one becomes a text file.
const PICTURES: [&str; 2] = [".png", ".svg"];
/// Without this mark, a browser guesses the encoding of a text file.
const BYTE_ORDER_MARK: &str = "\u{feff}";

/// Checks that the table of contents has each page. This needs no other software.
pub(crate) fn check() -> Result<()> {
    Contents::of_repository().map(drop)
}

/// Builds the site, and says how to open it.
pub(crate) fn run() -> Result<()> {
    let lab = match std::env::var_os(e2e::LAB) {
        Some(path) => path.into(),
        None => suite::optimized_program("quorate-lab")?,
    };
    let site = build(&lab)?;
    println!("\nTo open it at http://127.0.0.1:8000/, run:");
    println!("  python3 -m http.server --bind 127.0.0.1 --directory {}", site.display());
    Ok(())
}

/// Builds the site with this binary of the lab, checks all its links and anchors, and returns its directory.
pub(crate) fn build(lab: &Path) -> Result<PathBuf> {
    let mdbook = tool("mdbook", "release")?;
    let lychee = tool("lychee", "release")?;
    let book = target_dir().join("book");
    let site = target_dir().join("site");
    recreate_dir(&book)?;
    recreate_dir(&site)?;
    copy_sources(&Contents::of_repository()?, &book)?;
    program(&mdbook, &["build", "--dest-dir"]).arg(&site).arg(&book).run()?;
    let export = program(&lab.to_string_lossy(), &["export", "--docs=../index.html", "--wasm"]);
    export.arg(lab_wasm::build()?).arg(site.join("lab")).output()?;
    write(&site.join("LICENSE"), read("LICENSE")?)?;
    let notices = Notices::of("quorate-lab-page", lab_wasm::TARGET)?;
    write(&site.join("THIRD-PARTY-LICENSES"), notices.licenses()?)?;
    let offline = ["--offline", "--include-fragments", "--no-progress", "--no-ignore"];
    // The lab reads its fragments in a script. The page for missing files cannot know where the site is.
    let except = [r"--exclude=/lab/index\.html#", r"--exclude-path=/404\.html$"];
    program(&lychee, &[&offline[..], &except].concat()).arg(site.join("**/*.html")).run()?;
    Ok(site)
}

/// Writes the input of mdBook.
fn copy_sources(contents: &Contents, book: &Path) -> Result<()> {
    for name in ["book.toml", "site.css", "site.js"] {
        write(&book.join(name), read(format!("docs/site/{name}"))?)?;
    }
    write(&book.join("theme/favicon.svg"), read("crates/frontend/server/console/icon.svg")?)?;
    let sources = book.join("src");
    write(&sources.join("SUMMARY.md"), contents.summary(page_path))?;
    // A page may also show a picture with HTML, to set its width.
    let pictures = program("git", &["ls-files", "docs/*.png"]).output()?;
    let mut attachments: BTreeSet<String> = pictures.lines().map(str::to_owned).collect();
    for page in contents.pages() {
        let text = with_site_links(page, &read(page)?, |file| {
            if contents.pages().any(|page| page == file) {
                Some(page_path(file))
            } else if let Some(name) = lesson(file) {
                Some(format!("lab/index.html#{name}"))
            } else if root().join(file).is_file() {
                attachments.insert(file.to_owned());
                Some(attachment_path(file))
            } else {
                None
            }
        });
        write(&sources.join(page_path(page)), text)?;
    }
    for file in attachments {
        let mark = if is_picture(&file) { "" } else { BYTE_ORDER_MARK };
        let bytes = std::fs::read(root().join(&file)).context(file.clone())?;
        write(&sources.join(attachment_path(&file)), [mark.as_bytes(), &bytes].concat())?;
    }
    Ok(())
}

fn lesson(file: &str) -> Option<&str> {
    file.strip_prefix(LESSONS)?.strip_suffix(".toml").filter(|name| *name != TERMS)
}

fn is_picture(file: &str) -> bool {
    PICTURES.iter().any(|ending| file.ends_with(ending))
}

/// Where a file of the repository is in the site.
fn site_path(file: &str) -> String {
    file.strip_prefix("docs/").map_or_else(|| format!("repository/{file}"), str::to_owned)
}

fn page_path(page: &str) -> String {
    site_path(page).replace("README.md", "index.md")
}

fn attachment_path(file: &str) -> String {
    // mdBook would take `.md` anywhere in a link for the end of a page's name.
    let path = site_path(file).replace(".md", "");
    if is_picture(file) { path } else { path + ".txt" }
}

/// The path in the repository to which a link on a page leads.
fn resolve(page: &str, link: &str) -> String {
    let mut parts: Vec<&str> = page.split('/').collect();
    parts.pop();
    for part in link.split('/') {
        match part {
            ".." => drop(parts.pop()),
            "." | "" => {}
            name => parts.push(name),
        }
    }
    parts.join("/")
}

/// Changes the links of a page. `locate` returns where a path of the repository is in the site. If it is not there, only the text of
/// the link remains.
fn with_site_links(
    page: &str,
    text: &str,
    mut locate: impl FnMut(&str) -> Option<String>,
) -> String {
    let to_root = "../".repeat(page_path(page).matches('/').count());
    let mut changed = text.to_owned();
    // From the end, so that the positions of the other links stay valid.
    for link in links::links(text).into_iter().rev() {
        let target = &text[link.target.clone()];
        let (file, anchor) = target.split_at(target.find('#').unwrap_or(target.len()));
        if file.is_empty() {
            continue;
        }
        match locate(&resolve(page, file)) {
            Some(path) => changed.replace_range(link.target, &format!("{to_root}{path}{anchor}")),
            None => changed.replace_range(link.text.start - 1..=link.target.end, &text[link.text]),
        }
    }
    changed
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn links_lead_to_the_same_files_in_the_site() {
        let page = "[a](../README.md#x) [b](#y) [`c`](../../lib/) [![d](d.png)](../../STYLE.md)\n```\n[e](e.md)\n```";
        let locate = |file: &str| (file != "lib").then(|| page_path(file));
        assert_eq!(
            with_site_links("docs/guides/one.md", page, locate),
            "[a](../index.md#x) [b](#y) `c` [![d](../guides/d.png)](../repository/STYLE.md)\n```\n[e](e.md)\n```"
        );
    }

    #[test]
    fn other_files_are_pictures_lessons_or_texts() {
        assert_eq!(attachment_path("docs/a.svg"), "a.svg");
        assert_eq!(attachment_path("lib/a/README.md"), "repository/lib/a/README.txt");
        assert_eq!(lesson("lab/page/lessons/flp.toml"), Some("flp"));
        assert_eq!(lesson("lab/page/lessons/terms.toml"), None);
    }
}
