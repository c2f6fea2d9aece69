//! Tests for `LeaderSelector`, which runs a user-provided closure while it holds leadership.
//! Selectors wait their turn in a queue, just like mutex contenders.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::future::BoxFuture;
use testkit::cancel::drop_after;
use testkit::proxy::Direction;
use testkit::wait::{WAIT_TIMEOUT, with_timeout};
use tests::recipe_fixture::{RecipeFixture, SHORT_SESSION};
use tests::recipe_support::leader::new_selector;
use tests::recipe_support::{assert_kind, ended, fails, ok, setup, wait_for};
use tokio::sync::{Notify, mpsc};
use tokio::task::JoinHandle;
use zk_client::Client;
use zk_recipes::error::ElectionError;
use zk_recipes::guard::{GuardWatcher, LockState, LossReason};
use zk_recipes::leader::{LeaderState, LeaderTerm};
use zk_recipes::{Error, LeaderSelector};

fn requeuing_selector(client: &Client, fixture: &RecipeFixture) -> LeaderSelector {
    let builder = LeaderSelector::builder(client, &fixture.path).auto_requeue();
    let delay = Duration::from_millis(1);
    let builder = builder.requeue_delay(delay, delay);
    builder.grace_period(Duration::ZERO).build().unwrap()
}

/// Returns a closure for `LeaderSelector::run` that never completes. At the start of each term, the
/// closure sends the `GuardWatcher` to `terms`.
fn endless_work(
    terms: &mpsc::UnboundedSender<GuardWatcher>,
) -> impl Fn(LeaderTerm) -> BoxFuture<'static, Result<(), String>> + Clone + use<> {
    let terms = terms.clone();
    move |term| {
        let terms = terms.clone();
        Box::pin(async move {
            terms.send(term.watcher().clone()).unwrap();
            std::future::pending().await
        })
    }
}

/// Runs [`endless_work`] on a new task.
fn spawn_run(
    selector: &LeaderSelector,
    terms: &mpsc::UnboundedSender<GuardWatcher>,
) -> JoinHandle<Result<Result<(), String>, Error>> {
    let (selector, work) = (selector.clone(), endless_work(terms));
    tokio::spawn(async move { selector.run(work).await })
}

#[tokio::test(flavor = "multi_thread")]
async fn selectors_take_turns_and_never_run_concurrently() {
    const SELECTORS: usize = 5;
    const TERMS: usize = 15;
    let fixture = RecipeFixture::new("selector-turns").await;
    let active = Arc::new(AtomicUsize::new(0));
    let (sender, mut terms) = mpsc::unbounded_channel();
    let mut handles = Vec::new();
    for index in 0..SELECTORS {
        let selector = requeuing_selector(&fixture.client().await, &fixture);
        let (active, sender) = (Arc::clone(&active), sender.clone());
        handles.push(selector.spawn(async move |term| {
            let others = active.fetch_add(1, Ordering::SeqCst);
            let sent = sender.send((index, term.fencing_token(), others));
            tokio::task::yield_now().await;
            active.fetch_sub(1, Ordering::SeqCst);
            sent
        }));
    }
    let (mut counts, mut last) = ([0; SELECTORS], None);
    while counts.iter().any(|count| *count < TERMS) {
        let (index, token, others) = with_timeout(terms.recv()).await.unwrap();
        assert_eq!(others, 0, "two leaders at once");
        assert!(last.replace(token) < Some(token));
        counts[index] += 1;
    }
    for handle in handles {
        handle.shutdown().timeout(WAIT_TIMEOUT).await.unwrap();
        assert_eq!(handle.state(), LeaderState::Closed);
    }
    fixture.wait_clean(&fixture.client().await).await;
}

/// Interrupting the leader several times during one term must not affect the next term. Also covers
/// CURATOR-671.
#[tokio::test]
async fn curator_518_interrupt_ends_only_current_term() {
    let (fixture, client) = setup("selector-interrupt").await;
    let selector = requeuing_selector(&client, &fixture);
    assert!(!selector.interrupt_leadership() && !selector.requeue());
    let (sender, mut terms) = mpsc::unbounded_channel();
    let running = spawn_run(&selector, &sender);
    let mut last = None;
    for _ in 0..5 {
        let term = with_timeout(terms.recv()).await.unwrap();
        assert!(last < Some(term.fencing_token()));
        last = Some(term.fencing_token());
        assert!(selector.interrupt_leadership() && selector.interrupt_leadership());
        ended(&term).await;
    }
    with_timeout(terms.recv()).await.unwrap();
    running.abort();
    fixture.wait_clean(&client).await;

    let once = new_selector(&client, &fixture, "once");
    let run = once.run(endless_work(&sender));
    let interrupt = async {
        with_timeout(terms.recv()).await.unwrap();
        // Request exactly one more term.
        assert!(once.requeue() && !once.requeue());
        assert!(once.interrupt_leadership());
        with_timeout(terms.recv()).await.unwrap();
        assert!(once.interrupt_leadership());
    };
    let (result, ()) = tokio::join!(with_timeout(run), interrupt);
    let error = result.unwrap_err();
    assert_kind!(error, Election(ElectionError::Interrupted));
    fixture.wait_clean(&client).await;
}

