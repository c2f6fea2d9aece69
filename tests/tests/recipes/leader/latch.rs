//! Tests for `LeaderLatch`, covering leadership changes and the states that participants observe.
//!
//! Behavior shared with locks is tested in `wait_queue` and `exclusive`.

use std::assert_matches;
use std::time::Duration;

use testkit::proxy::Direction;
use testkit::wait::with_timeout;
use tests::recipe_fixture::{LONG_SESSION, RecipeFixture, SHORT_SESSION, wait_state};
use tests::recipe_support::leader::{
    ids, join_at, leading_token, new_selector, start_latch, wait_position,
};
use tests::recipe_support::locks::{count_op, world_acl};
use tests::recipe_support::{assert_kind, assert_times_out, fails, ok, setup, start_outage};
use zk_client::SessionState;
use zk_proto::{CreateMode, OpCode, Perms};
use zk_recipes::error::LockError;
use zk_recipes::guard::LossReason;
use zk_recipes::leader::{LeaderObserver, LeaderState};
use zk_recipes::locks::{InterProcessReadWriteLock, Revoker};
use zk_recipes::stream::Changes;
use zk_recipes::{InterProcessMutex, LeaderLatch};

async fn wait_leader_state(
    changes: &mut Changes<LeaderState>,
    predicate: impl Fn(LeaderState) -> bool,
) {
    with_timeout(async { while !predicate(changes.next().await.unwrap()) {} }).await;
}

#[tokio::test]
async fn latches_report_participants_and_leader() {
    let fixture = RecipeFixture::new("leader-participants").await;
    let (client, other) = (fixture.client().await, fixture.client().await);
    let first = join_at(&client, &fixture, "first", 0).await;
    let second = join_at(&other, &fixture, "second", 1).await;
    let third = join_at(&client, &fixture, "", 2).await;
    let participants = third.participants().await.unwrap();
    assert_eq!(ids(&participants), ["first", "second", ""]);
    assert_eq!(second.leader().await.unwrap().unwrap().id(), "first");
    let states = [&first, &second, &third].map(LeaderLatch::is_leading);
    assert_eq!(states, [true, false, false]);
    assert_times_out(second.leadership_timeout(Duration::from_millis(50))).await;
    // The second latch kept its queue position when its wait timed out, so it becomes leader next.
    ok(first.close()).await;
    drop(ok(second.leadership()).await);
    wait_position(&third, 1).await;
    ok(third.close()).await;
    ok(second.close()).await;
    fixture.wait_clean(&client).await;
}

#[tokio::test]
async fn leadership_is_held_until_latch_is_closed_and_guards_are_released() {
    let (fixture, client) = setup("leader-guards").await;
    let first = start_latch(&client, &fixture, "first");
    let term = ok(first.leadership()).await;
    let second = join_at(&client, &fixture, "second", 1).await;
    // Dropping a guard does not end the term while the latch is open.
    drop(term);
    let term = ok(first.leadership()).await;
    let (mut changes, token) = (first.state_changes(), term.fencing_token());
    assert_eq!(changes.next().await, Some(LeaderState::Leading(token)));
    first.close().await.unwrap();
    let lost = changes.next().await;
    assert_matches!(lost, Some(LeaderState::Lost { .. }));
    assert_eq!(changes.next().await, Some(LeaderState::Closed));
    assert_eq!(changes.next().await, None);
    // Closing cancels the work under the remaining guard, but the successor waits for that guard.
    let work = term.run(std::future::pending::<()>());
    assert!(fails(work).await.is_lost());
    assert_eq!(fixture.children(&client).await.len(), 2);
    assert!(!second.is_leading());
    term.release().await.unwrap();
    let next = ok(second.leadership()).await;
    assert!(next.fencing_token() > token);
    drop((next, second));
    fixture.wait_clean(&client).await;
}

