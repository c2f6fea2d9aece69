//! Gets everything that a server needs before it can serve: the port, the data and the engine. Says why a start failed.

use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use super::stopped::MemoryState;
use crate::Secret;
use crate::config::ServerConfig;
use crate::config::suspicious::absolute;
use crate::driver::clock::Clock;
use crate::driver::disk::StandaloneStore;
use crate::driver::journal::{Journal, MemoryJournal};
use crate::driver::open;
use crate::driver::shared::{LockedState, Shared};
use crate::ensemble::{MemberThreads, QuorumIo, QuorumPeer};
use crate::net::accept::BoundPort;
use crate::net::poller;
use crate::pipeline::{Database, Engine, EngineConfig};
use crate::storage::{Disk, random_session_secret};

/// Why a server did not start. The text contains the reason of the operating system.
#[derive(Clone, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// Another process uses the address, or this machine does not have it, or it is not allowed.
    #[error("cannot listen on {address}: {reason}")]
    Listen {
        /// The address.
        address: SocketAddr,
        /// The operating system's reason.
        reason: Arc<io::Error>,
    },
    /// The data directory cannot be used: another server uses it, or it is damaged, or it cannot be read or written.
    #[error("cannot use the data directory: {}", crate::driver::disk::error_chain(.0))]
    Storage(crate::storage::StorageError),
    /// The operating system refused a thread or random numbers.
    #[error("cannot {action}: {reason}")]
    System {
        /// What was attempted.
        action: &'static str,
        /// The operating system's reason.
        reason: Arc<io::Error>,
    },
}

/// The same text as with `{}`: it is what `unwrap`, and a `main` that returns the error, print.
impl fmt::Debug for StartError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl StartError {
    /// The operating system refused something that a start needs.
    pub(crate) fn system<E: Into<io::Error>>(action: &'static str) -> impl FnOnce(E) -> Self {
        move |reason| Self::System {
            action,
            reason: Arc::new(reason.into()),
        }
    }
}

/// Everything a server needs before it serves.
pub(super) struct PreparedServer {
    pub(super) shared: Arc<Shared>,
    pub(super) address: Option<SocketAddr>,
    pub(super) poller: poller::PreparedPoller,
    /// The session secret of a server that has no directory to keep it in.
    pub(super) secret: Option<Secret>,
    pub(super) store: Option<StandaloneStore>,
    /// The threads of a member of an ensemble.
    pub(super) member_threads: Option<MemberThreads>,
}

pub(super) fn prepare(
    config: ServerConfig,
    port: Option<BoundPort>,
    disk: Arc<dyn Disk>,
    memory_state: Option<MemoryState>,
    peer: Option<&QuorumPeer>,
    runtime: &tokio::runtime::Runtime,
) -> Result<PreparedServer, StartError> {
    // The port first: a second server on the same port must not touch the directory.
    let listener = config
        .client_address
        .map(|address| {
            port.map_or_else(|| BoundPort::bind(address), Ok)
                .and_then(|port| port.listen(config.backlog))
                .map_err(Arc::new)
                .map_err(|reason| StartError::Listen { address, reason })
        })
        .transpose()?;
    let address = listener
        .as_ref()
        .and_then(|listener| listener.local_addr().ok());
    let (poller, poll_waker) =
        poller::PreparedPoller::new(listener).map_err(StartError::system("watch sockets"))?;
    let clock = Clock::new();
    // Not from a clock, which may show the same time again: a machine without one, a restored image.
    let session_id_seed = getrandom::u64().map_err(StartError::system("get randomness"))?;
    if let (Some(peer), Some(dir)) = (peer, config.data_dir.clone()) {
        let start = Instant::now();
        let (store, database, zab) = peer
            .open(Arc::clone(&disk), &dir, &config, clock.now())
            .map_err(StartError::Storage)?;
        let elapsed = start.elapsed();
        let engine_config = EngineConfig {
            server_id: peer.server_id(),
            ..config.engine_config(peer.secret.clone(), session_id_seed)
        };
        let engine = Engine::join_quorum(engine_config, database, zab, clock.now());
        let locked = LockedState::new(engine, Box::new(MemoryJournal));
        let mut shared = Shared::new(locked, poll_waker, clock, config);
        shared.metrics.recovery.add(elapsed);
        let quorum = peer.join(Arc::clone(&disk));
        shared.quorum =
            Some(quorum.map_err(StartError::system("open the ports for other members"))?);
        let shared = Arc::new(shared);
        shared.faults.attach_runtime(runtime.handle().clone());
        let member_threads = QuorumIo::start(&shared, store, disk)
            .map_err(StartError::system("start the threads of a member"))?;
        return Ok(PreparedServer {
            shared,
            address,
            poller,
            secret: None,
            store: None,
            member_threads: Some(member_threads),
        });
    }
    let build_shared = |database, secret, journal: Box<dyn Journal>, config: ServerConfig| {
        let engine = Engine::new(
            config.engine_config(Some(secret), session_id_seed),
            database,
            clock.now(),
        );
        let shared = Arc::new(Shared::new(
            LockedState::new(engine, journal),
            poll_waker,
            clock,
            config,
        ));
        shared.faults.attach_runtime(runtime.handle().clone());
        shared
    };
    if let Some(dir) = config.data_dir.clone() {
        // Before it is opened: whoever misses data, or is refused, sees where the server looks.
        let log_dir = config.data_log_dir.as_ref().unwrap_or(&dir);
        tracing::info!(
            data_dir = %absolute(&dir).display(),
            data_log_dir = %absolute(log_dir).display(),
            "opening the data directory"
        );
        let opened = open::open(&config, &dir, disk).map_err(StartError::Storage)?;
        let (secret, elapsed) = (opened.secret.clone(), opened.elapsed);
        let (database, journal, mut store, log) = opened.into_parts(&config);
        let shared = build_shared(database, secret, journal, config);
        shared.metrics.recovery.add(elapsed);
        store
            .start(&shared, log)
            .map_err(StartError::system("start the log thread"))?;
        return Ok(PreparedServer {
            shared,
            address,
            poller,
            secret: None,
            store: Some(store),
            member_threads: None,
        });
    }
    let (database, secret) = match memory_state {
        Some(memory_state) => (memory_state.database, memory_state.secret),
        None => {
            let secret = random_session_secret().map_err(StartError::system("get randomness"))?;
            (Database::empty(config.extended_types), secret)
        }
    };
    let shared = build_shared(database, secret.clone(), Box::new(MemoryJournal), config);
    Ok(PreparedServer {
        shared,
        address,
        poller,
        secret: Some(secret),
        store: None,
        member_threads: None,
    })
}
