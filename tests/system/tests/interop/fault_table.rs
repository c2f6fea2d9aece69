//! Runs the faults of the testing guide on `ZkEnsemble` and on three Apache members.
//!
//! Both must give the outcomes in one table, so that a user's assertion holds on both or on neither.
//! The settings are those of production: `tickTime=2000`, `initLimit=10` and `syncLimit=5`.

use std::future::pending;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use system::mixed::{Kind, MixedEnsemble};
use testkit::apache::Distribution;
use testkit::proxy::{Direction, Proxy};
use tokio::task::JoinHandle;
use tokio::time::sleep;
use zk_client::__private::ClientExt as _;
use zk_client::{Client, ClientBuilder, SessionId};
use zk_recipes::InterProcessMutex;
use zk_server_lite::{Network, ZkEnsemble, ZkEnsembleBuilder, run_seeded};

use Fault::*;
use Outcome::*;

const MEMBERS: usize = 3;
/// Both kinds of ensemble start with this leader.
const LEADER: usize = 2;
const FOLLOWER: usize = 0;
const OTHER_FOLLOWER: usize = 1;

const TICK: Duration = Duration::from_secs(2);
const SHORT_SESSION: Duration = Duration::from_secs(10);
const LONG_SESSION: Duration = Duration::from_secs(40);
/// Far from `syncLimit`, and from both session timeouts.
const FAULT_TIME: Duration = Duration::from_secs(20);
/// Lets a late consequence of a fault show, such as the expiry of a short session.
const RECOVERY_TIME: Duration = Duration::from_secs(15);
const LATENCY: Duration = Duration::from_millis(200);
/// The number of Apache ensembles that run at once.
const CONCURRENT_ENSEMBLES: usize = 3;

#[derive(Clone, Copy, Debug)]
enum Fault {
    Kill(usize),
    Wipe(usize),
    Pause(usize),
    /// Partitions a member from the other members.
    Isolate(usize),
    /// Stops the messages from a member to the other members.
    Mute(usize),
    /// Stops the messages from the other members to a member.
    Deafen(usize),
    MemberLatency,
    DisconnectClientsFrom(usize),
    DisconnectClients,
    ClientLatency,
}

/// What happens to a lock holder.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Outcome {
    /// The work continues.
    Works,
    /// The work is canceled, but the session survives.
    Canceled,
    /// The work is canceled, and the session is lost.
    Expired,
}

