//! Commands on nodes, their output and their errors.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;

use testkit::options::Options;
use testkit::wait::wait_until;

use crate::support::{Fixture, zk};
use crate::terminal::Terminal;

#[test]
fn data_goes_in_and_out_byte_for_byte() {
    let world = Fixture::start();
    let data: Vec<u8> = (0..=255).chain([b'\n', 0]).collect();
    assert_eq!(
        world
            .zk_with(&data, &["create", "/a", "--file", "-"])
            .status,
        0
    );
    assert_eq!(world.zk(&["get", "/a"]).bytes, data);

    // No UTF-8, and what looks like an option of another command.
    let word = OsStr::from_bytes(b"\xff-s");
    assert_eq!(
        world
            .zk(&[OsStr::new("set"), OsStr::new("/a"), word])
            .status,
        0
    );
    assert_eq!(world.zk(&["get", "/a"]).bytes, b"\xff-s");
    let json = world.text(&["get", "/a", "-o", "json"]);
    assert_eq!(json, "{\"data_base64\":\"/y1z\",\"path\":\"/a\"}\n");
    assert_eq!(world.text(&["set", "/a", ""]), "");
    assert_eq!(world.text(&["get", "/a"]), "");
}

#[test]
fn versions_are_checked_and_shown() {
    let world = Fixture::start();
    assert_eq!(world.text(&["create", "/a", "x"]), "/a\n");
    assert_eq!(world.text(&["set", "-v", "0", "/a", "yz"]), "");
    for refused in [
        &["set", "-v", "0", "/a", "q"][..],
        &["delete", "-v", "0", "/a"],
    ] {
        let ran = world.zk(refused);
        let text = "zk: /a: the node has another version; stat shows which\n";
        assert_eq!((ran.status, ran.err.as_str()), (1, text));
    }
    for (command, before) in [(&["stat", "/a"][..], ""), (&["get", "-s", "/a"], "yz\n")] {
        let text = world.text(command);
        let fields: Vec<_> = text.strip_prefix(before).unwrap().lines().collect();
        let names: Vec<_> = fields
            .iter()
            .map(|field| field.split(" = ").next().unwrap())
            .collect();
        // As zkCli.sh names them, in its order.
        let expected = [
            "cZxid",
            "ctime",
            "mZxid",
            "mtime",
            "pZxid",
            "cversion",
            "dataVersion",
            "aclVersion",
            "ephemeralOwner",
            "dataLength",
            "numChildren",
        ];
        assert_eq!(names, expected);
        assert!(fields.contains(&"dataVersion = 1") && fields.contains(&"dataLength = 2"));
    }
    assert!(
        world
            .text(&["-o", "json", "set", "/a", "q"])
            .contains("\"dataVersion\":2")
    );
    assert_eq!(world.text(&["delete", "-v", "2", "/a"]), "");
    assert_eq!(world.text(&["ls"]), "zookeeper\n");
}

#[test]
fn nodes_are_listed_in_order() {
    let world = Fixture::start();
    for path in ["/app", "/app/b", "/app/a", "/app/a/x", "/app/b/y"] {
        world.text(&["create", path]);
    }
    assert_eq!(world.text(&["ls", "/app"]), "a\nb\n");
    assert!(
        world
            .text(&["ls", "-s", "/app"])
            .starts_with("a\nb\ncZxid = ")
    );
    assert_eq!(
        world.text(&["ls", "-R", "/app"]),
        "/app\n/app/a\n/app/a/x\n/app/b\n/app/b/y\n"
    );
    assert!(
        world
            .text(&["ls", "-R", "/"])
            .starts_with("/\n/app\n/app/a\n")
    );
    assert_eq!(
        world.text(&["tree", "/app"]),
        "/app\n├── a\n│   └── x\n└── b\n    └── y\n"
    );
    assert_eq!(
        world.text(&["tree", "/app/a", "-o", "json"]),
        "{\"children\":[{\"children\":[],\"name\":\"x\"}],\"name\":\"/app/a\"}\n"
    );
    let refused = world.zk(&["delete", "/app"]);
    assert_eq!(
        refused.err,
        "zk: /app: the node has children; deleteall deletes them, too\n"
    );
    world.text(&["deleteall", "/app"]);
    assert_eq!(world.zk(&["ls", "/app"]).status, 1);
}

#[test]
fn nodes_that_may_not_be_read_are_named_and_left_out() {
    let world = Fixture::start();
    for words in [
        &["create", "-p", "/app/a", "x"][..],
        &["create", "-p", "/app/b/c", "x"],
    ] {
        world.text(words);
    }
    world.text(&["setAcl", "/app/b", "world:anyone:cdwa"]);
    for (command, all) in [
        (&["ls", "-R", "/app"][..], "/app\n/app/a\n"),
        (&["tree", "/app"], "/app\n└── a\n"),
        (&["tree", "/app/b"], ""),
    ] {
        let ran = world.zk(command);
        let told = "zk: /app/b: no permission; --auth SCHEME:CREDENTIALS adds credentials\n";
        assert_eq!(
            (ran.status, ran.out().as_str(), ran.err.as_str()),
            (1, all, told),
            "{command:?}"
        );
    }
}

