use super::*;
// The attribute names this crate as its users do.
use crate as broken;

#[broken::variants]
fn larger(a: u8, b: u8) -> u8 {
    let result = a.max(b);
    // broken TakesSmaller: let result = a.min(b);
    if result > 100 {
        // broken ForgetsLarge: return 0;
        return result;
    }
    result
}

#[test]
fn comments_are_code_only_while_their_variant_is_active() {
    assert_eq!((2, 101), (larger(1, 2), larger(1, 101)));
    {
        let _active = activate(Some("TakesSmaller"));
        assert_eq!((1, 1), (larger(1, 2), larger(1, 101)));
        let _other = activate(Some("ForgetsLarge"));
        assert_eq!((2, 0), (larger(1, 2), larger(1, 101)));
    }
    assert_eq!((2, 101), (larger(1, 2), larger(1, 101)));
}

fn search_for_all() -> Search {
    Search { harness: "own", selected: None, searched: 0, missed: Vec::new() }
}

#[test]
fn errors_and_panics_are_findings() {
    let mut search = search_for_all();
    search.variant("TakesSmaller", Some(1), 1..9, |seed| {
        if seed == 3 && larger(1, 2) == 1 { Err("smaller".to_owned()) } else { Ok(()) }
    });
    search.variant("ForgetsLarge", None, 1..9, |_| {
        assert_eq!(101, larger(1, 101));
        Ok(())
    });
    assert_eq!(2, search.searched);
    search.end();
}

#[test]
#[should_panic(expected = "no check caught [\"TakesSmaller\"]")]
fn a_missed_variant_fails_the_search() {
    let mut search = search_for_all();
    search.variant("TakesSmaller", None, 1..9, |_| Ok(()));
    search.end();
}

#[test]
#[should_panic(expected = "the correct code fails for seed 1, too: always")]
fn a_check_that_always_fails_catches_nothing() {
    search_for_all().variant("TakesSmaller", None, 1..9, |_| Err("always".to_owned()));
}

#[test]
#[should_panic(expected = "there was nothing to search for")]
fn an_empty_search_fails() {
    search_for_all().end();
}

#[test]
fn variants_that_are_not_selected_are_skipped() {
    let mut search = Search { selected: Some(["Other".to_owned()].into()), ..search_for_all() };
    search.variant("TakesSmaller", None, 1..9, |_| panic!("must not run"));
    assert_eq!(0, search.searched);
    search.end();
}

#[test]
fn a_report_line_has_eight_fields() {
    let finding = shorten("a\tb\nc");
    assert_eq!("a b c", finding);
    let search = search_for_all();
    let line = search.line("Wrong", Some(7), 3, Duration::from_millis(20), Some(&finding));
    assert_eq!("variant\town\tWrong\t7\tcaught\t3\t20\ta b c", line);
    let line = search.line("Wrong", None, 9, Duration::ZERO, None);
    assert_eq!("variant\town\tWrong\t-\tmissed\t9\t0\t-", line);
    assert_eq!(FINDING_CHARS_MAX + 3, shorten(&"x".repeat(999)).len());
}
