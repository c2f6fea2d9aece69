//! Tests for `LeaderLatch`, covering leadership changes and the states that participants observe.
//!
//! Behavior shared with locks is tested in `queueing` and `one_at_a_time`.

use std::time::Duration;

use testkit::proxy::Direction;
use testkit::wait::{WAIT_TIMEOUT, eventually, with_timeout};
use tests::recipe_fixture::{LONG_SESSION, RecipeFixture, SHORT_SESSION, wait_state};
use zk_client::{Client, SessionState};
use zk_proto::{Acl, CreateMode, OpCode, Perms};
use zk_recipes::{
    ErrorKind, InterProcessMutex, InterProcessReadWriteLock, LeaderLatch, LeaderObserver,
    LeaderState, LeaderStateChanges, LockError, LossReason, Revoker,
};

fn start_latch(client: &Client, fixture: &RecipeFixture, id: &str) -> LeaderLatch {
    let builder = LeaderLatch::builder(client, &fixture.path).id(id);
    builder.start().unwrap()
}

async fn wait_leader_state(
    changes: &mut LeaderStateChanges,
    predicate: impl Fn(LeaderState) -> bool,
) {
    with_timeout(async {
        while !predicate(
            changes
                .next()
                .await
                .expect("the state stream is still open"),
        ) {}
    })
    .await;
}

async fn wait_position(latch: &LeaderLatch, position: usize) {
    eventually(
        "the latch reaches its queue position",
        WAIT_TIMEOUT,
        async || (latch.position().await.unwrap() == Some(position)).then_some(()),
    )
    .await;
}

#[tokio::test]
async fn latches_report_participants_and_leader() {
    let fixture = RecipeFixture::new("leader-participants").await;
    let (client, other) = (fixture.client().await, fixture.client().await);
    let first = start_latch(&client, &fixture, "first");
    wait_position(&first, 0).await;
    let second = start_latch(&other, &fixture, "second");
    wait_position(&second, 1).await;
    let third = start_latch(&client, &fixture, "");
    wait_position(&third, 2).await;
    let participants = third.participants().await.unwrap();
    let ids: Vec<_> = participants
        .iter()
        .map(|participant| participant.id())
        .collect();
    assert_eq!(ids, ["first", "second", ""]);
    assert_eq!(second.leader().await.unwrap().unwrap().id(), "first");
    let states = [&first, &second, &third].map(LeaderLatch::is_leading);
    assert_eq!(states, [true, false, false]);
    let timed_wait = second.leadership_timeout(Duration::from_millis(50));
    assert!(with_timeout(timed_wait).await.unwrap_err().is_timed_out());
    // The second latch kept its queue position when its wait timed out, so it becomes leader next.
    with_timeout(first.close()).await.unwrap();
    drop(with_timeout(second.leadership()).await.unwrap());
    wait_position(&third, 1).await;
    with_timeout(third.close()).await.unwrap();
    with_timeout(second.close()).await.unwrap();
    fixture.wait_clean(&client).await;
}

#[tokio::test]
async fn leadership_is_held_until_latch_is_closed_and_guards_are_released() {
    let fixture = RecipeFixture::new("leader-guards").await;
    let client = fixture.client().await;
    let first = start_latch(&client, &fixture, "first");
    let term = with_timeout(first.leadership()).await.unwrap();
    let second = start_latch(&client, &fixture, "second");
    wait_position(&second, 1).await;
    // Releasing a guard does not end the term while the latch is open.
    term.release().await.unwrap();
    let term = with_timeout(first.leadership()).await.unwrap();
    let mut changes = first.state_changes();
    assert_eq!(
        changes.next().await,
        Some(LeaderState::Leading(term.fencing_token()))
    );
    first.close().await.unwrap();
    let lost = changes.next().await;
    assert!(matches!(lost, Some(LeaderState::Lost { .. })), "{lost:?}");
    assert_eq!(changes.next().await, Some(LeaderState::Closed));
    assert_eq!(changes.next().await, None);
    // Closing cancels the work under the remaining guard, but the successor waits for that guard.
    let work = term.run(std::future::pending::<()>());
    assert!(with_timeout(work).await.unwrap_err().is_lost());
    assert_eq!(fixture.children(&client).await.len(), 2);
    assert!(!second.is_leading());
    let token = term.fencing_token();
    term.release().await.unwrap();
    let next = with_timeout(second.leadership()).await.unwrap();
    assert!(next.fencing_token() > token);
    drop((next, second));
    fixture.wait_clean(&client).await;
}

