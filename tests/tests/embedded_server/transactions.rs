//! Two-phase commit and everything at once: services are killed and started again at any moment, and lose connections and sessions, for an hour
//! of simulated time. Their books agree, and nothing is left behind.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use testkit::cancel::drop_after;
use testkit::proxy::Proxy;
use testkit::scaled;
use testkit::wait::eventually;
use tests::backend::Connect as _;
use tests::simulated::SimulatedServer;
use tokio::task::JoinSet;
use tokio::time::Instant;
use zk_client::Client;
use zk_recipes::{
    AbortReason, Error, TransactionCoordinator, TransactionDecision, TransactionParticipant,
    TransactionTask,
};

use super::mutex_chaos::run_time;

use super::mutex_chaos::{ms, weather};
use testkit::seed;

const PATH: &str = "/shop";
const NAMES: [&str; 3] = ["bank", "orders", "stock"];
const TIMEOUT: Duration = Duration::from_secs(9);
/// No step takes longer: all outages before it.
const STEP: Duration = Duration::from_secs(900);
const TIME_LIMIT: Duration = Duration::from_secs(20);

/// What the services have on their disks.
#[derive(Debug, Default)]
struct Disks {
    begun: usize,
    prepared: BTreeSet<(&'static str, String)>,
    decided: BTreeMap<String, TransactionDecision>,
}

impl Disks {
    /// Somebody is told a decision: it is that of all others, and of the last time.
    fn decide(&mut self, id: &str, decision: &TransactionDecision, seed: u64) {
        let before = self.decided.entry(id.to_owned());
        let before = before.or_insert_with(|| decision.clone());
        assert_eq!(before, decision, "{id}; seed {seed}");
        let prepared = |name| self.prepared.contains(&(name, id.to_owned()));
        let all = NAMES.into_iter().all(prepared);
        assert!(all || !decision.is_committed(), "{id}; seed {seed}");
    }
}

struct Service {
    wire: Proxy,
    disks: Arc<Mutex<Disks>>,
    random: fastrand::Rng,
    seed: u64,
}

impl Service {
    async fn client(&self) -> Client {
        loop {
            let client = self.wire.builder(TIMEOUT).allow_read_only(true);
            if let Ok(client) = client.connect().await {
                return client;
            }
        }
    }

    fn decide(&self, id: &str, decision: &TransactionDecision) {
        let mut disks = self.disks.lock().unwrap();
        disks.decide(id, decision, self.seed);
    }

    /// One process after the other, each of which ends anywhere.
    async fn take_part(mut self, name: &'static str) {
        loop {
            let client = self.client().await;
            for _ in 0..self.random.u8(1..4) {
                let polls = self.random.usize(1..200);
                if let Some(ended) = drop_after(self.serve(&client, name), polls).await {
                    panic!("{ended:?}; seed {}", self.seed);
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
                    let is_prepared = self.disks.lock().unwrap().prepared.contains(&prepared);
                    if !is_prepared && self.random.u8(..10) == 0 {
                        vote.no("none left").await?;
                        continue;
                    }
                    self.disks.lock().unwrap().prepared.insert(prepared);
                    tokio::time::sleep(ms(&mut self.random, 3_000)).await;
                    vote.yes().await?;
                }
                TransactionTask::Apply(decided) => {
                    self.decide(decided.id(), decided.decision());
                    decided.mark_applied().await?;
                }
            }
        }
        Ok(())
    }

    /// The same for the coordinator, until the hour is over and everything is decided.
    async fn coordinate(mut self) {
        let started = Instant::now();
        loop {
            let client = self.client().await;
            let is_over = started.elapsed() > run_time();
            let polls = match is_over {
                true => usize::MAX,
                false => self.random.usize(1..200),
            };
            let ended = drop_after(self.begin(&client, is_over), polls).await;
            match ended.transpose() {
                Ok(Some(())) if is_over => return,
                Ok(_) => {}
                Err(error) => panic!("{error}; seed {}", self.seed),
            }
        }
    }

    /// Ends what an earlier process has begun, and after that begins one transaction after the other.
    async fn begin(&mut self, client: &Client, is_over: bool) -> Result<(), Error> {
        let coordinator = TransactionCoordinator::new(client, PATH)?;
        loop {
            for transaction in coordinator.unfinished().await? {
                let decision = transaction.decision().await?;
                self.decide(transaction.id(), &decision);
                transaction.finish().await?;
            }
            if is_over {
                return Ok(());
            }
            tokio::time::sleep(ms(&mut self.random, 10_000)).await;
            let id = {
                let mut disks = self.disks.lock().unwrap();
                disks.begun += 1;
                disks.begun.to_string()
            };
            let mut transaction = coordinator.begin(&id).timeout(TIME_LIMIT);
            for name in NAMES {
                transaction = transaction.participant(name, "");
            }
            transaction.start().await?;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn an_hour_of_transactions() {
    let seed = seed();
    let server = SimulatedServer::start(Duration::from_millis(100));
    let disks = Arc::new(Mutex::new(Disks::default()));
    let (mut weathers, mut participants) = (JoinSet::new(), JoinSet::new());
    let mut service = |number: u64| {
        let wire = server.proxy();
        wire.latency(Duration::from_millis(1));
        let mut random = fastrand::Rng::with_seed(seed ^ (number << 8));
        weathers.spawn(weather(wire.clone(), random.fork()));
        Service {
            wire,
            disks: Arc::clone(&disks),
            random,
            seed,
        }
    };
    for (number, name) in (1..).zip(NAMES) {
        participants.spawn(service(number).take_part(name));
    }
    let coordinator = tokio::time::timeout(run_time() + STEP, service(0).coordinate()).await;
    assert!(coordinator.is_ok(), "the coordinator hangs; seed {seed}");

    let watcher: Client = server.proxy().client(TIMEOUT).await;
    eventually("all have applied everything", STEP, async || {
        for name in NAMES {
            match watcher
                .get_children(format!("{PATH}/participants/{name}"))
                .await
            {
                Ok(list) if !list.names.is_empty() => return None,
                Err(error) if !error.is_no_node() => panic!("{error}"),
                _ => {}
            }
        }
        Some(())
    })
    .await;
    // A participant that has failed says why.
    if let Some(ended) = participants.try_join_next() {
        ended.unwrap();
    }
    participants.shutdown().await;
    weathers.shutdown().await;
    let decided = std::mem::take(&mut disks.lock().unwrap().decided);
    let count = |wanted: fn(&TransactionDecision) -> bool| {
        decided.values().filter(|decision| wanted(decision)).count()
    };
    let committed = count(TransactionDecision::is_committed);
    let late = |decision: &TransactionDecision| {
        matches!(
            decision,
            TransactionDecision::Aborted(AbortReason::TimedOut { .. })
        )
    };
    let late = count(late);
    println!("{committed} of {} committed, {late} late", decided.len());
    assert!(
        committed > scaled(2, 20),
        "{committed} committed; seed {seed}"
    );
    assert!(decided.len() > committed, "seed {seed}");
}
