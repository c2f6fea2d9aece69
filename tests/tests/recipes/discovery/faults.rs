//! Fault tests for `ServiceDiscovery`. Disconnects, lost replies and session expiry must not cause
//! spurious changes.

use std::time::SystemTime;

use testkit::cancel::{drop_at, drop_points};
use testkit::proxy::{Direction, RequestFate};
use testkit::wait::{WAIT_TIMEOUT, eventually, with_timeout};
use tests::recipe_fixture::{LONG_SESSION, RecipeFixture, synced_stat, wait_state};
use zk_client::{Client, EventKind, OpCode};
use zk_recipes::{CacheState, ServiceChange, ServiceChanges, ServiceDiscovery, ServiceInstance};

async fn fixture(test: &str) -> RecipeFixture {
    RecipeFixture::new(&format!("discovery-{test}")).await
}

fn discovery(fixture: &RecipeFixture, client: &Client) -> ServiceDiscovery {
    ServiceDiscovery::new(client, &fixture.path).unwrap()
}

fn instance(id: &str, port: u16) -> ServiceInstance {
    let instance = ServiceInstance::builder("web").id(id).port(port);
    instance.registration_time(SystemTime::UNIX_EPOCH).build()
}

async fn next_change(changes: &mut ServiceChanges) -> ServiceChange {
    with_timeout(changes.next()).await.unwrap().unwrap()
}

/// Drops the connection and waits for the client to reconnect.
macro_rules! reconnect {
    ($client:expr, $proxy:expr) => {
        $proxy.refuse(true);
        $proxy.disconnect_all();
        wait_state($client, |state| !state.is_connected()).await;
        $proxy.refuse(false);
        wait_state($client, |state| state.is_connected()).await;
    };
}

#[tokio::test]
async fn curator_320_reconnect_does_not_reregister_instance() {
    let fixture = fixture("flaps").await;
    let observer = fixture.client().await;
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    let ada = discovery(&fixture, &client)
        .register(instance("ada", 1))
        .unwrap();
    with_timeout(ada.wait_created()).await.unwrap();
    let path = ada.path().as_str().to_owned();
    let created = synced_stat(&observer, &path).await.unwrap().czxid;
    let mut changes = discovery(&fixture, &observer)
        .cache("web")
        .unwrap()
        .changes();
    assert_eq!(next_change(&mut changes).await.added.len(), 1);
    let mut events = observer.watch(&fixture.path).recursive().await.unwrap();
    for _ in 0..5 {
        reconnect!(&client, proxy);
    }
    // This update is ordered after any writes that the reconnects triggered.
    with_timeout(ada.update(instance("ada", 2))).await.unwrap();
    let event = with_timeout(events.next()).await.unwrap();
    assert_eq!(
        (event.kind, event.path.as_str()),
        (EventKind::DataChanged, &*path)
    );
    let change = next_change(&mut changes).await;
    assert_eq!(change.changed[0].port, Some(2));
    assert!(change.added.is_empty() && change.removed.is_empty());
    assert_eq!(synced_stat(&observer, &path).await.unwrap().czxid, created);
}

/// The instance must be re-registered with its latest data, not its initial data.
#[tokio::test]
async fn curator_181_fs_r19_latest_data_is_reregistered_after_expiry() {
    let fixture = fixture("session").await;
    let observer = fixture.client().await;
    let client = fixture.client().await;
    let ada = discovery(&fixture, &client)
        .register(instance("ada", 1))
        .unwrap();
    with_timeout(ada.update(instance("ada", 2))).await.unwrap();
    let mut changes = discovery(&fixture, &observer)
        .cache("web")
        .unwrap()
        .changes();
    while next_change(&mut changes).await.instances.is_empty() {}
    for _ in 0..3 {
        let session = client.session_id();
        fixture.kill_session(&client).await;
        let owner = eventually(
            "the instance is re-registered in the new session",
            WAIT_TIMEOUT,
            async || {
                let node = observer.exists(ada.path()).await.unwrap()?;
                (node.ephemeral_owner != session).then_some(node.ephemeral_owner)
            },
        );
        assert_eq!(owner.await, client.session_id());
    }
    with_timeout(ada.update(instance("ada", 3))).await.unwrap();
    // The observer never sees the initial port again, and converges to the latest one.
    loop {
        let change = next_change(&mut changes).await;
        match change.instances.first().and_then(|instance| instance.port) {
            Some(3) => break,
            port => assert!([None, Some(2)].contains(&port), "{change:?}"),
        }
    }
}

#[tokio::test]
async fn curator_175_registration_started_while_disconnected_completes_after_reconnect() {
    let fixture = fixture("offline").await;
    let observer = fixture.client().await;
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    proxy.refuse(true);
    proxy.disconnect_all();
    wait_state(&client, |state| !state.is_connected()).await;
    let discovery = discovery(&fixture, &client);
    let ada = discovery.register(instance("ada", 1)).unwrap();
    let web = discovery.provider("web").start().unwrap();
    assert!(matches!(web.cache().state(), CacheState::Loading));
    let first = web.instance();
    let connect = async {
        proxy.refuse(false);
        ada.wait_created().await.unwrap();
    };
    let (first, ()) = with_timeout(async { tokio::join!(first, connect) }).await;
    // The lookup races with the registration, so it may or may not find the instance.
    first.unwrap();
    with_timeout(web.cache().sync()).await.unwrap();
    assert_eq!(web.instance().await.unwrap().unwrap().id, "ada");
    assert!(synced_stat(&observer, ada.path()).await.is_some());
}

