//! What goes wrong around an election: leaders that end at an awkward moment, and lost connections and sessions of selectors and of those
//! who only look on. What latches and selectors have in common with locks is in `queueing` and `one_at_a_time`.

use std::time::Duration;

use testkit::proxy::{Direction, Proxy, RequestFate};
use testkit::wait::{WAIT_TIMEOUT, eventually, with_timeout};
use tests::recipe_fixture::{LONG_SESSION, RecipeFixture, wait_state};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;
use zk_client::{Client, OpCode};
use zk_recipes::{GuardWatcher, LeaderLatch, LeaderObserver, LeaderSelector, LeaderState};

/// So long does an answer take where a test has to act before it is there.
const SLOW: Duration = Duration::from_millis(20);

async fn fixture(test: &str) -> RecipeFixture {
    RecipeFixture::new(&format!("election-{test}")).await
}

fn latch(client: &Client, fixture: &RecipeFixture, id: &str) -> LeaderLatch {
    let builder = LeaderLatch::builder(client, &fixture.path).id(id);
    builder.start().unwrap()
}

async fn until_position(latch: &LeaderLatch, position: usize) {
    eventually("a place in the queue", WAIT_TIMEOUT, async || {
        (latch.position().await.unwrap() == Some(position)).then_some(())
    })
    .await;
}

/// How many requests there were, without pings.
fn requests(proxy: &Proxy) -> usize {
    let requests = proxy.requests();
    requests.iter().filter(|op| **op != OpCode::PING).count()
}

async fn until_listed(proxy: &Proxy, lists_before: usize) {
    eventually("the queue is listed", WAIT_TIMEOUT, async || {
        (lists(proxy) > lists_before).then_some(())
    })
    .await;
}

fn lists(proxy: &Proxy) -> usize {
    let requests = proxy.requests();
    let lists = requests.iter().filter(|op| **op == OpCode::GET_CHILDREN2);
    lists.count()
}

/// CURATOR-3, CURATOR-18: also while the node is being created, or the queue is being read.
#[tokio::test]
async fn curator_3_a_latch_that_is_closed_at_any_moment_leaves_nothing() {
    let fixture = fixture("closed").await;
    let watcher = fixture.client().await;
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    proxy.delay(Direction::ToClient, SLOW);
    // The drops come last: a dropped latch's node may appear, briefly, during the next case.
    for (dropped, others_lead) in [(false, false), (false, true), (true, false), (true, true)] {
        let leader = others_lead.then(|| latch(&watcher, &fixture, "leader"));
        if let Some(leader) = &leader {
            until_position(leader, 0).await;
        }
        for sent in 0..6 {
            let before = requests(&proxy);
            let latch = latch(&client, &fixture, "");
            // A latch that is leading or waiting sends no further requests.
            let sends = eventually("the next request", WAIT_TIMEOUT, async || {
                (requests(&proxy) >= before + sent).then_some(())
            });
            drop(tokio::time::timeout(SLOW * 5, sends).await);
            if dropped {
                drop(latch);
            } else {
                with_timeout(latch.close()).await.unwrap();
                let left = fixture.children(&watcher).await.len();
                assert_eq!(left, usize::from(others_lead), "after {sent} requests");
            }
            fixture
                .wait_children(&watcher, usize::from(others_lead))
                .await;
        }
        drop(leader);
        fixture.wait_clean(&watcher).await;
    }
}

/// CURATOR-358, CURATOR-394: the first of the list is gone when it is read.
#[tokio::test]
async fn curator_358_a_leader_that_goes_while_others_ask_for_it_is_passed_over() {
    let fixture = fixture("asked").await;
    let client = fixture.client().await;
    let (asks, proxy) = fixture.proxied(LONG_SESSION).await;
    let observer = LeaderObserver::new(&asks, &fixture.path).unwrap();
    let last = latch(&asks, &fixture, "last");
    until_position(&last, 0).await;
    with_timeout(last.close()).await.unwrap();
    let mut first = latch(&client, &fixture, "0");
    until_position(&first, 0).await;
    for round in 1..10 {
        let second = latch(&client, &fixture, &round.to_string());
        until_position(&second, 1).await;
        proxy.delay(Direction::ToClient, SLOW);
        let before = lists(&proxy);
        let (leader, ()) = tokio::join!(with_timeout(observer.leader()), async {
            until_listed(&proxy, before).await;
            with_timeout(first.close()).await.unwrap();
        });
        proxy.heal();
        let leader = leader.unwrap().expect("somebody leads all the time");
        // Whoever is read before it goes is told.
        let leader: u32 = leader.id().parse().unwrap();
        assert!(leader == round || leader == round - 1, "{leader}");
        first = second;
    }
}

