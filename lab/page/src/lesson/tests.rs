use lab::process::NodeId;
use lab::rng::Rng;
use lab::script::{Act, Action, When};

use super::library::LESSONS;
use super::*;

const GUIDE: &str = include_str!("../../../../docs/lessons.md");

fn example() -> &'static str {
    GUIDE.split("```").find_map(|part| part.strip_prefix("toml")).unwrap()
}

#[test]
fn every_lesson_is_true_and_in_the_guide() {
    let mut explained = BTreeMap::new();
    for (name, text) in LESSONS {
        let lesson = Lesson::record(text).unwrap_or_else(|error| panic!("{name}: {error}"));
        assert_eq!(lesson.warnings(), [""; 0], "{name} breaks a rule of style");
        assert!(lesson.runs.values().any(|run| run.control.is_some()), "{name} needs a control");
        assert!(!lesson.systems.is_empty() && !lesson.sources.is_empty(), "{name} needs sources");
        for term in File::parse(text).unwrap().known {
            assert!(explained.contains_key(&term), "no lesson before {name} explains {term}");
        }
        explained.extend(lesson.glossary.clone());
        assert!(
            GUIDE.contains(&format!("[{}](../lab/page/lessons/{name}.toml)", lesson.title)),
            "{name}"
        );
        assert!(
            lesson.summary.ends_with('.') && !lesson.summary.contains(". "),
            "{name} needs one sentence"
        );
        assert!(
            lesson.captions.iter().flat_map(|one| &one.show).all(|panel| !panel.claims.is_empty()),
            "{name}"
        );
    }
}

#[test]
fn a_mistake_of_an_author_is_named() {
    for (old, new, error) in [
        (
            "until = \"n0 answers r0\"",
            "until = \"n2 answers r0\"",
            "caption 2: \"n2 answers r0\" does not happen",
        ),
        ("claims = [\"0 times", "claims = [\"1 times", "is false: 0 lines match"),
        ("n0 now: leader", "n1 now: leader", "caption 1: the claim"),
        ("crash n2", "crash n7", "crash n7\" concerns a process that does not exist"),
        ("crash n2", "crash", "is invalid"),
        ("correct = \"No\"", "correct = \"no\"", "must be one of them"),
        ("end_ms = 200", "end_ms = 3e6", "reduce end_ms"),
        ("end_ms = 200", "end_ms = nan", "between 0 and one hour"),
        ("runs.main", "runs.other", "there is no run \"main\""),
        ("\"logs\"", "\"clocks\"", "clocks has nothing to show"),
        ("0 times", &"*".repeat(201), "200 bytes in a pattern"),
        ("pictures", "picture", "unknown field"),
    ] {
        let found = Lesson::record(&example().replace(old, new)).map(drop).expect_err(old);
        assert!(found.contains(error), "{found}");
    }
}

