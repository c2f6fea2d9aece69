//! Numbers that many clients set, or add to.

use testkit::curator::Curator;

use crate::support::Fixture;

#[test]
fn a_count_is_set_and_followed() {
    let world = Fixture::start();
    let missing = world.zk(&["count", "/a", "get"]);
    assert_eq!(missing.status, 1);
    assert_eq!(
        missing.err,
        "zk: /a: the node does not exist; ls shows which there are\n"
    );
    assert_eq!(world.text(&["ls", "/"]), "zookeeper\n");
    assert_eq!(world.text(&["count", "/a", "set", "42"]), "");
    // Curator's bytes.
    assert_eq!(world.zk(&["get", "/a"]).bytes, [0, 0, 0, 42]);
    let mut watch = world.running(&["count", "/a", "watch"]);
    assert_eq!(watch.line(), "42");
    world.text(&["count", "/a", "set", "-5"]);
    assert_eq!(watch.line(), "-5");
    assert_eq!(world.text(&["count", "/a", "get"]), "-5\n");
    let json = world.text(&["count", "/a", "get", "-o", "json"]);
    assert_eq!(json, "{\"number\":\"-5\",\"path\":\"/a\"}\n");
    let large = world.zk(&["count", "/a", "set", "2147483648"]);
    assert_eq!(large.status, 2, "{}", large.err);
}

#[test]
fn an_atomic_long_is_changed_as_it_was_asked() {
    let world = Fixture::start();
    let atomic = |words: &[&str]| world.zk(&[&["atomic-long", "/a"], words].concat());
    assert_eq!(atomic(&["get"]).out(), "0\n");
    assert_eq!(atomic(&["add", "-7"]).out(), "-7\n");
    assert_eq!(atomic(&["cas", "-7", "-8"]).status, 0);
    let refused = atomic(&["cas", "-7", "9"]);
    assert_eq!(refused.status, 75);
    assert_eq!(
        refused.err,
        "zk: /a: the number is not -7; get shows what it is\n"
    );
    assert_eq!(atomic(&["get"]).out(), "-8\n");
    assert_eq!(atomic(&["set", "9223372036854775807"]).out(), "");
    let full = atomic(&["add", "1"]);
    assert_eq!(full.status, 1);
    assert!(full.err.contains("out of the range"), "{}", full.err);
    // What one command leaves behind does not hold up who deletes the number.
    world.text(&["delete", "/a"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Curator"]
async fn atomic_long_is_shared_with_curator() {
    let world = Fixture::start();
    let atomic = |words: &[&str]| world.zk(&[&["atomic-long", "/a"], words].concat());
    let curator = Curator::shared().unwrap();
    let java = curator.connect(world.addr).await;
    assert_eq!(java.add("long", "/a", 5, 1).await, 5);
    assert_eq!(atomic(&["add", "-6"]).out(), "-1\n");
    assert_eq!(java.add("long", "/a", -1, 1).await, -2);
}
