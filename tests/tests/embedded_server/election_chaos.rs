//! Leader latches in the weather of [`mutex_chaos`](super::mutex_chaos), for an hour of simulated time for each seed. Leaders hand over to anybody,
//! an operator chooses who leads next, and latches are closed and started again. Nobody works beside somebody else, tokens grow,
//! everybody leads again and again, and nothing is left behind.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use testkit::cancel::drop_after;
use testkit::scaled;
use testkit::wait::eventually;
use tests::backend::Connect as _;
use tests::simulated::SimulatedServer;
use tokio::task::JoinSet;
use tokio::time::Instant;
use zk_client::{Client, ErrorCode};
use zk_recipes::{Error, ErrorKind, Guard, LeaderLatch, LeaderObserver, LossReason};

use super::mutex_chaos::{AtWork, Log, PATH, STEP, TIMEOUT, ms, run_time, weather};

const LATCHES: u64 = 5;

struct Candidate {
    client: Client,
    id: String,
    log: Arc<Mutex<Log>>,
    handed_over: Arc<Mutex<usize>>,
    random: fastrand::Rng,
    seed: u64,
}

fn anybody(random: &mut fastrand::Rng) -> String {
    random.u64(..LATCHES).to_string()
}

/// What may come of a request to choose the next leader.
fn check(done: Result<(), Error>, seed: u64) {
    if let Err(error) = done {
        let cut_off = error.code() == Some(ErrorCode::NOT_READ_ONLY);
        let is_lost = error
            .client_error()
            .is_some_and(zk_client::Error::is_transient);
        let refused = matches!(
            error.kind(),
            ErrorKind::NotLeader | ErrorKind::ParticipantNotFound { .. }
        );
        assert!(cut_off || is_lost || refused, "{error}; seed {seed}");
    }
}

impl Candidate {
    async fn run(mut self) {
        let started = Instant::now();
        while started.elapsed() < run_time() {
            let builder = LeaderLatch::builder(&self.client, PATH).id(&self.id);
            let latch = builder.start().unwrap();
            for _ in 0..self.random.usize(1..6) {
                let term = tokio::time::timeout(STEP, latch.leadership()).await;
                let term = term.unwrap_or_else(|_| panic!("{} waits; seed {}", self.id, self.seed));
                self.lead(&latch, term.unwrap()).await;
            }
            if self.random.bool() {
                // Lost: it led until just now, in a session that ended.
                let closed = latch.close().await;
                assert!(closed.is_ok() || closed.is_err_and(|error| error.is_lost()));
            }
            tokio::time::sleep(ms(&mut self.random, 2_000)).await;
        }
    }

    async fn lead(&mut self, latch: &LeaderLatch, term: Guard) {
        let (token, time) = (term.fencing_token().get(), ms(&mut self.random, 15_000));
        let work = term.run(async {
            let _at_work = AtWork::begin(token, 1, &self.log, self.seed);
            tokio::time::sleep(time).await;
        });
        let (next, pause) = (anybody(&mut self.random), ms(&mut self.random, 15_000));
        let (asks, polls) = (self.random.u8(..4), self.random.usize(1..12));
        let hand_over = async {
            tokio::time::sleep(pause).await;
            match asks {
                0 => check(latch.hand_over(&next).await.map(drop), self.seed),
                1 => {
                    let done = drop_after(latch.hand_over(&next), polls).await;
                    check(done.map_or(Ok(()), |done| done.map(drop)), self.seed);
                }
                _ => {}
            }
        };
        let (done, ()) = tokio::join!(work, hand_over);
        match done.map_err(|error| error.kind().clone()) {
            Ok(()) => {}
            Err(ErrorKind::MayHaveExpired) => self.log.lock().unwrap().stopped += 1,
            Err(ErrorKind::Lost(LossReason::HandedOver)) => *self.handed_over.lock().unwrap() += 1,
            Err(ErrorKind::Lost(_)) => {}
            Err(other) => panic!("{other:?}; seed {}", self.seed),
        }
    }
}

#[tokio::test(start_paused = true)]
async fn an_hour_of_leader_latches_and_hand_overs() {
    let seed = testkit::seed();
    let server = SimulatedServer::start(Duration::from_millis(100));
    let (log, handed_over) = (Arc::new(Mutex::new(Log::new(1))), Arc::default());
    let (mut wires, mut candidates) = (Vec::new(), JoinSet::new());
    for number in 0..LATCHES {
        let wire = server.proxy();
        wire.latency(Duration::from_millis(1));
        let random = |salt| fastrand::Rng::with_seed(seed ^ (number << 8) ^ salt);
        let candidate = Candidate {
            client: wire.client(TIMEOUT).await,
            id: number.to_string(),
            log: Arc::clone(&log),
            handed_over: Arc::clone(&handed_over),
            random: random(2),
            seed,
        };
        candidates.spawn(candidate.run());
        let weather = tokio::spawn(weather(wire.clone(), random(1)));
        wires.push((wire, weather));
    }
    let operator = server.proxy().client(TIMEOUT).await;
    let observer = LeaderObserver::new(&operator, PATH).unwrap();
    let appoints = tokio::spawn(async move {
        let mut random = fastrand::Rng::with_seed(seed);
        loop {
            tokio::time::sleep(ms(&mut random, 60_000)).await;
            let next = observer.set_successor(&anybody(&mut random)).await;
            check(next.map(drop), seed);
        }
    });
    while let Some(done) = candidates.join_next().await {
        done.unwrap();
    }
    assert!(!appoints.is_finished());
    appoints.abort();
    for (wire, weather) in wires {
        weather.abort();
        wire.heal();
        wire.disconnect_all();
    }
    let handed_over = *handed_over.lock().unwrap();
    println!("{:?}, {handed_over} handed over", log.lock().unwrap());
    // A short run may have no successful handover.
    assert!(handed_over >= scaled(0, 11), "{handed_over}; seed {seed}");
    let left = || async {
        let children = operator.get_children(PATH).await;
        children.map_or(0, |children| children.names.len())
    };
    eventually("nothing is left", STEP, async || {
        (left().await == 0 && server.watches() == 0).then_some(())
    })
    .await;
}
