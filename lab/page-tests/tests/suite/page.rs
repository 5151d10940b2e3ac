//! The lab's page in a real browser, used with mouse and keyboard.

use std::path::PathBuf;

use anyhow::Result;
use browser::{Browser, ENTER};
use lab_page_tests::{LATER, Lab, SOON, jumps_match_steps, load_long, number, ready, saved};
use serde_json::Value;

/// The code points of special keys in WebDriver.
const TAB: &str = "\u{e004}";
const ESCAPE: &str = "\u{e00c}";
const RIGHT: &str = "\u{e014}";
const UP: &str = "\u{e013}";
const END: &str = "\u{e010}";
const HOME: &str = "\u{e011}";

fn text(browser: &Browser, selector: &str) -> Result<String> {
    let value = browser.eval(&format!("document.querySelector('{selector}').textContent"))?;
    Ok(value.as_str().unwrap_or_default().to_owned())
}

/// Waits until the board has been drawn for a window of this width.
fn drawn(browser: &Browser, width: u32) -> Result<()> {
    let drawn = format!(
        "innerWidth === {width} && lab.stage.width === lab.stage.board.clientWidth && \
         lab.stage.height === lab.stage.board.clientHeight && !lab.stage.dirty"
    );
    browser.wait("the board is drawn", SOON, &drawn)
}

/// Checks that the page has written no warnings to the console.
fn check_console(browser: &Browser) -> Result<()> {
    assert_eq!(browser.console()?, Vec::<String>::new());
    Ok(())
}

const LEADER: &str = "lab.recording.at(lab.k).nodes.findIndex(n => n.view.role === 'leader')";

/// Returns the terms of all processes.
fn terms(browser: &Browser) -> Result<Vec<u64>> {
    let terms = browser.eval(
        "lab.recording.at(lab.k).nodes.map(n => Number(n.view.term.replace(/[^0-9]/g, '')))",
    )?;
    Ok(terms.as_array().into_iter().flatten().filter_map(Value::as_u64).collect())
}

/// Returns the points of a mouse movement that cuts all links of a process, near this process.
fn across(browser: &Browser, node: u64) -> Result<Vec<(f64, f64)>> {
    let points = browser
        .eval(&format!(
            "(() => {{ const s = lab.stage; s.board.scrollIntoView({{ block: 'center' }}); \
             const p = s.places[{node}], box = s.canvas.getBoundingClientRect(), c = {{ x: s.width / 2, y: s.height / 2 }}; \
             const m = {{ x: p.x + (c.x - p.x) * .35, y: p.y + (c.y - p.y) * .35 }}; \
             const d = {{ x: -(c.y - p.y), y: c.x - p.x }}, l = Math.hypot(d.x, d.y); \
             return [-1, 0, 1].map(f => [box.x + m.x + d.x / l * f * 150, box.y + m.y + d.y / l * f * 150]); }})()"
        ))
        ?;
    let point = |point: &Value| Some((point[0].as_f64()?, point[1].as_f64()?));
    Ok(points.as_array().into_iter().flatten().filter_map(point).collect())
}

