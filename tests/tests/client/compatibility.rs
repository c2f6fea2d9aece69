//! Tests for servers that lack an operation, close the connection on a request, or must not be
//! given container nodes.

use std::assert_matches;
use std::time::Duration;

use testkit::options::Options;
use testkit::proxy::{Proxy, RequestFate};
use testkit::wait::{WAIT_TIMEOUT, eventually, with_timeout};
use tests::recipe_fixture::{LONG_SESSION, RecipeFixture};
use tests::server::{Connect as _, TestServer};
use zk_client::__private::{BuilderExt as _, ClientExt as _};
use zk_client::retry::RetryForever;
use zk_client::{Client, CreateMode, ErrorCode, ErrorKind, OpCode, Outcome, SaslConfig, ZPath};
use zk_recipes::InterProcessMutex;
use zk_recipes::cache::{CacheState, CuratorCache, PersistentWatcher};
use zk_recipes::nodes::PersistentNode;

/// Starts ten caches and a watcher on a server older than 3.6, while the client keeps writing.
async fn assert_caches_are_refused(
    client: &Client,
    proxy: &Proxy,
    path: &str,
) -> Vec<CuratorCache> {
    client.create(path, "").await.unwrap();
    // Without latency, the write loop would keep virtual time from advancing.
    proxy.latency(Duration::from_millis(1));
    let mut errors = client.background_errors();
    let caches = Vec::from_iter((0..10).map(|_| CuratorCache::start(client, path).unwrap()));
    let refused = async {
        for cache in &caches {
            let error = with_timeout(cache.wait_live()).await.unwrap_err();
            assert!(error.to_string().contains("ZooKeeper 3.6"), "{error}");
            assert_matches!(cache.state(), CacheState::Refused(_));
        }
        let error = PersistentWatcher::start(client, path).await.unwrap_err();
        assert_eq!(error.code(), Some(ErrorCode::UNIMPLEMENTED));
        let error = client.get_ephemerals(path).await.unwrap_err();
        assert!(error.to_string().contains("ZooKeeper 3.6"), "{error}");
        let error = client.who_am_i().await.unwrap_err();
        assert!(error.to_string().contains("ZooKeeper 3.7"), "{error}");
        // Span several of the caches' retries.
        tokio::time::sleep(Duration::from_secs(1)).await;
    };
    let writes = async {
        loop {
            client.set_data(path, "").await.unwrap();
        }
    };
    tokio::select! {
        biased;
        () = writes => {}
        () = refused => {}
    }
    assert_eq!(proxy.accepted(), 2, "the client should reconnect once");
    for _ in &caches {
        with_timeout(errors.next()).await.unwrap();
    }
    let repeated = tokio::time::timeout(Duration::ZERO, errors.next()).await;
    assert!(repeated.is_err(), "each cache should report the error once");
    caches
}

#[tokio::test]
async fn old_server_costs_one_reconnect_and_caches_recover_after_upgrade() {
    let fixture = RecipeFixture::new("compatibility-old").await;
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    proxy.emulate_pre_3_6(true);
    let caches = assert_caches_are_refused(&client, &proxy, &fixture.path).await;
    proxy.emulate_pre_3_6(false);
    proxy.disconnect_all();
    eventually("every cache is live", WAIT_TIMEOUT, async || {
        caches
            .iter()
            .all(|cache| cache.state().is_live())
            .then_some(())
    })
    .await;
}

