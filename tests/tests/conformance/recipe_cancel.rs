//! Each async function of elections, kept nodes, groups and barriers is dropped at each of its await points, and nothing is left that its
//! documentation does not name. For the recipes with a queue that is in `queueing`, also for `LeaderSelector::run`.

use std::collections::BTreeSet;
use std::time::Duration;

use testkit::cancel::{DropPoint, drop_after, drop_at};
use testkit::wait::{WAIT_TIMEOUT, eventually, wait_stable, with_timeout};
use tests::recipe_fixture::RecipeFixture;
use zk_recipes::{
    DistributedBarrier, DistributedDoubleBarrier, Group, GroupMember, LeaderLatch, LeaderObserver,
    LeaderSelector, PersistentNode, PersistentTtlNode,
};

/// Long enough for what does not wait for others.
const BRIEFLY: Duration = Duration::from_millis(50);

async fn fixture(test: &str) -> RecipeFixture {
    RecipeFixture::new(&format!("cancel-{test}")).await
}

/// Drops a call in one way after the other, until it is done earlier, or waits for others. `round` makes one call and drops it as it is
/// told; what it returns is what [`cut`] says.
async fn sweep(mut round: impl AsyncFnMut(DropPoint) -> bool) {
    for polls in 0.. {
        let after = round(DropPoint::AfterPoll(polls)).await;
        let woken = round(DropPoint::OnWake(polls)).await;
        if !after && !woken {
            assert!(polls > 0, "nothing was swept");
            return;
        }
    }
}

/// Whether `call` was dropped; not if it was done earlier, or is not woken any more.
async fn cut<F: Future>(call: F, way: DropPoint) -> bool {
    matches!(
        tokio::time::timeout(BRIEFLY, drop_at(call, way)).await,
        Ok(None)
    )
}

/// Sweeps questions, which change nothing.
macro_rules! ask {
    ($($call:expr),* $(,)?) => {
        $(sweep(async |way| cut($call, way).await).await;)*
    };
}

async fn until_watches(fixture: &RecipeFixture, count: usize) {
    eventually(&format!("{count} watches"), WAIT_TIMEOUT, async || {
        (fixture.watches().await == count).then_some(())
    })
    .await;
}

#[tokio::test]
async fn questions_that_are_dropped_leave_no_watch() {
    let fixture = fixture("questions").await;
    let (client, asks) = (fixture.client().await, fixture.client().await);
    let below = |name: &str| format!("{}/{name}", fixture.path);
    let leader = LeaderLatch::start(&client, below("latch")).unwrap();
    drop(with_timeout(leader.leadership()).await.unwrap());
    let waits = LeaderLatch::start(&asks, below("latch")).unwrap();
    eventually("the second one waits", WAIT_TIMEOUT, async || {
        (waits.position().await.unwrap() == Some(1)).then_some(())
    })
    .await;
    let member = GroupMember::join(&client, below("group"), "ada", "").unwrap();
    with_timeout(member.wait_created()).await.unwrap();
    let (observer, selector, group, barrier) = (
        LeaderObserver::new(&asks, below("latch")).unwrap(),
        LeaderSelector::new(&asks, below("selector")).unwrap(),
        Group::new(&asks, below("group")).unwrap(),
        DistributedBarrier::new(&asks, below("barrier")).unwrap(),
    );
    with_timeout(barrier.set()).await.unwrap();
    // Everything that stays has its watches.
    let watches = wait_stable("watches", async || {
        // A round trip, so that a slow reply is not mistaken for silence.
        client.sync("/").await.unwrap();
        fixture.watches().await
    })
    .await;
    ask![
        waits.participants(),
        waits.leader(),
        waits.position(),
        waits.explain(),
        waits.leadership(),
        waits.leadership_timeout(WAIT_TIMEOUT),
        selector.participants(),
        selector.leader(),
        selector.position(),
        observer.leader(),
        async { observer.changes().next().await },
        async { waits.state_changes().next().await },
        group.members(),
        async { group.changes().next().await },
        member.wait_created(),
        async { member.state_changes().next().await },
        barrier.wait(),
        barrier.wait_timeout(WAIT_TIMEOUT),
    ];
    until_watches(&fixture, watches).await;
    // Whoever waited in vain has his place still.
    assert_eq!(waits.position().await.unwrap(), Some(1));
    with_timeout(leader.close()).await.unwrap();
    drop(with_timeout(waits.leadership()).await.unwrap());
}

