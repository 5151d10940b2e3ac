use super::library::LESSONS;
use super::*;

const GUIDE: &str = include_str!("../../../../docs/lessons.md");

fn example() -> &'static str {
    GUIDE.split("```").find_map(|part| part.strip_prefix("toml")).unwrap()
}

#[test]
fn every_lesson_is_true_and_in_the_guide() {
    for (name, text) in LESSONS {
        let lesson = Lesson::record(text).unwrap_or_else(|error| panic!("{name}: {error}"));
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
        ("0 times", "1 times", "is false: 0 lines match"),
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
fn a_term_is_explained_once_unless_its_caption_does_that() {
    let terms = |text: &str| -> Vec<bool> {
        Lesson::record(text)
            .unwrap()
            .captions
            .iter()
            .map(|one| one.terms.contains_key("majority"))
            .collect()
    };
    assert_eq!(terms(example()), [false; 3]);
    assert_eq!(terms(&example().replace("*majority*", "majority")), [false, true, false]);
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
