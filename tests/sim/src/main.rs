//! Runner for the deterministic ensemble simulator. See `--help`.

use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use clap::Parser;
use clap::builder::PossibleValuesParser;
use sim::bugs::Bug;
use sim::crash_points::{CRASH_CASES, CrashCase, run_all_crash_points};
use sim::damage::DamageCase;
use sim::liveness::{LivenessFault, run_scenario};
use sim::role_changes::RoleChange;
use sim::run::{REGRESSION_SEEDS, Summary, run, run_traced};
use testkit::sync::Mutex;

/// The number of lines to print from the end of the transcript when a run fails.
const TRANSCRIPT_TAIL_LINES: usize = 100;

/// Run deterministic simulations of an ensemble with its clients, disks and faults.
///
/// Each run uses one thread and depends only on its seed. The first failing seed is reported with
/// the violated check and the events that led up to it.
#[derive(Debug, Parser)]
#[command(max_term_width = 120)]
struct Args {
    /// Number of seeds to run [default: 1, or unlimited with --minutes]
    #[arg(long)]
    seeds: Option<u64>,
    /// First seed to run [default: run the regression seeds, then start at 0]
    #[arg(long)]
    seed: Option<u64>,
    /// Stop starting new runs after this many minutes
    #[arg(long)]
    minutes: Option<u64>,
    /// Inject a known server bug and report how many runs it takes to detect; use `all` to try
    /// every bug in turn
    #[arg(long, value_name = "NAME", value_parser = bug_names())]
    bug: Option<String>,
    /// Write the full transcript of the failing run to FILE. If no run fails, write the transcript
    /// of the first seed
    #[arg(long, value_name = "FILE")]
    transcript: Option<PathBuf>,
    /// Test every crash point instead of injecting random faults
    ///
    /// Repeats each test case many times and injects a failure at a different point each time. The
    /// member either crashes after a disk operation, or loses its connection or its leader after a
    /// message. The cases cover ensemble startup, epoch changes, reconfigurations and every way of
    /// syncing a learner. If TEXT is given, only the cases whose name contains TEXT are run.
    #[arg(long, value_name = "TEXT", num_args = 0..=1, default_missing_value = "", conflicts_with_all = ["seeds", "minutes"])]
    crash_points: Option<String>,
    /// Damage one file of one member in every way, or in every Nth
    #[arg(long, value_name = "N", num_args = 0..=1, default_missing_value = "1", conflicts_with_all = ["seeds", "minutes", "bug", "crash_points"])]
    damage: Option<NonZeroUsize>,
    /// Inject one class of fault into a healthy ensemble, and check that it stays available
    #[arg(long, value_name = "FAULT", conflicts_with_all = ["minutes", "bug", "crash_points"])]
    liveness: Option<LivenessFault>,
    /// Change the members' roles in every way, and crash the leader at each step
    #[arg(long, conflicts_with_all = ["seeds", "minutes", "bug", "crash_points", "damage", "liveness"])]
    role_changes: bool,
}

fn bug_names() -> PossibleValuesParser {
    let names = Bug::ALL.iter().map(|(name, _)| *name);
    PossibleValuesParser::new(names.chain(["all"]))
}

fn main() -> ExitCode {
    let args = Args::parse();
    let transcript = args.transcript.as_deref();
    if let Some(text) = &args.crash_points {
        let seed = args.seed.unwrap_or(7);
        let cases: Vec<_> = CRASH_CASES
            .iter()
            .filter(|case| case.name.contains(text))
            .collect();
        if cases.is_empty() {
            eprintln!("no crash case name contains {text:?}");
            return ExitCode::FAILURE;
        }
        return match &args.bug {
            None => run_crash_points(&cases, seed, transcript),
            Some(name) => find_bugs_at_crash_points(name, &cases, seed),
        };
    }
    let first_seed = args.seed.unwrap_or(0);
    if let Some(stride) = args.damage {
        return run_damage_matrix(stride, first_seed);
    }
    if args.role_changes {
        return run_role_changes(first_seed, transcript);
    }
    if let Some(fault) = args.liveness {
        let mut seeds = (0..args.seeds.unwrap_or(1)).map(|run| first_seed.wrapping_add(run));
        let Err(lines) = seeds.try_for_each(|seed| run_scenario(fault, seed)) else {
            return ExitCode::SUCCESS;
        };
        print_transcript(&lines, transcript);
        return ExitCode::FAILURE;
    }
    let minutes = args.minutes;
    let default_seeds = if minutes.is_some() {
        u64::MAX - first_seed
    } else {
        1
    };
    let seeds = args.seeds.unwrap_or(default_seeds);
    let deadline = minutes.map(|minutes| Instant::now() + Duration::from_secs(minutes * 60));
    match args.bug.as_deref() {
        None => {
            let known_seeds = if args.seed.is_none() {
                REGRESSION_SEEDS
            } else {
                &[]
            };
            let search = SeedSearch {
                known_seeds,
                first_seed,
                seeds,
                deadline,
                bug: None,
            };
            match search.run() {
                Ok(summary) => {
                    if let Some(file) = transcript {
                        write_transcript(file, &run_traced(first_seed, None));
                    }
                    println!(
                        "{} runs: {} replies, {} faults, {} leader changes, {} configurations",
                        summary.runs,
                        summary.replies,
                        summary.faults,
                        summary.leader_changes,
                        summary.configs
                    );
                    ExitCode::SUCCESS
                }
                Err(failed) => {
                    report_failure(failed.seed, None, &failed.error, transcript);
                    ExitCode::FAILURE
                }
            }
        }
        Some(name) => find_bugs(name, first_seed, seeds, deadline, transcript),
    }
}

