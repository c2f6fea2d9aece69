//! `top`: what servers do, as it changes.

use testkit::options::Options;

use crate::support::{Fixture, zk};
use crate::terminal::Terminal;

#[test]
fn each_interval_is_a_line_of_json() {
    let world = Fixture::start();
    let mut held = world.running(&["create", "-e", "/here"]);
    assert_eq!(held.line(), "/here");
    let lines = world.text(&["top", "--every", "50ms", "--count", "2", "-o", "json"]);
    assert_eq!(lines.lines().count(), 2, "{lines}");
    for line in lines.lines() {
        let load: serde_json::Value = serde_json::from_str(line).unwrap();
        let server = &load["servers"][0];
        assert_eq!(server["server"], world.addr.to_string());
        assert_eq!(server["error"], serde_json::Value::Null);
        assert!(server["requests_per_second"].is_number(), "{line}");
        assert!(server["sessions"].as_u64() >= Some(1), "{line}");
        for name in ["average_latency_ms", "nodes", "watches", "connections"] {
            assert!(server[name].is_number(), "{name}: {line}");
        }
        assert!(load["busiest"][0]["session"].is_string(), "{line}");
    }
}

#[test]
fn words_that_a_server_does_not_allow_are_named() {
    let options = Options::default().set("4lw.commands.whitelist", "srvr");
    let world = Fixture::with(options);
    let text = world.text(&["top", "--every", "50ms", "--count", "1"]);
    for (word, missing) in [("mntr", "sessions and watches"), ("cons", "connections")] {
        let addr = world.addr;
        let line = format!(
            "\n{addr} does not allow {word}, so {missing} are missing: add it to 4lw.commands.whitelist there\n"
        );
        assert!(text.contains(&line), "{text}");
    }
    let row = text.lines().nth(2).unwrap();
    assert!(
        ["standalone", "leader", "follower"]
            .iter()
            .any(|role| row.contains(role)),
        "{text}"
    );
    let wrong = world.zk(&["top", "--every", "0s"]);
    assert_eq!(wrong.status, 2);
}

/// The screen is that of a person who looks on while a server goes and comes back.
#[test]
fn a_server_that_is_down_is_shown_until_it_is_back() {
    let mut world = Fixture::start();
    let addr = world.addr.to_string();
    let mut terminal = Terminal::start(&zk(world.addr, &["top", "--every", "50ms"]));
    let row = |screen: &str| {
        let mut rows = screen.lines().filter(|line| line.starts_with(&addr));
        rows.next().unwrap_or_default().to_owned()
    };
    let is_up = |screen: &str| {
        let row = row(screen);
        // With a rate.
        !row.contains(" down ")
            && row
                .split_whitespace()
                .nth(2)
                .is_some_and(|rate| rate != "-")
    };
    terminal.becomes("the server is up", is_up);
    world.target.kill().unwrap();
    terminal.becomes("the server is down", |screen| {
        row(screen).contains(" down ") && screen.contains("does not answer: ")
    });
    world.target.restart().unwrap();
    terminal.becomes("the server is up again", |screen| {
        // In place: there is one table.
        is_up(screen) && screen.matches("server ").count() == 1
    });
    terminal.press("\x03");
    assert_eq!(terminal.ended(), 0);
}
