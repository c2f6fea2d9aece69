//! Tests for `zk diff`.

use zk_client::{Acl, Id, Perms};

use crate::support::Fixture;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn diff_reports_differences_in_nodes_data_and_acls() {
    let fixture = Fixture::start();
    let client = fixture.client().await;
    client.create("/one", "").await.unwrap();
    // Sorting these paths as strings gives a different order than a pre-order traversal.
    for path in ["a", "a-b", "a/x", "a/x/y", "b", "c", "c/z", "d"] {
        let create = client.create(format!("/one/{path}"), "1\n2\n");
        create.await.unwrap();
    }
    fixture.assert_prints("cp -r /one /two", "9 created\n");
    fixture.assert_prints("diff /one /two", "");

    fixture.zk_ok(&["deleteall", "/one/a-b"]);
    fixture.zk_ok(&["deleteall", "/two/a/x"]);
    fixture.zk_ok(&["create", "/two/a/w"]);
    client.set_data("/two/b", "1\n3\n").await.unwrap();
    client.set_data("/two/c/z", vec![0xff]).await.unwrap();
    let (perms, id) = (Perms::READ, Id::new("world", "anyone"));
    let acl = vec![Acl { perms, id }];
    client.set_acl("/two/d", acl).await.unwrap();
    let differs = fixture.zk(&["diff", "/one", "/two"]);
    differs.assert_exit(1, "");
    assert_eq!(
        differs.stdout_text(),
        "Only in /two/a: w\n\
         Only in /one/a: x\n\
         Only in /two: a-b\n\
         --- /one/b\n+++ /two/b\n@@ -1,2 +1,2 @@\n 1\n-2\n+3\n\
         Binary data of /one/c/z and /two/c/z differs\n\
         --- /one/d (ACL)\n+++ /two/d (ACL)\n@@ -1 +1 @@\n-world:anyone:cdrwa\n+world:anyone:r\n"
    );
    let brief = fixture.zk(&["diff", "-q", "/one/b", "/two/b"]);
    let expected = "Data of /one/b and /two/b differs\n".to_owned();
    brief.assert_output(1, expected);
    let json = fixture.zk(&["diff", "-o", "json", "/one/a", "/two/a"]);
    assert_eq!(
        json.stdout_text(),
        "{\"difference\":\"only\",\"in\":\"second\",\"path\":\"/w\"}\n{\"difference\":\"only\",\"in\":\"first\",\"path\":\"/x\"}\n"
    );

    let missing = fixture.zk(&["diff", "/one", "/three"]);
    let expected =
        "zk: /three: the node does not exist (NoNode); use `ls` to list the existing nodes\n"
            .to_owned();
    missing.assert_exit(2, expected);
}

#[test]
fn diff_compares_trees_across_ensembles() {
    let (source, target) = (Fixture::start(), Fixture::start());
    source.zk_ok(&["create", "-p", "/app/a/b", "x"]);
    let mut owner = source.spawn_zk(&["create", "-e", "/app/here"]);
    owner.expect_line("/app/here");
    let to = target.addr.to_string();
    source.zk_ok(&["cp", "-r", "/", "--to", &to]);
    // Ephemeral nodes and ZooKeeper's system nodes are skipped by default.
    assert_eq!(source.zk_ok(&["diff", "/", "--to", &to]), "");
    let all = source.zk(&["diff", "--ephemeral", "/", "--to", &to]);
    all.assert_output(1, "Only in /app: here\n");

    // An ephemeral node is compared if it is named explicitly.
    source.run("diff /app/here /app/a/b").assert_status(1);

    target.zk_ok(&["create", "/app/b"]);
    let other = source.zk(&["diff", "/", "--to", &to]);
    let expected = format!("Only in {to}/app: b\n");
    other.assert_output(1, expected);
    let missing = source.zk(&["diff", "/app", "/no", "--to", &to]);
    missing.assert_status(2);
}
