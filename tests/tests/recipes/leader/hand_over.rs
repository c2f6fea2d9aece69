//! Tests for handing leadership over to a participant that is not next in the queue.

use testkit::cancel::{drop_at, drop_points};
use testkit::proxy::{Proxy, RequestFate};
use testkit::wait::{WAIT_TIMEOUT, eventually, with_timeout};
use tests::recipe::spawn_queued;
use tests::recipe_fixture::{LONG_SESSION, RecipeFixture};
use zk_client::{Client, CreateMode};
use zk_proto::OpCode;
use zk_recipes::error::ElectionError;
use zk_recipes::guard::{FencingToken, LossReason};
use zk_recipes::leader::{LeaderObserver, LeaderState};
use zk_recipes::{InterProcessMutex, LeaderLatch, LeaderSelector};

use super::helpers::{ids, leading_token, new_selector, start_latch};
use crate::support::{assert_kind, fails, ok, setup, wait_for};

/// Starts a latch for each id, in order, and waits until the first one is the leader. Each latch
/// uses its own client.
async fn start_latches<const N: usize>(
    fixture: &RecipeFixture,
    ids: [&str; N],
) -> [(Client, LeaderLatch); N] {
    let mut latches = Vec::new();
    for id in ids {
        latches.push(queue_latch(fixture, fixture.client().await, id).await);
    }
    // The leader's server may not have seen the other latches yet.
    latches[0].0.sync(&fixture.path).await.unwrap();
    drop(ok(latches[0].1.leadership()).await);
    latches.try_into().expect("one latch was started per id")
}

/// Starts a latch and waits until it is queued.
async fn queue_latch(fixture: &RecipeFixture, client: Client, id: &str) -> (Client, LeaderLatch) {
    let latch = start_latch(&client, fixture, id);
    let is_queued = async || latch.position().await.unwrap().is_some();
    wait_for("the latch is queued", is_queued).await;
    (client, latch)
}

/// Asserts that every latch eventually becomes leader and that the fencing tokens increase. Each
/// leader is closed so that another latch can take over. The order does not matter.
async fn assert_all_lead(latches: impl IntoIterator<Item = LeaderLatch>, mut last: FencingToken) {
    let mut latches: Vec<_> = latches.into_iter().collect();
    while !latches.is_empty() {
        let leader = eventually("a latch becomes leader", WAIT_TIMEOUT, async || {
            latches.iter().position(LeaderLatch::is_leading)
        })
        .await;
        let latch = latches.swap_remove(leader);
        let token = leading_token(&latch).await;
        assert!(token > last);
        last = token;
        ok(latch.close()).await;
    }
}

#[tokio::test]
async fn successor_becomes_leader_and_skipped_latches_are_requeued() {
    let fixture = RecipeFixture::new("hand-over").await;
    let [(_a, first), (_b, second), (_c, third), (_d, successor)] =
        start_latches(&fixture, ["first", "second", "third", "named"]).await;
    let (last_client, proxy) = fixture.proxied(LONG_SESSION).await;
    let (_e, last) = queue_latch(&fixture, last_client, "last").await;
    let expected = ["first", "second", "third", "named", "last"];
    let is_complete = async || ids(&first.participants().await.unwrap()) == expected;
    wait_for("the leader sees all latches", is_complete).await;
    let requests = |proxy: &Proxy| {
        let requests = proxy.requests().into_iter();
        requests.filter(|op| *op != OpCode::PING).count()
    };
    let before = requests(&proxy);

    let term = ok(first.leadership()).await;
    let token = term.fencing_token();
    let mut states = first.state_changes();
    assert_eq!(states.next().await, Some(LeaderState::Leading(token)));
    let work = term.run(std::future::pending::<()>());
    let (stopped, next) = tokio::join!(with_timeout(work), with_timeout(first.hand_over("named")));
    assert_eq!(next.unwrap().id(), "named");
    let reason = LossReason::HandedOver;
    assert_kind!(stopped.unwrap_err(), Lost(LossReason::HandedOver));
    assert_eq!(
        with_timeout(states.next()).await,
        Some(LeaderState::Lost { token, reason })
    );
    // The work has stopped, but the guard keeps the old leader's node alive.
    assert!(!successor.is_leading());
    drop(term);
    let next = ok(successor.leadership()).await;
    assert!(next.fencing_token() > token && !first.is_leading());
    let token = next.fencing_token();
    drop(next);
    // The old leader and the two skipped latches requeue in no particular order.
    wait_for("all latches have requeued", async || {
        let all = successor.participants().await.unwrap();
        assert_eq!(all[0].id(), "named");
        all.len() == 5 && all[1].id() == "last"
    })
    .await;
    // The latch behind the successor has not sent any requests.
    assert_eq!(requests(&proxy), before);
    ok(successor.close()).await;
    assert_all_lead([first, second, third, last], token).await;
    fixture.wait_clean(&fixture.client().await).await;
}

