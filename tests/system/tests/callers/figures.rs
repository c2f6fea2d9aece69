//! What a row measures, its text form, and when a kind of caller is clearly worse off.

use std::fmt::Write as _;
use std::time::Duration;

/// The loss of served calls that fails a row.
const LOSS_PERCENT: usize = 15;
/// A wait fails a row if it doubles, and grows by more than this.
const MEDIAN_SLACK_MS: u128 = 50;
const LONGEST_SLACK_MS: u128 = 200;

/// The heading of the columns in [`RowFigures::table`].
pub(crate) const COLUMNS: &str = "#                calls  served  share    rate  median longest";

#[derive(Debug)]
pub(crate) struct RowFigures {
    pub(crate) window: Duration,
    /// The transactions during the window.
    pub(crate) transactions: i64,
    /// `None` unless the recipe is a queue.
    pub(crate) peak_items: Option<i32>,
    pub(crate) kinds: Vec<KindFigures>,
}

/// The calls of one kind that have started in the window.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct KindFigures {
    pub(crate) name: String,
    pub(crate) calls: usize,
    pub(crate) served: usize,
    /// The waits leave out the calls that have timed out, and are `None` if all have.
    pub(crate) median_ms: Option<u128>,
    pub(crate) longest_ms: Option<u128>,
}

impl RowFigures {
    /// Returns a line for the row, and an indented one for each kind.
    pub(crate) fn table(&self, name: &str) -> String {
        let grants: usize = self.kinds.iter().map(|kind| kind.served).sum();
        let per_grant = self.transactions as f64 / grants.max(1) as f64;
        let mut table = format!("{name}: {per_grant:.1} transactions per grant");
        if let Some(peak) = self.peak_items {
            write!(table, ", up to {peak} items").unwrap();
        }
        table.push('\n');
        for kind in &self.kinds {
            table += &kind.line(self.window);
        }
        table
    }
}

impl KindFigures {
    fn line(&self, window: Duration) -> String {
        let Self {
            name,
            calls,
            served,
            ..
        } = self;
        let share = 100 * served / calls.max(&1);
        let rate = *served as f64 / window.as_secs_f64();
        let [median, longest] = [self.median_ms, self.longest_ms]
            .map(|wait| wait.map_or_else(|| "-".to_owned(), |wait| wait.to_string()));
        format!("  {name:<12}{calls:>8}{served:>8}{share:>6}%{rate:>8.1}{median:>8}{longest:>8}\n")
    }

    /// Reads a line of a [table](RowFigures::table).
    pub(crate) fn parse(line: &str) -> Option<Self> {
        let fields: Vec<_> = line.split_whitespace().collect();
        let [name, calls, served, _share, _rate, median, longest] = fields[..] else {
            return None;
        };
        let wait = |field: &str| match field {
            "-" => Some(None),
            millis => millis.parse().ok().map(Some),
        };
        Some(Self {
            name: name.to_owned(),
            calls: calls.parse().ok()?,
            served: served.parse().ok()?,
            median_ms: wait(median)?,
            longest_ms: wait(longest)?,
        })
    }

    /// Describes each way in which these callers are clearly worse off than `before`.
    pub(crate) fn losses(&self, before: &Self) -> Vec<String> {
        let name = &self.name;
        let mut losses = Vec::new();
        let lost = before.served.saturating_sub(self.served);
        if lost > 0 && 100 * lost >= LOSS_PERCENT * before.served {
            let (now, before) = (self.served, before.served);
            losses.push(format!(
                "{name}: {now} calls are served, down from {before}"
            ));
        }
        let waits = [
            ("median", self.median_ms, before.median_ms, MEDIAN_SLACK_MS),
            (
                "longest",
                self.longest_ms,
                before.longest_ms,
                LONGEST_SLACK_MS,
            ),
        ];
        for (which, now, before, slack) in waits {
            if let Some((now, before)) = now.zip(before)
                && now >= 2 * before
                && now > before + slack
            {
                losses.push(format!(
                    "{name}: the {which} wait is {now} ms, up from {before}"
                ));
            }
        }
        losses
    }
}

fn figures(served: usize, median_ms: u128, longest_ms: u128) -> KindFigures {
    KindFigures {
        name: "job".to_owned(),
        calls: 100,
        served,
        median_ms: (served > 0).then_some(median_ms),
        longest_ms: (served > 0).then_some(longest_ms),
    }
}

#[test]
fn only_clear_losses_fail_a_row() {
    for (before, at_limit, beyond) in [
        (figures(100, 9, 9), figures(86, 9, 9), figures(85, 9, 9)),
        (figures(1, 9, 9), figures(1, 9, 9), figures(0, 0, 0)),
        (figures(9, 9, 99), figures(9, 59, 99), figures(9, 60, 99)),
        (
            figures(9, 90, 999),
            figures(9, 179, 999),
            figures(9, 180, 999),
        ),
        (figures(9, 9, 99), figures(9, 9, 299), figures(9, 9, 300)),
        (figures(9, 9, 400), figures(9, 9, 799), figures(9, 9, 800)),
    ] {
        assert_eq!(at_limit.losses(&before), [""; 0]);
        assert_eq!(beyond.losses(&before).len(), 1, "{beyond:?}");
        assert_eq!(before.losses(&beyond), [""; 0]);
    }
    assert_eq!(figures(0, 0, 0).losses(&figures(0, 0, 0)), [""; 0]);
}

#[test]
fn line_reads_back_as_its_figures() {
    for kind in [figures(0, 0, 0), figures(80, 12, 3_456)] {
        let line = kind.line(Duration::from_secs(8));
        assert_eq!(KindFigures::parse(&line), Some(kind));
    }
}