/// Injects each selected bug in turn and runs simulations until it is detected. Fails if any bug
/// goes undetected.
fn find_bugs(
    name: &str,
    first_seed: u64,
    seeds: u64,
    deadline: Option<Instant>,
    transcript: Option<&Path>,
) -> ExitCode {
    // Injected bugs often trigger assertions. Those panics are already reported as errors, so
    // silence the panic hook.
    std::panic::set_hook(Box::new(|_| {}));
    let mut all_found = true;
    for (bug_name, bug) in Bug::ALL {
        if name != "all" && name != bug_name {
            continue;
        }
        let search = SeedSearch {
            known_seeds: &[],
            first_seed,
            seeds,
            deadline,
            bug: Some(bug),
        };
        match search.run() {
            Ok(Summary {
                runs,
                bug_triggers: triggered,
                ..
            }) => {
                println!(
                    "{bug_name}: not found in {runs} runs (bug triggered in {triggered} runs)"
                );
                all_found = false;
            }
            Err(FailedRun {
                index,
                summary,
                seed,
                error,
            }) => {
                let (run, triggered) = (index + 1, summary.bug_triggers);
                println!(
                    "{bug_name}: found in run {run} (bug triggered in {triggered} runs): {error}"
                );
                if name == bug_name {
                    report_failure(seed, Some(bug), &error, transcript);
                }
            }
        }
    }
    if all_found {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}

/// Runs every `stride`th damage case, and prints those that fail.
fn run_damage_matrix(stride: NonZeroUsize, seed: u64) -> ExitCode {
    let cases: Vec<_> = DamageCase::all()
        .into_iter()
        .step_by(stride.get())
        .collect();
    let failures = AtomicUsize::new(0);
    on_all_cores(&cases, |case| {
        if let Err(error) = case.run(seed) {
            println!("FAILED: {error}");
            failures.fetch_add(1, Ordering::Relaxed);
        }
    });
    let failures = failures.into_inner();
    println!("{} damage cases, {failures} failed", cases.len());
    ExitCode::from(u8::from(failures > 0))
}

/// Tests every step of every change of role, and prints the changes that fail.
fn run_role_changes(seed: u64, transcript: Option<&Path>) -> ExitCode {
    let changes = RoleChange::all();
    let runs = AtomicU64::new(0);
    let failed = Mutex::new(None);
    on_all_cores(&changes, |change| match change.run_all_steps(seed) {
        Ok(steps) => {
            runs.fetch_add(steps.into(), Ordering::Relaxed);
        }
        Err(lines) => {
            println!("FAILED: {}", lines[lines.len() - 1]);
            *failed.lock() = Some(lines);
        }
    });
    if let Some(lines) = failed.into_inner() {
        print_transcript(&lines, transcript);
        return ExitCode::FAILURE;
    }
    let runs = runs.into_inner();
    println!("{} changes of role, {runs} runs", changes.len());
    ExitCode::SUCCESS
}

/// Tests every crash point of each case.
fn run_crash_points(cases: &[&CrashCase], seed: u64, transcript: Option<&Path>) -> ExitCode {
    let failed = Mutex::new(None);
    on_all_cores(cases, |case| match run_all_crash_points(case, seed, None) {
        Ok(steps) => println!("{steps:>4} crash points: {}", case.name),
        Err(error) => {
            let last = error.lines().last().unwrap_or_default();
            println!("FAILED: {}: {last}", case.name);
            *failed.lock() = Some(error);
        }
    });
    let Some(error) = failed.into_inner() else {
        return ExitCode::SUCCESS;
    };
    let lines: Vec<_> = error.lines().map(str::to_owned).collect();
    print_transcript(&lines, transcript);
    ExitCode::FAILURE
}

/// Injects each selected bug in turn and prints the test cases that detect it. Fails if any bug
/// goes undetected.
fn find_bugs_at_crash_points(name: &str, cases: &[&CrashCase], seed: u64) -> ExitCode {
    std::panic::set_hook(Box::new(|_| {}));
    let mut all_found = true;
    for (bug_name, bug) in Bug::ALL {
        if name != "all" && name != bug_name {
            continue;
        }
        let is_found = AtomicBool::new(false);
        on_all_cores(cases, |case| {
            if let Err(error) = run_all_crash_points(case, seed, Some(bug)) {
                is_found.store(true, Ordering::Relaxed);
                let last = error.lines().last().unwrap_or_default();
                println!("{bug_name}: found when {}: {last}", case.name);
            }
        });
        if !is_found.into_inner() {
            println!("{bug_name}: not found");
            all_found = false;
        }
    }
    if all_found {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}

fn on_all_cores<T: Sync>(cases: &[T], work: impl Fn(&T) + Sync) {
    let next = AtomicUsize::new(0);
    std::thread::scope(|scope| {
        for _ in 0..cores() {
            scope.spawn(|| {
                while let Some(case) = cases.get(next.fetch_add(1, Ordering::Relaxed)) {
                    work(case);
                }
            });
        }
    });
}

fn cores() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

/// Prints the last lines of a transcript. If a `transcript` path is given, also writes the full
/// transcript to that file.
fn print_transcript(lines: &[String], transcript: Option<&Path>) {
    for line in &lines[lines.len().saturating_sub(TRANSCRIPT_TAIL_LINES)..] {
        eprintln!("{line}");
    }
    match transcript {
        Some(file) => write_transcript(file, lines),
        None => eprintln!("use --transcript FILE to save the full transcript"),
    }
}

/// Replays a failing seed with tracing enabled and prints the transcript.
fn report_failure(seed: u64, bug: Option<Bug>, error: &str, transcript: Option<&Path>) {
    let lines = run_traced(seed, bug);
    // Runs must be deterministic. If the replay ends differently, fix the nondeterminism before
    // debugging the failure.
    if lines.last().is_none_or(|last| last != error) {
        eprintln!("the replay diverged; the original run failed with: {error}");
    }
    print_transcript(&lines, transcript);
}

fn write_transcript(file: &Path, lines: &[String]) {
    match std::fs::write(file, lines.join("\n") + "\n") {
        Ok(()) => eprintln!("wrote {} lines to {}", lines.len(), file.display()),
        Err(error) => eprintln!("failed to write {}: {error}", file.display()),
    }
}

/// The seeds to run while searching for a failure.
struct SeedSearch<'a> {
    /// Regression seeds, which run first.
    known_seeds: &'a [u64],
    /// The first of the consecutive seeds that run after the regression seeds.
    first_seed: u64,
    seeds: u64,
    deadline: Option<Instant>,
    bug: Option<Bug>,
}

/// The first simulation run that failed.
struct FailedRun {
    /// The zero-based index of the failed run.
    index: u64,
    seed: u64,
    error: String,
    /// Totals across all completed runs.
    summary: Summary,
}

impl SeedSearch<'_> {
    fn seed(&self, index: u64) -> Option<u64> {
        let known_seeds = self.known_seeds.len() as u64;
        match index.checked_sub(known_seeds) {
            None => self.known_seeds.get(usize::try_from(index).ok()?).copied(),
            Some(index) => (index < self.seeds).then(|| self.first_seed + index),
        }
    }

    /// Runs simulations in parallel on all cores, and stops at the first failure.
    fn run(&self) -> Result<Summary, FailedRun> {
        let next = AtomicU64::new(0);
        let state = Mutex::new((Summary::default(), None::<(u64, u64, String)>));
        let lock = || state.lock();
        let work = || {
            while self
                .deadline
                .is_none_or(|deadline| Instant::now() < deadline)
            {
                let index = next.fetch_add(1, Ordering::Relaxed);
                let Some(seed) = self.seed(index).filter(|_| lock().1.is_none()) else {
                    return;
                };
                let (run_summary, result) = run(seed, self.bug);
                let (summary, failed) = &mut *lock();
                summary.add(run_summary);
                if let Err(error) = result
                    && failed.as_ref().is_none_or(|(other, ..)| index < *other)
                {
                    *failed = Some((index, seed, error));
                }
            }
        };
        std::thread::scope(|scope| {
            for _ in 0..cores() {
                scope.spawn(work);
            }
        });
        let (summary, failed) = state.into_inner();
        match failed {
            Some((index, seed, error)) => Err(FailedRun {
                index,
                seed,
                error,
                summary,
            }),
            None => Ok(summary),
        }
    }
}
