//! The description of a scheduled job or a partitioned group, which the console also shows.

use std::time::Duration;

use serde::Serialize;
use serde_json::{Value, json};
use zk_recipes::jobs::{JobStatus, RunOutcome, RunRecord, Skip, Timestamp};
use zk_recipes::partitions::{GroupStatus, MemberState, Share};

use super::{View, escape_line, with_optional};
use crate::failure::Failure;
use crate::inspect::label;
use crate::inspect::status::Status;

/// Every run starts slightly late, and this host's clock is not the ensemble's.
const OVERDUE_AFTER_SECONDS: i64 = 10;
/// The maximum number of names in a list.
const MAX_NAMES: usize = 5;

/// The status of the recipe at a path.
#[derive(Debug)]
pub(crate) struct RecipeStatus<'a>(pub(crate) &'a str, pub(crate) Status);

#[derive(Debug)]
pub(crate) struct Summary {
    pub(crate) kind: &'static str,
    pub(crate) warnings: Vec<String>,
    pub(crate) facts: Vec<(&'static str, String)>,
    /// The runs of a job, or the members of a group.
    pub(crate) rows: Vec<Row>,
}

#[derive(Debug, Serialize)]
pub(crate) struct Row {
    state: &'static str,
    label: String,
    detail: String,
}

impl Summary {
    fn title(&self, path: &str) -> String {
        let parts = [&[self.kind.to_owned()], &*self.warnings].concat();
        format!("{path}: {}", parts.join(", "))
    }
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
        let mut lines = vec![summary.title(self.0)];
        let facts = summary.facts.iter();
        lines.extend(facts.map(|(name, value)| format!("  {name}: {value}")));
        let widths = summary.rows.iter().map(|row| row.label.len().min(24));
        let width = widths.max().unwrap_or(0);
        for row in summary.rows {
            lines.push(format!(
                "    {:12} {:width$}  {}",
                row.state, row.label, row.detail
            ));
        }
        escape_lines(&lines)
    }

    fn json(&self) -> Value {
        let status = match &self.1 {
            Status::Job(job) => json!(job),
            Status::Partitions(group) => json!(group),
        };
        json!({ "path": self.0, "kind": self.summary().kind, "status": status })
    }
}

/// The jobs and groups among the children of a node.
#[derive(Debug)]
pub(crate) struct RecipeList<'a> {
    pub(crate) path: &'a str,
    pub(crate) recipes: Vec<Result<RecipeStatus<'a>, Failure>>,
    /// The number of other children.
    pub(crate) others: usize,
}

impl View for RecipeList<'_> {
    fn text(&self) -> Vec<u8> {
        let lines = self.recipes.iter().map(|recipe| match recipe {
            Ok(recipe) => recipe.summary().title(recipe.0),
            Err(failure) => failure.message().to_owned(),
        });
        let others =
            (self.others > 0).then(|| format!("other children, not searched: {}", self.others));
        escape_lines(&lines.chain(others).collect::<Vec<_>>())
    }

    fn json(&self) -> Value {
        let recipes = self.recipes.iter().map(|recipe| match recipe {
            Ok(recipe) => recipe.json(),
            Err(failure) => json!({ "error": failure.message() }),
        });
        json!({ "path": self.path, "recipes": recipes.collect::<Value>(), "omitted": self.others })
    }
}

/// The status of a job that had `due` periods when it was resumed.
#[derive(Debug)]
pub(crate) struct Resumed<'a> {
    pub(crate) due: usize,
    pub(crate) text: String,
    pub(crate) status: RecipeStatus<'a>,
}

impl View for Resumed<'_> {
    fn text(&self) -> Vec<u8> {
        [self.text.as_bytes(), &self.status.text()].join(&b'\n')
    }

    fn json(&self) -> Value {
        with_optional(self.status.json(), "due", Some(self.due.into()))
    }
}

/// The path of a group, and the names in its stored set.
#[derive(Debug)]
pub(crate) struct StoredSet<'a>(pub(crate) &'a str, pub(crate) Vec<String>);

impl View for StoredSet<'_> {
    fn text(&self) -> Vec<u8> {
        escape_lines(&self.1)
    }

    fn json(&self) -> Value {
        json!({ "path": self.0, "partitions": self.1 })
    }
}

/// How many of the requested names were added to a stored set, or removed from it.
#[derive(Debug)]
pub(crate) struct SetChange<'a> {
    pub(crate) path: &'a str,
    pub(crate) verb: &'static str,
    pub(crate) changed: usize,
    pub(crate) requested: usize,
}

impl View for SetChange<'_> {
    fn text(&self) -> Vec<u8> {
        format!("{} {} of {}\n", self.verb, self.changed, self.requested).into_bytes()
    }

    fn json(&self) -> Value {
        json!({ "path": self.path, self.verb: self.changed })
    }
}

fn escape_lines(lines: &[String]) -> Vec<u8> {
    let lines = lines.iter().map(|line| escape_line(line.as_bytes()) + "\n");
    lines.collect::<String>().into_bytes()
}

