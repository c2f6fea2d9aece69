//! Checks that work which is spawned as the guide advises never outlives its lock.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use futures_util::future::{FutureExt as _, join_all};
use testkit::cancel::is_pending;
use testkit::wait::with_timeout;
use tests::recipe_fixture::{LONG_SESSION, RecipeFixture};
use tests::recipe_support::locks::{completes_within, new_mutex, proxied, simulated_server};
use tests::recipe_support::{assert_times_out, child_names, fails, next_ok, ok, wait_for};
use tokio::sync::oneshot;
use tokio::time::sleep;
use zk_client::{Client, CreateMode, Outcome, SessionState};
use zk_recipes::leader::LeaderTerm;
use zk_recipes::{DistributedQueue, Guard, InterProcessMutex, LeaderLatch, LeaderSelector};

/// Paused time does not advance while blocking work runs, so these tests use a real clock.
async fn setup(name: &str) -> (RecipeFixture, Client, Client) {
    let fixture = RecipeFixture::real(&format!("spawned-{name}")).await;
    let (client, other) = (fixture.client().await, fixture.client().await);
    (fixture, client, other)
}

/// The test's end of a blocking step. The step ends when this is dropped.
struct Step {
    started: oneshot::Receiver<()>,
    _running: mpsc::Sender<!>,
}

fn blocking_step() -> (Step, impl FnOnce() + Send + 'static) {
    let ((start, started), (running, end)) = (oneshot::channel(), mpsc::channel());
    let step = Step {
        started,
        _running: running,
    };
    (step, move || {
        let _ = start.send(());
        let _ = end.recv();
    })
}

/// Asserts that the holder's node remains under `path` until `step` ends.
async fn assert_held_until_end(step: Step, other: &Client, path: &str) {
    // Each round trip gives a wrong release time to reach the server.
    for _ in 0..10 {
        assert!(!child_names(other, path).await.is_empty(), "released early");
    }
    drop(step);
    let is_released = async || child_names(other, path).await.is_empty();
    wait_for("the node is deleted", is_released).await;
}

#[tokio::test]
async fn blocking_step_keeps_the_lock_when_with_lock_is_canceled_at_any_await_point() {
    let (fixture, client, other) = setup("cancel").await;
    let mutex = fixture.mutex(&client);
    for polls in 1.. {
        let ((mut step, work), mut is_spawned) = (blocking_step(), false);
        let locked = mutex.with_lock(|guard| {
            is_spawned = true;
            guard.spawn_blocking(|_| work())
        });
        // Once the step runs, nothing wakes the future to use up any remaining polls.
        tokio::select! {
            completed = completes_within(polls, locked) => assert!(!completed),
            Ok(()) = &mut step.started => {}
        }
        if is_spawned {
            if !step.started.is_terminated() {
                ok(&mut step.started).await;
            }
            return assert_held_until_end(step, &other, &fixture.path).await;
        }
        fixture.wait_clean(&other).await;
    }
}

