//! Curator 5.4.0 and `zk-recipes` contend for every lock and for leadership, several clients of each on one path, on `zk-server` and on Apache
//! ZooKeeper 3.8.0: who may hold together, in which order, and what a process leaves behind that is killed.
//!
//! Left out are a writer of Curator's that goes on as a reader (CURATOR-276), and paths below which there have been 2^31 nodes.

use std::collections::{BTreeSet, VecDeque};
use std::io::Read as _;
use std::net::SocketAddr;
use std::process::Command;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use testkit::curator::{Curator, CuratorClient, Recipe};
use testkit::line_process::LineProcess;
use testkit::proxy::Proxy;
use testkit::wait::{WAIT_TIMEOUT, blocking, eventually, with_timeout};
use tests::recipe::{Held as _, LatchRecipe, LockRecipe as _, SelectorRecipe, SelectorTerm};
use tests::recipe_fixture::{LONG_SESSION, connect};
use tests::target::Target;
use tokio::task::JoinHandle;
use zk_client::Client;
use zk_recipes::{
    Contenders, Error, Guard, InterProcessMultiLock, InterProcessMutex, InterProcessReadWriteLock,
    InterProcessSemaphoreMutex, InterProcessSemaphoreV2, Revoker,
};

use super::curator::{client, on_both};

/// What each contender wants, in the order in which they queue. Those with an even number are Curator's.
const LINES: [[Recipe; 6]; 7] = [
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

/// Where contenders for a recipe meet: for a multi-lock two paths, separated by a comma.
fn place(recipe: Recipe) -> String {
    match recipe {
        Recipe::ReadLock | Recipe::WriteLock => "/interop/read-write".to_owned(),
        Recipe::MultiLock => "/interop/first,/interop/second".to_owned(),
        Recipe::Semaphore(_) => "/interop/semaphore".to_owned(),
        other => format!("/interop/{other}"),
    }
}

/// What one of ours holds.
enum Ours {
    Guard(Guard),
    Selector(SelectorTerm),
}

impl Ours {
    fn token(&self) -> u64 {
        let token = match self {
            Self::Guard(guard) => guard.fencing_token(),
            Self::Selector(term) => term.fencing_token(),
        };
        token.get()
    }

    async fn release(self) -> Result<(), Error> {
        match self {
            Self::Guard(guard) => guard.release().await,
            Self::Selector(term) => term.release().await,
        }
    }
}

/// Takes what a client of Curator takes that is told the same.
async fn take(client: &Client, recipe: Recipe, path: &str) -> Result<Ours, Error> {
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
        Recipe::LeaderLatch => LatchRecipe::on(client, path).acquire().await,
        Recipe::LeaderSelector => {
            let term = SelectorRecipe::on(client, path).acquire().await?;
            return Ok(Ours::Selector(term));
        }
        other => unreachable!("{other} is no lock"),
    };
    guard.map(Ours::Guard)
}

enum Side {
    Curator(CuratorClient),
    Ours(Client),
}

/// A client with a session of its own that wants one thing again and again.
struct Contender {
    /// The recipe, and a number.
    name: String,
    side: Side,
    recipe: Recipe,
    path: String,
}

/// What it has, until it is let go.
struct Held {
    ours: Option<Ours>,
    /// The zxid of the creation of its node.
    token: u64,
}

impl Contender {
    async fn acquire(&self) -> Held {
        self.acquire_within(WAIT_TIMEOUT).await.expect("in time")
    }

    /// Curator is told the limit; our future is dropped.
    async fn acquire_within(&self, limit: Duration) -> Option<Held> {
        match &self.side {
            Side::Curator(curator) => {
                let node = curator.acquire(self.recipe, &self.path, limit).await?;
                let token = node.czxid.unsigned_abs();
                Some(Held { ours: None, token })
            }
            Side::Ours(client) => {
                let acquire = take(client, self.recipe, &self.path);
                let ours = tokio::time::timeout(limit, acquire).await.ok()?.unwrap();
                Some(Held {
                    token: ours.token(),
                    ours: Some(ours),
                })
            }
        }
    }

