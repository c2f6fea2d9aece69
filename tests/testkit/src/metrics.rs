//! A `metrics` recorder that keeps every value, so that tests can assert on them.

use std::collections::BTreeMap;
use std::sync::Arc;

use metrics::{
    Counter, CounterFn, Gauge, GaugeFn, Histogram, HistogramFn, Key, KeyName, LocalRecorderGuard,
    Metadata, Recorder, SharedString, Unit,
};

use crate::sync::Mutex;

/// The metrics recorded on one thread.
///
/// A series is named as in Prometheus but without quotes, for example `requests{op=create}`.
#[derive(Debug, Default)]
pub struct MetricsCapture {
    series: Mutex<BTreeMap<String, Arc<Series>>>,
    units: Mutex<BTreeMap<String, Option<Unit>>>,
}

/// A histogram's samples, or the changes to a counter or gauge.
#[derive(Debug, Default)]
struct Series(Mutex<Vec<f64>>);

impl MetricsCapture {
    /// Captures the metrics that this thread registers until the returned guard is dropped.
    #[must_use]
    pub fn install(&self) -> LocalRecorderGuard<'_> {
        metrics::set_default_local_recorder(self)
    }

    /// Captures the metrics of all threads that have no recorder of their own.
    ///
    /// # Panics
    ///
    /// Panics if the process already has a global recorder.
    #[must_use]
    pub fn install_globally() -> &'static Self {
        let capture = &*Box::leak(Box::<Self>::default());
        metrics::set_global_recorder(capture).expect("only one test may install a global recorder");
        capture
    }

    /// Returns the samples of a histogram, which are empty if it does not exist.
    #[must_use]
    pub fn samples(&self, series: &str) -> Vec<f64> {
        let found = self.series.lock().get(series).cloned();
        found
            .map(|found| found.0.lock().clone())
            .unwrap_or_default()
    }

    /// Returns the value of a counter or gauge, which is zero if it does not exist.
    #[must_use]
    pub fn value(&self, series: &str) -> f64 {
        self.samples(series).iter().sum()
    }

    /// Returns the names of all series that start with `prefix`, in order.
    #[must_use]
    pub fn series(&self, prefix: &str) -> Vec<String> {
        let series = self.series.lock();
        let names = series.keys().filter(|name| name.starts_with(prefix));
        names.cloned().collect()
    }

    /// Returns the names of the metrics that were described with a unit.
    #[must_use]
    pub fn described(&self) -> Vec<String> {
        let units = self.units.lock();
        let described = units.iter().filter(|(_, unit)| unit.is_some());
        described.map(|(name, _)| name.clone()).collect()
    }

    fn describe(&self, name: &KeyName, unit: Option<Unit>) {
        self.units.lock().insert(name.as_str().to_owned(), unit);
    }

    fn register(&self, key: &Key) -> Arc<Series> {
        let labels = key
            .labels()
            .map(|label| format!("{}={}", label.key(), label.value()));
        let name = match &*labels.collect::<Vec<_>>().join(",") {
            "" => key.name().to_owned(),
            labels => format!("{}{{{labels}}}", key.name()),
        };
        Arc::clone(self.series.lock().entry(name).or_default())
    }
}

impl Recorder for MetricsCapture {
    fn describe_counter(&self, name: KeyName, unit: Option<Unit>, _: SharedString) {
        self.describe(&name, unit);
    }

    fn describe_gauge(&self, name: KeyName, unit: Option<Unit>, _: SharedString) {
        self.describe(&name, unit);
    }

    fn describe_histogram(&self, name: KeyName, unit: Option<Unit>, _: SharedString) {
        self.describe(&name, unit);
    }

    fn register_counter(&self, key: &Key, _: &Metadata<'_>) -> Counter {
        Counter::from_arc(self.register(key))
    }

    fn register_gauge(&self, key: &Key, _: &Metadata<'_>) -> Gauge {
        Gauge::from_arc(self.register(key))
    }

    fn register_histogram(&self, key: &Key, _: &Metadata<'_>) -> Histogram {
        Histogram::from_arc(self.register(key))
    }
}

impl CounterFn for Series {
    fn increment(&self, value: u64) {
        self.record(value as f64);
    }

    fn absolute(&self, value: u64) {
        self.set(value as f64);
    }
}

impl GaugeFn for Series {
    fn increment(&self, value: f64) {
        self.record(value);
    }

    fn decrement(&self, value: f64) {
        self.record(-value);
    }

    fn set(&self, value: f64) {
        *self.0.lock() = vec![value];
    }
}

impl HistogramFn for Series {
    fn record(&self, value: f64) {
        self.0.lock().push(value);
    }
}
