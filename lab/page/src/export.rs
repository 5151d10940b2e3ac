//! Writes the lessons as files for any web server.

use std::io::Read as _;
use std::path::Path;
use std::{fs, io};

use crate::assets;
use crate::lesson::{Lesson, library};

/// This file marks a directory that a later export may change.
const MARKER: &str = ".quorate-lessons";
const MODULE_PATH: &str = "run/lab.wasm";
const MODULE_BYTES_MAX: u64 = 64 << 20;
const LINK_BYTES_MAX: usize = 2_000;

/// This crate, compiled by `cargo xtask lab-wasm`. With it, an export executes runs in the browser.
#[derive(Debug)]
pub struct WasmModule(Vec<u8>);

impl WasmModule {
    /// Reads the module from a file.
    ///
    /// # Errors
    /// If the file cannot be read, is not such a module, or was built with other lessons than this program.
    pub fn open(path: &Path) -> io::Result<Self> {
        let mut bytes = Vec::new();
        fs::File::open(path)?.take(MODULE_BYTES_MAX + 1).read_to_end(&mut bytes)?;
        if !bytes.starts_with(b"\0asm") || bytes.len() as u64 > MODULE_BYTES_MAX {
            return Err(io::Error::other(
                "it is not the module that `cargo xtask lab-wasm` builds",
            ));
        }
        // The module contains the files of the lessons. This notices many outdated modules, but not a change of code alone.
        let text = String::from_utf8_lossy(&bytes);
        if !library::LESSONS.iter().all(|(_, lesson)| text.contains(lesson)) {
            return Err(io::Error::other(
                "it belongs to another version: run `cargo xtask lab-wasm` in the sources of this program",
            ));
        }
        Ok(Self(bytes))
    }
}

/// The address of the documentation, to which the pages of an export link.
#[derive(Clone, Debug)]
pub struct DocsLink(String);

impl std::str::FromStr for DocsLink {
    type Err = &'static str;

    /// Accepts a URL that is relative to the directory of the export, or one with `http` or `https`.
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if !(1..=LINK_BYTES_MAX).contains(&text.len())
            || text.contains(|c: char| c.is_whitespace() || c.is_control())
        {
            return Err("a link has 1 to 2000 bytes, and no spaces");
        }
        let head = text.split(['/', '?', '#']).next().unwrap_or_default().to_ascii_lowercase();
        if head.contains(':') && !matches!(&*head, "http:" | "https:") {
            return Err(
                "a link is relative, such as ../index.html, or begins with http:// or https://",
            );
        }
        Ok(Self(text.to_owned()))
    }
}

/// Writes the page, the lessons of the binary and the lessons `own` to a directory. Returns the names of all lessons.
///
/// Without a module, the export has no free play, no adversary and no page with all controls.
///
/// # Errors
/// If a name is invalid or taken, if the directory contains something other than an earlier export, or if a write fails.
pub fn export(
    directory: &Path,
    own: Vec<(String, Lesson)>,
    module: Option<&WasmModule>,
    docs: Option<&DocsLink>,
) -> io::Result<Vec<String>> {
    let mut titles = library::titles();
    for (name, lesson) in &own {
        let is_plain = !name.is_empty()
            && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte));
        if !is_plain
            || name.eq_ignore_ascii_case("index")
            || titles.iter().any(|(taken, _)| taken.eq_ignore_ascii_case(name))
        {
            return Err(io::Error::other(format!(
                "rename the lesson {name:?}: it needs an unused name of letters, digits, - and _"
            )));
        }
        titles.push((name.clone(), lesson.title.clone()));
    }
    fs::create_dir_all(directory)?;
    if fs::read_dir(directory)?.next().is_some() && !directory.join(MARKER).exists() {
        return Err(io::Error::other(
            "it contains other files: choose a new or an empty directory",
        ));
    }
    let write = |path: &str, bytes: &[u8]| {
        let path = directory.join(path);
        path.parent().map_or(Ok(()), fs::create_dir_all).and_then(|()| fs::write(path, bytes))
    };
    write(MARKER, b"quorate-lab export replaces the page and the directory recordings\n")?;
    // A lesson that its author has withdrawn must not stay public.
    let recordings = directory.join("recordings");
    fs::create_dir_all(&recordings).and_then(|()| fs::remove_dir_all(&recordings))?;
    write(
        "recordings/index.json",
        &serde_json::to_vec(&serde_json::json!({  "lessons": titles }))?,
    )?;
    let built_in = library::LESSONS
        .iter()
        .map(|&(name, text)| Lesson::record(text).map(|lesson| (name.to_owned(), lesson)));
    for named in built_in.chain(own.into_iter().map(Ok)) {
        let (name, lesson) = named.map_err(io::Error::other)?;
        let lesson = if module.is_some() { lesson } else { lesson.without_game() };
        write(&format!("recordings/{name}.json"), &serde_json::to_vec(&lesson)?)?;
    }
    assets::of_lessons().try_for_each(|(path, bytes)| write(path, bytes))?;
    let engine = serde_json::json!(module.map(|_| "wasm"));
    let docs = serde_json::json!(docs.map(|DocsLink(link)| link));
    let settings = format!("export const ENGINE = {engine};\nexport const DOCS = {docs};\n");
    write("run/engine.js", settings.as_bytes())?;
    if let Some(WasmModule(bytes)) = module {
        write(MODULE_PATH, bytes)?;
        assets::LAB.iter().try_for_each(|(path, bytes)| write(path, bytes))?;
    } else {
        // An earlier export may have had a module.
        for path in assets::LAB.iter().map(|(path, _)| *path).chain([MODULE_PATH]) {
            let path = directory.join(path);
            if path.exists() {
                fs::remove_file(path)?;
            }
        }
    }
    Ok(titles.into_iter().map(|(name, _)| name).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_link_is_relative_or_for_the_web() {
        for link in ["../index.html", "/docs/a:b", "HTTPS://example.com/", "?a=b:c"] {
            assert!(link.parse::<DocsLink>().is_ok(), "{link}");
        }
        for link in
            ["", "javascript:alert(1)", "java\nscript:1", "http:x", "a b", &"a".repeat(2_001)]
        {
            assert!(link.parse::<DocsLink>().is_err(), "{link}");
        }
    }
}
