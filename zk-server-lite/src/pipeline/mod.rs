//! The engine: everything that a standalone server decides, without I/O, clocks or threads.
//!
//! The driver tells the engine what has happened:
//!
//! * [`attach`](Engine::attach) and [`detach`](Engine::detach): a connection was opened, or has ended;
//! * [`handle_frame`](Engine::handle_frame): a client has sent a request;
//! * [`on_persisted`](Engine::on_persisted): transactions are stored in the log;
//! * [`tick`](Engine::tick): time has passed, at [`next_deadline`](Engine::next_deadline) at the latest. A member of an ensemble has
//!   [`tick_quorum`](Engine::tick_quorum) besides.
//!
//! Then the driver does what the engine has decided:
//!
//! * it stores the transactions from [`take_appends`](Engine::take_appends);
//! * for each connection from [`take_dirty`](Engine::take_dirty), it sends the [`output`](Engine::output), closes the
//!   connection if [`close_reason`](Engine::close_reason) says so, and reads from it only while [`can_read`](Engine::can_read)
//!   is true. It reports output that a client does not take with [`set_unsent_bytes`](Engine::set_unsent_bytes).
//!
//! Each call does a small piece of work. While [`has_pending`](Engine::has_pending) is true, work is left, and the driver calls
//! [`run_pending`](Engine::run_pending).
//!
//! The engine has two parts. The `Prep` makes transactions of writes: it checks them against the tree and against all
//! writes before them, and gives them the next zxid. A write that is refused becomes a transaction too, as in Apache ZooKeeper.
//! When the transaction is stored, the `Replica` applies it to the tree and answers it. The replica also answers reads: at
//! once, unless their connection waits for the answers to earlier requests. Every member of an ensemble has a replica, and only
//! its leader has a preparation. This module passes requests to the one or the other, and divides the time between all work.
//!
//! # Invariants
//!
//! * Transactions are applied in the order in which they were prepared.
//! * The answers on a connection have the order of its requests.
//! * A client gets the event of a change before any answer that shows the change.
//! * No request can make a call fail.

mod admin;
mod backlog;
mod connect;
mod database;
mod flow;
mod prep;
mod quorum;
mod replica;
mod request;
mod work;

pub use admin::{ConnectionInfo, Counters, Latency, ResponseSize};
pub use database::Database;
pub use quorum::{Command, InvalidSnapshot, PeerEvent, SnapshotDecoder};
pub use replica::conn::CloseReason;
pub use work::{Budget, Work};

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use zk_proto::frame::DEFAULT_MAX_FRAME_BYTES;
use zk_proto::{SessionId, Zxid};

use crate::Secret;
use crate::session::ids::SessionIdGenerator;
use crate::time::Time;
use crate::tree::DataTree;
use prep::{Prep, Timestamp};
use quorum::Quorum;
use replica::Replica;

/// The number of a connection. The driver chooses it and never uses it twice.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ConnId(pub u64);

/// A transaction for the log: exactly what a log entry holds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Append {
    /// Its number.
    pub zxid: Zxid,
    /// Header and body.
    pub payload: Bytes,
}

/// The settings of the engine, with the names of `zoo.cfg`.
#[derive(Debug, Clone)]
pub struct EngineConfig {
    /// `tickTime`: sessions expire at multiples of it.
    pub tick: Duration,
    /// `minSessionTimeout`, in milliseconds.
    pub min_session_timeout: i32,
    /// `maxSessionTimeout`, in milliseconds.
    pub max_session_timeout: i32,
    /// The top byte of session ids.
    pub server_id: u8,
    /// `leaderServes`: whether a member that leads its ensemble answers clients of its own.
    pub leader_serves: bool,
    /// `zkServerLite.leaderWait`: how long a member keeps its clients while nobody leads.
    pub leader_wait: Duration,
    /// The first session id, without the top byte. It must be a new random number at each start, or ids could be used twice.
    pub session_id_seed: u64,
    /// `extendedTypesEnabled`: TTL nodes.
    pub extended_types: bool,
    /// `enforceQuota`.
    pub enforce_quota: bool,
    /// `skipACL`.
    pub skip_acl: bool,
    /// `DigestAuthenticationProvider.superDigest`: `user:hash`.
    pub super_digest: Option<Secret>,
    /// `DigestAuthenticationProvider.enabled`.
    pub digest_auth: bool,
    /// `globalOutstandingLimit`: requests in process above which busy connections are not read.
    pub global_outstanding_limit: usize,
    /// How many bytes of events can wait for a client that does not read, before its connection is closed.
    pub max_unsent_bytes: usize,
    /// The size of the largest transaction, in bytes. Apache ZooKeeper could not read a longer one from the log.
    pub max_txn_bytes: usize,
    /// `znode.container.checkIntervalMs`.
    pub container_check_interval: Duration,
    /// `znode.container.maxPerMinute`.
    pub container_max_per_minute: u32,
    /// `znode.container.maxNeverUsedIntervalMs`; zero means never.
    pub container_max_never_used: Duration,
    /// The secret of the data directory, for session passwords. `None`: they are those of Apache ZooKeeper, which everybody can know.
    pub secret: Option<Secret>,
    /// How much work a call does before it leaves the rest to [`Engine::run_pending`].
    pub work_limit: Work,
}

