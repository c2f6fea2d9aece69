//! A soak test that runs every recipe under faults and fails if the use of a resource grows.
//!
//! A run consists of cycles. Each cycle injects faults, clears them, waits until every workload has
//! made progress, purges old snapshots and logs, and takes one sample of every resource.
//!
//! * `workloads`: the recipes and their safety checks.
//! * `samples`: the measurements.
//! * `growth`: the verdict on a series of samples.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use testkit::process::Program;
use testkit::proxy::Proxy;
use testkit::raw::four_letter;
use testkit::wait::{WAIT_TIMEOUT, blocking, eventually, with_timeout};
use tokio::time::{Instant, sleep_until};
use zk_client::Client;
use zk_server_lite::storage::format::{MIN_RETAIN_COUNT, RealDisk, VERSION_DIR, purge};

use self::samples::Samples;
use self::workloads::Workloads;
use super::cluster::{ChaosCluster, Disks};
use super::plan::{self, Change, MEMBERS, MemberState, Step};

mod growth;
mod samples;
mod workloads;

/// The member that is never killed, because a restart would hide its leaks. It has the highest
/// `sid`, so it wins tied elections.
const SURVIVOR: usize = MEMBERS - 1;
/// The length of each cycle's fault plan.
const FAULT_DURATION: Duration = Duration::from_secs(6);
/// The time under load without faults before each sample.
const CALM_DURATION: Duration = Duration::from_secs(4);
/// A session is expired in one of this many cycles. It is odd, so that the survivor's role varies.
const CYCLES_PER_EXPIRY: u64 = 3;
const SESSION_TIMEOUT: Duration = Duration::from_secs(4);
const MIN_DURATION: Duration = Duration::from_secs(300);

/// The settings of a soak test.
#[derive(Debug)]
pub(crate) struct Options {
    /// The seed of the fault plans.
    pub(crate) seed: u64,
    /// How long to run. The run is extended until there are enough samples for a verdict, and
    /// doubled if only memory use has grown by then.
    pub(crate) duration: Duration,
    /// The pause of each workload between its rounds.
    pub(crate) round_interval: Duration,
    /// The CSV file that receives the samples as they are taken.
    pub(crate) samples: PathBuf,
}

/// Runs the soak test and returns its report. The calling process is the measured client.
///
/// # Errors
/// If a safety check fails, a workload stops making progress, or the use of a resource grows.
///
/// # Panics
/// If the members do not recover from a fault.
pub(crate) async fn run(
    program: &Program,
    directory: &Path,
    options: &Options,
) -> Result<String, String> {
    if options.duration < MIN_DURATION {
        return Err(format!(
            "a soak test needs at least {MIN_DURATION:?} to detect growth"
        ));
    }
    let samples = Samples::create(&options.samples)?;
    let settings = "extendedTypesEnabled=true\n";
    let members = ChaosCluster::start(program, directory, settings, Disks::Plain).await?;
    let mut proxies = Vec::new();
    for addr in members.addrs() {
        proxies.push(Proxy::start(addr));
    }
    let direct = connect(&members.addrs()).await?;
    let proxied = connect(&proxies.iter().map(Proxy::addr).collect::<Vec<_>>()).await?;
    let workloads = Workloads::new(
        [direct, proxied.clone()],
        members.addrs(),
        options.round_interval,
    );
    let mut soak = Soak {
        members,
        proxies,
        proxied,
        samples,
        faults: 0,
        expiries: 0,
    };
    tokio::select! {
        never = workloads.run() => match never {},
        result = soak.run_cycles(&workloads, options) => result?,
    }
    let (table, growing) = soak.samples.report();
    let report = format!(
        "{} cycles, {} faults, {} forced session expiries; member {} was never restarted, and led \
         in every other cycle\n\n{}\n{table}",
        soak.samples.len(),
        soak.faults,
        soak.expiries,
        SURVIVOR + 1,
        workloads.report(),
    );
    if let count @ 1.. = workloads.violations.get() {
        return Err(format!(
            "{count} checks failed; see the lines above\n{report}"
        ));
    }
    match growing.is_empty() {
        true => Ok(report),
        false => Err(format!(
            "{} grew after the warm-up\n{report}",
            growing.join(", ")
        )),
    }
}

struct Soak {
    members: ChaosCluster,
    /// The only routes from `proxied` to the members.
    proxies: Vec<Proxy>,
    proxied: Client,
    samples: Samples,
    faults: usize,
    expiries: usize,
}

impl Soak {
    async fn run_cycles(&mut self, workloads: &Workloads, options: &Options) -> Result<(), String> {
        let (start, mut rng) = (Instant::now(), fastrand::Rng::with_seed(options.seed));
        while start.elapsed() < options.duration || self.samples.len() < growth::MIN_SAMPLES {
            self.run_cycle(workloads, start, rng.u64(..)).await?;
        }
        // An allocator keeps the memory of a peak, and that step looks like one of a leaking hash
        // table. Only the leak grows again in a run that is twice as long.
        if workloads.violations.get() == 0 && self.samples.only_memory_grows() {
            eprintln!("memory use grew; doubling the run to tell a leak from a single step");
            self.samples.keep_memory_trends();
            for _ in 0..self.samples.len() {
                self.run_cycle(workloads, start, rng.u64(..)).await?;
            }
        }
        Ok(())
    }

