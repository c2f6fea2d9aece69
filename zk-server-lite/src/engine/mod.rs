//! The request processing engine. It performs no I/O and uses no clocks or threads.
//!
//! The driver, which owns the sockets and the log, reports events by calling these methods:
//!
//! * [`attach`](Engine::attach) and [`detach`](Engine::detach) when a connection opens or closes.
//! * [`handle_frame`](Engine::handle_frame) when a client sends a request.
//! * [`on_peer_event`](Engine::on_peer_event) when a write becomes durable or a peer sends a
//!   message.
//! * [`tick`](Engine::tick) periodically, and no later than
//!   [`next_deadline`](Engine::next_deadline). On an ensemble member, the driver must also call
//!   [`tick_quorum`](Engine::tick_quorum).
//!
//! The driver then performs the resulting I/O:
//!
//! * It executes the commands returned by [`take_commands`](Engine::take_commands).
//! * It sends the [`output`](Engine::output) of each connection returned by
//!   [`take_dirty`](Engine::take_dirty). If some output cannot be sent, it calls
//!   [`set_unsent_bytes`](Engine::set_unsent_bytes).
//! * It closes each of those connections that has a [`close_reason`](Engine::close_reason), and
//!   reads from a connection only while [`can_read`](Engine::can_read) returns `true`.
//!
//! Each call does a bounded amount of work. The driver must keep calling
//! [`run_pending`](Engine::run_pending) while [`has_pending`](Engine::has_pending) returns `true`.
//!
//! The engine has two stages. `Prep` turns writes into transactions: it validates each write
//! against the tree and all earlier writes, and assigns the next zxid. As in Apache ZooKeeper, a
//! rejected write also becomes a transaction. Once a transaction is committed, `Replica` applies it
//! to the tree and sends the reply. The replica also serves reads. A read waits only for earlier
//! requests on the same connection. Every ensemble member has a `Replica`, but only the leader has
//! a `Prep`. This module routes requests between the two stages and schedules their work.
//!
//! # Invariants
//!
//! * Transactions are applied in the order in which they were prepared.
//! * Replies on a connection are sent in request order.
//! * A client receives the watch event for a change before any reply that reflects the change.
//! * No request can cause an engine call to fail.

mod admin;
pub(crate) mod audit;
mod auth;
mod backlog;
#[cfg(feature = "http")]
pub(crate) mod backup;
mod classify;
mod connect;
mod counters;
mod database;
mod flow;
mod in_flight;
mod invariants;
mod prep;
mod quorum;
mod replica;
mod request;
mod snapshot;
mod standalone;
mod timings;

pub use crate::metrics::Latency;
pub use crate::state::{Budget, ConnId, Work};
pub use admin::ConnectionInfo;
pub use audit::AUDIT_TARGET;
pub use counters::{ConnectionStats, Counters, Sizes};
pub use database::Database;
pub use quorum::{Command, PeerEvent};
pub use replica::conn::CloseReason;
pub use snapshot::{InvalidSnapshot, SnapshotDecoder, SnapshotEncoder};
pub(crate) use timings::Timings;

use std::net::IpAddr;
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use zk_proto::SessionId;

use crate::Secret;
use crate::config::{AccessPolicy, ServerConfig};
use crate::state::Time;
use crate::state::session::ids::SessionIdGenerator;
use crate::state::session::table::SessionTable;
use crate::state::session::tracker::SessionTracker;
use crate::state::tree::DataTree;
use prep::{Prep, Timestamp};
use quorum::Quorum;
use replica::Replica;
use replica::conn::{Conn, SessionScope};
use standalone::Standalone;