#[tokio::test]
async fn curator_171_leader_steps_down_when_its_node_is_deleted() {
    let fixture = RecipeFixture::new("leader-deleted").await;
    let (client, other) = (fixture.client().await, fixture.client().await);
    let first = start_latch(&client, &fixture, "first");
    let term = with_timeout(first.leadership()).await.unwrap();
    let token = term.fencing_token();
    let mut changes = first.state_changes();
    wait_leader_state(&mut changes, LeaderState::is_leading).await;
    let second = start_latch(&other, &fixture, "second");
    wait_position(&second, 1).await;
    other.delete(term.path()).await.unwrap();
    let stopped = with_timeout(term.run(std::future::pending::<()>())).await;
    assert!(stopped.unwrap_err().is_lost());
    let loss = LossReason::NodeDeleted;
    let lost = with_timeout(changes.next()).await;
    assert_eq!(
        lost,
        Some(LeaderState::Lost {
            token,
            reason: loss
        })
    );
    assert_eq!(
        with_timeout(changes.next()).await,
        Some(LeaderState::Waiting)
    );
    let next = with_timeout(second.leadership()).await.unwrap();
    assert!(next.fencing_token() > token);
    // The deposed latch requeues and wins a later term.
    wait_position(&first, 1).await;
    let token = next.fencing_token();
    drop(next);
    second.close().await.unwrap();
    let again = with_timeout(first.leadership()).await.unwrap();
    assert!(again.fencing_token() > token);
    wait_leader_state(&mut changes, |state| {
        state == LeaderState::Leading(again.fencing_token())
    })
    .await;
}

#[tokio::test]
async fn latch_state_reports_why_leadership_was_lost() {
    let fixture = RecipeFixture::new("leader-reasons").await;
    let watcher = fixture.client().await;
    for loss in [
        LossReason::SessionEnded,
        LossReason::NodeDeleted,
        LossReason::ClientClosed,
    ] {
        let client = fixture.client().await;
        let latch = start_latch(&client, &fixture, "leader");
        let term = with_timeout(latch.leadership()).await.unwrap();
        let token = term.fencing_token();
        let mut changes = latch.state_changes();
        wait_leader_state(&mut changes, LeaderState::is_leading).await;
        match loss {
            LossReason::SessionEnded => fixture.kill_session(&client).await,
            LossReason::NodeDeleted => watcher.delete(term.path()).await.unwrap(),
            _ => client.close().await.unwrap(),
        }
        let is_alive = |state| matches!(state, LeaderState::Suspended(_) | LeaderState::Leading(_));
        let mut state = with_timeout(changes.next()).await;
        while state.is_some_and(is_alive) {
            state = with_timeout(changes.next()).await;
        }
        assert_eq!(
            state,
            Some(LeaderState::Lost {
                token,
                reason: loss
            })
        );
        drop(term);
        with_timeout(latch.close()).await.unwrap();
    }
    fixture.wait_clean(&watcher).await;
}

