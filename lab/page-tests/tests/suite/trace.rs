//! Traces of the cluster simulator on the lab's page, in a real browser.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use browser::{Browser, ENTER};
use lab_page_tests::{Lab, SOON, jumps_match_steps, number, ready, saved};
use serde_json::{Value, json};

/// The code points of special keys in WebDriver.
const RIGHT: &str = "\u{e014}";
const END: &str = "\u{e010}";
const HOME: &str = "\u{e011}";

/// A file with a trace, and its content.
struct Trace {
    path: PathBuf,
    file: Value,
}

impl Trace {
    /// Runs the simulator with these arguments.
    fn write(directory: &Path, args: &[&str]) -> Result<Trace> {
        let path = directory.join(format!("{}.json", args.join("-").replace(':', "")));
        let mut command = Command::new(lab_page_tests::simulator()?);
        let ran = command.arg("trace").args(args).arg("--out").arg(&path).output()?;
        let said = String::from_utf8_lossy(&ran.stderr);
        ensure!(path.is_file(), "{said}");
        let file = serde_json::from_slice(&std::fs::read(&path)?)?;
        Ok(Trace { path, file })
    }

    fn events(&self) -> &[Value] {
        self.file["events"].as_array().map_or(&[], Vec::as_slice)
    }

    /// Returns the moment after the first event that satisfies a condition.
    fn after(&self, what: &str, is: impl Fn(&Value) -> bool) -> Result<usize> {
        let place = self.events().iter().position(is);
        Ok(place.with_context(|| format!("the trace does not contain {what}"))? + 1)
    }

    fn shown(&self) -> String {
        format!("lab.recording?.outcome.digest === {}", self.file["hash"])
    }
}

/// Returns the trace of the first seed with an event that satisfies a condition, and the moment after this event.
fn find(directory: &Path, is: impl Fn(&Value) -> bool) -> Result<(Trace, usize)> {
    for seed in 1..=30 {
        let trace = Trace::write(directory, &[&seed.to_string()])?;
        if let Ok(k) = trace.after("", &is) {
            return Ok((trace, k));
        }
    }
    anyhow::bail!("no seed has such an event")
}

/// The first of these seeds in which that mistake breaks that rule.
fn broken(directory: &Path, variant: &str, rule: &str) -> Result<Trace> {
    for seed in 1..=30 {
        let trace = Trace::write(directory, &[&seed.to_string(), "--variant", variant])?;
        // A trace shows only the range of the catalog.
        let is_shown = trace.file["broken"]["what"].to_string().contains("range 1:");
        if trace.file["broken"]["rule"] == rule && is_shown {
            return Ok(trace);
        }
    }
    anyhow::bail!("no seed violates the rule")
}

fn seek(browser: &Browser, k: usize) -> Result<()> {
    browser.eval(&format!(
        "(t => {{ t.value = {k}; t.dispatchEvent(new Event('input')); return true; }})(document.getElementById('time'))"
    ))?;
    browser.wait("the moment is shown", SOON, &format!("lab.shownK === {k} && !lab.stage.dirty"))
}

/// Returns the text that a screen reader reads for a member.
fn label(browser: &Browser, member: &Value) -> Result<String> {
    let member = member.as_str().unwrap_or_default();
    let found = browser.eval(&format!(
        "[...document.querySelectorAll('#nodes button')].find(b => b.getAttribute('aria-label').split(',')[0] === '{member}').getAttribute('aria-label')"
    ))?;
    Ok(found.as_str().unwrap_or_default().to_owned())
}

fn text(browser: &Browser, id: &str) -> Result<String> {
    let found = browser.eval(&format!("document.getElementById('{id}').innerText"))?;
    Ok(found.as_str().unwrap_or_default().to_owned())
}

/// Checks that the page has written no warnings to the console.
fn check_console(browser: &Browser) -> Result<()> {
    assert_eq!(browser.console()?, Vec::<String>::new());
    Ok(())
}

fn picture(browser: &Browser, name: &str) -> Result<()> {
    match std::env::var_os("QUORATE_PICTURES") {
        Some(directory) => browser.screenshot(&PathBuf::from(directory).join(name)),
        None => Ok(()),
    }
}