/// Starts Raft, isolates the leader with a mouse movement, waits for a new leader, and repairs the links. Then moves
/// the timeline back, forks the run, and opens its address in a new tab.
#[test]
#[ignore = "night: needs Chromium"]
fn a_user_isolates_the_leader() -> Result<()> {
    let (lab, browser) = (Lab::open()?, Browser::start(1400, 1000)?);
    lab.visit(&browser)?;
    browser.eval("document.getElementById('speed').value = '10'")?;
    browser.click("#start")?;
    browser.wait("a leader", SOON, &format!("{LEADER} >= 0"))?;
    browser.click("#play")?;
    let leader = number(&browser, LEADER)?;
    let before = terms(&browser)?[usize::try_from(leader)?];
    browser.drag(&across(&browser, leader)?)?;
    browser.wait("the links are cut", SOON, "lab.recording.at(lab.k).cut.size === 4")?;
    let cut_at = number(&browser, "lab.k")?;
    browser.click("#play")?;
    let another = format!(
        "lab.recording.at(lab.k).nodes.some((n, i) => i !== {leader} && n.view.role === 'leader')"
    );
    browser.wait("another leader", LATER, &another)?;
    browser.click("#play")?;
    let after = terms(&browser)?.into_iter().max().unwrap_or(0);
    assert!(after > before, "the term was {before} and is now {after}");
    // After the links are repaired, the old leader follows the new one.
    browser.keys("h")?;
    browser.wait("no link is cut", SOON, "lab.recording.at(lab.k).cut.size === 0")?;
    browser.keys(" ")?;
    let together = "(terms => terms.every(t => t === terms[0]))(lab.recording.at(lab.k).nodes.map(n => n.view.term))";
    browser.wait("all have the same term", LATER, together)?;
    browser.keys(" ")?;
    assert!(
        browser.eval(
            "[...document.querySelectorAll('#rules [data-rule]')].every(li => li.className === 'held')"
        )? == Value::Bool(true)
    );
    // At a moment before the cut, the old leader still leads. A fork starts another run from there.
    let digest = text(&browser, "#digest")?;
    browser
        .eval(&format!(
            "(t => {{ t.value = {}; t.dispatchEvent(new Event('input')); return true; }})(document.getElementById('time'))",
            cut_at - 6
        ))
        ?;
    assert_eq!(number(&browser, LEADER)?, leader);
    browser.keys("f")?;
    browser.wait(
        "a fork",
        SOON,
        &format!("document.getElementById('digest').textContent !== '{digest}'"),
    )?;
    let forked = text(&browser, "#digest")?;
    saved(&browser)?;
    let url = browser.url()?;
    browser.open_in_new_tab(&url)?;
    ready(&browser)?;
    assert_eq!(text(&browser, "#digest")?, forked, "the address contains the run");
    check_console(&browser)
}

/// Raft does not tolerate traitors. The page says so, but allows them, and marks their false messages. The event list
/// omits events without effect until the user wants to see them.
#[test]
#[ignore = "night: needs Chromium"]
fn a_user_turns_a_process_into_a_traitor() -> Result<()> {
    let (lab, browser) = (Lab::open()?, Browser::start(1400, 1000)?);
    lab.visit(&browser)?;
    browser.click("#start")?;
    browser.wait("a leader", LATER, &format!("{LEADER} >= 0"))?;
    browser.click("#play")?;
    let idle = "document.getElementById('left-out').textContent !== ''";
    browser.wait("the page says that it omits idle events", SOON, idle)?;
    let place = |wanted: bool| {
        let all = "[...document.querySelectorAll('#story button[name]')].map(b => lab.recording.events[b.name])";
        format!("{all}.slice(0, -13).some(event => event.idle) === {wanted}")
    };
    browser.eval("lab.seek(lab.recording.length)")?;
    browser.wait("the list contains no idle events", SOON, &place(false))?;
    browser.eval("document.getElementById('idle').click()")?;
    browser.wait("the list contains idle events", SOON, &place(true))?;
    browser.keys("1")?;
    browser.keys("t")?;
    let lies = |lies: bool| format!("(lab.recording.at(lab.k).nodes[1].lies ?? false) === {lies}");
    browser.wait("n1 is a traitor", SOON, &lies(true))?;
    let said = "document.getElementById('hint').textContent.includes('does not tolerate traitors')";
    assert_eq!(browser.eval(said)?, Value::Bool(true));
    saved(&browser)?;
    browser.keys("t")?;
    browser.wait("n1 is correct again", SOON, &lies(false))?;
    saved(&browser)?;
    browser.keys("t")?;
    browser.wait("n1 is a traitor again", SOON, &lies(true))?;
    saved(&browser)?;
    // The false messages of a traitor are marked.
    let lie = "lab.recording.events.findIndex(event => (event.kept_back ?? []).length || \
               (event.sent ?? []).some(id => lab.recording.messages[id].lie))";
    browser.wait("a lie", LATER, &format!("{lie} >= 0"))?;
    browser.eval(&format!("lab.seek({lie} + 1)"))?;
    let marked = format!(
        "document.querySelector(`#story button[name='${{{lie}}}']`)?.innerText.includes('[a lie]') === true"
    );
    browser.wait("the lie is marked", SOON, &marked)?;
    check_console(&browser)
}

