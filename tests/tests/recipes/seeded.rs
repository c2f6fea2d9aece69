//! Tests of `run_seeded`, and of the wall clock that a test gives its clients.

use std::process::Command;
use std::time::{Duration, SystemTime};

use tests::recipe_support::queues::next_delivery;
use tokio::time::{Instant, sleep};
use zk_client::{Client, ClientBuilder};
use zk_recipes::discovery::ServiceInstance;
use zk_recipes::jobs::{Backlog, Guarantee, JobControl, Schedule, ScheduledJob, Timestamp};
use zk_recipes::queues::DistributedDelayQueue;
use zk_recipes::{DistributedQueue, InterProcessMutex, LeaderSelector};
use zk_server_lite::{ZkEnsemble, ZkServer, allow_caught_panics, run_seeded};

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);

fn builder(server: &ZkServer) -> ClientBuilder {
    let builder = Client::builder(server.connect_string()).unwrap();
    builder.connector(server.connector())
}

/// Returns a lock's node name, a session id, a session password and a number from `fastrand`.
async fn random_values() -> [String; 4] {
    let number = fastrand::u64(..);
    let server = ZkServer::start().await.unwrap();
    let client = builder(&server).connect().await.unwrap();
    let mutex = InterProcessMutex::new(&client, "/lock").unwrap();
    let guard = mutex.acquire().await.unwrap();
    let (session, password) =
        zk_client::__private::ClientExt::session_credentials(&client).unwrap();
    [
        guard.path().to_string(),
        session.to_string(),
        format!("{:?}", password.as_bytes()),
        number.to_string(),
    ]
}

fn seeded_values(seed: u64) -> [String; 4] {
    let mut values = None;
    run_seeded([seed], async |_| values = Some(random_values().await));
    values.unwrap()
}

#[track_caller]
fn assert_all_differ(left: [String; 4], right: [String; 4]) {
    for (left, right) in left.iter().zip(&right) {
        assert_ne!(left, right);
    }
}

#[test]
fn seed_determines_names_sessions_and_passwords() {
    assert_eq!(seeded_values(1), seeded_values(1));
    assert_all_differ(seeded_values(1), seeded_values(2));
}

#[test]
fn seed_has_no_effect_after_its_test() {
    let values_after_seeded_test = || {
        seeded_values(1);
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = runtime.enable_time().start_paused(true).build().unwrap();
        runtime.block_on(random_values())
    };
    assert_all_differ(values_after_seeded_test(), values_after_seeded_test());
}

#[test]
fn seed_does_not_reach_a_stored_session_secret() {
    let stored_secret = || {
        let dir = tempfile::tempdir().unwrap();
        run_seeded([1], async |_| {
            let builder = ZkServer::builder().data_dir(dir.path());
            builder.start().await.map(drop)
        });
        std::fs::read(dir.path().join("version-2/session-secret")).unwrap()
    };
    assert_ne!(stored_secret(), stored_secret());
}

#[test]
fn servers_and_clients_start_at_the_fixed_date() {
    let start: Timestamp = "2030-01-01T00:00:00Z".parse().unwrap();
    let start = SystemTime::try_from(start).unwrap();
    run_seeded(1..=2, async |_| {
        sleep(MINUTE).await;
        let server = ZkServer::start().await.unwrap();
        let ensemble = ZkEnsemble::start(1).await.unwrap();
        let now = server.wall_clock()();
        assert!((start + MINUTE..start + MINUTE + SECOND).contains(&now));
        assert_eq!(ensemble.wall_clock()(), now);
        let instance = ServiceInstance::<()>::builder("web").build();
        assert_eq!(instance.registration_time(), now);
        assert_delay_follows_paused_time(&builder(&server).connect().await.unwrap()).await;
    });
}

