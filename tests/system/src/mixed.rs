//! An ensemble that can mix `zk-server-lite` and Apache ZooKeeper members. The members communicate
//! over real sockets.
//!
//! Both implementations use the same configuration and data directories.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use tempfile::TempDir;
use testkit::apache::Distribution;
use testkit::dump::SUPER_DIGEST;
use testkit::options::{Options, config_path};
use testkit::process::{Cluster, Program};
use testkit::proxy::Proxy;
use testkit::raw::four_letter;
use testkit::wait::{blocking, eventually};
use zk_server_lite::{ZkServer, ZkServerBuilder, zoo_cfg};

/// How long to wait for members to start serving. This is long enough for several JVMs to start at
/// the same time.
const START_TIMEOUT: Duration = Duration::from_secs(180);

/// The server implementation that a member runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// `zk-server-lite`, embedded in the test process.
    Ours,
    /// `zk-server-lite`, as a separate `zk-server` process.
    Process,
    /// Apache ZooKeeper, as a separate process.
    Apache,
}

/// An ensemble whose members can run either as child processes or inside the test process. It is
/// built on [`Cluster`].
#[derive(Debug)]
pub struct MixedEnsemble {
    cluster: Cluster,
    /// The in-process server for each member, or `None` if the member is not running as
    /// [`Kind::Ours`].
    embedded: Vec<Option<ZkServer>>,
    apache: Option<Program>,
    /// The proxies between members. Each is stored with the indices of the two members it connects.
    proxies: Vec<([usize; 2], Proxy)>,
    /// The members' temporary directory. Declared last, so that it is removed after the members
    /// have stopped.
    _directory: TempDir,
}

impl MixedEnsemble {
    /// Configures an ensemble with the given number of voters and observers, but does not start
    /// them.
    ///
    /// `settings` holds extra `zoo.cfg` lines. `apache` is required for [`Kind::Apache`] members.
    ///
    /// # Panics
    /// If ports or directories are not available.
    #[must_use]
    pub fn prepare(
        settings: &str,
        apache: Option<&Distribution>,
        voters: usize,
        observers: usize,
    ) -> Self {
        testkit::reserve_fds(48 * (voters + observers) as u64);
        let options = Options::empty()
            .set("tickTime", 1000)
            .set("initLimit", 20)
            .set("syncLimit", 5)
            .set("4lw.commands.whitelist", "*")
            .set("preAllocSize", 64)
            .set("DigestAuthenticationProvider.superDigest", SUPER_DIGEST)
            .with_lines(settings);
        let directory = tempfile::tempdir().expect("a temporary directory should be available");
        let cluster = Cluster::new(&options, directory.path(), voters, observers);
        Self {
            cluster: cluster.expect("cluster setup should succeed"),
            embedded: (0..voters + observers).map(|_| None).collect(),
            apache: apache.map(Distribution::program),
            proxies: Vec::new(),
            _directory: directory,
        }
    }

    /// Gives each member a `dataLogDir`, named `logs`, inside its data directory.
    pub fn separate_log_dirs(&mut self) {
        for member in &mut self.cluster.members {
            let dir = member.data_dir().join("logs");
            member.options = member.options.clone().set("dataLogDir", config_path(dir));
        }
    }

    /// Routes connections between members through proxies. This is required for
    /// [`isolate`](Self::isolate) to work.
    ///
    /// Only members that are started after this call are affected.
    ///
    /// # Panics
    /// If ports are not available.
    pub async fn route_through_proxies(&mut self) {
        let proxies = self.cluster.route_through_proxies().await;
        self.proxies = proxies.expect("the proxies should start");
        // Make the proxies wait for the leader, because a follower can connect before its new
        // leader is listening. Apache ZooKeeper normally retries a refused connection for four
        // seconds. If a proxy accepted the connection and then closed it, the election would fail
        // and recovery would take the full `initLimit`.
        if self.apache.is_some() {
            for (_, proxy) in &self.proxies {
                proxy.wait_for_upstream(Duration::from_secs(4));
            }
        }
    }

