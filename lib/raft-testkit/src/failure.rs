//! The result of a check that has failed.

use std::cell::Cell;
use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind, set_hook, take_hook};
use std::sync::Once;

use lab_engine::protocol::Broken;

pub(crate) const NO_PANIC: &str = "no-panic";
/// A failure prints this many of its last steps.
const PRINTED_STEPS_MAX: usize = 20;

/// A check has failed.
#[derive(Clone, thiserror::Error)]
#[error("seed {seed} breaks the rule {rule}: {what}")]
#[non_exhaustive]
pub struct Failure {
    /// The seed. It repeats the check, as far as the tested code is deterministic.
    pub seed: u64,
    /// The name of the rule, or `no-panic`.
    pub rule: String,
    /// What was observed.
    pub what: String,
    /// The requests and faults that lead to it, after shrinking.
    pub steps: Vec<String>,
    /// All events that follow from these steps, with their messages.
    pub story: String,
}

impl Failure {
    /// A failure whose steps are its whole story.
    pub(crate) fn new(seed: u64, Broken { rule, what }: Broken, steps: Vec<String>) -> Self {
        Self { seed, rule, what, story: steps.join("\n"), steps }
    }
}

/// A test that returns or unwraps a failure prints a sentence and the steps.
impl fmt::Debug for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{self}")?;
        let skipped = self.steps.len().saturating_sub(PRINTED_STEPS_MAX);
        for (number, step) in (1..).zip(&self.steps).skip(skipped) {
            writeln!(f, "{number:4}. {step}")?;
        }
        write!(f, "(the field `story` has all events)")
    }
}

pub(crate) fn broken(rule: &str, what: impl ToString) -> Broken {
    Broken { rule: rule.to_owned(), what: what.to_string() }
}

/// Prints no panics of this thread during `work`. Shrinking would repeat the first one hundreds of times.
pub(crate) fn quietly<T>(work: impl FnOnce() -> T) -> T {
    thread_local!(static IS_QUIET: Cell<bool> = const { Cell::new(false) });
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let print = take_hook();
        set_hook(Box::new(move |panic| {
            if !IS_QUIET.get() {
                print(panic);
            }
        }));
    });
    IS_QUIET.set(true);
    let result = without_panic(|| Ok(work()));
    IS_QUIET.set(false);
    result.unwrap_or_else(|panic| panic!("{}", panic.what))
}

pub(crate) fn without_panic<T>(check: impl FnOnce() -> Result<T, Broken>) -> Result<T, Broken> {
    catch_unwind(AssertUnwindSafe(check)).unwrap_or_else(|panic| {
        let text = panic
            .downcast_ref::<String>()
            .map(String::as_str)
            .or(panic.downcast_ref::<&str>().copied());
        Err(broken(NO_PANIC, text.unwrap_or_default()))
    })
}
