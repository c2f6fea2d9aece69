//! Lists the contenders at a path, for tools that do not know which recipe uses that path.
//!
//! The recipe is inferred from the node names. As in the recipes themselves,
//! [`order`](crate::kit::contention::order) determines which contender waits for which.

use std::fmt;

use zk_client::{Client, IntoPath};
use zk_proto::ZPathBuf;

use crate::error::Error;
use crate::inspect::participant::Participant;
use crate::kit::contention::names::{
    KAZOO_LOCK_NAME, KAZOO_READER_NAME, LATCH_NAME, LEASE_NAME, LOCK_NAME, READER_NAME,
    SEMAPHORE_CHILDREN, WRITER_NAME,
};
use crate::kit::contention::order::{QueueRules, Role};
use crate::kit::contention::queue::{Queue, QueueOptions};
use crate::kit::session::client_views::with_unlimited_retry;
use crate::operation::Operation;

/// The kind of recipe that created a contender node.
///
/// Different kinds of recipe do not block each other, even if they use the same path.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[non_exhaustive]
pub enum RecipeKind {
    /// An [`InterProcessMutex`](crate::InterProcessMutex), from this crate or Curator.
    Mutex,
    /// An [`InterProcessReadWriteLock`](crate::InterProcessReadWriteLock), from this crate or
    /// Curator.
    ReadWriteLock,
    /// A [`LeaderLatch`](crate::LeaderLatch), from this crate or Curator.
    LeaderLatch,
    /// A kazoo `Lock`, `ReadLock` or `WriteLock`, or a recipe built on them, such as `Election`.
    ///
    /// A kazoo `WriteLock` waits for readers, while a plain `Lock` does not. However, both use the
    /// same node names, so this crate cannot tell them apart.
    KazooLock,
    /// An [`InterProcessSemaphoreV2`](crate::InterProcessSemaphoreV2) or
    /// `InterProcessSemaphoreMutex`, from this crate or Curator.
    ///
    /// A semaphore stores its nodes under `<path>/locks` and `<path>/leases`.
    Semaphore,
}

impl RecipeKind {
    /// The recipe kinds that create their contender nodes directly under the recipe's path.
    const WITH_DIRECT_CHILDREN: [Self; 4] = [
        Self::Mutex,
        Self::ReadWriteLock,
        Self::LeaderLatch,
        Self::KazooLock,
    ];

    /// Returns the kinds of recipe that currently have participants at `path`.
    ///
    /// Call this before acquiring a lock to check that no other kind of recipe uses the path. A
    /// different kind of recipe would ignore your lock.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let server = zk_server_lite::ZkServer::start().await?;
    /// # let client = zk_client::Client::connect(server.connect_string()).await?;
    /// use zk_recipes::{InterProcessMutex, RecipeKind};
    ///
    /// let guard = InterProcessMutex::new(&client, "/locks/report")?.acquire().await?;
    /// assert_eq!(RecipeKind::detect(&client, "/locks/report").await?, [RecipeKind::Mutex]);
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// Same as [`Contenders::read`].
    ///
    /// # Cancellation
    ///
    /// Cancel safe.
    pub fn detect<'p>(client: &Client, path: impl IntoPath<'p>) -> Operation<'static, Vec<Self>> {
        let (view, path) = (with_unlimited_retry(client), path.into_path().into_owned());
        Operation::read(client, path.clone(), async move {
            let (_, children) = list_children(&view, &path).await?;
            Self::detect_among(&view, &path, &children).await
        })
    }

    async fn detect_among(
        client: &Client,
        path: &str,
        names: &[String],
    ) -> Result<Vec<Self>, Error> {
        let mut kinds: Vec<_> = names
            .iter()
            .filter_map(|name| Self::from_child_name(name))
            .collect();
        if is_semaphore(names) {
            for (child, kind) in SEMAPHORE_CHILDREN
                .into_iter()
                .zip([Self::Mutex, Self::Semaphore])
            {
                let (_, names) = list_children(client, &child_path(path, child)).await?;
                if names.iter().any(|name| kind.rules().is_contender(name)) {
                    kinds.push(Self::Semaphore);
                }
            }
        }
        kinds.sort_unstable();
        kinds.dedup();
        Ok(kinds)
    }

    /// Infers the recipe kind from a child node's name. Returns `None` if the child is not a
    /// contender node.
    ///
    /// A semaphore is never returned, because its contenders are not direct children of its path.
    pub fn from_child_name(name: &str) -> Option<Self> {
        let mut kinds = Self::WITH_DIRECT_CHILDREN.into_iter();
        kinds.find(|kind| kind.rules().is_contender(name))
    }

    /// Returns the recipe that owns the node named in a
    /// [`RecipeConflict`](crate::ErrorKind::RecipeConflict) error.
    ///
    /// The node is either a direct child or a semaphore lease.
    pub(crate) fn from_conflicting_node(node: &str) -> Option<Self> {
        match node.split_once('/') {
            Some(_) => Some(Self::Semaphore),
            None => Self::from_child_name(node),
        }
    }

    fn rules(self) -> QueueRules {
        match self {
            Self::Mutex => QueueRules::new(Role::exclusive(LOCK_NAME)),
            Self::ReadWriteLock => {
                QueueRules::new(Role::exclusive(WRITER_NAME)).with_role(Role::shared(READER_NAME))
            }
            Self::LeaderLatch => QueueRules::new(Role::exclusive(LATCH_NAME)),
            Self::KazooLock => QueueRules::new(Role::exclusive(KAZOO_LOCK_NAME))
                .with_role(Role::shared(KAZOO_READER_NAME)),
            // These rules apply to the lease nodes.
            Self::Semaphore => QueueRules::new(Role::shared(LEASE_NAME)),
        }
    }
}

