//! `compare --members 3`: ensembles of processes, of `zk-server` and of Apache ZooKeeper in turn: how long they take to start, how many nodes they
//! create in a second, how long one write takes, how long none is possible when the leader is killed, and how a member [joins](crate::joins).

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::Path;
use std::time::{Duration, Instant};

use indicatif::ProgressBar;
use serde_json::{Value, json};
use tempfile::TempDir;
use zk_client::Client;
use zk_client::retry::RetryForever;

use crate::failure::{Failure, Outcome, Tried};
use crate::goals::Verdict;
use crate::joins::{Forest, Joined};
use crate::limits::forces_at_once;
use crate::procfs;
use crate::sample::Spread;
use crate::server::{Forcing, Kind, Programs, Server, prepare_ensemble};
use crate::table::{self, Table};
use crate::warm_up;
use crate::workload::{PIPELINED_CREATES, Run, SINGLE_CREATES, Span, Target};

/// What to measure.
#[derive(Debug)]
pub(crate) struct Plan {
    pub(crate) rounds: usize,
    pub(crate) members: usize,
    pub(crate) kinds: Vec<Kind>,
    pub(crate) span: Span,
    /// Nodes of the ensemble that a member joins; none joins if there are none.
    pub(crate) nodes: usize,
}

/// What one ensemble did.
#[derive(Debug)]
struct Round {
    /// From the start of the processes until all have answered a read, in milliseconds.
    start_ms: f64,
    /// Creates per second, with clients on all members.
    creates: f64,
    /// CPU time of all members for each create, in microseconds.
    cpu_us: f64,
    /// Until one create is acknowledged, while nobody else writes, median in microseconds.
    write_us: f64,
    /// [The least that this can take](forces_at_once), measured just before.
    forces_us: f64,
    /// From the kill of the leader to the next acknowledged write, in milliseconds.
    pause_ms: f64,
    joined: Option<Joined>,
}

/// A line of the report.
struct Measure {
    what: &'static str,
    of: fn(&Round) -> Option<f64>,
    goal: Goal,
}

/// What is wanted of our servers.
#[derive(Clone, Copy)]
enum Goal {
    AtMost(f64),
    /// As a part of what Apache ZooKeeper has.
    OfApacheAtMost(f64),
    OfApacheAtLeast(f64),
    None,
}

const MEASURES: [Measure; 8] = [
    Measure {
        what: "start until all have answered a read, ms",
        of: |round| Some(round.start_ms),
        goal: Goal::AtMost(300.0),
    },
    Measure {
        what: "pipelined creates/s, on all members",
        of: |round| Some(round.creates),
        goal: Goal::OfApacheAtLeast(6.0),
    },
    Measure {
        what: "CPU of all members for each, us",
        of: |round| Some(round.cpu_us),
        goal: Goal::AtMost(20.0),
    },
    Measure {
        what: "one create at a time, p50 us",
        of: |round| Some(round.write_us),
        goal: Goal::None,
    },
    Measure {
        what: "the same / a force of each log at the same time",
        of: |round| Some(round.write_us / round.forces_us),
        goal: Goal::None,
    },
    Measure {
        what: "leader killed until the next write, ms",
        of: |round| Some(round.pause_ms),
        goal: Goal::AtMost(100.0),
    },
    Measure {
        what: "empty member joins, until it has all nodes, ms",
        of: |round| Some(round.joined?.ms),
        goal: Goal::OfApacheAtMost(0.4),
    },
    Measure {
        what: "resident memory of all members then, MiB",
        of: |round| Some(round.joined?.resident_mib),
        goal: Goal::OfApacheAtMost(0.35),
    },
];

/// Rounds by server.
#[derive(Debug, Default)]
pub(crate) struct Figures(Vec<(Kind, Vec<Round>)>);

/// Measures all of it.
pub(crate) fn run(
    plan: &Plan,
    programs: &Programs,
    dir: &Path,
    bar: &ProgressBar,
) -> Outcome<Figures> {
    programs.require(&plan.kinds)?;
    bar.set_length((plan.rounds * plan.kinds.len()) as u64);
    bar.set_message("nodes");
    let scratch = scratch(dir)?;
    let forest = match plan.nodes {
        0 => None,
        nodes => Some(Forest::plant(programs, scratch.path(), nodes)?),
    };
    let mut figures = Figures(plan.kinds.iter().map(|kind| (*kind, Vec::new())).collect());
    for round in 0..plan.rounds {
        // The one that comes first changes.
        for step in 0..plan.kinds.len() {
            let at = (round + step) % plan.kinds.len();
            let (kind, rounds) = &mut figures.0[at];
            bar.set_message(kind.to_string());
            rounds.push(measure(plan, *kind, programs, dir, forest.as_ref())?);
            bar.inc(1);
        }
    }
    Ok(figures)
}