/// Opens the file of a trace with a broken rule. The page must show the first leader and its term at the right
/// moment. The rule must be red from the violation on.
#[test]
#[ignore = "night: needs Chromium"]
fn a_trace_with_a_broken_rule_is_shown() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let rule = "one leader per term";
    let trace = broken(directory.path(), "KeepsLeadingInHigherTerm", rule)?;
    let (lab, browser) = (Lab::open()?, Browser::start(1400, 1000)?);
    lab.visit(&browser)?;
    browser.choose_file("#trace-file", &trace.path)?;
    browser.wait("the trace", SOON, &trace.shown())?;
    assert!(text(&browser, "trace-text")?.contains("KeepsLeadingInHigherTerm"));
    assert!(text(&browser, "trace")?.starts_with("A recording"));
    assert_eq!(number(&browser, "lab.recording.length")?, trace.events().len() as u64);
    let hidden = "['#fork', '#acts', '#break'].every(it => document.querySelector(it).offsetParent === null)";
    assert_eq!(browser.eval(hidden)?, Value::Bool(true), "the page offers no changes to a trace");
    // The arrow key moves the timeline by one event.
    browser.eval("document.activeElement.blur()")?;
    browser.keys(HOME)?;
    browser.keys(&RIGHT.repeat(3))?;
    assert_eq!(number(&browser, "lab.k")?, 3);
    // The page shows the first leader and its term from the event on that is in the trace, and not before.
    let leads = |event: &Value| event["kind"] == "consensus" && event["role"] == "leader";
    let k = trace.after("a leader", leads)?;
    let (member, term) = (&trace.events()[k - 1]["member"], &trace.events()[k - 1]["term"]);
    seek(&browser, k)?;
    let now = label(&browser, member)?;
    assert!(now.contains("leader") && now.contains(&format!("term {term}")), "{now}");
    assert_eq!(number(&browser, "document.querySelectorAll('#nodes .lead').length")?, 1);
    seek(&browser, k - 1)?;
    assert!(!label(&browser, member)?.contains("leader"));
    // A message is in flight after it was sent.
    let sent = trace.after("a vote", |event| {
        event["kind"] == "message"
            && event["text"].as_str().is_some_and(|text| text.starts_with("Vote "))
    })?;
    seek(&browser, sent)?;
    let flies = "[...lab.recording.at(lab.k).flying].some(id => lab.recording.messages[id].kind === 'Vote')";
    assert_eq!(browser.eval(flies)?, Value::Bool(true));
    // The rule is red from the violation on.
    let red = |browser: &Browser| {
        browser.eval("[document.querySelector('#rules [data-rule]').className, document.getElementById('verdict').hidden]")
    };
    browser.click("#trace-broke")?;
    browser.wait(
        "the moment of the violation",
        SOON,
        "lab.k === lab.shownK && !document.getElementById('verdict').hidden",
    )?;
    assert_eq!(red(&browser)?, serde_json::json!(["broke", false]));
    assert!(text(&browser, "verdict")?.starts_with(rule));
    assert_eq!(number(&browser, "document.querySelectorAll('#nodes .lead').length")?, 2);
    picture(&browser, "trace-broken.png")?;
    let k = number(&browser, "lab.k")?;
    seek(&browser, usize::try_from(k)? - 1)?;
    assert_eq!(red(&browser)?, serde_json::json!(["held", true]));
    // A click on an event of the list jumps to its moment.
    browser.eval("document.querySelector('#story li:first-child button').click()")?;
    browser.wait(
        "the moment of the event",
        SOON,
        "lab.k === Number(document.querySelector('#story .now button').name) + 1",
    )?;
    // Without what clients ask there is less to read.
    let clients = "[...document.querySelectorAll('#story button')].some(line => / c[0-9a-f]+ (sends|receives)/.test(line.textContent))";
    browser.eval("lab.seek(1e9)")?;
    browser.wait("events of clients", SOON, clients)?;
    browser.click("#story-members")?;
    browser.wait(
        "no events of clients",
        SOON,
        &format!("!{clients} && document.querySelectorAll('#story li').length > 2"),
    )?;
    // Keys that change a run have no effect on a trace. When the trace is closed, the page shows a run of the lab.
    let before = number(&browser, "lab.k")?;
    browser.eval("document.activeElement.blur()")?;
    browser.keys("1cxpfhw")?;
    assert_eq!(number(&browser, "lab.k")?, before);
    assert!(text(&browser, "hint")?.starts_with("This is a recording"));
    browser.eval("document.getElementById('trace-close').focus()")?;
    browser.keys(ENTER)?;
    browser.wait("a run", SOON, "lab.run?.protocol === 'raft' && !document.body.dataset.shows")?;
    check_console(&browser)
}

