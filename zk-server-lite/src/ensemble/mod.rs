//! Several servers that are one service: the members of an ensemble in one process, for tests.

mod builder;
mod group_commit;
mod inbox;
mod memory_transport;
mod quorum_peer;
mod store;
mod tcp_transport;
mod transport;

pub use builder::ZkEnsembleBuilder;
pub(crate) use quorum_peer::{MemberThreads, QuorumIo, QuorumPeer};
pub use store::{MemberStore, MemberStoreOptions};

use std::fmt::Display;
use std::future::{Ready, ready};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use zk_zab::Role;

use crate::driver::paused_time::inhibit_auto_advance;
use crate::server::{CurrentServer, InProcessStream, StartError, StoppedServer, ZkServer};
use crate::storage::Disk;
use memory_transport::MemoryTransport;

/// An ensemble of servers in this process, which a test can break: members that are killed, paused or cut off from the others. Each
/// member is a whole [`ZkServer`] with its own port, its own data and its own faults.
///
/// Members have numbers from 0 on. Their disks are in memory and outlive them, so that a member comes back with its data, unless the
/// ensemble was [built](ZkEnsemble::builder) on a directory. Dropping the ensemble stops all members.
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
/// assert_ne!(ensemble.wait_for_leader().await, leader); // the others go on
/// ensemble.restart(leader).await?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// # })?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[doc(alias = "TestingCluster")]
pub struct ZkEnsemble {
    transport: Arc<MemoryTransport>,
    members: Vec<MemberSlot>,
}

/// A member, running or not.
#[derive(Debug)]
struct MemberSlot {
    address: Option<SocketAddr>,
    current: CurrentServer,
    state: MemberState,
    /// Makes an empty disk, and removes what was on the last one.
    storage: builder::MemberStorage,
}

#[derive(Debug)]
enum MemberState {
    Running(ZkServer),
    Stopped(Box<StoppedServer>),
    /// Only while it changes.
    Transitioning,
}

/// Omits the messages in transit, which hold the identities and the data of clients.
impl std::fmt::Debug for ZkEnsemble {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ZkEnsemble")
            .field("members", &self.members)
            .finish_non_exhaustive()
    }
}

impl ZkEnsemble {
    /// Options, for an ensemble with other settings than [`start`](Self::start) uses.
    pub fn builder() -> ZkEnsembleBuilder {
        ZkEnsembleBuilder::default()
    }

    /// Starts so many members that keep their data in memory, and waits until all of them serve.
    ///
    /// # Errors
    /// When the operating system refuses a port, a thread or random numbers.
    ///
    /// # Panics
    /// When `members` is 0 or greater than 255.
    ///
    /// # Cancellation
    /// Safe: if the future is dropped, all members stop.
    pub async fn start(members: usize) -> Result<Self, StartError> {
        Self::builder().members(members).start().await
    }

    /// `host:port` of all members, with commas, as clients take it. Members that do not run are there, too: they may come back.
    #[must_use]
    #[doc(alias = "getConnectString")]
    pub fn connect_string(&self) -> String {
        let addresses = self.members.iter().filter_map(|member| member.address);
        let texts: Vec<String> = addresses.map(|address| address.to_string()).collect();
        texts.join(",")
    }

