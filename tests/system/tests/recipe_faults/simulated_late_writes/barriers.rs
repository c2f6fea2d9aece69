//! Setting or removing a barrier takes effect at most once.

use testkit::proxy::RequestFate;
use testkit::wait::with_timeout;
use tests::recipe_support::{anyone, create, fails, ok};
use tokio::time::sleep;
use zk_client::{OpCode, Outcome, Perms};
use zk_recipes::DistributedBarrier;

use super::{DELAY, Fixture, MARKERS, PATH, SETTLE};

/// Returns a barrier that is not set, and whose container exists.
async fn start() -> (Fixture, DistributedBarrier) {
    let fixture = Fixture::start().await;
    ok(fixture.client.delete(PATH)).await;
    create(&fixture.client, MARKERS, "").await;
    let barrier = DistributedBarrier::new(&fixture.client, PATH).unwrap();
    (fixture, barrier)
}

async fn is_set(fixture: &Fixture) -> bool {
    ok(fixture.other.exists(PATH)).await.is_some()
}

#[tokio::test(start_paused = true)]
async fn barrier_that_is_removed_before_retry_stays_removed() {
    let (fixture, barrier) = start().await;
    let remove = ok(fixture.other.delete(PATH));
    ok(fixture.lose_transaction(RequestFate::Delivered, barrier.set(), remove)).await;
    assert!(!is_set(&fixture).await);
}

#[tokio::test(start_paused = true)]
async fn late_set_does_not_restore_removed_barrier() {
    // The retry either sets the barrier, or finds it set.
    for was_set in [false, true] {
        let (fixture, barrier) = start().await;
        if was_set {
            create(&fixture.other, PATH, "").await;
        }
        fixture.hold(OpCode::MULTI, 1);
        ok(barrier.set()).await;
        // Like Curator's `removeBarrier`, this fails if the barrier has a child.
        ok(fixture.other.delete(PATH)).await;
        fixture.commit_late().await;
        assert!(!is_set(&fixture).await, "{was_set}");

        sleep(DELAY).await;
        assert_eq!(fixture.child_count(MARKERS).await, 0, "{was_set}");
    }
}

#[tokio::test(start_paused = true)]
async fn lost_set_whose_session_ends_succeeds_only_if_barrier_exists() {
    for is_removed in [false, true] {
        let (fixture, barrier) = start().await;
        let expire = async {
            if is_removed {
                ok(fixture.other.delete(PATH)).await;
            }
            fixture.server.kill_session(&fixture.client).await;
        };
        let set = fixture.lose_transaction(RequestFate::Delivered, barrier.set(), expire);
        let outcome = set.await.err().map(|error| error.outcome());
        assert_eq!(outcome, is_removed.then_some(Outcome::Unknown));
        assert_eq!(is_set(&fixture).await, !is_removed);
    }
}

#[tokio::test(start_paused = true)]
async fn barrier_is_set_without_marker_if_markers_are_denied() {
    let (fixture, barrier) = start().await;
    ok(fixture.client.set_acl(MARKERS, [anyone(Perms::READ)])).await;
    ok(barrier.set()).await;
    ok(barrier.remove()).await;

    let lose_reply = |fate| fixture.proxy.disconnect_at_request(OpCode::MULTI, 1, fate);
    lose_reply(RequestFate::Withheld);
    assert_eq!(fails(barrier.set()).await.outcome(), Outcome::Unknown);
    assert!(!is_set(&fixture).await);
    lose_reply(RequestFate::Delivered);
    ok(barrier.set()).await;
    assert!(is_set(&fixture).await);
}

#[tokio::test(start_paused = true)]
async fn barrier_that_is_deleted_with_its_parent_stays_removed() {
    let fixture = Fixture::start().await;
    let barrier = DistributedBarrier::new(&fixture.client, format!("{PATH}/gate")).unwrap();
    create(&fixture.client, format!("{PATH}/gate-commits"), "").await;
    let delete = ok(fixture.other.delete(PATH).with_children());
    let error =
        fails(fixture.lose_transaction(RequestFate::Delivered, barrier.set(), delete)).await;
    assert_eq!(error.outcome(), Outcome::Unknown);
    assert_eq!(ok(fixture.other.exists(PATH)).await, None);
}

#[tokio::test(start_paused = true)]
async fn barrier_at_root_of_namespace_gets_no_child() {
    let fixture = Fixture::start().await;
    let view = fixture.client.with_namespace("/app/gate").unwrap();
    let barrier = DistributedBarrier::new(&view, "/").unwrap();
    ok(barrier.set()).await;
    ok(fixture.other.delete("/app/gate")).await;
    ok(barrier.set()).await;
    ok(barrier.remove()).await;
    assert_eq!(fixture.child_count("/app").await, 0);
}

#[tokio::test(start_paused = true)]
async fn set_takes_two_requests_and_leaves_no_marker() {
    let (fixture, barrier) = start().await;
    fixture.proxy.clear_requests();
    ok(barrier.set()).await;
    assert_eq!(
        fixture.proxy.requests()[..2],
        [OpCode::CREATE2, OpCode::MULTI]
    );
    sleep(SETTLE).await;
    assert_eq!(fixture.child_count(MARKERS).await, 0);
}

#[tokio::test(start_paused = true)]
async fn late_remove_does_not_open_the_next_barrier() {
    let (fixture, barrier) = start().await;
    create(&fixture.other, PATH, "").await;
    for op in [OpCode::DELETE, OpCode::MULTI] {
        fixture.hold(op, 1);
    }
    ok(barrier.remove()).await;
    fixture.proxy.heal();
    assert!(!is_set(&fixture).await);
    create(&fixture.other, PATH, "").await;
    fixture.commit_late().await;
    assert!(is_set(&fixture).await);
    assert_eq!(fixture.child_count(MARKERS).await, 0);
}

/// The marker shows the outcome, is lost with its session, or is denied.
#[tokio::test(start_paused = true)]
async fn retried_remove_deletes_only_the_barrier_that_it_has_found() {
    for marker in ["kept", "expired", "denied"] {
        for is_replaced in [false, true] {
            let (fixture, barrier) = start().await;
            create(&fixture.other, PATH, "").await;
            if marker == "denied" {
                ok(fixture.other.set_acl(MARKERS, [anyone(Perms::READ)])).await;
            }
            let meanwhile = async {
                if is_replaced {
                    ok(fixture.other.delete(PATH)).await;
                    create(&fixture.other, PATH, "").await;
                }
                if marker == "expired" {
                    fixture.server.kill_session(&fixture.client).await;
                }
            };
            ok(fixture.lose_transaction(RequestFate::Withheld, barrier.remove(), meanwhile)).await;
            assert_eq!(is_set(&fixture).await, is_replaced, "{marker}");
        }
    }
}

/// A parent that came back would be a barrier at that path.
#[tokio::test(start_paused = true)]
async fn remove_of_missing_barrier_creates_nothing() {
    let fixture = Fixture::start().await;
    let barrier = DistributedBarrier::new(&fixture.client, "/outer/inner").unwrap();
    ok(barrier.remove()).await;
    assert_eq!(ok(fixture.other.exists("/outer")).await, None);

    create(&fixture.other, "/outer/inner", "").await;
    let delete = ok(fixture.other.delete("/outer").with_children());
    let delete = fixture.proxy.before_request(OpCode::CREATE2, 1, delete);
    tokio::join!(biased; with_timeout(delete), ok(barrier.remove()));
    assert_eq!(ok(fixture.other.exists("/outer")).await, None);
}
