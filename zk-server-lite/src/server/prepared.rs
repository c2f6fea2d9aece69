//! A server that has loaded its data, and is ready to run on threads or as tasks.

use std::sync::Arc;
use std::sync::mpsc::Receiver;

use tokio::runtime::Runtime;

use crate::Secret;
use crate::admin::http::HttpServer;
use crate::engine::Database;
use crate::net::client::auth::{AuthWorker, Authenticator};
use crate::net::client::poller::PreparedPoller;
use crate::runtime::log_writer::Worker;
use crate::runtime::shared::Shared;
use crate::storage::store::{Files, SnapshotJob};

/// The database and session secret of an in-memory server, which it keeps across restarts.
pub(super) type MemoryState = (Database, Secret);

/// A server that has loaded its data but is not serving yet.
pub(super) struct Prepared {
    pub(super) peer_runtime: Option<Runtime>,
    pub(super) shared: Arc<Shared>,
    pub(super) poller: PreparedPoller,
    pub(super) http: Option<HttpServer>,
    pub(super) auth: (Authenticator, Option<AuthWorker>),
    pub(super) files: Option<Arc<Files>>,
    pub(super) log_worker: Option<Worker>,
    pub(super) snapshots: Option<Receiver<SnapshotJob>>,
}
