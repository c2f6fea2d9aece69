//! Runs the callers of a row against a simulated server, and records how their calls end.
//!
//! Each source of calls has a generator of its own, so a change to the SDK does not change when the
//! calls arrive or how long they hold.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use fastrand::Rng;
use testkit::sync::Mutex;
use tests::recipe_support::locks::simulated_server;
use tests::server::{Connect as _, TestServer};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};
use zk_client::Client;
use zk_recipes::DistributedQueue;

use crate::figures::{KindFigures, RowFigures};
use crate::mix::{Arrivals, Kind, Recipe, Row};
use crate::target::{PATH, Target, new_resource};

/// Long enough that no quorum heartbeats are sent.
const SESSION_TIMEOUT: Duration = Duration::from_secs(36_000);
/// How often to check whether the counted calls have ended.
const DRAIN_INTERVAL: Duration = Duration::from_millis(10);

/// A call that has started in the window.
struct Record {
    started: Instant,
    end: End,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum End {
    Pending,
    TimedOut,
    Served { wait: Duration },
}

/// The callers of one kind.
struct Callers {
    kind: Kind,
    targets: Vec<Target>,
    resource: Arc<Semaphore>,
    window: Range<Instant>,
    records: Mutex<Vec<Record>>,
}

/// Runs `row`, and panics if its recipe has too many holders or a call fails with an error.
pub(crate) async fn run(row: &Row, seed: u64) -> RowFigures {
    let server = simulated_server();
    let observer = server.client(SESSION_TIMEOUT).await;
    let targets = connect_kinds(&server, row).await;
    let mut tasks = JoinSet::new();
    if let Recipe::Queue { prefetch, .. } = row.recipe {
        let client = connect(&server, row.round_trip).await;
        tasks.spawn(consume(client, prefetch));
    }

    let start = Instant::now() + row.window / 4;
    let window = start..start + row.window;
    let resource = new_resource(row.recipe);
    let mut rng = Rng::with_seed(seed);
    let mut kinds = Vec::new();
    for kind in &row.kinds {
        let callers = Arc::new(Callers {
            kind: *kind,
            targets: targets[kind.name].clone(),
            resource: Arc::clone(&resource),
            window: window.clone(),
            records: Mutex::default(),
        });
        callers.start(&mut tasks, rng.fork());
        kinds.push(callers);
    }

    let measure = async {
        sleep_until(window.start).await;
        let first_zxid = next_zxid(&observer).await;
        let peak_items = watch_until(&observer, row, window.end).await;
        let transactions = next_zxid(&observer).await - first_zxid - 1;
        let deadline = window.end + row.window;
        while Instant::now() < deadline && kinds.iter().any(|kind| kind.has_pending_call()) {
            sleep(DRAIN_INTERVAL).await;
        }
        RowFigures {
            window: row.window,
            transactions,
            peak_items,
            kinds: kinds.iter().map(|kind| kind.figures()).collect(),
        }
    };
    tokio::select! {
        biased;
        Some(ended) = tasks.join_next() => panic!("a caller has ended: {ended:?}"),
        figures = measure => figures,
    }
}

async fn connect(server: &TestServer, round_trip: Duration) -> Client {
    let proxy = server.proxy();
    proxy.latency(round_trip / 2);
    proxy.client(SESSION_TIMEOUT).await
}

/// Returns the instances of each kind, one for each of its clients.
async fn connect_kinds(server: &TestServer, row: &Row) -> BTreeMap<&'static str, Vec<Target>> {
    let mut kinds = BTreeMap::<_, Vec<Target>>::new();
    for kind in &row.kinds {
        let mut targets = Vec::new();
        if let Some(host) = kind.host {
            targets.extend_from_slice(&kinds[host][..kind.clients]);
        }
        while targets.len() < kind.clients {
            let client = connect(server, kind.round_trip.unwrap_or(row.round_trip)).await;
            targets.push(Target::new(&client, row.recipe, kind.limit));
        }
        assert!(kinds.insert(kind.name, targets).is_none(), "{}", kind.name);
    }
    kinds
}

async fn consume(client: Client, prefetch: usize) {
    let builder = DistributedQueue::builder(&client, PATH).prefetch(prefetch);
    let mut consumer = builder.build().unwrap().consume();
    while let Some(delivery) = consumer.next().await {
        delivery.unwrap().ack_in_background();
    }
}

