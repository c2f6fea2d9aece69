//! An error with an unknown outcome is transient only if it is safe to repeat the call.

use std::pin::pin;
use std::time::Duration;

use testkit::proxy::{Direction, RequestFate};
use tests::recipe_fixture::{LONG_SESSION, wait_state};
use tests::recipe_support::barriers::double_barrier;
use tests::recipe_support::queues::queue_at;
use tests::recipe_support::two_phase_commit::next_vote_request;
use tests::recipe_support::{TICK, assert_unreachable, create, fails, ok, simulate, start_node};
use tokio::time::timeout;
use zk_client::{CreateMode, OpCode, Outcome};
use zk_recipes::atomic::DistributedAtomicLong;
use zk_recipes::shared::SharedCount;
use zk_recipes::two_phase_commit::{TransactionCoordinator, TransactionParticipant};
use zk_recipes::{DistributedBarrier, Error, InterProcessMutex};

const SECOND: Duration = Duration::from_secs(1);

#[track_caller]
fn assert_unknown(error: &Error, is_transient: bool) {
    assert_eq!(error.outcome(), Outcome::Unknown, "{error}");
    assert_eq!(error.is_transient(), is_transient, "{error}");
    if !is_transient && let Some(cause) = error.client_error() {
        assert!(!cause.is_transient(), "{cause}");
    }
}

#[tokio::test(start_paused = true)]
async fn lost_request_of_the_client_is_transient_only_if_it_is_idempotent() {
    let (_server, proxy, client) = simulate(TICK, LONG_SESSION).await;
    let client = client.without_retries();
    create(&client, "/a", "").await;
    macro_rules! check {
        ($op:ident, $call:expr, $is_transient:expr) => {{
            wait_state(&client, |state| state.is_connected()).await;
            proxy.disconnect_at_request(OpCode::$op, 1, RequestFate::Withheld);
            let error = zk_client::Error::from(fails($call).await);
            assert_eq!(error.is_transient(), $is_transient, "{error}");
            assert_unknown(&error.into(), $is_transient);
        }};
    }
    let protected = |mode| client.create("/b", "").mode(mode).protected();
    let multi = async |has_write| {
        let mut multi = client.multi();
        multi.check("/a");
        if has_write {
            multi.delete("/a");
        }
        multi.commit().await
    };
    check!(GET_DATA, client.get_data("/a"), true);
    check!(SET_DATA, client.set_data("/a", ""), false);
    check!(SET_DATA, client.set_data("/a", "").idempotent(), true);
    check!(SET_DATA, client.create("/a", "").or_set_data(), true);
    check!(CREATE2, client.create("/b", ""), false);
    check!(CREATE2, client.create("/b", "").idempotent(), true);
    check!(CREATE2, protected(CreateMode::PersistentSequential), false);
    check!(CREATE2, protected(CreateMode::EphemeralSequential), true);
    check!(DELETE, client.delete("/a"), false);
    check!(DELETE, client.delete("/a").idempotent(), true);
    check!(MULTI, multi(true), false);
}

#[tokio::test(start_paused = true)]
async fn operation_that_gets_no_reply_is_transient_only_if_it_is_idempotent() {
    let (_server, proxy, client) = simulate(TICK, LONG_SESSION).await;
    macro_rules! check {
        ($op:ident, $call:expr, $is_transient:expr) => {{
            proxy.stall_at_request(&[OpCode::$op]);
            assert_unknown(&fails($call.timeout(SECOND)).await, $is_transient);
            proxy.heal();
        }};
    }
    let counter = DistributedAtomicLong::new(&client, "/counter").unwrap();
    check!(MULTI, counter.initialize(1), true);
    check!(MULTI, counter.add(1), false);
    check!(MULTI, counter.set(1), false);
    let count = SharedCount::new(&client, "/count", 0).unwrap();
    let previous = ok(count.get()).await;
    check!(SET_DATA, count.try_set(previous, 1), false);
    let queue = queue_at(&client, "/jobs");
    ok(queue.put("first")).await;
    check!(MULTI, queue.put("job"), false);
    let barrier = DistributedBarrier::new(&client, "/gate").unwrap();
    ok(barrier.set()).await;
    check!(MULTI, barrier.remove(), false);
    check!(MULTI, barrier.set(), false);
    let node = start_node(&client, "/node", "").await;
    check!(SET_DATA, node.set_data("new"), true);
    let mutex = InterProcessMutex::new(&client, "/lock").unwrap();
    let guard = ok(mutex.acquire()).await;
    check!(DELETE, guard.release(), true);

    // Neither a read nor a write that was never sent can have taken effect.
    proxy.stall(Direction::ToServer, true);
    assert!(fails(counter.get().timeout(SECOND)).await.is_transient());
    assert!(fails(counter.add(1).timeout(SECOND)).await.is_transient());
}

#[tokio::test(start_paused = true)]
async fn operation_that_times_out_before_it_sends_its_write_is_not_done() {
    let (_server, proxy, client) = simulate(TICK, LONG_SESSION).await;
    macro_rules! check {
        ($op:ident, $call:expr) => {{
            proxy.stall_at_request(&[OpCode::$op]);
            let error = fails($call.timeout(SECOND)).await;
            assert_unreachable(&error, Outcome::NotDone);
            assert!(error.is_transient(), "{error}");
            proxy.heal();
        }};
    }
    let barrier = DistributedBarrier::new(&client, "/gate").unwrap();
    // The create of the marker.
    check!(CREATE2, barrier.set());
    assert_eq!(ok(client.exists("/gate")).await, None);
    ok(barrier.set()).await;
    // The read after a refused create.
    check!(GET_DATA, barrier.set());
    check!(EXISTS, barrier.remove());
    check!(CREATE2, barrier.remove());
    assert!(ok(client.exists("/gate")).await.is_some());

    let mut participant = TransactionParticipant::start(&client, "/shop", "stock").unwrap();
    let coordinator = TransactionCoordinator::new(&client, "/shop").unwrap();
    let _transaction = ok(coordinator.begin("1").participant("stock", "").start()).await;
    let request = next_vote_request(&mut participant).await;
    check!(GET_DATA, request.yes());
}

#[tokio::test(start_paused = true)]
async fn lost_session_is_transient_for_stopped_work_but_not_for_a_counted_member() {
    let (server, _proxy, client) = simulate(TICK, LONG_SESSION).await;
    let mutex = InterProcessMutex::new(&client, "/lock").unwrap();
    let guard = ok(mutex.acquire()).await;
    let barrier = double_barrier("/barrier", &client, 2);
    let mut entering = pin!(barrier.enter());
    assert!(timeout(SECOND, &mut entering).await.is_err());
    let work = guard.run(async {
        server.kill_session(&client).await;
        std::future::pending::<()>().await;
    });
    assert_unknown(&fails(work).await, true);
    assert_unknown(&fails(entering).await, false);
}
