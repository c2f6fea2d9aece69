//! Three `zk-server` processes on lossy disks, which reach each other only through proxies.

use std::net::SocketAddr;
use std::path::Path;

use testkit::dump::SUPER_DIGEST;
use testkit::lossy_disk::LossyDisk;
use testkit::options::Options;
use testkit::process::{Cluster, Program, Signal};
use testkit::proxy::Proxy;
use testkit::raw::four_letter;
use testkit::wait::{PATIENCE, blocking, eventually};

use super::plan::{Change, Life, MEMBERS, Passage};

/// The ensemble and its network. Dropping it kills the members and keeps their files.
#[derive(Debug)]
pub struct Members {
    program: Program,
    cluster: Cluster,
    disks: Vec<LossyDisk>,
    /// The connecting member, the listening member, and the proxy for one of its two ports.
    proxies: Vec<([usize; 2], Proxy)>,
    /// How often a member has exited because its disk was full.
    pub without_room: usize,
}

impl Members {
    /// Starts three empty members in `directory` and waits until they serve. `settings` holds extra
    /// `zoo.cfg` lines.
    ///
    /// # Errors
    /// If ports or a C compiler are not available, or a process fails to start.
    pub async fn start(
        program: &Program,
        directory: &Path,
        settings: &str,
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
        for member in &cluster.members {
            let data = member.data_dir();
            disks.push(LossyDisk::new(&data, &data.with_file_name("unforced"))?);
        }
        let mut members = Self {
            program: program.clone(),
            cluster,
            disks,
            proxies,
            without_room: 0,
        };
        for member in 0..MEMBERS {
            members.spawn(member)?;
        }
        members.until_all_serve().await?;
        Ok(members)
    }

    fn spawn(&mut self, member: usize) -> Result<(), String> {
        let server = &mut self.cluster.members[member];
        let mut command = server.command(&self.program)?;
        let attached = self.disks[member].attach(&mut command);
        attached.map_err(|error| format!("failed to attach a lossy disk: {error}"))?;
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
            self.without_room += 1;
            self.spawn(member)?;
        }
        Ok(())
    }

    /// Injects or clears a fault.
    ///
    /// # Errors
    /// If a member has exited unexpectedly or fails to start.
    pub fn apply(&mut self, change: Change) -> Result<(), String> {
        self.supervise()?;
        match change {
            Change::Between(one, other, passage) => {
                for (ends, proxy) in &self.proxies {
                    if [[one, other], [other, one]].contains(ends) {
                        proxy.refuse(passage == Passage::Ended);
                        if passage == Passage::Ended {
                            proxy.cut();
                        }
                        proxy.silence(passage == Passage::Held);
                    }
                }
                Ok(())
            }
            Change::Member(member, life) => self.change(member, life),
        }
    }

    fn change(&mut self, member: usize, life: Life) -> Result<(), String> {
        let failed = |error| format!("member {}: {life:?}: {error}", member + 1);
        let (server, disk) = (&mut self.cluster.members[member], &self.disks[member]);
        let is_running = server.pid().is_some();
        match life {
            Life::Runs => {
                disk.set_full(false).map_err(failed)?;
                if !is_running {
                    return self.spawn(member);
                }
                server.resume();
            }
            Life::Stopped if is_running => server.signal(Signal::SIGSTOP),
            Life::Stopped => {}
            Life::Killed => server.kill(),
            Life::Full => disk.set_full(true).map_err(failed)?,
            Life::Cut(loss) => {
                server.kill();
                disk.cut(loss).map_err(failed)?;
            }
        }
        Ok(())
    }

    /// Waits until all members serve. None may be killed or stopped.
    ///
    /// # Errors
    /// If one exits unexpectedly.
    ///
    /// # Panics
    /// On timeout.
    pub async fn until_all_serve(&mut self) -> Result<(), String> {
        for (member, addr) in self.addrs().into_iter().enumerate() {
            eventually(&format!("member {} serves", member + 1), PATIENCE, || {
                let supervised = self.supervise();
                async move {
                    if supervised.is_err() {
                        return Some(supervised);
                    }
                    let reply = blocking(move || four_letter(addr, "srvr")).await.ok()?;
                    reply.contains("Mode: ").then_some(Ok(()))
                }
            })
            .await?;
        }
        Ok(())
    }

    /// Returns the client addresses of all members.
    #[must_use]
    pub fn addrs(&self) -> Vec<SocketAddr> {
        self.cluster.addrs()
    }
}