    async fn release(&self, held: Held) {
        match (&self.side, held.ours) {
            (Side::Curator(curator), None) => curator.release(self.recipe, &self.path).await,
            (Side::Ours(_), Some(ours)) => ours.release().await.unwrap(),
            _ => unreachable!("what the other side holds"),
        }
    }
}

/// Several of each side. Ours find the server at an address of their own.
async fn contenders(
    curator: &'static Curator,
    target: &Target,
    ours: SocketAddr,
    line: [Recipe; 6],
) -> Vec<Arc<Contender>> {
    let mut contenders = Vec::new();
    for (number, recipe) in line.into_iter().enumerate() {
        contenders.push(Arc::new(Contender {
            name: format!("{recipe} {number}"),
            side: if number % 2 == 0 {
                Side::Curator(curator.connect(target.addr()).await)
            } else {
                Side::Ours(connect(ours, LONG_SESSION).await)
            },
            recipe,
            path: place(recipe),
        }));
    }
    contenders
}

/// Whether the recipe lets one more in beside these. Their names begin with their recipes.
fn may_join(holders: &[String], recipe: Recipe) -> bool {
    match recipe {
        Recipe::ReadLock => holders.iter().all(|holder| holder.starts_with("read")),
        Recipe::Semaphore(leases) => holders.len() < leases as usize,
        _ => holders.is_empty(),
    }
}

/// Has a node for each who holds, so the server tells who holds at the same time.
#[derive(Clone)]
struct Witness(Client);

const WITNESS: &str = "/witness";

impl Witness {
    /// Notes one who holds from now on. Of two who hold together, at least the second finds the node of the other. The error names
    /// those who should not be there.
    async fn enter(&self, name: &str, recipe: Recipe) -> Result<(), Vec<String>> {
        let node = self.0.create(format!("{WITNESS}/{name}"), "");
        node.with_parents().await.unwrap();
        let mut holders = self.0.get_children(WITNESS).await.unwrap().names;
        holders.retain(|holder| holder != name);
        may_join(&holders, recipe).then_some(()).ok_or(holders)
    }

    async fn leave(&self, name: &str) {
        self.0.delete(format!("{WITNESS}/{name}")).await.unwrap();
    }
}

/// How many sessions hold or wait.
async fn queued(client: &Client, path: &str) -> usize {
    let first = path.split(',').next().unwrap();
    let queues = Contenders::read(client, first).await.unwrap().by_recipe;
    let participants = queues.iter().flat_map(|(_, participants)| participants);
    let sessions: BTreeSet<_> = participants.map(|one| one.session).collect();
    sessions.len()
}

async fn until_queued(client: &Client, path: &str, count: usize) {
    let what = format!("{count} sessions at {path}");
    eventually(&what, WAIT_TIMEOUT, async || {
        (queued(client, path).await == count).then_some(())
    })
    .await;
}

#[test]
#[ignore = "needs Curator and Apache ZooKeeper"]
fn the_witness_sees_who_should_not_be_there() {
    use Recipe::*;
    on_both(async |_, target| {
        let witness = Witness(client(&target).await);
        for (first, second, together) in [
            (Mutex, Mutex, false),
            (WriteLock, ReadLock, false),
            (ReadLock, WriteLock, false),
            (ReadLock, ReadLock, true),
            (Semaphore(1), Semaphore(1), false),
            (Semaphore(2), Semaphore(2), true),
        ] {
            let names = [format!("{first} 1"), format!("{second} 2")];
            assert_eq!(witness.enter(&names[0], first).await, Ok(()));
            let entered = witness.enter(&names[1], second).await;
            assert_eq!(entered.is_ok(), together, "{names:?}");
            witness.leave(&names[0]).await;
            witness.leave(&names[1]).await;
        }
    });
}

