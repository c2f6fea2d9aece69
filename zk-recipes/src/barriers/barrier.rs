//! `DistributedBarrier`: who comes waits while there is a node.

use std::time::Duration;

use tokio::sync::Notify;
use zk_client::{Client, IntoPath, ZPath, ZPathBuf};

use crate::error::{Error, ErrorKind};
use crate::kit::client_views::{with_bounded_retry, with_unlimited_retry};
use crate::kit::connection::ConnectionMonitor;
use crate::kit::wait_timeout::WaitTimeout;
use crate::kit::wait_until;

/// Holds clients up for as long as it is set. It uses the same node as Curator's `DistributedBarrier`.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// use std::time::Duration;
/// use zk_recipes::DistributedBarrier;
///
/// let migration = DistributedBarrier::new(&client, "/app/migration")?;
/// migration.set().await?;
/// assert!(!migration.wait_timeout(Duration::ZERO).await?); // still set
/// migration.remove().await?;
/// migration.wait().await?;
/// # Ok(()) }
/// ```
///
/// It stays set when the client that set it ends. A clone is the same instance.
#[derive(Clone, Debug)]
#[doc(alias = "Barrier")]
pub struct DistributedBarrier {
    client: Client,
    path: ZPathBuf,
}

impl DistributedBarrier {
    /// The barrier at this path. Nothing is sent.
    ///
    /// # Errors
    ///
    /// [`BadPath`](ErrorKind::BadPath): the path is malformed.
    pub fn new<'p>(client: &Client, path: impl IntoPath<'p>) -> Result<Self, Error> {
        let path = path.into_path();
        let parsed = ZPathBuf::new(&*path);
        Ok(Self {
            client: client.clone(),
            path: parsed.map_err(|error| Error::new(&*path, ErrorKind::BadPath(error)))?,
        })
    }

    /// The node.
    pub fn path(&self) -> ZPath<'_> {
        self.path.as_path()
    }

    /// Holds up whoever comes from now on. It may be set already.
    ///
    /// After a lost reply the request is retried, and sets the barrier again if another client has
    /// removed it meanwhile: Curator's layout leaves no trace of the first attempt.
    ///
    /// # Errors
    ///
    /// [`Closed`](ErrorKind::Closed); [`Request`](ErrorKind::Request).
    ///
    /// # Cancellation
    ///
    /// *Unknown outcome*: it may be set.
    #[doc(alias = "setBarrier")]
    pub async fn set(&self) -> Result<(), Error> {
        let client = with_bounded_retry(&self.client);
        let create = client.create(self.path(), client.default_data());
        match create.with_container_parents().idempotent().send().await {
            Err(error) if !error.is_node_exists() => Err(Error::from_client(self.path(), error)),
            _ => Ok(()),
        }
    }

    /// Lets all go on. It may not be set.
    ///
    /// A retry after a lost reply spares a barrier that another client has set again, unless that
    /// happens between the retry's [check](zk_client::Delete::czxid) and its delete.
    ///
    /// # Errors
    ///
    /// As [`set`](Self::set).
    ///
    /// # Cancellation
    ///
    /// *Unknown outcome*: it may be removed.
    #[doc(alias = "removeBarrier")]
    pub async fn remove(&self) -> Result<(), Error> {
        let client = with_bounded_retry(&self.client);
        let removed = client.delete(self.path()).idempotent().send().await;
        removed.map_err(|error| Error::from_client(self.path(), error))
    }

    /// Waits until it is not set, through lost connections and sessions.
    ///
    /// # Errors
    ///
    /// As [`set`](Self::set).
    ///
    /// # Cancellation
    ///
    /// Safe.
    #[doc(alias = "waitOnBarrier")]
    pub async fn wait(&self) -> Result<(), Error> {
        self.wait_with(&WaitTimeout::default()).await.map(drop)
    }

    /// The same for a limited time; false if it is still set then, or if no server says otherwise.
    ///
    /// # Errors
    ///
    /// As [`set`](Self::set).
    ///
    /// # Cancellation
    ///
    /// Safe.
    pub async fn wait_timeout(&self, timeout: Duration) -> Result<bool, Error> {
        self.wait_with(&WaitTimeout::new(timeout)).await
    }

    async fn wait_with(&self, deadline: &WaitTimeout) -> Result<bool, Error> {
        let client = with_unlimited_retry(&self.client);
        // The limit is for the barrier, not for the first answer.
        let is_set = Notify::new();
        let removed = wait_until::node(&client, self.path(), |node| {
            is_set.notify_one();
            node.is_none().then_some(true)
        });
        let timed_out = async {
            is_set.notified().await;
            deadline.expired().await;
        };
        let wait = async {
            tokio::select! {
                biased;
                removed = removed => removed,
                () = timed_out => Ok(false),
            }
        };
        let removed = deadline
            .run(ConnectionMonitor::new(&self.client), wait)
            .await;
        let removed = removed.unwrap_or(Ok(false));
        removed.map_err(|error| Error::from_attempt(self.path(), error))
    }
}
