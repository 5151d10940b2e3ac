//! How the lab's page describes a run, in a real browser: the list of events, the broken rules, and the board.

use anyhow::{Context as _, Result};
use browser::{Browser, ENTER};
use lab_page_tests::{Lab, SOON, load_long, number, ready, saved};
use serde_json::Value;

fn text(browser: &Browser, id: &str) -> Result<String> {
    let value = browser.eval(&format!("document.getElementById('{id}').innerText"))?;
    Ok(value.as_str().unwrap_or_default().to_owned())
}

/// Checks that the page has written no warnings to the console.
fn quiet(browser: &Browser) -> Result<()> {
    assert_eq!(browser.console()?, Vec::<String>::new());
    Ok(())
}

/// Jumps to a moment and waits until the page shows it.
fn seek(browser: &Browser, k: u64) -> Result<()> {
    browser
        .eval(&format!("lab.playing && document.getElementById('play').click(), lab.seek({k})"))?;
    browser.wait("the moment is shown", SOON, &format!("lab.shownK === {k} && !lab.stage.dirty"))
}

/// Loads the run of figure 8 of the Raft paper with its mistake. First a rule of the mechanism breaks, and later a
/// promise.
fn figure_8(browser: &Browser) -> Result<()> {
    browser.eval(
        "(() => {
            const raft = lab.protocols.find(it => it.name === 'raft');
            const run = structuredClone(raft.runs[raft.examples.findIndex(it => it.name === 'figure-8')]);
            run.setup.variants = ['commit-old-term'];
            run.setup.watched = raft.rules.filter(it => it.kind === 'promise').map(it => it.name);
            return lab.load(run, { play: true });
        })()",
    )?;
    let there = "lab.recording.breaks.length > 1 && lab.run.setup.watched.length > 0";
    browser.wait("a broken run", SOON, there)
}

/// Returns the broken rules: the name, the kind, and the first moment after the violation.
fn breaks(browser: &Browser) -> Result<Vec<(String, String, u64)>> {
    let breaks = browser.eval("lab.recording.breaks.map(b => [b.rule, b.kind, b.k])")?;
    let of = |one: &Value| {
        Some((one[0].as_str()?.to_owned(), one[1].as_str()?.to_owned(), one[2].as_u64()?))
    };
    Ok(breaks.as_array().into_iter().flatten().filter_map(of).collect())
}

/// The list of events contains each broken rule after the event that broke it. The rule is red from this event on,
/// and the timeline marks it. A button leads from the end of the run to the first broken rule.
#[test]
#[ignore = "night: needs Chromium"]
fn every_broken_rule_is_shown_at_its_event() -> Result<()> {
    let (lab, browser) = (Lab::open()?, Browser::start(1400, 900)?);
    lab.visit(&browser)?;
    figure_8(&browser)?;
    let breaks = breaks(&browser)?;
    let kinds: Vec<&str> = breaks.iter().map(|(_, kind, _)| kind.as_str()).collect();
    assert!(kinds.contains(&"promise") && kinds[0] == "mechanism", "{breaks:?}");
    for (rule, kind, k) in &breaks {
        let state = format!("document.querySelector('#rules [data-rule=\"{rule}\"]').className");
        seek(&browser, k - 1)?;
        assert_eq!(browser.eval(&state)?, "held", "{rule} before event {k}");
        seek(&browser, *k)?;
        assert_eq!(browser.eval(&state)?, "broke", "{rule} at event {k}");
        // The lines of broken rules follow the line of the event.
        let line = format!(
            "(line => {{ let event = line; while (event.dataset.broken) event = event.previousElementSibling; \
             return [line.classList.contains('{kind}'), event.className.includes('now'), event.firstChild.name]; }})\
             (document.querySelector('#story [data-broken=\"{rule}\"]'))"
        );
        assert_eq!(browser.eval(&line)?, serde_json::json!([true, true, (k - 1).to_string()]));
        let marked = format!(
            "import('/lab/timeline.js').then(t => t.marks(lab.recording).find(mark => mark.rule === '{rule}').k)"
        );
        assert_eq!(number(&browser, &marked)?, *k, "{rule} is marked where it broke");
    }
    // Broken promises have another colour than broken rules of the mechanism.
    let color = |rule: &str| {
        browser.eval(&format!(
            "getComputedStyle(document.querySelector('#story [data-broken=\"{rule}\"] button')).color"
        ))
    };
    let promise = breaks.iter().find(|(_, kind, _)| kind == "promise").map_or("", |one| &one.0);
    assert_ne!(color(promise)?, color(&breaks[0].0)?);
    seek(&browser, number(&browser, "lab.recording.length")?)?;
    let began = text(&browser, "story-began")?;
    assert!(began.starts_with(&format!("First broken rule: {}", breaks[0].0)), "{began}");
    browser.click("#story-began")?;
    browser.wait("the first broken rule", SOON, &format!("lab.k === {}", breaks[0].2))?;
    quiet(&browser)
}