/// After its session expires, the latch must create a new node before it can become leader again.
/// It must never have more than one node. Also covers CURATOR-644 and CURATOR-652.
#[tokio::test]
async fn curator_696_new_session_starts_new_term() {
    let fixture = RecipeFixture::new("leader-session").await;
    let client = fixture.client().await;
    let latch = start_latch(&client, &fixture, "only");
    let mut changes = latch.state_changes();
    let mut last = None;
    for _ in 0..5 {
        let term = with_timeout(latch.leadership()).await.unwrap();
        assert_eq!(term.session_id(), client.session_id());
        assert!(last < Some(term.fencing_token()));
        last = Some(term.fencing_token());
        wait_leader_state(&mut changes, LeaderState::is_leading).await;
        fixture.kill_session(&client).await;
        with_timeout(term.lost()).await;
        wait_leader_state(
            &mut changes,
            |state| matches!(state, LeaderState::Lost { token, .. } if Some(token) == last),
        )
        .await;
    }
    drop(with_timeout(latch.leadership()).await.unwrap());
    assert_eq!(fixture.children(&client).await.len(), 1);
}

/// Reconnecting must not create new nodes or change the fencing token. Also covers CURATOR-620.
#[tokio::test]
async fn curator_504_term_and_queue_position_survive_repeated_reconnects() {
    let fixture = RecipeFixture::new("leader-flapping").await;
    let watcher = fixture.client().await;
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    let leader = start_latch(&client, &fixture, "leader");
    let token = with_timeout(leader.leadership())
        .await
        .unwrap()
        .fencing_token();
    let waiting = start_latch(&client, &fixture, "waiting");
    wait_position(&waiting, 1).await;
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
    let fixture = RecipeFixture::new("leader-partition").await;
    let other = fixture.client().await;
    let (client, proxy) = fixture.proxied(SHORT_SESSION).await;
    let first = start_latch(&client, &fixture, "first");
    drop(with_timeout(first.leadership()).await.unwrap());
    let second = start_latch(&other, &fixture, "second");
    wait_position(&second, 1).await;
    proxy.stall(Direction::ToServer, true);
    proxy.stall(Direction::ToClient, true);
    let next = with_timeout(second.leadership()).await.unwrap();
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
    let fixture = RecipeFixture::new("leader-path").await;
    let other = fixture.client().await;
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    let latch = start_latch(&client, &fixture, "");
    let term = with_timeout(latch.leadership()).await.unwrap();
    let token = term.fencing_token();
    proxy.refuse(true);
    proxy.disconnect_all();
    wait_state(&client, |state| !state.is_connected()).await;
    other.delete(&fixture.path).with_children().await.unwrap();
    proxy.refuse(false);
    with_timeout(term.lost()).await;
    drop(term);
    let term = with_timeout(latch.leadership()).await.unwrap();
    assert!(term.fencing_token() > token);
}

#[tokio::test]
async fn latch_fails_with_recipe_conflict_if_path_is_used_by_lock() {
    let fixture = RecipeFixture::new("leader-lock").await;
    let client = fixture.client().await;
    let mutex = InterProcessMutex::new(&client, &fixture.path).unwrap();
    let guard = with_timeout(mutex.acquire()).await.unwrap();
    let latch = start_latch(&client, &fixture, "late");
    let error = with_timeout(latch.leadership()).await.unwrap_err();
    let node = guard.path().name().unwrap().to_owned();
    assert!(
        matches!(error.kind(), ErrorKind::RecipeConflict { node: found } if *found == node),
        "{error}"
    );
    assert_eq!(latch.state(), LeaderState::Closed);
    fixture.wait_children(&client, 1).await;
    with_timeout(latch.close()).await.unwrap();
    guard.release().await.unwrap();
    fixture.wait_clean(&client).await;
}

