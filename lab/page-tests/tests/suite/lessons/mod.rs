//! The lessons of the lab in a real browser. With `QUORATE_SCREENSHOTS=DIR`, every caption is saved as a picture.

mod free_play;
mod site;

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use anyhow::{Context as _, Result, ensure};
use browser::{Browser, ENTER, ESCAPE, TAB};
use lab_page_tests::{LATER, Lab, number, ready};
use serde_json::{Value, json};

use self::free_play::{Input, solve_all_boards, tab_to, use_board, use_other_boards};

const GUIDE: &str = include_str!("../../../../../docs/lessons.md");
const LESSONS: usize = 19;

// The keys of a presenter's remote, as code points of WebDriver.
const PAGE_UP: &str = "\u{e00e}";
const PAGE_DOWN: &str = "\u{e00f}";
const LEFT: &str = "\u{e012}";
const RIGHT: &str = "\u{e014}";

fn shows(browser: &Browser, selector: &str) -> Result<()> {
    browser.wait(selector, LATER, &format!("document.querySelector({selector:?}) !== null"))
}

fn says(browser: &Browser, text: &str) -> Result<()> {
    browser.wait(text, LATER, &format!("document.body.textContent.includes({text:?})"))
}

fn is_quiet(browser: &Browser) -> Result<()> {
    let console = browser.console()?;
    ensure!(console.is_empty(), "{console:?}");
    Ok(())
}

fn count(browser: &Browser, selector: &str) -> Result<u64> {
    number(browser, &format!("document.querySelectorAll({selector:?}).length"))
}

fn screenshot(browser: &Browser, name: &str) -> Result<()> {
    let Some(directory) = std::env::var_os("QUORATE_SCREENSHOTS") else { return Ok(()) };
    browser.screenshot(&Path::new(&directory).join(format!("{name}.png")))
}

/// A reader who prefers less motion does not wait for animations, and a free play begins paused.
fn reduce_motion(browser: &Browser) -> Result<()> {
    browser.eval("void (window.matchMedia = () => ({ matches: true }))").map(drop)
}

/// Evaluates an expression, in which `it` is a recording.
fn recorded(browser: &Browser, name: &str, expression: &str) -> Result<Value> {
    browser.eval(&format!(
        "fetch('recordings/{name}.json').then(r => r.json()).then(it => {expression})"
    ))
}

/// Opens the first caption of a lesson that has this field, and returns its index.
fn open_caption(browser: &Browser, name: &str, field: &str) -> Result<u64> {
    let at = recorded(browser, name, &format!("it.captions.findIndex(one => one.{field})"))?;
    let at = at.as_u64().with_context(|| format!("{name} has no {field}"))?;
    browser.eval(&format!("location.hash = '{name}/{}'", at + 1))?;
    shows(browser, &format!("[data-lesson='{name}'][data-caption='{at}']"))?;
    Ok(at)
}

/// Goes through the captions of a lesson with the Enter key, and checks each. Returns the number of its control runs.
fn play_captions(browser: &Browser, name: &str, look: &str) -> Result<usize> {
    let asks: Vec<bool> =
        serde_json::from_value(recorded(browser, name, "it.captions.map(one => !!one.ask)")?)?;
    let controls = "Object.keys(it.runs).filter(run => it.runs[run].control)";
    let mut unseen: Vec<String> = serde_json::from_value(recorded(browser, name, controls)?)?;
    let controls = unseen.len();
    for (at, asks) in asks.into_iter().enumerate() {
        let caption = format!("[data-lesson='{name}'][data-caption='{at}']");
        if asks {
            shows(browser, &format!("{caption}[data-phase=asking] :focus"))?;
            browser.keys(&[TAB, ENTER].concat())?;
        }
        shows(browser, &format!("{caption}[data-phase=told] :focus"))?;
        let wrong =
            browser.eval(include_str!("lessons.js").split_once('\n').context("no comment")?.1)?;
        ensure!(wrong == json!([]), "{name}, caption {}: {wrong}", at + 1);
        let shown =
            "[...document.querySelectorAll('.panel:has(.control)')].map(it => it.dataset.run)";
        let shown: Vec<String> = serde_json::from_value(browser.eval(shown)?)?;
        unseen.retain(|run| !shown.contains(run));
        screenshot(browser, &format!("{look}-{name}-{at}"))?;
        let fits = browser.eval("document.documentElement.scrollHeight <= innerHeight")?;
        ensure!(name != "cut-off" || fits == true, "the first lesson scrolls");
        // An activity comes before the button.
        tab_to(browser, "#next")?;
        browser.keys(ENTER)?;
    }
    ensure!(unseen.is_empty(), "{name} does not show its control runs {unseen:?}");
    Ok(controls)
}