fn scratch(dir: &Path) -> Outcome<TempDir> {
    let mut builder = tempfile::Builder::new();
    let made = builder.prefix("members-").tempdir_in(dir);
    made.tried(|| format!("create a directory in {}", dir.display()))
}

fn measure(
    plan: &Plan,
    kind: Kind,
    programs: &Programs,
    dir: &Path,
    forest: Option<&Forest>,
) -> Outcome<Round> {
    let joined = match forest {
        None => None,
        Some(forest) => Some(forest.join(kind, programs, scratch(dir)?.path(), plan.members)?),
    };
    let scratch = scratch(dir)?;
    let mut members = prepare_ensemble(kind, scratch.path(), Forcing::On, plan.members)?;
    let begun = Instant::now();
    for member in &mut members {
        member.launch(programs)?;
    }
    for member in &mut members {
        member.serves("/")?;
    }
    let start_ms = begun.elapsed().as_secs_f64() * 1e3;

    let what = format!("{kind}, {} members", plan.members);
    let step = || Ok(create_on_all(&members, warm_up::STEP)?.0);
    warm_up::until_stable(what, warm_up::minimum(kind), step)?;
    // Without a lead-in, so that the CPU time and the rate cover the same creates.
    let span = Span {
        warm: Duration::ZERO,
        ..plan.span
    };
    let (creates, cpu) = create_on_all(&members, span)?;
    let cpu_us = cpu.as_secs_f64() * 1e6 / (creates * span.measure.as_secs_f64());

    let leader = leader(&members)?;
    let target = Target {
        pid: None,
        ..members[leader].target()
    };
    let forces_us = forces_at_once(scratch.path(), plan.members, plan.span.measure / 2)?;
    let single = SINGLE_CREATES.run(target, plan.span)?.sample.latency;
    let single = single.ok_or_else(|| Failure::Missing("no create was answered".into()))?;

    let runtime = tokio::runtime::Runtime::new().tried(|| "make a runtime".into())?;
    let pause = runtime.block_on(until_the_next_write(members, leader));
    let pause_ms =
        pause.map_err(|error| Failure::Missing(format!("the ensemble failed: {error}")))?;
    Ok(Round {
        start_ms,
        creates,
        cpu_us,
        write_us: single.p50,
        forces_us,
        pause_ms,
        joined,
    })
}

