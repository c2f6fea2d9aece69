//! Chaos test for leader latches, using the network faults of [`crate::locks::simulated_chaos`].
//!
//! Each seed runs for up to an hour of simulated time. Leaders hand over leadership to random
//! participants, an operator picks successors, and latches are closed and restarted. There must
//! never be two leaders at once, fencing tokens must increase, no candidate may starve, and no
//! nodes or watches may leak.

use std::sync::Arc;
use std::time::Duration;

use testkit::cancel::drop_after;
use testkit::scaled;
use testkit::sync::Mutex;
use testkit::wait::eventually;
use tests::server::Connect as _;
use tokio::task::JoinSet;
use tokio::time::Instant;
use zk_client::{Client, ErrorCode};
use zk_recipes::error::{ElectionError, ErrorKind};
use zk_recipes::guard::LossReason;
use zk_recipes::leader::LeaderObserver;
use zk_recipes::{Error, Guard, LeaderLatch};

use crate::locks::helpers::simulated_server;
use crate::locks::simulated_chaos::{
    CriticalSection, History, PATH, STEP_TIMEOUT, TIMEOUT, network_faults, random_millis, run_time,
};

const LATCHES: u64 = 5;

struct Candidate {
    client: Client,
    id: String,
    history: Arc<Mutex<History>>,
    handovers: Arc<Mutex<usize>>,
    rng: fastrand::Rng,
    seed: u64,
}

fn random_id(rng: &mut fastrand::Rng) -> String {
    rng.u64(..LATCHES).to_string()
}

/// Asserts that a handover request either succeeded or returned one of the expected errors.
fn check_handover(result: Result<(), Error>, seed: u64) {
    if let Err(error) = result {
        let is_read_only = error.code() == Some(ErrorCode::NOT_READ_ONLY);
        let is_transient = error
            .client_error()
            .is_some_and(zk_client::Error::is_transient);
        let is_rejected = matches!(
            error.kind(),
            ErrorKind::Election(ElectionError::NotLeader)
                | ErrorKind::Election(ElectionError::ParticipantNotFound { .. })
        );
        assert!(
            is_read_only || is_transient || is_rejected,
            "{error}; seed {seed}"
        );
    }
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
        let next = random_id(&mut self.rng);
        let delay = random_millis(&mut self.rng, 15_000);
        let (action, polls) = (self.rng.u8(..4), self.rng.usize(1..12));
        let hand_over = async {
            tokio::time::sleep(delay).await;
            match action {
                0 => check_handover(latch.hand_over(&next).await.map(drop), self.seed),
                1 => {
                    let result = drop_after(latch.hand_over(&next), polls).await;
                    check_handover(result.map_or(Ok(()), |result| result.map(drop)), self.seed);
                }
                _ => {}
            }
        };
        let (result, ()) = tokio::join!(work, hand_over);
        match result.map_err(|error| error.kind().clone()) {
            Ok(()) => {}
            Err(ErrorKind::MayHaveExpired) => self.history.lock().interrupted += 1,
            Err(ErrorKind::Lost(LossReason::HandedOver)) => *self.handovers.lock() += 1,
            Err(ErrorKind::Lost(_)) => {}
            Err(other) => panic!("{other:?}; seed {}", self.seed),
        }
    }
}

#[tokio::test(start_paused = true)]
async fn leader_latch_terms_never_overlap_under_chaos() {
    let seed = testkit::seed();
    let server = simulated_server();
    let (history, handovers) = (Arc::new(Mutex::new(History::new(1))), Arc::default());
    let (mut proxies, mut candidates) = (Vec::new(), JoinSet::new());
    for index in 0..LATCHES {
        let proxy = server.proxy();
        proxy.latency(Duration::from_millis(1));
        let rng = |salt| fastrand::Rng::with_seed(seed ^ (index << 8) ^ salt);
        let candidate = Candidate {
            client: proxy.client(TIMEOUT).await,
            id: index.to_string(),
            history: Arc::clone(&history),
            handovers: Arc::clone(&handovers),
            rng: rng(2),
            seed,
        };
        candidates.spawn(candidate.run());
        let fault_task = tokio::spawn(network_faults(proxy.clone(), rng(1)));
        proxies.push((proxy, fault_task));
    }
    let operator = server.proxy().client(TIMEOUT).await;
    let observer = LeaderObserver::new(&operator, PATH).unwrap();
    let operator_task = tokio::spawn(async move {
        let mut rng = fastrand::Rng::with_seed(seed);
        loop {
            tokio::time::sleep(random_millis(&mut rng, 60_000)).await;
            let next = observer.set_successor(&random_id(&mut rng)).await;
            check_handover(next.map(drop), seed);
        }
    });
    candidates.join_all().await;
    assert!(!operator_task.is_finished());
    operator_task.abort();
    for (proxy, fault_task) in proxies {
        fault_task.abort();
        proxy.heal();
        proxy.disconnect_all();
    }
    let handovers = *handovers.lock();
    println!("{:?}, {handovers} successful handovers", history.lock());
    // A short run may have no successful handover.
    assert!(handovers >= scaled(0, 11), "{handovers}; seed {seed}");
    let remaining = || async {
        let children = operator.get_children(PATH).await;
        children.map_or(0, |children| children.names.len())
    };
    eventually(
        "all nodes and watches are removed",
        STEP_TIMEOUT,
        async || (remaining().await == 0 && server.watches() == 0).then_some(()),
    )
    .await;
}
