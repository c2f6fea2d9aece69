//! Metrics that are recorded outside the engine.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};

use crate::storage::store::StoreMetrics;
use crate::sync::Mutex;

/// The total of a counter or a summary.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Total {
    pub(crate) count: u64,
    /// The sum of a summary's samples.
    pub(crate) micros: u64,
}

/// The total of each metric at the last reset, by name.
pub(crate) type CarriedTotals = BTreeMap<&'static str, Total>;

/// Metrics recorded by the server's I/O layer.
#[derive(Debug)]
pub(crate) struct Metrics {
    pub(crate) rejected_connections: AtomicU64,
    pub(crate) dropped_connections: AtomicU64,
    pub(crate) handshake_timeouts: AtomicU64,
    trace_mask: AtomicI64,
    pub(crate) store: Arc<StoreMetrics>,
    /// Locked before the engine, and held so that a scrape never sees half of a reset.
    pub(crate) carried: Mutex<CarriedTotals>,
}

impl Default for Metrics {
    fn default() -> Self {
        Self {
            rejected_connections: AtomicU64::new(0),
            dropped_connections: AtomicU64::new(0),
            handshake_timeouts: AtomicU64::new(0),
            // ZooKeeper's default trace mask, which selects warnings, session traces and client
            // requests.
            trace_mask: AtomicI64::new(306),
            store: Arc::default(),
            carried: Mutex::default(),
        }
    }
}

impl Metrics {
    /// Resets the counters and summaries, as requested by the `srst` command.
    pub(crate) fn reset(&self) {
        for counter in [
            &self.rejected_connections,
            &self.dropped_connections,
            &self.handshake_timeouts,
            &self.store.snapshot_errors,
            &self.store.damage,
        ] {
            counter.store(0, Ordering::Relaxed);
        }
        for summary in [
            &*self.store.fsync,
            &self.store.snapshot,
            &self.store.recovery,
        ] {
            summary.reset();
        }
    }

    pub(crate) fn record_rejected_connection(&self) {
        self.rejected_connections.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn record_dropped_connection(&self) {
        self.dropped_connections.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn record_handshake_timeout(&self) {
        self.handshake_timeouts.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn trace_mask(&self) -> i64 {
        self.trace_mask.load(Ordering::Relaxed)
    }

    pub(crate) fn set_trace_mask(&self, mask: i64) {
        self.trace_mask.store(mask, Ordering::Relaxed);
    }
}