/// To close, to leave and to remove goes on in the background.
#[tokio::test]
async fn an_end_that_is_dropped_anywhere_is_finished_by_others() {
    let fixture = fixture("ends").await;
    let client = fixture.client().await;
    let path = &format!("{}/a", fixture.path);
    sweep(async |way| {
        let latch = LeaderLatch::start(&client, &fixture.path).unwrap();
        drop(with_timeout(latch.leadership()).await.unwrap());
        let cut = cut(latch.close(), way).await;
        fixture.wait_clean(&client).await;
        cut
    })
    .await;
    let leader = LeaderLatch::start(&client, &fixture.path).unwrap();
    drop(with_timeout(leader.leadership()).await.unwrap());
    sweep(async |way| {
        let latch = LeaderLatch::start(&client, &fixture.path).unwrap();
        fixture.wait_children(&client, 2).await;
        let cut = cut(latch.close(), way).await;
        fixture.wait_children(&client, 1).await;
        cut
    })
    .await;
    with_timeout(leader.close()).await.unwrap();
    for persistent in [false, true] {
        sweep(async |way| {
            let node = PersistentNode::builder(&client, path);
            let node = if persistent { node.persistent() } else { node };
            let node = node.start().unwrap();
            with_timeout(node.wait_created()).await.unwrap();
            let cut = cut(node.close(), way).await;
            fixture.wait_clean(&client).await;
            cut
        })
        .await;
    }
    sweep(async |way| {
        let member = GroupMember::join(&client, &fixture.path, "ada", "").unwrap();
        with_timeout(member.wait_created()).await.unwrap();
        let cut = cut(member.leave(), way).await;
        fixture.wait_clean(&client).await;
        cut
    })
    .await;
}

/// What was to be written is written, however little of the call was left to run.
#[tokio::test]
async fn data_whose_writing_is_dropped_are_written() {
    let fixture = fixture("data").await;
    let client = fixture.client().await;
    let path = &format!("{}/ada", fixture.path);
    let until_data = async |data: &str| {
        eventually(data, WAIT_TIMEOUT, async || {
            let node = client.get_data(path).await.unwrap();
            (node.data == data.as_bytes()).then_some(())
        })
        .await;
    };
    let mut round = 0;
    let member = GroupMember::join(&client, &fixture.path, "ada", "").unwrap();
    with_timeout(member.wait_created()).await.unwrap();
    sweep(async |way| {
        round += 1;
        let cut = cut(member.set_data(round.to_string()), way).await;
        // A call that never ran has done nothing.
        if !matches!(way, DropPoint::AfterPoll(0) | DropPoint::OnWake(0)) {
            until_data(&round.to_string()).await;
        }
        cut
    })
    .await;
    with_timeout(member.leave()).await.unwrap();
    let ttl = Duration::from_secs(60);
    let node = PersistentTtlNode::start(&client, path, "", ttl).unwrap();
    with_timeout(node.wait_created()).await.unwrap();
    sweep(async |way| {
        round += 1;
        let cut = cut(node.set_data(round.to_string()), way).await;
        if !matches!(way, DropPoint::AfterPoll(0) | DropPoint::OnWake(0)) {
            until_data(&round.to_string()).await;
        }
        cut
    })
    .await;
}

