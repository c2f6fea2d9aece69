//! Tests for the output and errors of the basic node commands.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;

use testkit::options::Options;
use testkit::proxy::{Direction, Proxy};
use testkit::wait::{wait_until, with_timeout};
use tests::recipe_support::wait_for;
use zk_client::OpCode;

use crate::support::{Fixture, Process, assert_contains, assert_starts_with, words, zk};
use crate::terminal::Terminal;

#[test]
fn binary_data_is_read_back_unchanged() {
    let fixture = Fixture::start();
    let data: Vec<u8> = (0..=255).chain([b'\n', 0]).collect();
    let created = fixture.zk_with_input(&data, &["create", "/a", "--file", "-"]);
    created.assert_status(0);
    assert_eq!(fixture.zk(&["get", "/a"]).stdout, data);

    // The data is not valid UTF-8 and contains something that looks like an option.
    let arg = OsStr::from_bytes(b"\xff-s");
    fixture.zk_ok(&[OsStr::new("set"), OsStr::new("/a"), arg]);
    assert_eq!(fixture.zk(&["get", "/a"]).stdout, b"\xff-s");
    let json = fixture.zk_ok(&["get", "/a", "-o", "json"]);
    assert_eq!(json, "{\"data_base64\":\"/y1z\",\"path\":\"/a\"}\n");
    assert_eq!(fixture.zk_ok(&["set", "/a", ""]), "");
    fixture.assert_prints("get /a", "");
}

#[test]
fn versions_are_checked_on_write_and_shown_by_stat() {
    let fixture = Fixture::start();
    fixture.assert_prints("create /a x", "/a\n");
    fixture.assert_prints("set -v 0 /a yz", "");
    for args in [
        &["set", "-v", "0", "/a", "q"][..],
        &["delete", "-v", "0", "/a"],
    ] {
        let output = fixture.zk(args);
        let expected = "zk: /a: the node's version does not match (BadVersion); use `stat` to see the current version\n";
        output.assert_exit(1, expected);
    }
    for (command, prefix) in [(&["stat", "/a"][..], ""), (&["get", "-s", "/a"], "yz\n")] {
        let text = fixture.zk_ok(command);
        let fields: Vec<_> = text.strip_prefix(prefix).unwrap().lines().collect();
        let names: Vec<_> = fields
            .iter()
            .map(|field| field.split(" = ").next().unwrap())
            .collect();
        // The field names and their order match those of zkCli.sh.
        let expected = "cZxid ctime mZxid mtime pZxid cversion dataVersion aclVersion \
                        ephemeralOwner dataLength numChildren";
        assert_eq!(names, words(expected));
        assert!(fields.contains(&"dataVersion = 1") && fields.contains(&"dataLength = 2"));
    }
    assert_contains(&fixture.run_ok("-o json set /a q"), "\"dataVersion\":2");
    fixture.assert_prints("delete -v 2 /a", "");
    fixture.assert_prints("ls", "zookeeper\n");
}

#[test]
fn ls_and_tree_print_nodes_in_sorted_order() {
    let fixture = Fixture::start();
    for path in ["/app", "/app/b", "/app/a", "/app/a/x", "/app/b/y"] {
        fixture.zk_ok(&["create", path]);
    }
    fixture.assert_prints("ls /app", "a\nb\n");
    assert!(fixture.run_ok("ls -s /app").starts_with("a\nb\ncZxid = "));
    fixture.assert_prints("ls -R /app", "/app\n/app/a\n/app/a/x\n/app/b\n/app/b/y\n");
    assert!(fixture.run_ok("ls -R /").starts_with("/\n/app\n/app/a\n"));
    fixture.assert_prints("tree /app", "/app\n├── a\n│   └── x\n└── b\n    └── y\n");
    fixture.assert_prints(
        "tree /app/a -o json",
        "{\"children\":[{\"children\":[],\"name\":\"x\"}],\"name\":\"/app/a\"}\n",
    );
    let rejected = fixture.zk(&["delete", "/app"]);
    assert_eq!(
        rejected.stderr,
        "zk: /app: the node has children (NotEmpty); use `deleteall` to delete recursively\n"
    );
    fixture.zk_ok(&["deleteall", "/app"]);
    assert_eq!(fixture.zk(&["ls", "/app"]).status, 1);
}

#[test]
fn recursive_listing_reports_and_skips_unreadable_nodes() {
    let fixture = Fixture::start();
    fixture.run_ok("create -p /app/a x");
    fixture.run_ok("create -p /app/b/c x");
    fixture.zk_ok(&["setAcl", "/app/b", "world:anyone:cdwa"]);
    for (command, expected_stdout) in [
        (&["ls", "-R", "/app"][..], "/app\n/app/a\n"),
        (&["tree", "/app"], "/app\n└── a\n"),
        (&["tree", "/app/b"], ""),
    ] {
        let output = fixture.zk(command);
        let expected_stderr = "zk: /app/b: permission denied (NoAuth); see `getAcl` and `whoami`, or use --auth SCHEME:CREDENTIALS\n";
        output.assert_output(1, expected_stdout);
        output.assert_exit(1, expected_stderr);
    }
}

