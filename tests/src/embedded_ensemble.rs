//! An ensemble of ours in this process, from the same settings as a single server, and a thread that kills its leaders.
//!
//! The functions block, as those of [`embedded`](crate::embedded).

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use testkit::options::Options;
use tokio::sync::Mutex;
use zk_server_lite::{StartError, ZkEnsemble};

use crate::embedded::{block_on, parse_config};

/// How many members vote.
const VOTERS: usize = 3;
/// How many members serve the clients while leaders are killed.
const OBSERVERS: usize = 2;
/// After so many transactions of its own a leader is killed.
const TXNS_PER_TERM: u32 = 50;
/// Every so many leaders one lives at least for [`LONG_TERM`]. Each new leader gives all sessions their whole time again: under ever new ones
/// those of silent clients would never end.
const LONG_TERM_EVERY: usize = 4;
/// Longer than the sessions whose end tests wait for.
const LONG_TERM: Duration = Duration::from_secs(4);
/// How often the thread looks whether that is so.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Where members keep what they have written.
#[derive(Debug, Clone, Copy)]
pub enum Disks<'a> {
    /// Each has a disk of its own. On the machine's one, all would wait for each other.
    Simulated,
    /// In files that a test can look at and change: `data/1` below this directory has those of the first member.
    Directory(&'a Path),
}

/// An ensemble that runs, or whose members have been ended and can be started again.
#[derive(Debug)]
pub struct EmbeddedEnsemble {
    ensemble: Arc<Mutex<Ensemble>>,
    /// Those of the members that clients connect to.
    addrs: Vec<SocketAddr>,
    /// Counts who was told an address.
    next_addr: AtomicUsize,
    killer: Option<LeaderKiller>,
}

#[derive(Debug)]
struct Ensemble {
    members: ZkEnsemble,
    /// Whether the test has ended all members.
    is_down: bool,
    killed: usize,
    /// When the last leader was killed.
    last_kill: Instant,
}

impl EmbeddedEnsemble {
    /// Starts three members, each on a free port.
    ///
    /// # Errors
    /// When a setting is refused or only warned about, or a member does not start.
    pub fn start(options: &Options, disks: Disks<'_>) -> Result<Self, String> {
        Self::start_with(options, disks, 0)
    }

    /// Starts three members that vote, and kills each leader after some transactions, again and again. Clients connect to two observers,
    /// which are not killed. So they lose no connection, and must notice nothing but that some answers take longer.
    ///
    /// # Errors
    /// As [`start`](Self::start).
    pub fn start_with_leader_churn(options: &Options, disks: Disks<'_>) -> Result<Self, String> {
        let mut members = Self::start_with(options, disks, OBSERVERS)?;
        members.killer = Some(LeaderKiller::start(Arc::clone(&members.ensemble))?);
        Ok(members)
    }

    fn start_with(options: &Options, disks: Disks<'_>, observers: usize) -> Result<Self, String> {
        let mut builder = ZkEnsemble::builder();
        let mut data = PathBuf::from("/in-memory");
        if let Disks::Directory(directory) = disks {
            data = directory.join("data");
            builder = builder.data_dir(&data);
        }
        let mut config = parse_config(options, &data)?;
        // Each member has its own.
        config.data_dir = None;
        let builder = builder
            .members(VOTERS)
            .observers(observers)
            .configure(|settings| *settings = config);
        let members = block_on(builder.start())?.map_err(|error| error.to_string())?;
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
        })
    }

    /// Where a member listens, another one each time: so clients are spread over all.
    #[must_use]
    pub fn addr(&self) -> SocketAddr {
        let index = self.next_addr.fetch_add(1, Ordering::Relaxed);
        self.addrs[index % self.addrs.len()]
    }

    /// Where all members listen that have clients.
    #[must_use]
    pub fn addrs(&self) -> &[SocketAddr] {
        &self.addrs
    }

    /// How many leaders have been killed.
    #[must_use]
    pub fn leaders_killed(&self) -> usize {
        let killer = self.killer.as_ref();
        killer.map_or(0, |killer| killer.killed.load(Ordering::Relaxed))
    }

    /// Pauses all members, or lets them go on.
    ///
    /// # Errors
    /// When there is no thread to be had.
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

    /// Ends all members as a crash would.
    ///
    /// # Errors
    /// When there is no thread to be had.
    pub fn kill(&mut self) -> Result<(), String> {
        block_on(async { self.ensemble.lock().await.kill_all().await })
    }

    /// Starts all again on the same data and ports, and waits until they serve.
    ///
    /// # Errors
    /// When one does not start.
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

    /// Kills the leader if it is time, or starts the last one again if there is another. True if it has killed one.
    async fn churn_step(&mut self) -> Result<bool, StartError> {
        let Some(leader) = self.members.leader().filter(|_| !self.is_down) else {
            return Ok(false);
        };
        if let Some(dead) = (0..VOTERS).find(|member| self.members.member(*member).is_none()) {
            self.members.restart(dead).await?;
            return Ok(false);
        }
        // With one more that does not serve, nobody could lead.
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

/// The thread that kills leaders.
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
            .map_err(|error| format!("no runtime: {error}"))?;
        let run = {
            let (stop, killed): (Arc<AtomicBool>, Arc<AtomicUsize>) =
                (Arc::clone(&stop), Arc::clone(&killed));
            async move {
                while !stop.load(Ordering::Relaxed) {
                    let has_killed = ensemble.lock().await.churn_step().await;
                    let has_killed = has_killed.expect("a member that was killed starts again");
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
            joined.transpose().expect("leaders were killed to the end");
        }
    }
}
