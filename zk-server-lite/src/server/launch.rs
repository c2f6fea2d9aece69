//! Startup and shutdown of the server's threads.

use std::io;
use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::sync::mpsc::Receiver;
use std::thread::JoinHandle;

use tokio::runtime::Runtime;
use tokio::sync::oneshot;

use super::in_process::CurrentServer;
use super::runtime::log_thread::{run_log_thread, run_snapshot_thread};
use super::runtime::peer_thread::run_peer_thread;
use super::{StartError, ZkServer};
use crate::Secret;
use crate::admin::{self, http::HttpServer};
use crate::config::suspicious::absolute;
use crate::config::{ServerConfig, TlsMode};
use crate::engine::{Database, Engine, EngineConfig};
use crate::net::client::accept::{self, Listener};
use crate::net::client::auth::{AuthWorker, Authenticator};
use crate::net::client::connection::Handlers;
use crate::net::client::poller::PreparedPoller;
use crate::server::runtime::clock::Clock;
use crate::server::runtime::log_writer::{JobQueue, LogWriter, Worker};
use crate::server::runtime::paused_time::inhibit_auto_advance;
use crate::server::runtime::quorum_peer::QuorumPeer;
use crate::server::runtime::shared::Shared;
use crate::server::runtime::shutdown::ShuttingDown;
use crate::server::runtime::{backlog, maintenance, ticker};
use crate::state::Time;
use crate::storage::format::{Disk, random_session_secret};
use crate::storage::store::{Files, SnapshotJob, Store};
use crate::sync::Mutex;

/// The database and session secret of an in-memory server, which it keeps across restarts.
pub(super) type MemoryState = (Database, Secret);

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

/// A server that has loaded its data but is not serving yet.
struct Prepared {
    runtime: Runtime,
    peer_runtime: Option<Runtime>,
    shared: Arc<Shared>,
    address: Option<SocketAddr>,
    poller: PreparedPoller,
    http: Option<HttpServer>,
    auth: (Authenticator, Option<AuthWorker>),
    files: Option<Arc<Files>>,
    log_worker: Option<Worker>,
    snapshots: Option<Receiver<SnapshotJob>>,
}

impl Launch {
    pub(super) fn new(config: ServerConfig, disk: Arc<dyn Disk>, peer: Option<QuorumPeer>) -> Self {
        Self {
            config,
            ports: Vec::new(),
            disk,
            memory_state: None,
            peer: peer.map(Box::new),
            current: CurrentServer::default(),
            credentials: ClientCredentials::default(),
        }
    }

    /// Spawns the server thread and waits until the server accepts connections.
    pub(super) async fn start(self) -> Result<ZkServer, StartError> {
        let (disk, peer, current) = (
            Arc::clone(&self.disk),
            self.peer.clone(),
            self.current.clone(),
        );
        let credentials = self.credentials.clone();
        let (ready_tx, ready_rx) = oneshot::channel();
        let (exit_tx, exit_rx) = oneshot::channel::<()>();
        let run = move || {
            let _exit_tx = exit_tx;
            let mut ready_tx = Some(ready_tx);
            // Sending fails if the future was dropped, which stops the server.
            let mut report = |result| ready_tx.take().is_some_and(|tx| tx.send(result).is_ok());
            let result = self
                .prepare()
                .and_then(|prepared| prepared.run(|ready| report(Ok(ready))));
            result.map_err(|error| report(Err(error))).ok().flatten()
        };
        let thread = std::thread::Builder::new().name("zk-server".to_owned());
        let thread = thread
            .spawn(run)
            .map_err(StartError::system("spawn the server thread"))?;
        let (shared, address) = inhibit_auto_advance(ready_rx).await.map_err(|_| {
            StartError::system("start the server")(io::Error::other("the server thread panicked"))
        })??;
        current.set(&shared);
        Ok(ZkServer {
            shared: Some(shared),
            address,
            disk,
            thread: Some(thread),
            exit_rx: Some(exit_rx),
            peer,
            current,
            credentials,
        })
    }

