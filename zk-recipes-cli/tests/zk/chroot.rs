//! Tests of commands whose connect string has a chroot that does not exist.

use crate::support::{Fixture, words};

#[test]
fn commands_fail_until_chroot_is_created() {
    let fixture = Fixture::start();
    let servers = format!("{}/app", fixture.addr);
    let hint = format!("for example with `zk -s {} create -p /app`", fixture.addr);
    for (status, command) in [
        (1, "barrier /gate wait"),
        (1, "barrier /gate remove"),
        (1, "ls /"),
        (1, "get /a"),
        (1, "sync /a"),
        (1, "getEphemerals /"),
        (1, "create /a"),
        (1, "create -p /a/b"),
        (1, "listquota /a"),
        (1, "delquota /a"),
        (1, "lock /locks/report -- true"),
        (1, "participants /locks/report"),
        (1, "leader /election"),
        (1, "queue /jobs take --timeout 1m"),
        (1, "watch /a"),
        (1, "cache /a"),
        (2, "grep text /a"),
        (2, "diff /a /b"),
    ] {
        let output = fixture.run(&format!("-s {servers} {command}"));
        output.assert_output(status, "");
        output.assert_stderr_has("the chroot in -s or ZK_SERVERS does not exist");
        output.assert_stderr_has(&hint);
    }
    fixture.zk_ok(&["create", "-p", "/app"]);
    assert_eq!(fixture.zk_ok(&["-s", &servers, "create", "/a"]), "/a\n");
    fixture.assert_prints("ls /app", "a\n");
}

#[test]
fn commands_that_ignore_the_chroot_do_not_need_it() {
    let fixture = Fixture::start();
    for command in ["whoami", "config", "4lw srvr", "version"] {
        let line = format!("-s {}/app {command}", fixture.addr);
        fixture.run(&line).assert_status(0);
    }
}

#[test]
fn diff_names_the_missing_chroot_of_the_target() {
    let fixture = Fixture::start();
    fixture.run_ok("create /a");
    let output = fixture.run(&format!("diff /a --to {}/app", fixture.addr));
    output.assert_output(2, "");
    output.assert_stderr_has("the chroot in --to does not exist");
    output.assert_stderr_ends("create -p /app`\n");
}

#[test]
fn shell_checks_the_chroot_for_each_command() {
    let fixture = Fixture::start();
    let addr = fixture.addr;
    let script = format!(
        "connect {addr}\ncreate /app\nconnect {addr}/app\ncreate /a\ndelete /a\n\
         delete /\nsync /a\n"
    );
    let line = format!("-s {addr}/app shell");
    let output = fixture.zk_with_input(script.as_bytes(), &words(&line));
    output.assert_output(1, "/app\n/a\n");
    output.assert_stderr_has("line 7: the chroot in");
    let output = fixture.zk_with_input(b"sync /a\n", &words(&line));
    output.assert_stderr_has("line 1: the chroot in");
    output.assert_error(1, "the script stopped");
}

#[test]
fn import_does_not_create_a_mistyped_chroot() {
    let fixture = Fixture::start();
    fixture.run_ok("create -p /app/a");
    let export = fixture.run_ok("export /app");
    let line = format!("-s {}/typo import /", fixture.addr);
    let output = fixture.zk_with_input(export.as_bytes(), &words(&line));
    output.assert_error(1, "the chroot in -s or ZK_SERVERS does not exist");
    fixture.run("stat /typo").assert_status(1);
}
