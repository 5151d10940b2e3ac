//! `cargo xtask formats`: checks that the stored and the sent formats only grow.
//!
//! `formats/schema.txt` lists each field of each protobuf message, each value of their enums, and the constants that name stored keys
//! and kinds of requests. This task finds them in the source. It fails if a line of that file has disappeared or has changed, and if the
//! source has one that the file lacks. Each line begins with the cluster version that has added it.
//!
//! Caveat: the task reads lines, so it relies on the layout of rustfmt. Binary layouts are not in the list. The examples in `formats/`
//! protect those.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::PathBuf;

use anyhow::{Context, Result, bail, ensure};

use crate::run::{self, Task, cargo, program, root, target_dir};
use crate::suite::Suite;

const HELP: &str = "\
Usage: cargo xtask formats [--write [--ignorable] | --release]

Checks that no stored or sent field has changed its number or its type. See \"Change a format\" in CONTRIBUTING.md.

  --write       adds the new fields to formats/schema.txt, with the newest cluster version. That one must not be released yet
  --ignorable   adds them without a version, because the previous release may skip them, and is never asked to store them
  --release     stores the examples of the newest cluster version, and makes the last commit the baseline of upgrades
";

const SCHEMA: &str = "formats/schema.txt";
const BASELINE: &str = "formats/baseline";
const TITLE: &str = "# The first column is the cluster version that has added a line. `cargo xtask formats --help` says how to add one.\n";

/// Stands for the version of an addition that every release may skip.
const IGNORABLE: &str = "any";

/// These files have messages of other programs, or of tests.
const FOREIGN: [&str; 4] = [
    "crates/app/bench/",
    "crates/app/daemon/src/traces/",
    "crates/frontend/admin/src/profile/",
    "/next.rs",
];

/// The constants of these files are stored or sent, if they are byte strings, texts or numbers of the type `u32`.
const WITH_CONSTANTS: [&str; 6] = [
    "crates/core/catalog/src/keys.rs",
    "crates/core/discovery/src/layout.rs",
    "crates/core/keyspace/src/meta.rs",
    "crates/core/keyspace/src/split/rows.rs",
    "crates/core/node-core/src/wire/request.rs",
    "crates/runtime/node/src/side_files.rs",
];

pub(crate) fn task(args: &[String]) -> Result<()> {
    match Vec::from_iter(args.iter().map(String::as_str))[..] {
        [] => check(),
        ["--write"] => write(&unreleased_version()?.to_string()),
        ["--write", "--ignorable"] => write(IGNORABLE),
        ["--release"] => release(),
        ["--help" | "-h"] => {
            print!("{HELP}");
            Ok(())
        }
        _ => bail!("unknown options\n\n{HELP}"),
    }
}

pub(crate) fn check() -> Result<()> {
    let found = in_source()?;
    let added = additions(&listed()?, &found)?;
    ensure!(
        added.is_empty(),
        "{SCHEMA} lacks these lines. See `cargo xtask formats --help`:\n  {}",
        added.join("\n  ")
    );
    println!("all {} stored and sent fields are unchanged", found.len());
    Ok(())
}

/// The lines of the file, each with its version.
fn listed() -> Result<BTreeMap<String, String>> {
    let text = fs::read_to_string(root().join(SCHEMA)).context(SCHEMA)?;
    let lines = text.lines().filter(|line| !line.starts_with('#'));
    let pairs =
        lines.map(|line| line.split_once('\t').map(|(since, line)| (line.into(), since.into())));
    pairs.collect::<Option<_>>().context("each line of the schema begins with a version")
}

/// Returns the new lines. Fails if an old one is gone, or if a new field is `required`: that is written even while it is unused.
fn additions(listed: &BTreeMap<String, String>, found: &BTreeSet<String>) -> Result<Vec<String>> {
    let gone = Vec::from_iter(listed.keys().filter(|line| !found.contains(*line)).cloned());
    ensure!(
        gone.is_empty(),
        "earlier releases store or send these fields, so they must not change. If you have only renamed something in Rust, rename it in \
         {SCHEMA}, too:\n  {}",
        gone.join("\n  ")
    );
    let added = Vec::from_iter(found.iter().filter(|line| !listed.contains_key(*line)).cloned());
    let message_of = |line: &str| line.split(' ').next().unwrap_or_default().to_owned();
    let known = BTreeSet::from_iter(listed.keys().map(|line| message_of(line)));
    let required =
        added.iter().find(|line| line.contains("required") && known.contains(&message_of(line)));
    match required {
        Some(line) => bail!("a new field of an existing message must be optional: {line}"),
        None => Ok(added),
    }
}