/// The list describes each event: comments of the process, sent and lost messages, and writes to disk.
#[test]
#[ignore = "night: needs Chromium"]
fn the_event_list_describes_each_event() -> Result<()> {
    let (lab, browser) = (Lab::open()?, Browser::start(1400, 900)?);
    lab.visit(&browser)?;
    figure_8(&browser)?;
    seek(&browser, number(&browser, "lab.recording.length")?)?;
    let incomplete = "(r => [...document.querySelectorAll('#story button')].filter(line => /^[0-9]+$/.test(line.name)).filter(line => {
        const event = r.events[line.name];
        const said = (event.said ?? []).every(words => line.innerText.includes(words));
        const sent = (event.sent ?? []).every(id => line.innerText.includes(r.messages[id].text) && line.innerText.includes(`n${r.messages[id].to}`));
        return !said || !sent || (event.persisted ?? false) !== line.innerText.includes('[writes]');
    }).map(line => line.innerText))(lab.recording)";
    assert_eq!(browser.eval(incomplete)?, serde_json::json!([]));
    let all = "[...document.querySelectorAll('#story button')].map(line => line.innerText).join()";
    for part in ["→ n", "[writes]", "granted", "lost ("] {
        let contained = format!("{all}.includes('{part}')");
        if browser.eval(&contained)? != Value::Bool(true) {
            browser.click("#story-earlier")?;
        }
        assert_eq!(browser.eval(&contained)?, Value::Bool(true), "{part}");
    }
    quiet(&browser)
}

/// The list of events has pages. It shows which events the current page contains.
#[test]
#[ignore = "night: needs Chromium"]
fn the_event_list_has_pages() -> Result<()> {
    let (lab, browser) = (Lab::open()?, Browser::start(1400, 900)?);
    lab.visit(&browser)?;
    load_long(&browser, 3, 2_000)?;
    browser.eval("document.getElementById('idle').click()")?;
    seek(&browser, 1_000)?;
    let shown = || -> Result<(u64, u64)> {
        let names =
            "[...document.querySelectorAll('#story button')].map(line => Number(line.name) + 1)";
        let (first, last) = (
            number(&browser, &format!("{names}[0]"))?,
            number(&browser, &format!("{names}.at(-1)"))?,
        );
        let span = text(&browser, "story-span")?;
        assert_eq!(span, format!("events {first} to {last} of 2000"));
        Ok((first, last))
    };
    let here = shown()?;
    assert!(here.0 < 1_000 && here.1 > 1_000, "{here:?}");
    browser.click("#story-earlier")?;
    let earlier = shown()?;
    assert!(earlier.0 < here.0 && earlier.1 >= here.0 && earlier.1 < here.1, "{earlier:?}");
    assert_eq!(number(&browser, "lab.k")?, 1_000, "the moment does not change");
    browser.click("#story-later")?;
    assert_eq!(shown()?, here);
    browser.click("#story-later")?;
    assert!(shown()?.0 > here.0);
    // After a jump, the page contains the events around the new moment.
    seek(&browser, 3)?;
    assert_eq!(shown()?.0, 1);
    assert_eq!(browser.eval("document.getElementById('story-earlier').disabled")?, true);
    seek(&browser, 2_000)?;
    assert_eq!(shown()?.1, 2_000);
    assert_eq!(browser.eval("document.getElementById('story-later').disabled")?, true);
    // When a button is disabled, the other one gets the keyboard focus.
    seek(&browser, 60)?;
    browser.eval("document.getElementById('story-earlier').focus()")?;
    browser.keys(ENTER)?;
    assert_eq!(browser.eval("document.activeElement.id")?, "story-later");
    quiet(&browser)
}

