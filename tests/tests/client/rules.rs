//! Tests for `or_set_data`, path-based ACLs and schemas.

use testkit::proxy::RequestFate;
use testkit::wait::{WAIT_TIMEOUT, eventually, with_timeout};
use tests::recipe_fixture::{LONG_SESSION, RecipeFixture, synced_stat};
use tokio::task::JoinSet;
use zk_client::{
    Acl, Allowance, Client, CreateMode, Error, ErrorCode, ErrorKind, OpCode, Outcome, Schema,
    SchemaSet, SchemaViolation,
};
use zk_recipes::InterProcessMutex;

use crate::support::assert_code;

async fn fixture(test: &str) -> RecipeFixture {
    RecipeFixture::new(&format!("rules-{test}")).await
}

/// Regression test for CURATOR-719.
#[tokio::test]
async fn or_set_data_writes_once_if_request_or_reply_is_lost() {
    let fixture = fixture("or-set-data").await;
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    let path = format!("{}/a", fixture.path);
    let set = async |data: &str| {
        let create = client.create(&path, data).with_parents();
        with_timeout(create.or_set_data().send()).await
    };
    for (version, fate) in [
        RequestFate::Delivered,
        RequestFate::Withheld,
        RequestFate::Delivered,
    ]
    .into_iter()
    .enumerate()
    {
        // The first call creates the parent and then the node. Later calls set its data.
        let (op, nth) = match version {
            0 => (OpCode::CREATE2, 3),
            _ => (OpCode::SET_DATA, 1),
        };
        proxy.disconnect_at_request(op, nth, fate);
        let node = set(&format!("{version}")).await.unwrap();
        assert_eq!(usize::try_from(node.stat.version), Ok(version), "{fate:?}");
        assert_eq!(node.stat.mzxid, node.zxid);
        assert_eq!(node.path.as_str(), path);
    }
    client.delete(&path).await.unwrap();
    for fate in [RequestFate::Withheld, RequestFate::Delivered] {
        proxy.disconnect_at_request(OpCode::CREATE2, 1, fate);
        assert_eq!(set("new").await.unwrap().stat.version, 0, "{fate:?}");
        client.delete(&path).await.unwrap();
    }
}

/// Another client writes to the node between our first attempt and our retry. The retry may
/// overwrite that write only if our first attempt was not applied.
#[tokio::test]
async fn or_set_data_retry_does_not_overwrite_later_write() {
    let fixture = fixture("others").await;
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    let other = fixture.client().await;
    other.create(&fixture.path, "").await.unwrap();
    for fate in [RequestFate::Withheld, RequestFate::Delivered] {
        client.sync(&fixture.path).await.unwrap();
        let before = synced_stat(&other, &fixture.path).await.unwrap().version;
        proxy.refuse(true);
        proxy.disconnect_at_request(OpCode::SET_DATA, 1, fate);
        let setting = tokio::spawn({
            let (client, path) = (client.clone(), fixture.path.clone());
            async move { client.create(&path, "ours").or_set_data().await }
        });
        let version_at_disconnect = before + i32::from(fate == RequestFate::Delivered);
        eventually("the connection is dropped", WAIT_TIMEOUT, async || {
            let current = synced_stat(&other, &fixture.path).await.unwrap().version;
            (proxy.open() == 0 && current == version_at_disconnect).then_some(())
        })
        .await;
        other.set_data(&fixture.path, "theirs").await.unwrap();
        proxy.refuse(false);
        let set = with_timeout(setting).await.unwrap();
        if fate == RequestFate::Withheld {
            // Our first attempt was not applied, so the retry applies our write after the other
            // client's.
            assert_eq!(set.unwrap().stat.version, version_at_disconnect + 2);
        } else {
            // The version advanced by two, so the client cannot tell whether its own write was
            // applied.
            let error = set.unwrap_err();
            assert_eq!(error.outcome(), Outcome::Unknown, "{error}");
            let current = other.get_data(&fixture.path).await.unwrap();
            assert_eq!(current.data, "theirs");
        }
    }
}

