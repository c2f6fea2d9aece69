//! Typed metric samples, and their `mntr` and Prometheus renderings.

use std::fmt::{self, Write};

use crate::admin::stats::{format_mean, round_mean};
use crate::metrics::Distribution;
use crate::runtime::metrics::{CarriedTotals, Total};

/// A value in a [`Report`]. It is displayed as in `mntr`.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum Value {
    Integer(i64),
    /// A finite number, rounded to four decimals.
    Float(f64),
    Text(&'static str),
}

impl Value {
    /// Converts a count. An unlimited resource is reported as the largest integer.
    pub(super) fn count(count: impl TryInto<i64>) -> Self {
        Self::Integer(count.try_into().unwrap_or(i64::MAX))
    }

    pub(super) fn mean(mean: f64) -> Self {
        Self::Float(round_mean(mean))
    }
}

impl fmt::Display for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Integer(value) => write!(f, "{value}"),
            Self::Float(value) => f.write_str(&format_mean(*value)),
            Self::Text(value) => f.write_str(value),
        }
    }
}

/// The quantiles that a summary reports, after Apache ZooKeeper's `DetailLevel`.
#[derive(Debug, Clone, Copy)]
pub(super) enum Detail {
    Basic,
    Advanced,
}

impl Detail {
    fn mntr_quantiles(self) -> &'static [(&'static str, f64)] {
        match self {
            Self::Basic => &[],
            Self::Advanced => &[("p50", 0.5), ("p95", 0.95), ("p99", 0.99), ("p999", 0.999)],
        }
    }

    fn prometheus_quantiles(self) -> &'static [f64] {
        match self {
            Self::Basic => &[0.5],
            Self::Advanced => &[0.5, 0.9, 0.99],
        }
    }
}

#[derive(Debug)]
pub(super) enum Sample {
    Gauge(Value),
    /// A constant string. Prometheus gets a gauge of 1, with the string in this label.
    Info {
        label: &'static str,
        text: &'static str,
    },
    Counter(u64),
    Summary(Box<Distribution>, Detail),
}

#[derive(Debug)]
struct Metric {
    name: &'static str,
    help: &'static str,
    /// The value since the last reset.
    sample: Sample,
}

/// The server's metrics at one point in time.
#[derive(Debug, Default)]
pub(crate) struct Report {
    metrics: Vec<Metric>,
    /// What resets have removed. Prometheus gets it added back, so that its counters never fall.
    pub(super) carried: CarriedTotals,
}

impl Report {
    pub(super) fn add(&mut self, name: &'static str, help: &'static str, sample: Sample) {
        self.metrics.push(Metric { name, help, sample });
    }

    /// Returns the totals of the counters and summaries since startup.
    pub(super) fn totals(&self) -> CarriedTotals {
        let totals = self
            .metrics
            .iter()
            .map(|metric| (metric.name, self.total(metric)));
        totals.collect()
    }

    fn total(&self, metric: &Metric) -> Total {
        let mut total = self.carried.get(metric.name).copied().unwrap_or_default();
        match &metric.sample {
            Sample::Gauge(_) | Sample::Info { .. } => {}
            Sample::Counter(count) => total.count += count,
            Sample::Summary(times, _) => {
                total.count += times.micros.count;
                total.micros = total.micros.saturating_add(times.micros.total);
            }
        }
        total
    }

    /// Returns the flat names and values of `mntr` and `monitor`, without the `zk_` prefix.
    ///
    /// As in Apache ZooKeeper, durations other than means are whole milliseconds.
    pub(crate) fn entries(&self) -> Vec<(String, Value)> {
        let mut entries = Vec::new();
        for Metric { name, sample, .. } in &self.metrics {
            let mut add = |prefix: &str, value| entries.push((format!("{prefix}{name}"), value));
            match sample {
                Sample::Gauge(value) => add("", *value),
                Sample::Info { text, .. } => add("", Value::Text(text)),
                Sample::Counter(count) => add("", Value::count(*count)),
                Sample::Summary(times, detail) => {
                    let whole_millis = |micros: u64| Value::count(micros / 1000);
                    add("avg_", Value::mean(times.micros.mean() / 1000.0));
                    add("min_", whole_millis(times.micros.min_or_zero()));
                    add("max_", whole_millis(times.micros.max));
                    add("cnt_", Value::count(times.micros.count));
                    add("sum_", whole_millis(times.micros.total));
                    for (prefix, quantile) in detail.mntr_quantiles() {
                        let micros = times.quantile(*quantile).unwrap_or(0);
                        add(&format!("{prefix}_"), whole_millis(micros));
                    }
                }
            }
        }
        entries
    }

