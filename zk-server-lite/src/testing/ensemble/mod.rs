//! An in-process ensemble.

mod builder;
mod membership;

pub use builder::ZkEnsembleBuilder;
pub use membership::MembershipError;

use std::fmt::Display;
use std::future::{Ready, ready};
use std::io;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use zk_zab::Role;

use super::memory_transport::{MemoryTransport, server_id};
use super::network::{MemberList, Network, Servers, assert_in_range};
use crate::server::{ClientCredentials, InProcessStream, StartError, StoppedServer, ZkServer};
use crate::storage::format::Disk;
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
///
/// # Timing
///
/// Members give up on a silent peer when Apache ZooKeeper would: after `syncLimit` ticks, or
/// `initLimit` ticks during a sync. The builder sets [both](ZkEnsembleBuilder::sync_limit), and can
/// opt in to the [faster failover](ZkEnsembleBuilder::fast_failover) of `zk-server`.
///
/// # Paused time
///
/// If the ensemble starts while tokio's time is paused, its elections, timeouts, session expiry and
/// injected delays all follow that clock. See [`ZkServer`](ZkServer#paused-time) for the limits.
/// Clients use [`connector`](Self::connector) or a [`network`](Self::network).
///
/// ```
/// # use std::time::Duration;
/// # use zk_server_lite::ZkEnsemble;
/// # #[tokio::main(flavor = "current_thread", start_paused = true)]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// // In a `#[tokio::test(start_paused = true)]`:
/// let ensemble = ZkEnsemble::start(3).await?;
/// let leader = ensemble.wait_for_leader().await;
/// ensemble.pause(leader);
/// tokio::time::sleep(Duration::from_secs(10)).await; // Takes milliseconds.
/// assert_ne!(ensemble.wait_for_leader().await, leader);
/// # Ok(())
/// # }
/// ```
///
/// Clocks are never mixed. If time is paused only after the start, or another runtime uses an
/// ensemble on paused time, connecting fails and the methods that wait for the members panic.
#[doc(alias = "TestingCluster")]
pub struct ZkEnsemble {
    transport: Arc<MemoryTransport>,
    members: Vec<MemberSlot>,
    servers: MemberList,
    credentials: ClientCredentials,
    template: Box<MemberTemplate>,
}

