//! Fault tests for leader election. They cover closing a latch while a request is in flight, and
//! connection or session loss in selectors and observers.
//!
//! Behavior shared with locks is tested in `queueing` and `one_at_a_time`.

use std::time::Duration;

use testkit::proxy::{Direction, Proxy, RequestFate};
use testkit::wait::{WAIT_TIMEOUT, eventually, with_timeout};
use tests::recipe_fixture::{LONG_SESSION, RecipeFixture, wait_state};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;
use zk_client::{Client, OpCode};
use zk_recipes::{
    GuardWatcher, LeaderLatch, LeaderObserver, LeaderSelector, LeaderState, LeaderTerm,
};

/// How long the proxy delays replies, so that a test can act while a request is in flight.
const REPLY_DELAY: Duration = Duration::from_millis(20);

async fn fixture(test: &str) -> RecipeFixture {
    RecipeFixture::new(&format!("election-{test}")).await
}

fn start_latch(client: &Client, fixture: &RecipeFixture, id: &str) -> LeaderLatch {
    let builder = LeaderLatch::builder(client, &fixture.path).id(id);
    builder.start().unwrap()
}

async fn wait_position(latch: &LeaderLatch, position: usize) {
    eventually(
        "the latch reaches its queue position",
        WAIT_TIMEOUT,
        async || (latch.position().await.unwrap() == Some(position)).then_some(()),
    )
    .await;
}

/// Returns the number of requests the proxy has seen, excluding pings.
fn request_count(proxy: &Proxy) -> usize {
    let requests = proxy.requests();
    requests.iter().filter(|op| **op != OpCode::PING).count()
}

async fn wait_listing(proxy: &Proxy, count_before: usize) {
    eventually("a getChildren request is sent", WAIT_TIMEOUT, async || {
        (listing_count(proxy) > count_before).then_some(())
    })
    .await;
}

fn listing_count(proxy: &Proxy) -> usize {
    let requests = proxy.requests();
    let listings = requests.iter().filter(|op| **op == OpCode::GET_CHILDREN2);
    listings.count()
}

/// Closes the latch at each step of joining the election, from creating its node to listing the
/// children. Also covers CURATOR-18.
#[tokio::test]
async fn curator_3_latch_closed_at_any_point_leaks_nothing() {
    let fixture = fixture("closed").await;
    let watcher = fixture.client().await;
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    proxy.delay(Direction::ToClient, REPLY_DELAY);
    // Run the drop cases last. A dropped latch's node may still appear briefly during the next
    // case, which would break the checks after `close`.
    for (dropped, has_leader) in [(false, false), (false, true), (true, false), (true, true)] {
        let leader = has_leader.then(|| start_latch(&watcher, &fixture, "leader"));
        if let Some(leader) = &leader {
            wait_position(leader, 0).await;
        }
        for sent in 0..6 {
            let before = request_count(&proxy);
            let latch = start_latch(&client, &fixture, "");
            // A latch that is leading or waiting sends no further requests.
            let wait_sent = eventually("the next request", WAIT_TIMEOUT, async || {
                (request_count(&proxy) >= before + sent).then_some(())
            });
            drop(tokio::time::timeout(REPLY_DELAY * 5, wait_sent).await);
            if dropped {
                drop(latch);
            } else {
                with_timeout(latch.close()).await.unwrap();
                let left = fixture.children(&watcher).await.len();
                assert_eq!(left, usize::from(has_leader), "after {sent} requests");
            }
            fixture
                .wait_children(&watcher, usize::from(has_leader))
                .await;
        }
        drop(leader);
        fixture.wait_clean(&watcher).await;
    }
}

/// The observer must skip a leader whose node is deleted between the getChildren and getData
/// requests. Also covers CURATOR-394.
#[tokio::test]
async fn curator_358_leader_lookup_skips_concurrently_deleted_node() {
    let fixture = fixture("asked").await;
    let client = fixture.client().await;
    let (observer_client, proxy) = fixture.proxied(LONG_SESSION).await;
    let observer = LeaderObserver::new(&observer_client, &fixture.path).unwrap();
    let last = start_latch(&observer_client, &fixture, "last");
    wait_position(&last, 0).await;
    with_timeout(last.close()).await.unwrap();
    let mut first = start_latch(&client, &fixture, "0");
    wait_position(&first, 0).await;
    for round in 1..10 {
        let second = start_latch(&client, &fixture, &round.to_string());
        wait_position(&second, 1).await;
        proxy.delay(Direction::ToClient, REPLY_DELAY);
        let before = listing_count(&proxy);
        let (leader, ()) = tokio::join!(with_timeout(observer.leader()), async {
            wait_listing(&proxy, before).await;
            with_timeout(first.close()).await.unwrap();
        });
        proxy.heal();
        let leader = leader.unwrap().expect("there is always a leader");
        // The old leader is a valid result if its node was read before the delete.
        let leader: u32 = leader.id().parse().unwrap();
        assert!(leader == round || leader == round - 1, "{leader}");
        first = second;
    }
}