impl Default for EngineConfig {
    /// The defaults of Apache ZooKeeper. The secret is all zeros, so set another one.
    fn default() -> Self {
        Self {
            tick: Duration::from_millis(3000),
            min_session_timeout: 6000,
            max_session_timeout: 60_000,
            server_id: 1,
            leader_serves: true,
            leader_wait: Duration::from_secs(1),
            session_id_seed: 0,
            extended_types: false,
            enforce_quota: false,
            skip_acl: false,
            super_digest: None,
            digest_auth: true,
            global_outstanding_limit: 1000,
            max_unsent_bytes: 64 << 20,
            max_txn_bytes: 2 * DEFAULT_MAX_FRAME_BYTES,
            container_check_interval: Duration::from_secs(60),
            container_max_per_minute: 10_000,
            container_max_never_used: Duration::ZERO,
            secret: Some([0; 32].into()),
            work_limit: Budget::DEFAULT_LIMIT,
        }
    }
}

/// A standalone server without its I/O. See the [module page](self).
#[derive(Debug)]
pub struct Engine {
    config: Arc<EngineConfig>,
    replica: Replica,
    /// Only who leads has one. A server that stands alone always does.
    prep: Option<Prep>,
    /// `None` for a server that stands alone.
    quorum: Option<Box<Quorum>>,
    /// The last transaction that is stored in the log.
    last_durable_zxid: Zxid,
    /// Set while expired sessions are looked for: the time of the search, and the last connection that is not read whose session
    /// was given more time.
    expiry_scan: Option<(Time, Option<ConnId>)>,
}

impl Engine {
    /// Starts with the state that was loaded. Each session can be silent for its full timeout from now on. A server with a
    /// log has to [settle](Database::finish_standalone_recovery) the database first.
    #[must_use]
    pub fn new(config: EngineConfig, mut database: Database, now: Time) -> Self {
        database.finish_standalone_recovery();
        let has_mismatch = database.digest_mismatch().is_some();
        let Database {
            tree,
            sessions,
            closed_sessions,
            ..
        } = database;
        let known_ids = closed_sessions.into_iter().chain(sessions.keys().copied());
        let session_ids = SessionIdGenerator::new(
            config.server_id,
            config.session_id_seed,
            &known_ids.collect(),
        );
        let config = Arc::new(config);
        let prep = Prep::new(Arc::clone(&config), &tree, &sessions, now);
        let mut replica = Replica::new(Arc::clone(&config), tree, sessions, session_ids);
        replica.counters.digest_mismatches = has_mismatch.into();
        Self {
            last_durable_zxid: replica.tree.last_zxid(),
            replica,
            prep: Some(prep),
            quorum: None,
            expiry_scan: None,
            config,
        }
    }

    /// Ends the engine and returns its state, without transactions that are not applied.
    #[must_use]
    pub fn into_database(self) -> Database {
        let mut database = Database::for_restore(self.config.extended_types);
        database.sessions = self.replica.sessions;
        database.tree = self.replica.tree;
        database
    }

    /// A connection was accepted.
    pub fn attach(&mut self, conn: ConnId, peer: IpAddr, now: Time) {
        self.replica.attach(conn, peer, now);
    }

    /// A connection has ended. Its session stays alive, unless its client has asked for its end, but its watches are removed.
    pub fn detach(&mut self, conn: ConnId) {
        let state = self.replica.conns.get(&conn);
        let pending_close = state.and_then(|state| state.queue.pending_close_session());
        self.replica.detach(conn);
        if let Some((session, false)) = pending_close {
            self.forward_close(session);
            self.collect_zab_outputs();
        }
    }