/// The queue is known, and everybody gets in when it is his turn, and not before.
#[test]
#[ignore = "needs Curator and Apache ZooKeeper"]
fn each_gets_its_turn_in_order_of_arrival() {
    const TURNS: usize = 30;
    on_both(async |curator, target| {
        let watcher = client(&target).await;
        let witness = Witness(watcher.clone());
        for line in LINES {
            let mut waiting = VecDeque::<(Arc<Contender>, JoinHandle<Held>)>::new();
            let mut holding = VecDeque::<(Arc<Contender>, Held)>::new();
            let mut coming =
                VecDeque::from(contenders(curator, &target, target.addr(), line).await);
            let mut last = 0;
            for _ in 0..TURNS {
                // One after the other, so that the order of arrival is certain.
                for contender in coming.drain(..) {
                    let acquiring = tokio::spawn({
                        let contender = Arc::clone(&contender);
                        async move { contender.acquire().await }
                    });
                    let there = waiting.len() + holding.len() + 1;
                    until_queued(&watcher, &contender.path, there).await;
                    waiting.push_back((contender, acquiring));
                }
                while let Some((next, _)) = waiting.front() {
                    let holders = holding.iter().map(|(holder, _)| holder.name.clone());
                    if !may_join(&holders.collect::<Vec<_>>(), next.recipe) {
                        break;
                    }
                    let (next, acquiring) = waiting.pop_front().unwrap();
                    let held = with_timeout(acquiring).await.unwrap();
                    witness.enter(&next.name, next.recipe).await.unwrap();
                    // A multi-lock has several nodes, and each side names another one.
                    if next.recipe != Recipe::MultiLock {
                        assert!(held.token > last, "{}: the token grows", next.name);
                    }
                    last = held.token;
                    holding.push_back((next, held));
                }
                for (early, acquiring) in &waiting {
                    assert!(!acquiring.is_finished(), "{} is early", early.name);
                }
                let (done, held) = holding.pop_front().unwrap();
                witness.leave(&done.name).await;
                done.release(held).await;
                coming.push_back(done);
            }
            for (holder, held) in holding {
                witness.leave(&holder.name).await;
                holder.release(held).await;
            }
            for (next, acquiring) in waiting {
                let held = with_timeout(acquiring).await.unwrap();
                next.release(held).await;
            }
        }
    });
}

/// Everybody comes back as soon as he can, and now and then gives up before it is his turn. Our connections are cut now and then,
/// and our sessions live on.
#[test]
#[ignore = "needs Curator and Apache ZooKeeper"]
fn nobody_holds_beside_those_whom_the_recipe_excludes() {
    const ROUNDS: usize = 12;
    on_both(async |curator, target| {
        let proxy = Arc::new(Proxy::start(target.addr()).await.unwrap());
        for line in LINES {
            let grants = Arc::new(Mutex::new(Vec::new()));
            let mut running = Vec::new();
            let contenders = contenders(curator, &target, proxy.addr(), line).await;
            let cuts = tokio::spawn({
                let proxy = Arc::clone(&proxy);
                let mut random = fastrand::Rng::with_seed(testkit::seed());
                async move {
                    loop {
                        tokio::time::sleep(Duration::from_millis(random.u64(100..800))).await;
                        proxy.disconnect_all();
                    }
                }
            });
            for contender in contenders {
                let witness = Witness(client(&target).await);
                let grants = Arc::clone(&grants);
                running.push(tokio::spawn(async move {
                    for round in 0..ROUNDS {
                        let briefly = Duration::from_millis(5);
                        let limit = if round % 3 == 1 {
                            briefly
                        } else {
                            WAIT_TIMEOUT
                        };
                        let held = match contender.acquire_within(limit).await {
                            Some(held) => held,
                            None => contender.acquire().await,
                        };
                        let entered = witness.enter(&contender.name, contender.recipe).await;
                        entered.unwrap_or_else(|beside| panic!("{} {beside:?}", contender.name));
                        grants.lock().unwrap().push(held.token);
                        witness.leave(&contender.name).await;
                        contender.release(held).await;
                    }
                }));
            }
            for contender in running {
                contender.await.unwrap();
            }
            cuts.abort();
            let grants = grants.lock().unwrap();
            assert_eq!(grants.len(), line.len() * ROUNDS);
            if matches!(
                line[0],
                Recipe::Mutex
                    | Recipe::SemaphoreMutex
                    | Recipe::LeaderLatch
                    | Recipe::LeaderSelector
            ) {
                assert!(grants.is_sorted(), "{line:?}: {grants:?}");
            }
        }
    });
}

