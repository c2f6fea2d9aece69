//! Who holds and who waits, as people see it: names, words at a terminal, and a command that would wait for itself.

use std::process::Command;

use crate::support::{Fixture, acquired, zk};
use crate::terminal::Terminal;

#[test]
fn a_holder_is_known_by_its_host_and_process_or_by_what_it_says() {
    let world = Fixture::start();
    let data = |words: &[&str]| {
        let mut holder = world.running(words);
        holder.line();
        let rows = world.text(&["participants", words[1]]);
        let id = holder.process.id();
        holder.end_input();
        assert_eq!(holder.ended().status, 0);
        let data = rows.split('\t').nth(2).unwrap_or_default().to_owned();
        (data, id)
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
        let (found, id) = data(kind);
        let end = format!(" {} pid {id}", host.trim_end());
        assert!(found.ends_with(&end), "{kind:?}: {found}");
        let named = [kind, &["--data", "Ada's report"]].concat();
        assert_eq!(data(&named).0, "Ada's report", "{kind:?}");
    }
}

#[test]
fn a_quiet_command_says_nothing() {
    let world = Fixture::start();
    let ran = world.zk(&["lock", "/a", "--quiet", "--", "echo", "ran"]);
    assert_eq!(
        (ran.status, ran.out().as_str(), ran.err.as_str()),
        (0, "ran\n", "")
    );
    let ran = world.zk(&["lock", "/a", "-q"]);
    assert_eq!(
        (ran.status, ran.out().as_str(), ran.err.as_str()),
        (0, "", "")
    );
}

/// Waits until a line of the screen starts and ends like this.
#[track_caller]
fn shows_line(terminal: &Terminal, start: &str, end: &str) {
    terminal.becomes(&format!("a line {start:?}…{end:?}"), |screen| {
        let mut lines = screen.lines().map(str::trim_end);
        lines.any(|line| line.starts_with(start) && line.ends_with(end))
    });
}

#[test]
fn a_terminal_shows_how_many_members_are_at_a_double_barrier() {
    let world = Fixture::start();
    world.text(&["create", "/a"]);
    world.text(&["create", "/a/no-member"]);
    let member = ["double-barrier", "/a", "--members", "3", "--", "true"];
    let terminal = Terminal::start(&zk(world.addr, &member));
    let shows_only = |text: &str| terminal.becomes(text, |screen| screen.trim_end() == text);
    let first = "waits at /a, where 1 of 3 members are";
    shows_only(first);
    let second = world.running(&member);
    let both = format!("{first}\nwaits at /a, where 2 of 3 members are");
    shows_only(&both);
    let third = world.running(&member);
    shows_only(&format!("{both}\nentered /a"));
    assert_eq!(terminal.ended(), 0);
    for member in [second, third] {
        assert_eq!(member.ended().status, 0);
    }
}

#[test]
fn a_terminal_shows_for_whom_a_command_waits() {
    let world = Fixture::start();
    let mut first = world.running(&["lock", "/a", "--data", "Ada"]);
    acquired(&first.line(), "/a");
    let mut second = world.running(&["lock", "/a", "--data", "Bob"]);
    let queue = || world.text(&["participants", "/a"]).lines().count();
    testkit::wait::wait_until("the second one queues", || queue() == 2);

    let terminal = Terminal::start(&zk(world.addr, &["lock", "/a", "--", "echo", "ran"]));
    let held_by = |holder| format!("waits for /a, held by \"{holder}\", session 0x");
    shows_line(&terminal, &held_by("Ada"), "; 1 other comes first");
    first.end_input();
    acquired(&second.line(), "/a");
    terminal.becomes("only Bob is ahead", |screen| {
        let line = screen.lines().nth(1).unwrap_or_default();
        line.starts_with(&held_by("Bob")) && !line.contains("first")
    });
    second.end_input();
    shows_line(&terminal, "acquired /a token=", "");
    shows_line(&terminal, "ran", "ran");
    assert_eq!(terminal.ended(), 0);
}

#[test]
fn a_command_that_would_wait_for_itself_is_refused() {
    let world = Fixture::start();
    let zk = env!("CARGO_BIN_EXE_zk");
    let nested = |outer: &[&str], inner: &[&str]| {
        // There may be others in between.
        let between = ["--", zk, "lock", "/between", "--quiet", "--", zk];
        let ran = world.zk(&[outer, &["--quiet"], &between, inner, &["--", "true"]].concat());
        if ran.status != 0 {
            assert!(
                ran.err.contains("held by the zk that runs this command"),
                "{}",
                ran.err
            );
        }
        ran.status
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
