//! The charts in `docs/performance.md`: which benchmarks they show, and how results become bars.
//!
//! A chart has a group for every case that its benchmark measured, whichever competitor won.

pub(crate) mod measure;
mod svg;

use std::fs;
use std::path::Path;

use serde_json::Value;

use self::svg::{Bar, Chart, Group};
use crate::error::{BenchError, BenchResult, Context};
use crate::sample::Spread;
use crate::server::ServerKind;
use crate::suites::sdk::curator::{CURATOR, OURS};

/// A benchmark and its chart.
struct Suite {
    /// The key in the results, and the name of the SVG file.
    name: &'static str,
    command: &'static str,
    title: &'static str,
    unit: &'static str,
    /// Returns `None` if the results are malformed.
    bars: fn(&Value) -> Option<GroupedBars>,
}

/// Each bar with the label of its group.
type GroupedBars = Vec<(String, Bar)>;

const SUITES: &[Suite] = &[
    Suite {
        name: "clients",
        command: "client --awake --rounds 5 --seconds 1",
        title: "Rust clients reading 1 KiB from a stub server (higher is better)",
        unit: "gets/s",
        bars: client_bars,
    },
    Suite {
        name: "locks",
        command: "locks --without-apache --rounds 5 --seconds 1",
        title: "Lock throughput on zk-server (higher is better)",
        unit: "grants/s",
        bars: recipe_bars,
    },
    Suite {
        name: "server",
        command: "compare --rounds 3 --seconds 2 --workload get-4x64,set-4x64",
        title: "Standalone server throughput (higher is better)",
        unit: "ops/s",
        bars: server_bars,
    },
];

/// Renders every chart from the results in `file`, into the same directory.
pub(crate) fn write(file: &Path) -> BenchResult<()> {
    let charts = render(&read_json(file)?)?;
    for (name, svg) in charts {
        let path = file.with_file_name(name);
        fs::write(&path, svg).with_context(|| format!("write {}", path.display()))?;
    }
    Ok(())
}

fn read_json(file: &Path) -> BenchResult<Value> {
    let text = fs::read_to_string(file).with_context(|| format!("read {}", file.display()))?;
    serde_json::from_str(&text)
        .map_err(|error| BenchError::Setup(format!("failed to parse {}: {error}", file.display())))
}

/// Returns the file name and content of each chart.
fn render(results: &Value) -> BenchResult<Vec<(String, String)>> {
    let invalid = |key: &str| {
        BenchError::Setup(format!(
            "the results have no valid `{key}`; create them with `chart-data`"
        ))
    };
    let field = |key| results[key].as_str().ok_or_else(|| invalid(key));
    let mut notes = vec![
        "Bars show medians and whiskers the range. Each group has its own scale, which starts at zero.".to_owned(),
        format!("Version {}; {}; {}", field("version")?, field("machine")?, field("date")?),
    ];
    notes.extend(
        results["warning"]
            .as_str()
            .map(|reason| format!("UNRELIABLE: {reason}")),
    );
    let render_suite = |suite: &Suite| {
        let bars = (suite.bars)(&results[suite.name]).filter(|bars| !bars.is_empty());
        let mut groups: Vec<Group> = Vec::new();
        for (label, bar) in bars.ok_or_else(|| invalid(suite.name))? {
            match groups.iter_mut().find(|group| group.label == label) {
                Some(group) => group.bars.push(bar),
                None => groups.push(Group {
                    label,
                    bars: vec![bar],
                }),
            }
        }
        let chart = Chart {
            title: suite.title,
            unit: suite.unit,
            groups,
        };
        Ok((format!("{}.svg", suite.name), chart.render(&notes)))
    };
    SUITES.iter().map(render_suite).collect()
}

fn rate_bar(label: &str, rounds: &Value) -> Option<Bar> {
    let rates = rounds
        .as_array()?
        .iter()
        .map(|round| round["rate"].as_f64());
    let value = Spread::of(rates.collect::<Option<Vec<_>>>()?)?;
    Some(Bar {
        label: label.to_owned(),
        value: Some(value),
    })
}

fn with_fsync_mode(name: &Value, row: &Value) -> Option<String> {
    let suffix = if row["forcing"].as_bool()? {
        ""
    } else {
        ", no fsync"
    };
    Some(format!("{}{suffix}", name.as_str()?))
}

fn client_bars(results: &Value) -> Option<Vec<(String, Bar)>> {
    let bar = |row: &Value| {
        let group = format!("{} in flight", row["in_flight"].as_u64()?);
        Some((group, rate_bar(row["client"].as_str()?, &row["rounds"])?))
    };
    results["clients"].as_array()?.iter().map(bar).collect()
}

fn server_bars(results: &Value) -> Option<Vec<(String, Bar)>> {
    let rows = results["results"].as_array()?.iter();
    let bar = |row: &Value| {
        let group = with_fsync_mode(&row["workload"], row)?;
        Some((group, rate_bar(row["server"].as_str()?, &row["rounds"])?))
    };
    rows.filter(|row| row["server"] != ServerKind::Null.to_string())
        .map(bar)
        .collect()
}

fn recipe_bars(results: &Value) -> Option<Vec<(String, Bar)>> {
    let mut bars = Vec::new();
    for row in results["recipes"].as_array()? {
        for library in [OURS, CURATOR] {
            bars.push((
                with_fsync_mode(&row["work"], row)?,
                rate_bar(library, &row[library])?,
            ));
        }
    }
    Some(bars)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn bars_are_proportional_and_warnings_are_shown() {
        let rounds =
            |rates: &[u32]| Value::from_iter(rates.iter().map(|rate| json!({ "rate": rate })));
        let (slow, fast) = (rounds(&[10, 20, 40]), rounds(&[100]));
        let mut results = json!({
            "version": "1", "machine": "<m>", "date": "today", "warning": "busy",
            "clients": { "clients": [{ "client": "zk-client", "in_flight": 1, "rounds": fast }] },
            "locks": { "recipes": [{ "work": "mutex", "forcing": true, OURS: slow, CURATOR: fast }] },
            "server": { "results": [{ "workload": "get", "forcing": true, "server": "zk-server", "rounds": fast }] },
        });
        let charts = render(&results).unwrap();
        for expected in [
            r#"class="ours" width="60.0""#,
            r#"class="peer" width="300.0""#,
            "20.0 grants/s [10.0–40.0]",
            "&lt;m>",
            "UNRELIABLE: busy",
        ] {
            assert!(
                charts[1].1.contains(expected),
                "{expected}: {}",
                charts[1].1
            );
        }
        results["locks"] = json!({});
        assert!(
            render(&results)
                .unwrap_err()
                .to_string()
                .contains("`locks`")
        );
    }

    #[test]
    fn committed_charts_match_committed_results() {
        let docs = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs");
        let page = fs::read_to_string(docs.join("performance.md")).unwrap();
        let dir = docs.join("charts");
        if !dir.exists() {
            assert!(!page.contains("](charts/"), "docs/charts is missing");
            return;
        }
        let results = read_json(&dir.join("results.json")).unwrap();
        assert_eq!(
            results["warning"],
            Value::Null,
            "measure on an idle machine"
        );
        for (name, svg) in render(&results).unwrap() {
            let committed = fs::read_to_string(dir.join(&name)).unwrap();
            assert!(committed == svg, "{name} is stale; run `zk-bench charts`");
            assert!(
                page.contains(&format!("](charts/{name})")),
                "performance.md lacks {name}"
            );
        }
    }
}
