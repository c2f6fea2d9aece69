//! A load generator for ZooKeeper servers, and benchmarks that compare `zk-server` with Apache
//! ZooKeeper.
//!
//! The load generator is single-threaded and does not use a ZooKeeper client library. It validates
//! every reply and watch event, and prints no results if validation fails.
//!
//! Absolute numbers depend on the machine. Goals that compare two implementations are therefore
//! expressed as ratios between measurements from the same run.
//!
//! # Modules
//!
//! * `cli`, `goals`: the command-line interface and the performance goals.
//! * `workload`, `conn`, `wire`: the load generator's requests, connections and wire format.
//! * `server`, `null`: the server processes under test, and a "null server" that sends canned
//!   replies.
//! * `compare`, `lifecycle`: benchmarks for the throughput, latency, startup time, memory use and
//!   recovery time of a standalone server.
//! * `ensemble`, `members`, `member_join`: benchmarks for in-process and multi-process ensembles,
//!   including how long a new member takes to join.
//! * `client`: benchmarks client libraries against the null server.
//! * `recipes`, `elections`, `curator`: workloads for `zk-recipes`, and the comparison with Apache
//!   Curator.
//! * `scaling`: how the cost of each recipe grows with participants and items, next to Curator.
//! * `mutex`, `raw_election`: compare `InterProcessMutex` and `LeaderLatch` with the same
//!   algorithms implemented with raw ZooKeeper operations.
//! * `shells`: compares `zk` with `zkCli.sh`.
//! * `limits`: measures the machine's loopback, disk and memory performance.
//! * `awake`, `warm_up`: helpers that keep CPU cores out of idle states and wait for throughput to
//!   stabilize.

mod awake;
mod caches;
mod cli;
mod client;
mod compare;
mod conn;
mod curator;
mod elections;
mod ensemble;
mod error;
mod goals;
mod lifecycle;
mod limits;
mod member_join;
mod members;
mod mutex;
mod null;
mod procfs;
mod queues;
mod raw_election;
mod recipes;
mod sample;
mod scaling;
mod server;
mod shells;
mod table;
mod warm_up;
mod wire;
mod workload;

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
