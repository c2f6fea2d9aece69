//! Breaks three processes of `zk-server` while clients work. See `--help`.

use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use clap::Parser;
use testkit::process::Program;
use tests::chaos::{self, plan};

/// Kills, stops and cuts off three processes of zk-server while clients work, cuts their power and fills their disks, and then checks what clients
/// were told.
///
/// It runs the zk-server beside its own executable, which `cargo build --workspace` with the same profile puts there. Which faults come when follows
/// from the seed.
#[derive(Debug, Parser)]
#[command(max_term_width = 120)]
struct Args {
    /// How long there are faults
    #[arg(long, default_value_t = 60)]
    seconds: u64,
    /// Which faults there are [default: another one each time]
    #[arg(long)]
    seed: Option<u64>,
    /// Only cut the power of members that do not force what they write, and succeed if clients notice the loss
    #[arg(long, conflicts_with_all = ["seconds", "seed"])]
    no_fsync: bool,
}

fn remove_data_dir(directory: &Path) {
    if let Err(error) = std::fs::remove_dir_all(directory) {
        eprintln!("{} cannot be removed: {error}", directory.display());
    }
}

#[tokio::main]
async fn main() -> ExitCode {
    let args = Args::parse();
    let seed = args.seed.unwrap_or_else(|| fastrand::u64(..1_000_000));
    let prepared = Program::built().and_then(|server| {
        let directory = tempfile::Builder::new().prefix("chaos-").tempdir();
        let directory = directory.map_err(|error| format!("no directory for members: {error}"))?;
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
            async move { chaos::run_without_fsync(&server, &directory).await }
        });
        return match task.await.unwrap_or_else(|error| Err(error.to_string())) {
            Ok(detected) => {
                println!("without forceSync: {detected}");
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
    let steps = plan::generate(seed, Duration::from_secs(args.seconds));
    let task = tokio::spawn({
        let (steps, directory) = (steps.clone(), directory.clone());
        async move { chaos::run(&server, &directory, &steps).await }
    });
    // What does not happen in time is a panic, which has said so.
    match task.await.unwrap_or_else(|error| Err(error.to_string())) {
        Ok(summaries) => {
            println!(
                "seed {seed}, {} changes: {}",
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
            eprintln!("These faults come again with --seed {seed} --seconds {seconds}.");
            eprintln!("The members' files are in {directory}, with their logs in */server.log.");
            ExitCode::FAILURE
        }
    }
}
