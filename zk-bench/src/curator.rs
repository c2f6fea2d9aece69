//! `locks`, `leader` and `queue`: measure recipes of `zk-recipes` and of Apache Curator 5.4, in turn, on one server.
//!
//! Each client library runs in a process of its own, which stays for the whole measurement, so that Java compiles once. The load
//! is the same for both: [`recipes`](crate::recipes) and `zk-bench/java/CuratorLoad.java`. `leader` also measures [raw
//! operations](crate::ends): what they miss of a goal is the server's own time, and no client library can reach it.

use std::io::{BufRead as _, BufReader, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::time::Duration;

use indicatif::ProgressBar;
use serde_json::{Value, json};
use testkit::java;

use crate::elections::End;
use crate::ends;
use crate::failure::{Failure, Outcome, Tried};
use crate::goals::Verdict;
use crate::procfs;
use crate::recipes::{Load, Recipe, SESSION_TIMEOUT};
use crate::sample::Spread;
use crate::server::{Forcing, Kind, Programs, Server};
use crate::table::{self, Table};
use crate::warm_up;
use crate::workload::Span;

const OURS: &str = "zk-recipes";
const CURATOR: &str = "Curator 5.4";
const RAW: &str = "raw operations";

/// A name, a recipe, and the number of those who want to have it.
pub(crate) type Work = (&'static str, Recipe, usize);

/// What `locks` measures.
pub(crate) const LOCKS: &[Work] = &[
    ("mutex, alone", Recipe::Mutex, 1),
    ("mutex, 8 contenders", Recipe::Mutex, 8),
    ("mutex, 32 contenders", Recipe::Mutex, 32),
    ("semaphore, 3 leases for 8", Recipe::Semaphore(3), 8),
];

/// What `leader` measures.
pub(crate) const ELECTIONS: &[Work] = &[
    ("leader closes, 2 latches", Recipe::Latch(End::Closes), 2),
    ("leader closes, 8 latches", Recipe::Latch(End::Closes), 8),
    ("leader dies, 2 latches", Recipe::Latch(End::Dies), 2),
    ("leader dies, 8 latches", Recipe::Latch(End::Dies), 8),
];

/// What `queue` measures.
pub(crate) const QUEUES: &[Work] = &[
    ("put, 1 producer", Recipe::Put(1000), 1),
    ("put, 8 producers", Recipe::Put(250), 8),
    ("take 500 items, 1 consumer", Recipe::Take(500), 1),
    ("take 500 items, 8 consumers", Recipe::Take(500), 8),
];

/// What to measure.
pub(crate) struct Plan {
    pub(crate) works: &'static [Work],
    pub(crate) rounds: usize,
    pub(crate) kinds: Vec<Kind>,
    pub(crate) span: Span,
}

/// Both libraries at one work on one server, and raw operations if it is an election; their figures by round.
pub(crate) struct Row {
    kind: Kind,
    forcing: Forcing,
    work: Work,
    ours: Vec<Value>,
    curator: Vec<Value>,
    raw: Vec<Value>,
}

/// Runs each work with both libraries on each server, forcing on and off.
pub(crate) fn run(
    plan: &Plan,
    programs: &Programs,
    dir: &Path,
    bar: &ProgressBar,
) -> Outcome<Vec<Row>> {
    let jars = curator_jars()?;
    programs.require(&plan.kinds)?;
    let scratch = tempfile::Builder::new().prefix("curator-").tempdir_in(dir);
    let scratch = scratch.tried(|| format!("create a directory in {}", dir.display()))?;
    let mut curator = start_curator(&jars, scratch.path())?;
    let mut ours = Contenders::start(
        Command::new(std::env::current_exe().tried(|| "find this program".into())?).arg("recipes"),
    )?;
    let modes = [Forcing::On, Forcing::Off];
    let steps = plan.kinds.len() * modes.len() * plan.works.len() * (plan.rounds + 1);
    bar.set_length(steps as u64);
    let mut rows = Vec::new();
    for (at, (kind, forcing)) in plan
        .kinds
        .iter()
        .flat_map(|kind| modes.map(|forcing| (*kind, forcing)))
        .enumerate()
    {
        let data = scratch.path().join(format!("server-{at}"));
        let (server, _) = Server::start(kind, programs, &data, forcing)?;
        let load = |(_, recipe, contenders), span| Load {
            server: server.target().addr.to_string(),
            path: format!("/zk-bench-{:016x}", fastrand::u64(..)),
            recipe,
            contenders,
            span,
        };
        let first = rows.len();
        bar.set_message(format!("{kind}, {forcing}: warming up"));
        let warm = |contenders: &mut Contenders, name, work: Work, minimum| {
            let what = format!("{name} on {kind}, {forcing}, {}", work.0);
            warm_up::until_stable(what, minimum, || {
                let figures = contenders.run(&load(work, warm_up::STEP))?;
                let rate = figures["rate"].as_f64();
                rate.ok_or_else(|| Failure::Missing(format!("{name} reported no rate")))
            })
        };
        // Elections alone are too few for Java to compile the client and the server.
        let mutex = ("mutex", Recipe::Mutex, 8);
        warm(&mut curator, "Curator", mutex, warm_up::JVM_MINIMUM)?;
        for &work in plan.works {
            warm(&mut curator, "Curator", work, Duration::ZERO)?;
            warm(&mut ours, "zk-recipes", work, Duration::ZERO)?;
            bar.inc(1);
            rows.push(Row {
                kind,
                forcing,
                work,
                ours: Vec::new(),
                curator: Vec::new(),
                raw: Vec::new(),
            });
        }
        for round in 0..plan.rounds {
            for row in &mut rows[first..] {
                bar.set_message(format!("{kind}, {forcing}: round {}", round + 1));
                let mut turns = [(&mut ours, &mut row.ours), (&mut curator, &mut row.curator)];
                if round % 2 == 1 {
                    turns.reverse();
                }
                for (at, (contenders, figures)) in turns.into_iter().enumerate() {
                    if let (1, (_, Recipe::Latch(end), participants)) = (at, row.work) {
                        let path = load(row.work, plan.span).path;
                        let addr = server.target().addr;
                        let took = ends::run(addr, &path, end, participants, plan.span)?;
                        row.raw.push(json!({
                            "p50_us": took.map(|took| took.p50),
                            "p99_us": took.map(|took| took.p99),
                        }));
                    }
                    figures.push(contenders.run(&load(row.work, plan.span))?);
                }
                bar.inc(1);
            }
        }
        server.kill();
    }
    Ok(rows)
}

/// A process that runs loads.
pub(crate) struct Contenders {
    child: Child,
    loads: ChildStdin,
    figures: BufReader<ChildStdout>,
}

impl Contenders {
    pub(crate) fn start(command: &mut Command) -> Outcome<Self> {
        let mut child = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .tried(|| format!("start {command:?}"))?;
        let pipes = child.stdin.take().zip(child.stdout.take());
        let (loads, figures) = pipes.expect("both are pipes");
        Ok(Self {
            child,
            loads,
            figures: BufReader::new(figures),
        })
    }

    pub(crate) fn run(&mut self, load: &Load) -> Outcome<Value> {
        let mut line = String::new();
        writeln!(self.loads, "{load}")
            .and_then(|()| self.figures.read_line(&mut line))
            .tried(|| format!("have a process run `{load}`"))?;
        // It has said on standard error why it ended.
        serde_json::from_str(&line)
            .map_err(|_| Failure::Deviation(format!("no figures for `{load}`")))
    }
}

impl Drop for Contenders {
    fn drop(&mut self) {
        // One that has ended by itself needs no end.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// What Curator takes to run, or what to install.
pub(crate) fn curator_jars() -> Outcome<Vec<PathBuf>> {
    let jars = ["curator-recipes.jar", "slf4j-nop.jar"];
    java::compiler()
        .and_then(|_| java::debian_jars(&jars, "libcurator-recipes-java"))
        .map_err(|why| Failure::Missing(format!("Apache Curator cannot run: {why}")))
}

pub(crate) fn start_curator(jars: &[PathBuf], dir: &Path) -> Outcome<Contenders> {
    let source = dir.join("CuratorLoad.java");
    std::fs::write(&source, include_str!("../java/CuratorLoad.java"))
        .tried(|| format!("write {}", source.display()))?;
    java::compile(&source, jars, dir).map_err(Failure::Missing)?;
    let class_path = [jars, &[dir.to_owned()]].concat();
    let java = java::runtime().map_err(Failure::Missing)?;
    let mut command = Command::new(java);
    Contenders::start(command.args(["-cp", &java::class_path(&class_path), "CuratorLoad"]))
}

/// CPU of the process for each grant, in microseconds.
fn cpu_us(figures: &Value) -> Option<f64> {
    let rate = figures["rate"].as_f64().filter(|rate| *rate > 0.0)?;
    Some(figures["cores"].as_f64()? * 1e6 / rate)
}

impl Row {
    /// Ours, Curator's, and that of raw operations.
    fn all(&self, figure: impl Fn(&Value) -> Option<f64>) -> [Option<Spread>; 3] {
        let all = [&self.ours, &self.curator, &self.raw];
        all.map(|rounds| Spread::of(rounds.iter().filter_map(&figure)))
    }

    /// Ours as a multiple of Curator's.
    fn ratio(&self, figure: impl Fn(&Value) -> Option<f64>) -> Option<f64> {
        let [ours, curator, _] = self.all(figure);
        Some(ours?.median / curator?.median)
    }

    /// The hand-over of raw operations as a multiple of Curator's: nobody can have less on this server.
    fn floor(&self) -> Option<f64> {
        let [_, curator, raw] = self.all(|figures| figures["p50_us"].as_f64());
        Some(raw?.median / curator?.median)
    }

    /// Leaders are given time, so only how long an election takes says something.
    fn is_election(&self) -> bool {
        matches!(self.work.1, Recipe::Latch(_))
    }

    /// What is aimed at: name, value, whether it must be greater, and the bound, if there is one.
    fn goals(&self) -> Vec<(&'static str, Option<f64>, bool, Option<f64>)> {
        let mut goals = Vec::new();
        match (self.work.1, self.work.2) {
            (Recipe::Latch(end), _) => {
                let p50 = self.ratio(|figures| figures["p50_us"].as_f64());
                let must = (end == End::Closes).then_some(0.3);
                return vec![("hand-over p50 / Curator's", p50, false, must)];
            }
            (Recipe::Mutex, 1) => {}
            (Recipe::Mutex, _) => {
                let p50 = self.ratio(|figures| figures["p50_us"].as_f64());
                goals.push(("hand-over p50 / Curator's", p50, false, Some(0.7)));
            }
            (Recipe::Semaphore(_) | Recipe::Take(_), _) => {
                let rate = self.ratio(|figures| figures["rate"].as_f64());
                goals.push(("rate / Curator's", rate, true, Some(4.0)));
            }
            (Recipe::Put(_) | Recipe::Cache, _) => {
                let rate = self.ratio(|figures| figures["rate"].as_f64());
                goals.push(("rate / Curator's", rate, true, None));
            }
        }
        let cpu = self.ratio(cpu_us);
        goals.push(("client CPU / Curator's", cpu, false, Some(1.0 / 3.0)));
        goals
    }
}

/// The figures, and the goals.
pub(crate) fn text(rows: &[Row]) -> String {
    let mut lines = Table::new(&[
        "server",
        "work",
        "client",
        "grants or items/s",
        "hand-over p50 us",
        "p99 us",
        "client CPU us each",
    ]);
    let mut heading = vec!["server", "work", "goal", "value", "must", "verdict"];
    if rows.iter().any(Row::is_election) {
        heading.extend([RAW, "their verdict"]);
    }
    let mut goals = Table::new(&heading);
    for row in rows {
        let server = format!("{}, {}", row.kind, row.forcing);
        let [rate, p50, p99] =
            ["rate", "p50_us", "p99_us"].map(|field| row.all(|figures| figures[field].as_f64()));
        let measured = |all: [Option<Spread>; 3]| all.map(|one| one.filter(|_| !row.is_election()));
        let (rate, cpu) = (measured(rate), measured(row.all(cpu_us)));
        let clients = [OURS, CURATOR, RAW].into_iter().enumerate();
        for (at, client) in clients.take(if row.is_election() { 3 } else { 2 }) {
            lines.row(vec![
                server.clone(),
                row.work.0.to_owned(),
                client.to_owned(),
                table::spread(rate[at]),
                table::spread(p50[at]),
                table::spread(p99[at]),
                table::spread(cpu[at]),
            ]);
        }
        for (goal, value, rises, must) in row.goals() {
            let verdict = |value: Option<f64>| {
                let judged = value.filter(|_| must.is_some());
                let verdict = judged.map(|value| Verdict::of(value, rises, must, None));
                verdict.map_or("-", |verdict| verdict.text(false))
            };
            let mut cells = vec![
                server.clone(),
                row.work.0.to_owned(),
                goal.to_owned(),
                table::optional(value),
                table::optional(must),
                verdict(value).to_owned(),
            ];
            if row.is_election() {
                let floor = row.floor();
                cells.extend([table::optional(floor), verdict(floor).to_owned()]);
            }
            goals.row(cells);
        }
    }
    format!(
        "{}, load {}, {} rounds, session timeout {:?}\n\n{}\n{}",
        procfs::machine(),
        procfs::load_average(),
        rows.first().map_or(0, |row| row.ours.len()),
        SESSION_TIMEOUT,
        lines.text(),
        goals.text()
    )
}

/// Everything, each round by itself.
pub(crate) fn json(rows: &[Row]) -> Value {
    let rows = rows.iter().map(|row| {
        let mut measured = json!({
            "server": row.kind.to_string(),
            "forcing": row.forcing == Forcing::On,
            "work": row.work.0,
            OURS: row.ours,
            CURATOR: row.curator,
        });
        if row.is_election() {
            measured[RAW] = json!(row.raw);
        }
        measured
    });
    json!({ "machine": procfs::machine(), "load": procfs::load_average(), "recipes": rows.collect::<Vec<_>>() })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// With 40 us for raw operations.
    fn election(end: End, ours: [f64; 3], curator: [f64; 3]) -> Row {
        let rounds = |p50s: [f64; 3]| {
            let figures =
                |p50| json!({ "rate": 40.0, "p50_us": p50, "p99_us": 900.0, "cores": 0.1 });
            p50s.map(figures).to_vec()
        };
        Row {
            kind: Kind::Ours,
            forcing: Forcing::Off,
            work: ("an election", Recipe::Latch(end), 2),
            ours: rounds(ours),
            curator: rounds(curator),
            raw: rounds([40.0, 1.0, 7_000.0]),
        }
    }

    /// The cells of the only goal: value, must and verdict, then value and verdict of raw operations.
    fn judged(row: Row) -> Vec<String> {
        let text = text(&[row]);
        let line = text.lines().find(|line| line.contains("hand-over p50 / "));
        let cells = line.unwrap().trim_matches('|').split('|');
        cells.skip(3).map(|cell| cell.trim().to_owned()).collect()
    }

    #[test]
    fn a_latch_that_closes_is_judged_by_the_medians_of_the_rounds() {
        let curator = [200.0, 100.0, 9_000.0];
        let met = election(End::Closes, [60.0, 5_000.0, 10.0], curator);
        assert_eq!(judged(met), ["0.30", "0.30", "must", "0.20", "must"]);
        let missed = election(End::Closes, [62.0, 5_000.0, 10.0], curator);
        assert_eq!(judged(missed), ["0.31", "0.30", "SHORT", "0.20", "must"]);
    }

    #[test]
    fn a_goal_that_the_server_alone_misses_is_told_from_one_that_we_miss() {
        let row = election(End::Closes, [50.0; 3], [100.0; 3]);
        assert_eq!(judged(row), ["0.50", "0.30", "SHORT", "0.40", "SHORT"]);
    }

    #[test]
    fn a_leader_that_dies_is_compared_without_a_limit() {
        let row = election(End::Dies, [150.0; 3], [100.0; 3]);
        assert_eq!(judged(row), ["1.50", "-", "-", "0.40", "-"]);
    }

    #[test]
    fn an_election_without_a_hand_over_has_no_verdict() {
        let mut row = election(End::Closes, [1.0; 3], [1.0; 3]);
        row.ours = vec![json!({ "rate": 0.0, "p50_us": null, "p99_us": null, "cores": 0.1 })];
        assert_eq!(judged(row), ["-", "0.30", "-", "40.0", "SHORT"]);
    }
}