/// One button jumps to the broken rule, another one plays the run again from the beginning.
#[test]
#[ignore = "night: needs Chromium"]
fn buttons_repeat_a_run_and_jump_to_the_broken_rule() -> Result<()> {
    let (lab, browser) = (Lab::open()?, Browser::start(1400, 900)?);
    lab.visit(&browser)?;
    assert_eq!(browser.eval("document.getElementById('to-break').hidden")?, true);
    figure_8(&browser)?;
    seek(&browser, 5)?;
    browser.click("#to-break")?;
    let harm = "lab.k === lab.recording.breaks.find(b => b.rule === 'leader-completeness').k && !lab.playing";
    browser.wait("the broken rule", SOON, harm)?;
    let seen = "document.getElementById('verdict').textContent.startsWith('leader-completeness')";
    browser.wait("the description of the rule", SOON, seen)?;
    browser.eval("document.getElementById('speed').value = '4000'")?;
    browser.click("#replay")?;
    browser.wait("the run plays from the beginning", SOON, "lab.playing && lab.k < 20")?;
    quiet(&browser)
}

/// Before its first event, a process is shown as not started, not as crashed.
#[test]
#[ignore = "night: needs Chromium"]
fn processes_have_not_started_before_their_first_event() -> Result<()> {
    let (lab, browser) = (Lab::open()?, Browser::start(1400, 900)?);
    lab.visit(&browser)?;
    seek(&browser, 0)?;
    saved(&browser)?;
    browser.reload()?;
    ready(&browser)?;
    let states = "lab.recording.at(lab.k).nodes.map(frame => frame.status)";
    let waits = "not started";
    assert_eq!(browser.eval(states)?, serde_json::json!([waits, waits, waits]));
    browser.wait("the board is drawn", SOON, "lab.shownK === 0 && !lab.stage.dirty")?;
    let said = "[...document.querySelectorAll('#nodes button')].every(b => b.getAttribute('aria-label').includes('not started'))";
    assert_eq!(browser.eval(said)?, true);
    seek(&browser, 1)?;
    assert_eq!(browser.eval(states)?, serde_json::json!(["up", waits, waits]));
    quiet(&browser)
}

/// If a link is cut in one direction, its half near the sender is red. The legend explains this.
#[test]
#[ignore = "night: needs Chromium"]
fn a_link_that_is_cut_in_one_direction_is_half_red() -> Result<()> {
    let (lab, browser) = (Lab::open()?, Browser::start(1400, 900)?);
    lab.visit(&browser)?;
    seek(&browser, 10)?;
    let legend = "document.querySelectorAll('#legend .cut').length";
    assert_eq!(number(&browser, legend)?, 0);
    // Returns for each half of a link whether it contains red points.
    let red = |from: usize, to: usize| -> Result<(bool, bool)> {
        let halves = browser.eval(&format!(
            "(() => {{ const s = lab.stage, [a, b] = [s.places[{from}], s.places[{to}]], ratio = devicePixelRatio || 1; \
             const copy = Object.assign(document.createElement('canvas'), {{ width: s.canvas.width, height: s.canvas.height }}).getContext('2d', {{ willReadFrequently: true }}); \
             copy.drawImage(s.canvas, 0, 0); \
             const is = part => {{ const x = a.x + (b.x - a.x) * part, y = a.y + (b.y - a.y) * part; \
               const d = copy.getImageData(Math.round(x * ratio) - 1, Math.round(y * ratio) - 1, 3, 3).data; \
               for (let i = 0; i < d.length; i += 4) if (d[i + 3] > 40 && d[i] > d[i + 1] + 60 && d[i] > d[i + 2] + 60) return true; \
               return false; }}; \
             const half = from => Array.from({{ length: 40 }}, (_, nth) => from + nth * .006).some(is); \
             return [half(.2), half(.56)]; }})()"
        ))?;
        Ok((halves[0] == true, halves[1] == true))
    };
    assert_eq!(red(0, 1)?, (false, false));
    browser.eval("lab.stage.handlers.link(0, 1, true)")?;
    browser.wait(
        "one direction is cut",
        SOON,
        "lab.recording.at(lab.k).cut.size === 1 && !lab.stage.dirty",
    )?;
    assert_eq!(red(0, 1)?, (true, false), "n0 cannot send to n1");
    assert_eq!(number(&browser, legend)?, 1);
    assert!(text(&browser, "legend")?.contains("one direction"));
    browser.eval("lab.stage.handlers.link(1, 2, false)")?;
    browser.wait(
        "both directions are cut",
        SOON,
        "lab.recording.at(lab.k).cut.size === 3 && !lab.stage.dirty",
    )?;
    assert_eq!(red(1, 2)?, (true, true), "both directions are cut");
    assert_eq!(number(&browser, legend)?, 2, "the legend explains both kinds");
    quiet(&browser)
}

