//! Tests for `zk cache`.

use zk_client::{Acl, Id, Perms};

use crate::support::Fixture;

#[test]
fn cache_prints_initial_nodes_then_changes() {
    let fixture = Fixture::start();
    fixture.zk_ok(&["create", "-p", "/a/b", "one\ttwo"]);
    let mut cache = fixture.spawn_zk(&["cache", "/a"]);
    cache.expect_line("created\t/a\t");
    cache.expect_line("created\t/a/b\tone\\ttwo");
    cache.expect_line("live /a");
    fixture.zk_ok(&["set", "/a/b", "three"]);
    cache.expect_line("changed\t/a/b\tthree");
    fixture.zk_ok(&["delete", "/a/b"]);
    cache.expect_line("deleted\t/a/b\tthree");

    let mut cache = fixture.spawn_zk(&["cache", "/a", "--depth", "0", "-o", "json"]);
    cache.expect_line("{\"data\":\"\",\"event\":\"created\",\"path\":\"/a\"}");
    cache.expect_line("{\"event\":\"live\",\"path\":\"/a\"}");
    fixture.zk_ok(&["create", "/a/b"]);
    fixture.zk_ok(&["set", "/a", "new"]);
    cache.expect_line("{\"data\":\"new\",\"event\":\"changed\",\"old_data\":\"\",\"path\":\"/a\"}");
}

/// The cache retries a failed read indefinitely. If the error were not reported, the node would
/// appear to be empty.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unreadable_node_is_reported_as_error() {
    let fixture = Fixture::start();
    let client = fixture.client().await;
    let (perms, id) = (Perms(Perms::ALL.0 & !Perms::READ.0), Id::anyone());
    let create = client.create("/hidden/web", "").with_parents();
    create.acl(vec![Acl { perms, id }]).await.unwrap();
    for args in [
        &["cache", "/hidden/web"][..],
        &["discover", "/hidden", "watch", "--name", "web"],
        &["discover", "/hidden", "query", "--name", "web"],
    ] {
        let denied = fixture.zk(args);
        assert_eq!((denied.status, &*denied.stdout_text()), (1, ""), "{args:?}");
        let is_reported = denied
            .stderr
            .contains("/hidden/web: permission denied (NoAuth)");
        assert!(is_reported, "{}", denied.stderr);
    }
}