/// Goes through all lessons, and returns their number. `at_end` gets the name for a screenshot after each last caption.
fn play_all(
    browser: &Browser,
    url: &str,
    look: &str,
    at_end: impl Fn(&str) -> Result<()>,
) -> Result<usize> {
    browser.open(url)?;
    reduce_motion(browser)?;
    let names: Vec<String> =
        serde_json::from_value(recorded(browser, "index", "it.lessons.map(([name]) => name)")?)?;
    let mut controls = 0;
    for name in &names {
        controls += play_captions(browser, name, look)?;
        at_end(&format!("{look}-{name}-play")).with_context(|| format!("at the end of {name}"))?;
    }
    ensure!(controls > 0, "no lesson has a control run");
    shows(browser, ".menu[open]")?;
    browser.keys(ESCAPE)?;
    is_quiet(browser).map(|()| names.len())
}

/// Runs `quorate-lab export` with an option that takes a file. The documentation is in the parent directory.
fn export(option: &str, file: &Path, directory: &Path) -> Result<Output> {
    let mut command = Command::new(lab_page_tests::program()?);
    Ok(command
        .args(["export", "--docs", "../index.html", option])
        .arg(file)
        .arg(directory)
        .output()?)
}

/// Serves the files of a directory until the test ends.
fn serve(root: PathBuf) -> Result<String> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let url = format!("http://{}/", listener.local_addr()?);
    let answer = move |mut stream: TcpStream| -> Result<()> {
        let head: Vec<_> = BufReader::new(&stream)
            .lines()
            .map_while(Result::ok)
            .take_while(|line| !line.is_empty())
            .collect();
        let path = head.first().and_then(|line| line.split(' ').nth(1)).context("no request")?;
        let body = std::fs::read(root.join(&path[1..]))?;
        let kind = match path.rsplit('.').next().unwrap_or_default() {
            "js" => "text/javascript".to_owned(),
            "svg" => "image/svg+xml".to_owned(),
            ending => format!("text/{ending}"),
        };
        write!(stream, "HTTP/1.0 200 OK\r\nContent-Type: {kind}\r\n\r\n")?;
        Ok(stream.write_all(&body)?)
    };
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let answer = answer.clone();
            std::thread::spawn(move || answer(stream));
        }
    });
    Ok(url)
}

/// Follows the link to the documentation from a page of an export in `root`.
fn open_documentation(browser: &Browser, root: &Path) -> Result<()> {
    std::fs::write(root.join("index.html"), "<link rel=icon href=data:,>The manual")?;
    browser.click("#docs")?;
    says(browser, "The manual")
}

fn write_example(directory: &Path, old: &str, new: &str) -> Result<PathBuf> {
    let example =
        GUIDE.split("```").find_map(|part| part.strip_prefix("toml")).context("no example")?;
    let path = directory.join("mine.toml");
    std::fs::write(&path, example.replace(old, new))?;
    Ok(path)
}

#[test]
#[ignore = "ci: needs Chromium"]
fn every_caption_is_true_and_every_lesson_ends_with_free_play() -> Result<()> {
    let (lab, browser) = (Lab::open()?, Browser::start(1440, 900)?);
    browser.resize(1440, 900)?;
    let play = |picture: &str| {
        use_board(&browser, Input::Mouse, picture)?;
        solve_all_boards(&browser, Input::Mouse, picture)?;
        browser.keys(PAGE_DOWN)
    };
    assert_eq!(play_all(&browser, &lab.url, "wide", play)?, LESSONS);
    Ok(())
}

#[test]
#[ignore = "ci: needs Chromium"]
fn an_export_plays_from_a_file_server_on_a_phone() -> Result<()> {
    let (root, browser) = (tempfile::tempdir()?, Browser::start(500, 900)?);
    let own = write_example(root.path(), "", "")?;
    for (directory, is_allowed) in [("site", true), ("site", true), (".", false)] {
        let output = export("--lesson", &own, &root.path().join(directory))?;
        assert_eq!(output.status.success(), is_allowed, "{output:?}");
    }
    assert!(!export("--wasm", &own, &root.path().join("site"))?.status.success());
    browser.resize(390, 844)?;
    browser.prefer_dark(true)?;
    let url = serve(root.path().to_owned())? + "site/index.html";
    let offers_no_game = |_: &str| {
        ensure!(count(&browser, "#lab, #file, [name=fork], .play")? == 0);
        Ok(())
    };
    assert_eq!(play_all(&browser, &url, "phone", offers_no_game)?, LESSONS + 1);
    let words = "[it.title, ...it.captions.flatMap(one => [one.activity, one.button])].join()";
    let words = recorded(&browser, "flp", words)?.to_string();
    ensure!(!words.contains("adversary") && !words.contains("Let me"), "{words}");
    open_documentation(&browser, root.path())
}

