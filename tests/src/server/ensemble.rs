//! An in-process ensemble.

use tokio::sync::Mutex;
use zk_client::ClientConfig;
use zk_server_lite::{ServerConfig, StartError, ZkEnsemble};

use super::{Kind, Members, block_on};

const VOTERS: usize = 3;

#[derive(Debug)]
pub(super) struct Ensemble {
    members: Mutex<ZkEnsemble>,
    _gateways: Vec<super::gateway::Gateway>,
}

impl Ensemble {
    /// Starts the ensemble, and returns it with the address and settings for each member's clients.
    /// Members use simulated disks, unless `on_disk` is set.
    pub(super) fn start(
        kind: Kind,
        mut config: ServerConfig,
        on_disk: bool,
    ) -> Result<(Self, Members), String> {
        let mut builder = ZkEnsemble::builder().fast_failover().members(VOTERS);
        // The builder assigns a separate data directory to each member.
        if let Some(data) = config.data_dir.take().filter(|_| on_disk) {
            builder = builder.data_dir(data);
        }
        builder = builder.configure(|settings| *settings = config);
        if kind == Kind::Secure {
            builder = builder.tls().sasl_user("app", "secret");
        }
        let members = block_on(builder.start()).map_err(|error| error.to_string())?;
        let leader = block_on(members.wait_for_leader());
        let for_clients = match kind {
            Kind::Leader => vec![leader],
            Kind::Follower => vec![(leader + 1) % VOTERS],
            _ => (0..VOTERS).collect(),
        };
        let config = ClientConfig::default().with_vars(members.client_env());
        let config = config.map_err(|error| error.to_string())?;
        let addrs = for_clients.into_iter();
        let addrs = addrs.filter_map(|member| members.member(member)?.addr());
        let endpoints = addrs.map(|addr| {
            let mut config = config.clone();
            config.servers = Some(addr.to_string());
            (addr, config)
        });
        let endpoints: Vec<_> = endpoints.collect();
        let (endpoints, gateways) = match kind {
            Kind::Secure => super::gateway::in_front_of(endpoints)?,
            _ => (endpoints, Vec::new()),
        };
        let ensemble = Self {
            members: Mutex::new(members),
            _gateways: gateways,
        };
        Ok((ensemble, endpoints))
    }

    pub(super) fn kill(&self) {
        block_on(async {
            let mut members = self.members.lock().await;
            for member in 0..members.len() {
                members.kill(member).await;
            }
        });
    }

    /// Restarts all members after [`kill`](Self::kill), and waits until they are serving.
    pub(super) fn restart(&self) -> Result<(), StartError> {
        block_on(async {
            let mut members = self.members.lock().await;
            for member in 0..members.len() {
                members.restart(member).await?;
            }
            members.wait_until_serving().await;
            Ok(())
        })
    }
}
