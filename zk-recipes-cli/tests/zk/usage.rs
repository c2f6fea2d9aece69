//! Tests for command-line parsing and usage errors.

use std::fs;
use std::path::Path;

use crate::support::{Fixture, Process, words, zk};

#[test]
fn usage_errors_suggest_correct_command() {
    let fixture = Fixture::start();
    for (args, hint) in [
        ("crate /a", "did you mean `create`?"),
        ("lokc /a", "did you mean `lock`?"),
        ("lock --timout 1s /a", "did you mean `--timeout`?"),
        ("ls / --sevrers a", "did you mean `--servers`?"),
        ("queue /a tkae", "did you mean `take`?"),
        ("-o jsno ls /", "did you mean `json`?"),
        ("frobnicate", "run `zk --help` to list all commands"),
        ("rmr /a", "use `deleteall` instead"),
        ("put /a x", "use `set` instead"),
        ("del /a", "use `delete` instead"),
        (
            "lock /a ./report.sh -x",
            "put -- before the command to run, as in `zk lock … -- ./report.sh`",
        ),
        (
            "multilock /a /b ./report.sh",
            "put -- before the command to run",
        ),
        ("grep -r x /a", "`grep` is always recursive"),
        (
            "find /a -name x",
            "`find` options start with two hyphens, as in --name",
        ),
        (
            "group join /workers --id ada",
            "the path goes before the subcommand: zk group /workers join|members",
        ),
        (
            "barrier wait /a",
            "the path goes before the subcommand: zk barrier /a set|remove|wait",
        ),
        (
            "queue take /a",
            "the path goes before the subcommand: zk queue /a put|take|peek|retry",
        ),
        (
            "set /a hello world",
            "quote data that contains spaces, as in 'hello world'",
        ),
        // The trailing space passes an empty argument.
        (
            "latch /a --id ",
            "a value is required for '--id <ID>' but none was supplied; see --help for usage",
        ),
        (
            "create -t soon /a",
            "5s or 1m30s; a plain number is in milliseconds; see --help for usage",
        ),
        (
            "tree -w /a",
            "use `watch PATH` to print the changes to a node",
        ),
    ] {
        println!("zk {args}");
        let output = fixture.run(args);
        output.assert_status(2);
        output.assert_stderr_ends(&format!("{hint}\n"));
        assert_eq!(output.stderr.lines().count(), 1, "{}", output.stderr);
    }
}

#[test]
fn refused_duration_says_what_to_write() {
    let fixture = Fixture::start();
    for (duration, advice) in [
        ("30,000ms", "without a comma"),
        ("1,440s", "without a comma"),
        ("1m, 30s", "without a comma"),
        ("1.5d", "36h instead of 1.5d"),
        ("1y", "such as 30d or 365d"),
    ] {
        for command in [
            "lock /a --timeout",
            "find / --older",
            "create /a -t",
            "ls / --session-timeout",
        ] {
            let args = [words(command), vec![duration]].concat();
            fixture.zk(&args).assert_error(2, advice);
        }
        let mut command = zk(fixture.addr, &["ls", "/"]);
        command.env("ZK_CONNECTION_TIMEOUT", duration);
        Process::spawn(command).finish().assert_error(2, advice);
    }
}

#[test]
fn commands_are_grouped_by_topic_in_help() {
    let help = Fixture::start().zk_ok(&["--help"]);
    assert!(help.contains("\nLocks:\n  lock  "), "{help}");
    assert!(help.contains("--session-timeout"), "{help}");
    assert!(!help.contains("printwatches"), "{help}");
}

#[test]
fn global_options_work_before_or_after_subcommand() {
    let fixture = Fixture::start();
    let server = fixture.addr.to_string();
    let run = |args: &[&str]| {
        let output = fixture.zk_without_env(args);
        assert_eq!(output.status, 0, "{args:?}: {}", output.stderr);
        output.stdout_text()
    };
    assert_eq!(run(&["create", "/a", "x", "--servers", &server]), "/a\n");
    // In subcommands that define their own `-s`, the flag does not mean `--servers`.
    let sequential = run(&["create", "-s", "/a/n-", "--servers", &server]);
    assert_eq!(sequential, "/a/n-0000000000\n");
    assert!(run(&["get", "-s", "/a", "--servers", &server]).starts_with("x\ncZxid = "));
    assert_eq!(
        run(&["tree", "-s", &server, "/a"]),
        "/a\n└── n-0000000000\n"
    );
    let trailing_options = format!("lock -s {server} /l --session-timeout 7s -- true");
    assert_eq!(run(&words(&trailing_options)), "");
    // An option after the subcommand overrides one before it.
    assert_eq!(
        run(&["-s", "nobody.invalid", "sync", "-s", &server, "/"]),
        ""
    );
}

#[test]
fn first_documentation_example_works_on_fresh_server() {
    let fixture = Fixture::start();
    let page = include_str!("../../../docs/operations/cli.md");
    let lines = page.split("```sh\n").nth(1).unwrap();
    let lines = lines.split("```").next().unwrap();
    // Skip the first line, so that the commands use the test's server.
    let (servers, commands) = lines.split_once('\n').unwrap();
    assert!(servers.starts_with("export ZK_SERVERS="), "{servers}");

    let dir = Path::new(env!("CARGO_TARGET_TMPDIR")).join("first-lines");
    fs::create_dir_all(&dir).unwrap();
    fs::write(dir.join("config.toml"), "a = 1\n").unwrap();
    fs::write(dir.join("report.sh"), "#!/bin/sh\necho reported\n").unwrap();
    let bin_dir = Path::new(env!("CARGO_BIN_EXE_zk")).parent().unwrap();
    let script = format!(
        "set -e\nchmod +x report.sh\nPATH={}:$PATH\n{commands}",
        bin_dir.display()
    );
    let output = fixture.sh(&script).current_dir(&dir).output().unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{stderr}");
    let stdout = String::from_utf8_lossy(&output.stdout);
    assert!(stdout.starts_with("reported\n/locks/report: "), "{stdout}");
    assert_eq!(fs::read(dir.join("config.toml")).unwrap(), b"a = 1\n");
}

#[test]
fn shell_suggests_corrections_for_mistyped_options() {
    let output = Fixture::start().zk_with_input(b"lock /a --timout 1s\n", &["shell"]);
    output.assert_stderr_has("did you mean `--timeout`?");
}