#[tokio::test]
async fn releasing_a_guard_resigns_its_term_and_no_later_one() {
    let (fixture, client) = setup("leader-release").await;
    let first = start_latch(&client, &fixture, "first");
    let term = ok(first.leadership()).await;
    let second = join_at(&client, &fixture, "second", 1).await;
    let (mut changes, token) = (first.state_changes(), term.fencing_token());
    assert_eq!(changes.next().await, Some(LeaderState::Leading(token)));
    let node = term.path().to_owned();
    ok(term.release()).await;
    assert!(!first.is_leading());
    assert_eq!(client.exists(&node).await.unwrap(), None);
    let reason = LossReason::Resigned;
    assert_eq!(
        changes.next().await,
        Some(LeaderState::Lost { token, reason })
    );

    // Work under the term's other guards stops, and the successor waits for them.
    let (term, other) = (ok(second.leadership()).await, ok(second.leadership()).await);
    wait_position(&first, 1).await;
    ok(term.release()).await;
    assert!(fails(other.run(async {})).await.is_lost());
    assert!(!first.is_leading() && !second.is_leading());
    ok(other.release()).await;

    ok(second.close()).await;
    let stale = ok(first.leadership()).await;
    client.delete(stale.path()).await.unwrap();
    with_timeout(stale.lost()).await;
    let current = ok(first.leadership()).await;
    assert!(fails(stale.release()).await.is_lost());
    assert!(current.is_held() && first.is_leading());
}

#[tokio::test]
async fn curator_171_leader_steps_down_when_its_node_is_deleted() {
    let fixture = RecipeFixture::new("leader-deleted").await;
    let (client, other) = (fixture.client().await, fixture.client().await);
    let first = start_latch(&client, &fixture, "first");
    let term = ok(first.leadership()).await;
    let token = term.fencing_token();
    let mut changes = first.state_changes();
    wait_leader_state(&mut changes, LeaderState::is_leading).await;
    let second = join_at(&other, &fixture, "second", 1).await;
    other.delete(term.path()).await.unwrap();
    let stopped = with_timeout(term.run(std::future::pending::<()>())).await;
    assert!(stopped.unwrap_err().is_lost());
    let reason = LossReason::NodeDeleted;
    let lost = with_timeout(changes.next()).await;
    assert_eq!(lost, Some(LeaderState::Lost { token, reason }));
    let waiting = with_timeout(changes.next()).await;
    assert_eq!(waiting, Some(LeaderState::Waiting));
    let next = ok(second.leadership()).await;
    assert!(next.fencing_token() > token);
    // The deposed latch requeues and wins a later term.
    wait_position(&first, 1).await;
    let token = next.fencing_token();
    drop(next);
    second.close().await.unwrap();
    let again = ok(first.leadership()).await;
    assert!(again.fencing_token() > token);
    let leading = LeaderState::Leading(again.fencing_token());
    wait_leader_state(&mut changes, |state| state == leading).await;
}

#[tokio::test]
async fn latch_state_reports_why_leadership_was_lost() {
    let (fixture, watcher) = setup("leader-reasons").await;
    for reason in [
        LossReason::SessionEnded,
        LossReason::NodeDeleted,
        LossReason::ClientClosed,
    ] {
        let client = fixture.client().await;
        let latch = start_latch(&client, &fixture, "leader");
        let term = ok(latch.leadership()).await;
        let token = term.fencing_token();
        let mut changes = latch.state_changes();
        wait_leader_state(&mut changes, LeaderState::is_leading).await;
        match reason {
            LossReason::SessionEnded => fixture.kill_session(&client).await,
            LossReason::NodeDeleted => watcher.delete(term.path()).await.unwrap(),
            _ => client.close().await.unwrap(),
        }
        let is_alive = |state| matches!(state, LeaderState::Suspended(_) | LeaderState::Leading(_));
        let mut state = with_timeout(changes.next()).await;
        while state.is_some_and(is_alive) {
            state = with_timeout(changes.next()).await;
        }
        assert_eq!(state, Some(LeaderState::Lost { token, reason }));
        drop(term);
        ok(latch.close()).await;
    }
    fixture.wait_clean(&watcher).await;
}

