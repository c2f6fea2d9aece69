//! The procedures of `docs/operations/reconfiguration.md`, performed on server processes.

use std::collections::BTreeSet;

use testkit::apache::Distribution;
use testkit::dump::SUPER_PASSWORD;
use testkit::wait::{WAIT_TIMEOUT, eventually, with_timeout};
use zk_client::{Client, CreateMode, ErrorCode, Outcome};
use zk_recipes::{Guard, InterProcessMutex};

use crate::mixed::{Kind, MixedEnsemble};

/// The `zoo.cfg` lines that allow any reconfiguration.
pub const SETTINGS: &str =
    "reconfigEnabled=true\nstandaloneEnabled=false\nmaxSessionTimeout=120000";

/// A dynamic ensemble with a client that writes during every change and holds a lock throughout.
#[derive(Debug)]
pub struct DynamicEnsemble {
    /// The members, including those that have not joined yet.
    pub ensemble: MixedEnsemble,
    /// A superuser's client, which follows the configuration.
    pub client: Client,
    kinds: Vec<Kind>,
    voters: BTreeSet<usize>,
    running: BTreeSet<usize>,
    guard: Guard,
    acknowledged: Vec<String>,
}

impl DynamicEnsemble {
    /// Starts the first `voters` of `kinds`, with extra `zoo.cfg` lines.
    ///
    /// # Panics
    /// If the ensemble does not start.
    pub async fn start(
        settings: &str,
        apache: Option<&Distribution>,
        kinds: &[Kind],
        voters: usize,
    ) -> Self {
        let settings = format!("{SETTINGS}\n{settings}");
        let mut ensemble = MixedEnsemble::prepare(&settings, apache, kinds.len(), 0);
        let voters: Vec<_> = (0..voters).collect();
        for member in &voters {
            ensemble.cluster().configure(*member, &voters, &[]);
            ensemble.start_member(*member, kinds[*member]).await;
        }
        ensemble.wait_all_serving().await;
        let client = Client::builder(ensemble.addr(0)).expect("the address is valid");
        let client = client.session_timeout(4 * WAIT_TIMEOUT).follow_ensemble();
        let client = client.auth("digest", format!("super:{SUPER_PASSWORD}"));
        let client = client.connect().await.expect("the ensemble is serving");
        let mutex = InterProcessMutex::new(&client, "/lock").expect("the path is valid");
        Self {
            guard: mutex.acquire().await.expect("the lock is free"),
            ensemble,
            client,
            kinds: kinds.to_vec(),
            running: voters.iter().copied().collect(),
            voters: voters.into_iter().collect(),
            acknowledged: Vec::new(),
        }
    }

    /// Starts each of `joiners` with the current voters and itself in its configuration.
    pub async fn start_joiners(&mut self, joiners: &[usize]) {
        for &member in joiners {
            let voters: Vec<_> = self.voters.iter().copied().chain([member]).collect();
            self.ensemble.cluster().configure(member, &voters, &[]);
            self.ensemble.start_member(member, self.kinds[member]).await;
            self.running.insert(member);
        }
        self.ensemble.wait_all_serving().await;
    }

    /// Gives `role` to the `joining` members and removes the `leaving` ones, which then stop.
    ///
    /// # Panics
    /// If the change is rejected, or loses a write or the lock.
    pub async fn change(&mut self, joining: &[usize], role: &str, leaving: &[usize]) {
        let lines = joining
            .iter()
            .map(|it| self.ensemble.cluster().server_line(*it, role));
        let lines: Vec<_> = lines.collect();
        let ids: Vec<_> = leaving.iter().map(|it| (it + 1).to_string()).collect();
        let client = &self.client;
        let reconfig = eventually("the change is committed", WAIT_TIMEOUT, async || {
            let request = client
                .reconfig()
                .joining(lines.join(","))
                .leaving(ids.join(","));
            match request.await {
                Ok(node) => Some(node.data),
                // An Apache member closes its connections when its leader or role changes.
                Err(error) if error.outcome() == Outcome::Unknown => None,
                Err(error) if error.code() == Some(ErrorCode::RECONFIG_IN_PROGRESS) => None,
                Err(error) => panic!("{error}"),
            }
        });
        let config = tokio::select! {
            biased;
            () = write_forever(client, &mut self.acknowledged) => unreachable!(),
            config = reconfig => String::from_utf8_lossy(&config).into_owned(),
        };
        assert!(lines.iter().all(|line| config.contains(line)), "{config}");
        self.voters
            .retain(|it| !leaving.contains(it) && !joining.contains(it));
        self.voters
            .extend(joining.iter().filter(|_| role == "participant"));
        self.check(&config).await;
        for member in leaving {
            self.stop(*member).await;
        }
    }

