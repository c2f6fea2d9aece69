//! Limits a client's concurrent transactions, each of which needs a marker of its own.

use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::sync::{Semaphore, SemaphorePermit, watch};
use zk_client::__private::ClientExt as _;
use zk_client::Client;

use super::ephemeral_budget;
use crate::session::ConnectionMonitor;
use crate::sync::Mutex;

/// The number of concurrent transactions beyond which further ones wait.
const MAX_TRANSACTIONS: u32 = 1_000;
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// How many probes in a row must get a reply, with no transaction starting, before the waiting
/// transactions exceed [`MAX_TRANSACTIONS`].
const STALL_PROBES: u32 = 5;

/// Returns how many permits a transaction needs if the path of its marker has `path_bytes`.
pub(super) fn permits_for(client: &Client, path_bytes: usize) -> u32 {
    let budget = ephemeral_budget(client);
    let permits = (path_bytes * MAX_TRANSACTIONS as usize).div_ceil(budget.max(1));
    permits.try_into().unwrap_or(u32::MAX).min(MAX_TRANSACTIONS)
}

#[derive(Debug)]
pub(super) struct Admission {
    permits: Semaphore,
    /// The number of probes that have had a reply since the last admission.
    idle_probes: AtomicU32,
    /// The waiting transactions own this channel, and the task that probes for them closes it.
    stall: Mutex<Weak<watch::Sender<()>>>,
}

impl Default for Admission {
    fn default() -> Self {
        Self {
            permits: Semaphore::new(MAX_TRANSACTIONS as usize),
            idle_probes: AtomicU32::new(0),
            stall: Mutex::default(),
        }
    }
}

impl Admission {
    /// Waits until another transaction may start.
    ///
    /// Returns without a permit after a stall, because the permits may belong to futures that are
    /// not being polled, as in a `buffer_unordered` whose loop body is the caller.
    pub(super) async fn admit(
        self: &Arc<Self>,
        client: &Client,
        permits: u32,
    ) -> Option<SemaphorePermit<'_>> {
        let permit = match self.permits.try_acquire_many(permits) {
            Ok(permit) => permit,
            Err(_) => tokio::select! {
                biased;
                permit = self.permits.acquire_many(permits) => permit.ok()?,
                () = self.stalled(client) => return None,
            },
        };
        self.idle_probes.store(0, Ordering::Relaxed);
        Some(permit)
    }

    fn is_stalled(&self) -> bool {
        self.idle_probes.load(Ordering::Relaxed) >= STALL_PROBES
    }

    async fn stalled(self: &Arc<Self>, client: &Client) {
        if !self.is_stalled() {
            self.watch_for_stall(client).closed().await;
        }
    }

    /// Returns a channel that closes on a stall. A task detects that, because no waiting
    /// transaction can be relied on to be polled.
    fn watch_for_stall(self: &Arc<Self>, client: &Client) -> Arc<watch::Sender<()>> {
        let mut current = self.stall.lock();
        if let Some(stall) = current.upgrade().filter(|stall| !stall.is_closed()) {
            return stall;
        }
        let (stall, mut waiters) = watch::channel(());
        let stall = Arc::new(stall);
        *current = Arc::downgrade(&stall);
        let probe = Arc::clone(self).probe_until_stalled(client.bare_view());
        client.runtime().spawn(async move {
            tokio::select! {
                biased;
                _ = waiters.changed() => {}
                () = probe => {}
            }
        });
        stall
    }

    /// Replies arrive in order, so the reply to a probe shows that no earlier request is still
    /// waiting for the server. An outage therefore never counts as a stall.
    async fn probe_until_stalled(self: Arc<Self>, client: Client) {
        let mut connection = ConnectionMonitor::new(&client);
        while !self.is_stalled() {
            let Some(session) = connection.wait_connected().await.session() else {
                return;
            };
            connection.mark_seen();
            tokio::time::sleep(PROBE_INTERVAL).await;
            let has_reply = client.sync("/").await.is_ok();
            if has_reply && connection.has_stayed_connected(session) {
                self.idle_probes.fetch_add(1, Ordering::Relaxed);
            } else {
                self.idle_probes.store(0, Ordering::Relaxed);
            }
        }
    }
}