/// After its session expires, the latch must create a new node before it can become leader again.
/// It must never have more than one node. Also covers CURATOR-644 and CURATOR-652.
#[tokio::test]
async fn curator_696_new_session_starts_new_term() {
    let (fixture, client) = setup("leader-session").await;
    let latch = start_latch(&client, &fixture, "only");
    let mut changes = latch.state_changes();
    let mut last = None;
    for _ in 0..5 {
        let term = ok(latch.leadership()).await;
        assert_eq!(term.session_id(), client.session_id());
        assert!(last < Some(term.fencing_token()));
        last = Some(term.fencing_token());
        wait_leader_state(&mut changes, LeaderState::is_leading).await;
        fixture.kill_session(&client).await;
        with_timeout(term.lost()).await;
        let is_lost =
            |state| matches!(state, LeaderState::Lost { token, .. } if Some(token) == last);
        wait_leader_state(&mut changes, is_lost).await;
    }
    drop(ok(latch.leadership()).await);
    assert_eq!(fixture.children(&client).await.len(), 1);
}

/// Reconnecting must not create new nodes or change the fencing token. Also covers CURATOR-620.
#[tokio::test]
async fn curator_504_term_and_queue_position_survive_repeated_reconnects() {
    let (fixture, watcher) = setup("leader-flapping").await;
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    let leader = start_latch(&client, &fixture, "leader");
    let token = leading_token(&leader).await;
    let waiting = join_at(&client, &fixture, "waiting", 1).await;
    let mut before = fixture.children(&watcher).await;
    before.sort_unstable();
    let mut changes = leader.state_changes();
    wait_leader_state(&mut changes, LeaderState::is_leading).await;
    for _ in 0..20 {
        // Refuse new connections, or the client could reconnect before the latch has seen the
        // disconnect.
        proxy.refuse(true);
        proxy.disconnect_all();
        wait_leader_state(&mut changes, |state| state == LeaderState::Suspended(token)).await;
        proxy.refuse(false);
        wait_leader_state(&mut changes, |state| state == LeaderState::Leading(token)).await;
    }
    let mut after = fixture.children(&watcher).await;
    after.sort_unstable();
    assert_eq!(before, after);
    assert!(!waiting.is_leading());
}

#[tokio::test]
async fn curator_460_partitioned_leader_steps_down_before_successor_leads() {
    let (fixture, other) = setup("leader-partition").await;
    let (client, proxy) = fixture.proxied(SHORT_SESSION).await;
    let first = start_latch(&client, &fixture, "first");
    drop(ok(first.leadership()).await);
    let second = join_at(&other, &fixture, "second", 1).await;
    proxy.stall(Direction::ToServer, true);
    proxy.stall(Direction::ToClient, true);
    let next = ok(second.leadership()).await;
    assert!(!first.is_leading(), "two leaders at once");
    proxy.disconnect_all();
    proxy.heal();
    wait_state(&client, SessionState::is_connected).await;
    wait_position(&first, 1).await;
    assert!(next.is_held());
}

/// The latch must recreate the election path if it was deleted while the client was disconnected.
#[tokio::test]
async fn curator_724_deleted_election_path_is_recreated() {
    let (fixture, other) = setup("leader-path").await;
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    let latch = start_latch(&client, &fixture, "");
    let term = ok(latch.leadership()).await;
    let token = term.fencing_token();
    start_outage(&client, &proxy).await;
    other.delete(&fixture.path).with_children().await.unwrap();
    proxy.refuse(false);
    with_timeout(term.lost()).await;
    drop(term);
    let term = ok(latch.leadership()).await;
    assert!(term.fencing_token() > token);
}

#[tokio::test]
async fn latch_fails_with_recipe_conflict_if_path_is_used_by_lock() {
    let (fixture, client) = setup("leader-lock").await;
    let mutex = InterProcessMutex::new(&client, &fixture.path).unwrap();
    let guard = ok(mutex.acquire()).await;
    let latch = start_latch(&client, &fixture, "late");
    let error = fails(latch.leadership()).await;
    let node = guard.path().name().unwrap().to_owned();
    assert_kind!(error, RecipeConflict { node: found, .. } if *found == node);
    assert_eq!(latch.state(), LeaderState::Closed);
    fixture.wait_children(&client, 1).await;
    ok(latch.close()).await;
    guard.release().await.unwrap();
    fixture.wait_clean(&client).await;
}