/// Who waits asks the one in front to let go, who hears it and does; in both directions.
#[test]
#[ignore = "needs Curator and Apache ZooKeeper"]
fn each_lets_go_when_the_other_asks() {
    use Recipe::*;
    on_both(async |curator, target| {
        let ours = client(&target).await;
        let mut theirs = curator.connect(target.addr()).await;
        for (holds, waits) in [(Mutex, Mutex), (WriteLock, ReadLock), (ReadLock, WriteLock)] {
            let path = place(holds);
            theirs.make_revocable(holds, &path).await;
            let node = theirs.acquire(holds, &path, WAIT_TIMEOUT).await.unwrap();
            let waiting = tokio::spawn({
                let (client, path) = (ours.clone(), path.clone());
                async move { take(&client, waits, &path).await }
            });
            until_queued(&ours, &path, 2).await;
            Revoker::attempt_revoke(&ours, &*node.path).await.unwrap();
            theirs.wait_revocation_request().await;
            assert!(!waiting.is_finished());
            theirs.release(holds, &path).await;
            let guard = with_timeout(waiting).await.unwrap().unwrap();
            guard.release().await.unwrap();

            let read_write = InterProcessReadWriteLock::builder(&ours, &path).revocable();
            let read_write = read_write.build().unwrap();
            let guard = match holds {
                Mutex => {
                    let mutex = InterProcessMutex::builder(&ours, &path).revocable();
                    mutex.build().unwrap().acquire().await
                }
                ReadLock => read_write.read_lock().acquire().await,
                _ => read_write.write_lock().acquire().await,
            };
            let guard = guard.unwrap();
            let mut revocations = guard.revocations();
            let asks = curator.connect(target.addr()).await;
            asks.attempt_revoke(guard.path().as_str()).await;
            let lets_go = async {
                assert_eq!(with_timeout(revocations.next()).await, Some(()));
                guard.release().await.unwrap();
            };
            let (next, ()) = tokio::join!(theirs.acquire(waits, &path, WAIT_TIMEOUT), lets_go);
            next.expect("let go");
            theirs.release(waits, &path).await;
        }
    });
}

// --- Processes that are killed

/// Names the variable that tells the child where the server is.
const CHILD: &str = "ZK_TEST_VICTIM";
/// How long the server keeps the session of a process that was killed. A loaded machine must not end it before.
const KEPT: Duration = Duration::from_secs(10);
/// How long a survivor waits: until all of them are in their queues, and the session has ended.
const PATIENT: Duration = WAIT_TIMEOUT.saturating_mul(4);

/// What a victim holds, and what a survivor wants that has to wait for it.
const KILLED: [(Recipe, Recipe); 8] = [
    (Recipe::Mutex, Recipe::Mutex),
    (Recipe::WriteLock, Recipe::ReadLock),
    (Recipe::ReadLock, Recipe::WriteLock),
    (Recipe::Semaphore(2), Recipe::Semaphore(2)),
    (Recipe::SemaphoreMutex, Recipe::SemaphoreMutex),
    (Recipe::MultiLock, Recipe::MultiLock),
    (Recipe::LeaderLatch, Recipe::LeaderLatch),
    (Recipe::LeaderSelector, Recipe::LeaderSelector),
];

