//! What queues at a path, whoever made it: for tools that know a path and not which recipe uses it.
//!
//! The names of nodes tell the recipe. Who waits for whom is decided as in the recipe itself, by [`order`](crate::kit::order).

use std::fmt;

use zk_client::{Client, IntoPath};
use zk_proto::ZPathBuf;

use crate::error::Error;
use crate::kit::names::{
    KAZOO_LOCK_NAME, KAZOO_READER_NAME, LATCH_NAME, LEASE_NAME, LOCK_NAME, READER_NAME,
    SEMAPHORE_CHILDREN, WRITER_NAME,
};
use crate::kit::order::{QueueRules, Role};
use crate::kit::queue::{Queue, QueueOptions};
use crate::participant::Participant;

/// Which recipe the nodes of a queue belong to. Those of different kinds do not wait for each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum RecipeKind {
    /// Curator's `InterProcessMutex`, and [ours](crate::InterProcessMutex).
    Mutex,
    /// Curator's `InterProcessReadWriteLock`, and [ours](crate::InterProcessReadWriteLock).
    ReadWriteLock,
    /// Curator's `LeaderLatch`, and [ours](crate::LeaderLatch).
    LeaderLatch,
    /// kazoo's `Lock`, `ReadLock` and `WriteLock`, and what is built on them, such as its `Election`. Its `Lock` does not wait for
    /// a `ReadLock`; the names do not tell it from a `WriteLock`, which does.
    KazooLock,
    /// Curator's `InterProcessSemaphoreV2` and `InterProcessSemaphoreMutex`, and [ours](crate::InterProcessSemaphoreV2). Their nodes
    /// are below two children of the path.
    Semaphore,
}

impl RecipeKind {
    /// Those whose nodes are children of the path.
    const WITH_DIRECT_CHILDREN: [Self; 4] = [
        Self::Mutex,
        Self::ReadWriteLock,
        Self::LeaderLatch,
        Self::KazooLock,
    ];

    /// The kinds of the queues at `path` that have participants now. Whoever is about to queue there can see from it that others would
    /// not wait.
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
    /// As [`Contenders::read`].
    ///
    /// # Cancellation
    ///
    /// Safe.
    pub async fn detect<'p>(client: &Client, path: impl IntoPath<'p>) -> Result<Vec<Self>, Error> {
        let path = path.into_path();
        let (_, children) = list_children(client, &path).await?;
        Self::detect_among(client, &path, &children).await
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

    /// The kind of queue that a child with this name takes part in; `None` if it takes part in none.
    fn from_child_name(name: &str) -> Option<Self> {
        let mut kinds = Self::WITH_DIRECT_CHILDREN.into_iter();
        kinds.find(|kind| kind.rules().is_contender(name))
    }

    /// The same of a node that an [error](crate::ErrorKind::RecipeConflict) names, which can be a lease.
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
            // Of its leases.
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

/// The path as it was checked, and the names of the children.
async fn list_children(client: &Client, path: &str) -> Result<(ZPathBuf, Vec<String>), Error> {
    // Of any kind: the names are not looked at yet.
    let any_queue = queue(client, path, RecipeKind::Mutex)?;
    let names = any_queue.children(client).await;
    let names = names.map_err(|error| Error::from_client(any_queue.path(), error))?;
    Ok((any_queue.path, names))
}

/// Those who have a lease of a semaphore, and then those who want one.
///
/// How many leases there may be is not written anywhere. But whoever creates the node of a lease keeps the first place of the queue
/// until the lease is granted.
async fn semaphore_participants(client: &Client, path: &str) -> Result<Vec<Participant>, Error> {
    let [locks, leases] = SEMAPHORE_CHILDREN.map(|child| child_path(path, child));
    // Whoever gets its lease between the two is in the second list as well.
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
                // It is there once, with the node of its lease, and whoever is behind it waits for that.
                let later = waiting.as_mut_slice().iter_mut();
                for other in later.filter(|other| other.waits_for.as_ref() == Some(&first.path)) {
                    other.waits_for = Some(pending_lease.path.clone());
                }
                // Whoever has the only lease holds.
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

/// All who queue at a path, by the kind of their queue, and its other children. Printed, it has a line for each of them.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// use zk_recipes::{InterProcessMutex, RecipeKind, Contenders};
///
/// let guard = InterProcessMutex::new(&client, "/locks/report")?.acquire().await?;
/// let queues = Contenders::read(&client, "/locks/report").await?;
/// let (kind, participants) = &queues.by_recipe[0];
/// assert_eq!(*kind, RecipeKind::Mutex);
/// assert_eq!(participants[0].path.as_path(), guard.path());
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Contenders {
    /// The path.
    pub path: ZPathBuf,
    /// One entry for each kind that has participants, who come in the order of their arrival.
    pub by_recipe: Vec<(RecipeKind, Vec<Participant>)>,
    /// Names of children that take part in no queue.
    pub foreign_children: Vec<String>,
}

impl Contenders {
    /// Reads who queues at `path`, each participant as of one moment. Nobody does where there is no node.
    ///
    /// # Errors
    ///
    /// [`BadPath`](crate::ErrorKind::BadPath); [`Closed`](crate::ErrorKind::Closed); [`Request`](crate::ErrorKind::Request) where
    /// this client may not read the nodes, or if there is no connection for as long as its requests wait for one.
    ///
    /// # Cancellation
    ///
    /// Safe.
    pub async fn read<'p>(client: &Client, path: impl IntoPath<'p>) -> Result<Self, Error> {
        let (path, mut foreign_children) = list_children(client, &path.into_path()).await?;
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
            // All of them may have left since.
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
            f.write_str("nobody takes part")?;
        }
        for (index, (kind, participants)) in self.by_recipe.iter().enumerate() {
            match index {
                0 => write!(f, "{kind}")?,
                _ => write!(
                    f,
                    "\n{}: {kind}, whose nodes those above do not wait for",
                    self.path
                )?,
            }
            for participant in participants {
                write!(f, "\n  {participant}")?;
            }
        }
        for name in &self.foreign_children {
            write!(
                f,
                "\n  {name:?} takes no part: its name is that of no participant"
            )?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn child_name_identifies_recipe_kind() {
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
