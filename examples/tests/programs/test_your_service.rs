//! Fault injection tests, some of which appear in `docs/testing.md` and `docs/seeded-tests.md`.

use std::assert_matches;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Mutex;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use zk_recipes::error::ErrorKind;
use zk_recipes::queues::DistributedDelayQueue;
use zk_recipes::zk_client::{Client, Outcome};
use zk_recipes::{InterProcessMutex, LeaderLatch};
use zk_server_lite::{AfterDrop, Operation, ZkEnsemble, ZkServer, run_seeded};

#[tokio::test]
async fn session_expiry_cancels_work() -> Result<(), Box<dyn std::error::Error>> {
    let server = ZkServer::start().await?;
    let client = Client::connect(server.connect_string()).await?;
    let mutex = InterProcessMutex::new(&client, "/locks/report")?;
    let guard = mutex.acquire().await?;

    server.expire_session(client.session_id());

    let stopped = guard.run(std::future::pending::<()>()).await;
    assert!(stopped.unwrap_err().is_lost());
    mutex.acquire().await?.release().await?; // Uses a new session.
    Ok(())
}

#[tokio::test]
async fn lock_survives_connection_loss() -> Result<(), Box<dyn std::error::Error>> {
    let server = ZkServer::start().await?;
    let client = Client::connect(server.connect_string()).await?;
    let guard = InterProcessMutex::new(&client, "/locks/report")?
        .acquire()
        .await?;

    assert!(server.drop_connection(client.session_id()));

    guard.verify().await?; // Waits for the reconnect, then checks the lock node.
    guard.release().await?;
    Ok(())
}

