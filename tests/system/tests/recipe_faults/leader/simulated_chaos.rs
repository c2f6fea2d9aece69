//! Chaos test for leader latches, using the network faults of [`crate::locks::simulated_chaos`].
//!
//! Each seed runs for up to an hour of simulated time. Leaders resign, and latches are closed and
//! restarted. There must never be two leaders at once, fencing tokens must increase, no candidate
//! may starve, and no nodes or watches may leak.

use std::sync::Arc;
use std::time::Duration;

use testkit::scaled;
use testkit::sync::Mutex;
use testkit::wait::eventually;
use tests::recipe_support::locks::simulated_server;
use tests::server::Connect as _;
use tokio::task::JoinSet;
use tokio::time::Instant;
use zk_client::Client;
use zk_recipes::error::ErrorKind;
use zk_recipes::guard::LossReason;
use zk_recipes::{Guard, LeaderLatch};

use crate::locks::simulated_chaos::{
    CriticalSection, History, PATH, STEP_TIMEOUT, TIMEOUT, network_faults, random_millis, run_time,
};

const LATCHES: u64 = 5;

struct Candidate {
    client: Client,
    id: String,
    history: Arc<Mutex<History>>,
    resignations: Arc<Mutex<usize>>,
    rng: fastrand::Rng,
    seed: u64,
}

impl Candidate {
    async fn run(mut self) {
        let started = Instant::now();
        while started.elapsed() < run_time() {
            let builder = LeaderLatch::builder(&self.client, PATH).id(&self.id);
            let latch = builder.start().unwrap();
            for _ in 0..self.rng.usize(1..6) {
                let term = tokio::time::timeout(STEP_TIMEOUT, latch.leadership()).await;
                let (id, seed) = (&self.id, self.seed);
                let term = term.unwrap_or_else(|_| panic!("candidate {id} starved; seed {seed}"));
                self.lead(&latch, term.unwrap()).await;
            }
            if self.rng.bool() {
                // `close` reports lost leadership if the latch was the leader when its session
                // expired. In an outage, it stops waiting and finishes in the background.
                if let Err(error) = latch.close().await {
                    assert!(error.is_lost() || error.is_unreachable(), "{error}");
                }
            }
            tokio::time::sleep(random_millis(&mut self.rng, 2_000)).await;
        }
    }

    async fn lead(&mut self, latch: &LeaderLatch, term: Guard) {
        let token = term.fencing_token().get();
        let duration = random_millis(&mut self.rng, 15_000);
        let work = term.run(async {
            let _section = CriticalSection::enter(token, 1, &self.history, self.seed);
            tokio::time::sleep(duration).await;
        });
        let delay = random_millis(&mut self.rng, 15_000);
        let resign = async {
            tokio::time::sleep(delay).await;
            if self.rng.bool() {
                latch.resign();
            }
        };
        let (result, ()) = tokio::join!(work, resign);
        match result.map_err(|error| error.kind().clone()) {
            Ok(()) => {}
            Err(ErrorKind::MayHaveExpired) => self.history.lock().interrupted += 1,
            Err(ErrorKind::Lost(LossReason::Resigned)) => *self.resignations.lock() += 1,
            Err(ErrorKind::Lost(_)) => {}
            Err(other) => panic!("{other:?}; seed {}", self.seed),
        }
    }
}

#[tokio::test(start_paused = true)]
async fn leader_latch_terms_never_overlap_under_chaos() {
    let seed = testkit::seed();
    let server = simulated_server();
    let (history, resignations) = (Arc::new(Mutex::new(History::new(1))), Arc::default());
    let (mut proxies, mut candidates) = (Vec::new(), JoinSet::new());
    for index in 0..LATCHES {
        let proxy = server.proxy();
        proxy.latency(Duration::from_millis(1));
        let rng = |salt| fastrand::Rng::with_seed(seed ^ (index << 8) ^ salt);
        let candidate = Candidate {
            client: proxy.client(TIMEOUT).await,
            id: index.to_string(),
            history: Arc::clone(&history),
            resignations: Arc::clone(&resignations),
            rng: rng(2),
            seed,
        };
        candidates.spawn(candidate.run());
        let fault_task = tokio::spawn(network_faults(proxy.clone(), rng(1)));
        proxies.push((proxy, fault_task));
    }
    let observer = server.proxy().client(TIMEOUT).await;
    candidates.join_all().await;
    for (proxy, fault_task) in proxies {
        fault_task.abort();
        proxy.heal();
        proxy.disconnect_all();
    }
    let resignations = *resignations.lock();
    println!("{:?}, {resignations} resignations", history.lock());
    // A short run may have no resignation.
    assert!(resignations >= scaled(0, 11), "{resignations}; seed {seed}");
    let remaining = || async {
        let children = observer.get_children(PATH).await;
        children.map_or(0, |children| children.names.len())
    };
    eventually(
        "all nodes and watches are removed",
        STEP_TIMEOUT,
        async || (remaining().await == 0 && server.watches() == 0).then_some(()),
    )
    .await;
}