/// Configuration for an [`Engine`].
///
/// Where a field corresponds to a `zoo.cfg` setting, its documentation names that setting.
#[derive(Debug, Clone)]
pub struct EngineConfig {
    /// The granularity of session expiry (`tickTime`).
    pub tick: Duration,
    /// The minimum session timeout in milliseconds (`minSessionTimeout`).
    pub min_session_timeout: i32,
    /// The maximum session timeout in milliseconds (`maxSessionTimeout`).
    pub max_session_timeout: i32,
    /// The server id, used as the top byte of session ids.
    pub server_id: u8,
    /// Whether the leader also serves clients (`leaderServes`).
    pub leader_serves: bool,
    /// Whether a member without a leader serves read-only clients (`readonlymode.enabled`).
    pub read_only_mode: bool,
    /// Whether a member's new sessions are local (`localSessionsEnabled`).
    pub local_sessions: bool,
    /// Whether an ephemeral create makes a local session global (`localSessionsUpgradingEnabled`).
    pub local_sessions_upgrading: bool,
    /// The initial value for generated session ids. The top byte is replaced with the server id.
    ///
    /// Choose a new random value each time the server starts. Otherwise session ids could be
    /// reused.
    pub session_id_seed: u64,
    /// Whether TTL nodes are enabled (`extendedTypesEnabled`).
    pub extended_types: bool,
    /// Whether to reject writes that exceed a hard quota (`enforceQuota`).
    pub enforce_quota: bool,
    /// The maximum number of reads in a multi-read (`multiRead.maxOps`), or 0 for no limit.
    pub multi_read_max_ops: usize,
    /// Whether to skip ACL checks (`skipACL`).
    pub skip_acl: bool,
    /// Whether a standalone server rejects reconfig as unimplemented instead of disabled
    /// (`reconfigEnabled`). A member takes this setting from its [`zk_zab::Membership`].
    pub reconfig_enabled: bool,
    /// Whether a reconfig must leave at least two voters (`standaloneEnabled`).
    pub standalone_enabled: bool,
    /// The superuser's digest, as `user:hash` (`DigestAuthenticationProvider.superDigest`).
    pub super_digest: Option<Secret>,
    /// Whether digest authentication is enabled (`DigestAuthenticationProvider.enabled`).
    pub digest_auth: bool,
    /// Whether the driver evaluates SASL tokens. See [`Engine::take_sasl_token`].
    pub has_sasl: bool,
    /// What authenticated and anonymous clients may do.
    pub access: AccessPolicy,
    /// The maximum number of outstanding requests (`globalOutstandingLimit`).
    ///
    /// When the limit is exceeded, the server stops reading from connections that already have a
    /// request in flight.
    pub global_outstanding_limit: usize,
    /// The maximum number of bytes of watch events to buffer for a slow client. The client is
    /// disconnected if this limit is exceeded.
    pub max_unsent_bytes: usize,
    /// The maximum number of bytes of replies and watch events to buffer for all clients together
    /// (`zkServerLite.maxTotalUnsentBytes`).
    pub max_total_unsent_bytes: usize,
    /// The maximum transaction size in bytes. Apache ZooKeeper would be unable to read a larger
    /// transaction from the log.
    pub max_txn_bytes: usize,
    /// The interval between scans for expired container and TTL nodes
    /// (`znode.container.checkIntervalMs`).
    pub container_check_interval: Duration,
    /// The rate limit for deleting container and TTL nodes (`znode.container.maxPerMinute`).
    pub container_max_per_minute: u32,
    /// How long to keep a container node that has never had children
    /// (`znode.container.maxNeverUsedIntervalMs`).
    ///
    /// If zero, such containers are never deleted.
    pub container_max_never_used: Duration,
    /// The secret from which session passwords are derived. Each data directory has its own.
    ///
    /// If `None`, passwords are derived as in Apache ZooKeeper, so anyone can compute them.
    pub secret: Option<Secret>,
    /// The maximum amount of work per engine call. Any remaining work is deferred to
    /// [`Engine::run_pending`].
    pub work_limit: Work,
}