/// A lock needs no extra request to detect a latch on the same path, because `acquire` already
/// lists the children.
#[tokio::test]
async fn locks_and_selector_detect_conflicting_latch_without_extra_request() {
    let (fixture, client) = setup("leader-then-lock").await;
    let (other, proxy) = fixture.proxied(LONG_SESSION).await;
    let latch = start_latch(&client, &fixture, "leader");
    drop(ok(latch.leadership()).await);
    let lock = InterProcessReadWriteLock::new(&other, &fixture.path).unwrap();
    let (mutex, selector) = (
        fixture.mutex(&other),
        new_selector(&other, &fixture, "late"),
    );
    for attempt in 0..5 {
        let error = match attempt {
            0 => fails(mutex.try_acquire()).await,
            1 => fails(mutex.acquire()).await,
            2 => fails(lock.write_lock().acquire()).await,
            3 => fails(lock.read_lock().acquire()).await,
            _ => fails(selector.run(async |_| Ok::<_, String>(()))).await,
        };
        assert_kind!(error, RecipeConflict { node, .. } if node.contains("latch-"));
        // The rejected lock's node is deleted in the background. Wait for the deletion, or the next
        // attempt would report a conflict with that node instead of the latch's.
        fixture.wait_children(&client, 1).await;
    }
    assert!(latch.is_leading());
    ok(latch.close()).await;
    fixture.wait_clean(&client).await;
    let before = proxy.requests().len();
    drop(ok(fixture.mutex(&other).acquire()).await);
    let sent = proxy.requests().split_off(before);
    assert_eq!(count_op(&sent, OpCode::GET_CHILDREN2), 1, "{sent:?}");
}

/// A revocation request must not be written to a latch node. A waiting Curator latch has a one-shot
/// watch on its predecessor's node, and the write would consume that watch.
#[tokio::test]
async fn revoke_does_not_write_to_latch_node() {
    let (fixture, client) = setup("leader-revoke").await;
    let latch = start_latch(&client, &fixture, "leader");
    let term = ok(latch.leadership()).await;
    let result = Revoker::attempt_revoke(&client, term.path()).await;
    assert_kind!(result.unwrap_err(), Lock(LockError::NotRevocable));
    assert_eq!(client.get_data(term.path()).await.unwrap().stat.version, 0);
}

#[tokio::test]
async fn leadership_fails_after_client_is_closed() {
    let (fixture, client) = setup("leader-closed").await;
    let latch = start_latch(&client, &fixture, "");
    let term = ok(latch.leadership()).await;
    client.close().await.unwrap();
    with_timeout(term.lost()).await;
    assert!(fails(latch.leadership()).await.is_closed());
    ok(latch.close()).await;
}

#[tokio::test]
async fn unreadable_participant_does_not_break_election() {
    let (fixture, client) = setup("leader-unreadable").await;
    client.create(&fixture.path, "").await.unwrap();
    let create = client.create(format!("{}/latch-", fixture.path), "secret");
    let create = create.mode(CreateMode::EphemeralSequential);
    let hidden = create.acl(world_acl(Perms::ADMIN)).await.unwrap();
    let latch = join_at(&client, &fixture, "next", 1).await;

    let participants = latch.participants().await.unwrap();
    assert_eq!(ids(&participants), ["", "next"]);
    assert_eq!(latch.leader().await.unwrap().unwrap().path, hidden.path);
    let observer = LeaderObserver::new(&client, &fixture.path).unwrap();
    let mut leaders = observer.changes();
    let mut next_leader = async || {
        let leader = with_timeout(leaders.next()).await.unwrap();
        leader.unwrap().unwrap()
    };
    assert_eq!(next_leader().await.path, hidden.path);
    assert_eq!(latch.state(), LeaderState::Waiting);

    let (leader, deleted) = tokio::join!(next_leader(), client.delete(&hidden.path));
    deleted.unwrap();
    assert_eq!(leader.id(), "next");
    drop(ok(latch.leadership()).await);
}