    /// All transactions up to `up_to` are stored. Applies some of them; while the engine [`is_behind`](Self::is_behind), the
    /// others are left to [`run_pending`](Self::run_pending).
    pub fn on_persisted(&mut self, up_to: Zxid, now: Time) {
        debug_assert!(
            (self.prep.as_ref()).is_none_or(|prep| up_to <= prep.last_zxid()),
            "{up_to} was never given out"
        );
        self.last_durable_zxid = self.last_durable_zxid.max(up_to);
        let budget = Budget::with_limit(self.config.work_limit, self.work());
        while !budget.is_spent(self.work()) && self.advance_committed(now) {}
    }

    /// Time has passed: looks for expired sessions, and for containers and TTL nodes to delete. `wall_ms` is the wall clock
    /// in milliseconds, for the transactions.
    pub fn tick(&mut self, now: Time, wall_ms: i64) {
        // Also who follows: the leader ends sessions that no member has heard of.
        if self.prep.is_some() || self.is_serving() {
            self.expiry_scan.get_or_insert((now, None));
        }
        if let Some(prep) = &mut self.prep {
            prep.sweep.tick(now);
        }
        self.run_pending(now, wall_ms);
    }

    /// When [`tick`](Self::tick) has something to do.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Time> {
        let prep = self.prep.as_ref()?;
        let sessions = prep.tracker.next_deadline();
        sessions
            .into_iter()
            .chain([prep.sweep.next_deadline()])
            .min()
    }

    /// Ends a session as if it had expired. Returns false if there is no such session.
    pub fn expire_session(&mut self, session: SessionId, wall_ms: i64, now: Time) -> bool {
        if self.quorum.is_some() && self.prep.is_none() {
            let forwarded = self.forward_expiry(session);
            self.run_pending_quorum(Timestamp { now, wall_ms });
            return forwarded;
        }
        let prep = self.prep.as_mut();
        let marked = prep.is_some_and(|prep| prep.tracker.mark_closing(session));
        if marked {
            let at = Timestamp { now, wall_ms };
            self.close_expired_session(session, at);
            self.run_pending_quorum(at);
        }
        marked
    }

    /// Transactions to append to the log, in order, since the last call.
    pub fn take_appends(&mut self, into: &mut Vec<Append>) {
        // A member's transactions go to the ensemble first.
        if self.quorum.is_none()
            && let Some(prep) = &mut self.prep
        {
            prep.take_appends(into);
        }
    }

    /// Connections that have new output, or are to be closed, or are to be read or not read any more, since the last call.
    pub fn take_dirty(&mut self, into: &mut Vec<ConnId>) {
        self.replica.take_dirty(into);
    }

    /// The output of a connection. A driver that cannot send it leaves it here, where its size is limited.
    pub fn output(&mut self, conn: ConnId) -> Option<&mut BytesMut> {
        self.replica.output(conn)
    }

    /// Whether and why a connection is to be closed, once its output is sent.
    #[must_use]
    pub fn close_reason(&self, conn: ConnId) -> Option<CloseReason> {
        self.replica
            .conns
            .get(&conn)
            .and_then(|conn| conn.close_reason)
    }

    /// How much work the engine has done so far. A loop that runs under the engine's lock uses it to limit itself with a
    /// [`Budget`].
    #[must_use]
    pub fn work(&self) -> Work {
        let prep = self.prep.as_ref();
        prep.map_or(self.replica.work, |prep| self.replica.work + prep.work)
    }

    /// The tree.
    #[must_use]
    pub fn tree(&self) -> &DataTree {
        &self.replica.tree
    }

    /// Sessions and their timeouts in milliseconds, in order of id.
    pub fn sessions(&self) -> impl Iterator<Item = (SessionId, i32)> {
        self.sessions_after(None)
    }

    /// As [`sessions`](Self::sessions), those that come after `last`.
    pub fn sessions_after(
        &self,
        last: Option<SessionId>,
    ) -> impl Iterator<Item = (SessionId, i32)> {
        let sessions = self.replica.sessions.range(admin::range_after(last));
        sessions.map(|(id, timeout_ms)| (*id, *timeout_ms))
    }

    /// The connection a session is attached by.
    #[must_use]
    pub fn connection_of(&self, session: SessionId) -> Option<ConnId> {
        self.replica.session_conns.get(&session).copied()
    }
}