/// A label next to the buttons shows which process they affect, or that the user must choose one.
#[test]
#[ignore = "night: needs Chromium"]
fn a_label_shows_the_chosen_process() -> Result<()> {
    let (lab, browser) = (Lab::open()?, Browser::start(1400, 900)?);
    lab.visit(&browser)?;
    assert_eq!(text(&browser, "acts-of")?, "Select a process:");
    let described = "[...document.querySelectorAll('#acts [aria-describedby=acts-of]')].map(b => b.name).join()";
    assert_eq!(
        browser.eval(described)?,
        "crash,pause,cut,expire,traitor,ask add,ask remove,ask transfer"
    );
    browser.click("#acts button[name=crash]")?;
    assert!(text(&browser, "hint")?.starts_with("Select a process first"));
    assert_eq!(number(&browser, "lab.run.script.acts.length")?, 0);
    browser.keys("1")?;
    browser.wait(
        "the label shows the chosen process",
        SOON,
        "document.getElementById('acts-of').textContent === 'To n1:'",
    )?;
    browser.click("#acts button[name=crash]")?;
    browser.wait("n1 is down", SOON, "lab.recording.at(lab.k).nodes[1].status === 'down'")?;
    // The field for the seed comes before the button that uses it. Each group has at most one primary button.
    let before = "Boolean(document.getElementById('seed').compareDocumentPosition(document.getElementById('start')) & Node.DOCUMENT_POSITION_FOLLOWING)";
    assert_eq!(browser.eval(before)?, true);
    let most = "Math.max(...[...document.querySelectorAll('.group, .card, form')].map(box => box.querySelectorAll('button.primary').length))";
    assert_eq!(number(&browser, most)?, 1);
    let stories =
        "[...document.querySelectorAll('h2')].filter(h => /story/i.test(h.textContent)).length";
    assert_eq!(number(&browser, stories)?, 1);
    quiet(&browser)
}

/// Waits until the text below the board begins like this.
fn says(browser: &Browser, begins: &str) -> Result<()> {
    let shown = format!("document.getElementById('hint').textContent.startsWith('{begins}')");
    browser.wait(begins, SOON, &shown)
}

fn choose(browser: &Browser, id: &str, value: &str) -> Result<()> {
    browser
        .eval(&format!(
            "(it => {{ it.value = '{value}'; it.dispatchEvent(new Event('change')); return true; }})(document.getElementById('{id}'))"
        ))
        .map(drop)
}

/// The text below the board always belongs to the current run.
#[test]
#[ignore = "night: needs Chromium"]
fn the_hint_changes_with_the_run() -> Result<()> {
    let (lab, browser) = (Lab::open()?, Browser::start(1400, 900)?);
    lab.visit(&browser)?;
    browser.eval("location.hash = '#flp=paxos'")?;
    says(&browser, "This is the schedule")?;
    browser.click("#start")?;
    browser.wait("another run", SOON, "lab.run !== null")?;
    says(&browser, "Nothing happens")?;
    // Fork the run, and return to the original one.
    choose(&browser, "protocol", "raft")?;
    browser.wait("Raft", SOON, "lab.run?.protocol === 'raft'")?;
    browser.click("#start")?;
    browser.wait("it plays", SOON, "lab.playing && lab.k > 20")?;
    seek(&browser, 20)?;
    saved(&browser)?;
    browser.click("#fork")?;
    says(&browser, "Forked at event 20")?;
    saved(&browser)?;
    browser.eval("history.back()")?;
    says(&browser, "Drag across links")?;
    // A single process has no events. Nine processes elect a leader, even if the run starts directly after the
    // change.
    choose(&browser, "n", "1")?;
    says(&browser, "Nothing happens here")?;
    choose(&browser, "n", "9")?;
    browser.click("#start")?;
    browser.wait("nine processes", SOON, "lab.setup.n === 9 && lab.playing")?;
    says(&browser, "Drag across links")?;
    quiet(&browser)
}

