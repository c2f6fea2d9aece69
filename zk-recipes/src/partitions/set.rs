//! [`PartitionSet`], which changes a group's partitions from any process.

use zk_client::__private::ClientExt as _;
use zk_client::{Client, IntoPath};

use super::balance::Names;
use super::layout::{Paths, Report, decode, encode_list, member_id, split_member};
use crate::debug::debug_fields;
use crate::error::{Error, ErrorKind, PartitionError};
use crate::operation::{Operation, WriteFlag};
use crate::session::backoff::ConflictBackoff;
use crate::session::with_unlimited_retry;
use crate::znode::commit_marker::CommitMarkers;
use crate::znode::{check_unused, read_readable_children};

/// The partitions of a group that [stores](super::Partitioner::builder_with_stored_set) them in
/// ZooKeeper.
///
/// Any process can change the set, without joining the group. Each change is atomic, and concurrent
/// changes all take effect.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// let tenants = zk_recipes::partitions::PartitionSet::new(&client, "/tenants")?;
/// tenants.create_or_add(["acme", "globex"]).await?;
/// tenants.add(["initech"]).await?;
/// assert_eq!(tenants.remove(["acme", "hooli"]).await?, 1);
/// assert_eq!(tenants.names().await?, ["globex", "initech"]);
/// # Ok(()) }
/// ```
///
/// # Errors
///
/// * [`NoStoredSet`](PartitionError::NoStoredSet) if the set has not been created.
/// * [`TooLarge`](ErrorKind::TooLarge) if a name is longer than 256 bytes, or the names do not fit
///   in one node.
/// * [`Deserialize`](ErrorKind::Deserialize) if the set was overwritten with other data.
/// * [`Request`](ErrorKind::Request) if the server rejects a request, or the [`Operation`] gives
///   up. The [outcome](Error::outcome) shows whether it may have taken effect.
/// * [`Closed`](ErrorKind::Closed) if the client is closed.
#[derive(Clone)]
pub struct PartitionSet {
    client: Client,
    paths: Paths,
}

debug_fields!(PartitionSet, |set| { path: set.paths.root });

#[derive(Clone, Copy, PartialEq)]
enum Change {
    Add,
    CreateOrAdd,
    Remove,
}

