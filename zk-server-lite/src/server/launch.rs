//! Server startup: binding the ports, loading the data and choosing a driver.

use std::io;
use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;

use tokio::runtime::{Handle, Runtime};

use super::in_process::CurrentServer;
use super::prepared::{MemoryState, Prepared};
use super::tasks::{self, ServerTasks};
use super::threads::ServerThreads;
use super::{Driver, StartError, ZkServer};
use crate::Secret;
use crate::admin::http::HttpServer;
use crate::config::suspicious::absolute;
use crate::config::{ClientPort, ClientPorts, ServerConfig};
use crate::engine::{Database, Engine, EngineConfig};
use crate::net::client::accept;
use crate::net::client::auth::Authenticator;
use crate::net::client::poller::PreparedPoller;
use crate::runtime::clock::{Clock, TimeSource};
use crate::runtime::closed_port::{Listener, PortHandover};
use crate::runtime::log_writer::{JobQueue, LogWriter, Worker};
use crate::runtime::quorum_peer::QuorumPeer;
use crate::runtime::shared::Shared;
use crate::state::Time;
use crate::storage::format::{Disk, random_session_secret};
use crate::storage::store::Store;
use crate::sync::Mutex;

/// The credentials that `testing` has created for a server's clients.
#[derive(Debug, Clone, Default)]
pub(crate) struct ClientCredentials {
    /// A SASL user and its password.
    pub(crate) user: Option<(String, Secret)>,
    /// The owner of the certificate files, which are deleted with the last server that uses them.
    #[cfg(feature = "test-certs")]
    pub(crate) certificates: Option<Arc<dyn std::any::Any + Send + Sync>>,
}

/// Everything that a server starts or restarts from.
pub(super) struct Launch {
    pub(super) config: ServerConfig,
    pub(super) time: TimeSource,
    /// The ports that are already reserved, by their configured addresses.
    pub(super) ports: Vec<(SocketAddr, TcpListener)>,
    pub(super) disk: Arc<dyn Disk>,
    pub(super) memory_state: Option<MemoryState>,
    /// `None` for a standalone server.
    pub(super) peer: Option<Box<QuorumPeer>>,
    /// The handle that connectors use, which is updated to refer to the new server.
    pub(super) current: CurrentServer,
    pub(super) credentials: ClientCredentials,
}

impl Launch {
    pub(super) fn new(config: ServerConfig, disk: Arc<dyn Disk>, peer: Option<QuorumPeer>) -> Self {
        Self {
            config,
            time: TimeSource::current(),
            ports: Vec::new(),
            disk,
            memory_state: None,
            peer: peer.map(Box::new),
            current: CurrentServer::default(),
            credentials: ClientCredentials::default(),
        }
    }

    /// Starts the server and waits until the server accepts connections.
    pub(super) async fn start(self) -> Result<ZkServer, StartError> {
        (self.time.check_caller()).map_err(StartError::system("start the server"))?;
        let disk = Arc::clone(&self.disk);
        let current = self.current.clone();
        let mut peer = self.peer.clone();
        if let Some(peer) = &mut peer {
            // On a later start, an empty disk has been wiped.
            peer.is_known_new = false;
        }
        let credentials = self.credentials.clone();
        let (driver, shared) = match self.time.clone() {
            TimeSource::System => {
                let (threads, shared) =
                    ServerThreads::spawn(|runtime| self.prepare(runtime)).await?;
                (Driver::Threads(threads), shared)
            }
            TimeSource::Paused { runtime, .. } => {
                tasks::check(&self.config)?;
                let prepared = self.prepare(&runtime)?;
                let shared = Arc::clone(&prepared.shared);
                let tasks = ServerTasks::spawn(prepared, &runtime);
                (Driver::Tasks(tasks), shared)
            }
        };
        current.set(&shared);
        Ok(ZkServer {
            shared: Some(shared),
            disk,
            driver: Some(driver),
            peer,
            current,
            credentials,
        })
    }

