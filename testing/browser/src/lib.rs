//! Controls a real browser, headless Chromium, with mouse and keyboard.
//!
//! The protocol is WebDriver: JSON over HTTP/1.1 to a `chromedriver` process on loopback.
//! [`Browser::console`] returns the warnings and errors of the browser's console.

use std::net::Ipv4Addr;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use launch::{http, ports};
use serde_json::{Value, json};

/// The maximum time until a response of the driver.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(180);
/// The maximum time for a script. On a busy machine, the layout of a large page exceeds the driver's default of 30 s.
const SCRIPT_TIMEOUT_MS: u64 = 150_000;
/// The time within which the driver must accept requests.
const READY_MAX: Duration = Duration::from_secs(20);
/// The interval at which conditions are checked.
const POLL: Duration = Duration::from_millis(50);

/// The Enter key, for [`Browser::keys`].
pub const ENTER: &str = "\u{e007}";

/// The Tab key.
pub const TAB: &str = "\u{e004}";
/// The Escape key.
pub const ESCAPE: &str = "\u{e00c}";

/// A browser with one window. Dropping it ends the browser.
#[derive(Debug)]
pub struct Browser {
    driver: Child,
    port: u16,
    session: String,
    _profile: tempfile::TempDir,
}

impl Browser {
    /// Starts a browser whose window has this size in CSS pixels.
    pub fn start(width: u32, height: u32) -> Result<Browser> {
        let port = ports::free()?;
        let driver = Command::new("chromedriver")
            .arg(format!("--port={port}"))
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .context("cannot start chromedriver: it is in Debian's package chromium-driver")?;
        let profile = tempfile::tempdir()?;
        let mut browser = Browser { driver, port, session: String::new(), _profile: profile };
        let end = Instant::now() + READY_MAX;
        while browser.call("GET", "/status", &Value::Null).is_err() {
            ensure!(Instant::now() < end, "chromedriver does not accept requests");
            std::thread::sleep(POLL);
        }
        let profile = format!("--user-data-dir={}", browser._profile.path().display());
        let size = format!("--window-size={width},{height}");
        // Chromium does not start its sandbox as root. The tests open only pages of this repository.
        let args = [
            "--headless=new",
            "--no-sandbox",
            "--disable-gpu",
            "--disable-dev-shm-usage",
            &size,
            &profile,
        ];
        let wanted = json!({ "capabilities": { "alwaysMatch": {
            "browserName": "chrome",
            "acceptInsecureCerts": true,
            "timeouts": { "script": SCRIPT_TIMEOUT_MS },
            "goog:chromeOptions": { "args": args },
            "goog:loggingPrefs": { "browser": "ALL" },
        } } });
        let session = browser.call("POST", "/session", &wanted)?;
        session["sessionId"].as_str().context("no session")?.clone_into(&mut browser.session);
        Ok(browser)
    }

    /// Opens a page and waits until it is loaded.
    pub fn open(&self, url: &str) -> Result<()> {
        self.session_call("POST", "/url", &json!({ "url": url })).map(drop)
    }

    /// Loads the current address again.
    pub fn reload(&self) -> Result<()> {
        self.session_call("POST", "/refresh", &json!({})).map(drop)
    }

    /// Opens a page in a new tab and switches to it.
    pub fn open_in_new_tab(&self, url: &str) -> Result<()> {
        let tab = self.session_call("POST", "/window/new", &json!({ "type": "tab" }))?;
        self.session_call("POST", "/window", &json!({ "handle": tab["handle"] }))?;
        self.open(url)
    }

    /// Returns the current address.
    pub fn url(&self) -> Result<String> {
        Ok(self.session_call("GET", "/url", &Value::Null)?.as_str().unwrap_or_default().to_owned())
    }

    /// Evaluates a JavaScript expression. Fails if it throws.
    pub fn eval(&self, expression: &str) -> Result<Value> {
        let script = format!("return ({expression});");
        self.session_call("POST", "/execute/sync", &json!({ "script": script, "args": [] }))
    }

    /// Waits until a JavaScript expression is true. `what` describes the condition in the error.
    pub fn wait(&self, what: &str, timeout: Duration, expression: &str) -> Result<()> {
        let end = Instant::now() + timeout;
        while self.eval(expression)? != Value::Bool(true) {
            if Instant::now() > end {
                bail!("not within {} s: {what}", timeout.as_secs());
            }
            std::thread::sleep(POLL);
        }
        Ok(())
    }

    /// Presses the mouse button at the first point, moves along the others, and releases the button at the last one.
    /// The points are in CSS pixels of the window.
    pub fn drag(&self, points: &[(f64, f64)]) -> Result<()> {
        let mut actions = Vec::new();
        for (nth, (x, y)) in points.iter().enumerate() {
            actions.push(
                json!({ "type": "pointerMove", "duration": 60, "x": x.round(), "y": y.round() }),
            );
            if nth == 0 {
                actions.push(json!({ "type": "pointerDown", "button": 0 }));
            }
        }
        actions.push(json!({ "type": "pointerUp", "button": 0 }));
        self.actions(json!({ "type": "pointer", "id": "mouse", "actions": actions }))
    }

    /// Clicks at a point.
    pub fn click_at(&self, x: f64, y: f64) -> Result<()> {
        self.drag(&[(x, y)])
    }

    /// Scrolls to the element that the selector matches, and clicks in its middle.
    pub fn click(&self, selector: &str) -> Result<()> {
        let (x, y) = self.scroll_to(selector)?;
        self.click_at(x, y)
    }

