//! Polls every stream and waiter briefly, as a `select!` loop does, and checks that it completes.

use std::collections::BTreeMap;
use std::pin::pin;
use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use futures_util::{FutureExt as _, StreamExt};
use testkit::proxy::Proxy;
use tests::recipe_support::queues::{next_delivery, queue_at};
use tests::recipe_support::{assert_times_out, create, ok, simulate};
use tests::server::TestServer;
use tokio::time::{sleep, timeout};
use zk_client::Client;
use zk_recipes::cache::{CuratorCache, PersistentWatcher};
use zk_recipes::config::{Configuration, TypedNode};
use zk_recipes::discovery::{ServiceDiscovery, ServiceInstance};
use zk_recipes::leader::LeaderObserver;
use zk_recipes::locks::{InterProcessSemaphoreV2, Revoker};
use zk_recipes::nodes::{Group, GroupMember, PersistentNode, PersistentTtlNode};
use zk_recipes::queues::{
    DistributedDelayQueue, DistributedIdQueue, DistributedPriorityQueue, QueueSharder,
    SimpleDistributedQueue,
};
use zk_recipes::shared::{SharedCount, SharedValue};
use zk_recipes::two_phase_commit::{
    Transaction, TransactionCoordinator, TransactionParticipant, TransactionTask,
};
use zk_recipes::{
    DistributedBarrier, DistributedDoubleBarrier, DistributedQueue, Error, Guard,
    InterProcessMutex, LeaderLatch, LeaderSelector,
};

const PATH: &str = "/recipe";
const SECOND: Duration = Duration::from_secs(1);
const SESSION: Duration = Duration::from_secs(20);
const ROUND_TRIP: Duration = Duration::from_millis(30);
const ITEMS: [&str; 10] = ["0", "1", "2", "3", "4", "5", "6", "7", "8", "9"];
/// The number of calls within which each result must arrive.
const MAX_CALLS: usize = 30;

/// How long each call is polled, or `None` for a single poll, and how long the loop then works.
#[derive(Clone, Copy, Debug)]
struct Pace(Option<Duration>, Duration);

const PACES: [Pace; 3] = [
    Pace(Some(Duration::from_millis(10)), Duration::from_millis(100)),
    Pace(None, Duration::from_millis(100)),
    // Longer than a consumer keeps an unused item at first.
    Pace(None, Duration::from_secs(5)),
];

/// Ends with `true` if the call returned what it should.
type Call<'a> = LocalBoxFuture<'a, bool>;

impl Pace {
    /// Runs one iteration of the loop, and returns `true` if the call completed.
    async fn step(self, call: Call<'_>) -> bool {
        let result = match self.0 {
            Some(limit) => timeout(limit, call).await.ok(),
            None => call.now_or_never(),
        };
        assert_ne!(result, Some(false), "unexpected result");
        sleep(self.1).await;
        result.is_some()
    }
}

/// Returns `false` if the call starved.
type Row = fn(&Client, Pace) -> LocalBoxFuture<'_, Result<bool, Error>>;

/// Builds the table. After its setup, a row repeats its call until that matches the pattern.
macro_rules! rows {
    ($client:ident, $pace:ident; $($name:literal: { $($setup:tt)* } $(each $item:ident:)? ($call:expr)
        => $pattern:pat $(if $guard:expr)?,)*) => {
        vec![$(($name, (|$client, $pace| Box::pin(async move {
            $($setup)*
            'results: for rows!(@item $($item)?) in rows!(@items $($item)?) {
                for _ in 0..MAX_CALLS {
                    let call = async { matches!([$call.await], [$pattern] $(if $guard)?) };
                    if $pace.step(Box::pin(call)).await {
                        continue 'results;
                    }
                }
                return Ok(false);
            }
            Ok(true)
        })) as Row),)*]
    };
    (@item) => { () };
    (@item $item:ident) => { $item };
    (@items) => { [()] };
    (@items $item:ident) => { ITEMS };
}

async fn slow_link() -> (TestServer, Proxy, Client) {
    let (server, proxy, client) = simulate(SECOND, SESSION).await;
    proxy.latency(ROUND_TRIP / 2);
    (server, proxy, client)
}