/// A search finds a counterexample for a Raft that commits entries of earlier terms by counting replicas. The example
/// about figure 8 shows the same mistake.
#[test]
#[ignore = "night: needs Chromium"]
fn a_user_finds_a_counterexample() -> Result<()> {
    let (lab, browser) = (Lab::open()?, Browser::start(1400, 900)?);
    lab.visit(&browser)?;
    // Everything that this needs is visible without scrolling on the screen of a small laptop.
    let seen = "['#play', '#search', '#variants label', '#rules li.held', '#board', '#story', '#story-pages'].filter(selector => \
                (box => box.top < 0 || box.bottom > innerHeight || box.height < 12)(document.querySelector(selector).getBoundingClientRect()))";
    for height in [900, 757] {
        browser.resize(1400, height)?;
        drawn(&browser, 1400)?;
        assert_eq!(browser.eval(seen)?, serde_json::json!([]), "{height} high");
        let room = "['board', 'story'].every(id => document.getElementById(id).clientHeight > 200)";
        assert_eq!(browser.eval(room)?, Value::Bool(true), "{height} high");
        // The end of the list does not cut a mistake in two.
        let cut = "(list => [...list.children].filter(item => (box => box.top < list.getBoundingClientRect().bottom - 2 && \
                   box.bottom > list.getBoundingClientRect().bottom + 2)(item.getBoundingClientRect())).length)(document.getElementById('variants'))";
        assert_eq!(number(&browser, cut)?, 0, "{height} high");
    }
    browser.eval("document.getElementById('speed').value = '1'")?;
    browser.click("input[name=commit-old-term]")?;
    let broken = "lab.setup.variants.includes('commit-old-term')";
    browser.wait("the mistake is active", SOON, broken)?;
    browser.click("#search")?;
    let found =
        "!document.getElementById('progress').open && !document.getElementById('example').hidden";
    browser.wait("a counterexample", LATER, found)?;
    assert!(text(&browser, "#example")?.contains("cut down to"), "{}", text(&browser, "#example")?);
    browser.wait("the counterexample has been played", LATER, "lab.playing === false")?;
    // The page shows the consequence of the mistake: a committed entry is lost.
    assert!(text(&browser, "#example")?.contains("leader-completeness"));
    let verdict = "document.getElementById('verdict').textContent";
    let harm = format!(
        "{verdict}.startsWith('leader-completeness') && {verdict}.includes('commit-own-term')"
    );
    browser.wait("the consequence, and the rule that was broken first", SOON, &harm)?;
    assert!(number(&browser, "document.querySelectorAll('#rules li.broke').length")? >= 1);
    // The schedule from the paper, with the mistake: a committed entry is overwritten.
    browser.eval("[...document.querySelectorAll('#examples button')].find(b => b.textContent.startsWith('figure-8')).click()")?;
    browser.wait("figure 8", SOON, "lab.run.setup.n === 5 && lab.recording.length > 50")?;
    browser.eval("lab.seek(1e9)")?;
    browser.wait("a rule is broken", SOON, "!document.getElementById('verdict').hidden")?;
    check_console(&browser)
}

/// Some rules say how a run must end, so they are broken by the last event. The page marks such a rule, also after it
/// has loaded the address again.
#[test]
#[ignore = "night: needs Chromium"]
fn a_rule_about_the_end_of_a_run_is_marked() -> Result<()> {
    let (lab, browser) = (Lab::open()?, Browser::start(1400, 1000)?);
    lab.visit(&browser)?;
    for (protocol, mistake, rule) in
        [("ben-or", "stop-at-once", "all-decide"), ("pbft", "no-view-change", "answered")]
    {
        browser.eval(&format!(
            "(s => {{ s.value = '{protocol}'; s.dispatchEvent(new Event('change')); return true; }})(document.getElementById('protocol'))"
        ))?;
        browser.wait(protocol, SOON, &format!("lab.run?.protocol === '{protocol}'"))?;
        browser.click(&format!("input[name={mistake}]"))?;
        let ticked = format!("lab.setup.variants.includes('{mistake}')");
        browser.wait("the mistake is active", SOON, &ticked)?;
        browser.click("#search")?;
        let found = format!(
            "!document.getElementById('progress').open && lab.setup.watched.includes('{rule}')"
        );
        browser.wait("a counterexample", LATER, &found)?;
        browser.eval("lab.seek(1e9)")?;
        let red = format!(
            "document.querySelector('#rules [data-rule={rule}]').className === 'broke' && \
             document.getElementById('verdict').textContent.startsWith('{rule}')"
        );
        browser.wait("the rule is red", SOON, &red)?;
        saved(&browser)?;
        browser.reload()?;
        ready(&browser)?;
        browser.wait("the rule is red again", SOON, &red)?;
        assert!(text(&browser, "#example")?.contains(rule), "{}", text(&browser, "#example")?);
    }
    check_console(&browser)
}