/// The same if all are gone who were in the list.
#[tokio::test]
async fn a_leader_that_came_after_the_list_was_read_is_told() {
    let fixture = fixture("came-later").await;
    let client = fixture.client().await;
    let (asks, proxy) = fixture.proxied(LONG_SESSION).await;
    let observer = LeaderObserver::new(&asks, &fixture.path).unwrap();
    let first = latch(&client, &fixture, "first");
    until_position(&first, 0).await;
    asks.sync(&fixture.path).await.unwrap();
    proxy.stall(Direction::ToClient, true);
    let before = lists(&proxy);
    let (leader, _next) = tokio::join!(with_timeout(observer.leader()), async {
        until_listed(&proxy, before).await;
        let next = latch(&client, &fixture, "next");
        until_position(&next, 1).await;
        with_timeout(first.close()).await.unwrap();
        // Another member may not know of it yet. What is read behind a sync does.
        let syncs = || {
            let requests = proxy.requests().into_iter();
            requests.filter(|op| *op == OpCode::SYNC).count()
        };
        let before = syncs();
        let (synced, ()) = tokio::join!(asks.sync(&fixture.path), async {
            eventually("the sync is sent", WAIT_TIMEOUT, async || {
                (syncs() > before).then_some(())
            })
            .await;
            proxy.heal();
        });
        synced.unwrap();
        next
    });
    let leader = leader.unwrap().expect("somebody leads all the time");
    assert_eq!(leader.id(), "next");
}

/// CURATOR-468, CURATOR-337: whoever leads can end at once, and the next one does not wait for the end of a session.
#[tokio::test]
async fn curator_468_to_end_while_leading_is_no_error() {
    let fixture = fixture("end").await;
    let (client, other) = (fixture.client().await, fixture.client().await);
    for _ in 0..10 {
        let first = latch(&client, &fixture, "first");
        until_position(&first, 0).await;
        let second = latch(&other, &fixture, "second");
        until_position(&second, 1).await;
        with_timeout(first.close()).await.unwrap();
        assert_eq!(fixture.children(&client).await.len(), 1);
        drop(with_timeout(second.leadership()).await.unwrap());
        with_timeout(second.close()).await.unwrap();
    }
    fixture.wait_clean(&client).await;
}

/// CURATOR-537: what fences a term is that of its own node, also when the latch has another one by then.
#[tokio::test]
async fn curator_537_a_term_keeps_its_token_when_the_latch_has_another_node() {
    let fixture = fixture("token").await;
    let client = fixture.client().await;
    let latch = latch(&client, &fixture, "");
    let former = with_timeout(latch.leadership()).await.unwrap();
    let (path, token) = (former.path().as_str().to_owned(), former.fencing_token());
    client.delete(&path).await.unwrap();
    with_timeout(former.lost()).await;
    let present = with_timeout(latch.leadership()).await.unwrap();
    assert_eq!(
        (former.path().as_str(), former.fencing_token()),
        (&*path, token)
    );
    assert!(present.fencing_token() > token && present.path() != former.path());
    let refused = former.fenced_multi().commit().await.unwrap_err();
    assert!(refused.error().is_no_node(), "{refused}");
    present.fenced_multi().commit().await.unwrap();
}

/// R22: those who wait here go on waiting, and get their turn.
#[tokio::test]
async fn fs_r22_nodes_of_latches_that_somebody_writes_into_hold_nobody_up() {
    let fixture = fixture("written").await;
    let (client, other) = (fixture.client().await, fixture.client().await);
    let first = latch(&client, &fixture, "first");
    until_position(&first, 0).await;
    let second = latch(&other, &fixture, "second");
    until_position(&second, 1).await;
    for _ in 0..3 {
        for name in fixture.children(&client).await {
            let node = format!("{}/{name}", fixture.path);
            client.set_data(node, "something else").await.unwrap();
        }
    }
    assert!(first.is_leading() && !second.is_leading());
    with_timeout(first.close()).await.unwrap();
    drop(with_timeout(second.leadership()).await.unwrap());
}

/// R16, R17: an observer that was cut off tells who leads now, and not who led meanwhile.
#[tokio::test]
async fn fs_r16_a_leader_who_came_while_the_observer_was_cut_off_is_told() {
    let fixture = fixture("cut-off").await;
    let client = fixture.client().await;
    let (asks, proxy) = fixture.proxied(LONG_SESSION).await;
    let mut leaders = LeaderObserver::new(&asks, &fixture.path).unwrap().changes();
    let mut next = async || {
        let leader = with_timeout(leaders.next()).await.unwrap().unwrap();
        leader.map(|leader| leader.id().into_owned())
    };
    assert_eq!(next().await, None);
    let mut leader = latch(&client, &fixture, "0");
    assert_eq!(next().await.as_deref(), Some("0"));
    for (number, kill_session) in [(1, false), (2, true), (3, false)] {
        proxy.refuse(true);
        proxy.disconnect_all();
        wait_state(&asks, |state| !state.is_connected()).await;
        with_timeout(leader.close()).await.unwrap();
        let meanwhile = latch(&client, &fixture, "meanwhile");
        until_position(&meanwhile, 0).await;
        leader = latch(&client, &fixture, &number.to_string());
        until_position(&leader, 1).await;
        with_timeout(meanwhile.close()).await.unwrap();
        if kill_session {
            fixture.kill_session(&asks).await;
        }
        proxy.refuse(false);
        assert_eq!(next().await, Some(number.to_string()));
    }
    with_timeout(leader.close()).await.unwrap();
    assert_eq!(next().await, None);
}