/// Acknowledges the next delivery in the background, and returns its data.
async fn acked(
    next: impl Future<Output = Option<Result<zk_recipes::queues::Delivery, Error>>>,
) -> bytes::Bytes {
    let job = next.await.unwrap().unwrap();
    assert_eq!(job.attempt(), 1);
    let data = job.data().clone();
    tokio::spawn(ok(job.ack()));
    data
}

async fn filled(client: &Client, path: &str) -> DistributedQueue {
    let queue = queue_at(client, path);
    ok(queue.put_all(ITEMS)).await;
    queue
}

async fn filled_simple(client: &Client) -> SimpleDistributedQueue {
    let queue = SimpleDistributedQueue::new(client, PATH).unwrap();
    ok(queue.put_all(ITEMS)).await;
    queue
}

/// Deletes a node once the loop has started.
fn delete_later(client: &Client, path: &str) {
    let (client, path) = (client.clone(), path.to_owned());
    tokio::spawn(async move {
        sleep(SECOND / 2).await;
        client.delete(path).await.unwrap();
    });
}

async fn doomed_node(client: &Client) {
    create(client, PATH, "").await;
    delete_later(client, PATH);
}

async fn doomed_guard(client: &Client) -> Result<Guard, Error> {
    let guard = InterProcessMutex::new(client, PATH)?.acquire().await?;
    delete_later(client, guard.path().as_str());
    Ok(guard)
}

/// Starts a transaction that times out, and a participant that applies the decision.
async fn transaction(client: &Client) -> Result<Transaction, Error> {
    let mut participant = TransactionParticipant::start(client, PATH, "stock")?;
    tokio::spawn(async move {
        while let Some(Ok(task)) = participant.next().await {
            if let TransactionTask::Apply(decided) = task {
                decided.mark_applied().await.unwrap();
            }
        }
    });
    let begin = TransactionCoordinator::new(client, PATH)?.begin("1");
    begin.participant("stock", "").timeout(SECOND).start().await
}

fn instance() -> ServiceInstance {
    ServiceInstance::builder("web").id("1").build()
}

