//! Tests of where a `zk shell` script stops, and of what its commands inherit.

use testkit::saved;

use crate::support::{Fixture, Process, zk};

/// Runs `line` and then a `create`, and returns the exit status and whether the script continued.
fn run(fixture: &Fixture, line: &[u8]) -> (i32, bool) {
    let script = [line, b"\ncreate /next\n"].concat();
    let output = fixture.zk_with_input(&script, &["shell"]);
    let has_continued = fixture.run("delete /next").status == 0;
    let has_stopped = output
        .stderr
        .ends_with("zk: the script stopped at line 1\n");
    assert_ne!(has_continued, has_stopped, "{}", output.stderr);
    (output.status, has_continued)
}

fn with_nodes() -> Fixture {
    let fixture = Fixture::start();
    fixture.run_ok("create -p /a/b x");
    fixture.run_ok("create /b y");
    fixture.run_ok("create /secret z world:anyone:a");
    fixture
}

#[test]
fn error_stops_a_script() {
    let fixture = with_nodes();
    for (line, status) in [
        (&b"connect localhost:port"[..], 2),
        (b"conect localhost:1", 2),
        (b"addauth nosuch scheme", 1),
        (b"cp /a /b", 1),
        (b"cp /missing /c", 1),
        (b"import /c /no/such/file", 1),
        (b"export /missing /dev/null", 1),
        (b"grep x /missing", 2),
        (b"diff /a /missing", 2),
        (b"find /", 1),
        (b"set /b --file /no/such/file", 1),
        (b"set /b caf\xe9", 2),
        (b"get relative", 1),
        (b"lock /l -- false", 1),
        (b"lock /l -- sh -c 'exit 75'", 1),
        (b"redo 5", 2),
    ] {
        let name = line.escape_ascii();
        assert_eq!(run(&fixture, line), (status, false), "{name}");
    }
}

#[test]
fn script_continues_after_a_refused_zkcli_command_or_a_negative_result() {
    let fixture = with_nodes();
    let mut holder = fixture.spawn_zk(&["lock", "/held"]);
    holder.wait_for_output();
    for (line, status) in [
        (&b"create /a"[..], 1),
        (b"delete /a", 1),
        (b"delete /missing", 1),
        (b"stat /missing", 1),
        (b"set -v 9 /b z", 1),
        (b"get /secret", 1),
        (b"ls -R /", 1),
        (b"listquota /a", 1),
        (b"grep nothing /a", 1),
        (b"diff /a /b", 1),
        (b"lock /held --try -- true", 75),
        (b"atomic-long /n cas 5 6", 75),
        (b"leader /election", 1),
        (b"queue /q peek", 1),
        (b"help ls", 0),
        (b"# Z\xfcrich", 0),
    ] {
        let name = line.escape_ascii();
        assert_eq!(run(&fixture, line), (status, true), "{name}");
    }
}

#[test]
#[ignore = "slow: waits for real timeouts"]
fn timeout_stops_a_script_at_a_barrier_but_not_at_an_empty_queue() {
    let fixture = Fixture::start();
    fixture.run_ok("barrier /closed set");
    let barrier = b"barrier /closed wait --timeout 5s";
    assert_eq!(run(&fixture, barrier), (75, false));
    assert_eq!(run(&fixture, b"queue /q take --timeout 5s"), (75, true));
}

#[test]
fn first_line_takes_effect_however_the_script_was_saved() {
    let (default, other) = (Fixture::start(), Fixture::start());
    default.run_ok("create /scratch");
    for script in saved::on_windows(&format!("connect {}\nset /scratch ü\n", other.addr)) {
        other.run_ok("create /scratch");
        let output = default.zk_with_input(&script, &["shell"]);
        output.assert_exit(0, "");
        default.assert_prints("get /scratch", "");
        other.assert_prints("get /scratch", "ü");
        other.run_ok("delete /scratch");
    }
}

#[test]
fn added_password_reaches_the_subprocess_but_not_the_users_command() {
    let fixture = Fixture::start();
    let script = "addauth digest bob:hunter2\ncreate /l x auth::cdrwa\nlock /l -- env\nedit /l\n";
    let mut command = zk(fixture.addr, &["shell"]);
    command.env("VISUAL", "sh -c env");
    let mut shell = Process::spawn(command);
    shell.write_stdin(script.as_bytes());
    let printed = shell.finish().assert_status(0).stdout_text();
    assert_eq!(printed.matches("ZK_SERVERS=").count(), 2, "{printed}");
    assert!(!printed.contains("hunter2"), "{printed}");
}

#[test]
fn users_command_inherits_zk_auth_until_the_shell_connects_elsewhere() {
    let fixture = Fixture::start();
    let show = "lock /l -- sh -c 'echo ${ZK_AUTH-unset}'";
    let script = format!("{show}\nconnect {}\n{show}\n", fixture.addr);
    let mut command = zk(fixture.addr, &["shell"]);
    command.env("ZK_AUTH", "digest:eve:mine");
    let mut shell = Process::spawn(command);
    shell.write_stdin(script.as_bytes());
    shell.finish().assert_output(0, "digest:eve:mine\nunset\n");
}