#[tokio::test]
async fn clickhouse_keeper_serves_reads_and_gets_no_other_request() {
    let fixture = RecipeFixture::new("compatibility-keeper").await;
    let (writer, _writer_proxy) = fixture.proxied(LONG_SESSION).await;
    let path = fixture.path.as_str();
    writer.create(path, "old").await.unwrap();
    let proxy = fixture.server.proxy();
    proxy.emulate_keeper();
    // The first request is queued before the handshake.
    let client = proxy.builder(LONG_SESSION).start().unwrap();
    for error in [
        client.create(format!("{path}/a"), "").await.unwrap_err(),
        client.delete(path).await.unwrap_err(),
        client.watch(path).recursive().await.unwrap_err(),
        client.get_ephemerals(path).await.unwrap_err(),
    ] {
        assert!(error.to_string().contains("ClickHouse Keeper"), "{error}");
        assert!(!error.is_transient() && error.outcome() == Outcome::NotDone);
    }
    // Elsewhere, dropping a watch sends `removeWatches`.
    drop(client.get_children(path).watch().await.unwrap());
    let (node, changed) = client.get_data(path).watch().await.unwrap();
    assert_eq!(node.data, "old");
    writer.set_data(path, "new").await.unwrap();
    with_timeout(changed).await;
    assert_eq!(client.get_data(path).await.unwrap().data, "new");
    assert_eq!(proxy.accepted(), 1);

    // ZooKeeper takes over the address. It reports the expiry with a password of zeros too.
    proxy.heal();
    proxy.disconnect_all();
    client.sync(path).await.unwrap();
    client.delete(path).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn sasl_login_fails_at_once_on_clickhouse_keeper() {
    let server = TestServer::simulated(Duration::from_secs(1));
    let proxy = server.proxy();
    proxy.emulate_keeper();
    let sasl = SaslConfig::digest_md5("app", "secret");
    let builder = proxy.builder(LONG_SESSION).sasl(sasl);
    let error = builder.connect().await.unwrap_err();
    assert!(error.to_string().contains("ClickHouse Keeper"), "{error}");
    assert_eq!((proxy.accepted(), proxy.requests()), (1, vec![]));
}

fn is_oversized(error: &zk_client::Error) -> bool {
    matches!(error.kind(), ErrorKind::RequestClosesConnection { .. }) && !error.is_transient()
}

/// The server closes the connection on a request that the client's own limit allows.
#[tokio::test]
async fn request_over_server_limit_fails_under_unlimited_retries() {
    let options = Options::default().set("jute.maxbuffer", 10_000);
    let server = TestServer::real(options).await;
    let builder = server.builder(LONG_SESSION).without_reconnect_jitter();
    let client = builder.retry(RetryForever::new(Duration::from_millis(1)));
    let client = client.connect().await.unwrap();
    let session = client.session_id();
    let oversized = client.with_default_data(vec![7; 20_000]);
    let mut errors = client.background_errors();
    let failures = async {
        let mutex = InterProcessMutex::new(&oversized, "/lock").unwrap();
        let error = with_timeout(mutex.acquire()).await.unwrap_err();
        assert!(error.client_error().is_some_and(is_oversized), "{error}");

        let _node = PersistentNode::start(&client, "/node", oversized.default_data()).unwrap();
        let error = with_timeout(errors.next()).await.unwrap();
        assert!(error.to_string().contains("jute.maxbuffer"), "{error}");

        let path = "/a".repeat(20_000);
        client.delete_unique_in_background(ZPath::new(&path).unwrap());
        while !with_timeout(errors.next())
            .await
            .unwrap()
            .context
            .contains("delete")
        {}
    };
    let innocent = async {
        loop {
            client.exists("/").await.unwrap();
        }
    };
    tokio::select! {
        biased;
        () = innocent => {}
        () = failures => {}
    }
    assert_eq!(client.session_id(), session);
}

#[tokio::test]
async fn client_without_containers_creates_persistent_nodes() {
    let fixture = RecipeFixture::new("compatibility-containers").await;
    let proxy = fixture.server.proxy();
    let builder = proxy.builder(LONG_SESSION).without_containers();
    let client = builder.connect().await.unwrap();
    let client = client.with_namespace(&fixture.path).unwrap();
    client.ensure_namespace().await.unwrap();
    let mutex = InterProcessMutex::new(&client, "/locks/a").unwrap();
    mutex.acquire().await.unwrap().release().await.unwrap();
    let create = client.create("/explicit", "").mode(CreateMode::Container);
    create.await.unwrap();
    assert!(!proxy.requests().contains(&OpCode::CREATE_CONTAINER));
}

#[tokio::test]
async fn large_request_within_server_limit_outlasts_a_run_of_closed_connections() {
    let fixture = RecipeFixture::new("compatibility-flaky").await;
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    let client = client.with_namespace(&fixture.path).unwrap();
    for nth in 1..=12 {
        proxy.disconnect_at_request(OpCode::CREATE2, nth, RequestFate::Withheld);
    }
    let large = client.with_default_data(vec![7; 20_000]);
    let mutex = InterProcessMutex::new(&large, "/lock").unwrap();
    drop(with_timeout(mutex.acquire()).await.unwrap());
    assert_eq!(proxy.accepted(), 1 + 12);
}
