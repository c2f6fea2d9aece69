//! Contention between Curator and `zk-recipes` for every lock and election recipe.
//!
//! Several clients of each library contend on one path, on `zk-server` and Apache ZooKeeper 3.8.0.
//! The tests check mutual exclusion, grant order, and recovery after a process is killed.
//!
//! Not covered: downgrading a Curator write lock (CURATOR-276), and sequence number overflow after
//! 2^31 nodes under one path.

use std::collections::{BTreeSet, VecDeque};
use std::io::Read as _;
use std::net::SocketAddr;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use testkit::curator::{Curator, CuratorClient, Recipe};
use testkit::line_process::LineProcess;
use testkit::options::Options;
use testkit::wait::{WAIT_TIMEOUT, blocking, with_timeout};
use tests::recipe::{self, LockKind};
use tests::recipe_fixture::{LONG_SESSION, connect};
use tests::server::TestServer;
use tokio::task::JoinHandle;
use zk_client::Client;
use zk_recipes::inspect::Contenders;
use zk_recipes::locks::{
    InterProcessMultiLock, InterProcessReadWriteLock, InterProcessSemaphoreMutex,
    InterProcessSemaphoreV2, Revoker,
};
use zk_recipes::{Error, InterProcessMutex};

use crate::support::{client, hold, on_both_servers, until};

/// The test scenarios. A scenario lists one recipe per contender, in the order that the contenders
/// join the queue. Contenders at even indices are Curator clients.
const LINEUPS: [[Recipe; 6]; 7] = [
    [Recipe::Mutex; 6],
    [
        Recipe::WriteLock,
        Recipe::ReadLock,
        Recipe::ReadLock,
        Recipe::WriteLock,
        Recipe::ReadLock,
        Recipe::ReadLock,
    ],
    [Recipe::Semaphore(2); 6],
    [Recipe::SemaphoreMutex; 6],
    [Recipe::MultiLock; 6],
    [Recipe::LeaderLatch; 6],
    [Recipe::LeaderSelector; 6],
];

/// Returns the path for a recipe, or two comma-separated paths for a multi-lock.
fn recipe_path(recipe: Recipe) -> String {
    match recipe {
        Recipe::ReadLock | Recipe::WriteLock => "/interop/read-write".to_owned(),
        Recipe::MultiLock => "/interop/first,/interop/second".to_owned(),
        Recipe::Semaphore(_) => "/interop/semaphore".to_owned(),
        other => format!("/interop/{other}"),
    }
}

/// Acquires the `zk-recipes` equivalent of a Curator recipe.
async fn acquire_recipe(
    client: &Client,
    recipe: Recipe,
    path: &str,
) -> Result<recipe::Held, Error> {
    let read_write = || InterProcessReadWriteLock::new(client, path);
    let guard = match recipe {
        Recipe::Mutex => InterProcessMutex::new(client, path)?.acquire().await,
        Recipe::ReadLock => read_write()?.read_lock().acquire().await,
        Recipe::WriteLock => read_write()?.write_lock().acquire().await,
        Recipe::Semaphore(leases) => {
            let semaphore = InterProcessSemaphoreV2::new(client, path, leases)?;
            semaphore.acquire().await
        }
        Recipe::SemaphoreMutex => {
            let mutex = InterProcessSemaphoreMutex::new(client, path)?;
            mutex.acquire().await
        }
        Recipe::MultiLock => {
            let mut both = InterProcessMultiLock::builder();
            for path in path.split(',') {
                both = both.lock(&InterProcessMutex::new(client, path)?);
            }
            both.build()?.acquire().await
        }
        Recipe::LeaderLatch => LockKind::Latch.on(client, path).acquire().await,
        Recipe::LeaderSelector => return LockKind::Selector.on(client, path).hold().await,
        other => unreachable!("{other} is not a lock recipe"),
    };
    guard.map(recipe::Held::from)
}

enum ContenderClient {
    Curator(CuratorClient),
    Ours(Client),
}

/// A client that repeatedly acquires a lock or leadership. Each contender has its own session.
struct Contender {
    /// The recipe name followed by the contender's index.
    name: String,
    client: ContenderClient,
    recipe: Recipe,
    path: String,
}

/// A lock or leadership term that was acquired with either Curator or `zk-recipes`.
struct Held {
    ours: Option<recipe::Held>,
    /// The czxid of the contender's node.
    token: u64,
}

impl Contender {
    async fn acquire(&self) -> Held {
        self.acquire_timeout(WAIT_TIMEOUT)
            .await
            .expect("the contender should acquire the lock before the timeout")
    }