/// A fault, and the possible outcomes for a short session on any member. Long sessions keep working
/// through every fault.
type Row = (Fault, &'static [Outcome]);

const TABLE: [Row; 15] = [
    (Kill(LEADER), &[Works]),
    (Kill(FOLLOWER), &[Works]),
    (Wipe(FOLLOWER), &[Works]),
    (Pause(LEADER), &[Canceled]),
    (Pause(FOLLOWER), &[Works]),
    (Isolate(LEADER), &[Canceled]),
    (Isolate(FOLLOWER), &[Works]),
    (Mute(LEADER), &[Canceled]),
    (Mute(FOLLOWER), &[Works]),
    // This leader expires a short session at about the time that it steps down.
    (Deafen(LEADER), &[Canceled, Expired]),
    (Deafen(FOLLOWER), &[Works]),
    (MemberLatency, &[Works]),
    (DisconnectClientsFrom(LEADER), &[Works]),
    (DisconnectClients, &[Expired]),
    (ClientLatency, &[Works]),
];

#[test]
fn test_ensemble_gives_the_outcomes_in_the_table() {
    let first = testkit::seed();
    let runs = std::env::var("ZK_TEST_RUNS").map_or(1, |runs| runs.parse().unwrap());
    run_seeded(first..first + runs, async |_| {
        for row in TABLE {
            assert_eq!(run_row(Simulated::start().await, row).await, [""; 0]);
        }
    });
}

/// Shows that the table tells the two timings apart.
#[test]
fn short_sessions_work_through_a_frozen_leader_with_fast_failover() {
    run_seeded([testkit::seed()], async |_| {
        let ensemble = Simulated::start_with(ZkEnsemble::builder().fast_failover()).await;
        assert_eq!(run_row(ensemble, (Pause(LEADER), &[Works])).await, [""; 0]);
    });
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "scheduled: takes five minutes, and needs Apache ZooKeeper"]
async fn apache_ensemble_gives_the_outcomes_in_the_table() {
    testkit::log::init_from_env();
    let rows = stream::iter(TABLE).map(async |row| run_row(Apache::start().await, row).await);
    let mismatches = rows.buffered(CONCURRENT_ENSEMBLES).concat().await;
    assert_eq!(mismatches, [""; 0]);
}

/// Injects and clears a row's fault, and describes each outcome that differs from the row.
async fn run_row(mut ensemble: impl Ensemble, (fault, short_outcomes): Row) -> Vec<String> {
    let mut holders = Vec::new();
    for member in 0..MEMBERS {
        for (timeout, expected) in [(SHORT_SESSION, short_outcomes), (LONG_SESSION, &[Works])] {
            let builder = ensemble.client_builder().session_timeout(timeout);
            let name = format!("{fault:?}, {timeout:?} session on member {member}");
            let path = format!("/lock-{}", holders.len());
            holders.push((name, expected, Holder::start(builder, member, &path).await));
        }
    }
    // By then, every holder is in its steady state. The fault falls anywhere within a tick.
    sleep(SHORT_SESSION / 2 + TICK.mul_f64(fastrand::f64())).await;

    ensemble.set_fault(fault, true).await;
    sleep(FAULT_TIME).await;
    ensemble.set_fault(fault, false).await;
    sleep(RECOVERY_TIME).await;

    let mut mismatches = Vec::new();
    for (name, expected, holder) in holders {
        let outcome = holder.outcome().await;
        println!("{name}: {outcome:?}");
        if !expected.contains(&outcome) {
            mismatches.push(format!("{name}: {outcome:?}, expected {expected:?}"));
        }
    }
    mismatches
}

/// A client that works under a lock for as long as it can.
struct Holder {
    client: Client,
    session: SessionId,
    work: JoinHandle<()>,
}

impl Holder {
    /// Starts a holder that knows every member, and has chosen `member`.
    async fn start(builder: ClientBuilder, member: usize, path: &str) -> Self {
        let client = loop {
            let client = builder.clone().connect().await.unwrap();
            if client.last_server().as_ref() == Some(&builder.hosts()[member]) {
                break client;
            }
        };
        let mutex = InterProcessMutex::new(&client, path).unwrap();
        let guard = mutex.acquire().await.unwrap();
        Self {
            session: client.session_id(),
            client,
            work: tokio::spawn(async move { drop(guard.run(pending::<()>()).await) }),
        }
    }

    async fn outcome(self) -> Outcome {
        // Only a reply shows that the session is still alive.
        self.client.sync("/").await.unwrap();
        let is_canceled = self.work.is_finished();
        self.work.abort();
        if self.client.session_id() != self.session {
            assert!(is_canceled, "work continued without its session");
            Expired
        } else if is_canceled {
            Canceled
        } else {
            Works
        }
    }
}

trait Ensemble {
    /// Returns the builder of a client whose hosts are in the order of the members.
    fn client_builder(&self) -> ClientBuilder;

    async fn set_fault(&mut self, fault: Fault, is_active: bool);
}

fn peers(member: usize) -> Vec<usize> {
    (0..MEMBERS).filter(|peer| *peer != member).collect()
}

fn latency(is_active: bool) -> Duration {
    if is_active { LATENCY } else { Duration::ZERO }
}

struct Simulated {
    ensemble: ZkEnsemble,
    network: Network<ZkEnsemble>,
}

impl Simulated {
    async fn start() -> Self {
        Self::start_with(ZkEnsemble::builder()).await
    }

    async fn start_with(builder: ZkEnsembleBuilder) -> Self {
        let ensemble = builder.tick_time(TICK).start().await.unwrap();
        assert_eq!(ensemble.leader(), Some(LEADER));
        let network = ensemble.network();
        Self { ensemble, network }
    }
}

impl Ensemble for Simulated {
    fn client_builder(&self) -> ClientBuilder {
        let builder = Client::builder(self.ensemble.connect_string()).unwrap();
        builder.connector(self.network.connector())
    }

    async fn set_fault(&mut self, fault: Fault, is_active: bool) {
        let Self { ensemble, network } = self;
        match fault {
            Kill(member) if is_active => ensemble.kill(member).await,
            Wipe(member) if is_active => ensemble.wipe(member).await.unwrap(),
            Kill(member) | Wipe(member) => ensemble.restart(member).await.unwrap(),
            Pause(member) if is_active => ensemble.pause(member),
            Pause(member) => ensemble.resume(member),
            Isolate(member) if is_active => ensemble.partition(&[&peers(member)]),
            Mute(member) if is_active => {
                for peer in peers(member) {
                    ensemble.partition_one_way(member, peer);
                }
            }
            Deafen(member) if is_active => {
                for peer in peers(member) {
                    ensemble.partition_one_way(peer, member);
                }
            }
            Isolate(_) | Mute(_) | Deafen(_) => ensemble.heal(),
            MemberLatency => {
                for (a, b) in [(0, 1), (0, 2), (1, 2)] {
                    ensemble.set_latency(a, b, latency(is_active));
                }
            }
            DisconnectClientsFrom(member) if is_active => network.disconnect_from(&[member]),
            DisconnectClients if is_active => network.disconnect(),
            DisconnectClientsFrom(_) | DisconnectClients => network.reconnect(),
            ClientLatency => network.set_latency(latency(is_active)),
        }
    }
}

struct Apache {
    ensemble: MixedEnsemble,
    /// The proxy through which clients reach each member.
    client_proxies: Vec<Proxy>,
}

impl Apache {
    async fn start() -> Self {
        let apache = Distribution::from_env().unwrap();
        let settings = "tickTime=2000\ninitLimit=10\nsyncLimit=5";
        let mut ensemble = MixedEnsemble::prepare(settings, Some(&apache), MEMBERS, 0);
        ensemble.route_through_proxies().await;
        // Of two empty members, the one with the higher id leads.
        ensemble.start_member(LEADER, Kind::Apache).await;
        ensemble.start_member(FOLLOWER, Kind::Apache).await;
        ensemble.wait_all_serving().await;
        ensemble.start_member(OTHER_FOLLOWER, Kind::Apache).await;
        assert_eq!(ensemble.wait_all_serving().await, LEADER);
        let proxy = |member| Proxy::start(ensemble.addr(member).parse().unwrap());
        Self {
            client_proxies: (0..MEMBERS).map(proxy).collect(),
            ensemble,
        }
    }

    /// Stalls or resumes the messages of each `(from, to)` pair of members that matches.
    fn stall(&self, matches: impl Fn(usize, usize) -> bool, is_stalled: bool) {
        for ([initiator, acceptor], proxy) in self.ensemble.proxies() {
            if matches(*initiator, *acceptor) {
                proxy.stall(Direction::ToServer, is_stalled);
            }
            if matches(*acceptor, *initiator) {
                proxy.stall(Direction::ToClient, is_stalled);
            }
        }
    }
}

impl Ensemble for Apache {
    fn client_builder(&self) -> ClientBuilder {
        let proxies = self.client_proxies.iter();
        let hosts: Vec<_> = proxies.map(|proxy| proxy.addr().to_string()).collect();
        Client::builder(hosts.join(",")).unwrap()
    }

    async fn set_fault(&mut self, fault: Fault, is_active: bool) {
        let ensemble = &mut self.ensemble;
        match fault {
            Kill(member) if is_active => ensemble.kill(member).await,
            Wipe(member) if is_active => {
                ensemble.kill(member).await;
                ensemble.wipe(member);
            }
            Kill(member) | Wipe(member) => ensemble.start_member(member, Kind::Apache).await,
            Pause(member) => ensemble.set_paused(member, is_active),
            Isolate(member) => ensemble.isolate(is_active.then_some(member)),
            Mute(member) => self.stall(|from, _| from == member, is_active),
            Deafen(member) => self.stall(|_, to| to == member, is_active),
            MemberLatency => {
                for (_, proxy) in ensemble.proxies() {
                    proxy.latency(latency(is_active));
                }
            }
            DisconnectClientsFrom(member) => self.client_proxies[member].blackhole(is_active),
            DisconnectClients => {
                for proxy in &self.client_proxies {
                    proxy.blackhole(is_active);
                }
            }
            ClientLatency => {
                for proxy in &self.client_proxies {
                    proxy.latency(latency(is_active));
                }
            }
        }
    }
}