/// Creates nodes through all members at once, and deletes them again. Returns the total rate, and
/// the CPU time that the members spent on the creates.
fn create_on_all(members: &[Server], span: Span) -> Outcome<(f64, Duration)> {
    let cpu = || -> Outcome<Duration> {
        let times = members.iter().map(|member| procfs::cpu_of(member.pid()));
        times.sum()
    };
    let before = cpu()?;
    let runs = std::thread::scope(|scope| {
        let targets = members.iter().map(Server::target);
        let run = |target| scope.spawn(move || PIPELINED_CREATES.run(target, span));
        let threads: Vec<_> = targets.map(run).collect();
        let runs = threads.into_iter().map(|thread| thread.join());
        runs.map(|run| run.unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
            .collect::<Outcome<Vec<_>>>()
    })?;
    let spent = cpu()?.saturating_sub(before);
    runs.iter().try_for_each(Run::remove)?;
    Ok((runs.iter().map(|run| run.sample.rate).sum(), spent))
}

/// Returns the index of the member that leads.
fn leader(members: &[Server]) -> Outcome<usize> {
    for (index, member) in members.iter().enumerate() {
        let addr = member.target().addr;
        let mut reply = String::new();
        let queried = TcpStream::connect(addr).and_then(|mut stream| {
            stream.write_all(b"srvr")?;
            stream.read_to_string(&mut reply)
        });
        queried.tried(|| format!("send srvr to {addr}"))?;
        if reply.contains("Mode: leader") {
            return Ok(index);
        }
    }
    Err(Failure::Deviation("the ensemble has no leader".into()))
}

type Lost = Box<dyn std::error::Error + Send + Sync>;

async fn until_the_next_write(mut members: Vec<Server>, leader: usize) -> Result<f64, Lost> {
    let hosts: Vec<_> = members
        .iter()
        .map(|member| member.target().addr.to_string())
        .collect();
    let client = Client::connect(hosts.join(",")).await?;
    // Its own pauses are not what is measured.
    let client = client.with_retry(RetryForever::new(Duration::from_millis(1)));
    client.create("/pulse", "").await?;
    let leader = members.remove(leader);
    let killed = Instant::now();
    leader.kill();
    // Sent when the old leader is gone for certain, so nobody else can have answered it.
    client.set_data("/pulse", "").idempotent().await?;
    let pause = killed.elapsed().as_secs_f64() * 1e3;
    client.close().await?;
    Ok(pause)
}

impl Figures {
    fn spread(&self, kind: Kind, measure: &Measure) -> Option<Spread> {
        let (_, rounds) = self.0.iter().find(|(known, _)| *known == kind)?;
        Spread::of(rounds.iter().filter_map(measure.of))
    }

    /// What our servers have for each that Apache ZooKeeper has.
    fn ratio(&self, measure: &Measure) -> Option<f64> {
        let ours = self.spread(Kind::Ours, measure)?;
        Some(ours.median / self.spread(Kind::Apache, measure)?.median)
    }

    /// What is wanted, and whether it is so.
    fn verdict(&self, measure: &Measure) -> String {
        let ours = self.spread(Kind::Ours, measure).map(|ours| ours.median);
        let (value, rises, bound, of) = match measure.goal {
            Goal::None => return String::new(),
            Goal::AtMost(most) => (ours, false, most, ""),
            Goal::OfApacheAtMost(most) => (self.ratio(measure), false, most, " of Apache's"),
            Goal::OfApacheAtLeast(least) => (self.ratio(measure), true, least, " of Apache's"),
        };
        let verdict = value.map_or("not measured", |value| {
            Verdict::of(value, rises, Some(bound), None).text(false)
        });
        let limit = if rises { "at least" } else { "at most" };
        format!("{verdict} ({limit} {bound}{of})")
    }

    pub(crate) fn text(&self, plan: &Plan) -> String {
        let kinds: Vec<_> = plan.kinds.iter().map(ToString::to_string).collect();
        let mut heading = vec!["what"];
        heading.extend(kinds.iter().map(String::as_str));
        heading.extend(["ours / Apache's", "goal"]);
        let mut all = Table::new(&heading);
        for measure in &MEASURES {
            let mut row = vec![measure.what.to_owned()];
            let of = |kind| self.spread(kind, measure);
            row.extend(plan.kinds.iter().map(|kind| table::spread(of(*kind))));
            let ratio = self.ratio(measure);
            row.push(ratio.map_or_else(|| "-".to_owned(), |ratio| format!("{ratio:.2}")));
            row.push(self.verdict(measure));
            all.row(row);
        }
        format!(
            "{}, load {}; {} members, {} rounds, forced logs, {}, {} nodes before a member joins\n\n{}",
            procfs::machine(),
            procfs::load_average(),
            plan.members,
            plan.rounds,
            PIPELINED_CREATES.name(),
            plan.nodes,
            all.text()
        )
    }

    pub(crate) fn json(&self, plan: &Plan) -> Value {
        let kinds = self.0.iter().map(|(kind, rounds)| {
            let rounds = rounds.iter().map(|round| {
                json!({
                    "start_ms": round.start_ms,
                    "creates_per_second": round.creates,
                    "cpu_us_per_create": round.cpu_us,
                    "single_create_us": round.write_us,
                    "forces_at_once_us": round.forces_us,
                    "kill_to_next_write_ms": round.pause_ms,
                    "join_ms": round.joined.map(|joined| joined.ms),
                    "resident_mib": round.joined.map(|joined| joined.resident_mib),
                })
            });
            json!({ "kind": kind.to_string(), "rounds": rounds.collect::<Vec<_>>() })
        });
        json!({
            "machine": procfs::machine(),
            "load": procfs::load_average(),
            "members": plan.members,
            "nodes": plan.nodes,
            "kinds": kinds.collect::<Vec<_>>(),
        })
    }
}