/// The keyboard can control everything.
#[test]
#[ignore = "night: needs Chromium"]
fn the_page_can_be_used_without_a_mouse() -> Result<()> {
    let (lab, browser) = (Lab::open()?, Browser::start(1200, 900)?);
    lab.visit(&browser)?;
    // Tab moves the focus to the start button.
    for _ in 0..12 {
        if browser.eval("document.activeElement.id")? == "start" {
            break;
        }
        browser.keys(TAB)?;
    }
    assert_eq!(browser.eval("document.activeElement.id")?, "start");
    browser.keys(ENTER)?;
    browser.wait("it plays", SOON, "lab.playing")?;
    browser.eval("document.activeElement.blur()")?;
    browser.keys(" ")?;
    browser.keys(HOME)?;
    assert_eq!(number(&browser, "lab.k")?, 0);
    browser.keys(&RIGHT.repeat(20))?;
    assert_eq!(number(&browser, "lab.k")?, 20);
    browser.keys("1c")?;
    browser.wait("n1 is down", SOON, "lab.recording.at(lab.k).nodes[1].status === 'down'")?;
    browser.keys("c")?;
    browser.wait("n1 is up", SOON, "lab.recording.at(lab.k).nodes[1].status === 'up'")?;
    browser.keys("p")?;
    browser.wait("n1 is paused", SOON, "lab.recording.at(lab.k).nodes[1].status === 'paused'")?;
    assert_eq!(browser.eval("lab.recording.at(lab.k).nodes[0].status")?, "up");
    browser.keys("px")?;
    browser.wait("n1 is isolated", SOON, "lab.recording.at(lab.k).cut.size === 4")?;
    browser.keys("h")?;
    browser.wait("no link is cut", SOON, "lab.recording.at(lab.k).cut.size === 0")?;
    browser.keys("w")?;
    browser.wait(
        "a client has sent a request",
        SOON,
        "lab.run.script.acts.some(act => act.what.client)",
    )?;
    browser.keys(END)?;
    assert_eq!(number(&browser, "lab.k")?, number(&browser, "lab.recording.length")?);
    // A key moves the focus to the mistakes.
    browser.keys("b ")?;
    let ticked = "lab.setup.variants.length === 1";
    browser.wait("a mistake is active", SOON, ticked)?;
    browser.keys(" ")?;
    browser.wait("no mistake is active", SOON, "lab.setup.variants.length === 0")?;
    // Without a pause between the keys, the search uses the mistake that was activated last. When it has found a
    // counterexample, the focus moves to the run.
    browser.keys(&format!(" {ENTER}"))?;
    let found = "!document.getElementById('progress').open && lab.found !== null && \
                 lab.setup.variants.length === 1 && document.activeElement.id === 'stage'";
    browser.wait("a counterexample", LATER, found)?;
    browser.eval("document.activeElement.blur()")?;
    browser.keys("?")?;
    browser.wait("the keys are shown", SOON, "document.getElementById('keys').open")?;
    browser.keys(ESCAPE)?;
    browser.wait("the keys are hidden", SOON, "!document.getElementById('keys').open")?;
    // A screen reader has a text for every control.
    let named = "[...document.querySelectorAll('button, select, input')].every(e => e.getAttribute('aria-label') || e.textContent.trim() || e.labels?.length || e.options?.length)";
    assert_eq!(browser.eval(named)?, Value::Bool(true));
    check_console(&browser)
}