#[tokio::test]
async fn lost_reply_or_request_is_in_doubt() -> Result<(), Box<dyn std::error::Error>> {
    let server = ZkServer::start().await?;
    let client = Client::connect(server.connect_string()).await?;
    let lost = server.drop_next_reply(Operation::Create, AfterDrop::Close);

    let error = client.create("/order-7", "paid").await.unwrap_err();

    assert!(lost.triggered());
    assert_eq!(error.outcome(), Outcome::Unknown);
    let order = client.get_data("/order-7").await?; // The create succeeded.
    assert_eq!(&order.data[..], b"paid");

    let lost = server.drop_next_request(Operation::Create, AfterDrop::Close);

    let error = client.create("/order-8", "paid").await.unwrap_err();

    assert!(lost.triggered());
    assert_eq!(error.outcome(), Outcome::Unknown);
    assert!(client.exists("/order-8").await?.is_none()); // This one did not.
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn paused_server_cancels_work() -> Result<(), Box<dyn std::error::Error>> {
    let server = ZkServer::start().await?;
    let timeout = Duration::from_secs(3);
    let client = Client::builder(server.connect_string())?
        .connector(server.connector())
        .session_timeout(timeout)
        .connect()
        .await?;
    let guard = InterProcessMutex::new(&client, "/locks/report")?
        .acquire()
        .await?;

    server.pause();

    let stopped = guard.run(std::future::pending::<()>()).await;
    assert_matches!(stopped.unwrap_err().kind(), ErrorKind::MayHaveExpired);
    server.resume();
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn partitioned_client_loses_lock() -> Result<(), Box<dyn std::error::Error>> {
    let server = ZkServer::start().await?;
    let other = Client::builder(server.connect_string())?
        .connector(server.connector())
        .connect()
        .await?;
    let client = Client::builder(server.connect_string())?
        .connector(server.connector())
        .session_timeout(Duration::from_secs(3))
        .connect()
        .await?;
    let guard = InterProcessMutex::new(&client, "/locks/report")?
        .acquire()
        .await?;

    server.pause_session(client.session_id());

    let stopped = guard.run(std::future::pending::<()>()).await;
    assert_matches!(stopped.unwrap_err().kind(), ErrorKind::MayHaveExpired);
    let next = InterProcessMutex::new(&other, "/locks/report")?
        .acquire() // Waits for the partitioned session to expire.
        .await?;
    next.release().await?;
    server.resume();
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn client_recovers_from_long_outage() -> Result<(), Box<dyn std::error::Error>> {
    let server = ZkServer::start().await?;
    let network = server.network();
    let replica = Client::builder(server.connect_string())?
        .connector(network.connector())
        .connect()
        .await?;
    let session = replica.session_id();

    network.disconnect();
    sleep(Duration::from_secs(3600)).await;
    assert!(server.sessions().is_empty());

    network.reconnect();
    replica.get_data("/").await?;
    assert_ne!(replica.session_id(), session);
    Ok(())
}

#[tokio::test]
async fn lock_survives_server_restart() -> Result<(), Box<dyn std::error::Error>> {
    let server = ZkServer::start().await?;
    let client = Client::connect(server.connect_string()).await?;
    let guard = InterProcessMutex::new(&client, "/locks/report")?
        .acquire()
        .await?;

    let stopped = server.stop().await;
    let _server = stopped.restart().await?;

    guard.verify().await?;
    guard.release().await?;
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn lock_survives_leader_failure() -> Result<(), Box<dyn std::error::Error>> {
    let mut ensemble = ZkEnsemble::start(3).await?;
    let client = Client::builder(ensemble.connect_string())?
        .connector(ensemble.connector())
        .connect()
        .await?;
    let guard = InterProcessMutex::new(&client, "/locks/report")?
        .acquire()
        .await?;

    let leader = ensemble.wait_for_leader().await;
    ensemble.kill(leader).await;

    guard.verify().await?; // Reconnects to a surviving server.
    ensemble.restart(leader).await?; // Keeps its data.
    guard.release().await?;
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn frozen_leader_cancels_work() -> Result<(), Box<dyn std::error::Error>> {
    let ensemble = ZkEnsemble::builder()
        .tick_time(Duration::from_secs(2))
        .init_limit(10)
        .sync_limit(5)
        .start()
        .await?;
    let client = Client::builder(ensemble.connect_string())?
        .connector(ensemble.connector())
        .session_timeout(Duration::from_secs(10)) // With 40 s, the work would continue.
        .connect()
        .await?;
    let guard = InterProcessMutex::new(&client, "/locks/report")?
        .acquire()
        .await?;

    ensemble.pause(ensemble.wait_for_leader().await);

    let stopped = guard.run(sleep(Duration::from_secs(60))).await;
    assert!(stopped.is_err());
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn minority_leader_stops_before_successor() -> Result<(), Box<dyn std::error::Error>> {
    let tick = Duration::from_secs(2); // As in production, which allows sessions of 40 s.
    let ensemble = ZkEnsemble::builder().tick_time(tick).start().await?;
    let minority = ensemble.network();
    let majority = ensemble.network();
    minority.disconnect_from(&[1, 2]);
    majority.disconnect_from(&[0]);
    let builder = Client::builder(ensemble.connect_string())?;
    let one = builder.clone().connector(minority.connector()).start()?;
    let two = builder.connector(majority.connector()).start()?;
    let leader = LeaderLatch::builder(&one, "/leader").start()?;
    let term = leader.leadership().await?;
    let standby = LeaderLatch::builder(&two, "/leader").start()?;

    ensemble.partition(&[&[0], &[1, 2]]);

    let ((work, stopped_at), (next, started_at)) = tokio::join!(
        async { (term.run(std::future::pending::<()>()).await, Instant::now()) },
        async { (standby.leadership().await, Instant::now()) },
    );
    assert!(work.is_err() && stopped_at < started_at);
    assert!(next?.fencing_token() > term.fencing_token());
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn delayed_item_arrives_after_its_delay() -> Result<(), Box<dyn std::error::Error>> {
    let server = ZkServer::start().await?;
    let client = Client::builder(server.connect_string())?
        .connector(server.connector())
        .wall_clock(server.wall_clock())
        .connect()
        .await?;
    let queue = DistributedDelayQueue::new(&client, "/reminders")?;
    let due = client.wall_time() + Duration::from_secs(60);

    queue.put_at("call back", due).await?;

    let mut consumer = queue.consume();
    let delivery = consumer.next().await.ok_or("the client is closed")??;
    assert!(client.wall_time() + Duration::from_millis(1) >= due); // Due times are in ms.
    delivery.ack().await?;
    Ok(())
}

fn log_in_virtual_time() -> tracing::subscriber::DefaultGuard {
    use std::sync::OnceLock;

    use tracing::{Dispatch, subscriber::NoSubscriber};
    use tracing_subscriber::fmt::{format::Writer, time::FormatTime};

    struct Elapsed(Instant);

    impl FormatTime for Elapsed {
        fn format_time(&self, writer: &mut Writer<'_>) -> std::fmt::Result {
            write!(writer, "{:8.3}", self.0.elapsed().as_secs_f64())
        }
    }

    // While only one subscriber exists, `tracing` lets the first thread that reaches a log
    // statement decide for all threads whether it is enabled. Other tests would then turn ours off.
    static SECOND_SUBSCRIBER: OnceLock<Dispatch> = OnceLock::new();
    SECOND_SUBSCRIBER.get_or_init(|| Dispatch::new(NoSubscriber::new()));

    let subscriber = tracing_subscriber::fmt().with_timer(Elapsed(Instant::now()));
    tracing::subscriber::set_default(subscriber.with_test_writer().finish())
}

#[test]
fn workers_never_overlap() {
    run_seeded(0..10, run_fault_schedule);
}

async fn run_fault_schedule(seed: u64) -> Result<(), Box<dyn std::error::Error>> {
    let _log = log_in_virtual_time();
    let tick = Duration::from_secs(2);
    let ensemble = ZkEnsemble::builder().tick_time(tick).start().await?;
    let networks = [ensemble.network(), ensemble.network()];
    let printer = Arc::new(Mutex::new(()));
    let mut workers = JoinSet::new();
    for network in &networks {
        let client = Client::builder(ensemble.connect_string())?
            .connector(network.connector())
            .session_timeout(Duration::from_secs(10))
            .connect()
            .await?;
        workers.spawn(print_reports(client, Arc::clone(&printer)));
    }

    let mut rng = fastrand::Rng::with_seed(seed);
    for _ in 0..3 {
        let member = rng.usize(..ensemble.len());
        let network = &networks[rng.usize(..networks.len())];
        match rng.u8(..3) {
            0 => ensemble.pause(member),
            1 => network.disconnect_from(&[member]),
            _ => network.disconnect(),
        }
        sleep(Duration::from_secs(rng.u64(1..30))).await;
        ensemble.resume(member);
        network.reconnect();
    }

    // A task's error fails the test only if the task is joined.
    if let Some(result) = workers.try_join_next() {
        result??;
    }
    Ok(())
}

/// The code under test.
async fn print_reports(client: Client, printer: Arc<Mutex<()>>) -> Result<(), zk_recipes::Error> {
    let mutex = InterProcessMutex::new(&client, "/locks/printer")?;
    loop {
        let guard = mutex.acquire().await?;
        let print = async {
            let _in_use = printer.try_lock().expect("two workers are printing");
            sleep(Duration::from_secs(60)).await;
        };
        if let Err(error) = guard.run(print).await {
            println!("the report was canceled: {error}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn lock_survives_replacing_every_member() -> Result<(), Box<dyn std::error::Error>> {
    let mut ensemble = ZkEnsemble::builder().reconfig_enabled().start().await?;
    let builder = Client::builder(ensemble.connect_string())?.connector(ensemble.connector());
    let client = builder.follow_ensemble().connect().await?;
    let guard = InterProcessMutex::new(&client, "/locks/report")?
        .acquire()
        .await?;

    for old in 0..3 {
        ensemble.add_member().await?;
        ensemble.remove_member(old).await?;
        guard.verify().await?;
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn session_survives_an_idle_hour() -> Result<(), Box<dyn std::error::Error>> {
    let server = ZkServer::start().await?;
    let client = Client::builder(server.connect_string())?
        .connector(server.connector()) // Connects in memory.
        .connect()
        .await?;
    let guard = InterProcessMutex::new(&client, "/locks/report")?
        .acquire()
        .await?;

    sleep(Duration::from_secs(3600)).await; // Pings keep the session alive.

    guard.verify().await?;
    server.pause();
    let stopped = guard.run(std::future::pending::<()>()).await;
    assert_matches!(stopped.unwrap_err().kind(), ErrorKind::MayHaveExpired);
    Ok(())
}

#[tokio::test]
async fn expired_session_loses_lock() -> Result<(), Box<dyn std::error::Error>> {
    let server = ZkServer::start().await?;
    let client = Client::connect(server.connect_string()).await?;
    let guard = InterProcessMutex::new(&client, "/lock")?.acquire().await?;
    server.expire_session(client.session_id());
    let result = guard.run(std::future::pending::<()>()).await;
    assert!(result.unwrap_err().is_lost());
    Ok(())
}

#[test]
fn server_readme_excerpt_matches_this_file() {
    let readme = include_str!("../../../zk-server-lite/README.md");
    let start = readme.find("#[tokio::test]").unwrap();
    let test = readme[start..].split("```").next().unwrap();
    assert!(
        include_str!("test_your_service.rs").contains(test),
        "{test}"
    );
}

/// Checks that this file has the code of a page, and returns the number of samples with code.
///
/// Each page imports only what it uses, so imports are skipped. `.ci/run samples` compiles them.
fn assert_excerpts_match(page: &str) -> usize {
    let source = include_str!("test_your_service.rs");
    let blocks = page.split("```rust\n").skip(1);
    let excerpts: Vec<_> = blocks
        .filter_map(|block| block.split("```").next())
        .map(without_imports)
        .filter(|code| !code.is_empty())
        .collect();
    for excerpt in &excerpts {
        assert!(source.contains(excerpt), "{excerpt}");
    }
    excerpts.len()
}

fn without_imports(mut code: &str) -> &str {
    while code.starts_with("use ") {
        let (_import, rest) = code.split_once(";\n").expect("the import has an end");
        code = rest.trim_start();
    }
    code
}

#[test]
fn guide_excerpts_match_this_file() {
    let testing = include_str!("../../../docs/testing.md");
    assert_eq!(assert_excerpts_match(testing), 8, "eight tests");
    let seeded = include_str!("../../../docs/seeded-tests.md");
    assert_eq!(assert_excerpts_match(seeded), 2, "a test and a helper");
}

#[tokio::test(start_paused = true)]
async fn lost_request_and_its_successors_are_never_applied() -> Result<(), super::BoxError> {
    for after in [AfterDrop::Close, AfterDrop::Blackhole] {
        let server = ZkServer::start().await?;
        let builder = Client::builder(server.connect_string())?.connector(server.connector());
        let client = builder.connect().await?;
        let session = client.session_id();
        let lost = server.drop_next_request(Operation::Create.under("/b"), after);
        client.create("/a", "").await?;

        let (second, third, ()) = tokio::join!(
            biased;
            client.create("/b", ""),
            client.create("/c", ""),
            async {
                lost.wait().await;
                server.clear_faults();
            },
        );

        assert_eq!(second.unwrap_err().outcome(), Outcome::Unknown);
        assert_eq!(third.unwrap_err().outcome(), Outcome::Unknown);
        // The fault fires once, and neither node exists.
        client.create("/b", "").await?;
        client.create("/c", "").await?;
        assert_eq!(client.session_id(), session);
    }
    Ok(())
}

#[tokio::test]
#[should_panic = "a dropped request is never executed"]
async fn lost_request_cannot_depend_on_its_result() {
    let server = ZkServer::start().await.unwrap();
    server.drop_next_request(Operation::Create.succeeded(), AfterDrop::Close);
}

/// The epoch in a handshake's zxid is where a request has its opcode, and 1 means a create.
#[tokio::test(start_paused = true)]
async fn reconnect_does_not_use_up_a_fault() -> Result<(), super::BoxError> {
    let ensemble = ZkEnsemble::start(3).await?;
    ensemble.wait_until_serving().await;
    let server = ensemble.member(0).unwrap();
    let builder = Client::builder(server.connect_string())?.connector(server.connector());
    let client = builder.connect().await?;
    client.set_data("/", "").await?;
    let lost = server.drop_next_reply(Operation::Create, AfterDrop::Close);

    assert!(server.drop_connection(client.session_id()));
    client.exists("/").await?;

    assert!(!lost.triggered());
    let error = client.create("/a", "").await.unwrap_err();
    assert_eq!(error.outcome(), Outcome::Unknown);
    Ok(())
}