#[test]
fn create_supports_sequential_container_and_ttl_nodes() {
    let fixture = Fixture::start();
    fixture.assert_prints("create -s /n-", "/n-0000000000\n");
    fixture.assert_prints("create -c /c", "/c\n");
    fixture.assert_prints("create -t 60000 /t x", "/t\n");
    fixture.assert_prints("create -s -t 60000 /t-", "/t-0000000003\n");
    fixture.assert_prints("create -p /p/q/r x", "/p/q/r\n");
    fixture.assert_prints("sync /c", "");
    for conflicting_args in [
        &["create", "-e", "-c", "/x"][..],
        &["create", "/x", "--", "true"],
    ] {
        assert_eq!(fixture.zk(conflicting_args).status, 2);
    }
}

#[test]
fn ephemeral_node_exists_while_command_runs() {
    let fixture = Fixture::start();
    let zk = env!("CARGO_BIN_EXE_zk");
    let output = fixture.zk(&["create", "-e", "/a", "ready", "--", zk, "get", "/a"]);
    output.assert_output(0, "ready").assert_exit(0, "/a\n");
    fixture.assert_prints("ls", "zookeeper\n");

    let mut owner = fixture.spawn_zk(&["create", "-e", "-s", "/b-"]);
    owner.expect_line("/b-0000000001");
    fixture.assert_prints("ls", "b-0000000001\nzookeeper\n");
    owner.close_stdin();
    assert_eq!(owner.finish().status, 0);
    fixture.assert_prints("ls", "zookeeper\n");
}

#[test]
fn watch_prints_one_line_per_event() {
    let fixture = Fixture::start();
    let mut recursive = fixture.spawn_zk(&["watch", "-R", "/app", "-o", "json"]);
    recursive.expect_line("{\"event\":\"watching\",\"path\":\"/app\"}");
    let mut single = fixture.spawn_zk(&["watch", "/app"]);
    single.expect_line("watching /app");
    fixture.zk_ok(&["create", "/app"]);
    fixture.zk_ok(&["create", "/app/a"]);
    fixture.zk_ok(&["set", "/app", "x"]);
    fixture.zk_ok(&["deleteall", "/app"]);
    for line in [
        "created /app",
        "children /app",
        "changed /app",
        "children /app",
        "deleted /app",
    ] {
        assert_eq!(single.read_line(), line);
    }
    for (event, path) in [
        ("created", "/app"),
        ("created", "/app/a"),
        ("changed", "/app"),
        ("deleted", "/app/a"),
        ("deleted", "/app"),
    ] {
        let start = format!("{{\"event\":\"{event}\",\"path\":\"{path}\"");
        let line = recursive.read_line();
        assert!(line.starts_with(&start), "{line}");
    }
}

#[test]
fn watch_reports_gap_after_server_restart() {
    let fixture = Fixture::start();
    let mut watch = fixture.spawn_zk(&["watch", "/a"]);
    watch.expect_line("watching /a");
    fixture.target.kill();
    fixture.target.restart();
    watch.expect_line("gap /a");
    fixture.zk_ok(&["create", "/a"]);
    watch.expect_line("created /a");
}

#[test]
fn four_letter_word_prints_reply_or_suggests_whitelisting() {
    let fixture = Fixture::start();
    let response = fixture.zk_ok(&["4lw", "srvr"]);
    let modes = ["standalone", "leader", "follower"].map(|mode| format!("\nMode: {mode}\n"));
    assert!(
        modes.iter().any(|mode| response.contains(mode)),
        "{response}"
    );
    let json = fixture.zk_ok(&["4lw", "ruok", "-o", "json"]);
    assert_starts_with(&json, "{\"answer\":\"imok\",\"server\":");
    assert_eq!(fixture.zk(&["4lw", "status"]).status, 2);

    let strict = Options::default().set("4lw.commands.whitelist", "ruok");
    let strict = Fixture::with_options(strict);
    assert!(strict.zk_ok(&["4lw", "ruok"]).starts_with("imok"));
    let output = strict.zk(&["4lw", "mntr"]);
    let expected = format!(
        "zk: {} does not allow mntr; add it to 4lw.commands.whitelist in the server's configuration file and restart the server\n",
        strict.addr
    );
    output.assert_exit(1, expected);
}

#[test]
fn errors_are_single_lines_with_hints() {
    let fixture = Fixture::start();
    let no_node = "/a: the node does not exist (NoNode); use `ls` to list the existing nodes";
    for (args, status, expected) in [
        (&["get", "/a"][..], 1, no_node),
        (&["stat", "/a"], 1, no_node),
        (
            &["create", "/a/b"],
            1,
            "/a/b: the parent node does not exist (NoNode); use `create -p` to create missing \
             parents",
        ),
        (
            &["get"],
            2,
            "the following required arguments were not provided: <PATH>; see --help for usage",
        ),
        (
            &["set", "/a"],
            2,
            "no data given; pass it after the path (\"\" for empty data) or use --file",
        ),
        (
            &["--auth", "secret", "ls"],
            2,
            "credentials are missing a scheme; expected SCHEME:CREDENTIALS, such as \
             digest:user:password",
        ),
        (&["-s", "", "ls"], 2, "the connect string contains no hosts"),
    ] {
        let output = fixture.zk(args);
        output.assert_exit(status, format!("zk: {expected}\n"));
    }
}

