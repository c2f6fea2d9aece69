//! Tests for `zk count` and `zk atomic-long`.

use testkit::curator::Curator;

use crate::support::Fixture;

#[test]
fn count_supports_get_set_and_watch() {
    let fixture = Fixture::start();
    let missing = fixture.zk(&["count", "/a", "get"]);
    missing.assert_exit(
        1,
        "zk: /a: the node does not exist (NoNode); use `ls` to list the existing nodes\n",
    );
    fixture.assert_prints("ls /", "zookeeper\n");
    fixture.assert_prints("count /a set 42", "");
    // The value uses Curator's encoding.
    assert_eq!(fixture.zk(&["get", "/a"]).stdout, [0, 0, 0, 42]);
    let mut watch = fixture.spawn_zk(&["count", "/a", "watch"]);
    watch.expect_line("42");
    fixture.zk_ok(&["count", "/a", "set", "-5"]);
    watch.expect_line("-5");
    fixture.assert_prints("count /a get", "-5\n");
    let json = fixture.zk_ok(&["count", "/a", "get", "-o", "json"]);
    assert_eq!(json, "{\"number\":\"-5\",\"path\":\"/a\"}\n");
    fixture.run("count /a set 2147483648").assert_status(2);
}

#[test]
fn atomic_long_supports_get_set_add_and_cas() {
    let fixture = Fixture::start();
    let atomic = |args: &[&str]| fixture.zk(&[&["atomic-long", "/a"], args].concat());
    assert_eq!(atomic(&["get"]).stdout_text(), "0\n");
    assert_eq!(atomic(&["add", "-7"]).stdout_text(), "-7\n");
    assert_eq!(atomic(&["cas", "-7", "-8"]).status, 0);
    let mismatch = atomic(&["cas", "-7", "9"]);
    mismatch.assert_exit(
        75,
        "zk: /a: the value is not -7, so it was not changed; use `get` to see the current value\n",
    );
    assert_eq!(atomic(&["get"]).stdout_text(), "-8\n");
    assert_eq!(atomic(&["set", "9223372036854775807"]).stdout_text(), "");
    let overflow = atomic(&["add", "1"]);
    overflow.assert_error(1, "would overflow a 64-bit integer");
    // The commands leave nothing behind that would prevent deleting the counter.
    fixture.zk_ok(&["delete", "/a"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Curator"]
async fn atomic_long_interoperates_with_curator() {
    let fixture = Fixture::start();
    let atomic = |args: &[&str]| fixture.zk(&[&["atomic-long", "/a"], args].concat());
    let curator = Curator::shared().unwrap();
    let java = curator.connect(fixture.addr).await;
    assert_eq!(java.add("long", "/a", 5, 1).await, 5);
    assert_eq!(atomic(&["add", "-6"]).stdout_text(), "-1\n");
    assert_eq!(java.add("long", "/a", -1, 1).await, -2);
}

#[test]
fn count_get_stores_nothing_in_an_empty_node() {
    let fixture = Fixture::start();
    fixture.zk_ok(&["create", "/a"]);
    let expected = "zk: /a: the node is empty, so it has no count; use `set` to store one\n";
    fixture.zk(&["count", "/a", "get"]).assert_exit(1, expected);
    assert_eq!(fixture.zk(&["get", "/a"]).stdout_text(), "");
}
