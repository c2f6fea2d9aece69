//! The results of a benchmark, as text and as JSON.

pub(crate) mod table;

use std::fmt::Display;

use serde_json::{Value, json};

use self::table::Table;
use crate::machine::procfs;
use crate::sample::{Sample, Spread};

/// The output of a subcommand.
pub(crate) struct Report {
    pub(crate) text: String,
    pub(crate) json: Value,
}

impl Report {
    /// Adds a description of the machine and its load to `text`, and to the object `json`.
    pub(crate) fn new(text: &str, mut json: Value) -> Self {
        let (machine, load) = (procfs::machine(), procfs::load_average());
        let text = format!("{machine}, load {load}\n\n{text}");
        json["machine"] = machine.into();
        json["load"] = load.into();
        Self { text, json }
    }
}

/// Measurements by metric and by competitor, such as a server or a library. Both are reported in
/// the order in which they were first added.
#[derive(Default)]
pub(crate) struct Figures {
    metrics: Vec<String>,
    competitors: Vec<String>,
    /// The index of the metric, the index of the competitor, and the measurement.
    values: Vec<(usize, usize, f64)>,
}

fn index_of(names: &mut Vec<String>, name: String) -> usize {
    let index = names.iter().position(|other| *other == name);
    index.unwrap_or_else(|| {
        names.push(name);
        names.len() - 1
    })
}

impl Figures {
    pub(crate) fn add(&mut self, metric: impl Display, competitor: impl Display, value: f64) {
        let metric = index_of(&mut self.metrics, metric.to_string());
        let competitor = index_of(&mut self.competitors, competitor.to_string());
        self.values.push((metric, competitor, value));
    }

    /// Adds the rate, latency and CPU usage of one run of `workload`.
    pub(crate) fn add_sample(&mut self, workload: &str, server: impl Display, sample: &Sample) {
        for (metric, value) in [
            ("ops/s", Some(sample.rate)),
            ("p50 us", sample.latency.map(|latency| latency.p50)),
            ("p99 us", sample.latency.map(|latency| latency.p99)),
            ("server CPU us/op", sample.cpu_us),
            ("generator cores", Some(sample.generator_cores)),
        ] {
            if let Some(value) = value {
                self.add(format!("{workload}: {metric}"), &server, value);
            }
        }
    }

    fn series(&self, metric: usize, competitor: usize) -> Vec<f64> {
        let values = self.values.iter();
        let values = values.filter(|value| (value.0, value.1) == (metric, competitor));
        values.map(|value| value.2).collect()
    }

    /// Formats a table of medians and ranges. With two competitors, it also has the ratio of the
    /// first one's median to the second one's.
    pub(crate) fn text(&self) -> String {
        let mut heading = vec!["metric"];
        heading.extend(self.competitors.iter().map(String::as_str));
        heading.extend((self.competitors.len() == 2).then_some("ratio"));
        let mut rows = Table::new(&heading);
        for (metric, name) in self.metrics.iter().enumerate() {
            let spreads: Vec<_> = (0..self.competitors.len())
                .map(|competitor| Spread::of(self.series(metric, competitor)))
                .collect();
            let mut cells = vec![name.clone()];
            cells.extend(spreads.iter().copied().map(table::spread));
            if let [Some(first), Some(second)] = spreads[..] {
                cells.push(table::number(first.median / second.median));
            }
            rows.add_row(cells);
        }
        rows.text()
    }

    /// Returns the table, and every measurement as JSON.
    pub(crate) fn report(&self) -> Report {
        let mut figures = json!({});
        for (metric, metric_name) in self.metrics.iter().enumerate() {
            for (competitor, name) in self.competitors.iter().enumerate() {
                figures[metric_name][name] = self.series(metric, competitor).into();
            }
        }
        Report::new(&self.text(), json!({ "figures": figures }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ratio_compares_the_medians_of_all_rounds() {
        let mut figures = Figures::default();
        for (ours, theirs) in [(60.0, 200.0), (500.0, 100.0), (10.0, 900.0)] {
            figures.add("p50", "ours", ours);
            figures.add("p50", "theirs", theirs);
        }
        let text = figures.text();
        let row = "| 60.0 [10.0-500] | 200 [100-900] |  0.30 |";
        assert!(text.contains(row), "{text}");
    }
}
