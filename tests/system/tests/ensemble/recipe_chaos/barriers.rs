//! The users of both barriers, and the checks that they stay in step.

use std::time::Duration;

use tests::recipe_support::child_names;
use tokio::sync::watch;
use tokio::time::sleep;
use zk_client::Client;
use zk_recipes::{DistributedBarrier, DistributedDoubleBarrier, Error};

use super::CLIENTS;
use super::checker::Violation;
use super::workloads::Worker;

/// The longest time before a member of a double barrier cancels its call, in session timeouts.
const CANCEL_WITHIN_SESSIONS: f64 = 50.0;

/// What the users of the barriers know about each other, without ZooKeeper.
#[derive(Clone, Default)]
pub(super) struct Barriers {
    /// The number of the last `set`, from when it returns until `remove` is called.
    current_set: watch::Sender<Option<u64>>,
    group: watch::Sender<Group>,
}

/// The members of a double barrier, which run their steps on one shared path.
#[derive(Clone, Copy, Default)]
struct Group {
    /// An error or a cancellation restarts all members, on a path that is named by this number.
    restarts: u64,
    /// The last step for which each member has called `enter`. Steps start at 1.
    arrived: [u64; CLIENTS],
    /// The last step for which any member's `leave` has succeeded.
    left: u64,
}

/// Counts the member nodes of all double barriers under `path`.
pub(super) async fn member_count(client: &Client, path: &str) -> usize {
    let mut count = 0;
    for barrier in child_names(client, path).await {
        let names = child_names(client, &format!("{path}/{barrier}")).await;
        count += names.iter().filter(|name| *name != "ready").count();
    }
    count
}

impl Worker {
    /// Sets and removes one barrier over and over.
    pub(super) async fn set_barrier(&self) -> Result<(), Error> {
        let barrier = DistributedBarrier::new(&self.client, &self.path)?;
        let current_set = &self.checker.barriers.current_set;
        for number in 0..u64::MAX {
            while self.tolerate(barrier.set().await).is_none() {}
            self.checker.trace("the barrier is set");
            current_set.send_replace(Some(number));
            sleep(self.up_to(1.0)).await;

            current_set.send_replace(None);
            self.checker.trace("removing the barrier");
            while self.tolerate(barrier.remove().await).is_none() {}
            self.complete_if_recovering();
            // A member that lags can then still have the previous node after the next `set`.
            if fastrand::bool() {
                sleep(self.up_to(1.0)).await;
            }
        }
        Ok(())
    }

    /// Checks that no wait that starts after `set` ends before `remove`.
    pub(super) async fn wait_on_barrier(&self) -> Result<(), Error> {
        let mut current_set = self.checker.barriers.current_set.subscribe();
        loop {
            let set_at_start = *current_set.wait_for(Option::is_some).await.unwrap();
            // A new handle, because a resumed call counts as starting when the canceled one did.
            let barrier = DistributedBarrier::new(&self.client, &self.path)?;
            // Giving up early lets the next wait start before this client has seen the removal.
            let is_impatient = fastrand::bool();
            tokio::select! {
                biased;
                passed = barrier.wait() => passed?,
                _ = current_set.changed(), if is_impatient => continue,
            }
            if *current_set.borrow() == set_at_start {
                self.checker
                    .fail(Violation::PassedSetBarrier(self.name.clone()));
                return Ok(());
            }
            self.complete_if_recovering();
        }
    }

    /// Runs steps on a double barrier, and restarts the group after an error or a cancellation.
    pub(super) async fn step_together(&self) -> Result<(), Error> {
        let group = &self.checker.barriers.group;
        let mut changes = group.subscribe();
        loop {
            let restarts = group.borrow().restarts;
            let restarted = changes.wait_for(|group| group.restarts != restarts);
            tokio::select! {
                biased;
                () = async { drop(restarted.await) } => continue,
                result = self.run_steps(restarts) => match result {
                    Err(error) if !error.is_lost() => return Err(error),
                    result => self.tolerate(result),
                },
                () = sleep(self.up_to(CANCEL_WITHIN_SESSIONS)), if !self.checker.is_recovering() => {
                    self.checker.trace(format_args!("{} cancels", self.name));
                    None
                }
            };
            group.send_replace(Group {
                restarts: restarts + 1,
                ..Group::default()
            });
        }
    }

    /// Checks that the members stay in step for as long as their calls succeed.
    async fn run_steps(&self, restarts: u64) -> Result<(), Error> {
        let path = format!("{}/{restarts}", self.path);
        let barrier = DistributedDoubleBarrier::new(&self.client, &path, CLIENTS as u32)?;
        let group = &self.checker.barriers.group;
        for step in 1.. {
            sleep(self.step_pause()).await;
            group.send_modify(|group| group.arrived[self.index] = step);
            let guard = barrier.enter().await?;
            (self.checker).trace(format_args!("{} enters step {step} on {path}", self.name));
            let has_entered_early = group.borrow().arrived.iter().any(|other| *other < step);
            if has_entered_early {
                self.checker.fail(Violation::OutOfStep(self.name.clone()));
            }

            sleep(self.step_pause()).await;
            let was_left_behind = group.borrow().left >= step;
            guard.leave().await?;
            if was_left_behind {
                self.checker.fail(Violation::OutOfStep(self.name.clone()));
            }
            group.send_modify(|group| group.left = group.left.max(step));
            self.complete_if_recovering();
        }
        Ok(())
    }

    /// Returns how long to work, which is also how long the others wait in the barrier.
    fn step_pause(&self) -> Duration {
        self.up_to(0.5)
    }
}
