//! Tests for `CuratorCache` contents and change events.

use testkit::wait::with_timeout;
use tests::cache_checker::{ChangeReplayer, server_nodes, snapshot_nodes};
use tests::recipe_fixture::{LONG_SESSION, RecipeFixture};
use zk_client::{Acl, ErrorCode, Id, OpCode, Perms};
use zk_recipes::{CacheState, CuratorCache, ErrorKind, Group};

async fn fixture(test: &str) -> RecipeFixture {
    RecipeFixture::new(&format!("cache-{test}")).await
}

/// Regression test for CURATOR-388. The cache must keep working if its root node does not exist
/// yet, or is deleted and recreated.
#[tokio::test]
async fn curator_388_cache_tracks_server_and_reports_each_change() {
    let fixture = fixture("life").await;
    let writer = fixture.client().await;
    let root = &fixture.path;
    let client = fixture.client().await;
    // Start the cache before the root exists.
    let cache = CuratorCache::start(&client, root).unwrap();
    with_timeout(cache.wait_live()).await.unwrap();
    assert!(cache.snapshot().is_empty() && cache.get(root).is_none());
    let mut reader = ChangeReplayer::new(cache.changes());
    assert_eq!(reader.wait_live().await, ["live"]);
    for _ in 0..2 {
        let (a, b) = (&format!("{root}/a"), &format!("{root}/a/b"));
        writer.create(b, "1").with_parents().await.unwrap();
        let events = reader
            .wait_for_nodes(&server_nodes(&writer, root).await)
            .await;
        assert_eq!(events, [root, a, b].map(|path| format!("+ {path}")));
        with_timeout(cache.sync()).await.unwrap();
        let snapshot = cache.snapshot();
        assert_eq!(
            (snapshot.len(), snapshot.get(b).unwrap().data()),
            (3, &b"1"[..])
        );
        assert_eq!(cache.children(a), [snapshot.get(b).unwrap()]);
        assert_eq!(
            (
                cache.children(a)[0].name(),
                &*cache.children(a)[0].path().to_string()
            ),
            ("b", &**b)
        );

        writer.set_data(b, "2").await.unwrap();
        let events = reader
            .wait_for_nodes(&server_nodes(&writer, root).await)
            .await;
        assert_eq!(events, [format!("= {b}")]);
        assert_eq!(cache.get(b).unwrap().data(), b"2");
        assert_eq!(cache.get(b).unwrap().stat().version, 1);

        writer.delete(root).with_children().await.unwrap();
        let events = reader
            .wait_for_nodes(&server_nodes(&writer, root).await)
            .await;
        assert_eq!(events, [b, a, root].map(|path| format!("- {path}")));
        assert!(cache.snapshot().is_empty() && cache.children(a).is_empty());
        assert_eq!(snapshot.get(b).unwrap().data(), b"1");
    }
    assert!(cache.state().is_live());
    drop((cache, reader));
    fixture.wait_clean(&writer).await;
    assert_eq!(client.exists(root).await.unwrap(), None);
}

/// Tests the configurations that correspond to Curator's `NodeCache` and `PathChildrenCache`, using
/// a namespaced client.
#[tokio::test]
async fn cache_honors_max_depth_and_without_data_options() {
    let fixture = fixture("depth").await;
    let writer = fixture.client().await;
    let path = |suffix: &str| format!("{}/top{suffix}", fixture.path);
    writer
        .create(path("/a/b/c"), "data")
        .with_parents()
        .await
        .unwrap();
    let client = fixture.client().await;
    let client = client.with_namespace(&fixture.path).unwrap();
    let start = |depth| {
        let cache = CuratorCache::builder(&client, "/top");
        cache.max_depth(depth).start().unwrap()
    };
    let caches = [start(0), start(1), start(2), start(usize::MAX)];
    let without_data = CuratorCache::builder(&client, "/top")
        .without_data()
        .start()
        .unwrap();
    let names = ["/top", "/top/a", "/top/a/b", "/top/a/b/c"];
    for round in 0..2 {
        for (cache, len) in caches.iter().zip(1..) {
            with_timeout(cache.sync()).await.unwrap();
            let found = cache.snapshot();
            let found: Vec<_> = found.iter().map(|node| node.path().to_string()).collect();
            assert_eq!(found, names[..len], "round {round}");
        }
        with_timeout(without_data.sync()).await.unwrap();
        let node = without_data.get("/top/a/b/c").unwrap();
        assert_eq!((node.data(), node.stat().data_length), (&[][..], 4));
        // Changes below a cache's maximum depth must not affect it.
        writer.delete(path("/a/b")).with_children().await.unwrap();
        writer
            .create(path("/a/b/c"), "data")
            .with_parents()
            .await
            .unwrap();
    }
    assert!(caches.iter().all(|cache| cache.path().as_str() == "/top"));
}

