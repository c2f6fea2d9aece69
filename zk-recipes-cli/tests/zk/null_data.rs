//! Tests that transfers keep null data apart from empty data.

use zk_client::__private::ClientExt as _;
use zk_client::Client;

use crate::support::{Fixture, words};

/// Creates `/a` with null data, and its children `empty` and `null`.
async fn create_tree(fixture: &Fixture) -> Client {
    let client = fixture.client().await;
    let null_client = client.with_empty_as_null();
    null_client
        .create("/a", "")
        .await
        .expect("the request succeeds");
    null_client
        .create("/a/null", "")
        .await
        .expect("the request succeeds");
    client
        .create("/a/empty", "")
        .await
        .expect("the request succeeds");
    client
}

async fn is_null(client: &Client, path: &str) -> bool {
    client.sync(path).await.expect("the request succeeds");
    client
        .get_nullable_data(path)
        .await
        .expect("the request succeeds")
        .is_none()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn null_survives_cp_and_import_and_differs_from_empty() {
    let fixture = Fixture::start();
    let client = create_tree(&fixture).await;
    let export = fixture.run_ok("export /a");
    let output = fixture.zk_with_input(export.as_bytes(), &["import", "/b"]);
    output.assert_exit(0, "");
    fixture.run_ok("cp -r /a /c");
    for root in ["/b", "/c"] {
        assert!(is_null(&client, &format!("{root}/null")).await);
        assert!(!is_null(&client, &format!("{root}/empty")).await);
        fixture.assert_prints(&format!("diff /a {root}"), "");
    }

    client.set_data("/c/null", "").await.unwrap();
    let expected = "Data of /a/null is null, and data of /c/null is empty\n";
    fixture.run("diff /a /c").assert_output(1, expected);
    let refused = fixture.run("cp -r /a /c");
    refused.assert_error(1, "empty on one side and null on the other");
    let overwritten = "2 unchanged, 1 overwritten\n";
    fixture.assert_prints("cp -r --overwrite /a /c", overwritten);
    assert!(is_null(&client, "/c/null").await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn empty_data_of_an_older_export_and_an_empty_root_match_null() {
    let fixture = Fixture::start();
    let client = create_tree(&fixture).await;
    let export = fixture.run_ok("export /a");
    let older = export
        .replace(r#""null_data":true,"#, "")
        .replace(r#""null_data":false,"#, "");
    let output = fixture.zk_with_input(older.as_bytes(), &words("import --overwrite /a"));
    output.assert_output(0, "3 unchanged\n");
    assert!(is_null(&client, "/a/null").await);

    client.create("/chroot", "").await.unwrap();
    fixture.assert_prints("cp -r /a /chroot", "2 created, 1 unchanged\n");
    fixture.assert_prints("diff /a /chroot", "");
    fixture.assert_prints("diff /chroot /a", "");
}