#[tokio::test]
async fn pending_requeue_is_discarded_when_run_is_cancelled() {
    let fixture = RecipeFixture::new("selector-asked").await;
    let selector = new_selector(&fixture.client().await, &fixture, "one");
    let (sender, mut terms) = mpsc::unbounded_channel();
    let running = spawn_run(&selector, &sender);
    with_timeout(terms.recv()).await.unwrap();
    assert!(selector.requeue());
    running.abort();
    assert!(running.await.unwrap_err().is_cancelled());
    let terms = AtomicUsize::new(0);
    let done = selector.run(async |_| Ok::<_, String>(terms.fetch_add(1, Ordering::SeqCst)));
    ok(done).await.unwrap();
    assert_eq!(terms.into_inner(), 1);
}

/// The timeout limits only the wait for the first term. A selector that times out leaves the queue.
#[tokio::test]
async fn run_timeout_skips_work_when_leadership_is_not_acquired() {
    let fixture = RecipeFixture::new("selector-limit").await;
    let (client, other) = (fixture.client().await, fixture.client().await);
    let leader = new_selector(&other, &fixture, "leader");
    let (sender, mut terms) = mpsc::unbounded_channel();
    let leading = spawn_run(&leader, &sender);
    with_timeout(terms.recv()).await.unwrap();

    let late = new_selector(&client, &fixture, "late");
    let timeouts = [0, 30].map(Duration::from_millis);
    // The second case reuses the selector that currently leads.
    for selector in [&late, &leader] {
        for timeout in timeouts {
            let never = |_| async { panic!("two leaders at once") };
            let result = with_timeout(selector.run_timeout::<(), String, _>(timeout, never)).await;
            assert!(result.unwrap_err().is_timed_out());
            assert_eq!(fixture.children(&client).await.len(), 1);
        }
    }
    assert_eq!(late.state(), LeaderState::Closed);
    assert!(leader.is_leading());
    leading.abort();
    fixture.wait_clean(&client).await;

    let next = new_selector(&other, &fixture, "next");
    let (terms, is_leading) = (AtomicUsize::new(0), Notify::new());
    let two_terms = late.run_timeout(Duration::ZERO, async |_| {
        if terms.fetch_add(1, Ordering::SeqCst) == 1 {
            return Err("enough");
        }
        assert!(late.requeue());
        is_leading.notify_one();
        fixture.wait_children(&client, 2).await;
        Ok(())
    });
    let between = async {
        is_leading.notified().await;
        let run_next = next.run(async |_| {
            let has_requeued = async || late.position().await.unwrap() == Some(1);
            wait_for("the first selector has requeued", has_requeued).await;
            Ok::<_, String>(())
        });
        run_next.await
    };
    let (result, between) = with_timeout(async { tokio::join!(two_terms, between) }).await;
    assert_eq!(result.unwrap(), Err("enough"));
    assert_eq!(between.unwrap(), Ok(()));
}

#[tokio::test]
async fn cancelled_run_timeout_leaks_nothing() {
    let fixture = RecipeFixture::new("selector-limit-cancel").await;
    let (client, watcher) = (fixture.client().await, fixture.client().await);
    let selector = new_selector(&client, &fixture, "one");
    for polls in 1.. {
        let run = selector.run_timeout(Duration::ZERO, async |_| Ok::<_, String>(()));
        let result = with_timeout(drop_after(run, polls)).await;
        fixture.wait_clean(&watcher).await;
        if let Some(result) = result {
            assert_eq!(result.unwrap(), Ok(()));
            assert!(polls > 1, "no cancellation was tested");
            break;
        }
    }
}

#[tokio::test]
async fn fs_r9_leadership_is_released_if_work_fails_or_panics() {
    let fixture = RecipeFixture::new("selector-panic").await;
    let (client, other) = (fixture.client().await, fixture.client().await);
    let first = new_selector(&client, &fixture, "first");
    let failed = with_timeout(first.run(async |_| Err::<(), _>("no disk"))).await;
    assert_eq!(failed.unwrap(), Err("no disk"));
    assert_eq!(fixture.children(&client).await.len(), 0);

    let panics = tokio::spawn(async move {
        first
            .run(async |_| -> Result<(), String> { panic!("intentional panic in the work") })
            .await
    });
    let panicked = fails(panics).await;
    assert!(panicked.is_panic());
    let second = new_selector(&other, &fixture, "second");
    let done = with_timeout(second.run(async |_| Ok::<_, String>(7))).await;
    assert_eq!(done.unwrap(), Ok(7));
    fixture.wait_clean(&client).await;
}

