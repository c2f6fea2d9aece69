//! A batch pipeline that stays correct when any process crashes at any point.
//!
//! The pipeline runs in steps, and each step's tasks read the output of the step before. No two
//! writes need to be atomic, because of these rules:
//!
//! * **Results are keyed by task.** A task that runs twice finds its result already there.
//! * **Progress is derived from the results.** A counter would be wrong after a crash between the
//!   result and the increment, or between the increment and the ack.
//! * **A new coordinator puts every task that has no result.** Its predecessor may have put the
//!   same task, which only wastes some work.
//! * **Each step has its own barrier.** It is set once, so a late or repeated `remove` is harmless.
//! * **A worker that shuts down releases its task**, so that the attempt does not count.

use std::pin::pin;
use std::time::Duration;

use zk_recipes::queues::Delivery;
use zk_recipes::zk_client::{Client, Outcome};
use zk_recipes::{DistributedBarrier, DistributedQueue, Error, LeaderSelector};

/// Any error of a pipeline process.
pub type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// The number of steps.
pub const STEPS: u64 = 3;
/// The number of tasks in each step.
pub const TASKS_PER_STEP: u64 = 6;

/// One process's handle to a run of the pipeline.
///
/// Each method fails if the server refuses a request or, unless it retries, if no server is
/// reachable. Dropping a method's future is like a crash, and leaves the pipeline correct.
#[derive(Debug)]
pub struct Pipeline {
    client: Client,
    root: String,
    /// Each item is `<step>/<task>`, which is also the path of its result under `results`.
    tasks: DistributedQueue,
}

#[expect(clippy::missing_errors_doc, reason = "the type documents them")]
impl Pipeline {
    /// Creates a handle to the run at `root`. Use a new path for each run.
    pub fn new(client: &Client, root: &str) -> Result<Self, Error> {
        Ok(Self {
            client: client.clone(),
            root: root.to_owned(),
            // There is no delivery limit, because a step cannot finish without all of its tasks.
            tasks: DistributedQueue::new(client, format!("{root}/tasks"))?,
        })
    }

    /// Prepares the run. Repeat this until it succeeds, and only then start the other processes.
    pub async fn submit(&self) -> Result<(), Error> {
        for step in 0..STEPS {
            self.create_once(&self.results_path(step), String::new())
                .await?;
            self.barrier(step)?.set().await?;
        }
        Ok(())
    }

    /// Waits to become the coordinator, and runs the remaining steps. Retries after an outage.
    pub async fn coordinate(&self) -> Result<(), Error> {
        let selector = LeaderSelector::new(&self.client, format!("{}/coordinator", self.root))?;
        loop {
            match selector.run(|_term| self.run_steps()).await.flatten() {
                // The steps can be repeated even if a write may have taken effect.
                Err(error) if error.is_transient() || error.outcome() == Outcome::Unknown => {
                    eprintln!("coordinator starts over: {error}");
                }
                result => return result,
            }
        }
    }

    /// Runs every step. This keeps no state, so it can start over at any time.
    async fn run_steps(&self) -> Result<(), Error> {
        for step in 0..STEPS {
            let results = self.results_path(step);
            let finished = self.client.get_children(&results).await?.names;
            let missing = (0..TASKS_PER_STEP).filter(|task| !finished.contains(&task.to_string()));
            self.tasks
                .put_all(missing.map(|task| format!("{step}/{task}")))
                .await?;

            loop {
                let (finished, changed) = self.client.get_children(&results).watch().await?;
                if finished.names.len() as u64 == TASKS_PER_STEP {
                    break;
                }
                changed.await;
            }
            self.barrier(step)?.remove().await?;
        }
        Ok(())
    }

    /// Processes tasks until `shutdown` completes. Each takes `task_time`.
    pub async fn work(
        &self,
        task_time: Duration,
        shutdown: impl Future<Output = ()>,
    ) -> Result<(), BoxError> {
        let mut shutdown = pin!(shutdown);
        let mut consumer = self.tasks.consume();
        loop {
            let task = tokio::select! {
                () = &mut shutdown => break,
                next = consumer.next() => next.ok_or("the client is closed")??,
            };
            let processed = tokio::select! {
                result = self.process(&task, task_time) => result,
                () = &mut shutdown => {
                    if let Err(error) = task.release().await {
                        eprintln!("failed to release a task: {error}");
                    }
                    break;
                }
            };
            // Without an ack, the task is redelivered.
            let acked = match processed {
                Ok(()) => task.ack().await.map_err(BoxError::from),
                Err(error) => Err(error),
            };
            if let Err(error) = acked {
                eprintln!("a task will be retried: {error}");
            }
        }
        consumer.close().await?;
        Ok(())
    }

    /// Computes and stores a task's result: its number, plus the output of the previous step.
    async fn process(&self, task: &Delivery, task_time: Duration) -> Result<(), BoxError> {
        let key = std::str::from_utf8(task.data())?;
        let (step, number) = key.split_once('/').ok_or("malformed task")?;
        let input = match step.parse::<u64>()?.checked_sub(1) {
            Some(previous) => self.output(previous).await?,
            None => 0,
        };
        task.run(tokio::time::sleep(task_time)).await?; // Simulated work.
        let result = input + number.parse::<u64>()?;
        let path = format!("{}/results/{key}", self.root);
        Ok(self.create_once(&path, result.to_string()).await?)
    }

    /// Waits until `step` has finished, and returns the sum of its results.
    pub async fn output(&self, step: u64) -> Result<u64, BoxError> {
        self.barrier(step)?.wait().await?;
        let mut sum = 0;
        // A missing result is an error, so even a barrier that opened early cannot corrupt the sum.
        for task in 0..TASKS_PER_STEP {
            let path = format!("{}/{task}", self.results_path(step));
            let result = self.client.get_data(path).await?;
            sum += std::str::from_utf8(&result.data)?.parse::<u64>()?;
        }
        Ok(sum)
    }

    /// Returns the number of finished tasks.
    pub async fn progress(&self) -> Result<u64, Error> {
        let mut finished = 0;
        for step in 0..STEPS {
            let results = self.client.get_children(self.results_path(step)).await?;
            finished += results.names.len() as u64;
        }
        Ok(finished)
    }

    /// Creates a node, unless an earlier attempt has. The first result of a task wins.
    async fn create_once(&self, path: &str, data: String) -> Result<(), Error> {
        let create = self.client.create(path, data).with_parents().idempotent();
        match create.await {
            Err(error) if !error.is_node_exists() => Err(error.into()),
            _ => Ok(()),
        }
    }

    fn results_path(&self, step: u64) -> String {
        format!("{}/results/{step}", self.root)
    }

    /// Returns the barrier that is set until `step` has finished.
    fn barrier(&self, step: u64) -> Result<DistributedBarrier, Error> {
        DistributedBarrier::new(&self.client, format!("{}/unfinished/{step}", self.root))
    }
}

/// Returns what [`Pipeline::output`] must return for `step`, computed without ZooKeeper.
#[must_use]
pub fn expected_output(step: u64) -> u64 {
    let input = step.checked_sub(1).map_or(0, expected_output);
    (0..TASKS_PER_STEP).map(|task| input + task).sum()
}
