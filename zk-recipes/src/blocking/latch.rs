//! The blocking leader latch.

use std::sync::{Arc, Weak};
use std::thread::{self, ThreadId};
use std::time::Duration;

use zk_client::IntoPath;
use zk_client::blocking::{Client, Receiver};
use zk_proto::ZPath;

use super::guard::{Guard, Held};
use super::{block_on, wait_for_deletes};
use crate::debug::debug_fields;
use crate::error::{Error, ErrorKind, LockError};
use crate::guard::{LockState, LossReason};
use crate::inspect::Participant;
use crate::leader::LeaderState;
use crate::sync::Mutex;

/// A leader election participant that stays in the election until it is closed or dropped.
///
/// The client's thread takes part in the election, and rejoins it after a lost session, whether or
/// not a thread is waiting here. Clones refer to the same participant. The async
/// [`LeaderLatch`](crate::LeaderLatch) describes the election.
///
/// Dropping the last clone leaves the election, and waits for the server as a [`Guard`] does. A
/// term that still has guards lasts until they are dropped, one is released, or its thread panics.
///
/// If a thread panics while it has a guard, the latch logs a warning and [resigns](Self::resign).
/// Any remaining clone keeps it in the election, but it gives up each term after five seconds until
/// a thread takes a guard again.
///
/// ```
/// # let server = zk_server_lite::ZkServer::start_blocking()?;
/// # let client = zk_recipes::blocking::Client::connect(server.connect_string())?;
/// use std::time::Duration;
/// use zk_recipes::blocking::LeaderLatch;
///
/// let latch = LeaderLatch::start(&client, "/app/leader", "web-3")?;
/// let term = latch.leadership()?;
/// for batch in 0..3 {
///     term.ensure_safe_for(Duration::from_secs(1))?;
///     println!("batch {batch}, token {}", term.fencing_token());
/// }
/// drop(term);
/// latch.close()?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone)]
#[must_use = "dropping the latch leaves the election"]
pub struct LeaderLatch {
    inner: crate::leader::LeaderLatch,
    /// The guards that have been returned, and the threads that own them.
    guards: Arc<Mutex<Vec<ThreadGuard>>>,
    client: Client,
    _leave: Arc<LeaveOnDrop>,
}

debug_fields!(LeaderLatch, |latch| {
    path: latch.path(),
    id: latch.id()
});

/// Leaves the election when the last clone of a latch is dropped.
#[derive(Debug)]
struct LeaveOnDrop {
    latch: crate::leader::LeaderLatch,
    client: Client,
}

impl Drop for LeaveOnDrop {
    fn drop(&mut self) {
        let Self { latch, client } = self;
        wait_for_deletes(client, latch.path(), latch.leave());
    }
}

type ThreadGuard = (ThreadId, Weak<Held>);