    /// Returns each proxy with the member that connects to it and the member that it leads to.
    #[must_use]
    pub fn proxies(&self) -> &[([usize; 2], Proxy)] {
        &self.proxies
    }

    /// Partitions `member` from the rest of the ensemble without closing its connections. Pass
    /// `None` to heal the partition.
    pub fn isolate(&self, member: Option<usize>) {
        for (ends, proxy) in &self.proxies {
            let is_partitioned = member.is_some_and(|member| ends.contains(&member));
            proxy.blackhole(is_partitioned);
            // New connections fail, as in a real partition.
            proxy.refuse(is_partitioned);
        }
    }

    /// Starts an ensemble with one voter per entry in `kinds` and the given number of in-process
    /// observers.
    ///
    /// Waits until all members are serving and the last voter is the leader.
    ///
    /// # Panics
    /// If a member fails to start.
    pub async fn start(apache: Option<&Distribution>, kinds: &[Kind], observers: usize) -> Self {
        Self::start_with("", apache, kinds, observers).await
    }

    /// Like [`start`](Self::start), with extra `zoo.cfg` lines for every member.
    ///
    /// # Panics
    /// If a member fails to start.
    pub async fn start_with(
        settings: &str,
        apache: Option<&Distribution>,
        kinds: &[Kind],
        observers: usize,
    ) -> Self {
        let mut mixed = Self::prepare(settings, apache, kinds.len(), observers);
        let ours = std::iter::repeat_n(&Kind::Ours, observers);
        for (member, kind) in kinds.iter().chain(ours).enumerate() {
            // The `initialize` file marks the member as new rather than wiped. A new member can
            // vote without waiting for the others to confirm that they have no data either.
            std::fs::write(mixed.data_dir(member).join("initialize"), "")
                .expect("the data directory should be writable");
            mixed.start_member(member, *kind).await;
        }
        // Members that started early may have elected a different leader. Keep killing the leader
        // until the last voter is elected. That voter has the highest server id, so it wins once
        // all members have the same log.
        loop {
            let leader = mixed.wait_all_serving().await;
            if leader + 1 == kinds.len() {
                return mixed;
            }
            mixed.kill(leader).await;
            mixed.wait_all_serving().await;
            mixed.start_member(leader, kinds[leader]).await;
        }
    }

    /// Returns the embedded server of a [`Kind::Ours`] member.
    ///
    /// # Panics
    /// If the member is not running in this process.
    #[must_use]
    pub fn ours(&self, member: usize) -> &ZkServer {
        let server = self.embedded[member].as_ref();
        server.expect("the member should be running in this process")
    }

    /// Returns the members' configurations and processes.
    pub fn cluster(&mut self) -> &mut Cluster {
        &mut self.cluster
    }

    /// Returns a member's quorum and election addresses.
    #[must_use]
    pub fn peer_addrs(&self, member: usize) -> [SocketAddr; 2] {
        self.cluster.peer_addrs(member)
    }

    /// Returns the address on which a member accepts client connections.
    #[must_use]
    pub fn addr(&self, member: usize) -> String {
        self.cluster.members[member].addr().to_string()
    }

    /// Returns a connect string that lists all members.
    #[must_use]
    pub fn connect_string(&self) -> String {
        self.cluster.connect_string()
    }

    /// Returns a member's data directory.
    #[must_use]
    pub fn data_dir(&self, member: usize) -> PathBuf {
        self.cluster.members[member].data_dir()
    }