/// `quorate-lab --trace` opens a trace. The address of the page contains the trace and the moment. The page marks
/// crashed members and cut links. At the end, it says that no rule was broken.
#[test]
#[ignore = "night: needs Chromium"]
fn the_command_line_opens_a_trace() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let is = |kind: &'static str, status: &'static str| {
        move |event: &Value| {
            event["kind"] == kind && (status.is_empty() || event["status"] == status)
        }
    };
    let (trace, down) = find(directory.path(), is("status", "down"))?;
    let (lab, browser) = (Lab::open_on(&trace.path)?, Browser::start(1400, 1000)?);
    lab.visit(&browser)?;
    assert_eq!(browser.eval(&trace.shown())?, Value::Bool(true));
    seek(&browser, down)?;
    let member = &trace.events()[down - 1]["member"];
    assert!(label(&browser, member)?.contains("down"));
    assert_eq!(number(&browser, "document.querySelectorAll('#nodes .down').length")?, 1);
    saved(&browser)?;
    assert!(
        browser
            .url()?
            .contains(&format!("#trace={}&k={down}", trace.file["hash"].as_str().unwrap_or("")))
    );
    browser.reload()?;
    ready(&browser)?;
    assert_eq!(browser.eval(&trace.shown())?, Value::Bool(true));
    assert_eq!(number(&browser, "lab.k")?, down as u64);
    browser.keys(END)?;
    browser.wait("the end", SOON, "lab.shownK === lab.recording.length")?;
    assert!(text(&browser, "trace-end")?.starts_with("Clean"));
    assert!(
        text(&browser, "rules")?.contains("clean")
            && browser.eval("document.getElementById('verdict').hidden")? == Value::Bool(true)
    );
    let places: Vec<u64> = [1, 10, 499, 500, 501, 999, 1000]
        .into_iter()
        .filter(|k| *k < trace.events().len() as u64)
        .collect();
    assert!(jumps_match_steps(&browser, &places)?);
    // The user drops the file of another trace on the page. It contains cut links.
    let (other, cut) =
        find(directory.path(), |event| event["cut"].as_array().is_some_and(|cut| !cut.is_empty()))?;
    let file = serde_json::to_string(&other.file)?;
    browser.eval(&format!(
        "(data => {{ data.items.add(new File([JSON.stringify({file})], 'dropped.json')); \
         return document.body.dispatchEvent(new DragEvent('drop', {{ dataTransfer: data, bubbles: true, cancelable: true }})); }})(new DataTransfer())"
    ))?;
    browser.wait("the other trace", SOON, &other.shown())?;
    seek(&browser, cut)?;
    let links = other.events()[cut - 1]["cut"].as_array().map_or(0, Vec::len);
    assert_eq!(number(&browser, "lab.recording.at(lab.k).cut.size")?, links as u64);
    // Nothing is wider than the window, also on a phone.
    for (width, height, dark) in
        [(1400, 1000, false), (1400, 1000, true), (390, 844, false), (390, 844, true)]
    {
        browser.resize(width, height)?;
        browser.prefer_dark(dark)?;
        browser.wait(
            "the board is drawn",
            SOON,
            "lab.stage.width === lab.stage.board.clientWidth && !lab.stage.dirty",
        )?;
        assert_eq!(number(&browser, "document.documentElement.scrollWidth")?, u64::from(width));
        picture(&browser, &format!("trace-{width}-{}.png", if dark { "dark" } else { "light" }))?;
    }
    check_console(&browser)
}

/// Each of these files is small, but the page would have to draw millions of messages, or list hundreds of types.
#[test]
#[ignore = "night: needs Chromium"]
fn traces_that_would_freeze_the_page_are_rejected() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let trace = Trace::write(directory.path(), &["3"])?;
    let (lab, browser) = (Lab::open()?, Browser::start(1400, 1000)?);
    lab.visit(&browser)?;
    let message = |frame: usize, text: String| json!({ "at_us": 0, "kind": "message", "frame": frame, "from": "n1", "to": "n2", "term": 1, "text": text });
    let sent = |frame: usize| message(frame, String::new());
    let arrives = json!({ "at_us": 0, "kind": "arrives", "frame": 1, "accepted": true });
    let arrivals = (0..1600).map(|_| sent(1)).chain(vec![arrives; 1600]).collect();
    let types = (0..200).map(|nth| message(nth, format!("Kind{nth}"))).collect();
    let cases: [(&str, Vec<Value>, &str); 3] = [
        ("arrivals", arrivals, "frame 1 arrives more than 2 times"),
        ("transit", (0..6000).map(sent).collect(), "more than 5000 messages are in transit"),
        ("types", types, "more than 100 types of messages"),
    ];
    for (name, events, why) in cases {
        let path = directory.path().join(name);
        let mut file = trace.file.clone();
        file["events"] = events.into();
        std::fs::write(&path, file.to_string())?;
        browser.choose_file("#trace-file", &path)?;
        let refused = format!(
            "document.getElementById('fault').innerText.startsWith('{name} cannot be shown')"
        );
        browser.wait(name, SOON, &refused)?;
        let error = text(&browser, "fault")?;
        assert!(error.contains(why), "{error}");
    }
    check_console(&browser)
}

