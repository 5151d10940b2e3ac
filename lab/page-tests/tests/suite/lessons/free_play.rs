//! The free play at the end of each lesson.

use anyhow::{Result, bail, ensure};
use browser::{Browser, ENTER, TAB};
use lab_page_tests::{Lab, number};
use serde_json::Value;

use super::{count, is_quiet, reduce_motion, says, screenshot, shows};

const IS_SOUND: &str = "!/undefined|NaN|null/.test(document.querySelector('main').innerHTML) \
                        && document.documentElement.scrollWidth <= document.documentElement.clientWidth";

/// How the reader presses a button.
#[derive(Clone, Copy, Debug)]
pub(super) enum Input {
    Mouse,
    Touch,
    Keyboard,
}

/// Presses the Tab key until an element has the focus.
pub(super) fn tab_to(browser: &Browser, selector: &str) -> Result<()> {
    for _ in 0..100 {
        if count(browser, &format!("{selector}:focus"))? == 1 {
            return Ok(());
        }
        browser.keys(TAB)?;
    }
    bail!("the Tab key does not reach {selector}")
}

/// Presses a button, and waits for the lab.
fn press(browser: &Browser, input: Input, selector: &str) -> Result<()> {
    match input {
        Input::Mouse => browser.click(selector)?,
        Input::Touch => browser.tap(selector)?,
        Input::Keyboard => {
            tab_to(browser, selector)?;
            browser.keys(ENTER)?;
        }
    }
    is_ready(browser)
}

fn is_ready(browser: &Browser) -> Result<()> {
    shows(browser, ".table[aria-busy=false]")
}

fn events(browser: &Browser) -> Result<u64> {
    number(browser, "Number(document.querySelector('.table').dataset.k)")
}

fn board(browser: &Browser) -> Result<Value> {
    browser.eval("document.querySelector('.board svg').ariaLabel")
}

/// Makes each kind of move on the board that is shown, which must be paused.
pub(super) fn use_board(browser: &Browser, input: Input, picture: &str) -> Result<()> {
    let press = |selector| press(browser, input, selector);
    is_ready(browser)?;
    press("[name=request-0]")?;
    shows(browser, "[name=undo][aria-disabled=false]")?;
    let asked = (events(browser)?, board(browser)?);
    press("[name=step]")?;
    ensure!(events(browser)? > asked.0, "{picture}: a step does nothing");
    press("[name=step-back]")?;
    assert_eq!((events(browser)?, board(browser)?), asked, "{picture}");

    press("[data-node='2']")?;
    press("[data-link='1']")?;
    shows(browser, "[data-link='1'][aria-pressed=true]")?;
    assert_eq!(count(browser, ".board line.cut")?, 1, "{picture}");
    press("[name=crash]")?;
    shows(browser, ".down[data-name=n2]")?;
    ensure!(browser.eval(IS_SOUND)? == true, "{picture} lacks a value, or is too wide");
    screenshot(browser, picture)?;
    press("[name=undo]")?;
    shows(browser, ".up[data-name=n2]")
}

/// Uses all boards of the lesson except the first one.
pub(super) fn use_other_boards(browser: &Browser, input: Input, picture: &str) -> Result<()> {
    for nth in 2..=count(browser, ".play .choice button")? {
        press(browser, input, &format!(".play .choice :nth-child({nth})"))?;
        use_board(browser, input, &format!("{picture}-{nth}"))?;
    }
    Ok(())
}

/// Shows the solution on each board, which a reader who prefers less motion gets at once.
pub(super) fn solve_all_boards(browser: &Browser, input: Input, picture: &str) -> Result<()> {
    let boards = count(browser, ".play .choice button")?;
    for nth in 1..=boards.max(1) {
        if boards > 0 {
            press(browser, input, &format!(".play .choice :nth-child({nth})"))?;
        }
        let is_impossible = count(browser, ".task .notice.warn")? == 1;
        press(browser, input, "[name=solution]")?;
        shows(browser, ".solution .done")?;
        screenshot(browser, &format!("{picture}-solution-{nth}"))?;
        let state = if is_impossible { "impossible" } else { "solved" };
        ensure!(
            count(browser, &format!("[data-task={state}]"))? == 1,
            "{picture}, board {nth} is not {state}"
        );
        ensure!(browser.eval(IS_SOUND)? == true, "{picture} lacks a value, or is too wide");
    }
    Ok(())
}

fn open(browser: &Browser, url: &str, lesson: &str) -> Result<()> {
    browser.open(&format!("{url}#{lesson}/end"))?;
    shows(browser, &format!("[data-lesson={lesson}] .table[aria-busy=false]"))
}