/// Opens every protocol with each of its examples, in light and dark, in a wide window and on a phone.
#[test]
#[ignore = "night: needs Chromium"]
fn every_protocol_and_example_opens() -> Result<()> {
    let (lab, browser) = (Lab::open()?, Browser::start(1400, 1000)?);
    lab.visit(&browser)?;
    let pictures = std::env::var_os("QUORATE_PICTURES").map(PathBuf::from);
    let names = browser.eval("lab.protocols.map(about => about.name)")?;
    let names: Vec<&str> =
        names.as_array().into_iter().flatten().filter_map(Value::as_str).collect();
    assert!(names.len() >= 9, "{names:?}");
    for (nth, name) in names.iter().enumerate() {
        browser
            .eval(&format!(
                "(s => {{ s.value = '{name}'; s.dispatchEvent(new Event('change')); return true; }})(document.getElementById('protocol'))"
            ))
            ?;
        browser.wait(name, SOON, &format!("lab.run?.protocol === '{name}'"))?;
        let examples = number(&browser, "lab.about.examples.length")?;
        for example in 0..examples {
            browser.eval(&format!(
                "document.querySelectorAll('#examples button')[{example}].click()"
            ))?;
            let shown = format!(
                "JSON.stringify(lab.run.script) === JSON.stringify(lab.about.runs[{example}].script)"
            );
            browser.wait(name, SOON, &shown)?;
            browser.eval("lab.seek(1e9)")?;
            assert!(number(&browser, "lab.k")? > 0);
            // No other mistakes are active than those of the example.
            let same = format!(
                "JSON.stringify(lab.setup.variants) === JSON.stringify(lab.about.runs[{example}].setup.variants)"
            );
            assert_eq!(browser.eval(&same)?, Value::Bool(true), "{name}, example {example}");
        }
        assert!(text(&browser, "#essay")?.len() > 100, "{name} has an essay");
        browser.prefer_dark(nth % 2 == 1)?;
        browser.resize(390, 844)?;
        drawn(&browser, 390)?;
        assert!(
            number(&browser, "document.documentElement.scrollWidth")? <= 390,
            "{name} on a phone"
        );
        if let Some(to) = &pictures {
            browser.screenshot(&to.join(format!("{name}-phone.png")))?;
        }
        browser.resize(1400, 1000)?;
        drawn(&browser, 1400)?;
        if let Some(to) = &pictures {
            browser.screenshot(&to.join(format!("{name}.png")))?;
        }
        check_console(&browser)?;
    }
    Ok(())
}

/// In a run of 100,000 events, a jump to any moment shows the same state as all steps up to there.
#[test]
#[ignore = "night: needs Chromium"]
fn jumps_in_a_long_run_are_correct() -> Result<()> {
    let (lab, browser) = (Lab::open()?, Browser::start(1200, 900)?);
    lab.visit(&browser)?;
    load_long(&browser, 7, 100_000)?;
    let places = [1, 499, 500, 501, 33_333, 77_777, 99_999, 100_000];
    assert!(jumps_match_steps(&browser, &places)?);
    check_console(&browser)
}

/// When the page is loaded again, it shows the same run, moment and texts.
#[test]
#[ignore = "night: needs Chromium"]
fn an_address_contains_everything_that_is_shown() -> Result<()> {
    let (lab, browser) = (Lab::open()?, Browser::start(1400, 1000)?);
    lab.visit(&browser)?;
    let seen = "[lab.k, document.getElementById('digest').textContent, \
                document.getElementById('example').innerText]";
    let same_again = |what: &str| -> Result<()> {
        browser.eval("lab.playing && document.getElementById('play').click()")?;
        browser.eval("lab.seek(9)")?;
        saved(&browser)?;
        let before = browser.eval(seen)?;
        browser.reload()?;
        ready(&browser)?;
        assert_eq!(browser.eval(seen)?, before, "{what}");
        assert_eq!(number(&browser, "lab.k")?, 9, "{what}");
        Ok(())
    };
    browser.eval("location.hash = '#flp=paxos'")?;
    browser.wait("the adversary", LATER, "lab.run === null")?;
    same_again("the adversary")?;
    lab.visit(&browser)?;
    browser.eval("document.querySelector('#examples button').click()")?;
    browser.wait("an example", SOON, "lab.example !== null && lab.playing")?;
    same_again("an example")?;
    // While a run is playing, its address is updated.
    browser.click("#start")?;
    browser.wait("it plays", SOON, "lab.playing && lab.example === null")?;
    browser.wait(
        "the address is updated",
        SOON,
        "Number(/k=(\\d+)/.exec(location.hash)[1]) > 12",
    )?;
    // The link that moves the keyboard focus to the run does not change the run in the address.
    browser.eval("document.querySelector('.skip').click()")?;
    assert_eq!(browser.eval("document.activeElement.id")?, "stage");
    assert_eq!(browser.eval("location.hash.includes('run=')")?, Value::Bool(true));
    check_console(&browser)
}