/// Commits a transaction, and returns its zxid.
async fn next_zxid(observer: &Client) -> i64 {
    observer.set_data("/", "").await.unwrap().mzxid.0
}

/// Waits until `end`. For a queue, returns the most items that it has had.
async fn watch_until(observer: &Client, row: &Row, end: Instant) -> Option<i32> {
    let mut peak = None;
    if let Recipe::Queue { .. } = row.recipe {
        // The consumer needs longer than a round trip to remove an item.
        while Instant::now() + row.round_trip <= end {
            let stat = observer.exists(PATH).await.unwrap();
            peak = peak.max(stat.map(|stat| stat.num_children));
            sleep(row.round_trip).await;
        }
    }
    sleep_until(end).await;
    peak
}

impl Callers {
    /// Spawns the sources of this kind's calls, which end only with a panic.
    fn start(self: &Arc<Self>, tasks: &mut JoinSet<()>, mut rng: Rng) {
        let clients = self.targets.len();
        match self.kind.arrivals {
            Arrivals::Rate(rate) => {
                let mut pauses = rng.fork();
                let pause = move || Duration::from_secs_f64(-(1.0 - pauses.f64()).ln() / rate);
                let mut picks = rng.fork();
                let pick = move || picks.usize(..clients);
                let pauses = std::iter::repeat_with(pause);
                tasks.spawn(Arc::clone(self).arrive(pauses, std::iter::repeat_with(pick), rng));
            }
            Arrivals::Every(period) => {
                let phase = period.mul_f64(rng.f64());
                let pauses = std::iter::once(phase).chain(std::iter::repeat(period));
                tasks.spawn(Arc::clone(self).arrive(pauses, (0..clients).cycle(), rng));
            }
            Arrivals::Tasks(count) => {
                for client in (0..clients).cycle().take(clients * count) {
                    let (callers, mut rng) = (Arc::clone(self), rng.fork());
                    tasks.spawn(async move {
                        loop {
                            callers.call(client, callers.kind.next_hold(&mut rng)).await;
                        }
                    });
                }
            }
        }
    }

    /// Starts a burst of calls after each of `pauses`, whether or not earlier calls have ended.
    async fn arrive(
        self: Arc<Self>,
        pauses: impl Iterator<Item = Duration>,
        mut clients: impl Iterator<Item = usize>,
        mut rng: Rng,
    ) {
        let mut calls = JoinSet::new();
        let mut arrival = Instant::now();
        for pause in pauses {
            arrival += pause;
            loop {
                tokio::select! {
                    biased;
                    Some(ended) = calls.join_next() => ended.unwrap(),
                    () = sleep_until(arrival) => break,
                }
            }
            for client in clients.by_ref().take(self.kind.burst) {
                let (callers, hold) = (Arc::clone(&self), self.kind.next_hold(&mut rng));
                calls.spawn(async move { callers.call(client, hold).await });
            }
        }
    }

    async fn call(&self, client: usize, hold: Duration) {
        let started = Instant::now();
        let index = self.window.contains(&started).then(|| {
            let mut records = self.records.lock();
            let end = End::Pending;
            records.push(Record { started, end });
            records.len() - 1
        });
        let Kind { call, timeout, .. } = self.kind;
        let wait = self.targets[client].call(call, timeout, hold, &self.resource);
        let end = wait
            .await
            .map_or(End::TimedOut, |wait| End::Served { wait });
        if let Some(index) = index {
            self.records.lock()[index].end = end;
        }
    }

    fn has_pending_call(&self) -> bool {
        let records = self.records.lock();
        records.iter().any(|record| record.end == End::Pending)
    }

    fn figures(&self) -> KindFigures {
        let records = self.records.lock();
        let waits = records.iter().filter_map(|record| match record.end {
            // Otherwise a call that starves would shorten the longest wait.
            End::Pending => Some(record.started.elapsed()),
            End::Served { wait } => Some(wait),
            End::TimedOut => None,
        });
        let mut waits: Vec<_> = waits.map(|wait| wait.as_millis()).collect();
        waits.sort_unstable();
        let is_served = |record: &&Record| matches!(record.end, End::Served { .. });
        KindFigures {
            name: self.kind.name.to_owned(),
            calls: records.len(),
            served: records.iter().filter(is_served).count(),
            median_ms: waits.get(waits.len() / 2).copied(),
            longest_ms: waits.last().copied(),
        }
    }
}