/// The observer must still find the leader if all the nodes that it listed are deleted before it
/// can read them.
#[tokio::test]
async fn leader_lookup_finds_leader_that_joined_after_listing() {
    let fixture = fixture("came-later").await;
    let client = fixture.client().await;
    let (observer_client, proxy) = fixture.proxied(LONG_SESSION).await;
    let observer = LeaderObserver::new(&observer_client, &fixture.path).unwrap();
    let first = start_latch(&client, &fixture, "first");
    wait_position(&first, 0).await;
    observer_client.sync(&fixture.path).await.unwrap();
    proxy.stall(Direction::ToClient, true);
    let before = listing_count(&proxy);
    let (leader, _next) = tokio::join!(with_timeout(observer.leader()), async {
        wait_listing(&proxy, before).await;
        let next = start_latch(&client, &fixture, "next");
        wait_position(&next, 1).await;
        with_timeout(first.close()).await.unwrap();
        // The observer's server may lag. A read that follows a sync sees the change.
        let syncs = || {
            let requests = proxy.requests().into_iter();
            requests.filter(|op| *op == OpCode::SYNC).count()
        };
        let before = syncs();
        let (synced, ()) = tokio::join!(observer_client.sync(&fixture.path), async {
            eventually("the sync is sent", WAIT_TIMEOUT, async || {
                (syncs() > before).then_some(())
            })
            .await;
            proxy.heal();
        });
        synced.unwrap();
        next
    });
    let leader = leader.unwrap().expect("there is always a leader");
    assert_eq!(leader.id(), "next");
}

/// When the leader closes its latch, the next latch must take over without waiting for a session to
/// expire. Also covers CURATOR-337.
#[tokio::test]
async fn curator_468_latch_can_be_closed_while_it_is_leader() {
    let fixture = fixture("end").await;
    let (client, other) = (fixture.client().await, fixture.client().await);
    for _ in 0..10 {
        let first = start_latch(&client, &fixture, "first");
        wait_position(&first, 0).await;
        let second = start_latch(&other, &fixture, "second");
        wait_position(&second, 1).await;
        with_timeout(first.close()).await.unwrap();
        assert_eq!(fixture.children(&client).await.len(), 1);
        drop(with_timeout(second.leadership()).await.unwrap());
        with_timeout(second.close()).await.unwrap();
    }
    fixture.wait_clean(&client).await;
}

#[tokio::test]
async fn curator_537_stale_guard_keeps_its_fencing_token_after_reelection() {
    let fixture = fixture("token").await;
    let client = fixture.client().await;
    let latch = start_latch(&client, &fixture, "");
    let former = with_timeout(latch.leadership()).await.unwrap();
    let (path, token) = (former.path().as_str().to_owned(), former.fencing_token());
    client.delete(&path).await.unwrap();
    with_timeout(former.lost()).await;
    let current = with_timeout(latch.leadership()).await.unwrap();
    assert_eq!(
        (former.path().as_str(), former.fencing_token()),
        (&*path, token)
    );
    assert!(current.fencing_token() > token && current.path() != former.path());
    let failure = former.fenced_multi().commit().await.unwrap_err();
    assert!(failure.error().is_no_node(), "{failure}");
    current.fenced_multi().commit().await.unwrap();
}

#[tokio::test]
async fn fs_r22_writes_to_latch_nodes_do_not_stall_election() {
    let fixture = fixture("written").await;
    let (client, other) = (fixture.client().await, fixture.client().await);
    let first = start_latch(&client, &fixture, "first");
    wait_position(&first, 0).await;
    let second = start_latch(&other, &fixture, "second");
    wait_position(&second, 1).await;
    for _ in 0..3 {
        for name in fixture.children(&client).await {
            let node = format!("{}/{name}", fixture.path);
            client.set_data(node, "something else").await.unwrap();
        }
    }
    assert!(first.is_leading() && !second.is_leading());
    with_timeout(first.close()).await.unwrap();
    drop(with_timeout(second.leadership()).await.unwrap());
}

/// After reconnecting, the observer reports only the current leader, not the leaders that came and
/// went while it was disconnected. Also covers fs R17.
#[tokio::test]
async fn fs_r16_observer_reports_current_leader_after_reconnect() {
    let fixture = fixture("cut-off").await;
    let client = fixture.client().await;
    let (observer_client, proxy) = fixture.proxied(LONG_SESSION).await;
    let mut leaders = LeaderObserver::new(&observer_client, &fixture.path)
        .unwrap()
        .changes();
    let mut next = async || {
        let leader = with_timeout(leaders.next()).await.unwrap().unwrap();
        leader.map(|leader| leader.id().into_owned())
    };
    assert_eq!(next().await, None);
    let mut leader = start_latch(&client, &fixture, "0");
    assert_eq!(next().await.as_deref(), Some("0"));
    for (number, kill_session) in [(1, false), (2, true), (3, false)] {
        proxy.refuse(true);
        proxy.disconnect_all();
        wait_state(&observer_client, |state| !state.is_connected()).await;
        with_timeout(leader.close()).await.unwrap();
        let interim = start_latch(&client, &fixture, "meanwhile");
        wait_position(&interim, 0).await;
        leader = start_latch(&client, &fixture, &number.to_string());
        wait_position(&leader, 1).await;
        with_timeout(interim.close()).await.unwrap();
        if kill_session {
            fixture.kill_session(&observer_client).await;
        }
        proxy.refuse(false);
        assert_eq!(next().await, Some(number.to_string()));
    }
    with_timeout(leader.close()).await.unwrap();
    assert_eq!(next().await, None);
}