    fn prepare(mut self, runtime: &Handle) -> Result<Prepared, StartError> {
        let has_threads = !self.time.is_paused();
        let security = &self.config.security;
        let auth = Authenticator::load(security).map_err(StartError::Security)?;
        // Bind the ports first, so that a second server on the same port fails before it touches
        // the data directory.
        let mut take_reserved = |address| {
            let index = self
                .ports
                .iter()
                .position(|(reserved, _)| *reserved == address)?;
            Some(self.ports.swap_remove(index).1)
        };
        let port_handover = PortHandover::default();
        let mut listeners = Vec::new();
        let configured = ClientPorts::of(&self.config);
        let mut client_ports = ClientPorts::default();
        for port in ClientPort::BOTH {
            let Some(address) = configured[port].filter(|_| has_threads) else {
                continue;
            };
            let listener = take_reserved(address)
                .map_or_else(|| accept::listen(address, self.config.backlog), Ok)
                .map_err(StartError::listen(address))?;
            let bound = listener.local_addr().map_err(StartError::listen(address))?;
            client_ports[port] = Some(bound);
            listeners.push((Listener::new(listener, &port_handover), port));
        }
        let http = HttpServer::bind(&mut self.config, take_reserved)?;
        let opens_files = self.config.data_dir.is_some() && self.disk.is_shared();
        let (poller, poll_waker) = if has_threads {
            PreparedPoller::new(listeners, opens_files)
                .map_err(StartError::system("create the socket poller"))?
        } else {
            Default::default()
        };

        let clock = Clock::new(self.time.clone());
        let (engine, store) = self.load(&clock)?;
        engine.audit_start();
        let mut shared = Shared::new(engine, poll_waker, clock, self.config);
        shared.port_handover = port_handover;
        shared.hooks.runtime = runtime.clone().into();
        shared.client_ports = self.current.client_ports;
        *shared.client_ports.lock() = client_ports;
        let peer_runtime = (self.peer.as_deref())
            .filter(|_| has_threads)
            .map(QuorumPeer::build_runtime)
            .transpose()
            .map_err(StartError::system("create the peer runtime"))?;
        let peer_handle = peer_runtime.as_ref().map_or(runtime, Runtime::handle);
        shared.quorum = self.peer.map(|peer| peer.join(peer_handle, has_threads));

        let files = store.as_ref().map(|store| Arc::clone(&store.files));
        let (mut log_worker, snapshots) = store.map(Worker::new).unzip();
        if let Some(files) = &files {
            shared.metrics.store = Arc::clone(&files.metrics);
            shared.files = Arc::downgrade(files);
            // A member also reads and reloads its files, which must not happen under the engine
            // lock. Without threads, the log task is also what writes the snapshots.
            shared.log = if shared.config.force_sync || shared.quorum.is_some() || !has_threads {
                LogWriter::Thread(JobQueue::default())
            } else {
                LogWriter::Inline(Box::new(Mutex::new(log_worker.take())))
            };
        }
        Ok(Prepared {
            peer_runtime,
            shared: Arc::new(shared),
            poller,
            http,
            auth,
            files,
            log_worker,
            snapshots,
        })
    }

    /// Recovers the server's state and creates its engine.
    fn load(&mut self, clock: &Clock) -> Result<(Engine, Option<Store>), StartError> {
        let (config, disk) = (&self.config, Arc::clone(&self.disk));
        // Use a random seed rather than the current time, which can repeat if the machine has no
        // real-time clock or is a restored VM.
        let seed = crate::random::u64()
            .map_err(StartError::system("generate a random session id seed"))?;
        let standalone = |database, secret, now: Time| {
            Engine::new(EngineConfig::new(config, Some(secret), seed), database, now)
        };
        let Some(dir) = &config.data_dir else {
            let (database, secret) = match self.memory_state.take() {
                Some(state) => state,
                None => (
                    Database::empty(config.extended_types),
                    random_session_secret()
                        .map_err(StartError::system("generate a random session secret"))?,
                ),
            };
            return Ok((standalone(database, secret, clock.now()), None));
        };
        // Log the paths first, to help an operator diagnose missing data or a startup error.
        tracing::info!(
            data_dir = %absolute(dir).display(),
            data_log_dir = %absolute(config.data_log_dir.as_ref().unwrap_or(dir)).display(),
            "opening the data directory"
        );
        let Some(peer) = &self.peer else {
            let (store, database, secret) =
                Store::open_standalone(disk, dir, config).map_err(StartError::Storage)?;
            return Ok((standalone(database, secret, clock.now()), Some(store)));
        };
        let (mut store, database, recovered) =
            Store::open_member(disk, dir, config).map_err(StartError::Storage)?;
        let path = (config.config_file.clone()).unwrap_or_else(|| dir.join("zoo.cfg"));
        let membership = store
            .open_config(path, peer.id, peer.membership.clone())
            .map_err(|error| {
                StartError::system("use the dynamic configuration")(io::Error::other(
                    error.to_string(),
                ))
            })?;
        let logged = database.tree.config_node().map(|config| config.version());
        if membership.reconfig_enabled && logged > Some(membership.latest().version()) {
            tracing::warn!(
                "the data has a later configuration than zoo.cfg; unless you are overriding it on \
                 purpose, stop replacing zoo.cfg, because outdated members can form a second quorum"
            );
        }
        let config = EngineConfig {
            server_id: peer.server_id(),
            ..EngineConfig::new(config, peer.secret.clone(), seed)
        };
        let zab = peer.start_zab(membership, recovered, clock.now());
        Ok((
            Engine::join_quorum(config, database, zab, clock.now()),
            Some(store),
        ))
    }
}