/// A lock needs no extra request to detect a latch on the same path, because `acquire` already
/// lists the children.
#[tokio::test]
async fn lock_detects_conflicting_latch_without_extra_request() {
    let fixture = RecipeFixture::new("leader-then-lock").await;
    let client = fixture.client().await;
    let (other, proxy) = fixture.proxied(LONG_SESSION).await;
    let latch = start_latch(&client, &fixture, "leader");
    drop(with_timeout(latch.leadership()).await.unwrap());
    let lock = InterProcessReadWriteLock::new(&other, &fixture.path).unwrap();
    for attempt in 0..4 {
        let result = match attempt {
            0 => with_timeout(fixture.mutex(&other).try_acquire())
                .await
                .map(drop),
            1 => with_timeout(fixture.mutex(&other).acquire())
                .await
                .map(drop),
            2 => with_timeout(lock.write_lock().acquire()).await.map(drop),
            _ => with_timeout(lock.read_lock().acquire()).await.map(drop),
        };
        let error = result.unwrap_err();
        assert!(
            matches!(error.kind(), ErrorKind::RecipeConflict { node } if node.contains("latch-")),
            "{error}"
        );
        // The rejected lock's node is deleted in the background. Wait for the deletion, or the next
        // attempt would report a conflict with that node instead of the latch's.
        fixture.wait_children(&client, 1).await;
    }
    assert!(latch.is_leading());
    with_timeout(latch.close()).await.unwrap();
    fixture.wait_clean(&client).await;
    let before = proxy.requests().len();
    drop(with_timeout(fixture.mutex(&other).acquire()).await.unwrap());
    let sent = proxy.requests().split_off(before);
    let count = |opcode| sent.iter().filter(|op| **op == opcode).count();
    assert_eq!(count(OpCode::GET_CHILDREN2), 1, "{sent:?}");
}

/// A revocation request must not be written to a latch node. A waiting Curator latch has a one-shot
/// watch on its predecessor's node, and the write would consume that watch.
#[tokio::test]
async fn revoke_does_not_write_to_latch_node() {
    let fixture = RecipeFixture::new("leader-revoke").await;
    let client = fixture.client().await;
    let latch = start_latch(&client, &fixture, "leader");
    let term = with_timeout(latch.leadership()).await.unwrap();
    let result = Revoker::attempt_revoke(&client, term.path()).await;
    let error = result.unwrap_err();
    assert!(
        matches!(error.kind(), ErrorKind::Lock(LockError::NotRevocable)),
        "{error}"
    );
    assert_eq!(client.get_data(term.path()).await.unwrap().stat.version, 0);
}

#[tokio::test]
async fn leadership_fails_after_client_is_closed() {
    let fixture = RecipeFixture::new("leader-closed").await;
    let client = fixture.client().await;
    let latch = start_latch(&client, &fixture, "");
    let term = with_timeout(latch.leadership()).await.unwrap();
    client.close().await.unwrap();
    with_timeout(term.lost()).await;
    assert!(
        with_timeout(latch.leadership())
            .await
            .unwrap_err()
            .is_closed()
    );
    with_timeout(latch.close()).await.unwrap();
}

#[tokio::test]
async fn unreadable_participant_does_not_break_election() {
    let fixture = RecipeFixture::new("leader-unreadable").await;
    let client = fixture.client().await;
    client
        .create(&fixture.path, "")
        .with_parents()
        .await
        .unwrap();
    let create = client.create(format!("{}/latch-", fixture.path), "secret");
    let create = create.mode(CreateMode::EphemeralSequential);
    let hidden = create
        .acl([Acl {
            perms: Perms::ADMIN,
            ..Acl::open_unsafe()
        }])
        .await
        .unwrap();
    let latch = start_latch(&client, &fixture, "next");
    wait_position(&latch, 1).await;

    let participants = latch.participants().await.unwrap();
    let ids: Vec<_> = participants.iter().map(|other| other.id()).collect();
    assert_eq!(ids, ["", "next"]);
    assert_eq!(latch.leader().await.unwrap().unwrap().path, hidden.path);
    let mut leaders = LeaderObserver::new(&client, &fixture.path)
        .unwrap()
        .changes();
    let mut next_leader = async || {
        with_timeout(leaders.next())
            .await
            .unwrap()
            .unwrap()
            .unwrap()
    };
    assert_eq!(next_leader().await.path, hidden.path);
    assert_eq!(latch.state(), LeaderState::Waiting);

    let (leader, deleted) = tokio::join!(next_leader(), client.delete(&hidden.path));
    deleted.unwrap();
    assert_eq!(leader.id(), "next");
    drop(with_timeout(latch.leadership()).await.unwrap());
}
