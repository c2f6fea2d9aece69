//! `zk shell`, at a terminal and with scripts.

use std::fs::File;
use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Stdio};

use tempfile::TempDir;
use testkit::apache::Distribution;
use testkit::process::{Signal, send_signal};
use testkit::wait::wait_until;

use crate::support::{Fixture, Running, zk};
use crate::terminal::Terminal;

/// A shell at a terminal, that has a home of its own.
fn shell(world: &Fixture, home: &TempDir) -> Terminal {
    let mut command = zk(world.addr, &["shell"]);
    command.env("XDG_STATE_HOME", home.path());
    let terminal = Terminal::start(&command);
    terminal.shows(") 0] ");
    terminal
}

/// What follows the last prompt.
fn after_prompt(screen: &str) -> &str {
    screen.rsplit("] ").next().unwrap_or_default()
}

#[test]
fn tab_completes_commands_and_paths() {
    let world = Fixture::start();
    for path in ["/app", "/app/config", "/app/my file", "/other"] {
        world.text(&["create", path, "on"]);
    }
    let home = TempDir::new().unwrap();
    let mut terminal = shell(&world, &home);
    terminal.press("getA\t");
    // There are two of them.
    terminal.shows("getAllChildrenNumber");
    terminal.press("c\t");
    terminal.becomes("the command is complete", |screen| {
        after_prompt(screen) == "getAcl"
    });
    terminal.press(" /ap\t");
    terminal.becomes("the path is complete", |screen| {
        after_prompt(screen) == "getAcl /app"
    });
    terminal.press("\r");
    terminal.shows("world:anyone:cdrwa\n");
    terminal.shows("(CONNECTED) 1] ");
    // Where there is a space, quotation marks.
    terminal.press("get /app/m\t\r");
    terminal.shows("get \"/app/my file\"\non\n");
    terminal.press("\x04");
    assert_eq!(terminal.ended(), 0);
}

#[test]
fn events_are_told_above_the_line_that_is_typed() {
    let mut world = Fixture::start();
    let home = TempDir::new().unwrap();
    let mut terminal = shell(&world, &home);
    terminal.press("addWatch /app\r");
    terminal.shows(") 1] ");
    terminal.press("get /a");
    world.text(&["create", "/app", "x"]);
    terminal.becomes("the event, and the line below it", |screen| {
        screen.contains("created /app\n") && after_prompt(screen) == "get /a"
    });
    terminal.press("pp\r");
    terminal.shows("\nx\n");

    world.target.kill().unwrap();
    terminal.shows("suspended session=0x");
    world.target.restart().unwrap();
    terminal.shows("\nconnected session=0x");
    terminal.press("removewatches /app\rremovewatches /app\r");
    terminal.shows("zk: /app: this shell has no such watch there");
    terminal.press("quit\r");
    assert_eq!(terminal.ended(), 0);
}

#[test]
fn ctrl_c_ends_a_command_and_not_the_shell() {
    let world = Fixture::start();
    let home = TempDir::new().unwrap();
    let mut terminal = shell(&world, &home);
    terminal.press("create -e /mine\rwatch /a\r");
    terminal.shows("watching /a");
    terminal.press("\x03");
    terminal.shows(") 2] ");
    // The lock is held by a process of its own, with a session of its own.
    terminal.press("lock /l\r");
    terminal.shows("acquired /l token=");
    assert_eq!(world.text(&["participants", "/l"]).lines().count(), 1);
    terminal.press("\x03");
    terminal.shows(") 3] ");
    assert_eq!(world.text(&["participants", "/l"]), "");
    // A line that is given up has no number.
    terminal.press("deleteall /\x03");
    terminal.becomes("a new line", |screen| screen.matches(") 3] ").count() == 2);
    terminal.press("getEphemerals\r");
    terminal.shows("getEphemerals\n/mine\n");
    terminal.press("lock /l -- sh -c 'exit 3'\r");
    terminal.shows(") 5] ");
    terminal.press("\x04");
    assert_eq!(terminal.ended(), 0);
    assert_eq!(world.text(&["ls"]), "l\nzookeeper\n");
}

