//! Two-phase commit in simulated time.
//!
//! The chaos test runs for up to an hour of simulated time. Services lose their connections and
//! sessions, and are killed and restarted at random points. All services must record the same
//! decisions, and no pending work may remain.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use testkit::cancel::drop_after;
use testkit::proxy::{Proxy, RequestFate};
use testkit::wait::eventually;
use testkit::{scaled, seed};
use tests::recipe_fixture::stable_request_count;
use tests::recipe_support::two_phase_commit::next_vote_request;
use tests::recipe_support::{TICK, assert_unreachable, child_names, next_ok, ok, simulate};
use tests::server::{Connect as _, TestServer};
use tokio::task::JoinSet;
use tokio::time::Instant;
use zk_client::retry::RetryForever;
use zk_client::{Acl, Client, OpCode, Outcome};
use zk_recipes::Error;
use zk_recipes::two_phase_commit::{
    TransactionCoordinator, TransactionDecision, TransactionParticipant, TransactionTask,
};

use crate::locks::simulated_chaos::{network_faults, random_millis, run_time};

const PATH: &str = "/shop";
const NAMES: [&str; 3] = ["bank", "orders", "stock"];
const SESSION_TIMEOUT: Duration = Duration::from_secs(9);
/// Upper bound on the duration of one step, including any outages that delay it.
const STEP_TIMEOUT: Duration = Duration::from_secs(900);
const TRANSACTION_TIMEOUT: Duration = Duration::from_secs(20);

/// The services' durable state, which survives restarts.
#[derive(Debug, Default)]
struct DurableState {
    started: usize,
    prepared: BTreeSet<(&'static str, String)>,
    decided: BTreeMap<String, TransactionDecision>,
}

impl DurableState {
    /// Records a transaction's decision. Asserts that it matches any decision recorded earlier and,
    /// for a commit, that every participant had prepared the transaction.
    fn record_decision(&mut self, id: &str, decision: &TransactionDecision, seed: u64) {
        let recorded = self.decided.entry(id.to_owned());
        let recorded = recorded.or_insert_with(|| decision.clone());
        assert_eq!(recorded, decision, "{id}; seed {seed}");
        let prepared = |name| self.prepared.contains(&(name, id.to_owned()));
        let is_valid = !decision.is_committed() || NAMES.into_iter().all(prepared);
        assert!(is_valid, "{id}; seed {seed}");
    }
}

struct Service {
    proxy: Proxy,
    state: Arc<Mutex<DurableState>>,
    rng: fastrand::Rng,
    seed: u64,
}

impl Service {
    async fn client(&self) -> Client {
        loop {
            let client = self.proxy.builder(SESSION_TIMEOUT).allow_read_only();
            if let Ok(client) = client.connect().await {
                // The outages last longer than the default retry policy allows.
                return client.with_retry(RetryForever::new(Duration::from_millis(20)));
            }
        }
    }

    fn record_decision(&self, id: &str, decision: &TransactionDecision) {
        let mut state = self.state.lock().unwrap();
        state.record_decision(id, decision, self.seed);
    }

    /// Runs a participant, repeatedly killing it at a random await point and restarting it.
    async fn run_participant(mut self, name: &'static str) {
        loop {
            let client = self.client().await;
            for _ in 0..self.rng.u8(1..4) {
                let polls = self.rng.usize(1..200);
                if let Some(result) = drop_after(self.serve(&client, name), polls).await {
                    panic!("{result:?}; seed {}", self.seed);
                }
            }
        }
    }