impl EngineConfig {
    /// Creates the engine configuration for a server.
    pub(crate) fn new(config: &ServerConfig, secret: Option<Secret>, session_id_seed: u64) -> Self {
        let ensemble = config.ensemble.as_ref();
        Self {
            tick: Duration::from_millis(u64::from(config.tick_ms.max(1))),
            min_session_timeout: config.min_timeout_ms(),
            max_session_timeout: config.max_timeout_ms(),
            server_id: 1,
            leader_serves: ensemble.is_none_or(|ensemble| ensemble.leader_serves),
            read_only_mode: config.read_only_mode,
            local_sessions: config.local_sessions,
            local_sessions_upgrading: config.local_sessions_upgrading,
            session_id_seed,
            extended_types: config.extended_types,
            enforce_quota: config.enforce_quota,
            multi_read_max_ops: config.multi_read_max_ops,
            skip_acl: config.skip_acl,
            reconfig_enabled: config.reconfig_enabled,
            standalone_enabled: config.standalone_enabled,
            super_digest: config.super_digest.clone(),
            digest_auth: config.digest_auth,
            has_sasl: config.security.sasl_users.is_some(),
            access: config.security.access.clone(),
            global_outstanding_limit: config.global_outstanding_limit,
            max_unsent_bytes: config.max_unsent_bytes,
            max_total_unsent_bytes: config.max_total_unsent_bytes,
            max_txn_bytes: config.max_txn_bytes(),
            container_check_interval: config.container_check_interval,
            container_max_per_minute: config.container_max_per_minute,
            container_max_never_used: config.container_max_never_used,
            secret,
            work_limit: Budget::DEFAULT_LIMIT,
        }
    }
}

impl From<&ServerConfig> for EngineConfig {
    /// Converts the settings. The secret is all zeros and should be replaced.
    fn from(config: &ServerConfig) -> Self {
        Self::new(config, Some([0; 32].into()), 0)
    }
}

impl Default for EngineConfig {
    /// Returns Apache ZooKeeper's defaults. The secret is all zeros and should be replaced.
    fn default() -> Self {
        Self::from(&ServerConfig::default())
    }
}

/// The I/O-free core of a server. See the [module documentation](self).
#[derive(Debug)]
pub struct Engine {
    config: Arc<EngineConfig>,
    replica: Replica,
    mode: Mode,
    session_ids: SessionIdGenerator,
    /// The progress of the current session expiry scan, if one is running.
    ///
    /// Holds the time at which the scan started and the last paused connection visited so far.
    expiry_scan: Option<(Time, Option<ConnId>)>,
}

/// How writes are ordered and committed.
#[derive(Debug)]
enum Mode {
    Standalone(Box<Standalone>),
    Quorum(Box<Quorum>),
}

impl Mode {
    /// Returns the prep stage, which only a leader or a standalone server has.
    fn prep(&self) -> Option<&Prep> {
        match self {
            Self::Standalone(standalone) => Some(&standalone.prep),
            Self::Quorum(quorum) => quorum.prep(),
        }
    }

    fn prep_mut(&mut self) -> Option<&mut Prep> {
        match self {
            Self::Standalone(standalone) => Some(&mut standalone.prep),
            Self::Quorum(quorum) => quorum.prep_mut(),
        }
    }

    /// Extends the expiry deadline of a connection's session in response to client activity.
    fn touch(&mut self, local_sessions: &mut SessionTracker, state: &Conn, now: Time) {
        let (Some(session), timeout_ms) = (state.session_to_renew(), state.timeout_ms) else {
            return;
        };
        // During an upgrade, the session is both local and global.
        if !local_sessions.is_empty() {
            local_sessions.touch(session, timeout_ms, now);
        }
        if state.scope != SessionScope::Global {
            return;
        }
        if let Some(prep) = self.prep_mut() {
            prep.tracker.touch(session, timeout_ms, now);
        } else if let Self::Quorum(quorum) = self {
            quorum.zab.touch(session, timeout_ms);
        }
    }
}

impl Engine {
    /// Creates a standalone engine from a recovered database.
    ///
    /// The timeout of every session restarts at `now`. If the server has a transaction log, call
    /// [`Database::finish_standalone_recovery`] first.
    #[must_use]
    pub fn new(config: EngineConfig, mut database: Database, now: Time) -> Self {
        database.finish_standalone_recovery();
        let config = Arc::new(config);
        let standalone = Standalone::new(Arc::clone(&config), &database, now);
        Self::with_mode(config, database, Mode::Standalone(Box::new(standalone)))
    }

