//! Broken variants: correct code that can be switched to a known mistake, to test our checkers.
//!
//! A checker that has never found a bug proves nothing. So a comment next to a correct line describes a mistake that
//! someone could make there, or that another project did make:
//!
//! ```text
//! let up_to_date = last.at_least_as_up_to_date_as(self.log.last());
//! // broken ComparesLogLengthOnly: let up_to_date = last.index >= self.log.last_index();
//! ```
//!
//! In the shipped crate this is only a comment. Tests and the lab build the crate with the feature `broken`, which
//! adds the attribute [`variants`] to the function around it. The attribute compiles the comment into the function,
//! guarded by [`is_active`]. Nothing changes until a test activates the variant by its name.
//!
//! A comment holds one statement and stands between two others. If a line ends inside braces, the next comment lines
//! belong to it.
//!
//! - `let x = wrong;` replaces the value of the variable `x` that the correct code has just computed.
//! - Any other statement (an early `return`, an assignment) is executed in addition.
//!
//! The gofail library for Go, which etcd uses, activates failpoints from comments in the same way.
//!
//! # Search
//!
//! [`Search`] runs a simulation or a model test with one variant after the other, until a seed reveals it. It reports
//! one line for each variant on standard output, with tabs between the fields:
//!
//! ```text
//! variant <harness> <name> <mistake> caught|missed <seeds> <milliseconds> <finding>
//! searched <harness> <variants>
//! ```
//!
//! *Mistake* is the number of the known mistake in `docs/internals/verification.md`, or `-`. *Seeds* counts the seeds that were
//! tried. `cargo xtask variants` runs all harnesses and prints one table.
//!
//! # Caveats
//!
//! - A variant is active for one thread. Code that runs on other threads stays correct.
//! - The limit of a search is a number of seeds, so that the result does not depend on the machine's speed.
//! - Panics of the searching thread are not printed while a variant is active. Panics of other threads are printed,
//!   and do not count as a finding.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::panic::{AssertUnwindSafe, catch_unwind, set_hook, take_hook};
use std::sync::Once;
use std::time::{Duration, Instant};

pub use broken_macros::variants;

/// The environment variable that selects variants by name, separated by commas. Without it, a search runs all.
pub const SELECTION: &str = "QUORATE_VARIANTS";

/// The length at which a finding is cut off in the report, in characters.
const FINDING_CHARS_MAX: usize = 160;

thread_local! {
    static ACTIVE: Cell<Option<&'static str>> = const { Cell::new(None) };
    /// Whether a panic of this thread is a finding, and must not be printed.
    static SEARCHING: Cell<bool> = const { Cell::new(false) };
}

/// Whether this thread runs with the variant `name`.
#[must_use]
pub fn is_active(name: &str) -> bool {
    ACTIVE.get() == Some(name)
}

/// Activates one variant for this thread, or none, until the guard is dropped. The guard restores what was active before.
pub fn activate(variant: Option<&'static str>) -> Activated {
    Activated { before: ACTIVE.replace(variant) }
}

/// Keeps a variant active: see [`activate`].
#[must_use = "the variant is only active until this guard is dropped"]
#[derive(Debug)]
pub struct Activated {
    before: Option<&'static str>,
}

impl Drop for Activated {
    fn drop(&mut self) {
        ACTIVE.set(self.before);
    }
}

/// A test that searches for seeds that reveal broken variants.
#[derive(Debug)]
pub struct Search {
    harness: &'static str,
    selected: Option<BTreeSet<String>>,
    searched: usize,
    missed: Vec<&'static str>,
}

impl Search {
    /// Begins a search. The report calls it `harness`.
    #[must_use]
    pub fn new(harness: &'static str) -> Self {
        let selected = std::env::var(SELECTION)
            .ok()
            .map(|names| names.split(',').map(|name| name.trim().to_owned()).collect());
        // The test runner may have begun a line with the name of the test.
        println!();
        Self { harness, selected, searched: 0, missed: Vec::new() }
    }