/// `or_set_data` must complete even while other tasks write to the node constantly. A simple
/// compare-and-set loop would never succeed under this much contention.
#[tokio::test]
async fn or_set_data_completes_under_write_contention() {
    let fixture = fixture("busy").await;
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    let other = fixture.client().await;
    other.create(&fixture.path, "").await.unwrap();
    let mut writers = JoinSet::new();
    for _ in 0..64 {
        let (other, path) = (other.clone(), fixture.path.clone());
        writers.spawn(async move {
            loop {
                other.set_data(&path, "theirs").await.unwrap();
            }
        });
    }
    for _ in 0..20 {
        let before = proxy.requests().len();
        let create = client.create(&fixture.path, "ours").or_set_data();
        with_timeout(create.send()).await.unwrap();
        let sent = proxy.requests().split_off(before);
        let sets = sent.iter().filter(|op| **op == OpCode::SET_DATA).count();
        assert!(sets <= 9, "{sets}");
    }
    writers.shutdown().await;
}

/// The node would disappear with the other session, which may belong to a killed process.
#[tokio::test]
async fn ephemeral_or_set_data_fails_on_node_of_another_session() {
    let fixture = fixture("foreign-owner").await;
    let client = fixture.client().await;
    let other = fixture.client().await;
    let create = other.create(&fixture.path, "theirs");
    let theirs = create.mode(CreateMode::Ephemeral).await.unwrap();
    assert_eq!(synced_stat(&client, &fixture.path).await, Some(theirs.stat));

    let create = client.create(&fixture.path, "ours").or_set_data();
    let result = create.mode(CreateMode::Ephemeral).await;
    assert_code(result, ErrorCode::NODE_EXISTS, Outcome::NotDone);
    assert_eq!(synced_stat(&other, &fixture.path).await, Some(theirs.stat));
}

#[tokio::test]
async fn or_set_data_overwrites_node_in_every_other_case() {
    use CreateMode::{Container, Ephemeral, Persistent};

    let fixture = fixture("owners").await;
    let client = fixture.client().await;
    let other = fixture.client().await;
    for (name, creator, existing_mode, mode) in [
        ("own", &client, Ephemeral, Ephemeral),
        ("persistent", &other, Persistent, Ephemeral),
        ("container", &other, Container, Ephemeral),
        ("foreign", &other, Ephemeral, Persistent),
    ] {
        let path = format!("{}/{name}", fixture.path);
        let create = creator.create(&path, "old").with_parents();
        let old = create.mode(existing_mode).await.unwrap().stat;
        let create = client.create(&path, "new").or_set_data();
        let new = create.mode(mode).await.unwrap().stat;
        assert_eq!((new.czxid, new.version), (old.czxid, 1), "{name}");
    }
}

#[tokio::test]
async fn path_based_acls_apply_to_parent_nodes_transactions_and_recipes() {
    let fixture = fixture("acl").await;
    let client = fixture.client().await;
    client.add_auth("digest", "bob:secret").await.unwrap();
    let secret = format!("{}/secret", fixture.path);
    let client = client.with_acl_by_path({
        let secret = secret.clone();
        move |path| match path.starts_with(&secret) {
            true => vec![Acl::creator_all()],
            false => vec![Acl::open_unsafe()],
        }
    });
    let is_open = async |path: &str| {
        let acl = client.get_acl(path).await.unwrap().acl;
        acl == [Acl::open_unsafe()]
    };
    let namespace = client.with_namespace(&fixture.path).unwrap();
    let create = namespace.create("/secret/a/b", "").with_parents();
    create.await.unwrap();
    let mut multi = namespace.multi();
    multi.create("/secret/c", "");
    multi.create("/open", "");
    let explicit = multi.create("/secret/open", "");
    explicit.acl(vec![Acl::open_unsafe()]);
    multi.commit().await.unwrap();
    for (path, expected) in [
        ("", true),
        ("/secret", false),
        ("/secret/a", false),
        ("/secret/a/b", false),
        ("/secret/c", false),
        ("/open", true),
        ("/secret/open", true),
    ] {
        let path = format!("{}{path}", fixture.path);
        assert_eq!(is_open(&path).await, expected, "{path}");
    }

    // Recipes use the client's ACLs for their own nodes and for the parents that they create.
    let mutex = InterProcessMutex::new(&client, format!("{secret}/lock")).unwrap();
    let guard = with_timeout(mutex.acquire()).await.unwrap();
    let node = mutex.participants().await.unwrap().remove(0).path;
    assert!(!is_open(node.as_str()).await && !is_open(mutex.path().as_str()).await);
    guard.release().await.unwrap();
}

