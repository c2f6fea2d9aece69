//! The results of a benchmark, as text and as JSON.

pub(crate) mod table;

use std::fmt::Display;

use serde_json::{Value, json};

use self::table::Table;
use crate::sample::{Sample, Spread};

/// Measurements, in the order in which they were first added.
#[derive(Default)]
pub(crate) struct Figures(Vec<Series>);

/// One metric of one competitor, such as a server or a library, in one case.
struct Series {
    case: String,
    metric: String,
    competitor: String,
    rounds: Vec<f64>,
}

impl Figures {
    pub(crate) fn add(&mut self, case: &str, metric: &str, competitor: impl Display, value: f64) {
        let competitor = competitor.to_string();
        match self.position(case, metric, &competitor) {
            Some(index) => self.0[index].rounds.push(value),
            None => self.0.push(Series {
                case: case.to_owned(),
                metric: metric.to_owned(),
                competitor,
                rounds: vec![value],
            }),
        }
    }

    /// Adds the rate, latency and CPU usage of one run of `workload`.
    pub(crate) fn add_sample(&mut self, workload: &str, server: impl Display, sample: &Sample) {
        for (metric, value) in [
            ("ops/s", Some(sample.rate)),
            ("p50 µs", sample.latency.map(|latency| latency.p50)),
            ("p99 µs", sample.latency.map(|latency| latency.p99)),
            ("server CPU µs/op", sample.cpu_us),
            ("generator cores", Some(sample.generator_cores)),
        ] {
            if let Some(value) = value {
                self.add(workload, metric, &server, value);
            }
        }
    }

    fn position(&self, case: &str, metric: &str, competitor: &str) -> Option<usize> {
        self.0.iter().position(|series| {
            series.case == case && series.metric == metric && series.competitor == competitor
        })
    }

    pub(crate) fn spread(&self, case: &str, metric: &str, competitor: &str) -> Option<Spread> {
        let series = &self.0[self.position(case, metric, competitor)?];
        Spread::of(series.rounds.iter().copied())
    }

    /// Returns the cases that have `metric`.
    pub(crate) fn cases(&self, metric: &str) -> Vec<&str> {
        let series = self.0.iter().filter(|series| series.metric == metric);
        distinct(series.map(|series| series.case.as_str()))
    }

    /// Keeps only `metrics`, and only the cases that have the first of them.
    pub(crate) fn retain(&mut self, metrics: &[&str]) {
        let cases = self.cases(metrics[0]).into_iter();
        let cases: Vec<_> = cases.map(str::to_owned).collect();
        self.0
            .retain(|it| cases.contains(&it.case) && metrics.contains(&it.metric.as_str()));
    }

    pub(crate) fn competitors(&self) -> Vec<&str> {
        distinct(self.0.iter().map(|series| series.competitor.as_str()))
    }

    /// Formats a table of medians and ranges. With two competitors, it also has their
    /// [`table::ratio`].
    pub(crate) fn text(&self) -> String {
        let competitors = self.competitors();
        let mut heading = [&["case", "metric"], &competitors[..]].concat();
        heading.extend((competitors.len() == 2).then_some("ratio"));
        let mut rows = Table::new(&heading);
        let mut previous = None;
        for (case, metric) in distinct(self.0.iter().map(|series| (&series.case, &series.metric))) {
            let is_new = previous.replace(case) != Some(case);
            let label = if is_new { case.as_str() } else { "" };
            let mut cells = vec![label.to_owned(), metric.clone()];
            let spreads = competitors
                .iter()
                .map(|name| self.spread(case, metric, name));
            cells.extend(spreads.map(table::spread));
            if let [first, second] = competitors[..] {
                let spread = |name| self.spread(case, metric, name);
                cells.push(table::ratio(spread(first), spread(second)));
            }
            rows.add_row(cells);
        }
        rows.text()
    }

    /// Returns every measurement.
    pub(crate) fn json(&self) -> Value {
        let json = |series: &Series| {
            json!({
                "case": series.case,
                "metric": series.metric,
                "competitor": series.competitor,
                "rounds": series.rounds,
            })
        };
        self.0.iter().map(json).collect()
    }

    /// Parses the output of [`Self::json`].
    pub(crate) fn from_json(json: &Value) -> Option<Self> {
        let mut figures = Self::default();
        for series in json.as_array()? {
            let [case, metric, competitor] =
                ["case", "metric", "competitor"].map(|key| series[key].as_str());
            for value in series["rounds"].as_array()? {
                figures.add(case?, metric?, competitor?, value.as_f64()?);
            }
        }
        Some(figures)
    }
}

fn distinct<T: PartialEq>(items: impl Iterator<Item = T>) -> Vec<T> {
    let mut distinct = Vec::new();
    for item in items {
        if !distinct.contains(&item) {
            distinct.push(item);
        }
    }
    distinct
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ratio_compares_the_medians_of_all_rounds() {
        let mut figures = Figures::default();
        for (ours, theirs) in [(60.0, 200.0), (90.0, 100.0), (10.0, 900.0)] {
            figures.add("get", "p50", "ours", ours);
            figures.add("get", "p50", "theirs", theirs);
        }
        let text = figures.text();
        let row = "| 60.0 [10.0–90.0] | 200 [100–900] |  0.30 |";
        assert!(text.contains(row), "{text}");
    }
}
