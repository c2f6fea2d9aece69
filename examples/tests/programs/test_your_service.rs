//! The tests that are shown on the page `docs/test-your-service.md`.

use std::time::Duration;

use zk_client::{Client, Outcome};
use zk_recipes::{ErrorKind, InterProcessMutex};
use zk_server_lite::{AfterDrop, Operation, ZkEnsemble, ZkServer};

#[tokio::test]
async fn an_expired_session_ends_work_under_the_lock() -> Result<(), Box<dyn std::error::Error>> {
    let server = ZkServer::start().await?;
    let client = Client::connect(server.connect_string()).await?;
    let mutex = InterProcessMutex::new(&client, "/locks/report")?;
    let guard = mutex.acquire().await?;

    server.expire_session(client.session_id());

    let stopped = guard.run(std::future::pending::<()>()).await;
    assert!(stopped.unwrap_err().is_lost());
    mutex.acquire().await?.release().await?; // in the new session
    Ok(())
}

#[tokio::test]
async fn a_cut_connection_keeps_the_lock() -> Result<(), Box<dyn std::error::Error>> {
    let server = ZkServer::start().await?;
    let client = Client::connect(server.connect_string()).await?;
    let guard = InterProcessMutex::new(&client, "/locks/report")?
        .acquire()
        .await?;

    assert!(server.drop_connection(client.session_id()));

    guard.verify().await?; // waits for the next connection, and asks the server
    guard.release().await?;
    Ok(())
}

#[tokio::test]
async fn a_lost_reply_is_an_unknown_outcome() -> Result<(), Box<dyn std::error::Error>> {
    let server = ZkServer::start().await?;
    let client = Client::connect(server.connect_string()).await?;
    let lost = server.drop_next_reply(Operation::Create, AfterDrop::Close);

    let error = client.create("/order-7", "paid").await.unwrap_err();

    assert!(lost.triggered());
    assert_eq!(error.outcome(), Outcome::Unknown);
    let order = client.get_data("/order-7").await?; // it was done
    assert_eq!(&order.data[..], b"paid");
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_silent_server_ends_work_in_time() -> Result<(), Box<dyn std::error::Error>> {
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
    assert!(matches!(
        stopped.unwrap_err().kind(),
        ErrorKind::MayHaveExpired
    ));
    server.resume();
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_client_that_is_cut_off_stops_in_time() -> Result<(), Box<dyn std::error::Error>> {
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
    assert!(matches!(
        stopped.unwrap_err().kind(),
        ErrorKind::MayHaveExpired
    ));
    let next = InterProcessMutex::new(&other, "/locks/report")?
        .acquire() // waits until the server has ended the silent session
        .await?;
    next.release().await?;
    server.resume();
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_replica_that_is_away_for_an_hour_comes_back() -> Result<(), Box<dyn std::error::Error>> {
    let server = ZkServer::start().await?;
    let network = server.network();
    let replica = Client::builder(server.connect_string())?
        .connector(network.connector())
        .connect()
        .await?;
    let session = replica.session_id();

    network.disconnect();
    tokio::time::sleep(Duration::from_secs(3600)).await;
    assert!(server.sessions().is_empty());

    network.reconnect();
    replica.get_data("/").await?;
    assert_ne!(replica.session_id(), session);
    Ok(())
}

#[tokio::test]
async fn a_lock_outlives_a_restart_of_the_server() -> Result<(), Box<dyn std::error::Error>> {
    let server = ZkServer::start().await?;
    let client = Client::connect(server.connect_string()).await?;
    let guard = InterProcessMutex::new(&client, "/locks/report")?
        .acquire()
        .await?;

    let stopped = server.stop().await; // from here on nobody answers
    let _server = stopped.restart().await?;

    guard.verify().await?;
    guard.release().await?;
    Ok(())
}

#[tokio::test]
async fn a_lock_is_kept_when_the_leader_is_killed() -> Result<(), Box<dyn std::error::Error>> {
    let mut ensemble = ZkEnsemble::start(3).await?;
    let client = Client::connect(ensemble.connect_string()).await?;
    let guard = InterProcessMutex::new(&client, "/locks/report")?
        .acquire()
        .await?;

    let leader = ensemble.wait_for_leader().await;
    ensemble.kill(leader).await;

    guard.verify().await?; // asks one of the others
    ensemble.restart(leader).await?; // with the data that it had
    guard.release().await?;
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn an_hour_passes_in_no_time() -> Result<(), Box<dyn std::error::Error>> {
    let server = ZkServer::start().await?;
    let client = Client::builder(server.connect_string())?
        .connector(server.connector()) // in place of TCP
        .connect()
        .await?;
    let guard = InterProcessMutex::new(&client, "/locks/report")?
        .acquire()
        .await?;

    tokio::time::sleep(Duration::from_secs(3600)).await; // the client's pings go on

    guard.verify().await?;
    server.pause();
    let stopped = guard.run(std::future::pending::<()>()).await;
    assert!(matches!(
        stopped.unwrap_err().kind(),
        ErrorKind::MayHaveExpired
    ));
    Ok(())
}

/// Whoever changes one of the two changes both.
#[test]
fn the_page_shows_these_tests() {
    let (page, here) = (
        include_str!("../../../docs/test-your-service.md"),
        include_str!("test_your_service.rs"),
    );
    let shown: Vec<_> = page
        .split("```rust\n")
        .skip(1)
        .filter_map(|block| block.split("```").next())
        .collect();
    assert_eq!(shown.len(), 10, "the imports and nine tests");
    for block in shown {
        assert!(here.contains(block), "{block}");
    }
}

/// As the README prints it, the program compiles.
#[test]
fn the_readme_shows_the_program_that_is_built() {
    let readme = include_str!("../../../README.md");
    let program = include_str!("../../src/bin/report.rs");
    let program = &program[program.find("use ").unwrap_or_default()..];
    assert!(readme.contains(program), "{program}");
}
