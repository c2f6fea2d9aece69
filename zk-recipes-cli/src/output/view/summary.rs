//! The description of a scheduled job or a partitioned group, which the console also shows.

use std::time::Duration;

use serde::Serialize;
use serde_json::{Value, json};
use zk_recipes::jobs::{JobStatus, RunOutcome, RunRecord, Timestamp};
use zk_recipes::partitions::{GroupStatus, Share};

use super::{View, escape_line};
use crate::inspect::label;
use crate::inspect::status::Status;

/// Every run starts slightly late, and this host's clock is not the ensemble's.
const OVERDUE_AFTER_SECONDS: i64 = 10;
/// The maximum number of names in a list.
const MAX_NAMES: usize = 5;

/// The status of the recipe at a path.
#[derive(Debug)]
pub(crate) struct RecipeStatus<'a>(pub(crate) &'a str, pub(crate) Status);

#[derive(Debug, Serialize)]
pub(crate) struct Summary {
    kind: &'static str,
    warnings: Vec<String>,
    facts: Vec<(&'static str, String)>,
    /// The runs of a job, or the members of a group.
    pub(crate) rows: Vec<Row>,
}

#[derive(Debug, Serialize)]
pub(crate) struct Row {
    state: &'static str,
    label: String,
    detail: String,
}

impl RecipeStatus<'_> {
    pub(crate) fn summary(&self) -> Summary {
        match &self.1 {
            Status::Job(job) => job_summary(job, Timestamp::now()),
            Status::Partitions(group) => group_summary(group),
        }
    }
}

impl View for RecipeStatus<'_> {
    fn text(&self) -> Vec<u8> {
        let summary = self.summary();
        let title = [&[summary.kind.to_owned()], &*summary.warnings].concat();
        let mut lines = vec![format!("{}: {}", self.0, title.join(", "))];
        let facts = summary.facts.iter();
        lines.extend(facts.map(|(name, value)| format!("  {name}: {value}")));
        let widths = summary.rows.iter().map(|row| row.label.len().min(24));
        let width = widths.max().unwrap_or(0);
        for row in summary.rows {
            lines.push(format!(
                "    {:11}  {:width$}  {}",
                row.state, row.label, row.detail
            ));
        }
        let lines = lines.iter().map(|line| escape_line(line.as_bytes()) + "\n");
        lines.collect::<String>().into_bytes()
    }

    fn json(&self) -> Value {
        let status = match &self.1 {
            Status::Job(job) => json!(job),
            Status::Partitions(group) => json!(group),
        };
        json!({ "path": self.0, "kind": self.summary().kind, "status": status })
    }
}

fn job_summary(job: &JobStatus, now: Timestamp) -> Summary {
    let is_overdue = |due: &Timestamp| due.duration_until(now).as_secs() >= OVERDUE_AFTER_SECONDS;
    let ended = job.history.iter().filter(|run| run.finished.is_some());
    let failures = ended
        .take_while(|it| it.outcome != RunOutcome::Succeeded)
        .count();
    let stuck = job
        .last_run()
        .filter(|it| job.last_run_holds_lock && it.finished.iter().any(is_overdue));
    let warnings = [
        (failures > 1).then(|| format!("last {failures} runs failed")),
        stuck.map(|it| {
            format!(
                "blocked by unfinished work on {}",
                label(it.replica.as_bytes())
            )
        }),
        job.is_paused.then(|| "paused".to_owned()),
        job.due()
            .filter(is_overdue)
            .map(|due| format!("overdue by {}", span(due, now))),
        job.replicas.is_empty().then(|| "no replicas".to_owned()),
    ];
    let relative = |time: Timestamp| match time > now {
        true => format!("{time:.0}, in {}", span(now, time)),
        false => format!("{time:.0}, {} ago", span(time, now)),
    };
    let times = [
        ("next run", Some(job.next_run)),
        ("next retry", job.retry_at),
        ("trigger waiting since", job.triggered),
        ("last success", job.last_success),
    ];
    let mut facts = vec![("schedule", label(job.schedule.as_bytes()))];
    facts.extend(
        times
            .iter()
            .filter_map(|&(name, time)| Some((name, relative(time?)))),
    );
    facts.push(("replicas", list(&job.replicas)));
    facts.push(("recent runs", job.history.len().to_string()));
    Summary {
        kind: "scheduled job",
        warnings: warnings.into_iter().flatten().collect(),
        facts,
        rows: job.history.iter().map(|run| run_row(run, now)).collect(),
    }
}