    fn with_mode(config: Arc<EngineConfig>, database: Database, mode: Mode) -> Self {
        let known_ids = database
            .closed_sessions
            .iter()
            .chain(database.sessions.keys());
        let known_ids = known_ids.copied().collect();
        Self {
            session_ids: SessionIdGenerator::new(
                config.server_id,
                config.session_id_seed,
                &known_ids,
            ),
            replica: Replica::new(Arc::clone(&config), database),
            mode,
            expiry_scan: None,
            config,
        }
    }

    /// Consumes the engine and returns its database and session secret, discarding unapplied
    /// transactions.
    pub(crate) fn into_state(mut self) -> Option<(Database, Secret)> {
        let mut database = Database::for_restore(self.config.extended_types);
        self.replica.swap_state(&mut database);
        Some((database, self.config.secret.clone()?))
    }

    /// Writes the audit record for the start of the server.
    pub fn audit_start(&self) {
        if self.config.access.audit {
            audit::log(
                SessionId(0),
                &[],
                &audit::Operation::named("serverStart"),
                "success",
            );
        }
    }

    /// Writes the audit records for the unfinished writes and the end of the server.
    pub fn audit_stop(&mut self) {
        if let Some(audit) = &mut self.replica.clients.audit {
            audit.abandon_all();
            audit::log(
                SessionId(0),
                &[],
                &audit::Operation::named("serverStop"),
                "invoked",
            );
        }
    }

    /// Registers a newly accepted connection.
    pub fn attach(&mut self, conn: ConnId, peer: IpAddr, now: Time) {
        self.replica.clients.attach(conn, peer, now);
    }

    /// Removes a closed connection and its watches.
    ///
    /// The session stays alive unless the client has already sent a closeSession request.
    pub fn detach(&mut self, conn: ConnId) {
        let state = self.replica.clients.conns.get(&conn);
        if let Mode::Quorum(quorum) = &mut self.mode
            && let Some(session) = state.and_then(|state| state.queue.unsent_close_session())
        {
            quorum.forward_close(&self.replica, session, Some(Arc::default()));
        }
        self.replica.clients.detach(conn);
        self.check_invariants();
    }

    /// Handles an event from a peer or from the disk.
    ///
    /// `wall_ms` is the wall-clock time in milliseconds, used to timestamp transactions.
    pub fn on_peer_event(&mut self, event: PeerEvent, now: Time, wall_ms: i64) {
        match (&mut self.mode, event) {
            (Mode::Quorum(quorum), event) => quorum.on_event(&mut self.replica, event, now),
            (Mode::Standalone(standalone), PeerEvent::Persisted(ticket)) => {
                standalone.on_persisted(ticket);
                let budget = Budget::with_limit(self.config.work_limit, self.work());
                while !budget.is_spent(self.work()) && self.advance_committed(now) {}
            }
            (Mode::Standalone(_), _) => {}
        }
        self.finish_call(Timestamp { now, wall_ms });
    }

    /// Ends a call that may have left work for the quorum.
    fn finish_call(&mut self, at: Timestamp) {
        if let Mode::Quorum(quorum) = &mut self.mode {
            quorum.run_pending(&mut self.replica, at);
        }
        self.check_invariants();
    }

    /// Checks for expired sessions, and for container and TTL nodes to delete.
    ///
    /// `wall_ms` is the wall-clock time in milliseconds, used for transaction timestamps.
    pub fn tick(&mut self, now: Time, wall_ms: i64) {
        // Followers and observers also run the scan, because it keeps the sessions of paused
        // connections alive. Otherwise the leader would expire those sessions.
        if self.tracks_sessions() || self.accepts_requests() {
            self.expiry_scan.get_or_insert((now, None));
        }
        if let Some(prep) = self.mode.prep_mut() {
            prep.sweep.tick(now);
        }
        self.run_pending(now, wall_ms);
    }

