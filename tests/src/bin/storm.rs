//! Breaks three processes of `zk-server` while clients work. See `--help`.

use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use clap::Parser;
use testkit::process::Program;
use tests::storm::{self, plan};

/// Kills, stops and cuts off three processes of zk-server while clients work, cuts their power and fills their disks, and then checks what clients
/// were told.
///
/// It runs the zk-server beside its own executable, which `cargo build --workspace` with the same profile puts there. Which faults come when follows
/// from the seed.
#[derive(Debug, Parser)]
#[command(max_term_width = 120)]
struct Arguments {
    /// How long there are faults
    #[arg(long, default_value_t = 60)]
    seconds: u64,
    /// Which faults there are [default: another one each time]
    #[arg(long)]
    seed: Option<u64>,
    /// Only cut the power of members that do not force what they write, and succeed if clients notice the loss
    #[arg(long, conflicts_with_all = ["seconds", "seed"])]
    unforced: bool,
}

fn clean(directory: &Path) {
    if let Err(error) = std::fs::remove_dir_all(directory) {
        eprintln!("{} cannot be removed: {error}", directory.display());
    }
}

#[tokio::main]
async fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let seed = arguments.seed.unwrap_or_else(|| fastrand::u64(..1_000_000));
    let prepared = Program::built().and_then(|server| {
        let directory = tempfile::Builder::new().prefix("storm-").tempdir();
        let directory = directory.map_err(|error| format!("no directory for members: {error}"))?;
        Ok((server, directory.keep()))
    });
    let (server, directory) = match prepared {
        Ok(prepared) => prepared,
        Err(why) => {
            eprintln!("{why}");
            return ExitCode::FAILURE;
        }
    };
    if arguments.unforced {
        let task = tokio::spawn({
            let directory = directory.clone();
            async move { storm::forget(&server, &directory).await }
        });
        return match task.await.unwrap_or_else(|error| Err(error.to_string())) {
            Ok(noticed) => {
                println!("without forceSync: {noticed}");
                clean(&directory);
                ExitCode::SUCCESS
            }
            Err(why) => {
                eprintln!(
                    "FAILED: {why}; the members' files are in {}",
                    directory.display()
                );
                ExitCode::FAILURE
            }
        };
    }
    let steps = plan::draw(seed, Duration::from_secs(arguments.seconds));
    let task = tokio::spawn({
        let (steps, directory) = (steps.clone(), directory.clone());
        async move { storm::run(&server, &directory, &steps).await }
    });
    // What does not happen in time is a panic, which has said so.
    match task.await.unwrap_or_else(|error| Err(error.to_string())) {
        Ok(done) => {
            println!("seed {seed}, {} changes: {}", steps.len(), done.join(", "));
            clean(&directory);
            ExitCode::SUCCESS
        }
        Err(wrong) => {
            for step in &steps {
                eprintln!("{step}");
            }
            eprintln!("FAILED: {wrong}");
            let (seconds, directory) = (arguments.seconds, directory.display());
            eprintln!("These faults come again with --seed {seed} --seconds {seconds}.");
            eprintln!("The members' files are in {directory}, with their logs in */server.log.");
            ExitCode::FAILURE
        }
    }
}