/// Whether a barrier was set or removed is unknown then; the next call works all the same.
#[tokio::test]
async fn a_barrier_whose_change_is_dropped_can_be_changed_again() {
    let fixture = fixture("barrier").await;
    let client = fixture.client().await;
    let barrier = DistributedBarrier::new(&client, &fixture.path).unwrap();
    sweep(async |way| {
        let set = cut(barrier.set(), way).await;
        with_timeout(barrier.set()).await.unwrap();
        assert!(
            !with_timeout(barrier.wait_timeout(Duration::ZERO))
                .await
                .unwrap()
        );
        let removed = cut(barrier.remove(), way).await;
        with_timeout(barrier.remove()).await.unwrap();
        with_timeout(barrier.wait()).await.unwrap();
        set || removed
    })
    .await;
    fixture.wait_clean(&client).await;
}

/// A member that gives up entering is not there; one that gives up leaving has left. The others wait for neither.
#[tokio::test]
async fn members_of_a_double_barrier_who_give_up_keep_nobody() {
    let fixture = fixture("double").await;
    let client = fixture.client().await;
    let alone = DistributedDoubleBarrier::new(&client, &fixture.path, 2).unwrap();
    sweep(async |way| {
        let cut = cut(alone.enter_timeout(WAIT_TIMEOUT), way).await;
        fixture.wait_clean(&client).await;
        cut
    })
    .await;
    sweep(async |way| {
        let (one, two) = tokio::join!(with_timeout(alone.enter()), with_timeout(alone.enter()));
        let cut = cut(one.unwrap().leave(), way).await;
        with_timeout(two.unwrap().leave()).await.unwrap();
        fixture.wait_clean(&client).await;
        cut
    })
    .await;
}

/// Streams whose `next` is dropped again and again tell everything all the same.
#[tokio::test]
async fn changes_are_told_however_often_the_question_is_dropped() {
    let fixture = fixture("changes").await;
    let (client, other) = (fixture.client().await, fixture.client().await);
    let path = format!("{}/group", fixture.path);
    let mut changes = Group::new(&other, &path).unwrap().changes();
    let mut known = BTreeSet::new();
    let mut members = Vec::<GroupMember>::new();
    for round in 0..20 {
        let id = format!("{round:02}");
        members.push(GroupMember::join(&client, &path, &id, "").unwrap());
        if round % 3 == 2 {
            with_timeout(members.remove(0).leave()).await.unwrap();
        }
        for member in &members {
            with_timeout(member.wait_created()).await.unwrap();
        }
        let all_told = async {
            while !known.iter().eq(members.iter().map(GroupMember::id)) {
                let Some(change) = drop_after(changes.next(), 1).await else {
                    // A yield would keep virtual time from advancing.
                    tokio::time::sleep(Duration::from_millis(1)).await;
                    continue;
                };
                let change = change.expect("the stream goes on").unwrap();
                for gone in &change.left {
                    assert!(known.remove(&gone.id), "{change:?}");
                }
                for new in &change.joined {
                    assert!(known.insert(new.id.clone()), "{change:?}");
                }
            }
        };
        with_timeout(all_told).await;
    }

    let path = format!("{}/latch", fixture.path);
    let mut leaders = LeaderObserver::new(&other, &path).unwrap().changes();
    for round in 0..10 {
        let id = round.to_string();
        let latch = LeaderLatch::builder(&client, &path).id(&id).start();
        let mut latch = Some(latch.unwrap());
        for wanted in [Some(&*id), None] {
            let told = async {
                loop {
                    if let Some(told) = drop_after(leaders.next(), 1).await {
                        let told = told.expect("the stream goes on").unwrap();
                        if told.as_ref().map(|leader| leader.id()).as_deref() == wanted {
                            return;
                        }
                    }
                    tokio::time::sleep(Duration::from_millis(1)).await;
                }
            };
            with_timeout(told).await;
            if let Some(latch) = latch.take() {
                with_timeout(latch.close()).await.unwrap();
            }
        }
    }
}
