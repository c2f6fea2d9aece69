//! `zk-bench` puts load on a server that speaks ZooKeeper's protocol, and compares `zk-server` with Apache ZooKeeper.
//!
//! ```text
//! cli        the command line            compare   both servers in turn, and the goals
//! workload   the requests to send        lifetime  start, memory, recovery
//! conn       one connection              client    client libraries on the null server
//! wire       ZooKeeper's frames          mutex     `InterProcessMutex` and raw operations
//! server     the processes to measure    null      a server that sends prepared replies
//! recipes    the load on `zk-recipes`    curator   `zk-recipes` and Apache Curator
//! goals      what the project aims at    limits    loopback, disk and memory
//! elections  the load on `LeaderLatch`   ends      the same with raw operations
//! ensemble   three servers as one         members   three processes as one
//! joins      a new member among them      awake     keeps the cores from sleeping
//! shells     `zk` and `zkCli.sh`          warm_up   waits for a stable rate
//! ```
//!
//! The generator has one thread and uses no ZooKeeper library. It checks every reply and every event, and prints no
//! figures if one is wrong. All goals are ratios within one run, because absolute figures change with the machine.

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