    /// Like [`Browser::click`], but with a finger.
    pub fn tap(&self, selector: &str) -> Result<()> {
        let (x, y) = self.scroll_to(selector)?;
        let actions = json!([
            { "type": "pointerMove", "x": x.round(), "y": y.round() },
            { "type": "pointerDown", "button": 0 },
            { "type": "pointerUp", "button": 0 },
        ]);
        let touch = json!({ "pointerType": "touch" });
        self.actions(
            json!({ "type": "pointer", "id": "finger", "parameters": touch, "actions": actions }),
        )
    }

    /// Scrolls to an element, and returns its middle.
    fn scroll_to(&self, selector: &str) -> Result<(f64, f64)> {
        let selector = serde_json::to_string(selector)?;
        let place = self.eval(&format!(
            "(() => {{ const it = document.querySelector({selector}); if (!it) return null; \
             it.scrollIntoView({{ block: 'center' }}); const box = it.getBoundingClientRect(); \
             return [box.x + box.width / 2, box.y + box.height / 2]; }})()"
        ))?;
        let (Some(x), Some(y)) = (place[0].as_f64(), place[1].as_f64()) else {
            bail!("no element matches {selector}");
        };
        Ok((x, y))
    }

    /// Chooses a file in an input element.
    pub fn choose_file(&self, selector: &str, file: &Path) -> Result<()> {
        let selector = json!({ "using": "css selector", "value": selector });
        let found = self.session_call("POST", "/element", &selector)?;
        let element = found.as_object().and_then(|found| found.values().next()?.as_str());
        let path = format!("/element/{}/value", element.context("no element")?);
        self.session_call("POST", &path, &json!({ "text": file.to_string_lossy() })).map(drop)
    }

    /// Presses and releases keys one after the other. Special keys are code points of WebDriver.
    pub fn keys(&self, keys: &str) -> Result<()> {
        let press = |key: char| {
            let key = key.to_string();
            [json!({ "type": "keyDown", "value": key }), json!({ "type": "keyUp", "value": key })]
        };
        let actions: Vec<Value> = keys.chars().flat_map(press).collect();
        self.actions(json!({ "type": "key", "id": "keyboard", "actions": actions }))
    }

    fn actions(&self, source: Value) -> Result<()> {
        self.session_call("POST", "/actions", &json!({ "actions": [source] })).map(drop)
    }

    /// Sets the size of the window in CSS pixels and emulates a phone.
    pub fn resize(&self, width: u32, height: u32) -> Result<()> {
        let metrics =
            json!({ "width": width, "height": height, "deviceScaleFactor": 1, "mobile": true });
        self.devtools("Emulation.setDeviceMetricsOverride", metrics)
    }

    /// Sets the colour scheme that the user prefers.
    pub fn prefer_dark(&self, dark: bool) -> Result<()> {
        let value = if dark { "dark" } else { "light" };
        let features = json!([{ "name": "prefers-color-scheme", "value": value }]);
        self.devtools("Emulation.setEmulatedMedia", json!({ "features": features }))
    }

    /// Adds a header to all further requests, as a browser does after the login of a proxy.
    pub fn send_header(&self, name: &str, value: &str) -> Result<()> {
        self.devtools("Network.enable", json!({}))?;
        self.devtools("Network.setExtraHTTPHeaders", json!({ "headers": { name: value } }))
    }

    fn devtools(&self, command: &str, params: Value) -> Result<()> {
        let body = json!({ "cmd": command, "params": params });
        self.session_call("POST", "/goog/cdp/execute", &body).map(drop)
    }

    /// Writes a screenshot to a PNG file.
    pub fn screenshot(&self, path: &Path) -> Result<()> {
        let shot = self.session_call("GET", "/screenshot", &Value::Null)?;
        let bytes = BASE64_STANDARD.decode(shot.as_str().context("no picture")?)?;
        Ok(std::fs::write(path, bytes)?)
    }

    /// Returns the warnings and errors that were written to the console since the last call.
    pub fn console(&self) -> Result<Vec<String>> {
        let lines = self.session_call("POST", "/se/log", &json!({ "type": "browser" }))?;
        let is_problem =
            |line: &&Value| matches!(line["level"].as_str(), Some("SEVERE" | "WARNING"));
        let text = |line: &Value| line["message"].as_str().unwrap_or_default().to_owned();
        Ok(lines.as_array().into_iter().flatten().filter(is_problem).map(text).collect())
    }

    /// Sends a request for the current session.
    fn session_call(&self, method: &str, path: &str, body: &Value) -> Result<Value> {
        self.call(method, &format!("/session/{}{path}", self.session), body)
    }

    /// Sends a request on a new connection.
    fn call(&self, method: &str, path: &str, body: &Value) -> Result<Value> {
        let body = if body.is_null() { String::new() } else { body.to_string() };
        let headers = [("host", "localhost"), ("content-type", "application/json")];
        let request = http::request(method, path, &headers, body.as_bytes())?;
        let response =
            http::call((Ipv4Addr::LOCALHOST, self.port).into(), request, ANSWER_TIMEOUT)?;
        let response: Value = serde_json::from_slice(&response.body)?;
        if let Some(error) = response["value"]["error"].as_str() {
            bail!(
                "{method} {path}: {error}: {}",
                response["value"]["message"].as_str().unwrap_or_default()
            );
        }
        Ok(response["value"].clone())
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        if !self.session.is_empty() {
            let _ended = self.session_call("DELETE", "", &Value::Null);
        }
        let _gone = self.driver.kill();
        let _reaped = self.driver.wait();
    }
}