/// The digests of a run with random faults for each protocol.
fn digests(browser: &Browser) -> Result<Value> {
    browser.eval(
        "import(new URL('run/api.js', location)).then(async ({ ask }) => {
            const digests = {};
            for (const { name } of await ask('protocols')) {
                const run = await ask('generate', { protocol: name, setup: { n: 0, seed: 7 } });
                run.script.end.events = 2000;
                digests[name] = (await ask('run', run)).digest;
            }
            return digests;
        })",
    )
}

#[test]
#[ignore = "night: compiles the lab to WebAssembly, and needs Chromium"]
fn an_export_with_webassembly_equals_the_local_lab() -> Result<()> {
    let build =
        Command::new("cargo").args(["xtask", "lab-wasm"]).stderr(Stdio::inherit()).output()?;
    ensure!(build.status.success(), "cargo xtask lab-wasm has failed");
    let root = tempfile::tempdir()?;
    let site = root.path().join("site");
    let output = export("--wasm", Path::new(String::from_utf8(build.stdout)?.trim()), &site)?;
    ensure!(output.status.success(), "{output:?}");

    let browser = Browser::start(500, 900)?;
    let lab = Lab::open()?;
    browser.open(&lab.url)?;
    let expected = digests(&browser)?;
    let url = serve(root.path().to_owned())? + "site/index.html";
    browser.open(&url)?;
    drop(lab);
    assert_eq!(digests(&browser)?, expected);

    browser.resize(390, 844)?;
    let use_boards = |picture: &str| {
        use_board(&browser, Input::Touch, picture)?;
        use_other_boards(&browser, Input::Touch, picture)?;
        solve_all_boards(&browser, Input::Touch, picture)?;
        browser.tap("#next")
    };
    assert_eq!(play_all(&browser, &url, "wasm", use_boards)?, LESSONS);
    be_the_adversary(&browser)?;

    // The page can end a computation of minutes, so that runs on another thread. The next request still works.
    let aborted = "import(new URL('run/api.js', location)).then(async ({ ask }) => {
        const { script } = await ask('generate', { protocol: 'raft' });
        script.end = { events: 1e6, at_us: 1e15 };
        const request = { protocols: Array(100).fill('raft'), script, n: 9, seed: 1 };
        const error = await ask('compare', request, AbortSignal.timeout(200)).catch(it => it);
        return [error.name, await ask('nothing').catch(it => it.message)];
    })";
    assert_eq!(browser.eval(aborted)?, json!(["TimeoutError", "the API has no such method"]));
    browser.click("#lab")?;
    ready(&browser)?;
    browser.click("#tax-box summary")?;
    browser.wait("the plot", LATER, "document.querySelector('#tax img')?.naturalWidth > 0")?;
    is_quiet(&browser)?;
    browser.click("#lessons")?;
    shows(&browser, "#next")?;
    browser.click("#lab")?;
    ready(&browser)?;
    open_documentation(&browser, root.path())?;

    ensure!(export("--lesson", &write_example(root.path(), "", "")?, &site)?.status.success());
    ensure!(!site.join("lab.html").exists(), "the lab has stayed without its module");
    Ok(())
}

#[test]
#[ignore = "ci: needs Chromium"]
fn a_presenter_uses_a_remote() -> Result<()> {
    let lab = Lab::open()?;
    let browser = Browser::start(1440, 900)?;
    browser.open(&lab.url)?;
    // The first screen moves by itself, again and again.
    shows(&browser, "[data-phase=told]")?;
    shows(&browser, "[data-phase=playing] .message")?;

    // Without a clock, a run plays until the presenter skips it.
    browser.eval("void (performance.now = () => 0)")?;
    let at = open_caption(&browser, "cut-off", "ask")?;
    browser.keys(PAGE_DOWN)?;
    let text =
        recorded(&browser, "cut-off", &format!("it.captions[{at}].text.replaceAll('*', '')"))?;
    says(&browser, text.as_str().context("no text")?)?;
    shows(&browser, "[data-phase=playing]")?;
    for (key, caption) in [(RIGHT, at), (LEFT, at - 1)] {
        browser.keys(key)?;
        shows(&browser, &format!("[data-caption='{caption}'][data-phase=told]"))?;
    }
    open_caption(&browser, "problem", "text")?;
    browser.keys(PAGE_UP)?;
    shows(&browser, "[data-lesson=cut-off] .table")?;
    is_quiet(&browser)
}

