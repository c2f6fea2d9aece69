//! Tests for the commands and options that `zk` shares with `zkCli.sh`. These tests run outside
//! `zk shell`.

use crate::support::{Fixture, assert_contains, assert_starts_with, words};

#[test]
fn command_waits_for_next_change_if_watch_flag_is_set() {
    let fixture = Fixture::start();
    fixture.zk_ok(&["create", "/a", "x\n"]);
    let mut data = fixture.spawn_zk(&["get", "-w", "/a"]);
    data.expect_line("x");
    let mut stat = fixture.spawn_zk(&["stat", "-w", "/a"]);
    assert!(stat.read_line().starts_with("cZxid"));
    let mut children = fixture.spawn_zk(&["ls", "-w", "/", "-o", "json"]);
    let names = "{\"children\":[\"a\",\"zookeeper\"],\"path\":\"/\"}";
    assert_eq!(children.read_line(), names);
    fixture.zk_ok(&["set", "/a", "y"]);
    fixture.zk_ok(&["create", "/b"]);
    assert_eq!(data.finish().stdout_text(), "changed /a\n");
    assert!(stat.finish().stdout_text().ends_with("changed /a\n"));
    let event = children.finish().stdout_text();
    let start = "{\"event\":\"children\",\"path\":\"/\"";
    assert!(event.starts_with(start), "{event}");
}

#[test]
fn data_can_be_written_and_read_in_base64() {
    let fixture = Fixture::start();
    fixture.zk_ok(&["create", "/a"]);
    fixture.zk_ok(&["set", "-b", "/a", "/y1z\n"]);
    assert_eq!(fixture.zk(&["get", "/a"]).stdout, b"\xff-s");
    fixture.assert_prints("get -b /a", "/y1z\n");
    let dump = "00000000  ff 2d 73                                         |.-s|\n";
    assert_eq!(fixture.zk_ok(&["get", "-x", "/a"]), dump);
    let json = fixture.zk_ok(&["get", "-x", "-o", "json", "/a"]);
    assert_eq!(json, "{\"data_hex\":\"ff2d73\",\"path\":\"/a\"}\n");
    let rejected = fixture.zk(&["set", "-b", "/a", "ä"]);
    rejected.assert_error(2, "not valid base64");
}

#[test]
fn quotas_can_be_set_listed_and_removed() {
    let fixture = Fixture::start();
    fixture.zk_ok(&["create", "-p", "/app/a/b", "12345"]);
    let no_quota = "zk: /app/a: the node has no quota; use `setquota` to set one\n";
    assert_eq!(fixture.zk(&["listquota", "/app/a"]).stderr, no_quota);
    fixture.zk_ok(&["setquota", "-n", "5", "/app/a"]);
    fixture.zk_ok(&["setquota", "-B", "100", "/app/a"]);
    fixture.assert_prints("listquota /app/a", "nodes\t2\t5\t-\nbytes\t5\t-\t100\n");
    fixture.assert_prints(
        "listquota /app/a -o json",
        "{\"bytes\":{\"hard_quota\":\"100\",\"quota\":null,\"used\":\"5\"},\
         \"nodes\":{\"hard_quota\":null,\"quota\":\"5\",\"used\":\"2\"},\"path\":\"/app/a\"}\n",
    );
    for other in ["/app", "/app/a/b"] {
        let rejected = fixture.zk(&["setquota", "-n", "5", other]);
        rejected.assert_stderr_has("/app/a already has a quota");
    }
    let stderr = fixture.zk(&["listquota", "/app/a/b"]).stderr;
    assert_contains(&stderr, "it counts toward the quota of its ancestor /app/a");

    // Quotas are stored under the real root, even for clients with a chroot.
    let chroot = format!("{}/app", fixture.addr);
    let chrooted = fixture.zk_ok(&["-s", &chroot, "listquota", "/a"]);
    assert_eq!(chrooted, fixture.zk_ok(&["listquota", "/app/a"]));

    fixture.zk_ok(&["delquota", "-n", "/app/a"]);
    assert_starts_with(&fixture.run_ok("listquota /app/a"), "nodes\t2\t-\t-\n");
    fixture.zk_ok(&["delquota", "/app/a"]);
    fixture.assert_prints("ls /zookeeper/quota", "");
    for root in ["/", "/zookeeper/config"] {
        assert_eq!(fixture.zk(&["setquota", "-n", "5", root]).status, 2);
    }
}

#[test]
fn zkcli_argument_syntax_is_accepted() {
    let fixture = Fixture::start();
    let server = fixture.addr.to_string();
    let run = |args: &[&str]| {
        let output = fixture.zk_without_env(args);
        (output.stdout_text(), output.stderr)
    };
    let create = format!("-server {server} -timeout 9000 create /a x world:anyone:rcd");
    assert_eq!(run(&words(&create)), ("/a\n".to_owned(), String::new()));
    assert_eq!(
        run(&["-server", &server, "getAcl", "/a"]).0,
        "world:anyone:cdr\n"
    );
    let (_, stderr) = run(&["-server", &server, "delete", "/a", "7"]);
    assert_eq!(
        stderr,
        "zk: /a: the node's version does not match (BadVersion); use `stat` to see the current version\n"
    );
    let (_, stderr) = run(&["-server", &server, "reconfig", "-remove", "3"]);
    assert!(stderr.contains("reconfig"), "{stderr}");
    assert_eq!(
        run(&["version"]).0,
        format!("zk {}\n", env!("CARGO_PKG_VERSION"))
    );
}

#[test]
fn reconfig_rejects_invalid_options_and_file_without_members() {
    let fixture = Fixture::start();
    let dir = tempfile::TempDir::new().unwrap();
    let file = dir.path().join("zoo.cfg");
    std::fs::write(&file, "# No members.\nversion=1\n").unwrap();
    let rejected = fixture.zk(&["reconfig".as_ref(), "-file".as_ref(), file.as_os_str()]);
    rejected.assert_error(2, "contains no server.N lines");
    for args in [
        &["reconfig"][..],
        &["reconfig", "-add", "4=a:1:2;3", "-members", "4=a:1:2;3"],
    ] {
        assert_eq!(fixture.zk(args).status, 2, "{args:?}");
    }
}