impl LeaderLatch {
    /// Starts a latch on `path` that joins the election in the background.
    ///
    /// `id` identifies it to the other participants, and does not need to be unique.
    ///
    /// # Errors
    ///
    /// The errors of [`LeaderLatchBuilder::start`](crate::leader::LeaderLatchBuilder::start).
    pub fn start<'p>(
        client: &Client,
        path: impl IntoPath<'p>,
        id: impl Into<String>,
    ) -> Result<Self, Error> {
        let path = path.into_path();
        let builder = crate::leader::LeaderLatch::builder(client.as_async(), &*path).id(id);
        let inner = block_on(client, path, async { builder.start() })?;
        Ok(Self {
            _leave: Arc::new(LeaveOnDrop {
                latch: inner.clone(),
                client: client.clone(),
            }),
            inner,
            guards: Arc::default(),
            client: client.clone(),
        })
    }

    /// Returns the path of the election.
    pub fn path(&self) -> ZPath<'_> {
        self.inner.path()
    }

    /// Returns the id that identifies this latch to other participants.
    pub fn id(&self) -> &str {
        self.inner.id()
    }

    /// Returns the current state. It can change at any moment, so do the leader's work under a
    /// [guard](Self::leadership).
    pub fn state(&self) -> LeaderState {
        self.inner.state()
    }

    /// Returns whether this latch is the leader. The caveat of [`state`](Self::state) applies.
    #[doc(alias = "hasLeadership")]
    pub fn is_leading(&self) -> bool {
        self.inner.is_leading()
    }

    /// Returns a receiver of the current state and of each change, up to `Closed`.
    pub fn state_changes(&self) -> Receiver<LeaderState> {
        self.client.receiver(self.inner.state_changes())
    }

    /// Blocks until this latch is the leader, and returns a guard for the term. Closing the latch
    /// or the client ends the wait.
    ///
    /// # Errors
    ///
    /// * [`WouldDeadlock`](LockError::WouldDeadlock) if this thread still has a guard for a term
    ///   that was resigned. That guard blocks the election.
    /// * The errors of the async [`leadership`](crate::LeaderLatch::leadership).
    #[doc(alias = "await")]
    pub fn leadership(&self) -> Result<Guard, Error> {
        self.wait_for_term(self.inner.leadership())
    }

    /// Like [`leadership`](Self::leadership), but fails if the latch is not elected within
    /// `timeout`. The latch keeps its place in the queue.
    ///
    /// # Errors
    ///
    /// * [`WouldDeadlock`](LockError::WouldDeadlock), as for [`leadership`](Self::leadership).
    /// * The errors of the async [`leadership_timeout`](crate::LeaderLatch::leadership_timeout).
    pub fn leadership_timeout(&self, timeout: Duration) -> Result<Guard, Error> {
        self.wait_for_term(self.inner.leadership_timeout(timeout))
    }

    /// Reads the current leader from the server, or `None` if the election is empty.
    ///
    /// The result [may be stale](crate#stale-reads).
    ///
    /// # Errors
    ///
    /// The errors of the async [`leader`](crate::LeaderLatch::leader).
    pub fn leader(&self) -> Result<Option<Participant>, Error> {
        self.block_on(self.inner.leader())
    }

    /// Lists the participants in queue order.
    ///
    /// The result [may be stale](crate#stale-reads).
    ///
    /// # Errors
    ///
    /// The errors of the async [`participants`](crate::LeaderLatch::participants).
    pub fn participants(&self) -> Result<Vec<Participant>, Error> {
        self.block_on(self.inner.participants())
    }

    /// Ends the current term and rejoins at the back of the queue, without waiting for the server.
    /// Returns `false` if this latch is not the leader.
    ///
    /// The term's guards report the loss, and the next leader is elected once they are dropped.
    pub fn resign(&self) -> bool {
        self.inner.resign()
    }

    /// Leaves the election, and waits up to three seconds for the server to confirm that.
    ///
    /// If guards for the current term exist, they report the loss and this call returns
    /// immediately. The next leader is elected once they are dropped.
    ///
    /// # Errors
    ///
    /// The errors of the async [`close`](crate::LeaderLatch::close).
    pub fn close(&self) -> Result<(), Error> {
        self.block_on(self.inner.close())
    }

    fn wait_for_term(
        &self,
        term: impl Future<Output = Result<crate::guard::Guard, Error>>,
    ) -> Result<Guard, Error> {
        let thread = thread::current().id();
        let blocks_election = |(owner, held): &ThreadGuard| {
            let own = (*owner == thread).then(|| held.upgrade()).flatten();
            own.is_some_and(|held| {
                Guard::share(held).state() == LockState::Lost(LossReason::Resigned)
            })
        };
        if self.state() != LeaderState::Closed && self.guards.lock().iter().any(blocks_election) {
            let error = Error::new(
                self.path().as_str(),
                ErrorKind::Lock(LockError::WouldDeadlock),
            );
            return Err(
                error.with_hint("drop the guard of the last term before waiting for the next")
            );
        }
        let guard = Guard::new(&self.client, self.block_on(term)?)?;
        let mut guards = self.guards.lock();
        guards.retain(|(_, held)| held.strong_count() > 0);
        guards.push((thread, guard.downgrade()));
        Ok(guard)
    }

    fn block_on<T>(&self, work: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
        block_on(&self.client, self.path(), work)
    }
}
