//! Tests for the owner data in lock nodes, the progress messages shown while waiting, and
//! self-deadlock detection.

use std::process::Command;

use crate::support::{Fixture, expect_acquired, zk};
use crate::terminal::Terminal;

#[test]
fn lock_node_contains_host_and_pid_by_default() {
    let fixture = Fixture::start();
    let holder_data = |args: &[&str]| {
        let mut holder = fixture.spawn_zk(args);
        holder.read_line();
        let rows = fixture.zk_ok(&["participants", args[1]]);
        let pid = holder.child.id();
        holder.close_stdin();
        assert_eq!(holder.finish().status, 0);
        let data = rows.split('\t').nth(2).unwrap_or_default().to_owned();
        (data, pid)
    };
    let host = Command::new("uname").arg("-n").output().unwrap();
    let host = String::from_utf8(host.stdout).unwrap();
    for kind in [
        &["lock", "/a"][..],
        &["lock", "/b", "--write"],
        &["semaphore", "/c", "--leases", "2"],
        &["semaphore-mutex", "/d"],
        &["multilock", "/e"],
    ] {
        let (found, pid) = holder_data(kind);
        let suffix = format!(" {} pid {pid}", host.trim_end());
        assert!(found.ends_with(&suffix), "{kind:?}: {found}");
        let named = [kind, &["--data", "Ada's report"]].concat();
        assert_eq!(holder_data(&named).0, "Ada's report", "{kind:?}");
    }
}

#[test]
fn quiet_flag_suppresses_status_messages() {
    let fixture = Fixture::start();
    fixture.assert_prints("lock /a --quiet -- echo ran", "ran\n");
    fixture.assert_prints("lock /a -q", "");
}

/// Waits until the screen has a line with the given prefix and suffix.
#[track_caller]
fn wait_for_line(terminal: &Terminal, prefix: &str, suffix: &str) {
    terminal.wait_for_screen(
        &format!("a line matches {prefix:?}…{suffix:?}"),
        |screen| {
            let mut lines = screen.lines().map(str::trim_end);
            lines.any(|line| line.starts_with(prefix) && line.ends_with(suffix))
        },
    );
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs setsid")]
fn terminal_shows_member_count_at_double_barrier() {
    let fixture = Fixture::start();
    fixture.zk_ok(&["create", "/a"]);
    fixture.zk_ok(&["create", "/a/no-member"]);
    let member = ["double-barrier", "/a", "--members", "3", "--", "true"];
    let terminal = Terminal::start(&zk(fixture.addr, &member));
    let wait_for_exact_text =
        |text: &str| terminal.wait_for_screen(text, |screen| screen.trim_end() == text);
    let first = "waiting at /a: 1 of 3 members have arrived";
    wait_for_exact_text(first);
    let second = fixture.spawn_zk(&member);
    let both = format!("{first}\nwaiting at /a: 2 of 3 members have arrived");
    wait_for_exact_text(&both);
    let third = fixture.spawn_zk(&member);
    wait_for_exact_text(&format!("{both}\nentered /a"));
    assert_eq!(terminal.wait(), 0);
    for member in [second, third] {
        assert_eq!(member.finish().status, 0);
    }
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs setsid")]
fn terminal_shows_holder_while_waiting_for_lock() {
    let fixture = Fixture::start();
    let mut first = fixture.spawn_zk(&["lock", "/a", "--data", "Ada"]);
    expect_acquired(&first.read_line(), "/a");
    let mut second = fixture.spawn_zk(&["lock", "/a", "--data", "Bob"]);
    fixture.wait_for_participants("/a", 2);

    let terminal = Terminal::start(&zk(fixture.addr, &["lock", "/a", "--", "echo", "ran"]));
    let held_by = |holder| format!("waiting for /a, held by \"{holder}\", session 0x");
    wait_for_line(&terminal, &held_by("Ada"), "; 1 other client is ahead");
    first.close_stdin();
    expect_acquired(&second.read_line(), "/a");
    terminal.wait_for_screen("only Bob is ahead", |screen| {
        let line = screen.lines().nth(1).unwrap_or_default();
        line.starts_with(&held_by("Bob")) && !line.contains("ahead")
    });
    second.close_stdin();
    wait_for_line(&terminal, "acquired /a token=", "");
    wait_for_line(&terminal, "ran", "ran");
    assert_eq!(terminal.wait(), 0);
}

#[test]
fn nested_lock_is_rejected_if_it_would_deadlock() {
    let fixture = Fixture::start();
    let zk = env!("CARGO_BIN_EXE_zk");
    let nested = |outer: &[&str], inner: &[&str]| {
        // The deadlock must be detected through intermediate `zk` processes too.
        let intermediate = ["--", zk, "lock", "/between", "--quiet", "--", zk];
        let output =
            fixture.zk(&[outer, &["--quiet"], &intermediate, inner, &["--", "true"]].concat());
        if output.status != 0 {
            output.assert_stderr_has("already held by a parent zk process");
        }
        output.status
    };
    let semaphore = |count| ["semaphore", "/s", "--leases", "3", "--count", count];
    for (outer, inner, status) in [
        (&["lock", "/a"][..], &["lock", "/a"][..], 75),
        (&["lock", "/a"], &["lock", "/b"], 0),
        (&["multilock", "/a", "/b"], &["lock", "/b"], 75),
        (&["lock", "/rw", "--read"], &["lock", "/rw", "--read"], 0),
        (&["lock", "/rw", "--read"], &["lock", "/rw", "--write"], 75),
        (&["lock", "/rw", "--write"], &["lock", "/rw", "--read"], 75),
        (&semaphore("1"), &semaphore("2"), 0),
        (&semaphore("2"), &semaphore("2"), 75),
        (&["semaphore-mutex", "/m"], &["semaphore-mutex", "/m"], 75),
    ] {
        assert_eq!(nested(outer, inner), status, "{outer:?} {inner:?}");
    }
}
