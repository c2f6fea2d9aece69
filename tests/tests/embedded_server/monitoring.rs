//! Tests of what recipes report: error sources, metrics, spans and warnings.

use std::error::Error as _;

use zk_client::Client;
use zk_recipes::{DistributedBarrier, InterProcessMutex};
use zk_server_lite::ZkServer;

#[tokio::test]
async fn guard_runs_a_client_operation() {
    let server = ZkServer::start().await.unwrap();
    let client = Client::connect(server.connect_string()).await.unwrap();
    let mutex = InterProcessMutex::new(&client, "/lock").unwrap();
    let guard = mutex.acquire().await.unwrap();
    let created = guard.run(client.create("/a", "")).await.unwrap().unwrap();
    assert_eq!(created.path.as_str(), "/a");
}

#[tokio::test(start_paused = true)]
async fn recipe_error_leads_to_client_error_and_io_error() {
    use std::io;

    let builder = Client::builder("zk1").unwrap().connector(|_| async {
        Err::<tokio::io::DuplexStream, _>(io::ErrorKind::ConnectionRefused.into())
    });
    let client = builder.start().unwrap();
    let barrier = DistributedBarrier::new(&client, "/barrier").unwrap();
    let error = barrier.set().await.unwrap_err();
    let cause = error.source().unwrap().downcast_ref::<zk_client::Error>();
    let root = cause.unwrap().source().unwrap().downcast_ref::<io::Error>();
    assert_eq!(root.unwrap().kind(), io::ErrorKind::ConnectionRefused);
}
