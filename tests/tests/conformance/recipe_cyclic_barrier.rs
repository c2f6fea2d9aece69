//! `CyclicBarrier`: members pass one generation after the other together, whoever is lost, gives up, or does not hear an answer.

use std::time::Duration;

use testkit::cancel::{drop_at, drop_points};
use testkit::proxy::{Direction, RequestFate};
use testkit::wait::{WAIT_TIMEOUT, eventually, with_timeout};
use tests::recipe_fixture::{LONG_SESSION, RecipeFixture};
use tokio::sync::oneshot;
use tokio::task::{JoinHandle, JoinSet};
use zk_client::{Client, OpCode};
use zk_recipes::{CyclicBarrier, CyclicMember, Error, ErrorKind, Participant, PassedGeneration};

const BRIEFLY: Duration = Duration::from_millis(50);

async fn fixture(test: &str) -> RecipeFixture {
    RecipeFixture::new(&format!("cyclic-{test}")).await
}

fn barrier(fixture: &RecipeFixture, client: &Client, members: u32) -> CyclicBarrier {
    CyclicBarrier::new(client, &fixture.path, members).unwrap()
}

async fn join(barrier: &CyclicBarrier) -> CyclicMember {
    with_timeout(barrier.join()).await.unwrap()
}

/// Lets a member wait, and gives it back.
fn waits(mut member: CyclicMember) -> JoinHandle<(CyclicMember, Result<PassedGeneration, Error>)> {
    tokio::spawn(async move {
        let passed = member.wait().await;
        (member, passed)
    })
}

/// How many have arrived.
async fn arrived(barrier: &CyclicBarrier) -> usize {
    let participants = barrier.participants().await.unwrap();
    participants.iter().filter(|one| !one.is_holder()).count()
}

async fn until_arrived(barrier: &CyclicBarrier, count: usize) {
    eventually(&format!("{count} have arrived"), WAIT_TIMEOUT, async || {
        (arrived(barrier).await == count).then_some(())
    })
    .await;
}

/// Nobody is there, and nothing is left but two containers, which the server deletes.
async fn until_empty(fixture: &RecipeFixture, client: &Client) {
    eventually("nothing is left", WAIT_TIMEOUT, async || {
        let members = client.get_children(format!("{}/members", fixture.path));
        let members = members.await.unwrap().names;
        let is_empty = members.is_empty() && fixture.children(client).await == ["members"];
        (is_empty && fixture.watches().await == 0).then_some(())
    })
    .await;
}

/// What others put into the list takes no place, and nobody waits for it.
#[tokio::test]
async fn children_that_others_made_are_no_members() {
    let fixture = fixture("strangers").await;
    let client = fixture.client().await;
    let barrier = barrier(&fixture, &client, 2);
    let first = join(&barrier).await;
    let strangers = ["README", "7-notes"].map(|name| format!("{}/members/{name}", fixture.path));
    for stranger in &strangers {
        client.create(stranger, "").await.unwrap();
    }
    let second = join(&barrier).await;
    assert_eq!(barrier.participants().await.unwrap().len(), 2);
    assert!(barrier.join_timeout(BRIEFLY).await.unwrap().is_none());
    let waiting = [waits(first), waits(second)];
    for member in waiting {
        let (member, passed) = with_timeout(member).await.unwrap();
        assert_eq!(passed.unwrap().generation, 0);
        member.leave().await.unwrap();
    }
    for stranger in &strangers {
        client.delete(stranger).await.unwrap();
    }
    until_empty(&fixture, &client).await;
}

#[tokio::test]
async fn members_pass_one_generation_after_the_other() {
    const MEMBERS: u32 = 5;
    let fixture = fixture("together").await;
    let client = fixture.client().await;
    let barrier = barrier(&fixture, &client, MEMBERS);
    let mut working = JoinSet::new();
    for _ in 0..MEMBERS {
        let barrier = barrier.clone();
        working.spawn(async move {
            let mut member = barrier.join().await.unwrap();
            let mut led = 0;
            for generation in 0..20 {
                assert_eq!(member.generation(), generation);
                let passed = member.wait().await.unwrap();
                assert_eq!(passed.generation, generation);
                led += usize::from(passed.is_leader);
            }
            let place = member.index();
            member.leave().await.unwrap();
            (place, led)
        });
    }
    let mut done = with_timeout(working.join_all()).await;
    done.sort_unstable();
    let places: Vec<_> = done.iter().map(|(place, _)| *place).collect();
    assert_eq!(places, [0, 1, 2, 3, 4]);
    assert_eq!(done.iter().map(|(_, led)| led).sum::<usize>(), 20);
    until_empty(&fixture, &client).await;
}

