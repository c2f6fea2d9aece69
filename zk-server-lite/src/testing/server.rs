//! The fault injection methods of [`ZkServer`].

use std::time::{Duration, SystemTime};

use zk_proto::SessionId;

use super::Network;
use super::network::Servers;
use crate::server::ZkServer;
use crate::testing::faults::{AfterDrop, Fault, RequestFilter};

impl ZkServer {
    /// Creates a simulated network that a test can use to partition clients from this server.
    ///
    /// Each call returns an independent network. Clients connect through it with
    /// [`Network::connector`].
    #[must_use]
    pub fn network(&self) -> Network {
        Network::new(Servers::One(self.current()))
    }

    /// Returns a function that reads the wall clock with which this server stamps its nodes.
    ///
    /// On [paused time](Self#paused-time), it advances with tokio's clock. Pass it to
    /// `ClientBuilder::wall_clock` in `zk-client`, so that delay queues and scheduled jobs use it
    /// too. On real time, it is the system's clock. It stays valid across restarts.
    ///
    /// ```
    /// # use std::time::Duration;
    /// # #[tokio::main(flavor = "current_thread", start_paused = true)]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// let server = zk_server_lite::ZkServer::start().await?;
    /// let now = server.wall_clock();
    /// let start = now();
    /// tokio::time::sleep(Duration::from_secs(60)).await;
    /// assert_eq!(now(), start + Duration::from_secs(60));
    /// # Ok(())
    /// # }
    /// ```
    pub fn wall_clock(&self) -> impl Fn() -> SystemTime + Clone + Send + Sync + use<> {
        let time = self.shared().clock.source.clone();
        move || time.wall_time()
    }

    /// Expires a session as if it had timed out.
    ///
    /// The session's ephemeral nodes are deleted and its connection is closed. Returns `false` if
    /// there is no such session.
    ///
    /// There is a short window in which another client can acquire the session's locks before the
    /// original holder learns that its session has expired. To test mutual exclusion, use
    /// [`pause_session`](Self::pause_session) and let the session time out instead.
    pub fn expire_session(&self, session: SessionId) -> bool {
        let shared = self.shared();
        let expired = shared
            .with_engine(|engine, now| engine.expire_session(session, shared.clock.wall_ms(), now));
        expired.unwrap_or(false)
    }

    /// Closes a session's connection.
    ///
    /// The session stays alive, and its client can reconnect. Returns `false` if the session has no
    /// connection.
    pub fn drop_connection(&self, session: SessionId) -> bool {
        let shared = self.shared();
        let dropped = shared.lock().ok().and_then(|locked| {
            let conn = locked.conn(locked.engine.connection_of(session)?)?;
            conn.abort();
            Some(())
        });
        dropped.is_some()
    }

    /// Drops the next request that matches `filter`, without executing it.
    ///
    /// The client cannot tell this from a [lost reply](Self::drop_next_reply), so test both. As with
    /// TCP, the later requests on that connection are lost too. Earlier ones are executed, but may
    /// get no reply. [`AfterDrop`] determines how the client finds out.
    ///
    /// ```
    /// # tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
    /// # use zk_server_lite::{AfterDrop, Operation, ZkServer};
    /// # let server = ZkServer::start().await?;
    /// let fault = server.drop_next_request(Operation::Create.under("/orders"), AfterDrop::Close);
    /// assert!(!fault.triggered());
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// # })?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Panics
    ///
    /// Panics if `filter` requires the request to have [`succeeded`](RequestFilter::succeeded).
    pub fn drop_next_request(&self, filter: impl Into<RequestFilter>, after: AfterDrop) -> Fault {
        self.shared().drop_next_request(filter.into(), after)
    }

    /// Drops the reply to the next request that matches `filter`.
    ///
    /// The request is still executed, and replies to earlier requests are still sent. [`AfterDrop`]
    /// determines what happens to the connection afterward.
    ///
    /// ```
    /// # tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
    /// # use zk_server_lite::{AfterDrop, Operation, ZkServer};
    /// # let server = ZkServer::start().await?;
    /// let orders = Operation::Create.under("/orders").succeeded();
    /// let fault = server.drop_next_reply(orders, AfterDrop::Close);
    /// // The fault triggers once the code under test creates an order.
    /// assert!(!fault.triggered());
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// # })?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn drop_next_reply(&self, filter: impl Into<RequestFilter>, after: AfterDrop) -> Fault {
        self.shared().drop_next_reply(filter.into(), after)
    }

    /// Delays replies to requests that match `filter` until the fault is [cleared](Fault::clear).
    ///
    /// Messages stay in order, so a delayed reply also holds back later messages on the same
    /// connection.
    pub fn delay_replies(&self, filter: impl Into<RequestFilter>, delay: Duration) -> Fault {
        self.shared().delay_replies(filter.into(), delay)
    }

    /// Closes every new connection immediately until the fault is [cleared](Fault::clear).
    ///
    /// Existing connections stay open.
    pub fn refuse_connections(&self) -> Fault {
        self.shared().refuse_connections(None)
    }

    /// Closes every new connection for `session` until the fault is [cleared](Fault::clear).
    ///
    /// The session's current connection stays open; use [`drop_connection`](Self::drop_connection)
    /// to close it.
    pub fn refuse_session(&self, session: SessionId) -> Fault {
        self.shared().refuse_connections(Some(session))
    }

    /// Pauses the whole server until [`resume`](Self::resume) is called, as if it had received
    /// SIGSTOP.
    ///
    /// Connections stay open, but the server does not read requests, send replies or expire
    /// sessions. Requests that are already in progress finish first. Once they have finished,
    /// [`Fault::triggered`] returns `true`.
    pub fn pause(&self) -> Fault {
        self.shared().pause(None)
    }

    /// Partitions one session from the server until [`resume`](Self::resume) is called.
    ///
    /// The server stops reading from and writing to the session's connections, including new ones.
    /// Other clients are unaffected. The session expires at the first server tick after its timeout
    /// elapses, which can be up to [one tick](crate::ZkServerBuilder::tick_time) later.
    ///
    /// The fault applies only to this session: if the client reconnects with a new session, it is
    /// served normally. Use [`network`](Self::network) to keep a client partitioned across
    /// sessions.
    pub fn pause_session(&self, session: SessionId) -> Fault {
        self.shared().pause(Some(session))
    }

    /// Resumes the server and any paused sessions after a call to [`pause`](Self::pause) or
    /// [`pause_session`](Self::pause_session).
    ///
    /// If the whole server was paused, it waits one tick before expiring any sessions. This gives
    /// it time to read the pings that arrived during the pause.
    pub fn resume(&self) {
        self.shared().resume();
    }

    /// Clears all faults, including those that have not triggered yet.
    pub fn clear_faults(&self) {
        self.shared().clear_all_faults();
    }
}
