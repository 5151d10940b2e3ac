//! `cargo xtask release`: builds all files of a release into `target/dist`. It publishes nothing.
//!
//! [`Bundle`] is one program for one architecture, and `notices` lists the foreign code in it. `packaging/build` turns a bundle into a
//! Debian package or an image. `docs/design/tools.md#releases` has the reasons.

mod bundle;
mod notices;

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};

use self::bundle::Architecture;
pub(crate) use self::bundle::{AMD64, ARM64, Bundle, LAB, STORE};
pub(crate) use self::notices::Notices;
use crate::advisories::{self, WithoutDatabase};
use crate::passed::Checkout;
use crate::run::{Steps, program, read, recreate_dir, root, target_dir, tool, write};
use crate::{package, site};

const HELP: &str = "\
Usage: cargo xtask release [--tag TAG]
       cargo xtask release PART... [--arch amd64|arm64]

Builds the files of a release into target/dist, with their checksums. It publishes nothing: the workflow
.github/workflows/release.yml runs this command for a tag, and publishes the result.

Without a PART, it needs committed code, and builds all parts. Each binary must be static, and must start.

  store       the archive with the binary, completions, manual pages and licenses; its SBOM
  deb         the Debian package of the store
  image       the container image of the store, for `podman load` or `docker load`
  lab         the archive and the SBOM of the lab
  chart       the Helm chart
  site        the documentation with the lab, for any web server
  libraries   the packages of the Rust libraries; a store is built from them, and killed

  --arch A    build only for this architecture
  --tag TAG   fail unless TAG is vVERSION

It runs on Debian on x86-64. Run `.ci/install release` first.
";

pub(crate) const VERSION: &str = env!("CARGO_PKG_VERSION");
const PARTS: [&str; 7] = ["store", "deb", "image", "lab", "chart", "site", "libraries"];
const CHECKSUMS: &str = "SHA256SUMS";
/// The changelog has this line until the tag exists, so the published notes leave it out.
const NOT_RELEASED: &str = "Not released yet.";
const CHART: &str = "packaging/helm/quorate";

#[derive(Debug, Default, PartialEq, Eq)]
struct Options {
    /// All parts if it is empty.
    parts: Vec<String>,
    /// Both if there is none.
    architecture: Option<Architecture>,
    tag: Option<String>,
}

impl Options {
    fn parse(args: &[String]) -> Result<Self> {
        let mut options = Self::default();
        let mut args = args.iter();
        while let Some(arg) = args.next() {
            let mut value = || args.next().with_context(|| format!("{arg} needs a value"));
            match arg.as_str() {
                "--tag" => options.tag = Some(value()?.clone()),
                "--arch" => {
                    let name = value()?;
                    let known = [AMD64, ARM64].into_iter().find(|one| one.name == name);
                    options.architecture = Some(known.context("--arch is amd64 or arm64")?);
                }
                part if PARTS.contains(&part) => options.parts.push(arg.clone()),
                _ => bail!("{arg} is neither a part nor an option\n\n{HELP}"),
            }
        }
        if options.parts.is_empty() {
            ensure!(
                options.architecture.is_none(),
                "a release has both architectures: name the parts"
            );
        } else {
            ensure!(options.tag.is_none(), "a tag needs all parts");
        }
        Ok(options)
    }

    fn wants(&self, part: &str) -> bool {
        self.parts.is_empty() || self.parts.iter().any(|one| one == part)
    }

    fn architectures(&self) -> Vec<Architecture> {
        self.architecture.map_or_else(|| vec![AMD64, ARM64], |one| vec![one])
    }
}

/// The directory with the results.
fn dist() -> PathBuf {
    target_dir().join("dist")
}

pub(crate) fn task(args: &[String]) -> Result<()> {
    if crate::asks_for_help(args) {
        print!("{HELP}");
        return Ok(());
    }
    let options = Options::parse(args)?;
    let mut steps = Steps::new();
    if options.parts.is_empty() {
        let notes = steps.run("checks", || check(options.tag.as_deref()))?;
        write(&target_dir().join("release-notes.md"), notes)?;
    }
    // The checksums must not vouch for the files of an earlier commit.
    recreate_dir(&dist())?;
    if options.wants("chart") {
        steps.run("chart", chart)?;
    }
    for architecture in options.architectures() {
        if ["store", "deb", "image"].iter().any(|part| options.wants(part)) {
            steps.run(architecture.step_of_store, || store(&options, architecture))?;
        }
        if options.wants("lab") {
            steps.run(architecture.step_of_lab, || {
                Bundle::build(LAB, architecture)?.publish(&dist())
            })?;
        }
    }
    if options.wants("site") {
        steps.run("site", || {
            let site = site::build(&Bundle::compile(LAB, AMD64)?)?;
            archive(&site, &format!("quorate-site-{VERSION}"), &dist())
        })?;
    }
    if options.wants("libraries") {
        steps.run("libraries", libraries)?;
    }
    let files = write_checksums(&dist())?;
    steps.summary();
    println!("\n{}:", dist().display());
    for file in files {
        let kib = std::fs::metadata(dist().join(&file))?.len().div_ceil(1024);
        println!("{kib:>8} KiB  {file}");
    }
    Ok(())
}

