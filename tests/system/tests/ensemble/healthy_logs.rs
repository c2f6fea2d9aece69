//! Checks that a test without faults logs no warning, and that the true warnings remain.

use std::time::Duration;

use testkit::log::{Level, LogCapture};
use testkit::proxy::Proxy;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::mpsc::{self, error::SendError};
use zk_client::{Client, ClientBuilder};
use zk_recipes::partitions::Partitioner;
use zk_recipes::queues::QueueSharder;
use zk_recipes::{DistributedQueue, InterProcessMutex, LeaderLatch};
use zk_server_lite::{ZkEnsemble, ZkServer, run_seeded};

use crate::support::wait_for;

const LOST_DATA: &str = "is new or has lost data";
/// The runtime drops its tasks in an order that varies.
const ROUNDS: u64 = 8;

/// Uses some recipes, and returns without closing anything.
async fn use_recipes(builder: ClientBuilder) {
    let client = builder.connect().await.unwrap();
    let mutex = InterProcessMutex::new(&client, "/lock").unwrap();
    let _guard = mutex.acquire().await.unwrap();
    let latch = LeaderLatch::start(&client, "/leader").unwrap();
    let _term = latch.leadership().await.unwrap();
    let queue = DistributedQueue::new(&client, "/queue").unwrap();
    queue.put("item").await.unwrap();
    let mut consumer = queue.consume();
    consumer.next().await.unwrap().unwrap().ack().await.unwrap();
}

#[test]
fn healthy_test_on_paused_time_logs_no_warning() {
    let (log, _subscriber) = LogCapture::start(Level::WARN);
    run_seeded(0..ROUNDS, async |_| {
        let server = ZkServer::start().await.unwrap();
        let builder = Client::builder(server.connect_string()).unwrap();
        use_recipes(builder.clone().connector(server.connector())).await;
        use_recipes(builder.connector(server.network().connector())).await;
    });
    run_seeded(0..ROUNDS, async |seed| {
        let members = [1, 3, 5][seed as usize % 3];
        let builder = ZkEnsemble::builder().members(members).observers(1);
        let mut ensemble = builder.reconfig_enabled().start().await.unwrap();
        ensemble.add_observer().await.unwrap();
        let builder = Client::builder(ensemble.connect_string()).unwrap();
        use_recipes(builder.clone().connector(ensemble.connector())).await;
        use_recipes(builder.connector(ensemble.network().connector())).await;
    });
    assert_eq!(log.text(), "");
}

/// Closes two replicas in turn. The second gains the first one's roles just as it is closed too.
async fn close_replicas(builder: ClientBuilder) {
    let (started_tx, mut started_rx) = mpsc::unbounded_channel();
    let mut replicas = Vec::new();
    for id in ["first", "second"] {
        let client = builder.clone().connect().await.unwrap();
        let sharder = QueueSharder::<DistributedQueue>::builder(&client, "/shards")
            .start()
            .unwrap();
        sharder.queue().await.unwrap();
        let started_tx = started_tx.clone();
        let partitioner = Partitioner::builder(&client, "/partitions", ["a", "b"]).id(id);
        let partitioner = partitioner.start(async move |partition| {
            started_tx.send(id)?;
            partition.cancellation_token().cancelled().await;
            Ok::<_, SendError<&str>>(())
        });
        while started_rx.recv().await != Some(id) {}
        replicas.push((client, sharder, partitioner.unwrap()));
    }
    for (client, ..) in &replicas {
        client.close().await.unwrap();
    }
}

#[test]
fn closing_clients_with_running_recipes_logs_no_warning() {
    let (log, _subscriber) = LogCapture::start(Level::WARN);
    run_seeded(0..ROUNDS * 2, async |_| {
        let server = ZkServer::start().await.unwrap();
        let builder = Client::builder(server.connect_string()).unwrap();
        close_replicas(builder.connector(server.connector())).await;
    });
    assert_eq!(log.text(), "");
}