#[tokio::test]
async fn unreadable_nodes_are_omitted() {
    let fixture = fixture("acl").await;
    let writer = fixture.client().await;
    let root = &fixture.path;
    let unreadable = || {
        vec![Acl {
            perms: Perms(Perms::ALL.0 & !Perms::READ.0),
            id: Id::anyone(),
        }]
    };
    let secret = format!("{root}/secret");
    writer.create(root, "").await.unwrap();
    writer.create(&secret, "").acl(unreadable()).await.unwrap();
    writer.create(format!("{secret}/below"), "").await.unwrap();
    let client = fixture.client().await;
    let cache = CuratorCache::start(&client, root).unwrap();
    with_timeout(cache.wait_live()).await.unwrap();
    writer
        .set_data(format!("{secret}/below"), "")
        .await
        .unwrap();
    writer.create(format!("{root}/open"), "").await.unwrap();
    with_timeout(cache.sync()).await.unwrap();
    let found = cache.snapshot();
    let found: Vec<_> = found.iter().map(|node| node.path().to_string()).collect();
    assert_eq!(found, [root.clone(), format!("{root}/open")]);

    // A cache with an unreadable root reports the error and keeps retrying.
    let denied = CuratorCache::start(&client, &secret).unwrap();
    let error = with_timeout(denied.wait_live()).await.unwrap_err();
    assert_eq!(error.code(), Some(ErrorCode::NO_AUTH), "{error}");
    assert!(matches!(denied.state(), CacheState::Refused(_)));
    assert!(with_timeout(denied.sync()).await.is_err());
    writer
        .set_acl(&secret, vec![Acl::open_unsafe()])
        .await
        .unwrap();
    let mut reader = ChangeReplayer::new(denied.changes());
    reader
        .wait_for_nodes(&server_nodes(&writer, &secret).await)
        .await;
    assert!(denied.state().is_live());
    writer.delete(root).with_children().await.unwrap();
}

/// The cache batches its reads. It must still load when a full batch exceeds the reply size limit,
/// as long as each individual node fits.
#[tokio::test]
async fn cache_loads_all_nodes_with_small_reply_limit() {
    const NODE_BYTES: usize = 60_000;
    let fixture = fixture("small-replies").await;
    let writer = fixture.client().await;
    let path = |number: usize| format!("{}/{number:02}", fixture.path);
    for number in 0..30 {
        let create = writer.create(path(number), vec![7; NODE_BYTES]);
        create.with_parents().await.unwrap();
    }
    writer.sync(&fixture.path).await.unwrap();
    let limited = fixture.server.builder(LONG_SESSION);
    let limited = limited.max_reply_bytes(0).connect().await.unwrap();
    limited.sync(&fixture.path).await.unwrap();
    let cache = CuratorCache::start(&limited, &fixture.path).unwrap();
    with_timeout(cache.wait_live()).await.unwrap();
    assert_eq!(cache.snapshot().len(), 31);
    writer.set_data(path(3), "new").await.unwrap();
    with_timeout(cache.sync()).await.unwrap();
    assert_eq!(cache.get(path(3)).unwrap().data(), b"new");
    assert_eq!(cache.get(path(4)).unwrap().data().len(), NODE_BYTES);

    let group = Group::new(&limited, &fixture.path).unwrap();
    assert_eq!(with_timeout(group.members()).await.unwrap().len(), 30);
}

/// Regression test for CURATOR-690. The cache must handle a node with more than 65,535 children.
#[tokio::test]
#[ignore = "slow: 70,000 nodes"]
async fn curator_690_cache_loads_70000_children_in_batches() {
    const CHILDREN: usize = 70_000;
    let fixture = fixture("many").await;
    let writer = fixture.client().await;
    let root = &fixture.path;
    writer.create(root, "").await.unwrap();
    for first in (0..CHILDREN).step_by(1000) {
        let mut multi = writer.multi();
        for number in first..first + 1000 {
            multi.create(format!("{root}/{number}"), number.to_string());
        }
        multi.commit().await.unwrap();
    }
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    let cache = CuratorCache::start(&client, root).unwrap();
    with_timeout(cache.wait_live()).await.unwrap();
    let found = cache.snapshot();
    assert_eq!(found.len(), 1 + CHILDREN);
    for number in 0..CHILDREN {
        let node = found.get(format!("{root}/{number}")).unwrap();
        assert_eq!(node.data(), number.to_string().as_bytes());
    }
    let reads = proxy.requests();
    let reads = reads.iter().filter(|op| **op != OpCode::PING).count();
    assert!(reads < CHILDREN / 30, "{reads} requests");
    drop(cache);
    writer.delete(root).with_children().await.unwrap();
}

