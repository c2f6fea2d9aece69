//! Turns saved results into the tables and charts of `docs/performance.md`, and the README's table.
//!
//! The page shows every case that was measured, whichever competitor won.

use std::path::Path;

use serde_json::Value;

use super::svg::{Bar, Chart, Group};
use super::{read, read_results, write};
use crate::error::{BenchError, BenchResult};
use crate::report::Figures;
use crate::report::table::{self, Table};

const PAGE: &str = "performance.md";
const README: &str = "../README.md";

/// A section of the page, with one table.
struct Section {
    heading: &'static str,
    /// The key in the results.
    suite: &'static str,
    /// The rows of each case. The first one selects the cases, and has the chart.
    metrics: &'static [&'static str],
    /// The file and the title of the chart.
    chart: Option<(&'static str, &'static str)>,
}

const SECTIONS: [Section; 7] = [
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
        heading: "### Standalone",
        suite: "standalone",
        metrics: &["ops/s", "p99 µs", "server CPU µs/op"],
        chart: Some((
            "charts/server.svg",
            "Standalone server throughput (higher is better)",
        )),
    },
    Section {
        heading: "### Three members",
        suite: "ensemble",
        metrics: &["ops/s", "p99 µs", "server CPU µs/op"],
        chart: None,
    },
];

/// The label, suite, case and metric of each row in the README.
#[rustfmt::skip]
const HEADLINES: [[&str; 4]; 9] = [
    ["Mutex, 8 contenders, loopback", "recipes", "mutex, 8 contenders", "grants/s"],
    ["Mutex, 8 contenders, 2 ms RTT", "recipes", "mutex, 8 contenders, 2 ms RTT", "grants/s"],
    ["Mutex, overloaded, 2 ms RTT", "recipes", "overload, 30 sessions, 2 ms RTT", "grants/s"],
    ["Semaphore, 50 leases, 2 ms RTT", "recipes", "semaphore, 50 leases, 10 clients, 2 ms RTT", "grants/s"],
    ["Queue, 1 producer", "recipes", "put, 1 producer", "items/s"],
    ["Queue, 1 at-least-once consumer", "recipes", "take 500 items, 1 consumer", "items/s"],
    ["Standalone, 256 writes in flight", "standalone", "set-4x64, fsync on", "ops/s"],
    ["Three members, 256 writes in flight", "ensemble", "set-4x64, fsync on", "ops/s"],
    ["Three members, single writes", "ensemble", "set-1x1, fsync on", "ops/s"],
];

/// Updates the page, its charts and the README from the results in `docs`.
pub(crate) fn run(docs: &Path) -> BenchResult<()> {
    render(docs)?
        .iter()
        .try_for_each(|(name, content)| write(&docs.join(name), content))
}

/// Returns the name and new content of each file.
fn render(docs: &Path) -> BenchResult<Vec<(&'static str, String)>> {
    let results = read_results(docs)?;
    let date = results["date"].as_str().ok_or_else(|| invalid("date"))?;
    let field = |key| results["setup"][key].as_str().ok_or_else(|| invalid(key));
    let notes = [
        "Bars show medians and whiskers the range. Each group has its own scale, which starts at zero.".to_owned(),
        format!("Commit {}; {}; {date}", field("commit")?, field("machine")?),
    ];
    let keys = ["commit", "server", "library", "machine", "disk", "rounds"];
    let mut setup = Table::new(&keys);
    let cells = keys.into_iter().map(|key| field(key).map(str::to_owned));
    setup.add_row(cells.collect::<BenchResult<_>>()?);
    let mut page = replace_table(&read(&docs.join(PAGE))?, "## Method", &setup.text())?;
    let mut files = Vec::new();
    for Section {
        heading,
        suite,
        metrics,
        chart,
    } in SECTIONS
    {
        let mut figures = Figures::from_json(&results[suite]).ok_or_else(|| invalid(suite))?;
        figures.retain(metrics);
        if let Some(metric) = metrics
            .iter()
            .find(|metric| figures.cases(metric).is_empty())
        {
            return Err(invalid(metric));
        }
        page = replace_table(&page, heading, &figures.text())?;
        if let Some((file, title)) = chart {
            files.push((file, bar_chart(&figures, metrics[0], title).render(&notes)));
        }
    }
    let readme = read(&docs.join(README))?;
    let readme = replace_table(&readme, "## Performance", &headlines(&results)?.text())?;
    files.extend([(PAGE, page), (README, readme)]);
    Ok(files)
}

fn headlines(results: &Value) -> BenchResult<Table> {
    let mut rows = Table::new(&[
        "Per second: median [range]",
        "This project",
        "Apache",
        "Ratio",
    ]);
    for [label, suite, case, metric] in HEADLINES {
        let figures = Figures::from_json(&results[suite]).ok_or_else(|| invalid(suite))?;
        let [ours, theirs] = figures.competitors()[..] else {
            return Err(invalid(suite));
        };
        let spreads = [ours, theirs].map(|name| figures.spread(case, metric, name));
        if spreads.contains(&None) {
            return Err(invalid(case));
        }
        let [our_spread, their_spread] = spreads;
        rows.add_row(vec![
            label.to_owned(),
            table::spread(our_spread),
            format!("{theirs}: {}", table::spread(their_spread)),
            table::ratio(our_spread, their_spread),
        ]);
    }
    Ok(rows)
}

fn invalid(key: &str) -> BenchError {
    BenchError::Setup(format!(
        "the results have no valid `{key}`; create them with `zk-bench publish`"
    ))
}

/// Replaces the first table after `heading`.
fn replace_table(page: &str, heading: &str, table: &str) -> BenchResult<String> {
    let missing = || BenchError::Setup(format!("found no table under `{heading}`"));
    let section = page.find(&format!("\n{heading}\n")).ok_or_else(missing)?;
    let start = section + page[section..].find("\n|").ok_or_else(missing)? + 1;
    let lines = page[start..].split_inclusive('\n');
    let len: usize = lines
        .take_while(|line| line.starts_with('|'))
        .map(str::len)
        .sum();
    Ok([&page[..start], table, &page[start + len..]].concat())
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
    fn only_the_table_under_the_heading_is_replaced() {
        let page = "\n# A\n|a|\n\n# B\ntext\n|b|\n|b|\n\n|c|\n";
        let replaced = replace_table(page, "# B", "|new|\n").unwrap();
        assert_eq!(replaced, "\n# A\n|a|\n\n# B\ntext\n|new|\n\n|c|\n");
        assert!(replace_table(page, "# C", "").is_err());
    }

    #[test]
    fn committed_tables_and_charts_match_committed_results() {
        let docs = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs");
        let page = read(&docs.join(PAGE)).unwrap();
        for (name, content) in render(&docs).unwrap() {
            let committed = read(&docs.join(name)).unwrap();
            assert!(
                committed == content,
                "{name} is stale; run `zk-bench render`"
            );
            let is_shown = [PAGE, README].contains(&name) || page.contains(&format!("]({name})"));
            assert!(is_shown, "{PAGE} lacks {name}");
        }
    }
}
