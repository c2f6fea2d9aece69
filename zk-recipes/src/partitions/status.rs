//! Reading the state of a group.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use zk_client::{Client, IntoPath};

use super::balance::Names;
use super::layout::{Assignment, Paths, Report, decode, member_id, parse_duplicate, split_member};
use crate::contender::order::first_contender;
use crate::error::Error;
use crate::locks::keyed::escape;
use crate::operation::Operation;
use crate::session::with_unlimited_retry;
use crate::znode::batch::read_all;
use crate::znode::{child_path, read_named, read_readable_children};

/// The number of locks to list in one request.
const MAX_BATCH_LOCKS: usize = 256;

/// The members of a group, their shares, and the partitions that are not running.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// use zk_recipes::partitions::GroupStatus;
///
/// let status = GroupStatus::read(&client, "/consumers").await?;
/// for share in &status.shares {
///     println!("{}: {:?}, failing: {:?}", share.member, share.partitions, share.failing);
/// }
/// println!("no owner: {:?}", status.unowned);
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct GroupStatus {
    /// The number of partitions.
    pub partitions: usize,
    /// Whether they come from a [stored set](super::PartitionSet), and not from the members' lists.
    pub has_stored_set: bool,
    /// The share of each member, sorted by member.
    pub shares: Vec<Share>,
    /// The partitions whose lock no live member holds, sorted. This includes one that is moving, or
    /// whose task is waiting for a restart.
    pub unowned: Vec<String>,
}

/// The partitions that are assigned to one member. See [`GroupStatus`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Share {
    /// The member's [id](super::PartitionerBuilder::id).
    pub member: String,
    /// Whether the member can run partitions.
    pub state: MemberState,
    /// Whether it is in the group. One that has crashed counts until its session expires.
    pub is_present: bool,
    /// The address and process id of each older process that uses the same id, and stands by.
    pub duplicates: Vec<String>,
    /// The names of its partitions, sorted.
    pub partitions: Vec<String>,
    /// Those whose tasks keep failing, with an error message for the first 100.
    pub failing: BTreeMap<String, String>,
    /// Those that it has taken over because they kept failing, with the member that they belong to.
    pub borrowed: BTreeMap<String, String>,
}

/// The state of a member. See [`Share`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum MemberState {
    /// It is [in the group](Share::is_present), and gets a share.
    Live,
    /// The coordinator has not seen it yet. This lasts if every coordinator crashes.
    Joining,
    /// It has left, and its share is waiting for its rebalance delay or for another member.
    #[default]
    Absent,
    /// It has restarted twice in a row without a successful
    /// [shutdown](super::Partitioner::shutdown), and has not stayed up for a minute plus two
    /// session timeouts.
    ///
    /// It gets a share like any other member, so its partitions make little progress. If it does
    /// not come back, they move as usual. It is listed until ten minutes after it has left.
    CrashLoop,
    /// It runs nothing, because it lists its partitions while the group has a stored set, or the
    /// other way around.
    WrongSource,
}