impl PartitionSet {
    /// Creates a handle for the set of the group at `path` without contacting the server.
    ///
    /// # Errors
    ///
    /// Returns [`BadPath`](ErrorKind::BadPath) if the path is malformed.
    pub fn new<'p>(client: &Client, path: impl IntoPath<'p>) -> Result<Self, Error> {
        Ok(Self {
            client: client.clone(),
            paths: Paths::new(&path.into_path())?,
        })
    }

    /// Reads the names, sorted.
    ///
    /// # Errors
    ///
    /// See [`PartitionSet`](Self#errors).
    ///
    /// # Cancellation
    ///
    /// Cancel safe.
    pub fn names(&self) -> Operation<'_, Vec<String>> {
        Operation::query(&self.client, self.paths.root.as_str(), async {
            let client = with_unlimited_retry(&self.client);
            client.sync(&self.paths.set).await?;
            match self.read(&client).await? {
                Some((names, _)) => Ok(names.into_iter().collect()),
                None => Err(self.error(PartitionError::NoStoredSet)),
            }
        })
    }

    /// Adds partitions, and returns how many of them are new.
    ///
    /// They go to the smallest shares, and no task is interrupted.
    ///
    /// # Errors
    ///
    /// See [`PartitionSet`](Self#errors).
    ///
    /// # Cancellation
    ///
    /// If the operation is dropped, it may still take effect.
    pub fn add(&self, names: impl IntoIterator<Item = impl Into<String>>) -> Operation<'_, usize> {
        self.change(Change::Add, names.into_iter().map(Into::into).collect())
    }

    /// Like [`add`](Self::add), but creates the set if there is none. `names` may be empty.
    ///
    /// Once the set exists, members that list their own partitions run none.
    ///
    /// # Errors
    ///
    /// * [`MembersListPartitions`](PartitionError::MembersListPartitions) if that would stop a
    ///   live member.
    /// * [`InvalidArgument`](ErrorKind::InvalidArgument) if the path has children, but no group.
    /// * The errors of [`PartitionSet`](Self#errors).
    ///
    /// # Cancellation
    ///
    /// If the operation is dropped, it may still take effect.
    pub fn create_or_add(
        &self,
        names: impl IntoIterator<Item = impl Into<String>>,
    ) -> Operation<'_, usize> {
        self.change(
            Change::CreateOrAdd,
            names.into_iter().map(Into::into).collect(),
        )
    }

    /// Removes partitions, and returns how many of them were in the set.
    ///
    /// This cancels their tasks, but does not wait for them. Others move only if the shares are
    /// left uneven.
    ///
    /// # Errors
    ///
    /// See [`PartitionSet`](Self#errors).
    ///
    /// # Cancellation
    ///
    /// If the operation is dropped, it may still take effect.
    pub fn remove(
        &self,
        names: impl IntoIterator<Item = impl Into<String>>,
    ) -> Operation<'_, usize> {
        self.change(Change::Remove, names.into_iter().map(Into::into).collect())
    }

    fn change(&self, change: Change, names: Names) -> Operation<'_, usize> {
        let path = self.paths.root.as_str();
        Operation::staged_write(&self.client, path, |flag| self.update(change, names, flag))
    }

    async fn update(&self, change: Change, names: Names, flag: WriteFlag) -> Result<usize, Error> {
        let client = with_unlimited_retry(&self.client);
        let Paths { root, set, .. } = &self.paths;
        // Repeating a change after a lost reply could undo a later one.
        let markers = CommitMarkers::under_node(client.clone(), root.clone());
        let mut backoff = ConflictBackoff::new();
        let apply = |old: &Names| match change {
            Change::Add | Change::CreateOrAdd => old | &names,
            Change::Remove => old - &names,
        };
        loop {
            client.sync(set).await?;
            let mut stored = self.read(&client).await?;
            let needs_write = match &stored {
                Some((old, _)) => apply(old) != *old,
                None => change == Change::CreateOrAdd,
            };
            // A write checks the version that was read, but nothing checks a decision not to write.
            if !needs_write {
                client.commit_noop(set.as_path()).await?;
                stored = self.read(&client).await?;
            }
            let (old, version) = match stored {
                Some((old, version)) => (old, Some(version)),
                None if change == Change::CreateOrAdd => {
                    let own = [set, &self.paths.members, &self.paths.assignments];
                    check_unused(&client, root.as_path(), &own).await?;
                    self.check_members(&client).await?;
                    (Names::new(), None)
                }
                None => return Err(self.error(PartitionError::NoStoredSet)),
            };
            let new = apply(&old);
            let changed = old.len().abs_diff(new.len());
            if changed == 0 && version.is_some() {
                return Ok(0);
            }
            let data = encode_list(root.as_str(), &new)?;
            flag.set();
            let result = match version {
                Some(version) => {
                    let commit = markers.commit(|multi| {
                        multi.set_data(set, data.clone()).version(version);
                    });
                    commit.await
                }
                None => {
                    let create = client.create(set, data).with_container_parents();
                    create.idempotent().await.map(drop)
                }
            };
            match result {
                Ok(()) => return Ok(changed),
                Err(error) if error.is_bad_version() || error.is_node_exists() => flag.clear(),
                Err(error) => return Err(error.into()),
            }
            backoff.wait().await;
        }
    }

    /// Returns the names and their version.
    async fn read(&self, client: &Client) -> Result<Option<(Names, i32)>, Error> {
        let path = &self.paths.set;
        match client.get_data(path).await {
            Ok(node) => Ok(Some((
                decode(path.as_str(), &node.data)?,
                node.stat.version,
            ))),
            Err(error) if error.is_no_node() => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// Fails if a live member lists its partitions.
    async fn check_members(&self, client: &Client) -> Result<(), Error> {
        let nodes = read_readable_children(client, self.paths.members.as_path()).await?;
        let lists_partitions = nodes
            .iter()
            .filter(|(name, _)| member_id(name).is_some())
            .flat_map(|(name, node)| {
                let (report, _list) = split_member(&node.data);
                decode::<Report>(name, report)
            })
            .any(|report| !report.uses_stored_set);
        if lists_partitions {
            return Err(self.error(PartitionError::MembersListPartitions));
        }
        Ok(())
    }

    fn error(&self, error: PartitionError) -> Error {
        Error::new(self.paths.root.as_str(), ErrorKind::Partition(error))
    }
}