/// A handle to the selector's work for one term. The watcher tracks the term's state, and sending a
/// value makes the work return that value.
type WorkHandle = (GuardWatcher, oneshot::Sender<u32>);

type RunResult = Result<Result<u32, oneshot::error::RecvError>, zk_recipes::Error>;

/// Runs `selector` on a new task and returns a channel that yields a handle for each term.
fn spawn_selector(
    selector: &LeaderSelector,
) -> (JoinHandle<RunResult>, mpsc::UnboundedReceiver<WorkHandle>) {
    let (handles_tx, handles) = mpsc::unbounded_channel();
    let selector = selector.clone();
    let running = tokio::spawn(async move {
        let work = |term: LeaderTerm| {
            let (finish_tx, finish_rx) = oneshot::channel();
            handles_tx
                .send((term.watcher().clone(), finish_tx))
                .expect("the test holds the receiver");
            finish_rx
        };
        selector.run(work).await
    });
    (running, handles)
}

/// Connection loss suspends the leadership but does not cancel the work.
#[tokio::test]
async fn fs_r2_selector_work_survives_connection_loss() {
    let fixture = fixture("work").await;
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    let selector = LeaderSelector::new(&client, &fixture.path).unwrap();
    let (running, mut handles) = spawn_selector(&selector);
    let (term, finish_tx) = with_timeout(handles.recv()).await.unwrap();
    let token = term.fencing_token();
    for _ in 0..5 {
        proxy.refuse(true);
        proxy.disconnect_all();
        wait_state(&client, |state| !state.is_connected()).await;
        assert_eq!(selector.state(), LeaderState::Suspended(token));
        proxy.refuse(false);
        let mut states = selector.state_changes();
        with_timeout(async { while states.next().await != Some(LeaderState::Leading(token)) {} })
            .await;
    }
    finish_tx.send(7).expect("the work is still running");
    assert_eq!(with_timeout(running).await.unwrap().unwrap(), Ok(7));
    fixture.wait_clean(&client).await;
}

/// After its session expires, the selector rejoins the election only if `auto_requeue` is set.
#[tokio::test]
async fn fs_r4_session_expiry_cancels_selector_work() {
    let fixture = fixture("session").await;
    let client = fixture.client().await;
    let once = LeaderSelector::new(&client, &fixture.path).unwrap();
    let (running, mut handles) = spawn_selector(&once);
    let (first, finish_tx) = with_timeout(handles.recv()).await.unwrap();
    fixture.kill_session(&client).await;
    let lost = with_timeout(running).await.unwrap().unwrap_err();
    assert!(lost.is_lost(), "{lost}");
    assert!(finish_tx.is_closed(), "the work should have been dropped");

    let requeuing = LeaderSelector::builder(&client, &fixture.path).auto_requeue();
    let (running, mut handles) = spawn_selector(&requeuing.build().unwrap());
    let (mut last, mut senders) = (first, Vec::new());
    for _ in 0..3 {
        let (term, finish_tx) = with_timeout(handles.recv()).await.unwrap();
        assert!(term.fencing_token() > last.fencing_token());
        assert_ne!(term.session_id(), last.session_id());
        last = term;
        fixture.kill_session(&client).await;
        with_timeout(last.ended()).await;
        senders.push(finish_tx);
    }
    running.abort();
    fixture.wait_clean(&client).await;
}

/// The selector must still return the work's result if the session expires while it is releasing
/// leadership.
#[tokio::test]
async fn fs_r4_selector_returns_result_if_session_expires_during_release() {
    let fixture = fixture("done").await;
    let watcher = fixture.client().await;
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    let selector = LeaderSelector::new(&client, &fixture.path).unwrap();
    for fate in [RequestFate::Withheld, RequestFate::Delivered] {
        let (running, mut handles) = spawn_selector(&selector);
        let (_, finish_tx) = with_timeout(handles.recv()).await.unwrap();
        proxy.disconnect_at_request(OpCode::DELETE, 1, fate);
        proxy.refuse(true);
        finish_tx.send(7).unwrap();
        wait_state(&client, |state| !state.is_connected()).await;
        fixture.kill_session(&client).await;
        proxy.refuse(false);
        assert_eq!(with_timeout(running).await.unwrap().unwrap(), Ok(7));
        fixture.wait_clean(&watcher).await;
    }
}
