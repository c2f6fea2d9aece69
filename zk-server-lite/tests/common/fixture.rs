//! A server under test that runs standalone, as a leader or as a follower.
//!
//! A member runs in an ensemble of two voters, so that nothing commits without it: as on a
//! standalone server, every write depends on the disk under test. The other voter, the *partner*,
//! is in memory and is replaced by an empty one at each restart. It therefore cannot make up for
//! data that the server under test has lost.

use std::net::SocketAddr;
use std::ops::Deref;
use std::path::Path;
use std::sync::Arc;

use testkit::options::config_path;
use testkit::ports::reserve_loopback_port;
use testkit::raw::{RawConnection, four_letter};
use testkit::sync::Mutex;
use testkit::wait::{wait_until, with_timeout};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use zk_server_lite::storage::format::Disk;
use zk_server_lite::storage::format::memory::MemoryDisk;
use zk_server_lite::{
    EnsembleConfig, Failure, ServerConfig, StartError, StoppedServer, Whitelist, ZkServer,
    ZkServerBuilder, zoo_cfg,
};

use crate::modes::Mode;

/// The data directory of a member on an in-memory disk.
const MEMORY_DIR: &str = "/zookeeper";

/// Runs `future` to completion on a new runtime.
pub(crate) fn block_on<T>(future: impl Future<Output = T>) -> T {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    builder.enable_all().build().unwrap().block_on(future)
}

/// Returns the value of the `mntr` metric `zk_{key}`.
pub(crate) fn mntr(address: SocketAddr, key: &str) -> u64 {
    let text = four_letter(address, "mntr").unwrap();
    let prefix = format!("zk_{key}\t");
    let value = text.lines().find_map(|line| line.strip_prefix(&prefix));
    let value = value.unwrap_or_else(|| panic!("{key} is missing from:\n{text}"));
    value.parse().unwrap()
}

impl Mode {
    /// Starts a server with the builder's defaults, as changed by `configure`.
    pub(crate) fn start(self, configure: impl FnOnce(&mut ServerConfig)) -> Server {
        let builder = ZkServer::builder().configure(configure);
        self.try_start(builder).unwrap()
    }

    /// Starts a server and waits until it serves clients in this mode, or fails.
    pub(crate) fn try_start(self, builder: ZkServerBuilder) -> Result<Server, StartError> {
        testkit::reserve_fds(if self == Self::Standalone { 32 } else { 64 });
        if self == Self::Standalone {
            return Server::join(block_on(builder.start())?, None);
        }
        let ports = Ports::take();
        // The higher server id wins an election between members with the same history.
        let (own_id, partner_id) = if self == Self::Leader { (2, 1) } else { (1, 2) };
        let mut config = ServerConfig::default();
        let mut builder = builder.configure(|own| {
            own.ensemble = Some(ports.ensemble(own_id, own.tick_ms));
            config = own.clone();
        });
        if config.data_dir.is_none() {
            builder = in_memory(builder, MemoryDisk::new());
        }
        config.ensemble = Some(ports.ensemble(partner_id, config.tick_ms));
        config.client_address = None;
        config.four_letter_words = Whitelist::All;
        let partner = Partner {
            server: None,
            mode: self,
            config,
            _ports: ports,
        };
        Server::join(block_on(builder.start())?, Some(partner))
    }
}

fn in_memory(builder: ZkServerBuilder, disk: MemoryDisk) -> ZkServerBuilder {
    let builder = builder.data_dir(MEMORY_DIR).on_disk(Arc::new(disk));
    builder.configure(|config| (config.data_log_dir, config.pre_alloc_kb) = (None, 0))
}

/// A running server under test.
#[derive(Debug)]
pub(crate) struct Server {
    server: ZkServer,
    partner: Option<Partner>,
}

impl Deref for Server {
    type Target = ZkServer;

    fn deref(&self) -> &ZkServer {
        &self.server
    }
}

impl Server {
    fn join(server: ZkServer, mut partner: Option<Partner>) -> Result<Self, StartError> {
        if let Some(partner) = &mut partner {
            partner.form_ensemble_with(&server)?;
        }
        Ok(Self { server, partner })
    }

    /// Opens a session with a timeout of ten seconds.
    #[track_caller]
    pub(crate) fn client(&self) -> RawConnection {
        let session = RawConnection::session(self.addr().unwrap(), 10_000);
        session.unwrap().0
    }

    pub(crate) fn stop(self) -> Stopped {
        Stopped(block_on(self.server.stop()), self.partner)
    }

