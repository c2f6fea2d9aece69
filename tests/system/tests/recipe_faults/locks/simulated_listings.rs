//! What a semaphore's `participants` and `Contenders` show of its holders and waiters.

use std::time::Duration;

use testkit::proxy::Proxy;
use tests::recipe_support::locks::{create_contender, simulated_server, spawn_acquire};
use tests::recipe_support::{ok, unreadable};
use tokio::time::sleep;
use zk_client::Client;
use zk_recipes::inspect::{Contenders, Participant};
use zk_recipes::locks::InterProcessSemaphoreV2;

use super::simulated_handoff::{SETTLE, connect};

const PATH: &str = "/semaphore";
const LEASE: &str = "/semaphore/leases/lease-";
const LOCK: &str = "/semaphore/locks/lock-";

fn semaphore(client: &Client, limit: u32) -> InterProcessSemaphoreV2 {
    InterProcessSemaphoreV2::new(client, PATH, limit).unwrap()
}

async fn connect_three() -> [(Client, Proxy); 3] {
    let server = simulated_server();
    [
        connect(&server).await,
        connect(&server).await,
        connect(&server).await,
    ]
}

async fn contenders(client: &Client) -> Vec<Participant> {
    ok(Contenders::read(client, PATH))
        .await
        .by_recipe
        .remove(0)
        .1
}

fn holds(participants: &[Participant]) -> Vec<bool> {
    participants.iter().map(Participant::is_holder).collect()
}

#[tokio::test(start_paused = true)]
async fn waiter_that_is_granted_during_the_reads_is_not_omitted() {
    for offset in (0..100).step_by(3).map(Duration::from_millis) {
        let [(holder, _), (waiter, _), (reader, proxy)] = connect_three().await;
        let lease = ok(semaphore(&holder, 1).acquire()).await;
        let first = spawn_acquire(&semaphore(&holder, 1));
        sleep(SETTLE).await;
        let _second = spawn_acquire(&semaphore(&waiter, 1));
        sleep(SETTLE).await;
        proxy.latency(Duration::from_millis(10));
        let hand_over_twice = async {
            sleep(offset).await;
            drop(lease);
            drop(ok(first).await.unwrap());
        };
        let reader = semaphore(&reader, 1);
        let (listed, ()) = tokio::join!(ok(reader.participants()), hand_over_twice);
        let is_listed = listed.iter().any(|one| one.session == waiter.session_id());
        assert!(is_listed, "{offset:?}: {listed:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn waiting_call_for_several_leases_is_listed_once_for_each_node() {
    let [(holder, _), (waiter, _), (last, _)] = connect_three().await;
    let _held = ok(semaphore(&holder, 4).acquire_many(3)).await;
    let waiter = semaphore(&waiter, 4);
    let _call = tokio::spawn(async move { waiter.acquire_many(3).await });
    sleep(SETTLE).await;
    let _last = spawn_acquire(&semaphore(&last, 4));
    sleep(SETTLE).await;

    let listed = contenders(&holder).await;
    assert_eq!(
        holds(&listed),
        [true, true, true, false, false, false, false]
    );
    // The semaphore knows its limit, which the first of those nodes is within.
    let listed = ok(semaphore(&holder, 4).participants()).await;
    assert_eq!(
        holds(&listed),
        [true, true, true, true, false, false, false]
    );
    assert_eq!(listed[6].waits_for.as_ref(), Some(&listed[5].path));
}

/// A last attempt has taken a lease while another call of its client was in the queue.
#[tokio::test(start_paused = true)]
async fn holder_is_not_listed_as_waiting_because_its_client_waits_for_one_lease() {
    let [(holder, _), (waiter, _), _] = connect_three().await;
    create_contender(&holder, LEASE).await;
    create_contender(&waiter, LOCK).await;
    create_contender(&waiter, LEASE).await;
    create_contender(&waiter, LEASE).await;
    assert_eq!(holds(&contenders(&holder).await), [true, true, false]);
}

#[tokio::test(start_paused = true)]
async fn unreadable_waiter_is_listed_once() {
    let [(holder, _), (waiter, _), _] = connect_three().await;
    create_contender(&holder, LEASE).await;
    for prefix in [LOCK, LEASE] {
        let node = create_contender(&waiter, prefix).await;
        ok(waiter.set_acl(node, [unreadable()])).await;
    }
    let listed = ok(semaphore(&holder, 1).participants()).await;
    assert_eq!(holds(&listed), [true, false]);
    assert!(!listed[1].has_metadata());
}