#[test]
fn zk_exits_silently_with_sigpipe_status_when_stdout_is_closed() {
    let fixture = Fixture::start();
    let mut watch = fixture.spawn_zk(&["watch", "/a"]);
    watch.expect_line("watching /a");
    watch.close_stdout();
    // The process exits on its first write to the closed pipe.
    wait_until("the watch exits", || {
        fixture.zk(&["create", "/a"]);
        fixture.zk(&["delete", "/a"]);
        watch.has_exited()
    });
    let output = watch.finish();
    output.assert_exit(141, "");
}

/// No reply arrives while the proxy is stalled, so only pipelined requests are counted.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recursive_set_acl_pipelines_its_requests_and_lists_no_leaf() {
    for leaves in [10, 100] {
        let fixture = Fixture::start();
        let client = fixture.client().await;
        for leaf in 0..leaves {
            let create = client.create(format!("/a/b/{leaf}"), "");
            create.with_parents().await.unwrap();
        }
        // Only the new ACL permits the listing of this node.
        fixture.run_ok("setAcl /a/b world:anyone:a");
        let proxy = Proxy::start(fixture.addr);
        let stall_replies = async { proxy.stall(Direction::ToClient, true) };
        let stalled = proxy.before_request(OpCode::SET_ACL, 3, stall_replies);
        let command = zk(proxy.addr(), &words("setAcl -R /a world:anyone:ra"));
        let spawn = async { Process::spawn(command) };
        let ((), process) = tokio::join!(biased; with_timeout(stalled), spawn);
        let are_sent = async || proxy.request_count(OpCode::SET_ACL) == 2 + leaves;
        wait_for("all leaves are in flight", are_sent).await;
        proxy.heal();
        process.finish().assert_exit(0, "");
        assert_eq!(proxy.request_count(OpCode::GET_CHILDREN2), 2);
        fixture.assert_prints("getAcl /a/b/9", "world:anyone:ra\n");
    }
}

#[test]
fn output_of_get_acl_is_accepted_by_set_acl() {
    let fixture = Fixture::start();
    assert_eq!(fixture.zk_ok(&["create", "/a", ""]), "/a\n");
    assert_eq!(fixture.zk_ok(&["create", "/a/b", ""]), "/a/b\n");
    fixture.assert_prints("getAcl /a", "world:anyone:cdrwa\n");
    let json = fixture.zk_ok(&["getAcl", "/a", "-o", "json"]);
    let expected = r#"{"acl":[{"id":"anyone","perms":"cdrwa","scheme":"world"}],"path":"/a"}"#;
    assert_eq!(json.trim_end(), expected);

    let bob = ["--auth", "digest:bob:secret"];
    let as_bob = |command: &[&str]| fixture.zk_ok(&[&bob[..], command].concat());
    assert_eq!(
        as_bob(&["setAcl", "-R", "/a", "auth::cdrwa,world:anyone:r"]),
        ""
    );
    let acl = as_bob(&["getAcl", "/a/b"]);
    let hash = acl.strip_prefix("digest:bob:").unwrap();
    assert!(hash.ends_with(":cdrwa\nworld:anyone:r\n"), "{acl}");
    // The output of `getAcl` is valid input for `setAcl`.
    let acl_arg = acl.trim_end().replace('\n', ",");
    assert_eq!(as_bob(&["setAcl", "-v", "1", "/a/b", &acl_arg]), "");
    assert_eq!(as_bob(&["getAcl", "/a/b"]), acl);

    fixture.run("setAcl /a world:anyone:cdrwa").assert_status(1);
    let invalid = fixture.zk(&["setAcl", "/a", "anyone"]);
    invalid.assert_error(2, "scheme:id:perms");
    assert!(as_bob(&["whoami"]).lines().any(|line| line == "digest:bob"));
    fixture.assert_prints("getAllChildrenNumber /a", "1\n");
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs setsid")]
fn get_prints_data_to_terminal() {
    let fixture = Fixture::start();
    fixture.zk_ok(&["create", "/a", "x"]);
    let terminal = Terminal::start(&zk(fixture.addr, &["get", "/a"]));
    terminal.wait_for_screen("the screen shows only the data", |screen| screen == "x");
    assert_eq!(terminal.wait(), 0);
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs setsid")]
fn ctrl_c_stops_watch_in_terminal() {
    let fixture = Fixture::start();
    let mut terminal = Terminal::start(&zk(fixture.addr, &["watch", "/a"]));
    terminal.wait_for_text("watching /a");
    fixture.zk_ok(&["create", "/a"]);
    terminal.wait_for_text("created /a");
    terminal.send_keys("\x03");
    assert_eq!(terminal.wait(), 130);
}
