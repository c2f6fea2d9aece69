//! Checks that every long-lived recipe outlasts a server that refuses its requests: it reports the
//! error, retries with capped backoff, and recovers.

use std::cell::Cell;
use std::time::Duration;

use futures_core::Stream;
use futures_util::future::LocalBoxFuture;
use futures_util::{FutureExt as _, StreamExt as _};
use serde_json::{Value, json};
use testkit::proxy::Proxy;
use tests::recipe_fixture::wait_state;
use tests::recipe_support::{TICK, anyone, child_names, create, fails, ok, simulate, unreadable};
use tests::server::{Connect as _, TestServer};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};
use tower::balance::p2c::Balance;
use tower::load::Constant;
use tower::{ServiceExt as _, service_fn};
use zk_client::{BackgroundError, Client, ErrorCode, EventKind, OpCode, Perms};
use zk_recipes::atomic::DistributedAtomicLong;
use zk_recipes::cache::{CuratorCache, PersistentWatcher};
use zk_recipes::config::{Configuration, TypedNode};
use zk_recipes::discovery::{ServiceDiscovery, ServiceInstance, ServiceType};
use zk_recipes::leader::LeaderObserver;
use zk_recipes::locks::{InterProcessSemaphoreV2, Revoker};
use zk_recipes::nodes::{Group, GroupMember, PersistentNode, PersistentTtlNode};
use zk_recipes::queues::{
    DistributedDelayQueue, DistributedIdQueue, DistributedPriorityQueue, QueueSharder,
    SimpleDistributedQueue,
};
use zk_recipes::shared::{SharedCount, SharedValue};
use zk_recipes::two_phase_commit::{
    TransactionCoordinator, TransactionParticipant, TransactionTask,
};
use zk_recipes::{DistributedQueue, Error, InterProcessMutex, LeaderLatch, LeaderSelector};

const SECOND: Duration = Duration::from_secs(1);
const SESSION: Duration = Duration::from_secs(40);
/// How long the server refuses requests. Without a cap, a backoff would outgrow `MAX_RECOVERY`.
const REFUSAL: Duration = Duration::from_secs(300);
const MAX_RECOVERY: Duration = Duration::from_secs(35);
/// One request per second on average, plus the first few attempts.
const MAX_REQUESTS: usize = 330;

/// The requests that the server refuses, and its error.
type Refusal = (&'static [OpCode], ErrorCode);

const EVERYTHING: Refusal = (
    &[
        OpCode::ADD_WATCH,
        OpCode::CREATE,
        OpCode::CREATE2,
        OpCode::CREATE_CONTAINER,
        OpCode::CREATE_TTL,
        OpCode::DELETE,
        OpCode::EXISTS,
        OpCode::GET_CHILDREN,
        OpCode::GET_CHILDREN2,
        OpCode::GET_DATA,
        OpCode::MULTI,
        OpCode::MULTI_READ,
        OpCode::SET_DATA,
    ],
    ErrorCode::NO_AUTH,
);
const READS: Refusal = (
    &[
        OpCode::GET_CHILDREN,
        OpCode::GET_CHILDREN2,
        OpCode::GET_DATA,
        OpCode::MULTI_READ,
    ],
    ErrorCode::NO_AUTH,
);
const WRITES: Refusal = (
    &[
        OpCode::CREATE,
        OpCode::CREATE2,
        OpCode::CREATE_CONTAINER,
        OpCode::CREATE_TTL,
        OpCode::MULTI,
        OpCode::SET_DATA,
    ],
    ErrorCode::QUOTA_EXCEEDED,
);
const DELETES: Refusal = (&[OpCode::DELETE, OpCode::MULTI], ErrorCode::NO_AUTH);

type Row = (
    &'static str,
    &'static [(&'static str, Refusal)],
    fn(&Test) -> LocalBoxFuture<'_, ()>,
);

macro_rules! rows {
    ($($name:literal, [$($refusal:ident),*], |$test:ident| $body:block)*) => {
        [$((
            $name,
            &[$((stringify!($refusal), $refusal)),*],
            |$test| async move { $body }.boxed_local(),
        )),*]
    };
}