/// Whoever is not the last needs one write and two reads.
#[tokio::test]
async fn a_generation_costs_three_requests_a_member() {
    let fixture = fixture("cost").await;
    let (client, (counted, proxy)) = (fixture.client().await, fixture.proxied(LONG_SESSION).await);
    let barrier = barrier(&fixture, &client, 2);
    let mut last = join(&barrier).await;
    let mut first = join(&self::barrier(&fixture, &counted, 2)).await;
    for _ in 0..3 {
        let before = proxy.requests().len();
        let waiting = waits(first);
        eventually("it sleeps", WAIT_TIMEOUT, async || {
            (fixture.watches().await == 1).then_some(())
        })
        .await;
        assert!(with_timeout(last.wait()).await.unwrap().is_leader);
        let (member, passed) = with_timeout(waiting).await.unwrap();
        assert!(!passed.unwrap().is_leader);
        first = member;
        let mut requests = proxy.requests().split_off(before);
        requests.retain(|op| *op != OpCode::PING);
        assert_eq!(
            requests,
            [OpCode::MULTI, OpCode::GET_DATA, OpCode::MULTI_READ]
        );
    }
}

/// Others wait for a replacement, and whoever was replaced does not get between them.
#[tokio::test]
async fn a_lost_member_is_replaced() {
    let fixture = fixture("replaced").await;
    let (client, mortal) = (fixture.client().await, fixture.client().await);
    let barrier = barrier(&fixture, &client, 3);
    let dies = join(&self::barrier(&fixture, &mortal, 3)).await;
    let place = dies.index();
    let (first, second) = (join(&barrier).await, join(&barrier).await);
    assert!(
        with_timeout(barrier.join_timeout(BRIEFLY))
            .await
            .unwrap()
            .is_none()
    );
    let spare = tokio::spawn({
        let barrier = barrier.clone();
        async move { barrier.join().await.unwrap() }
    });
    let (first, dies) = (waits(first), waits(dies));
    until_arrived(&barrier, 2).await;
    fixture.kill_session(&mortal).await;
    let (dead, lost) = with_timeout(dies).await.unwrap();
    assert!(lost.unwrap_err().is_lost());
    let mut spare = with_timeout(spare).await.unwrap();
    assert_eq!((spare.index(), spare.generation()), (place, 0));
    let second = waits(second);
    until_arrived(&barrier, 2).await;
    assert!(!first.is_finished() && !second.is_finished());
    with_timeout(spare.wait()).await.unwrap();
    for waiting in [first, second] {
        assert_eq!(
            with_timeout(waiting).await.unwrap().1.unwrap().generation,
            0
        );
    }
    let (_, lost) = with_timeout(waits(dead)).await.unwrap();
    assert!(lost.unwrap_err().is_lost());
    drop(spare);
    until_empty(&fixture, &client).await;
}

/// All are told that a generation is broken: who waits, and who comes later. The next one begins with a replacement.
#[tokio::test]
async fn a_loss_breaks_a_generation_for_all() {
    let fixture = fixture("broken").await;
    let (client, mortal) = (fixture.client().await, fixture.client().await);
    let barrier = |client: &Client| {
        let barrier = CyclicBarrier::builder(client, &fixture.path, 3);
        barrier.break_on_loss().build().unwrap()
    };
    let (barrier, mortals) = (barrier(&client), barrier(&mortal));
    let is_broken =
        |error: &Error| matches!(error.kind(), ErrorKind::BarrierBroken { generation: 1 });
    let first = waits(join(&barrier).await);
    until_arrived(&barrier, 1).await;
    // Not all have been there yet: this is no loss.
    join(&barrier).await.leave().await.unwrap();
    let (second, dies) = (waits(join(&barrier).await), waits(join(&mortals).await));
    let (first, passed) = with_timeout(first).await.unwrap();
    assert_eq!(passed.unwrap().generation, 0);
    let (mut second, passed) = with_timeout(second).await.unwrap();
    assert_eq!(passed.unwrap().generation, 0);
    let _at_work = with_timeout(dies).await.unwrap();

    let first = waits(first);
    until_arrived(&barrier, 1).await;
    fixture.kill_session(&mortal).await;
    let (mut first, broken) = with_timeout(first).await.unwrap();
    assert!(is_broken(&broken.unwrap_err()));
    assert!(is_broken(&with_timeout(second.wait()).await.unwrap_err()));
    let waited = with_timeout(first.wait_timeout(BRIEFLY)).await.unwrap();
    assert!(waited.is_none());
    let third = waits(join(&barrier).await);
    let (first, second) = (waits(first), waits(second));
    for waiting in [first, second, third] {
        assert_eq!(
            with_timeout(waiting).await.unwrap().1.unwrap().generation,
            2
        );
    }
    until_empty(&fixture, &client).await;
}