fn write(since: &str) -> Result<()> {
    let mut listed = listed()?;
    for line in additions(&listed, &in_source()?)? {
        let is_refused = line.starts_with("catalog/")
            || line.contains("Request ") && line.starts_with("proto/gen/quorate");
        ensure!(
            since != IGNORABLE || !is_refused,
            "the previous release refuses this field instead of skipping it: {line}"
        );
        println!("{since}\t{line}");
        listed.insert(line, since.to_owned());
    }
    let lines = listed.iter().map(|(line, since)| format!("{since}\t{line}\n"));
    Ok(fs::write(root().join(SCHEMA), TITLE.to_owned() + &String::from_iter(lines))?)
}

fn newest_version() -> Result<u32> {
    let source = fs::read_to_string(root().join("lib/cluster-version/src/lib.rs"))?;
    let between =
        |before: &str, after: char| Some(source.split_once(before)?.1.split_once(after)?.0);
    let name = between("const NEWEST: ClusterVersion = ClusterVersion::", ';');
    let number = name.and_then(|name| between(&format!("const {name}: Self = Self("), ')'));
    Ok(number.context("NEWEST must name a constant of ClusterVersion")?.parse()?)
}

/// The newest cluster version, if it can still get new formats.
fn unreleased_version() -> Result<u32> {
    let newest = newest_version()?;
    ensure!(
        !root().join(format!("formats/{newest}")).exists(),
        "cluster version {newest} is released, so a new field needs version {}, or --ignorable. See \"Change a format\" in CONTRIBUTING.md",
        newest + 1
    );
    Ok(newest)
}

fn release() -> Result<()> {
    check()?;
    let changes = program("git", &["status", "--porcelain"]).output()?;
    ensure!(changes.is_empty(), "commit first, because the baseline is a commit");
    let directory = root().join(format!("formats/{}", newest_version()?));
    if directory.exists() {
        println!("{} keeps its examples, because released data never changes", directory.display());
    } else {
        fs::create_dir(&directory)?;
        let suite = Suite::full()?;
        let mut runner = crate::e2e::runner(&suite, &crate::e2e::server(&suite)?)?;
        runner.environment.push(("QUORATE_NEW_EXAMPLES", "1".into()));
        let stored = runner.check(suite.select(|test| test.name().ends_with("for_new_examples")));
        if stored.is_err() {
            fs::remove_dir_all(&directory)?;
        }
        stored?;
    }
    Ok(fs::write(root().join(BASELINE), program("git", &["rev-parse", "HEAD"]).output()?)?)
}

fn baseline_directory() -> PathBuf {
    target_dir().join("baseline")
}

/// Puts the source of the baseline into the build directory, and returns its commit. Unchanged files keep their times.
pub(crate) fn check_out_baseline() -> Result<String> {
    let commit = fs::read_to_string(root().join(BASELINE)).context(BASELINE)?.trim().to_owned();
    let tree = baseline_directory().join("source");
    fs::create_dir_all(&tree)?;
    let git =
        |args: &[&str]| program("git", &[&["-C", &*tree.to_string_lossy()], args].concat()).run();
    git(&["init", "--quiet"])?;
    git(&["fetch", "--quiet", "--no-tags", &run::root().to_string_lossy(), "HEAD"])?;
    git(&["checkout", "--quiet", "--force", "--detach", &commit]).with_context(|| {
        format!("{BASELINE} names a commit that this clone lacks: fetch its whole history")
    })?;
    Ok(commit)
}