/// A place of its own for each, below `by`.
fn fatal_place(by: &str, recipe: Recipe) -> String {
    let below = |name: String| format!("/killed/{by}/{name}");
    match recipe {
        Recipe::MultiLock => ["first", "second"]
            .map(|name| below(name.to_owned()))
            .join(","),
        other => below(other.to_string().replace(':', "-")),
    }
}

/// The body of the child process: holds every recipe with one session and waits for each with
/// another, until it is killed.
fn victim(addr: &str) {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        let addr = addr.parse().expect("an address");
        let holder = connect(addr, KEPT).await;
        let second = connect(addr, KEPT).await;
        for (recipe, _) in KILLED {
            let path = fatal_place("ours", recipe);
            std::mem::forget(take(&holder, recipe, &path).await.unwrap());
            let second = second.clone();
            tokio::spawn(async move { std::mem::forget(take(&second, recipe, &path).await) });
        }
        // Until the other test is over, if nobody kills this process before.
        let until_closed = || std::io::stdin().read_to_end(&mut Vec::new());
        blocking(until_closed).await.unwrap();
    });
}

#[test]
#[ignore = "needs Curator and Apache ZooKeeper"]
fn what_a_killed_process_held_or_waited_for_goes_to_the_other_side() {
    if let Ok(addr) = std::env::var(CHILD) {
        return victim(&addr);
    }
    on_both(async |curator, target| {
        let addr = target.addr();
        let watcher = client(&target).await;

        // Ours is killed, and Curator's clients wait.
        let mut child = Command::new(std::env::current_exe().unwrap());
        child.args([
            "curator_contention::what_a_killed_process_held_or_waited_for_goes_to_the_other_side",
            "--exact",
            "--ignored",
        ]);
        let killed = LineProcess::start("the victim", child.env(CHILD, addr.to_string())).unwrap();
        let mut waiting = Vec::new();
        for (held, wanted) in KILLED {
            let path = fatal_place("ours", held);
            until_queued(&watcher, &path, 2).await;
            let survivor = curator.connect(addr).await;
            let for_it = path.clone();
            waiting.push(tokio::spawn(async move {
                survivor.acquire(wanted, &for_it, PATIENT).await.is_some()
            }));
            until_queued(&watcher, &path, 3).await;
        }
        assert!(waiting.iter().all(|waiting| !waiting.is_finished()));
        // With SIGKILL.
        drop(killed);
        for waiting in waiting {
            assert!(with_timeout(waiting).await.unwrap());
        }

        // Curator's process is killed, and ours waits.
        let killed = blocking(Curator::start_dedicated).await.unwrap();
        let holder = killed.connect_with_timeout(addr, KEPT).await;
        let mut behind = Vec::new();
        let mut waiting = Vec::new();
        for (held, wanted) in KILLED {
            let path = fatal_place("curators", held);
            holder.acquire(held, &path, WAIT_TIMEOUT).await.unwrap();
            let second = Arc::new(killed.connect_with_timeout(addr, KEPT).await);
            let acquiring = tokio::spawn({
                let (second, path) = (Arc::clone(&second), path.clone());
                async move { second.acquire(held, &path, PATIENT).await }
            });
            // Without the client, its session would end.
            behind.push((second, acquiring));
            until_queued(&watcher, &path, 2).await;
            let survivor = client(&target).await;
            let for_it = path.clone();
            waiting.push(tokio::spawn(async move {
                take(&survivor, wanted, &for_it).await.is_ok()
            }));
            until_queued(&watcher, &path, 3).await;
        }
        assert!(waiting.iter().all(|waiting| !waiting.is_finished()));
        for (_, acquiring) in &behind {
            acquiring.abort();
        }
        killed.kill();
        for waiting in waiting {
            assert!(with_timeout(waiting).await.unwrap());
        }
    });
}