    async fn serve(&mut self, client: &Client, name: &'static str) -> Result<(), Error> {
        let mut tasks = TransactionParticipant::start(client, PATH, name)?;
        while let Some(task) = tasks.next().await.transpose()? {
            match task {
                TransactionTask::Vote(vote) => {
                    let prepared = (name, vote.id().to_owned());
                    let is_prepared = self.state.lock().unwrap().prepared.contains(&prepared);
                    if !is_prepared && self.rng.u8(..10) == 0 {
                        vote.no("none left").await?;
                        continue;
                    }
                    self.state.lock().unwrap().prepared.insert(prepared);
                    tokio::time::sleep(random_millis(&mut self.rng, 3_000)).await;
                    vote.yes().await?;
                }
                TransactionTask::Apply(decided) => {
                    self.record_decision(decided.id(), decided.decision());
                    decided.mark_applied().await?;
                }
            }
        }
        Ok(())
    }

    /// Runs the coordinator, killing and restarting it at random, until the run is over and every
    /// transaction is decided.
    async fn run_coordinator(mut self) {
        let started = Instant::now();
        loop {
            let client = self.client().await;
            let is_draining = started.elapsed() > run_time();
            let polls = match is_draining {
                true => usize::MAX,
                false => self.rng.usize(1..200),
            };
            let result = drop_after(self.run_transactions(&client, is_draining), polls).await;
            match result.transpose() {
                Ok(Some(())) if is_draining => return,
                Ok(_) => {}
                Err(error) => panic!("{error}; seed {}", self.seed),
            }
        }
    }