impl fmt::Display for RecipeKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Mutex => "mutex",
            Self::ReadWriteLock => "read-write lock",
            Self::LeaderLatch => "leader latch",
            Self::KazooLock => "kazoo lock",
            Self::Semaphore => "semaphore",
        })
    }
}

fn is_semaphore(names: &[String]) -> bool {
    SEMAPHORE_CHILDREN
        .iter()
        .all(|child| names.iter().any(|name| name == child))
}

fn child_path(path: &str, child: &str) -> String {
    format!("{}/{child}", path.trim_end_matches('/'))
}

fn queue(client: &Client, path: &str, kind: RecipeKind) -> Result<Queue, Error> {
    Queue::new(client, path, kind.rules(), QueueOptions::default())
}

/// Returns the validated path and the names of its children.
async fn list_children(client: &Client, path: &str) -> Result<(ZPathBuf, Vec<String>), Error> {
    // The recipe kind is irrelevant here, because listing children does not interpret their names.
    let any_queue = queue(client, path, RecipeKind::Mutex)?;
    let names = any_queue.children(client).await;
    let names = names.map_err(|error| Error::from_client(any_queue.path(), error))?;
    Ok((any_queue.path, names))
}

/// Returns a semaphore's lease holders, followed by its waiters.
///
/// The lease limit is not stored in ZooKeeper, so counting the lease nodes does not show which
/// leases have been granted. Instead, this function checks the semaphore's internal lock. A client
/// holds that lock until its lease is granted.
async fn semaphore_participants(client: &Client, path: &str) -> Result<Vec<Participant>, Error> {
    let [locks, leases] = SEMAPHORE_CHILDREN.map(|child| child_path(path, child));
    // Read the waiters first. If a client is granted a lease between the two reads, it then appears
    // in both lists instead of being missed.
    let waiting = queue(client, &locks, RecipeKind::Mutex)?.explain().await?;
    let leases = queue(client, &leases, RecipeKind::Semaphore)?
        .explain()
        .await?;
    Ok(merge_waiters_and_leases(
        waiting.participants,
        leases.participants,
    ))
}

fn merge_waiters_and_leases(
    waiting: Vec<Participant>,
    mut leases: Vec<Participant>,
) -> Vec<Participant> {
    let oldest = leases.first().map(|lease| lease.path.clone());
    let mut waiting = waiting.into_iter();
    if let Some(mut first) = waiting.next() {
        let pending_lease = leases.last_mut().filter(|lease| {
            lease.session == first.session && lease.fencing_token > first.fencing_token
        });
        match pending_lease {
            Some(pending_lease) => {
                // The first waiter has both a lock node and a lease node. List only the lease node,
                // and show later waiters as waiting for it.
                let later = waiting.as_mut_slice().iter_mut();
                for other in later.filter(|other| other.waits_for.as_ref() == Some(&first.path)) {
                    other.waits_for = Some(pending_lease.path.clone());
                }
                // If this is the only lease, it is held rather than pending.
                pending_lease.waits_for = oldest.filter(|oldest| *oldest != pending_lease.path);
            }
            None => {
                first.waits_for = oldest;
                leases.push(first);
            }
        }
    }
    leases.extend(waiting);
    for (position, participant) in leases.iter_mut().enumerate() {
        participant.position = position;
    }
    leases
}

