//! A load generator for ZooKeeper servers, and benchmarks that compare `zk-server` with Apache
//! ZooKeeper.
//!
//! The load generator is single-threaded and does not use a ZooKeeper client library. It validates
//! every reply, and prints no results if validation fails.
//!
//! Absolute numbers depend on the machine. Compare only figures from the same run.
//! `docs/performance.md` has the published results.
//!
//! # Modules
//!
//! Each module imports only from later ones.
//!
//! * [`cli`]: the command-line interface.
//! * [`publish`]: the run behind the documentation's tables and charts.
//! * [`suites`]: the benchmarks.
//! * [`report`]: the results as tables and JSON.
//! * [`server`]: the server processes under test, and a "null server" that sends canned replies.
//! * [`load`]: the load generator.
//! * [`machine`]: idle states and process statistics.
//! * [`sample`], [`error`]: measurements and errors.

mod cli;
mod error;
mod load;
mod machine;
mod publish;
mod report;
mod sample;
mod server;
mod suites;

use std::process::ExitCode;

fn main() -> ExitCode {
    match cli::run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("zk-bench: {error}");
            ExitCode::FAILURE
        }
    }
}