#[tokio::test]
async fn members_who_do_not_agree_are_refused() {
    let fixture = fixture("terms").await;
    let client = fixture.client().await;
    let none = CyclicBarrier::new(&client, &fixture.path, 0).unwrap_err();
    assert!(
        matches!(none.kind(), ErrorKind::InvalidArgument(_)),
        "{none}"
    );
    let member = join(&barrier(&fixture, &client, 2)).await;
    let other_number = barrier(&fixture, &client, 3);
    let other_end = CyclicBarrier::builder(&client, &fixture.path, 2).break_on_loss();
    for other in [&other_number, &other_end.build().unwrap()] {
        let refused = with_timeout(other.join()).await.unwrap_err();
        let kind = refused.kind();
        assert!(
            matches!(kind, ErrorKind::BarrierConfigMismatch { members: 2, .. }),
            "{refused}"
        );
    }
    // What those agreed on who are gone binds nobody.
    member.leave().await.unwrap();
    join(&other_number).await.leave().await.unwrap();
    until_empty(&fixture, &client).await;
    client.set_data(&fixture.path, "mine").await.unwrap();
    let refused = with_timeout(other_number.join()).await.unwrap_err();
    assert!(
        matches!(refused.kind(), ErrorKind::NodeKindConflict { .. }),
        "{refused}"
    );
}

/// A member does not wait for a generation that cannot come any more.
#[tokio::test]
async fn a_member_notices_that_its_barrier_was_overwritten() {
    let fixture = fixture("overwritten").await;
    let client = fixture.client().await;
    let mut member = join(&barrier(&fixture, &client, 1)).await;
    assert_eq!(with_timeout(member.wait()).await.unwrap().generation, 0);
    client.set_data(&fixture.path, "").await.unwrap();
    let refused = with_timeout(member.wait()).await.unwrap_err();
    assert!(
        matches!(refused.kind(), ErrorKind::NodeKindConflict { .. }),
        "{refused}"
    );
}

#[tokio::test]
async fn participants_say_for_whom_the_others_wait() {
    let fixture = fixture("participants").await;
    let client = fixture.client().await;
    let barrier = barrier(&fixture, &client, 2);
    assert!(barrier.participants().await.unwrap().is_empty());
    let (mut first, second) = (join(&barrier).await, join(&barrier).await);
    let second = waits(second);
    until_arrived(&barrier, 1).await;
    let participants = barrier.participants().await.unwrap();
    let holds: Vec<_> = participants.iter().map(Participant::is_holder).collect();
    assert_eq!(holds, [true, false]);
    assert_eq!(
        participants[1].waits_for.as_ref(),
        Some(&participants[0].path)
    );
    with_timeout(first.wait()).await.unwrap();
    with_timeout(second).await.unwrap().1.unwrap();
}