#[test]
fn each_kind_of_node_can_be_created() {
    let world = Fixture::start();
    assert_eq!(world.text(&["create", "-s", "/n-"]), "/n-0000000000\n");
    assert_eq!(world.text(&["create", "-c", "/c"]), "/c\n");
    assert_eq!(world.text(&["create", "-t", "60000", "/t", "x"]), "/t\n");
    assert_eq!(
        world.text(&["create", "-s", "-t", "60000", "/t-"]),
        "/t-0000000003\n"
    );
    assert_eq!(world.text(&["create", "-p", "/p/q/r", "x"]), "/p/q/r\n");
    assert_eq!(world.text(&["sync", "/c"]), "");
    for contradiction in [
        &["create", "-e", "-c", "/x"][..],
        &["create", "/x", "--", "true"],
    ] {
        assert_eq!(world.zk(contradiction).status, 2);
    }
}

#[test]
fn an_ephemeral_node_is_there_while_its_command_runs() {
    let world = Fixture::start();
    let zk = env!("CARGO_BIN_EXE_zk");
    let ran = world.zk(&["create", "-e", "/a", "ready", "--", zk, "get", "/a"]);
    assert_eq!(
        (ran.status, ran.out().as_str(), ran.err.as_str()),
        (0, "ready", "/a\n")
    );
    assert_eq!(world.text(&["ls"]), "zookeeper\n");

    let mut running = world.running(&["create", "-e", "-s", "/b-"]);
    assert_eq!(running.line(), "/b-0000000001");
    assert_eq!(world.text(&["ls"]), "b-0000000001\nzookeeper\n");
    running.end_input();
    assert_eq!(running.ended().status, 0);
    assert_eq!(world.text(&["ls"]), "zookeeper\n");
}

#[test]
fn a_watch_prints_a_line_for_each_event() {
    let world = Fixture::start();
    let mut all = world.running(&["watch", "-R", "/app", "-o", "json"]);
    assert_eq!(all.line(), "{\"event\":\"watching\",\"path\":\"/app\"}");
    let mut one = world.running(&["watch", "/app"]);
    assert_eq!(one.line(), "watching /app");
    world.text(&["create", "/app"]);
    world.text(&["create", "/app/a"]);
    world.text(&["set", "/app", "x"]);
    world.text(&["deleteall", "/app"]);
    for line in [
        "created /app",
        "children /app",
        "changed /app",
        "children /app",
        "deleted /app",
    ] {
        assert_eq!(one.line(), line);
    }
    for (event, path) in [
        ("created", "/app"),
        ("created", "/app/a"),
        ("changed", "/app"),
        ("deleted", "/app/a"),
        ("deleted", "/app"),
    ] {
        let start = format!("{{\"event\":\"{event}\",\"path\":\"{path}\"");
        let line = all.line();
        assert!(line.starts_with(&start), "{line}");
    }
}

#[test]
fn a_watch_says_when_it_may_have_missed_something() {
    let mut world = Fixture::start();
    let mut watch = world.running(&["watch", "/a"]);
    assert_eq!(watch.line(), "watching /a");
    world.target.kill().unwrap();
    world.target.restart().unwrap();
    assert_eq!(watch.line(), "gap /a");
    world.text(&["create", "/a"]);
    assert_eq!(watch.line(), "created /a");
}

#[test]
fn a_server_answers_four_letter_words() {
    let world = Fixture::start();
    let answer = world.text(&["word", "srvr"]);
    let modes = ["standalone", "leader", "follower"].map(|mode| format!("\nMode: {mode}\n"));
    assert!(modes.iter().any(|mode| answer.contains(mode)), "{answer}");
    let json = world.text(&["word", "ruok", "-o", "json"]);
    assert!(
        json.starts_with("{\"answer\":\"imok\",\"server\":"),
        "{json}"
    );
    assert_eq!(world.zk(&["word", "status"]).status, 2);

    let strict = Options::default().set("4lw.commands.whitelist", "ruok");
    let strict = Fixture::with(strict);
    assert!(strict.text(&["word", "ruok"]).starts_with("imok"));
    let ran = strict.zk(&["word", "mntr"]);
    let text = format!(
        "zk: {} is not allowed to answer mntr; start it with a configuration file whose 4lw.commands.whitelist has the word
",
        strict.addr
    );
    assert_eq!((ran.status, ran.err), (1, text));
}