#[test]
fn lines_are_remembered_and_done_again() {
    let world = Fixture::start();
    let home = TempDir::new().unwrap();
    let mut terminal = shell(&world, &home);
    terminal.press("create -s /n-\rredo 0\rls /\r");
    terminal.shows("n-0000000000\nn-0000000001\nzookeeper\n");
    terminal.press("addauth digest bob:secret\rhistory\r");
    terminal.shows("0 - create -s /n-\n1 - create -s /n-\n2 - ls /\n");
    terminal.press("quit\r");
    assert_eq!(terminal.ended(), 0);

    let mut terminal = shell(&world, &home);
    // quit, history and ls: the line with the password was not kept.
    terminal.press("\x1b[A\x1b[A\x1b[A");
    terminal.becomes("the third line from the end", |screen| {
        after_prompt(screen) == "ls /"
    });
    terminal.press("\r");
    terminal.shows("n-0000000001\nzookeeper\n");
}

#[test]
fn history_file_is_private_and_has_no_passwords() {
    let (world, home) = (Fixture::start(), TempDir::new().unwrap());
    let mut terminal = shell(&world, &home);
    terminal.press("addauth digest bob:hunter2\rcreate /a x auth:bob:hunter2:cdrwa\r");
    terminal.press("setAcl /a world:anyone:r,auth:bob:hunter2:cdrwa\rls /\rquit\r");
    assert_eq!(terminal.ended(), 0);
    let file = home.path().join("zk/history");
    let history = std::fs::read_to_string(&file).unwrap();
    assert!(history.ends_with("ls /\nquit\n"), "{history}");
    assert!(!history.contains("hunter2"), "{history}");
    let mode = |path: &Path| path.metadata().unwrap().permissions().mode() & 0o777;
    assert_eq!((mode(&file), mode(file.parent().unwrap())), (0o600, 0o700));
}

#[test]
fn passwords_appear_neither_in_errors_nor_in_the_history_listing() {
    let world = Fixture::start();
    let script = "addauth digest bob:hunter2\n\
                  addauth digest bob hunter2\n\
                  setAcl /a auth:bob:pass,hunter2:cdrwa\n\
                  setAcl /a auth:bob:@hunter2\n\
                  setAcl /a digets:bob:hunter2:r\n\
                  setAcl /a -v auth:bob:hunter2:cdrwa\n\
                  create /a some data auth:bob:hunter2:cdrwa\n\
                  redo 0\n\
                  history\n";
    let ran = world.zk_with(script.as_bytes(), &["shell"]);
    assert_eq!(ran.err.lines().count(), 6, "{}", ran.err);
    assert!(ran.out().contains("8 - history"), "{}", ran.out());
    let mut shown = ran.out() + &ran.err;
    for words in [
        &["--auth", "digest", "bob:hunter2", "ls", "/"][..],
        &["ls", "/", "digest:bob:hunter2"],
        &["lock", "/a", "--auth=digest:bob", "hunter2"],
    ] {
        let ran = world.zk(words);
        assert_eq!(ran.status, 2, "{}", ran.err);
        shown += &ran.err;
    }
    assert!(
        !shown.contains("hunter2") && !shown.contains('@'),
        "{shown}"
    );
}

#[test]
fn cve_2016_5017_shell_handles_lines_of_any_length() {
    let world = Fixture::start();
    let long = "x".repeat(2 << 20);
    let script = format!("{long}\nget /{long}\ncreate /a '{long}\ncreate /after\n");
    let mut shell = zk(world.addr, &["shell"]);
    // Files, because the errors would fill a pipe while the script is still being written.
    let dir = TempDir::new().unwrap();
    let (input, errors) = (dir.path().join("script"), dir.path().join("errors"));
    std::fs::write(&input, script).unwrap();
    shell.stdin(File::open(input).unwrap());
    shell.stderr(File::create(errors).unwrap());
    assert_eq!(shell.output().unwrap().status.code(), Some(2));
    assert_eq!(world.text(&["ls", "/"]), "after\nzookeeper\n");
}

#[test]
fn scripts_for_zkcli_run() {
    let world = Fixture::start();
    let script = include_bytes!("zkcli.script");
    let ran = world.zk_with(script, &["shell"]);
    // The event of a write comes before or behind the answer to it.
    let is_event = |line: &&str| {
        ["created ", "changed ", "children "]
            .iter()
            .any(|event| line.starts_with(event))
    };
    let (events, answers): (Vec<_>, Vec<_>) =
        include_str!("zkcli.answers").lines().partition(is_event);
    let out = ran.out();
    assert_eq!(
        out.lines().partition::<Vec<_>, _>(is_event),
        (events, answers),
        "{}",
        ran.err
    );
    let errors = [
        "line 7: /app: the node exists already; set changes its data",
        "line 27: /app/a: this shell has no such watch there",
    ];
    let errors = errors.map(|error| format!("zk: {error}\n")).concat();
    assert_eq!((ran.err, ran.status), (errors, 1));
}