#[test]
#[ignore = "ci: needs Chromium"]
fn a_question_stays_beside_its_answer() -> Result<()> {
    let (lab, browser) = (Lab::open()?, Browser::start(500, 900)?);
    browser.resize(390, 844)?;
    browser.open(&lab.url)?;
    reduce_motion(&browser)?;
    let at = open_caption(&browser, "bank", "ask")?;
    browser.tap(".answer")?;
    let is_beside = "(() => {
        const [question, text] = ['.question', '.text'].map(it => document.querySelector(it).getBoundingClientRect());
        return question.top >= 0 && text.top - question.bottom < 20 && text.bottom <= innerHeight;
    })()";
    // The answer also survives a visit of the next step.
    for _ in 0..2 {
        shows(&browser, &format!("[data-caption='{at}'][data-phase=told] .question"))?;
        for text in ["How many get their money", "You said: None", "The answer: Both"] {
            says(&browser, text)?;
        }
        assert_eq!(browser.eval(is_beside)?, true);
        browser.keys(PAGE_DOWN)?;
        shows(&browser, ".table")?;
        browser.keys(PAGE_UP)?;
    }
    is_quiet(&browser)
}

#[test]
#[ignore = "ci: needs Chromium"]
fn the_reader_cuts_crashes_drags_and_delays() -> Result<()> {
    let (lab, browser) = (Lab::open()?, Browser::start(1440, 900)?);
    browser.open(&lab.url)?;
    shows(&browser, ".server.target")?;
    browser.click(".server.target .body")?;
    shows(&browser, "[data-caption='1'] .server.leads[data-name=n2]")?;

    open_caption(&browser, "members", "activity")?;
    browser.click("button.member:not(.down)")?;
    says(&browser, "Writes work with 2 of 3")?;
    browser.click("button.member:not(.down)")?;
    says(&browser, "Stopped with 1 of 3")?;

    open_caption(&browser, "distance", "activity")?;
    let points = "['.map .leader', '.node'].map(it => document.querySelector(it).getBoundingClientRect()).map(box => [box.x + 20, box.y + 20])";
    browser.drag(&serde_json::from_value::<Vec<(f64, f64)>>(browser.eval(points)?)?)?;
    says(&browser, "98 ms for one write")?;
    browser.click("[name=Virginia]")?;
    says(&browser, "68 ms for one write")?;

    be_the_adversary(&browser)
}

/// A player who follows the hints wins. One who then delivers just any message does not get far.
fn be_the_adversary(browser: &Browser) -> Result<()> {
    open_caption(browser, "flp", "activity")?;
    shows(browser, "#hints")?;
    browser.click("#hints")?;
    let mut moves = 1..200;
    for (choice, end) in [(".good", "good"), ("", "bad")] {
        while number(browser, &format!("document.querySelectorAll('.moves .notice.{end}').length"))?
            == 0
        {
            browser.eval(&format!("document.querySelector('.moves > button{choice}').click()"))?;
            shows(
                browser,
                &format!("[data-moves='{}']", moves.next().context("the game does not end")?),
            )?;
        }
    }
    is_quiet(browser)
}

#[test]
#[ignore = "ci: needs Chromium"]
fn a_diagram_marks_the_causes_and_a_teacher_loads_a_lesson() -> Result<()> {
    let (lab, browser, directory) =
        (Lab::open()?, Browser::start(1440, 900)?, tempfile::tempdir()?);
    browser.open(&format!("{}#generals/3", lab.url))?;
    shows(&browser, "[name=fork]")?;
    browser.click("[name=fork]")?;
    ready(&browser)?;
    browser.click("#open-diagram")?;
    // What n1 has told the traitor has not influenced its decision.
    let others = "[...document.querySelectorAll('.diagram .message')].map(one => one.textContent)";
    assert_eq!(browser.eval(others)?, json!(["n1 says that n0 says: attack"]));
    assert_eq!(number(&browser, "document.querySelectorAll('.diagram .cause').length")?, 3);
    shows(&browser, "a[download][href^=blob]")?;
    browser.keys(ESCAPE)?;
    is_quiet(&browser)?;

    browser.open(&lab.url)?;
    shows(&browser, "#next")?;
    for (old, new, text) in [
        ("claims = [\"0 times", "claims = [\"2 times", "caption 3: the claim"),
        ("n0 is", "<b>n0</b> is", "<b>n0</b> is the leader."),
        ("20 crash n2", "20 split n2", "caption 2: a link is cut in main"),
    ] {
        browser.click("#list")?;
        browser.choose_file("#file", &write_example(directory.path(), old, new)?)?;
        says(&browser, text)?;
    }
    Ok(())
}
