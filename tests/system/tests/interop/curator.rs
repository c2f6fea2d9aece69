//! Mutex interoperability between Curator and `zk-recipes`, on `zk-server` and Apache
//! ZooKeeper 3.8.0.
//!
//! To test our server, this module also runs Curator's recipes against each other. The Curator
//! clients come from [`testkit::curator`].
//!
//! Every lock holder creates the same marker node, so if two clients hold the lock at once, the
//! second create fails with `NodeExists`.

use std::sync::Arc;
use std::time::Duration;

use testkit::curator::{CuratorClient, HeldNode, Recipe};
use testkit::wait::{WAIT_TIMEOUT, wait_until};
use tests::recipe_fixture::{LONG_SESSION, participant_paths};
use zk_client::{Client, CreateMode};
use zk_recipes::{Guard, InterProcessMutex, blocking};

use crate::support::{client, hold, on_both_servers, wait_children, with_both_clients};

const LOCK: &str = "/interop/lock";
const HOLDER_MARKER: &str = "/witness";

async fn create_marker(client: &Client) {
    let create = client.create(HOLDER_MARKER, "");
    let created = create.mode(CreateMode::Ephemeral).send().await;
    created.expect("no other client holds the lock");
}

/// Deletes the marker node, then releases the lock.
async fn release(guard: Guard) {
    guard.client().delete(HOLDER_MARKER).await.unwrap();
    guard.release().await.unwrap();
}

/// Acquires the lock and creates the marker node.
async fn curator_acquire(curator: &CuratorClient) -> HeldNode {
    let node = hold(curator, Recipe::Mutex, LOCK).await;
    curator.create(HOLDER_MARKER).await;
    node
}

async fn curator_release(curator: &CuratorClient) {
    curator.delete(HOLDER_MARKER).await;
    curator.release(Recipe::Mutex, LOCK).await;
}

#[test]
#[ignore = "needs Curator and Apache ZooKeeper"]
fn mutex_is_granted_in_fifo_order_across_libraries() {
    on_both_servers(async |curator, target| {
        let (ours, other) = (client(&target).await, client(&target).await);
        let first = Arc::new(curator.connect(target.addr()).await);
        let second = Arc::new(curator.connect(target.addr()).await);
        let spawn_acquire = |curator: &Arc<CuratorClient>| {
            let curator = Arc::clone(curator);
            tokio::spawn(async move { curator_acquire(&curator).await })
        };
        let mutex = InterProcessMutex::new(&ours, LOCK).unwrap();
        let held = mutex.acquire().await.unwrap();
        create_marker(&ours).await;

        let first_waiter = spawn_acquire(&first);
        wait_children(&ours, LOCK, 2).await;
        let other_mutex = InterProcessMutex::new(&other, LOCK).unwrap();
        let other_waiter = tokio::spawn(async move { other_mutex.acquire().await });
        wait_children(&ours, LOCK, 3).await;
        let second_waiter = spawn_acquire(&second);
        wait_children(&ours, LOCK, 4).await;

        let queue: Vec<String> = participant_paths(&mutex)
            .await
            .iter()
            .map(|path| path.as_path().as_str().to_owned())
            .collect();
        assert_eq!(queue[0], held.path().as_str());
        assert_eq!(queue.len(), 4);
        assert!(!first_waiter.is_finished() && !other_waiter.is_finished());

        release(held).await;
        assert_eq!(first_waiter.await.unwrap().path, queue[1]);
        assert!(!other_waiter.is_finished() && !second_waiter.is_finished());
        // Curator reports the same participants.
        let seen = first.participants(Recipe::Mutex, LOCK).await;
        assert_eq!(seen, queue[1..]);
        curator_release(&first).await;

        let guard = other_waiter.await.unwrap().unwrap();
        create_marker(&other).await;
        assert_eq!(guard.path().as_str(), queue[2]);
        assert!(!second_waiter.is_finished());
        release(guard).await;
        assert_eq!(second_waiter.await.unwrap().path, queue[3]);
    });
}