/// After each control is used with the keyboard, the focus is still on it, so that the next key has an effect.
#[test]
#[ignore = "night: needs Chromium"]
fn controls_keep_the_keyboard_focus() -> Result<()> {
    let (lab, browser) = (Lab::open()?, Browser::start(1400, 1000)?);
    lab.visit(&browser)?;
    browser
        .eval("document.querySelectorAll('aside details').forEach(box => { box.open = true; })")?;
    let press = |selector: &str, key: &str, after: &str| -> Result<()> {
        browser.eval(&format!(
            "(it => {{ it.focus(); document.body.dataset.saved = 'no'; }})(document.querySelector('{selector}'))"
        ))?;
        browser.keys(key)?;
        saved(&browser)?;
        browser.eval(
            "new Promise(done => requestAnimationFrame(() => requestAnimationFrame(done)))",
        )?;
        let kept = format!("document.activeElement.closest('{after}') !== null");
        let on = browser.eval("document.activeElement.outerHTML.slice(0, 80)")?;
        assert_eq!(browser.eval(&kept)?, Value::Bool(true), "{selector}, then {on}");
        Ok(())
    };
    for id in ["#start", "#play", "#back", "#forward", "#fork", "#random", "#link"] {
        press(id, ENTER, id)?;
    }
    press("#protocol", "R", "#protocol")?;
    let acts = browser.eval("[...document.querySelectorAll('#acts button')].map(b => b.name)")?;
    browser.eval("document.querySelector('#nodes button').click()")?;
    for name in acts.as_array().into_iter().flatten().filter_map(Value::as_str) {
        let button = format!("#acts button[name=\"{name}\"]");
        press(&button, ENTER, &button)?;
    }
    // At this moment, the event list also contains later events.
    browser.eval("lab.seek(5)")?;
    browser.wait(
        "it is shown",
        SOON,
        "document.querySelector('#story li.later button') !== null",
    )?;
    press("#story li.later button", ENTER, "#story li.now button")?;
    press("#examples button", ENTER, "#examples button")?;
    press("input[name=commit-old-term]", " ", "input[name=commit-old-term]")?;
    press("input[name=election_ms]", UP, "input[name=election_ms]")?;
    press("input[name=delay_us_max]", UP, "input[name=delay_us_max]")?;
    // A search finds no consequence of this mistake. The user stops it with its button. The focus then returns to the
    // search button, and the server responds to the next request.
    browser.eval("document.querySelector('input[name=commit-old-term]').click()")?;
    browser.eval("document.querySelector('input[name=change-too-soon]').click()")?;
    browser.eval("document.getElementById('search').focus()")?;
    browser.keys(ENTER)?;
    let goes_on = "document.querySelector('#progress p').textContent.includes('Searching for the consequences')";
    browser.wait("it goes on past the mechanism", LATER, goes_on)?;
    browser.keys(ENTER)?;
    browser.wait("the search has ended", SOON, "!document.getElementById('progress').open")?;
    assert_eq!(browser.eval("document.activeElement.id")?, "search");
    browser.eval("document.getElementById('digest').textContent = ''")?;
    browser.click("#start")?;
    let answered = "document.getElementById('digest').textContent !== ''";
    browser.wait("another run", SOON, answered)?;
    check_console(&browser)
}

/// After a click on a control, the next key has its meaning for the page. It does not repeat the click.
#[test]
#[ignore = "night: needs Chromium"]
fn keys_do_not_repeat_a_click() -> Result<()> {
    let (lab, browser) = (Lab::open()?, Browser::start(1400, 1000)?);
    lab.visit(&browser)?;
    let plays_after = |what: &str| -> Result<()> {
        browser.eval("document.getElementById('speed').value = '4000'")?;
        browser.keys(" ")?;
        browser.wait(&format!("it plays after a click on {what}"), SOON, "lab.playing")?;
        browser.keys(" ")?;
        browser.wait("it stops", SOON, "!lab.playing")
    };
    browser.eval("lab.seek(10)")?;
    browser.click("#forward")?;
    assert_eq!(number(&browser, "lab.k")?, 11);
    plays_after("a button")?;
    browser.click("#time")?;
    plays_after("the timeline")?;
    browser.click("#idle")?;
    plays_after("a checkbox")?;
    assert_eq!(browser.eval("document.getElementById('idle').checked")?, Value::Bool(true));
    browser.click("#help")?;
    browser.wait("the keys are shown", SOON, "document.getElementById('keys').open")?;
    browser.keys(ESCAPE)?;
    browser.wait("the keys are hidden", SOON, "!document.getElementById('keys').open")?;
    plays_after("a button that opens a dialog")?;
    check_console(&browser)
}