    /// Renders the report in the Prometheus text format, version 0.0.4.
    #[cfg_attr(not(feature = "http"), allow(dead_code, reason = "served over HTTP"))]
    pub(crate) fn to_prometheus(&self) -> String {
        let mut text = String::new();
        for metric in &self.metrics {
            // Writing to a `String` cannot fail.
            let _ = self.write_prometheus(metric, &mut text);
        }
        text
    }

    fn write_prometheus(&self, metric: &Metric, out: &mut String) -> fmt::Result {
        let (Metric { name, help, sample }, total) = (metric, self.total(metric));
        let kind = match sample {
            Sample::Gauge(_) | Sample::Info { .. } => "gauge",
            Sample::Counter(_) => "counter",
            Sample::Summary(..) => "summary",
        };
        writeln!(out, "# HELP {name} {help}\n# TYPE {name} {kind}")?;
        match sample {
            Sample::Gauge(value) => writeln!(out, "{name} {value}"),
            Sample::Info { label, text } => writeln!(out, "{name}{{{label}=\"{text}\"}} 1"),
            Sample::Counter(_) => writeln!(out, "{name} {}", total.count),
            Sample::Summary(times, detail) => {
                let millis = |micros: u64| micros as f64 / 1000.0;
                for quantile in detail.prometheus_quantiles() {
                    let value = times.quantile(*quantile).map_or(f64::NAN, millis);
                    writeln!(out, "{name}{{quantile=\"{quantile}\"}} {value}")?;
                }
                writeln!(out, "{name}_sum {}", millis(total.micros))?;
                writeln!(out, "{name}_count {}", total.count)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::state::Time;

    fn report(count: u64, samples: &[u64]) -> Report {
        let (mut report, mut times) = (Report::default(), Box::<Distribution>::default());
        for micros in samples {
            times.add(Duration::from_micros(*micros), Time::default());
        }
        report.add("c", "C.", Sample::Counter(count));
        report.add("s", "S.", Sample::Summary(times, Detail::Advanced));
        report
    }

    fn flat(report: &Report) -> String {
        let entries = report.entries().into_iter();
        Vec::from_iter(entries.map(|(name, value)| format!("{name}={value}"))).join(" ")
    }

    #[test]
    fn samples_are_rendered_in_milliseconds() {
        let report = report(7, &[250, 250, 7000]);
        assert_eq!(
            flat(&report),
            "c=7 avg_s=2.5 min_s=0 max_s=7 cnt_s=3 sum_s=7 p50_s=0 p95_s=6 p99_s=6 p999_s=6"
        );
        assert_eq!(
            report.to_prometheus(),
            "# HELP c C.\n# TYPE c counter\nc 7\n# HELP s S.\n# TYPE s summary\n\
             s{quantile=\"0.5\"} 0.25\ns{quantile=\"0.9\"} 6.912\ns{quantile=\"0.99\"} 6.912\n\
             s_sum 7.5\ns_count 3\n"
        );
    }

    #[test]
    fn only_prometheus_includes_totals_from_before_a_reset() {
        let mut after = report(1, &[]);
        after.carried = report(7, &[1500]).totals();
        assert!(flat(&after).starts_with("c=1 avg_s=0.0 min_s=0 max_s=0 cnt_s=0 sum_s=0 p50_s=0"));
        let text = after.to_prometheus();
        assert!(text.contains("\nc 8\n"), "{text}");
        assert!(text.ends_with("} NaN\ns_sum 1.5\ns_count 1\n"), "{text}");
    }
}