/// If the user has not chosen a process, a request goes to one that accepts requests: to the clients of the lock
/// service, or to all processes in turn if each has an input.
#[test]
#[ignore = "night: needs Chromium"]
fn requests_go_to_processes_that_accept_them() -> Result<()> {
    let (lab, browser) = (Lab::open()?, Browser::start(1400, 900)?);
    lab.visit(&browser)?;
    let asked = "lab.run.script.acts.map(act => act.what.client.node).join()";
    for (protocol, all) in [("lock", "2,3,4,2,3"), ("ben-or", "0,1,2,3,4")] {
        choose(&browser, "protocol", protocol)?;
        browser.wait(protocol, SOON, &format!("lab.run?.protocol === '{protocol}'"))?;
        browser.click("#start")?;
        browser.wait("there are no requests", SOON, "lab.run.script.acts.length === 0")?;
        says(&browser, "Nothing happens here")?;
        browser.keys("wwwww")?;
        browser.wait("there are five requests", SOON, "lab.run.script.acts.length === 5")?;
        assert_eq!(browser.eval(asked)?, all, "{protocol}");
        let answered = "Object.keys(lab.recording.outcome.tally.replied).length > 0";
        assert_eq!(browser.eval(answered)?, true, "{protocol}");
    }
    // The page says so if the chosen process accepts no requests.
    choose(&browser, "protocol", "lock")?;
    browser.wait("the lock", SOON, "lab.run?.protocol === 'lock'")?;
    browser.keys("0w")?;
    says(&browser, "n0 takes no requests, so n")?;
    quiet(&browser)
}

