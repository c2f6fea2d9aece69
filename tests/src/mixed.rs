//! An ensemble of whole members on the machine's network, of which each is ours or one of Apache ZooKeeper, on the same configuration and the same data.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use tempfile::TempDir;
use testkit::apache::Distribution;
use testkit::dump::SUPER_DIGEST;
use testkit::options::Options;
use testkit::process::{Cluster, Program};
use testkit::proxy::Proxy;
use testkit::raw::four_letter;
use testkit::wait::{blocking, eventually};
use zk_server_lite::{ZkServer, ZkServerBuilder, zoo_cfg};

/// How long members may take until they serve. Some are Java processes, which start at the same time.
const START_TIMEOUT: Duration = Duration::from_secs(180);

/// Whose program a member runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// `zk-server`, in this process.
    Ours,
    /// `zk-server`, as a process of its own.
    Process,
    /// That of Apache ZooKeeper.
    Apache,
}

/// A [`Cluster`] whose members can also run inside the test's process.
#[derive(Debug)]
pub struct MixedEnsemble {
    cluster: Cluster,
    /// The members that currently run as [`Kind::Ours`], by index.
    embedded: Vec<Option<ZkServer>>,
    apache: Option<Program>,
    /// The two members that each proxy connects.
    proxies: Vec<([usize; 2], Proxy)>,
    /// Declared last, so that it is removed after the members have stopped.
    _directory: TempDir,
}