#[test]
fn errors_are_one_line_that_says_what_to_do() {
    let world = Fixture::start();
    for (words, status, text) in [
        (
            &["get", "/a"][..],
            1,
            "/a: the node does not exist; ls shows which there are",
        ),
        (
            &["stat", "/a"],
            1,
            "/a: the node does not exist; ls shows which there are",
        ),
        (
            &["create", "/a/b"],
            1,
            "/a/b: the parent node does not exist; create -p creates it, too",
        ),
        (
            &["get"],
            2,
            "the following required arguments were not provided: <PATH>; --help shows how to write it",
        ),
        (
            &["set", "/a"],
            2,
            "set needs data; write it behind the path, \"\" for none, or name a --file",
        ),
        (
            &["--auth", "secret", "ls"],
            2,
            "credentials have no scheme; write them as digest:user:password",
        ),
        (
            &["-s", "", "ls"],
            2,
            "connect: the connect string names no host",
        ),
    ] {
        let ran = world.zk(words);
        assert_eq!(
            (ran.status, ran.err),
            (status, format!("zk: {text}\n")),
            "{words:?}"
        );
    }
}

#[test]
fn a_chroot_that_does_not_exist_is_named_as_the_cause() {
    let world = Fixture::start();
    let servers = format!("{}/app", world.addr);
    for command in [
        &["ls", "/"][..],
        &["create", "/a"],
        &["create", "-p", "/a/b"],
        &["lock", "/locks/report", "--", "true"],
    ] {
        let ran = world.zk(&[&["-s", &servers], command].concat());
        assert!(
            ran.err.contains("the path behind the servers"),
            "{}",
            ran.err
        );
        let creation = format!("as in zk -s {} create -p /app\n", world.addr);
        assert!(ran.err.ends_with(&creation), "{}", ran.err);
    }
    world.text(&["create", "/app"]);
    assert_eq!(world.text(&["-s", &servers, "create", "/a"]), "/a\n");
    assert_eq!(world.text(&["ls", "/app"]), "a\n");
}

#[test]
fn a_reader_that_has_seen_enough_is_no_error() {
    let world = Fixture::start();
    let mut watch = world.running(&["watch", "/a"]);
    assert_eq!(watch.line(), "watching /a");
    watch.close_output();
    // The first line that nobody reads ends it.
    wait_until("the watch has ended", || {
        world.zk(&["create", "/a"]);
        world.zk(&["delete", "/a"]);
        watch.has_ended()
    });
    let ran = watch.ended();
    assert_eq!((ran.status, ran.err.as_str()), (141, ""));
}

#[test]
fn access_lists_are_shown_as_they_are_set() {
    let world = Fixture::start();
    assert_eq!(world.text(&["create", "/a", ""]), "/a\n");
    assert_eq!(world.text(&["create", "/a/b", ""]), "/a/b\n");
    assert_eq!(world.text(&["getAcl", "/a"]), "world:anyone:cdrwa\n");
    let json = world.text(&["getAcl", "/a", "-o", "json"]);
    let expected = r#"{"acl":[{"id":"anyone","perms":"cdrwa","scheme":"world"}],"path":"/a"}"#;
    assert_eq!(json.trim_end(), expected);

    let bob = ["--auth", "digest:bob:secret"];
    let as_bob = |command: &[&str]| world.text(&[&bob[..], command].concat());
    assert_eq!(
        as_bob(&["setAcl", "-R", "/a", "auth::cdrwa,world:anyone:r"]),
        ""
    );
    let list = as_bob(&["getAcl", "/a/b"]);
    let hash = list.strip_prefix("digest:bob:").unwrap();
    assert!(hash.ends_with(":cdrwa\nworld:anyone:r\n"), "{list}");
    // What is shown can be set.
    let again = list.trim_end().replace('\n', ",");
    assert_eq!(as_bob(&["setAcl", "-v", "1", "/a/b", &again]), "");
    assert_eq!(as_bob(&["getAcl", "/a/b"]), list);

    let refused = world.zk(&["setAcl", "/a", "world:anyone:cdrwa"]);
    assert_eq!(refused.status, 1, "{}", refused.err);
    let wrong = world.zk(&["setAcl", "/a", "anyone"]);
    assert_eq!(wrong.status, 2);
    assert!(wrong.err.contains("scheme:id:perms"), "{}", wrong.err);
    assert!(as_bob(&["whoami"]).lines().any(|line| line == "digest:bob"));
    assert_eq!(world.text(&["getAllChildrenNumber", "/a"]), "1\n");
}

#[test]
fn data_at_a_terminal_end_with_a_line() {
    let world = Fixture::start();
    world.text(&["create", "/a", "x"]);
    let terminal = Terminal::start(&zk(world.addr, &["get", "/a"]));
    terminal.becomes("the data and an empty line", |screen| screen == "x");
    assert_eq!(terminal.ended(), 0);
}

#[test]
fn a_watch_at_a_terminal_ends_by_ctrl_c() {
    let world = Fixture::start();
    let mut terminal = Terminal::start(&zk(world.addr, &["watch", "/a"]));
    terminal.shows("watching /a");
    world.text(&["create", "/a"]);
    terminal.shows("created /a");
    terminal.press("\x03");
    assert_eq!(terminal.ended(), 130);
}