/// Regression test for CURATOR-171. An operator forces the leader to step down by deleting its
/// node.
#[tokio::test]
async fn work_is_cancelled_when_leader_node_is_deleted() {
    let fixture = RecipeFixture::new("selector-deleted").await;
    let (client, operator) = (fixture.client().await, fixture.client().await);
    let selector = requeuing_selector(&client, &fixture);
    let mut states = selector.state_changes();
    assert_eq!(states.next().await, Some(LeaderState::Closed));
    let mut states = selector.state_changes();
    let (sender, mut terms) = mpsc::unbounded_channel();
    let running = spawn_run(&selector, &sender);
    let first = with_timeout(terms.recv()).await.unwrap();
    let token = first.fencing_token();
    assert_eq!(selector.position().await.unwrap(), Some(0));
    while with_timeout(states.next()).await != Some(LeaderState::Leading(token)) {}
    operator.delete(first.path()).await.unwrap();
    let reason = LossReason::NodeDeleted;
    assert_eq!(ended(&first).await, LockState::Lost(reason));
    let lost = with_timeout(states.next()).await;
    assert_eq!(lost, Some(LeaderState::Lost { token, reason }));
    let next = with_timeout(terms.recv()).await.unwrap();
    assert!(next.fencing_token() > token);
    running.abort();
    fixture.wait_clean(&client).await;

    let once = new_selector(&client, &fixture, "once");
    let stopped = with_timeout(once.run(async |term| {
        operator.delete(term.watcher().path()).await.unwrap();
        std::future::pending::<Result<(), String>>().await
    }));
    let stopped = stopped.await.unwrap_err();
    assert_kind!(stopped, Lost(actual) if *actual == reason);
}

/// Regression test for CURATOR-460. Also checks that the old leader requeues once the partition
/// heals.
#[tokio::test]
async fn partitioned_leader_cancels_its_work_before_next_leader_starts() {
    let (fixture, other) = setup("selector-partition").await;
    let (client, proxy) = fixture.proxied(SHORT_SESSION).await;
    let (sender, mut terms) = mpsc::unbounded_channel();
    let work_marker = Arc::new(());
    let work = endless_work(&sender);
    let marker = Arc::clone(&work_marker);
    let running = tokio::spawn({
        let selector = requeuing_selector(&client, &fixture);
        async move {
            let work = |term| {
                let (marker, work) = (Arc::clone(&marker), work(term));
                async move {
                    let _marker = marker;
                    work.await
                }
            };
            selector.run(work).await
        }
    });
    let first = with_timeout(terms.recv()).await.unwrap();
    // One reference is held here, one by the closure and one by the running work.
    assert_eq!(Arc::strong_count(&work_marker), 3);
    proxy.stall(Direction::ToServer, true);
    proxy.stall(Direction::ToClient, true);
    let second = new_selector(&other, &fixture, "second");
    let token = with_timeout(second.run(async |term| {
        let references = Arc::strong_count(&work_marker);
        assert_eq!(references, 2, "the old leader's work is still running");
        Ok::<_, String>(term.fencing_token())
    }));
    let token = token.await.unwrap().unwrap();
    assert!(token > first.fencing_token());
    proxy.disconnect_all();
    proxy.heal();
    let again = with_timeout(terms.recv()).await.unwrap();
    assert!(again.fencing_token() > token);
    running.abort();
    fixture.wait_clean(&other).await;
}

#[tokio::test]
async fn handle_reports_only_its_own_run() {
    let (fixture, client) = setup("selector-own-run").await;
    let selector = new_selector(&client, &fixture, "a");
    let (terms, mut started) = mpsc::unbounded_channel();
    let first = selector.spawn(endless_work(&terms));
    with_timeout(started.recv()).await.unwrap();

    let second = selector.spawn(endless_work(&terms));
    let mut states = second.state_changes();
    assert_eq!(states.next().await, Some(LeaderState::Waiting));
    assert!(first.is_leading() && !second.is_leading());
    let (stopped, state) = tokio::join!(first.shutdown(), with_timeout(states.next()));
    stopped.unwrap();
    assert!(state.unwrap().is_leading());
    assert_eq!(first.state(), LeaderState::Closed);

    second.shutdown().await.unwrap();
    fixture.wait_clean(&client).await;
}