    pub(crate) fn crash(self) -> Stopped {
        Stopped(block_on(self.server.crash()), self.partner)
    }
}

/// A stopped server under test.
#[derive(Debug)]
pub(crate) struct Stopped(StoppedServer, Option<Partner>);

impl Stopped {
    pub(crate) fn failure(&self) -> Option<&Failure> {
        self.0.failure()
    }

    /// Restarts the server in the same mode.
    pub(crate) fn restart(mut self) -> Server {
        if let Some(partner) = &mut self.1 {
            partner.server = None;
        }
        Server::join(block_on(self.0.restart()).unwrap(), self.1).unwrap()
    }
}

#[derive(Debug)]
struct Partner {
    server: Option<ZkServer>,
    /// The mode of the server under test.
    mode: Mode,
    config: ServerConfig,
    /// Declared last, so that the ports are reused only after both members have stopped.
    _ports: Ports,
}

impl Partner {
    /// Starts the partner without data, and waits until `subject` has its role or has failed.
    fn form_ensemble_with(&mut self, subject: &ZkServer) -> Result<(), StartError> {
        let disk = MemoryDisk::new();
        // This file marks the partner as new rather than wiped, which allows it to vote.
        let dir = Path::new(MEMORY_DIR);
        disk.create_dir(dir).unwrap();
        disk.create(&dir.join("initialize")).unwrap();
        let builder = in_memory(ZkServerBuilder::from_config(self.config.clone()), disk);
        let mut partner = block_on(builder.start())?;
        loop {
            wait_until("both members serve clients", || {
                mode_of(&partner).is_some() && mode_of(subject).is_some() || has_failed(subject)
            });
            if has_failed(subject) || mode_of(subject).as_deref() == Some(self.mode.name()) {
                self.server = Some(partner);
                return Ok(());
            }
            // A server with data leads an empty partner. Now that both have the same history, the
            // server ids decide the next election.
            let stopped = block_on(partner.stop());
            wait_until("the quorum is lost", || mode_of(subject).is_none());
            partner = block_on(stopped.restart())?;
        }
    }
}

/// Returns the mode that `server` reports, or `None` if it is not serving.
fn mode_of(server: &ZkServer) -> Option<String> {
    // An in-process connection leaves no socket in TIME_WAIT on the server's port.
    let mut srvr = String::new();
    let request = async {
        let mut pipe = server.connect_duplex();
        pipe.write_all(b"srvr").await?;
        pipe.read_to_string(&mut srvr).await
    };
    block_on(with_timeout(request)).ok()?;
    let mode = srvr.lines().find_map(|line| line.strip_prefix("Mode: "));
    mode.map(str::to_owned)
}

fn has_failed(server: &ZkServer) -> bool {
    let mut context = std::task::Context::from_waker(std::task::Waker::noop());
    std::pin::pin!(server.failed())
        .poll(&mut context)
        .is_ready()
}

/// The quorum and election ports of two members.
///
/// They are pooled because each reservation holds a file descriptor until the process exits.
#[derive(Debug)]
struct Ports([u16; 4]);

static FREE_PORTS: Mutex<Vec<[u16; 4]>> = Mutex::new(Vec::new());

impl Ports {
    fn take() -> Self {
        let reserve = || [(); 4].map(|()| reserve_loopback_port().unwrap().port());
        Self(FREE_PORTS.lock().pop().unwrap_or_else(reserve))
    }

    fn ensemble(&self, id: i64, tick_ms: u32) -> EnsembleConfig {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("myid"), id.to_string()).unwrap();
        let [quorum_1, election_1, quorum_2, election_2] = self.0;
        // Tests shorten the tick for the sake of session timeouts. That must not cause elections,
        // and neither must a busy machine that leaves a member unscheduled for a while.
        let limit = 60_000 / tick_ms;
        let parsed = zoo_cfg::parse(&format!(
            "dataDir={}\nclientPort=0\ninitLimit={limit}\nsyncLimit={limit}\n\
             zkServerLite.peerTimeout=60000\n\
             server.1=127.0.0.1:{quorum_1}:{election_1}\n\
             server.2=127.0.0.1:{quorum_2}:{election_2}\n",
            config_path(dir.path())
        ));
        parsed.config.unwrap().ensemble.unwrap()
    }
}

impl Drop for Ports {
    fn drop(&mut self) {
        FREE_PORTS.lock().push(self.0);
    }
}
