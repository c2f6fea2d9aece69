//! A load generator for ZooKeeper servers, and benchmarks that compare `zk-server` with Apache
//! ZooKeeper.
//!
//! The load generator is single-threaded and uses no ZooKeeper client library. It validates every
//! reply and watch event, and prints no results if any of them is wrong. Because absolute numbers
//! depend on the machine, goals that compare two implementations are ratios of measurements from
//! the same run.
//!
//! # Modules
//!
//! * `cli`, `goals`: the command line and the performance goals.
//! * `workload`, `conn`, `wire`: the load generator's requests, connections and wire format.
//! * `server`, `null`: the server processes under test, and the null server, which sends canned
//!   replies.
//! * `compare`, `lifecycle`: throughput, latency, startup time, memory use and recovery time of a
//!   standalone server.
//! * `ensemble`, `members`, `member_join`: in-process and multi-process ensembles, and the time a
//!   new member takes to join.
//! * `client`: client libraries, measured against the null server.
//! * `recipes`, `elections`, `curator`: workloads for `zk-recipes`, and the comparison with Apache
//!   Curator.
//! * `mutex`, `raw_election`: `InterProcessMutex` and `LeaderLatch` compared with the same
//!   algorithms written as raw ZooKeeper operations.
//! * `shells`: `zk` compared with `zkCli.sh`.
//! * `limits`: the machine's loopback, disk and memory performance.
//! * `awake`, `warm_up`: keeping cores out of idle states, and waiting for stable throughput.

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
