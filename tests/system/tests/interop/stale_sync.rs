//! Runs the SDK on three Apache members, in the situations in which a read after a sync is stale.
//!
//! Each test first shows that the situation arises, so that it cannot pass because it did not. The
//! exception is the test of late writes, which depend on a race inside the leader.

use std::net::SocketAddr;
use std::time::Duration;

use futures_util::future::join_all;
use system::mixed::{Kind, MixedEnsemble};
use testkit::apache::Distribution;
use testkit::proxy::{Direction, Proxy};
use testkit::wait::{eventually, with_timeout};
use tests::recipe_fixture::{connect, wait_state};
use tests::recipe_support::{child_names, create, ok};
use tests::server::Connect as _;
use tokio::time::sleep;
use zk_client::{Client, CreateMode, OpCode, SessionState};
use zk_recipes::atomic::DistributedAtomicValue;
use zk_recipes::cache::CuratorCache;
use zk_recipes::nodes::GroupMember;
use zk_recipes::{DistributedBarrier, DistributedQueue, InterProcessMutex};

use crate::support::until;

const MEMBERS: usize = 3;
const LEADER: usize = 2;
const FOLLOWERS: [usize; 2] = [0, 1];

/// Long enough to survive the time on a deposed leader.
const SESSION: Duration = Duration::from_secs(60);

/// The sessions and writes whose watch events keep the leader busy.
const WATCHERS: usize = 200;
const WATCHED_WRITES: usize = 25;
const WATCHED_PATH: &str = "/watched";
const TRIES: usize = 40;

/// A deposed leader notices after this many ticks of a second, and its followers after
/// [`FOLLOWER_SYNC_LIMIT`]. With equal limits, the time in between is short and varies.
const LEADER_SYNC_LIMIT: u32 = 20;
const FOLLOWER_SYNC_LIMIT: u32 = 3;

async fn start_ensemble(is_proxied: bool) -> MixedEnsemble {
    testkit::log::init_from_env();
    let apache = Distribution::from_env().unwrap();
    let settings = format!(
        "maxClientCnxns=0\nmaxSessionTimeout={}",
        SESSION.as_millis()
    );
    let mut ensemble = MixedEnsemble::prepare(&settings, Some(&apache), MEMBERS, 0);
    if is_proxied {
        ensemble.route_through_proxies().await;
        for (member, server) in ensemble.cluster().members.iter_mut().enumerate() {
            let limit = match member {
                LEADER => LEADER_SYNC_LIMIT,
                _ => FOLLOWER_SYNC_LIMIT,
            };
            server.options.put("syncLimit", limit);
        }
    }
    // Of two empty members, the one with the higher id leads.
    ensemble.start_member(LEADER, Kind::Apache).await;
    ensemble.start_member(FOLLOWERS[0], Kind::Apache).await;
    ensemble.wait_all_serving().await;
    ensemble.start_member(FOLLOWERS[1], Kind::Apache).await;
    assert_eq!(ensemble.wait_all_serving().await, LEADER);
    ensemble
}

fn addr(ensemble: &MixedEnsemble, member: usize) -> SocketAddr {
    ensemble.addr(member).parse().unwrap()
}

/// A leader that applies writes later than its followers, because it sends many watch events.
struct BusyLeader {
    /// A client of a follower.
    writer: Client,
    /// A client of the leader.
    reader: Client,
}

impl BusyLeader {
    /// Counts the tries in which `is_correct` fails for a node that a follower has just created.
    async fn count_wrong(&self, name: &str, is_correct: impl AsyncFn(&str) -> bool) -> usize {
        let mut wrong = 0;
        for _ in 0..TRIES {
            let writes = (0..WATCHED_WRITES).map(|_| ok(self.writer.set_data(WATCHED_PATH, "")));
            let attempt = async {
                let node = self.writer.create(format!("/{name}-"), "created");
                let created = ok(node.mode(CreateMode::PersistentSequential)).await;
                is_correct(created.path.as_str()).await
            };
            let (_, is_correct) = tokio::join!(biased; join_all(writes), attempt);
            wrong += usize::from(!is_correct);
        }
        println!("{name}: {wrong} of {TRIES} wrong");
        wrong
    }