    /// Runs `check` with the variant `name` active, for one seed after the other, until it finds a fault or panics.
    ///
    /// `mistake` is the number of the known mistake in `docs/internals/verification.md` that the variant stands for.
    ///
    /// # Panics
    /// If `check` also fails without the variant for the seed that revealed it: then the finding proves nothing.
    #[expect(clippy::disallowed_methods, reason = "the report shows how long a search took")]
    pub fn variant(
        &mut self,
        name: &'static str,
        mistake: Option<u8>,
        seeds: impl IntoIterator<Item = u64>,
        mut check: impl FnMut(u64) -> Result<(), String>,
    ) {
        if self.selected.as_ref().is_some_and(|selected| !selected.contains(name)) {
            return;
        }
        let begun = Instant::now();
        let mut tried = 0_u64;
        let mut caught = None;
        for seed in seeds {
            tried += 1;
            if let Err(finding) = run(Some(name), || check(seed)) {
                caught = Some((seed, finding));
                break;
            }
        }
        let took = begun.elapsed();
        if let Some((seed, _)) = &caught
            && let Err(finding) = run(None, || check(*seed))
        {
            panic!("{name}: the correct code fails for seed {seed}, too: {finding}");
        }
        self.searched += 1;
        let finding = caught.map(|(seed, finding)| format!("seed {seed}: {}", shorten(&finding)));
        println!("{}", self.line(name, mistake, tried, took, finding.as_deref()));
        if finding.is_none() {
            self.missed.push(name);
        }
    }

    fn line(
        &self,
        name: &str,
        mistake: Option<u8>,
        tried: u64,
        took: Duration,
        finding: Option<&str>,
    ) -> String {
        let mistake = mistake.map_or_else(|| "-".to_owned(), |number| number.to_string());
        let verdict = if finding.is_some() { "caught" } else { "missed" };
        let harness = self.harness;
        let ms = took.as_millis();
        let finding = finding.unwrap_or("-");
        format!("variant\t{harness}\t{name}\t{mistake}\t{verdict}\t{tried}\t{ms}\t{finding}")
    }

    /// Ends the search.
    ///
    /// # Panics
    /// If a variant was missed, or if there was no variant although none was selected.
    pub fn end(self) {
        println!("searched\t{}\t{}", self.harness, self.searched);
        assert!(self.searched > 0 || self.selected.is_some(), "there was nothing to search for");
        assert!(self.missed.is_empty(), "no check caught {:?}", self.missed);
    }
}

/// Runs a check with a variant. A panic counts as a finding: an assertion has noticed the mistake.
fn run(
    variant: Option<&'static str>,
    check: impl FnOnce() -> Result<(), String>,
) -> Result<(), String> {
    hide_findings();
    let _active = activate(variant);
    SEARCHING.set(true);
    let result = catch_unwind(AssertUnwindSafe(check));
    SEARCHING.set(false);
    result.unwrap_or_else(|panic| {
        let text = panic.downcast_ref::<String>().map(String::as_str);
        let text = text.or_else(|| panic.downcast_ref::<&str>().copied());
        let text = text.unwrap_or("a panic without a message");
        Err(text.strip_prefix("assertion `left == right` failed: ").unwrap_or(text).to_owned())
    })
}

/// Keeps panics that are findings off the terminal.
fn hide_findings() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        let print = take_hook();
        set_hook(Box::new(move |panic| {
            if !SEARCHING.get() {
                print(panic);
            }
        }));
    });
}

/// One line of at most [`FINDING_CHARS_MAX`] characters.
fn shorten(finding: &str) -> String {
    let words = finding.split_whitespace().collect::<Vec<_>>().join(" ");
    let mut short: String = words.chars().take(FINDING_CHARS_MAX).collect();
    if short.len() < words.len() {
        short.push_str("...");
    }
    short
}

#[cfg(test)]
mod tests;