/// The command that builds the server of the baseline, without any feature for tests.
pub(crate) fn baseline_build() -> Task {
    let _the_job_reports_errors = check_out_baseline();
    let manifest = baseline_directory().join("source/Cargo.toml");
    cargo(&["build", "--locked", "--profile=checked", "--package=quorate", "--manifest-path"])
        .args(&[manifest.to_string_lossy().into_owned()])
        .env("CARGO_TARGET_DIR", baseline_directory())
}

/// What [`baseline_build`] has built.
pub(crate) fn baseline_server() -> PathBuf {
    baseline_directory().join("checked/quorate")
}

fn in_source() -> Result<BTreeSet<String>> {
    let list =
        ["ls-files", "--cached", "--others", "--exclude-standard", "crates/*.rs", "lib/*.rs"];
    let mut found = BTreeSet::new();
    for path in program("git", &list).output()?.lines() {
        let Some((directory, file)) = path.split_once("/src/") else { continue };
        if FOREIGN.iter().any(|part| path.contains(part)) || file.contains("tests") {
            continue;
        }
        let Ok(text) = fs::read_to_string(root().join(path)) else { continue };
        let text = text.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
        let package = directory.rsplit('/').next().unwrap_or_default();
        let module = file.trim_end_matches(".rs").trim_end_matches("/mod");
        let prefix = format!("{package}/{module}");
        found.extend(fields(text).iter().map(|line| format!("{prefix}::{line}")));
        if WITH_CONSTANTS.contains(&path) {
            found.extend(text.lines().filter_map(constant).map(|line| format!("{prefix} {line}")));
        }
    }
    Ok(found)
}

fn without_visibility(line: &str) -> &str {
    match line.strip_prefix("pub") {
        Some(rest) if rest.starts_with([' ', '(']) => {
            rest.split_once(' ').map_or(rest, |(_, rest)| rest)
        }
        _ => line,
    }
}

/// `NAME = VALUE` for a constant, or for a line `NUMBER = Name,` of a table.
fn constant(line: &str) -> Option<String> {
    let (left, value) = without_visibility(line.trim()).split_once(" = ")?;
    if left.parse::<u32>().is_ok() {
        return Some(format!("{} = {left}", value.trim_end_matches(',')));
    }
    let (name, kind) = left.strip_prefix("const ")?.split_once(": ")?;
    let value = value.strip_suffix(';')?;
    (kind == "u32" || value.contains('"')).then(|| format!("{name} = {value}"))
}

/// One line for each field of a message or a oneof, and for each value of an enum.
fn fields(text: &str) -> Vec<String> {
    let mut found = Vec::new();
    // The present type with its modules, each with the indentation of its first line.
    let mut scopes = Vec::<(usize, &str)>::new();
    let mut attributes = String::new();
    let mut is_enumeration = false;
    let mut lines = text.lines();
    while let Some(whole) = lines.next() {
        let line = without_visibility(whole.trim());
        let indentation = whole.len() - whole.trim_start().len();
        if line.is_empty() || line.starts_with("//") {
            continue;
        }
        if line.starts_with("#[")
            || attributes.matches('[').count() > attributes.matches(']').count()
        {
            attributes += line;
            continue;
        }
        let attributes = std::mem::take(&mut attributes).replace([' ', '"'], "");
        scopes.retain(|&(own, _)| own < indentation);
        let opened = ["struct ", "enum ", "mod "].iter().find_map(|word| line.strip_prefix(word));
        let owner = || Vec::from_iter(scopes.iter().map(|&(_, name)| name)).join("::");
        if let Some(name) = opened.and_then(|rest| rest.strip_suffix(" {")) {
            is_enumeration = attributes.contains("Enumeration");
            scopes.push((indentation, name));
        } else if let Some((_, rest)) = attributes.split_once("#[prost(") {
            let mut field = line.to_owned();
            while !field.ends_with(',')
                || field.matches(['<', '(']).count() > field.matches(['>', ')']).count()
            {
                let Some(more) = lines.next() else { break };
                field += more.trim();
            }
            if !attributes.contains("next-version") {
                let options = rest.split(")]").next().unwrap_or_default();
                found.push(describe(&owner(), options, &field));
                // A variant whose tag is not in the list of its oneof would be skipped.
                let tags = options.split_once(",tags=").map_or("", |(_, tags)| tags).split(',');
                let tags = tags.filter(|tag| !tag.is_empty());
                found.extend(tags.map(|tag| format!("{} {tag:>4} (in a oneof)", owner())));
            }
        } else if let Some((name, number)) = line.split_once(" = ")
            && is_enumeration
            && let Ok(number) = number.trim_end_matches(',').parse::<i32>()
        {
            found.push(format!("{} {number:4} {name}", owner()));
        }
    }
    found
}

