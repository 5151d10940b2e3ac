//! Writes the lessons as files for any web server.

use std::path::Path;
use std::{fs, io};

use crate::assets;
use crate::lesson::{Lesson, library};

/// This file marks a directory that a later export may change.
const MARKER: &str = ".quorate-lessons";

/// Writes the page, the lessons of the binary and the lessons `own` to a directory. Returns the names of all lessons.
///
/// # Errors
/// If a name is invalid or taken, if the directory contains something other than an earlier export, or if a write fails.
pub fn export(directory: &Path, own: Vec<(String, Lesson)>) -> io::Result<Vec<String>> {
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
    write(MARKER, b"quorate lab export replaces the page and the directory recordings\n")?;
    // A lesson that its author has withdrawn must not stay public.
    let recordings = directory.join("recordings");
    fs::create_dir_all(&recordings).and_then(|()| fs::remove_dir_all(&recordings))?;
    write(
        "recordings/index.json",
        &serde_json::to_vec(&serde_json::json!({ "is_live": false, "lessons": titles }))?,
    )?;
    let built_in = library::LESSONS
        .iter()
        .map(|&(name, text)| Lesson::record(text).map(|lesson| (name.to_owned(), lesson)));
    for named in built_in.chain(own.into_iter().map(Ok)) {
        let (name, lesson) = named.map_err(io::Error::other)?;
        write(&format!("recordings/{name}.json"), &serde_json::to_vec(&lesson.without_game())?)?;
    }
    assets::of_lessons().try_for_each(|(path, bytes)| write(path, bytes))?;
    Ok(titles.into_iter().map(|(name, _)| name).collect())
}