    /// Acquires the lock or leadership, or returns `None` after `timeout`.
    ///
    /// A Curator contender enforces the timeout itself. A `zk-recipes` contender is canceled by
    /// dropping its future.
    async fn acquire_timeout(&self, timeout: Duration) -> Option<Held> {
        match &self.client {
            ContenderClient::Curator(curator) => {
                let node = curator.acquire(self.recipe, &self.path, timeout).await?;
                let token = node.czxid.unsigned_abs();
                Some(Held { ours: None, token })
            }
            ContenderClient::Ours(client) => {
                let acquire = acquire_recipe(client, self.recipe, &self.path);
                let ours = tokio::time::timeout(timeout, acquire).await.ok()?.unwrap();
                Some(Held {
                    token: ours.fencing_token().get(),
                    ours: Some(ours),
                })
            }
        }
    }

    async fn release(&self, held: Held) {
        match (&self.client, held.ours) {
            (ContenderClient::Curator(curator), None) => {
                curator.release(self.recipe, &self.path).await
            }
            (ContenderClient::Ours(_), Some(ours)) => ours.release().await.unwrap(),
            _ => unreachable!("the lock was acquired with the other library"),
        }
    }
}

/// Connects the contenders, alternating between Curator and `zk-recipes`. The `zk-recipes` clients
/// connect to `our_addr`, which may be a proxy.
async fn connect_contenders(
    curator: &'static Curator,
    target: &TestServer,
    our_addr: SocketAddr,
    lineup: [Recipe; 6],
) -> Vec<Arc<Contender>> {
    let mut contenders = Vec::new();
    for (number, recipe) in lineup.into_iter().enumerate() {
        contenders.push(Arc::new(Contender {
            name: format!("{recipe} {number}"),
            client: if number % 2 == 0 {
                ContenderClient::Curator(curator.connect(target.addr()).await)
            } else {
                ContenderClient::Ours(connect(our_addr, LONG_SESSION).await)
            },
            recipe,
            path: recipe_path(recipe),
        }));
    }
    contenders
}

/// Returns whether a contender may acquire `recipe` while the lock is held by `holders`. Each entry
/// in `holders` must start with the name of that holder's recipe.
fn can_hold_with(holders: &[String], recipe: Recipe) -> bool {
    match recipe {
        Recipe::ReadLock => holders.iter().all(|holder| holder.starts_with("read")),
        Recipe::Semaphore(leases) => holders.len() < leases as usize,
        _ => holders.is_empty(),
    }
}

/// Detects concurrent holders by creating one znode per holder.
#[derive(Clone)]
struct ExclusionChecker(Client);

const HOLDERS_PATH: &str = "/witness";

impl ExclusionChecker {
    /// Registers a new lock holder by creating a node for it.
    ///
    /// If two clients hold the lock at once, the one that registers later is guaranteed to see the
    /// other's node. On a conflict, the error lists the other holders.
    async fn enter(&self, name: &str, recipe: Recipe) -> Result<(), Vec<String>> {
        let node = self.0.create(format!("{HOLDERS_PATH}/{name}"), "");
        node.with_parents().await.unwrap();
        let mut holders = self.0.get_children(HOLDERS_PATH).await.unwrap().names;
        holders.retain(|holder| holder != name);
        can_hold_with(&holders, recipe).then_some(()).ok_or(holders)
    }

    async fn leave(&self, name: &str) {
        let path = format!("{HOLDERS_PATH}/{name}");
        self.0.delete(path).await.unwrap();
    }
}

/// Returns the number of sessions that hold or wait for the lock.
async fn count_queued_sessions(client: &Client, path: &str) -> usize {
    let first = path.split(',').next().unwrap();
    let queues = Contenders::read(client, first).await.unwrap().by_recipe;
    let participants = queues.iter().flat_map(|(_, participants)| participants);
    let sessions: BTreeSet<_> = participants
        .map(|participant| participant.session)
        .collect();
    sessions.len()
}

async fn wait_queued(client: &Client, path: &str, count: usize) {
    let description = format!("{count} sessions at {path}");
    until(&description, async || {
        count_queued_sessions(client, path).await == count
    })
    .await;
}

