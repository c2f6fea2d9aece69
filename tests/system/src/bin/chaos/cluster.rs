//! An ensemble of three `zk-server` processes for chaos tests.
//!
//! The members reach each other only through proxies, and their disks can lose unsynced writes.

use std::net::SocketAddr;
use std::path::Path;

use testkit::dump::SUPER_DIGEST;
use testkit::lossy_disk::LossyDisk;
use testkit::options::Options;
use testkit::process::{Cluster, Program, Server, Signal};
use testkit::proxy::Proxy;
use testkit::raw::four_letter;
use testkit::wait::{WAIT_TIMEOUT, blocking, eventually};

use super::plan::{Change, MEMBERS, MemberState, NetworkState};

/// The kind of disk that the members write to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Disks {
    /// Disks that can lose power or fill up, through a library preloaded into each member.
    Lossy,
    /// Ordinary disks, so that the members use only the resources that they would in production.
    Plain,
}

/// An ensemble whose members are connected through proxies. Dropping it kills the members but keeps
/// their files.
#[derive(Debug)]
pub(crate) struct ChaosCluster {
    program: Program,
    cluster: Cluster,
    /// Empty with [`Disks::Plain`].
    disks: Vec<LossyDisk>,
    /// The proxies for the quorum and election ports. Each proxy is stored with the indices of its
    /// source and destination members.
    proxies: Vec<([usize; 2], Proxy)>,
    /// The number of times a member has exited because its disk was full.
    pub(crate) disk_full_exits: usize,
}

impl ChaosCluster {
    /// Starts a new three-member ensemble in `directory` and waits until it is serving.
    ///
    /// `settings` contains extra lines for `zoo.cfg`.
    ///
    /// # Errors
    /// If no ports are free, no C compiler is installed, or a process fails to start.
    pub(crate) async fn start(
        program: &Program,
        directory: &Path,
        settings: &str,
        kind: Disks,
    ) -> Result<Self, String> {
        let options = Options::empty()
            .set("tickTime", 500)
            .set("initLimit", 20)
            .set("syncLimit", 4)
            .set("4lw.commands.whitelist", "*")
            .set("preAllocSize", 64)
            .set("snapCount", 2000)
            .set("znode.container.checkIntervalMs", 1000)
            .set("autopurge.purgeInterval", 0)
            .set("DigestAuthenticationProvider.superDigest", SUPER_DIGEST)
            .with_lines(settings);
        let mut cluster = Cluster::new(&options, directory, MEMBERS, 0)?;
        let proxies = cluster.route_through_proxies().await?;
        let mut disks = Vec::new();
        for member in cluster.members.iter().filter(|_| kind == Disks::Lossy) {
            let data = member.data_dir();
            disks.push(LossyDisk::new(&data, &data.with_file_name("unsynced"))?);
        }
        let mut members = Self {
            program: program.clone(),
            cluster,
            disks,
            proxies,
            disk_full_exits: 0,
        };
        for member in 0..MEMBERS {
            members.spawn(member)?;
        }
        members.wait_all_serving().await?;
        Ok(members)
    }

    fn spawn(&mut self, member: usize) -> Result<(), String> {
        let server = &mut self.cluster.members[member];
        let mut command = server.command(&self.program)?;
        if let Some(disk) = self.disks.get(member) {
            let attached = disk.attach(&mut command);
            attached.map_err(|error| format!("failed to attach a lossy disk: {error}"))?;
        }
        server.spawn(command)
    }

    /// Restarts members that exited because of a full disk, as a supervisor would. Any other exit
    /// is an error.
    fn supervise(&mut self) -> Result<(), String> {
        for member in 0..MEMBERS {
            let server = &mut self.cluster.members[member];
            let Some(status) = server.exit_status() else {
                continue;
            };
            let is_full = |line: &str| line.contains("ERROR") && line.contains("No space left");
            if status.code() != Some(1) || !server.log().lines().any(is_full) {
                return Err(format!("member {} exited with {status}", member + 1));
            }
            self.disk_full_exits += 1;
            self.spawn(member)?;
        }
        Ok(())
    }

    /// Injects or clears a fault.
    ///
    /// # Errors
    /// If a member has exited unexpectedly or fails to start.
    pub(crate) fn apply(&mut self, change: Change) -> Result<(), String> {
        self.supervise()?;
        match change {
            Change::Network(one, other, state) => {
                for (ends, proxy) in &self.proxies {
                    if [[one, other], [other, one]].contains(ends) {
                        proxy.refuse(state == NetworkState::Disconnected);
                        if state == NetworkState::Disconnected {
                            proxy.disconnect_all();
                        }
                        proxy.blackhole(state == NetworkState::Blackholed);
                    }
                }
                Ok(())
            }
            Change::Member(member, state) => self.set_member_state(member, state),
        }
    }

    fn set_member_state(&mut self, member: usize, state: MemberState) -> Result<(), String> {
        let failed = |error| format!("member {}: {state:?}: {error}", member + 1);
        let server = &mut self.cluster.members[member];
        let disk = self
            .disks
            .get(member)
            .ok_or("disk faults require lossy disks");
        let is_running = server.pid().is_some();
        match state {
            MemberState::Running => {
                if let Ok(disk) = disk {
                    disk.set_full(false).map_err(failed)?;
                }
                if !is_running {
                    return self.spawn(member);
                }
                server.resume();
            }
            MemberState::Paused if is_running => server.signal(Signal::SIGSTOP),
            MemberState::Paused => {}
            MemberState::Killed => server.kill(),
            MemberState::DiskFull => disk?.set_full(true).map_err(failed)?,
            MemberState::PowerLoss(loss) => {
                server.kill();
                disk?.power_loss(loss).map_err(failed)?;
            }
        }
        Ok(())
    }

    /// Waits until all members are serving. Call it only when no member is killed or paused.
    ///
    /// # Errors
    /// If a member exits unexpectedly.
    ///
    /// # Panics
    /// On timeout.
    pub(crate) async fn wait_all_serving(&mut self) -> Result<(), String> {
        for (member, addr) in self.addrs().into_iter().enumerate() {
            eventually(
                &format!("member {} is serving", member + 1),
                WAIT_TIMEOUT,
                || {
                    let supervised = self.supervise();
                    async move {
                        if supervised.is_err() {
                            return Some(supervised);
                        }
                        let reply = blocking(move || four_letter(addr, "srvr")).await.ok()?;
                        reply.contains("Mode: ").then_some(Ok(()))
                    }
                },
            )
            .await?;
        }
        Ok(())
    }

    /// Returns the members' processes.
    #[must_use]
    pub(crate) fn servers(&self) -> &[Server] {
        &self.cluster.members
    }

    /// Returns the client addresses of all members.
    #[must_use]
    pub(crate) fn addrs(&self) -> Vec<SocketAddr> {
        self.cluster.addrs()
    }
}
