//! An in-process `zk-server-lite` ensemble, optionally with a thread that keeps killing the leader.
//!
//! The ensemble takes the same options as the standalone server in [`embedded`](crate::embedded).
//! All functions in this module are blocking.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use testkit::options::Options;
use tokio::sync::Mutex;
use zk_client::ClientConfig;
use zk_server_lite::{StartError, ZkEnsemble, ZkEnsembleBuilder};

use crate::embedded::{block_on, parse_config};

const VOTERS: usize = 3;
/// The number of observers to start when leader churn is enabled. Clients connect only to these
/// observers.
const OBSERVERS: usize = 2;
/// The minimum number of transactions in a leader's epoch before that leader is killed.
const TXNS_PER_TERM: u32 = 50;
/// One in this many leaders is left running for at least [`LONG_TERM`].
///
/// Each new leader resets all session timeouts. If every leader were killed quickly, no session
/// would ever expire.
const LONG_TERM_EVERY: usize = 4;
/// The minimum time that a long-lived leader is left running. This must exceed the timeout of any
/// session that a test expects to expire.
const LONG_TERM: Duration = Duration::from_secs(4);
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Where the ensemble members store their data.
#[derive(Debug, Clone, Copy)]
pub enum Disks<'a> {
    /// Each member uses its own simulated disk. This avoids contention on the real disk.
    Simulated,
    /// Members store real files under this directory, so a test can inspect and modify them. For
    /// example, the first member uses the subdirectory `data/1`.
    Directory(&'a Path),
}

/// An ensemble whose members can be killed and restarted together.
#[derive(Debug)]
pub struct EmbeddedEnsemble {
    ensemble: Arc<Mutex<Ensemble>>,
    /// The addresses of the members that serve clients.
    addrs: Vec<SocketAddr>,
    /// Round-robin index into `addrs`.
    next_addr: AtomicUsize,
    killer: Option<LeaderKiller>,
    #[cfg(feature = "secure")]
    gateways: Vec<crate::gateway::Gateway>,
}

#[derive(Debug)]
struct Ensemble {
    members: ZkEnsemble,
    /// Whether the test has killed all members. Leader churn is suspended while this is `true`.
    is_down: bool,
    killed: usize,
    /// The time at which the most recent leader was killed.
    last_kill: Instant,
}

impl EmbeddedEnsemble {
    /// Starts three voters on free ports.
    ///
    /// # Errors
    /// If an option causes an error or a warning, or a member fails to start.
    pub fn start(options: &Options, disks: Disks<'_>) -> Result<Self, String> {
        Self::start_with(options, disks, 0, |builder| builder)
    }

    /// Starts three voters and two observers, plus a background thread that kills each leader after
    /// a few transactions.
    ///
    /// Clients connect only to the observers, which are never killed. Clients should stay connected
    /// during elections, although replies may be delayed.
    ///
    /// # Errors
    /// Same as [`start`](Self::start).
    pub fn start_with_leader_churn(options: &Options, disks: Disks<'_>) -> Result<Self, String> {
        let mut members = Self::start_with(options, disks, OBSERVERS, |builder| builder)?;
        members.killer = Some(LeaderKiller::start(Arc::clone(&members.ensemble))?);
        Ok(members)
    }

    /// Starts three voters that require TLS and SASL. [`addrs`](Self::addrs) returns the addresses
    /// of their [gateways](crate::gateway).
    ///
    /// # Errors
    /// Same as [`start`](Self::start).
    #[cfg(feature = "secure")]
    pub fn start_secure(options: &Options, disks: Disks<'_>) -> Result<Self, String> {
        let secure = |builder: ZkEnsembleBuilder| builder.tls().sasl_user("app", "secret");
        let mut members = Self::start_with(options, disks, 0, secure)?;
        let vars = block_on(async { members.ensemble.lock().await.members.client_env() })?;
        let config = ClientConfig::default().with_vars(vars);
        let mut config = config.map_err(|error| error.to_string())?;
        for addr in &mut members.addrs {
            config.servers = Some(addr.to_string());
            let gateway = crate::gateway::Gateway::start(config.clone());
            let gateway = gateway.map_err(|error| error.to_string())?;
            *addr = gateway.addr;
            members.gateways.push(gateway);
        }
        Ok(members)
    }

    /// Returns the settings for a client of the member at `addr`, which bypass any gateway.
    #[must_use]
    pub fn client_config(&self, addr: SocketAddr) -> ClientConfig {
        #[cfg(feature = "secure")]
        if let Some(gateway) = self.gateways.iter().find(|gateway| gateway.addr == addr) {
            return gateway.config.clone();
        }
        ClientConfig::new(addr.to_string())
    }

    fn start_with(
        options: &Options,
        disks: Disks<'_>,
        observers: usize,
        customize: fn(ZkEnsembleBuilder) -> ZkEnsembleBuilder,
    ) -> Result<Self, String> {
        let mut builder = ZkEnsemble::builder();
        let mut data = PathBuf::from("/in-memory");
        if let Disks::Directory(directory) = disks {
            data = directory.join("data");
            builder = builder.data_dir(&data);
        }
        let mut config = parse_config(options, &data)?;
        // The builder assigns a separate data directory to each member.
        config.data_dir = None;
        let builder = builder
            .members(VOTERS)
            .observers(observers)
            .configure(|settings| *settings = config);
        let members = block_on(customize(builder).start())?.map_err(|error| error.to_string())?;
        let for_clients = if observers == 0 { 0 } else { VOTERS }..members.len();
        let addrs = for_clients.filter_map(|member| members.member(member)?.addr());
        Ok(Self {
            addrs: addrs.collect(),
            next_addr: AtomicUsize::new(0),
            ensemble: Arc::new(Mutex::new(Ensemble {
                members,
                is_down: false,
                killed: 0,
                last_kill: Instant::now(),
            })),
            killer: None,
            #[cfg(feature = "secure")]
            gateways: Vec::new(),
        })
    }

