//! Records which member runs each partition, and checks that no two ever do.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::timeout;
use zk_recipes::partitions::{Partition, Partitioner, PartitionerBuilder};

const SETTLE_TIMEOUT: Duration = Duration::from_secs(120);

/// Returns `count` partition names.
#[must_use]
pub fn names(count: usize) -> Vec<String> {
    (0..count).map(|n| format!("p{n:03}")).collect()
}

/// The tasks of all members of a group.
#[derive(Clone, Debug, Default)]
pub struct Owners(watch::Sender<State>);

#[derive(Debug, Default)]
struct State {
    running: BTreeMap<String, usize>,
    /// The number of running tasks of each member.
    shares: BTreeMap<usize, usize>,
    tokens: BTreeMap<String, u64>,
    starts: usize,
    /// The recipe catches a task's panics, so violations are reported later.
    violations: Vec<String>,
}

/// Marks a partition as running until it is dropped.
struct Running(Owners, String, usize);

impl Drop for Running {
    fn drop(&mut self) {
        self.0.0.send_modify(|state| {
            state.running.remove(&self.1);
            *state.shares.entry(self.2).or_default() -= 1;
        });
    }
}

impl Owners {
    /// Starts the member `id`, which records each call of `task`.
    ///
    /// # Panics
    /// If the builder's options are invalid.
    pub fn join_with<F>(
        &self,
        id: usize,
        builder: PartitionerBuilder,
        task: impl FnOnce(Partition) -> F + Clone + Send + 'static,
    ) -> Partitioner
    where
        F: Future<Output = Result<(), String>> + Send + 'static,
    {
        let owners = self.clone();
        let member = builder.start(async move |partition| {
            let _running = owners.enter(id, &partition);
            task(partition).await
        });
        member.expect("the options should be valid")
    }

    /// Starts the member `id`, whose tasks run until they are canceled.
    pub fn join(&self, id: usize, builder: PartitionerBuilder) -> Partitioner {
        self.join_with(id, builder, async |partition| {
            partition.cancellation_token().cancelled().await;
            Ok(())
        })
    }

    fn enter(&self, id: usize, partition: &Partition) -> Running {
        let (name, token) = (partition.name(), partition.fencing_token().get());
        self.0.send_modify(|state| {
            let other = state.running.insert(name.to_owned(), id);
            let previous = state.tokens.insert(name.to_owned(), token);
            if other.is_some() || previous >= Some(token) {
                let violation = format!("{name}: {id} with {token}, {other:?} with {previous:?}");
                state.violations.push(violation);
            }
            *state.shares.entry(id).or_default() += 1;
            state.starts += 1;
        });
        Running(self.clone(), name.to_owned(), id)
    }

    /// Returns how many tasks have been started.
    ///
    /// # Panics
    /// If a partition has had two owners at once, or a token that did not increase.
    #[must_use]
    pub fn starts(&self) -> usize {
        let state = self.0.borrow();
        assert!(state.violations.is_empty(), "{:#?}", state.violations);
        state.starts
    }

    /// Returns the member that runs the partition `name`.
    #[must_use]
    pub fn owner(&self, name: &str) -> Option<usize> {
        self.0.borrow().running.get(name).copied()
    }

    /// Waits until `members` run all `partitions` in even shares, and returns
    /// [`starts`](Self::starts).
    ///
    /// # Panics
    /// On timeout.
    pub async fn settle(
        &self,
        partitions: usize,
        members: impl IntoIterator<Item = usize>,
    ) -> usize {
        let members = Vec::from_iter(members);
        let even = partitions / members.len()..=partitions.div_ceil(members.len());
        let is_settled = |state: &State| {
            let shares = members.iter().map(|id| *state.shares.get(id).unwrap_or(&0));
            shares.clone().all(|share| even.contains(&share)) && shares.sum::<usize>() == partitions
        };
        let mut states = self.0.subscribe();
        let is_ok = timeout(SETTLE_TIMEOUT, states.wait_for(is_settled))
            .await
            .is_ok();
        assert!(is_ok, "not settled: {:?}", self.0.borrow().shares);
        self.starts()
    }
}