    async fn is_deleted(&self, path: &str) -> bool {
        // The leader decides the result of a write, so this cannot be stale.
        let deleted = self.writer.delete(path).await;
        deleted.is_err_and(|error| error.is_no_node())
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "scheduled: needs Apache ZooKeeper"]
async fn apache_leader_under_load_causes_no_wrong_result() {
    let ensemble = start_ensemble(false).await;
    testkit::reserve_fds(2 * WATCHERS as u64);
    let busy = BusyLeader {
        writer: connect(addr(&ensemble, FOLLOWERS[0]), SESSION).await,
        reader: connect(addr(&ensemble, LEADER), SESSION).await,
    };
    create(&busy.writer, WATCHED_PATH, "").await;
    for _ in 0..WATCHERS {
        let client = connect(addr(&ensemble, LEADER), SESSION).await;
        let mut watch = ok(client.watch(WATCHED_PATH)).await;
        tokio::spawn(async move {
            while watch.next().await.is_some() {}
            drop(client);
        });
    }
    let reader = &busy.reader;

    let sync = async |path: &str| {
        ok(reader.sync(path)).await;
        ok(reader.exists(path)).await.is_some()
    };
    let has_stale_sync = async || busy.count_wrong("sync", &sync).await > 0;
    until("a read after a sync is stale", has_stale_sync).await;

    let idempotent = async |path: &str| {
        ok(reader.delete(path).idempotent()).await;
        busy.is_deleted(path).await
    };
    let guaranteed = async |path: &str| {
        ok(reader.delete(path).quietly().guaranteed()).await;
        busy.is_deleted(path).await
    };
    let remove = async |path: &str| {
        ok(DistributedBarrier::new(reader, path).unwrap().remove()).await;
        busy.is_deleted(path).await
    };
    let wait = async |path: &str| {
        let barrier = DistributedBarrier::new(reader, path).unwrap();
        let waited = barrier.wait_timeout(Duration::ZERO).await;
        waited.is_err_and(|error| error.is_timed_out())
    };
    let compare_and_set = async |path: &str| {
        let value = DistributedAtomicValue::new(reader, path).unwrap();
        ok(value.compare_and_set("created", "updated")).await
    };
    let wrong = [
        busy.count_wrong("idempotent", idempotent).await,
        busy.count_wrong("guaranteed", guaranteed).await,
        busy.count_wrong("remove", remove).await,
        busy.count_wrong("wait", wait).await,
        busy.count_wrong("compare_and_set", compare_and_set).await,
    ];
    assert_eq!(wrong, [0; 5]);
}

/// An ensemble whose leader is about to be deposed, and a client that the test moves between it and
/// the new quorum.
struct DeposedLeader {
    ensemble: MixedEnsemble,
    client: Client,
    proxy: Proxy,
}

impl DeposedLeader {
    async fn start() -> Self {
        let ensemble = start_ensemble(true).await;
        let proxy = Proxy::start(addr(&ensemble, LEADER));
        let client = proxy.client(SESSION).await;
        Self {
            ensemble,
            client,
            proxy,
        }
    }

    /// Stops the leader's messages to its followers, and returns a client of their new quorum. The
    /// next connection through the proxy goes there too.
    async fn cut_off_leader(&self) -> Client {
        for ([initiator, acceptor], proxy) in self.ensemble.proxies() {
            if *acceptor == LEADER {
                proxy.stall(Direction::ToClient, true);
                proxy.hide_client_close();
            } else if *initiator == LEADER {
                proxy.stall(Direction::ToServer, true);
            }
        }
        let has_new_quorum = async || {
            let modes = join_all(FOLLOWERS.map(|member| self.ensemble.mode(member))).await;
            let has_mode = |mode: &str| modes.contains(&Some(mode.to_owned()));
            has_mode("leader") && has_mode("follower")
        };
        until("the followers have a new leader", has_new_quorum).await;
        let new_quorum = addr(&self.ensemble, FOLLOWERS[0]);
        self.proxy.set_upstream(new_quorum);
        connect(new_quorum, SESSION).await
    }