#[test]
fn a_script_can_end_at_the_first_line_that_fails() {
    let world = Fixture::start();
    let script = b"get /a\ncreate /a\n";
    let ran = world.zk_with(script, &["shell", "-e"]);
    assert_eq!((ran.status, ran.out().as_str()), (1, ""));
    let ran = world.zk_with(script, &["shell"]);
    assert_eq!((ran.status, ran.out().as_str()), (1, "/a\n"));
    let script = b"set /a --file -\nqueue /q put\nlock /l\nlock /l -- echo held\nnothing\n";
    let ran = world.zk_with(script, &["shell"]);
    assert_eq!(ran.out(), "held\n");
    let whys: Vec<_> = ran
        .err
        .lines()
        .filter(|line| line.contains("standard input"))
        .collect();
    assert_eq!(whys.len(), 3, "{}", ran.err);
    assert_eq!(ran.status, 2);
}

/// The judge of scripts is ZooKeeper's own shell.
#[test]
#[ignore = "needs Apache ZooKeeper"]
fn scripts_leave_the_same_nodes_as_zkcli() {
    let distribution = Distribution::from_env().unwrap();
    // Without those whose version differs from server to server, and in words that both shells have.
    let script = "create /app \"hello world\" world:anyone:cdrwa\nset /app {\"x\":1}\ncreate /app/a 'it is \"q\"'\ncreate /app/b\n\
                  set /app/b \"\"\ncreate -s /app/n- x\ncreate /app/gone\ndelete /app/gone 0\ncreate -e /app/mine\n\
                  create -c /app/container\nsetquota -n 5 /app/a\nsetquota -B 1000 /app/a\nsetquota -b 7 /app/b\nsetquota -n 7 /app/b\n\
                  delquota -b /app/b\nsetquota -N 3 /app/container\ndelquota /app/container\nsetquota -n 3 /app\n\
                  addauth digest bob:secret\ncreate /secret x auth::cdrwa\nsetAcl /app/a ip:127.0.0.1:cdrwa,world:anyone:r\n\
                  create /old\ncreate /old/a\ncreate /old/a/b\ndeleteall /old\nquit\n";
    let left = |run: &dyn Fn(&Fixture) -> Command| {
        let world = Fixture::start();
        let mut process = run(&world);
        let mut process = process
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        process
            .stdin
            .take()
            .unwrap()
            .write_all(script.as_bytes())
            .unwrap();
        process.wait().unwrap();
        let nodes = world.text(&["--auth", "digest:bob:secret", "export", "/"]);
        let quotas = world.text(&["ls", "-R", "/zookeeper/quota"]);
        let limits = quotas.lines().filter(|path| path.contains("zookeeper_"));
        let limits: Vec<_> = limits
            .map(|path| format!("{path} {}", world.text(&["get", path])))
            .collect();
        (nodes, quotas.clone(), limits)
    };
    let theirs = left(&|world| distribution.shell(world.addr));
    assert!(theirs.0.lines().count() > 6, "{theirs:?}");
    assert_eq!(left(&|world| zk(world.addr, &["shell"])), theirs);
}

#[test]
fn wrong_credentials_cost_no_session() {
    let world = Fixture::start();
    let home = TempDir::new().unwrap();
    let mut terminal = shell(&world, &home);
    terminal.press("addauth digest bob:secret\rcreate -e /mine\raddauth nosuch scheme\r");
    terminal.shows("zk: the servers refuse the credentials");
    terminal.press("whoami\rgetEphemerals\r");
    terminal.shows("getEphemerals\n/mine\n");
    terminal.shows("digest:bob");
}

/// As at a terminal that Ctrl-S holds up.
#[test]
#[ignore = "slow: waits for real timeouts"]
fn a_session_goes_on_while_nobody_reads() {
    let world = Fixture::start();
    world.text(&["create", "/big", &"x".repeat(100_000)]);
    let mut shell = world.running(&["--session-timeout", "4s", "shell"]);
    shell.write(b"create -e /mine\n");
    assert_eq!(shell.line(), "/mine");
    // More than a pipe holds.
    shell.write(b"get /big\nget /big\nget /big\n");
    let session = world.text(&["stat", "/mine"]);
    let timeouts = 3;
    let mut other = world.running(&["--session-timeout", "4s", "create", "-e", "/clock"]);
    assert_eq!(other.line(), "/clock");
    for _ in 0..timeouts {
        // The server ends the session of a process that stands still, and takes its time for that.
        other.signal("STOP");
        wait_until("a session timeout is over", || {
            world.zk(&["stat", "/clock"]).status == 1
        });
        other.signal("CONT");
        other = world.running(&["--session-timeout", "4s", "create", "-e", "/clock"]);
        assert_eq!(other.line(), "/clock");
    }
    assert_eq!(world.text(&["stat", "/mine"]), session);
}

