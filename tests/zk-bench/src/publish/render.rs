//! Turns saved results into the tables and charts of `docs/performance.md`.
//!
//! Both show every case that was measured, whichever competitor won.

use std::path::Path;

use serde_json::Value;

use super::svg::{Bar, Chart, Group};
use super::{read, read_results, write};
use crate::error::{BenchError, BenchResult};
use crate::report::Figures;
use crate::report::table::{self, Table};

const PAGE: &str = "performance.md";

/// A section of the page, with one table.
struct Section {
    heading: &'static str,
    /// The key in the results.
    suite: &'static str,
    /// The table's columns. The first one selects the cases, and has the ratio and the chart.
    metrics: &'static [&'static str],
    /// The file and the title of the chart.
    chart: Option<(&'static str, &'static str)>,
}

const SECTIONS: [Section; 6] = [
    Section {
        heading: "### Locks",
        suite: "recipes",
        metrics: &["grants/s", "handoff p50 µs", "client CPU µs/op"],
        chart: Some((
            "charts/locks.svg",
            "Lock throughput on Apache ZooKeeper (higher is better)",
        )),
    },
    Section {
        heading: "### Leader election",
        suite: "recipes",
        metrics: &["failover p50 µs"],
        chart: None,
    },
    Section {
        heading: "### Queues",
        suite: "recipes",
        metrics: &["items/s", "client CPU µs/op"],
        chart: None,
    },
    Section {
        heading: "### Cache",
        suite: "cache",
        metrics: &["initial load ms", "client CPU ms", "cache memory MiB"],
        chart: None,
    },
    Section {
        heading: "## Client libraries",
        suite: "client",
        metrics: &["gets/s", "client CPU µs/op", "p50 µs", "RSS MiB"],
        chart: Some((
            "charts/clients.svg",
            "Rust clients reading 1 KiB from a stub server (higher is better)",
        )),
    },
    Section {
        heading: "## Standalone server",
        suite: "compare",
        metrics: &["ops/s", "p99 µs", "server CPU µs/op"],
        chart: Some((
            "charts/server.svg",
            "Standalone server throughput (higher is better)",
        )),
    },
];

/// Updates the page and its charts from the results in `docs`.
pub(crate) fn run(docs: &Path) -> BenchResult<()> {
    let files = render(&read_results(docs)?, read(&docs.join(PAGE))?)?;
    files
        .iter()
        .try_for_each(|(name, content)| write(&docs.join(name), content))
}

/// Returns the name and content of each chart, and of `page` with its tables replaced.
fn render(results: &Value, mut page: String) -> BenchResult<Vec<(&'static str, String)>> {
    let invalid = |key: &str| {
        BenchError::Setup(format!(
            "the results have no valid `{key}`; create them with `zk-bench publish`"
        ))
    };
    let field = |key| results[key].as_str().ok_or_else(|| invalid(key));
    let notes = [
        "Bars show medians and whiskers the range. Each group has its own scale, which starts at zero.".to_owned(),
        format!("Version {}; {}; {}", field("version")?, field("machine")?, field("date")?),
    ];
    let mut files = Vec::new();
    for Section {
        heading,
        suite,
        metrics,
        chart,
    } in SECTIONS
    {
        let figures = Figures::from_json(&results[suite]).ok_or_else(|| invalid(suite))?;
        if let Some(metric) = metrics
            .iter()
            .find(|metric| figures.cases(metric).is_empty())
        {
            return Err(invalid(metric));
        }
        let table = match figures.competitors()[..] {
            [ours, theirs] => table_by_case(&figures, metrics, [ours, theirs]),
            _ => table_by_competitor(&figures, metrics),
        };
        page = replace_table(&page, heading, &table.text())
            .ok_or_else(|| BenchError::Setup(format!("{PAGE} has no table under `{heading}`")))?;
        if let Some((file, title)) = chart {
            files.push((file, bar_chart(&figures, metrics[0], title).render(&notes)));
        }
    }
    files.push((PAGE, page));
    Ok(files)
}

