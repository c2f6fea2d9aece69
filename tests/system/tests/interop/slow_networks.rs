//! Sweeps latency, bandwidth, stall length and session timeout with a lock holder from each
//! library.
//!
//! Our holder keeps working if `run` is never canceled. Curator has no such signal, and advises
//! stopping on `SUSPENDED`, so its holder keeps working if it never loses its connection.

use std::time::Duration;

use futures_util::future::{join_all, try_join_all};
use testkit::curator::{Curator, Recipe};
use testkit::options::Options;
use testkit::proxy::Proxy;
use tests::server::{Connect as _, Kind, TestServer};
use tokio::time::sleep;
use zk_recipes::InterProcessMutex;

use crate::support::{client, hold};

const SESSION_SECONDS: [u64; 3] = [4, 10, 30];
const ROUND_TRIP_MILLIS: [u64; 4] = [1, 100, 250, 500];
const STALL_PERCENTS: [u32; 7] = [0, 10, 20, 30, 40, 50, 60];
const MEGABITS: [u32; 3] = [1, 10, 100];
/// The number of holders per point. Their stalls start at different times.
const PHASES: u32 = 3;
const NODES: usize = 250;
const NODE_BYTES: usize = 20_000;

#[derive(Clone, Copy, Debug)]
struct Point {
    session: Duration,
    round_trip: Duration,
    load: Load,
}

#[derive(Clone, Copy, Debug)]
enum Load {
    /// Nothing is delivered for this percentage of the session timeout.
    Stall(u32),
    /// The holder reads 5 MB at once, at this many Mbit/s.
    Bulk(u32),
}

impl Point {
    /// Returns whether `docs/sessions.md` promises that a holder keeps working here.
    fn is_supported(self) -> bool {
        let delay = match self.load {
            Load::Stall(percent) => self.session * percent / 100,
            // The first replies are larger than the client expects.
            Load::Bulk(megabits) => self.session / 5 / megabits,
        };
        delay + self.round_trip * 4 <= self.session * 2 / 5
    }

    /// Applies the load, and then waits for its effects.
    async fn apply(self, proxy: &Proxy, phase: u32, read_all: impl Future<Output = bool>) -> bool {
        proxy.latency(self.round_trip / 2);
        sleep(self.session + self.session * phase / (3 * PHASES)).await;
        let has_read = match self.load {
            Load::Stall(percent) => {
                proxy.blackhole(true);
                sleep(self.session * percent / 100).await;
                proxy.blackhole(false);
                true
            }
            Load::Bulk(megabits) => {
                proxy.throttle(megabits * 125_000);
                let read = tokio::time::timeout(Duration::from_secs(120), read_all);
                read.await == Ok(true)
            }
        };
        sleep(self.session).await;
        has_read
    }

    async fn ours_keeps_working(self, server: &TestServer, path: String, phase: u32) -> bool {
        let proxy = server.proxy();
        let client = proxy.client(self.session).await;
        let mutex = InterProcessMutex::new(&client, path).unwrap();
        let read_all = async {
            let reads = (0..NODES).map(|n| client.get_data(format!("/data/{n}")).into_future());
            try_join_all(reads).await.is_ok()
        };
        let guard = mutex.acquire().await.unwrap();
        let worked = guard.run(self.apply(&proxy, phase, read_all)).await;
        worked.unwrap_or(false)
    }

    async fn curator_keeps_working(self, server: &TestServer, path: String, phase: u32) -> bool {
        let (curator, proxy) = (Curator::shared().unwrap(), server.proxy());
        let client = curator
            .connect_with_timeout(proxy.addr(), self.session)
            .await;
        hold(&client, Recipe::Mutex, &path).await;
        let read_all = async { client.read_all("/data").await == NODES };
        self.apply(&proxy, phase, read_all).await && proxy.accepted() == 1
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "scheduled: takes minutes, and needs Curator and Apache ZooKeeper"]
async fn holders_keep_working_in_the_documented_range() {
    let server = &TestServer::of_kind(Kind::Apache, Options::default());
    let admin = client(server).await;
    for n in 0..NODES {
        let create = admin.create(format!("/data/{n}"), vec![7; NODE_BYTES]);
        create.with_parents().await.unwrap();
    }
    let loads = STALL_PERCENTS.map(Load::Stall).into_iter();
    let loads: Vec<_> = loads.chain(MEGABITS.map(Load::Bulk)).collect();
    let mut failures = Vec::new();
    println!("holders that kept working, of {PHASES}, as ours/Curator's, for {loads:?}");
    for session in SESSION_SECONDS.map(Duration::from_secs) {
        let row = async |millis| {
            let round_trip = Duration::from_millis(millis);
            let cell = async |load| {
                let point = Point {
                    session,
                    round_trip,
                    load,
                };
                let path = |name, phase| format!("/{name}/{session:?}-{millis}-{load:?}-{phase}");
                let ours = (0..PHASES).map(|n| point.ours_keeps_working(server, path("a", n), n));
                let theirs =
                    (0..PHASES).map(|n| point.curator_keeps_working(server, path("b", n), n));
                let (ours, theirs) = tokio::join!(join_all(ours), join_all(theirs));
                let count = |kept: Vec<bool>| kept.into_iter().map(u32::from).sum::<u32>();
                (point, count(ours), count(theirs))
            };
            join_all(loads.iter().copied().map(cell)).await
        };
        for row in join_all(ROUND_TRIP_MILLIS.map(row)).await {
            print!("| {session:?} | {:?} |", row[0].0.round_trip);
            for (point, ours, theirs) in row {
                print!(" {ours}/{theirs} |");
                failures.extend((point.is_supported() && ours < PHASES).then_some(point));
            }
            println!();
        }
    }
    assert!(failures.is_empty(), "holders were canceled at {failures:?}");
}
