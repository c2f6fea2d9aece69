//! Helpers for the barrier tests.

use testkit::wait::with_timeout;
use tokio::task::{JoinHandle, JoinSet};
use zk_client::Client;
use zk_recipes::DistributedDoubleBarrier;
use zk_recipes::barriers::DoubleBarrierGuard;

pub fn double_barrier(path: &str, client: &Client, size: u32) -> DistributedDoubleBarrier {
    DistributedDoubleBarrier::new(client, path, size).unwrap()
}

/// Spawns a task that enters the barrier.
pub fn spawn_enter(barrier: &DistributedDoubleBarrier) -> JoinHandle<DoubleBarrierGuard> {
    let barrier = barrier.clone();
    tokio::spawn(async move { barrier.enter().await.unwrap() })
}

/// Spawns `members` tasks that enter the barrier concurrently, and returns their guards.
pub async fn enter(barrier: &DistributedDoubleBarrier, members: usize) -> Vec<DoubleBarrierGuard> {
    let mut entering = JoinSet::new();
    for _ in 0..members {
        let barrier = barrier.clone();
        entering.spawn(async move { barrier.enter().await.unwrap() });
    }
    with_timeout(entering.join_all()).await
}

/// Makes all of `inside` leave concurrently.
pub async fn leave(inside: impl IntoIterator<Item = DoubleBarrierGuard>) {
    let leave = |member: DoubleBarrierGuard| async { member.leave().await.unwrap() };
    let leaving: JoinSet<_> = inside.into_iter().map(leave).collect();
    with_timeout(leaving.join_all()).await;
}
