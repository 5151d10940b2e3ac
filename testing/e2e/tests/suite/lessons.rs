//! The lessons of the lab in a real browser. With `QUORATE_SCREENSHOTS=DIR`, every caption is saved as a picture.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use e2e::browser::{Browser, ENTER, ESCAPE, TAB};
use e2e::lab_page::{LATER, Lab, number, ready};
use serde_json::json;

const GUIDE: &str = include_str!("../../../../docs/lessons.md");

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

/// Goes through all lessons with the Enter key, and checks each caption. Returns the number of lessons.
fn play_all(browser: &Browser, url: &str, look: &str) -> Result<usize> {
    browser.open(url)?;
    // A reader who prefers less motion does not wait for animations.
    browser.eval("void (window.matchMedia = () => ({ matches: true }))")?;
    let get = |name: &str, part: &str| {
        browser.eval(&format!(
            "fetch('recordings/{name}.json').then(r => r.json()).then(it => {part})"
        ))
    };
    let names: Vec<String> =
        serde_json::from_value(get("index", "it.lessons.map(([name]) => name)")?)?;
    for name in &names {
        let asks: Vec<bool> =
            serde_json::from_value(get(name, "it.captions.map(one => !!one.ask)")?)?;
        for (at, asks) in asks.into_iter().enumerate() {
            let phase = |phase| {
                shows(
                    browser,
                    &format!(
                        "[data-lesson='{name}'][data-caption='{at}'][data-phase={phase}] :focus"
                    ),
                )
            };
            if asks {
                phase("asking")?;
                browser.keys(&[TAB, ENTER].concat())?;
            }
            phase("told")?;
            let wrong = browser
                .eval(include_str!("lessons.js").split_once('\n').context("no comment")?.1)?;
            ensure!(wrong == json!([]), "{name}, caption {}: {wrong}", at + 1);
            let fits = browser.eval("document.documentElement.scrollHeight <= innerHeight")?;
            ensure!(*name != names[0] || fits == true, "the first lesson scrolls");
            if let Some(directory) = std::env::var_os("QUORATE_SCREENSHOTS") {
                browser
                    .screenshot(&Path::new(&directory).join(format!("{look}-{name}-{at}.png")))?;
            }
            // An activity comes before the button.
            for _ in 0..30 {
                if browser.eval("document.activeElement.id")? == "next" {
                    break;
                }
                browser.keys(TAB)?;
            }
            browser.keys(ENTER)?;
        }
    }
    shows(browser, ".menu[open]")?;
    is_quiet(browser).map(|()| names.len())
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
        let kind = path.rsplit('.').next().filter(|&ending| ending != "js").unwrap_or("javascript");
        write!(stream, "HTTP/1.0 200 OK\r\nContent-Type: text/{kind}\r\n\r\n")?;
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

fn write_example(directory: &Path, old: &str, new: &str) -> Result<PathBuf> {
    let example =
        GUIDE.split("```").find_map(|part| part.strip_prefix("toml")).context("no example")?;
    let path = directory.join("mine.toml");
    std::fs::write(&path, example.replace(old, new))?;
    Ok(path)
}

#[test]
#[ignore = "ci: needs Chromium"]
fn every_caption_is_true() -> Result<()> {
    let (lab, browser) = (Lab::open()?, Browser::start(1440, 900)?);
    browser.resize(1440, 900)?;
    assert_eq!(play_all(&browser, &lab.url, "wide")?, 16);
    Ok(())
}

#[test]
#[ignore = "ci: needs Chromium"]
fn an_export_plays_from_a_file_server_on_a_phone() -> Result<()> {
    let (root, browser) = (tempfile::tempdir()?, Browser::start(500, 900)?);
    let own = write_example(root.path(), "", "")?;
    for (directory, is_allowed) in [("site", true), ("site", true), (".", false)] {
        let mut export = std::process::Command::new(e2e::tools::subject()?.path);
        let output = export
            .args(["lab", "export", "--lesson"])
            .arg(&own)
            .arg(root.path().join(directory))
            .output()?;
        assert_eq!(output.status.success(), is_allowed, "{output:?}");
    }
    browser.resize(390, 844)?;
    browser.prefer_dark(true)?;
    assert_eq!(
        play_all(&browser, &(serve(root.path().to_owned())? + "site/index.html"), "phone")?,
        17
    );
    assert_eq!(
        number(&browser, "document.querySelectorAll('#lab, #file, [name=fork]').length")?,
        0
    );
    Ok(())
}

#[test]
#[ignore = "ci: needs Chromium"]
fn the_reader_cuts_crashes_drags_and_delays() -> Result<()> {
    let (lab, browser) = (Lab::open()?, Browser::start(1440, 900)?);
    let open = |hash: &str, selector| {
        browser.open(&format!("{}{hash}", lab.url)).and_then(|()| shows(&browser, selector))
    };
    open("", ".server.target")?;
    browser.click(".server.target .body")?;
    says(&browser, "the others have elected n2")?;

    open("#members/4", "button.member")?;
    browser.click("button.member:not(.down)")?;
    says(&browser, "Writes work with 2 of 3")?;
    browser.click("button.member:not(.down)")?;
    says(&browser, "Stopped with 1 of 3")?;

    open("#distance/6", ".placement")?;
    let points = "['.map .leader', '.node'].map(it => document.querySelector(it).getBoundingClientRect()).map(box => [box.x + 20, box.y + 20])";
    browser.drag(&serde_json::from_value::<Vec<(f64, f64)>>(browser.eval(points)?)?)?;
    says(&browser, "98 ms for one write")?;
    browser.click("[name=Virginia]")?;
    says(&browser, "68 ms for one write")?;

    // A player who follows the hints wins. One who then delivers just any message does not get far.
    open("#flp/4", "#hints")?;
    browser.click("#hints")?;
    let mut moves = 1..200;
    for (choice, end) in [(".good", "good"), ("", "bad")] {
        while number(
            &browser,
            &format!("document.querySelectorAll('.moves .notice.{end}').length"),
        )? == 0
        {
            browser.eval(&format!("document.querySelector('.moves > button{choice}').click()"))?;
            shows(
                &browser,
                &format!("[data-moves='{}']", moves.next().context("the game does not end")?),
            )?;
        }
    }
    is_quiet(&browser)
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
        ("0 times", "2 times", "caption 3: the claim"),
        ("n0 is", "<b>n0</b> is", "<b>n0</b> is the leader."),
    ] {
        browser.click("#list")?;
        browser.choose_file("#file", &write_example(directory.path(), old, new)?)?;
        says(&browser, text)?;
    }
    Ok(())
}
