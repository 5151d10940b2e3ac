//! Tests the output of `quorate-lab`, and runs the commands that it suggests.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::process::Command;

/// Runs a command that must print nothing to stderr. Returns the exit code and stdout.
fn lab(line: &str) -> (i32, String) {
    let (status, out, err) = run(line);
    assert_eq!("", err, "{line}");
    (status, out)
}

/// Runs a command. Returns the exit code, stdout and stderr.
fn run(line: &str) -> (i32, String, String) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_quorate-lab"));
    let output = command.args(line.split_whitespace()).output().unwrap();
    let text = |bytes| String::from_utf8(bytes).unwrap();
    (output.status.code().unwrap(), text(output.stdout), text(output.stderr))
}

/// The commands that a text suggests, without `quorate-lab`.
fn commands(text: &str) -> Vec<&str> {
    text.lines().filter_map(|line| line.strip_prefix("  quorate-lab ")).collect()
}

/// Joins all lines, so that tests can search for sentences.
fn joined(text: &str) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

#[test]
#[ignore = "ci: slow without optimization"]
fn a_run_without_effect_of_its_mistake_suggests_a_search() {
    let (status, text) = lab("run paxos --broken forget-promise --seed 1");
    assert_eq!(0, status, "{text}");
    assert!(joined(&text).contains("does not show the mistake forget-promise"), "{text}");
    let (status, story) = lab(commands(&text)[0]);
    assert_eq!(0, status, "{story}");
    assert!(story.contains("\nBROKEN: "), "{story}");
    let (_, whole) = lab("run paxos --seed 1");
    assert!(whole.ends_with("all rules hold\n"), "{whole}");
}

#[test]
#[ignore = "ci: slow without optimization"]
fn a_search_reports_its_seeds_and_suggests_commands_that_show_the_run() {
    for line in [
        "check raft --broken commit-old-term --seeds 500",
        "check paxos --broken forget-promise --n 3 --first 7",
        "check commit-wait --broken understated --set epsilon_us=3000",
    ] {
        let (status, text) = lab(line);
        assert_eq!(1, status, "{text}");
        let went_beyond = joined(&text).contains("beyond the 500 requested seeds");
        assert_eq!(line.contains("500"), went_beyond, "{text}");
        let (_, broken) = text.split_once("BROKEN in seed ").unwrap();
        let (_, broken) = broken.split_once(": ").unwrap();
        let (broken, commands_follow) = broken.split_once("\nTo show this run").unwrap();
        let [run_command, shrink_command] = commands(commands_follow)[..] else { panic!("{text}") };
        let (status, story) = lab(run_command);
        assert_eq!(1, status, "{story}");
        assert!(joined(&story).contains(&joined(broken)), "{run_command}: {broken}");
        let rule = broken.split_once(':').unwrap().0;
        let (status, story) = lab(shrink_command);
        assert_eq!(0, status, "{story}");
        assert!(story.contains(&format!("\nBROKEN: {rule}\n")), "{story}");
    }
}

#[test]
fn a_broken_rule_of_the_generals_is_reported_once() {
    let (status, text) = lab("byzantine --n 3 --m 1 --traitors 1");
    assert_eq!((1, 1), (status, text.matches("obey-loyal-commander").count()), "{text}");
    let (status, text) = lab("byzantine --n 4 --m 1 --traitors 1");
    assert_eq!((0, 0), (status, text.matches("obey-loyal-commander").count()), "{text}");
}

#[test]
fn the_lines_of_the_tax_differ() {
    let (_, text) = lab("tax");
    let figures = |line: &str| line.split_whitespace().take(6).collect::<Vec<_>>().join(" ");
    let lines: Vec<String> = text.lines().skip(4).map(figures).collect();
    let mut once = lines.clone();
    once.sort();
    once.dedup();
    assert_eq!(lines.len(), once.len(), "{text}");
}

/// An example does not end with the first broken rule of the mechanism, but with the broken promise that it demonstrates.
#[test]
fn an_example_shows_the_broken_promise() {
    for (example, mistake, rule) in [
        ("raft --example change-too-soon", "change-too-soon", "leader-completeness"),
        (
            "isr --example watermark-is-no-truncation-point",
            "truncate-by-high-watermark",
            "acknowledged-survives",
        ),
    ] {
        let (status, text) = lab(&format!("run {example} --broken {mistake}"));
        assert_eq!(1, status, "{text}");
        assert!(text.ends_with(&format!("\nBROKEN: {rule}\n")), "{text}");
        assert!(joined(&text).contains("(internal rule)"), "{text}");
        assert_eq!(0, lab(&format!("run {example}")).0, "{example}");
    }
}

/// The result must agree with the events that the run printed. With --rule, only the selected rule counts.
#[test]
fn the_result_of_a_run_agrees_with_its_events() {
    let (status, text) = lab("run isr --example power-failure");
    assert!(text.contains("BREAKS acknowledged-survives"), "{text}");
    assert!(text.ends_with("\nBROKEN: acknowledged-survives\n"), "{text}");
    assert_eq!(1, status, "{text}");
    let (status, text) = lab("run isr --example power-failure --rule one-lineage");
    assert!(joined(&text).ends_with("(one-lineage) hold, but others are broken"), "{text}");
    assert_eq!(0, status, "{text}");
}

#[test]
fn the_output_format_may_precede_the_command() {
    assert_eq!(lab("list -w json"), lab("-w json list"));
    let (status, out, err) = run("--listen 127.0.0.1:0 list");
    assert_eq!((128, ""), (status, &*out), "{err}");
    assert!(err.contains("--listen applies only to the page"), "{err}");
    let (_, _, err) = run("--allow-host lab.example list");
    assert!(err.contains("--allow-host applies only to the page"), "{err}");
}

#[test]
fn the_error_for_an_invalid_number_states_the_valid_range() {
    for (line, allowed) in [
        ("check paxos --seeds -5", "1 or more"),
        ("check paxos --seeds=-5", "1 or more"),
        ("check paxos --first -1", "0 or more"),
        ("shrink paxos --n 0", "1 or more"),
        ("run raft --seed -1", "0 or more"),
        ("run raft --n -3", "1 or more"),
        ("run raft --set election_ms=-4", "0 or more"),
        ("compare raft paxos --n x", "1 or more"),
        ("compare raft paxos --seed -2", "0 or more"),
        ("flp paxos --stages -3", "from 1 to 100000"),
        ("flp paxos --stages 100001", "from 1 to 100000"),
        ("byzantine --n -3", "1 or more"),
        ("byzantine --m -1", "0 or more"),
        ("byzantine --traitors -1", "0 or more"),
        ("byzantine --seeds -1", "1 or more"),
    ] {
        let (status, _, err) = run(line);
        assert_ne!(0, status, "{line}");
        assert!(err.contains("expected a whole number") && err.contains(allowed), "{line}: {err}");
    }
}