impl GroupStatus {
    /// Reads the status of the group at `path`, from any process. It is empty if there is no group.
    ///
    /// This takes a request for every 32 partitions. The nodes are not read atomically, so a
    /// partition that moves meanwhile can be in no share or in two.
    ///
    /// # Errors
    ///
    /// * [`BadPath`](crate::error::ErrorKind::BadPath) if the path is malformed.
    /// * [`Deserialize`](crate::error::ErrorKind::Deserialize) if one of the group's nodes was
    ///   overwritten with other data.
    /// * [`Request`](crate::error::ErrorKind::Request) if a read fails, or the [`Operation`] gives
    ///   up.
    /// * [`Closed`](crate::error::ErrorKind::Closed) if the client is closed.
    ///
    /// # Cancellation
    ///
    /// Cancel safe.
    pub fn read<'p>(client: &Client, path: impl IntoPath<'p>) -> Operation<'static, Self> {
        let view = with_unlimited_retry(client);
        let path = path.into_path().into_owned();
        Operation::query(client, path.clone(), async move {
            Self::fetch(&view, &Paths::new(&path)?).await
        })
    }

    async fn fetch(client: &Client, paths: &Paths) -> Result<Self, Error> {
        client.sync(&paths.root).await?;
        let mut names = Names::new();
        let mut sessions = BTreeSet::new();
        let mut shares = BTreeMap::<_, Share>::new();
        let mut incarnations = BTreeSet::new();
        let set: Option<Names> = match client.get_data(&paths.set).await {
            Err(error) if error.is_no_node() => None,
            node => Some(decode(paths.set.as_str(), &node?.data)?),
        };
        let has_stored_set = set.is_some();
        for (name, node) in read_readable_children(client, paths.assignments.as_path()).await? {
            let Some(id) = member_id(&name) else { continue };
            let stored: Assignment = decode(&format!("{}/{name}", paths.assignments), &node.data)?;
            incarnations.insert(stored.incarnation.clone());
            // An empty share outlives its member only to count its crashes.
            if stored.partitions.is_empty() && !stored.is_in_crash_loop() {
                continue;
            }
            names.extend(stored.partitions.iter().cloned());
            let share = shares.entry((id.to_owned(), name.clone())).or_default();
            if stored.is_in_crash_loop() {
                share.state = MemberState::CrashLoop;
            }
            share.partitions.extend(stored.partitions);
            for (partition, loan) in stored.loans {
                if loan.home != name
                    && let Some(home) = member_id(&loan.home)
                {
                    share.borrowed.insert(partition, home.to_owned());
                }
            }
        }
        for (name, node) in read_readable_children(client, paths.members.as_path()).await? {
            if let Some((name, _)) = parse_duplicate(&name) {
                let id = member_id(&name).unwrap_or_default().to_owned();
                let share = shares.entry((id, name)).or_default();
                share
                    .duplicates
                    .push(String::from_utf8_lossy(&node.data).into_owned());
            }
            let Some(id) = member_id(&name) else { continue };
            let path = format!("{}/{name}", paths.members);
            let (report, list) = split_member(&node.data);
            names.extend(decode::<Names>(&path, list)?);
            sessions.insert(node.stat.ephemeral_owner);
            let share = shares.entry((id.to_owned(), name)).or_default();
            let report: Report = decode(&path, report)?;
            if report.uses_stored_set != has_stored_set {
                share.state = MemberState::WrongSource;
            } else if share.state == MemberState::Absent {
                share.state = if incarnations.contains(&report.incarnation) {
                    MemberState::Live
                } else {
                    MemberState::Joining
                };
            }
            share.is_present = true;
            share.failing = report.failing;
            share
                .failing
                .retain(|name, _| share.partitions.binary_search(name).is_ok());
        }
        let mut unowned = set.unwrap_or(names);
        let names: Vec<_> = unowned.iter().cloned().collect();
        let locks = paths.locks.as_path();
        for names in names.chunks(MAX_BATCH_LOCKS) {
            let mut holders = BTreeMap::new();
            let keys: Vec<_> = names.iter().map(|name| escape(name.as_bytes())).collect();
            let paths: Vec<_> = keys.iter().map(|key| child_path(locks, key)).collect();
            let listings = read_all::<Vec<String>>(client, &paths).await?;
            for ((name, key), listing) in names.iter().zip(keys).zip(listings) {
                let nodes = match listing {
                    Err(error) if error.is_no_node() => continue,
                    nodes => nodes?,
                };
                if let Some(node) = first_contender(&nodes) {
                    holders.insert(format!("{key}/{node}"), name);
                }
            }
            let nodes: Vec<_> = holders.keys().cloned().collect();
            for (node, data) in
                read_named(client, locks, nodes, zk_client::Error::is_no_node).await?
            {
                // The locks of a crashed incarnation outlive its membership.
                if sessions.contains(&data.stat.ephemeral_owner) {
                    unowned.remove(holders[&node]);
                }
            }
        }
        let shares = shares
            .into_iter()
            .map(|((member, _), share)| Share { member, ..share });
        Ok(Self {
            partitions: names.len(),
            has_stored_set,
            shares: shares.collect(),
            unowned: unowned.into_iter().collect(),
        })
    }
}
