//! The membership procedures of `docs/operations/server.md`, performed on server processes.
//!
//! Each step restarts one member while a client writes. Afterward, every running member must serve,
//! accept a write and have every acknowledged write, and the client must still have its session.
//! While an Apache member still lists a removed voter, that check waits for a later step.

use std::collections::BTreeSet;

use testkit::apache::Distribution;
use testkit::wait::{WAIT_TIMEOUT, eventually};
use zk_client::{Client, CreateMode};

use crate::mixed::{Kind, MixedEnsemble};

/// An ensemble in the middle of a procedure. Members are identified by their index.
#[derive(Debug)]
pub struct Procedure {
    ensemble: MixedEnsemble,
    kinds: Vec<Kind>,
    running: BTreeSet<usize>,
    client: Client,
    acknowledged: Vec<String>,
}

impl Procedure {
    /// Starts an ensemble of `voters`. `kinds` also covers the members that may be added later.
    ///
    /// # Panics
    /// If the ensemble does not start.
    pub async fn start(apache: Option<&Distribution>, kinds: &[Kind], voters: &[usize]) -> Self {
        let mut ensemble =
            MixedEnsemble::prepare("maxSessionTimeout=120000", apache, kinds.len(), 0);
        for member in voters {
            ensemble.cluster().configure(*member, voters, &[]);
            ensemble.start_member(*member, kinds[*member]).await;
        }
        ensemble.wait_all_serving().await;
        let client = Client::builder(ensemble.connect_string()).expect("the addresses are valid");
        let client = client.session_timeout(4 * WAIT_TIMEOUT).connect().await;
        let client = client.expect("the ensemble is serving");
        let create = client.create("/session", "").mode(CreateMode::Ephemeral);
        create.await.expect("the ensemble is serving");
        Self {
            ensemble,
            kinds: kinds.to_vec(),
            running: voters.iter().copied().collect(),
            client,
            acknowledged: vec!["session".to_owned()],
        }
    }

    /// Changes the membership: first the `affected` member, then the others one at a time.
    ///
    /// The documentation recommends restarting the leader last, but any order must work.
    ///
    /// # Panics
    /// If a step loses a write or leaves a member without service.
    pub async fn roll_out(
        &mut self,
        affected: usize,
        voters: &[usize],
        observers: &[usize],
        order: LeaderOrder,
    ) {
        self.step(affected, voters, observers, &[]).await;
        let leader = self.ensemble.wait_all_serving().await;
        let mut others: Vec<_> = self
            .running
            .iter()
            .copied()
            .filter(|member| *member != affected)
            .collect();
        others.sort_by_key(|member| (*member == leader) == (order == LeaderOrder::Last));
        // An Apache member that still counts four voters cannot join a quorum of two, so it may
        // serve again only after its own restart.
        let mut stale = others.clone();
        stale.retain(|it| self.kinds[*it] == Kind::Apache && !voters.contains(&affected));
        for member in others {
            stale.retain(|it| *it != member);
            self.step(member, voters, observers, &stale).await;
        }
    }

    /// Stops `member` and replaces it with an empty one that has the same id and other ports.
    ///
    /// # Panics
    /// If ports are not available.
    pub async fn replace_host(&mut self, member: usize) {
        self.ensemble.kill(member).await;
        self.ensemble.wipe(member);
        self.ensemble
            .cluster()
            .change_ports(member)
            .expect("ports should be available");
        self.ensemble.wait_all_serving().await;
    }

    /// Returns the mode that `member` reports.
    pub async fn mode(&self, member: usize) -> Option<String> {
        self.ensemble.mode(member).await
    }

    /// Waits until each Apache member that serves has the last acknowledged write on disk.
    ///
    /// An Apache 3.8.0 follower that loses its leader can drop the transactions that it has applied
    /// but not yet logged (ZOOKEEPER-4409). It then lacks them after its next restart.
    async fn wait_until_apache_has_logged(&self) {
        let last_write = self
            .acknowledged
            .last()
            .expect("`start` has written a node");
        let last_path = format!("/{last_write}");
        for &member in &self.running {
            if self.kinds[member] != Kind::Apache {
                continue;
            }
            eventually("the member logs the last write", WAIT_TIMEOUT, async || {
                let has_logged = self.ensemble.has_written(member, last_path.as_bytes());
                (has_logged || self.mode(member).await.is_none()).then_some(())
            })
            .await;
        }
    }

    /// Stops `member`, and starts it again if it is among the new voters or observers.
    ///
    /// The `stale` members need not serve afterward, and no write has to commit until none is left.
    async fn step(
        &mut self,
        member: usize,
        voters: &[usize],
        observers: &[usize],
        stale: &[usize],
    ) {
        self.wait_until_apache_has_logged().await;
        let Self {
            ensemble,
            kinds,
            running,
            client,
            acknowledged,
        } = self;
        let restart = async {
            ensemble.kill(member).await;
            running.remove(&member);
            if voters.contains(&member) || observers.contains(&member) {
                ensemble.cluster().configure(member, voters, observers);
                ensemble.start_member(member, kinds[member]).await;
                running.insert(member);
            }
            if stale.is_empty() {
                ensemble.wait_all_serving().await;
            } else {
                ensemble.wait_serving(member).await;
            }
        };
        let write = async {
            loop {
                // A write that fails may or may not have taken effect, so it is not checked.
                if let Ok(name) = create_next(client).await {
                    acknowledged.push(name);
                }
                tokio::task::yield_now().await;
            }
        };
        tokio::select! {
            biased;
            () = restart => {}
            () = write => {}
        }
        // A stale leader needs every follower's acknowledgment, and stalls if an Apache 3.8.0
        // follower does not acknowledge a write that was proposed while it synced.
        if !stale.is_empty() {
            return;
        }
        for member in running.iter() {
            let addr = ensemble.addr(*member);
            // A member that has just lost its leader may still have reported a mode.
            let (name, names) =
                eventually("the member commits a write", WAIT_TIMEOUT, async || {
                    let client = Client::connect(&addr).await.ok()?;
                    let name = create_next(&client).await.ok()?;
                    Some((name, client.get_children("/").await.ok()?.names))
                })
                .await;
            acknowledged.push(name);
            let names: BTreeSet<_> = names.iter().collect();
            let lost: Vec<_> = acknowledged
                .iter()
                .filter(|name| !names.contains(name))
                .collect();
            assert!(lost.is_empty(), "member {member} lacks {lost:?}");
        }
    }
}

/// When to restart the member that leads at the start of a rollout.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LeaderOrder {
    /// Before the followers.
    First,
    /// After the followers.
    Last,
}

/// Creates a sequential node below the root and returns its name.
async fn create_next(client: &Client) -> Result<String, zk_client::Error> {
    let created = client
        .create("/n", "")
        .mode(CreateMode::PersistentSequential)
        .await?;
    Ok(created.path.as_str()[1..].to_owned())
}
