//! An in-process ensemble.

mod builder;
mod membership;

pub use builder::ZkEnsembleBuilder;
pub use membership::MembershipError;

use std::fmt::Display;
use std::future::{Ready, ready};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use zk_zab::Role;

use super::memory_transport::MemoryTransport;
use crate::server::runtime::paused_time::inhibit_auto_advance;
use crate::server::{
    ClientCredentials, CurrentServer, InProcessStream, StartError, StoppedServer, ZkServer,
};
use crate::storage::format::Disk;
use crate::sync::Mutex;
use builder::{MemberStorage, MemberTemplate};

/// An in-process ensemble for tests. Its members can be killed, paused, partitioned, added and
/// removed.
///
/// Each member is a full [`ZkServer`] with its own port, data and injected faults.
///
/// Members are indexed from 0. They store their data in memory, unless the ensemble was
/// [built](ZkEnsemble::builder) with a data directory. Either way, a member's data survives a
/// restart. Dropping the ensemble stops all members.
///
/// ```
/// # tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
/// use zk_server_lite::ZkEnsemble;
///
/// let mut ensemble = ZkEnsemble::start(3).await?;
/// println!("connect to {}", ensemble.connect_string());
///
/// let leader = ensemble.wait_for_leader().await;
/// ensemble.kill(leader).await;
/// // The remaining members elect a new leader.
/// assert_ne!(ensemble.wait_for_leader().await, leader);
/// ensemble.restart(leader).await?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// # })?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[doc(alias = "TestingCluster")]
pub struct ZkEnsemble {
    transport: Arc<MemoryTransport>,
    members: Vec<MemberSlot>,
    /// Each member's client address and server, shared with the connectors.
    servers: Arc<Mutex<Vec<(String, CurrentServer)>>>,
    credentials: ClientCredentials,
    template: Box<MemberTemplate>,
}

/// A running or stopped member of the ensemble.
#[derive(Debug)]
struct MemberSlot {
    /// `None` if the member has no client port or has been removed.
    address: Option<SocketAddr>,
    state: MemberState,
    /// Where the member's data is stored. Needed to wipe the data.
    storage: MemberStorage,
}

#[derive(Debug)]
enum MemberState {
    Running(ZkServer),
    Stopped(Box<StoppedServer>),
    /// The member is being killed or restarted. It stays in this state if that operation fails or
    /// is canceled.
    Transitioning,
}

/// The `Debug` output omits in-flight messages, because they contain client credentials and data.
impl std::fmt::Debug for ZkEnsemble {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ZkEnsemble")
            .field("members", &self.members)
            .finish_non_exhaustive()
    }
}

impl ZkEnsemble {
    /// Returns a builder for an ensemble with custom settings.
    pub fn builder() -> ZkEnsembleBuilder {
        ZkEnsembleBuilder::default()
    }

    /// Starts an in-memory ensemble with the given number of members, and waits until all of them
    /// are serving clients.
    ///
    /// # Errors
    ///
    /// Returns an error if binding a port, spawning a thread or generating random numbers fails.
    ///
    /// # Panics
    ///
    /// Panics if `members` is 0 or greater than 255.
    ///
    /// # Cancellation
    ///
    /// Cancel safe. Dropping the future stops all members.
    pub async fn start(members: usize) -> Result<Self, StartError> {
        Self::builder().members(members).start().await
    }

    /// Returns the connect string, a comma-separated list of every member's `host:port`.
    ///
    /// Stopped members are included, since they may be restarted. Removed members are not.
    #[must_use]
    #[doc(alias = "getConnectString")]
    pub fn connect_string(&self) -> String {
        let addresses = self.members.iter().filter_map(|member| member.address);
        let texts: Vec<String> = addresses.map(|address| address.to_string()).collect();
        texts.join(",")
    }

    /// Returns the variables with which a client connects. See [`ZkServer::client_env`].
    #[must_use]
    pub fn client_env(&self) -> Vec<(&'static str, std::ffi::OsString)> {
        self.credentials.client_env(self.connect_string())
    }

    /// Returns the certificates that [`ZkEnsembleBuilder::tls`] generated.
    #[cfg(feature = "test-certs")]
    #[must_use]
    pub fn certificates(&self) -> Option<&crate::TestCertificates> {
        self.credentials.certificates()
    }