    /// Starts a stopped member, reusing its data directory.
    ///
    /// # Panics
    /// If the member fails to start.
    pub async fn start_member(&mut self, member: usize, kind: Kind) {
        let server = &mut self.cluster.members[member];
        let program = match kind {
            Kind::Apache => self
                .apache
                .clone()
                .expect("an Apache member requires a distribution"),
            Kind::Process => Program::built().expect("zk-server should be built"),
            Kind::Ours => {
                let file = server
                    .write_config()
                    .expect("the member directory should be writable");
                let config = zoo_cfg::read(&file)
                    .expect("zoo.cfg should be readable")
                    .config;
                let builder =
                    ZkServerBuilder::from_config(config.expect("zoo.cfg should be valid"));
                self.embedded[member] =
                    Some(builder.start().await.expect("the member should start"));
                return;
            }
        };
        let command = server
            .command(&program)
            .expect("the member directory should be writable");
        server
            .spawn(command)
            .expect("the member process should start");
    }

    /// Kills a member with SIGKILL, or simulates a crash if it is embedded.
    pub async fn kill(&mut self, member: usize) {
        self.cluster.members[member].kill();
        if let Some(server) = self.embedded[member].take() {
            server.crash().await;
        }
    }

    /// Pauses or resumes a member. Its connections stay open while it is paused.
    ///
    /// # Panics
    /// If the member is not running.
    pub fn set_paused(&self, member: usize, paused: bool) {
        match (&self.embedded[member], paused) {
            (Some(server), true) => drop(server.pause()),
            (Some(server), false) => server.resume(),
            (None, true) => self.cluster.members[member].pause(),
            (None, false) => self.cluster.members[member].resume(),
        }
    }

    /// Returns the log output of a member process since its last start.
    ///
    /// # Panics
    /// If the member was never started as a process.
    #[must_use]
    pub fn log(&self, member: usize) -> String {
        self.cluster.members[member].log()
    }

    /// Returns whether any of a member's data files contains `bytes`.
    ///
    /// # Panics
    /// If the data directory cannot be read.
    #[must_use]
    pub fn has_written(&self, member: usize, bytes: &[u8]) -> bool {
        let files = std::fs::read_dir(self.data_dir(member).join("version-2"))
            .expect("the data directory should be readable");
        files.flatten().any(|file| {
            let written = std::fs::read(file.path()).unwrap_or_default();
            written.windows(bytes.len()).any(|window| window == bytes)
        })
    }

    /// Deletes the data files of a stopped member.
    ///
    /// # Panics
    /// If the files cannot be removed.
    pub fn wipe(&self, member: usize) {
        std::fs::remove_dir_all(self.data_dir(member).join("version-2"))
            .expect("the data files should be removable");
    }

    /// Returns the mode that a member reports in `srvr`, or `None` if it is not serving.
    pub async fn mode(&self, member: usize) -> Option<String> {
        let addr = self.cluster.members[member].addr();
        let reply = blocking(move || four_letter(addr, "srvr")).await.ok()?;
        let mode = reply.lines().find_map(|line| line.strip_prefix("Mode: "));
        mode.map(str::to_owned)
    }

    /// Waits until `member` is serving.
    ///
    /// # Panics
    /// On timeout.
    pub async fn wait_serving(&self, member: usize) {
        let mode = async || self.mode(member).await.filter(|mode| mode != "read-only");
        eventually(&format!("member {member} is serving"), START_TIMEOUT, mode).await;
    }

    /// Waits until all running members are serving, and returns the leader's index.
    ///
    /// # Panics
    /// On timeout.
    pub async fn wait_all_serving(&self) -> usize {
        eventually("all members are serving", START_TIMEOUT, async || {
            let mut leader = None;
            for (member, server) in self.cluster.members.iter().enumerate() {
                let is_running = server.pid().is_some() || self.embedded[member].is_some();
                if !is_running {
                    continue;
                }
                match &*self.mode(member).await? {
                    "leader" => leader = Some(member),
                    "read-only" => return None,
                    _ => {}
                }
            }
            leader
        })
        .await
    }
}

impl Drop for MixedEnsemble {
    /// Shows a failed test the logs that are about to be deleted.
    fn drop(&mut self) {
        for (member, server) in self.cluster.members.iter().enumerate() {
            if std::thread::panicking() && server.pid().is_some() {
                eprintln!("log of member {member}:\n{}", server.log_tail());
            }
        }
    }
}