#[rustfmt::skip]
fn table() -> Vec<(&'static str, Row)> {
    rows! { c, pace;
        "queue": { let mut r = filled(c, PATH).await.consume(); }
            each item: (acked(r.next())) => data if data == item,
        "queue as a stream": { let mut r = filled(c, PATH).await.consume(); }
            each item: (acked(StreamExt::next(&mut r))) => data if data == item,
        "queue with prefetch": {
            filled(c, PATH).await;
            let mut r = DistributedQueue::builder(c, PATH).prefetch(4).build()?.consume();
        } each item: (acked(r.next())) => data if data == item,
        "at-most-once queue": { let mut r = filled(c, PATH).await.consume_at_most_once(); }
            each item: (acked(r.next())) => data if data == item,
        "priority queue": { let q = DistributedPriorityQueue::new(c, PATH)?; q.put("x", 1).await?; let mut r = q.consume(); }
            (acked(r.next())) => data if data == "x",
        "delay queue": { let q = DistributedDelayQueue::new(c, PATH)?; q.put("x", Duration::ZERO).await?; let mut r = q.consume(); }
            (acked(r.next())) => data if data == "x",
        "id queue": { let q = DistributedIdQueue::new(c, PATH)?; q.put("x", "id").await?; let mut r = q.consume(); }
            (acked(r.next())) => data if data == "x",
        "sharded queue": {
            filled(c, "/recipe/shard").await;
            let mut r = QueueSharder::<DistributedQueue>::builder(c, PATH).start()?.consume();
        } each item: (acked(r.next())) => data if data == item,
        "merged queues": { let mut r = queue_at(c, "/empty").consume().merge(filled(c, PATH).await.consume()); }
            each item: (acked(r.next())) => data if data == item,
        "two merged queues with items": { let mut r = filled(c, "/other").await.consume().merge(filled(c, PATH).await.consume()); }
            each _item: (acked(r.next())) => _,
        "simple consumer": { let mut r = filled_simple(c).await.consume_at_most_once(); }
            each item: (acked(r.next())) => data if data == item,
        "take": { let r = filled_simple(c).await; } each item: (r.take()) => Ok(data) if data == item,
        "take_timeout": { let r = filled_simple(c).await; } each item: (r.take_timeout(SECOND)) => Ok(data) if data == item,
        "take from an empty queue": {
            let (r, c) = (SimpleDistributedQueue::new(c, PATH)?, c.clone());
            tokio::spawn(async move { sleep(SECOND).await; filled_simple(&c).await });
        } (r.take()) => Ok(data) if data == "0",

        "decision": { let r = transaction(c).await?; } (r.decision()) => Ok(it) if !it.is_committed(),
        "wait_applied": { let r = transaction(c).await?; } (r.wait_applied()) => Ok(()),
        "participant": { transaction(c).await?; let mut r = TransactionParticipant::start(c, PATH, "stock")?; }
            (r.next()) => Some(Ok(TransactionTask::Vote(_))),

        "lost": { let r = doomed_guard(c).await?; } (r.lost()) => zk_recipes::guard::LossReason::NodeDeleted,
        "expiring": { let r = doomed_guard(c).await?; } (r.expiring(Duration::ZERO)) => Ok(()),
        "lock states": { let g = doomed_guard(c).await?; let mut r = g.state_changes(); } (r.wait_for(|it| it.is_final())) => Some(_),
        "revocations": { let g = doomed_guard(c).await?; let mut r = g.revocations(); Revoker::attempt_revoke(c, g.path()).await?; }
            (r.next()) => Some(()),
        "leadership": { let r = LeaderLatch::start(c, PATH)?; } (r.leadership()) => Ok(_),
        "latch states": { let l = LeaderLatch::start(c, PATH)?; let mut r = l.state_changes(); r.next().await; } (r.next()) => Some(_),
        "observer": { let mut r = LeaderObserver::new(c, PATH)?.changes(); } (r.next()) => Some(Ok(None)),
        "selector": { let r = LeaderSelector::new(c, PATH)?.spawn(async |_| Ok::<_, Error>(())); } (r.stopped()) => Ok(()),

        "cache": { let r = CuratorCache::start(c, PATH)?; } (r.wait_live()) => Ok(()),
        "cache changes": { doomed_node(c).await; let cache = CuratorCache::start(c, PATH)?; let mut r = cache.changes(); } (r.next()) => Some(Ok(_)),
        "watcher": { doomed_node(c).await; let mut r = PersistentWatcher::start(c, PATH).await?; } (r.next()) => Some(Ok(_)),
        "count": { let mut r = SharedCount::new(c, PATH, 1)?.changes(); } (r.next()) => Some(Ok(1)),
        "value": { let mut r = SharedValue::new(c, PATH, "x")?.changes(); } (r.next()) => Some(Ok(data)) if data == "x",
        "typed node": { let mut r = TypedNode::<u32>::new(c, PATH)?.changes(); } (r.next()) => Some(Ok(None)),
        "configuration": { create(c, "/recipe/a", "1").await; let mut r = Configuration::<BTreeMap<String, u32>>::start(c, PATH)?.changes(); }
            (r.next()) => Some(Ok(it)) if it["a"] == 1,
        "node": { let r = PersistentNode::start(c, PATH, "")?; } (r.wait_created()) => Ok(()),
        "node states": { let n = PersistentNode::start(c, PATH, "")?; let mut r = n.state_changes(); r.next().await; } (r.next()) => Some(_),
        "TTL node": { let r = PersistentTtlNode::start(c, PATH, "", SESSION)?; } (r.wait_created()) => Ok(()),
        "member": { let r = GroupMember::join(c, PATH, "a", "")?; } (r.wait_created()) => Ok(()),
        "group": { let mut r = Group::new(c, PATH)?.changes(); } (r.next()) => Some(Ok(_)),
        "registration": { let r = ServiceDiscovery::new(c, PATH)?.register(instance())?; } (r.wait_created()) => Ok(()),
        "service cache": { let r = ServiceDiscovery::new(c, PATH)?.cache("web")?; } (r.wait_live()) => Ok(()),
        "service changes": { let mut r = ServiceDiscovery::new(c, PATH)?.cache("web")?.changes(); } (r.next()) => Some(Ok(_)),
        "endpoints": {
            let d = ServiceDiscovery::new(c, PATH)?;
            let (_registration, mut r) = (d.register(instance())?, d.cache("web")?.discover(|_| Some(())));
        } (r.next()) => Some(Ok(_)),

        "watch": { doomed_node(c).await; let mut r = c.watch(PATH).await?; } (r.next()) => Some(_),
        "one-shot watch": { doomed_node(c).await; let (_, mut r) = c.exists(PATH).watch().await?; }
            (&mut r) => event if event.kind == zk_client::EventKind::Deleted,
        "session states": { let (mut r, c) = (c.state_changes(), c.clone()); tokio::spawn(async move { c.close().await }); }
            (r.wait_for(|it| !it.is_connected())) => Some(_),
        "background errors": { create(c, "/recipe/a", "").await; let mut r = c.background_errors(); c.delete_in_background(zk_client::zpath!("/recipe")); }
            (r.next()) => Some(_),
        // A confirmation expires, so calls that are far apart need the heartbeat in between.
        "wait_until_safe": { sleep(2 * SESSION).await; let _heartbeat = (pace.1 > SECOND).then(|| c.quorum_heartbeat()); }
            (c.wait_until_safe(c.session_id())) => true,

        // Dropping one of these futures withdraws the call, so the loop must keep it.
        "acquire": { let m = InterProcessMutex::new(c, PATH)?; let mut r = pin!(m.acquire()); } (&mut r) => Ok(_),
        "leases": { let s = InterProcessSemaphoreV2::new(c, PATH, 2)?; let mut r = pin!(s.acquire_many(2)); } (&mut r) => Ok(_),
        "selector run": { let s = LeaderSelector::new(c, PATH)?; let mut r = pin!(s.run(async |_| Ok::<_, Error>(()))); } (&mut r) => Ok(_),
        "barrier": { doomed_node(c).await; let b = DistributedBarrier::new(c, PATH)?; let mut r = pin!(b.wait()); } (&mut r) => Ok(()),
        "double barrier": { let b = DistributedDoubleBarrier::new(c, PATH, 1)?; let mut r = pin!(async { b.enter().await?.leave().await }); }
            (&mut r) => Ok(()),
        "operation": { let q = queue_at(c, PATH); let mut r = pin!(q.put("x")); } (&mut r) => Ok(()),
    }
}