/// The body of a row that consumes from a queue of type `$queue`.
macro_rules! consume {
    ($t:ident, $queue:ty, $consume:ident $(, $argument:expr)?) => {{
        let queue = <$queue>::new(&$t.other, "/a").unwrap();
        let mut consumer = <$queue>::new(&$t.client, "/a").unwrap().$consume();
        $t.twice(async |_| {
            queue.put("job" $(, $argument)?).await.unwrap();
            let job = loop {
                if let Some(job) = $t.note(consumer.next().await.expect("the consumer ended")) {
                    break job;
                }
            };
            job.ack().await.unwrap();
        })
        .await;
    }};
}

#[tokio::test(start_paused = true)]
async fn long_lived_recipes_outlast_refused_requests() {
    let table: &[Row] = &rows! {
        "leader selector", [EVERYTHING, READS, WRITES], |t| {
            let elected = std::sync::Arc::new(Notify::new());
            let notify = elected.clone();
            let selector = LeaderSelector::builder(&t.client, "/a").auto_requeue();
            let _handle = selector.build().unwrap().spawn(async move |_| {
                notify.notify_one();
                std::future::pending::<Result<(), !>>().await
            });
            t.twice(async |_| elected.notified().await).await;
        }
        "leader latch", [EVERYTHING, READS, WRITES], |t| {
            let latch = LeaderLatch::start(&t.client, "/a").unwrap();
            t.twice(async |_| until(async || latch.is_leading()).await).await;
        }
        "leader observer", [EVERYTHING, READS], |t| {
            let mut leaders = LeaderObserver::new(&t.client, "/a").unwrap().changes();
            t.twice(async |n| {
                let _latch = LeaderLatch::builder(&t.other, "/a").id(n).start().unwrap();
                t.find(&mut leaders, |leader| leader.is_some_and(|it| it.id() == n)).await;
            })
            .await;
        }
        "persistent node", [EVERYTHING, WRITES], |t| {
            let node = PersistentNode::start(&t.client, "/a/b", "").unwrap();
            t.twice(async |_| until(async || node.state().is_present()).await).await;
        }
        "TTL node, creating", [EVERYTHING, WRITES], |t| {
            let node = PersistentTtlNode::start(&t.client, "/a", "", SESSION).unwrap();
            t.once(until(async || node.state().is_present())).await;
        }
        "TTL node, refreshing", [EVERYTHING, WRITES], |t| {
            let node = PersistentTtlNode::start(&t.client, "/a", "", REFUSAL * 2).unwrap();
            node.wait_created().await.unwrap();
            sleep(REFUSAL - SECOND).await;
            let mut states = node.state_changes();
            t.once(async {
                while states.next().await.unwrap().is_present() {}
                while !states.next().await.unwrap().is_present() {}
            })
            .await;
            assert_eq!(child_names(&t.other, "/a").await, ["touch"]);
        }
        "group member", [EVERYTHING, WRITES], |t| {
            let member = GroupMember::join(&t.client, "/a", "b", "").unwrap();
            t.twice(async |_| until(async || member.state().is_present()).await).await;
        }
        "group changes", [EVERYTHING, READS], |t| {
            let mut changes = Group::new(&t.client, "/a").unwrap().changes();
            t.twice(async |n| {
                create(&t.other, format!("/a/{n}"), "").await;
                t.find(&mut changes, |change| change.joined.iter().any(|it| it.id == n)).await;
            })
            .await;
        }
        "registration", [EVERYTHING, WRITES], |t| {
            let instance = ServiceInstance::builder("a").build();
            let registration = t.discovery().register(instance).unwrap();
            t.twice(async |_| until(async || registration.state().is_present()).await).await;
        }
        "static registration after a restart", [EVERYTHING, WRITES], |t| {
            create(&t.other, "/a/b", "old").await;
            let instance = ServiceInstance::builder("a").id("b").service_type(ServiceType::Static);
            let _registration = t.discovery().register(instance.build()).unwrap();
            t.once(until(async || t.other.get_data("/a/b").await.unwrap().data != "old")).await;
        }
        "service cache", [EVERYTHING, READS], |t| {
            let mut changes = t.discovery().cache("a").unwrap().changes();
            t.twice(async |n| {
                create(&t.other, format!("/a/{n}"), "{}").await;
                t.find(&mut changes, |change| change.added.iter().any(|it| it.id == n)).await;
            })
            .await;
        }
        "service provider", [EVERYTHING, READS], |t| {
            let provider = t.discovery().provider("a").start().unwrap();
            t.twice(async |n| {
                create(&t.other, format!("/a/{n}"), "{}").await;
                let pick = async || t.note(provider.instance().await).flatten();
                until(async || pick().await.is_some_and(|it| it.id == n)).await;
            })
            .await;
        }
        "tower endpoints", [EVERYTHING, READS], |t| {
            let mut balancer = Balance::new(t.discovery().cache("a").unwrap().discover(|instance| {
                let id = instance.id.clone();
                let service = service_fn(move |()| std::future::ready(Ok::<_, Error>(id.clone())));
                Some(Constant::new(service, 0))
            }));
            t.twice(async |n| {
                create(&t.other, format!("/a/{n}"), "{}").await;
                while !(&mut balancer).oneshot(()).await.is_ok_and(|id| id == n) {
                    sleep(SECOND / 4).await;
                }
            })
            .await;
        }
        "subtree cache", [EVERYTHING, READS], |t| {
            let cache = CuratorCache::start(&t.client, "/a").unwrap();
            t.twice(async |n| {
                let path = format!("/a/{n}");
                create(&t.other, &path, "").await;
                until(async || cache.get(&path).is_some()).await;
            })
            .await;
        }
        "node cache", [EVERYTHING, READS], |t| {
            let cache = CuratorCache::builder(&t.client, "/a").single_node().start().unwrap();
            t.twice(async |n| {
                t.set(n).await;
                until(async || cache.get("/a").is_some_and(|it| it.data() == n.as_bytes())).await;
            })
            .await;
        }
        "persistent watcher", [EVERYTHING], |t| {
            let mut events = PersistentWatcher::start(&t.client, "/a").await.unwrap();
            t.in_new_session(async {
                t.find(&mut events, |event| event.kind == EventKind::Gap).await;
                t.set("1").await;
                t.find(&mut events, |event| event.kind == EventKind::Created).await;
            })
            .await;
        }
        "shared value", [EVERYTHING, READS], |t| {
            let mut changes = SharedValue::new(&t.client, "/a", "").unwrap().changes();
            t.twice(async |n| {
                t.set(n).await;
                t.find(&mut changes, |value| value == n).await;
            })
            .await;
        }
        "shared count", [EVERYTHING, READS, WRITES], |t| {
            let mut changes = SharedCount::new(&t.client, "/a", 7).unwrap().changes();
            t.once(t.find(&mut changes, |count| count == 7)).await;
        }
        "typed node", [EVERYTHING, READS], |t| {
            let mut changes = TypedNode::<u8>::new(&t.client, "/a").unwrap().changes();
            t.twice(async |n| {
                t.set(n).await;
                t.find(&mut changes, |value| value == n.parse().ok()).await;
            })
            .await;
        }
        "configuration", [EVERYTHING, READS], |t| {
            let mut changes = Configuration::<Value>::start(&t.client, "/a").unwrap().changes();
            t.twice(async |n| {
                create(&t.other, format!("/a/{n}"), "").await;
                t.find(&mut changes, |value| value[n] != json!(null)).await;
            })
            .await;
        }
        "transaction participant", [EVERYTHING, READS], |t| {
            let coordinator = TransactionCoordinator::new(&t.other, "/a").unwrap();
            let mut tasks = TransactionParticipant::start(&t.client, "/a", "b").unwrap();
            t.twice(async |n| {
                let transaction = coordinator.begin(n).participant("b", "").timeout(REFUSAL * 9);
                transaction.start().await.unwrap();
                t.find(&mut tasks, |task| matches!(task, TransactionTask::Vote(it) if it.id() == n))
                    .await;
            })
            .await;
        }
        "transaction timeout", [WRITES], |t| {
            let coordinator = TransactionCoordinator::new(&t.other, "/a").unwrap();
            let transaction = coordinator.begin("1").participant("b", "").timeout(SECOND);
            transaction.start().await.unwrap();
            let mut tasks = TransactionParticipant::start(&t.client, "/a", "b").unwrap();
            t.once(t.find(&mut tasks, |task| matches!(task, TransactionTask::Apply(_)))).await;
        }
        "queue consumer", [EVERYTHING, READS, WRITES], |t| {
            consume!(t, DistributedQueue, consume)
        }
        "at-most-once consumer", [EVERYTHING, READS, DELETES], |t| {
            consume!(t, DistributedQueue, consume_at_most_once)
        }
        "priority queue consumer", [EVERYTHING], |t| {
            consume!(t, DistributedPriorityQueue, consume, 1)
        }
        "delay queue consumer", [EVERYTHING], |t| {
            consume!(t, DistributedDelayQueue, consume, Duration::ZERO)
        }
        "id queue consumer", [EVERYTHING], |t| {
            consume!(t, DistributedIdQueue, consume, "id")
        }
        "simple queue consumer", [EVERYTHING, READS, DELETES], |t| {
            consume!(t, SimpleDistributedQueue, consume_at_most_once)
        }
        "dropped delivery", [EVERYTHING, DELETES], |t| {
            let queue = DistributedQueue::new(&t.other, "/a").unwrap();
            queue.put("job").await.unwrap();
            let mut consumer = DistributedQueue::new(&t.client, "/a").unwrap().consume();
            let job = consumer.next().await.unwrap().unwrap();
            t.once(async {
                drop((job, consumer));
                drop(queue.consume().next().await.unwrap().unwrap());
            })
            .await;
        }
        "queue sharder", [EVERYTHING, READS, WRITES], |t| {
            let sharder = QueueSharder::<DistributedQueue>::builder(&t.client, "/a");
            let sharder = sharder.start().unwrap();
            t.once(until(async || !sharder.queues().is_empty())).await;
        }
        "sharded consumer", [EVERYTHING, READS, WRITES], |t| {
            let start = |client| QueueSharder::<DistributedQueue>::builder(client, "/a").start();
            start(&t.other).unwrap().queue().await.unwrap().put("job").await.unwrap();
            let sharder = start(&t.client).unwrap();
            let mut consumer = sharder.consume();
            t.once(t.find(&mut consumer, |_| true)).await;
        }
        "lock holder", [READS], |t| {
            let mutex = InterProcessMutex::new(&t.client, "/a").unwrap();
            let guard = mutex.acquire().await.unwrap();
            let mut revocations = guard.revocations();
            let path = format!("/a/{}", child_names(&t.other, "/a").await[0]);
            t.once(async {
                Revoker::attempt_revoke(&t.other, &path).await.unwrap();
                revocations.next().await.unwrap();
            })
            .await;
        }
        "dropped guard", [EVERYTHING, DELETES], |t| {
            let mutex = InterProcessMutex::new(&t.client, "/a").unwrap();
            t.cleans_up(mutex.acquire().await.unwrap(), "/a").await;
        }
        "dropped lease", [EVERYTHING, DELETES], |t| {
            let semaphore = InterProcessSemaphoreV2::new(&t.client, "/a", 1).unwrap();
            t.cleans_up(semaphore.acquire().await.unwrap(), "/a/leases").await;
        }
        "dropped latch", [EVERYTHING, DELETES], |t| {
            let latch = LeaderLatch::start(&t.client, "/a").unwrap();
            drop(latch.leadership().await.unwrap());
            t.cleans_up(latch, "/a").await;
        }
        "dropped ephemeral node", [EVERYTHING, DELETES], |t| {
            let node = PersistentNode::start(&t.client, "/a/b", "").unwrap();
            node.wait_created().await.unwrap();
            t.cleans_up(node, "/a").await;
        }
        "dropped static node", [EVERYTHING, DELETES], |t| {
            let node = PersistentNode::builder(&t.client, "/a/b").persistent().start().unwrap();
            node.set_data("1").await.unwrap();
            node.set_data("2").await.unwrap();
            t.cleans_up(node, "/a").await;
        }
        "following the ensemble", [READS], |t| {
            let builder = t.proxy.builder(SESSION).follow_ensemble();
            let client = builder.connect().await.unwrap();
            let mut errors = client.background_errors();
            t.once(async {
                t.proxy.disconnect_all();
                t.note_background(errors.next().await.unwrap());
                sleep(REFUSAL).await;
                let reads = t.proxy.request_count(OpCode::GET_DATA);
                until(async || t.proxy.request_count(OpCode::GET_DATA) > reads).await;
            })
            .await;
        }
    };

    let mut failures = Vec::new();
    for (name, refusals, row) in table {
        for (label, refusal) in *refusals {
            let test = Test::start(*refusal).await;
            let result = std::panic::AssertUnwindSafe(row(&test))
                .catch_unwind()
                .await;
            if let Err(panic) = result {
                let problem = panic.downcast_ref::<String>().cloned().unwrap_or_default();
                failures.push(format!("{name}, refusing {label}: {problem}"));
            }
            test.client.close().await.unwrap();
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

struct Test {
    server: TestServer,
    proxy: Proxy,
    /// The client whose requests are refused.
    client: Client,
    other: Client,
    refusal: Refusal,
    is_reported: Cell<bool>,
}

impl Test {
    async fn start(refusal: Refusal) -> Self {
        let server = TestServer::simulated(SESSION / 2);
        let proxy = server.proxy();
        Self {
            client: proxy.client(SESSION).await,
            other: server.client(SESSION).await,
            server,
            proxy,
            refusal,
            is_reported: Cell::new(false),
        }
    }

    /// Refuses the client's requests for a while. `works` completes once the recipe has worked.
    async fn once(&self, works: impl Future<Output = ()>) {
        let (start, (ops, code)) = (Instant::now(), self.refusal);
        let mut errors = self.client.background_errors();
        self.is_reported.set(false);
        self.proxy.clear_requests();
        self.proxy.reject_all(ops, code);
        let heal = async {
            sleep(REFUSAL).await;
            self.proxy.heal();
            let requests = self.proxy.requests();
            requests
                .iter()
                .filter(|op| EVERYTHING.0.contains(op))
                .count()
        };
        let works = async {
            timeout(REFUSAL + MAX_RECOVERY, works).await.ok()?;
            Some(start.elapsed())
        };
        let (requests, worked_after) = tokio::join!(biased; heal, works);
        while let Some(Some(error)) = errors.next().now_or_never() {
            self.note_background(error);
        }
        assert!(
            worked_after >= Some(REFUSAL) && requests <= MAX_REQUESTS && self.is_reported.get(),
            "worked after {worked_after:?}, with {requests} requests; reported: {}",
            self.is_reported.get()
        );
    }

    /// Like [`once`](Self::once), but first expires the session, which makes a running recipe send
    /// its requests again.
    async fn in_new_session(&self, works: impl Future<Output = ()>) {
        self.once(async {
            let old = self.client.session_id();
            self.server.kill_session(&self.client).await;
            wait_state(&self.client, |state| {
                state.is_connected() && state.session_id() != Some(old)
            })
            .await;
            works.await;
        })
        .await;
    }

    /// Refuses requests when the recipe starts, and again when it is running. `works` receives the
    /// number of the round.
    async fn twice(&self, mut works: impl AsyncFnMut(&'static str)) {
        self.once(works("1")).await;
        self.in_new_session(works("2")).await;
    }

    /// Drops `owner`, which must delete its child of `parent`.
    async fn cleans_up(&self, owner: impl Sized, parent: &str) {
        self.once(async {
            drop(owner);
            until(async || child_names(&self.other, parent).await.is_empty()).await;
        })
        .await;
    }

    /// Records whether `result` reports the refusal.
    fn note<T>(&self, result: Result<T, Error>) -> Option<T> {
        result
            .inspect_err(|error| self.note_code(error.code()))
            .ok()
    }

    fn note_background(&self, BackgroundError { error, .. }: BackgroundError) {
        self.note_code(error.downcast_ref().and_then(Error::code));
        self.note_code(error.downcast_ref().and_then(zk_client::Error::code));
    }

    fn note_code(&self, code: Option<ErrorCode>) {
        if code == Some(self.refusal.1) {
            self.is_reported.set(true);
        }
    }

    /// Reads `stream` until an item matches.
    async fn find<T>(
        &self,
        stream: &mut (impl Stream<Item = Result<T, Error>> + Unpin),
        matches: impl Fn(T) -> bool,
    ) {
        while !self
            .note(stream.next().await.expect("the stream ended"))
            .is_some_and(&matches)
        {}
    }

    async fn set(&self, data: &'static str) {
        self.other.create("/a", data).or_set_data().await.unwrap();
    }

    fn discovery(&self) -> ServiceDiscovery {
        ServiceDiscovery::new(&self.client, "/").unwrap()
    }
}

/// Polls `condition` in virtual time.
async fn until(condition: impl AsyncFn() -> bool) {
    while !condition().await {
        sleep(SECOND * 2).await;
    }
}

/// A client whose authentication has failed never recovers, so retrying would spin.
#[tokio::test(start_paused = true)]
async fn streams_end_when_authentication_fails() {
    let (_server, _, client) = simulate(TICK, SESSION).await;
    let sharder = QueueSharder::<DistributedQueue>::builder(&client, "/e");
    let streams = [
        DistributedQueue::new(&client, "/a")
            .unwrap()
            .consume()
            .map(drop)
            .boxed(),
        LeaderObserver::new(&client, "/b")
            .unwrap()
            .changes()
            .map(drop)
            .boxed(),
        Group::new(&client, "/c")
            .unwrap()
            .changes()
            .map(drop)
            .boxed(),
        PersistentWatcher::start(&client, "/d")
            .await
            .unwrap()
            .map(drop)
            .boxed(),
        sharder.start().unwrap().consume().map(drop).boxed(),
    ];
    let counts = futures_util::future::join_all(streams.map(|stream| stream.take(10).count()));
    let fail = async {
        sleep(SECOND).await;
        client.add_auth("unknown", "secret").await.unwrap_err();
    };
    let (counts, ()) = tokio::join!(timeout(SESSION, counts), fail);
    assert!(
        counts.as_ref().unwrap().iter().all(|count| *count < 10),
        "{counts:?}"
    );
}

/// A change of an ACL triggers no watch event.
#[tokio::test(start_paused = true)]
async fn cache_reports_unreadable_node_and_adds_it_once_readable() {
    let (_server, _, client) = simulate(TICK, SESSION).await;
    create(&client, "/a/b/c", "").await;
    client.set_acl("/a/b", [unreadable()]).await.unwrap();
    let mut errors = client.background_errors();
    let cache = CuratorCache::start(&client, "/a").unwrap();
    let error = timeout(SESSION, errors.next()).await.unwrap().unwrap();
    assert!(error.to_string().contains("/a/b"), "{error}");
    sleep(REFUSAL).await;
    assert!(cache.get("/a/b").is_none());
    client.set_acl("/a/b", [anyone(Perms::ALL)]).await.unwrap();
    let is_cached = until(async || cache.get("/a/b/c").is_some());
    timeout(MAX_RECOVERY, is_cached).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn refused_latch_does_not_block_the_election() {
    let (server, proxy, client) = simulate(TICK, SESSION).await;
    // The latch is first in the queue, but cannot watch its node.
    proxy.reject(OpCode::GET_DATA, ErrorCode::NO_AUTH);
    let refused = LeaderLatch::start(&client, "/a").unwrap();
    assert!(fails(refused.leadership()).await.is_no_auth());
    let healthy = LeaderLatch::start(&server.client(SESSION).await, "/a").unwrap();
    drop(ok(healthy.leadership()).await);
}

#[tokio::test(start_paused = true)]
async fn add_fails_with_no_auth_if_its_commit_marker_is_denied() {
    let (_server, proxy, client) = simulate(TICK, SESSION).await;
    let acl = [anyone(Perms::READ | Perms::WRITE)];
    ok(client.create("/a", 7_i64.to_be_bytes()).acl(acl)).await;
    // Without latency, an endless loop of requests would stop the clock instead of timing out.
    proxy.latency(Duration::from_millis(5));
    let counter = DistributedAtomicLong::new(&client, "/a").unwrap();
    let error = fails(counter.add(1)).await;
    assert!(error.is_no_auth(), "{error}");
    assert_eq!(ok(counter.get()).await, 7);
}

#[tokio::test(start_paused = true)]
async fn update_fails_with_no_auth_if_no_new_commit_marker_can_be_written() {
    let (_server, proxy, client) = simulate(TICK, SESSION).await;
    ok(client.create("/a", 7_i64.to_be_bytes())).await;
    proxy.latency(Duration::from_millis(5));
    let view = client.with_acl([anyone(Perms::READ)]);
    let counter = DistributedAtomicLong::new(&view, "/a").unwrap();
    for error in [fails(counter.add(1)).await, fails(counter.set(1)).await] {
        assert!(error.is_no_auth(), "{error}");
    }
    assert_eq!(ok(counter.get()).await, 7);
}