/// Checks what would otherwise fail after the long builds, or not at all. Returns the notes of this version.
fn check(tag: Option<&str>) -> Result<String> {
    // The qualification changes a page while it runs, so only code counts.
    let changes = Checkout::now()?.changes.join("\n");
    ensure!(changes.is_empty(), "commit first, because the binaries name their commit\n{changes}");
    for name in ["mdbook", "lychee", "syft", "helm"] {
        tool(name, "release")?;
    }
    crate::run::require_target(ARM64.target)?;
    program(&tool("actionlint", "release")?, &[]).run()?;
    crate::ci::licenses()?;
    advisories::check(tag.map_or(WithoutDatabase::Warn, |_| WithoutDatabase::Fail))?;
    notes(&read("CHANGELOG.md")?, tag)
}

/// Returns the section of this version in the changelog.
fn notes(changelog: &str, tag: Option<&str>) -> Result<String> {
    let section =
        changelog.split("\n## ").find_map(|part| part.strip_prefix(VERSION)?.strip_prefix('\n'));
    let section =
        section.with_context(|| format!("CHANGELOG.md has no heading `## {VERSION}`"))?.trim();
    if let Some(tag) = tag {
        ensure!(tag == format!("v{VERSION}"), "the tag is {tag}, but Cargo.toml has {VERSION}");
    }
    Ok(format!("{}\n", section.trim_start_matches(NOT_RELEASED).trim_start()))
}

fn store(options: &Options, architecture: Architecture) -> Result<()> {
    let bundle = Bundle::build(STORE, architecture)?;
    if options.wants("store") {
        bundle.publish(&dist())?;
    }
    ["deb", "image"].into_iter().filter(|kind| options.wants(kind)).try_for_each(|kind| {
        program(&root().join("packaging/build").to_string_lossy(), &[kind, architecture.name])
            .arg(bundle.directory())
            .arg(dist())
            .env("SOURCE_DATE_EPOCH", commit_time()?)
            .run()
    })
}

fn chart() -> Result<()> {
    let description = read(format!("{CHART}/Chart.yaml"))?;
    for key in ["version", "appVersion"] {
        let expected = format!("{key}: {VERSION}");
        ensure!(
            description.lines().any(|line| line == expected),
            "{CHART}/Chart.yaml lacks `{expected}`"
        );
    }
    let helm = tool("helm", "release")?;
    program(&helm, &["lint", "--strict", CHART]).run()?;
    program(&helm, &["package", CHART, "--destination"]).arg(dist()).run()
}

fn libraries() -> Result<()> {
    package::run()?;
    let (name, directory) =
        (format!("quorate-libraries-{VERSION}"), target_dir().join("libraries"));
    recreate_dir(&directory)?;
    for file in package::archives()? {
        std::fs::copy(&file, directory.join(file.file_name().context("a file has a name")?))?;
    }
    archive(&directory, &name, &dist())
}

/// The time of the last commit, in seconds since 1970. All files in archives and packages get it.
fn commit_time() -> Result<String> {
    Ok(program("git", &["log", "-1", "--format=%ct"]).output()?.trim().to_owned())
}

/// Writes `NAME.tar.gz`, in which the directory has this name. The same files always give the same archive.
fn archive(directory: &Path, name: &str, into: &Path) -> Result<()> {
    let (time, rename) =
        (format!("--mtime=@{}", commit_time()?), format!("--transform=s,^\\.,{name},"));
    let same =
        ["--sort=name", "--owner=0", "--group=0", "--numeric-owner", "--mode=go-w,a+rX", &time];
    program("tar", &[&same[..], &[&rename, "--create", "--gzip", "--file"]].concat())
        .arg(into.join(format!("{name}.tar.gz")))
        .arg("--directory")
        .arg(directory)
        .arg(".")
        .run_quietly()
}

/// Writes the file for `sha256sum --check`, and returns the names of all files.
fn write_checksums(directory: &Path) -> Result<Vec<String>> {
    let names = std::fs::read_dir(directory)?
        .map(|file| Ok(file?.file_name().to_string_lossy().into_owned()));
    let mut names = names.collect::<Result<Vec<_>>>()?;
    names.sort();
    let sums =
        program("env", &["--chdir"]).arg(directory).arg("sha256sum").args(&names).output()?;
    write(&directory.join(CHECKSUMS), sums)?;
    names.push(CHECKSUMS.to_owned());
    Ok(names)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(line: &str) -> Result<Options> {
        Options::parse(&line.split_whitespace().map(str::to_owned).collect::<Vec<_>>())
    }

    #[test]
    fn only_a_whole_release_has_a_tag() {
        let some = parse("deb --arch arm64 image").unwrap();
        assert!(some.wants("image") && !some.wants("lab") && some.architectures() == [ARM64]);
        let all = parse("--tag v1").unwrap();
        assert!(PARTS.iter().all(|part| all.wants(part)) && all.architectures().len() == 2);
        for bad in ["deb --tag v1", "--arch amd64", "deb --arch mips", "rpm", "--tag"] {
            assert!(parse(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn the_notes_are_the_section_of_this_version() {
        let changelog = format!(
            "# Notes\n\n## {VERSION}1\nno\n## {VERSION}\n\n{NOT_RELEASED}\n\nyes\n### Part\nalso\n\n## 0.0.1\nno\n"
        );
        let tag = format!("v{VERSION}");
        assert_eq!(notes(&changelog, Some(&tag)).unwrap(), "yes\n### Part\nalso\n");
        assert!(notes(&changelog, Some("v0.0.1")).is_err() && notes("# Notes\n", None).is_err());
        notes(&read("CHANGELOG.md").unwrap(), None).unwrap();
    }
}