#[tokio::test]
async fn slow_reader_receives_coalesced_changes() {
    let fixture = fixture("slow").await;
    let (client, writer) = (fixture.client().await, fixture.client().await);
    let root = &fixture.path;
    let path = |name: &str| format!("{root}/{name}");
    writer.create(path("a"), "").with_parents().await.unwrap();
    writer.create(path("b"), "").await.unwrap();
    // In an ensemble, the cache's server may lag behind the writer's.
    client.sync(root).await.unwrap();
    let cache = CuratorCache::start(&client, root).unwrap();
    let (mut fast, mut slow) = (
        ChangeReplayer::new(cache.changes()),
        ChangeReplayer::new(cache.changes()),
    );
    fast.wait_live().await;
    slow.wait_live().await;
    for number in 0..300 {
        writer
            .set_data(path("a"), number.to_string())
            .await
            .unwrap();
        writer.delete(path("b")).await.unwrap();
        writer.create(path("b"), number.to_string()).await.unwrap();
        writer.create(path("c"), "").await.unwrap();
        writer.delete(path("c")).await.unwrap();
    }
    let expected = server_nodes(&writer, root).await;
    fast.wait_for_nodes(&expected).await;
    with_timeout(cache.sync()).await.unwrap();
    let [a, b] = ["a", "b"].map(path);
    let events = [format!("- {b}"), format!("= {a}"), format!("+ {b}")];
    assert_eq!(slow.wait_for_nodes(&expected).await, events);
    assert_eq!(snapshot_nodes(&cache.snapshot()), expected);
    drop((cache, fast, slow));
    writer.delete(root).with_children().await.unwrap();
    fixture.wait_clean(&writer).await;
}

/// Regression test for CURATOR-476. Also checks that a stopped cache leaves no watches behind.
#[tokio::test]
async fn curator_476_cache_stops_when_it_or_its_client_is_closed() {
    let fixture = fixture("end").await;
    let (client, writer) = (fixture.client().await, fixture.client().await);
    writer.create(&fixture.path, "on").await.unwrap();
    client.sync(&fixture.path).await.unwrap();
    let error = CuratorCache::start(&client, "a").unwrap_err();
    assert!(matches!(error.kind(), ErrorKind::BadPath(_)), "{error}");
    let cache = CuratorCache::start(&client, &fixture.path).unwrap();
    let clone = cache.clone();
    with_timeout(cache.wait_live()).await.unwrap();
    let (mut changes, snapshot) = (cache.changes(), cache.snapshot());
    drop(cache);
    assert!(clone.state().is_live());
    with_timeout(clone.close()).await.unwrap();
    assert!(matches!(clone.state(), CacheState::Closed));
    assert!(clone.wait_live().await.unwrap_err().is_closed());
    assert!(clone.sync().await.unwrap_err().is_closed());
    clone.close().await.unwrap();
    // The stream delivers pending changes before it ends.
    assert!(with_timeout(changes.next()).await.unwrap().is_ok());
    while with_timeout(changes.next()).await.is_some() {}
    assert_eq!(snapshot.get(&fixture.path).unwrap().data(), b"on");

    let cache = CuratorCache::start(&client, &fixture.path).unwrap();
    with_timeout(cache.wait_live()).await.unwrap();
    let mut changes = cache.changes();
    client.close().await.unwrap();
    let last = loop {
        match with_timeout(changes.next()).await.unwrap() {
            Ok(_) => {}
            Err(error) => break error,
        }
    };
    assert!(last.is_closed(), "{last}");
    assert!(with_timeout(changes.next()).await.is_none());
    assert!(matches!(cache.state(), CacheState::Closed));
    assert!(with_timeout(cache.sync()).await.unwrap_err().is_closed());
    assert_eq!(cache.get(&fixture.path).unwrap().data(), b"on");
    writer.delete(&fixture.path).await.unwrap();
    fixture.wait_clean(&writer).await;
}

#[tokio::test]
async fn change_stream_keeps_cache_running_until_it_is_dropped() {
    let fixture = fixture("stream-only").await;
    let client = fixture.client().await;
    let changes = CuratorCache::start(&client, &fixture.path)
        .unwrap()
        .changes();
    let mut reader = ChangeReplayer::new(changes);
    reader.wait_live().await;
    client.create(&fixture.path, "").await.unwrap();
    let nodes = server_nodes(&client, &fixture.path).await;
    assert_eq!(
        reader.wait_for_nodes(&nodes).await,
        [format!("+ {}", fixture.path)]
    );
    drop(reader);
    fixture.wait_clean(&client).await;
}

#[tokio::test]
async fn oversized_nodes_are_omitted() {
    let fixture = fixture("oversized").await;
    let writer = fixture.client().await;
    let path = |name: &str| format!("{}/{name}", fixture.path);
    writer
        .create(path("small"), "")
        .with_parents()
        .await
        .unwrap();
    writer.create(path("large"), vec![7; 10_000]).await.unwrap();
    for number in 0..10 {
        let child = path(&format!("wide/{number:01000}"));
        writer.create(child, "").with_parents().await.unwrap();
    }
    let limited = fixture.server.builder(LONG_SESSION).max_request_bytes(2000);
    let limited = limited.max_reply_bytes(0).connect().await.unwrap();
    limited.sync(&fixture.path).await.unwrap();
    let cache = CuratorCache::start(&limited, &fixture.path).unwrap();
    with_timeout(cache.wait_live()).await.unwrap();
    let children = cache.children(&fixture.path);
    assert_eq!(
        Vec::from_iter(children.iter().map(|node| node.name())),
        ["small"]
    );
}