/// Models a process that hands over leadership and then exits.
#[tokio::test]
async fn leader_can_close_immediately_after_hand_over() {
    let fixture = RecipeFixture::new("hand-over-leave").await;
    for holds_guard in [false, true] {
        let [(client, first), (_b, _second), (_c, successor)] =
            start_latches(&fixture, ["first", "second", "named"]).await;
        let term = ok(first.leadership()).await;
        let (token, node) = (term.fencing_token(), term.path().to_owned());
        let term = holds_guard.then_some(term);
        ok(first.hand_over("named")).await;
        ok(first.close()).await;
        if let Some(term) = term {
            assert!(!successor.is_leading());
            ok(term.release()).await;
            assert!(client.exists(&node).await.unwrap().is_none());
        }
        let next = ok(successor.leadership()).await;
        assert!(next.fencing_token() > token);
        drop((next, successor, _second));
        fixture.wait_clean(&client).await;
    }
}

#[tokio::test]
async fn selector_requeues_after_hand_over() {
    let fixture = RecipeFixture::new("hand-over-selector").await;
    let (client, other) = (fixture.client().await, fixture.client().await);
    let first = new_selector(&client, &fixture, "first");
    let [second, successor] = ["second", "named"].map(|id| new_selector(&other, &fixture, id));
    let terms = std::sync::Mutex::new(Vec::new());
    let wait_queue_len = async |count| {
        wait_for("the selector is queued", async || {
            first.participants().await.unwrap().len() == count
        })
        .await;
    };
    let run_first = first.run(async |term| {
        terms.lock().unwrap().push(("first", term.fencing_token()));
        if terms.lock().unwrap().len() > 1 {
            return Err::<(), _>("enough");
        }
        wait_queue_len(3).await;
        assert!(first.requeue());
        first.hand_over("named").await.unwrap();
        // The hand-over cancels the work, so it never gets past this point.
        std::future::pending().await
    });
    let run_once = |name, selector: LeaderSelector, position| {
        let (terms, wait_queue_len) = (&terms, &wait_queue_len);
        async move {
            wait_queue_len(position).await;
            let run = selector.run(async |term| {
                terms.lock().unwrap().push((name, term.fencing_token()));
                Err::<(), _>("enough")
            });
            run.await
        }
    };
    let all = async {
        tokio::join!(
            run_first,
            run_once("second", second.clone(), 1),
            run_once("named", successor.clone(), 2)
        )
    };
    let (one, two, three) = with_timeout(all).await;
    for result in [one, two, three] {
        assert_eq!(result.unwrap(), Err("enough"));
    }
    let terms = terms.into_inner().unwrap();
    assert_eq!((terms.len(), terms[0].0, terms[1].0), (4, "first", "named"));
    assert!(
        terms.is_sorted_by(|prev, next| prev.1 < next.1),
        "{terms:?}"
    );
    fixture.wait_clean(&client).await;
}