    /// Returns a connector for in-process connections that do not use sockets.
    ///
    /// Pass the connector to `ClientBuilder::connector` in `zk-client`. This is the only way to
    /// connect while tokio's time is paused. The client picks a host from the connect string as
    /// usual and is connected to the corresponding member.
    pub fn connector<H: Display + 'static>(
        &self,
    ) -> impl Fn(H) -> Ready<io::Result<InProcessStream>> + Clone + Send + Sync + use<H> {
        let servers = Arc::clone(&self.servers);
        move |host| {
            let (host, servers) = (host.to_string(), servers.lock());
            let member = servers.iter().rfind(|(address, _)| *address == host);
            ready(match member {
                Some((_, current)) => current.connect(),
                None => Err(io::ErrorKind::AddrNotAvailable.into()),
            })
        }
    }

    /// Returns the number of members, including stopped and removed ones.
    #[must_use]
    pub fn len(&self) -> usize {
        self.members.len()
    }

    /// Returns `true` if the ensemble has no members.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.members.is_empty()
    }

    /// Returns the server at index `member`, or `None` if it does not exist or is not running.
    ///
    /// Faults injected through the server affect only its clients and are cleared when the member
    /// is [killed](Self::kill). A [`ZkServer::network`] handle remains valid across restarts.
    ///
    /// ```
    /// # tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
    /// # use zk_server_lite::ZkEnsemble;
    /// let ensemble = ZkEnsemble::start(3).await?;
    /// let member = ensemble.member(2).expect("member 2 is running");
    ///
    /// let fault = member.refuse_connections();
    /// // The OS accepts the connection, and the member then closes it.
    /// tokio::net::TcpStream::connect(member.connect_string()).await?;
    /// fault.wait().await;
    /// fault.clear();
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// # })?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    #[must_use]
    pub fn member(&self, member: usize) -> Option<&ZkServer> {
        match &self.members.get(member)?.state {
            MemberState::Running(server) => Some(server),
            _ => None,
        }
    }

    /// Returns the index of the current leader, if there is one.
    ///
    /// During a partition, a deposed leader may still consider itself the leader. If several
    /// members claim to be the leader, this returns the member with the highest epoch.
    #[must_use]
    pub fn leader(&self) -> Option<usize> {
        find_leader(&self.transport.roles())
    }

    /// Waits until there is a leader and returns its index.
    ///
    /// This waits indefinitely if there is no quorum. After the leader is [killed](Self::kill),
    /// this method returns the new leader. After [`pause`](Self::pause) or
    /// [`partition`](Self::partition), it continues to return the old leader for a short time,
    /// until the other members have elected a new one.
    ///
    /// # Cancellation
    ///
    /// Cancel safe. Dropping the future has no effect on the ensemble.
    pub async fn wait_for_leader(&self) -> usize {
        inhibit_auto_advance(self.transport.wait_for(find_leader)).await
    }

    /// Waits until all running members are serving clients.
    ///
    /// This does not return while a [`partition`](Self::partition) separates a running member from
    /// the quorum.
    ///
    /// # Cancellation
    ///
    /// Cancel safe. Dropping the future has no effect on the ensemble.
    pub async fn wait_until_serving(&self) {
        let all_have_roles = |roles: &[Role]| {
            let members = self.members.iter().zip(roles);
            let is_running = |member: &MemberSlot| matches!(member.state, MemberState::Running(_));
            let mut running = members.filter(|(member, _)| is_running(member));
            running
                .all(|(_, role)| *role != Role::Looking)
                .then_some(())
        };
        inhibit_auto_advance(async {
            self.transport.wait_for(all_have_roles).await;
            // A member that has taken a role serves only after one more round trip to the leader.
            for server in (0..self.len()).filter_map(|member| self.member(member)) {
                // With `leaderServes=no`, whichever member leads never serves.
                let config = server.shared().config.ensemble.as_ref();
                if config.is_none_or(|config| config.leader_serves) {
                    server.wait_serving().await;
                }
            }
        })
        .await;
    }

    /// Kills a member as if by SIGKILL.
    ///
    /// Data that the member has already written stays on its disk. Does nothing if the member is
    /// not running.
    ///
    /// # Panics
    ///
    /// Panics if `member` is out of range.
    ///
    /// # Cancellation
    ///
    /// Not cancel safe. If the future is dropped before it completes, the member still stops but
    /// cannot be restarted.
    #[doc(alias = "killServer")]
    pub async fn kill(&mut self, member: usize) {
        let state = &mut self.members[member].state;
        *state = match std::mem::replace(state, MemberState::Transitioning) {
            MemberState::Running(server) => MemberState::Stopped(Box::new(server.crash().await)),
            other => other,
        };
    }

    /// Restarts a killed member with its existing data.
    ///
    /// Does nothing if the member is already running. The member serves clients only after it has
    /// synced with the leader. Call [`wait_until_serving`](Self::wait_until_serving) to wait for
    /// the sync to finish.
    ///
    /// # Errors
    ///
    /// Fails for the same reasons as [`start`](Self::start). Also fails if the member's port is now
    /// in use, or if an earlier kill or restart of this member was canceled or failed.
    ///
    /// # Panics
    ///
    /// Panics if `member` is out of range.
    ///
    /// # Cancellation
    ///
    /// Not cancel safe. If the future is dropped before it completes, the member stays stopped and
    /// cannot be restarted.
    #[doc(alias = "restartServer")]
    pub async fn restart(&mut self, member: usize) -> Result<(), StartError> {
        let state = &mut self.members[member].state;
        match std::mem::replace(state, MemberState::Transitioning) {
            MemberState::Stopped(stopped) => {
                *state = MemberState::Running(stopped.restart().await?)
            }
            MemberState::Running(server) => *state = MemberState::Running(server),
            MemberState::Transitioning => {
                let reason = "an earlier kill or restart was canceled or failed";
                return Err(StartError::system("restart the member")(io::Error::other(
                    reason,
                )));
            }
        }
        Ok(())
    }

    /// Kills a member and deletes its data.
    ///
    /// When the member is [restarted](Self::restart), it resyncs from the leader. Unlike an Apache
    /// ZooKeeper server, it does not vote until it has resynced, because it may have lost an
    /// acknowledged write.
    ///
    /// After a majority is wiped, the newest surviving data wins once all voters are running. If
    /// the wiped members reach no member with data for five seconds, they start a new, empty
    /// ensemble instead. A member with the old data then refuses to join until it is wiped too.
    ///
    /// # Errors
    ///
    /// Returns an error if the member's data directory cannot be removed.
    ///
    /// # Panics
    ///
    /// Panics if `member` is out of range.
    ///
    /// # Cancellation
    ///
    /// Not cancel safe. See [`kill`](Self::kill).
    pub async fn wipe(&mut self, member: usize) -> io::Result<()> {
        self.kill(member).await;
        let slot = &mut self.members[member];
        let disk: Arc<dyn Disk> = slot.storage.wipe()?;
        if let MemberState::Stopped(stopped) = &mut slot.state {
            stopped.replace_disk(disk);
            // Like a real server's, the member's configuration outlives its data.
            if let Some(membership) = self.transport.membership(member) {
                stopped.replace_membership(membership);
            }
        }
        Ok(())
    }

    /// Pauses a member as if by SIGSTOP, until [`resume`](Self::resume) is called.
    ///
    /// The member's connections stay open. This is equivalent to calling [`ZkServer::pause`] on the
    /// member, so [`ZkServer::resume`] and [`ZkServer::clear_faults`] also resume it. Does nothing
    /// if the member is not running.
    ///
    /// # Panics
    ///
    /// Panics if `member` is out of range.
    pub fn pause(&self, member: usize) {
        self.assert_member_exists(member);
        if let Some(server) = self.member(member) {
            server.pause();
        }
    }

    /// Resumes a member after [`pause`](Self::pause).
    ///
    /// # Panics
    ///
    /// Panics if `member` is out of range.
    pub fn resume(&self, member: usize) {
        self.assert_member_exists(member);
        if let Some(server) = self.member(member) {
            server.resume();
        }
    }

    /// Partitions the members into `groups` until [`heal`](Self::heal) is called.
    ///
    /// Members can communicate only within their group. Any member that is not listed in a group is
    /// isolated. Clients can still reach every member. Use [`ZkServer::network`] to partition
    /// clients.
    ///
    /// A member that is cut off from the quorum keeps responding to reads and pings for up to five
    /// ticks. During that time, the leader may expire client sessions without the clients noticing.
    ///
    /// # Panics
    ///
    /// Panics if any member index is out of range.
    pub fn partition(&self, groups: &[&[usize]]) {
        groups
            .iter()
            .copied()
            .flatten()
            .for_each(|member| self.assert_member_exists(*member));
        self.transport.partition(groups);
    }

    /// Restores connectivity between all members after a [`partition`](Self::partition).
    pub fn heal(&self) {
        self.transport.heal();
    }

    /// Panics if `member` is out of range.
    ///
    /// This catches tests that mistakenly use 1-based indices. Without the check, they would
    /// silently test the wrong scenario.
    fn assert_member_exists(&self, member: usize) {
        let members = self.members.len();
        assert!(
            member < members,
            "member index {member} is out of range; valid indices are 0 to {}",
            members - 1
        );
    }
}

fn find_leader(roles: &[Role]) -> Option<usize> {
    let leading = roles
        .iter()
        .enumerate()
        .filter_map(|(index, role)| match role {
            Role::Leading(epoch) => Some((*epoch, index)),
            _ => None,
        });
    leading.max().map(|(_, index)| index)
}
