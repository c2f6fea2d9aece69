//! An in-process ensemble, optionally with a thread that keeps killing the leader.

use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use tokio::sync::Mutex;
use zk_client::ClientConfig;
use zk_server_lite::{ServerConfig, StartError, ZkEnsemble};

use super::{Kind, Members, block_on};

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

#[derive(Debug)]
pub(super) struct Ensemble {
    state: Arc<Mutex<State>>,
    /// The thread that kills leaders.
    churn: Option<JoinHandle<()>>,
    _gateways: Vec<super::gateway::Gateway>,
}

#[derive(Debug)]
struct State {
    members: ZkEnsemble,
    /// Whether the test has killed all members, which suspends leader churn.
    is_down: bool,
    is_dropped: bool,
    killed: usize,
    last_kill: Instant,
}

impl Ensemble {
    /// Starts the ensemble, and returns it with the address and settings for each member's clients.
    /// Members use simulated disks, unless `on_disk` is set.
    pub(super) fn start(
        kind: Kind,
        mut config: ServerConfig,
        on_disk: bool,
    ) -> Result<(Self, Members), String> {
        let mut builder = ZkEnsemble::builder().members(VOTERS);
        // The builder assigns a separate data directory to each member.
        if let Some(data) = config.data_dir.take().filter(|_| on_disk) {
            builder = builder.data_dir(data);
        }
        builder = builder.configure(|settings| *settings = config);
        builder = match kind {
            Kind::LeaderChurn => builder.observers(OBSERVERS),
            Kind::Secure => builder.tls().sasl_user("app", "secret"),
            _ => builder,
        };
        let members = block_on(builder.start()).map_err(|error| error.to_string())?;
        let leader = block_on(members.wait_for_leader());
        let for_clients = match kind {
            Kind::Leader => vec![leader],
            Kind::Follower => vec![(leader + 1) % VOTERS],
            Kind::LeaderChurn => (VOTERS..VOTERS + OBSERVERS).collect(),
            _ => (0..VOTERS).collect(),
        };
        let config = ClientConfig::default().with_vars(members.client_env());
        let config = config.map_err(|error| error.to_string())?;
        let addrs = for_clients.into_iter();
        let addrs = addrs.filter_map(|member| members.member(member)?.addr());
        let endpoints = addrs.map(|addr| {
            let mut config = config.clone();
            config.servers = Some(addr.to_string());
            (addr, config)
        });
        let endpoints: Vec<_> = endpoints.collect();
        let (endpoints, gateways) = match kind {
            Kind::Secure => super::gateway::in_front_of(endpoints)?,
            _ => (endpoints, Vec::new()),
        };
        let state = Arc::new(Mutex::new(State {
            members,
            is_down: false,
            is_dropped: false,
            killed: 0,
            last_kill: Instant::now(),
        }));
        let churn = (kind == Kind::LeaderChurn).then(|| {
            let state = Arc::clone(&state);
            std::thread::spawn(move || block_on(churn(&state)))
        });
        let ensemble = Self {
            state,
            churn,
            _gateways: gateways,
        };
        Ok((ensemble, endpoints))
    }

    pub(super) fn kill(&self) {
        block_on(async {
            let mut state = self.state.lock().await;
            state.is_down = true;
            for member in 0..state.members.len() {
                state.members.kill(member).await;
            }
        });
    }

    /// Restarts all members after [`kill`](Self::kill), and waits until they are serving.
    pub(super) fn restart(&self) -> Result<(), StartError> {
        block_on(async {
            let mut state = self.state.lock().await;
            for member in 0..state.members.len() {
                state.members.restart(member).await?;
            }
            state.members.wait_until_serving().await;
            state.is_down = false;
            Ok(())
        })
    }
}

impl Drop for Ensemble {
    fn drop(&mut self) {
        let Some(churn) = self.churn.take() else {
            return;
        };
        block_on(self.state.lock()).is_dropped = true;
        assert!(
            churn.join().is_ok() || std::thread::panicking(),
            "the thread that kills leaders panicked"
        );
    }
}

async fn churn(state: &Mutex<State>) {
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let mut state = state.lock().await;
        if state.is_dropped {
            return;
        }
        let step = state.churn_step().await;
        step.expect("the killed leader should restart");
    }
}

impl State {
    /// Restarts the previous leader or kills the current one.
    ///
    /// The previous leader is restarted once a new leader has been elected. The current leader is
    /// killed once it has served long enough.
    async fn churn_step(&mut self) -> Result<(), StartError> {
        let Some(leader) = self.members.leader().filter(|_| !self.is_down) else {
            return Ok(());
        };
        if let Some(dead) = (0..VOTERS).find(|member| self.members.member(*member).is_none()) {
            self.members.restart(dead).await?;
            return Ok(());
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
        Ok(())
    }
}
