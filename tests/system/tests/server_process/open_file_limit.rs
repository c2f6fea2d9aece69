//! Tests of embedded servers under the open file limit that macOS has by default.

use std::time::Duration;

use futures_util::future::join_all;
use testkit::process::isolate;
use zk_client::Client;
use zk_server_lite::{ZkEnsemble, ZkServer};

const HINT: &str = "open file limit of 256 (ulimit -n)";

/// Returns `count`, or as much of it as the hard limit allows at `fds_each` descriptors apiece.
fn within_hard_limit(count: usize, fds_each: usize) -> usize {
    let limit = usize::try_from(testkit::sys::hard_fd_limit()).unwrap_or(usize::MAX);
    count.min((limit - 16) / fds_each)
}

async fn connect(hosts: &str, count: usize) -> Vec<Client> {
    let mut clients = Vec::new();
    for _ in 0..count {
        clients.push(Client::connect(hosts).await.unwrap());
    }
    clients
}

/// Connects clients until one fails, and returns its error.
async fn connect_until_failure(hosts: &str) -> String {
    let mut clients = Vec::new();
    loop {
        let builder = Client::builder(hosts).unwrap();
        match builder
            .connection_timeout(Duration::from_secs(2))
            .connect()
            .await
        {
            Ok(client) => clients.push(client),
            Err(error) => return error.to_string(),
        }
        assert!(clients.len() < 128, "the limit was raised");
    }
}

#[tokio::test]
async fn parallel_ensembles_raise_the_soft_limit() {
    if isolate(Some("-Sn 256")) {
        let start = |_| async {
            let ensemble = ZkEnsemble::start(3).await.unwrap();
            (connect(&ensemble.connect_string(), 2).await, ensemble)
        };
        // Each of a user's tests would also have a runtime, so 16 of them take as much as 20.
        join_all((0..within_hard_limit(20, 14)).map(start)).await;
    }
}

#[tokio::test]
async fn server_raises_the_soft_limit() {
    if isolate(Some("-Sn 256")) {
        let server = ZkServer::start().await.unwrap();
        connect(&server.connect_string(), within_hard_limit(150, 2)).await;
    }
}

#[tokio::test]
async fn in_memory_server_serves_120_clients_within_the_hard_limit() {
    if isolate(Some("-n 256")) {
        let server = ZkServer::start().await.unwrap();
        connect(&server.connect_string(), 120).await;
    }
}

/// The server keeps some descriptors for its files, so only the handshake fails.
#[tokio::test]
async fn client_error_names_the_hard_limit() {
    if isolate(Some("-n 256")) {
        let dir = tempfile::tempdir().unwrap();
        let server = ZkServer::builder()
            .data_dir(dir.path())
            .without_force_sync();
        let server = server.start().await.unwrap();
        let error = connect_until_failure(&server.connect_string()).await;
        assert!(error.contains(HINT), "{error}");
    }
}

#[tokio::test]
async fn errors_name_the_soft_limit_if_raising_it_is_disabled() {
    if isolate(Some("-Sn 256")) {
        let mut ensembles = Vec::new();
        let error = loop {
            match ZkEnsemble::builder().keep_open_file_limit().start().await {
                Ok(ensemble) => ensembles.push(ensemble),
                Err(error) => break error.to_string(),
            }
            assert!(ensembles.len() < 50, "the limit was raised");
        };
        assert!(error.contains(HINT), "{error}");
        let error = connect_until_failure(&ensembles[0].connect_string()).await;
        assert!(error.contains(HINT), "{error}");
    }
}