    /// Like [`cut_off_leader`](Self::cut_off_leader), but also connects the client to the new
    /// quorum. Its next connection goes to the old leader.
    async fn depose_leader(&self) -> Client {
        let observer = self.cut_off_leader().await;
        self.proxy.refuse(true);
        self.proxy.disconnect_all();
        wait_state(&self.client, |state| !state.is_connected()).await;
        self.proxy.refuse(false);
        wait_state(&self.client, SessionState::is_connected).await;
        self.proxy.set_upstream(addr(&self.ensemble, LEADER));
        observer
    }

    /// Waits until the client has lost its connection, and the old leader has accepted it. Its next
    /// connection goes to the new quorum.
    async fn wait_on_old_leader(&self) {
        let mut states = self.client.state_changes();
        with_timeout(states.wait_for(|state| !state.is_connected())).await;
        with_timeout(states.wait_for(SessionState::is_connected)).await;
        self.proxy.set_upstream(addr(&self.ensemble, FOLLOWERS[0]));
    }
}

#[tokio::test]
#[ignore = "scheduled: needs Apache ZooKeeper"]
async fn apache_deposed_leader_does_not_hide_node_of_canceled_acquire() {
    const PATH: &str = "/lock";
    let deposed = DeposedLeader::start().await;
    let DeposedLeader { client, proxy, .. } = &deposed;
    create(client, PATH, "").await;
    let observer = deposed.depose_leader().await;
    let session = client.session_id();

    proxy.drop_next_reply(OpCode::CREATE2, false);
    let mutex = InterProcessMutex::new(client, PATH).unwrap();
    let is_created = async || !child_names(&observer, PATH).await.is_empty();
    let acquire = Box::pin(mutex.acquire());
    let created = Box::pin(until("the lock node exists", is_created));
    let unfinished = futures_util::future::select(acquire, created).await;
    proxy.disconnect_all();
    let cancel = async {
        wait_state(client, |state| !state.is_connected()).await;
        drop(unfinished);
    };
    tokio::join!(biased; deposed.wait_on_old_leader(), cancel);

    // The old leader closes its connections when it steps down.
    wait_state(client, |state| !state.is_connected()).await;
    let rival = InterProcessMutex::new(&observer, PATH).unwrap();
    drop(ok(rival.acquire()).await);
    assert_eq!(client.session_id(), session);
}

#[tokio::test]
#[ignore = "scheduled: needs Apache ZooKeeper"]
async fn apache_deposed_leader_does_not_cause_duplicate_put() {
    const PATH: &str = "/queue";
    let deposed = DeposedLeader::start().await;
    let DeposedLeader { client, proxy, .. } = &deposed;
    let queue = DistributedQueue::new(client, PATH).unwrap();
    ok(queue.put("first")).await;
    let observer = deposed.depose_leader().await;

    proxy.drop_next_reply(OpCode::MULTI, true);
    // The only `getData` reads the commit marker.
    proxy.disconnect_after_reply(OpCode::GET_DATA);
    let put = ok(queue.put("second").timeout(SESSION));
    tokio::join!(biased; deposed.wait_on_old_leader(), put);
    assert_eq!(child_names(&observer, PATH).await.len(), 2);
}

#[tokio::test]
#[ignore = "scheduled: needs Apache ZooKeeper"]
async fn apache_deposed_leader_does_not_make_cache_sync_stale() {
    const PATH: &str = "/cached";
    let deposed = DeposedLeader::start().await;
    let client = &deposed.client;
    create(client, PATH, "old").await;
    let cache = CuratorCache::start(client, PATH).unwrap();
    ok(cache.wait_live()).await;
    let observer = deposed.cut_off_leader().await;

    ok(observer.set_data(PATH, "new")).await;
    ok(client.sync(PATH)).await;
    assert_eq!(ok(client.get_data(PATH)).await.data, "old");

    // This returns once the old leader has stepped down, and the client has left it.
    ok(cache.sync()).await;
    assert_eq!(cache.get(PATH).unwrap().data(), b"new");
}

/// Runs `calls` while the client's follower is stalled.
///
/// The follower gets their first writes and the next handshake, and both connections are reset. The
/// client then moves to another member.
async fn run_despite_resets(calls: impl Future, proxy: &Proxy, other: SocketAddr) {
    /// Long enough for the follower to forward what it has received.
    const CONNECTION_TIME: Duration = Duration::from_millis(300);

    let reset = async {
        sleep(CONNECTION_TIME).await;
        let accepted = proxy.accepted();
        proxy.reset_all();
        until("the client reconnects", async || {
            proxy.accepted() > accepted
        })
        .await;
        sleep(CONNECTION_TIME).await;
        proxy.set_upstream(other);
        proxy.reset_all();
    };
    tokio::join!(biased; calls, reset);
}

/// Makes one write with each of several recipes under `root`, and undoes all but the put.
async fn write_with_each_recipe(client: &Client, root: &str) {
    let lock = async {
        let mutex = InterProcessMutex::new(client, format!("{root}/lock")).unwrap();
        ok(ok(mutex.acquire()).await.release()).await;
    };
    let put = async {
        let queue = DistributedQueue::new(client, format!("{root}/queue")).unwrap();
        ok(queue.put("job")).await;
    };
    let barrier = async {
        let barrier = DistributedBarrier::new(client, format!("{root}/barrier")).unwrap();
        ok(barrier.set()).await;
        ok(barrier.remove()).await;
    };
    let member = async {
        let member = GroupMember::join(client, format!("{root}/group"), "ada", "").unwrap();
        ok(member.wait_created()).await;
        ok(member.leave()).await;
    };
    tokio::join!(lock, put, barrier, member);
}

#[tokio::test]
#[ignore = "scheduled: needs Apache ZooKeeper"]
async fn apache_late_writes_are_not_applied_twice_and_leave_no_node() {
    const PARENTS: [&str; 5] = ["lock", "queue", "queue-commits", "barrier-commits", "group"];
    const CLIENTS: usize = 8;
    /// The client deletes a late node after this long too.
    const SESSION: Duration = Duration::from_secs(30);
    let [stalled, healthy] = FOLLOWERS;

    let ensemble = start_ensemble(true).await;
    let observer = connect(addr(&ensemble, LEADER), SESSION).await;
    let mut contenders = Vec::new();
    for number in 0..CLIENTS {
        let proxy = Proxy::start(addr(&ensemble, stalled));
        let client = proxy.client(SESSION).await;
        let path = format!("/client-{number}");
        for parent in PARENTS {
            ok(client.create(format!("{path}/{parent}"), "").with_parents()).await;
        }
        contenders.push((client, proxy, path));
    }
    let sessions = || contenders.iter().map(|(client, ..)| client.session_id());
    let first_sessions: Vec<_> = sessions().collect();
    let stall_follower = |is_stalled| {
        for (ends, proxy) in ensemble.proxies() {
            if ends.contains(&stalled) && ends.contains(&LEADER) {
                proxy.blackhole(is_stalled);
            }
        }
    };

    stall_follower(true);
    let other = addr(&ensemble, healthy);
    let writes = contenders.iter().map(|(client, proxy, path)| {
        run_despite_resets(write_with_each_recipe(client, path), proxy, other)
    });
    join_all(writes).await;
    stall_follower(false);

    // The leader handles a write from that follower after everything that the stall has delayed.
    let follower = connect(addr(&ensemble, stalled), SESSION).await;
    create(&follower, "/flushed", "").await;
    let mut late_nodes = 0;
    for (.., path) in &contenders {
        late_nodes += child_names(&follower, &format!("{path}/lock")).await.len();
        let items = child_names(&follower, &format!("{path}/queue")).await;
        assert_eq!(items.len(), 1, "{path}");
        assert_eq!(ok(follower.exists(format!("{path}/barrier"))).await, None);
    }
    println!("{late_nodes} of {CLIENTS} creates committed late");

    for (.., path) in &contenders {
        let rival = InterProcessMutex::new(&observer, format!("{path}/lock")).unwrap();
        drop(rival.acquire_timeout(2 * SESSION).await.unwrap());
    }
    for (client, ..) in &contenders {
        let no_nodes = async || {
            ok(client.get_ephemerals("/"))
                .await
                .is_empty()
                .then_some(())
        };
        eventually("late nodes and markers are deleted", 2 * SESSION, no_nodes).await;
    }
    assert_eq!(sessions().collect::<Vec<_>>(), first_sessions);
}
