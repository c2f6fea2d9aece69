//! `LeaderObserver`: who leads, for those who take no part.
//!
//! It watches the leader's node, and the path only while nobody leads: a queue that grows wakes nobody here.

use std::sync::Arc;

use zk_client::{Client, EventKind, IntoPath, OneshotWatch};
use zk_proto::{ZPath, ZPathBuf};

use super::succession::set_successor;
use crate::error::Error;
use crate::kit::attempt_error::AttemptError;
use crate::kit::connection::{ConnectionMonitor, ConnectionState};
use crate::kit::names::{LATCH_NAME, LOCK_NAME};
use crate::kit::order::{QueueRules, Role};
use crate::kit::queue::{Queue, QueueOptions};
use crate::kit::stream::{Unfold, stream};
use crate::kit::wait_until;
use crate::participant::Participant;

/// Tells who leads, without taking part: of [latches](crate::LeaderLatch) as of [selectors](crate::LeaderSelector), also of Java Curator.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// use zk_recipes::{LeaderLatch, LeaderObserver};
///
/// let mut leaders = LeaderObserver::new(&client, "/app/leader")?.changes();
/// assert!(leaders.next().await.ok_or("the end")??.is_none()); // nobody yet
///
/// let _latch = LeaderLatch::builder(&client, "/app/leader").id("web-3").start()?;
/// let leader = leaders.next().await.ok_or("the end")??.ok_or("nobody")?;
/// assert_eq!(leader.id(), "web-3");
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
pub struct LeaderObserver {
    queue: Arc<Queue>,
}

impl LeaderObserver {
    /// Of those who take part at `path`. Nothing is sent.
    ///
    /// # Errors
    ///
    /// [`BadPath`](crate::ErrorKind::BadPath): the path is malformed.
    pub fn new<'p>(client: &Client, path: impl IntoPath<'p>) -> Result<Self, Error> {
        let rules =
            QueueRules::new(Role::exclusive(LATCH_NAME)).with_role(Role::exclusive(LOCK_NAME));
        let queue = Queue::new(client, &path.into_path(), rules, QueueOptions::default())?;
        Ok(Self {
            queue: Arc::new(queue),
        })
    }

    /// The path whose children are those who take part.
    pub fn path(&self) -> ZPath<'_> {
        self.queue.path()
    }

    /// Who leads now; `None` if nobody does.
    ///
    /// # Errors
    ///
    /// [`Closed`](crate::ErrorKind::Closed); [`Request`](crate::ErrorKind::Request) where this client may not read the nodes, or if
    /// there is no connection for as long as its requests wait for one.
    ///
    /// # Cancellation
    ///
    /// Safe.
    #[doc(alias = "getLeader")]
    pub async fn leader(&self) -> Result<Option<Participant>, Error> {
        let participants = self.queue.explain().await?.participants;
        Ok(participants.into_iter().find(Participant::is_holder))
    }

    /// Sees to it that the first who waits and has this id leads next. Returns that participant when it is next in the queue. The present
    /// term goes on: it ends as always, when the leader's process leaves, say, and then the other one leads.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let server = zk_server_lite::ZkServer::start().await?;
    /// # let client = zk_client::Client::connect(server.connect_string()).await?;
    /// use zk_recipes::{LeaderLatch, LeaderObserver};
    ///
    /// let start = |id: &str| LeaderLatch::builder(&client, "/app/leader").id(id).start();
    /// let leader = start("web-1")?;
    /// drop(leader.leadership().await?);
    /// let waiting = [start("web-2")?, start("web-3")?];
    /// # while leader.participants().await?.len() < 3 { tokio::task::yield_now().await; }
    ///
    /// LeaderObserver::new(&client, "/app/leader")?.set_successor("web-3").await?;
    /// leader.close().await?;
    /// waiting[1].leadership().await?;
    /// # Ok(()) }
    /// ```
    ///
    /// Those who waited ahead of it queue again at the end of the queue. Of several requests the last one counts, also if the leader's
    /// process [hands over](crate::LeaderLatch::hand_over) at the same time.
    ///
    /// # Errors
    ///
    /// As [`LeaderLatch::hand_over`](crate::LeaderLatch::hand_over), but nobody has to lead here.
    ///
    /// # Cancellation
    ///
    /// *Unknown outcome*: the other one may be the next in the queue.
    pub async fn set_successor(&self, id: &str) -> Result<Participant, Error> {
        set_successor(&self.queue, None, id).await
    }

    /// Follows who leads, through lost connections and sessions: a stream that yields the present leader first (`None` if there is none),
    /// and then each change. Leaders that are gone before the next one is asked for are left out.
    pub fn changes(&self) -> LeaderChanges {
        let source = Source {
            queue: Arc::clone(&self.queue),
            last: LastYielded::Initial,
            watch: None,
        };
        LeaderChanges {
            items: Unfold::new(source, |source| Box::pin(next_leader(source))),
        }
    }
}

/// The leaders, one after the other. From [`LeaderObserver::changes`]. An error is the last item.
#[derive(Debug)]
#[must_use = "a stream does nothing unless polled"]
pub struct LeaderChanges {
    items: Unfold<Source, Result<Option<Participant>, Error>>,
}

stream! {
    /// The next leader, or why there are no more; `None` after that.
    LeaderChanges, Result<Option<Participant>, Error>
}

struct Source {
    queue: Arc<Queue>,
    last: LastYielded,
    /// Tells of a change of the leader's node.
    watch: Option<OneshotWatch>,
}

/// What was yielded last.
#[derive(PartialEq)]
enum LastYielded {
    Initial,
    NoLeader,
    /// This node, with this version of its data.
    Leader(ZPathBuf, i32),
    Error,
}

async fn next_leader(mut source: Source) -> Option<(Result<Option<Participant>, Error>, Source)> {
    if source.last == LastYielded::Error {
        return None;
    }
    let next = source.next().await;
    let next = next.map_err(|error| Error::from_attempt(source.queue.path(), error));
    source.last = match &next {
        Ok(None) => LastYielded::NoLeader,
        Ok(Some((leader, version))) => LastYielded::Leader(leader.path.clone(), *version),
        Err(_) => LastYielded::Error,
    };
    Some((next.map(|leader| leader.map(|(leader, _)| leader)), source))
}

impl Source {
    /// The leader and the version of its data, as soon as they are others than those that were yielded last.
    async fn next(&mut self) -> Result<Option<(Participant, i32)>, AttemptError> {
        let queue = Arc::clone(&self.queue);
        let client = &queue.client;
        loop {
            if let Some(watch) = &mut self.watch {
                let event = watch.await;
                self.watch = None;
                if event.kind == EventKind::Closed
                    && ConnectionMonitor::new(client).wait_connected().await
                        == ConnectionState::Closed
                {
                    return Err(AttemptError::Closed);
                }
            }
            let Some(path) = queue.first().await? else {
                if self.last != LastYielded::NoLeader {
                    return Ok(None);
                }
                let has_contender = |names: &[String]| (queue.count(names) > 0).then_some(());
                wait_until::children(client, queue.path(), has_contender).await?;
                continue;
            };
            let (node, watch) = match client.get_data(&path).watch().send().await {
                Ok(read) => read,
                // Gone since the list was read.
                Err(error) if error.is_no_node() => continue,
                Err(error) => return Err(error.into()),
            };
            self.watch = Some(watch);
            let version = node.stat.version;
            if self.last != LastYielded::Leader(path.clone(), version) {
                let leader = Participant::new(path, 0, None, node.data, &node.stat);
                return Ok(Some((leader, version)));
            }
        }
    }
}
