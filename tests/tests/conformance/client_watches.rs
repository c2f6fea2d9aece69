//! Watches and credentials of a session that moves to another connection, or whose server restarts.
//!
//! Simulated time has the tests that need many histories.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use testkit::options::Options;
use testkit::proxy::{Direction, Proxy};
use testkit::wait::{eventually, with_timeout};
use tests::backend::Connect as _;
use tests::session_fixture::subscribe_state;
use tests::simulated::SimulatedServer;
use tests::target::Target;
use tokio::task::JoinSet;
use zk_client::retry::{Retry, RetryForever};
use zk_client::{
    Acl, Client, CreateMode, ErrorCode, EventKind, OpCode, SessionState, WatchedEvent, Zxid,
};

async fn connect(address: impl ToString) -> Client {
    Client::connect(address.to_string()).await.unwrap()
}

async fn reconnected(client: &Client) {
    let mut states = client.state_changes();
    with_timeout(states.wait_for(SessionState::is_connected))
        .await
        .unwrap();
}

fn shown(event: &WatchedEvent) -> (EventKind, &str) {
    (event.kind, event.path.as_str())
}

#[tokio::test(flavor = "multi_thread")]
async fn fs_c8_a_connection_that_dies_within_the_return_of_its_watches_loses_no_event() {
    // More than one request that sets watches again may hold.
    const WATCHES: usize = 900;
    // A handshake and the answers to so many of them.
    const SHAKE: usize = 41;
    const ANSWER: usize = 20;
    let target = Target::start_async(Options::default()).await.unwrap();
    let proxy = Proxy::start(target.addr()).await.unwrap();
    let (client, witness) = (connect(proxy.addr()).await, connect(target.addr()).await);
    let path = |number: usize| format!("/{number:05}-{}", "n".repeat(400));
    let last = path(WATCHES - 1);
    for answers in 1..=2 {
        witness.create(&last, "").await.unwrap();
        let mut watches = Vec::new();
        for number in 0..WATCHES {
            let (_, watch) = client.exists(path(number)).watch().await.unwrap();
            watches.push(watch);
        }
        proxy.refuse(true);
        proxy.disconnect_all();
        witness.set_data(&last, "changed").await.unwrap();
        let before = proxy.accepted();
        proxy.disconnect_after_bytes(Direction::ToClient, SHAKE + answers * ANSWER);
        proxy.refuse(false);
        let event = with_timeout(watches.pop().unwrap()).await;
        assert_eq!(shown(&event), (EventKind::DataChanged, &*last));
        assert!(proxy.accepted() > before + 1, "the first connection died");
        witness.delete(&last).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn fs_c8_ten_thousand_watches_come_back() {
    const WATCHES: usize = 10_000;
    let target = Target::start_async(Options::default()).await.unwrap();
    let proxy = Proxy::start(target.addr()).await.unwrap();
    let (client, witness) = (connect(proxy.addr()).await, connect(target.addr()).await);
    // Long names: some megabytes of paths, far above the frame limit of the server.
    let path = |number: usize| format!("/{}-{number:05}", "n".repeat(200));
    let mut watches = Vec::new();
    for start in (0..WATCHES).step_by(500) {
        let numbers = start..start + 500;
        let mut reads = Vec::new();
        for number in numbers {
            let (client, path) = (client.clone(), path(number));
            reads.push(tokio::spawn(async move {
                client.exists(&path).watch().await.unwrap()
            }));
        }
        for read in reads {
            let (stat, watch) = read.await.unwrap();
            assert_eq!(stat, None);
            watches.push(watch);
        }
    }
    let session = client.session_id();
    proxy.refuse(true);
    proxy.disconnect_all();
    // One changes while the client is away, another one after it is back.
    witness.create(path(7), "").await.unwrap();
    proxy.refuse(false);
    reconnected(&client).await;
    client.sync("/").await.unwrap();
    assert_eq!(client.session_id(), session);
    let batches = proxy.requests();
    let batches = batches
        .iter()
        .filter(|op| **op == OpCode::SET_WATCHES)
        .count();
    assert!(batches >= WATCHES * 200 / (128 * 1024), "{batches}");
    witness.create(path(9_999), "").await.unwrap();
    for number in [7, 9_999] {
        let event = with_timeout(&mut watches[number]).await;
        assert_eq!(shown(&event), (EventKind::Created, path(number).as_str()));
    }
    // And none that did not change.
    client.sync("/").await.unwrap();
    let quiet = tokio::time::timeout(Duration::ZERO, &mut watches[8]).await;
    assert!(quiet.is_err(), "{quiet:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restarted_server_finds_session_watches_and_ephemerals_again() {
    let mut target = Target::start_async(Options::default()).await.unwrap();
    let client = connect(target.addr()).await;
    client
        .create("/mine", "")
        .mode(CreateMode::Ephemeral)
        .await
        .unwrap();
    let session = client.session_id();
    let (_, child) = client.get_children("/").watch().await.unwrap();
    // Not on one path: servers before 3.9 do not keep both there.
    let mut below = client.watch("/top").recursive().await.unwrap();
    let mut events = subscribe_state(&client).await;
    let target = tokio::task::spawn_blocking(move || {
        target.kill().unwrap();
        target.restart().unwrap();
        target
    })
    .await
    .unwrap();
    while !with_timeout(events.next()).await.unwrap().is_connected() {}
    assert_eq!(client.session_id(), session);
    let stat = client.exists("/mine").await.unwrap().unwrap();
    assert_eq!(stat.ephemeral_owner, session);
    let gap = with_timeout(below.next()).await.unwrap();
    assert_eq!(gap.kind, EventKind::Gap);
    let witness = connect(target.addr()).await;
    witness.create("/top", "").await.unwrap();
    let event = with_timeout(child).await;
    assert_eq!(shown(&event), (EventKind::ChildrenChanged, "/"));
    let event = with_timeout(below.next()).await.unwrap();
    assert_eq!(shown(&event), (EventKind::Created, "/top"));
}

#[tokio::test(flavor = "multi_thread")]
async fn credentials_count_on_every_connection() {
    let target = Target::start_async(Options::default()).await.unwrap();
    let proxy = Proxy::start(target.addr()).await.unwrap();
    let client = Client::builder(proxy.addr().to_string())
        .unwrap()
        .auth("digest", "bob:secret")
        .connect()
        .await
        .unwrap();
    client
        .create("/bob", "1")
        .acl(vec![Acl::creator_all()])
        .await
        .unwrap();
    let other = connect(target.addr()).await;
    let error = other.get_data("/bob").await.unwrap_err();
    assert_eq!(error.code(), Some(ErrorCode::NO_AUTH));
    // On another connection of the same session, before anything else.
    proxy.disconnect_all();
    while let Err(error) = client.get_data("/bob").await {
        assert!(error.is_transient(), "{error}");
    }
    // Later is as good as from the start.
    other.add_auth("digest", "bob:secret").await.unwrap();
    assert_eq!(&other.get_data("/bob").await.unwrap().data[..], b"1");
    // What no server accepts ends the client.
    let refused = other.add_auth("nonsense", "x").await.unwrap_err();
    assert!(
        matches!(refused.kind(), zk_client::ErrorKind::AuthFailed),
        "{refused}"
    );
    assert_eq!(other.state(), SessionState::AuthFailed);
    assert!(other.get_data("/").await.is_err());
}

/// Reads of one node, each after the event of the one before, or sooner where it is `restless`. An event that shows nothing new
/// was told twice.
async fn follow(
    client: Client,
    path: String,
    children: bool,
    mut restless: Option<fastrand::Rng>,
    seen: Seen,
) {
    let client = client.with_retry(Retry::new(RetryForever::new(Duration::from_millis(20))));
    let mut last = None;
    let mut event = None;
    loop {
        let (now, watch) = if children {
            let read = client.get_children(&*path).watch().await;
            let (children, watch) = read.expect("the parent stays");
            (Some(children.stat.pzxid), watch)
        } else {
            let (stat, watch) = client.exists(&*path).watch().await.expect("an answer");
            (stat.map(|stat| stat.mzxid), watch)
        };
        // Absent again: what came and went meanwhile cannot be seen.
        let news = now != last || now.is_none() || event.is_none();
        assert!(news, "{path}: {event:?} is no news");
        last = now;
        seen.lock()
            .expect("nobody panics")
            .insert((path.clone(), children), now);
        event = match &mut restless {
            // Given up while others want it, or just set it.
            Some(random) => {
                let patience = Duration::from_millis(random.u64(..1_000));
                tokio::time::timeout(patience, watch).await.ok()
            }
            None => Some(watch.await),
        };
    }
}

/// Reads the nodes of a tree whenever its watch says anything, a gap included.
async fn follow_tree(client: Client, top: &'static str, seen: Seen) {
    let client = client.with_retry(Retry::new(RetryForever::new(Duration::from_millis(20))));
    let mut changes = client.watch(top).recursive().await.expect("a watch");
    loop {
        for number in 0..5 {
            let path = format!("{top}/{number}");
            let stat = client.exists(&*path).await.expect("an answer");
            let now = stat.map(|stat| stat.mzxid);
            seen.lock()
                .expect("nobody panics")
                .insert((path, false), now);
        }
        changes.next().await.expect("the session stays");
    }
}

type Seen = Arc<Mutex<BTreeMap<(String, bool), Option<Zxid>>>>;

/// Changes and faults, with watches that take many requests to be set again.
#[tokio::test(start_paused = true)]
async fn fs_c8_no_event_is_lost_or_doubled_in_any_weather() {
    let seed = testkit::seed();
    let mut random = fastrand::Rng::with_seed(seed);
    let server = SimulatedServer::start(Duration::from_millis(100));
    let writer = server.proxy().client(Duration::from_secs(30)).await;
    let wire = server.proxy();
    wire.latency(Duration::from_millis(1));
    let builder = wire
        .builder(Duration::from_secs(3_000))
        .max_request_bytes(300);
    let client = builder.connect().await.expect("a session");
    let seen = Seen::default();
    let mut followers = JoinSet::new();
    for number in 0..20 {
        let parent = format!("/parent-{number}");
        writer.create(&*parent, "").await.expect("created");
        for (path, children) in [(format!("{parent}/child"), false), (parent, true)] {
            let restless = random.fork();
            let (client, path) = (client.clone(), path.clone());
            let aside = Seen::default();
            followers.spawn(follow(
                client.clone(),
                path.clone(),
                children,
                Some(restless),
                aside,
            ));
            followers.spawn(follow(client, path, children, None, seen.clone()));
        }
    }
    writer.create("/tree", "").await.expect("created");
    followers.spawn(follow_tree(client.clone(), "/tree", seen.clone()));
    for _ in 0..testkit::scaled(8, 50) {
        for _ in 0..random.u8(..20) {
            let path = match random.u8(..25) {
                number @ ..20 => format!("/parent-{number}/child"),
                number => format!("/tree/{}", number - 20),
            };
            // Some are refused, for there is a node or none.
            let _ = match random.u8(..4) {
                0 => writer.delete(&*path).await,
                1 => writer.create(&*path, "").await.map(drop),
                _ => writer.set_data(&*path, "").await.map(drop),
            };
            match random.u8(..6) {
                0 => wire.disconnect_all(),
                1 => {
                    wire.disconnect_all();
                    // Often within the answers to what sets the watches again.
                    wire.disconnect_after_frames(random.usize(..30));
                }
                2 => wire.latency(Duration::from_millis(random.u64(..50))),
                3 => wire.blackhole(random.bool()),
                _ => {}
            }
            tokio::time::sleep(Duration::from_millis(random.u64(..500))).await;
        }
        wire.blackhole(false);
        let mut truth = BTreeMap::new();
        for number in 0..20 {
            let parent = format!("/parent-{number}");
            let child = format!("{parent}/child");
            let stat = writer.exists(&*child).await.unwrap();
            truth.insert((child, false), stat.map(|stat| stat.mzxid));
            let stat = writer.exists(&*parent).await.unwrap();
            truth.insert((parent, true), stat.map(|stat| stat.pzxid));
        }
        for number in 0..5 {
            let path = format!("/tree/{number}");
            let stat = writer.exists(&*path).await.unwrap();
            truth.insert((path, false), stat.map(|stat| stat.mzxid));
        }
        let all_seen = eventually("all is seen", Duration::from_secs(600), async || {
            (*seen.lock().unwrap() == truth).then_some(())
        });
        tokio::select! {
            () = all_seen => {}
            ended = followers.join_next() => panic!("{ended:?}"),
        }
    }
    followers.shutdown().await;
    let nothing_left = async || (server.watches() == 0).then_some(());
    eventually("no watch is left", Duration::from_secs(600), nothing_left).await;
}