    /// Kills a member for good, and waits until the others are serving.
    pub async fn stop(&mut self, member: usize) {
        self.ensemble.kill(member).await;
        self.running.remove(&member);
        self.ensemble.wait_all_serving().await;
    }

    /// Kills all running members, and restarts them from the files that they have written.
    ///
    /// # Panics
    /// If the configuration, a write or the lock is lost.
    pub async fn restart_all(&mut self) {
        let config = self
            .client
            .get_config()
            .await
            .expect("the ensemble is serving");
        for member in &self.running {
            self.ensemble.kill(*member).await;
        }
        for member in &self.running {
            self.ensemble
                .start_member(*member, self.kinds[*member])
                .await;
        }
        self.ensemble.wait_all_serving().await;
        self.check(&String::from_utf8_lossy(&config.data)).await;
    }

    /// Checks that every running member has `config` and all writes, and that the lock is held.
    async fn check(&mut self, config: &str) {
        let (lines, version) = config
            .rsplit_once("\nversion=")
            .expect("there is a version");
        for member in &self.running {
            let addr = self.ensemble.addr(*member);
            let (published, names) =
                eventually("the member commits a write", WAIT_TIMEOUT, async || {
                    let client = Client::connect(&addr).await.ok()?;
                    client.set_data("/", "").await.ok()?;
                    Some((
                        client.get_config().await.ok()?,
                        client.get_children("/").await.ok()?.names,
                    ))
                })
                .await;
            assert_eq!(published.data, config, "member {member}");
            assert_eq!(
                (
                    published.stat.version,
                    format!("{:x}", published.stat.mzxid.0)
                ),
                (-1, version.to_owned())
            );
            let names: BTreeSet<_> = names.iter().collect();
            let lost: Vec<_> = self
                .acknowledged
                .iter()
                .filter(|it| !names.contains(it))
                .collect();
            assert!(lost.is_empty(), "member {member} lacks {lost:?}");

            let file = self
                .ensemble
                .data_dir(*member)
                .with_file_name(format!("zoo.cfg.dynamic.{version}"));
            let read = async || std::fs::read_to_string(&file).ok();
            assert_eq!(
                eventually("the dynamic file is written", WAIT_TIMEOUT, read).await,
                lines
            );
        }
        with_timeout(self.guard.verify().into_future())
            .await
            .expect("the lock is still held");
    }

    /// Grows from one member to three and five, shrinks to three without the leader, and restarts.
    ///
    /// # Panics
    /// If a step fails.
    pub async fn grow_shrink_and_restart(
        settings: &str,
        apache: Option<&Distribution>,
        kinds: [Kind; 5],
    ) -> Self {
        let mut this = Self::start(settings, apache, &kinds, 1).await;
        for joiners in [[1, 2], [3, 4]] {
            this.start_joiners(&joiners).await;
            this.change(&joiners, "participant", &[]).await;
        }
        assert_eq!(this.ensemble.wait_all_serving().await, 0);
        this.change(&[], "participant", &[0, 1]).await;
        this.restart_all().await;
        assert!(!this.acknowledged.is_empty());
        this
    }

    /// Demotes the leader to an observer and promotes it again, then moves each voter's ports.
    ///
    /// # Panics
    /// If a step fails.
    pub async fn change_roles_and_ports(&mut self) {
        let leader = self.ensemble.wait_all_serving().await;
        for (role, mode) in [("observer", "observer"), ("participant", "follower")] {
            self.change(&[leader], role, &[]).await;
            let has_mode = async || self.ensemble.mode(leader).await.filter(|it| it == mode);
            eventually("the member has its new role", WAIT_TIMEOUT, has_mode).await;
        }
        for member in self.voters.clone() {
            self.ensemble
                .cluster()
                .change_ports(member)
                .expect("ports are available");
            self.change(&[member], "participant", &[]).await;
        }
        // Only an election uses all of the new ports.
        let leader = self.ensemble.wait_all_serving().await;
        self.ensemble.kill(leader).await;
        self.ensemble.start_member(leader, self.kinds[leader]).await;
        self.ensemble.wait_all_serving().await;
        self.change(&[], "participant", &[]).await;
    }
}

/// Creates sequential nodes and records the acknowledged ones.
async fn write_forever(client: &Client, acknowledged: &mut Vec<String>) {
    loop {
        match client
            .create("/n", "")
            .mode(CreateMode::PersistentSequential)
            .await
        {
            Ok(created) => acknowledged.push(created.path.as_str()[1..].to_owned()),
            Err(_) => tokio::task::yield_now().await,
        }
    }
}
