//! Tests for `zk shell`, both interactive and scripted.

use std::fs::File;
use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Stdio};

use tempfile::TempDir;
use testkit::apache::Distribution;
use testkit::process::{Signal, isolate, send_signal};
use testkit::wait::wait_until;

use crate::support::{Fixture, Process, assert_contains, zk};
use crate::terminal::Terminal;

/// Starts `zk shell` in a terminal, with its state stored under `home`, and waits for the prompt.
fn start_shell(fixture: &Fixture, home: &TempDir) -> Terminal {
    let mut command = zk(fixture.addr, &["shell"]);
    command.env("XDG_STATE_HOME", home.path());
    let terminal = Terminal::start(&command);
    terminal.wait_for_text(") 0] ");
    terminal
}

/// Returns the text after the last prompt.
fn after_prompt(screen: &str) -> &str {
    screen.rsplit("] ").next().unwrap_or_default()
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs setsid")]
fn tab_completes_commands_and_paths() {
    let fixture = Fixture::start();
    for path in ["/app", "/app/config", "/app/my file", "/other"] {
        fixture.zk_ok(&["create", path, "on"]);
    }
    let home = TempDir::new().unwrap();
    let mut terminal = start_shell(&fixture, &home);
    terminal.send_keys("getA\t");
    // Two commands share this prefix.
    terminal.wait_for_text("getAllChildrenNumber");
    terminal.send_keys("c\t");
    terminal.wait_for_screen("the command is completed", |screen| {
        after_prompt(screen) == "getAcl"
    });
    terminal.send_keys(" /ap\t");
    terminal.wait_for_screen("the path is completed", |screen| {
        after_prompt(screen) == "getAcl /app"
    });
    terminal.send_keys("\r");
    terminal.wait_for_text("world:anyone:cdrwa\n");
    terminal.wait_for_text("(CONNECTED) 1] ");
    // A path that contains a space is quoted.
    terminal.send_keys("get /app/m\t\r");
    terminal.wait_for_text("get \"/app/my file\"\non\n");
    terminal.send_keys("\x04");
    assert_eq!(terminal.wait(), 0);
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs setsid")]
fn events_are_printed_above_input_line() {
    let fixture = Fixture::start();
    let home = TempDir::new().unwrap();
    let mut terminal = start_shell(&fixture, &home);
    terminal.send_keys("addWatch /app\r");
    terminal.wait_for_text(") 1] ");
    terminal.send_keys("get /a");
    fixture.zk_ok(&["create", "/app", "x"]);
    terminal.wait_for_screen("the event is shown above the input line", |screen| {
        screen.contains("created /app\n") && after_prompt(screen) == "get /a"
    });
    terminal.send_keys("pp\r");
    terminal.wait_for_text("\nx\n");

    fixture.target.kill();
    terminal.wait_for_text("suspended session=0x");
    fixture.target.restart();
    terminal.wait_for_text("\nconnected session=0x");
    terminal.send_keys("removewatches /app\rremovewatches /app\r");
    terminal.wait_for_text("zk: /app: this shell has no matching watch on the node");
    terminal.send_keys("quit\r");
    assert_eq!(terminal.wait(), 0);
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs setsid")]
fn ctrl_c_cancels_command_without_exiting_shell() {
    let fixture = Fixture::start();
    let home = TempDir::new().unwrap();
    let mut terminal = start_shell(&fixture, &home);
    terminal.send_keys("create -e /mine\rwatch /a\r");
    terminal.wait_for_text("watching /a");
    terminal.send_keys("\x03");
    terminal.wait_for_text(") 2] ");
    // The lock is held by a subprocess with its own session.
    terminal.send_keys("lock /l\r");
    terminal.wait_for_text("acquired /l token=");
    assert_eq!(fixture.zk_ok(&["participants", "/l"]).lines().count(), 1);
    terminal.send_keys("\x03");
    terminal.wait_for_text(") 3] ");
    fixture.assert_prints("participants /l", "");
    // A canceled line does not advance the line number.
    terminal.send_keys("deleteall /\x03");
    terminal.wait_for_screen("a new prompt appears", |screen| {
        screen.matches(") 3] ").count() == 2
    });
    terminal.send_keys("getEphemerals\r");
    terminal.wait_for_text("getEphemerals\n/mine\n");
    terminal.send_keys("lock /l -- sh -c 'exit 3'\r");
    terminal.wait_for_text(") 5] ");
    terminal.send_keys("\x04");
    assert_eq!(terminal.wait(), 0);
    fixture.assert_prints("ls", "l\nzookeeper\n");
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs setsid")]
fn history_supports_redo_and_persists_across_runs() {
    let fixture = Fixture::start();
    let home = TempDir::new().unwrap();
    let mut terminal = start_shell(&fixture, &home);
    terminal.send_keys("create -s /n-\rredo 0\rls /\r");
    terminal.wait_for_text("n-0000000000\nn-0000000001\nzookeeper\n");
    terminal.send_keys("addauth digest bob:secret\rhistory\r");
    terminal.wait_for_text("0 - create -s /n-\n1 - create -s /n-\n2 - ls /\n");
    terminal.send_keys("quit\r");
    assert_eq!(terminal.wait(), 0);

    let mut terminal = start_shell(&fixture, &home);
    // Pressing Up three times recalls `quit`, `history` and `ls`. The line with the password was
    // not saved.
    terminal.send_keys("\x1b[A\x1b[A\x1b[A");
    terminal.wait_for_screen("the third most recent line is recalled", |screen| {
        after_prompt(screen) == "ls /"
    });
    terminal.send_keys("\r");
    terminal.wait_for_text("n-0000000001\nzookeeper\n");
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs setsid")]
fn history_file_is_private_and_has_no_passwords() {
    let (fixture, home) = (Fixture::start(), TempDir::new().unwrap());
    let mut terminal = start_shell(&fixture, &home);
    terminal.send_keys("addauth digest bob:hunter2\rcreate /a x auth:bob:hunter2:cdrwa\r");
    terminal.send_keys("setAcl /a world:anyone:r,auth:bob:hunter2:cdrwa\rls /\rquit\r");
    assert_eq!(terminal.wait(), 0);
    let file = home.path().join("zk/history");
    let history = std::fs::read_to_string(&file).unwrap();
    assert!(history.ends_with("ls /\nquit\n"), "{history}");
    assert!(!history.contains("hunter2"), "{history}");
    let mode = |path: &Path| path.metadata().unwrap().permissions().mode() & 0o777;
    assert_eq!((mode(&file), mode(file.parent().unwrap())), (0o600, 0o700));
}

#[test]
fn passwords_do_not_appear_in_errors_or_history() {
    let fixture = Fixture::start();
    let script = "addauth digest bob:hunter2\nredo 0\nhistory\n";
    let mut printed = fixture
        .zk_with_input(script.as_bytes(), &["shell"])
        .stdout_text();
    assert_contains(&printed, "2 - history");
    for line in [
        "addauth digest bob hunter2",
        "setAcl /a auth:bob:pass,hunter2:cdrwa",
        "setAcl /a auth:bob:@hunter2",
        "setAcl /a digets:bob:hunter2:r",
        "setAcl /a -v auth:bob:hunter2:cdrwa",
        "create /a some data auth:bob:hunter2:cdrwa",
    ] {
        let output = fixture.zk_with_input(line.as_bytes(), &["shell"]);
        printed += &output.assert_stderr_starts("zk: line 1: ").stderr;
    }
    for args in [
        &["--auth", "digest", "bob:hunter2", "ls", "/"][..],
        &["ls", "/", "digest:bob:hunter2"],
        &["lock", "/a", "--auth=digest:bob", "hunter2"],
    ] {
        let output = fixture.zk(args);
        output.assert_status(2);
        printed += &output.stderr;
    }
    assert!(
        !printed.contains("hunter2") && !printed.contains('@'),
        "{printed}"
    );
}

#[test]
fn cve_2016_5017_shell_handles_lines_of_any_length() {
    let fixture = Fixture::start();
    let long = "x".repeat(2 << 20);
    // Use files, because the errors would fill a pipe while the script is still being written.
    let dir = TempDir::new().unwrap();
    let (input, errors) = (dir.path().join("script"), dir.path().join("errors"));
    for (line, status) in [("", 2), ("get /", 1), ("create /a '", 2), ("# ", 0)] {
        std::fs::write(&input, format!("{line}{long}\n")).unwrap();
        let mut shell = zk(fixture.addr, &["shell"]);
        shell.stdin(File::open(&input).unwrap());
        shell.stderr(File::create(&errors).unwrap());
        assert_eq!(shell.output().unwrap().status.code(), Some(status));
    }
    fixture.assert_prints("ls /", "zookeeper\n");
}

#[test]
fn zkcli_script_produces_expected_output() {
    let fixture = Fixture::start();
    let script = include_bytes!("zkcli.script");
    let output = fixture.zk_with_input(script, &["shell"]);
    // A watch event may be printed before or after the output of the write that triggered it.
    let is_event = |line: &&str| {
        ["created ", "changed ", "children "]
            .iter()
            .any(|event| line.starts_with(event))
    };
    let (events, replies): (Vec<_>, Vec<_>) =
        include_str!("zkcli.expected").lines().partition(is_event);
    let stdout = output.stdout_text();
    assert_eq!(
        stdout.lines().partition::<Vec<_>, _>(is_event),
        (events, replies),
        "{}",
        output.stderr
    );
    let errors = [
        "line 7: /app: the node already exists (NodeExists); unless it is ephemeral, use `set` to \
         change its data",
        "line 27: /app/a: this shell has no matching watch on the node",
    ];
    let errors = errors.map(|error| format!("zk: {error}\n")).concat();
    assert_eq!((output.stderr, output.status), (errors, 1));
}

#[test]
fn script_stops_at_a_refused_command_only_if_e_flag_is_set() {
    let fixture = Fixture::start();
    let script = b"get /a\ncreate /a\n";
    let output = fixture.zk_with_input(script, &["shell", "-e"]);
    output.assert_output(1, "");
    let output = fixture.zk_with_input(script, &["shell"]);
    output.assert_output(1, "/a\n");
}

#[test]
fn script_cannot_share_stdin_with_a_command() {
    let fixture = Fixture::start();
    for line in ["set /a --file -", "queue /q put", "lock /l"] {
        let output = fixture.zk_with_input(line.as_bytes(), &["shell"]);
        output.assert_error(2, "standard input");
    }
    let output = fixture.zk_with_input(b"lock /l -- cat\nls /l\n", &["shell"]);
    output.assert_output(0, "");
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs setsid")]
fn line_that_is_not_utf8_is_discarded_and_the_session_stays() {
    let (fixture, home) = (Fixture::start(), TempDir::new().unwrap());
    fixture.run_ok("create /kept");
    let mut terminal = start_shell(&fixture, &home);
    terminal.send_keys("create -e /mine\r");
    terminal.wait_for_text(") 1] ");
    terminal.send_bytes(b"# \xff delete /kept\r");
    terminal.wait_for_screen("a new prompt follows the error", |screen| {
        let rest = screen.split_once("the line is not valid UTF-8");
        rest.is_some_and(|(_, rest)| rest.contains(") 1] "))
    });
    terminal.send_keys("ls /\r");
    terminal.wait_for_text("kept\nmine\n");
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs setsid")]
fn error_stops_a_paste_but_not_a_terminal_without_line_editing() {
    let (fixture, home) = (Fixture::start(), TempDir::new().unwrap());
    fixture.run_ok("create /kept");
    let mut terminal = start_shell(&fixture, &home);
    terminal.send_keys("\x1b[200~connect a:b\rdelete /kept\x1b[201~\r");
    terminal.wait_for_text("the rest of the pasted text was not run");

    let mut terminal = Terminal::start(&fixture.sh("TERM=dumb exec \"$0\" shell"));
    terminal.send_keys("typo\rls /\r");
    terminal.wait_for_text("kept\nzookeeper");
}

/// Runs either shell with `script` as its input, and returns its stderr.
fn run_script(mut shell: Command, script: &str) -> String {
    shell.stdin(Stdio::piped()).stdout(Stdio::null());
    let mut process = shell
        .stderr(Stdio::piped())
        .spawn()
        .expect("the shell starts");
    let stdin = process.stdin.as_mut().expect("stdin is piped");
    stdin.write_all(script.as_bytes()).expect("the shell reads");
    let output = process.wait_with_output().expect("the shell exits");
    String::from_utf8_lossy(&output.stderr).into_owned()
}

/// Runs the same script in `zk shell` and in zkCli.sh, and compares the resulting trees.
#[test]
#[ignore = "needs Apache ZooKeeper"]
fn script_produces_same_tree_as_zkcli() {
    let distribution = Distribution::from_env().unwrap();
    // The script uses only syntax that both shells accept, and avoids commands whose results depend
    // on the server.
    let script = "create /app \"hello world\" world:anyone:cdrwa\nset /app {\"x\":1}\ncreate /app/a 'it is \"q\"'\ncreate /app/b\n\
                  set /app/b \"\"\ncreate -s /app/n- x\ncreate /app/gone\ndelete /app/gone 0\ncreate -e /app/mine\n\
                  create -c /app/container\nsetquota -n 5 /app/a\nsetquota -B 1000 /app/a\nsetquota -b 7 /app/b\nsetquota -n 7 /app/b\n\
                  delquota -b /app/b\nsetquota -N 3 /app/container\ndelquota /app/container\nsetquota -n 3 /app\n\
                  addauth digest bob:secret\ncreate /secret x auth::cdrwa\nsetAcl /app/a ip:127.0.0.1:cdrwa,world:anyone:r\n\
                  create /old\ncreate /old/a\ncreate /old/a/b\ndeleteall /old\nquit\n";
    let final_state = |run: &dyn Fn(&Fixture) -> Command| {
        let fixture = Fixture::start();
        run_script(run(&fixture), script);
        let nodes = fixture.zk_ok(&["--auth", "digest:bob:secret", "export", "/"]);
        // If `create` has no data, zkCli.sh stores null, and `zk` stores empty data.
        let nodes = nodes.replace(r#""null_data":true"#, r#""null_data":false"#);
        let quotas = fixture.zk_ok(&["ls", "-R", "/zookeeper/quota"]);
        let limits = quotas.lines().filter(|path| path.contains("zookeeper_"));
        let limits: Vec<_> = limits
            .map(|path| format!("{path} {}", fixture.zk_ok(&["get", path])))
            .collect();
        (nodes, quotas.clone(), limits)
    };
    let expected = final_state(&|fixture| distribution.shell(fixture.addr));
    assert!(expected.0.lines().count() > 6, "{expected:?}");
    assert_eq!(
        final_state(&|fixture| zk(fixture.addr, &["shell"])),
        expected
    );
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs setsid")]
fn session_survives_when_addauth_is_rejected() {
    let fixture = Fixture::start();
    let home = TempDir::new().unwrap();
    let mut terminal = start_shell(&fixture, &home);
    terminal.send_keys("addauth digest bob:secret\rcreate -e /mine\raddauth nosuch scheme\r");
    terminal.wait_for_text("zk: the server rejected the credentials");
    terminal.send_keys("whoami\rgetEphemerals\r");
    terminal.wait_for_text("getEphemerals\n/mine\n");
    terminal.wait_for_text("digest:bob");
}

/// Simulates a terminal that is paused with Ctrl-S.
#[test]
#[ignore = "slow: waits for real timeouts"]
fn session_stays_alive_while_stdout_is_blocked() {
    let fixture = Fixture::start();
    fixture.zk_ok(&["create", "/big", &"x".repeat(100_000)]);
    let mut shell = fixture.spawn_zk(&["--session-timeout", "4s", "shell"]);
    shell.write_stdin(b"create -e /mine\n");
    shell.expect_line("/mine");
    // This output exceeds the pipe's capacity.
    shell.write_stdin(b"get /big\nget /big\nget /big\n");
    let session = fixture.zk_ok(&["stat", "/mine"]);
    let timeouts = 3;
    let mut timer = fixture.spawn_zk(&["--session-timeout", "4s", "create", "-e", "/clock"]);
    timer.expect_line("/clock");
    for _ in 0..timeouts {
        // Measure one session timeout by waiting for the session of a stopped process to expire.
        timer.signal("STOP");
        wait_until("the stopped process's session expires", || {
            fixture.zk(&["stat", "/clock"]).status == 1
        });
        timer.signal("CONT");
        timer = fixture.spawn_zk(&["--session-timeout", "4s", "create", "-e", "/clock"]);
        timer.expect_line("/clock");
    }
    assert_eq!(fixture.zk_ok(&["stat", "/mine"]), session);
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs setsid")]
fn shell_restores_terminal_settings_on_sigterm() {
    let fixture = Fixture::start();
    let home = TempDir::new().unwrap();
    let script = "sh -c 'echo $$ > \"$XDG_STATE_HOME/pid\"; exec \"$0\" shell' \"$0\"; \
                  echo status=$?; stty -a";
    let mut command = fixture.sh(script);
    command.env("XDG_STATE_HOME", home.path());
    let mut terminal = Terminal::start(&command);
    terminal.wait_for_text(") 0] ");
    // Ctrl-Z does not suspend the shell, so its session stays alive.
    terminal.send_keys("create -e /mine\r\x1a");
    terminal.wait_for_text("\n/mine\n");
    let pid = std::fs::read_to_string(home.path().join("pid")).unwrap();
    send_signal(pid.trim().parse().unwrap(), Signal::SIGTERM);
    terminal.wait_for_text("status=143\n");
    terminal.wait_for_screen("the terminal settings are restored", |screen| {
        let settings = screen.split_whitespace();
        let settings: Vec<_> = settings
            .map(|setting| setting.trim_end_matches(';'))
            .collect();
        ["icanon", "echo", "^Z"]
            .iter()
            .all(|setting| settings.contains(setting))
    });
    fixture.assert_prints("ls", "zookeeper\n");
}

#[test]
#[ignore = "slow: waits for real timeouts"]
fn script_stops_when_no_server_is_reachable() {
    let fixture = Fixture::start();
    let shell = zk(fixture.addr, &["-s", "127.0.0.1:1", "shell"]);
    let mut shell = Process::spawn(shell);
    shell.write_stdin(b"ls /\nls /\n");
    let output = shell.finish();
    output.assert_error(69, "the script stopped at line 1");
}

#[test]
fn script_stops_if_stdout_is_closed() {
    if !isolate(None) {
        return;
    }
    let fixture = Fixture::start();
    fixture.zk_ok(&["create", "/a", "x"]);
    let mut shell = fixture.spawn_zk(&["shell"]);
    shell.write_stdin(b"get /a\n");
    shell.expect_line("x");
    shell.close_stdout();
    shell.write_stdin(b"get /a\ncreate /never\n");
    assert_eq!(shell.finish().status, 141);
    fixture.assert_prints("ls", "a\nzookeeper\n");

    let output = fixture.zk_with_input(b"set -v -1 /a y\nls -R -s -w /a\n", &["shell"]);
    output.assert_exit(0, "");
    fixture.assert_prints("get /a", "y");
}

#[test]
#[ignore = "needs Apache ZooKeeper"]
fn shell_supports_every_zkcli_command_and_option() {
    let distribution = Distribution::from_env().unwrap();
    let fixture = Fixture::start();
    let usage = run_script(distribution.shell(fixture.addr), "help\n");
    // Each usage line has a tab, the command and its options, such as "[-s]", "[-t ttl]",
    // "[-c|-d|-a]" or "[[-file path] |".
    let commands: Vec<_> = usage
        .lines()
        .filter_map(|line| line.strip_prefix('\t'))
        .collect();
    assert!(commands.len() > 25, "{usage}");
    for command in commands {
        let (name, rest) = command.split_once(' ').unwrap_or((command, ""));
        let help = fixture.zk_with_input(format!("help {name}\n").as_bytes(), &["shell"]);
        assert_eq!(help.status, 0, "{name}: {}", help.stderr);
        let options = rest
            .split(['[', ' ', '|', ']'])
            .filter(|word| word.starts_with('-') && word.len() > 1);
        for option in options {
            let help = help.stdout_text();
            let is_documented = help.split([' ', ',', '\n']).any(|word| {
                word.trim_start_matches('-') == option.trim_start_matches('-')
                    && word.starts_with('-')
            });
            assert!(is_documented, "{name} {option}: {help}");
        }
    }
}
