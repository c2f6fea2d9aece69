//! The recipes' users, written as the guides advise.

use std::time::Duration;

use tests::recipe::LockKind;
use tokio::time::sleep;
use zk_client::Client;
use zk_recipes::guard::FencingToken;
use zk_recipes::{DistributedQueue, Error, LeaderLatch, LeaderSelector};

use super::barriers;
use super::checker::{Checker, Violation};

#[derive(Debug, Clone, Copy)]
pub(super) enum Workload {
    Contender(LockKind),
    Producer,
    Consumer,
    /// The first client sets and removes the barrier, and the others wait on it.
    Barrier,
    DoubleBarrier,
}

impl Workload {
    /// Returns the main recipes, and one of the other locks.
    pub(super) fn for_seed(seed: u64) -> Vec<Self> {
        use LockKind::*;
        let others: [&[_]; 3] = [&[ReadLock, WriteLock], &[SemaphoreMutex], &[MultiLock]];
        let locks = [
            &[Mutex, Semaphore, Latch, Selector],
            others[seed as usize % 3],
        ]
        .concat();
        let contenders = locks.into_iter().map(Self::Contender);
        let queue = [Self::Producer, Self::Consumer];
        let barriers = [Self::Barrier, Self::DoubleBarrier];
        contenders.chain(queue).chain(barriers).collect()
    }

    fn path(self) -> String {
        match self {
            Self::Contender(LockKind::ReadLock | LockKind::WriteLock) => "/ReadWrite".to_owned(),
            Self::Contender(kind) => format!("/{kind:?}"),
            Self::Producer | Self::Consumer => "/queue".to_owned(),
            Self::Barrier | Self::DoubleBarrier => format!("/{self:?}"),
        }
    }

    /// Counts the contenders' nodes, the claims on items, or a barrier's members.
    pub(super) async fn node_count(self, client: &Client) -> usize {
        match self {
            Self::Contender(kind) => kind.node_count(client, &self.path()).await,
            Self::Producer | Self::Consumer => {
                LockKind::Mutex.node_count(client, "/queue-locks").await
            }
            Self::Barrier | Self::DoubleBarrier => {
                barriers::member_count(client, &self.path()).await
            }
        }
    }
}

/// One client's part in a workload.
#[derive(Clone)]
pub(super) struct Worker {
    workload: Workload,
    /// The number of the client.
    pub(super) index: usize,
    pub(super) name: String,
    pub(super) path: String,
    pub(super) client: Client,
    pub(super) checker: Checker,
}

impl Worker {
    pub(super) fn new(
        workload: Workload,
        index: usize,
        client: &Client,
        checker: &Checker,
    ) -> Self {
        let name = format!("{workload:?} {index}");
        checker.expect(&name);
        Self {
            workload,
            index,
            name,
            path: workload.path(),
            client: client.clone(),
            checker: checker.clone(),
        }
    }

    pub(super) async fn run(self) {
        let result = match self.workload {
            Workload::Contender(LockKind::Latch) => self.latch().await,
            Workload::Contender(LockKind::Selector) => self.selector().await,
            Workload::Contender(kind) => self.lock(kind).await,
            Workload::Producer => self.produce().await,
            Workload::Consumer => self.consume().await,
            Workload::Barrier if self.index == 0 => self.set_barrier().await,
            Workload::Barrier => self.wait_on_barrier().await,
            Workload::DoubleBarrier => self.step_together().await,
        };
        if let Err(error) = result {
            (self.checker).fail(Violation::Failed(format!("{}: {error}", self.name)));
        }
    }

    /// Returns a random time of up to `sessions` session timeouts.
    pub(super) fn up_to(&self, sessions: f64) -> Duration {
        (self.client.session_timeout()).mul_f64(sessions * fastrand::f64())
    }

    /// Uses `resource` for a while, often for longer than it takes to expire the session.
    async fn work(&self, resource: &str, token: Option<FencingToken>) {
        let percent = match self.workload {
            Workload::Contender(LockKind::ReadLock) => 1,
            Workload::Contender(LockKind::Semaphore) => 33,
            _ => 100,
        };
        let _work = self.checker.start_work(&self.name, resource, percent);
        if let Some(token) = token.filter(|_| percent == 100) {
            self.checker.check_token(resource, token);
        }
        if self.checker.is_recovering() {
            sleep(self.up_to(0.5)).await;
            self.checker.complete(&self.name);
        } else {
            sleep(self.up_to(if fastrand::bool() { 4.0 } else { 0.1 })).await;
        }
    }

    /// Records this worker's progress, which counts only once the faults are cleared.
    pub(super) fn complete_if_recovering(&self) {
        if self.checker.is_recovering() {
            self.checker.complete(&self.name);
        }
    }

    /// Traces the failure of a call that a fault may interrupt.
    pub(super) fn tolerate<T>(&self, result: Result<T, Error>) -> Option<T> {
        let trace = |error| self.checker.trace(format!("{}: {error}", self.name));
        result.map_err(trace).ok()
    }

    async fn lock(&self, kind: LockKind) -> Result<(), Error> {
        let lock = kind.on(&self.client, &self.path);
        loop {
            let guard = lock.acquire().await?;
            let work = self.work(&self.path, Some(guard.fencing_token()));
            self.tolerate(guard.run(work).await);
            if fastrand::bool() {
                self.tolerate(guard.release().await);
            }
        }
    }

    async fn latch(&self) -> Result<(), Error> {
        let latch = LeaderLatch::builder(&self.client, &self.path).start()?;
        loop {
            let term = latch.leadership().await?;
            let work = self.work(&self.path, Some(term.fencing_token()));
            self.tolerate(term.run(work).await);
            latch.resign();
        }
    }

    async fn selector(&self) -> Result<(), Error> {
        let (builder, worker) = (
            LeaderSelector::builder(&self.client, &self.path),
            self.clone(),
        );
        // The job ignores its cancellation token, so the selector has to drop it in time.
        let handle = builder.auto_requeue().build()?.spawn(async move |term| {
            worker.work(&worker.path, Some(term.fencing_token())).await;
            Ok::<_, !>(())
        });
        handle.stopped().await
    }

    /// Puts items until nothing else is pending, so that every consumer gets one after the faults.
    async fn produce(&self) -> Result<(), Error> {
        let queue = DistributedQueue::new(&self.client, &self.path)?;
        for number in 0.. {
            let item = format!("item {number} of {}", self.name);
            if self.tolerate(queue.put(item.clone()).await).is_some() {
                self.checker.expect(&item);
                self.complete_if_recovering();
            }
            sleep(self.up_to(if self.checker.is_recovering() {
                0.5
            } else {
                4.0
            }))
            .await;
            if (self.checker.pending().iter()).all(|it| it.starts_with("item")) {
                break;
            }
        }
        Ok(())
    }

    async fn consume(&self) -> Result<(), Error> {
        let mut consumer = DistributedQueue::new(&self.client, &self.path)?.consume();
        while let Some(delivery) = consumer.next().await.transpose()? {
            let item = String::from_utf8_lossy(delivery.data()).into_owned();
            if self
                .tolerate(delivery.run(self.work(&item, None)).await)
                .is_some()
            {
                self.checker.complete(&item);
                self.tolerate(delivery.ack().await);
            }
        }
        Ok(())
    }
}