#[test]
fn every_stream_and_waiter_completes_however_briefly_it_is_polled() {
    let mut starved = Vec::new();
    for (name, row) in table() {
        for pace in PACES {
            println!("{name}, {pace:?}");
            let mut runtime = tokio::runtime::Builder::new_current_thread();
            let runtime = runtime.enable_time().start_paused(true).build().unwrap();
            if !runtime.block_on(async { row(&slow_link().await.2, pace).await.unwrap() }) {
                starved.push(format!("{name}, {pace:?}"));
            }
        }
    }
    assert!(starved.is_empty(), "{starved:#?}");
}

#[tokio::test(start_paused = true)]
async fn item_claimed_for_a_canceled_call_is_released_if_the_caller_stays_away() {
    let (server, _proxy, client) = slow_link().await;
    let (queue, other) = (queue_at(&client, PATH), server.client(SESSION).await);
    ok(queue.put("x")).await;
    let mut consumer = queue.consume();
    for _ in 0..2 {
        sleep(60 * SECOND).await;
        assert!(consumer.next().now_or_never().is_none());
    }
    sleep(2 * SECOND).await;
    assert!(!ok(client.get_ephemerals("/recipe-locks")).await.is_empty());
    let job = next_delivery(&mut queue_at(&other, PATH).consume()).await;
    assert_eq!(job.attempt(), 1);
}

#[tokio::test(start_paused = true)]
async fn reply_to_a_canceled_call_is_not_trusted_once_it_is_out_of_date() {
    let (server, proxy, client) = slow_link().await;
    let other = server.client(SESSION).await;
    for is_reset in [false, true] {
        let barrier = DistributedBarrier::new(&client, PATH).unwrap();
        for _ in 0..2 {
            assert!(barrier.wait().now_or_never().is_none());
            sleep(SECOND).await;
        }
        if is_reset {
            tests::recipe_support::start_outage(&client, &proxy).await;
            create(&other, PATH, "").await;
            proxy.heal();
        } else {
            ok(barrier.set()).await;
        }
        assert_times_out(barrier.wait_timeout(5 * SECOND)).await;
        ok(barrier.remove()).await;
    }

    let queue = SimpleDistributedQueue::new(&client, PATH).unwrap();
    assert!(queue.take().now_or_never().is_none());
    ok(queue.put("x")).await;
    assert_eq!(ok(queue.poll()).await.unwrap(), "x");
}