/// Servers on real time log on their own threads, so this needs a global subscriber.
#[test]
fn healthy_test_on_real_time_logs_no_warning() {
    if !testkit::process::isolate(None) {
        return;
    }
    let log = LogCapture::start_global(Level::WARN);
    // With a short tick, a busy machine would make the servers warn of real stalls.
    let tick = Duration::from_secs(60);
    let current_thread = || Builder::new_current_thread().enable_all().build().unwrap();
    let multi_thread = || Runtime::new().unwrap();
    for _ in 0..ROUNDS {
        for runtime in [current_thread, multi_thread] {
            runtime().block_on(async {
                let server = ZkServer::builder().tick_time(tick).start().await.unwrap();
                let builder = Client::builder(server.connect_string()).unwrap();
                use_recipes(builder.clone().connector(server.connector())).await;
                use_recipes(builder).await;
            });
            runtime().block_on(async {
                let ensemble = ZkEnsemble::builder().tick_time(tick).start().await.unwrap();
                use_recipes(Client::builder(ensemble.connect_string()).unwrap()).await;
            });
        }
    }
    assert_eq!(log.text(), "");
}

#[tokio::test(start_paused = true)]
async fn wiped_member_warns_that_it_has_lost_data() {
    let (log, _subscriber) = LogCapture::start(Level::WARN);
    let mut ensemble = ZkEnsemble::start(3).await.unwrap();
    ensemble.kill(0).await;
    ensemble.restart(0).await.unwrap();
    ensemble.wait_until_serving().await;
    assert_eq!(log.lines_with(LOST_DATA), [""; 0]);

    ensemble.wipe(0).await.unwrap();
    ensemble.restart(0).await.unwrap();
    assert_eq!(log.lines_with(LOST_DATA).len(), 1, "{}", log.text());
}

#[tokio::test(start_paused = true)]
async fn member_without_its_directory_warns_unless_the_ensemble_is_new() {
    let (log, _subscriber) = LogCapture::start(Level::WARN);
    let dir = tempfile::tempdir().unwrap();
    let builder = ZkEnsemble::builder().data_dir(dir.path());
    drop(builder.clone().start().await.unwrap());
    drop(builder.clone().start().await.unwrap());
    assert_eq!(log.text(), "");

    std::fs::remove_dir_all(dir.path().join("1")).unwrap();
    drop(builder.start().await.unwrap());
    assert_eq!(log.lines_with(LOST_DATA).len(), 1, "{}", log.text());
}

#[test]
fn client_warns_if_its_session_outlives_it_on_a_stopped_server() {
    let (log, _subscriber) = LogCapture::start(Level::WARN);
    let runtime = Builder::new_current_thread().enable_all().build().unwrap();
    let server = ZkServer::start_blocking().unwrap();
    let builder = Client::builder(server.connect_string()).unwrap();
    let builder = builder.connector(server.connector());
    let _client = runtime.block_on(builder.connect()).unwrap();

    // The runtime is idle, so the client does not notice.
    let _stopped = zk_server_lite::block_on(server.stop());
    drop(runtime);
    let warnings = log.lines_with("failed to close the session");
    assert_eq!(warnings.len(), 1, "{}", log.text());
}

/// A client can reach a member of an ensemble that is being dropped. It has no connection on which
/// to close its session, so it must neither report a failed close nor a sent one.
#[test]
fn client_sends_no_close_during_a_handshake_at_runtime_shutdown() {
    let (log, _subscriber) = LogCapture::start(Level::DEBUG);
    let server = ZkServer::start_blocking().unwrap();
    let proxy_runtime = Runtime::new().unwrap();
    let proxy = proxy_runtime.block_on(async { Proxy::start(server.addr().unwrap()) });
    let runtime = Builder::new_current_thread().enable_all().build().unwrap();
    let _client = runtime.block_on(async {
        let client = Client::connect(proxy.addr().to_string()).await.unwrap();
        proxy.blackhole(true);
        proxy.disconnect_all();
        wait_for("the client reconnects", || proxy.accepted() == 2).await;
        client
    });

    // The runtime is idle, so the client does not notice.
    proxy.reset_all();
    proxy_runtime.block_on(wait_for("the reset is sent", || proxy.open() == 0));
    drop(runtime);
    assert_eq!(log.lines_with("driver::shutdown"), [""; 0]);
}