#[tokio::test]
async fn exclusion_checker_detects_conflicting_holders() {
    use Recipe::*;
    let server = TestServer::start(Options::default()).await;
    let checker = ExclusionChecker(client(&server).await);
    for (first, second, compatible) in [
        (Mutex, Mutex, false),
        (WriteLock, ReadLock, false),
        (ReadLock, WriteLock, false),
        (ReadLock, ReadLock, true),
        (Semaphore(1), Semaphore(1), false),
        (Semaphore(2), Semaphore(2), true),
    ] {
        let names = [format!("{first} 1"), format!("{second} 2")];
        assert_eq!(checker.enter(&names[0], first).await, Ok(()));
        let entered = checker.enter(&names[1], second).await;
        assert_eq!(entered.is_ok(), compatible, "{names:?}");
        checker.leave(&names[0]).await;
        checker.leave(&names[1]).await;
    }
}

#[test]
#[ignore = "needs Curator and Apache ZooKeeper"]
fn contenders_from_both_libraries_acquire_in_arrival_order() {
    const TURNS: usize = 30;
    on_both_servers(async |curator, target| {
        let watcher = client(&target).await;
        let checker = ExclusionChecker(watcher.clone());
        for lineup in LINEUPS {
            let mut waiting = VecDeque::<(Arc<Contender>, JoinHandle<Held>)>::new();
            let mut holding = VecDeque::<(Arc<Contender>, Held)>::new();
            let mut arriving =
                VecDeque::from(connect_contenders(curator, &target, target.addr(), lineup).await);
            let mut last_token = 0;
            for turn in 0..TURNS {
                // Queue the contenders one at a time so that the arrival order is deterministic.
                for contender in arriving.drain(..) {
                    let acquiring = tokio::spawn({
                        let contender = Arc::clone(&contender);
                        async move { contender.acquire().await }
                    });
                    let queue_len = waiting.len() + holding.len() + 1;
                    wait_queued(&watcher, &contender.path, queue_len).await;
                    waiting.push_back((contender, acquiring));
                }
                while let Some((next, _)) = waiting.front() {
                    let holders = holding.iter().map(|(holder, _)| holder.name.clone());
                    if !can_hold_with(&holders.collect::<Vec<_>>(), next.recipe) {
                        break;
                    }
                    let (next, acquiring) = waiting.pop_front().unwrap();
                    let held = with_timeout(acquiring).await.unwrap();
                    checker.enter(&next.name, next.recipe).await.unwrap();
                    // Skip multi-locks. They have several nodes, and the two libraries take the
                    // fencing token from different nodes.
                    let has_one_node = next.recipe != Recipe::MultiLock;
                    // At first, a lease is free for both, so ours need not queue behind Curator.
                    let may_overtake = turn == 0 && matches!(next.recipe, Recipe::Semaphore(_));
                    if has_one_node && !may_overtake {
                        assert!(
                            held.token > last_token,
                            "{}: fencing token did not increase",
                            next.name
                        );
                    }
                    last_token = last_token.max(held.token);
                    holding.push_back((next, held));
                }
                for (waiter, acquiring) in &waiting {
                    assert!(
                        !acquiring.is_finished(),
                        "{} acquired out of turn",
                        waiter.name
                    );
                }
                let (done, held) = holding.pop_front().unwrap();
                checker.leave(&done.name).await;
                done.release(held).await;
                arriving.push_back(done);
            }
            for (holder, held) in holding {
                checker.leave(&holder.name).await;
                holder.release(held).await;
            }
            for (next, acquiring) in waiting {
                let held = with_timeout(acquiring).await.unwrap();
                next.release(held).await;
            }
        }
    });
}

/// Contenders reacquire the lock right after releasing it, and sometimes time out while queued. The
/// connections of the `zk-recipes` clients are dropped at random, but their sessions survive.
#[test]
#[ignore = "needs Curator and Apache ZooKeeper"]
fn mutual_exclusion_survives_timeouts_and_disconnects() {
    use Recipe::*;
    const ROUNDS: usize = 12;
    on_both_servers(async |curator, target| {
        let proxy = Arc::new(target.proxy());
        for lineup in LINEUPS {
            let grants = Arc::new(std::sync::Mutex::new(Vec::new()));
            let mut running = Vec::new();
            let contenders = connect_contenders(curator, &target, proxy.addr(), lineup).await;
            let disconnects = tokio::spawn({
                let proxy = Arc::clone(&proxy);
                let mut rng = fastrand::Rng::with_seed(testkit::seed());
                async move {
                    loop {
                        tokio::time::sleep(Duration::from_millis(rng.u64(100..800))).await;
                        proxy.disconnect_all();
                    }
                }
            });
            for contender in contenders {
                let checker = ExclusionChecker(client(&target).await);
                let grants = Arc::clone(&grants);
                running.push(tokio::spawn(async move {
                    for round in 0..ROUNDS {
                        let short_timeout = Duration::from_millis(5);
                        let timeout = if round % 3 == 1 {
                            short_timeout
                        } else {
                            WAIT_TIMEOUT
                        };
                        let held = match contender.acquire_timeout(timeout).await {
                            Some(held) => held,
                            None => contender.acquire().await,
                        };
                        let entered = checker.enter(&contender.name, contender.recipe).await;
                        assert_eq!(entered, Ok(()), "{} is not alone", contender.name);
                        grants.lock().unwrap().push(held.token);
                        checker.leave(&contender.name).await;
                        contender.release(held).await;
                    }
                }));
            }
            for contender in running {
                contender.await.unwrap();
            }
            disconnects.abort();
            let grants = grants.lock().unwrap();
            assert_eq!(grants.len(), lineup.len() * ROUNDS);
            // Only exclusive recipes with one node per hold grant their tokens in order.
            if !matches!(lineup[0], WriteLock | Semaphore(_) | MultiLock) {
                assert!(grants.is_sorted(), "{lineup:?}: {grants:?}");
            }
        }
    });
}