    /// Sends all clients to the current leader, or to one of its followers.
    ///
    /// # Errors
    /// If the helper thread or its runtime fails.
    pub fn pin_clients(&mut self, to_leader: bool) -> Result<(), String> {
        let leader =
            block_on(async { self.ensemble.lock().await.members.wait_for_leader().await })?;
        self.addrs = vec![self.addrs[(leader + usize::from(!to_leader)) % VOTERS]];
        Ok(())
    }

    /// Returns the address that the next client should connect to. Members are chosen in
    /// round-robin order to spread the load.
    #[must_use]
    pub fn addr(&self) -> SocketAddr {
        let index = self.next_addr.fetch_add(1, Ordering::Relaxed);
        self.addrs[index % self.addrs.len()]
    }

    /// Returns the addresses of all members that serve clients.
    #[must_use]
    pub fn addrs(&self) -> &[SocketAddr] {
        &self.addrs
    }

    /// Returns the number of leaders killed so far.
    #[must_use]
    pub fn leaders_killed(&self) -> usize {
        let killer = self.killer.as_ref();
        killer.map_or(0, |killer| killer.killed.load(Ordering::Relaxed))
    }

    /// Pauses or resumes all members.
    ///
    /// # Errors
    /// If the helper thread or its runtime fails.
    pub fn set_paused(&self, paused: bool) -> Result<(), String> {
        block_on(async {
            let members = &self.ensemble.lock().await.members;
            for member in 0..members.len() {
                if paused {
                    members.pause(member);
                } else {
                    members.resume(member);
                }
            }
        })
    }

    /// Simulates a crash of all members.
    ///
    /// # Errors
    /// If the helper thread or its runtime fails.
    pub fn kill(&mut self) -> Result<(), String> {
        block_on(async { self.ensemble.lock().await.kill_all().await })
    }

    /// Restarts all members with the same data and ports, and waits until they are serving.
    ///
    /// # Errors
    /// If a member fails to start.
    pub fn restart(&mut self) -> Result<(), String> {
        let started = block_on(async {
            let mut ensemble = self.ensemble.lock().await;
            ensemble.kill_all().await;
            for member in 0..ensemble.members.len() {
                ensemble.members.restart(member).await?;
            }
            ensemble.members.wait_until_serving().await;
            ensemble.is_down = false;
            Ok(())
        });
        started?.map_err(|error: StartError| error.to_string())
    }
}

impl Ensemble {
    async fn kill_all(&mut self) {
        self.is_down = true;
        for member in 0..self.members.len() {
            self.members.kill(member).await;
        }
    }

    /// Restarts the previous leader or kills the current one. Returns whether a leader was killed.
    ///
    /// The previous leader is restarted once a new leader has been elected. The current leader is
    /// killed once it has served long enough.
    async fn churn_step(&mut self) -> Result<bool, StartError> {
        let Some(leader) = self.members.leader().filter(|_| !self.is_down) else {
            return Ok(false);
        };
        if let Some(dead) = (0..VOTERS).find(|member| self.members.member(*member).is_none()) {
            self.members.restart(dead).await?;
            return Ok(false);
        }
        // Kill the leader only while all members are serving; otherwise the quorum would be lost.
        let served = tokio::time::timeout(Duration::ZERO, self.members.wait_until_serving()).await;
        let last = self.members.member(leader).map(|leader| leader.last_zxid());
        let may_kill = !(self.killed + 1).is_multiple_of(LONG_TERM_EVERY)
            || self.last_kill.elapsed() >= LONG_TERM;
        let should_kill =
            may_kill && served.is_ok() && last.is_some_and(|last| last.counter() >= TXNS_PER_TERM);
        if should_kill {
            self.members.kill(leader).await;
            self.killed += 1;
            self.last_kill = Instant::now();
        }
        Ok(should_kill)
    }
}

/// A background thread that repeatedly kills the current leader. Dropping this value stops the
/// thread.
#[derive(Debug)]
struct LeaderKiller {
    stop: Arc<AtomicBool>,
    killed: Arc<AtomicUsize>,
    thread: Option<JoinHandle<()>>,
}

impl LeaderKiller {
    fn start(ensemble: Arc<Mutex<Ensemble>>) -> Result<Self, String> {
        let (stop, killed) = (Arc::default(), Arc::default());
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .map_err(|error| format!("failed to create a runtime: {error}"))?;
        let run = {
            let (stop, killed): (Arc<AtomicBool>, Arc<AtomicUsize>) =
                (Arc::clone(&stop), Arc::clone(&killed));
            async move {
                while !stop.load(Ordering::Relaxed) {
                    let has_killed = ensemble.lock().await.churn_step().await;
                    let has_killed = has_killed.expect("the killed leader should restart");
                    killed.fetch_add(usize::from(has_killed), Ordering::Relaxed);
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
            }
        };
        Ok(Self {
            stop,
            killed,
            thread: Some(std::thread::spawn(move || runtime.block_on(run))),
        })
    }
}

impl Drop for LeaderKiller {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        let joined = self.thread.take().map(JoinHandle::join);
        if !std::thread::panicking() {
            joined
                .transpose()
                .expect("the leader killer thread should not panic");
        }
    }
}