#[test]
fn failure_prints_its_seed_and_the_variable_replays_it() {
    // In the child process, this is a test that fails with seed 3.
    if let Ok(how) = std::env::var("ZK_TEST_FAILURE") {
        return run_seeded(0..10, async |seed| match (seed, how.as_str()) {
            (3, "panic") => panic!("the cause"),
            (3, "task") => {
                tokio::spawn(async { panic!("the cause") });
                sleep(SECOND).await;
                Ok(())
            }
            (3, _) => Err("the cause"),
            _ => Ok(()),
        });
    }
    for how in ["panic", "task", "error"] {
        let output = run_failing_test(how, None).unwrap_err();
        assert!(output.contains("the cause"), "{output}");
        assert!(
            output.contains("running seed 2\nrunning seed 3\n"),
            "{output}"
        );
        assert!(!output.contains("running seed 4"), "{output}");
        let command =
            format!("ZK_REPLAY_SEED=3 cargo test -- --exact --include-ignored {FAILING_TEST}\n");
        assert!(output.contains(&command), "{output}");
        assert!(output.contains("--cfg tokio_unstable"), "{output}");
        assert!(output.contains("`HashMap` or `HashSet`"), "{output}");
    }
    let output = run_failing_test("panic", Some("3")).unwrap_err();
    assert!(!output.contains("running seed 2"), "{output}");
    let output = run_failing_test("panic", Some("x")).unwrap_err();
    assert!(output.contains("is not a seed"), "{output}");
    run_failing_test("panic", Some("70")).unwrap();
}

const FAILING_TEST: &str = "seeded::failure_prints_its_seed_and_the_variable_replays_it";

/// Returns the output of the test if it fails.
fn run_failing_test(how: &str, replay_seed: Option<&str>) -> Result<(), String> {
    let mut command = Command::new(std::env::current_exe().unwrap());
    // With one thread, the harness would not name it after the test.
    command.args(["--exact", "--test-threads=2", FAILING_TEST]);
    command
        .env("ZK_TEST_FAILURE", how)
        .env_remove("RUST_TEST_NOCAPTURE");
    command.envs(replay_seed.map(|seed| ("ZK_REPLAY_SEED", seed)));
    let output = command.output().unwrap();
    if output.status.success() {
        return Ok(());
    }
    Err(String::from_utf8_lossy(&output.stdout).into_owned())
}

async fn failing_job<A>(_argument: A) -> Result<(), zk_recipes::Error> {
    panic!("two leaders")
}

#[test]
#[should_panic(expected = "two leaders")]
fn panic_in_the_job_of_a_selector_fails_the_test() {
    run_seeded([1], async |_| {
        let server = ZkServer::start().await.unwrap();
        let client = builder(&server).connect().await.unwrap();
        let selector = LeaderSelector::builder(&client, "/leader").auto_requeue();
        let _handle = selector.build().unwrap().spawn(failing_job);
        sleep(MINUTE).await;
    });
}

#[test]
#[should_panic(expected = "two leaders")]
fn panic_in_the_task_of_a_guard_fails_the_test() {
    run_seeded([1], async |_| {
        let server = ZkServer::start().await.unwrap();
        let client = builder(&server).connect().await.unwrap();
        let mutex = InterProcessMutex::new(&client, "/lock").unwrap();
        let guard = mutex.acquire().await.unwrap();
        drop(guard.spawn(failing_job(())).await);
    });
}

#[test]
#[should_panic(expected = "two leaders")]
fn panic_in_a_task_ends_a_test_that_would_wait_forever() {
    run_seeded([1], async |_| {
        tokio::spawn(failing_job(()));
        std::future::pending::<()>().await;
    });
}

#[test]
#[should_panic(expected = "two leaders")]
fn panic_that_is_caught_just_before_the_test_returns_fails_it() {
    run_seeded([1], async |_| {
        std::panic::catch_unwind(|| panic!("two leaders")).unwrap_err();
    });
}

#[test]
#[should_panic(expected = "in run 2")]
fn allowing_caught_panics_lasts_for_one_run() {
    let mut runs = 0;
    run_seeded([1, 2], async |_| {
        runs += 1;
        if runs == 1 {
            allow_caught_panics("in run");
        }
        let task = tokio::spawn(async move { panic!("in run {runs}") });
        task.await.unwrap_err();
    });
}

#[test]
#[should_panic(expected = "call it inside the test")]
fn allowing_caught_panics_outside_a_run_panics() {
    allow_caught_panics("on purpose");
}

#[test]
#[should_panic(expected = "two leaders")]
fn allowing_one_panic_keeps_other_assertions_in_force() {
    run_seeded([1], async |_| {
        allow_caught_panics("on purpose");
        for _ in 0..2 {
            let task = tokio::spawn(async { panic!("failing on purpose") });
            task.await.unwrap_err();
        }
        tokio::spawn(failing_job(())).await.unwrap_err();
    });
}