fn violation(error: &Error) -> &SchemaViolation {
    let ErrorKind::InvalidRequest(reason) = error.kind() else {
        panic!("{error}");
    };
    assert_eq!(error.outcome(), Outcome::NotDone);
    reason
        .downcast_ref()
        .expect("reason should be a SchemaViolation")
}

#[tokio::test]
async fn request_is_rejected_locally_if_it_violates_schema() {
    let fixture = fixture("schemas").await;
    let (plain, proxy) = fixture.proxied(LONG_SESSION).await;
    let schema = |name: &str, path: &str| Schema::new(name, &[&fixture.path, path].concat());
    let is_number = |_: &str, data: &[u8]| match data.iter().all(u8::is_ascii_digit) {
        true => Ok(()),
        false => Err("data is not a number".to_owned()),
    };
    let schemas = [
        schema("limits", "/limits/**")
            .unwrap()
            .data(is_number)
            .cannot_be_deleted(),
        schema("workers", "/workers/*")
            .unwrap()
            .ephemeral(Allowance::Must)
            .cannot_be_watched(),
    ];
    let client = plain.with_schemas(SchemaSet::new(schemas));
    let path = |name: &str| format!("{}/{name}", fixture.path);
    let (limit, worker) = (path("limits/a"), path("workers/a"));
    client.create(&limit, "7").with_parents().await.unwrap();
    plain.create(path("workers"), "").await.unwrap();
    client
        .create(&worker, "")
        .mode(CreateMode::Ephemeral)
        .await
        .unwrap();

    let sent = proxy.requests().len();
    let assert_violation = |error: Error, schema: &str, path: &str, reason: &str| {
        assert_eq!(violation(&error).schema, schema, "{error}");
        assert_eq!(error.path(), Some(path), "{error}");
        assert!(error.to_string().contains(reason), "{error}");
    };
    let error = client.create(path("limits/b"), "b").await.unwrap_err();
    assert_violation(error, "limits", &path("limits/b"), "data is not a number");
    let error = client.set_data(&limit, "b").await.unwrap_err();
    assert_violation(error, "limits", &limit, "data is not a number");
    let error = client.create(&limit, "b").or_set_data().await.unwrap_err();
    assert_violation(error, "limits", &limit, "data is not a number");
    let error = client.delete(&limit).await.unwrap_err();
    assert_violation(error, "limits", &limit, "cannot be deleted");
    let error = client.create(path("workers/b"), "").await.unwrap_err();
    assert_violation(error, "workers", &path("workers/b"), "must be ephemeral");
    for error in [
        client.get_data(&worker).watch().await.unwrap_err(),
        client.exists(&worker).watch().await.unwrap_err(),
        client.get_children(&worker).watch().await.unwrap_err(),
        client.watch(&worker).await.unwrap_err(),
    ] {
        assert_violation(error, "workers", &worker, "cannot be watched");
    }
    let namespace = client.with_namespace(&fixture.path).unwrap();
    let mut multi = namespace.multi();
    multi.set_data("/limits/a", "8");
    multi.delete("/limits/a");
    let failed = multi.commit().await.unwrap_err();
    assert_eq!(failed.failed_index(), Some(1));
    assert_violation(
        failed.error().clone(),
        "limits",
        "/limits/a",
        "cannot be deleted",
    );
    let requests = proxy.requests().split_off(sent);
    assert!(
        requests.iter().all(|op| *op == OpCode::PING),
        "{requests:?}"
    );

    // A recursive delete that violates a schema deletes nothing.
    let error = client
        .delete(&fixture.path)
        .with_children()
        .await
        .unwrap_err();
    assert_eq!(violation(&error).schema, "limits", "{error}");
    assert!(exists(&client, &worker).await && exists(&client, &limit).await);
    client.set_data(&limit, "8").await.unwrap();
    client.delete(&worker).await.unwrap();
}

async fn exists(client: &Client, path: &str) -> bool {
    client.exists(path).await.unwrap().is_some()
}
