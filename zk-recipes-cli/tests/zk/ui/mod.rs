//! Tests for `zk ui`, through its HTTP API and in a browser.

mod api;
mod browser;
mod recipes;
mod webdriver;

use serde_json::Value;
use testkit::wait::{WAIT_TIMEOUT, wait_until};
use ureq::http::Request;

use crate::support::{Fixture, Process};

/// Sends a request, and returns the status and the JSON body, which is `null` if there is none.
fn http(method: &str, url: &str, headers: &[(&str, &str)], body: &Value) -> (u16, Value) {
    let config = ureq::Agent::config_builder().http_status_as_error(false);
    let config = config.proxy(None).timeout_global(Some(2 * WAIT_TIMEOUT));
    let agent = config.build().new_agent();
    let mut request = Request::builder().method(method).uri(url);
    for (name, value) in headers {
        request = request.header(*name, *value);
    }
    let response = if body.is_null() {
        agent.run(request.body(()).expect("the request is valid"))
    } else {
        let request = request.header("content-type", "application/json");
        agent.run(
            request
                .body(body.to_string())
                .expect("the request is valid"),
        )
    };
    let mut response = response.expect("the server responds");
    let text = response.body_mut().read_to_string();
    let body = serde_json::from_str(&text.expect("the body is UTF-8"));
    (response.status().as_u16(), body.unwrap_or_default())
}

/// A running `zk ui`.
struct Console {
    process: Process,
    /// The URL of the page, with a trailing slash.
    base: String,
    token: String,
}

impl Console {
    fn start(fixture: &Fixture, args: &[&str]) -> Self {
        Self::attach(fixture.spawn_zk(&[&["ui", "--port", "0"], args].concat()))
    }

    /// Reads the link that `process` prints, and waits until the console is connected.
    fn attach(mut process: Process) -> Self {
        let line = process.read_line();
        let url = line.strip_prefix("console ready at ");
        let (base, token) = (url.and_then(|url| url.split_once("#token=")))
            .unwrap_or_else(|| panic!("expected a link, got: {line}"));
        let (base, token) = (base.to_owned(), token.to_owned());
        let console = Self {
            process,
            base,
            token,
        };
        console.wait_for("status", |status| status["state"] == "connected");
        console
    }

    fn request(&self, method: &str, route: &str, body: &Value) -> (u16, Value) {
        let authorization = format!("Bearer {}", self.token);
        let url = format!("{}api/{route}", self.base);
        http(method, &url, &[("authorization", &authorization)], body)
    }

    fn get(&self, route: &str) -> Value {
        let (status, body) = self.request("GET", route, &Value::Null);
        assert_eq!(status, 200, "{route}: {body}");
        body
    }

    fn wait_for(&self, route: &str, condition: impl Fn(&Value) -> bool) -> Value {
        let mut body = Value::Null;
        wait_until(route, || {
            body = self.get(route);
            condition(&body)
        });
        body
    }
}