/// A client of one library sends a revocation request to a lock holder that uses the other library.
/// The holder must receive the request and then release the lock.
#[test]
#[ignore = "needs Curator and Apache ZooKeeper"]
fn revocation_works_in_both_directions() {
    use Recipe::*;
    on_both_servers(async |curator, target| {
        let ours = client(&target).await;
        let mut theirs = curator.connect(target.addr()).await;
        for (held_recipe, wanted_recipe) in
            [(Mutex, Mutex), (WriteLock, ReadLock), (ReadLock, WriteLock)]
        {
            let path = recipe_path(held_recipe);
            theirs.make_revocable(held_recipe, &path).await;
            let node = hold(&theirs, held_recipe, &path).await;
            let waiting = tokio::spawn({
                let (client, path) = (ours.clone(), path.clone());
                async move { acquire_recipe(&client, wanted_recipe, &path).await }
            });
            wait_queued(&ours, &path, 2).await;
            Revoker::attempt_revoke(&ours, &*node.path).await.unwrap();
            theirs.wait_revocation_request().await;
            assert!(!waiting.is_finished());
            theirs.release(held_recipe, &path).await;
            let guard = with_timeout(waiting).await.unwrap().unwrap();
            guard.release().await.unwrap();

            let read_write = InterProcessReadWriteLock::builder(&ours, &path).node_data("");
            let read_write = read_write.build().unwrap();
            let guard = match held_recipe {
                Mutex => {
                    let mutex = InterProcessMutex::builder(&ours, &path).node_data("");
                    mutex.build().unwrap().acquire().await
                }
                ReadLock => read_write.read_lock().acquire().await,
                _ => read_write.write_lock().acquire().await,
            };
            let guard = guard.unwrap();
            let mut revocations = guard.revocations();
            let revoker = curator.connect(target.addr()).await;
            revoker.attempt_revoke(guard.path().as_str()).await;
            let release_on_request = async {
                assert_eq!(with_timeout(revocations.next()).await, Some(()));
                guard.release().await.unwrap();
            };
            let (next, ()) = tokio::join!(
                theirs.acquire(wanted_recipe, &path, WAIT_TIMEOUT),
                release_on_request
            );
            next.expect("Curator acquires the lock after the revocation");
            theirs.release(wanted_recipe, &path).await;
        }
    });
}

// --- Killed processes

/// The environment variable that passes the server address to the child process.
const VICTIM_ADDR_ENV: &str = "ZK_TEST_VICTIM";
/// The session timeout of the process that the test kills. It is long enough that the session does
/// not expire early on a loaded machine.
const VICTIM_SESSION_TIMEOUT: Duration = Duration::from_secs(10);
/// How long clients wait for the locks held by the killed process. This allows time for all clients
/// to join the queue and for the process's session to expire.
const SURVIVOR_TIMEOUT: Duration = WAIT_TIMEOUT.saturating_mul(4);

/// The test cases, as `(recipe held by the killed process, recipe that another client waits for)`.
const KILL_CASES: [(Recipe, Recipe); 8] = [
    (Recipe::Mutex, Recipe::Mutex),
    (Recipe::WriteLock, Recipe::ReadLock),
    (Recipe::ReadLock, Recipe::WriteLock),
    (Recipe::Semaphore(2), Recipe::Semaphore(2)),
    (Recipe::SemaphoreMutex, Recipe::SemaphoreMutex),
    (Recipe::MultiLock, Recipe::MultiLock),
    (Recipe::LeaderLatch, Recipe::LeaderLatch),
    (Recipe::LeaderSelector, Recipe::LeaderSelector),
];