    async fn run_cycle(
        &mut self,
        workloads: &Workloads,
        start: Instant,
        seed: u64,
    ) -> Result<(), String> {
        let cycle = self.samples.len() as u64;
        if cycle.is_multiple_of(CYCLES_PER_EXPIRY) {
            self.expire_session().await;
        }
        self.inject(&fault_plan(seed)).await?;
        self.set_survivor_role(cycle.is_multiple_of(2)).await?;
        let calm_until = Instant::now() + CALM_DURATION;
        workloads.wait_for_progress().await?;
        sleep_until(calm_until).await;
        self.purge().await?;
        self.proxies.iter().for_each(Proxy::clear_requests);
        self.samples
            .take(start.elapsed(), self.members.servers())
            .await
    }

    async fn inject(&mut self, steps: &[Step]) -> Result<(), String> {
        let start = Instant::now();
        for step in steps {
            sleep_until(start + step.at).await;
            self.members.apply(step.change)?;
            self.faults += usize::from(step.change.is_fault());
        }
        self.members.wait_all_serving().await
    }

    /// Partitions a client until the ensemble expires its session.
    ///
    /// Closing the session from outside would be faster, but would void the safety deadline on
    /// which the mutual exclusion checks rely.
    async fn expire_session(&mut self) {
        let session = format!("{:#x}", self.proxied.session_id().0);
        for proxy in &self.proxies {
            proxy.blackhole(true);
        }
        let addrs = self.members.addrs();
        eventually(
            "the partitioned session expires",
            WAIT_TIMEOUT,
            async || {
                let leader = addrs[find_leader(&addrs, None).await?];
                let dump = blocking(move || four_letter(leader, "dump")).await.ok()?;
                (!dump.contains(&session)).then_some(())
            },
        )
        .await;
        for proxy in &self.proxies {
            proxy.blackhole(false);
        }
        self.expiries += 1;
    }

    /// Pauses one leader after another until the survivor has the given role.
    async fn set_survivor_role(&mut self, should_lead: bool) -> Result<(), String> {
        let addrs = self.members.addrs();
        let elected = |paused| {
            eventually("a leader is elected", WAIT_TIMEOUT, {
                let addrs = &addrs;
                move || find_leader(addrs, paused)
            })
        };
        with_timeout(async {
            loop {
                self.members.wait_all_serving().await?;
                let leader = elected(None).await;
                if (leader == SURVIVOR) == should_lead {
                    return Ok(());
                }
                self.members
                    .apply(Change::Member(leader, MemberState::Paused))?;
                self.faults += 1;
                elected(Some(leader)).await;
                self.members
                    .apply(Change::Member(leader, MemberState::Running))?;
                // The old leader reports its former role until it notices the new epoch.
                eventually("the old leader steps down", WAIT_TIMEOUT, async || {
                    (!is_leader(addrs[leader]).await).then_some(())
                })
                .await;
            }
        })
        .await
    }

    /// Runs the server's purge from outside, as `zkCleanup.sh` does, so that each sample follows a
    /// purge.
    async fn purge(&self) -> Result<(), String> {
        for server in self.members.servers() {
            let dir = server.data_dir().join(VERSION_DIR);
            blocking(move || {
                let purged = purge(&RealDisk, &dir, &dir, MIN_RETAIN_COUNT);
                purged.map_err(|error| format!("failed to purge {}: {error}", dir.display()))
            })
            .await?;
        }
        Ok(())
    }
}

/// Returns one cycle's faults: a chaos plan without disk faults, in which the survivor is paused
/// instead of killed.
fn fault_plan(seed: u64) -> Vec<Step> {
    let mut steps = plan::generate(seed, FAULT_DURATION);
    for step in &mut steps {
        if let Change::Member(member, state) = &mut step.change
            && !matches!(state, MemberState::Running | MemberState::Paused)
        {
            *state = match *member {
                SURVIVOR => MemberState::Paused,
                _ => MemberState::Killed,
            };
        }
    }
    steps
}

async fn is_leader(addr: SocketAddr) -> bool {
    let reply = blocking(move || four_letter(addr, "srvr")).await;
    reply.is_ok_and(|reply| reply.contains("Mode: leader"))
}

/// Returns the index of the leader, without querying the `paused` member.
///
/// Returns `None` while a resumed former leader still reports its old role.
async fn find_leader(addrs: &[SocketAddr], paused: Option<usize>) -> Option<usize> {
    let mut leaders = Vec::new();
    for (member, addr) in addrs.iter().enumerate() {
        if Some(member) != paused && is_leader(*addr).await {
            leaders.push(member);
        }
    }
    leaders.pop().filter(|_| leaders.is_empty())
}

async fn connect(addrs: &[SocketAddr]) -> Result<Client, String> {
    let hosts: Vec<_> = addrs.iter().map(ToString::to_string).collect();
    let builder = Client::builder(hosts.join(",")).map_err(|error| error.to_string())?;
    let client = builder.session_timeout(SESSION_TIMEOUT).connect().await;
    client.map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fault_plans_kill_every_member_except_the_survivor() {
        let mut is_killed = [false; MEMBERS];
        for step in (0..100).flat_map(fault_plan) {
            if let Change::Member(member, state) = step.change {
                is_killed[member] |= !matches!(state, MemberState::Running | MemberState::Paused);
            }
        }
        assert_eq!(is_killed, [true, true, false]);
    }
}