#[test]
fn a_signal_leaves_the_terminal_in_order() {
    let world = Fixture::start();
    let home = TempDir::new().unwrap();
    let mut command = Command::new("sh");
    let zk = env!("CARGO_BIN_EXE_zk");
    let script = format!(
        "sh -c 'echo $$ > \"$XDG_STATE_HOME/pid\"; exec {zk} shell'; echo status=$?; stty -a"
    );
    command
        .args(["-c", &script])
        .env("ZK_SERVERS", world.addr.to_string())
        .env("XDG_STATE_HOME", home.path());
    let mut terminal = Terminal::start(&command);
    terminal.shows(") 0] ");
    // It does not stop, and its session goes on.
    terminal.press("create -e /mine\r\x1a");
    terminal.shows("\n/mine\n");
    let pid = std::fs::read_to_string(home.path().join("pid")).unwrap();
    send_signal(pid.trim().parse().unwrap(), Signal::SIGTERM);
    terminal.shows("status=143\n");
    terminal.becomes("lines are edited by the terminal", |screen| {
        let settings = screen.split_whitespace();
        let settings: Vec<_> = settings
            .map(|setting| setting.trim_end_matches(';'))
            .collect();
        ["icanon", "echo", "^Z"]
            .iter()
            .all(|setting| settings.contains(setting))
    });
    assert_eq!(world.text(&["ls"]), "zookeeper\n");
}

#[test]
#[ignore = "slow: waits for real timeouts"]
fn script_stops_when_no_server_is_reachable() {
    let world = Fixture::start();
    let nobody = zk(world.addr, &["-s", "127.0.0.1:1", "shell"]);
    let mut nobody = Running::start(nobody);
    nobody.write(b"ls /\nls /\n");
    let ran = nobody.ended();
    assert_eq!(
        (ran.status, ran.err.lines().count()),
        (69, 1),
        "{}",
        ran.err
    );
}

#[test]
fn a_script_ends_where_nothing_more_can_be_done() {
    let world = Fixture::start();
    world.text(&["create", "/a", "x"]);
    let mut unread = world.running(&["shell"]);
    unread.write(b"get /a\n");
    assert_eq!(unread.line(), "x");
    unread.close_output();
    unread.write(b"get /a\ncreate /never\n");
    assert_eq!(unread.ended().status, 141);
    assert_eq!(world.text(&["ls"]), "a\nzookeeper\n");

    let ran = world.zk_with(
        b"set /a caf\xe9\nset -v -1 /a y\nls -R -s -w /a\n",
        &["shell"],
    );
    assert_eq!(
        (
            ran.status,
            ran.err.contains("line 1: the line is no UTF-8 text")
        ),
        (2, true),
        "{}",
        ran.err
    );
    assert_eq!(world.text(&["get", "/a"]), "y");
}

#[test]
#[ignore = "needs Apache ZooKeeper"]
fn every_command_of_zkcli_is_there_with_its_options() {
    let distribution = Distribution::from_env().unwrap();
    let world = Fixture::start();
    let mut process = distribution.shell(world.addr);
    let process = process
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped());
    let mut process = process.spawn().unwrap();
    process.stdin.take().unwrap().write_all(b"help\n").unwrap();
    let usage = process.wait_with_output().unwrap().stderr;
    let usage = String::from_utf8_lossy(&usage).into_owned();
    // A tab, the command, and its options: "[-s]", "[-t ttl]", "[-c|-d|-a]", "[[-file path] |".
    let commands: Vec<_> = usage
        .lines()
        .filter_map(|line| line.strip_prefix('\t'))
        .collect();
    assert!(commands.len() > 25, "{usage}");
    for command in commands {
        let (name, rest) = command.split_once(' ').unwrap_or((command, ""));
        let help = world.zk_with(format!("help {name}\n").as_bytes(), &["shell"]);
        assert_eq!(help.status, 0, "{name}: {}", help.err);
        let options = rest
            .split(['[', ' ', '|', ']'])
            .filter(|word| word.starts_with('-') && word.len() > 1);
        for option in options {
            let help = help.out();
            let has_it = help.split([' ', ',', '\n']).any(|word| {
                word.trim_start_matches('-') == option.trim_start_matches('-')
                    && word.starts_with('-')
            });
            assert!(has_it, "{name} {option}: {help}");
        }
    }
}