    /// Returns the time at which [`tick`](Self::tick) should next be called.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Time> {
        let prep = self.mode.prep();
        let local = self.replica.clients.local_sessions.next_deadline();
        let deadlines = [
            prep.map(|prep| prep.sweep.next_deadline()),
            prep.and_then(|prep| prep.tracker.next_deadline()),
            local.filter(|_| self.accepts_requests()),
        ];
        deadlines.into_iter().flatten().min()
    }

    /// Forces a session to expire. Returns `false` if the session does not exist.
    pub fn expire_session(&mut self, session: SessionId, wall_ms: i64, now: Time) -> bool {
        let at = Timestamp { now, wall_ms };
        let mut exists = false;
        if self.replica.clients.expire_local_session(session) {
            exists = true;
        } else if let Some(prep) = self.mode.prep_mut() {
            exists = prep.tracker.mark_closing(session);
            if exists {
                backlog::close_expired_session(prep, &mut self.replica, session, at);
            }
        } else if let Mode::Quorum(quorum) = &mut self.mode {
            exists = quorum.forward_close(&self.replica, session, None);
        }
        self.finish_call(at);
        exists
    }

    /// Drains the commands issued since the last call and appends them to `into`, in order.
    ///
    /// A standalone server issues only disk writes, whose tickets are their zxids.
    pub fn take_commands(&mut self, into: &mut Vec<Command>) {
        match &mut self.mode {
            Mode::Standalone(standalone) => into.extend(standalone.drain_commands()),
            Mode::Quorum(quorum) => into.append(&mut quorum.commands),
        }
    }

    /// Drains the list of dirty connections and appends them to `into`.
    ///
    /// A connection is dirty if it has new output, must be closed, or must pause or resume reading.
    pub fn take_dirty(&mut self, into: &mut Vec<ConnId>) {
        self.replica.clients.take_dirty(into);
    }

    /// Returns a connection's output buffer.
    ///
    /// The driver should leave any output that it cannot send yet in this buffer, so that the
    /// engine can limit how much output is buffered.
    pub fn output(&mut self, conn: ConnId) -> Option<&mut BytesMut> {
        let state = self.replica.clients.conns.get_mut(&conn)?;
        Some(&mut state.out)
    }

    /// Returns why a connection must be closed, or `None` if it should stay open.
    ///
    /// The driver should flush the connection's output before closing it.
    #[must_use]
    pub fn close_reason(&self, conn: ConnId) -> Option<CloseReason> {
        self.replica.clients.conns.get(&conn)?.close_reason
    }

    /// Returns the total amount of work that the engine has done so far.
    ///
    /// Compare this with a [`Budget`] to limit how long a loop holds the engine lock.
    #[must_use]
    pub fn work(&self) -> Work {
        self.replica.total_work()
            + self
                .mode
                .prep()
                .map_or_else(Work::default, |prep| prep.work)
    }

    /// Returns the data tree.
    #[must_use]
    pub fn tree(&self) -> &DataTree {
        &self.replica.tree
    }

    /// Returns the timeout of each session in milliseconds.
    #[must_use]
    pub fn session_table(&self) -> &SessionTable {
        &self.replica.sessions
    }

    /// Returns all global sessions and their timeouts in milliseconds, ordered by id.
    pub fn sessions(&self) -> impl Iterator<Item = (SessionId, i32)> {
        self.sessions_after(None)
    }

    /// Returns the [`sessions`](Self::sessions) with an id greater than `last`, or all sessions if
    /// `last` is `None`.
    pub fn sessions_after(
        &self,
        last: Option<SessionId>,
    ) -> impl Iterator<Item = (SessionId, i32)> {
        let sessions = self.replica.sessions.range(range_after(last));
        sessions.map(|(id, timeout_ms)| (*id, *timeout_ms))
    }

    /// Returns the connection that `session` is attached to, if any.
    #[must_use]
    pub fn connection_of(&self, session: SessionId) -> Option<ConnId> {
        self.replica.clients.session_conns.get(&session).copied()
    }
}

/// Returns the range of keys greater than `last`, or the full range if `last` is `None`.
fn range_after<T>(last: Option<T>) -> (Bound<T>, Bound<T>) {
    (
        last.map_or(Bound::Unbounded, Bound::Excluded),
        Bound::Unbounded,
    )
}