#[tokio::test]
async fn rejected_hand_over_leaves_queue_unchanged() {
    let fixture = RecipeFixture::new("hand-over-refused").await;
    let [(client, first), (_b, second)] = start_latches(&fixture, ["first", "second"]).await;
    // Create a latch node with the name format used by Curator and by older versions of this crate.
    let name = "_c_870f69b4-1c1e-4d0e-8a4b-0d9f7a3f8e11-latch-";
    let create = client.create(format!("{}/{name}", fixture.path), "java");
    let create = create.mode(CreateMode::EphemeralSequential);
    let curator_node = create.await.unwrap().path;
    let (_c, third) = queue_latch(&fixture, fixture.client().await, "third").await;
    let before = fixture.children(&client).await;
    let error = fails(first.hand_over("third")).await;
    assert_kind!(error, Election(ElectionError::NotMovable { node })
        if curator_node.name() == Some(node));
    for bad_id in ["first", "fourth"] {
        let error = fails(first.hand_over(bad_id)).await;
        assert_kind!(error, Election(ElectionError::ParticipantNotFound { id })
            if id == bad_id);
    }
    let error = fails(second.hand_over("third")).await;
    assert_kind!(error, Election(ElectionError::NotLeader));
    assert!(first.is_leading());
    assert_eq!(fixture.children(&client).await, before);
    // A hand-over cannot skip a Curator latch, but it can choose one as the successor.
    ok(first.hand_over("java")).await;
    // The old leader and the skipped latch requeue in no particular order.
    wait_for("all latches have requeued", async || {
        let all = third.participants().await.unwrap();
        all.len() == 4 && all[0].id() == "java" && all[1].id() == "third"
    })
    .await;
    client.delete(&curator_node).await.unwrap();
    drop(ok(third.leadership()).await);
}

/// A hand-over must not skip a mutex that is waiting on the same path. Skipping a waiter deletes
/// its node, and the mutex may be configured to fail when that happens.
#[tokio::test]
async fn set_successor_fails_if_it_would_skip_a_waiting_mutex() {
    let (fixture, client) = setup("hand-over-mutex").await;
    let guard = ok(fixture.mutex(&client).acquire()).await;
    let mutex = InterProcessMutex::builder(&client, &fixture.path).node_data("mutex");
    let waiting = spawn_queued(&mutex.build().unwrap()).await;
    let selector = LeaderSelector::builder(&client, &fixture.path).id("selector");
    let selector = selector.build().unwrap();
    let run = selector.run(async |_| Ok::<_, String>(()));
    let set_successor = async {
        let observer = LeaderObserver::new(&client, &fixture.path).unwrap();
        wait_for("the selector is queued", async || {
            selector.position().await.unwrap() == Some(2)
        })
        .await;
        let error = observer.set_successor("selector").await.unwrap_err();
        assert_kind!(error, Election(ElectionError::NotMovable { .. }));
        observer.set_successor("mutex").await.unwrap();
        drop(guard);
        drop(ok(waiting).await.unwrap());
    };
    let (done, ()) = with_timeout(async { tokio::join!(run, set_successor) }).await;
    done.unwrap().unwrap();
    fixture.wait_clean(&client).await;
}

/// A hand-over must succeed no matter which of its requests or replies is lost.
#[tokio::test]
async fn hand_over_survives_connection_loss() {
    for op in [OpCode::GET_CHILDREN2, OpCode::GET_DATA, OpCode::MULTI] {
        for fate in [RequestFate::Withheld, RequestFate::Delivered] {
            let fixture = RecipeFixture::new(&format!("hand-over-{op}-{fate:?}")).await;
            let (client, proxy) = fixture.proxied(LONG_SESSION).await;
            let (client, first) = queue_latch(&fixture, client, "first").await;
            let token = leading_token(&first).await;
            let (_b, second) = queue_latch(&fixture, fixture.client().await, "second").await;
            let (_c, third) = queue_latch(&fixture, fixture.client().await, "third").await;
            client.sync(&fixture.path).await.unwrap();
            proxy.disconnect_at_request(op, 1, fate);
            let next = with_timeout(first.hand_over("third")).await;
            assert_eq!(next.unwrap().id(), "third", "{op} {fate:?}");
            let next_token = leading_token(&third).await;
            assert!(next_token > token);
            ok(third.close()).await;
            assert_all_lead([first, second], next_token).await;
        }
    }
}

