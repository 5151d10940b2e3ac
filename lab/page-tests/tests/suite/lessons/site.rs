//! The documentation site, below a path of a file server, on a phone.

use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, ensure};
use browser::Browser;
use lab_page_tests::{LATER, ready};

use super::{serve, shows};

const PHONE_WIDTH: u32 = 390;

/// Wide tables and commands must scroll by themselves, and each picture must load.
fn check_page(browser: &Browser, url: &str) -> Result<()> {
    browser.open(url)?;
    browser.wait(url, LATER, "[...document.images].every(it => it.complete)")?;
    let faults = browser.eval(
        "[
            ...[...document.images].filter(it => !it.naturalWidth).map(it => it.src),
            ...[...document.querySelectorAll('html, .content')].filter(it => it.scrollWidth > it.clientWidth).map(it => `${it.scrollWidth} px`),
        ].join()",
    )?;
    ensure!(faults == "", "{url}: {faults}");
    Ok(())
}

#[test]
#[ignore = "night: builds the site, and needs Chromium"]
fn a_phone_shows_each_page_searches_and_runs_the_lab() -> Result<()> {
    let build = Command::new("cargo").args(["xtask", "site"]).stderr(Stdio::inherit()).output()?;
    let printed = String::from_utf8(build.stdout)?;
    ensure!(build.status.success(), "cargo xtask site has failed: {printed}");
    let site = Path::new(printed.trim().rsplit_once("--directory ").context("no directory")?.1);
    let home = serve(site.parent().context("no parent")?.to_owned())? + "site/index.html";
    let browser = Browser::start(500, 900)?;
    browser.resize(PHONE_WIDTH, 844)?;

    browser.open(&home)?;
    shows(&browser, ".chapter a")?;
    let pages = browser
        .eval("[...document.querySelectorAll('.chapter a[href$=html]')].map(it => it.href)")?;
    let pages = pages.as_array().context("no list")?;
    ensure!(pages.len() > 100, "{pages:?}");
    for page in pages {
        check_page(&browser, page.as_str().context("no address")?)?;
    }

    browser.open(&home)?;
    browser.click("#mdbook-search-toggle")?;
    browser.wait("the field", LATER, "document.activeElement.id === 'mdbook-searchbar'")?;
    browser.keys("undo mistake")?;
    shows(&browser, "#mdbook-searchresults a[href*='guides/backups.html']")?;

    // The page with all controls works only with the WebAssembly module.
    browser.open(&home)?;
    browser.click("main a[href*='lab/index.html']")?;
    shows(&browser, "#lab")?;
    browser.click("#lab")?;
    ready(&browser)?;
    browser.click("#docs")?;
    browser.wait("the way back", LATER, &format!("location.href === {home:?}"))
}