/// For a file that is not a valid trace, the page shows an error, and the current run stays.
#[test]
#[ignore = "night: needs Chromium"]
fn invalid_traces_are_rejected() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let trace = Trace::write(directory.path(), &["3"])?;
    let (lab, browser) = (Lab::open()?, Browser::start(1400, 1000)?);
    lab.visit(&browser)?;
    let mut other = trace.file.clone();
    other["format"] = 1.into();
    let cases = [
        ("text", "no JSON", "it is not JSON"),
        ("plan", "{\"seed\": 1}", "no trace"),
        ("old", &other.to_string(), "format 1"),
        ("cut", &trace.file.to_string()[..1000], "it is not JSON"),
    ];
    for (name, contents, why) in cases {
        let path = directory.path().join(name);
        std::fs::write(&path, contents)?;
        browser.choose_file("#trace-file", &path)?;
        let shown = format!(
            "document.getElementById('fault').innerText.startsWith('{name} cannot be shown')"
        );
        browser.wait(name, SOON, &shown)?;
        let error = text(&browser, "fault")?;
        assert!(error.contains(why) && error.contains("quorate-sim trace SEED"), "{error}");
        assert_eq!(browser.eval("lab.run?.protocol")?, "raft");
    }
    let size = "import('/lab/trace.js').then(t => { try { t.checkSize('x', t.TRACE_BYTES_MAX + 1); } catch (e) { return e.message; } })";
    assert!(browser.eval(size)?.as_str().is_some_and(|why| why.contains("16")));
    // Random changes of a valid trace. The page must either show the file or reject it with an error of its own.
    let odd = format!(
        "import('/lab/trace.js').then(({{ parse, record }}) => {{ \
           const whole = JSON.stringify({}); let seed = 1; \
           const draw = below => (seed = (seed * 48271) % 2147483647) % below; \
           const values = [null, -1, 1e300, 'n1', 'nzz', {{}}, [], [['n1']], true, '__proto__', 2 ** 40]; \
           const counts = {{ shown: 0, refused: 0 }}; \
           for (let round = 0; round < 300; round += 1) {{ \
             const trace = JSON.parse(whole); \
             const at = draw(5) ? trace.events[draw(trace.events.length)] : trace; \
             const keys = Object.keys(at), key = keys[draw(keys.length)]; \
             if (draw(4)) at[key] = values[draw(values.length)]; else delete at[key]; \
             try {{ const made = record('t', parse('t', JSON.stringify(trace))); made.at(made.length); counts.shown += 1; }} \
             catch (error) {{ if (!/^t cannot be shown: /.test(error.message)) return String(error.stack); counts.refused += 1; }} \
           }} return counts; }})",
        trace.file
    );
    let counts = browser.eval(&odd)?;
    assert!(
        counts["refused"].as_u64() > Some(50) && counts["shown"].as_u64() > Some(5),
        "{counts}"
    );
    // If the trace of an address is not available, the page says how to open it.
    let url = browser.url()?.split('#').next().unwrap_or_default().to_owned();
    browser.open_in_new_tab(&format!(
        "{url}#trace={}&k=5",
        trace.file["hash"].as_str().unwrap_or("")
    ))?;
    ready(&browser)?;
    assert!(
        text(&browser, "fault")?.contains("quorate-lab --trace"),
        "{}",
        text(&browser, "fault")?
    );
    // The run that is shown instead does not replace the address.
    let later = browser.eval("new Promise(then => setTimeout(() => then(location.hash), 1500))")?;
    assert!(later.as_str().is_some_and(|hash| hash.starts_with("#trace=")), "{later}");
    // This is also true if a run is playing when the address is opened.
    browser.eval("document.getElementById('play').click()")?;
    browser.wait("the run plays", SOON, "location.hash.startsWith('#run=')")?;
    browser.eval(&format!(
        "location.hash = '#trace={}&k=5'",
        trace.file["hash"].as_str().unwrap_or("")
    ))?;
    let later = browser.eval("new Promise(then => setTimeout(() => then(location.hash), 1500))")?;
    assert!(later.as_str().is_some_and(|hash| hash.starts_with("#trace=")), "{later}");
    browser.choose_file("#trace-file", &trace.path)?;
    browser.wait("the trace", SOON, &trace.shown())?;
    assert_eq!(number(&browser, "lab.k")?, 5, "the address contains this moment");
    check_console(&browser)
}

/// `quorate-lab --trace` rejects a file that is not a trace before it starts the server.
#[test]
#[ignore = "night: needs the lab's binary"]
fn the_command_line_rejects_an_invalid_trace() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let path = directory.path().join("plan.json");
    std::fs::write(&path, "{\"seed\": 1}")?;
    let mut command = Command::new(lab_page_tests::program()?);
    let ran = command.args(["--listen", "127.0.0.1:0", "--trace"]).arg(&path).output()?;
    let why = String::from_utf8_lossy(&ran.stderr);
    assert!(!ran.status.success() && why.contains("quorate-sim trace SEED"), "{why}");
    Ok(())
}