/// Returns a separate path for each recipe, under a parent node named after `owner`.
fn victim_path(owner: &str, recipe: Recipe) -> String {
    let child_path = |name: String| format!("/killed/{owner}/{name}");
    match recipe {
        Recipe::MultiLock => ["first", "second"]
            .map(|name| child_path(name.to_owned()))
            .join(","),
        other => child_path(other.to_string().replace(':', "-")),
    }
}

/// The entry point of the child process, which runs until it is killed.
///
/// The process acquires every kind of lock in one session, and waits for the same locks in a second
/// session.
fn run_victim(addr: &str) {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        let addr = addr
            .parse()
            .expect("the parent passes a valid socket address");
        let holder = connect(addr, VICTIM_SESSION_TIMEOUT).await;
        let second = connect(addr, VICTIM_SESSION_TIMEOUT).await;
        for (recipe, _) in KILL_CASES {
            let path = victim_path("ours", recipe);
            std::mem::forget(acquire_recipe(&holder, recipe, &path).await.unwrap());
            let second = second.clone();
            tokio::spawn(
                async move { std::mem::forget(acquire_recipe(&second, recipe, &path).await) },
            );
        }
        // Unless killed first, exit when the parent test closes stdin.
        let until_closed = || std::io::stdin().read_to_end(&mut Vec::new());
        blocking(until_closed).await.unwrap();
    });
}

#[test]
#[ignore = "needs Curator and Apache ZooKeeper"]
fn locks_of_killed_process_pass_to_other_library() {
    if let Ok(addr) = std::env::var(VICTIM_ADDR_ENV) {
        return run_victim(&addr);
    }
    on_both_servers(async |curator, target| {
        let addr = target.addr();
        let watcher = client(&target).await;

        // Kill our process while Curator clients wait.
        let mut child = Command::new(std::env::current_exe().unwrap());
        child.args([
            "curator_contention::locks_of_killed_process_pass_to_other_library",
            "--exact",
            "--ignored",
        ]);
        let victim =
            LineProcess::start("the victim", child.env(VICTIM_ADDR_ENV, addr.to_string())).unwrap();
        let mut waiting = Vec::new();
        for (held, wanted) in KILL_CASES {
            let path = victim_path("ours", held);
            wait_queued(&watcher, &path, 2).await;
            let survivor = curator.connect(addr).await;
            let survivor_path = path.clone();
            waiting.push(tokio::spawn(async move {
                let acquire = survivor.acquire(wanted, &survivor_path, SURVIVOR_TIMEOUT);
                acquire.await.is_some()
            }));
            wait_queued(&watcher, &path, 3).await;
        }
        assert!(waiting.iter().all(|waiting| !waiting.is_finished()));
        // Dropping the process sends SIGKILL.
        drop(victim);
        let curator_survivors = waiting;

        // While those sessions expire, kill the Curator process while our clients wait.
        let victim = blocking(Curator::start_dedicated).await.unwrap();
        let connect_victim = || victim.connect_with_timeout(addr, VICTIM_SESSION_TIMEOUT);
        let holder = connect_victim().await;
        let mut victim_waiters = Vec::new();
        let mut waiting = Vec::new();
        for (held, wanted) in KILL_CASES {
            let path = victim_path("curators", held);
            hold(&holder, held, &path).await;
            let second = Arc::new(connect_victim().await);
            let acquiring = tokio::spawn({
                let (second, path) = (Arc::clone(&second), path.clone());
                async move { second.acquire(held, &path, SURVIVOR_TIMEOUT).await }
            });
            // Keep the client alive, because dropping it would close its session.
            victim_waiters.push((second, acquiring));
            wait_queued(&watcher, &path, 2).await;
            let survivor = client(&target).await;
            let survivor_path = path.clone();
            waiting.push(tokio::spawn(async move {
                let acquire = acquire_recipe(&survivor, wanted, &survivor_path);
                acquire.await.is_ok()
            }));
            wait_queued(&watcher, &path, 3).await;
        }
        assert!(waiting.iter().all(|waiting| !waiting.is_finished()));
        for (_, acquiring) in &victim_waiters {
            acquiring.abort();
        }
        victim.kill();
        for waiting in curator_survivors.into_iter().chain(waiting) {
            assert!(with_timeout(waiting).await.unwrap());
        }
    });
}
