//! Chaos testing of three `zk-server` processes under client load. See `--help`.
//!
//! A seeded [`plan`] kills, pauses and partitions members, and simulates power loss and full disks.
//! Once all faults are cleared, the results that clients observed must match the state of every
//! member.
//!
//! * [`cluster`]: the server processes.
//! * [`plan`]: the fault schedule.
//! * [`clients`]: the workloads and their checks.
//! * [`runner`]: one run of those workloads.
//! * [`soak`]: long runs of every recipe that look for resource leaks.
//!
//! The seed determines the faults and their timing, but not the order in which members and clients
//! run. For fully deterministic runs, see the `sim` crate.

mod clients;
mod cluster;
mod plan;
mod runner;
mod soak;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::Parser;
use testkit::process::Program;
use tokio::task::LocalSet;

/// Inject faults into three zk-server processes and check the results that clients observe.
///
/// The faults include killed and paused members, network partitions, power loss and full disks. The
/// seed determines the fault schedule.
///
/// Uses the zk-server binary next to this executable. Build it with `cargo build --workspace`,
/// using the same profile as this executable.
#[derive(Debug, Parser)]
#[command(max_term_width = 120)]
struct Args {
    /// Inject faults for this many seconds
    #[arg(long, default_value_t = 60)]
    seconds: u64,
    /// Seed for the fault schedule [default: random]
    #[arg(long)]
    seed: Option<u64>,
    /// Test the checker itself by simulating a power loss with fsync disabled. The run succeeds
    /// only if the clients detect the data loss
    #[arg(long, conflicts_with_all = ["seconds", "seed"])]
    no_fsync: bool,
    /// Run every recipe under faults, write resource samples to this CSV file, and fail if the use
    /// of a resource grows. Confirming memory growth doubles the run. Requires Linux and at least
    /// five minutes
    #[arg(
        long,
        value_name = "FILE",
        conflicts_with = "no_fsync",
        requires = "seconds"
    )]
    soak: Option<PathBuf>,
    /// Pause of each soak workload between its rounds, in milliseconds
    #[arg(long, value_name = "MS", default_value_t = 200, requires = "soak")]
    round_interval: u64,
}

fn remove_data_dir(directory: &Path) {
    if let Err(error) = std::fs::remove_dir_all(directory) {
        eprintln!("failed to remove {}: {error}", directory.display());
    }
}

async fn run_soak(server: Program, directory: &Path, options: soak::Options) -> ExitCode {
    println!(
        "seed {}, samples in {}",
        options.seed,
        options.samples.display()
    );
    let tasks = LocalSet::new();
    let task = tasks.spawn_local({
        let directory = directory.to_owned();
        async move { soak::run(&server, &directory, &options).await }
    });
    match tasks
        .run_until(task)
        .await
        .unwrap_or_else(|error| Err(error.to_string()))
    {
        Ok(report) => {
            println!("{report}");
            remove_data_dir(directory);
            ExitCode::SUCCESS
        }
        Err(error) => {
            eprintln!("FAILED: {error}");
            eprintln!("The members' files are in {}.", directory.display());
            ExitCode::FAILURE
        }
    }
}

#[tokio::main]
async fn main() -> ExitCode {
    let args = Args::parse();
    let seed = args.seed.unwrap_or_else(|| fastrand::u64(..1_000_000));
    let prepared = Program::built().and_then(|server| {
        let directory = tempfile::Builder::new().prefix("chaos-").tempdir();
        let directory = directory
            .map_err(|error| format!("failed to create a directory for the members: {error}"))?;
        Ok((server, directory.keep()))
    });
    let (server, directory) = match prepared {
        Ok(prepared) => prepared,
        Err(error) => {
            eprintln!("{error}");
            return ExitCode::FAILURE;
        }
    };
    if args.no_fsync {
        let task = tokio::spawn({
            let directory = directory.clone();
            async move { runner::run_without_fsync(&server, &directory).await }
        });
        return match task.await.unwrap_or_else(|error| Err(error.to_string())) {
            Ok(detected) => {
                println!("detected the expected data loss with forceSync=no: {detected}");
                remove_data_dir(&directory);
                ExitCode::SUCCESS
            }
            Err(error) => {
                eprintln!(
                    "FAILED: {error}; the members' files are in {}",
                    directory.display()
                );
                ExitCode::FAILURE
            }
        };
    }
    if let Some(samples) = args.soak {
        let options = soak::Options {
            seed,
            duration: Duration::from_secs(args.seconds),
            round_interval: Duration::from_millis(args.round_interval),
            samples,
        };
        return run_soak(server, &directory, options).await;
    }
    let steps = plan::generate(seed, Duration::from_secs(args.seconds));
    let task = tokio::spawn({
        let (steps, directory) = (steps.clone(), directory.clone());
        async move { runner::run(&server, &directory, &steps).await }
    });
    // The task panics if it times out. The panic hook has already printed the details.
    match task.await.unwrap_or_else(|error| Err(error.to_string())) {
        Ok(summaries) => {
            println!(
                "seed {seed}, {} steps: {}",
                steps.len(),
                summaries.join(", ")
            );
            remove_data_dir(&directory);
            ExitCode::SUCCESS
        }
        Err(error) => {
            for step in &steps {
                eprintln!("{step}");
            }
            eprintln!("FAILED: {error}");
            let (seconds, directory) = (args.seconds, directory.display());
            eprintln!("Replay this fault schedule with --seed {seed} --seconds {seconds}.");
            eprintln!("The members' files are in {directory}, with their logs in */server.log.");
            ExitCode::FAILURE
        }
    }
}