/// A running or stopped member of the ensemble.
#[derive(Debug)]
struct MemberSlot {
    /// Whether the connect string includes the member: it has a client port and was not removed.
    is_listed: bool,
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
        let servers = self.servers.lock();
        let addresses = (self.members.iter().zip(&*servers))
            .filter(|(member, _)| member.is_listed)
            .map(|(_, (initial, server))| {
                server
                    .addr()
                    .map_or_else(|| initial.clone(), |address| address.to_string())
            });
        addresses.collect::<Vec<_>>().join(",")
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
        let servers = Servers::Members(Arc::clone(&self.servers));
        move |host| ready(servers.find(&host).and_then(|(_, server)| server.connect()))
    }

    /// Returns a function that reads the members' wall clock. See [`ZkServer::wall_clock`].
    pub fn wall_clock(&self) -> impl Fn() -> SystemTime + Clone + Send + Sync + use<> {
        let time = self.template.time.clone();
        move || time.wall_time()
    }

    /// Creates a simulated network that can delay a client's traffic, or partition the client from
    /// some or all members.
    ///
    /// Each call returns an independent network. Clients connect through it with
    /// [`Network::connector`].
    #[must_use]
    pub fn network(&self) -> Network<Self> {
        Network::new(Servers::Members(Arc::clone(&self.servers)))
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
    /// [`partition`](Self::partition), it continues to return the old leader until that leader
    /// steps down or is replaced, which takes `syncLimit` ticks.
    ///
    /// # Cancellation
    ///
    /// Cancel safe. Dropping the future has no effect on the ensemble.
    pub async fn wait_for_leader(&self) -> usize {
        self.transport.wait_for(find_leader).await
    }

    /// Waits until all running members have the same leader and are serving clients.
    ///
    /// Members take `syncLimit` ticks to notice a [`partition`](Self::partition) or a
    /// [`pause`](Self::pause). Once one of them has lost its leader, this waits until it rejoins.
    ///
    /// # Cancellation
    ///
    /// Cancel safe. Dropping the future has no effect on the ensemble.
    pub async fn wait_until_serving(&self) {
        let running = || (0..self.len()).filter_map(|index| Some((index, self.member(index)?)));
        let all_agree = |roles: &[Role]| {
            let agrees =
                |index| find_leader(roles).is_some_and(|leader| is_led_by(roles, index, leader));
            running().all(|(index, _)| agrees(index)).then_some(())
        };
        self.transport.wait_for(all_agree).await;
        // A member that has taken a role serves only after one more round trip to the leader.
        for (_, server) in running() {
            // With `leaderServes=no`, whichever member leads never serves.
            let config = server.shared().config.ensemble.as_ref();
            if config.is_none_or(|config| config.leader_serves) {
                server.wait_serving().await;
            }
        }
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
        self.assert_member_exists(member);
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
        self.assert_member_exists(member);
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
    /// After a majority is wiped, the newest surviving data wins once all voters are running, and
    /// all earlier sessions end. If the wiped members reach no member with data for five seconds,
    /// they start a new, empty ensemble instead. A member with the old data then refuses to join
    /// until it is wiped too.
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
    /// isolated. Clients can still reach every member. Use [`network`](Self::network) to partition
    /// clients. This replaces any earlier partition, including one-way ones.
    ///
    /// As with TCP, no connection is closed: messages wait, and arrive once the partition heals.
    ///
    /// A member that is cut off from the quorum keeps responding to reads and pings for up to
    /// `syncLimit` ticks. During that time, the leader may expire client sessions without the
    /// clients noticing.
    ///
    /// # Panics
    ///
    /// Panics if any member index is out of range, or is in more than one group.
    pub fn partition(&self, groups: &[&[usize]]) {
        let group = |index| groups.iter().position(|group| group.contains(&index));
        for (number, members) in groups.iter().enumerate() {
            for &member in *members {
                self.assert_member_exists(member);
                assert!(
                    group(member) == Some(number),
                    "member {member} is in two groups; use `partition_one_way` for single links"
                );
            }
        }
        self.transport.update_links(|(from, to), link| {
            link.is_partitioned = group(from).is_none() || group(from) != group(to);
        });
    }

    /// Stops the messages from member `from` to member `to` until [`heal`](Self::heal) is called.
    ///
    /// Messages in the other direction still arrive. This adds to any earlier partition.
    ///
    /// # Panics
    ///
    /// Panics if an index is out of range, or if both are the same.
    pub fn partition_one_way(&self, from: usize, to: usize) {
        self.assert_link_exists(from, to);
        (self.transport).update_links(|ends, link| link.is_partitioned |= ends == (from, to));
    }

    /// Removes all partitions between members.
    ///
    /// [Latency](Self::set_latency) stays, and so do the partitions of a client's [`Network`].
    pub fn heal(&self) {
        (self.transport).update_links(|_, link| link.is_partitioned = false);
    }

    /// Delays each message between members `a` and `b` by `latency`, in both directions.
    ///
    /// A round trip takes twice as long. The setting applies to messages in flight too, and
    /// survives restarts. The default is zero. For clients, use [`Network::set_latency`].
    ///
    /// # Panics
    ///
    /// Panics if an index is out of range, or if both are the same.
    pub fn set_latency(&self, a: usize, b: usize, latency: Duration) {
        self.assert_link_exists(a, b);
        self.transport.update_links(|ends, link| {
            if ends == (a, b) || ends == (b, a) {
                link.latency = latency;
            }
        });
    }

    fn assert_link_exists(&self, a: usize, b: usize) {
        self.assert_member_exists(a);
        self.assert_member_exists(b);
        assert!(a != b, "member {a} has no link to itself");
    }

    fn assert_member_exists(&self, member: usize) {
        assert_in_range(member, self.len());
    }
}

/// Returns whether `member` is `leader`, or follows it in its current epoch.
fn is_led_by(roles: &[Role], member: usize, leader: usize) -> bool {
    match roles[member] {
        Role::Following { epoch, leader: id } => {
            id == server_id(leader) && roles[leader] == Role::Leading(epoch)
        }
        _ => member == leader,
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
