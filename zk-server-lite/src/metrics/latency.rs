//! Latency statistics.

/// Latency statistics. Unless noted otherwise they are in milliseconds, as ZooKeeper reports them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Latency {
    /// The minimum latency, or `u64::MAX` if there are no samples.
    pub min: u64,
    /// The maximum latency.
    pub max: u64,
    /// The sum of all latencies.
    pub total: u64,
    /// The number of samples.
    pub count: u64,
}

impl Default for Latency {
    fn default() -> Self {
        Self {
            min: u64::MAX,
            max: 0,
            total: 0,
            count: 0,
        }
    }
}

impl Latency {
    pub(crate) fn add(&mut self, ms: u64) {
        self.min = self.min.min(ms);
        self.max = self.max.max(ms);
        self.total += ms;
        self.count += 1;
    }

    /// Returns the minimum latency, or 0 if there are no samples.
    #[must_use]
    pub fn min_or_zero(&self) -> u64 {
        if self.count == 0 { 0 } else { self.min }
    }

    /// Returns the mean latency, or 0 if there are no samples.
    #[must_use]
    pub fn mean(&self) -> f64 {
        if self.count == 0 {
            0.0
        } else {
            self.total as f64 / self.count as f64
        }
    }
}