/// Regression test for CURATOR-164 and CURATOR-617.
#[tokio::test]
async fn curator_164_instance_stays_unregistered_after_connection_loss() {
    let fixture = fixture("unregister").await;
    let observer = fixture.client().await;
    for op in [OpCode::CREATE2, OpCode::EXISTS, OpCode::DELETE] {
        for fate in [RequestFate::Delivered, RequestFate::Withheld] {
            let (client, proxy) = fixture.proxied(LONG_SESSION).await;
            proxy.disconnect_at_request(op, 1, fate);
            let ada = discovery(&fixture, &client)
                .register(instance("ada", 1))
                .unwrap();
            if op == OpCode::DELETE {
                with_timeout(ada.wait_created()).await.unwrap();
            }
            let path = ada.path().as_str().to_owned();
            with_timeout(ada.unregister()).await.unwrap();
            assert_eq!(synced_stat(&observer, &path).await, None, "{op} {fate:?}");
            reconnect!(&client, proxy);
            client.sync(&path).await.unwrap();
            assert_eq!(synced_stat(&observer, &path).await, None, "{op} {fate:?}");
        }
    }
}

/// A disconnected provider keeps serving cached instances, and reports the missed changes after
/// reconnecting.
#[tokio::test]
async fn fs_r16_disconnected_provider_serves_cached_instances() {
    let fixture = fixture("cut-off").await;
    let client = fixture.client().await;
    let (partitioned, proxy) = fixture.proxied(LONG_SESSION).await;
    let ours = discovery(&fixture, &client);
    let ada = ours.register(instance("ada", 1)).unwrap();
    with_timeout(ada.wait_created()).await.unwrap();
    let web = discovery(&fixture, &partitioned)
        .provider("web")
        .start()
        .unwrap();
    let mut changes = web.cache().changes();
    while next_change(&mut changes).await.instances.is_empty() {}
    for is_new_session in [false, true] {
        proxy.refuse(true);
        proxy.disconnect_all();
        wait_state(&partitioned, |state| !state.is_connected()).await;
        assert!(matches!(web.cache().state(), CacheState::Stale));
        let ben = ours.register(instance("ben", 1)).unwrap();
        with_timeout(ben.wait_created()).await.unwrap();
        assert_eq!(web.instance().await.unwrap().unwrap().id, "ada");
        if is_new_session {
            fixture.kill_session(&partitioned).await;
        }
        proxy.refuse(false);
        let change = next_change(&mut changes).await;
        // `ada` did not change, so it is not reported again.
        assert_eq!((change.added.len(), &*change.added[0].id), (1, "ben"));
        assert!(change.changed.is_empty() && change.removed.is_empty());
        with_timeout(ben.unregister()).await.unwrap();
        assert_eq!(next_change(&mut changes).await.removed[0].id, "ben");
    }
    partitioned.close().await.unwrap();
    assert!(web.instance().await.unwrap_err().is_closed());
}

/// Regression test for CURATOR-452 and CURATOR-453. Instances are registered, updated and removed
/// while the cache performs its initial load.
#[tokio::test]
async fn curator_452_cache_loads_correctly_while_instances_change() {
    let fixture = fixture("race").await;
    let (client, other) = (fixture.client().await, fixture.client().await);
    let (ours, theirs) = (discovery(&fixture, &client), discovery(&fixture, &other));
    let stable = ours.register(instance("ada", 0)).unwrap();
    with_timeout(stable.wait_created()).await.unwrap();
    other.sync(&fixture.path).await.unwrap();
    let mut port = 0;
    for _ in 0..30 {
        let change = async {
            for _ in 0..5 {
                port += 1;
                let transient = ours.register(instance("ben", port)).unwrap();
                with_timeout(stable.update(instance("ada", port)))
                    .await
                    .unwrap();
                with_timeout(transient.unregister()).await.unwrap();
            }
        };
        let start = async {
            let web = theirs.cache("web").unwrap();
            with_timeout(web.wait_live()).await.unwrap();
            assert_eq!(web.instances()[0].id, "ada");
            web
        };
        let ((), web) = tokio::join!(change, start);
        with_timeout(web.sync()).await.unwrap();
        let found = web.instances();
        assert_eq!((found.len(), found[0].port), (1, Some(port)));
        assert!(web.invalid_instances().is_empty());
    }
}

#[tokio::test]
async fn canceled_operations_do_not_leak_instances_or_watches() {
    let fixture = fixture("dropped").await;
    let observer = fixture.client().await;
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    proxy.delay(Direction::ToClient, std::time::Duration::from_millis(1));
    let discovery = discovery(&fixture, &client);
    for point in drop_points(8) {
        let ada = discovery.register(instance("ada", 1)).unwrap();
        drop(drop_at(ada.wait_created(), point).await);
        let web = discovery.provider("web").start().unwrap();
        drop(drop_at(web.instance(), point).await);
        drop(drop_at(discovery.instances("web"), point).await);
        drop(drop_at(ada.unregister(), point).await);
    }
    eventually("no instance or watch remains", WAIT_TIMEOUT, async || {
        let node = synced_stat(&observer, format!("{}/web/ada", fixture.path)).await;
        (node.is_none() && fixture.watches().await == 0).then_some(())
    })
    .await;
}