fn run_row(run: &RunRecord, now: Timestamp) -> Row {
    let time = span(run.started, run.finished.unwrap_or(now));
    let (state, end) = match &run.outcome {
        RunOutcome::Running => ("running", format!(", {time} so far")),
        RunOutcome::Succeeded => ("succeeded", format!(", took {time}")),
        RunOutcome::Failed(error) => ("failed", format!(": {}", label(error.as_bytes()))),
        RunOutcome::TimedOut => ("timed out", format!(", after {time}")),
        _ => ("interrupted", String::new()),
    };
    let cause = if run.is_triggered { ", triggered" } else { "" };
    let attempt = (run.attempt > 1).then(|| format!(", attempt {}", run.attempt));
    let detail = format!(
        "{:.0}{cause}{}{end}",
        run.scheduled,
        attempt.unwrap_or_default()
    );
    let label = label(run.replica.as_bytes());
    Row {
        state,
        label,
        detail,
    }
}

fn group_summary(group: &GroupStatus) -> Summary {
    let (mut failing, mut moved) = (Vec::new(), Vec::new());
    for share in &group.shares {
        let (id, errors, homes) = (&share.member, share.failing.iter(), share.borrowed.iter());
        failing.extend(errors.map(|(name, error)| format!("{name} on {id} ({error})")));
        moved.extend(homes.map(|(name, home)| format!("{name} ({home} to {id})")));
    }
    let source = if group.has_stored_set {
        " (stored set)"
    } else {
        ""
    };
    let mut summary = Summary {
        kind: "partitioned group",
        warnings: Vec::new(),
        facts: vec![("partitions", format!("{}{source}", group.partitions))],
        rows: group.shares.iter().map(|it| share_row(group, it)).collect(),
    };
    for (problem, names) in [
        ("unowned", &group.unowned),
        ("failing", &failing),
        ("moved after failing", &moved),
    ] {
        if !names.is_empty() {
            summary.warnings.push(format!("{} {problem}", names.len()));
            summary.facts.push((problem, list(names)));
        }
    }
    summary
        .facts
        .push(("members", group.shares.len().to_string()));
    // The console shows only the first rows.
    summary.rows.sort_by_key(|row| row.state == "live");
    summary
}

fn share_row(group: &GroupStatus, share: &Share) -> Row {
    let homes = group.shares.iter().flat_map(|it| it.borrowed.values());
    let lent = homes.filter(|home| **home == share.member).count();
    let is_unowned = |name: &&String| group.unowned.binary_search(name).is_ok();
    let mut detail = format!("{} assigned", share.partitions.len());
    for (count, what) in [
        (share.borrowed.len(), "taken over"),
        (
            share.partitions.iter().filter(is_unowned).count(),
            "not running",
        ),
        (share.failing.len(), "failing"),
        (lent, "moved away after failing"),
    ] {
        detail.extend((count > 0).then(|| format!(", {count} {what}")));
    }
    let state = match share.is_live {
        true if lent + share.failing.len() > 0 => "degraded",
        true => "live",
        false => "absent",
    };
    let label = label(share.member.as_bytes());
    Row {
        state,
        label,
        detail,
    }
}

fn list(names: &[String]) -> String {
    let first = names.iter().take(MAX_NAMES).map(|it| label(it.as_bytes()));
    let first = Vec::from_iter(first).join(", ");
    match names.len() {
        0 => "none".to_owned(),
        1..=MAX_NAMES => first,
        count => format!("{first} and {} more", count - MAX_NAMES),
    }
}

/// Formats the time from `start` to `end` in whole seconds, unless it is shorter than one.
fn span(start: Timestamp, end: Timestamp) -> String {
    let time = Duration::try_from(start.duration_until(end)).unwrap_or_default();
    match time.as_secs() {
        0 => format!("{}ms", time.as_millis()),
        seconds => humantime::format_duration(Duration::from_secs(seconds)).to_string(),
    }
}