#[test]
#[ignore = "ci: needs Chromium"]
fn the_servers_react_to_the_reader_while_time_runs() -> Result<()> {
    let lab = Lab::open()?;
    let browser = Browser::start(1440, 900)?;
    let press = |selector| press(&browser, Input::Mouse, selector);
    open(&browser, &lab.url, "cut-off")?;
    press("[name=crash]")?;
    shows(&browser, ".server.leads:not([data-name=n0])")?;
    press(".server.leads .body")?;
    press("[name=request-0]")?;
    shows(&browser, ".clients .good")?;
    press("[name=pause]")?;
    shows(&browser, "[data-mode=paused]")?;
    press("[name=restart]")?;
    shows(&browser, ".server.leads[data-name=n0]")?;
    press("[data-wire='1-2']")?;
    says(&browser, "the link n2 -> n1 is cut")?;
    // The moves survive a look at a caption.
    browser.click("#back")?;
    shows(&browser, "#again")?;
    press("#next")?;
    shows(&browser, "[name=undo][aria-disabled=false]")?;

    open(&browser, &lab.url, "generals")?;
    for selector in ["[data-node='2']", "[name=lie]", "[data-node='0']", "[name=request-0]"] {
        press(selector)?;
    }
    says(&browser, "You broke it")?;
    is_quiet(&browser)?;

    // A move that fails changes nothing.
    let before = events(&browser)?;
    drop(lab);
    press("[name=undo]")?;
    says(&browser, "The lab is not running")?;
    assert_eq!(events(&browser)?, before);
    Ok(())
}

#[test]
#[ignore = "ci: needs Chromium"]
fn a_task_says_that_it_is_impossible_or_solved() -> Result<()> {
    let lab = Lab::open()?;
    let browser = Browser::start(1440, 900)?;
    let press = |selector| press(&browser, Input::Mouse, selector);
    open(&browser, &lab.url, "generals")?;
    shows(&browser, "[data-task=open]")?;
    press("[name=request-0]")?;
    shows(&browser, "[data-task=impossible]")?;
    says(&browser, "no loyal one has disobeyed")?;
    press("[name=start-over]")?;
    shows(&browser, "[data-task=open]")?;

    press("[name=solution]")?;
    says(&browser, "This solves it.")?;
    assert_eq!(count(&browser, ".solution .done")?, 2);
    press("[name=start-over]")?;
    for selector in ["[data-node='1']", "[name=lie]", "[data-node='0']", "[name=request-0]"] {
        press(selector)?;
    }
    says(&browser, "Solved.")?;
    press("[name=undo]")?;
    shows(&browser, "[data-task=open]")?;
    is_quiet(&browser)
}

#[test]
#[ignore = "ci: needs Chromium"]
fn the_reader_splits_a_range_and_moves_it_to_a_new_server() -> Result<()> {
    let lab = Lab::open()?;
    let browser = Browser::start(500, 900)?;
    browser.resize(390, 844)?;
    let press = |selector| press(&browser, Input::Touch, selector);
    open(&browser, &lab.url, "split")?;
    assert_eq!(count(&browser, ".host")?, 3);
    press("[name=request-1]")?;
    shows(&browser, ".range[value=D]")?;
    press(".range[value=D]")?;
    press("[name=request-0]")?;
    says(&browser, "write key 5 at n0: confirmed")?;
    press("[name=request-3]")?;
    shows(&browser, "[data-node='3'][aria-pressed=true]")?;
    press("[name=request-2]")?;
    says(&browser, "to n3: confirmed")?;
    says(&browser, "n3 1 key")?;
    shows(&browser, "[data-task=open]")?;
    press("[name=request-0]")?;
    says(&browser, "Solved.")?;
    screenshot(&browser, "grown")?;
    is_quiet(&browser)
}

#[test]
#[ignore = "ci: needs Chromium"]
fn a_finger_and_the_keyboard_can_play() -> Result<()> {
    let lab = Lab::open()?;
    let browser = Browser::start(500, 900)?;
    browser.resize(390, 844)?;
    browser.open(&lab.url)?;
    reduce_motion(&browser)?;
    open(&browser, &lab.url, "replication")?;
    use_board(&browser, Input::Keyboard, "keyboard")?;
    open(&browser, &lab.url, "multi-raft")?;
    use_board(&browser, Input::Touch, "touch")?;
    // The write is on its way to both followers of its range.
    assert_eq!(count(&browser, ".batch [data-range=A] text")?, 2);
    is_quiet(&browser)
}

#[test]
#[ignore = "ci: needs Chromium"]
fn no_move_changes_the_past() -> Result<()> {
    let lab = Lab::open()?;
    let browser = Browser::start(1440, 900)?;
    browser.open(&format!("{}#cut-off/2", lab.url))?;
    for lesson in ["replication", "generals", "paxos", "multi-raft"] {
        let script = include_str!("random_moves.js");
        assert_eq!(browser.eval(&format!("({script})({lesson:?}, 30)"))?, Value::Null, "{lesson}");
    }
    is_quiet(&browser)
}