/// A listing of the contenders at a path, grouped by recipe.
///
/// The listing also includes child nodes that do not belong to any recipe. The `Display` output has
/// one line per node.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// use zk_recipes::{Contenders, InterProcessMutex, RecipeKind};
///
/// let guard = InterProcessMutex::new(&client, "/locks/report")?.acquire().await?;
/// let contenders = Contenders::read(&client, "/locks/report").await?;
/// let (kind, participants) = &contenders.by_recipe[0];
/// assert_eq!(*kind, RecipeKind::Mutex);
/// assert_eq!(participants[0].path.as_path(), guard.path());
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[non_exhaustive]
pub struct Contenders {
    /// The path that was read.
    pub path: ZPathBuf,
    /// The recipes that are using the path, each paired with its participants in arrival order.
    pub by_recipe: Vec<(RecipeKind, Vec<Participant>)>,
    /// The names of child nodes that do not belong to any known recipe.
    pub foreign_children: Vec<String>,
}

impl Contenders {
    /// Reads the contenders at `path`.
    ///
    /// Each participant is read atomically, but the listing as a whole is not an atomic snapshot.
    /// If `path` does not exist, the listing is empty.
    ///
    /// # Errors
    ///
    /// * [`BadPath`](crate::ErrorKind::BadPath) if the path is malformed.
    /// * [`Closed`](crate::ErrorKind::Closed) if the client is closed.
    /// * [`Request`](crate::ErrorKind::Request) if the client lacks permission to list the path,
    ///   or its retry policy gives up.
    ///
    /// # Cancellation
    ///
    /// Cancel safe.
    pub fn read<'p>(client: &Client, path: impl IntoPath<'p>) -> Operation<'static, Self> {
        let (view, path) = (with_unlimited_retry(client), path.into_path().into_owned());
        Operation::read(client, path.clone(), async move {
            Self::list(&view, &path).await
        })
    }

    async fn list(client: &Client, path: &str) -> Result<Self, Error> {
        let (path, mut foreign_children) = list_children(client, path).await?;
        let kinds = RecipeKind::detect_among(client, path.as_str(), &foreign_children).await?;
        let semaphore = is_semaphore(&foreign_children);
        foreign_children.retain(|name| {
            RecipeKind::from_child_name(name).is_none()
                && !(semaphore && SEMAPHORE_CHILDREN.contains(&name.as_str()))
        });
        foreign_children.sort_unstable();
        let mut by_recipe = Vec::new();
        for kind in kinds {
            let participants = match kind {
                RecipeKind::Semaphore => semaphore_participants(client, path.as_str()).await?,
                kind => {
                    queue(client, path.as_str(), kind)?
                        .explain()
                        .await?
                        .participants
                }
            };
            // Every participant may have left since the children were listed.
            if !participants.is_empty() {
                by_recipe.push((kind, participants));
            }
        }
        Ok(Self {
            path,
            by_recipe,
            foreign_children,
        })
    }
}

impl fmt::Display for Contenders {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: ", self.path)?;
        if self.by_recipe.is_empty() {
            f.write_str("no participants")?;
        }
        for (index, (kind, participants)) in self.by_recipe.iter().enumerate() {
            match index {
                0 => write!(f, "{kind}")?,
                _ => write!(
                    f,
                    "\n{}: {kind} (independent of the participants listed above)",
                    self.path
                )?,
            }
            for participant in participants {
                write!(f, "\n  {participant}")?;
            }
        }
        for name in &self.foreign_children {
            write!(f, "\n  {name:?} is ignored: not a participant node")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recipe_kind_is_inferred_from_child_name() {
        for (name, kind) in [
            (
                "_c_870f69b4-5e3c-4dcb-94b0-278556d7761f-lock-0000000003",
                Some(RecipeKind::Mutex),
            ),
            (
                "_c_870f69b4-5e3c-4dcb-94b0-278556d7761f-__WRIT__0000000003",
                Some(RecipeKind::ReadWriteLock),
            ),
            (
                "_c_870f69b4-5e3c-4dcb-94b0-278556d7761f-__READ__0000000003",
                Some(RecipeKind::ReadWriteLock),
            ),
            (
                "_c_870f69b4-5e3c-4dcb-94b0-278556d7761f-latch-0000000003",
                Some(RecipeKind::LeaderLatch),
            ),
            (
                "5f1dc0e7e8f34ac1a2b7a09c2bd2e3b7__lock__0000000003",
                Some(RecipeKind::KazooLock),
            ),
            (
                "5f1dc0e7e8f34ac1a2b7a09c2bd2e3b7__rlock__0000000003",
                Some(RecipeKind::KazooLock),
            ),
            ("leases", None),
            ("lock-", None),
        ] {
            assert_eq!(RecipeKind::from_child_name(name), kind, "{name}");
        }
    }
}
