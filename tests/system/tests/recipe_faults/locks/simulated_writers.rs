//! The writers of one client beside readers, which do not wait in its line.

use std::pin::pin;
use std::time::Duration;

use futures_util::FutureExt as _;
use tests::recipe_support::locks::{LOCK_PATH, simulated_server, spawn_acquire};
use tests::recipe_support::{assert_times_out, child_names, ok};
use tokio::task::JoinSet;
use tokio::time::sleep;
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

#[tokio::test(start_paused = true)]
async fn writers_keep_their_rate_beside_readers() {
    const READ: Duration = Duration::from_millis(100);
    const WRITES_PER_SECOND: u32 = 20;
    const SECOND: Duration = Duration::from_secs(1);
    let server = simulated_server();
    let mut readers = JoinSet::<()>::new();
    for _ in 0..4 {
        let lock = new_lock(&connect(&server).await.0);
        readers.spawn(async move {
            loop {
                lock.read_lock().with_lock(|_| sleep(READ)).await.unwrap();
            }
        });
        sleep(READ / 4).await;
    }
    let lock = new_lock(&connect(&server).await.0);
    let mut writes = JoinSet::new();
    for _ in 0..10 * WRITES_PER_SECOND {
        let lock = lock.write_lock().clone();
        writes.spawn(async move { lock.with_lock_timeout(SECOND, async |_| ()).await });
        sleep(SECOND / WRITES_PER_SECOND).await;
    }
    let results = writes.join_all().await;
    assert_eq!(results.iter().filter(|write| write.is_err()).count(), 0);
}

#[tokio::test(start_paused = true)]
async fn first_writers_have_nodes_behind_a_reader_until_their_line_is_empty() {
    let server = simulated_server();
    let (client, _proxy) = connect(&server).await;
    let theirs = new_lock(&connect(&server).await.0);
    let reader = ok(theirs.read_lock().acquire()).await;
    // This guard outlives its turn, and must not keep the line from forgetting the reader.
    let lost = spawn_acquire(&new_lock(&client));
    sleep(SETTLE).await;
    assert_eq!(count_writer_nodes(&client).await, MAX_WRITER_NODES);
    ok(reader.release()).await;
    let lost = ok(lost).await.unwrap();
    ok(client.delete(lost.path())).await;
    lost.lost().await;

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
