//! Lock and election workloads, which check mutual exclusion.

use std::cell::RefCell;
use std::time::Duration;

use tokio::try_join;
use zk_client::Client;
use zk_recipes::guard::GuardWatcher;
use zk_recipes::leader::LeaderTerm;
use zk_recipes::locks::{
    InterProcessMultiLock, InterProcessReadWriteLock, InterProcessSemaphoreV2, KeyedMutex,
};
use zk_recipes::{Error, Guard, InterProcessMutex, LeaderLatch, LeaderSelector};

use super::{Checked, Failure, Scope, check};
use crate::soak::connect;

/// Long enough for a wrongly admitted contender to overlap with the holder.
const HOLD_DURATION: Duration = Duration::from_millis(20);

/// A resource that holders share, up to its capacity.
struct Resource {
    capacity: u32,
    /// The holders, their sessions and their shares.
    holders: RefCell<Vec<(GuardWatcher, Client, u32)>>,
}

impl Resource {
    fn new(capacity: u32) -> Self {
        Self {
            capacity,
            holders: RefCell::default(),
        }
    }

    /// Uses `share` of the resource, and checks that the holders whose safety deadline has not
    /// passed stay within the capacity.
    async fn occupy(&self, holder: &Guard, share: u32) -> Checked {
        {
            let mut holders = self.holders.borrow_mut();
            let session = holder.client().with_session(holder.session_id());
            holders.push((holder.watcher(), session, share));
            holders
                .retain(|(it, session, _)| !it.state().is_final() && !session.safe_for().is_zero());
            let used: u32 = holders.iter().map(|(_, _, share)| share).sum();
            check!(
                used <= self.capacity,
                "too many holders at once: {holders:?}"
            );
        }
        tokio::time::sleep(HOLD_DURATION).await;
        Ok(())
    }

    async fn hold(
        &self,
        acquire: impl Future<Output = Result<Guard, Error>>,
        share: u32,
    ) -> Checked {
        let guard = acquire.await?;
        self.occupy(&guard, share).await?;
        Ok(guard.release().await?)
    }
}

pub(super) async fn mutex(scope: &Scope<'_>) -> Checked {
    let [one, other] = scope.pair(|client, path| InterProcessMutex::new(client, path))?;
    let resource = Resource::new(1);
    let reenter = async |mutex: &InterProcessMutex| {
        let outer = mutex.acquire().await?;
        let inner = outer.run(mutex.acquire()).await??;
        check!(
            inner.fencing_token() == outer.fencing_token(),
            "reentry changed the fencing token"
        );
        // The outer guard must still exclude the other contender afterward.
        inner.release().await?;
        resource.occupy(&outer, 1).await?;
        Ok(outer.release().await?)
    };
    scope
        .repeat(async |_| try_join!(reenter(&one), reenter(&other)).map(drop))
        .await
}

pub(super) async fn keyed_mutex(scope: &Scope<'_>) -> Checked {
    let [one, other] = scope.pair(|client, path| KeyedMutex::new(client, path))?;
    scope
        .repeat(async |round| {
            // A key is never used again, so any state that is kept per key is a leak.
            let (key, resource) = (round.to_string(), Resource::new(1));
            let (one, other) = (one.key(&key)?, other.key(&key)?);
            try_join!(
                resource.hold(one.acquire(), 1),
                resource.hold(other.acquire(), 1)
            )
            .map(drop)
        })
        .await
}

pub(super) async fn read_write_lock(scope: &Scope<'_>) -> Checked {
    let [one, other] = scope.pair(|client, path| InterProcessReadWriteLock::new(client, path))?;
    let resource = Resource::new(2);
    scope
        .repeat(async |_| {
            try_join!(
                resource.hold(one.read_lock().acquire(), 1),
                resource.hold(one.write_lock().acquire(), 2),
                resource.hold(other.read_lock().acquire(), 1),
                resource.hold(other.write_lock().acquire(), 2),
            )
            .map(drop)
        })
        .await
}

pub(super) async fn semaphore(scope: &Scope<'_>) -> Checked {
    let [one, other] = scope.pair(|client, path| InterProcessSemaphoreV2::new(client, path, 2))?;
    let resource = Resource::new(2);
    scope
        .repeat(async |_| {
            try_join!(
                resource.hold(one.acquire(), 1),
                resource.hold(other.acquire(), 1),
                resource.hold(other.acquire_many(2), 2),
            )
            .map(drop)
        })
        .await
}

pub(super) async fn multi_lock(scope: &Scope<'_>) -> Checked {
    let [one, other] = scope.pair(|client, _| {
        let from = InterProcessMutex::new(client, scope.child("from"))?;
        let to = InterProcessMutex::new(client, scope.child("to"))?;
        InterProcessMultiLock::builder()
            .lock(&from)
            .lock(&to)
            .build()
    })?;
    let resource = Resource::new(1);
    scope
        .repeat(async |_| {
            try_join!(
                resource.hold(one.acquire(), 1),
                resource.hold(other.acquire(), 1)
            )
            .map(drop)
        })
        .await
}

pub(super) async fn latch(scope: &Scope<'_>) -> Checked {
    let [one, other] = scope.pair(|client, path| LeaderLatch::start(client, path))?;
    let resource = Resource::new(1);
    scope
        .repeat(async |_| {
            let (latch, term) = tokio::select! {
                term = one.leadership() => (&one, term?),
                term = other.leadership() => (&other, term?),
            };
            resource.occupy(&term, 1).await?;
            check!(
                [&one, &other]
                    .iter()
                    .filter(|latch| latch.state().is_leading())
                    .count()
                    <= 1,
                "both latches lead"
            );
            latch.resign();
            Ok(())
        })
        .await
}

pub(super) async fn selector(scope: &Scope<'_>) -> Checked {
    let [one, other] = scope.pair(|client, path| LeaderSelector::new(client, path))?;
    let resource = &Resource::new(1);
    let lead = async |selector: &LeaderSelector| {
        let job = |term: LeaderTerm| async move {
            Ok::<_, String>(match term.guard() {
                Some(guard) => resource.occupy(&guard, 1).await,
                None => Ok(()),
            })
        };
        selector.run(job).await?.map_err(Failure::Violation)?
    };
    // Both run to completion, because a selector rejects a new run while the last one is ending.
    scope
        .repeat(async |_| match tokio::join!(lead(&one), lead(&other)) {
            (Err(Failure::Interrupted(_)), result @ Err(_)) | (Ok(()), result) | (result, _) => {
                result
            }
        })
        .await
}

/// Opens a session in every round, and closes or drops it while it holds a lock. The next round
/// completes only if that released the lock.
pub(super) async fn session(scope: &Scope<'_>) -> Checked {
    let mut last_token = None;
    scope
        .repeat(async |round| {
            let client = connect(scope.addrs).await.map_err(Failure::Interrupted)?;
            let guard = InterProcessMutex::new(&client, &scope.path)?
                .acquire()
                .await?;
            let token = Some(guard.fencing_token());
            check!(
                token > last_token,
                "fencing token {token:?} follows {last_token:?}"
            );
            last_token = token;
            if round.is_multiple_of(2) {
                client.close().await?;
            }
            Ok(())
        })
        .await
}