    /// Connects clients inside the process, without a port. This is the only way to connect while tokio's time is paused. The host that
    /// the client has chosen says which member it is.
    ///
    /// It is what `ClientBuilder::connector` of `zk-client` takes.
    pub fn connector<H: Display + 'static>(
        &self,
    ) -> impl Fn(H) -> Ready<io::Result<InProcessStream>> + Clone + Send + Sync + use<H> {
        let members = self.members.iter().filter_map(|member| {
            let address = member.address?.to_string();
            Some((address, member.current.clone()))
        });
        let members: Arc<[_]> = members.collect();
        move |host| {
            let host = host.to_string();
            let member = members.iter().find(|(address, _)| *address == host);
            ready(match member {
                Some((_, current)) => current.connect(),
                None => Err(io::ErrorKind::AddrNotAvailable.into()),
            })
        }
    }

    /// How many members there are, running or not.
    #[must_use]
    pub fn len(&self) -> usize {
        self.members.len()
    }

    /// Whether there is none.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.members.is_empty()
    }

    /// A member that runs, with all that can be done to a single server. Its faults concern the clients that it has, and end when it is
    /// [killed](Self::kill). A [`ZkServer::network`] to it stays valid when it is restarted.
    ///
    /// ```
    /// # tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
    /// # use zk_server_lite::ZkEnsemble;
    /// let ensemble = ZkEnsemble::start(3).await?;
    /// let member = ensemble.member(2).expect("it runs");
    ///
    /// let refusing = member.refuse_connections();
    /// tokio::net::TcpStream::connect(member.connect_string()).await?; // accepted by the system, closed by the member
    /// refusing.wait().await;
    /// refusing.end();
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

    /// The member that leads, if one does. During a partition there can be one that does not know yet that it is none any more: the one
    /// with the latest epoch counts.
    #[must_use]
    pub fn leader(&self) -> Option<usize> {
        find_leader(&self.transport.roles())
    }

    /// Waits until a member leads, and says which. It does not return while there is no majority.
    ///
    /// After [`kill`](Self::kill) this is the next leader. After [`pause`](Self::pause) or [`partition`](Self::partition) it is still the old
    /// one for a moment, until the others have chosen another.
    ///
    /// # Cancellation
    /// Safe: nothing is lost by dropping the future.
    pub async fn wait_for_leader(&self) -> usize {
        inhibit_auto_advance(self.transport.wait_for(find_leader)).await
    }

    /// Waits until all members that run serve clients. It does not return while a [`partition`](Self::partition) keeps one from the majority.
    ///
    /// # Cancellation
    /// Safe: nothing is lost by dropping the future.
    pub async fn wait_until_serving(&self) {
        let all_serving = |roles: &[Role]| {
            let members = self.members.iter().zip(roles);
            let is_running = |member: &MemberSlot| matches!(member.state, MemberState::Running(_));
            let mut running = members.filter(|(member, _)| is_running(member));
            running
                .all(|(_, role)| *role != Role::Looking)
                .then_some(())
        };
        inhibit_auto_advance(self.transport.wait_for(all_serving)).await;
    }

    /// Ends a member as the signal SIGKILL does. What it has written stays on its disk. Nothing happens if it does not run.
    ///
    /// # Panics
    /// When there is no such member.
    ///
    /// # Cancellation
    /// Once called, the member ends; if the future is dropped, it cannot be restarted.
    #[doc(alias = "killServer")]
    pub async fn kill(&mut self, member: usize) {
        let state = &mut self.members[member].state;
        *state = match std::mem::replace(state, MemberState::Transitioning) {
            MemberState::Running(server) => MemberState::Stopped(Box::new(server.crash().await)),
            other => other,
        };
    }

    /// Starts a member that was killed, with the data that it has. Nothing happens if it runs. The member serves clients a moment later, when
    /// it has learned what it missed: [`wait_until_serving`](Self::wait_until_serving) waits for that.
    ///
    /// # Errors
    /// As [`start`](Self::start); also when somebody took its port, and when the future of an earlier kill or restart was dropped.
    ///
    /// # Panics
    /// When there is no such member.
    ///
    /// # Cancellation
    /// If the future is dropped, the member does not run, and cannot be restarted.
    #[doc(alias = "restartServer")]
    pub async fn restart(&mut self, member: usize) -> Result<(), StartError> {
        let state = &mut self.members[member].state;
        match std::mem::replace(state, MemberState::Transitioning) {
            MemberState::Stopped(stopped) => {
                *state = MemberState::Running(stopped.restart().await?)
            }
            MemberState::Running(server) => *state = MemberState::Running(server),
            MemberState::Transitioning => {
                let reason =
                    "the future of an earlier kill or restart was dropped, or that restart failed";
                return Err(StartError::system("start this member again")(
                    io::Error::other(reason),
                ));
            }
        }
        Ok(())
    }

    /// Kills a member, and takes its disk away. When it is [restarted](Self::restart), it knows nothing, and the others give it all.
    /// Until then it has no vote, unlike in Apache ZooKeeper, because it may have forgotten a write that it had acknowledged. So if a majority
    /// has lost its disks and another member still has data, no member leads any more, even when all run.
    ///
    /// # Errors
    /// When its directory cannot be removed.
    ///
    /// # Panics
    /// When there is no such member.
    ///
    /// # Cancellation
    /// As [`kill`](Self::kill).
    pub async fn wipe(&mut self, member: usize) -> io::Result<()> {
        self.kill(member).await;
        let slot = &mut self.members[member];
        let disk: Arc<dyn Disk> = slot.storage.wipe()?;
        if let MemberState::Stopped(stopped) = &mut slot.state {
            stopped.replace_disk(disk);
        }
        Ok(())
    }

    /// Stops a member where it stands, as the signal SIGSTOP does, until [`resume`](Self::resume). Its connections stay open.
    /// This is [`ZkServer::pause`] of that member, which [`ZkServer::resume`] and [`ZkServer::clear_faults`] end too. Nothing happens if it does not
    /// run.
    ///
    /// # Panics
    /// When there is no such member.
    pub fn pause(&self, member: usize) {
        self.assert_member_exists(member);
        if let Some(server) = self.member(member) {
            server.pause();
        }
    }

    /// Ends [`pause`](Self::pause).
    ///
    /// # Panics
    /// When there is no such member.
    pub fn resume(&self, member: usize) {
        self.assert_member_exists(member);
        if let Some(server) = self.member(member) {
            server.resume();
        }
    }

    /// Breaks the network between members: only those of one group hear each other, until [`heal`](Self::heal). Whoever is in no group
    /// hears nobody. Clients reach all members; see [`ZkServer::network`] for theirs.
    ///
    /// A member that is partitioned from the quorum serves reads and pings for about 1.2 seconds
    /// more. During that time its clients do not know that the leader may expire their sessions.
    ///
    /// # Panics
    /// When there is no such member.
    pub fn partition(&self, groups: &[&[usize]]) {
        groups
            .iter()
            .copied()
            .flatten()
            .for_each(|member| self.assert_member_exists(*member));
        self.transport.partition(groups);
    }

    /// Ends [`partition`](Self::partition).
    pub fn heal(&self) {
        self.transport.heal();
    }

    /// Members are counted from 0. Whoever counts from 1 would test something else than what is meant.
    fn assert_member_exists(&self, member: usize) {
        let members = self.members.len();
        assert!(
            member < members,
            "no member {member}: there are 0 to {}",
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