    fn prepare(mut self) -> Result<Prepared, StartError> {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .build();
        let runtime = runtime.map_err(StartError::system("create the tokio runtime"))?;
        let security = &mut self.config.security;
        let auth = Authenticator::load(security).map_err(StartError::Security)?;
        // Bind the ports first, so that a second server on the same port fails before it touches
        // the data directory.
        let mut take_reserved = |address| {
            let index = self.ports.iter().position(|it| it.0 == address)?;
            Some(self.ports.swap_remove(index).1)
        };
        let mut listeners = Vec::new();
        let mut listen = |address, tls_mode| {
            let listener = take_reserved(address)
                .map_or_else(|| accept::listen(address, self.config.backlog), Ok);
            let bound = listener.and_then(|listener| {
                let address = listener.local_addr()?;
                listeners.push((Listener::new(listener), tls_mode));
                Ok(address)
            });
            bound.map_err(StartError::listen(address))
        };
        let address = (self.config.client_address)
            .map(|address| listen(address, security.client_tls))
            .transpose()?;
        security.secure_address = (security.secure_address)
            .map(|address| listen(address, TlsMode::Required))
            .transpose()?;
        let http = HttpServer::bind(&mut self.config, take_reserved)?;
        let opens_files = self.config.data_dir.is_some() && self.disk.is_shared();
        let (poller, poll_waker) = PreparedPoller::new(listeners, opens_files)
            .map_err(StartError::system("create the socket poller"))?;

        let clock = Clock::new();
        let (engine, store) = self.load(&clock)?;
        engine.audit_start();
        let mut shared = Shared::new(engine, poll_waker, clock, self.config);
        shared.hooks.runtime = runtime.handle().clone().into();
        if let Some(address) = address {
            shared.metrics.set_port(address.port());
        }
        let quorum = self.peer.map(|peer| peer.join()).transpose();
        let peer_runtime;
        (shared.quorum, peer_runtime) = quorum
            .map_err(StartError::system("create the peer runtime"))?
            .unzip();

        let files = store.as_ref().map(|store| Arc::clone(&store.files));
        let (mut log_worker, snapshots) = store.map(Worker::new).unzip();
        if let Some(files) = &files {
            shared.metrics.store = Arc::clone(&files.metrics);
            shared.files = Arc::downgrade(files);
            // A member also reads and reloads its files, which must not happen under the engine
            // lock.
            shared.log = match shared.config.force_sync || shared.quorum.is_some() {
                true => LogWriter::Thread(JobQueue::default()),
                false => LogWriter::Inline(Box::new(Mutex::new(log_worker.take()))),
            };
        }
        Ok(Prepared {
            runtime,
            peer_runtime,
            shared: Arc::new(shared),
            address,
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
        let seed =
            getrandom::u64().map_err(StartError::system("generate a random session id seed"))?;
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

impl Prepared {
    /// Runs the server until shutdown, and returns its state if it has no data directory.
    ///
    /// The server stops at once if `on_ready` returns `false`.
    fn run(
        self,
        on_ready: impl FnOnce((Arc<Shared>, Option<SocketAddr>)) -> bool,
    ) -> Result<Option<MemoryState>, StartError> {
        let Self {
            runtime,
            peer_runtime,
            shared,
            address,
            poller,
            http,
            auth,
            files,
            log_worker,
            snapshots,
        } = self;
        let mut threads = Vec::new();
        let spawn_all = || {
            if let Some(worker) = log_worker {
                threads.push(spawn(&shared, "zk-log", |shared| {
                    run_log_thread(shared, worker)
                })?);
            }
            if let Some(jobs) = snapshots {
                threads.push(spawn(&shared, "zk-snapshot", |shared| {
                    run_snapshot_thread(shared, jobs)
                })?);
            }
            if let Some(runtime) = peer_runtime {
                threads.push(spawn(&shared, "zk-peers", |shared| {
                    run_peer_thread(shared, runtime)
                })?);
            }
            if let Some(http) = http {
                threads.push(spawn(&shared, "zk-http", |shared| {
                    http.run(shared);
                    Ok(())
                })?);
            }
            let (auth, worker) = auth;
            if let Some(worker) = worker {
                threads.push(spawn(&shared, "zk-auth", |_| {
                    worker.run();
                    Ok(())
                })?);
            }
            let on_word = admin::start(&shared, &runtime);
            let handlers = Handlers { on_word, auth };
            spawn(&shared, "zk-net", |shared| poller.run(shared, handlers))
        };
        let poller_thread = spawn_all();
        runtime.block_on(async {
            tokio::spawn(ticker::run(Arc::clone(&shared)));
            tokio::spawn(backlog::run(Arc::clone(&shared)));
            if let Some(files) = &files {
                tokio::spawn(maintenance::scrub(Arc::clone(&shared), Arc::clone(files)));
                if files.watermark().is_some() {
                    tokio::spawn(maintenance::sync_watermark(Arc::clone(files)));
                }
                if shared.config.purge_interval_hours > 0 {
                    tokio::spawn(maintenance::purge(Arc::clone(&shared), Arc::clone(files)));
                }
            }
            if poller_thread.is_err() || !on_ready((Arc::clone(&shared), address)) {
                shared.shutdown.trigger();
            }
            shared.shutdown.token().cancelled().await;
        });

        // Stop reading requests, then persist pending writes and send their replies while the
        // sockets are still open. A thread's panic guard has already reported any panic.
        shared.poll_waker.wake();
        let started = poller_thread.map(|thread| drop(thread.join()));
        if let Some(quorum) = &shared.quorum {
            quorum.leave();
        }
        shared.log.close(&shared.hooks);
        threads.into_iter().for_each(|thread| drop(thread.join()));
        shared.finish_pending();
        drop(runtime);
        shared.drop_all_connections();
        started?;
        let shared = Arc::into_inner(shared).filter(|_| files.is_none());
        Ok(shared
            .and_then(Shared::into_engine)
            .and_then(Engine::into_state))
    }
}

/// Spawns a thread that shuts the server down if it panics.
fn spawn(
    shared: &Arc<Shared>,
    name: &'static str,
    run: impl FnOnce(&Arc<Shared>) -> Result<(), ShuttingDown> + Send + 'static,
) -> Result<JoinHandle<()>, StartError> {
    let shared = Arc::clone(shared);
    let thread = std::thread::Builder::new().name(name.to_owned());
    let thread = thread.spawn(move || {
        let _guard = shared.shutdown.panic_guard(name);
        let (Ok(()) | Err(ShuttingDown)) = run(&shared);
    });
    thread.map_err(StartError::system("spawn a server thread"))
}
