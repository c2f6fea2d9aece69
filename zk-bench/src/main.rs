//! Load generator for ZooKeeper servers that also compares `zk-server` with Apache ZooKeeper.
//!
//! The load generator is single-threaded and uses no ZooKeeper client library. It validates every
//! reply and watch event, and prints no results if one is wrong. Comparative goals are ratios
//! within a single run, because absolute numbers depend on the machine.
//!
//! # Modules
//!
//! * `cli`, `goals`: the command line and the performance goals.
//! * `workload`, `conn`, `wire`: the load generator's requests, connections and wire format.
//! * `server`, `null`: the server processes under test, and a server that sends canned replies.
//! * `compare`, `lifecycle`: standalone throughput, latency, startup, memory and recovery.
//! * `ensemble`, `members`, `member_join`: in-process and multi-process ensembles, and joining a
//!   new member.
//! * `client`: client libraries against the null server.
//! * `recipes`, `elections`, `curator`: workloads for `zk-recipes`, and the comparison with Apache
//!   Curator.
//! * `mutex`, `raw_election`: `InterProcessMutex` and `LeaderLatch` compared with raw operations.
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
