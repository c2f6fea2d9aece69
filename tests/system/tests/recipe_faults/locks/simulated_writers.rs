//! The writers of one client beside readers, which do not wait in its line.

use std::pin::pin;

use futures_util::FutureExt as _;
use tests::recipe_support::locks::{LOCK_PATH, simulated_server, spawn_acquire};
use tests::recipe_support::{assert_times_out, child_names, ok};
use tokio::task::{JoinSet, yield_now};
use tokio::time::{sleep, timeout};
use zk_client::Client;
use zk_recipes::locks::InterProcessReadWriteLock;

use super::simulated_handoff::{SETTLE, connect};

const MAX_WRITER_NODES: usize = 16;
const WRITERS: usize = 40;

fn new_lock(client: &Client) -> InterProcessReadWriteLock {
    InterProcessReadWriteLock::new(client, LOCK_PATH).unwrap()
}

/// Returns how many nodes [`WRITERS`] calls create behind one holder, and cancels those calls.
async fn count_writer_nodes(client: &Client) -> usize {
    let lock = new_lock(client);
    let writers: Vec<_> = (0..WRITERS).map(|_| spawn_acquire(&lock)).collect();
    sleep(SETTLE).await;
    let nodes = child_names(client, LOCK_PATH).await.len() - 1;
    writers.iter().for_each(|writer| writer.abort());
    sleep(SETTLE).await;
    nodes
}

/// With 16 nodes for each client, every listing is long and every timeout costs two transactions.
#[tokio::test(start_paused = true)]
async fn line_that_is_never_empty_returns_to_one_node_after_the_last_reader() {
    let server = simulated_server();
    let (client, _proxy) = connect(&server).await;
    let reader = ok(new_lock(&client).read_lock().acquire()).await;
    let mut writers = JoinSet::<()>::new();
    for _ in 0..WRITERS {
        let lock = new_lock(&client);
        writers.spawn(async move {
            loop {
                lock.write_lock()
                    .with_lock(|_| sleep(SETTLE))
                    .await
                    .unwrap();
            }
        });
    }
    sleep(SETTLE).await;
    assert_eq!(
        child_names(&client, LOCK_PATH).await.len(),
        1 + MAX_WRITER_NODES
    );
    drop(reader);
    sleep(20 * SETTLE).await;
    assert!(child_names(&client, LOCK_PATH).await.len() <= 1);
}

#[tokio::test(start_paused = true)]
async fn writers_queue_in_the_order_of_their_calls_whichever_runs_first() {
    let (client, _proxy) = connect(&simulated_server()).await;
    let lock = new_lock(&client);
    let reader = ok(lock.read_lock().acquire()).await;
    let first = spawn_acquire(&lock);
    yield_now().await;
    let mut second = pin!(lock.write_lock().acquire());
    assert!(second.as_mut().now_or_never().is_none());
    let third = spawn_acquire(&lock);
    // As if the second call's thread were not scheduled for a while.
    sleep(SETTLE).await;
    timeout(SETTLE, &mut second).await.unwrap_err();
    assert_eq!(child_names(&client, LOCK_PATH).await.len(), 4);
    drop((reader, first));
    let _second = ok(second).await;
    assert!(!third.is_finished());
}

#[tokio::test(start_paused = true)]
async fn first_writers_have_nodes_behind_a_reader_until_their_line_is_empty() {
    let server = simulated_server();
    let (client, _proxy) = connect(&server).await;
    let theirs = new_lock(&connect(&server).await.0);
    let reader = ok(theirs.read_lock().acquire()).await;
    assert_eq!(count_writer_nodes(&client).await, MAX_WRITER_NODES);
    ok(reader.release()).await;
    let _writer = ok(theirs.write_lock().acquire()).await;
    assert_eq!(count_writer_nodes(&client).await, 1);
}

#[tokio::test(start_paused = true)]
async fn failed_try_cannot_take_the_read_lock_ahead_of_the_try_that_it_lost_to() {
    let (client, _proxy) = connect(&simulated_server()).await;
    let lock = new_lock(&client);
    // The second round shows that an earlier node does not count.
    for _ in 0..2 {
        let mut first = pin!(lock.write_lock().try_acquire());
        assert!(first.as_mut().now_or_never().is_none());
        // As if its thread were not scheduled for a while.
        let first = async {
            sleep(SETTLE).await;
            ok(first).await
        };
        let second = async {
            assert_times_out(lock.write_lock().try_acquire()).await;
            lock.read_lock().try_acquire().await
        };
        let (writer, reader) = tokio::join!(first, second);
        assert!(reader.unwrap_err().is_timed_out());
        ok(writer.release()).await;
    }
}