/// Dropped at any await point, a join leaves no member, and a wait no arrival.
#[tokio::test]
async fn what_is_dropped_anywhere_leaves_nothing() {
    let fixture = fixture("dropped").await;
    let client = fixture.client().await;
    let barrier = barrier(&fixture, &client, 2);
    join(&barrier).await.leave().await.unwrap();
    for way in drop_points(8) {
        drop(with_timeout(drop_at(barrier.join(), way)).await);
        until_empty(&fixture, &client).await;
    }
    let (mut first, mut second) = (join(&barrier).await, join(&barrier).await);
    for way in drop_points(8) {
        // One that is not woken so often waits for the other member, and is dropped there.
        let passed = tokio::time::timeout(BRIEFLY, drop_at(first.wait(), way)).await;
        assert!(!matches!(passed, Ok(Some(_))));
        until_arrived(&barrier, 0).await;
        assert!(
            with_timeout(second.wait_timeout(BRIEFLY))
                .await
                .unwrap()
                .is_none()
        );
    }
    let second = waits(second);
    assert_eq!(with_timeout(first.wait()).await.unwrap().generation, 0);
    let mut second = with_timeout(second).await.unwrap().0;
    // The last one to arrive, dropped anywhere: either both have passed, or none.
    for (way, generation) in drop_points(12).zip(1..) {
        let waiting = waits(second);
        until_arrived(&barrier, 1).await;
        drop(tokio::time::timeout(BRIEFLY, drop_at(first.wait(), way)).await);
        if first.generation() == generation {
            assert_eq!(
                with_timeout(first.wait()).await.unwrap().generation,
                generation
            );
        }
        let (member, passed) = with_timeout(waiting).await.unwrap();
        assert_eq!(passed.unwrap().generation, generation);
        second = member;
    }
    drop((first, second));
    until_empty(&fixture, &client).await;
}

/// The others passed a generation with a member that had given up by then: it is told so at once, and is not a generation behind.
#[tokio::test]
async fn a_member_that_gave_up_too_late_is_told() {
    let fixture = fixture("behind").await;
    let (client, (slow, proxy)) = (fixture.client().await, fixture.proxied(LONG_SESSION).await);
    let barrier = barrier(&fixture, &client, 2);
    let mut member = join(&barrier).await;
    let mut gives_up = join(&self::barrier(&fixture, &slow, 2)).await;
    let (give_up, asked) = oneshot::channel();
    let waiting = tokio::spawn(async move {
        tokio::select! {
            passed = gives_up.wait() => panic!("{passed:?}, though the other one is not there"),
            asked = asked => asked.unwrap(),
        }
        gives_up
    });
    until_arrived(&barrier, 1).await;
    proxy.stall(Direction::ToServer, true);
    proxy.stall(Direction::ToClient, true);
    give_up.send(()).unwrap();
    let mut gives_up = with_timeout(waiting).await.unwrap();
    with_timeout(member.wait()).await.unwrap();
    proxy.heal();
    assert_eq!(with_timeout(gives_up.wait()).await.unwrap().generation, 0);
    let waiting = waits(gives_up);
    until_arrived(&barrier, 1).await;
    assert!(!waiting.is_finished());
    assert_eq!(with_timeout(member.wait()).await.unwrap().generation, 1);
    with_timeout(waiting).await.unwrap().1.unwrap();
}

/// Each request of the last one to arrive loses its connection, before the server has it or after.
#[tokio::test]
async fn each_request_may_lose_its_connection() {
    let fixture = fixture("lost").await;
    let (client, (unlucky, proxy)) = (fixture.client().await, fixture.proxied(LONG_SESSION).await);
    let (barrier, unluckys) = (
        barrier(&fixture, &client, 2),
        barrier(&fixture, &unlucky, 2),
    );
    let mut steady = join(&barrier).await;
    let mut generation = 0;
    for reach in [RequestFate::Withheld, RequestFate::Delivered] {
        for (op, nth) in [
            (OpCode::MULTI, 1),
            (OpCode::MULTI, 2),
            (OpCode::MULTI, 3),
            (OpCode::GET_DATA, 1),
            (OpCode::GET_DATA, 2),
            (OpCode::MULTI_READ, 1),
            (OpCode::MULTI_READ, 2),
            (OpCode::MULTI_READ, 3),
        ] {
            proxy.disconnect_at_request(op, nth, reach);
            let mut member = join(&unluckys).await;
            let waiting = waits(steady);
            until_arrived(&barrier, 1).await;
            let last = with_timeout(member.wait()).await.unwrap();
            let (back, passed) = with_timeout(waiting).await.unwrap();
            steady = back;
            let passed = passed.unwrap();
            assert_eq!(
                (last.generation, passed.generation),
                (generation, generation)
            );
            assert!(last.is_leader != passed.is_leader, "{op:?} {nth} {reach:?}");
            generation += 1;
            with_timeout(member.leave()).await.unwrap();
            proxy.heal();
        }
    }
    drop(steady);
    until_empty(&fixture, &client).await;
}