/// Expires one participant's session in the middle of a hand-over, and repeats the test for each
/// participant. At that point the successor is next in line, but the old leader still holds its
/// guard.
#[tokio::test]
async fn session_expiry_during_hand_over_does_not_block_election() {
    for victim in 0..4 {
        let fixture = RecipeFixture::new(&format!("hand-over-dies-{victim}")).await;
        let latches = start_latches(&fixture, ["first", "second", "named", "last"]).await;
        let term = ok(latches[0].1.leadership()).await;
        let token = term.fencing_token();
        ok(latches[0].1.hand_over("named")).await;
        fixture.kill_session(&latches[victim].0).await;
        if victim == 0 {
            // The leader's node expired with its session, even though the guard still exists.
            let next = ok(latches[2].1.leadership()).await;
            assert!(next.fencing_token() > token);
        } else {
            assert!(latches.iter().all(|(_, latch)| !latch.is_leading()));
        }
        drop(term);
        if victim == 2 {
            let next = ok(latches[3].1.leadership()).await;
            assert!(next.fencing_token() > token);
        }
        let (clients, latches): (Vec<_>, Vec<_>) = latches.into_iter().unzip();
        assert_all_lead(latches, token).await;
        fixture.wait_clean(&clients[1]).await;
    }
}

#[tokio::test]
async fn only_one_of_two_concurrent_hand_overs_succeeds() {
    let fixture = RecipeFixture::new("hand-over-two").await;
    let [(_a, first), (_b, second), (_c, third), (_d, fourth)] =
        start_latches(&fixture, ["first", "second", "third", "fourth"]).await;
    let token = leading_token(&first).await;
    let both = async { tokio::join!(first.hand_over("fourth"), first.hand_over("third")) };
    let (one, other) = with_timeout(both).await;
    assert_eq!(one.unwrap().id(), "fourth");
    let error = other.unwrap_err();
    assert_kind!(error, Election(ElectionError::NotLeader));
    let next_token = leading_token(&fourth).await;
    assert!(next_token > token);
    ok(fourth.close()).await;
    assert_all_lead([first, second, third], next_token).await;
}

#[tokio::test]
async fn cancelled_hand_over_does_not_break_election() {
    let fixture = RecipeFixture::new("hand-over-dropped").await;
    let latches = start_latches(&fixture, ["0", "1", "2", "3"]).await;
    let mut last = None;
    for point in drop_points(12) {
        let leader = eventually("a latch becomes leader", WAIT_TIMEOUT, async || {
            latches.iter().position(|(_, latch)| latch.is_leading())
        })
        .await;
        let latch = &latches[leader].1;
        let token = leading_token(latch).await;
        assert!(last <= Some(token), "{point:?}");
        last = Some(token);
        let all = eventually("all latches are queued", WAIT_TIMEOUT, async || {
            let all = latch.participants().await.unwrap();
            (all.len() == latches.len()).then_some(all)
        })
        .await;
        let id = all.last().unwrap().id().into_owned();
        let done = with_timeout(drop_at(latch.hand_over(&id), point)).await;
        if let Some(next) = done {
            assert_eq!(next.unwrap().id(), id);
        }
    }
    let latches = latches.into_iter().map(|(_, latch)| latch);
    let latches: Vec<_> = latches.collect();
    for latch in latches {
        ok(latch.close()).await;
    }
    fixture.wait_clean(&fixture.client().await).await;
}
