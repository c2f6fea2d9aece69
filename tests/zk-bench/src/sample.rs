//! The measurements from one workload run, and summary statistics across runs.

use hdrhistogram::Histogram;

/// The measurements from one run.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Sample {
    /// Operations per second.
    pub(crate) rate: f64,
    /// Latency quantiles, if the workload records any.
    pub(crate) latency: Option<Latency>,
    /// Server CPU time per operation, in microseconds.
    ///
    /// `None` if the server's PID is unknown, or if its CPU time was too small to measure.
    pub(crate) cpu_us: Option<f64>,
    /// CPU usage of the load generator, where 1.0 means one fully used core. If this exceeds 0.5,
    /// the generator's own overhead affects the result.
    pub(crate) generator_cores: f64,
}

/// Latency quantiles, in microseconds.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct Latency {
    pub(crate) p50: f64,
    pub(crate) p99: f64,
}

impl Latency {
    /// Computes the quantiles from a histogram of latencies in nanoseconds. Returns `None` if the
    /// histogram is empty.
    pub(crate) fn from_histogram(histogram: &Histogram<u64>) -> Option<Self> {
        let quantile_us = |quantile| nanos_to_micros(histogram.value_at_quantile(quantile));
        (!histogram.is_empty()).then(|| Self {
            p50: quantile_us(0.5),
            p99: quantile_us(0.99),
        })
    }
}

/// Creates a histogram for latencies in nanoseconds.
///
/// Values saturate at two minutes, which is longer than any request timeout in this program.
pub(crate) fn latency_histogram() -> Histogram<u64> {
    Histogram::new_with_bounds(1, 120_000_000_000, 3)
        .expect("the histogram bounds and precision are valid")
}

#[expect(clippy::cast_precision_loss, reason = "a latency is far below 2^52 ns")]
fn nanos_to_micros(nanos: u64) -> f64 {
    nanos as f64 / 1_000.0
}

/// The median and range of a set of values.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct Spread {
    pub(crate) median: f64,
    pub(crate) min: f64,
    pub(crate) max: f64,
}

impl Spread {
    /// Summarizes `values`, or returns `None` if there are none.
    ///
    /// The median of an even number of values is the mean of the middle two.
    pub(crate) fn of(values: impl IntoIterator<Item = f64>) -> Option<Self> {
        let mut values: Vec<f64> = values.into_iter().collect();
        values.sort_by(f64::total_cmp);
        let (min, max) = (*values.first()?, *values.last()?);
        let (low, high) = (values[(values.len() - 1) / 2], values[values.len() / 2]);
        Some(Self {
            median: f64::midpoint(low, high),
            min,
            max,
        })
    }

    pub(crate) fn overlaps(self, other: Self) -> bool {
        self.min <= other.max && other.min <= self.max
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn histogram_reports_recorded_latency_in_microseconds() {
        let mut histogram = latency_histogram();
        histogram.saturating_record_n(50_000, 3);
        let p50 = Latency::from_histogram(&histogram).unwrap().p50;
        assert!((49.9..50.1).contains(&p50), "{p50}");
    }

    #[test]
    fn spread_computes_median_and_range_of_unsorted_values() {
        let spread = Spread::of([9.0, 1.0, 5.0]).unwrap();
        assert_eq!((spread.median, spread.min, spread.max), (5.0, 1.0, 9.0));
        assert_eq!(Spread::of([1.0, 2.0, 4.0, 8.0]).unwrap().median, 3.0);
        assert_eq!(Spread::of([]), None);
    }
}