/// Returns a table with a row for each case, and both competitors in each cell.
fn table_by_case(figures: &Figures, metrics: &[&str], competitors: [&str; 2]) -> Table {
    let mut heading = [&["case"], metrics].concat();
    heading.insert(2, "ratio");
    let mut rows = Table::new(&heading);
    for case in figures.cases(metrics[0]) {
        let medians = |metric: &str| competitors.map(|name| figures.median(case, metric, name));
        let mut cells = vec![case.to_owned()];
        cells.extend(metrics.iter().map(|metric| join(medians(metric))));
        let [ours, theirs] = medians(metrics[0]);
        cells.insert(2, table::ratio(ours, theirs));
        rows.add_row(cells);
    }
    rows
}

/// Returns a table with a row for each competitor, and all cases in each cell.
fn table_by_competitor(figures: &Figures, metrics: &[&str]) -> Table {
    let mut rows = Table::new(&[&["library"], metrics].concat());
    let cases = figures.cases(metrics[0]);
    for name in figures.competitors() {
        let mut cells = vec![name.to_owned()];
        for metric in metrics {
            cells.push(join(
                cases.iter().map(|case| figures.median(case, metric, name)),
            ));
        }
        rows.add_row(cells);
    }
    rows
}

fn join(values: impl IntoIterator<Item = Option<f64>>) -> String {
    let values: Vec<_> = values.into_iter().map(table::optional).collect();
    values.join(" / ")
}

/// Replaces the first table after `heading`.
fn replace_table(page: &str, heading: &str, table: &str) -> Option<String> {
    let section = page.find(&format!("\n{heading}\n"))?;
    let start = section + page[section..].find("\n|")? + 1;
    let lines = page[start..].split_inclusive('\n');
    let len: usize = lines
        .take_while(|line| line.starts_with('|'))
        .map(str::len)
        .sum();
    Some([&page[..start], table, &page[start + len..]].concat())
}

fn bar_chart(figures: &Figures, metric: &'static str, title: &'static str) -> Chart {
    let group = |case: &str| {
        let bar = |name: &str| {
            let value = figures.spread(case, metric, name)?;
            Some(Bar {
                label: name.to_owned(),
                value,
            })
        };
        Group {
            label: case.to_owned(),
            bars: figures.competitors().into_iter().filter_map(bar).collect(),
        }
    };
    Chart {
        title,
        unit: metric,
        groups: figures.cases(metric).into_iter().map(group).collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn figures() -> Figures {
        let mut figures = Figures::default();
        for rate in [10.0, 20.0, 40.0] {
            figures.add("mutex", "grants/s", "zk-recipes", rate);
        }
        figures.add("mutex", "grants/s", "Curator", 100.0);
        Figures::from_json(&figures.json()).unwrap()
    }

    #[test]
    fn bars_are_proportional_and_text_is_escaped() {
        let svg = bar_chart(&figures(), "grants/s", "<title").render(&[]);
        for expected in [
            r#"class="ours" width="60.0""#,
            r#"class="peer" width="300.0""#,
            "20.0 grants/s [10.0–40.0]",
            "&lt;title",
        ] {
            assert!(svg.contains(expected), "{expected}: {svg}");
        }
    }

    #[test]
    fn table_pairs_the_medians_and_has_their_ratio() {
        let text = table_by_case(&figures(), &["grants/s"], ["zk-recipes", "Curator"]).text();
        assert!(text.contains("| mutex | 20.0 / 100 |  0.20 |"), "{text}");
    }

    #[test]
    fn only_the_table_under_the_heading_is_replaced() {
        let page = "\n# A\n|a|\n\n# B\ntext\n|b|\n|b|\n\n|c|\n";
        let replaced = replace_table(page, "# B", "|new|\n").unwrap();
        assert_eq!(replaced, "\n# A\n|a|\n\n# B\ntext\n|new|\n\n|c|\n");
        assert_eq!(replace_table(page, "# C", ""), None);
    }

    #[test]
    fn committed_tables_and_charts_match_committed_results() {
        let docs = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs");
        let page = read(&docs.join(PAGE)).unwrap();
        for (name, content) in render(&read_results(&docs).unwrap(), page.clone()).unwrap() {
            let committed = read(&docs.join(name)).unwrap();
            assert!(
                committed == content,
                "{name} is stale; run `zk-bench render`"
            );
            let is_shown = name == PAGE || page.contains(&format!("]({name})"));
            assert!(is_shown, "{PAGE} lacks {name}");
        }
    }
}