#[test]
#[should_panic(expected = "two leaders")]
fn mock_that_checks_itself_on_drop_does_not_hide_the_panic() {
    struct Mock;

    impl Drop for Mock {
        fn drop(&mut self) {
            assert!(std::thread::panicking(), "an expected call is missing");
        }
    }

    run_seeded([1], async |_| {
        let _mock = Mock;
        tokio::spawn(failing_job(()));
        sleep(SECOND).await;
    });
}

#[test]
fn panics_outside_a_run_do_not_fail_it() {
    struct PanicOnDrop;

    impl Drop for PanicOnDrop {
        fn drop(&mut self) {
            panic!("after the test has returned");
        }
    }

    std::panic::catch_unwind(|| panic!("before the test")).unwrap_err();
    run_seeded([1, 2], async |_| {
        let other_test = std::thread::spawn(|| panic!("on another thread"));
        other_test.join().unwrap_err();
        let value = PanicOnDrop;
        tokio::spawn(async move {
            let _value = value;
            std::future::pending::<()>().await;
        });
    });
}

#[tokio::test]
#[should_panic(expected = "use `#[test]` instead")]
async fn seeded_test_inside_a_runtime_panics() {
    run_seeded([1], async |_| ());
}

#[test]
#[should_panic(expected = "needs a seed")]
fn seeded_test_without_seeds_panics() {
    run_seeded([], async |_| ());
}

/// Connects a client that has the server's clock, in a test that is not seeded.
async fn connect(server: &ZkServer) -> Client {
    let builder = builder(server).wall_clock(server.wall_clock());
    builder.connect().await.unwrap()
}

async fn assert_delay_follows_paused_time(client: &Client) {
    let queue = DistributedDelayQueue::new(client, "/delayed").unwrap();
    let started = Instant::now();
    queue.put("item", MINUTE).await.unwrap();
    let mut consumer = queue.consume();
    let next = tokio::time::timeout(MINUTE * 2, consumer.next()).await;
    let _delivery = next.unwrap().unwrap().unwrap();
    // Due times are rounded to milliseconds.
    assert_eq!(started.elapsed().as_secs_f64().round(), 60.0);
}

#[tokio::test(start_paused = true)]
async fn delayed_item_is_due_by_the_servers_clock() {
    let server = ZkServer::start().await.unwrap();
    assert_delay_follows_paused_time(&connect(&server).await).await;
}

#[tokio::test(start_paused = true)]
async fn redelivery_backoff_continues_for_the_next_consumer() {
    let server = ZkServer::start().await.unwrap();
    let open = async || {
        let builder = DistributedQueue::builder(&connect(&server).await, "/queue");
        builder
            .redelivery_backoff(SECOND * 10, SECOND * 10)
            .build()
            .unwrap()
    };
    let first = open().await;
    first.put("item").await.unwrap();
    let failed_at = Instant::now();
    next_delivery(&mut first.consume())
        .await
        .requeue()
        .await
        .unwrap();
    drop(first);

    sleep(SECOND * 7).await;
    let _delivery = next_delivery(&mut open().await.consume()).await;
    assert_eq!(failed_at.elapsed().as_secs_f64().round(), 10.0);
}

#[tokio::test(start_paused = true)]
async fn resume_counts_the_periods_of_paused_time() {
    let server = ZkServer::start().await.unwrap();
    let client = connect(&server).await;
    let schedule = Schedule::every(MINUTE * 2).unwrap();
    let job = ScheduledJob::builder(&client, "/job", schedule, Guarantee::AtLeastOnce);
    let (run_tx, mut run_rx) = tokio::sync::mpsc::unbounded_channel();
    let _job = job.start(async move |_| run_tx.send(())).unwrap();
    run_rx.recv().await.unwrap();
    sleep(SECOND).await;
    let control = JobControl::new(&client, "/job").unwrap();
    control.pause().await.unwrap();

    sleep(MINUTE * 10).await;
    control.resume(Backlog::FailIfSeveral).await.unwrap_err();
    assert_eq!(control.resume(Backlog::RunAll).await.unwrap(), 5);
    sleep(SECOND).await;
    assert_eq!(run_rx.len(), 5);
}