/// Work that says which term it is in, and goes on until it is told to end with a number.
type Work = (GuardWatcher, oneshot::Sender<u32>);

/// What a run of a selector ends with.
type Ended = Result<Result<u32, ()>, zk_recipes::Error>;

/// Runs a selector on a task; what it works at comes from the channel.
fn run(selector: &LeaderSelector) -> (JoinHandle<Ended>, mpsc::UnboundedReceiver<Work>) {
    let (terms, works) = mpsc::unbounded_channel();
    let selector = selector.clone();
    let running = tokio::spawn(async move {
        let work = |term| {
            let (ends, ended) = oneshot::channel();
            terms.send((term, ends)).expect("the test goes on");
            async move { ended.await.map_err(drop) }
        };
        selector.run(work).await
    });
    (running, works)
}

/// R2: a lost connection is doubt, and the work goes on.
#[tokio::test]
async fn fs_r2_work_goes_on_through_lost_connections() {
    let fixture = fixture("work").await;
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    let selector = LeaderSelector::new(&client, &fixture.path).unwrap();
    let (running, mut works) = run(&selector);
    let (term, ends) = with_timeout(works.recv()).await.unwrap();
    let token = term.fencing_token();
    for _ in 0..5 {
        proxy.refuse(true);
        proxy.disconnect_all();
        wait_state(&client, |state| !state.is_connected()).await;
        assert_eq!(selector.state(), LeaderState::Suspended(token));
        proxy.refuse(false);
        let mut states = selector.state_changes();
        with_timeout(async { while states.next().await != Some(LeaderState::Leading(token)) {} })
            .await;
    }
    ends.send(7).expect("the work was not dropped");
    assert_eq!(with_timeout(running).await.unwrap().unwrap(), Ok(7));
    fixture.wait_clean(&client).await;
}

/// R4: the end of the session ends the term. Whether another one follows is the user's choice.
#[tokio::test]
async fn fs_r4_the_end_of_the_session_ends_the_work() {
    let fixture = fixture("session").await;
    let client = fixture.client().await;
    let once = LeaderSelector::new(&client, &fixture.path).unwrap();
    let (running, mut works) = run(&once);
    let (first, ends) = with_timeout(works.recv()).await.unwrap();
    fixture.kill_session(&client).await;
    let lost = with_timeout(running).await.unwrap().unwrap_err();
    assert!(lost.is_lost(), "{lost}");
    assert!(ends.is_closed(), "the work was dropped");

    let again = LeaderSelector::builder(&client, &fixture.path).auto_requeue();
    let (running, mut works) = run(&again.build().unwrap());
    let (mut last, mut endless) = (first, Vec::new());
    for _ in 0..3 {
        let (term, ends) = with_timeout(works.recv()).await.unwrap();
        assert!(term.fencing_token() > last.fencing_token());
        assert_ne!(term.session_id(), last.session_id());
        last = term;
        fixture.kill_session(&client).await;
        with_timeout(last.ended()).await;
        endless.push(ends);
    }
    running.abort();
    fixture.wait_clean(&client).await;
}

/// R4: the work is done, and the session ends while the leadership is given back.
#[tokio::test]
async fn fs_r4_a_session_that_ends_after_the_work_does_not_undo_it() {
    let fixture = fixture("done").await;
    let watcher = fixture.client().await;
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    let selector = LeaderSelector::new(&client, &fixture.path).unwrap();
    for reach in [RequestFate::Withheld, RequestFate::Delivered] {
        let (running, mut works) = run(&selector);
        let (_, ends) = with_timeout(works.recv()).await.unwrap();
        proxy.disconnect_at_request(OpCode::DELETE, 1, reach);
        proxy.refuse(true);
        ends.send(7).unwrap();
        wait_state(&client, |state| !state.is_connected()).await;
        fixture.kill_session(&client).await;
        proxy.refuse(false);
        assert_eq!(with_timeout(running).await.unwrap().unwrap(), Ok(7));
        fixture.wait_clean(&watcher).await;
    }
}