#[tokio::test]
async fn blocking_step_of_a_canceled_nested_call_excludes_its_siblings() {
    let (fixture, client, _) = setup("nested").await;
    let mutex = fixture.mutex(&client);
    let outer = mutex.with_lock(async |_| {
        let (step, work) = blocking_step();
        let nested = mutex.with_lock(|guard| guard.spawn_blocking(|_| work()));
        assert!(!completes_within(1, nested).await);
        assert_times_out(mutex.try_acquire()).await;
        drop(step);
        mutex.with_lock(async |_| ()).await
    });
    ok(outer).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn close_waits_for_async_work_that_blocks_its_thread() {
    let (fixture, client, other) = setup("close-in-place").await;
    let guard = ok(fixture.mutex(&client).acquire()).await;
    let (mut step, work) = blocking_step();
    let task = guard.spawn(async { tokio::task::block_in_place(work) });
    ok(&mut step.started).await;
    task.abort();
    assert!(is_pending(std::pin::pin!(client.close())).await);
    assert_held_until_end(step, &other, &fixture.path).await;
}

/// Work that never ends, and whose destructor runs `step`.
async fn with_destructor(started: oneshot::Sender<()>, step: impl FnOnce()) {
    struct OnDrop<F: FnOnce()>(Option<F>);
    impl<F: FnOnce()> Drop for OnDrop<F> {
        fn drop(&mut self) {
            tokio::task::block_in_place(self.0.take().unwrap());
        }
    }
    let _destructor = OnDrop(Some(step));
    started.send(()).unwrap();
    std::future::pending().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn close_waits_for_the_destructors_of_canceled_work() {
    let fixture = RecipeFixture::real("spawned-destructors").await;
    let other = fixture.client().await;
    let check = async |(kind, is_aborted): (&'static str, bool)| {
        let (client, path) = (
            fixture.client().await,
            format!("{}/{kind}-{is_aborted}", fixture.path),
        );
        let witness = format!("{path}-session");
        let create = client.create(format!("{witness}/alive"), "");
        ok(create.mode(CreateMode::Ephemeral).with_parents()).await;
        let ((mut step, destructor), (start, started)) = (blocking_step(), oneshot::channel());
        let (work, own) = (with_destructor(start, destructor), client.clone());
        let task = tokio::spawn(async move {
            let mutex = InterProcessMutex::new(&own, &path)?;
            match kind {
                "run" => mutex.acquire().await?.run(work).await,
                "spawn" => mutex.acquire().await?.spawn(work).await,
                "with_lock" => mutex.with_lock(|_| work).await,
                "selector" => {
                    let work = std::sync::Mutex::new(Some(work.map(Ok)));
                    let job = |_| work.lock().unwrap().take().unwrap();
                    LeaderSelector::new(&own, &path)?.run(job).await?
                }
                _ => {
                    let queue = DistributedQueue::new(&own, &path)?;
                    queue.put("item").await?;
                    queue.consume().next().await.unwrap()?.run(work).await
                }
            }
        });
        ok(started).await;
        if is_aborted {
            task.abort();
            ok(&mut step.started).await;
        }
        // Longer than `close` waits for work that nothing polls.
        let close = tokio::time::timeout(Duration::from_millis(1_200), client.close());
        assert!(close.await.is_err(), "{kind}, aborted: {is_aborted}");
        assert_held_until_end(step, &other, &witness).await;
    };
    let kinds = ["run", "with_lock", "selector", "delivery"].into_iter();
    let cases = kinds.flat_map(|kind| [(kind, false), (kind, true)]);
    join_all(cases.chain([("spawn", false)]).map(check)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn destructor_of_canceled_work_can_close_the_client() {
    let (fixture, client, _) = setup("close-in-destructor").await;
    let guard = ok(fixture.mutex(&client).acquire()).await;
    let ((start, started), own) = (oneshot::channel(), client.clone());
    let close = move || tokio::runtime::Handle::current().block_on(ok(own.close()));
    let task = guard.spawn(with_destructor(start, close));
    ok(started).await;
    ok(client.close()).await;
    assert!(fails(task).await.is_lost());
}

#[tokio::test(start_paused = true)]
async fn close_does_not_deadlock_on_work_that_its_caller_has_stopped_polling() {
    let server = simulated_server();
    let (client, _proxy) = proxied(&server, LONG_SESSION).await;
    let guard = ok(InterProcessMutex::new(&client, "/lock").unwrap().acquire()).await;
    let mut work = std::pin::pin!(guard.run(std::future::pending::<()>()));
    assert!(is_pending(work.as_mut()).await);
    ok(client.close()).await;
    assert!(fails(work).await.is_lost());
}

#[tokio::test]
async fn close_waits_for_blocking_step_even_if_it_is_canceled() {
    let (fixture, client, other) = setup("close").await;
    let guard = ok(fixture.mutex(&client).acquire()).await;
    let (mut step, work) = blocking_step();
    let task = guard.spawn_blocking(|guard| {
        work();
        assert_eq!(guard.safe_for(), Duration::ZERO);
    });
    let endless = guard.spawn(std::future::pending::<()>());
    ok(&mut step.started).await;
    assert!(is_pending(std::pin::pin!(client.close())).await);
    // The step could be waiting for async work, or for a recipe, to stop.
    assert!(fails(endless).await.is_lost());
    assert!(fails(fixture.mutex(&client).acquire()).await.is_closed());
    let late = fails(guard.spawn_blocking(|_| ())).await;
    assert_eq!(late.outcome(), Outcome::NotDone);
    assert_held_until_end(step, &other, &fixture.path).await;
    assert!(fails(task).await.is_lost());
}

#[tokio::test]
async fn runtime_shutdown_keeps_the_lock_for_every_thread_that_has_a_guard() {
    let (fixture, _, other) = setup("runtime").await;
    for is_own_thread in [false, true] {
        // Plain TCP, because TLS cannot send the close request once the runtime is gone.
        let builder = Client::builder(fixture.server.addr().to_string()).unwrap();
        let builder = builder.session_timeout(LONG_SESSION);
        let (path, (mut step, work)) = (fixture.path.clone(), blocking_step());
        let (start, started) = (oneshot::channel(), &mut step.started);
        let (exit, exited) = oneshot::channel();
        let main = async move {
            let client = builder.connect().await.unwrap();
            let mutex = InterProcessMutex::new(&client, path).unwrap();
            let guard = mutex.acquire().await.unwrap();
            if is_own_thread {
                std::thread::spawn(move || (work(), drop(guard)));
            } else {
                drop(guard.spawn_blocking(|_| work()));
            }
            start.1.await.unwrap();
        };
        std::thread::spawn(move || {
            let runtime = tokio::runtime::Runtime::new().unwrap();
            runtime.block_on(main);
            runtime.shutdown_timeout(Duration::from_millis(50));
            exit.send(()).unwrap();
        });
        ok(started).await;
        start.0.send(()).unwrap();
        ok(exited).await;
        assert_held_until_end(step, &other, &fixture.path).await;
    }
}

#[tokio::test]
async fn next_leader_waits_for_blocking_step_but_not_for_a_forgotten_term() {
    let (fixture, client, other) = setup("selector").await;
    let selector = LeaderSelector::builder(&client, &fixture.path).grace_period(Duration::ZERO);
    let (terms, mut elected) = tokio::sync::mpsc::unbounded_channel();
    let handle = selector.build().unwrap().spawn(move |term: LeaderTerm| {
        terms.send(term).unwrap();
        std::future::pending::<Result<(), !>>()
    });
    let term = with_timeout(elected.recv()).await.unwrap();
    let (mut step, work) = blocking_step();
    let blocking = term.spawn_blocking(|guard| {
        work();
        assert_eq!(guard.safe_for(), Duration::ZERO);
    });
    let endless = term.spawn(std::future::pending::<()>());
    ok(&mut step.started).await;
    ok(handle.shutdown()).await;
    assert!(fails(endless).await.is_lost() && term.guard().is_none());
    assert_held_until_end(step, &other, &fixture.path).await;
    ok(blocking).await;
    let late = fails(term.spawn_blocking(|_| ())).await;
    assert_eq!((late.is_lost(), late.outcome()), (true, Outcome::NotDone));
}

#[tokio::test]
async fn closed_latch_keeps_leadership_for_blocking_step() {
    let (fixture, client, other) = setup("latch").await;
    let latch = LeaderLatch::start(&client, &fixture.path).unwrap();
    let (mut step, work) = blocking_step();
    drop(ok(latch.leadership()).await.spawn_blocking(|_| work()));
    ok(&mut step.started).await;
    ok(latch.close()).await;
    assert_held_until_end(step, &other, &fixture.path).await;
}

#[tokio::test(start_paused = true)]
async fn blocking_step_of_resigned_leader_fails_if_safety_deadline_has_passed() {
    let (client, proxy) = proxied(&simulated_server(), LONG_SESSION).await;
    let latch = LeaderLatch::start(&client, "/leader").unwrap();
    let (mut step, work) = blocking_step();
    let task = ok(latch.leadership()).await.spawn_blocking(|_| work());
    ok(&mut step.started).await;
    assert!(latch.resign());
    proxy.blackhole(true);
    // Paused time does not advance by itself while blocking work runs.
    tokio::time::advance(LONG_SESSION).await;
    drop(step);
    assert_eq!(fails(task).await.outcome(), Outcome::Unknown);
}

#[tokio::test]
async fn delivery_keeps_its_claim_for_spawned_work() {
    let (fixture, client, other) = setup("delivery").await;
    let queue = DistributedQueue::new(&client, &fixture.path).unwrap();
    ok(queue.put_all(["async", "blocking"])).await;
    let mut consumer = queue.consume();
    let job = next_ok(consumer.next()).await;
    ok(job.spawn(zk_recipes::queues::Delivery::ack))
        .await
        .unwrap();

    let (mut step, work) = blocking_step();
    drop(next_ok(consumer.next()).await.spawn_blocking(|job| {
        drop(job);
        work();
    }));
    ok(&mut step.started).await;
    drop(consumer);
    assert!(is_pending(std::pin::pin!(client.close())).await);
    let locks = format!("{}-locks", fixture.path);
    let is_claimed = async || {
        let names = child_names(&other, &locks).await;
        names.iter().any(|name| name.starts_with("queue-"))
    };
    for _ in 0..10 {
        assert!(is_claimed().await, "released early");
    }
    drop(step);
    wait_for("the claim is released", async || !is_claimed().await).await;
}

/// Spawns a task that counts its steps until it is canceled.
fn spawn_counter(guard: &Guard, steps: &Arc<AtomicUsize>) {
    let steps = Arc::clone(steps);
    drop(guard.spawn(async move {
        loop {
            steps.fetch_add(1, Ordering::SeqCst);
            sleep(Duration::from_millis(10)).await;
        }
    }));
}

#[tokio::test(start_paused = true)]
async fn spawned_task_stops_before_session_expiry_although_its_parent_is_not_polled() {
    let (server, timeout) = (simulated_server(), Duration::from_secs(4));
    let ((client, proxy), steps) = (proxied(&server, timeout).await, Arc::default());
    let guard = ok(new_mutex(&client).acquire()).await;
    let mut parent = Box::pin(guard.run(async {
        spawn_counter(&guard, &steps);
        std::future::pending::<()>().await;
    }));
    assert!(is_pending(parent.as_mut()).await);
    proxy.blackhole(true);
    let _next = ok(new_mutex(&server.client(timeout).await).acquire()).await;
    let before = steps.load(Ordering::SeqCst);
    sleep(timeout).await;
    assert!(before > 0 && steps.load(Ordering::SeqCst) == before);
    let late = fails(guard.spawn_blocking(|_| ())).await;
    assert_eq!(late.outcome(), Outcome::NotDone);
}

#[tokio::test(start_paused = true)]
async fn deferred_close_keeps_the_session_alive_through_reconnects() {
    let (server, timeout) = (simulated_server(), Duration::from_secs(4));
    let (client, proxy) = proxied(&server, timeout).await;
    let _held = ok(new_mutex(&client).acquire()).await;
    let (deferred, rival) = (
        client.defer_close(),
        new_mutex(&server.client(timeout).await),
    );
    let mut close = std::pin::pin!(client.close());
    assert!(is_pending(close.as_mut()).await);
    for _ in 0..3 {
        assert_times_out(rival.acquire_timeout(timeout)).await;
        assert_eq!(client.state(), SessionState::Closed);
        proxy.reset_all();
    }
    drop(deferred);
    ok(close).await;
    drop(ok(rival.try_acquire()).await);
}

#[tokio::test(start_paused = true)]
async fn selector_job_returns_its_task_and_a_panic_is_an_error() {
    let client = simulated_server().client(LONG_SESSION).await;
    let selector = LeaderSelector::new(&client, "/leader").unwrap();
    let output = ok(selector.run(|term| term.spawn_blocking(|_| 7))).await;
    assert_eq!(output.unwrap(), 7);
    let output = ok(selector.run(|term| term.spawn(async { panic!("boom") }))).await;
    let error = Result::<(), _>::unwrap_err(output);
    assert_eq!(error.to_string(), "/leader: the task panicked: boom");
    assert_eq!(error.outcome(), Outcome::Unknown);
    let handle = selector.spawn(|term| term.spawn(async { panic!("boom") }));
    assert_eq!(fails(handle.stopped()).await.outcome(), Outcome::Unknown);
    let interrupted = selector.run(|term| {
        term.cancellation_token().cancel();
        term.spawn(std::future::pending::<()>())
    });
    assert_eq!(fails(interrupted).await.outcome(), Outcome::Unknown);
}

#[tokio::test(start_paused = true)]
async fn long_chain_of_spawned_tasks_keeps_no_history() {
    fn step(guard: Guard, left: u32) {
        // Each task spawns the next one from inside the guard.
        let next = guard.clone();
        drop(guard.spawn(async move { left.checked_sub(1).map(|left| step(next, left)) }));
    }
    let server = simulated_server();
    let mutex = new_mutex(&server.client(LONG_SESSION).await);
    step(ok(mutex.acquire()).await, 20_000);
    drop(ok(mutex.acquire()).await);
}

#[tokio::test(start_paused = true)]
async fn with_lock_timeout_bounds_only_the_wait() {
    let (server, second) = (simulated_server(), Duration::from_secs(1));
    let mutex = new_mutex(&server.client(LONG_SESSION).await);
    drop(ok(mutex.acquire()).await.spawn(sleep(second * 19 / 10)));
    let refused = fails(mutex.with_lock_timeout(Duration::ZERO, async |_| ())).await;
    assert!(refused.is_timed_out() && refused.outcome() == Outcome::NotDone);
    ok(mutex.with_lock_timeout(second * 2, |_| sleep(second))).await;
}

#[tokio::test]
async fn acquire_without_timers_panics_and_leaves_no_node() {
    let (fixture, client, other) = setup("no-timers").await;
    let mutex = fixture.mutex(&client);
    let acquire = tokio::task::spawn_blocking(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().build();
        runtime.unwrap().block_on(mutex.acquire())
    });
    let panic = with_timeout(acquire).await.unwrap_err().to_string();
    assert!(panic.contains("timers are disabled"), "{panic}");
    drop(ok(fixture.mutex(&other).acquire()).await);
}
