//! A minimal WebDriver client for headless Chromium.

use std::os::unix::fs::MetadataExt;
use std::process::{Command, Stdio};
use std::time::Instant;

use serde_json::{Value, json};
use tempfile::TempDir;
use testkit::ports::reserve_loopback_port;
use testkit::wait::{WAIT_TIMEOUT, wait_until};

use super::http;
use crate::support::Process;

/// The key under which WebDriver returns an element's id.
const ELEMENT_KEY: &str = "element-6066-11e4-a52e-4f735466cecf";
pub(super) const ARROW_DOWN: &str = "\u{e015}";
pub(super) const BACKSPACE: &str = "\u{e003}";
pub(super) const ENTER: &str = "\u{e007}";
pub(super) const ESCAPE: &str = "\u{e00c}";
pub(super) const TAB: &str = "\u{e004}";

/// A browser, which exits on drop.
pub(super) struct Browser {
    session_url: String,
    _driver: Process,
    _profile: TempDir,
}

impl Browser {
    /// Starts `chromedriver` from `PATH`, which locates Chromium.
    pub(super) fn start() -> Self {
        let addr = reserve_loopback_port().expect("a port is free");
        let mut command = Command::new("chromedriver");
        command.arg(format!("--port={}", addr.port()));
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        let driver = Process::spawn(command);
        wait_until("chromedriver listens", || {
            std::net::TcpStream::connect(addr).is_ok()
        });
        let profile = TempDir::new().expect("a temporary directory can be created");
        let profile_arg = format!("--user-data-dir={}", profile.path().display());
        let mut args = vec![
            "--headless",
            "--disable-gpu",
            "--disable-quic",
            "--no-first-run",
            "--disable-background-networking",
            "--disable-component-update",
            "--disable-sync",
            "--window-size=1400,1000",
            &profile_arg,
        ];
        // Chromium's sandbox does not work as root.
        let owner = profile
            .path()
            .metadata()
            .expect("the directory exists")
            .uid();
        args.extend((owner == 0).then_some("--no-sandbox"));
        let options = json!({ "alwaysMatch": { "goog:chromeOptions": { "args": args } } });
        let url = format!("http://{addr}/session");
        let (_, reply) = http("POST", &url, &[], &json!({ "capabilities": options }));
        let id = reply["value"]["sessionId"].as_str();
        let id = id.unwrap_or_else(|| panic!("Chromium did not start: {reply}"));
        Self {
            session_url: format!("{url}/{id}"),
            _driver: driver,
            _profile: profile,
        }
    }

    #[track_caller]
    fn command(&self, route: &str, body: &Value) -> Value {
        let (status, mut reply) = http("POST", &format!("{}/{route}", self.session_url), &[], body);
        assert_eq!(status, 200, "{route} {body}: {reply}");
        reply["value"].take()
    }

    pub(super) fn open(&self, url: &str) {
        self.command("url", &json!({ "url": url }));
    }

    pub(super) fn reload(&self) {
        self.command("refresh", &json!({}));
    }

    /// Sets the size of the page, which may be smaller than Chromium's smallest window.
    pub(super) fn resize(&self, width: u32, height: u32) {
        let params =
            json!({ "width": width, "height": height, "deviceScaleFactor": 1, "mobile": false });
        let command = json!({ "cmd": "Emulation.setDeviceMetricsOverride", "params": params });
        self.command("goog/cdp/execute", &command);
    }

    /// Evaluates a JavaScript expression, in which `all(selector)` returns the matching elements.
    #[track_caller]
    pub(super) fn eval(&self, expression: &str) -> Value {
        let script =
            format!("const all = (s) => [...document.querySelectorAll(s)]; return {expression}");
        self.command("execute/sync", &json!({ "script": script, "args": [] }))
    }

    /// Waits until `expression` is truthy, and shows the page's text if it never is.
    #[track_caller]
    pub(super) fn wait_for(&self, expression: &str) {
        let deadline = Instant::now() + WAIT_TIMEOUT / 10 * 9;
        wait_until(expression, || {
            let is_late = Instant::now() > deadline;
            assert!(
                !is_late,
                "{expression}: {}",
                self.eval("document.body.innerText")
            );
            self.eval(&format!("Boolean({expression})")) == true
        });
    }

    #[track_caller]
    pub(super) fn wait_for_text(&self, selector: &str, text: &str) {
        let (selector, text) = (json!(selector), json!(text));
        self.wait_for(&format!(
            "all({selector}).some((e) => e.textContent.includes({text}))"
        ));
    }

    /// Waits until an element that matches is in view, and nothing covers its center.
    #[track_caller]
    pub(super) fn wait_for_visible(&self, selector: &str) {
        self.wait_for(&format!(
            "all({}).some((e) => {{
                const {{ x, y, width, height }} = e.getBoundingClientRect();
                return e.contains(document.elementFromPoint(x + width / 2, y + height / 2));
            }})",
            json!(selector)
        ));
    }

    /// Waits until `expression` is an element, and sends `command` to it.
    #[track_caller]
    fn act_on(&self, expression: &str, command: &str, body: &Value) {
        self.wait_for(expression);
        let element = self.eval(expression);
        let id = element[ELEMENT_KEY].as_str().expect("the element exists");
        self.command(&format!("element/{id}/{command}"), body);
    }

    #[track_caller]
    pub(super) fn click(&self, selector: &str) {
        self.act_on(&first(selector), "click", &json!({}));
    }

    /// Clicks the button whose label starts with `label`.
    #[track_caller]
    pub(super) fn click_button(&self, label: &str) {
        let label = json!(label);
        let button = format!("all('button').find((e) => e.textContent.startsWith({label}))");
        self.act_on(&button, "click", &json!({}));
    }

    #[track_caller]
    pub(super) fn type_into(&self, selector: &str, text: &str) {
        self.act_on(&first(selector), "value", &json!({ "text": text }));
    }

    /// Sends the second click of a double click to the element that matches.
    #[track_caller]
    pub(super) fn click_again(&self, selector: &str) {
        self.wait_for(&first(selector));
        let area = self.eval(&format!("{}.getBoundingClientRect()", first(selector)));
        let [x, y] = ["x", "y"].map(|axis| area[axis].as_f64().expect("it is a number") + 5.0);
        for kind in ["mousePressed", "mouseReleased"] {
            let params = json!({ "type": kind, "x": x, "y": y, "button": "left", "clickCount": 2 });
            let command = json!({ "cmd": "Input.dispatchMouseEvent", "params": params });
            self.command("goog/cdp/execute", &command);
        }
    }

    /// Closes the browser's own prompt, which must be open.
    #[track_caller]
    pub(super) fn close_prompt(&self, accept: bool) {
        let route = if accept { "accept" } else { "dismiss" };
        self.command(&format!("alert/{route}"), &json!({}));
    }

    /// Presses a key in the focused element.
    pub(super) fn press(&self, key: &str) {
        let actions = ["keyDown", "keyUp"].map(|kind| json!({ "type": kind, "value": key }));
        let keyboard = json!({ "type": "key", "id": "keyboard", "actions": actions });
        self.command("actions", &json!({ "actions": [keyboard] }));
    }
}

fn first(selector: &str) -> String {
    format!("all({})[0]", json!(selector))
}

impl Drop for Browser {
    fn drop(&mut self) {
        // Killing chromedriver would leave Chromium running.
        http("DELETE", &self.session_url, &[], &Value::Null);
    }
}