    /// Finishes the transactions left by a previous coordinator, then starts new ones in a loop.
    async fn run_transactions(&mut self, client: &Client, is_draining: bool) -> Result<(), Error> {
        let coordinator = TransactionCoordinator::new(client, PATH)?;
        loop {
            for transaction in coordinator.unfinished().await? {
                let decision = transaction.decision().await?;
                self.record_decision(transaction.id(), &decision);
                transaction.finish().await?;
            }
            if is_draining {
                return Ok(());
            }
            tokio::time::sleep(random_millis(&mut self.rng, 10_000)).await;
            let id = {
                let mut state = self.state.lock().unwrap();
                state.started += 1;
                state.started.to_string()
            };
            let mut transaction = coordinator.begin(&id).timeout(TRANSACTION_TIMEOUT);
            for name in NAMES {
                transaction = transaction.participant(name, "");
            }
            transaction.start().await?;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn decisions_agree_despite_crashes_and_network_faults() {
    let seed = seed();
    let server = TestServer::simulated(TICK);
    let state = Arc::new(Mutex::new(DurableState::default()));
    let (mut fault_tasks, mut participants) = (JoinSet::new(), JoinSet::new());
    let mut service = |number: u64| {
        let proxy = server.proxy();
        proxy.latency(Duration::from_millis(1));
        let mut rng = fastrand::Rng::with_seed(seed ^ (number << 8));
        fault_tasks.spawn(network_faults(proxy.clone(), rng.fork()));
        Service {
            proxy,
            state: Arc::clone(&state),
            rng,
            seed,
        }
    };
    for (number, name) in (1..).zip(NAMES) {
        participants.spawn(service(number).run_participant(name));
    }
    let coordinator = service(0).run_coordinator();
    let finished = tokio::time::timeout(run_time() + STEP_TIMEOUT, coordinator).await;
    assert!(finished.is_ok(), "the coordinator hung; seed {seed}");

    let watcher: Client = server.proxy().client(SESSION_TIMEOUT).await;
    eventually("all decisions are applied", STEP_TIMEOUT, async || {
        for name in NAMES {
            let inbox = format!("{PATH}/participants/{name}");
            if !child_names(&watcher, &inbox).await.is_empty() {
                return None;
            }
        }
        Some(())
    })
    .await;
    // Propagate the panic if a participant failed.
    if let Some(result) = participants.try_join_next() {
        result.unwrap();
    }
    participants.shutdown().await;
    fault_tasks.shutdown().await;
    let decided = std::mem::take(&mut state.lock().unwrap().decided);
    let committed = decided.values().filter(|decision| decision.is_committed());
    let committed = committed.count();
    assert!(committed > scaled(2, 20), "{committed}; seed {seed}");
    assert!(decided.len() > committed, "seed {seed}");
}

async fn unfinished_ids(coordinator: &TransactionCoordinator) -> Vec<String> {
    let unfinished = coordinator.unfinished().await.unwrap();
    unfinished.iter().map(|open| open.id().to_owned()).collect()
}

#[tokio::test(start_paused = true)]
async fn invalid_or_unreadable_transaction_affects_only_itself() {
    let (_server, proxy, client) = simulate(TICK, SESSION_TIMEOUT).await;
    let coordinator = TransactionCoordinator::new(&client, PATH).unwrap();
    let begin = |id, seconds| {
        let transaction = coordinator.begin(id).participant("stock", "");
        transaction.timeout(Duration::from_secs(seconds)).start()
    };
    for (id, seconds) in [("invalid", 1), ("hidden", 1), ("good", 2)] {
        begin(id, seconds).await.unwrap();
    }
    let owner = proxy.client(SESSION_TIMEOUT).await;
    owner.add_auth("digest", "bob:secret").await.unwrap();
    let private = || vec![Acl::creator_all()];
    ok(owner.set_data("/shop/transactions/invalid", "text")).await;
    ok(owner.set_acl("/shop/transactions/hidden", private())).await;
    ok(owner.create("/shop/participants/stock/text", "text")).await;
    let hidden = owner.create("/shop/participants/stock/hidden", "");
    hidden.acl(private()).await.unwrap();

    assert_eq!(unfinished_ids(&coordinator).await, ["good"]);
    let mut tasks = TransactionParticipant::start(&client, PATH, "stock").unwrap();
    for id in ["invalid", "hidden", "good"] {
        assert_eq!(next_vote_request(&mut tasks).await.id(), id);
    }
    // The participant cannot abort the first two transactions, but still aborts the third.
    let task = next_ok(tasks.next()).await;
    let is_good = matches!(&task, TransactionTask::Apply(decided) if decided.id() == "good");
    assert!(is_good, "{task:?}");
}

#[tokio::test(start_paused = true)]
async fn new_transaction_costs_participant_one_request_regardless_of_backlog() {
    let backlog: usize = scaled(200, 1_000);
    let server = TestServer::simulated(TICK);
    let (client, proxy) = (server.proxy().client(SESSION_TIMEOUT).await, server.proxy());
    let coordinator = TransactionCoordinator::new(&client, PATH).unwrap();
    let begin = |id: usize| {
        let transaction = coordinator.begin(&id.to_string());
        transaction.participant("stock", "").start()
    };
    for id in 0..backlog {
        begin(id).await.unwrap();
    }
    let participant = proxy.client(SESSION_TIMEOUT).await;
    let mut tasks = TransactionParticipant::start(&participant, PATH, "stock").unwrap();
    for id in 0..backlog {
        assert_eq!(next_vote_request(&mut tasks).await.id(), id.to_string());
    }
    let before = stable_request_count(&participant, &proxy).await;
    begin(backlog).await.unwrap();
    assert_eq!(
        next_vote_request(&mut tasks).await.id(),
        backlog.to_string()
    );
    assert_eq!(stable_request_count(&participant, &proxy).await - before, 1);
}

#[tokio::test(start_paused = true)]
async fn start_reports_whether_transaction_may_exist_after_outage() {
    let (_server, proxy, client) = simulate(TICK, SESSION_TIMEOUT).await;
    let coordinator = TransactionCoordinator::new(&client, PATH).unwrap();
    let begin = |id| coordinator.begin(id).participant("stock", "").start();
    begin("first").await.unwrap();
    proxy.refuse(true);
    proxy.disconnect_at_request(OpCode::MULTI, 1, RequestFate::Delivered);
    for (id, outcome) in [("sent", Outcome::Unknown), ("unsent", Outcome::NotDone)] {
        assert_unreachable(&begin(id).await.unwrap_err(), outcome);
    }
    proxy.refuse(false);
    assert_eq!(unfinished_ids(&coordinator).await, ["first", "sent"]);
}