impl MixedEnsemble {
    /// Prepares voters and observers without starting them. `settings` holds extra `zoo.cfg` lines,
    /// and `apache` is needed for [`Kind::Apache`].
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
        let options = Options::empty()
            .set("tickTime", 1000)
            .set("initLimit", 20)
            .set("syncLimit", 5)
            .set("4lw.commands.whitelist", "*")
            .set("preAllocSize", 64)
            .set("DigestAuthenticationProvider.superDigest", SUPER_DIGEST)
            .with_lines(settings);
        let directory = tempfile::tempdir().expect("a directory");
        let cluster = Cluster::new(&options, directory.path(), voters, observers);
        Self {
            cluster: cluster.expect("a cluster"),
            embedded: (0..voters + observers).map(|_| None).collect(),
            apache: apache.map(Distribution::program),
            proxies: Vec::new(),
            _directory: directory,
        }
    }

    /// Makes members that start later connect through proxies, for [`isolate`](Self::isolate).
    ///
    /// # Panics
    /// If ports are not available.
    pub async fn route_through_proxies(&mut self) {
        let proxies = self.cluster.route_through_proxies().await;
        self.proxies = proxies.expect("proxies");
        // A follower can connect before its new leader listens. Apache retries a refused connect
        // for four seconds, but a closed one fails the election and costs all of `initLimit`.
        if self.apache.is_some() {
            for (_, proxy) in &self.proxies {
                proxy.wait_for_upstream(Duration::from_secs(4));
            }
        }
    }

    /// Silently partitions one member from the others, or with `None` heals the partition.
    pub fn isolate(&self, member: Option<usize>) {
        for (ends, proxy) in &self.proxies {
            let is_partitioned = member.is_some_and(|member| ends.contains(&member));
            proxy.blackhole(is_partitioned);
            // New connections fail, as in a real partition.
            proxy.refuse(is_partitioned);
        }
    }

    /// Starts these members, and then so many observers of ours, and waits until all serve, and the last of those that vote leads.
    ///
    /// # Panics
    /// When one does not start.
    pub async fn start(apache: Option<&Distribution>, kinds: &[Kind], observers: usize) -> Self {
        Self::start_with("", apache, kinds, observers).await
    }

    /// As [`start`](Self::start), with more lines in the configuration of each.
    ///
    /// # Panics
    /// When one does not start.
    pub async fn start_with(
        settings: &str,
        apache: Option<&Distribution>,
        kinds: &[Kind],
        observers: usize,
    ) -> Self {
        let mut mixed = Self::prepare(settings, apache, kinds.len(), observers);
        let ours = std::iter::repeat_n(&Kind::Ours, observers);
        for (member, kind) in kinds.iter().chain(ours).enumerate() {
            // All begin with nothing, and none of them has lost it: so members of ours need not wait until the others have said that.
            std::fs::write(mixed.data_dir(member).join("initialize"), "").expect("a file");
            mixed.start_member(member, *kind).await;
        }
        // Whoever was quick may have elected each other. Of two with the same history the greater number wins.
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

    /// A member of ours that runs.
    ///
    /// # Panics
    /// When it is none.
    #[must_use]
    pub fn ours(&self, member: usize) -> &ZkServer {
        let server = self.embedded[member].as_ref();
        server.expect("the member runs in this process")
    }

    /// Where learners and voters connect to a member.
    #[must_use]
    pub fn peer_addrs(&self, member: usize) -> [SocketAddr; 2] {
        self.cluster.peer_addrs(member)
    }

    /// Where clients of a member connect.
    #[must_use]
    pub fn addr(&self, member: usize) -> String {
        self.cluster.members[member].addr().to_string()
    }

    /// Where clients of all members connect.
    #[must_use]
    pub fn connect_string(&self) -> String {
        self.cluster.connect_string()
    }

    /// Where a member has its files.
    #[must_use]
    pub fn data_dir(&self, member: usize) -> PathBuf {
        self.cluster.members[member].data_dir()
    }

    /// Starts a member that does not run, on the data that it has.
    ///
    /// # Panics
    /// When it does not start.
    pub async fn start_member(&mut self, member: usize, kind: Kind) {
        let server = &mut self.cluster.members[member];
        let program = match kind {
            Kind::Apache => self.apache.clone().expect("a distribution was passed"),
            Kind::Process => Program::built().expect("zk-server"),
            Kind::Ours => {
                let file = server.write_config().expect("a writable directory");
                let config = zoo_cfg::read(&file).expect("a file").config;
                let builder = ZkServerBuilder::from_config(config.expect("a configuration"));
                self.embedded[member] = Some(builder.start().await.expect("a member"));
                return;
            }
        };
        let command = server.command(&program).expect("a writable directory");
        server.spawn(command).expect("a process");
    }

    /// Ends a member as SIGKILL does.
    pub async fn kill(&mut self, member: usize) {
        self.cluster.members[member].kill();
        if let Some(server) = self.embedded[member].take() {
            server.crash().await;
        }
    }

    /// Makes a member stand still, with its connections open, or lets it go on.
    ///
    /// # Panics
    /// When none runs there.
    pub fn set_paused(&self, member: usize, paused: bool) {
        match (&self.embedded[member], paused) {
            (Some(server), true) => drop(server.pause()),
            (Some(server), false) => server.resume(),
            (None, true) => self.cluster.members[member].pause(),
            (None, false) => self.cluster.members[member].resume(),
        }
    }

    /// What a member that is a process has said since it was started last.
    ///
    /// # Panics
    /// When it was never started.
    #[must_use]
    pub fn log(&self, member: usize) -> String {
        self.cluster.members[member].log()
    }

    /// Whether these bytes are in the files that a member has written.
    ///
    /// # Panics
    /// When they cannot be read.
    #[must_use]
    pub fn has_written(&self, member: usize, bytes: &[u8]) -> bool {
        let files = std::fs::read_dir(self.data_dir(member).join("version-2")).expect("files");
        files.flatten().any(|file| {
            let written = std::fs::read(file.path()).unwrap_or_default();
            written.windows(bytes.len()).any(|window| window == bytes)
        })
    }

    /// Takes away what a member that does not run has written.
    ///
    /// # Panics
    /// When it cannot be removed.
    pub fn wipe(&self, member: usize) {
        std::fs::remove_dir_all(self.data_dir(member).join("version-2")).expect("files");
    }

    /// What a member says that it is, if it serves.
    pub async fn mode(&self, member: usize) -> Option<String> {
        let addr = self.cluster.members[member].addr();
        let reply = blocking(move || four_letter(addr, "srvr")).await.ok()?;
        let mode = reply.lines().find_map(|line| line.strip_prefix("Mode: "));
        mode.map(str::to_owned)
    }

    /// Waits until all members that run serve, and returns the one that leads.
    ///
    /// # Panics
    /// When that takes too long.
    pub async fn wait_all_serving(&self) -> usize {
        eventually("all members serve", START_TIMEOUT, async || {
            let mut leader = None;
            for (member, server) in self.cluster.members.iter().enumerate() {
                let is_running = server.pid().is_some() || self.embedded[member].is_some();
                if is_running && self.mode(member).await? == "leader" {
                    leader = Some(member);
                }
            }
            leader
        })
        .await
    }
}
