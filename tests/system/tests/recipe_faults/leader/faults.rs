//! Fault tests for leader election. They cover closing a latch while a request is in flight, and
//! connection or session loss in selectors.
//!
//! Behavior shared with locks is tested in `wait_queue` and `exclusive`.

use testkit::proxy::{Direction, Proxy, RequestFate};
use testkit::wait::{WAIT_TIMEOUT, eventually, with_timeout};
use tests::recipe_fixture::{LONG_SESSION, RecipeFixture, wait_state};
use tests::recipe_support::leader::{REPLY_DELAY, join_at, start_latch, wait_position};
use tests::recipe_support::{ended, ok, setup, start_outage};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;
use zk_client::OpCode;
use zk_recipes::LeaderSelector;
use zk_recipes::guard::GuardWatcher;
use zk_recipes::leader::{LeaderState, LeaderTerm};

/// Returns the number of requests the proxy has seen, excluding pings.
fn request_count(proxy: &Proxy) -> usize {
    let requests = proxy.requests();
    requests.iter().filter(|op| **op != OpCode::PING).count()
}

/// Closes the latch at each step of joining the election, from creating its node to listing the
/// children. Also covers CURATOR-18.
#[tokio::test]
async fn curator_3_latch_closed_at_any_point_leaks_nothing() {
    let (fixture, watcher) = setup("election-closed").await;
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
                ok(latch.close()).await;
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

/// When the leader closes its latch, the next latch must take over without waiting for a session to
/// expire. Also covers CURATOR-337.
#[tokio::test]
async fn curator_468_latch_can_be_closed_while_it_is_leader() {
    let fixture = RecipeFixture::new("election-end").await;
    let (client, other) = (fixture.client().await, fixture.client().await);
    for _ in 0..10 {
        let first = join_at(&client, &fixture, "first", 0).await;
        let second = join_at(&other, &fixture, "second", 1).await;
        ok(first.close()).await;
        assert_eq!(fixture.children(&client).await.len(), 1);
        drop(ok(second.leadership()).await);
        ok(second.close()).await;
    }
    fixture.wait_clean(&client).await;
}

#[tokio::test]
async fn curator_537_stale_guard_keeps_its_fencing_token_after_reelection() {
    let (fixture, client) = setup("election-token").await;
    let latch = start_latch(&client, &fixture, "");
    let former = ok(latch.leadership()).await;
    let (path, token) = (former.path().as_str().to_owned(), former.fencing_token());
    client.delete(&path).await.unwrap();
    with_timeout(former.lost()).await;
    let current = ok(latch.leadership()).await;
    assert_eq!(former.path().as_str(), path);
    assert_eq!(former.fencing_token(), token);
    assert!(current.fencing_token() > token && current.path() != former.path());
    let failure = former.fenced_multi().commit().await.unwrap_err();
    assert!(failure.is_fenced(), "{failure}");
    current.fenced_multi().commit().await.unwrap();
}

#[tokio::test]
async fn fs_r22_writes_to_latch_nodes_do_not_stall_election() {
    let fixture = RecipeFixture::new("election-written").await;
    let (client, other) = (fixture.client().await, fixture.client().await);
    let first = join_at(&client, &fixture, "first", 0).await;
    let second = join_at(&other, &fixture, "second", 1).await;
    for _ in 0..3 {
        for name in fixture.children(&client).await {
            let node = format!("{}/{name}", fixture.path);
            client.set_data(node, "something else").await.unwrap();
        }
    }
    assert!(first.is_leading() && !second.is_leading());
    ok(first.close()).await;
    drop(ok(second.leadership()).await);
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
            let handle = (term.watcher().clone(), finish_tx);
            handles_tx
                .send(handle)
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
    let fixture = RecipeFixture::new("election-work").await;
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    let selector = LeaderSelector::new(&client, &fixture.path).unwrap();
    let (running, mut handles) = spawn_selector(&selector);
    let (term, finish_tx) = with_timeout(handles.recv()).await.unwrap();
    let token = term.fencing_token();
    for _ in 0..5 {
        start_outage(&client, &proxy).await;
        assert_eq!(selector.state(), LeaderState::Suspended(token));
        proxy.refuse(false);
        let mut states = selector.state_changes();
        with_timeout(async { while states.next().await != Some(LeaderState::Leading(token)) {} })
            .await;
    }
    finish_tx.send(7).expect("the work is still running");
    assert_eq!(ok(running).await.unwrap(), Ok(7));
    fixture.wait_clean(&client).await;
}

/// After its session expires, the selector rejoins the election only if `auto_requeue` is set.
#[tokio::test]
async fn fs_r4_session_expiry_cancels_selector_work() {
    let (fixture, client) = setup("election-session").await;
    let once = LeaderSelector::new(&client, &fixture.path).unwrap();
    let (running, mut handles) = spawn_selector(&once);
    let (first, finish_tx) = with_timeout(handles.recv()).await.unwrap();
    fixture.kill_session(&client).await;
    let lost = ok(running).await.unwrap_err();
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
        ended(&last).await;
        senders.push(finish_tx);
    }
    running.abort();
    fixture.wait_clean(&client).await;
}

/// The selector must still return the work's result if the session expires while it is releasing
/// leadership.
#[tokio::test]
async fn fs_r4_selector_returns_result_if_session_expires_during_release() {
    let (fixture, watcher) = setup("election-done").await;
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
        assert_eq!(ok(running).await.unwrap(), Ok(7));
        fixture.wait_clean(&watcher).await;
    }
}