fn job_summary(job: &JobStatus, now: Timestamp) -> Summary {
    let is_overdue = |due: &Timestamp| due.duration_until(now).as_secs() >= OVERDUE_AFTER_SECONDS;
    let ended = job.history.iter().filter(|run| run.finished.is_some());
    let failures = ended
        .take_while(|run| run.outcome != RunOutcome::Succeeded)
        .filter(|run| run.outcome != RunOutcome::Interrupted)
        .count();
    let stuck = job
        .last_run()
        .filter(|run| job.last_run_holds_lock && run.finished.iter().any(is_overdue));
    let warnings = [
        (failures > 1).then(|| format!("last {failures} runs failed")),
        (job.failed_periods > 1).then(|| format!("gave up on {} periods", job.failed_periods)),
        stuck.map(|run| {
            format!(
                "blocked by unfinished work on {}",
                label(run.replica.as_bytes())
            )
        }),
        job.paused_since.map(|_| "paused".to_owned()),
        job.due()
            .filter(is_overdue)
            .map(|due| format!("overdue by {}", span(due, now))),
        job.replicas.is_empty().then(|| "no replicas".to_owned()),
    ];
    let relative = |time: Timestamp| {
        if time > now {
            format!("{time:.0}, in {}", span(now, time))
        } else {
            format!("{time:.0}, {} ago", span(time, now))
        }
    };
    let start = |time: Timestamp| match job.paused_since {
        None => relative(time),
        Some(_) if time > now => "not until resumed".to_owned(),
        Some(_) => format!("not until resumed; due since {time:.0}"),
    };
    let waiting = |time| match job.pending {
        Some(pending) => format!(
            "{}, behind the unfinished run for {pending:.0}",
            relative(time)
        ),
        None => relative(time),
    };
    let skip = |skip: Skip| {
        format!(
            "{}, from the run for {:.0}, because {}",
            relative(skip.time),
            skip.from,
            skip.reason
        )
    };
    let schedule = job
        .schedule
        .as_deref()
        .unwrap_or("unknown until a replica starts");
    let facts = [
        ("schedule", Some(label(schedule.as_bytes()))),
        ("paused since", job.paused_since.map(relative)),
        ("next run", job.next_run.map(start)),
        ("next retry", job.retry_at.map(start)),
        ("trigger waiting since", job.triggered.map(waiting)),
        ("last success", job.last_success.map(relative)),
        ("last skip", job.last_skip.map(skip)),
    ];
    let mut facts: Vec<_> = facts
        .into_iter()
        .filter_map(|(name, text)| Some((name, text?)))
        .collect();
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
        RunOutcome::Crashed => ("crashed", ", or lost its session".to_owned()),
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
    let mut failing = Vec::new();
    let mut moved = Vec::new();
    let mut held_up = Vec::new();
    let mut duplicates = Vec::new();
    for share in &group.shares {
        let id = &share.member;
        for (name, error) in &share.failing {
            failing.push(format!("{name} on {id} ({error})"));
        }
        for (name, home) in &share.borrowed {
            moved.push(format!("{name} ({home} to {id})"));
        }
        if share.state == MemberState::CrashLoop {
            held_up.extend(
                share
                    .partitions
                    .iter()
                    .map(|name| format!("{name} on {id}")),
            );
        }
        for process in &share.duplicates {
            duplicates.push(format!("{id} ({process} stands by)"));
        }
    }
    let members = |state| -> Vec<String> {
        let shares = group.shares.iter().filter(|share| share.state == state);
        shares.map(|share| share.member.clone()).collect()
    };
    let (partitions, wrong_source) = if group.has_stored_set {
        (
            format!("{} (stored set)", group.partitions),
            "not using the stored set",
        )
    } else {
        (group.partitions.to_string(), "waiting for a stored set")
    };
    let present = group.shares.iter().filter(|share| share.is_present).count();
    let mut summary = Summary {
        kind: "partitioned group",
        warnings: Vec::new(),
        facts: vec![("partitions", partitions)],
        rows: group
            .shares
            .iter()
            .map(|share| share_row(group, share))
            .collect(),
    };
    if present == 0 {
        summary.warnings.push("no members".to_owned());
    }
    for (problem, names) in [
        ("unowned", &group.unowned),
        ("failing", &failing),
        ("moved after failing", &moved),
        ("in a crash loop", &members(MemberState::CrashLoop)),
        ("held up by a crash loop", &held_up),
        ("with a duplicate id", &duplicates),
        (wrong_source, &members(MemberState::WrongSource)),
    ] {
        if !names.is_empty() {
            summary.warnings.push(format!("{} {problem}", names.len()));
            summary.facts.push((problem, list(names)));
        }
    }
    summary.facts.push(("members", present.to_string()));
    // The console shows only the first rows.
    summary.rows.sort_by_key(|row| row.state == "live");
    summary
}

fn share_row(group: &GroupStatus, share: &Share) -> Row {
    let homes = group
        .shares
        .iter()
        .flat_map(|share| share.borrowed.values());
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
        (share.duplicates.len(), "more with this id"),
    ] {
        detail.extend((count > 0).then(|| format!(", {count} {what}")));
    }
    if share.state == MemberState::CrashLoop && !share.is_present {
        detail += "; down";
    }
    let state = match share.state {
        MemberState::CrashLoop => "crash loop",
        MemberState::WrongSource => "wrong source",
        _ if !share.duplicates.is_empty() => "duplicate",
        MemberState::Live if lent + share.failing.len() > 0 => "degraded",
        MemberState::Live => "live",
        MemberState::Joining => "joining",
        _ => "absent",
    };
    let label = label(share.member.as_bytes());
    Row {
        state,
        label,
        detail,
    }
}

fn list(names: &[String]) -> String {
    let first = names
        .iter()
        .take(MAX_NAMES)
        .map(|name| label(name.as_bytes()));
    let first = first.collect::<Vec<_>>().join(", ");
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
        _ => super::timestamp::whole_seconds(time),
    }
}