#[test]
#[ignore = "needs Curator and Apache ZooKeeper"]
fn curator_leaves_no_lock_node_when_acquire_times_out() {
    with_both_clients(async |ours, theirs| {
        let mutex = InterProcessMutex::new(&ours, LOCK).unwrap();
        let guard = mutex.acquire().await.unwrap();
        let short = Duration::from_millis(200);
        assert_eq!(theirs.acquire(Recipe::Mutex, LOCK, short).await, None);
        wait_children(&ours, LOCK, 1).await;
        guard.release().await.unwrap();
        // Curator's mutex is reentrant per thread.
        let first = theirs.acquire(Recipe::Mutex, LOCK, WAIT_TIMEOUT).await;
        let again = theirs.acquire(Recipe::Mutex, LOCK, WAIT_TIMEOUT).await;
        assert!(first.is_some() && first == again);
        theirs.release(Recipe::Mutex, LOCK).await;
        wait_children(&ours, LOCK, 1).await;
        theirs.release(Recipe::Mutex, LOCK).await;
        wait_children(&ours, LOCK, 0).await;
    });
}

/// All clients in this test are Curator clients, so it exercises the server rather than
/// `zk-recipes`.
#[test]
#[ignore = "needs Curator and Apache ZooKeeper"]
fn curator_recipes_are_mutually_exclusive_on_both_servers() {
    use Recipe::*;
    let pairs = [
        (Mutex, Mutex),
        (WriteLock, ReadLock),
        (ReadLock, WriteLock),
        (Semaphore(1), Semaphore(1)),
        (SemaphoreMutex, SemaphoreMutex),
        (MultiLock, MultiLock),
        (LeaderLatch, LeaderLatch),
        (LeaderSelector, LeaderSelector),
    ];
    on_both_servers(async |curator, target| {
        let one = curator.connect(target.addr()).await;
        let other = curator.connect(target.addr()).await;
        for (number, (held_recipe, wanted_recipe)) in pairs.into_iter().enumerate() {
            let path = match held_recipe {
                MultiLock => format!("/curator/{number}-a,/curator/{number}-b"),
                _ => format!("/curator/{number}"),
            };
            let node = hold(&one, held_recipe, &path).await;
            if !matches!(held_recipe, SemaphoreMutex | MultiLock) {
                let participants = one.participants(held_recipe, &path).await;
                let expected = match held_recipe {
                    LeaderLatch | LeaderSelector => one.name(),
                    _ => &node.path,
                };
                assert_eq!(participants, [expected], "{held_recipe:?}");
            }
            let short = Duration::from_millis(200);
            let blocked = other.acquire(wanted_recipe, &path, short).await;
            assert_eq!(
                blocked, None,
                "acquired {wanted_recipe:?} while {held_recipe:?} was held"
            );
            one.release(held_recipe, &path).await;
            let next = hold(&other, wanted_recipe, &path).await;
            assert!(next.czxid > node.czxid, "{wanted_recipe:?}");
            other.release(wanted_recipe, &path).await;
        }
    });
}

#[test]
#[ignore = "needs Curator and Apache ZooKeeper"]
fn blocking_mutex_and_curator_exclude_each_other() {
    on_both_servers(async |curator, target| {
        let (curator, observer) = (curator.connect(target.addr()).await, client(&target).await);
        let builder = target.builder(LONG_SESSION);
        curator_acquire(&curator).await;
        let worker = tokio::task::spawn_blocking(move || {
            let client = blocking::Client::connect_with(builder).unwrap();
            let mutex = blocking::InterProcessMutex::new(&client, LOCK).unwrap();
            for _ in 0..5 {
                let (outer, inner) = (mutex.acquire().unwrap(), mutex.acquire().unwrap());
                client.create(HOLDER_MARKER, "").send().unwrap();
                wait_until("Curator to queue up", || {
                    mutex.participants().unwrap().len() == 2
                });
                outer.release().unwrap();
                inner.verify().unwrap();
                client.delete(HOLDER_MARKER).send().unwrap();
                inner.release().unwrap();
            }
        });
        for _ in 0..5 {
            wait_children(&observer, LOCK, 2).await;
            curator_release(&curator).await;
            curator_acquire(&curator).await;
        }
        worker.await.unwrap();
    });
}