/// Draws the board at these moments and returns texts that overlap other texts or a process, or cross the edge. To
/// find the texts, it replaces the function of the canvas that draws them.
const CLASHES: &str = "(moments => {
    const stage = lab.stage, context = stage.context, clashes = [], board = stage.canvas.getBoundingClientRect();
    let texts = [];
    context.fillText = (text, x, y) => {
        const width = context.measureText(text).width;
        const left = { left: x, right: x - width, center: x - width / 2 }[context.textAlign] ?? x;
        texts.push({ text, left, top: y - 5, right: left + width, bottom: y + 5 });
        CanvasRenderingContext2D.prototype.fillText.call(context, text, x, y);
    };
    const circles = stage.buttons.map(button => button.getBoundingClientRect())
        .map(box => ({ x: box.x + box.width / 2 - board.x, y: box.y + box.height / 2 - board.y, radius: box.width / 2 }));
    for (const k of moments) {
        texts = [];
        const us = lab.recording.timeOf(k) + 400;
        stage.draw(lab.recording.at(k), us, lab.recording);
        const described = lab.recording.at(k).nodes.filter(({ view }) => view.role || view.term).length;
        if (texts.length < described) clashes.push(`${k}: ${texts.length} texts`);
        texts.forEach((a, nth) => {
            const near = ({ x, y, radius }) => Math.hypot(
                Math.min(Math.max(x, a.left), a.right) - x, Math.min(Math.max(y, a.top), a.bottom) - y) < radius;
            if (circles.some(near)) clashes.push(`${k}: ${a.text} is on a process`);
            if (a.left < 0 || a.top < 0 || a.right > stage.width || a.bottom > stage.height) clashes.push(`${k}: ${a.text} is cut off`);
            for (const b of texts.slice(nth + 1)) {
                const apart = a.right <= b.left || b.right <= a.left || a.bottom <= b.top || b.bottom <= a.top;
                if (!apart) clashes.push(`${k}: ${a.text} is on ${b.text}`);
            }
        });
    }
    delete context.fillText;
    return clashes.slice(0, 5);
})";

/// Checks all protocols with the maximum number of processes, and with a few processes whose messages have texts, in
/// a wide window and on a phone.
#[test]
#[ignore = "night: needs Chromium"]
fn texts_on_the_board_do_not_overlap() -> Result<()> {
    let (lab, browser) = (Lab::open()?, Browser::start(1400, 1000)?);
    lab.visit(&browser)?;
    let pictures = std::env::var_os("QUORATE_PICTURES").map(PathBuf::from);
    let names = browser
        .eval("lab.protocols.filter(about => about.runs.length).map(about => about.name)")?;
    for name in names.as_array().into_iter().flatten().filter_map(Value::as_str) {
        for largest in [true, false] {
            browser.eval(&format!(
                "(async () => {{ const about = lab.protocols.find(about => about.name === '{name}'); \
                 const run = JSON.parse(JSON.stringify(about.runs[0])); run.setup.watched = []; \
                 if ({largest}) run.setup.n = about.nodes.max; \
                 run.script.end = {{ events: 3000, at_us: 2000000 }}; await lab.load(run); }})()"
            ))?;
            for (width, height) in [(390, 844), (1400, 1000), (1400, 757)] {
                browser.resize(width, height)?;
                drawn(&browser, width)?;
                let moments = "Array.from({ length: 60 }, (_, nth) => Math.floor(lab.recording.length * nth / 59))";
                let clashes = browser.eval(&format!("{CLASHES}({moments})"))?;
                assert_eq!(clashes, serde_json::json!([]), "{name}, {width} wide, {largest}");
                if let (Some(to), true) = (&pictures, largest) {
                    browser.screenshot(&to.join(format!("{name}-largest-{width}.png")))?;
                }
            }
        }
    }
    check_console(&browser)
}