/// The comparison runs the same script on protocols with more processes. An isolated process is isolated there too,
/// and a rejected request does not count as answered.
#[test]
#[ignore = "night: needs Chromium"]
fn an_isolated_process_is_isolated_in_the_comparison() -> Result<()> {
    let (lab, browser) = (Lab::open()?, Browser::start(1400, 900)?);
    lab.visit(&browser)?;
    browser.click("#start")?;
    browser.wait("the run plays", SOON, "lab.playing && lab.k > 20")?;
    seek(&browser, 20)?;
    let cut = |size: u64| {
        let cut = format!("lab.recording.at(lab.k).cut.size === {size} && !lab.stage.dirty");
        browser.wait("the links", SOON, &cut)
    };
    let last = "JSON.stringify(lab.run.script.acts.at(-1).what)";
    // The first mouse movement cuts both links of n1, the second one repairs them.
    browser.eval("lab.stage.handlers.cut([[0, 1], [1, 2]])")?;
    cut(4)?;
    assert_eq!(browser.eval(last)?, r#"{"split":[1]}"#);
    browser.eval("lab.stage.handlers.cut([[0, 1], [1, 2]])")?;
    cut(0)?;
    assert_eq!(browser.eval(last)?, r#"{"join":[1]}"#);
    browser.keys("0x")?;
    cut(4)?;
    assert_eq!(browser.eval(last)?, r#"{"split":[0]}"#);
    browser.eval("document.getElementById('compare-box').open = true")?;
    browser.wait("the form", SOON, "document.querySelector('#compare form button') !== null")?;
    browser.eval("document.querySelector('#compare form').requestSubmit()")?;
    browser.wait("the table", SOON, "document.querySelectorAll('#compare tbody tr').length > 5")?;
    let rows = browser.eval(
        "[...document.querySelectorAll('#compare tbody tr')].map(row => [...row.children].map(cell => cell.textContent))",
    )?;
    let mut silent = 0;
    for row in rows.as_array().into_iter().flatten() {
        let title = row[0].as_str().unwrap_or_default();
        assert_eq!(row[4], "10", "{row}");
        // PBFT has separate clients, which n0 does not isolate. An isolated master of Redis still responds for some
        // time.
        if !title.starts_with("Practical") && !title.starts_with("Gossip") {
            assert_eq!((&row[5], &row[7]), (&"0".into(), &"".into()), "{row}");
            silent += 1;
        }
    }
    assert!(silent >= 7, "{rows}");
    quiet(&browser)
}

/// Users cut links with the mouse, so links must be visible. WCAG 1.4.11 requires a contrast of 3:1 for graphics.
#[test]
#[ignore = "night: needs Chromium"]
fn links_have_enough_contrast_in_light_and_dark() -> Result<()> {
    let (lab, browser) = (Lab::open()?, Browser::start(1400, 900)?);
    lab.visit(&browser)?;
    for dark in [false, true] {
        browser.prefer_dark(dark)?;
        browser.eval("lab.seek(0)")?;
        browser.eval(
            "new Promise(done => requestAnimationFrame(() => requestAnimationFrame(done)))",
        )?;
        // At many places of each link, measures the highest contrast to the board. Returns the median.
        let contrast = browser.eval(
            "(() => { const s = lab.stage, ratio = devicePixelRatio || 1; \
             const copy = Object.assign(document.createElement('canvas'), { width: s.canvas.width, height: s.canvas.height }).getContext('2d', { willReadFrequently: true }); \
             copy.fillStyle = getComputedStyle(s.board).backgroundColor; copy.fillRect(0, 0, s.canvas.width, s.canvas.height); \
             const light = ([r, g, b]) => [r, g, b].map(c => c / 255).map(c => c <= .04045 ? c / 12.92 : ((c + .055) / 1.055) ** 2.4) \
             .reduce((sum, c, nth) => sum + c * [.2126, .7152, .0722][nth], 0); \
             const board = light(copy.getImageData(0, 0, 1, 1).data); copy.drawImage(s.canvas, 0, 0); \
             const of = (a, b) => (Math.max(a, b) + .05) / (Math.min(a, b) + .05); \
             const found = []; \
             for (const [from, to] of [[0, 1], [1, 2], [0, 2]]) for (let part = .3; part < .7; part += .01) { \
             const [a, b] = [s.places[from], s.places[to]]; \
             const [x, y] = [a.x + (b.x - a.x) * part, a.y + (b.y - a.y) * part].map(at => Math.round(at * ratio) - 2); \
             const { data } = copy.getImageData(x, y, 4, 4); \
             found.push(Math.max(...Array.from({ length: 16 }, (_, nth) => of(board, light(data.slice(4 * nth, 4 * nth + 3)))))); } \
             return found.sort((a, b) => a - b)[Math.floor(found.length / 2)]; })()",
        )?;
        let contrast = contrast.as_f64().context("no contrast")?;
        assert!((3.0..4.5).contains(&contrast), "dark: {dark}, {contrast:.2}:1");
    }
    quiet(&browser)
}

/// If no mistake is active, the page says during a search that it will probably find nothing.
#[test]
#[ignore = "night: needs Chromium"]
fn a_search_without_a_mistake_shows_a_note() -> Result<()> {
    let (lab, browser) = (Lab::open()?, Browser::start(1400, 900)?);
    lab.visit(&browser)?;
    let note = "document.getElementById('unbroken').getClientRects().length > 0";
    browser.click("#search")?;
    browser.wait("the note", SOON, note)?;
    browser.click("#progress button")?;
    browser.wait("it is over", SOON, "!document.getElementById('progress').open")?;
    browser.click("input[name=change-too-soon]")?;
    browser.wait("a mistake", SOON, "lab.setup.variants.length === 1")?;
    browser.click("#search")?;
    browser.wait("another search", SOON, "document.getElementById('progress').open")?;
    assert_eq!(browser.eval(note)?, false);
    browser.click("#progress button")?;
    quiet(&browser)
}

/// The page and the command line compute the same run for the same example and mistake.
#[test]
#[ignore = "night: needs Chromium"]
fn the_command_line_and_the_page_compute_the_same_run() -> Result<()> {
    let (lab, browser) = (Lab::open()?, Browser::start(1400, 900)?);
    lab.visit(&browser)?;
    browser.click("input[name=change-too-soon]")?;
    browser.wait("a mistake", SOON, "lab.setup.variants.length === 1")?;
    browser.eval("[...document.querySelectorAll('#examples button')].find(b => b.textContent.startsWith('change-too-soon')).click()")?;
    browser.wait("the example", SOON, "lab.run.script.acts.length > 0")?;
    let line = "run raft --example change-too-soon --broken change-too-soon";
    let program = lab_page_tests::program()?;
    let output = std::process::Command::new(program).args(line.split(' ')).output()?;
    let digest = text(&browser, "digest")?.replace("Equal runs have the same ", "");
    assert!(String::from_utf8(output.stdout)?.contains(&digest), "{digest}");
    quiet(&browser)
}

/// If the lab ends while its page is open, the page says how to start it again.
#[test]
#[ignore = "night: needs Chromium"]
fn a_page_whose_lab_has_ended_says_how_to_start_it() -> Result<()> {
    let (lab, browser) = (Lab::open()?, Browser::start(1400, 900)?);
    lab.visit(&browser)?;
    let at = browser.eval("location.host")?;
    drop(lab);
    for button in ["#start", "#random"] {
        browser.eval("document.getElementById('fault').hidden = true")?;
        browser.click(button)?;
        browser.wait("a word", SOON, "!document.getElementById('fault').hidden")?;
        let told = text(&browser, "fault")?;
        let how = format!("quorate-lab --listen {}", at.as_str().unwrap_or_default());
        assert!(told.contains("is not running") && told.contains(&how), "{told}");
    }
    Ok(())
}