#[test]
fn a_rule_of_style_is_only_a_warning() {
    assert_eq!(Lesson::record(example()).unwrap().warnings(), [""; 0]);
    let unshown =
        r#"run = "healthy", skip_to = "49 ms", until = "100 ms", claims = ["n0 answers r1: done"]"#;
    for (old, new, warning) in [
        ("20 crash n2", "20 split n2", "caption 2: a link is cut in main"),
        (
            "is the leader",
            "is the *boss* of a *log* of keys",
            "caption 1: it has more than 2 new terms",
        ),
        ("known = ", "# ", r#"["follower", "leader", "term"]"#),
        ("known = [", "known = [\"boss\", ", "has no meaning"),
        (
            r#"["Yes", "#,
            r#"["1", "2", "3", "Yes", "#,
            "caption 3: its question has more than 4 answers",
        ),
        (unshown, "", "control healthy: no caption shows healthy"),
    ] {
        let lesson = Lesson::record(&example().replace(old, new)).expect(old);
        assert!(
            lesson.warnings().iter().any(|found| found.contains(warning)),
            "{:?}",
            lesson.warnings()
        );
    }
}

/// Judges the moves of a reader, in the way of the page.
fn play(board: &play::Board, moves: &[Act]) -> serde_json::Value {
    let mut run = board.run.clone();
    run.script.acts.extend_from_slice(moves);
    run.script.end = lab::script::End { events: 3_000, at_us: board.start_us + 2_000_000 };
    let request = serde_json::json!({ "run": run, "task": board.task });
    let response = crate::api::handle("play", request.to_string().as_bytes()).unwrap();
    serde_json::from_slice::<serde_json::Value>(&response.body).unwrap()["result"].take()
}

fn is_solved(result: &serde_json::Value) -> bool {
    result.is_object() && result["dead_end"].is_null()
}

#[test]
fn every_task_is_solved_by_its_solution_and_not_by_waiting() {
    for (name, text) in LESSONS {
        let boards = Lesson::record(text).unwrap().play.expect(name).boards;
        assert!(boards[0].impossible.is_none(), "{name} begins with an impossible task");
        for board in boards {
            let solution = board.solution.as_ref().unwrap_or_else(|| panic!("{name} has no task"));
            let moves: Vec<_> = solution.moves.iter().map(|one| one.act.clone()).collect();
            let result = play(&board, &moves);
            assert_eq!(
                is_solved(&result),
                board.impossible.is_none(),
                "{name}, {}: {result}",
                board.name
            );
            assert!(!is_solved(&play(&board, &[])), "{name}, {}", board.name);
        }
    }
}

/// The solution of a board with other times, and with random moves between its own.
fn varied(board: &play::Board, rng: &mut Rng) -> Vec<Act> {
    let mut moves = Vec::new();
    let mut us = board.start_us;
    let step_us = 3 * board.run.script.network.delay_us_max;
    let mut add = |what, rng: &mut Rng| {
        us += rng.within(1, step_us);
        moves.push(Act { when: When::Us(us), what });
    };
    for own in &board.solution.as_ref().unwrap().moves {
        let node = NodeId(rng.index(board.run.setup.n));
        let others = [
            Action::Crash(node),
            Action::Restart(node),
            Action::Split(vec![node]),
            Action::Expire(node),
            Action::Heal,
        ];
        let other = rng.pick(&others).unwrap();
        if rng.chance(300) && board.offers(other) {
            // The reader can restart only a server that has crashed.
            if *other == Action::Restart(node) {
                add(Action::Crash(node), rng);
            }
            add(other.clone(), rng);
        }
        add(own.act.what.clone(), rng);
    }
    moves
}

#[test]
#[ignore = "ci: slow without optimization"]
fn variations_of_the_solution_do_not_solve_an_impossible_task() {
    let mut tried = 0;
    for (name, text) in LESSONS {
        let boards = Lesson::record(text).unwrap().play.unwrap().boards;
        for board in boards.iter().filter(|board| board.impossible.is_some()) {
            for seed in 0..50 {
                let moves = varied(board, &mut Rng::new(seed));
                let result = board.task.as_ref().unwrap().judge(&board.execute(&moves).unwrap());
                assert!(
                    result.is_none_or(|it| it.dead_end.is_some()),
                    "{name}, {}: {moves:?}",
                    board.name
                );
                tried += 1;
            }
        }
    }
    assert!(tried > 0);
}

/// The example of the guide, with its task.
fn example_with_task() -> String {
    let mut blocks = GUIDE.split("```").filter_map(|part| part.strip_prefix("toml"));
    blocks.next().unwrap().to_owned() + blocks.next().unwrap()
}

#[test]
fn a_task_ends_at_its_goal_or_at_a_dead_end() {
    let board = &Lesson::record(&example_with_task()).unwrap().play.unwrap().boards[0];
    let crash = |ms, node| Act::at_ms(ms, Action::Crash(NodeId(node)));
    let write =
        |ms| Act::at_ms(ms, Action::Client { node: NodeId(1), op: "write".into(), args: vec![1] });
    assert!(is_solved(&play(board, &[crash(30, 0), write(900)])));
    // The claims of a condition must be true at the same event.
    assert!(play(board, &[write(30), crash(900, 0)]).is_null());
    let lost = play(board, &[crash(30, 0), crash(40, 2), write(900)]);
    assert_eq!(lost["dead_end"], "The task allows only one crash.");
}

#[test]
fn a_task_that_its_solution_does_not_solve_is_refused() {
    for (old, new, error) in [
        ("300 write n1 7", "300 read n0", "board main: the solution does not reach the goal"),
        ("300 write n1 7", "300 crash n1", "reaches the dead end"),
        ("300 write n1 7", "300 delay 5", "is not a move of the reader"),
        ("300 write n1 7", "300 write n9 7", "does not exist"),
        ("30 crash n0", "10 crash n0", "is too early"),
        ("solution = ", "# ", "a task needs"),
        ("goal = [", "goal = [[], ", "each condition needs a claim"),
        (r#""n0 now: down", "* answers *after""#, r#""n0 now: leader""#, "without any move"),
        ("label = ", "impossible = ", "called impossible, but the solution works"),
    ] {
        let found =
            Lesson::record(&example_with_task().replace(old, new)).map(drop).expect_err(new);
        assert!(found.contains(error), "{found}");
    }
}

#[test]
fn a_control_that_does_not_support_its_lesson_is_refused() {
    // Without its claim, the last caption is true for any control.
    let lesson = example().replace(r#", claims = ["n0 answers r1: done"]"#, "");
    Lesson::record(&lesson).unwrap();
    let change = r#"without = "50 crash n1""#;
    let effect = "0 times * answers r1";
    for (old, new, error) in [
        (change, "delay_ms = [2, 2]", "is also present in healthy at 100 ms"),
        (change, r#"without = "50 crash n1", n = 5"#, "more than 1 element"),
        (change, r#"without = "51 crash n1""#, "its run has no act"),
        (effect, "n0 crashes", "is missing in main"),
        (effect, "n1 crashes", "is an act, not an effect"),
        (effect, "2 times * crashes", "no count other than"),
        // The write succeeds in both runs, but in one of them after the last caption.
        (r#"n0 8"]"#, r#"n0 8", "101 restart n1"]"#, "is missing in main at 200 ms"),
        (r#"of = "main""#, r#"of = "healthy""#, "there is no run"),
        (r#"of = "main""#, "of = \"main\"\nseed = 1", "unknown field"),
        ("controls.healthy", "controls.main", "a run has the same name"),
    ] {
        let found = Lesson::record(&lesson.replace(old, new)).map(drop).expect_err(new);
        assert!(found.contains(error), "{found}");
    }
}

#[test]
fn the_reader_learns_every_setting_and_the_change_of_a_control() {
    let text = example().replace("n = 3", "n = 3\nsettings = { pre_vote = 0 }");
    let run = &Lesson::record(&text).unwrap().runs["healthy"];
    assert_eq!(run.control.as_ref().unwrap().difference, "without “crash n1” at 50 ms");
    let [delay, setting, timer] = &run.conditions[..] else { panic!("{:?}", run.conditions) };
    assert_eq!([delay, timer], ["A message takes 1 ms.", "At 1 ms, n0 times out early."]);
    assert!(setting.starts_with("pre_vote = 0"));
}

#[test]
fn the_captions_have_a_limit() {
    let caption = "[[captions]]\ntext = \"More.\"\nshow = [{}]\n";
    let with = |count: usize| Lesson::record(&(example().to_owned() + &caption.repeat(count - 4)));
    assert!(with(CAPTIONS_MAX).is_ok() && with(CAPTIONS_MAX + 1).is_err());
    assert_eq!([16, 17].map(|count| with(count).unwrap().warnings().len()), [0, 1]);
}

/// Executes a run of a lesson with other random numbers.
fn with_seeds(lesson: &str, run: &str) -> impl Iterator<Item = Recorded> {
    let (_, text) = LESSONS.iter().find(|(name, _)| *name == lesson).unwrap();
    let run = File::parse(text).unwrap().runs.remove(run).unwrap();
    (100..110).map(move |seed| Recorded::of(file::RunFile { seed, ..run.clone() }).unwrap())
}

#[test]
fn seven_servers_are_slower_than_three_with_other_seeds_too() {
    let total_us =
        |run: Recorded| -> u64 { run.tally.replied.values().map(|one| one.after_us).sum() };
    let [three, seven] =
        ["three", "seven"].map(|run| with_seeds("members", run).map(total_us).sum::<u64>());
    assert!(seven > three + three / 20, "{seven} and {three}");
}

#[test]
fn fixed_timers_split_the_vote_with_other_seeds_too() {
    let elects = |run: &Recorded| facts::find(run, Moment::default(), "* leads term 3").is_ok();
    assert_eq!(with_seeds("election", "fixed").filter(elects).count(), 0);
    assert!(with_seeds("election", "main").filter(elects).count() >= 8);
}

#[test]
fn a_term_is_explained_once_unless_its_caption_does_that() {
    let terms = |text: &str| -> Vec<bool> {
        Lesson::record(text)
            .unwrap()
            .captions
            .iter()
            .map(|one| one.terms.contains_key("majority"))
            .collect()
    };
    assert_eq!(terms(example()), [false; 4]);
    assert_eq!(terms(&example().replace("*majority*", "majority")), [false, true, false, false]);
}

#[test]
fn a_pattern_does_not_end_within_a_number() {
    assert!(facts::matches("n1 * v1", "n1 has v12 and v1."));
    assert!(
        !facts::matches("n1 * v1", "n1 has v12")
            && !facts::matches("n1", "n10")
            && !facts::matches("has", "n1 has")
    );
}

#[test]
fn a_write_needs_the_nearest_majority() {
    let places = activities::results(file::Activity::Placement).unwrap();
    assert!(places.values().all(|write| write.latency_us.is_some()));
    assert_eq!(
        places["Virginia Tokyo Ireland"],
        activities::Write { latency_us: Some(68_000), messages: 4 }
    );
    let failures = activities::results(file::Activity::Failures).unwrap();
    assert_eq!(["7 3", "7 4"].map(|choice| failures[choice].latency_us), [Some(1_000), None]);
}