/// The tag, the name and the type of a field. What only concerns Rust is left out, such as boxes and the paths of types.
fn describe(owner: &str, options: &str, field: &str) -> String {
    let (name, rust_type) = field.split_once([':', '(']).unwrap_or((field, ""));
    let mut words = rust_type.split(|letter: char| !letter.is_alphanumeric() && letter != '_');
    let inner = words.rfind(|word| !word.is_empty()).unwrap_or("()");
    // A oneof may get more tags. Its variants have their own lines.
    let (kind, tag) = options
        .rsplit_once(",tag=")
        .or(options.split_once(",tags=").map(|(kind, _)| (kind, "-")))
        .unwrap_or((options, "?"));
    let mut kind = kind.replace(",boxed", "").replace("=bytes", "").replace("=vec", "");
    if let Some((before, path)) = kind.rsplit_once("::") {
        kind = format!("{}={path}", before.split('=').next().unwrap_or_default());
    }
    if kind.contains("message") {
        kind = format!("{kind} {inner}");
    }
    format!("{owner} {:>4} {name} {kind}", tag.trim_end_matches(','))
}

#[cfg(test)]
mod tests {
    use super::*;

    const SOURCE: &str = r#"
#[derive(Clone, Message)]
pub struct Record {
    /// A comment.
    #[prost(uint64, tag = "1")]
    pub id: u64,
    #[prost(message, optional, boxed, tag = "2")]
    pub(crate) rules: Option<Box<placement::Rules>>,
    #[cfg(feature = "next-version")]
    #[prost(uint64, tag = "1000")]
    pub next: u64,
}

#[derive(Clone, prost::Enumeration)]
enum Phase {
    Ready = 0,
    Loading = 1,
}
"#;

    fn compare(from: &str, to: &str) -> Result<Vec<String>> {
        let listed = fields(SOURCE).into_iter().map(|line| (line, "1".to_owned())).collect();
        additions(&listed, &fields(&SOURCE.replace(from, to)).into_iter().collect())
    }

    #[test]
    fn the_newest_version_is_the_last_released_one_or_the_next() {
        let has_examples = |version: u32| root().join(format!("formats/{version}")).exists();
        let newest = newest_version().unwrap();
        assert!(has_examples(newest - 1) && !has_examples(newest + 1), "{newest}");
    }

    #[test]
    fn fields_and_values_are_listed() {
        let expected = [
            "Record    1 id uint64",
            "Record    2 rules message,optional Rules",
            "Phase    0 Ready",
            "Phase    1 Loading",
        ];
        assert_eq!(fields(SOURCE), expected);
    }

    #[test]
    fn a_renumbered_or_retyped_field_fails() {
        for (from, to) in [
            ("tag = \"1\"", "tag = \"3\""),
            ("uint64, tag = \"1\"", "fixed64, tag = \"1\""),
            ("placement::Rules", "placement::Node"),
            ("optional, boxed", "repeated"),
            ("Loading = 1", "Loading = 2"),
            ("    Loading = 1,\n", ""),
        ] {
            assert!(compare(from, to).is_err(), "{to}");
        }
    }

    #[test]
    fn additions_are_found_and_boxes_do_not_matter() {
        assert_eq!(compare("Box<placement::Rules>", "Rules").unwrap(), [""; 0]);
        assert_eq!(
            compare("Loading = 1,", "Loading = 1,\n    Gone = 2,").unwrap(),
            ["Phase    2 Gone"]
        );
        let required = "    #[prost(message, required, tag = \"3\")]\n    pub more: Rules,\n    /// A comment.";
        assert!(compare("    /// A comment.", required).is_err());
    }
}
