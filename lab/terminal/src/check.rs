//! `quorate-lab check` and `quorate-lab shrink`: search many runs for a broken rule, and reduce the run to a small one.

use std::io::IsTerminal as _;
use std::time::Instant;

use lab::check::{Beyond, Found, Report, Search};
use lab::facade::Detail;
use lab::shrink;
use lab::story::Events;

use crate::exit::{Exit, Result};
use crate::run::describe;
use crate::{SetupArgs, how_to_show, invalid, json_line, print_text, whole, wrap};

/// The number of runs that `shrink` tries in order to reduce a run.
const SHRINK_RUNS_MAX: u64 = 5_000;
/// The number of seeds between two updates of the progress.
const SEEDS_AT_ONCE: u64 = 500;

/// The arguments of `check` and `shrink`.
#[derive(Debug, Clone, clap::Args)]
#[command(after_help = "\
A rule is either a promise to the users of the protocol, or an internal one.
A mistake usually breaks an internal rule first. The search then goes on
until a promise is broken. It tries up to 10,000 more seeds and 10,000,000
events, even if --seeds is lower. With --rule, it searches only for this rule.

Exit status of check: 0 all rules hold, 1 a rule is broken.
Exit status of shrink: 0 found a broken rule, 1 all rules hold.
Both: 128 invalid arguments.

Examples:
  quorate-lab check raft --seeds 10000
  quorate-lab check raft --broken forget-vote
  quorate-lab shrink paxos --broken forget-promise")]
pub(crate) struct CheckArgs {
    #[command(flatten)]
    setup: SetupArgs,
    /// Maximum number of runs; each has its own seed
    #[arg(long, value_name = "N", default_value_t = 10_000, value_parser = whole::<u64>(1..), allow_negative_numbers = true)]
    seeds: u64,
    /// First seed
    #[arg(long, value_name = "N", default_value_t = 0, value_parser = whole::<u64>(0..), allow_negative_numbers = true)]
    first: u64,
    /// Do not show the progress
    #[arg(long)]
    quiet: bool,
}

impl CheckArgs {
    pub(crate) fn check(self, json: bool) -> Result<()> {
        let begun = Instant::now();
        let report = self.report()?;
        if json {
            json_line(&report)?;
        } else {
            let (seeds, events) = (report.seeds, report.events);
            print_text(&format!("{seeds} seeds, {events} events, {:.1?}\n", begun.elapsed()))?;
            print_text(&self.verdict(&report)?)?;
        }
        match report.found {
            None => Ok(()),
            Some(_) => Err(Exit::negative_result()),
        }
    }

    /// Describes the broken rule, how the search found it, and the commands that show it.
    fn verdict(&self, report: &Report) -> Result<String> {
        let Some(found) = &report.found else {
            let mistakes = self.setup.broken.iter().cloned().collect();
            let more = how_to_show(&self.setup.protocol, &mistakes, "These seeds do");
            return Ok(format!("all rules hold in all runs\n{more}"));
        };
        let seed = found.run.setup.seed;
        let mut text = self.search_summary(report, found);
        text += &wrap(
            "",
            0,
            &format!("BROKEN in seed {seed}, event {}: {}", found.events, found.broken),
        );
        let arguments = self.setup.arguments(&found.broken.rule)?;
        text += &format!(
            "To show this run, or a smaller one that breaks the rule:\n  quorate-lab run {arguments} --seed \
             {seed}\n  quorate-lab shrink {arguments} --first {seed}\n"
        );
        Ok(text)
    }

    /// Describes why the search went on after the first broken rule, if it did.
    fn search_summary(&self, report: &Report, found: &Found) -> String {
        let seed = found.run.setup.seed;
        let last = self.first.saturating_add(report.seeds - 1);
        let beyond = if report.seeds > self.seeds {
            format!(" beyond the {} requested seeds", self.seeds)
        } else {
            String::new()
        };
        let text = match &found.beyond {
            Some(Beyond { mechanism, seeds, events, .. }) if found.fell_back() => format!(
                "Seed {seed} breaks {mechanism}, an internal rule. The search went on{beyond} \
                 to find a broken promise, but found none in {seeds} seeds and {events} events."
            ),
            Some(Beyond { mechanism, seed: first, .. }) if *first != seed => format!(
                "Seed {first} breaks {mechanism}, an internal rule. The search went on{beyond} \
                 until a promise was broken."
            ),
            _ if last > seed => format!(
                "Seed {seed} breaks the promise that something happens eventually. The search went \
                 on{beyond}, up to seed {last}, to find a more serious failure, but found none."
            ),
            _ if report.seeds > self.seeds => {
                format!(
                    "The search went on{beyond} until it found a more serious failure than the first."
                )
            }
            _ => return String::new(),
        };
        wrap("", 0, &text)
    }

    pub(crate) fn shrink(self, json: bool) -> Result<()> {
        let subject = self.setup.subject()?;
        let report = self.report()?;
        let Some(found) = &report.found else {
            return Err(Exit::failed(format!(
                "all rules hold in {} seeds: try more with --seeds, or build in a mistake with --broken",
                report.seeds
            )));
        };
        let search_summary = self.search_summary(&report, found);
        let smallest = shrink::shrink(subject, found, SHRINK_RUNS_MAX).map_err(invalid)?;
        if json {
            return json_line(&smallest);
        }
        let outcome = subject.run(&smallest.run, Detail::Trace).map_err(invalid)?;
        print_text(&describe(&smallest.run, &outcome, outcome.broken.as_ref(), Events::Changes))?;
        print_text(&search_summary)?;
        print_text(&wrap(
            "",
            0,
            &format!(
                "The run of seed {} was reduced from {} actions and {} events to {} actions and {} events.",
                found.run.setup.seed,
                found.run.script.acts.len(),
                found.events,
                smallest.run.script.acts.len(),
                smallest.events,
            ),
        ))
    }

    /// Searches in several steps, so that it can show its progress.
    fn report(&self) -> Result<Report> {
        let subject = self.setup.subject()?;
        let shown = !self.quiet && std::io::stderr().is_terminal();
        let mut search = Search::new(self.setup.setup(self.first)?, self.seeds);
        while !search.over {
            search.go_on(subject, SEEDS_AT_ONCE).map_err(invalid)?;
            match &search.beyond {
                _ if !shown => {}
                Some(Beyond { mechanism, seed, seeds, .. }) => eprint!(
                    "\r\x1b[Kseed {seed} breaks {mechanism}; searching for a broken promise: {seeds} seeds"
                ),
                None => eprint!("\r\x1b[K{} of {} seeds", search.report.seeds, self.seeds),
            }
        }
        if shown {
            eprint!("\r\x1b[K");
        }
        Ok(search.report)
    }
}
