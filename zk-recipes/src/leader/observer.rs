//! The [`LeaderObserver`] recipe, which tracks the leader without joining the election.
//!
//! The observer watches the leader's node. It watches the election path only while there is no
//! readable leader, so it is not woken each time a participant joins the queue.

use std::sync::Arc;

use zk_client::__private::ClientExt as _;
use zk_client::{Client, IntoPath, OneshotWatch};
use zk_proto::{SessionId, ZPath, ZPathBuf};

use super::participants;
use crate::contender::order::{LATCH_NAME, LOCK_NAME, QueueRules, Role};
use crate::contender::participant::Participant;
use crate::contender::wait_queue::{QueueOptions, WaitQueue};
use crate::debug::debug_fields;
use crate::error::Error;
use crate::operation::Operation;
use crate::session::{AttemptError, ConnectionMonitor};
use crate::stream::Changes;
use crate::znode::{is_unreadable, wait_until};

/// An observer that tracks the leader of an election without participating in it.
///
/// Works with both [latches](crate::LeaderLatch) and [selectors](crate::LeaderSelector), including
/// those of Java Curator.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// use zk_recipes::LeaderLatch;
/// use zk_recipes::leader::LeaderObserver;
///
/// let mut leaders = LeaderObserver::new(&client, "/app/leader")?.changes();
/// assert!(leaders.next().await.ok_or("stream ended")??.is_none()); // no leader yet
///
/// let _latch = LeaderLatch::builder(&client, "/app/leader").id("web-3").start()?;
/// let leader = leaders.next().await.ok_or("stream ended")??.ok_or("no leader")?;
/// assert_eq!(leader.id(), "web-3");
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct LeaderObserver {
    queue: Arc<WaitQueue>,
}

debug_fields!(LeaderObserver, |observer| { path: observer.path() });

impl LeaderObserver {
    /// Creates an observer for the election at `path`, without contacting the server.
    ///
    /// # Errors
    ///
    /// Returns [`BadPath`](crate::error::ErrorKind::BadPath) if the path is malformed.
    pub fn new<'p>(client: &Client, path: impl IntoPath<'p>) -> Result<Self, Error> {
        let rules =
            QueueRules::new(Role::exclusive(LATCH_NAME)).with_role(Role::exclusive(LOCK_NAME));
        let queue = WaitQueue::new(client, &path.into_path(), rules, QueueOptions::default())?;
        Ok(Self {
            queue: Arc::new(queue),
        })
    }

    /// Returns the election path, which is the parent of the participants' nodes.
    pub fn path(&self) -> ZPath<'_> {
        self.queue.path()
    }

    /// Returns the current leader, or `None` if there is no leader.
    ///
    /// The result [may be stale](crate#stale-reads).
    ///
    /// # Errors
    ///
    /// * [`Closed`](crate::error::ErrorKind::Closed) if the client is closed.
    /// * [`Request`](crate::error::ErrorKind::Request) if the client is not allowed to read the
    ///   election path, or if the ensemble is [unreachable](Error::is_unreachable).
    ///
    /// # Cancellation
    ///
    /// Cancel safe.
    #[doc(alias = "getLeader")]
    pub fn leader(&self) -> Operation<'_, Option<Participant>> {
        participants::leader(&self.queue)
    }

    /// Returns a stream that yields the current leader and then each change of leader.
    ///
    /// The stream yields `Ok(None)` when there is no leader, and survives connection loss and
    /// session expiry. Unread changes are [buffered](Changes#buffering).
    ///
    /// Once the client's session is lost, the leader is unknown. The stream then yields one
    /// [unreachable](Error::is_unreachable) error, and the current leader after it has reconnected.
    ///
    /// The first item [may be stale](crate#stale-reads).
    pub fn changes(&self) -> Changes<Result<Option<Participant>, Error>> {
        let source = Source {
            queue: Arc::clone(&self.queue),
            last: LastYielded::Initial,
            session: None,
            watch: None,
        };
        Changes::retrying(&self.queue.client, self.path(), source, next_leader)
    }
}

struct Source {
    queue: Arc<WaitQueue>,
    last: LastYielded,
    /// The session in which the stream is reading.
    session: Option<SessionId>,
    /// The data watch on the current leader's node.
    watch: Option<OneshotWatch>,
}

/// The stream's previous item, which it must not repeat.
#[derive(PartialEq)]
enum LastYielded {
    /// There is no item yet, or it was an error.
    Initial,
    NoLeader,
    /// The leader's node path and data version.
    Leader(ZPathBuf, i32),
}

async fn next_leader(mut source: Source) -> (Result<Option<Participant>, Error>, Source) {
    let next = source.next_in_session().await;
    let queue = &source.queue;
    let next = next.map_err(|error| Error::from_attempt(&queue.client, queue.path(), error));
    let item = match next {
        Ok(None) => {
            source.last = LastYielded::NoLeader;
            Ok(None)
        }
        Ok(Some((leader, version))) => {
            source.last = LastYielded::Leader(leader.path.clone(), version);
            Ok(Some(leader))
        }
        Err(error) => {
            source.last = LastYielded::Initial;
            Err(error)
        }
    };
    (item, source)
}

impl Source {
    /// Like [`next`](Self::next), but fails once the session is lost. By then, the last leader that
    /// was reported may be long gone.
    async fn next_in_session(&mut self) -> Result<Option<(Participant, i32)>, AttemptError> {
        let mut connection = ConnectionMonitor::new(&self.queue.client);
        let session = match self.session {
            Some(session) => session,
            None => connection
                .wait_session()
                .await
                .ok_or(AttemptError::Closed)?,
        };
        self.session = Some(session);
        let state = match connection.run_in_session(session, self.next()).await {
            Ok(next) => return next,
            Err(state) => state,
        };
        if state.is_final() {
            return Err(AttemptError::Closed);
        }
        self.session = None;
        self.watch = None;
        let error = self.queue.client.lost_watch_error(session);
        Err(AttemptError::Request(error))
    }

    /// Waits for the leader or its data version to change, then returns the current leader and
    /// version.
    async fn next(&mut self) -> Result<Option<(Participant, i32)>, AttemptError> {
        let queue = Arc::clone(&self.queue);
        let client = &queue.client;
        loop {
            if let Some(watch) = self.watch.take() {
                wait_until::wait_for_event(client, watch).await?;
            }
            let Some(path) = queue.ordered().await?.into_iter().next() else {
                if self.last != LastYielded::NoLeader {
                    return Ok(None);
                }
                let has_contender = |names: &[String]| (queue.count(names) > 0).then_some(());
                wait_until::children(client, queue.path(), has_contender).await?;
                continue;
            };
            let name = path.name().unwrap_or_default();
            let (data, stat) = match client.get_data(&path).watch().send().await {
                Ok((node, watch)) => {
                    self.watch = Some(watch);
                    (node.data, node.stat)
                }
                // The node was deleted after the children were listed.
                Err(error) if error.is_no_node() => continue,
                // The node cannot be watched, so report it once and then watch the children.
                Err(error) if is_unreadable(&error) => {
                    if matches!(&self.last, LastYielded::Leader(last, _) if *last == path) {
                        queue.wait_until_any_gone(&[name]).await?;
                        continue;
                    }
                    let Some(node) = queue.read_contender(name).await? else {
                        continue;
                    };
                    (node.data, node.stat)
                }
                Err(error) => return Err(error.into()),
            };
            let version = stat.version;
            if self.last != LastYielded::Leader(path.clone(), version) {
                let leader = Participant::new(&queue.client, path, 0, None, data, &stat);
                return Ok(Some((leader, version)));
            }
        }
    }
}
