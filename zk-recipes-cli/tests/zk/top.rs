//! Tests for `zk top`.

use testkit::options::Options;

use crate::support::{Fixture, zk};
use crate::terminal::Terminal;

#[test]
fn top_prints_one_json_line_per_interval() {
    let fixture = Fixture::start();
    let mut owner = fixture.spawn_zk(&["create", "-e", "/here"]);
    owner.expect_line("/here");
    let lines = fixture.zk_ok(&["top", "--interval", "50ms", "--count", "2", "-o", "json"]);
    assert_eq!(lines.lines().count(), 2, "{lines}");
    for line in lines.lines() {
        let load: serde_json::Value = serde_json::from_str(line).unwrap();
        let server = &load["servers"][0];
        assert_eq!(server["server"], fixture.addr.to_string());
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
fn top_reports_which_four_letter_words_are_not_whitelisted() {
    let options = Options::default().set("4lw.commands.whitelist", "srvr");
    let fixture = Fixture::with_options(options);
    let text = fixture.zk_ok(&["top", "--interval", "50ms", "--count", "1"]);
    for (word, missing) in [("mntr", "sessions and watches"), ("cons", "connections")] {
        let addr = fixture.addr;
        let line = format!(
            "\n{addr} does not allow {word}, so {missing} are not shown; add {word} to 4lw.commands.whitelist\n"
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
    fixture.run("top --interval 0s").assert_status(2);
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs setsid")]
fn top_shows_server_as_down_until_it_restarts() {
    let fixture = Fixture::start();
    let addr = fixture.addr.to_string();
    let mut terminal = Terminal::start(&zk(fixture.addr, &["top", "--interval", "50ms"]));
    let row = |screen: &str| {
        let mut rows = screen.lines().filter(|line| line.starts_with(&addr));
        rows.next().unwrap_or_default().to_owned()
    };
    let is_up = |screen: &str| {
        let row = row(screen);
        // The server counts as up once its row shows a request rate.
        !row.contains(" down ")
            && row
                .split_whitespace()
                .nth(2)
                .is_some_and(|rate| rate != "-")
    };
    terminal.wait_for_screen("the server is up", is_up);
    fixture.target.kill();
    terminal.wait_for_screen("the server is down", |screen| {
        row(screen).contains(" down ") && screen.contains("is not responding: ")
    });
    fixture.target.restart();
    terminal.wait_for_screen("the server is up again", |screen| {
        // The table is redrawn in place, so its header appears only once.
        is_up(screen) && screen.matches("server ").count() == 1
    });
    terminal.send_keys("\x03");
    assert_eq!(terminal.wait(), 0);
}
